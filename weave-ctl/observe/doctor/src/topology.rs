//! Checks of the cluster's topology, based on the list of connections that each peer publishes.
//! They find connections that only one side reports, a host at its connection limit, and peers that
//! are only reachable through a relay or not at all.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::{Peer, State};
use weave_types::fallback::Fallback;
use weave_types::path_table::RelayReason;

use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    one_sided(view, &mut found);
    limit(view, &mut found);
    unconnected(view, &mut found);
    relayed_neighbours(view, &mut found);
    found
}

/// Returns whether a peer reports its connection to another as established; `None` if it reports no
/// such connection.
fn is_established(from: &Peer, to: &str) -> Option<bool> {
    let connection = from
        .connections
        .iter()
        .find(|connection| connection.name == to)?;
    Some(connection.established)
}

/// Reports connections that only one side has, or that only one side has established.
fn one_sided(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let peers = &view.report.router.peers;
    let mut unconfirmed = Vec::new();
    let mut half_established = Vec::new();
    let by_name: BTreeMap<&str, &Peer> = peers
        .iter()
        .map(|peer| (peer.name.as_str(), peer))
        .collect();

    for peer in peers {
        for connection in &peer.connections {
            let Some(other) = by_name.get(connection.name.as_str()) else {
                continue;
            };
            let from = view.names.display(&peer.name);
            let to = view.names.display(&other.name);
            match (connection.established, is_established(other, &peer.name)) {
                (_, None) => unconfirmed.push(format!("{from} reports a connection to {to}")),
                (true, Some(false)) => {
                    half_established.push(format!("on {from}, but not yet on {to}"))
                }
                _ => {}
            }
        }
    }

    if !unconfirmed.is_empty() {
        let what = format!(
            "connections are known on one side only: {}",
            list(&unconfirmed)
        );
        found.push(
            Finding::warning(FindingCode::OneSidedConnection, what)
                .why("such a connection carries no traffic; it has ended, or the other peer's report is late")
                .run("if the finding persists: weave status connections, on both hosts")
                .temporary(),
        );
    }

    if !half_established.is_empty() {
        let links = list(&half_established);
        let what = format!("connections are established on one side only: {links}");
        found.push(
            Finding::warning(FindingCode::HalfEstablished, what)
                .why("packets arrive in one direction only, so the connection carries no traffic")
                .run(super::connections::allow_udp(view.report.router.port, []))
                .temporary(),
        );
    }
}

fn limit(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let Some(process) = &view.report.process else {
        return;
    };

    let router = &view.report.router;
    let over_tcp = router
        .connections
        .iter()
        .filter(|connection| matches!(connection.state, State::Established | State::Pending))
        .count();
    let over_udp = router
        .indirect_peers
        .iter()
        .filter(|peer| peer.is_connected)
        .count();

    let count = (over_tcp + over_udp) as u64;
    let limit = process.connection_limit;
    if limit > 0 && count >= limit {
        let what = format!("this host has {count} connections of at most {limit}");
        found.push(
            Finding::warning(FindingCode::ConnectionLimit, what)
                .why("no more peers can connect; traffic to other peers is relayed")
                .run("weave options set --conn-limit COUNT (0 for no limit)"),
        );
    }
}

/// Relayed peers, each with its relay, by reason.
type Relayed = BTreeMap<Option<RelayReason>, Vec<String>>;

/// Returns one note for each reason. `remedy` says how to open a direct path.
fn relay_notes(relayed: Relayed, remedy: &str) -> Vec<Finding> {
    let mut found = Vec::new();
    for (reason, peers) in relayed {
        let suffix = reason
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default();
        let what = format!("traffic is relayed to {}{suffix}", list(&peers));
        let note = Finding::note(FindingCode::Relayed, what).run("weave status paths");
        found.push(if reason == Some(RelayReason::DirectIsWorse) {
            note.why("weave has chosen the better path, and returns to the direct one when that improves")
        } else {
            note.why("a relay cannot read the traffic, but slows it down, and must be running")
                .run(remedy)
        });
    }

    found
}

/// Reports neighbours whose frames go through another host.
fn relayed_neighbours(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let mut relayed = Relayed::new();
    for remote in view.remotes() {
        let Some(relay) = &remote.relay else { continue };
        let reason = match &remote.fallback {
            Some(Fallback::Relayed { reason }) => Some(*reason),
            _ => None,
        };
        let line = format!(
            "{} (through {})",
            view.names.display(&remote.name),
            relay.nick_name
        );
        relayed.entry(reason).or_default().push(line);
    }

    let port = view.report.router.port;
    let remedy = format!("if the direct path is blocked, allow UDP {port} between the hosts");
    found.extend(relay_notes(relayed, &remedy));
}

/// Peers that this host has no direct path to, each with a description for the finding.
struct UnconnectedPeers<'a> {
    /// Peers whose frames other hosts forward hop by hop.
    relayed: Vec<String>,
    /// Peers whose frames go through a relay with end-to-end encryption.
    sealed: Relayed,
    /// Names and descriptions of the peers that frames don't reach at all.
    cut_off: Vec<(&'a String, String)>,
}

