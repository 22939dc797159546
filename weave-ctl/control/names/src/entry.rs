//! DNS entry: one name with one address, and the version that decides between two states of it
//! (control.md 2.1).
//!
//! `DnsEntryId` identifies an entry and `DnsEntryState` stores its version. Weave Net's format has
//! no fields for an entry's `NameScope` and `EntryTags`, so both are appended to the container ID
//! as text.

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use weave_mesh::reconcile::{Version, mix, strong_hash};
use weave_mesh::serial;
use weave_types::address::Address;
use weave_types::name::PeerName;
use weave_types::network::Network;

use super::zone;

/// Maximum length of a container ID with its scope and tags, in bytes.
pub(crate) const MAX_ID: usize = 720;
/// Last version number, after which versions restart at 0 ([`serial`]). Entries with a greater one
/// are rejected.
pub(crate) const MAX_VERSION: u64 = (1 << 48) - 1;

/// Suffix that marks a gossiped hostname as having an address encoded in it.
const IPV6_SUFFIX: &str = ".ip6.";

/// Text between the container ID and the project in messages (control.md 2.9).
const SCOPE_MARK: &str = "#ns=";

/// Group of containers that share their short names.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameScope {
    /// Containers without a project, and addresses without a container.
    #[default]
    Plain,
    /// Compose project, or other namespace of network policy, in lower case.
    Project(Arc<str>),
    /// Entries of Weave Net's hosts, which carry no project.
    WeaveNet,
}

impl NameScope {
    /// Returns the scope of a namespace of network policy.
    #[must_use]
    pub fn of(namespace: &str) -> Self {
        match namespace {
            "" | "default" => Self::Plain,
            project => Self::Project(project.to_ascii_lowercase().into()),
        }
    }

    /// Returns the name of the project, if the scope is one.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        match self {
            Self::Project(project) => Some(project),
            Self::Plain | Self::WeaveNet => None,
        }
    }

    /// Returns the container ID with the scope appended, as it is sent in gossip. Keeping both in
    /// one field ensures that no host ever assigns a name to the wrong scope.
    #[must_use]
    pub fn mark(&self, container: &str) -> String {
        match self {
            Self::WeaveNet => container.to_owned(),
            scope => format!(
                "{container}{SCOPE_MARK}{}",
                scope.project().unwrap_or_default()
            ),
        }
    }

    /// Splits the result of [`Self::mark`].
    #[must_use]
    pub fn split(marked: &str) -> (&str, Self) {
        let parts = marked.rsplit_once(SCOPE_MARK);
        parts.map_or((marked, Self::WeaveNet), |(container, rest)| {
            let project = rest.split('#').next().unwrap_or_default();
            (container, Self::of(project))
        })
    }
}

/// Whether DNS should direct clients to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// The container is starting, unhealthy, paused or stopping.
    Unready,
}

/// Extra properties of an entry. In gossip they are appended to the container ID, after the scope
/// ([`NameScope::mark`]), so that a name never arrives without them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EntryTags {
    /// Network of the address; `None` for the default network.
    pub network: Option<Arc<Network>>,
    /// Whether this is the container's own name on a named network, which reverse lookups return.
    pub is_primary: bool,
    /// Whether this is the name of the container's Compose service on a named network, and not just
    /// an alias.
    pub is_service: bool,
    /// Whether the container is starting, unhealthy, paused or stopping ([`Readiness::Unready`]).
    pub is_unready: bool,
}

impl EntryTags {
    fn words(marked: &str) -> impl Iterator<Item = &str> {
        let (_, rest) = marked.rsplit_once(SCOPE_MARK).unwrap_or_default();
        rest.split('#').skip(1)
    }

    fn has_word(marked: &str, tag: &str) -> bool {
        Self::words(marked).any(|word| word == tag)
    }

    fn network_text(marked: &str) -> Option<&str> {
        Self::words(marked).find_map(|word| word.strip_prefix("net="))
    }

    fn gateway(marked: &str) -> Option<Address> {
        let text = Self::words(marked).find_map(|word| word.strip_prefix("gw="))?;

        text.parse::<Ipv4Addr>().ok().map(Into::into)
    }

    /// Reads the tags in the container ID of a message. Returns `None` if the network is invalid.
    #[must_use]
    pub fn of(marked: &str) -> Option<Self> {
        let mut network = None;
        if let Some(text) = Self::network_text(marked) {
            let (name, subnet) = text.split_once(',')?;
            network = Some(Arc::new(Network {
                name: name.parse().ok()?,
                subnet: subnet.parse().ok()?,
                internal: Self::has_word(marked, "internal"),
                gateway: Self::gateway(marked),
            }));
        }

        Some(Self {
            network,
            is_primary: Self::has_word(marked, "primary"),
            is_service: Self::has_word(marked, "service"),
            is_unready: Self::has_word(marked, "unready"),
        })
    }

