//! Validation of values that are well-formed but can't work, such as a multicast subnet for
//! containers. There is one function for each kind of value (control.md 1.2).
//!
//! These checks run when a user supplies a new value. Parsers don't run them, so that a bad value
//! that was saved earlier can still be read and removed.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::LazyLock;

use crate::address::{Cidr, IpNetwork, network};

/// Addresses that no interface of a container can have.
const RESERVED: [(&str, &str); 7] = [
    ("0.0.0.0/32", "the unspecified address"),
    ("127.0.0.0/8", "loopback addresses"),
    ("224.0.0.0/4", "multicast addresses"),
    ("::/128", "the unspecified address"),
    ("::1/128", "the loopback address"),
    ("::ffff:0:0/96", "IPv4-mapped addresses"),
    ("ff00::/8", "multicast addresses"),
];

/// Value that cannot work, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0} cannot be used: {1}")]
pub struct UnusableValue(String, String);

/// Result of a rule.
pub type Checked = Result<(), UnusableValue>;

fn refuse_if(is_wrong: bool, value: impl Display, why: impl Display) -> Checked {
    if is_wrong {
        Err(UnusableValue(value.to_string(), why.to_string()))
    } else {
        Ok(())
    }
}

/// Checks a subnet for containers. They treat the whole subnet as directly connected, so it must
/// not include any special-purpose addresses.
///
/// # Errors
/// If it includes unspecified, loopback, multicast or IPv4-mapped addresses.
pub fn subnet(given: IpNetwork) -> Checked {
    static BLOCKS: LazyLock<[Option<IpNetwork>; RESERVED.len()]> =
        LazyLock::new(|| RESERVED.map(|(block, _)| network(block)));

    RESERVED.into_iter().zip(*BLOCKS).try_for_each(|((block, what), parsed)| {
        let overlaps = parsed.is_some_and(|block| block.contains(given.ip()) || given.contains(block.ip()));
        let why = format_args!(
            "the subnet includes {what} ({block}); choose a private one, within 10.0.0.0/8 or fd00::/8 for example"
        );
        refuse_if(overlaps, given, why)
    })
}

/// Checks a subnet from which addresses are allocated.
///
/// # Errors
/// As [`subnet`], or if the prefix is longer than 30 bits.
pub fn pool(given: Cidr) -> Checked {
    subnet(given.into())?;
    let why = "the subnet has no addresses to allocate; its prefix length must be at most 30";
    refuse_if(given.prefix_len > 30, given, why)
}

/// Checks an address, with the length of its subnet, for a container or for the bridge.
///
/// # Errors
/// As [`subnet`], or if it is the subnet's IPv4 broadcast or IPv6 anycast address.
///
/// # Examples
/// ```
/// use weave_types::{address, usable};
///
/// assert!(usable::interface_address(address::parse("10.2.0.1/24")?).is_ok());
///
/// let broadcast = address::parse("10.2.0.255/24")?;
/// assert!(usable::interface_address(broadcast).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn interface_address(given: IpNetwork) -> Checked {
    subnet(given)?;
    destination(given.ip())?;

    // Subnets of one or two addresses have no network or broadcast address (RFC 3021, RFC 6164).
    let reserves = given.prefix() < if given.is_ipv4() { 31 } else { 127 };

    // Refuse the first address of a subnet only for IPv6, where it is the anycast address of all
    // routers (RFC 4291). In IPv4 it is an ordinary address.
    let why = "it is the address of the subnet itself; give an address in it, or net:SUBNET for any of them";
    refuse_if(
        reserves && given.is_ipv6() && given.ip() == given.network(),
        given,
        why,
    )?;

    let why = "it is the broadcast address of the subnet; give another address in it";
    let is_broadcast = given.is_ipv4() && given.ip() == given.broadcast();
    refuse_if(reserves && is_broadcast, given, why)
}

/// Checks the address of a name in WeaveDNS. Multicast and loopback addresses are allowed.
///
/// # Errors
/// If it is unspecified, or 255.255.255.255.
pub fn destination(ip: IpAddr) -> Checked {
    let why = "nothing can be reached there; give the address of a host or container";
    let plain = ip.to_canonical();
    refuse_if(
        plain.is_unspecified() || plain == IpAddr::from([255; 4]),
        ip,
        why,
    )
}

/// Checks the address of a peer or server, to which connections are made.
///
/// # Errors
/// As [`destination`], or if it is a multicast address.
pub fn server(ip: IpAddr) -> Checked {
    destination(ip)?;
    let why = "it is a multicast address; give the address of one host";
    refuse_if(ip.to_canonical().is_multicast(), ip, why)
}

/// Like `server`, but also accepts the unspecified address, which means "all addresses". Use this
/// for a listen address, or for the first address of a subnet of hosts.
///
/// # Errors
/// If it is a multicast address, or 255.255.255.255.
pub fn host_or_all(ip: IpAddr) -> Checked {
    if ip.is_unspecified() {
        Ok(())
    } else {
        server(ip)
    }
}

/// Checks a listen address of the form `[HOST]:PORT`. Anything else, such as a socket path, is
/// accepted.
///
/// # Errors
/// As [`host_or_all`], or if the port is 0.
pub fn listener(text: &str) -> Checked {
    let Some((host, port)) = text.trim().rsplit_once(':') else {
        return Ok(());
    };

    host.trim_matches(['[', ']'])
        .parse()
        .map_or(Ok(()), host_or_all)?;

    let why = "no client would know the port; give one from 1 to 65535";
    refuse_if(port.parse() == Ok(0_u16), text, why)
}

