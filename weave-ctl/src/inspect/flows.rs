//! `weave flows` and `weave policy suggest`.
//!
//! Both commands query all hosts for the flows that they have counted. `flows` prints them as a
//! table, or follows new ones. `policy suggest` turns them into policies that allow exactly the
//! connections that were seen.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use weave_doctor::Severity;
use weave_inspect::KEPT;
use weave_inspect::messages::{ClusterView, End, FlowAggregate, Kind, Wanted};
use weave_inspect::suggest::Suggestion;
use weave_types::units;

use super::picture::{ClusterWatcher, INTERVAL};
use super::{names, print_json, query_cluster, warn, wrapped};
use crate::terminal::Terminal;
use crate::{Env, Failure, Outcome, note, out, try_out};

/// Show allowed and denied traffic between containers
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Replicas of a service share one row. Bytes are counted only while 'flows -f', 'top' or 'map' runs.\n\n\
    Examples:\n  weave flows\n  weave flows --denied --since 10m\n  weave flows -f shop/db"
)]
pub(crate) struct FlowsArgs {
    /// Show only flows to or from this container, service, NAMESPACE/, domain name, address or host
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
    /// Keeps the aggregates that the arguments select.
    fn select(&self, view: &ClusterView, mut aggregates: Vec<FlowAggregate>) -> Vec<FlowAggregate> {
        aggregates.retain(|aggregate| aggregate.denied || !self.denied);
        let Some(name) = &self.name else {
            return aggregates;
        };

        let selected: BTreeSet<_> = view
            .select(name)
            .into_iter()
            .map(|container| (&container.end.namespace, &container.end.name))
            .collect();
        let host = view.host_called(name).map(|found| found.host);

        // Also match by name directly, because containers that have exited appear only in their
        // aggregates, and not in the cluster view.
        aggregates.retain(|aggregate| {
            [&aggregate.from, &aggregate.to].into_iter().any(|end| {
                end.is_among(name)
                    || selected.contains(&(&end.namespace, &end.name))
                    || (end.kind == Kind::Host && host.as_ref() == Some(&end.name))
            })
        });

        aggregates
    }
}

pub(crate) async fn flows(mut args: FlowsArgs, env: &Env) -> Outcome {
    if args.since.as_secs() > KEPT {
        note("NOTE: hosts keep only the flows of the last hour.");
    }

    let view = query_cluster(&env.client(), Wanted::flows(args.since.as_secs())).await?;
    if let Some(name) = &mut args.name {
        *name = names::canonical(name, &view, env).await;
    }

    if args.follow {
        return follow(&args, env).await;
    }

    let aggregates = args.select(&view, view.aggregates());
    if args.json {
        return print_json(
            &json!({"flows": aggregates, "silent": view.silent, "gaps": view.gaps()}),
        );
    }

    let aggregates: Vec<_> = view.folded(aggregates).into_values().collect();
    let rows = aggregates.iter().map(|aggregate| {
        let bytes = (aggregate.bytes > 0).then(|| units::bytes(aggregate.bytes));
        let cells = [
            aggregate.from.to_string(),
            aggregate.to.to_string(),
            aggregate.port.to_string(),
            verdict(aggregate).to_owned(),
            aggregate.connections.to_string(),
            bytes.unwrap_or_else(|| "-".to_owned()),
            units::duration(aggregate.idle_seconds),
        ];
        (severity(aggregate), cells)
    });

    let headings = ["FROM", "TO", "PORT", "VERDICT", "CONNS", "BYTES", "IDLE"];
    let table = Terminal::from_process().table(headings, rows);
    let reasons = std::iter::once(String::new()).chain(aggregates.iter().map(reason));
    for (row, reason) in table.iter().zip(reasons) {
        out(&format!("{row}{reason}"));
    }

    warn(view.gaps());

    let unknown = args.name.as_ref().filter(|name| {
        aggregates.is_empty()
            && view.select(name).is_empty()
            && view.host_called(name).is_none()
            && name.parse::<std::net::IpAddr>().is_err()
    });
    match unknown {
        Some(name) => Err(names::unknown(name)),
        None => Ok(()),
    }
}

pub(super) fn severity(aggregate: &FlowAggregate) -> Severity {
    if aggregate.denied {
        Severity::Problem
    } else if aggregate.rule.is_some() {
        Severity::Warning
    } else {
        Severity::Note
    }
}

pub(super) fn verdict(aggregate: &FlowAggregate) -> &'static str {
    match (aggregate.denied, &aggregate.rule) {
        (true, _) => "DENIED",
        (false, Some(_)) => "audit",
        (false, None) if aggregate.port.protocol == 6 && !aggregate.answered => "no reply",
        (false, None) => "allowed",
    }
}

fn reason(aggregate: &FlowAggregate) -> String {
    let near_miss = aggregate
        .near_miss
        .iter()
        .map(|text| wrapped("    near miss: ", text));
    let rule = aggregate.rule.iter().map(|rule| wrapped("    ", rule));
    rule.chain(near_miss).collect()
}

