//! The table that `weave hosts` prints. `list` merges the hosts known from the address ring, the
//! topology and the roster into one `HostRow` each, with the path that container traffic takes to
//! that host. This module does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use weave_api_types::hosts::Role;
use weave_api_types::{OverlayInUse, Report, State};

use crate::messages::{ClusterView, Silence};

/// Version shown for a peer that announces none, which only Weave Net does.
const WEAVE_NET: &str = "Weave Net 2";

/// Path of container traffic from this host to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostPath {
    ThisHost,
    Fastdp,
    Sleeve,
    SleeveOverTcp,
    Relayed,
    /// No path is set up yet. In a large cluster, that only happens when the first packet is sent.
    Idle,
    /// The hosts are connected, but container traffic does not pass.
    Blocked,
    #[default]
    Down,
    /// The host is no longer a member.
    Excluded,
}

/// One host. A field is `None` if its value is unknown or does not apply.
#[derive(Debug, Clone, Default, Serialize)]
pub struct HostRow {
    /// Nickname; for a target that has never answered, its address.
    pub name: String,
    /// Peer name.
    pub peer: Option<String>,
    /// Public key in hexadecimal digits.
    pub key: Option<String>,
    pub role: Option<Role>,
    /// Address at which the host is reachable, or was last reachable.
    pub address: Option<IpAddr>,
    pub path: HostPath,
    /// Whether container traffic on the path is encrypted.
    pub encrypted: Option<bool>,
    /// Nickname of the relay.
    pub via: Option<String>,
    /// Why the path is not the fastest, or is down.
    pub reason: Option<String>,
    pub round_trip_micros: Option<u64>,
    pub version: Option<String>,
    /// Time since a host that is down was last reachable.
    pub down_seconds: Option<u64>,
}

/// Lists all hosts that a report names, sorted by name. `view` adds the versions of those that are
/// not neighbours, and may be empty.
#[must_use]
pub fn list(report: &Report, view: &ClusterView) -> Vec<HostRow> {
    let mut known = BTreeMap::<&str, HostRow>::new();
    let mut rows = Vec::new();

    for entry in report.ipam.iter().flat_map(|ipam| &ipam.entries) {
        let row = known.entry(&entry.peer).or_default();
        row.name.clone_from(&entry.nickname);
        row.down_seconds = entry.unreachable_seconds;
    }

    for peer in &report.router.peers {
        known
            .entry(&peer.name)
            .or_default()
            .name
            .clone_from(&peer.nick_name);
    }

    for host in report.cluster.iter().flat_map(|cluster| &cluster.hosts) {
        let mut row = HostRow {
            name: host.nick_name.clone(),
            peer: Some(host.name.clone()),
            key: Some(host.key.clone()).filter(|key| !key.is_empty()),
            role: Some(host.role),
            address: host.addresses.first().and_then(|address| ip_of(address)),
            down_seconds: host.last_seen_seconds.filter(|seconds| *seconds > 0),
            ..HostRow::default()
        };

        if host.role.is_excluded() {
            // Drop the ring's row for the excluded host, unless the same machine has joined again
            // with a new key and so has a role.
            known.retain(|peer, other| *peer != host.name || other.role.is_some());
            row.path = HostPath::Excluded;
            rows.push(row);
        } else {
            // The roster has no time for a host that left while this daemon was down. Fall back to
            // the ring's time, which counts from the daemon's start.
            let in_ring = known
                .get(host.name.as_str())
                .and_then(|owner| owner.down_seconds);
            if host.last_seen_seconds.is_none() {
                row.down_seconds = in_ring;
            }
            known.insert(&host.name, row);
        }
    }

    let relays = crate::describe::relays(report);
    for (peer, mut row) in known {
        row.peer = Some(peer.to_owned());
        if row.name.is_empty() {
            row.name = peer.to_owned();
        }

        add_path(&mut row, peer, report, view);
        if let Some(relay) = relays.get(peer) {
            let host = report.router.peers.iter().find(|host| host.name == *relay);
            row.path = HostPath::Relayed;
            row.encrypted = row.encrypted.or_else(|| encryption_via(relay, report));
            row.via = Some(host.map_or(relay, |host| &host.nick_name).clone());
        }
        rows.push(row);
    }

    add_failed_attempts(&mut rows, report);
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}

/// Returns whether a relayed path is encrypted. Each hop decides separately, and this host only
/// knows about the first hop. So the result is `Some(false)` or `None` (unknown), never
/// `Some(true)`.
fn encryption_via(relay: &str, report: &Report) -> Option<bool> {
    let (first_hop, _) = report
        .router
        .remotes()
        .find(|(_, remote)| remote.name == relay)?;
    if first_hop.is_encrypted() {
        None
    } else {
        Some(false)
    }
}

fn ip_of(address: &str) -> Option<IpAddr> {
    Some(address.parse::<SocketAddr>().ok()?.ip())
}

