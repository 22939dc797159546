//! `weave connect`, `forget`, `prime`, `rmpeer` (cli.md 4.4, 4.7, 4.17).

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use weave_api_types::{PeerConnection, Report, Router};

use super::client::{Client, segment};
use super::{Env, Outcome, note, out};

/// Maximum time that a command waits until names are resolved, and the interval of checks.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time until the mesh notices that a host is dead, with a margin. The TCP timeout of 10 s begins again if a
/// message is sent just before its end, and the other peers then have to report the loss.
const FAILURE_DETECTION_TIME: Duration = Duration::from_secs(30);
/// Time limit for a live peer to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of a peer's addresses that `rmpeer` probes.
const MAX_ADDRESSES: usize = 8;

/// Connect to more peers, retrying until the connections succeed
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave connect host2\n  weave connect --replace 192.0.2.7 192.0.2.8:6783"
)]
pub(crate) struct ConnectArgs {
    /// Replace the current list of peers to connect to
    #[arg(long)]
    replace: bool,
    /// Address or name of the peer, with :PORT if it is not 6783
    #[arg(required_unless_present = "replace")]
    peer: Vec<String>,
}

/// Stop connecting to peers; established connections remain
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  weave forget host2")]
pub(crate) struct ForgetArgs {
    /// Peer as it was given to launch or connect
    #[arg(required = true)]
    peer: Vec<String>,
}

/// Wait until addresses can be allocated
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  weave join --token-file token && weave prime")]
pub(crate) struct PrimeArgs {}

/// Take over the addresses of peers that will not return
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run this on one host only, and only for peers that will not return. Peers that are still connected are\n\
    refused: see 'weave status peers'. The command waits until the cluster has detected that the host is down.\n\nExample:\n  weave rmpeer host3"
)]
pub(crate) struct RmpeerArgs {
    /// Remove the peer even if it is still connected. Other hosts may then allocate addresses that its containers use
    #[arg(long)]
    force: bool,
    /// Nickname or internal name of the peer
    #[arg(required = true)]
    peer: Vec<String>,
}

fn form(peers: &[String]) -> Vec<(&str, &str)> {
    peers.iter().map(|p| ("peer", p.as_str())).collect()
}

pub(super) async fn connect(args: ConnectArgs, env: &Env) -> Outcome {
    let mut form = form(&args.peer);
    if args.replace {
        form.push(("replace", "true"));
    }
    let client = env.client();
    client.call("POST", "/connect", &form).await?;
    match warn_unresolved(&client, &args.peer).await {
        true => Ok(()),
        // The exit status is 1 as in Weave Net (cli.md 4.7), although the daemon keeps retrying.
        false => Err(super::Failure::silent(1)),
    }
}

/// Warns about names of peers that cannot be resolved: of the given peers, or of all targets if none is given. Waits
/// a moment for name servers; the daemon goes on trying. Returns whether all names were resolved.
pub(super) async fn warn_unresolved(client: &Client, peers: &[String]) -> bool {
    let until = Instant::now() + TIMEOUT;
    loop {
        let Ok(reply) = client.request_report().await else {
            return true;
        };
        let report = serde_json::from_str::<Report>(&reply.body);
        let router = report.map(|report| report.router).unwrap_or_default();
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
                let why = why.unwrap_or_else(|| format!("cannot resolve peer \"{peer}\": no answer yet"));
                note(&format!(
                    "WARNING: {why}. Weave keeps trying; 'weave forget {peer}' stops this."
                ));
            }
        }
        return all_resolved;
    }
}

pub(super) async fn forget(args: ForgetArgs, env: &Env) -> Outcome {
    let form = form(&args.peer);
    env.client().call("POST", "/forget", &form).await.map(drop)
}

pub(super) async fn prime(env: &Env) -> Outcome {
    let client = env.client();
    let primed = client.waiting_for_addresses(None, client.call("GET", "/ring", &[]));
    primed.await.map(drop)
}

pub(super) async fn rmpeer(args: RmpeerArgs, env: &Env) -> Outcome {
    let client = env.client();
    let mut outcome = Ok(());
    for peer in &args.peer {
        if !args.force {
            wait_until_peer_is_down(&client, peer).await;
        }
        let force = if args.force { "?force=true" } else { "" };
        let path = format!("/peer/{}{force}", segment(peer));
        match client.call("DELETE", &path, &[]).await {
            Ok(text) => out(&text),
            Err(failure) => {
                failure.print();
                outcome = Err(super::Failure::silent(1));
            }
        }
    }
    outcome
}

/// Waits until the mesh has detected that a host is down, which takes some seconds. Returns at once if the peer is
/// unknown or alive.
async fn wait_until_peer_is_down(client: &Client, peer: &str) {
    let until = Instant::now() + FAILURE_DETECTION_TIME;
    let mut printed = !std::io::stderr().is_terminal();
    while Instant::now() < until {
        let Ok(reply) = client.request_report().await else {
            return;
        };
        let report: Report = serde_json::from_str(&reply.body).unwrap_or_default();
        let Some(addresses) = addresses(&report.router, peer) else {
            return;
        };
        for address in addresses {
            let connecting = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
            if matches!(connecting, Ok(Ok(_))) {
                return;
            }
        }
        if !std::mem::replace(&mut printed, true) {
            note(&format!(
                "{peer} does not answer: waiting until the cluster detects that it is down..."
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Addresses at which a peer listens, from its connections in the reports of other peers; `None` if the peer is
/// unknown.
fn addresses(router: &Router, peer: &str) -> Option<BTreeSet<SocketAddr>> {
    let is_match = |name: &str, nickname: &str| name == peer || nickname == peer;
    let mut known = router.peers.iter();
    known.find(|known| is_match(&known.name, &known.nick_name) && known.name != router.name)?;
    let links = router.peers.iter().flat_map(|known| &known.connections);
    let links = links.filter(|link| is_match(&link.name, &link.nick_name));
    let address_of = |link: &PeerConnection| {
        let mut address: SocketAddr = link.address.parse().ok()?;
        if !link.outbound {
            // The peer dialled, so the connection has a temporary port. The peer is assumed to listen at the same port
            // as this host.
            address.set_port(router.port);
        }
        Some(address)
    };
    Some(links.filter_map(address_of).take(MAX_ADDRESSES).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::golden;

    #[test]
    fn listen_addresses_of_a_peer() {
        let router = golden::report::<weave_api_types::Report>("04-three-dns.h1").router;
        let other = router.peers.iter().find(|peer| peer.name != router.name).unwrap();
        let addresses = |peer: &str| super::addresses(&router, peer);
        let found = addresses(&other.name).unwrap();
        assert!(
            !found.is_empty() && found.iter().all(|address| address.port() == 6783),
            "{found:?}"
        );
        assert_eq!(addresses(&other.nick_name).unwrap(), found);
        assert_eq!(addresses("nobody"), None);
        assert_eq!(addresses(&router.name), None);
    }
}
