//! Source addresses that a container may use, stored as the alias of the host end of its interface. The alias outlives
//! all weave processes, `ip link` shows it, and the kernel notifies the daemon of each change.
//!
//! ```text
//! weave 0a:1b:2c:3d:4e:5f 10.32.0.1 fd12:3456:789a::1
//! weave 0a:1b:2c:3d:4e:5f 10.32.0.1 fd12:3456:789a::1 10.32.0.2 ::2      also fd12:3456:789a::2
//! weave 0a:1b:2c:3d:4e:5f *                      any address: too many for an alias
//! ```
//!
//! The first half of an IPv6 address is omitted if it is the same as that of the IPv6 address before.

use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use weave_common::MAX_SOURCE_IPS;
use weave_types::address::Address;

use super::{Mac, NetError, Netlink, mac_text, parse_mac};

/// Prefix of aliases written by weave. Other aliases are ignored.
const PREFIX: &str = "weave ";
/// Placeholder for all addresses.
const ANY: &str = "*";
/// Maximum length of an alias in bytes (`IFALIASZ`, with the terminating zero).
const MAX_LEN: usize = 255;
/// Bits of an IPv6 address that identify its interface.
const INTERFACE_ID_MASK: u128 = u64::MAX as u128;

/// Source addresses that a container may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Ethernet address of the container's interface.
    pub mac: Mac,
    /// IPv4 and IPv6 addresses; `None` if all are allowed. The link-local IPv6 address that follows from the Ethernet
    /// address is always allowed, and not listed.
    pub addrs: Option<Vec<IpAddr>>,
}

impl Identity {
    /// Creates the identity of an interface with the given addresses. If they are too many for an alias, all addresses
    /// are allowed.
    #[must_use]
    pub fn new(mac: Mac, addrs: impl IntoIterator<Item = IpAddr>) -> Self {
        let addrs: Vec<IpAddr> = addrs.into_iter().collect();
        let fits = fits_bpf_limit(&addrs) && alias(mac, Some(&addrs)).len() <= MAX_LEN;
        Self {
            mac,
            addrs: fits.then_some(addrs),
        }
    }

    /// Returns whether the container may send from this address.
    #[must_use]
    pub fn allows(&self, addr: IpAddr) -> bool {
        let addrs = self.addrs.as_ref();
        addrs.is_none_or(|addrs| addrs.contains(&addr))
    }

    /// Returns the IPv4 addresses, if not all are allowed.
    pub fn ipv4(&self) -> impl Iterator<Item = Address> {
        let addrs = self.addrs.iter().flatten();
        addrs.filter_map(|addr| match addr {
            IpAddr::V4(addr) => Some((*addr).into()),
            IpAddr::V6(_) => None,
        })
    }

    /// Returns a copy with additional addresses.
    #[must_use]
    pub(crate) fn with(&self, more: impl IntoIterator<Item = IpAddr>) -> Self {
        let Some(mut addrs) = self.addrs.clone() else {
            return self.clone();
        };
        for addr in more {
            if !addrs.contains(&addr) {
                addrs.push(addr);
            }
        }
        Self::new(self.mac, addrs)
    }

    /// Formats the identity as an interface alias.
    #[must_use]
    pub(crate) fn to_alias(&self) -> String {
        alias(self.mac, self.addrs.as_deref())
    }

    /// Parses an alias; `None` if weave has not written it.
    #[must_use]
    pub fn from_alias(alias: &str) -> Option<Self> {
        let mut words = alias.strip_prefix(PREFIX)?.split(' ');
        let mac = parse_mac(words.next()?)?;
        let words: Vec<&str> = words.collect();
        if words == [ANY] {
            return Some(Self { mac, addrs: None });
        }
        let mut network = 0;
        let addrs: Option<Vec<IpAddr>> = words.iter().map(|word| parse(word, &mut network)).collect();
        let addrs = addrs.filter(|addrs| fits_bpf_limit(addrs))?;
        Some(Self {
            mac,
            addrs: Some(addrs),
        })
    }

    /// Stores the identity as the alias of the interface with this index.
    pub async fn write(&self, nl: &Netlink, index: u32) -> Result<(), NetError> {
        let change = LinkUnspec::new_with_index(index)
            .append_extra_attribute(LinkAttribute::IfAlias(self.to_alias()))
            .build();
        nl.change_link("store the addresses of the container", change)
            .await
    }
}

