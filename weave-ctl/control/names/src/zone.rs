//! Local DNS zone: the live names and addresses from which the server answers.
//!
//! Names are stored in wire format (length and bytes of each label), so that a lookup needs no conversion to text.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use weave_types::hostname::strip_domain;
use weave_types::name::PeerName;

use crate::containers::Container;
use crate::containers::Containers;
use crate::entry::Scope;
use crate::gaps::Gaps;

/// Maximum length of a name in wire format, with its final zero (RFC 1035, 2.3.4).
pub const MAX_NAME: usize = 255;
/// Maximum length of a label (RFC 1035, 2.3.4).
pub const MAX_LABEL: usize = 63;

/// Addresses of a name at one container: of one family, or an IPv4 address and the IPv6 address that it implies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub addr: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    /// Peer that registered the name.
    pub origin: PeerName,
    /// True if the name was registered on this host.
    pub local: bool,
    /// True if a route leads to the origin; always true for this host.
    pub reachable: bool,
    pub scope: Scope,
}

impl Answer {
    /// Returns the address that distinguishes the answer from others.
    fn key(&self) -> (Option<Ipv4Addr>, Option<Ipv6Addr>) {
        (self.addr, if self.addr.is_none() { self.ipv6 } else { None })
    }
}

/// Several projects have a name, and the asker is in none of them, or its own has had the name until lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "several projects have this name: write NAME.PROJECT with the domain of WeaveDNS, as 'weave doctor' lists it"
)]
pub struct Ambiguous;

/// Name that is looked up, lower-cased and in wire format.
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    /// Name with the local domain at its end.
    pub name: &'a [u8],
    /// Length of the local domain.
    pub domain: usize,
    /// Whether the asker has written a name with dots outside the local domain, which may be one of the Internet.
    pub is_outside: bool,
}

impl Wanted<'_> {
    /// Returns the position and the text of the label before the domain, unless that is the only one.
    fn last_label(&self) -> Option<(usize, &str)> {
        let end = self.name.len().checked_sub(self.domain)?;
        let mut at = 0;
        loop {
            let next = at + 1 + usize::from(*self.name.get(at)?);
            if next >= end {
                let label = str::from_utf8(self.name.get(at + 1..end)?).ok()?;
                return (at > 0).then_some((at, label));
            }
            at = next;
        }
    }

    /// Returns whether the name has the form `NAME.PROJECT.DOMAIN` for the project of this scope.
    pub fn names_project(&self, scope: &Scope) -> bool {
        self.last_label()
            .is_some_and(|(_, label)| scope.project() == Some(label))
    }
}

/// Live names and their addresses.
#[derive(Debug, Default)]
pub struct Zone {
    /// Addresses by lower-cased name in wire format.
    names: HashMap<Box<[u8]>, Box<[Answer]>>,
    /// Names in wire format by address, in their original letter case, each with its scope.
    reverse: HashMap<IpAddr, (Box<[u8]>, Scope)>,
    /// Projects that have had a name lately, by the keys of `names`.
    former: HashMap<Box<[u8]>, Vec<Scope>>,
    /// Number of answers in each project.
    projects: HashMap<Arc<str>, usize>,
    /// Containers of this host.
    pub containers: Containers,
    /// Whether Docker has yet to describe the containers that ran at the start. Their scopes and private names are unknown.
    pub awaits_docker: bool,
    /// Names that may still be missing after the start.
    pub gaps: Gaps,
}

impl Zone {
    /// Sets the live answers of a name (fully qualified, with trailing dot); an empty list removes the name. Of several
    /// answers with one address and scope only one is kept, preferably a reachable one, then a local one. Invalid names
    /// (empty or too long labels) are ignored.
    pub fn set(&mut self, name: &str, mut answers: Vec<Answer>) {
        let Some(mut name) = wire(name) else {
            return;
        };
        name.make_ascii_lowercase();
        for old in self.names.remove(&*name).iter().flatten() {
            if let Some(project) = old.scope.project()
                && let Some(count) = self.projects.get_mut(project)
            {
                *count -= 1;
                if *count == 0 {
                    self.projects.remove(project);
                }
            }
        }
        answers.sort_by_key(|a| (a.scope.clone(), a.key(), !a.reachable, !a.local));
        answers.dedup_by(|a, b| (&a.scope, a.key()) == (&b.scope, b.key()));
        for new in &answers {
            if let Scope::Project(project) = &new.scope {
                *self.projects.entry(Arc::clone(project)).or_default() += 1;
            }
        }
        if !answers.is_empty() {
            self.names.insert(name, answers.into());
        }
    }

