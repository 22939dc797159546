//! Describes plans and failures to the user.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use weave_client::output::{note, out};
use weave_release::command::{CommandFailure, Fault};
use weave_release::ledger::Release;
use weave_release::plan::{Plan, ServerSummary};
use weave_release::step::{Change, Reason, Step, Supply};
use weave_release::tree::list_paths;

use crate::Failure;
use crate::project::join;

/// Prints what will change on each server, and why.
pub(super) fn show_plan(plan: &Plan, hosts: &[String], withheld: &BTreeSet<PathBuf>) {
    for text in &plan.notes {
        note(text);
    }
    if !withheld.is_empty()
        && plan
            .waves
            .iter()
            .flatten()
            .any(|action| matches!(action.step, Step::WriteFiles(_) | Step::Start { .. }))
    {
        note(&format!(
            "NOTE: These stay here, as they are in writable mounts and Git ignores them: {}. To send one, mount it with ':ro'.",
            list_paths(withheld)
        ));
    }

    // Only a dry run still has its supplies.
    for action in &plan.supplies {
        let host = &hosts[action.server];

        match &action.step {
            Step::Supply(Supply::Pull { name, .. }) => {
                out(&format!("Would pull {name} on {host}\n"))
            }
            Step::Supply(Supply::Build(names)) => {
                out(&format!("Would build {} on {host}\n", join(names, ", ")))
            }
            Step::Supply(Supply::Fetch { image, .. }) => {
                out(&format!("Would bring {} to {host}\n", image.name))
            }
            _ => {}
        }
    }

    for (host, summary) in hosts.iter().zip(&plan.summaries) {
        out(&format!("{host}: {}\n", describe(summary)));

        for (name, service) in &summary.services {
            if !matches!(
                service.reason,
                Reason::New | Reason::Unchanged | Reason::Requested
            ) {
                out(&format!("  {name}: {}\n", service.reason));
            }
        }
    }
}

/// Returns what will change on a server, in one line.
fn describe(summary: &ServerSummary) -> String {
    let mut by_change = BTreeMap::<Change, Vec<&String>>::new();
    for (name, service) in &summary.services {
        by_change.entry(service.change).or_default().push(name);
    }

    let mut parts = Vec::from_iter(
        summary
            .replaces_networks
            .then(|| "replace networks".to_owned()),
    );
    for (change, names) in by_change {
        let verb = match change {
            Change::Remove => "remove",
            Change::Stop => "stop",
            Change::Create => "create",
            Change::Update => "update",
            Change::Scale => "scale",
            Change::Restart => "restart",
            Change::Start => "start",
            Change::Keep => "keep",
        };
        parts.push(format!("{verb} {}", join(names, ", ")));
    }
    if !summary.empty_directories.is_empty() {
        parts.push(format!(
            "start with an empty {}",
            list_paths(&summary.empty_directories)
        ));
    }

    if parts.is_empty() {
        "nothing".to_owned()
    } else {
        parts.join("; ")
    }
}

/// Lists the problems of some servers. One that several have is stated once.
pub(super) fn by_problem<'a>(problems: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut hosts_by_problem = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (host, problem) in problems {
        hosts_by_problem.entry(problem).or_default().insert(host);
    }

    let lines = hosts_by_problem.into_iter().map(|(problem, hosts)| {
        match Vec::from_iter(hosts).join(", ") {
            hosts if hosts.is_empty() => problem.to_owned(),
            hosts => format!("{hosts}: {problem}"),
        }
    });
    Vec::from_iter(lines.collect::<BTreeSet<_>>()).join("\n")
}

pub(super) fn describe_faults(faults: &[Fault], hosts: &[String]) -> String {
    by_problem(faults.iter().map(|fault| {
        (
            fault.server.map_or("", |server| hosts[server].as_str()),
            fault.text.as_str(),
        )
    }))
}

pub(super) fn unchanged(failure: Failure) -> Failure {
    failure!("{}\nNothing has changed.", failure.text)
}

pub(super) fn explain(failure: CommandFailure, hosts: &[String]) -> Failure {
    let after =
        |faults: &[Fault], text: &str| failure!("{}\n{text}", describe_faults(faults, hosts));

    match failure {
        CommandFailure::Refused(refusal) => unchanged(Failure::error(refusal)),
        CommandFailure::Unchanged(faults) => {
            unchanged(Failure::error(describe_faults(&faults, hosts)))
        }
        CommandFailure::Incomplete(faults) => {
            after(&faults, "The command is incomplete. Repeat it to finish.")
        }
        CommandFailure::Stuck(faults) => after(
            &faults,
            "The deployment has failed. Its containers stay, so that you can examine them. Then deploy again, or run 'weave compose rollback'.",
        ),
        CommandFailure::Ailing(faults, number) => after(
            &faults,
            &format!(
                "The servers have {}, but not all of it works.",
                Release::name(number)
            ),
        ),
        CommandFailure::Undone { number, kept } if kept.is_empty() => failure!(
            "The deployment has failed, and {} is serving.",
            Release::name(number)
        ),
        CommandFailure::Undone { number, kept } => failure!(
            "The deployment has failed, and {} is serving.\nNOT restored: {}. Each has already run on its data with the image and on the \
             server that the failed release has, and stays so.",
            Release::name(number),
            join(&kept, ", ")
        ),
        CommandFailure::NotUndone(faults, number) => failure!(
            "The deployment has failed, and so has the return to {}:\n{}\nOnce that is fixed, deploy again, or run 'weave compose rollback'.",
            Release::name(number),
            describe_faults(&faults, hosts)
        ),
    }
}