/// Checks the MTU of a container's interface, in bytes. Zero selects the bridge's MTU.
///
/// # Errors
/// If it is neither 0 nor between 68 and 65535.
pub fn mtu(bytes: u32) -> Checked {
    let why = "an Ethernet interface carries 68 to 65535 bytes";
    let is_valid = matches!(bytes, 0 | 68..=65535);
    refuse_if(!is_valid, format_args!("the MTU {bytes}"), why)
}

/// Checks the time after which something is repeated.
///
/// # Errors
/// If it is zero.
pub fn interval(time: std::time::Duration) -> Checked {
    refuse_if(time.is_zero(), "0s", "give a time above zero, such as 1h")
}

/// Returns a warning if a subnet differs from the default subnet but overlaps it. The user probably
/// wants to isolate containers, but containers that ask for no subnet may get an address in it.
#[must_use]
pub fn not_isolated(subnet: Cidr, default: Cidr) -> Option<String> {
    let subnet = subnet.network();
    (subnet != default && subnet.range().overlaps(default.range())).then(|| {
        format!(
            "the subnet {subnet} is not isolated, because it overlaps the default subnet {default}"
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Asserts that `rule` accepts the values in `good`, and refuses each list of values in `bad`
    /// with an error that contains the given text. Values are separated by spaces.
    fn check(rule: impl Fn(&str) -> Checked, good: &str, bad: &[(&str, &str)]) {
        for text in good.split(' ') {
            assert_eq!(rule(text), Ok(()), "{text}");
        }

        for (texts, reason) in bad {
            for text in texts.split(' ') {
                let error = rule(text).unwrap_err().to_string();
                assert!(error.contains(reason), "{error}");
            }
        }
    }

    #[test]
    fn addresses_of_interfaces() {
        check(
            |text| interface_address(network(text).unwrap()),
            "10.32.0.1/12 10.32.1.0/12 10.32.0.255/12 10.0.0.0/31 10.0.0.1/31 10.0.0.0/32 169.254.1.1/16 240.0.0.1/4 \
             10.32.0.0/12 10.0.0.4/30 8.8.8.8/8 fd00::1/64 fd00::/127 fd00::ffff/112",
            &[
                (
                    "0.0.0.0/0 10.0.0.1/0 10.0.0.1/1 0.0.0.0/32 ::/0 fd00::1/0 ::1/64",
                    "unspecified",
                ),
                ("127.0.0.2/8 127.1.1.1/32 126.0.0.1/7 ::1/128", "loopback"),
                (
                    "224.0.0.1/24 239.1.1.1/32 192.168.0.1/2 ff02::1/64",
                    "multicast",
                ),
                ("::ffff:10.0.0.1/120", "mapped"),
                ("fd00::/64", "subnet itself"),
                ("10.47.255.255/12 10.0.0.3/30", "broadcast"),
                ("255.255.255.255/32", "nothing can be reached"),
            ],
        );
    }

    #[test]
    fn subnets_to_allocate_from() {
        check(
            |text| pool(text.parse().unwrap()),
            "10.32.0.0/12 10.0.0.0/30 100.64.0.0/10 240.0.0.0/8",
            &[
                ("0.0.0.0/0 0.0.0.0/8", "unspecified"),
                ("127.0.0.0/8 127.5.0.0/16 64.0.0.0/2", "loopback"),
                ("224.0.0.0/4 128.0.0.0/1", "multicast"),
                ("10.0.0.0/31 10.0.0.1/32", "at most 30"),
            ],
        );
    }

    #[test]
    fn addresses_of_names_servers_and_listeners() {
        let nowhere = (
            "0.0.0.0 :: ::ffff:0.0.0.0 255.255.255.255",
            "nothing can be reached",
        );
        let groups = ("224.0.0.1 ff02::1 ::ffff:224.0.0.1", "multicast");

        check(
            |text| destination(text.parse().unwrap()),
            "127.0.0.1 239.1.1.1",
            &[nowhere],
        );
        check(
            |text| server(text.parse().unwrap()),
            "127.0.0.1 ::1 10.0.0.0",
            &[nowhere, groups],
        );
        check(
            listener,
            ":53 0.0.0.0:80 [::]:80 localhost:80 /run/weave.sock",
            &[
                (":0 localhost:0 [::1]:00", "port"),
                ("224.0.0.1:80 [ff02::1]:80", "multicast"),
            ],
        );
        check(
            |text| mtu(text.parse().unwrap()),
            "0 68 65535",
            &[("1 67 65536", "68 to 65535")],
        );
    }

    #[test]
    fn only_subnets_beside_the_default_one_are_isolated() {
        let default = "10.32.0.0/16".parse().unwrap();
        for (subnet, warns) in [
            ("10.32.0.7/16", false),
            ("10.33.0.0/24", false),
            ("10.32.1.5/24", true),
            ("10.40.0.1/12", true),
        ] {
            assert_eq!(
                not_isolated(subnet.parse().unwrap(), default).is_some(),
                warns,
                "{subnet}"
            );
        }
    }
}
