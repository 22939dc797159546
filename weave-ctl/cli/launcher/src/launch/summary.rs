//! Output of `weave launch` at a terminal: waits for the first connections to other hosts, and
//! reports their state.

use std::time::{Duration, Instant};

use weave_api_types::Report;
use weave_client::client::DaemonClient;
use weave_client::peers::resolve;
use weave_daemon::options::LaunchOptions;
use weave_doctor::HostFacts;
use weave_doctor::joining::describe;

use crate::{Failure, Outcome, note, out};

/// How long connections get to settle after the latest host has appeared. Reporting sooner would
/// show a new connection as blocked.
const LIMIT: Duration = Duration::from_secs(8);
/// Time limit of the whole wait, as hosts may keep appearing.
const TOTAL_LIMIT: Duration = Duration::from_secs(30);
/// How long a result must stay unchanged, because peers take a second to report further hosts.
const STEADY: Duration = Duration::from_millis(1500);
const POLL: Duration = Duration::from_millis(100);

/// Waits for the connections, and prints their state.
///
/// # Errors
/// If the daemon doesn't answer. With `must_join`, also if no traffic flows to another host in the
/// end.
pub(super) async fn print(
    client: &DaemonClient,
    options: &LaunchOptions,
    must_join: bool,
) -> Outcome {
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

        // A busy host may take longer than the short limit, which must not turn a successful `join`
        // into a failure.
        let would_fail = must_join && !joining.has_joined;
        let is_over =
            (latest_host.elapsed() >= LIMIT && !would_fail) || started.elapsed() >= TOTAL_LIMIT;
        let is_complete = !has_peers || (joining.has_joined && has_all_members(&report));
        if (joining.is_settled && (is_complete || since.elapsed() >= STEADY)) || is_over {
            out(&joining.text);
            return if would_fail {
                Err(Failure::silent(1))
            } else {
                Ok(())
            };
        }

        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether all members of the roster are connected, so that there is nobody left to wait
/// for.
fn has_all_members(report: &Report) -> bool {
    report.cluster.as_ref().is_some_and(|cluster| {
        let mut members = cluster.hosts.iter().filter(|host| !host.role.is_excluded());
        members.all(|host| host.last_seen_seconds == Some(0))
    })
}
