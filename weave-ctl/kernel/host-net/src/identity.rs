//! Source addresses that a container may use, stored as the alias of the host end of its interface.
//! The alias outlives all weave processes, `ip link` shows it, and the kernel notifies the daemon
//! of each change.
//!
//! ```text
//! weave 0a:1b:2c:3d:4e:5f 10.32.0.1 fd12:3456:789a::1
//! weave 0a:1b:2c:3d:4e:5f 10.32.0.1 fd12:3456:789a::1 10.32.0.2 ::2      also fd12:3456:789a::2
//! weave 0a:1b:2c:3d:4e:5f +10.47.255.10/32 10.32.0.1                     with `--allow-source`
//! weave 0a:1b:2c:3d:4e:5f =62:73:84:95:a6:b7 10.32.0.1                   with a substitute MAC
//! ```
//!
//! To save space, the upper 64 bits of an IPv6 address are omitted if they equal those of the
//! previous IPv6 address.
//!
//! Addresses that don't fit into the alias are stored in alternative names of the interface, such
//! as `weave1f-10.32.0.30,10.32.0.31`, where `1f` is the hexadecimal interface index.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use weave_common::MAX_SOURCE_IPS;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, mac_text, parse_mac};
use weave_types::sources::Sources;

/// Prefix of aliases written by weave. Other aliases are ignored.
const PREFIX: &str = "weave ";
/// Prefix of the word in an alias that contains the substitute MAC address.
const SUBSTITUTE: &str = "=";
/// Prefix of the word in an alias that lists the sources permitted by `--allow-source`.
const SOURCES: &str = "+";
/// Maximum length of an alias in bytes (`IFALIASZ`, with the terminating zero).
const MAX_LEN: usize = 255;
/// Maximum length of an alternative name in bytes (`ALTIFNAMSIZ`, with the terminating zero).
const MAX_NAME_LEN: usize = 127;
/// Maximum number of alternative names used for addresses. If the netlink description of a single
/// interface exceeds about 3,700 bytes, many programs can no longer list any interfaces. The limit
/// also leaves room for the few extra names that exist during an update.
const MAX_NAMES: usize = 10;
/// Bits of an IPv6 address that identify its interface.
const INTERFACE_ID_MASK: u128 = u64::MAX as u128;

/// Source addresses that a container may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortIdentity {
    /// Ethernet address of the container's interface.
    pub mac: Mac,
    /// Ethernet address that replaces `mac` on the bridge, if the port translates addresses.
    pub substitute: Option<Mac>,
    /// IPv4 and IPv6 addresses assigned to the container. The link-local IPv6 address derived from
    /// the Ethernet address is always allowed, and is not listed.
    pub addrs: Vec<IpAddr>,
    /// Additional source addresses that the container may use, from `--allow-source`.
    pub sources: Sources,
}

impl PortIdentity {
    /// Creates the identity of an interface with the given addresses.
    #[must_use]
    pub fn new(mac: Mac, addrs: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut seen = BTreeSet::new();
        let mut distinct = Vec::new();
        for addr in addrs {
            if seen.insert(addr) {
                distinct.push(addr);
            }
        }

        Self {
            mac,
            substitute: None,
            addrs: distinct,
            sources: Sources::None,
        }
    }

    /// Returns the identity with these additional sources.
    #[must_use]
    pub fn allowing(self, sources: Sources) -> Self {
        Self { sources, ..self }
    }

    /// Returns the identity with this substitute for its Ethernet address.
    #[must_use]
    pub fn seen_as(self, substitute: Option<Mac>) -> Self {
        Self { substitute, ..self }
    }

    /// Returns whether the container has been given this address.
    #[must_use]
    pub fn has(&self, addr: IpAddr) -> bool {
        self.addrs.contains(&addr)
    }

    /// Returns a copy with additional addresses.
    #[must_use]
    pub fn with(&self, more: impl IntoIterator<Item = IpAddr>) -> Self {
        Self::new(self.mac, self.addrs.iter().copied().chain(more))
            .seen_as(self.substitute)
            .allowing(self.sources.clone())
    }

