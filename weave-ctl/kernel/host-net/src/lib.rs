//! The devices that weave keeps in the host's network namespace.
//!
//! [`bridge`] creates the bridge and the ports of the overlays, [`pair`] the interfaces that lead
//! into containers, and [`xfrm`] the IPsec states of the encrypted fast path. weave records facts
//! about a container on its port ([`weave_link`]), so they outlive the daemon. [`watch`] reports
//! the changes that other programs make, and [`bridge_check`] finds those that need a repair.

pub mod bandwidth;
pub mod bridge;
pub mod bridge_check;
pub mod device_names;
pub mod identity;
pub mod interconnect;
pub mod ipv6;
pub mod marks;
pub mod migration;
pub mod named_bridge;
pub mod overlap;
pub mod ovs_devices;
pub mod pair;
pub mod resolved;
pub mod steering;
pub mod watch;
pub mod weave_link;
pub mod xfrm;
