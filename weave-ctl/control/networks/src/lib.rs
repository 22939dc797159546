//! Named networks: gives each name one subnet on all hosts, without a central store (control.md
//! 11). Performs no I/O.
//!
//! # Design
//!
//! **A network exists while a host uses it.** Each host gossips one record with the networks that
//! it uses (`channel.rs`), and all hosts derive the same table from the records (`table.rs`).
//! Nothing is ever deleted by a message.
//!
//! **The address ring decides.** A name's hash selects a slot of the pool (`pool.rs`), and the host
//! that owns the slot's first address is its *arbiter* (`arbiter.rs`). Hosts that create one name
//! at the same time therefore ask the same arbiter. Slots of unreachable hosts are skipped, so the
//! sides of a partition choose different ones. Container addresses still come from the ring, and so
//! are never used twice. With host keys the ring covers all unicast addresses, so the user can give
//! any subnet.
//!
//! **No single host is essential.** Each host keeps a few slots, and some addresses of the
//! networks, in reserve (`reserve.rs`).
//!
//! **The older network wins** if two meet after a partition. Containers are never renumbered: the
//! table marks the younger network until they have been recreated.
#![forbid(unsafe_code)]

mod arbiter;
mod channel;
mod error;
mod limits;
mod pool;
mod quota;
mod registry;
mod requests;
mod reserve;
mod table;
mod uses;

pub use channel::CHANNEL;
pub use error::{NetworkError, check_allocation, check_claim};
pub use registry::{Config, NetworkRegistry};
pub use requests::{Answer, NetworkRequest};
