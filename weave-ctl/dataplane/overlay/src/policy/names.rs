//! Names that containers have resolved, and the verdicts that follow from them (control.md 6.10).
//!
//! `NameMaps` writes two BPF maps, one with the names and one with the verdicts, and limits each
//! port to a share of both. The verdicts are derived from the names and the rules, so they are
//! rewritten whenever the rules change. Only the daemon removes entries, so nothing expires while
//! it is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use weave_common::policy::{
    Direction, MAX_NAMES_PER_PORT, NameKey, NamedKey, ResolvedName, Verdict, protocol_port,
};
use weave_common::{host_ip, ip_bytes};
use weave_mesh::reconcile::hash;
use weave_policy::compile::PolicyTables;
use weave_policy::domains::NameResolution;
use weave_policy::rules::RuleSet;
use weave_policy::world::World;

use super::banks::monotonic_s;
use super::pins;
use crate::fastdp::maps::MapsError;
use crate::fastdp::table::MirroredTrie;

/// Time for which an address stays open after its TTL, or after its last use, in seconds. Many
/// clients cache addresses for a minute whatever their TTL.
const GRACE_S: u32 = 120;
/// Upper limit for the TTL of an answer, in seconds.
const MAX_TTL_S: u64 = 24 * 3600;
/// Number of entries at which a port needs [`NameMaps::sweep`]. This leaves room for the next
/// answer.
const ALMOST_FULL: usize = MAX_NAMES_PER_PORT * 3 / 4;
/// Number of entries to which [`NameMaps::sweep`] reduces a port that is almost full.
const HALF_FULL: usize = MAX_NAMES_PER_PORT / 2;

type Address = [u8; 16];
const ALL_ADDRESSES: RangeInclusive<Address> = [0; 16]..=[u8::MAX; 16];

/// Evidence that a container still uses an address. Stronger evidence is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UseEvidence {
    /// The port's table has a flow, which may have ended two minutes ago.
    Flow,
    /// The container has a connected socket.
    Socket,
}

/// Contents of `POLICY_NAMES` and `POLICY_NAMED`.
pub struct NameMaps {
    names: MirroredTrie<NameKey, ResolvedName>,
    verdicts: MirroredTrie<NamedKey, Verdict>,
}

fn ip_of(key: &NameKey) -> IpAddr {
    Ipv6Addr::from(key.address).to_canonical()
}

/// Returns what identifies the DNS question behind an entry: the hash of the name, and whether it
/// asked for IPv4.
fn question(key: &NameKey) -> ([u8; 8], bool) {
    (key.name, ip_of(key).is_ipv4())
}

fn resolution(key: &NameKey, entry: &ResolvedName) -> NameResolution {
    let letters = entry.name.iter().take_while(|byte| **byte != 0);
    NameResolution {
        address: ip_of(key),
        name: letters.map(|byte| char::from(*byte)).collect(),
        is_local: entry.is_local != 0,
    }
}

fn egress_rules(world: &World, ifindex: u32) -> Option<RuleSet<'_>> {
    let workload = world.ports.get(&ifindex)?.workload.as_deref()?;
    Some(RuleSet::new(world, workload, Direction::Egress))
}

impl NameMaps {
    /// Opens the maps, and adopts their entries.
    pub(super) fn open(bpf_dir: &Path) -> Result<Self, MapsError> {
        let mut names = MirroredTrie::open(bpf_dir, pins::NAMES)?;
        let mut verdicts = MirroredTrie::open(bpf_dir, pins::NAMED)?;
        names.reread()?;
        verdicts.reread()?;
        Ok(Self { names, verdicts })
    }

    /// Reverts the changes that another process has made. Returns whether there were any.
    pub(super) fn repair(&mut self) -> Result<bool, MapsError> {
        Ok(self.names.repair()? | self.verdicts.repair()?)
    }

    fn names_in(
        &self,
        ifindex: u32,
        addresses: RangeInclusive<Address>,
    ) -> impl Iterator<Item = (&NameKey, &ResolvedName)> {
        let key = |address, byte| NameKey {
            ifindex,
            address,
            name: [byte; 8],
        };
        let first = (key(*addresses.start(), 0), NameKey::BITS);
        let last = (key(*addresses.end(), u8::MAX), NameKey::BITS);

        self.names
            .written()
            .range(first..=last)
            .map(|((key, _), entry)| (key, entry))
    }

