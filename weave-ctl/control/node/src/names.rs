//! WeaveDNS names (control.md 2.3): their registration, the answers that follow from them, and
//! their keys in the store. A name lasts until the user removes it, or until its container ends.
//!
//! `NameTable` wraps the gossiped table of names and tracks what has to be saved. It reports
//! changed answers as a `ZoneUpdate`, which the daemon applies to the zone of the DNS server.

pub(crate) mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use serde_json::Value;
use weave_membership::members::Members;
use weave_mesh::channel::ChannelContext;
use weave_names::entry::{DnsEntryId, EntryTags, NameScope, Readiness};
use weave_names::gaps::ZoneGaps;
use weave_names::names::{ChangedAnswers, NameFilter, Names};
use weave_names::zone::{Zone, ZoneAnswer};
use weave_policy::workload::{COMPOSE_SERVICE, Workload};
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::hostname::strip_domain;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::network::Network;
use weave_types::owner::OwnerId;

use self::remote::RemoteNames;
use crate::{ContainerLife, RequestError, Updates, is_docker_id};

/// Prefix of the keys of names. The value is `true`, or `false` for a name that the user has
/// removed.
pub const PREFIX: &str = "name:";

/// Returns the key of a name in the store: the prefix and `ADDRESS HOSTNAME CONTAINER`, with the
/// address in hexadecimal. `container` includes the scope and tags ([`EntryTags::mark`]), and is
/// the only part that may contain spaces.
#[must_use]
pub fn key(container: &str, addr: IpAddr, hostname: &str) -> String {
    let addr = match addr {
        IpAddr::V4(addr) => format!("{:08x}", u32::from(addr)),
        IpAddr::V6(addr) => format!("{:032x}", u128::from(addr)),
    };
    format!("{PREFIX}{addr} {hostname} {container}")
}

/// Returns the container, the address and the host name in a [`key`].
#[must_use]
pub fn decode(key: &str) -> Option<(&str, IpAddr, &str)> {
    let mut parts = key.strip_prefix(PREFIX)?.splitn(3, ' ');
    let digits = parts.next()?;
    let addr = match digits.len() {
        32 => Ipv6Addr::from(u128::from_str_radix(digits, 16).ok()?).into(),
        _ => Ipv4Addr::from(u32::from_str_radix(digits, 16).ok()?).into(),
    };
    let hostname = parts.next()?;
    Some((parts.next()?, addr, hostname))
}

/// Returns the IPv6 address that corresponds to the IPv4 address `addr` in a peer's IPv6 `range`.
fn implied(range: Option<&Ipv6Range>, addr: Ipv4Addr) -> Option<Ipv6Addr> {
    let cidr = Cidr {
        addr: addr.into(),
        prefix_len: 32,
    };
    range?.implied(cidr).map(|address| address.ip())
}

/// Returns whether an event of the runtime shows that a container has ended.
fn has_ended(life: &ContainerLife, container: &str) -> bool {
    match life {
        ContainerLife::Died(id) => id == container,
        ContainerLife::Running { ids, .. } => ids.iter().all(|id| id != container),
        ContainerLife::Started(_) | ContainerLife::Destroyed(_) => false,
    }
}

/// Changed answers of the DNS server.
#[derive(Debug, Default)]
pub struct ZoneUpdate {
    /// Live answers.
    names: Vec<(String, Vec<ZoneAnswer>)>,
    /// Entries by address, for reverse lookups.
    addresses: Vec<(IpAddr, Option<DnsEntryId>)>,
    /// Names that may still be missing from the zone; `None` if that has not changed.
    gaps: Option<ZoneGaps>,
    members: Option<Arc<Members>>,
}

impl ZoneUpdate {
    /// Writes the changes into the server's table.
    pub fn apply(self, zone: &mut Zone) {
        zone.members = self.members;
        if let Some(gaps) = self.gaps {
            zone.gaps = gaps;
        }

        for (name, answers) in self.names {
            zone.set(&name, answers);
        }
        for (addr, entry) in self.addresses {
            let entry = entry
                .as_ref()
                .map(|id| (id.hostname(), id.scope(), id.tags()));
            zone.set_reverse(addr, entry);
        }
    }
}

