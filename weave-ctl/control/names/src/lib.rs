//! WeaveDNS: DNS server for the names of containers, which are the same on every host (control.md 2).

#[cfg(feature = "server")]
pub mod answer;
#[cfg(test)]
#[cfg(feature = "server")]
mod answer_tests;
#[cfg(feature = "server")]
mod batch;
#[cfg(feature = "server")]
mod cache;
#[cfg(feature = "server")]
pub mod client;
#[cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "only the server reads the table")
)]
pub mod containers;
#[cfg(feature = "server")]
pub(crate) mod counters;
pub mod entry;
#[cfg(feature = "server")]
pub mod fallback;
#[doc(hidden)]
#[cfg(feature = "server")]
pub mod fuzzing;
pub mod gaps;
mod gossip;
#[cfg(feature = "server")]
mod held;
pub mod names;
#[cfg(feature = "server")]
mod other_servers;
#[cfg(feature = "server")]
mod quota;
#[cfg(feature = "server")]
mod resolv;
#[cfg(feature = "server")]
pub mod server;
#[cfg(test)]
#[cfg(feature = "server")]
mod server_tests;
#[cfg(test)]
mod sim;
#[cfg(feature = "server")]
mod socket_pool;
mod stamps;
#[cfg(feature = "server")]
mod tcp;
#[cfg(feature = "server")]
mod udp;
#[cfg(feature = "server")]
pub mod upstream;
#[cfg(feature = "server")]
mod wire;
pub mod zone;
