//! Direct requests to a daemon's HTTP API. Unlike commands of `weave-ctl`, they are never repeated.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use weave_api_types::Report;

use crate::lab::Host;
use crate::load;

/// Sends a request and returns the body of the response.
///
/// # Errors
/// If there is no response within `limit`, or its status is not a success.
pub fn request(host: &Host, method: &'static str, path: &str, limit: Duration) -> Result<String> {
    let answer = load::request(host.control_socket()?, method, path, limit);
    answer.with_context(|| format!("{method} {path} on {}", host.name()))
}

/// Returns the daemon's report.
///
/// # Errors
/// As [`request`].
pub fn report(host: &Host) -> Result<Report> {
    let text = request(host, "GET", "/report", Duration::from_secs(20))?;
    serde_json::from_str(&text)
        .with_context(|| format!("the report of {} cannot be parsed", host.name()))
}

/// Returns all addresses that are allocated on the host, with their owners.
///
/// # Errors
/// As [`request`].
pub fn owned(host: &Host) -> Result<Vec<(String, Ipv4Addr)>> {
    let text = request(host, "GET", "/ip", Duration::from_secs(20))?;
    let page: serde_json::Value = serde_json::from_str(&text)?;
    let owners = page.get("owned").and_then(|owned| owned.as_array());

    let mut found = Vec::new();
    for owner in owners.into_iter().flatten() {
        let id = owner
            .get("containerid")
            .and_then(|id| id.as_str())
            .unwrap_or_default();
        let addresses = owner.get("addrs").and_then(|all| all.as_array());
        for address in addresses.into_iter().flatten() {
            found.push((
                id.to_owned(),
                address_of(address.as_str().unwrap_or_default())?,
            ));
        }
    }

    Ok(found)
}

/// Returns the address of a text like `10.32.0.1/12`.
///
/// # Errors
/// If there is none.
pub fn address_of(cidr: &str) -> Result<Ipv4Addr> {
    let address = cidr.trim().split('/').next().unwrap_or_default();
    address
        .parse()
        .with_context(|| format!("{cidr:?} contains no address"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    #[test]
    fn address_of_returns_the_address_without_prefix_length() {
        assert_eq!(
            super::address_of("10.32.0.1/12\n").unwrap().octets(),
            [10, 32, 0, 1]
        );
        assert!(super::address_of("").is_err());
    }
}
