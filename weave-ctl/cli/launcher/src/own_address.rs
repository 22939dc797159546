//! Checks of the addresses that a user gives for this host, as `HOST[:PORT]`.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use weave_membership::roster::token::{TOKEN_PREFIX, is_address};
use weave_types::address::IpNetwork;
use weave_types::socket_address::is_link_local;
use weave_types::usable;

/// Time limit for resolving a name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

fn split(text: &str) -> (&str, Option<&str>) {
    let has_no_port = text.ends_with(']') || text.parse::<Ipv6Addr>().is_ok();
    match text.rsplit_once(':') {
        Some((host, port)) if !has_no_port => (host, Some(port)),
        _ => (text, None),
    }
}

/// Validates an address for a join token. Returns the IP address, or `None` for a host name.
/// Loopback is allowed, because the joining host may connect through a tunnel.
pub(crate) fn check(text: &str) -> Result<Option<IpAddr>, String> {
    // A token is secret, so the message must not repeat it.
    if text.contains(TOKEN_PREFIX) {
        return Err("a token is not an address".to_owned());
    }
    parse(text).map_err(|fault| format!("{text:?} {fault}"))
}

fn parse(text: &str) -> Result<Option<IpAddr>, &'static str> {
    if text.contains("://") {
        return Err("is a URL; give only HOST or HOST:PORT");
    }
    if text.contains('/') {
        return Err("has a prefix length or a path; give only HOST or HOST:PORT");
    }
    if text.contains(',') {
        return Err("is a list; repeat the option for each address");
    }

    let (host, port) = split(text);
    if !is_address(text) || host.is_empty() {
        return Err("is not of the form HOST or HOST:PORT");
    }
    if port.is_some_and(|port| !matches!(port.parse::<u16>(), Ok(1..))) {
        return Err("has a port that is not between 1 and 65535");
    }

    let bracketed = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if bracketed.is_none() && port.is_some() && host.contains(':') {
        return Err("has too many colons; give an IPv6 address with a port as [ADDRESS]:PORT");
    }

    let Ok(ip) = bracketed.unwrap_or(host).parse::<IpAddr>() else {
        let is_numeric = host.chars().all(|c| c.is_ascii_digit() || c == '.');
        if is_numeric || host.contains(['[', ']']) {
            return Err("is not a valid IP address");
        }
        return Ok(None);
    };

    let ip = ip.to_canonical();
    if is_link_local(ip) {
        return Err("is a link-local address");
    }
    if usable::server(ip).is_err() {
        return Err("is not the address of a single host");
    }

    Ok(Some(ip))
}

/// Checks an address that all other hosts will dial.
pub(crate) fn check_advertised(text: &str, container_ranges: &[IpNetwork]) -> Result<(), String> {
    let Some(ip) = check(text)? else {
        return Ok(());
    };
    if ip.is_loopback() {
        return Err(format!(
            "{text:?} is a loopback address, which other hosts cannot reach"
        ));
    }

    match container_ranges.iter().find(|range| range.contains(ip)) {
        Some(range) => Err(format!("{text:?} is in the containers' range {range}")),
        None => Ok(()),
    }
}

/// Returns whether an address, which may have a port, always leads to the host that dials it.
pub(crate) fn is_loopback(text: &str) -> bool {
    let (host, _) = split(text);
    host == "localhost" || check(text).is_ok_and(|ip| ip.is_some_and(|ip| ip.is_loopback()))
}

/// Returns whether this host can resolve a name, which may have a port.
pub(crate) async fn resolves(text: &str) -> bool {
    let (host, _) = split(text);
    let lookup = tokio::net::lookup_host((host, 0_u16));
    let outcome = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
    matches!(outcome, Ok(Ok(_)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_are_accepted() {
        for text in [
            "cloud",
            "1.example:443",
            "198.18.1.2:7000",
            "fd00::1:0",
            "[fd00::1]",
            "[fd00::1]:1",
        ] {
            assert_eq!(check_advertised(text, &[]), Ok(()));
        }

        assert!(check("127.0.0.1:7000").is_ok());
    }

    #[test]
    fn an_error_names_the_value_and_its_fault() {
        let ranges = [weave_types::address::network("10.32.0.0/12").unwrap()];
        for (text, fault) in [
            ("198.18.1.300", "not a valid IP"),
            ("198.18.1.2:0", "port"),
            ("198.18.1.2:70000", "port"),
            ("198.18.1.2/24", "prefix length"),
            ("http://cloud.example", "URL"),
            ("a,b", "list"),
            ("a b", "form"),
            ("fd00::1:65000", "colons"),
            ("0.0.0.0", "single host"),
            ("fe80::1", "link-local"),
            ("127.0.0.1", "loopback"),
            ("10.32.0.1", "10.32.0.0/12"),
        ] {
            let error = check_advertised(text, &ranges).unwrap_err();
            assert!(error.contains(text) && error.contains(fault), "{error}");
        }
    }

    #[test]
    fn an_error_does_not_repeat_a_token() {
        let error = check(&format!("{TOKEN_PREFIX}secret")).unwrap_err();
        assert!(!error.contains("secret"));
    }
}
