//! Reads the IPv4 routes of the main table from `/proc/net/route` (proc_net(5)).
//!
//! The crate procfs would reject the whole table for one device whose name is not UTF-8.

use weave_types::address::Cidr;
use weave_types::routes::Route;

/// Returns the routes in the network namespace of the calling thread, except default routes.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn read() -> std::io::Result<Vec<Route>> {
    let table = std::fs::read("/proc/thread-self/net/route")?;
    Ok(String::from_utf8_lossy(&table)
        .lines()
        .filter_map(parse)
        .collect())
}

/// Returns the names of the devices that have an address, and so the route to its subnet.
///
/// # Errors
/// If the kernel doesn't list the addresses.
pub fn devices_with(address: std::net::Ipv4Addr) -> std::io::Result<Vec<String>> {
    let found = nix::ifaddrs::getifaddrs()?.filter(|entry| {
        let own = entry.address.as_ref().and_then(|own| own.as_sockaddr_in());
        own.is_some_and(|own| own.ip() == address)
    });

    Ok(found.map(|entry| entry.interface_name).collect())
}

/// Parses one line of the table. Returns `None` for the header line and for default routes.
fn parse(line: &str) -> Option<Route> {
    let fields: Vec<_> = line.split_whitespace().collect();

    let route = Route {
        destination: Cidr {
            addr: u32::from_be(hex_field(&fields, 1)?),
            prefix_len: hex_field(&fields, 7)?.count_ones().try_into().ok()?,
        },
        device: (*fields.first()?).to_owned(),
        is_on_link: hex_field(&fields, 2)? == 0,
    };

    (route.destination.prefix_len > 0).then_some(route)
}

fn hex_field(fields: &[&str], position: usize) -> Option<u32> {
    u32::from_str_radix(fields.get(position)?, 16).ok()
}