    fn verdicts_in(
        &self,
        ifindex: u32,
        addresses: RangeInclusive<Address>,
    ) -> impl Iterator<Item = (NamedKey, u32)> {
        let key = |address, byte| NamedKey {
            ifindex,
            address,
            port: [byte; 4],
        };
        let first = (key(*addresses.start(), 0), 0);
        let last = (key(*addresses.end(), u8::MAX), 0);

        self.verdicts
            .written()
            .range(first..=last)
            .map(|(key, _)| *key)
    }

    /// Returns the larger number of entries that a port has in either map for these addresses.
    fn size(&self, ifindex: u32, addresses: RangeInclusive<Address>) -> usize {
        let names = self.names_in(ifindex, addresses.clone()).count();
        names.max(self.verdicts_in(ifindex, addresses).count())
    }

    /// Returns what the container behind a port has resolved.
    pub fn of_port(&self, ifindex: u32) -> impl Iterator<Item = NameResolution> {
        self.names_in(ifindex, ALL_ADDRESSES)
            .map(|(key, entry)| resolution(key, entry))
    }

    /// Returns the names that the container behind a port has resolved to an address.
    #[must_use]
    pub fn leading_to(&self, ifindex: u32, address: IpAddr) -> Vec<String> {
        let address = ip_bytes(host_ip(address));
        self.names_in(ifindex, address..=address)
            .map(|(key, entry)| resolution(key, entry).name)
            .collect()
    }

    /// Returns whether a port needs [`Self::sweep`] before further names.
    #[must_use]
    pub fn is_almost_full(&self, ifindex: u32) -> bool {
        self.size(ifindex, ALL_ADDRESSES) >= ALMOST_FULL
    }

    /// Returns the ports with entries that have expired.
    #[must_use]
    pub fn ports_to_sweep(&self) -> BTreeSet<u32> {
        let now = monotonic_s();
        self.names
            .written()
            .iter()
            .filter(|(_, entry)| entry.expires_s < now)
            .map(|((key, _), _)| key.ifindex)
            .collect()
    }

    /// Records resolved names, and opens the addresses that the port's rules allow for them. Stops
    /// when the port's share of the maps is full.
    ///
    /// # Errors
    /// If the kernel refuses an update.
    pub fn add(
        &mut self,
        world: &World,
        tables: &PolicyTables,
        ifindex: u32,
        resolved: &[NameResolution],
        ttl: Duration,
    ) -> Result<(), MapsError> {
        let Some(rules) = egress_rules(world, ifindex) else {
            return Ok(());
        };

        let now = monotonic_s();
        let expires_s = now + ttl.as_secs().min(MAX_TTL_S) as u32 + GRACE_S;
        let mut size = self.size(ifindex, ALL_ADDRESSES);

        for record in resolved
            .iter()
            .filter(|record| world.accepts_at(ifindex, record))
        {
            if size >= MAX_NAMES_PER_PORT {
                break;
            }

            let address = ip_bytes(host_ip(record.address));
            let name = hash(record.name.as_bytes()).to_be_bytes();
            let key = (
                NameKey {
                    ifindex,
                    address,
                    name,
                },
                NameKey::BITS,
            );
            let earlier = self
                .names
                .written()
                .get(&key)
                .map_or(0, |entry| entry.expires_s);

            let mut entry = ResolvedName {
                resolved_s: now,
                expires_s: expires_s.max(earlier),
                is_local: record.is_local.into(),
                owner: world.owner(record.address),
                name: [0; _],
            };
            for (to, from) in entry.name.iter_mut().zip(record.name.bytes()) {
                *to = from;
            }

            let before = self.size(ifindex, address..=address);
            self.names.set(key, Some(entry))?;
            self.write(&rules, tables, ifindex, record.address)?;
            size += self.size(ifindex, address..=address).saturating_sub(before);
        }

        Ok(())
    }

    /// Returns the verdicts that follow from the names of one address.
    fn derive(
        &self,
        rules: &RuleSet<'_>,
        tables: &PolicyTables,
        ifindex: u32,
        ip: IpAddr,
    ) -> BTreeMap<(NamedKey, u32), Verdict> {
        let address = ip_bytes(host_ip(ip));
        let mut verdicts = BTreeMap::new();

        for (first, bits, verdict) in
            tables.named_verdicts(rules, ip, &self.leading_to(ifindex, ip))
        {
            let port = protocol_port(first.protocol, first.number).to_be_bytes();
            let length = NamedKey::FIXED_BITS + u32::from(bits);
            let key = NamedKey {
                ifindex,
                address,
                port,
            };
            verdicts.insert((key, length), verdict);
        }

        verdicts
    }