    /// Returns the container ID with the scope and these tags appended, as it is sent in gossip.
    #[must_use]
    pub fn mark(&self, container: &str, scope: &NameScope) -> String {
        format!("{}{self}", scope.mark(container))
    }
}

impl fmt::Display for EntryTags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(network) = &self.network {
            write!(f, "#net={},{}", network.name, network.subnet)?;
            if let Some(gateway) = network.gateway {
                write!(f, "#gw={}", Ipv4Addr::from(gateway))?;
            }
            if network.internal {
                f.write_str("#internal")?;
            }
        }

        if self.is_primary {
            f.write_str("#primary")?;
        }
        if self.is_service {
            f.write_str("#service")?;
        }
        if self.is_unready {
            f.write_str("#unready")?;
        }
        Ok(())
    }
}

/// Identity of an entry. Sorts in storage order: lower-cased hostname, origin, container ID,
/// address (then letter case).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DnsEntryId {
    /// Hostname in lower case.
    lower: Arc<str>,
    origin: PeerName,
    /// Container ID with the scope and tags appended; see [`NameScope::mark`].
    container: String,
    addr: IpAddr,
    hostname: Arc<str>,
}

impl DnsEntryId {
    /// Creates an identity. `hostname` is fully qualified, with the final dot. Returns `None` if
    /// the hostname is not a valid DNS name, or if a text contains control characters, which could
    /// disturb a terminal or a log.
    #[must_use]
    pub fn new(container: &str, origin: PeerName, addr: IpAddr, hostname: &str) -> Option<Self> {
        let is_plain = hostname.bytes().all(|b| b.is_ascii_graphic());
        let valid = hostname.len() > 1 && hostname.ends_with('.') && is_plain;
        let fits = container.len() <= MAX_ID && !container.chars().any(char::is_control);
        if !valid || !fits || EntryTags::of(container).is_none() || zone::wire(hostname).is_none() {
            return None;
        }

        let lower = hostname.to_ascii_lowercase();
        let hostname: Arc<str> = hostname.into();
        let id = Self {
            lower: if *lower == *hostname {
                Arc::clone(&hostname)
            } else {
                lower.into()
            },
            origin,
            container: container.to_owned(),
            addr,
            hostname,
        };

        // Check the length again for the gossiped form of the hostname, which may have the address
        // appended.
        zone::wire(&id.wire_form().1).is_some().then_some(id)
    }

    /// Creates an identity from the address and the hostname of a message, see
    /// [`DnsEntryId::wire_form`].
    pub(super) fn from_wire(
        container: &str,
        origin: PeerName,
        addr: Address,
        hostname: &str,
    ) -> Option<Self> {
        let is_hidden = EntryTags::network_text(container).is_some();
        if addr == 0
            && let Some(id) = Self::from_ipv6_form(container, origin, hostname, is_hidden)
        {
            return Some(id);
        }
        if is_hidden {
            return None;
        }

        Self::new(container, origin, Ipv4Addr::from(addr).into(), hostname)
    }

    /// Creates an identity from a hostname that ends with the address. Entries on named networks
    /// (`is_hidden`) also carry IPv4 addresses this way.
    fn from_ipv6_form(
        container: &str,
        origin: PeerName,
        hostname: &str,
        is_hidden: bool,
    ) -> Option<Self> {
        let (name, digits) = hostname.strip_suffix(IPV6_SUFFIX)?.rsplit_once('.')?;
        let addr = Ipv6Addr::from(u128::from_str_radix(digits, 16).ok()?);
        let addr = if is_hidden {
            addr.to_canonical()
        } else {
            addr.into()
        };
        let id = Self::new(container, origin, addr, &format!("{name}."))?;

        // Only the spelling that `wire_form` writes is accepted, so that an entry has only one form
        // in messages.
        (id.wire_form().1 == hostname).then_some(id)
    }

    /// Returns the address and the hostname in messages (control.md 2.8). Weave Net's format has no
    /// field for an IPv6 address, so the address is appended to the hostname in hexadecimal, and
    /// the address field is 0. Weave Net passes such entries on as ordinary names, which no client
    /// asks for. Entries on named networks have this form too, which keeps Weave Net from answering
    /// them.
    pub(super) fn wire_form(&self) -> (Address, Cow<'_, str>) {
        let addr = match self.addr {
            IpAddr::V4(addr) if EntryTags::network_text(&self.container).is_some() => {
                addr.to_ipv6_mapped()
            }
            IpAddr::V4(addr) => return (addr.into(), Cow::Borrowed(&*self.hostname)),
            IpAddr::V6(addr) => addr,
        };

        let digits = u128::from(addr);
        (
            0,
            Cow::Owned(format!("{}{digits:032x}{IPV6_SUFFIX}", self.hostname)),
        )
    }

