//! WeaveDNS server: answers from the zone that `weave-names` computes, and forwards other queries (control.md 2).

pub mod answer;
#[cfg(test)]
mod answer_tests;
mod batch;
mod cache;
pub mod client;
pub(crate) mod counters;
pub mod fallback;
#[doc(hidden)]
pub mod fuzzing;
mod held;
mod other_servers;
mod quota;
mod resolv;
pub mod server;
#[cfg(test)]
mod server_tests;
mod socket_pool;
mod tcp;
mod udp;
pub mod upstream;
mod wire;