    /// Reads the identity that is stored at a port; `None` if weave has not written its alias.
    pub(crate) fn stored_at(port: &Link) -> Option<Self> {
        let prefix = name_prefix(port.index);
        let mut text = port.alias.clone()?;
        for name in &port.alternative_names {
            if let Some(listed) = name.strip_prefix(&prefix) {
                text += &format!(" {}", listed.replace(',', " "));
            }
        }

        Self::from_alias(&text)
    }

    /// Updates the snapshot of a port to contain this identity, without asking the kernel.
    pub fn apply_to(&self, port: &mut Link) {
        let prefix = name_prefix(port.index);
        port.alternative_names
            .retain(|name| !name.starts_with(&prefix));
        port.alias = Some(self.to_alias());
    }

    /// Formats the identity as one alias of unlimited length.
    fn to_alias(&self) -> String {
        self.alias_with(&self.addrs)
    }

    fn alias_with(&self, addrs: &[IpAddr]) -> String {
        let mut all = vec![format!("{PREFIX}{}", mac_text(self.mac))];
        all.extend(
            self.substitute
                .map(|mac| format!("{SUBSTITUTE}{}", mac_text(mac))),
        );
        all.extend((self.sources != Sources::None).then(|| format!("{SOURCES}{}", self.sources)));
        all.extend(words(addrs));
        all.join(" ")
    }

    /// Parses an alias; `None` if weave has not written it.
    fn from_alias(alias: &str) -> Option<Self> {
        let mut words = alias.strip_prefix(PREFIX)?.split(' ').peekable();
        let mac = parse_mac(words.next()?)?;
        let substitute = match words.next_if(|word| word.starts_with(SUBSTITUTE)) {
            Some(word) => Some(parse_mac(word.strip_prefix(SUBSTITUTE)?)?),
            None => None,
        };
        let sources = match words.next_if(|word| word.starts_with(SOURCES)) {
            Some(word) => word.strip_prefix(SOURCES)?.parse().ok()?,
            None => Sources::None,
        };

        Some(
            Self::new(mac, parse_all(words)?)
                .seen_as(substitute)
                .allowing(sources),
        )
    }

    /// Stores the identity on the interface with this index. Addresses that belong to both the old
    /// and the new identity remain permitted throughout the update.
    ///
    /// # Errors
    /// Fails without changing anything if an address is reserved or there are too many to store.
    /// Also fails if the kernel rejects a request.
    pub async fn write(&self, nl: &Netlink, index: u32) -> Result<(), NetError> {
        const ACTION: &str = "store the addresses of the container";
        let link = nl.link_by_index(index).await?;
        let old = link.as_ref().map(address_names).unwrap_or_default();
        let (alias, names) = self.lay_out(index, &old)?;

        // Add the new names, then replace the alias, and only then remove the old names. That way
        // an address that moves between them is listed somewhere at all times.
        nl.add_names(ACTION, index, names_only_in(&names, &old))
            .await?;
        nl.set_alias(ACTION, index, alias).await?;
        nl.remove_names(ACTION, index, names_only_in(&old, &names))
            .await
    }