/// Name to register for an address of this host.
pub(crate) struct NewName<'a> {
    /// ID of the container, or of another owner.
    pub(crate) owner: &'a str,
    pub(crate) scope: &'a NameScope,
    pub(crate) tags: EntryTags,
    pub(crate) addr: IpAddr,
    pub(crate) name: &'a str,
}

/// Names of all hosts.
pub(crate) struct NameTable {
    names: Names,
    own: PeerName,
    /// IPv6 range of this host's containers.
    ipv6: Option<Ipv6Range>,
    /// Which peers are reachable, so that answers can prefer their names, and which names are still
    /// expected from them.
    pub(crate) remote: RemoteNames,
    /// IPv6 range of each peer, from which the answers in the zone were derived.
    ipv6_ranges: BTreeMap<PeerName, Ipv6Range>,
    /// Keys of names of Docker containers that the user removed; they are not registered
    /// automatically again.
    removed: BTreeSet<String>,
    /// Docker containers with names from an earlier run, which may have ended meanwhile.
    restored: BTreeSet<OwnerId>,
    /// Docker containers that are not ready. Their saved names say so too.
    unready: BTreeSet<OwnerId>,
    /// Docker containers that count as not ready, because they refuse connections.
    refusing: BTreeSet<OwnerId>,
    unsaved: Updates,
}

impl NameTable {
    pub(crate) fn new(
        own: PeerName,
        domain: &str,
        ipv6: Option<Ipv6Range>,
        remote: RemoteNames,
    ) -> Self {
        Self {
            names: Names::new(own, domain),
            own,
            ipv6,
            remote,
            ipv6_ranges: BTreeMap::new(),
            removed: BTreeSet::new(),
            restored: BTreeSet::new(),
            unready: BTreeSet::new(),
            refusing: BTreeSet::new(),
            unsaved: Updates::new(),
        }
    }

    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    pub(crate) fn channel(&mut self) -> &mut Names {
        &mut self.names
    }

