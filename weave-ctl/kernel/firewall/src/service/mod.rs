//! Port forwarding into and out of the weave network (`weave service`, docs/reference/services.md):
//! definitions of services, and their NAT rules, routes and connection tracking entries.

pub mod conntrack;
mod definition;
pub mod rules;

pub use definition::{ListenScope, ListenSpec, Protocol, Service, ServiceDirection, ServiceTarget};

use weave_netlink::Netns;

/// Returns whether the kernel forwards IPv4 and IPv6 packets between interfaces.
pub async fn forwarding(ns: &Netns) -> [bool; 2] {
    ns.run(|| ["ipv4", "ipv6"].map(is_forwarding))
        .await
        .unwrap_or([false; 2])
}

fn is_forwarding(family: &str) -> bool {
    std::fs::read_to_string(format!("/proc/sys/net/{family}/conf/all/forwarding"))
        .is_ok_and(|value| value.trim() != "0")
}
