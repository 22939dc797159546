//! The parts of the report that come from the peers' path tables.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_api_types::v1::paths::{PathRow, PathTable};
use weave_api_types::{IndirectPeer, Relay, RemotePeerStatus};
use weave_mesh::core::Mesh;
use weave_mesh::status::ConnectionStatus;
use weave_paths::FASTDP;
use weave_types::name::PeerName;
use weave_types::path_table::{PathEntry, RelayReason};

use super::ReportSources;

impl ReportSources<'_> {
    pub(super) fn path_tables(&self, mesh: &Mesh) -> Vec<PathTable> {
        let mut tables: Vec<_> = mesh
            .peers()
            .map(|peer| PathTable {
                name: peer.nickname.clone(),
                peer: peer.name.to_string(),
                paths: self
                    .paths
                    .table(peer.name)
                    .into_iter()
                    .map(|entry| path_row(mesh, entry))
                    .collect(),
            })
            .filter(|table| !table.paths.is_empty())
            .collect();
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        tables
    }

    pub(super) fn idle_peers(&self, mesh: &Mesh) -> BTreeSet<String> {
        let idle = routed(mesh).filter(|peer| self.paths.is_idle(mesh, *peer));
        idle.map(|peer| peer.to_string()).collect()
    }

    /// Describes the peers that have a route or a connection over UDP, but no TCP connection, and
    /// are not idle.
    pub(super) fn indirect_peers(
        &self,
        mesh: &Mesh,
        connections: &[ConnectionStatus],
    ) -> Vec<IndirectPeer> {
        let mut peers: BTreeSet<_> = routed(mesh).collect();
        peers
            .retain(|peer| mesh.connection_to(*peer).is_none() && !self.paths.is_idle(mesh, *peer));

        let over_udp = connections.iter().filter(|status| status.is_over_udp);
        peers.extend(over_udp.filter_map(|status| Some(status.remote.as_ref()?.0)));

        peers
            .into_iter()
            .map(|name| self.indirect_peer(mesh, name))
            .collect()
    }

    fn indirect_peer(&self, mesh: &Mesh, name: PeerName) -> IndirectPeer {
        let next_hop = mesh.unicast_next_hop(name).filter(|hop| *hop != name);
        let mut peer = IndirectPeer {
            name: name.to_string(),
            nick_name: nickname(mesh, name),
            is_connected: mesh.connection_to(name).is_some(),
            relay: next_hop.map(|hop| relay(mesh, hop)),
            reason: self.paths.relay_reason(self.time.now, name),
            is_end_to_end: self.paths.is_end_to_end(),
            ..IndirectPeer::default()
        };
        let Some(status) = self.paths.status(self.time.now, name) else {
            return peer;
        };

        peer.mtu = (peer.reason != Some(RelayReason::NoSession)).then_some(status.mtu);
        peer.needs_daemon = status.needs_daemon;
        peer.fallback = status.fallback;
        peer.failure = status.failure;

        if peer.failure.is_some() {
            peer.relay = None;
        } else if let Some(selected) = self.selected(name) {
            peer.relay = selected.relay.map(|hop| relay(mesh, hop));
            peer.address = selected.address;
            peer.is_fast = status.name == FASTDP;
            peer.is_end_to_end = true;
            peer.round_trip_micros = round_trip_micros(&selected);
        }

        peer
    }

    /// Adds the relay or address that frames to a neighbour currently take. Does nothing if they go
    /// to `connected`, the address of the TCP connection, which the report shows already.
    pub(super) fn add_other_route(
        &self,
        remote: &mut RemotePeerStatus,
        mesh: &Mesh,
        name: PeerName,
        connected: IpAddr,
    ) {
        let Some(selected) = self.selected(name) else {
            return;
        };
        if selected
            .address
            .is_some_and(|address| address.ip() == connected)
        {
            return;
        }

        remote.relay = selected.relay.map(|hop| relay(mesh, hop));
        remote.path_address = selected.address;
        remote.round_trip_micros = round_trip_micros(&selected);
    }

    fn selected(&self, peer: PeerName) -> Option<PathEntry> {
        self.paths
            .table(peer)
            .into_iter()
            .find(|entry| entry.is_selected)
    }
}

fn path_row(mesh: &Mesh, entry: PathEntry) -> PathRow {
    PathRow {
        transport: entry.transport,
        address: entry.address,
        via: entry.relay.map(|name| nickname(mesh, name)),
        health: entry.health,
        selected: entry.is_selected,
        round_trip_micros: round_trip_micros(&entry),
        loss_percent: entry.loss_percent,
        mtu: entry.mtu,
    }
}

/// Returns the other peers to which the mesh has a route.
fn routed(mesh: &Mesh) -> impl Iterator<Item = PeerName> {
    mesh.unicast_routes()
        .filter_map(|(peer, via)| via.and(Some(peer)))
}

fn nickname(mesh: &Mesh, name: PeerName) -> String {
    mesh.peer(name)
        .map_or_else(|| name.to_string(), |peer| peer.nickname.clone())
}

fn relay(mesh: &Mesh, name: PeerName) -> Relay {
    Relay {
        name: name.to_string(),
        nick_name: nickname(mesh, name),
    }
}

fn round_trip_micros(entry: &PathEntry) -> Option<u64> {
    u64::try_from(entry.round_trip?.as_micros()).ok()
}
