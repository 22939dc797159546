//! Other DNS servers on this host, which take precedence over a server that has not bound port 53
//! itself.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::server::PORT;

/// Returns whether any socket is bound to UDP port 53 of this address. This reads the socket tables
/// in `/proc`, because binding the port as a test could make another server fail as it starts.
pub(crate) fn listen_at(ip: Ipv4Addr) -> bool {
    let local_addresses = [
        column(&ip.octets()),
        column(&Ipv4Addr::UNSPECIFIED.octets()),
        column(&ip.to_ipv6_mapped().octets()),
        column(&Ipv6Addr::UNSPECIFIED.octets()),
    ];

    ["udp", "udp6"].iter().any(|name| {
        let list =
            std::fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
        let mut bound = list
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1));
        bound.any(|address| local_addresses.iter().any(|local| local == address))
    })
}

/// Formats port 53 of an address as `/proc/net/udp` does, in 32-bit words of native byte order.
fn column(octets: &[u8]) -> String {
    let (words, _) = octets.as_chunks();
    let address: String = words
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect();
    format!("{address}:{PORT:04X}")
}