    /// Replaces the verdicts of one address. New verdicts are written before stale ones are
    /// removed, so that no allowed packet is dropped in between.
    fn write(
        &mut self,
        rules: &RuleSet<'_>,
        tables: &PolicyTables,
        ifindex: u32,
        ip: IpAddr,
    ) -> Result<(), MapsError> {
        let address = ip_bytes(host_ip(ip));
        let wanted = self.derive(rules, tables, ifindex, ip);
        let stale: Vec<_> = self
            .verdicts_in(ifindex, address..=address)
            .filter(|key| !wanted.contains_key(key))
            .collect();

        for (key, verdict) in wanted {
            self.verdicts.set(key, Some(verdict))?;
        }
        stale
            .into_iter()
            .try_for_each(|key| self.verdicts.set(key, None))
    }

    /// Adds the verdicts for rules that are about to take effect, and returns them all for
    /// [`Self::retain`]. Forgets the names of ports that are gone, and those whose address has
    /// passed to another container.
    pub(super) fn prepare(
        &mut self,
        world: &World,
        tables: &PolicyTables,
    ) -> Result<BTreeMap<(NamedKey, u32), Verdict>, MapsError> {
        let mut addresses = BTreeMap::<u32, BTreeSet<IpAddr>>::new();
        for ((key, bits), entry) in self.names.written().clone() {
            let owner = world.owner(ip_of(&key));
            // An owner of 0 means that the name was resolved before the container at this address
            // was known. Keep the entry, and fill in the owner now.
            let is_current = world.ports.contains_key(&key.ifindex)
                && [0, owner].contains(&entry.owner)
                && world.accepts_at(key.ifindex, &resolution(&key, &entry));
            self.names.set(
                (key, bits),
                is_current.then_some(ResolvedName { owner, ..entry }),
            )?;
            addresses
                .entry(key.ifindex)
                .or_default()
                .insert(ip_of(&key));
        }

        let mut wanted = BTreeMap::new();
        for (ifindex, addresses) in addresses {
            if let Some(rules) = egress_rules(world, ifindex) {
                let verdicts = addresses
                    .into_iter()
                    .flat_map(|ip| self.derive(&rules, tables, ifindex, ip));
                wanted.extend(verdicts.take(MAX_NAMES_PER_PORT));
            }
        }

        for (key, verdict) in &wanted {
            self.verdicts.set(*key, Some(*verdict))?;
        }

        Ok(wanted)
    }

    /// Removes all verdicts that are not in `wanted`.
    pub(super) fn retain(
        &mut self,
        wanted: BTreeMap<(NamedKey, u32), Verdict>,
    ) -> Result<(), MapsError> {
        self.verdicts.replace(wanted, |_| true)
    }

    /// Removes all entries.
    pub(super) fn clear(&mut self) -> Result<(), MapsError> {
        self.retain(BTreeMap::new())?;
        self.names.replace(BTreeMap::new(), |_| true)
    }

    /// Removes the expired addresses of a port, unless they are in use or belong to the latest
    /// answer for their name (nginx and others resolve a name only once). If the port is almost
    /// full, also removes the addresses that were resolved longest ago, unused ones first.
    ///
    /// # Errors
    /// If the kernel refuses an update.
    pub fn sweep(
        &mut self,
        world: &World,
        tables: &PolicyTables,
        ifindex: u32,
        used: &BTreeMap<IpAddr, UseEvidence>,
    ) -> Result<(), MapsError> {
        let Some(rules) = egress_rules(world, ifindex) else {
            return Ok(());
        };

        let now = monotonic_s();
        let mut entries: Vec<_> = self
            .names_in(ifindex, ALL_ADDRESSES)
            .map(|(key, entry)| (*key, *entry))
            .collect();
        entries.sort_by_cached_key(|(key, entry)| (used.get(&ip_of(key)), entry.resolved_s));

        let size = self.size(ifindex, ALL_ADDRESSES);
        let excess = if size < ALMOST_FULL {
            0
        } else {
            entries.len() - entries.len() * HALF_FULL / size
        };

        let mut latest = BTreeMap::new();
        for (key, entry) in &entries {
            let time = latest.entry(question(key)).or_default();
            *time = entry.resolved_s.max(*time);
        }

        for (rank, (key, mut entry)) in entries.into_iter().enumerate() {
            if used.contains_key(&ip_of(&key))
                || latest.get(&question(&key)) == Some(&entry.resolved_s)
            {
                entry.expires_s = entry.expires_s.max(now + GRACE_S);
            }

            let stays = rank >= excess && entry.expires_s >= now;
            self.names
                .set((key, NameKey::BITS), stays.then_some(entry))?;
            if !stays {
                self.write(&rules, tables, ifindex, ip_of(&key))?;
            }
        }

        Ok(())
    }
}