    /// Restores the saved names, which are given by their keys without the prefix.
    pub(crate) fn restore(&mut self, out: &mut dyn ChannelContext, saved: BTreeMap<String, bool>) {
        for (name, is_live) in saved {
            let key = format!("{PREFIX}{name}");
            let live = if is_live { decode(&key) } else { None };
            let Some((container, addr, hostname)) = live else {
                self.removed.insert(key);
                continue;
            };

            // Names that Weave Net has saved have no scope. The runtime supplies it later, when the
            // container is inspected.
            let (owner, scope) = NameScope::split(container);
            let marked = match scope {
                NameScope::WeaveNet => NameScope::Plain.mark(owner),
                _ => container.to_owned(),
            };

            if EntryTags::of(container).is_some_and(|tags| tags.is_unready) {
                self.unready.insert(owner.into());
            }
            if marked != container {
                self.unsaved.insert(key.clone(), None);
                self.unsaved
                    .insert(self::key(&marked, addr, hostname), Some(Value::Bool(true)));
            }

            if let Err(error) = self.names.register(out, &marked, addr, hostname) {
                tracing::warn!(%error, %hostname, "cannot register a name again");
            }
            self.restored
                .extend(is_docker_id(owner).then(|| owner.into()));
        }

        if let Some(range) = self.ipv6 {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the table is new, so it is not full"
            )]
            let _ = self.names.register_range(out, range);
        }

        // The changes need not be saved, because the names have just come from the store.
        self.names.take_changes();
    }

    /// Registers a name. If `unless_removed` is set, does nothing for a name that the user has
    /// removed.
    pub(crate) fn add(
        &mut self,
        out: &mut dyn ChannelContext,
        new: NewName<'_>,
        unless_removed: bool,
    ) -> Result<(), RequestError> {
        let NewName {
            owner,
            scope,
            mut tags,
            addr,
            name,
        } = new;

        tags.is_unready = self.readiness(owner) == Readiness::Unready;
        let marked = tags.mark(owner, scope);
        if unless_removed
            && let Some(hostname) = self.names.qualify(name)
            && self.is_removed(&key(owner, addr, &hostname))
        {
            return Ok(());
        }

        self.names
            .register(out, &marked, addr, name)
            .map_err(RequestError::bad)
    }

    /// Returns whether the user has removed the name with this key, whatever its scope and tags
    /// were.
    fn is_removed(&self, unmarked: &str) -> bool {
        let next = self.removed.range(unmarked.to_owned()..).next();
        next.is_some_and(|key| NameScope::split(key).0 == unmarked)
    }

    /// Returns the tags for a name of `container` whose address is on `network`.
    pub(crate) fn tags(
        &self,
        name: &str,
        network: Option<Network>,
        container: Option<&Workload>,
    ) -> EntryTags {
        let short = strip_domain(name, self.names.domain()).unwrap_or(name);
        let service = container.and_then(|own| own.labels.get(COMPOSE_SERVICE));
        EntryTags {
            is_primary: network.is_some() && container.is_some_and(|own| own.name == short),
            is_service: network.is_some() && service.is_some_and(|service| service == short),
            network: network.map(Arc::new),
            is_unready: false,
        }
    }

    /// Sets the readiness of a Docker container, for its present and future names.
    pub(crate) fn set_readiness(
        &mut self,
        out: &mut dyn ChannelContext,
        id: &str,
        readiness: Readiness,
    ) {
        let is_changed = match readiness {
            Readiness::Ready => self.unready.remove(id),
            Readiness::Unready => self.unready.insert(id.into()),
        };
        if is_changed {
            self.names.set_readiness(out, id, self.readiness(id));
        }
    }

    /// Sets whether a Docker container refuses connections, for its present and future names.
    pub(crate) fn set_refusing(&mut self, out: &mut dyn ChannelContext, id: &str, refuses: bool) {
        if refuses {
            self.refusing.insert(id.into());
        } else {
            self.refusing.remove(id);
        }
        self.names.set_readiness(out, id, self.readiness(id));
    }

    fn readiness(&self, id: &str) -> Readiness {
        if self.unready.contains(id) || self.refusing.contains(id) {
            Readiness::Unready
        } else {
            Readiness::Ready
        }
    }

    /// Removes names. Those of Docker containers are marked as removed, or the next launch would
    /// register them again.
    pub(crate) fn remove(&mut self, out: &mut dyn ChannelContext, filter: &NameFilter) {
        self.collect_changes();
        self.names.remove(out, filter);

        for (id, _) in self.names.take_changes() {
            let key = key(id.marked_container(), id.ip(), id.hostname());
            let is_marked = is_docker_id(id.container());
            self.removed.extend(is_marked.then(|| key.clone()));
            self.unsaved
                .insert(key, is_marked.then_some(Value::Bool(false)));
        }
    }

    /// Removes the names of containers that have ended.
    pub(crate) fn on_container(&mut self, out: &mut dyn ChannelContext, life: &ContainerLife) {
        match life {
            ContainerLife::Died(id) => self.names.remove_container(out, id),
            ContainerLife::Running { ids, first: false } => {
                self.names.remove_stopped_containers(out, ids, is_docker_id)
            }
            // Check only names from an earlier run against the first list of containers. Other
            // names may belong to containers that started after the list was made.
            ContainerLife::Running { first: true, .. } => {
                let restored = std::mem::take(&mut self.restored);
                for id in restored.iter().filter(|id| has_ended(life, id)) {
                    self.names.remove_container(out, id);
                }
            }
            ContainerLife::Started(_) | ContainerLife::Destroyed(_) => return,
        }

        self.unready.retain(|id| !has_ended(life, id));
        let obsolete = self.removed.extract_if(.., |key| {
            decode(key).is_none_or(|(container, ..)| has_ended(life, NameScope::split(container).0))
        });
        self.unsaved.extend(obsolete.map(|key| (key, None)));
    }

    /// Suppresses the AAAA records of names whose derived IPv6 address is not among the `present`
    /// ones.
    pub(crate) fn set_container_ipv6(
        &mut self,
        out: &mut dyn ChannelContext,
        present: &BTreeSet<Ipv6Addr>,
    ) {
        self.names.mark_ipv4_only(out, |addr| {
            implied(self.ipv6.as_ref(), addr).is_some_and(|ip| !present.contains(&ip))
        });
    }

    /// Sets the peers to which a route leads.
    pub(crate) fn set_reachable(
        &mut self,
        out: &mut dyn ChannelContext,
        mut routed: BTreeSet<PeerName>,
    ) {
        routed.remove(&self.own);
        let new = self.remote.set_routed(out.now(), routed);
        self.names.update_origins(&new);
        self.names.merge_pending(out);
    }

    fn collect_changes(&mut self) {
        for (id, is_live) in self.names.take_changes() {
            let key = key(id.marked_container(), id.ip(), id.hostname());
            if is_live {
                self.removed.remove(&key);
            }
            self.unsaved
                .insert(key, is_live.then_some(Value::Bool(true)));
        }
    }

    /// Returns the changes to save.
    pub(crate) fn take_unsaved(&mut self) -> Updates {
        self.collect_changes();
        std::mem::take(&mut self.unsaved)
    }

    /// Returns the answers that have changed since the last call.
    pub(crate) fn take_zone_update(&mut self, now: Now) -> Option<ZoneUpdate> {
        let names = &mut self.names;
        let unreachable = self.remote.expire(now);
        if !unreachable.is_empty() {
            names.update_origins(&unreachable);
        }

        let mut changed = names.take_changed_answers();
        for name in &changed.names {
            let origins = names
                .answers(name)
                .map(DnsEntryId::origin)
                .filter(|peer| *peer != self.own);
            self.remote.set_origins(now, name, origins.collect());
        }
        for addr in &changed.addrs {
            let origin = names
                .reverse(*addr)
                .map(DnsEntryId::origin)
                .filter(|peer| *peer != self.own);
            self.remote
                .set_origins(now, &addr.to_string(), origin.into_iter().collect());
        }

        let gaps = self.remote.take_gaps(now);
        if changed == ChangedAnswers::default() && gaps.is_none() {
            return None;
        }

        if changed.has_ipv6_ranges() {
            let ranges = names.ipv6_ranges();
            let peers = ranges.keys().chain(self.ipv6_ranges.keys()).copied();
            let differing = peers.filter(|peer| ranges.get(peer) != self.ipv6_ranges.get(peer));
            names.update_origins(&differing.collect());
            changed
                .names
                .append(&mut names.take_changed_answers().names);
            self.ipv6_ranges = ranges;
        }

        let mut update = ZoneUpdate {
            gaps,
            members: self
                .names
                .authority()
                .map(|authority| Arc::clone(&authority.members)),
            ..ZoneUpdate::default()
        };

        for name in &changed.names {
            let answers = self.names.answers(name).map(|id| self.answer(id));
            update.names.push((name.to_string(), answers.collect()));
        }

        for addr in changed.addrs {
            let entry = self.names.reverse(addr).cloned();
            // This host's IPv6 range is used for all addresses: peers should have the same one, and
            // `weave doctor` reports those that do not.
            if let IpAddr::V4(addr) = addr
                && let Some(implied) = implied(self.ipv6.as_ref(), addr)
            {
                update.addresses.push((implied.into(), entry.clone()));
            }
            update.addresses.push((addr, entry));
        }

        Some(update)
    }

    /// Returns the DNS answer for a live entry, with the IPv6 address that an IPv4 address implies.
    fn answer(&self, id: &DnsEntryId) -> ZoneAnswer {
        let origin = id.origin();
        let (addr, ipv6) = match id.ip() {
            IpAddr::V4(addr) if self.names.is_ipv4_only(id) => (Some(addr), None),
            IpAddr::V4(addr) => {
                let implied = implied(self.ipv6_ranges.get(&origin), addr);
                (
                    Some(addr),
                    implied.filter(|ip| self.names.may_lead_to(id, (*ip).into())),
                )
            }
            IpAddr::V6(addr) => (None, Some(addr)),
        };

        let local = origin == self.own;
        ZoneAnswer {
            addr,
            ipv6,
            origin,
            local,
            reachable: local || self.remote.is_reachable(origin),
            scope: id.scope(),
            tags: id.tags(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_can_be_decoded() {
        let addrs = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        for container in ["weave:extern", "netns:/run/a b", ""] {
            for addr in addrs {
                let key = key(container, addr, "db.weave.local.");
                assert_eq!(decode(&key), Some((container, addr, "db.weave.local.")));
            }
        }

        assert!(key("c", addrs[0], "db.").starts_with("name:7f000001 "));
        assert_eq!(decode("name:nonsense"), None);
    }
}
