//! Types shared by all crates of weave: peer names, addresses, subnets, and formatting of sizes and times.

pub mod address;
pub mod calendar;
pub mod connection;
pub mod file;
pub mod hostname;
pub mod ipv6_range;
pub mod name;
pub mod paths;
pub mod socket_address;
pub mod sockopt;
pub mod sources;
#[cfg(feature = "stream")]
pub mod stream;
pub mod table;
pub mod trusted;
pub mod units;
pub mod unix_socket;
pub mod usable;

/// Version of this program, as displayed and as sent to peers.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Parses a boolean like Go's `strconv.ParseBool`.
#[must_use]
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Time since an arbitrary start, supplied by the caller of a state machine.
pub type Now = std::time::Duration;