/// Prints the warnings that are not in `said` yet, and adds them to it.
fn warn_once(said: &mut BTreeSet<String>, texts: Vec<String>) {
    for text in texts {
        if said.len() < 1000 && said.insert(text.clone()) {
            warn([text]);
        }
    }
}

/// Describes the new traffic of one flow for `flows -f`. `time` is a timestamp in the format of the
/// log.
fn traffic_line(aggregate: &FlowAggregate, time: &str) -> String {
    let lead = format!(
        "{} {:<8} ",
        time.get(11..19).unwrap_or(time),
        verdict(aggregate)
    );
    let count = aggregate.connections;
    let bytes = units::bytes(aggregate.bytes);
    let plural = if count == 1 { "" } else { "s" };

    wrapped(
        &lead,
        &format!("{aggregate}: {count} new connection{plural}, {bytes}"),
    )
}

async fn follow(args: &FlowsArgs, env: &Env) -> Outcome {
    let mut watcher = ClusterWatcher::new(env.client());
    let colour = Terminal::from_process().colour;
    let mut explained = BTreeSet::new();
    let mut said = BTreeSet::new();

    warn_once(&mut said, watcher.next().await?.view.gaps());
    note("Watching all hosts; press Ctrl-C to stop.");

    loop {
        tokio::time::sleep(INTERVAL).await;
        let picture = match watcher.next().await {
            Ok(picture) => picture,
            Err(failure) => {
                warn_once(&mut said, vec![failure.text]);
                continue;
            }
        };

        let view = &picture.view;
        warn_once(&mut said, view.gaps());

        let new = args.select(view, picture.new);
        let time = weave_types::calendar::log_time(std::time::SystemTime::now());

        let mut text = String::new();
        if args.json {
            text.extend(
                new.iter()
                    .map(|aggregate| format!("{}\n", json!(aggregate))),
            );
        } else {
            for (key, aggregate) in view.folded(new) {
                text += &colour.paint(severity(&aggregate), &traffic_line(&aggregate, &time));
                if aggregate.rule.is_some() && explained.insert(key) {
                    text += &reason(&aggregate);
                }
            }
        }

        if try_out(&text).is_err() {
            return Ok(());
        }
    }
}

/// Commands that apply suggested policies in audit mode, and then enforce them.
const APPLY: &str = "    weave policy apply --audit -f FILE\n  Then enforce them:\n    weave policy apply -f FILE\n";
const APPLY_WITH_KUBECTL: &str = "    kubectl annotate --local -f FILE weave.works/audit=true -o json | kubectl apply -f -\n  \
    Then enforce them:\n    kubectl apply -f FILE\n";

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

/// Returns the container that has the IP address of a socket, together with the socket's port.
fn server_at<'a>(view: &'a ClusterView, address: &SocketAddr) -> Option<(&'a End, u16)> {
    Some((&view.owner(address.ip())?.end, address.port()))
}

/// Returns whether a flow shows that a client other than a container has used this port of a
/// server.
fn is_from_outside(flow: &FlowAggregate, server: &End, port: u16) -> bool {
    let is_used = !flow.denied && flow.answered && !flow.is_only_probed();

    is_used && flow.from.kind != Kind::Container && flow.to == *server && flow.port.number == port
}

/// Returns whether one end of a flow is in `namespace`; `None` matches all.
fn is_in(end: &End, namespace: Option<&str>) -> bool {
    namespace.is_none_or(|name| end.namespace == name)
}

pub(crate) async fn suggest(args: SuggestArgs, env: &Env) -> Outcome {
    let view = query_cluster(&env.client(), Wanted::flows(KEPT)).await?;
    let namespace = args
        .namespace
        .as_deref()
        .map(|name| name.trim_end_matches('/'));
    let found = build_suggestion(&view, namespace)?;

    let watched = view
        .hosts
        .iter()
        .filter_map(|host| host.watched_seconds)
        .min()
        .unwrap_or(0);
    if args.json {
        print_json(&json!({"watched_seconds": watched, "suggestion": found}))?;
    } else {
        out(&(header_comment(&view, &found, watched) + &found.documents.join("---\n")));

        // If the output is redirected, the user won't see the warnings in the comment.
        if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            warn(found.warnings);
        }
    }

    match found.denied.first() {
        Some(aggregate) => Err(failure!(
            "These policies would deny {aggregate}, which was seen. Correct them before you apply them."
        )),
        None => Ok(()),
    }
}

