//! Sleeve: the userspace overlay, which carries frames in UDP and works on every path (wire.md 6).
//!
//! ```text
//! containers -- bridge/BPF -- TAP -- worker threads -- UDP 6783 -- other peers
//!                                        ^
//!          path selection (pure, in the daemon's event loop): probes, path MTU, remote address
//! ```
//!
//! The module has pure logic (`packet`, `seal`, `icmp`, `fragment`, `macs`) and the worker threads
//! (`engine` and its parts). The types exchanged with path selection are in
//! [`weave_paths::sleeve`].
//!
//! # Design
//!
//! ```text
//! container ── tc: peer on sleeve? ──▶ TAP ──▶ worker thread ────▶ UDP 6783 ══▶ worker thread ────▶ TAP ──▶ tc ── container
//!              (or the bridge)               segment, checksum,               decrypt, check for
//!                                            encrypt, GSO                     replays, combine (GRO)
//! ```
//!
//! The TAP device `vethwe-sleeve` is attached to the bridge. It exists as long as the daemon runs.
//!
//! - **With BPF** the programs choose the overlay. They redirect a packet for a peer on sleeve to
//!   the TAP, with a prefix that contains source and destination peer
//!   (`weave_common::SleevePrefix`). Flooded packets are copied to the TAP once if any next hop
//!   uses sleeve. In the other direction, the short ID of the source peer is stored in a VLAN tag,
//!   which a BPF program removes before it learns the MAC address and delivers the packet, as for
//!   VXLAN.
//! - **Without BPF** (missing permissions, an old kernel, `--no-fastdp`) the TAP is an ordinary
//!   port of the bridge, and sleeve's threads learn MAC addresses and flood packets themselves.
//!
//! One read from the TAP returns up to 64 KB of one TCP connection. A worker thread splits these
//! data into packets that fit the path, in Weave Net's format, and passes up to 64 of them to the
//! kernel at once (UDP_SEGMENT). The other host receives them at once (UDP_GRO) and combines them
//! again. Threads look up routes in a snapshot that the main loop publishes, without a lock. After
//! a packet they busy-poll briefly, and back off if that keeps finding nothing.
//!
//! The state machines of [`weave_paths`] make all decisions that do not concern single packets.
//!
//! Packets are also relayed between the overlays: from VXLAN to sleeve by the BPF programs and the
//! TAP, from sleeve to VXLAN by sleeve's threads, which write the VXLAN header.

mod allowed;
#[allow(
    unsafe_code,
    reason = "selects instructions by the features of the processor"
)]
mod checksum;
pub(crate) mod cipher;
mod coalesce;
pub mod counters;
mod ecn;
pub mod engine;
#[cfg(test)]
pub(crate) mod engine_tests;
mod esp_socket;
mod fairness;
pub(crate) mod fragment;
mod frame_sender;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;
#[cfg(test)]
mod golden_tests;
pub(crate) mod icmp;
mod incoming;
pub(crate) mod macs;
#[cfg(test)]
mod offload_tests;
mod outgoing;
pub mod packet;
pub mod peer;
mod probe;
mod queued;
mod reassembly;
#[cfg(test)]
mod sample_tests;
pub(crate) mod seal;
mod segment;
mod send_queue;
mod shared;
mod snapshot;
#[allow(unsafe_code, reason = "system calls")]
mod socket;
pub mod stream;
#[allow(unsafe_code, reason = "system calls")]
mod tap;
mod vxlan;
mod worker;

pub use cipher::gcm::has_aes_instructions;
pub use weave_paths::sleeve::{
    FloodTree, NextHop, PathEvent, PathState, Probe, SleeveConnection, SleeveEncryption,
    SleeveLimits, SleeveRoute, SleeveTables, SleeveTransport, SpecialFrame,
};

/// Destination MAC address of spanning tree frames.
pub(crate) const SPANNING_TREE: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0];
/// Bit of the VLAN tag that tells Open vSwitch not to relay a broadcast. It replaces
/// [`weave_common::LEAF_TAG`], which Open vSwitch cannot match.
pub(crate) const OVS_LEAF_TAG: u16 = 0x2000;

/// Source of the forwarding decisions for containers' frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameSource {
    /// The BPF programs. Each frame read from the TAP begins with a [`weave_common::SleevePrefix`]
    /// that names source and destination peer. In a broadcast the destination is this host, and the
    /// threads send the frame to those next hops of the origin's tree that are [`NextHop::Sleeve`];
    /// the programs have already sent it to the other next hops.
    ///
    /// Frames for containers are written to the TAP with an 802.1Q tag whose VLAN ID is the short
    /// ID of the source peer (no tag if the peer has no short ID). The programs remove the tag,
    /// learn the source address, deliver the frame, and relay broadcasts unless the tag has
    /// [`weave_common::LEAF_TAG`].
    Bpf,
    /// Open vSwitch. As with [`FrameSource::Bpf`], but two 802.1Q tags replace the prefix: the
    /// first has the short ID of the destination peer, the second that of the source peer. In
    /// frames written to the TAP, a VLAN priority of 1 marks broadcasts that must not be relayed.
    Ovs,
    /// The worker threads, because the TAP is an ordinary port of the bridge. The threads learn and
    /// look up MAC addresses (wire.md 6.9), send broadcasts to all next hops, and relay received
    /// broadcasts.
    Bridge,
}