    /// Sets the projects that have had a lower-cased name lately. While their containers are stopped or recreated, no other
    /// project's take their place.
    pub fn set_former(&mut self, name: &str, projects: Vec<Scope>) {
        match wire(name) {
            Some(name) if projects.is_empty() => drop(self.former.remove(&name)),
            name => self.former.extend(name.map(|name| (name, projects))),
        }
    }

    /// Returns the names, without the domain of `domain` bytes, for which Docker's server may give a container of this
    /// host an address of another scope.
    pub fn unsafe_with_docker(&self, asker: &Container, domain: usize) -> Vec<Vec<u8>> {
        let one = |(name, answers): (&[u8], &[Answer])| {
            let short = [name.get(..name.len().checked_sub(domain)?)?, &[0]].concat();
            let is_own = answers.iter().any(|answer| answer.scope == asker.scope)
                || self.containers.private_addresses(asker, &short).is_some();
            let is_foreign = |answer: &Answer| {
                answer.local && answer.scope != asker.scope && (is_own || answer.scope.project().is_some())
            };
            let is_bare = usize::from(*short.first()?) + 2 == short.len();
            (is_bare && answers.iter().any(is_foreign)).then_some(short)
        };
        self.names
            .iter()
            .filter_map(|(name, answers)| one((name, answers)))
            .collect()
    }

    /// Appends the answers that an asker in this scope gets, `None` for an unknown one (control.md 2.9). They are those of
    /// one scope, and those of Weave Net's hosts.
    ///
    /// # Errors
    /// Fails if several scopes have the name and none takes precedence for this asker.
    pub fn resolve(
        &self,
        wanted: Wanted<'_>,
        asker: Option<&Scope>,
        out: &mut Vec<Answer>,
    ) -> Result<(), Ambiguous> {
        let all = self.answers(wanted.name);
        let first = |is_it: &dyn Fn(&Scope) -> bool| all.iter().map(|a| &a.scope).find(|scope| is_it(scope));
        let last_label = wanted.last_label();
        let is_of_project = last_label.is_some_and(|(_, label)| self.projects.contains_key(label));
        // The answers are sorted by scope.
        let only_one = |is_it: &dyn Fn(&Scope) -> bool| match first(is_it) {
            one if one == all.iter().map(|a| &a.scope).rfind(|scope| is_it(scope)) => Ok(one),
            _ => Err(Ambiguous),
        };
        let is_own = |scope: &Scope| Some(scope) == asker && !wanted.names_project(scope);
        let named = first(&|scope| !wanted.is_outside && wanted.names_project(scope));
        let has_had =
            |is_it: &dyn Fn(&Scope) -> bool| self.former.get(wanted.name).into_iter().flatten().any(is_it);
        let chosen = match named.or_else(|| first(&is_own)) {
            Some(scope) => Some(scope),
            None if has_had(&|scope| !wanted.is_outside && wanted.names_project(scope)) => None,
            None if wanted.is_outside || is_of_project => first(&|scope| scope.project().is_none()),
            None if asker.is_none() => only_one(&|scope| *scope != Scope::WeaveNet)?,
            None => match first(&|scope| scope.project().is_none()) {
                Some(scope) => Some(scope),
                None if !all.is_empty() && has_had(&is_own) => return Err(Ambiguous),
                None => only_one(&|_| true)?,
            },
        };
        let is_old = |answer: &&Answer| answer.scope == Scope::WeaveNet;
        let is_chosen = |answer: &&Answer| Some(&answer.scope) == chosen || is_old(answer);
        out.extend(all.iter().filter(is_chosen).cloned());
        // Weave Net's hosts know the asker's own service only by its short name.
        if !wanted.is_outside
            && asker.is_some_and(|own| wanted.names_project(own))
            && let Some((at, label)) = last_label
        {
            let short = [wanted.name.get(..at), wanted.name.get(at + 1 + label.len()..)];
            let short = short.map(Option::unwrap_or_default).concat();
            out.extend(self.answers(&short).iter().filter(is_old).cloned());
        }
        Ok(())
    }

    /// Sets the name of an address: hostname and scope of its first live entry, in its original letter case. `None` or an
    /// invalid name removes it.
    pub fn set_reverse(&mut self, addr: IpAddr, entry: Option<(&str, Scope)>) {
        match entry.and_then(|(hostname, scope)| Some((wire(hostname)?, scope))) {
            Some(entry) => self.reverse.insert(addr, entry),
            None => self.reverse.remove(&addr),
        };
    }

