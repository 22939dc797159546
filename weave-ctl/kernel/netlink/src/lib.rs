//! Reads and changes the kernel's network configuration through netlink: devices, addresses,
//! routes, traffic control filters, Open vSwitch datapaths and network namespaces. This crate
//! doesn't know which devices weave creates, or what it stores on them.
//!
//! A [`Netns`] is an open network namespace, and a [`Netlink`] is a connection to one. Most
//! functions take one of the two; the others use the namespace of the calling thread. A
//! [`link::Link`] is a snapshot of one device. [`NetError`] is the error type of this crate and of
//! the network crates that build on it.
//!
//! ```no_run
//! use weave_netlink::{NetError, Netlink, Netns};
//!
//! # async fn example() -> Result<(), NetError> {
//! let container = Netlink::open(&Netns::named("blue")?).await?;
//! let interface = container.link("ethwe").await?;
//!
//! for address in container.addresses(interface.index).await? {
//!     println!("{} has {address}", interface.name);
//! }
//! # Ok(())
//! # }
//! ```

pub mod arp;
pub mod classic_bpf;
pub mod driver;
mod error;
pub mod filter;
pub mod link;
mod link_table;
pub mod neighbours;
mod netlink;
pub mod netns;
pub mod nfnetlink;
pub mod openvswitch;
pub mod raw_netlink;
pub mod routes;
#[cfg(test)]
mod testing;
pub mod underlay;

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