    /// Distributes the addresses over the alias and alternative names, and returns both. Names in
    /// `old` that are full are reused if all their addresses still need a place.
    fn lay_out(&self, index: u32, old: &[String]) -> Result<(String, Vec<String>), NetError> {
        let addrs = &self.addrs;
        // Reject IPv6 addresses whose upper 64 bits are zero. They look like the short form, and
        // would be read back with the prefix of the previous address.
        let reserved = addrs
            .iter()
            .find(|addr| matches!(addr, IpAddr::V6(ip) if ip.to_bits() <= INTERFACE_ID_MASK));
        if let Some(addr) = reserved {
            return Err(NetError::ReservedAddress(*addr));
        }

        let ipv6 = addrs.iter().filter(|addr| addr.is_ipv6()).count();
        if (ipv6 + 1).max(addrs.len() - ipv6) > MAX_SOURCE_IPS {
            return Err(NetError::TooManyAddresses(addrs.len()));
        }

        let (first, rest) = take_fitting(addrs, MAX_LEN, |some| self.alias_with(some));
        let prefix = name_prefix(index);
        let mut rest = rest.to_vec();
        let mut names = Vec::new();

        // A name is full if the longest IPv4 address would no longer fit.
        let full_length = MAX_NAME_LEN - "255.255.255.255,".len();
        for name in old.iter().filter(|name| name.len() > full_length) {
            let listed = parse_all(name.strip_prefix(&prefix).unwrap_or_default().split(','));
            if let Some(listed) =
                listed.filter(|listed| listed.iter().all(|addr| rest.contains(addr)))
            {
                rest.retain(|addr| !listed.contains(addr));
                names.push(name.clone());
            }
        }

        let mut rest = rest.as_slice();
        while !rest.is_empty() {
            let (name, remaining) = take_fitting(rest, MAX_NAME_LEN, |some| {
                prefix.clone() + &words(some).join(",")
            });
            names.push(name);
            rest = remaining;
        }

        if names.len() <= MAX_NAMES {
            Ok((first, names))
        } else {
            Err(NetError::TooManyAddresses(addrs.len()))
        }
    }
}

/// Returns the entries of `names` that are not in `others`.
fn names_only_in(names: &[String], others: &[String]) -> Vec<String> {
    names
        .iter()
        .filter(|name| !others.contains(name))
        .cloned()
        .collect()
}

/// Returns the prefix of the alternative names that list a port's addresses. It includes the
/// interface index, because names must be unique on a host.
fn name_prefix(index: u32) -> String {
    format!("weave{index:x}-")
}

/// Returns the alternative names of a port that list addresses.
fn address_names(port: &Link) -> Vec<String> {
    let prefix = name_prefix(port.index);
    port.alternative_names
        .iter()
        .filter(|name| name.starts_with(&prefix))
        .cloned()
        .collect()
}

/// Formats as many leading addresses as fit into `room` bytes, but at least one. Returns the text
/// and the remaining addresses.
fn take_fitting(
    addrs: &[IpAddr],
    room: usize,
    text: impl Fn(&[IpAddr]) -> String,
) -> (String, &[IpAddr]) {
    let too_long = (2..=addrs.len()).find(|count| text(addrs.split_at(*count).0).len() > room);
    let (some, rest) = addrs.split_at(too_long.map_or(addrs.len(), |count| count - 1));
    (text(some), rest)
}

/// Formats each address as a word, using the short form of IPv6 addresses where possible.
fn words(addrs: &[IpAddr]) -> Vec<String> {
    let mut network = 0;
    let mut words = Vec::new();

    for addr in addrs {
        let IpAddr::V6(ip) = addr else {
            words.push(addr.to_string());
            continue;
        };

        let before = std::mem::replace(&mut network, ip.to_bits() & !INTERFACE_ID_MASK);
        let omitted = if before == network { network } else { 0 };
        words.push(Ipv6Addr::from_bits(ip.to_bits() & !omitted).to_string());
    }

    words
}

fn parse_all<'a>(words: impl IntoIterator<Item = &'a str>) -> Option<Vec<IpAddr>> {
    let mut network = 0;
    words
        .into_iter()
        .map(|word| parse(word, &mut network))
        .collect()
}

