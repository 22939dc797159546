//! Peer protocol of weave: connections, topology, routes and gossip (wire.md 1 to 5).
//!
//! All modules except `secrets` are pure state machines: they use no sockets, clocks, tasks or
//! randomness of their own.

pub mod address_book;
pub mod channel;
pub mod channel_traffic;
mod connection_limit;
mod connection_table;
mod connections;
pub mod core;
pub mod crypto;
pub mod events;
#[doc(hidden)]
pub mod fuzzing;
pub mod gob;
pub mod gossip;
pub mod handshake;
mod ipv6_address;
pub mod message;
pub mod name_claim;
pub(crate) mod name_collisions;
pub(crate) mod name_resolution;
pub mod outgoing;
pub mod peers;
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
pub(crate) mod sizes;
pub mod status;
pub mod summary;
pub mod targets;
pub mod token_bucket;

/// Local number of one TCP connection, or of one connection attempt that reached the handshake. Never reused within a
/// process and never sent.
pub type ConnId = u64;
