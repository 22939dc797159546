//! `weave flows` and `weave policy suggest`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use weave_inspect::messages::{Edge, End, Survey, Wanted};
use weave_types::{table, units};

use super::picture::{INTERVAL, Watcher};
use super::{WIDTH, print_json, survey, warn, wrapped};
use crate::{Context, Failure, Outcome, launch, note, out, try_out};

/// Time for which hosts keep their edges, in seconds.
const KEPT: u64 = 3600;

/// Show who talks to whom on all hosts, and what is denied
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Replicas of a service are one line. Bytes are counted only while 'flows -f', 'top' or 'map' runs.\n\n\
    Examples:\n  weave flows\n  weave flows --denied --since 10m\n  weave flows -f shop/db"
)]
pub(crate) struct FlowsArgs {
    /// Only what has this container, service, NAMESPACE/ or address at either end
    name: Option<String>,
    /// Only what network policy denies
    #[arg(long)]
    denied: bool,
    /// Only what was in use in this time, up to an hour
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = since)]
    since: Duration,
    /// Print what is new every two seconds, until interrupted
    #[arg(short, long)]
    follow: bool,
    /// Print JSON for scripts, with each container on its own; with -f, one object on each line
    #[arg(long)]
    json: bool,
}

fn since(text: &str) -> Result<Duration, &'static str> {
    let time = launch::duration(text).ok().filter(|time| time.as_secs() <= KEPT);
    time.ok_or("give a time such as 30s or 10m, up to 1h")
}

impl FlowsArgs {
    fn selects(&self, survey: &Survey, edge: &Edge) -> bool {
        let is_called = |name: &str| {
            let holder = name
                .parse()
                .ok()
                .and_then(|address| survey.containers().find(|one| one.addresses.contains(&address)));
            [&edge.from, &edge.to].into_iter().any(|end| {
                end.is_among(name)
                    || holder
                        .is_some_and(|one| (&one.end.namespace, &one.end.name) == (&end.namespace, &end.name))
            })
        };
        (edge.denied || !self.denied) && self.name.as_deref().is_none_or(is_called)
    }
}

pub(crate) async fn flows(args: FlowsArgs, context: &Context) -> Outcome {
    if args.follow {
        return follow(&args, context).await;
    }
    let wanted = Wanted {
        flows: Some(args.since.as_secs()),
        ..Wanted::default()
    };
    let survey = survey(&context.env.client(), wanted).await?;
    let edges = Vec::from_iter(
        survey
            .edges()
            .into_iter()
            .filter(|edge| args.selects(&survey, edge)),
    );
    if args.json {
        return print_json(&json!({"edges": edges, "silent": survey.silent, "gaps": survey.gaps()}));
    }
    let edges = Vec::from_iter(survey.folded(edges).into_values());
    let rows = edges.iter().map(|edge| {
        let bytes = if edge.bytes == 0 {
            "-".to_owned()
        } else {
            units::bytes(edge.bytes)
        };
        let (from, to, last) = (
            edge.from.to_string(),
            edge.to.to_string(),
            units::duration(edge.idle_seconds),
        );
        [
            from,
            to,
            edge.port.to_string(),
            verdict(edge).to_owned(),
            edge.connections.to_string(),
            bytes,
            format!("{last} ago"),
        ]
    });
    let text = table::render_within(
        WIDTH,
        ["FROM", "TO", "PORT", "VERDICT", "CONNECTIONS", "BYTES", "LAST"],
        rows,
    );
    let reasons = std::iter::once(String::new()).chain(edges.iter().map(reason));
    out(&String::from_iter(
        text.lines()
            .zip(reasons)
            .map(|(row, reason)| format!("{row}\n{reason}")),
    ));
    let is_unknown = |name: &&String| {
        edges.is_empty()
            && !survey.containers().any(|one| one.end.is_among(name))
            && name.parse::<std::net::IpAddr>().is_err()
    };
    warn(survey.gaps());
    match args.name.as_ref().filter(is_unknown) {
        Some(name) => Err(Failure::new(
            1,
            format!("No container, service or NAMESPACE/ is called {name}: 'weave ls' lists them."),
        )),
        None => Ok(()),
    }
}

pub(super) fn verdict(edge: &Edge) -> &'static str {
    match (edge.denied, &edge.rule) {
        (true, _) => "DENIED",
        (false, Some(_)) => "audit",
        (false, None) if edge.port.protocol == 6 && !edge.answered => "no reply",
        (false, None) => "allowed",
    }
}

fn reason(edge: &Edge) -> String {
    let near_miss = edge.near_miss.iter().map(|text| wrapped("    near miss: ", text));
    edge.rule
        .iter()
        .map(|rule| wrapped("    ", rule))
        .chain(near_miss)
        .collect()
}

