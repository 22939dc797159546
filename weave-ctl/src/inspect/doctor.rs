//! `weave doctor --all`: the findings of all hosts, and the state of the paths between them.
//!
//! A small cluster gets a matrix with one character per path, and a large one a summary. Findings
//! are grouped by their root cause.

use std::collections::BTreeMap;

use serde_json::json;
use weave_doctor::Severity;
use weave_doctor::text::HEADINGS;
use weave_inspect::causes::RootCause;
use weave_inspect::merge::some_of;
use weave_inspect::messages::{ClusterView, PathKind, Silence, Wanted};

use super::{print_json, query_cluster, wrapped};
use crate::terminal::{Format, Terminal};
use crate::{Env, Failure, Outcome, out};

/// Character that represents each kind of path in the matrix.
const SIGNS: [(PathKind, char); 7] = [
    (PathKind::SameHost, '·'),
    (PathKind::Bypass, 'B'),
    (PathKind::Stack, 'K'),
    (PathKind::Sleeve, 's'),
    (PathKind::Relayed, 'r'),
    (PathKind::Idle, '-'),
    (PathKind::Down, 'X'),
];
/// Maximum length of a host's name in the matrix, in characters.
const NAME: usize = 24;
/// Largest number of hosts that the matrix shows.
const MAX_MATRIX: usize = 32;
/// Number of findings of one kind that are described in full. Any further ones are only counted.
const MAX_OF_A_KIND: usize = 3;

/// Runs `weave doctor --all`. Exits with 1 if any host has a problem or a warning, and otherwise
/// with 2 if any host could not be checked completely.
pub(crate) async fn doctor_all(format: Format, env: &Env) -> Outcome {
    let wanted = Wanted {
        doctor: true,
        ..Wanted::default()
    };
    let view = query_cluster(&env.client(), wanted).await;
    let view = view.map_err(|failure| failure.with_code(2))?;

    let causes = view.causes();
    let gaps = view.gaps();
    let broken = causes
        .iter()
        .filter(|cause| cause.finding.severity() != Severity::Note)
        .count();
    let is_complete = view.silent.iter().all(|host| host.why == Silence::WeaveNet)
        && view.hosts.iter().all(|host| host.gaps.is_empty());

    if format.json {
        let mut paths = BTreeMap::new();
        for host in &view.hosts {
            let row: BTreeMap<_, _> = view
                .names()
                .map(|(peer, name)| (name, view.path(host, peer)))
                .collect();
            paths.insert(&host.name, row);
        }

        print_json(
            &json!({"findings": causes, "paths": paths, "silent": view.silent, "gaps": gaps}),
        )?;
    } else {
        let text = describe_cluster(&view, &causes, &gaps);
        let answered = view.hosts.len();
        let all = view.names().count();
        let result = match broken {
            0 if is_complete => "nothing to repair",
            0 => "nothing found, but not everything could be checked",
            _ => &format!("{broken} to repair"),
        };
        out(&format!(
            "{text}\n{result}; {answered} of {all} hosts answered\n"
        ));
    }

    match (broken, is_complete) {
        (0, true) => Ok(()),
        (0, false) => Err(Failure::silent(2)),
        _ => Err(Failure::silent(1)),
    }
}

/// Returns the paths, the findings grouped by severity, and the list of what could not be checked.
fn describe_cluster(view: &ClusterView, causes: &[RootCause], gaps: &[String]) -> String {
    let mut text = if view.names().count() <= MAX_MATRIX {
        matrix(view)
    } else {
        summary(view)
    };

    for (severity, heading) in HEADINGS {
        let group = causes
            .iter()
            .filter(|cause| cause.finding.severity() == severity);
        let group = describe_all(group);
        if !group.is_empty() {
            text += &format!(
                "\n{}{group}",
                Terminal::from_process().colour.paint(severity, heading)
            );
        }
    }

    if !gaps.is_empty() {
        text += "\nNOT FULLY CHECKED\n";
    }
    text.extend(gaps.iter().map(|gap| wrapped("  ", gap)));

    text
}

/// Describes the first findings of each kind.
fn describe_all<'a>(causes: impl Iterator<Item = &'a RootCause>) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut text = String::new();

    for cause in causes {
        let count = counts.entry(&cause.finding.id).or_default();
        *count += 1;
        if *count <= MAX_OF_A_KIND {
            text += &describe(cause);
        }
    }

    for (id, count) in counts
        .into_iter()
        .filter(|(_, count)| *count > MAX_OF_A_KIND)
    {
        text += &format!(
            "  {id}: {} more, which --json lists\n",
            count - MAX_OF_A_KIND
        );
    }

    text
}

