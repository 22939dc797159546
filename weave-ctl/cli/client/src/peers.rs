//! Waits for the daemon to resolve a peer, or to notice that one is down.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use weave_api_types::{PeerConnection, Report, Router};

use crate::client::DaemonClient;
use crate::note;

/// Time limit for resolving the name of a target.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a command waits for the daemon to resolve the host names of peers.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the daemon's report is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Upper bound on the time that the mesh needs to notice a dead host. The TCP timeout of 10 s
/// restarts if a message is sent just before it expires, and the other peers must then gossip the
/// loss. The rest is a safety margin.
const FAILURE_DETECTION_TIME: Duration = Duration::from_secs(38);
/// Time limit for a live peer to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of a peer's addresses that `rmpeer` probes.
const MAX_ADDRESSES: usize = 8;

/// Waits briefly for the daemon to resolve the host names in `peers`, and warns about each one that
/// it could not resolve. If `peers` is empty, all of the daemon's targets are checked. Returns
/// false if a name is known to be unresolved. The daemon keeps retrying either way.
pub async fn warn_unresolved(client: &DaemonClient, peers: &[String]) -> bool {
    let until = Instant::now() + TIMEOUT;
    loop {
        let router = match client.report().await {
            Ok(report) => report.router,
            Err(failure) => {
                note(&format!(
                    "WARNING: cannot check the names of the peers: {}",
                    failure.text
                ));
                return true;
            }
        };

        let known = peers.iter().all(|peer| router.targets.contains(peer));
        let lookups_finished = router.unresolved.values().all(Option::is_some);
        if Instant::now() < until && !(known && lookups_finished) {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        let mut all_resolved = true;
        for (peer, why) in router.unresolved {
            if peers.is_empty() || peers.contains(&peer) {
                all_resolved = false;
                let why =
                    why.unwrap_or_else(|| format!("cannot resolve peer \"{peer}\": no answer yet"));
                note(&format!(
                    "WARNING: {why}. Weave keeps trying; 'weave forget {peer}' stops this."
                ));
            }
        }
        return all_resolved;
    }
}

/// Waits until the mesh has detected that a host is down, which takes some seconds. Returns at once
/// if the peer is unknown or alive.
pub async fn wait_until_peer_is_down(client: &DaemonClient, peer: &str) {
    let until = Instant::now() + FAILURE_DETECTION_TIME;
    let mut printed = !std::io::stderr().is_terminal();
    while Instant::now() < until {
        let Ok(report) = client.report().await else {
            return;
        };
        let Some(addresses) = addresses(&report.router, peer) else {
            return;
        };

        for address in addresses {
            let connecting = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
            if matches!(connecting, Ok(Ok(_))) {
                return;
            }
        }

        if !printed {
            printed = true;
            note(&format!(
                "{peer} does not answer: waiting until the cluster detects that it is down..."
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the addresses at which a peer listens, based on the connections that other peers have to
/// it. Returns `None` if the peer is unknown.
fn addresses(router: &Router, peer: &str) -> Option<BTreeSet<SocketAddr>> {
    router.peers.iter().find(|known| {
        (known.name == peer || known.nick_name == peer) && known.name != router.name
    })?;

    let addresses = router
        .peers
        .iter()
        .flat_map(|known| &known.connections)
        .filter(|link| link.name == peer || link.nick_name == peer)
        .filter_map(|link| listen_address(link, router.port))
        .take(MAX_ADDRESSES)
        .collect();
    Some(addresses)
}

/// Returns the address at which the remote end of a connection listens.
fn listen_address(link: &PeerConnection, own_port: u16) -> Option<SocketAddr> {
    let mut address: SocketAddr = link.address.parse().ok()?;
    if !link.outbound {
        // The peer opened this connection from an ephemeral port. Assume that it listens on the
        // same port as this host.
        address.set_port(own_port);
    }
    Some(address)
}

/// Resolves the targets that are given by name, so that failed connection attempts can be matched
/// with their targets. Empty if no attempt has failed.
pub async fn resolve(report: Option<&Report>) -> BTreeMap<String, Vec<IpAddr>> {
    let mut resolved = BTreeMap::new();
    let routers = report.map(|report| &report.router);
    let Some(router) = routers.filter(|router| router.attempts().next().is_some()) else {
        return resolved;
    };

    for target in router.targets.iter().flat_map(|target| target.split(',')) {
        let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
        if target.parse::<SocketAddr>().is_ok()
            || target.parse::<IpAddr>().is_ok()
            || host.parse::<IpAddr>().is_ok()
        {
            continue;
        }

        let asked = tokio::net::lookup_host((host, router.port));
        if let Ok(Ok(found)) = tokio::time::timeout(NAME_TIMEOUT, asked).await {
            resolved.insert(host.to_owned(), found.map(|address| address.ip()).collect());
        }
    }
    resolved
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::golden;

    #[test]
    fn listen_addresses_of_a_peer() {
        let router = golden::report::<weave_api_types::Report>("04-three-dns.h1").router;
        let other = router
            .peers
            .iter()
            .find(|peer| peer.name != router.name)
            .unwrap();

        let found = super::addresses(&router, &other.name).unwrap();

        assert!(
            !found.is_empty() && found.iter().all(|address| address.port() == 6783),
            "{found:?}"
        );
        assert_eq!(super::addresses(&router, &other.nick_name).unwrap(), found);
        assert_eq!(super::addresses(&router, "nobody"), None);
        assert_eq!(super::addresses(&router, &router.name), None);
    }
}