    /// Returns the lower bound of a lower-cased hostname's entries in storage order.
    pub(super) fn lower_bound(lower: &str) -> Self {
        Self {
            lower: lower.into(),
            origin: PeerName::MIN,
            container: String::new(),
            addr: Ipv4Addr::UNSPECIFIED.into(),
            hostname: "".into(),
        }
    }

    /// Returns the hostname in lower case, the key for lookups.
    #[must_use]
    pub(crate) fn lower(&self) -> &Arc<str> {
        &self.lower
    }

    /// Returns the peer that registered the entry.
    #[must_use]
    pub fn origin(&self) -> PeerName {
        self.origin
    }

    /// Returns the container ID: `weave:expose` for the host's own address, `weave:extern` for a
    /// name without a container.
    #[must_use]
    pub fn container(&self) -> &str {
        self.container
            .rsplit_once(SCOPE_MARK)
            .map_or(&self.container, |(id, _)| id)
    }

    /// Returns the container ID with the scope and tags appended, as it is sent in gossip.
    #[must_use]
    pub fn marked_container(&self) -> &str {
        &self.container
    }

    /// Returns the scope in which the name is registered.
    #[must_use]
    pub fn scope(&self) -> NameScope {
        NameScope::split(&self.container).1
    }

    /// Returns the network and the other tags.
    #[must_use]
    pub fn tags(&self) -> EntryTags {
        EntryTags::of(&self.container).unwrap_or_default()
    }

    /// Returns the address to which the name resolves.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.addr
    }

    /// Returns the hostname in its original letter case.
    #[must_use]
    pub fn hostname(&self) -> &str {
        &self.hostname
    }

    /// Returns a hash that is the same on every host, as key for reconciliation. Collisions are
    /// practically impossible.
    pub(super) fn key(&self) -> u64 {
        let (addr, hostname) = self.wire_form();
        let (origin, addr) = (self.origin.to_bytes(), addr.to_be_bytes());
        strong_hash(
            &[
                &origin[..],
                &addr,
                self.container.as_bytes(),
                b"\0",
                hostname.as_bytes(),
            ]
            .concat(),
        )
    }
}

/// Version of an entry. The later one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DnsEntryState {
    /// Starts at 0 and increases with each deletion and each new registration.
    pub version: u64,
    /// 0 for a live entry, otherwise the Unix time of deletion by the clock of the peer that
    /// deleted it. That clock may be wrong, so this time only distinguishes versions; the lifetime
    /// of a tombstone is measured locally.
    pub tombstone: i64,
}

impl DnsEntryState {
    /// Creates a state from the numbers in a message. Returns `None` if they are out of range.
    pub(super) fn new(version: u64, tombstone: i64) -> Option<Self> {
        let valid = version <= MAX_VERSION && tombstone >= 0;
        valid.then_some(Self { version, tombstone })
    }

    /// Returns true if this state replaces `other`.
    #[must_use]
    pub(crate) fn is_later_than(self, other: Self) -> bool {
        let versions = serial::order(self.version, other.version, MAX_VERSION);
        versions.then(self.tombstone.cmp(&other.tombstone)).is_gt()
    }

    /// Returns the number of the next version.
    #[must_use]
    pub(crate) fn next_version(self) -> u64 {
        (self.version + 1) & MAX_VERSION
    }

    /// Returns true if the entry is not deleted.
    #[must_use]
    pub fn is_live(self) -> bool {
        self.tombstone == 0
    }

