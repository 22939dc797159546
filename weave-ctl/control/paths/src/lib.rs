//! Finds, tests and selects the paths from this host to its peers, and derives the forwarding
//! tables from them. `Paths` is the state machine: it takes `PathInput` events, returns
//! `PathOutput` commands, and does no I/O.
//!
//! Each weave peer has **one session and one table of paths**, whether or not the mesh has a
//! connection to it:
//!
//! ```text
//!   connection, hole punching, relays ──▶ table of paths ──▶ ranking ──▶ forwarding tables
//!   key exchange ──▶ session ──▶ tunnels ──▶    ▲
//!                                               └── prober: health, round trip, loss, MTU
//! ```
//!
//! | module | task |
//! |---|---|
//! | `peer` | owns the session and the table, and fills the table with addresses, tunnels and relays |
//! | `prober` | tests every path in the same way, and searches its MTU |
//! | `demand` | tracks the peers that this host sends frames to |
//! | `ranking` | chooses among the paths that work |
//! | [`key_exchange`] | TLS 1.3 in the mesh's messages, over any route |
//! | [`forwarding`] | the contents of the kernel's maps, which outlast a peer's daemon |
//! | [`weave_net`] | Weave Net's heartbeats, keys and overlay switch; frozen |
//!
//! **Probes follow the same route as frames** (docs/reference/underlays.md). On the fast path the
//! daemon writes them to the VXLAN device, whose BPF program sends them with the same code as
//! containers' frames. A probe only counts once it has passed the receiver's network stack.
//! `weave-ctl/kernel/host-net/src/steering.rs` disables stack bypass where it would evade IPsec or
//! a routing rule.
//!
//! **MTU.** The MTU of a host's containers is chosen at the start ([`mtu`]); hosts may have
//! different ones. Each pair uses the largest size that both hosts and the path between them
//! support. Longer packets are answered with ICMP "too big". Sleeve's threads fragment those whose
//! sender allows that or cannot react (multicast, IPv6 up to 1280 bytes).
//!
//! **Relays.** With encryption, every peer is a next hop of its own, and each host sends its floods
//! to all peers itself. A relay only passes on *fragments* of sleeve's packets, which it cannot
//! read. Without encryption, or with Weave Net in the cluster, frames follow the mesh's routes from
//! neighbour to neighbour, and the relay's BPF programs rewrite the outer addresses.
//!
//! **Partial mesh.** In a large cluster, only neighbours have permanent paths, and floods follow
//! the mesh's trees. Frames for any other peer go to sleeve, which buffers the first ones until the
//! two hosts have a path. That path is released again when it becomes idle.
#![forbid(unsafe_code)]

mod adjacency;
mod clock;
mod demand;
pub mod esp;
mod events;
pub mod feature;
pub mod forwarding;
mod gatherer;
pub mod heartbeat;
mod host;
pub mod key_exchange;
pub mod message;
pub mod mtu;
mod paths;
mod peer;
mod prober;
mod ranking;
mod shared_address;
pub mod sleeve;
mod tables;
pub mod weave_net;

pub use adjacency::PathStatus;
pub use demand::IDLE_TIMEOUT;
pub use events::{
    KernelCommand, NewPath, PathCommand, PathInput, PathOutput, SAMPLE_INTERVAL, SendError,
    SessionId, SleeveCommand, StackBypass, TrafficSample, TrafficSource, UnderlayRoute,
    VxlanProtection,
};
pub use paths::{Config, NewConnection, Paths};

/// Name of the fast path in the feature `Overlays` (wire.md 7.1).
pub const FASTDP: &str = "fastdp";