    /// Returns the addresses of a lower-cased name in wire format; none if the name does not exist.
    pub fn answers(&self, name: &[u8]) -> &[Answer] {
        self.names.get(name).map_or(&[], |answers| answers)
    }

    /// Returns the name of an address, in wire format, and its scope.
    pub fn reverse(&self, addr: IpAddr) -> Option<&(Box<[u8]>, Scope)> {
        self.reverse.get(&addr)
    }
}

/// Zone shared by the table of names, which writes it, and the DNS server, which reads it. Locks must be held only
/// briefly.
#[derive(Clone, Debug, Default)]
pub struct SharedZone(Arc<RwLock<Zone>>);

impl SharedZone {
    /// Locks the zone for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, Zone> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the answers that this host gets for a name, with or without `domain`; none if the name does not exist.
    ///
    /// # Errors
    /// If several projects have the name.
    pub fn lookup(&self, name: &str, domain: &str) -> Result<Vec<Answer>, Ambiguous> {
        let full = in_domain(name, domain);
        let head = strip_domain(name, domain);
        let name = name.trim_end_matches('.');
        let mut answers = Vec::new();
        if let Some((full, domain)) = wire(&full).zip(wire(domain)) {
            let wanted = Wanted {
                name: &full,
                domain: domain.len(),
                is_outside: head.is_none() && name.contains('.'),
            };
            self.read().resolve(wanted, Some(&Scope::Plain), &mut answers)?;
        }
        Ok(answers)
    }

    /// Returns whether the result of [`Self::lookup`] would lack answers that are expected after a start.
    #[must_use]
    pub fn expects(&self, name: &str, domain: &str) -> bool {
        wire(&in_domain(name, domain)).is_some_and(|full| self.read().gaps.expects(&full))
    }

    /// Locks the zone for writing. Changes under one lock become visible together.
    pub fn write(&self) -> RwLockWriteGuard<'_, Zone> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a name in lower case, and with the domain at its end.
fn in_domain(name: &str, domain: &str) -> String {
    let head = strip_domain(name, domain).unwrap_or(name.trim_end_matches('.'));
    format!("{head}.{domain}").to_ascii_lowercase()
}

/// Converts a name from text to wire format. `\X` and `\DDD` stand for a byte; the trailing dot is optional. Returns
/// `None` if a label is empty or too long, or if the name is too long.
pub fn wire(text: &str) -> Option<Box<[u8]>> {
    let text = if text == "." { "" } else { text };
    let mut out = vec![0];
    let mut length_at = 0;
    let mut bytes = text.bytes();
    let end_label = |out: &mut Vec<u8>, length_at: usize| {
        let length = out.len() - length_at - 1;
        let length = u8::try_from(length)
            .ok()
            .filter(|n| (1..=MAX_LABEL).contains(&usize::from(*n)))?;
        *out.get_mut(length_at)? = length;
        out.push(0);
        Some(out.len() - 1)
    };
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

/// Returns the byte that an escape sequence stands for: three decimal digits, or the byte itself.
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

    fn answer(last: u8) -> Answer {
        Answer {
            addr: Some(Ipv4Addr::new(10, 32, 0, last)),
            ipv6: None,
            origin: PeerName::from_u64(1).unwrap(),
            local: true,
            reachable: true,
            scope: Scope::Plain,
        }
    }

    #[test]
    fn names_in_wire_format() {
        let long = "a".repeat(63);
        for (text, expected) in [
            ("Seven.weave.local.", Some(&b"\x05Seven\x05weave\x05local\0"[..])),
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
        let [one, two] = [1, 2].map(|last| answer(last).addr.unwrap().into());
        let key = wire("seven.weave.local.").unwrap();
        shared
            .write()
            .set("Seven.weave.local.", vec![answer(2), answer(1)]);
        shared
            .write()
            .set_reverse(one, Some(("Seven.weave.local.", Scope::Plain)));
        shared.write().set("a..b", vec![answer(1)]);
        let zone = shared.read();
        assert_eq!(zone.answers(&key), [answer(1), answer(2)]);
        assert_eq!(
            zone.reverse(one).map(|(name, _)| name),
            wire("Seven.weave.local.").as_ref()
        );
        assert_eq!((zone.reverse(two), zone.names.len()), (None, 1));
        drop(zone);
        shared.write().set("seven.weave.local.", vec![]);
        shared.write().set_reverse(one, None);
        let zone = shared.read();
        assert!(zone.names.is_empty() && zone.answers(&key).is_empty() && zone.reverse(one).is_none());
    }
}
