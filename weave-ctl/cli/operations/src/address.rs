//! Address arguments of `weave attach`, `weave detach` and `weave expose` (cli.md 3.1).

use std::net::{IpAddr, Ipv6Addr};

pub use weave_endpoints::WantedAddress;
use weave_types::address::IpNetwork;

use super::Failure;

/// Addresses that a command asks for, in the order of its arguments.
pub type Requested = Vec<WantedAddress>;

/// Splits the arguments into the leading addresses and the rest. If there is no address, the result
/// is one request for a free address in the default subnet.
///
/// # Errors
/// If an argument has the form of an address, but is not a valid one.
pub fn leading(args: &[String]) -> Result<(Requested, &[String]), Failure> {
    let count = args.iter().take_while(|a| is_address(a)).count();
    let (addresses, rest) = args.split_at(count);
    if addresses.is_empty() {
        return Ok((vec![WantedAddress::Any(None)], rest));
    }

    let addresses: Result<Vec<WantedAddress>, Failure> = addresses
        .iter()
        .map(|text| text.parse().map_err(Failure::error))
        .collect();
    Ok((addresses?, rest))
}

/// Returns whether the text looks like an address argument: `net:default`, `network:NAME`, or an
/// IPv4 or IPv6 CIDR that may be preceded by `ip:` or `net:`. The numbers are not checked for their
/// range.
fn is_address(text: &str) -> bool {
    text == "net:default" || text.starts_with("network:") || looks_like_cidr(without_kind(text))
}

fn looks_like_cidr(text: &str) -> bool {
    let Some((addr, len)) = text.split_once('/') else {
        return false;
    };

    let is_ipv4 = addr.split('.').count() == 4 && addr.split('.').all(|group| is_number(group, 3));
    (is_number(len, 2) && is_ipv4) || (is_number(len, 3) && addr.parse::<Ipv6Addr>().is_ok())
}

fn is_number(text: &str, max_digits: usize) -> bool {
    (1..=max_digits).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_digit())
}

/// Returns an address argument without `ip:` or `net:`.
fn without_kind(text: &str) -> &str {
    let rest = text
        .strip_prefix("ip:")
        .or_else(|| text.strip_prefix("net:"));
    rest.unwrap_or(text)
}

/// Returns the error message for unexpected arguments. If one of them is an address without a
/// prefix length, the message points that out.
pub fn unexpected_arguments(rest: &[String], default_reason: &str) -> String {
    match rest
        .iter()
        .find_map(|text| Some((text, with_prefix_length(text)?)))
    {
        Some((text, example)) => {
            format!("'{text}' has no prefix length: write {example}, for example\n\n")
        }
        None => format!("{default_reason}\n\n"),
    }
}

/// Appends an example prefix length to a bare IP address. Returns `None` for any other text.
fn with_prefix_length(text: &str) -> Option<String> {
    let length = match without_kind(text).parse().ok()? {
        IpAddr::V4(_) => 12,
        IpAddr::V6(_) => 64,
    };
    Some(format!("{text}/{length}"))
}

/// Line with the addresses as commands print them, without prefix lengths.
pub fn line<T: Copy + Into<IpNetwork>>(addresses: &[T]) -> String {
    let texts: Vec<String> = addresses
        .iter()
        .map(|address: &T| (*address).into().ip().to_string())
        .collect();
    format!("{}\n", texts.join(" "))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn plain(text: &str) -> WantedAddress {
        WantedAddress::Exact(text.parse().unwrap())
    }

    fn net(text: &str) -> WantedAddress {
        WantedAddress::Any(Some(text.parse().unwrap()))
    }

    #[test]
    fn leading_arguments() {
        for (args, addresses, left) in [
            ("c", vec![WantedAddress::Any(None)], "c"),
            (
                "network:weave network:shop c",
                vec![
                    WantedAddress::Any(None),
                    WantedAddress::Network("shop".parse().unwrap()),
                ],
                "c",
            ),
            ("net:default c", vec![WantedAddress::Any(None)], "c"),
            (
                "10.0.0.1/8 ip:10.0.0.2/8 c",
                vec![plain("10.0.0.1/8"), plain("10.0.0.2/8")],
                "c",
            ),
            (
                "net:10.2.0.0/16 10.0.0.1/24 c d",
                vec![net("10.2.0.0/16"), plain("10.0.0.1/24")],
                "c d",
            ),
            (
                "fd00:1::5/64 ip:::1/128 c",
                vec![plain("fd00:1::5/64"), plain("::1/128")],
                "c",
            ),
            (
                "c 10.0.0.1/8",
                vec![WantedAddress::Any(None)],
                "c 10.0.0.1/8",
            ),
            ("10.0.0.1 c", vec![WantedAddress::Any(None)], "10.0.0.1 c"),
            (
                "ip:default c",
                vec![WantedAddress::Any(None)],
                "ip:default c",
            ),
            ("netns:x", vec![WantedAddress::Any(None)], "netns:x"),
        ] {
            let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
            let (found, rest) = leading(&args).unwrap();

            assert_eq!((found, rest.join(" ")), (addresses, left.to_owned()));
        }
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for (text, error) in [
            ("10.0.0.300/8", "invalid CIDR address: 10.0.0.300/8"),
            ("10.0.0.3/64", "invalid CIDR address: 10.0.0.3/64"),
            ("fd00::1/129", "invalid CIDR address: fd00::1/129"),
            (
                "net:fd00::/64",
                "invalid Non-IPv4 address not supported: fd00::/64",
            ),
            (
                "net:10.2.3.2/30",
                "invalid subnet - bits after network prefix are not all zero: 10.2.3.2/30",
            ),
            (
                "net:10.2.3.2/31",
                "invalid subnet - smaller than minimum size 4: 10.2.3.2/31",
            ),
        ] {
            assert_eq!(
                leading(&[text.to_owned()]).unwrap_err(),
                Failure::error(error)
            );
        }
    }

    #[test]
    fn errors_about_superfluous_arguments() {
        for (rest, reason) in [
            (
                "10.0.0.1 c",
                "'10.0.0.1' has no prefix length: write 10.0.0.1/12, for example\n\n",
            ),
            (
                "c net:10.0.0.0",
                "'net:10.0.0.0' has no prefix length: write net:10.0.0.0/12, for example\n\n",
            ),
            (
                "fd00::1 c",
                "'fd00::1' has no prefix length: write fd00::1/64, for example\n\n",
            ),
            ("c d", "other\n\n"),
        ] {
            let rest: Vec<String> = rest.split(' ').map(str::to_owned).collect();
            assert_eq!(unexpected_arguments(&rest, "other"), reason);
        }
    }

    #[test]
    fn output_format() {
        assert_eq!(
            line(&["10.0.0.1/8", "fd00:1::7/64"].map(|t| t.parse::<IpNetwork>().unwrap())),
            "10.0.0.1 fd00:1::7\n"
        );
        assert_eq!(line::<IpNetwork>(&[]), "\n");
    }
}
