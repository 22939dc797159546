//! Basic types and helpers that all of weave's crates share. The main types are `PeerName`, which
//! identifies a host, `Cidr` and `Range` for IPv4 addresses, and `Networks`, the table of named
//! networks. The helpers cover files, sockets, and the formatting of sizes, times and tables.
#![forbid(unsafe_code)]

pub mod address;
pub mod allowed;
pub mod calendar;
pub mod connection;
pub mod fallback;
pub mod file_names;
pub mod hostname;
pub mod ipv6_range;
pub mod name;
pub mod network;
pub mod nft_table;
pub mod owner;
pub mod path_table;
pub mod paths;
pub mod routes;
pub mod socket_address;
pub mod sources;
pub mod table;
pub mod text;
pub mod trusted;
pub mod units;
pub mod usable;

/// Version of this program, as displayed and as sent to peers.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Namespace (or Compose project) of containers and policies that don't specify one.
pub const DEFAULT_NAMESPACE: &str = "default";
/// Address of Docker's embedded DNS server, inside each container on a user-defined network.
pub const EMBEDDED_DNS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 0, 11);

/// Returns the text of an error with all its causes.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}

/// Encodes one of weave's own messages. Only a map whose keys are not strings cannot be encoded; it
/// gives an empty text, which every reader rejects.
#[must_use]
pub fn to_json(message: &impl serde::Serialize) -> String {
    serde_json::to_string(message).unwrap_or_else(|_| String::new())
}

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

/// Returns the next multiple of `interval` after `now`. Aligning timers this way makes them expire
/// together, so the daemon wakes up only once for all of them.
#[must_use]
pub fn next_multiple(now: Now, interval: std::time::Duration) -> Now {
    let step = interval.as_nanos().max(1);
    let at = (now.as_nanos() / step + 1) * step;
    u64::try_from(at).map_or(now + interval, Now::from_nanos)
}
