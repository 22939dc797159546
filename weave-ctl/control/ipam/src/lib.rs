//! IP address management: allocates addresses without a central store (control.md 1). Performs no I/O.

pub mod adopt;
pub mod allocator;
#[cfg(test)]
mod allocator_tests;
mod bootstrap;
#[cfg(test)]
mod conflict_tests;
pub(crate) mod conflicts;
mod containers;
mod duplicates;
#[doc(hidden)]
pub mod fuzzing;
mod gossip;
mod initial_sync;
mod merge;
pub mod message;
pub mod mode;
pub mod operations;
mod orphans;
mod outbox;
pub mod owned;
mod ownership;
pub mod paxos;
mod peers;
pub mod persist;
mod read_only;
pub mod reclaim;
mod removal;
pub mod ring;
#[cfg(test)]
mod ring_tests;
#[cfg(test)]
mod sim;
pub(crate) mod sizes;
pub(crate) mod space;
mod stamps;
mod status;
mod takeover;
pub mod takeover_channel;
#[cfg(test)]
mod takeover_tests;

pub use owned::OwnerKind;
pub use removal::IfReachable;
