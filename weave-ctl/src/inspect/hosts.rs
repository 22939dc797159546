//! `weave hosts`: each host of the cluster, and how this one reaches it.

use serde_json::json;
use weave_api_types::hosts::{Cluster, Host, LeaseStatus};
use weave_client::output::progress;
use weave_client::within;
use weave_doctor::Severity;
use weave_inspect::hosts::{self, HostPath, HostRow};
use weave_inspect::messages::{ClusterView, Wanted};
use weave_types::{table, units};

use super::{latency, query_cluster};
use crate::terminal::{Format, READ_TIMEOUT, Terminal};
use crate::{Env, Outcome, note};

/// List the hosts, with their path, round-trip time and version
#[derive(Debug, clap::Args)]
#[command(after_help = "Paths:\n  \
    fastdp      direct, in the kernel\n  \
    sleeve      direct, through the daemons (sleeve/tcp if UDP is blocked)\n  \
    via HOST    relayed by another host\n  \
    idle        reachable in a large cluster; the next packet opens a path\n  \
    blocked     connected, but container traffic does not pass\n  \
    down        not reachable\n\n\
    A path is marked (unencrypted) in a trusted subnet, and in a cluster without keys or a password.\n\
    'weave ping HOST' explains a path; 'weave status paths' lists the others.\n\n\
    Examples:\n  weave hosts\n  weave hosts --keys\n  weave hosts --grants\n  weave hosts --json | jq -r '.hosts[].version'")]
pub(crate) struct HostsArgs {
    /// Show each host's key and peer name instead of its path
    #[arg(long)]
    keys: bool,
    /// Show each host's scope and grants instead of its path
    #[arg(long, conflicts_with = "keys")]
    grants: bool,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn hosts(args: HostsArgs, env: &Env) -> Outcome {
    let client = env.client();
    let report = within(READ_TIMEOUT, client.report()).await?;
    if args.grants {
        return show_grants(report.cluster, &args.format);
    }

    let mut rows = hosts::list(&report, &ClusterView::default());
    // Only direct neighbours announce their version. For other peers, query the cluster. That needs
    // more privileges, so carry on without it if it fails.
    if !report.router.indirect_peers.is_empty() || !report.router.idle_peers.is_empty() {
        match query_cluster(&client, Wanted::default()).await {
            Ok(view) => rows = hosts::list(&report, &view),
            Err(failure) => note(&format!(
                "NOTE: details of indirect peers are missing. {}",
                failure.text
            )),
        }
    }

    let terminal = Terminal::from_process();
    let table = if args.keys {
        terminal.table(
            ["NAME", "ROLE", "KEY", "PEER NAME"],
            rows.iter().map(|row| (severity(row), key_cells(row))),
        )
    } else {
        terminal.table(
            ["NAME", "ROLE", "ADDRESS", "PATH", "RTT", "VERSION"],
            rows.iter().map(|row| (severity(row), path_cells(row))),
        )
    };
    args.format.print(&json!({"hosts": rows}), &table.concat());

    let cluster = report.cluster.unwrap_or_default();
    match &cluster.lease {
        Some(LeaseStatus {
            lease_server,
            seconds_left: 0,
            ..
        }) => {
            note(&format!(
                "WARNING: this host has no lease from {lease_server}, so its containers are disconnected."
            ));
        }
        Some(LeaseStatus {
            lease_server,
            seconds_left,
            ..
        }) => {
            let left = units::duration(*seconds_left);
            progress(&format!(
                "This host's lease from {lease_server} lasts {left} without a renewal."
            ));
        }
        None => {}
    }

    for warning in &cluster.warnings {
        note(&format!("WARNING: {warning}"));
    }
    if let Some(why) = cluster.exclusion {
        bail!("ERROR: {why}");
    }

    Ok(())
}

fn show_grants(cluster: Option<Cluster>, format: &Format) -> Outcome {
    let Some(Cluster { mut hosts, .. }) = cluster else {
        bail!(
            "This cluster has no host keys, so every host may do everything: see 'weave init --help'."
        );
    };
    hosts.retain(|host| !host.role.is_excluded());

    let table = table::render(
        ["NAME", "ROLE", "SCOPE", "GRANTS"],
        hosts.iter().map(grant_cells),
    );
    let objects: Vec<_> = hosts.iter().map(|host| {
json!({"name": host.nick_name, "role": host.role, "projects": host.projects, "grants": host.grants})
}).collect();
    format.print(&json!({"hosts": objects}), &table);

    Ok(())
}

fn severity(row: &HostRow) -> Severity {
    match row.path {
        HostPath::Blocked | HostPath::Down => Severity::Problem,
        HostPath::Relayed | HostPath::SleeveOverTcp => Severity::Warning,
        HostPath::ThisHost
        | HostPath::Fastdp
        | HostPath::Sleeve
        | HostPath::Idle
        | HostPath::Excluded => Severity::Note,
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn grant_cells(host: &Host) -> [String; 4] {
    let scope = if host.projects.is_empty() {
        "any project".to_owned()
    } else {
        host.projects.join(", ")
    };

    [
        host.nick_name.clone(),
        host.role.to_string(),
        scope,
        host.grants.to_string(),
    ]
}

fn key_cells(row: &HostRow) -> [String; 4] {
    let key = row.key.as_ref().and_then(|key| key.get(..16));
    [
        row.name.clone(),
        or_dash(row.role.as_ref()),
        or_dash(key),
        or_dash(row.peer.as_ref()),
    ]
}

fn path_cells(row: &HostRow) -> [String; 6] {
    let path = match row.path {
        HostPath::ThisHost => "this host",
        HostPath::Fastdp => "fastdp",
        HostPath::Sleeve => "sleeve",
        HostPath::SleeveOverTcp => "sleeve/tcp",
        HostPath::Relayed => &format!("via {}", or_dash(row.via.as_ref())),
        HostPath::Idle => "idle",
        HostPath::Blocked => "blocked",
        HostPath::Down => &format!(
            "down {}",
            row.down_seconds.map(units::duration).unwrap_or_default()
        ),
        HostPath::Excluded => "-",
    };
    let remark = if row.encrypted == Some(false) {
        " (unencrypted)"
    } else {
        ""
    };

    [
        row.name.clone(),
        or_dash(row.role.as_ref()),
        or_dash(row.address),
        format!("{path}{remark}"),
        or_dash(row.round_trip_micros.map(latency)),
        or_dash(row.version.as_ref()),
    ]
}
