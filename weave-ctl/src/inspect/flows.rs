//! `weave flows` and `weave policy suggest`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use weave_inspect::KEPT;
use weave_inspect::messages::{Edge, End, Survey, Wanted};
use weave_types::{table, units};

use super::picture::{INTERVAL, Watcher};
use super::{WIDTH, print_json, survey, warn, wrapped};
use crate::{Env, Failure, Outcome, note, out, try_out};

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
    let time = weave_config::duration(text)
        .ok()
        .filter(|time| time.as_secs() <= KEPT);
    time.ok_or("give a time such as 30s or 10m, up to 1h")
}

impl FlowsArgs {
    fn selects(&self, survey: &Survey, edge: &Edge) -> bool {
        let is_called = |name: &str| {
            let holder = name.parse().ok().and_then(|address| survey.holder(address));
            let holder = holder.map(|one| (&one.end.namespace, &one.end.name));
            let is_meant = |end: &End| end.is_among(name) || holder == Some((&end.namespace, &end.name));
            is_meant(&edge.from) || is_meant(&edge.to)
        };
        (edge.denied || !self.denied) && self.name.as_deref().is_none_or(is_called)
    }
}

pub(crate) async fn flows(args: FlowsArgs, env: &Env) -> Outcome {
    if args.follow {
        return follow(&args, env).await;
    }
    let survey = survey(&env.client(), Wanted::flows(args.since.as_secs())).await?;
    let mut edges = survey.edges();
    edges.retain(|edge| args.selects(&survey, edge));
    if args.json {
        return print_json(&json!({"edges": edges, "silent": survey.silent, "gaps": survey.gaps()}));
    }
    let edges = Vec::from_iter(survey.folded(edges).into_values());
    let rows = edges.iter().map(|edge| {
        let bytes = (edge.bytes > 0).then(|| units::bytes(edge.bytes));
        [
            edge.from.to_string(),
            edge.to.to_string(),
            edge.port.to_string(),
            verdict(edge).to_owned(),
            edge.connections.to_string(),
            bytes.unwrap_or_else(|| "-".to_owned()),
            format!("{} ago", units::duration(edge.idle_seconds)),
        ]
    });
    let headings = ["FROM", "TO", "PORT", "VERDICT", "CONNECTIONS", "BYTES", "LAST"];
    let text = table::render_within(WIDTH, headings, rows);
    let reasons = std::iter::once(String::new()).chain(edges.iter().map(reason));
    for (row, reason) in text.lines().zip(reasons) {
        out(&format!("{row}\n{reason}"));
    }
    let is_unknown = |name: &&String| {
        edges.is_empty()
            && !survey.containers().any(|one| one.end.is_among(name))
            && name.parse::<std::net::IpAddr>().is_err()
    };
    warn(survey.gaps());
    match args.name.as_ref().filter(is_unknown) {
        Some(name) => Err(failure!(
            "No container, service or NAMESPACE/ is called {name}: 'weave ls' lists them."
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
    let rule = edge.rule.iter().map(|rule| wrapped("    ", rule));
    rule.chain(near_miss).collect()
}

async fn follow(args: &FlowsArgs, env: &Env) -> Outcome {
    let mut watcher = Watcher::new(env.client());
    let (mut said, mut explained) = (BTreeSet::new(), BTreeSet::new());
    let gaps = watcher.next().await?.survey.gaps().into_iter();
    warn(gaps.filter(|gap| said.insert(gap.clone())));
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
        let gaps = survey.gaps().into_iter();
        warn(gaps.filter(|gap| said.len() < 1000 && said.insert(gap.clone())));
        let new = picture.new.into_iter().filter(|edge| args.selects(survey, edge));
        let time = weave_types::calendar::log_time(std::time::SystemTime::now());
        let line = |edge: Edge| {
            let lead = format!("{} {:<8} ", time.get(11..19).unwrap_or(&time), verdict(&edge));
            let (count, bytes) = (edge.connections, units::bytes(edge.bytes));
            let plural = if count == 1 { "" } else { "s" };
            let text = format!("{edge}: {count} new connection{plural}, {bytes}");
            let is_first = edge.rule.is_some() && explained.insert(edge.key());
            wrapped(&lead, &text) + &if is_first { reason(&edge) } else { String::new() }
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

pub(crate) async fn suggest(args: SuggestArgs, env: &Env) -> Outcome {
    let survey = survey(&env.client(), Wanted::flows(KEPT)).await?;
    let namespace = args.namespace.as_deref().map(|name| name.trim_end_matches('/'));
    let is_wanted = |end: &&End| namespace.is_none_or(|name| end.namespace == name);
    let edges = survey.edges();
    // Jobs that have ended will run again.
    let ends = edges.iter().flat_map(|edge| [&edge.from, &edge.to]);
    let ended = ends.filter(|end| !end.selector.is_empty());
    let running = survey.containers().map(|one| &one.end);
    let subjects = Vec::from_iter(running.chain(ended).filter(is_wanted));
    if subjects.is_empty() {
        let place = namespace.map_or_else(String::new, |name| format!(" in the namespace {name}"));
        bail!("There is no container{place}: see 'weave ls'.");
    }
    // A host that does not count would have its containers' own connections denied.
    let counting = survey.hosts.iter().filter(|host| host.watched_seconds.is_some());
    let counting = Vec::from_iter(counting.map(|host| &host.name));
    let unseen = survey.containers().filter(|one| !counting.contains(&&one.host));
    let unseen = BTreeSet::from_iter(unseen.map(|one| one.end.folded()));
    let is_unseen = |end: &&End| unseen.contains(&end.folded());
    let (skipped, subjects): (Vec<_>, Vec<_>) = subjects.into_iter().partition(is_unseen);
    let server = |address: &SocketAddr| Some((&survey.holder(address.ip())?.end, address.port()));
    let exported = survey.hosts.iter().flat_map(|host| &host.exported);
    let exported = Vec::from_iter(exported.filter_map(server));
    let mut found =
        weave_inspect::suggest::suggest(subjects.into_iter(), &edges, &exported).map_err(Failure::error)?;
    for end in skipped.into_iter().map(End::folded) {
        let warning = format!("{end} gets no policy, because its host has told no flows");
        found.warnings.insert(warning);
    }
    for gap in survey.gaps() {
        let warning = format!("connections may be missing: {gap}");
        found.warnings.insert(warning);
    }
    let watched = survey.hosts.iter().filter_map(|host| host.watched_seconds);
    let watched = watched.min().unwrap_or(0);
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
        let comment = String::from_iter(comment.lines().map(|line| format!("#{}\n", &line[1..])));
        out(&(comment + &found.documents.join("---\n")));
        if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            warn(found.warnings);
        }
    }
    match found.denied.first() {
        Some(edge) => Err(failure!(
            "These policies would deny {edge}, which was seen. Correct them before you apply them."
        )),
        None => Ok(()),
    }
}
