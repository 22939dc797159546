//! `weave flows` and `weave policy suggest`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use weave_doctor::Severity;
use weave_inspect::KEPT;
use weave_inspect::messages::{Edge, End, Kind, Survey, Wanted};
use weave_types::units;

use super::picture::{INTERVAL, Watcher};
use super::{names, print_json, survey, warn, wrapped};
use crate::terminal::Terminal;
use crate::{Env, Failure, Outcome, note, out, try_out};

/// Show allowed and denied traffic between containers
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Replicas of a service share one row. Bytes are counted only while 'flows -f', 'top' or 'map' runs.\n\n\
    Examples:\n  weave flows\n  weave flows --denied --since 10m\n  weave flows -f shop/db"
)]
pub(crate) struct FlowsArgs {
    /// Show only flows to or from this container, service, NAMESPACE/, address or host
    name: Option<String>,
    /// Show only flows that network policy denies
    #[arg(long)]
    denied: bool,
    /// Show only flows that were active in this period; hosts keep one hour
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = weave_config::duration)]
    since: Duration,
    /// Print new traffic every two seconds until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Print JSON, with replicas listed separately; with -f, one object per line
    #[arg(long)]
    json: bool,
}

impl FlowsArgs {
    /// Keeps the edges that the arguments select.
    fn select(&self, survey: &Survey, mut edges: Vec<Edge>) -> Vec<Edge> {
        edges.retain(|edge| edge.denied || !self.denied);
        let Some(name) = &self.name else { return edges };
        let selected = BTreeSet::from_iter(
            survey
                .select(name)
                .into_iter()
                .map(|one| (&one.end.namespace, &one.end.name)),
        );
        let host = survey.host_called(name).map(|found| found.host);
        // Containers that have exited are known only by the names in their edges.
        let is_meant = |end: &End| {
            end.is_among(name)
                || selected.contains(&(&end.namespace, &end.name))
                || end.kind == Kind::Host && host.as_ref() == Some(&end.name)
        };
        edges.retain(|edge| is_meant(&edge.from) || is_meant(&edge.to));
        edges
    }
}

pub(crate) async fn flows(mut args: FlowsArgs, env: &Env) -> Outcome {
    if args.since.as_secs() > KEPT {
        note("NOTE: hosts keep only the flows of the last hour.");
    }
    let survey = survey(&env.client(), Wanted::flows(args.since.as_secs())).await?;
    if let Some(name) = &mut args.name {
        *name = names::canonical(name, &survey, env).await;
    }
    if args.follow {
        return follow(&args, env).await;
    }
    let edges = args.select(&survey, survey.edges());
    if args.json {
        return print_json(&json!({"edges": edges, "silent": survey.silent, "gaps": survey.gaps()}));
    }
    let edges = Vec::from_iter(survey.folded(edges).into_values());
    let rows = edges.iter().map(|edge| {
        let bytes = (edge.bytes > 0).then(|| units::bytes(edge.bytes));
        let cells = [
            edge.from.to_string(),
            edge.to.to_string(),
            edge.port.to_string(),
            verdict(edge).to_owned(),
            edge.connections.to_string(),
            bytes.unwrap_or_else(|| "-".to_owned()),
            units::duration(edge.idle_seconds),
        ];
        (severity(edge), cells)
    });
    let headings = ["FROM", "TO", "PORT", "VERDICT", "CONNS", "BYTES", "IDLE"];
    let table = Terminal::from_process().table(headings, rows);
    let reasons = std::iter::once(String::new()).chain(edges.iter().map(reason));
    for (row, reason) in table.iter().zip(reasons) {
        out(&format!("{row}{reason}"));
    }
    let is_unknown = |name: &&String| {
        edges.is_empty()
            && survey.select(name).is_empty()
            && survey.host_called(name).is_none()
            && name.parse::<std::net::IpAddr>().is_err()
    };
    warn(survey.gaps());
    match args.name.as_ref().filter(is_unknown) {
        Some(name) => Err(names::unknown(name)),
        None => Ok(()),
    }
}

pub(super) fn severity(edge: &Edge) -> Severity {
    if edge.denied {
        Severity::Problem
    } else if edge.rule.is_some() {
        Severity::Warning
    } else {
        Severity::Note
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
    let colour = Terminal::from_process().colour;
    let mut explained = BTreeSet::new();
    let mut said = BTreeSet::new();
    let mut warn_once = |texts: Vec<String>| {
        for text in texts {
            if said.len() < 1000 && said.insert(text.clone()) {
                warn([text]);
            }
        }
    };
    warn_once(watcher.next().await?.survey.gaps());
    note("Watching all hosts; press Ctrl-C to stop.");
    loop {
        tokio::time::sleep(INTERVAL).await;
        let picture = match watcher.next().await {
            Ok(picture) => picture,
            Err(failure) => {
                warn_once(vec![failure.text]);
                continue;
            }
        };
        let survey = &picture.survey;
        warn_once(survey.gaps());
        let new = args.select(survey, picture.new);
        let time = weave_types::calendar::log_time(std::time::SystemTime::now());
        let line = |edge: &Edge| {
            let lead = format!("{} {:<8} ", time.get(11..19).unwrap_or(&time), verdict(edge));
            let count = edge.connections;
            let bytes = units::bytes(edge.bytes);
            let plural = if count == 1 { "" } else { "s" };
            let text = format!("{edge}: {count} new connection{plural}, {bytes}");
            colour.paint(severity(edge), &wrapped(&lead, &text))
        };
        let mut text = String::new();
        if args.json {
            text.extend(new.iter().map(|edge| format!("{}\n", json!(edge))));
        } else {
            for (key, edge) in survey.folded(new) {
                text += &line(&edge);
                if edge.rule.is_some() && explained.insert(key) {
                    text += &reason(&edge);
                }
            }
        }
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
    /// Print JSON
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
