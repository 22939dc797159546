//! Socket addresses of peers. A link-local IPv6 address is complete only with its zone, the index
//! of an interface (RFC 4007), which `SocketAddr::new` would lose.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};

/// Returns whether an address is a link-local IPv6 address (fe80::/10), which is valid on one
/// network segment only.
#[must_use]
pub fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns whether an address is reserved for private networks (RFC 1918, RFC 4193) or
/// carrier-grade NAT (RFC 6598).
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Returns the index of the interface that a link-local address belongs to.
#[must_use]
pub fn zone(address: SocketAddr) -> Option<u32> {
    match address {
        SocketAddr::V6(v6) if is_link_local(address.ip()) && v6.scope_id() != 0 => {
            Some(v6.scope_id())
        }
        _ => None,
    }
}

/// Returns the same address and zone with another port. An IPv4-mapped IPv6 address becomes IPv4.
#[must_use]
pub fn with_port(address: SocketAddr, port: u16) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, port).into(),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, port, 0, zone(address).unwrap_or(0)).into(),
    }
}

/// Converts an IPv4-mapped IPv6 address, as reported by dual-stack sockets, to IPv4.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    with_port(address, address.port())
}
