//! WeaveDNS: DNS server for the names of containers, which are the same on every host (control.md 2).

pub mod answer;
#[cfg(test)]
mod answer_tests;
mod batch;
mod cache;
pub mod client;
pub(crate) mod counters;
pub mod entry;
#[doc(hidden)]
pub mod fuzzing;
mod gossip;
pub mod names;
mod quota;
mod resolv;
pub mod server;
#[cfg(test)]
mod server_tests;
#[cfg(test)]
mod sim;
mod socket_pool;
mod stamps;
mod tcp;
mod udp;
pub mod upstream;
mod wire;
pub mod zone;
