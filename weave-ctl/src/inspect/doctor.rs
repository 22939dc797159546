//! `weave doctor --all`: the findings of all hosts, and the matrix of their paths.

use std::collections::BTreeMap;

use serde_json::json;
use weave_inspect::messages::{Silence, Survey, Wanted};

use super::{WIDTH, print_json, survey, wrapped};
use crate::{Context, Failure, Outcome, out};

/// Signs of the matrix, by the name of the path.
const SIGNS: [(&str, char); 6] = [
    ("self", '·'),
    ("direct", 'D'),
    ("stack", 'K'),
    ("sleeve", 's'),
    ("relayed", 'r'),
    ("down", 'X'),
];
/// Maximum length of a host's name in the matrix, in characters.
const NAME: usize = 24;

/// Exits with 1 if any host has a problem or a warning, and else with 2 if one has not said all.
pub(crate) async fn doctor_all(json: bool, context: &Context) -> Outcome {
    let wanted = Wanted {
        doctor: true,
        ..Wanted::default()
    };
    let survey = survey(&context.env.client(), wanted)
        .await
        .map_err(|failure| Failure { code: 2, ..failure })?;
    let (causes, gaps) = (survey.causes(), survey.gaps());
    let broken = causes
        .iter()
        .filter(|cause| cause.finding.severity != "note")
        .count();
    let is_complete = survey.silent.iter().all(|host| host.why == Silence::WeaveNet)
        && survey.hosts.iter().all(|host| host.gaps.is_empty());
    if json {
        let row =
            |host| BTreeMap::from_iter(survey.names().map(|(peer, name)| (name, survey.path(host, peer))));
        let paths = BTreeMap::from_iter(survey.hosts.iter().map(|host| (&host.name, row(host))));
        print_json(&json!({"findings": causes, "paths": paths, "silent": survey.silent, "gaps": gaps}))?;
    } else {
        let (mut text, mut severity) = (matrix(&survey), "");
        for cause in &causes {
            let finding = &cause.finding;
            if std::mem::replace(&mut severity, &finding.severity) != severity {
                text += &format!("\n{}S\n", severity.to_uppercase());
            }
            text += &wrapped("  ", &format!("{}: {}", finding.id, finding.what));
            text += &wrapped("     on: ", &cause.hosts.join(", "));
            text.extend((!finding.why.is_empty()).then(|| wrapped("    why: ", &finding.why)));
            text.extend(finding.run.iter().map(|step| wrapped("    run: ", step)));
        }
        text.extend((!gaps.is_empty()).then_some("\nNOT FULLY CHECKED\n"));
        text.extend(gaps.iter().map(|gap| wrapped("  ", gap)));
        let (answered, all) = (survey.hosts.len(), survey.names().count());
        out(&match broken {
            0 if is_complete => format!("{text}\nnothing to repair; {answered} of {all} hosts answered\n"),
            0 => format!(
                "{text}\nnothing found, but not everything could be checked; {answered} of {all} hosts answered\n"
            ),
            _ => format!("{text}\n{broken} to repair; {answered} of {all} hosts answered\n"),
        });
    }
    match (broken, is_complete) {
        (0, true) => Ok(()),
        (0, false) => Err(Failure::silent(2)),
        _ => Err(Failure::silent(1)),
    }
}

/// Returns a row for each host that has answered, and a column for each host. Many hosts need several blocks.
fn matrix(survey: &Survey) -> String {
    let all = Vec::from_iter((1..).zip(survey.names()));
    let longest = all
        .iter()
        .map(|(_, (_, name))| name.chars().count())
        .fold(0, usize::max)
        .min(NAME);
    let cell = all.len().to_string().len() + 1;
    let mut text = "PATHS, from the host of a row to that of a column\n".to_owned();
    for block in all.chunks((WIDTH - NAME - 8) / cell) {
        text += &format!("{:1$}", "", cell + longest + 3);
        text.extend(block.iter().map(|(number, _)| format!("{number:>cell$}")));
        for (number, (peer, name)) in &all {
            text += &format!("\n {number:>cell$} {name:<longest$.longest$} ");
            let host = survey.hosts.iter().find(|host| host.peer == *peer);
            let sign = |to| {
                SIGNS
                    .iter()
                    .find(|(path, _)| host.is_some_and(|host| survey.path(host, to) == *path))
                    .map_or('?', |(_, sign)| *sign)
            };
            text.extend(block.iter().map(|(_, (to, _))| format!("{:>cell$}", sign(to))));
        }
        text.push('\n');
    }
    text + "  D fast path, direct   K fast path, by the stack   s sleeve   r relayed   X down   ? no answer\n"
}
