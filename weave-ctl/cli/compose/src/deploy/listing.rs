//! `weave compose ps` and `weave compose releases`.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use weave_client::output::out;
use weave_release::container::{Container, ContainerState};
use weave_release::ledger::{Ending, Ledger, LogEntry, Release, Verb};
use weave_release::snapshot::Snapshot;
use weave_release::status::deviations;
use weave_release::step::Reason;
use weave_release::tree::spelled;
use weave_types::table;

use super::arguments::Arguments;
use super::forward::{forward, look};
use super::source::Outline;
use super::target::Target;
use crate::project::quoted;
use crate::{Failure, Outcome};

/// Options of `ps` that leave the table as it is, because it always has all containers.
const NEUTRAL_OPTIONS: [&str; 2] = ["-a", "--all"];

type Row = [String; 7];

/// Lists the project's containers on all servers, and marks what differs from the release. With other
/// options, such as `--format`, each server's Compose answers instead.
///
/// # Errors
/// If a server cannot be reached. The others are still listed.
pub async fn ps(target: &Target, given: &[String]) -> Outcome {
    let arguments = Arguments::parse("ps", given)?;
    if arguments
        .words
        .iter()
        .any(|word| word.starts_with('-') && !NEUTRAL_OPTIONS.contains(&word.as_str()))
    {
        return forward(target, "ps", given).await;
    }

    let outline = Outline::read(&target.project).await?;
    let reached = look(target, &outline, &arguments, true).await?;
    let history = Snapshot::history(&reached.snapshots);

    let mut rows: Vec<Row> = reached
        .snapshots
        .iter()
        .flat_map(|snapshot| rows_of(snapshot, &history))
        .collect();
    for (host, services) in outline
        .hosts
        .0
        .iter()
        .filter(|(host, _)| reached.problems.contains_key(*host))
    {
        rows.extend(services.iter().map(|service| {
            without_container(
                host,
                service,
                "unknown",
                "the server can't be asked; see below",
            )
        }));
    }
    rows.retain(|[_, service, ..]| {
        arguments.service_positions.is_empty() || arguments.services().any(|named| named == service)
    });
    rows.sort();

    if !reached.snapshots.is_empty() {
        out(&heading(&outline.identity.name, &history));
    }
    out(&table::render(
        [
            "HOST", "SERVICE", "NAME", "IMAGE", "STATE", "PORTS", "PROBLEM",
        ],
        rows,
    ));
    reached.failure().map_or(Ok(()), Err)
}

fn heading(project: &str, history: &Ledger) -> String {
    let mut text = match history.current() {
        Some(_) if history.is_down => format!("{project} is down"),
        Some(release) => {
            let commit = release
                .commit
                .as_ref()
                .map(|commit| format!(", commit {commit}"))
                .unwrap_or_default();
            let user = if release.user.is_empty() {
                String::new()
            } else {
                format!(", by {}", release.user)
            };
            format!(
                "{project}: release {} of {}{commit}{user}",
                release.number,
                date(release.created)
            )
        }
        None => format!("{project} has no release"),
    };

    if let Some(pending) = history.pending.as_ref().filter(|_| !history.is_down) {
        text += &format!(
            " (the change to {} is incomplete)",
            Release::name(pending.number)
        );
    }
    text + "\n"
}

fn rows_of(snapshot: &Snapshot, history: &Ledger) -> Vec<Row> {
    let (host, survey) = (&snapshot.host, &snapshot.survey);
    let release = history.current().filter(|_| !history.is_down);
    let record = release.and_then(|release| release.servers.get(&survey.machine));
    let share = release
        .filter(|release| !release.is_behind_on(&survey.machine))
        .and_then(|release| survey.share_of(release));

    let found = release
        .zip(share)
        .map(|(release, share)| deviations(survey, share, release.number))
        .unwrap_or_default();
    let behind = release
        .filter(|_| share.is_none())
        .map(|release| format!("the server is behind release {}", release.number));

    // Halfway between two releases, "should run" would invite starting a service on data that it has left.
    let describe = |reason: &Reason| match (&history.pending, reason) {
        (Some(_), Reason::Stopped | Reason::Moved | Reason::Replicas { .. }) => {
            "waits for 'up' or 'rollback'".to_owned()
        }
        _ => describe(reason),
    };

    let mut rows = Vec::new();
    for container in &survey.containers {
        let deviation = found.iter().find(|found| {
            found
                .container
                .is_some_and(|other| other.id == container.id)
        });
        let is_ailing = matches!(container.state, ContainerState::Unhealthy)
            .then(|| "its health check fails".to_owned());
        let problem = behind
            .clone()
            .or_else(|| deviation.map(|found| describe(&found.reason)))
            .or_else(|| {
                let (_, path) = survey
                    .edits_of(share?.services.get(&container.service)?)
                    .next()?;
                Some(format!(
                    "{} was edited on the server",
                    quoted(&spelled(&path))
                ))
            })
            .or(is_ailing);

        let service = share
            .and_then(|share| share.services.get(&container.service))
            .filter(|service| service.image.id == container.image_id);
        let image = service.map_or_else(
            || container.image_name.clone(),
            |service| service.named_image().name,
        );
        rows.push([
            host.clone(),
            container.service.clone(),
            container.name.clone(),
            image,
            state(container),
            ports(container),
            problem.unwrap_or_default(),
        ]);
    }

    for missing in found.iter().filter(|found| found.container.is_none()) {
        rows.push(without_container(
            host,
            missing.service,
            "-",
            &describe(&missing.reason),
        ));
    }
    if let Some((record, behind)) = record.zip(behind) {
        rows.extend(
            (&record.services - &survey.services())
                .iter()
                .map(|service| without_container(host, service, "-", &behind)),
        );
    }
    rows
}

