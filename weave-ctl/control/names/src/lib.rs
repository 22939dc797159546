//! Names of containers: their table, its gossip, and the zone that WeaveDNS serves (control.md 2).
#![forbid(unsafe_code)]

pub mod authority;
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
