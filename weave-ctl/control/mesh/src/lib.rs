//! Peer protocol of weave: connections, topology, routes and gossip (wire.md 1 to 5).
//!
//! The main type is `core::Mesh`, which takes a `MeshInput` for each event and returns `MeshOutput`
//! actions. Other crates plug their gossip into it by implementing `channel::Channel`.
//!
//! All modules except `secrets` are pure state machines: they use no sockets, clocks, tasks or
//! randomness of their own.
//!
//! # Life of a connection
//!
//! 1. The daemon picks a target: a peer from the command line, one that other peers reported, or
//!    one it remembers (`mesh::address_book`). Addresses of lost peers are remembered for two
//!    weeks, also across restarts, so a host finds its cluster again even if the host through which
//!    it joined has a new address. With `--no-discovery` only given targets are used. `forget`,
//!    `rmpeer` and `reset` delete remembered ones, and so does a launch without `--resume` after
//!    `stop`.
//! 2. Both peers exchange a header and their features over TCP 6783: name, protocol versions,
//!    overlays.
//! 3. They exchange the topology. Each peer computes its routes for unicast and its part of the
//!    spanning trees for broadcast.
//! 4. Both overlays start and send heartbeats. Those of the fast path begin when the route is
//!    known, and have the full packet size, so that they also test the MTU; sleeve measures the
//!    path MTU separately. When the first heartbeat is acknowledged, the connection is
//!    *established*, and the daemon writes the peer's next hop into the BPF map.
//! 5. Gossip then runs over the TCP connection: topology, address ring, names.
//!
//! **Large clusters** form a partial mesh: each peer has a few random neighbours (`neighbours.rs`,
//! `pruning.rs`) and announces changed records to all of them (`flooding.rs`).
//!
//! **Dead hosts** are detected by TCP, when a message or a keepalive probe stays unacknowledged
//! (wire.md 12.5).
//!
//! **Encryption.** With a password, both peers exchange new X25519 keys. The session key is the
//! SHA-256 hash of the shared secret and the password. It encrypts the TCP messages and sleeve's
//! packets, and is wiped from memory when the connection ends. If both peers list the network in
//! `--trusted-subnets`, their overlays are not encrypted (TCP still is). Otherwise IPsec protects
//! the fast path (docs/reference/encryption.md): frames leave and arrive through the VXLAN device,
//! and so pass the host's IP stack. `fastdp/esp.rs` decides when keys change, and
//! `weave-ctl/dataplane/reconciler/src/tunnels.rs` maintains them in the kernel.
//!
//! **Secrets** come from the operating system one by one (`weave-ctl/control/mesh/src/secrets.rs`);
//! only the simulator gives the node a seeded source. Keys live on the heap, the program's
//! allocator wipes what is freed (`weave-ctl/src/allocator.rs`), and the stack is wiped after each
//! derivation of a key.
//!
//! # Gossip
//!
//! Each gossip channel (`topology`, `IPallocation`, `nameserver`, `weave-policy`, `weave-roster`
//! and others) is a set of records that all peers must agree on.
//!
//! - **Weave Net peers** receive the complete state of every channel when they connect and every 30
//!   s, and each change as a whole record or ring.
//! - **weave peers** (feature `Gossip=reconcile`, TCP tag 17, `mesh/reconcile`) exchange only
//!   differences. Every 30 s neighbours whose heartbeats show another state receive a digest of all
//!   (key, version) pairs. Both peers find the differing buckets, list their pairs, and send the
//!   missing records. A change is announced by key and version; peers that are missing it ask for
//!   it. The answer is the record, or only the connections that have changed since the version that
//!   the peer has.
//! - **The address ring** is never merged partially, because half a transfer would give addresses
//!   to two owners. A peer sends everything it has in the differing buckets, and the digest of the
//!   others. The answer is one message with everything that is missing, from one state of the ring.
//!   Broadcasts are forwarded along the spanning tree of their origin. Before a ring exists, and if
//!   seeds, ranges or entries contradict each other, the complete state is sent.
//! - **Names** are sent one by one. A deleted name remains as a tombstone for half an hour,
//!   measured by each peer's monotonic clock, so the hosts' clocks need not agree. Timestamps for a
//!   Weave Net peer are converted to its own clock, because it would otherwise close the
//!   connection. Names of an unknown peer are buffered for a minute: the peer has left, or the
//!   topology does not contain it yet.
//!
//! **With host keys, forged records are refused.** Each record, and each unicast that others relay,
//! has its author's signature (`signing.rs`, `signed_unicasts.rs`).
//!
//! **Without host keys, forged records are corrected.** The sender of a record cannot be verified,
//! so all channels share the defences in `mesh/records.rs`. No version number is final: versions of
//! ring entries, topology records and names wrap around after the highest number (`serial.rs`), and
//! those of policy records have a ceiling that rises with time. An owner that receives a record in
//! its name that it did not create sends a newer one. Honest peers, which count by one, see the
//! same order as Weave Net peers. Each channel must declare its limits. Names and policy records
//! are counted by origin, so that forged ones cannot take the room of the others.
//!
//! - Labels of containers are trusted only if their host is or has been a member of the cluster
//!   (control.md 6.4).
//! - A peer that has been connected to all other owners of address space cannot have lost any, and
//!   reclaims any of its ranges that other peers reassign (`ownership.rs`). Space that was stolen
//!   from an absent host is restored with `weave rmpeer`, as `doctor` explains.
//! - Round numbers of the vote are accepted only up to a limit that grows with time.
//! - Neighbours keep their short IDs, whichever peer claims them. Forged names are dropped in
//!   favour of real ones.
//! - The daemon dials only addresses that are valid for a peer, at a limited rate.
//! - Control characters are removed from texts when they are decoded (`sanitize.rs`).
//!
//! The report (`Gossip`) and the metrics (`weave_gossip_*`) count messages and bytes for each
//! channel and kind.
#![forbid(unsafe_code)]

pub mod address_book;
pub mod candidates;
pub mod channel;
pub mod channel_traffic;
mod connection_limit;
mod connection_table;
mod connections;
pub mod core;
pub mod crypto;
mod dialling;
pub mod events;
mod fan_out;
mod flooding;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod gob;
pub mod gossip;
pub mod handshake;
pub mod heartbeats;
pub mod host_records;
mod ipv6_address;
pub mod message;
pub mod name_claim;
pub(crate) mod name_collisions;
pub(crate) mod name_resolution;
pub mod neighbours;
pub mod outgoing;
pub mod peers;
pub mod pruning;
pub(crate) mod queue;
pub mod reconcile;
pub mod record_set;
pub mod records;
pub(crate) mod relayed_channels;
pub mod routes;
pub mod sanitize;
pub mod secrets;
pub mod serial;
pub(crate) mod short_ids;
mod signed_unicasts;
pub mod signing;
pub(crate) mod sizes;
pub mod status;
mod strangers;
pub mod summary;
pub mod targets;
pub mod token_bucket;
pub mod udp;

/// Local number of one TCP connection, or of one connection attempt that reached the handshake.
/// Never reused within a process and never sent, unlike the random
/// [`handshake::PeerFeatures::conn_id`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

impl std::fmt::Display for ConnId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
