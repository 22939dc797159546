//! Transport of Ethernet frames between peers: the fast path (VXLAN in BPF or Open vSwitch), sleeve (UDP in
//! userspace), and the switch that chooses between the two.

pub mod backend;
pub mod fastdp;
pub mod forwarding;
pub mod heartbeat_timing;
pub mod ovs;
pub mod policy;
pub mod sleeve;
pub mod switch;
