//! Local DNS zone: the live names and addresses from which the server answers.
//!
//! `Zone` stores the answers for each name and the containers of this host. `SharedZone` is the
//! lock through which the table of names writes it and the DNS server reads it.
//!
//! Names are stored in wire format (length and bytes of each label), so that a lookup needs no
//! conversion to text.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use weave_membership::members::Members;
use weave_types::address::IpNetwork;
use weave_types::hostname::strip_domain;
use weave_types::name::PeerName;
use weave_types::network::Networks;

use crate::clock::ZoneClock;
use crate::containers::Containers;
use crate::entry::{EntryTags, NameScope};
use crate::former::FormerNames;
use crate::gaps::ZoneGaps;
use crate::resolve::{LookupOutcome, OutsideRival, WantedName};

/// Maximum length of a name in wire format, with its final zero (RFC 1035, 2.3.4).
pub const MAX_NAME: usize = 255;
/// Maximum length of a label (RFC 1035, 2.3.4).
pub const MAX_LABEL: usize = 63;

/// One container's addresses for a name. This is a single address, or an IPv4 address together with
/// the IPv6 address derived from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneAnswer {
    pub addr: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    /// Peer that registered the name.
    pub origin: PeerName,
    /// True if the name was registered on this host.
    pub local: bool,
    /// True if a route leads to the origin; always true for this host.
    pub reachable: bool,
    pub scope: NameScope,
    pub tags: EntryTags,
}

impl ZoneAnswer {
    /// Returns the answer for an address on one of Docker's own networks.
    pub(crate) fn of_docker(address: IpAddr) -> Self {
        let mut answer = Self {
            addr: None,
            ipv6: None,
            origin: PeerName::MIN,
            local: true,
            reachable: true,
            scope: NameScope::Plain,
            tags: EntryTags::default(),
        };

        match address {
            IpAddr::V4(address) => answer.addr = Some(address),
            IpAddr::V6(address) => answer.ipv6 = Some(address),
        }
        answer
    }

    /// Returns the address that distinguishes the answer from others.
    fn key(&self) -> (Option<Ipv4Addr>, Option<Ipv6Addr>) {
        (
            self.addr,
            if self.addr.is_none() { self.ipv6 } else { None },
        )
    }

    /// Returns what two answers have in common if they are duplicates.
    fn identity(&self) -> impl Ord + use<> {
        (self.scope.clone(), self.tags.network.clone(), self.key())
    }
}

/// The host has asked for a short name that several projects or networks have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "several projects or networks have this name: write NAME.PROJECT or NAME.NETWORK with the domain of WeaveDNS"
)]
pub struct AmbiguousName;

/// Entry that answers the reverse lookup of an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReverseEntry {
    /// Name in wire format, in its original letter case.
    pub(crate) name: Box<[u8]>,
    pub(crate) scope: NameScope,
    pub(crate) tags: EntryTags,
}

/// Live names and their addresses.
#[derive(Debug, Default)]
pub struct Zone {
    /// Addresses by lower-cased name in wire format.
    names: HashMap<Box<[u8]>, Box<[ZoneAnswer]>>,
    /// Number of answers below each name that has any, by the results of [`parents`].
    parents: HashMap<Box<[u8]>, usize>,
    reverse: HashMap<IpAddr, ReverseEntry>,
    pub(crate) former_names: FormerNames,
    /// Containers of this host.
    pub containers: Containers,
    /// Weave addresses of containers that have an interface to the outside from a runtime other
    /// than Docker.
    pub other_exits: Vec<IpAddr>,
    /// Whether Docker has yet to describe the containers that ran at the start. Their scopes and
    /// private names are unknown.
    pub awaits_docker: bool,
    /// Names that may still be missing after the start.
    pub gaps: ZoneGaps,
    /// Members of the cluster; `None` if it does not use host keys.
    pub members: Option<Arc<Members>>,
    /// Named networks of the cluster.
    pub networks: Arc<Networks>,
}

/// Returns the names above `name`, and the project and network that can qualify it, as in
/// `db.shop.weave.local`. Those two lack the domain and the final zero.
fn parents(name: &[u8], answer: &ZoneAnswer) -> Vec<Box<[u8]>> {
    fn parent(name: &[u8]) -> Option<&[u8]> {
        let (length, rest) = name.split_first()?;
        rest.get(usize::from(*length)..)
            .filter(|rest| rest.len() > 1)
    }
    let above = std::iter::successors(parent(name), |name| parent(name));

    let network = answer
        .tags
        .network
        .as_ref()
        .map(|network| network.name.as_str());
    let qualifiers = answer
        .scope
        .project()
        .into_iter()
        .chain(network)
        .filter_map(wire);
    let qualifiers =
        qualifiers.filter_map(|name| Some(name.split_last()?.1.to_ascii_lowercase().into()));

    above.map(Box::from).chain(qualifiers).collect()
}