    /// Returns the version in the form that peers compare during reconciliation. The tag is 0 for a
    /// live entry, otherwise a non-zero hash of the deletion time.
    pub(super) fn record_version(self) -> Version {
        Version {
            // Number 0 means that the entry does not exist.
            number: self.version + 1,
            tag: match self.tombstone {
                0 => 0,
                time => mix(time.cast_unsigned()) as u32 | 1,
            },
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn id(container: &str, origin: u64, addr: Address, hostname: &str) -> Option<DnsEntryId> {
        let origin = PeerName::from_u64(origin).unwrap();
        DnsEntryId::from_wire(container, origin, addr, hostname)
    }

    #[test]
    fn ipv6_addresses_follow_the_hostname_in_messages() {
        let origin = PeerName::from_u64(1).unwrap();
        let addr: IpAddr = "fd00:1::5".parse().unwrap();
        let entry = DnsEntryId::new("c", origin, addr, "Db.weave.local.").unwrap();
        let name = "Db.weave.local.fd000001000000000000000000000005.ip6.";

        assert_eq!(entry.wire_form(), (0, name.into()));
        assert_eq!(id("c", 1, 0, name), Some(entry.clone()));
        assert_eq!(entry.key(), id("c", 1, 0, name).unwrap().key());

        // Hostnames that only resemble the encoded form are treated as ordinary names.
        for other in [
            "db.weave.local.FD000001000000000000000000000005.ip6.",
            "db.weave.local.+d000001000000000000000000000005.ip6.",
            "db.weave.local.5.ip6.",
            "ip6.",
        ] {
            assert_eq!(id("c", 1, 0, other).unwrap().hostname(), other);
        }
        assert_eq!(id("c", 1, 1, name).unwrap().hostname(), name);

        // This name fits with an IPv4 address, but is too long once an IPv6 address is appended.
        let long = format!("{0}.{0}.{0}.{1}.", "a".repeat(63), "a".repeat(40));
        assert!(DnsEntryId::new("c", origin, [10, 0, 0, 1].into(), &long).is_some());
        assert_eq!(DnsEntryId::new("c", origin, addr, &long), None);
    }

    #[test]
    fn names_on_named_networks_are_hidden_from_weave_net() {
        let marked = "c#ns=shop#net=Back.1,10.40.0.0/22#internal#primary#unready";
        let name = "db.weave.local.00000000000000000000ffff0a280001.ip6.";
        let entry = id(marked, 1, 0, name).unwrap();

        assert_eq!(entry.ip(), IpAddr::from([10, 40, 0, 1]));
        assert_eq!(entry.wire_form(), (0, name.into()));
        assert_eq!(entry.tags().mark(entry.container(), &entry.scope()), marked);
        assert_eq!(id(marked, 1, 1, "db.weave.local."), None);
        assert_eq!(id("c#ns=#net=damaged", 1, 0, name), None);
    }

    #[test]
    fn storage_order() {
        let mut ids = [
            id("a", 1, 1, "two.weave.local."),
            id("a", 1, 1, "ONE.weave.local."),
            id("a", 1, 1, "one.weave.local."),
            id("a", 1, 2, "One.weave.local."),
            id("b", 1, 1, "one.weave.local."),
            id("a", 2, 1, "one.weave.local."),
        ]
        .map(Option::unwrap);

        ids.sort();
        let text: Vec<String> = ids
            .iter()
            .map(|id| {
                format!(
                    "{} {} {}",
                    &id.hostname[..3],
                    id.origin.as_u64(),
                    id.container
                )
            })
            .collect();

        assert_eq!(
            text,
            [
                "ONE 1 a", "one 1 a", "One 1 a", "one 1 b", "one 2 a", "two 1 a"
            ]
        );

        let first = DnsEntryId::lower_bound("one.weave.local.");
        assert!(
            ids.iter()
                .all(|id| (first < *id) == (*id.lower >= *first.lower))
        );
    }

    #[test]
    fn invalid_names_are_rejected() {
        for bad in [
            "",
            ".",
            "one",
            "one..weave.",
            "o ne.",
            "on\u{e9}.",
            "one\n.",
            &format!("{}.", "a".repeat(64)),
            &"abcdefg.".repeat(40),
        ] {
            assert_eq!(id("c", 1, 1, bad), None, "{bad:?}");
        }

        assert_eq!(id(&"c".repeat(MAX_ID + 1), 1, 1, "one."), None);
        assert_eq!(id("c\x1b[2J", 1, 1, "one."), None);
        assert!(id("weave:extern", 1, 1, "_srv-1.one.").is_some());
    }

    #[test]
    fn later_states_win_and_have_newer_versions() {
        let states = [(0, 0), (1, 100), (1, 101), (2, 0), (3, 1)];
        let states = states.map(|(version, tombstone)| DnsEntryState { version, tombstone });
        let is_newer = |a: DnsEntryState, b: DnsEntryState| {
            a.record_version()
                .is_newer_than(Some(b.record_version()), MAX_VERSION)
        };

        for pair in states.windows(2) {
            assert!(pair[1].is_later_than(pair[0]) && !pair[0].is_later_than(pair[1]));
            assert!(is_newer(pair[1], pair[0]));
        }
        assert!(!is_newer(states[0], states[0]) && !is_newer(states[0], states[1]));

        // Any state is newer than the default version, which means that the receiver has no entry.
        assert!(
            states[0]
                .record_version()
                .is_newer_than(Some(Version::default()), MAX_VERSION)
        );
    }
}
