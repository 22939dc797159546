//! Transport of Ethernet frames between peers: the fast path (VXLAN in BPF or Open vSwitch) and
//! sleeve (UDP in userspace). [`weave_paths`] chooses between the two.
//!
//! The two fast paths, `fastdp` and `ovs`, implement `backend::Backend`. `policy` writes the BPF
//! maps of network policy, and `aggregates` and `traffic` read the counters of connections and of
//! traffic to each peer.
#![cfg_attr(not(test), deny(unsafe_code))]

pub mod aggregates;
pub mod backend;
#[cfg(test)]
mod decision_tests;
pub mod fastdp;
pub mod ovs;
pub mod policy;
pub mod sleeve;
pub mod traffic;

pub use weave_paths::forwarding;