impl Zone {
    /// Sets the live answers of a name (fully qualified, with trailing dot); an empty list removes
    /// the name. Of several answers with one address, scope and network only one is kept,
    /// preferably a reachable one, then a local one. Invalid names (empty or too long labels) are
    /// ignored.
    pub fn set(&mut self, name: &str, mut answers: Vec<ZoneAnswer>) {
        let Some(mut name) = wire(name) else {
            return;
        };

        name.make_ascii_lowercase();
        answers.sort_by_key(|a| (a.identity(), !a.reachable, !a.local));
        answers.dedup_by_key(|a| a.identity());

        for old in self.names.get(&name).into_iter().flatten() {
            if answers.iter().all(|new| new.scope != old.scope) {
                self.former_names
                    .insert(self.containers.clock.now(), &old.scope, &name);
            }
        }

        let old = self.names.get(&name).into_iter().flatten();
        for parent in old.flat_map(|answer| parents(&name, answer)) {
            if let Entry::Occupied(mut count) = self.parents.entry(parent) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        for parent in answers.iter().flat_map(|answer| parents(&name, answer)) {
            *self.parents.entry(parent).or_default() += 1;
        }

        if answers.is_empty() {
            self.names.remove(&name);
        } else {
            self.names.insert(name, answers.into());
        }
    }

    /// Returns whether a lower-cased name in the local `domain` has names below it. Both are in wire
    /// format.
    #[must_use]
    pub fn has_names_below(&self, name: &[u8], domain: &[u8]) -> bool {
        name.strip_suffix(domain).is_some_and(|head| {
            head.is_empty() || self.parents.contains_key(name) || self.parents.contains_key(head)
        })
    }

    /// Returns whether an address in a subnet has a name. Looks at all addresses.
    #[must_use]
    pub fn has_address_in(&self, subnet: IpNetwork) -> bool {
        self.reverse.keys().any(|address| subnet.contains(*address))
    }

    /// Returns all names in wire format, with their answers.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&[u8], &[ZoneAnswer])> {
        self.names
            .iter()
            .map(|(name, answers)| (&**name, &**answers))
    }

    /// Sets the name of an address: hostname, scope and tags of its first live entry, in its
    /// original letter case. `None` or an invalid name removes it.
    pub fn set_reverse(&mut self, addr: IpAddr, entry: Option<(&str, NameScope, EntryTags)>) {
        if let Some((hostname, scope, tags)) = entry
            && let Some(name) = wire(hostname)
        {
            self.reverse
                .insert(addr, ReverseEntry { name, scope, tags });
        } else {
            self.reverse.remove(&addr);
        }
    }

    /// Returns the addresses of a lower-cased name in wire format; none if the name does not exist.
    pub fn answers(&self, name: &[u8]) -> &[ZoneAnswer] {
        self.names.get(name).map_or(&[], |answers| answers)
    }

    pub(crate) fn reverse(&self, addr: IpAddr) -> Option<&ReverseEntry> {
        self.reverse.get(&addr)
    }
}

/// Zone shared by the table of names, which writes it, and the DNS server, which reads it. Locks
/// must be held only briefly.
#[derive(Clone, Debug, Default)]
pub struct SharedZone(Arc<RwLock<Zone>>);

impl SharedZone {
    /// Creates an empty zone whose waits and reservations expire by this clock.
    #[must_use]
    pub fn new(clock: ZoneClock) -> Self {
        let mut zone = Zone::default();
        zone.containers.clock = clock;
        Self(Arc::new(RwLock::new(zone)))
    }

    /// Locks the zone for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, Zone> {
        self.0.read()
    }

    /// Returns the answers that this host gets for a name, with or without `domain`; none if the
    /// name does not exist.
    ///
    /// # Errors
    /// If several projects or networks have the name.
    pub fn lookup(&self, name: &str, domain: &str) -> Result<Vec<ZoneAnswer>, AmbiguousName> {
        let mut answers = Vec::new();
        match self.resolve(name, domain, &mut answers) {
            Some(LookupOutcome::Foreign) => Err(AmbiguousName),
            _ => Ok(answers),
        }
    }

    /// Looks up a name for this host. Returns `None` if the name is invalid.
    fn resolve(
        &self,
        name: &str,
        domain: &str,
        answers: &mut Vec<ZoneAnswer>,
    ) -> Option<LookupOutcome> {
        let inside = strip_domain(name, domain);
        let head = wire(&inside.unwrap_or(name).to_ascii_lowercase())?;
        let domain = wire(&domain.to_ascii_lowercase())?;

        let wanted = WantedName {
            head: head.split_last()?.1,
            domain: &domain,
            is_inside: inside.is_some(),
            // Answer as Docker's server would, because the target of a service may be an alias with
            // dots.
            beside_docker: true,
            rival: OutsideRival::None,
        };
        Some(self.read().resolve_now(wanted, answers))
    }

    /// Returns whether [`Self::lookup`] could be incomplete, because names expected after startup
    /// have not arrived yet.
    #[must_use]
    pub fn expects(&self, name: &str, domain: &str) -> bool {
        self.resolve(name, domain, &mut Vec::new()) == Some(LookupOutcome::Undecided)
    }

    /// Locks the zone for writing. Changes under one lock become visible together.
    pub fn write(&self) -> RwLockWriteGuard<'_, Zone> {
        self.0.write()
    }
}

