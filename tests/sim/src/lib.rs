//! Simulator that runs the state machines of many peers in one process, on an unreliable network.
//!
//! [`World`] is the simulated network, with a [`Process`] on each host. A [`Daemon`] drives the
//! control plane of the real daemon; a [`BareMesh`] serves tests of the mesh or of one channel.
//! [`run`] runs a scenario. Time is simulated, and runs with the same seed are identical.
//!
//! # What is simulated
//!
//! **The simulator** runs the `Node` of every peer in one process, and plays the daemon around it
//! (`tests/sim/src/daemon.rs`). It has virtual time, connections with latency that fail and
//! partition, heartbeats of both overlays that can be blocked in each direction, an exchange of ESP
//! keys, clocks that are wrong by an hour, a kernel that enforces policy late or not at all, and
//! disks that are slow, fail or hang. A daemon may crash between any two outputs, after which only
//! finished saves remain. TCP neither loses nor reorders messages, but the simulator also loses,
//! duplicates and reorders gossip inside connections. Some peers behave like Weave Net. Clients ask
//! for addresses, names, policies and the admission of containers. Each answer is checked at once:
//! an address has one owner, a change is on the disk, a container's rules are in the kernel. After
//! each failure all peers must agree on topology, forwarding tables, ring, names and enforced
//! policy, every request must be answered, and no table may keep growing. A blocked fast path must
//! give way to sleeve within 2 s, also while a disk is broken. A failure prints the command that
//! repeats the run from its seed. `cargo xtask test` runs two small clusters; `cargo xtask sim
//! --peers 100 --conn-limit 30` runs a large one and prints its costs (`--compare`: against
//! complete-state gossip); `cargo xtask bench scale` measures clusters of up to a thousand hosts;
//! `cargo xtask soak` runs one seed after another. Tests of the mesh or of one channel use the same
//! network with a bare mesh (`tests/sim/src/bare.rs`).
//!
//! **Packets** cross an [`Underlay`] of links and NAT routers. They arrive only if the receiver has
//! their session or tunnel, and containers' pings follow the forwarding tables. Keys are really
//! random, so nothing here may depend on their bytes. Bandwidth, floods and IPv6 are not modelled.
//! A failed test of paths prints the last packets of its pair; `WEAVE_SIM_PACKETS` sets their
//! number.
//!
//! **Containers** have a simulation of their own, in [`containers`].
// The simulator may panic on its own errors.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod agreement;
mod bare;
mod check;
mod clients;
mod cluster;
pub mod containers;
mod daemon;
pub mod ephemeral;
pub mod hostile;
mod ledger;
mod link;
mod log;
mod nat;
mod options;
mod outages;
mod scale;
mod scenarios;
mod soak;
mod statistics;
pub mod test_channel;
mod traffic;
mod underlay;
mod world;

use std::net::SocketAddr;

pub use bare::{Application, BareMesh, MeshWorld};
pub use daemon::{Backup, Daemon, DiskHealth, Echo, FramePath, LaunchOptions, Stall};
pub use ledger::{ClientRequest, Ledger};
pub use link::Faults;
pub use nat::{Nat, Router};
pub use options::{Options, Scenario};
pub use scale::{Authentication, Recovery, Scale, ScaleFigures};
pub use scenarios::run;
pub use soak::soak;
pub use statistics::{PhaseStatistics, RunStatistics};
pub use traffic::{Kind, SentTotals, Traffic};
pub use underlay::{Interface, Link, Protocol, Underlay};
use weave_types::name::PeerName;
pub use world::{Host, Process, World};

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

/// Returns the listen address of a simulated peer, unless a test has placed it elsewhere.
#[must_use]
pub fn address(node: usize) -> SocketAddr {
    SocketAddr::from((ip(node), PORT))
}
