//! Addresses between the hosts of a lab: IPv4, IPv6 or both.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// Name of the environment variable that gives all labs another kind of underlay: `ipv4`, `ipv6` or
/// `both`.
const VARIABLE: &str = "WEAVE_LAB_UNDERLAY";

/// The addresses that a host has on each of its segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Underlay {
    #[default]
    Ipv4,
    Ipv6,
    Both,
}

impl Underlay {
    /// Returns the default for tests that do not choose an underlay.
    pub(super) fn from_env() -> Self {
        match std::env::var(VARIABLE).as_deref() {
            Ok("ipv6") => Self::Ipv6,
            Ok("both") => Self::Both,
            _ => Self::Ipv4,
        }
    }

    /// The addresses of host `number` on `segment`, IPv4 first.
    pub(super) fn addresses(self, segment: u8, number: u8) -> Vec<IpAddr> {
        let ipv4 = Ipv4Addr::new(172, 30, segment, number);
        let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, segment.into(), 0, 0, 0, number.into());
        match self {
            Self::Ipv4 => vec![ipv4.into()],
            Self::Ipv6 => vec![ipv6.into()],
            Self::Both => vec![ipv4.into(), ipv6.into()],
        }
    }
}

/// Returns the address with the prefix length of its segment.
pub(super) fn to_cidr(address: IpAddr) -> String {
    match address {
        IpAddr::V4(ip) => format!("{ip}/24"),
        IpAddr::V6(ip) => format!("{ip}/64"),
    }
}

/// Returns the address of host `number` on the first segment, in the family of `model`.
pub(super) fn address_like(model: IpAddr, number: u8) -> IpAddr {
    let mut both = Underlay::Both.addresses(0, number).into_iter();
    both.find(|address| address.is_ipv4() == model.is_ipv4())
        .unwrap_or(model)
}