/// Converts a name from text to wire format. `\X` and `\DDD` are escapes for one byte; the trailing
/// dot is optional. Returns `None` if a label is empty or too long, or if the name is too long.
pub fn wire(text: &str) -> Option<Box<[u8]>> {
    let text = if text == "." { "" } else { text };
    let mut out = vec![0];
    let mut length_at = 0;
    let mut bytes = text.bytes();

    while let Some(byte) = bytes.next() {
        match byte {
            b'.' => length_at = end_label(&mut out, length_at)?,
            b'\\' => out.push(parse_escape(&mut bytes)?),
            byte => out.push(byte),
        }
    }

    if length_at + 1 < out.len() {
        end_label(&mut out, length_at)?;
    }
    (out.len() <= MAX_NAME).then(|| out.into())
}

/// Writes the length of the current label at `length_at`, and returns the position of the next
/// label's length.
fn end_label(out: &mut Vec<u8>, length_at: usize) -> Option<usize> {
    let length = u8::try_from(out.len() - length_at - 1)
        .ok()
        .filter(|n| (1..=MAX_LABEL).contains(&usize::from(*n)))?;
    *out.get_mut(length_at)? = length;
    out.push(0);
    Some(out.len() - 1)
}

/// Returns the byte that an escape sequence encodes: three decimal digits, or the byte itself.
fn parse_escape(bytes: &mut std::str::Bytes<'_>) -> Option<u8> {
    let first = bytes.next()?;
    if !first.is_ascii_digit() {
        return Some(first);
    }

    let mut value = u16::from(first - b'0');
    for _ in 0..2 {
        let digit = bytes.next().filter(u8::is_ascii_digit)?;
        value = value * 10 + u16::from(digit - b'0');
    }
    u8::try_from(value).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn answer(last: u8) -> ZoneAnswer {
        ZoneAnswer {
            addr: Some(Ipv4Addr::new(10, 32, 0, last)),
            ipv6: None,
            origin: PeerName::from_u64(1).unwrap(),
            local: true,
            reachable: true,
            scope: NameScope::Plain,
            tags: EntryTags::default(),
        }
    }

    #[test]
    fn names_in_wire_format() {
        let long = "a".repeat(63);
        for (text, expected) in [
            (
                "Seven.weave.local.",
                Some(&b"\x05Seven\x05weave\x05local\0"[..]),
            ),
            ("seven.weave.local", Some(b"\x05seven\x05weave\x05local\0")),
            (r"a\.b.c.", Some(b"\x03a.b\x01c\0")),
            (r"a\032b.", Some(b"\x03a b\0")),
            (r"a\.", Some(b"\x02a.\0")),
            (r"a\\.", Some(b"\x02a\\\0")),
            (".", Some(b"\0")),
            ("", Some(b"\0")),
            ("a..b.", None),
            (".a.", None),
            (r"a\25", None),
            (r"a\256", None),
            (r"a\", None),
            (&"a".repeat(64), None),
            (&format!("{long}.{long}.{long}.{long}."), None),
        ] {
            assert_eq!(wire(text).as_deref(), expected, "{text}");
        }

        let longest = format!("{long}.{long}.{long}.{}.", "a".repeat(61));
        assert_eq!(wire(&longest).map(|w| w.len()), Some(MAX_NAME));
    }

    #[test]
    fn set_and_looked_up() {
        let shared = SharedZone::default();
        let [named, unnamed] = [1, 2].map(|last| answer(last).addr.unwrap().into());
        let key = wire("seven.weave.local.").unwrap();

        shared
            .write()
            .set("Seven.weave.local.", vec![answer(2), answer(1)]);
        shared.write().set_reverse(
            named,
            Some(("Seven.weave.local.", NameScope::Plain, EntryTags::default())),
        );
        shared.write().set("a..b", vec![answer(1)]);

        let zone = shared.read();
        assert_eq!(zone.answers(&key), [answer(1), answer(2)]);
        assert_eq!(
            zone.reverse(named).map(|entry| &entry.name),
            wire("Seven.weave.local.").as_ref()
        );
        assert_eq!((zone.reverse(unnamed), zone.names.len()), (None, 1));
        drop(zone);

        shared.write().set("seven.weave.local.", vec![]);
        shared.write().set_reverse(named, None);
        let zone = shared.read();
        assert!(
            zone.names.is_empty() && zone.answers(&key).is_empty() && zone.reverse(named).is_none()
        );
    }
}