/// Sorts the peers without a direct path by how their frames travel.
fn find_unconnected<'a>(view: &CheckInput<'a>) -> UnconnectedPeers<'a> {
    let router = &view.report.router;
    let neighbours: BTreeSet<&str> = view.remotes().map(|remote| remote.name.as_str()).collect();
    let via: BTreeMap<&str, &str> = router
        .unicast_routes
        .iter()
        .map(|route| (route.dest.as_str(), route.via.as_str()))
        .collect();

    let mut relayed = Vec::new();
    let mut sealed = Relayed::new();
    let mut cut_off = Vec::new();

    for peer in router.peers.iter().filter(|peer| peer.name != router.name) {
        if !via.contains_key(peer.name.as_str()) {
            cut_off.push((&peer.name, view.names.display(&peer.name)));
        } else if let Some(indirect) = router
            .indirect_peers
            .iter()
            .find(|indirect| indirect.name == peer.name && indirect.is_end_to_end)
        {
            let Some(relay) = &indirect.relay else {
                continue;
            };
            let Some(reason) = indirect.reason else {
                continue;
            };
            let line = format!(
                "{} (through {})",
                view.names.display(&peer.name),
                relay.nick_name
            );
            match indirect.mtu {
                Some(_) => sealed.entry(Some(reason)).or_default().push(line),
                None => cut_off.push((&peer.name, format!("{line}: {reason}"))),
            }
        } else if !neighbours.contains(peer.name.as_str())
            && !router.idle_peers.contains(&peer.name)
        {
            let next_hop = via
                .get(peer.name.as_str())
                .map(|via| view.names.display(via))
                .unwrap_or_default();
            let error = error_to(view, &peer.name).map(|error| format!(": {error}"));
            relayed.push(format!(
                "{} (through {next_hop}){}",
                view.names.display(&peer.name),
                error.unwrap_or_default()
            ));
        }
    }

    UnconnectedPeers {
        relayed,
        sealed,
        cut_off,
    }
}

/// Reports peers to which this host has no direct connection.
fn unconnected(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let router = &view.report.router;
    let UnconnectedPeers {
        relayed,
        sealed,
        cut_off,
    } = find_unconnected(view);

    if !cut_off.is_empty() {
        let (peers, cut_off): (Vec<_>, Vec<_>) = cut_off.into_iter().unzip();
        found.push(
            Finding::problem(FindingCode::NoRoute, format!("no route to {}", list(&cut_off)))
                .about(peers)
                .why("containers of this host cannot reach containers on those hosts")
                .run("weave status connections, on both sides, shows why a connection is not established")
                .temporary(),
        );
    }

    // Only mention NAT if some traffic is relayed, as NAT may be the reason.
    if !router.translated_addresses.is_empty() && (!sealed.is_empty() || !relayed.is_empty()) {
        let seen: Vec<_> = router
            .translated_addresses
            .iter()
            .map(ToString::to_string)
            .collect();
        let seen = list(&seen);
        found.push(
            Finding::note(
                FindingCode::BehindNat,
                format!("this host is behind NAT: its neighbours see it at {seen}"),
            )
            .why(if router.encryption {
                "traffic to hosts without a connection starts relayed, and becomes direct if hole punching succeeds"
            } else {
                "traffic to hosts without a connection stays relayed, as direct paths need a password or host keys"
            }),
        );
    }

    if router.peer_discovery {
        let remedy = format!(
            "for a permanent connection, allow or forward TCP and UDP {} to one of the two hosts",
            router.port
        );
        found.extend(relay_notes(sealed, &remedy));
    }

    if router.peer_discovery && !relayed.is_empty() {
        found.push(
            Finding::warning(
                FindingCode::PartialMesh,
                format!("not directly connected to {}", list(&relayed)),
            )
            .why("traffic is relayed by another host, which is slower")
            .run(format!(
                "allow TCP {} in the firewalls between these hosts",
                router.port
            ))
            .run("if the hosts cannot reach each other by design: weave options set --no-discovery")
            .temporary(),
        );
    }
}

/// Returns the error of the last attempt to reach a peer. Attempts have an address but no peer
/// name, so they are matched against the addresses at which other peers are connected to that peer.
fn error_to(view: &CheckInput<'_>, name: &str) -> Option<String> {
    let router = &view.report.router;
    let known: BTreeSet<String> = router
        .peers
        .iter()
        .flat_map(|peer| &peer.connections)
        .filter(|connection| connection.name == name)
        .filter_map(|connection| host_of(&connection.address))
        .collect();

    let (_, attempt) = router.attempts().find(|(connection, _)| {
        host_of(&connection.address).is_some_and(|host| known.contains(&host))
    })?;
    Some(attempt.error.clone())
}

/// Returns the part of `HOST:PORT` before the port.
fn host_of(address: &str) -> Option<String> {
    address.rsplit_once(':').map(|(host, _)| host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_a_note_and_a_better_relay_needs_no_remedy() {
        let relayed = Relayed::from([
            (Some(RelayReason::DirectIsWorse), vec!["a".to_owned()]),
            (
                Some(RelayReason::Filtered),
                vec!["b".to_owned(), "c".to_owned()],
            ),
        ]);

        let notes = relay_notes(relayed, "open a port");

        assert_eq!(notes[0].run, ["weave status paths"]);
        assert_eq!(notes[1].run, ["weave status paths", "open a port"]);
        assert_eq!(
            notes[1].what,
            "traffic is relayed to b, c: no UDP passes between the hosts"
        );
    }
}
