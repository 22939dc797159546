//! Simulator that runs the state machines of many peers in one process, on an unreliable network.
//!
//! [`World`] is the simulated network, with a mesh for each peer. An [`Application`] is everything else that a peer
//! consists of: [`test_channel::TestChannels`] tests the mesh alone, [`Peer`] adds address allocation. [`run`] runs a
//! scenario. Time is simulated, and runs with the same seed are identical.
// The simulator may panic on its own errors.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod check;
mod cluster;
mod ledger;
mod link;
mod options;
mod peer;
mod scenarios;
mod soak;
mod statistics;
pub mod test_channel;
mod traffic;
mod world;

use std::net::SocketAddr;
use std::time::Duration;

pub use ledger::{AddressLedger, ClientRequest};
pub use link::Faults;
pub use options::{Options, Scenario};
pub use peer::Peer;
pub use scenarios::run;
pub use soak::soak;
pub use statistics::{Phase, RunStatistics};
pub use traffic::{Kind, Sent, Traffic};
use weave_mesh::channel::{ChannelContext, Channels};
use weave_types::Now;
use weave_types::name::PeerName;
pub use world::{CrashPoint, Node, World};

/// TCP port of all simulated peers.
const PORT: u16 = 6783;

/// Configuration of a simulated network.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of peers.
    pub peers: usize,
    /// Whether peers dial addresses that other peers report.
    pub discovery: bool,
    /// Maximum number of connections of a peer; 0 for no limit.
    pub conn_limit: usize,
    /// Whether all peers start with the short ID 0.
    pub same_short_id: bool,
}

/// Everything that a simulated peer consists of beside its mesh: gossip channels, saved state, and clients. As in the
/// daemon, an event is handled in this order: change the state, save it, send responses, send messages.
pub trait Application: Channels {
    /// Name of the channel that [`World::act`] uses.
    const CHANNEL: &'static str;
    /// Interval of [`Self::on_tick`], if there is one.
    const TICK_INTERVAL: Option<Duration> = None;
    /// Called at the interval [`Self::TICK_INTERVAL`].
    fn on_tick(&mut self, _out: &mut dyn ChannelContext) {}
    /// Returns the time at which [`Self::on_deadline`] must be called, if any.
    fn next_deadline(&self) -> Option<Now> {
        None
    }
    /// Called at the time that [`Self::next_deadline`] returned.
    fn on_deadline(&mut self, _out: &mut dyn ChannelContext) {}
    /// Saves the state that must survive a crash.
    fn save(&mut self) {}
    /// Sends responses to clients.
    fn answer(&mut self, _now: Now) {}
}

/// Returns the name of the simulated peer with this index.
#[must_use]
pub fn name(node: usize) -> PeerName {
    PeerName::from_u64(0x0200_0000_0000 + node as u64 + 1).unwrap()
}

/// Returns the index of a simulated peer.
#[must_use]
pub fn node_of(name: PeerName) -> usize {
    (name.as_u64() - 0x0200_0000_0001) as usize
}

fn ip(node: usize) -> [u8; 4] {
    [10, 0, (node / 250) as u8, (node % 250) as u8 + 1]
}

/// Returns the listen address of a simulated peer.
#[must_use]
pub fn address(node: usize) -> SocketAddr {
    SocketAddr::from((ip(node), PORT))
}

fn node_at(addr: SocketAddr) -> Option<usize> {
    let SocketAddr::V4(v4) = addr else { return None };
    let [_, _, high, low] = v4.ip().octets();
    (addr.port() == PORT).then(|| usize::from(high) * 250 + usize::from(low) - 1)
}
