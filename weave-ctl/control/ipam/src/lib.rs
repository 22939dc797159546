//! IP address management: allocates addresses without a central store (control.md 1). Performs no
//! I/O.
//!
//! # Design
//!
//! The address range (10.32.0.0/12 by default) is a *ring*, which is divided by tokens. Each peer
//! owns the addresses from each of its tokens to the next token. A peer allocates addresses from
//! its own space without asking others, so allocation also works in a partitioned network. A peer
//! without free addresses asks another one for space. Only the owner of a range can change it, so
//! no address is allocated twice.
//!
//! **Blocks.** A peer asks for about as many addresses as it uses already, keeps a reserve, and
//! returns the rest (`blocks.rs`).
//!
//! **With host keys** the ring is neither voted on nor gossiped. Each host derives it from signed
//! delegations (`signed.rs`), which begin with an admin that owns everything. A member gets at most
//! half of a subnet (`quota.rs`). The space of an ephemeral host is leased from an admin, who takes
//! it over when the lease has ended (`leases.rs`).
//!
//! **First division.** The range is divided by a vote (`bootstrap.rs`), or by `--ipalloc-init
//! seed=…`. The vote includes all peers in the topology, and waits until the topology has stopped
//! growing. Weave Net instead required a majority of the hosts on the command line; two peers
//! without any would each create a ring, although a third peer connects them. After 5 s, peers that
//! do not answer are left out; after 35 s, a majority of the voters is sufficient.
//!
//! **Lost data.** A host that has had a ring and lost it votes only while every peer that it knows
//! of is connected and votes too, without a time limit. A copy of the remembered peers in the run
//! directory outlives the data directory. Before its vote the host announces the addresses of its
//! containers, and their new owners allocate nothing until those are claimed (`duplicates.rs`).
//!
//! **Start.** The daemon answers no request about addresses or names before it knows its peers and
//! the attached containers (`Stage::Starting` of the node). Until then `/status` returns code 503.
//! Addresses are allocated only after each neighbour has sent its ring (`initial_sync.rs`), because
//! another peer may have taken over this host's space. The daemon waits up to 5 s for a neighbour
//! that does not answer.
//!
//! **Separate rings** can still arise if their creators had no connection. When they meet, all
//! peers exchange the addresses in use. `status ipam`, `doctor` and the metric
//! `weave_ipam_duplicate_addresses` show those that are used twice.
//!
//! **Storage.** `weave.redb` contains everything that must survive a restart, with one key for each
//! ring entry and owner. In each turn the node passes its changes to a storage thread, which saves
//! them in one transaction. Responses and messages about addresses are sent only after the
//! transaction. Changes that arrive meanwhile go into the next one. A slow disk therefore delays
//! only requests for addresses, and a killed daemon never loses a change that it has acknowledged.
//!
//! If saving fails (the disk is full, read-only, broken or missing), the allocator returns to the
//! state on disk, as after a crash, and drops its messages of that turn. Until the disk works
//! again, the allocator still learns from other peers, forwards gossip and answers queries, but
//! allocates nothing; requests that need the disk fail with the reason. The daemon can also start
//! in this state. It retries the disk every 2 s and with each such request.
#![forbid(unsafe_code)]

pub mod adopt;
pub mod allocator;
#[cfg(test)]
mod allocator_tests;
pub mod blocks;
mod bootstrap;
#[cfg(test)]
mod conflict_tests;
pub(crate) mod conflicts;
mod containers;
pub mod delegations;
mod duplicates;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gossip;
mod initial_sync;
pub mod leases;
mod merge;
pub mod message;
pub mod mode;
mod networks;
pub mod operations;
mod orphans;
mod outbox;
pub mod owned;
mod ownership;
pub mod paxos;
mod peers;
pub mod persist;
mod quota;
mod read_only;
mod removal;
pub mod ring;
#[cfg(test)]
mod ring_tests;
mod signed;
#[cfg(test)]
mod sim;
pub(crate) mod sizes;
pub(crate) mod space;
mod status;
mod takeover;
pub mod takeover_channel;
#[cfg(test)]
mod takeover_tests;
mod versions;

pub use orphans::Recovery;
pub use owned::OwnerKind;
pub use removal::IfReachable;
