//! Network configuration of the host and of containers: links, addresses, routes, firewall rules,
//! network namespaces. The module [`process`] finds weave's own processes.
//!
//! Most functions take a [`netlink::Netlink`] or a [`netns::Netns`], which selects the network
//! namespace. Those that access the network without such an argument use the namespace of the
//! calling thread.

pub mod arp;
pub mod attach;
pub mod bandwidth;
pub mod barrier;
pub mod bridge;
pub mod bridge_check;
mod classic_bpf;
pub mod connections;
pub mod container;
mod container_file;
pub mod container_guard;
pub mod descriptors;
pub mod detach;
pub mod driver;
pub(crate) mod error;
pub mod expose;
pub mod file_lease;
mod filter;
pub mod firewall;
pub mod former_addresses;
pub mod gateway;
pub mod gwbridge;
pub mod hosts_file;
pub mod identity;
pub mod interconnect;
pub mod ipv6;
pub mod link;
mod link_table;
pub mod listeners;
pub mod marks;
pub mod migration;
pub mod multicast;
pub mod named_bridge;
pub mod namespaces;
pub mod neighbours;
pub(crate) mod netlink;
pub mod netns;
mod nfnetlink;
pub mod openvswitch;
pub mod overlap;
pub mod pair;
pub mod plugin_pair;
pub mod problems;
pub mod process;
pub mod ps;
pub mod range_change;
pub mod raw_netlink;
pub mod redirect;
pub mod resolv_conf;
pub mod resolved;
pub mod routes;
pub mod secondary;
pub mod service;
pub mod steering;
#[cfg(test)]
mod testing;
pub mod ticks;
pub mod time_limit;
pub mod underlay;
pub mod unprivileged;
pub mod watch;
pub mod xfrm;

pub use error::NetError;
pub use filter::TcDirection;
pub use netlink::Netlink;
pub use netns::Netns;

/// Ethernet address, in transmission order.
pub type Mac = [u8; 6];

/// Parses an Ethernet address of the form `aa:bb:cc:dd:ee:ff`.
#[must_use]
pub fn parse_mac(text: &str) -> Option<Mac> {
    let parts = text
        .split(':')
        .map(|part| u8::from_str_radix(part, 16).ok());
    let bytes: Option<Vec<u8>> = parts.collect();
    bytes?.try_into().ok()
}

/// Formats an Ethernet address as `aa:bb:cc:dd:ee:ff`.
#[must_use]
pub fn mac_text(mac: Mac) -> String {
    let [a, b, c, d, e, f] = mac;
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}
