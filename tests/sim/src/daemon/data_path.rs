//! Simulated data path: the kernel, sleeve's threads, the packets between them, and the pings of
//! containers.

mod kernel;
mod packets;
mod pings;
mod sleeve;
mod streams;

use std::collections::BTreeMap;
use std::time::Duration;

use weave_common::NextHop;
use weave_node::NodeInput;
use weave_paths::forwarding::Overlay;
use weave_paths::sleeve::NextHop as SleeveHop;
use weave_paths::{KernelCommand, PathCommand, PathInput, SessionId};
use weave_types::name::PeerName;

pub use pings::{Echo, FramePath};

use super::Daemon;
use crate::{World, name};

/// Event in the data path of a host.
pub enum DataPathEvent {
    /// The kernel carries out a command.
    Kernel(Box<KernelCommand>),
    /// A packet that this host has sent reaches the end of its link.
    Packet(Box<packets::InFlight>),
    /// The ticket of a TCP stream that this host has dialled arrives.
    Ticket(usize, streams::Stream),
    /// The other host has closed this TCP stream.
    Reset(usize, streams::Stream),
    /// Containers send a ping of each flow.
    Flows,
    /// The daemon reads the counters of frames.
    Sample,
}

/// Data path of one host.
#[derive(Default)]
pub(crate) struct DataPath {
    kernel: kernel::Kernel,
    sleeve: sleeve::Sleeve,
    streams: streams::Streams,
    pings: pings::Pings,
    capture: packets::Capture,
}

impl DataPath {
    pub(super) fn flood_hops(&self, origin: PeerName) -> Vec<PeerName> {
        let tree = self.sleeve.tables.floods.get(&origin);
        tree.iter()
            .flat_map(|tree| &tree.hops)
            .map(|(via, _)| *via)
            .collect()
    }

    /// Returns the forwarding table in the kernel, by short ID.
    pub(super) fn next_hops(&self) -> &BTreeMap<u32, NextHop> {
        &self.kernel.tables.peers
    }
}

impl World<Daemon> {
    /// Drops the state that ended with the last process.
    pub(super) fn start_data_path(&mut self, node: usize) {
        let path = &mut self.nodes[node].process.data_path;
        path.kernel.adopt(self.now);
        path.sleeve = Default::default();
        path.streams = Default::default();
        path.pings.restart();
        self.report(node, PathInput::Addresses(self.underlay.addresses(node)));
    }

    /// Ends a daemon together with its kernel's state. The next launch is a boot.
    pub fn power_off(&mut self, node: usize) {
        self.end_process(node, 30_000);
        self.nodes[node].data_path.kernel.clear();
    }

    /// Returns the overlay on which frames leave one host for another; `None` if it has no next
    /// hop, or if the tables of kernel and sleeve differ.
    pub(crate) fn overlay(&self, from: usize, to: usize) -> Option<Overlay> {
        let host = &self.nodes[from];
        let overlay = match host.data_path.sleeve.tables.unicast.get(&name(to))? {
            SleeveHop::Sleeve(_) => Overlay::Sleeve,
            SleeveHop::Vxlan { .. } => Overlay::Fastdp,
        };

        let kernel_agrees = !host.launch.has_fast_path
            || self.next_hop(from, to).is_some_and(|hop| {
                let uses_sleeve = hop.flags & NextHop::SLEEVE != 0;
                uses_sleeve == (overlay == Overlay::Sleeve)
            });
        kernel_agrees.then_some(overlay)
    }

    /// Returns whether the next frame from one host to another has to open a path.
    #[must_use]
    pub fn is_on_demand(&self, from: usize, to: usize) -> bool {
        let tables = &self.nodes[from].data_path.sleeve.tables;
        tables.on_demand.contains(&name(to))
    }

    /// Returns whether a host has the key under which another sends it frames; `None` unless that
    /// key is from an exchange between the two.
    #[must_use]
    pub fn shares_session(&self, from: usize, to: usize) -> Option<bool> {
        let path = &self.nodes[from].data_path;
        match *path.sleeve.tables.unicast.get(&name(to))? {
            SleeveHop::Sleeve(SessionId::Connection(_)) => None,
            SleeveHop::Sleeve(id) => {
                let session = path.sleeve.sessions.get(&id)?;
                let accepted = self.nodes[to].data_path.sleeve.open(&session.seal);
                (session.peer == to).then_some(accepted.is_ok())
            }
            SleeveHop::Vxlan { tunnel, .. } => {
                (path.kernel.tunnel_peer(tunnel)? == name(to)).then(|| self.forwards(from, to))
            }
        }
    }

    /// Returns the sessions from key exchanges in which a host accepts the packets of a peer.
    #[must_use]
    pub fn sessions(&self, node: usize, peer: usize) -> Vec<SessionId> {
        let all = self.nodes[node].data_path.sleeve.sessions.iter();
        all.filter(|(id, session)| matches!(id, SessionId::Exchange(_)) && session.peer == peer)
            .map(|(id, _)| *id)
            .collect()
    }

    fn next_hop(&self, from: usize, to: usize) -> Option<NextHop> {
        let id = self.nodes[to].node().mesh().own()?.short_id?;
        let hop = self.nodes[from].data_path.next_hops().get(&id.get().into());
        hop.copied().filter(|hop| hop.flags & NextHop::USABLE != 0)
    }

    fn post_path(&mut self, node: usize, delay: Duration, event: DataPathEvent) {
        self.post(node, delay, super::DaemonEvent::DataPath(event));
    }

    /// Reports the result of a command that the daemon carries out at once.
    fn report(&mut self, node: usize, input: PathInput) {
        self.post(
            node,
            Duration::ZERO,
            super::DaemonEvent::Input(NodeInput::Path(input)),
        );
    }

    pub(super) fn command_data_path(&mut self, node: usize, command: PathCommand) {
        match command {
            PathCommand::Heartbeat {
                session,
                hop,
                packet,
            } => {
                let result = self.send_heartbeat(node, session, &hop, &packet);
                self.report(node, PathInput::HeartbeatSent(session, result));
            }
            PathCommand::Sleeve(command) => self.command_sleeve(node, command),
            PathCommand::Kernel(command) => self.command_kernel(node, command),
        }
    }

    pub(super) fn on_data_path(&mut self, node: usize, event: DataPathEvent) {
        match event {
            DataPathEvent::Kernel(command) => self.change_kernel(node, *command),
            DataPathEvent::Packet(packet) => self.on_packet(&packet),
            DataPathEvent::Ticket(peer, stream) => self.on_ticket(node, peer, stream),
            DataPathEvent::Reset(peer, stream) => self.on_reset(node, peer, stream),
            DataPathEvent::Flows => self.send_flows(node),
            DataPathEvent::Sample => self.report_traffic(node),
        }
    }
}