fn describe(cause: &RootCause) -> String {
    let finding = &cause.finding;
    let mut text = wrapped("  ", &format!("{}: {}", finding.id, finding.what));
    text += &wrapped("     on: ", &some_of(&cause.hosts));
    if !finding.why.is_empty() {
        text += &wrapped("    why: ", &finding.why);
    }

    for (id, hosts) in &cause.effects {
        text += &wrapped("    causes ", &format!("{id} on {}", some_of(hosts)));
    }
    text.extend(finding.run.iter().map(|step| wrapped("    run: ", step)));
    text
}

/// Returns the number of paths of each kind. For relayed and broken paths it also names the first
/// few.
fn summary(view: &ClusterView) -> String {
    let links: Vec<_> = view
        .hosts
        .iter()
        .flat_map(|host| {
            host.links
                .keys()
                .map(move |peer| (view.path(host, peer), host, peer))
        })
        .collect();

    let mut text = "PATHS in use, counted at both ends\n".to_owned();
    for (kind, name) in [
        (PathKind::Bypass, "fast path, bypass"),
        (PathKind::Stack, "fast path, via the stack"),
        (PathKind::Sleeve, "sleeve"),
        (PathKind::Relayed, "relayed"),
        (PathKind::Down, "down"),
    ] {
        let paths = links.iter().filter(|(path, ..)| *path == kind);
        let count = paths.clone().count();
        if count == 0 {
            continue;
        }

        let mut line = format!("{count} {name}");
        if matches!(kind, PathKind::Relayed | PathKind::Down) {
            let pairs =
                paths.map(|(_, host, peer)| format!("{} to {}", host.name, view.name_of(peer)));
            line += &format!(": {}", some_of(pairs));
        }
        text += &wrapped("  ", &line);
    }

    text
}

/// Returns the character for a path in the matrix. `path` is `None` if the host has not answered.
fn sign(path: Option<PathKind>) -> char {
    SIGNS
        .iter()
        .find(|(kind, _)| Some(*kind) == path)
        .map_or('?', |(_, sign)| *sign)
}

/// Renders the matrix of paths, with a row and a column for each host. If the columns don't fit the
/// terminal, they are split into several blocks.
fn matrix(view: &ClusterView) -> String {
    let all: Vec<_> = (1..).zip(view.names()).collect();
    let longest = view
        .names()
        .map(|(_, name)| name.chars().count())
        .fold(0, usize::max)
        .min(NAME);
    let cell = all.len().to_string().len() + 1;

    let mut text = "PATHS, from the host of a row to that of a column\n".to_owned();
    let columns = Terminal::from_process().width.saturating_sub(NAME + 8) / cell;

    for block in all.chunks(columns.max(1)) {
        text += &format!("{:1$}", "", cell + longest + 3);
        text.extend(block.iter().map(|(number, _)| format!("{number:>cell$}")));

        for (number, (peer, name)) in &all {
            text += &format!("\n {number:>cell$} {name:<longest$.longest$} ");

            let host = view.hosts.iter().find(|host| host.peer == *peer);
            for (_, (to, _)) in block {
                let path = host.map(|host| view.path(host, to));
                text += &format!("{:>cell$}", sign(path));
            }
        }

        text.push('\n');
    }

    text + "  B fast path, bypass   K fast path, via the stack\n  s sleeve   r relayed   - idle   X down   ? no answer\n"
}

#[cfg(test)]
mod tests {
    use weave_inspect::messages::{Finding, Host, Link};

    use super::*;

    /// Returns one of a thousand hosts, with a working path, a broken path and two findings.
    fn host(number: usize) -> Host {
        let links = [(1, PathKind::Bypass), (2, PathKind::Down)].map(|(step, path)| {
            let link = Link {
                path,
                ..Link::default()
            };
            (((number + step) % 1000).to_string(), link)
        });

        Host {
            name: format!("h{number}"),
            peer: number.to_string(),
            links: links.into(),
            findings: vec![
                finding("own", number.to_string()),
                finding("shared", String::new()),
            ],
            ..Host::default()
        }
    }

    fn finding(id: &str, what: String) -> Finding {
        Finding {
            id: id.to_owned(),
            what,
            ..Finding::default()
        }
    }

    #[test]
    fn the_text_for_a_thousand_hosts_is_short() {
        let view = ClusterView {
            hosts: (0..1000).map(host).collect(),
            ..ClusterView::default()
        };

        let text = summary(&view) + &describe_all(view.causes().iter());

        assert!(text.lines().count() < 20, "{text}");
        for part in [
            "1000 fast path, bypass",
            "1000 down: h0 to h2",
            "own: 997 more",
            "h9 and 990 more",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
