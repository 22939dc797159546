//! DNS names of containers (control.md 2). This crate does no I/O.
//!
//! `names::Names` is the cluster-wide table of DNS entries, which peers keep in sync by gossip. Its
//! live entries are copied into a `zone::Zone`, from which the WeaveDNS server answers queries. The
//! `resolve` module decides which addresses a client gets, based on the client's project and
//! networks.
#![forbid(unsafe_code)]

pub mod authority;
pub mod clock;
pub mod containers;
pub mod entry;
mod former;
pub mod gaps;
mod gossip;
pub mod names;
pub mod resolve;
pub mod search;
#[cfg(test)]
mod sim;
mod versions;
mod view;
pub mod zone;