/// Returns whether the BPF programs can compare a source address with all of these.
fn fits_bpf_limit(addrs: &[IpAddr]) -> bool {
    let ipv6 = addrs.iter().filter(|addr| addr.is_ipv6()).count();
    ipv6 <= MAX_SOURCE_IPS && addrs.len() - ipv6 <= MAX_SOURCE_IPS
}

fn alias(mac: Mac, addrs: Option<&[IpAddr]>) -> String {
    let mut text = format!("{PREFIX}{}", mac_text(mac));
    let Some(addrs) = addrs else {
        return format!("{text} {ANY}");
    };
    let mut network = 0;
    for addr in addrs {
        let mut shown = *addr;
        if let IpAddr::V6(ip) = addr {
            let bits = ip.to_bits();
            if network != 0 && network == bits & !INTERFACE_ID_MASK {
                shown = Ipv6Addr::from_bits(bits & INTERFACE_ID_MASK).into();
            }
            network = bits & !INTERFACE_ID_MASK;
        }
        text += &format!(" {shown}");
    }
    text
}

/// Parses one address of an alias. `network`: first half of the IPv6 address before it, or 0.
fn parse(word: &str, network: &mut u128) -> Option<IpAddr> {
    let mut addr: IpAddr = word.parse().ok()?;
    if let IpAddr::V6(ip) = &mut addr {
        let bits = ip.to_bits();
        if bits & !INTERFACE_ID_MASK != 0 {
            *network = bits & !INTERFACE_ID_MASK;
        }
        *ip = Ipv6Addr::from_bits(*network | bits & INTERFACE_ID_MASK);
    }
    Some(addr)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MAC: Mac = [0x0a, 0x1b, 0x2c, 0x3d, 0x4e, 0x5f];

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace()
            .map(|word| word.parse().unwrap())
            .collect()
    }

    #[test]
    fn aliases_round_trip() {
        for (addrs, text) in [
            ("", ""),
            ("10.32.0.1 10.2.1.7", " 10.32.0.1 10.2.1.7"),
            ("10.32.0.1 fd12:3456:789a::1", " 10.32.0.1 fd12:3456:789a::1"),
            (
                "fd12:3456:789a::1 10.32.0.2 fd12:3456:789a::2 fd12:3456:789a:1::2 fd12:3456:789a:1:5::",
                " fd12:3456:789a::1 10.32.0.2 ::2 fd12:3456:789a:1::2 ::5:0:0:0",
            ),
        ] {
            let alias = format!("weave 0a:1b:2c:3d:4e:5f{text}");
            let identity = Identity::new(MAC, ips(addrs));
            assert_eq!(identity.to_alias(), alias);
            assert_eq!(identity.addrs, Some(ips(addrs)));
            assert_eq!(Identity::from_alias(&alias), Some(identity));
        }
    }

    /// Eight pairs fit, even if their addresses are far from the start of the range.
    #[test]
    fn many_addresses_fit_or_all_are_allowed() {
        let pair = |i| format!("10.47.24{i}.254 fd12:3456:789a::f:f{i}fe ");
        let pairs = Identity::new(MAC, ips(&(0..8).map(pair).collect::<String>()));
        assert!(pairs.addrs.is_some());
        let longest = Identity::new(MAC, ips(&"255.255.255.255 ".repeat(MAX_SOURCE_IPS)));
        for full in [pairs, longest] {
            assert!(full.to_alias().len() <= MAX_LEN);
            assert_eq!(Identity::from_alias(&full.to_alias()), Some(full.clone()));
            let many = full.with(ips("10.0.0.1 fd00:1111:2222:3333:4444:5555:6666:7777"));
            assert_eq!(many.addrs, None);
            assert_eq!(Identity::from_alias(&many.to_alias()), Some(many));
        }
        assert_eq!(
            Identity::new(MAC, ips(&"0.0.0.1 ".repeat(MAX_SOURCE_IPS + 1))).addrs,
            None
        );
    }

    #[test]
    fn other_aliases_are_ignored() {
        for alias in [
            "",
            "weave",
            "weave ",
            "weave x",
            "uplink",
            "weave 0a:1b:2c:3d:4e:5f 10.0.0",
            "weave 0a:1b:2c:3d:4e:5f * 10.0.0.1",
            "weave 0a:1b:2c:3d:4e:5f 10.0.0.1 *",
            "weave 0a:1b:2c:3d:4e:5f fd00::1/64",
        ] {
            assert_eq!(Identity::from_alias(alias), None, "{alias}");
        }
    }
}