fn without_container(host: &str, service: &str, state: &str, problem: &str) -> Row {
    [host, service, "-", "-", state, "", problem].map(str::to_owned)
}

fn describe(reason: &Reason) -> String {
    match reason {
        Reason::Stopped => "should run".to_owned(),
        Reason::Replicas { from: 0, .. } => "should run, but has no container".to_owned(),
        Reason::Replicas { from, to } => format!("has {from} containers instead of {to}"),
        Reason::Unknown => "is of another release".to_owned(),
        Reason::TakenOver => "was not made by weave".to_owned(),
        Reason::OtherImage => "runs another image than the release has".to_owned(),
        Reason::NetworkChanged => "lacks one of its networks".to_owned(),
        Reason::Moved => "belongs on another server".to_owned(),
        other => other.to_string(),
    }
}

fn state(container: &Container) -> String {
    let up = format!("up {}", age(container.uptime));
    let state = match container.state {
        ContainerState::Created => "created".to_owned(),
        ContainerState::Running => up,
        ContainerState::Starting => format!("{up}, starting"),
        ContainerState::Healthy => format!("{up}, healthy"),
        ContainerState::Unhealthy => format!("{up}, unhealthy"),
        ContainerState::Paused => "paused".to_owned(),
        ContainerState::Restarting => "restarting".to_owned(),
        ContainerState::Exited(status) => format!("exited ({status})"),
    };

    match container.restarts {
        0 => state,
        count => format!("{state}, {count} restarts"),
    }
}

fn age(time: Duration) -> String {
    let seconds = time.as_secs();
    let (length, unit) = [(86400, "d"), (3600, "h"), (60, "m")]
        .into_iter()
        .find(|(length, _)| seconds >= *length)
        .unwrap_or((1, "s"));

    format!("{}{unit}", seconds / length)
}

fn ports(container: &Container) -> String {
    let ranges = container
        .host_ports
        .iter()
        .map(|range| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        });

    let mut ranges: Vec<String> = ranges.collect();
    ranges.dedup();
    ranges.join(",")
}

fn date(seconds: i64) -> String {
    Timestamp::from_second(seconds)
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .strftime("%F %R UTC")
        .to_string()
}

/// Lists what was deployed, the latest first.
///
/// # Errors
/// If a server cannot be reached. What the others know is still listed.
pub async fn releases(target: &Target, as_json: bool) -> Outcome {
    const HEADINGS: [&str; 7] = [
        "RELEASE", "TIME", "COMMAND", "BY", "COMMIT", "RESULT", "KEPT",
    ];

    let outline = Outline::read(&target.project).await?;
    let reached = look(target, &outline, &Arguments::default(), true).await?;
    let history = Snapshot::history(&reached.snapshots);

    // Of the entries about one release, only the latest is marked.
    let mut marked = BTreeSet::new();
    let listed = history.log.iter().rev().map(|entry| {
        let is_kept = entry.verb != Verb::Down
            && entry.ending != Ending::Undone
            && history.kept(entry.number).is_some()
            && marked.insert(entry.number);
        let is_latest = history
            .current()
            .is_some_and(|current| current.number == entry.number);

        ListedEntry {
            entry,
            is_kept,
            is_current: is_kept && is_latest && !history.is_down,
        }
    });

    if as_json {
        out(
            &(serde_json::to_string_pretty(&Vec::from_iter(listed)).map_err(Failure::error)?
                + "\n"),
        );
    } else {
        out(&table::render(
            HEADINGS,
            listed.map(|listed| log_row(&listed)),
        ));
    }
    reached.failure().map_or(Ok(()), Err)
}

#[derive(Serialize)]
struct ListedEntry<'a> {
    #[serde(flatten)]
    entry: &'a LogEntry,
    is_kept: bool,
    is_current: bool,
}

fn log_row(listed: &ListedEntry<'_>) -> Row {
    let entry = listed.entry;
    let kept = match (listed.is_current, listed.is_kept) {
        (true, _) => "current",
        (false, true) => "yes",
        (false, false) => "",
    };
    let verb = match entry.verb {
        Verb::Up => "up",
        Verb::Rollback => "rollback",
        Verb::Down => "down",
    };
    let ending = match entry.ending {
        Ending::Incomplete => "incomplete",
        Ending::Succeeded => "succeeded",
        Ending::Failed => "failed",
        Ending::Undone => "failed, undone",
    };

    let user = if entry.user.is_empty() {
        "-"
    } else {
        &entry.user
    };
    let commit = entry
        .commit
        .as_ref()
        .map_or_else(|| "-".to_owned(), ToString::to_string);
    [
        &entry.number.to_string(),
        &date(entry.time),
        verb,
        user,
        &commit,
        ending,
        kept,
    ]
    .map(str::to_owned)
}