async fn follow(args: &FlowsArgs, context: &Context) -> Outcome {
    let (mut watcher, mut said, mut explained) = (
        Watcher::new(context.env.client()),
        BTreeSet::new(),
        BTreeSet::new(),
    );
    warn(
        watcher
            .next()
            .await?
            .survey
            .gaps()
            .into_iter()
            .filter(|gap| said.insert(gap.clone())),
    );
    note("Watching all hosts; press Ctrl-C to stop.");
    loop {
        tokio::time::sleep(INTERVAL).await;
        let picture = match watcher.next().await {
            Ok(picture) => picture,
            Err(failure) => {
                warn(said.insert(failure.text.clone()).then_some(failure.text));
                continue;
            }
        };
        let survey = &picture.survey;
        warn(
            survey
                .gaps()
                .into_iter()
                .filter(|gap| said.len() < 1000 && said.insert(gap.clone())),
        );
        let new = picture
            .new
            .iter()
            .filter(|edge| args.selects(survey, edge))
            .cloned();
        let time = weave_types::calendar::log_time(std::time::SystemTime::now());
        let line = |edge: Edge| {
            let (lead, plural) = (
                format!("{} {:<8} ", time.get(11..19).unwrap_or(&time), verdict(&edge)),
                if edge.connections == 1 { "" } else { "s" },
            );
            let counts = format!(
                "{} new connection{plural}, {}",
                edge.connections,
                units::bytes(edge.bytes)
            );
            let why = if edge.rule.is_some() && explained.insert(edge.key()) {
                reason(&edge)
            } else {
                String::new()
            };
            wrapped(
                &lead,
                &format!("{} -> {} {}: {counts}", edge.from, edge.to, edge.port),
            ) + &why
        };
        let text: String = match args.json {
            true => new.map(|edge| format!("{}\n", json!(edge))).collect(),
            false => survey.folded(new).into_values().map(line).collect(),
        };
        if try_out(&text).is_err() {
            return Ok(());
        }
    }
}

/// Print policies that allow exactly the connections of the last hour
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each service gets one document, which also denies everything that was not seen.\n\n\
    Example:\n  weave policy suggest shop > shop.yaml\n  weave policy apply --audit -f shop.yaml"
)]
pub(crate) struct SuggestArgs {
    /// Only for the containers of this namespace or Compose project
    namespace: Option<String>,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

pub(crate) async fn suggest(args: SuggestArgs, context: &Context) -> Outcome {
    let survey = survey(
        &context.env.client(),
        Wanted {
            flows: Some(KEPT),
            ..Wanted::default()
        },
    )
    .await?;
    let namespace = args.namespace.as_deref().map(|name| name.trim_end_matches('/'));
    let is_wanted = |end: &&End| namespace.is_none_or(|name| end.namespace == name);
    let edges = survey.edges();
    // Jobs that have ended will run again.
    let ended = edges
        .iter()
        .flat_map(|edge| [&edge.from, &edge.to])
        .filter(|end| !end.selector.is_empty());
    let subjects = Vec::from_iter(
        survey
            .containers()
            .map(|one| &one.end)
            .chain(ended)
            .filter(is_wanted),
    );
    if subjects.is_empty() {
        let place = namespace
            .map(|name| format!(" in the namespace {name}"))
            .unwrap_or_default();
        return Err(Failure::new(
            1,
            format!("There is no container{place}: see 'weave ls'."),
        ));
    }
    // A host that does not count would have its containers' own connections denied.
    let counts = |name: &String| {
        survey
            .hosts
            .iter()
            .any(|host| host.name == *name && host.watched_seconds.is_some())
    };
    let unseen = BTreeSet::from_iter(
        survey
            .containers()
            .filter(|one| !counts(&one.host))
            .map(|one| one.end.folded()),
    );
    let (skipped, subjects): (Vec<&End>, Vec<_>) = subjects
        .into_iter()
        .partition(|end| unseen.contains(&end.folded()));
    let holder = |address: &SocketAddr| {
        Some((
            &survey
                .containers()
                .find(|one| one.addresses.contains(&address.ip()))?
                .end,
            address.port(),
        ))
    };
    let exported = Vec::from_iter(
        survey
            .hosts
            .iter()
            .flat_map(|host| &host.exported)
            .filter_map(holder),
    );
    let mut found =
        weave_inspect::suggest::suggest(subjects.into_iter(), &edges, &exported).map_err(Failure::error)?;
    found.warnings.extend(skipped.iter().map(|end| {
        format!(
            "{} gets no policy, because its host has told no flows",
            end.folded()
        )
    }));
    found.warnings.extend(
        survey
            .gaps()
            .into_iter()
            .map(|gap| format!("connections may be missing: {gap}")),
    );
    let watched = survey
        .hosts
        .iter()
        .filter_map(|host| host.watched_seconds)
        .min()
        .unwrap_or(0);
    if args.json {
        print_json(&json!({"watched_seconds": watched, "suggestion": found}))?;
    } else {
        let mut lines = vec![
            format!(
                "The hosts have watched for {}. These policies deny whatever did not happen in that time, such as a nightly backup.",
                units::duration(watched)
            ),
            format!(
                "Checked: they allow {} of the {} observed edges that need a rule.",
                found.checked,
                found.checked + found.denied.len()
            ),
            "Try them first: 'weave policy apply --audit -f FILE', then look for 'audit' in 'weave flows'."
                .to_owned(),
        ];
        lines.extend(found.warnings.iter().map(|warning| format!("WARNING: {warning}")));
        let comment = String::from_iter(lines.iter().map(|line| wrapped("  ", line)));
        out(
            &(String::from_iter(comment.lines().map(|line| format!("#{}\n", &line[1..])))
                + &found.documents.join("---\n")),
        );
        if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            warn(found.warnings);
        }
    }
    match found.denied.first() {
        Some(edge) => Err(Failure::new(
            1,
            format!("These policies would deny {edge}, which was seen. Correct them before you apply them."),
        )),
        None => Ok(()),
    }
}
