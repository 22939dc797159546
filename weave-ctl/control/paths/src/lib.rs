//! Paths to the neighbours of a host: heartbeats, the choice between the fast path and sleeve, the MTU, the exchange of
//! keys, and the forwarding tables that follow from them. No I/O.
//!
//! # Kinds of paths
//!
//! **MTU.** The MTU of a host's containers is chosen at the start (`weave-ctl/control/paths/src/mtu.rs`); hosts may
//! have different ones. Each pair uses the largest size that both hosts and the path between them support. Probes
//! confirm it, and an ICMP error only suggests a size to test. Longer packets are answered with ICMP "too big".
//! Sleeve's threads fragment those whose sender allows that or cannot react (multicast, IPv6 up to 1280 bytes), and
//! add the VXLAN header (docs/underlays.md).
//!
//! **Indirect peers** are those without a connection. With encryption each such pair has a *session*, whose key is
//! agreed over gossip (`weave-ctl/control/paths/src/indirect/mod.rs`). In the forwarding tables the peer is then a
//! next hop like a neighbour on sleeve, and each host sends its floods to all peers itself. Only the *transport* of
//! sleeve's packets differs: UDP once probes have validated an address
//! (`weave-ctl/control/paths/src/indirect/direct.rs`), and before that *fragments*, which relays pass on unread. For a
//! neighbour that UDP does not reach, the transport is a second TCP connection.
//!
//! **Relaying** without encryption, or with Weave Net in the cluster. If two peers cannot reach each other, a third
//! one relays their packets. Its BPF programs rewrite the outer addresses, without the bridge or the daemon. If
//! neighbours share an address, as behind NAT, its VXLAN packets belong to the one whose fast path is in use
//! (`weave-ctl/control/paths/src/shared_address.rs`).
//!
//! **IPv4 and IPv6.** The overlays use what the TCP connection uses. Hosts that have only one of the two are joined
//! by a host that has both: its VXLAN device changes the outer headers. Connections between link-local addresses
//! (`launch fe80::1%eth0`) use sleeve, because the VXLAN device cannot select the outgoing interface.
//!
//! # Switching between the overlays
//!
//! Both overlays send heartbeats as long as the connection exists. Packets use the fast path while it works, and
//! otherwise sleeve. To switch, the daemon changes one map entry for each peer behind that neighbour, which applies
//! to the next packet.
//!
//! **Heartbeats take the ways of frames** (docs/underlays.md). The daemon writes them to the VXLAN device, whose
//! program sends them with the code for containers' frames: one directly, one through the host's stack. They count
//! only after the receiver's stack. `weave-ctl/dataplane/linux/src/steering.rs` rules out stack bypass where it
//! would evade IPsec or a routing rule. Sleeve is tested every 300 ms while it carries frames
//! (`weave-ctl/control/paths/src/sleeve/liveness.rs`).
//!
//! Between weave peers the fast path's heartbeats are sent every 300 ms while there is traffic, and every 10 s
//! otherwise. The first packet to a neighbour after a pause wakes the daemon (map `TRAFFIC`). It sends a heartbeat at
//! once and asks the other peer over TCP to do the same. After 5 to 10 s without packets it returns to the slow rate.
//! An idle cluster therefore needs hardly any CPU time, and a broken path causes a quick fallback.
//!
//! A peer that receives no heartbeat for 1.25 s (32 s without traffic) informs the other one over TCP. It leaves the
//! fast path as soon as the other peer has answered over sleeve. Without an answer it stays, because a daemon that is
//! stopped or busy must not interrupt the traffic that its kernel still forwards. The informed peer switches at once,
//! so both directions fall back if one is blocked. Weave Net peers send a heartbeat every 10 s, so the limit for them
//! is a minute. Heartbeats to all neighbours are sent together, so that the daemon wakes up once for all of them.
//! Sleeve's path MTU is tested often only while sleeve is in use.

pub mod esp;
mod events;
pub mod feature;
pub mod forwarding;
pub mod heartbeat;
pub mod heartbeat_timing;
pub mod indirect;
pub mod mtu;
mod neighbour;
mod paths;
mod shared_address;
pub mod sleeve;
pub mod switch;
mod tables;

pub use events::{
    KernelCommand, NewPath, PathCommand, PathInput, PathOutput, SendError, SleeveCommand, TunnelEvent,
    UnderlayRoute,
};
pub use neighbour::PathStatus;
pub use paths::{Config, NewConnection, Paths};
