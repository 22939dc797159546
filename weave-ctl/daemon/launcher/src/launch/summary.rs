//! Output of `weave launch` at a terminal: waits for the first connections, and says what came of them.

use std::time::{Duration, Instant};

use weave_api_types::Report;
use weave_client::client::Client;
use weave_client::peers::resolve;
use weave_daemon::options::LaunchOptions;
use weave_doctor::HostFacts;
use weave_doctor::joining::describe;

use crate::{Failure, note, out};

/// Time limit for the connections to settle after the latest host has appeared. A younger connection would seem to be blocked.
const LIMIT: Duration = Duration::from_secs(8);
/// Time limit of the whole wait, as hosts may keep appearing.
const TOTAL_LIMIT: Duration = Duration::from_secs(30);
/// Time for which a result must stand: peers report further hosts only after a second.
const STEADY: Duration = Duration::from_millis(1500);
const POLL: Duration = Duration::from_millis(100);

/// Returns whether the host has joined a cluster.
pub(super) async fn print(client: &Client, options: &LaunchOptions) -> Result<bool, Failure> {
    let has_peers = options.resume || !options.peers.is_empty();
    if has_peers {
        note("Connecting to the other hosts...");
    }
    let started = Instant::now();
    let mut last = None;
    let mut since = started;
    let mut most_hosts = 0;
    let mut latest_host = started;
    loop {
        let report = client.report().await?;
        let facts = HostFacts {
            resolved: resolve(Some(&report)).await,
            ..HostFacts::default()
        };
        let joining = describe(&report, &facts);
        let state = Some((joining.is_settled, report.router.peers.len()));
        if last != state {
            last = state;
            since = Instant::now();
        }
        if report.router.peers.len() > most_hosts {
            most_hosts = report.router.peers.len();
            latest_host = Instant::now();
        }
        let is_over = latest_host.elapsed() >= LIMIT || started.elapsed() >= TOTAL_LIMIT;
        let is_complete = !has_peers || joining.has_joined && has_all_members(&report);
        if joining.is_settled && (is_complete || since.elapsed() >= STEADY) || is_over {
            out(&joining.text);
            return Ok(joining.has_joined);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether the roster shows that no further host will be reported.
fn has_all_members(report: &Report) -> bool {
    report.cluster.as_ref().is_some_and(|cluster| {
        let mut members = cluster.hosts.iter().filter(|host| !host.role.is_excluded());
        members.all(|host| host.last_seen_seconds == Some(0))
    })
}