/// Parses one address of an alias. `network` tracks the upper 64 bits of the previous IPv6
/// address, which complete an address in short form. It starts at 0.
fn parse(word: &str, network: &mut u128) -> Option<IpAddr> {
    let mut addr: IpAddr = word.parse().ok()?;
    if let IpAddr::V6(ip) = &mut addr {
        let bits = ip.to_bits();
        if bits & !INTERFACE_ID_MASK != 0 {
            *network = bits & !INTERFACE_ID_MASK;
        }
        *ip = Ipv6Addr::from_bits(*network | (bits & INTERFACE_ID_MASK));
    }
    Some(addr)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MAC: Mac = [0x0a, 0x1b, 0x2c, 0x3d, 0x4e, 0x5f];

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace()
            .map(|word| word.parse().unwrap())
            .collect()
    }

    #[test]
    fn aliases_round_trip() {
        for (addrs, text) in [
            ("", ""),
            ("10.32.0.1 10.2.1.7", " 10.32.0.1 10.2.1.7"),
            (
                "10.32.0.1 fd12:3456:789a::1",
                " 10.32.0.1 fd12:3456:789a::1",
            ),
            (
                "fd12:3456:789a::1 10.32.0.2 fd12:3456:789a::2 fd12:3456:789a:1::2 fd12:3456:789a:1:5::",
                " fd12:3456:789a::1 10.32.0.2 ::2 fd12:3456:789a:1::2 ::5:0:0:0",
            ),
        ] {
            let alias = format!("weave 0a:1b:2c:3d:4e:5f{text}");
            let identity = PortIdentity::new(MAC, ips(addrs));
            assert_eq!(identity.to_alias(), alias);
            assert_eq!(identity.addrs, ips(addrs));

            let allowing = identity
                .clone()
                .seen_as(Some([2; 6]))
                .allowing("10.1.0.0/16,fd00::7".parse().unwrap());
            assert_eq!(
                PortIdentity::from_alias(&allowing.to_alias()),
                Some(allowing)
            );
            assert_eq!(PortIdentity::from_alias(&alias), Some(identity));
        }
    }

    /// Addresses are added one by one, and then removed from the front and from the middle.
    #[test]
    fn many_addresses_are_all_stored_or_refused() {
        let pair = |i| format!("10.32.0.{i} fd12:3456:789a::{i:x} ");
        let mut addrs = ips(&(1..=60).map(pair).collect::<String>());
        let mut old = Vec::new();
        let mut store = |addrs: &[IpAddr]| {
            let (alias, names) = PortIdentity::new(MAC, addrs.iter().copied())
                .lay_out(7, &old)
                .unwrap();
            assert!(alias.len() <= MAX_LEN && names.iter().all(|name| name.len() <= MAX_NAME_LEN));

            let link = Link {
                index: 7,
                alias: Some(alias),
                alternative_names: names,
                ..Link::default()
            };
            let read = PortIdentity::stored_at(&link).unwrap().addrs;
            assert_eq!(BTreeSet::from_iter(&read), BTreeSet::from_iter(addrs));
            old = address_names(&link);
        };

        for count in 0..=addrs.len() {
            store(&addrs[..count]);
        }
        while !addrs.is_empty() {
            addrs.remove(addrs.len() % 2 * addrs.len() / 2);
            store(&addrs);
        }

        let numbered = |count, form: fn(usize) -> String| (1..=count).map(form).collect::<String>();
        for (text, fits) in [
            (numbered(100, |i| format!("192.168.{i}.1 ")), true),
            (
                numbered(MAX_SOURCE_IPS + 1, |i| format!("1.0.0.{i} ")),
                false,
            ),
            (
                numbered(100, |i| format!("fd00:1111:2222:{i}:4444:5555:6666:7777 ")),
                false,
            ),
            ("fd12::1 ::2".to_owned(), false),
        ] {
            assert_eq!(
                PortIdentity::new(MAC, ips(&text)).lay_out(7, &[]).is_ok(),
                fits,
                "{text}"
            );
        }
    }

    #[test]
    fn other_aliases_are_ignored() {
        for alias in [
            "",
            "weave",
            "weave ",
            "weave x",
            "uplink",
            "weave 0a:1b:2c:3d:4e:5f 10.0.0",
            "weave 0a:1b:2c:3d:4e:5f * 10.0.0.1",
            "weave 0a:1b:2c:3d:4e:5f 10.0.0.1 *",
            "weave 0a:1b:2c:3d:4e:5f fd00::1/64",
        ] {
            assert_eq!(PortIdentity::from_alias(alias), None, "{alias}");
        }
    }
}
