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