fn add_path(row: &mut HostRow, peer: &str, report: &Report, view: &ClusterView) {
    let router = &report.router;
    if peer == router.name {
        row.path = HostPath::ThisHost;
        row.version = Some(report.version.clone());
        return;
    }

    if router.peers.iter().any(|present| present.name == peer) {
        row.path = HostPath::Blocked;
    }
    if router.idle_peers.contains(peer) {
        row.path = HostPath::Idle;
    }

    if let Some(host) = view.hosts.iter().find(|host| host.peer == peer) {
        row.version = Some(host.version.clone());
    } else if view
        .silent
        .iter()
        .any(|host| host.peer == peer && host.why == Silence::WeaveNet)
    {
        row.version = Some(WEAVE_NET.to_owned());
    }

    if let Some((connection, remote)) = router.remotes().find(|(_, remote)| remote.name == peer) {
        let program = remote.implementation.as_deref().unwrap_or(WEAVE_NET);
        row.version = Some(program.trim_start_matches("weave-ctl ").to_owned());
        row.address = remote
            .path_address
            .map(|address| address.ip())
            .or(ip_of(&connection.address));
        row.round_trip_micros = remote.round_trip_micros;
        row.reason = remote
            .failure
            .clone()
            .or_else(|| remote.fallback.as_ref().map(ToString::to_string));

        if connection.state == State::Established {
            row.encrypted = Some(connection.is_encrypted());
            row.path = match remote.overlay {
                OverlayInUse::Sleeve if remote.is_over_tcp => HostPath::SleeveOverTcp,
                OverlayInUse::Sleeve => HostPath::Sleeve,
                _ => HostPath::Fastdp,
            };
        }
    }

    if let Some(indirect) = router
        .indirect_peers
        .iter()
        .find(|indirect| indirect.name == peer)
    {
        row.reason = indirect.explanation();
        row.round_trip_micros = indirect.round_trip_micros;
        if indirect.is_end_to_end {
            row.encrypted = Some(true);
        }
        if let Some(address) = indirect.address {
            row.path = if indirect.is_fast {
                HostPath::Fastdp
            } else {
                HostPath::Sleeve
            };
            row.address = Some(address.ip());
        }
    }
}

/// Adds the connection errors to the rows of hosts that are down, and adds rows for hosts that are
/// known only by their address.
fn add_failed_attempts(rows: &mut Vec<HostRow>, report: &Report) {
    use weave_types::connection::ErrorKind::{Duplicate, Ourself};

    for (connection, attempt) in report.router.attempts() {
        if matches!(attempt.code, Ourself | Duplicate) {
            continue;
        }

        let address = ip_of(&connection.address);
        let is_target = report
            .router
            .targets
            .iter()
            .flat_map(|target| target.split(','))
            .any(|text| text == connection.address || text.parse().ok() == address);
        let reason = Some(attempt.error.clone());
        let dialled = rows.iter_mut().find(|row| match &attempt.peer {
            Some(_) => row.peer == attempt.peer,
            None => row.address == address,
        });

        if let Some(row) = dialled {
            if row.path == HostPath::Down {
                row.address = address;
                row.reason = reason;
            }
        } else if attempt.peer.is_some() || is_target {
            let peer = attempt.peer.clone();
            let name = peer.as_ref().unwrap_or(&connection.address).clone();
            rows.push(HostRow {
                name,
                peer,
                address,
                reason,
                ..HostRow::default()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_api_types::{Connection, Ipam, Peer, RemotePeerStatus, RingEntry, UnicastRoute};

    use super::*;

    #[test]
    fn neighbours_relayed_hosts_and_missing_owners_are_listed() {
        let mut report = Report::default();
        let router = &mut report.router;
        router.name = "a".to_owned();
        for name in ["a", "b", "c"] {
            router.peers.push(Peer {
                name: name.to_owned(),
                ..Peer::default()
            });
        }

        let remote = RemotePeerStatus {
            name: "b".to_owned(),
            overlay: OverlayInUse::Sleeve,
            round_trip_micros: Some(70),
            ..RemotePeerStatus::default()
        };
        router.connections.push(Connection {
            state: State::Established,
            remote: Some(remote),
            ..Connection::default()
        });
        router.unicast_routes.push(UnicastRoute {
            dest: "c".to_owned(),
            via: "b".to_owned(),
        });

        let entries = vec![RingEntry {
            peer: "d".to_owned(),
            ..RingEntry::default()
        }];
        report.ipam = Some(Ipam {
            entries,
            ..Ipam::default()
        });

        let rows = list(&report, &ClusterView::default());
        assert_eq!(
            rows.iter().map(|row| row.path).collect::<Vec<_>>(),
            [
                HostPath::ThisHost,
                HostPath::Sleeve,
                HostPath::Relayed,
                HostPath::Down
            ]
        );
        assert_eq!(rows[1].version.as_deref(), Some(WEAVE_NET));
        assert_eq!(rows[1].round_trip_micros, Some(70));
        assert_eq!(
            rows.iter().map(|row| row.encrypted).collect::<Vec<_>>(),
            [None, Some(false), Some(false), None]
        );

        // A direct path takes precedence over the route.
        report
            .router
            .indirect_peers
            .push(weave_api_types::IndirectPeer {
                name: "c".to_owned(),
                address: "192.0.2.1:6783".parse().ok(),
                is_fast: true,
                is_end_to_end: true,
                round_trip_micros: Some(90),
                ..Default::default()
            });
        let rows = list(&report, &ClusterView::default());
        assert_eq!(rows[2].path, HostPath::Fastdp);
        assert_eq!(rows[2].encrypted, Some(true));
        assert_eq!(rows[2].round_trip_micros, Some(90));
    }
}