/// Derives policies for the containers in `namespace` from the flows in `view`, with warnings about
/// everything that they may miss.
fn build_suggestion(view: &ClusterView, namespace: Option<&str>) -> Result<Suggestion, Failure> {
    let (aggregates, untranslated) = view.judged();

    // Include containers that appear only in past flows, because jobs that have ended will run
    // again.
    let ended = aggregates
        .iter()
        .flat_map(|aggregate| [&aggregate.from, &aggregate.to])
        .filter(|end| end.kind == Kind::Container && !end.namespace.is_empty());
    let running: Vec<&End> = view.containers().map(|container| &container.end).collect();
    let subjects: Vec<&End> = running
        .iter()
        .copied()
        .chain(ended)
        .filter(|end| is_in(end, namespace))
        .collect();
    if subjects.is_empty() {
        let place = namespace.map_or_else(String::new, |name| format!(" in the namespace {name}"));
        bail!("There is no container{place}: see 'weave ls'.");
    }

    // Skip services on hosts that don't count flows. Their connections are unknown, so a suggested
    // policy would deny them all.
    let unseen = unobserved_services(view);
    let (skipped, subjects): (Vec<&End>, Vec<&End>) = subjects
        .into_iter()
        .partition(|end| unseen.contains(&end.folded()));

    let ports = ExternalPorts::of(view, &aggregates);
    let mut found = weave_inspect::suggest::suggest(&subjects, &running, &aggregates, &ports.open)
        .map_err(Failure::error)?;

    for (client, warning) in untranslated {
        if is_in(&client, namespace) {
            found.warnings.insert(warning);
        }
    }
    found.warnings.extend(ports.warnings(&subjects));

    for end in skipped.into_iter().map(End::folded) {
        let warning = format!("{end} gets no policy, because its host reported no flows");
        found.warnings.insert(warning);
    }

    for gap in view.gaps() {
        let warning = format!("connections may be missing: {gap}");
        found.warnings.insert(warning);
    }

    Ok(found)
}

/// Returns the services that have a replica on a host that doesn't count flows.
fn unobserved_services(view: &ClusterView) -> BTreeSet<End> {
    let counting: Vec<_> = view
        .hosts
        .iter()
        .filter(|host| host.watched_seconds.is_some())
        .map(|host| &host.name)
        .collect();

    view.containers()
        .filter(|container| !counting.contains(&&container.host))
        .map(|container| container.end.folded())
        .collect()
}

/// Ports of containers that clients outside the weave network can reach.
struct ExternalPorts<'a> {
    /// Ports that the suggested policies leave open to everybody.
    open: Vec<(&'a End, u16)>,
    /// Ports that Docker publishes, but that no outside client has used.
    unused: Vec<(&'a End, u16)>,
}

impl<'a> ExternalPorts<'a> {
    fn of(view: &'a ClusterView, aggregates: &[FlowAggregate]) -> Self {
        let mut open: Vec<_> = view
            .hosts
            .iter()
            .flat_map(|host| &host.exported)
            .filter_map(|address| server_at(view, address))
            .collect();

        // If any outside client has used a published port, open it to everybody. A narrower rule
        // wouldn't work, because the clients change and docker-proxy hides their addresses.
        let (used, unused): (Vec<_>, Vec<_>) = view
            .hosts
            .iter()
            .flat_map(|host| &host.published)
            .filter_map(|address| server_at(view, address))
            .partition(|(server, port)| {
                aggregates
                    .iter()
                    .any(|flow| is_from_outside(flow, server, *port))
            });
        open.extend(used);

        Self { open, unused }
    }

    /// Returns a warning for each published port of `subjects` that the suggested policies close.
    fn warnings(&self, subjects: &[&End]) -> Vec<String> {
        let mut warnings = Vec::new();

        for &(end, port) in &self.unused {
            let is_open = self
                .open
                .iter()
                .any(|(other, number)| other.folded() == end.folded() && *number == port);
            if subjects.contains(&end) && !is_open {
                let end = end.folded();
                warnings.push(format!("port {port} of {end} is published, but no outside client has used it, so it is closed to them"));
            }
        }

        warnings
    }
}

/// Returns the YAML comment that precedes the suggested policies. `watched` is the time for which
/// all hosts have counted flows, in seconds.
fn header_comment(view: &ClusterView, found: &Suggestion, watched: u64) -> String {
    let lines = [
        format!(
            "The hosts have watched for {}. These policies deny whatever did not happen in that time, such as a nightly backup.",
            units::duration(watched)
        ),
        format!(
            "Checked: they allow {} of the {} observed flows that need a rule.",
            found.checked,
            found.checked + found.denied.len()
        ),
        "All replicas and versions of a service have the same rights.".to_owned(),
        "Try them first, and look for 'audit' in 'weave flows':".to_owned(),
    ];
    let mut comment: String = lines.iter().map(|line| wrapped("  ", line)).collect();

    // Commands are not wrapped, so that they can be copied.
    comment += if view.kubernetes.is_some() {
        APPLY_WITH_KUBECTL
    } else {
        APPLY
    };

    for (service, value) in &found.labels {
        comment += &format!(
            "  To restrict only the egress of {service}, give it this label instead:\n    weave.egress={value}\n"
        );
    }
    for warning in &found.warnings {
        comment += &wrapped("  ", &format!("WARNING: {warning}"));
    }

    // Each line is indented, so its first space can become the comment sign.
    comment
        .lines()
        .map(|line| format!("#{}\n", &line[1..]))
        .collect()
}
