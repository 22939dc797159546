//! Opens the paths between hosts that a test needs. In a large cluster, most pairs of hosts have no
//! path until traffic flows, so there would be nothing to report.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use weave_inspect::messages::{
    ClusterView, Host, Outcome, PathKind, Probe, RunProbe, Test, Wanted,
};

use super::trace::PingPair;
use crate::Failure;
use crate::client::DaemonClient;
use crate::inspect::{TIMEOUT, call, query_cluster};

/// Time limit for two hosts to find a direct path.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

fn host<'a>(view: &'a ClusterView, name: &str) -> Option<&'a Host> {
    view.hosts.iter().find(|host| host.name == name)
}

fn path(view: &ClusterView, from: &str, to: &str) -> Option<PathKind> {
    Some(view.path(host(view, from)?, &host(view, to)?.peer))
}

/// Asks the host `from` to open its path to `to`. Returns `None` if it couldn't be asked, or
/// declines.
async fn request(client: &DaemonClient, view: &ClusterView, from: &str, to: &str) -> Option<()> {
    let request = RunProbe {
        peer: host(view, from)?.peer.clone(),
        probe: Probe {
            address: Ipv4Addr::UNSPECIFIED.into(),
            test: Test::OpenPath(host(view, to)?.peer.parse().ok()?),
        },
    };

    let outcome = call(client, &request, TIMEOUT).await.ok()?;
    (outcome == Outcome::Opening).then_some(())
}

/// Opens the idle paths between the hosts of `pairs`, and returns a view that has them.
pub(super) async fn open_paths(
    client: &DaemonClient,
    view: ClusterView,
    wanted: Wanted,
    pairs: &[PingPair],
) -> Result<ClusterView, Failure> {
    let host_pairs: BTreeSet<_> = pairs.iter().filter_map(PingPair::hosts).collect();
    let mut opening = Vec::new();
    for [from, to] in host_pairs {
        if path(&view, from, to) == Some(PathKind::Idle)
            && request(client, &view, from, to).await.is_some()
        {
            opening.push([from, to]);
            opening.push([to, from]);
        }
    }

    if opening.is_empty() {
        return Ok(view);
    }

    let deadline = Instant::now() + OPEN_TIMEOUT;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let view = query_cluster(client, wanted).await?;

        let are_all_direct = opening.iter().all(|&[from, to]| {
            matches!(
                path(&view, from, to),
                Some(PathKind::Bypass | PathKind::Stack | PathKind::Sleeve)
            )
        });
        if are_all_direct || Instant::now() >= deadline {
            return Ok(view);
        }
    }
}
