//! Record of `weave attach`, from which the daemon attaches a restarted container again (control.md 4.7).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
pub use weave_net::bandwidth::Limits;
use weave_net::hosts_file::StaticHost;
use weave_types::address::{IpNetwork, network};

/// Maximum number of addresses recorded for one container.
const MAX_ADDRESSES: usize = 256;

/// Options and addresses with which a running container was attached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Addresses, in the order in which the user gave them.
    pub addresses: Vec<AttachedAddress>,
    /// True if 224.0.0.0/4 is routed through the interface.
    pub multicast_route: bool,
    /// True if the container's host name is registered in WeaveDNS.
    pub dns: bool,
    /// True if WeaveDNS is the container's first nameserver.
    #[serde(default)]
    pub nameserver: bool,
    /// True if the container's hosts file lists its addresses.
    pub rewrite_hosts: bool,
    /// Additional lines of the hosts file, as `name:address`.
    pub add_hosts: Vec<String>,
    /// Limits of `--rate` and `--burst`, which override the container's labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<Limits>,
}

/// Address of an attached container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedAddress {
    /// Address with the prefix length of its subnet.
    pub cidr: IpNetwork,
    /// True if the address was allocated; another address of the subnet may then replace it.
    pub allocated: bool,
}

impl AttachedAddress {
    /// Returns `10.2.1.5/24`, or `net:10.2.1.5/24` for an allocated address.
    #[must_use]
    pub fn text(&self) -> String {
        let prefix = if self.allocated { "net:" } else { "" };
        format!("{prefix}{}", self.cidr)
    }

    /// Parses the result of [`AttachedAddress::text`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (allocated, cidr) = match text.strip_prefix("net:") {
            Some(cidr) => (true, cidr),
            None => (false, text),
        };
        let cidr = network(cidr)?;
        Some(Self { cidr, allocated })
    }
}

impl Attachment {
    /// Returns the valid lines for the hosts file.
    #[must_use]
    pub fn static_hosts(&self) -> Vec<StaticHost> {
        self.add_hosts
            .iter()
            .filter_map(|host| host.parse().ok())
            .collect()
    }

    /// Merges a later `weave attach` of the same container: adds its addresses and takes its options. The earlier
    /// bandwidth limits stay unless it sets new ones.
    #[must_use]
    pub fn merge(mut self, newer: Self) -> Self {
        let new = |kept: &AttachedAddress| self.addresses.iter().all(|known| known.cidr != kept.cidr);
        let more: Vec<AttachedAddress> = newer.addresses.iter().copied().filter(new).collect();
        self.addresses.extend(more);
        self.addresses.truncate(MAX_ADDRESSES);
        Self {
            addresses: self.addresses,
            bandwidth: newer.bandwidth.or(self.bandwidth),
            ..newer
        }
    }

    /// Removes the addresses of a `weave detach`. Returns `None` if no address is left.
    #[must_use]
    pub fn without(mut self, gone: &[IpAddr]) -> Option<Self> {
        self.addresses.retain(|kept| !gone.contains(&kept.cidr.ip()));
        (!self.addresses.is_empty()).then_some(self)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn attachment(addresses: &[&str]) -> Attachment {
        Attachment {
            addresses: addresses
                .iter()
                .map(|text| AttachedAddress::parse(text).unwrap())
                .collect(),
            ..Attachment::default()
        }
    }

    #[test]
    fn attachments_are_merged_and_reduced() {
        let first = attachment(&["net:10.32.0.1/12", "10.2.0.1/24"]);
        let newer = Attachment {
            multicast_route: true,
            ..attachment(&["10.32.0.1/12", "10.3.0.1/24"])
        };
        let both = first.merge(newer);
        let texts: Vec<String> = both.addresses.iter().map(AttachedAddress::text).collect();
        assert_eq!(texts, ["net:10.32.0.1/12", "10.2.0.1/24", "10.3.0.1/24"]);
        assert!(both.multicast_route, "the newer options");
        let addr = |text: &str| text.parse::<IpAddr>().unwrap();
        let left = both.without(&[addr("10.2.0.1"), addr("10.3.0.1")]).unwrap();
        assert_eq!(left.addresses.len(), 1);
        assert_eq!(left.without(&[addr("10.32.0.1")]), None);
        assert_eq!(AttachedAddress::parse("net:default"), None);
    }
}
