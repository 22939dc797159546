//! Transport of Ethernet frames between peers: the fast path (VXLAN in BPF), sleeve (UDP in userspace), and
//! the switch that chooses between the two.

pub mod fastdp;
pub mod forwarding;
pub mod heartbeat_timing;
pub mod policy;
pub mod sleeve;
pub mod switch;
