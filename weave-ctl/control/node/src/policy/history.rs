//! Tracks which containers used each address earlier, and which hosts may still mistake the current
//! container for one of them (control.md 6.4).
//!
//! The container that an address is assigned to is called its holder. `HolderHistory` stores the
//! earlier holders, and the hosts that have not confirmed the current one yet.
//!
//! # Invariants
//! - Every earlier holder of an address is still listed in `holders`, unless each host that it
//!   affected is listed in `unconfirmed` or has confirmed a later holder.
//! - A local container is recorded here before, or at the same time as, it is published.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;
use weave_policy::quarantine::OwnerClaim;
use weave_policy::workload::Workload;
use weave_types::name::PeerName;

use crate::{InvalidValue, SavedNodeState, Updates};

/// Prefix of the keys in the store.
const PREFIX: &str = "policy:address:";
/// Maximum number of addresses to remember, in addition to those in use on this host.
const MAX_ADDRESSES: usize = 4096;
/// Maximum number of identities to remember per address.
const MAX_HOLDERS: usize = 4;
/// Maximum size of an identity as JSON, in bytes.
const MAX_IDENTITY: usize = 4096;

/// Describes a container, without its name because no verdict depends on that. `None` means "any
/// container", and replaces identities that are too large or too numerous to store.
pub(super) type Identity = Option<Workload>;

/// History of one address.
#[derive(Default, Serialize, Deserialize)]
struct OwnerHistoryEntry {
    #[serde(rename = "holders")]
    owners: Vec<Identity>,
    /// Instance number of the latest local container with this address.
    instance: Option<u64>,
    /// Hosts that have not yet confirmed that the address belongs to that container.
    unconfirmed: BTreeSet<PeerName>,
    /// Time of the latest change, in Unix milliseconds.
    changed_at: u64,
}

/// Histories of addresses.
pub(super) struct OwnerHistory {
    entries: BTreeMap<IpAddr, OwnerHistoryEntry>,
    /// Addresses whose entries have changed since [`Self::take_changes`].
    changes: BTreeSet<IpAddr>,
}

fn identity(workload: &Workload) -> Identity {
    let fits = serde_json::to_vec(workload).is_ok_and(|text| text.len() <= MAX_IDENTITY);
    fits.then(|| Workload {
        name: String::new(),
        ..workload.clone()
    })
}

impl OwnerHistory {
    pub(super) fn restore(saved: &SavedNodeState) -> Result<Self, InvalidValue> {
        let entries = saved.prefixed::<OwnerHistoryEntry>(PREFIX)?.into_iter();
        let entries = entries.filter_map(|(address, entry)| Some((address.parse().ok()?, entry)));
        Ok(Self {
            entries: entries.collect(),
            changes: BTreeSet::new(),
        })
    }

    /// Records that `address` is, or was, assigned to this container.
    pub(super) fn remember(&mut self, unix_ms: u64, address: IpAddr, workload: &Workload) {
        let entry = self.entries.entry(address).or_default();
        let new = identity(workload);
        if entry.owners.contains(&new) || entry.owners.contains(&None) {
            return;
        }

        entry.owners.push(new);
        if entry.owners.len() > MAX_HOLDERS {
            entry.owners = vec![None];
        }
        entry.changed_at = unix_ms;
        self.changes.insert(address);
    }

    /// Returns the identities that an address has had, except that of `workload`.
    pub(super) fn other_owners(
        &self,
        address: IpAddr,
        workload: Option<&Workload>,
    ) -> Vec<Identity> {
        let own = workload.and_then(identity);
        self.entries
            .get(&address)
            .into_iter()
            .flat_map(|entry| &entry.owners)
            .filter(|holder| holder.is_none() || **holder != own)
            .cloned()
            .collect()
    }

    /// Returns the addresses that have had a container since they were last assigned.
    pub(super) fn ever_owned(&self) -> impl Iterator<Item = IpAddr> {
        self.entries
            .iter()
            .filter(|(_, entry)| !entry.owners.is_empty())
            .map(|(address, _)| *address)
    }

    /// Returns the addresses that some host may still attribute to an earlier container.
    pub(super) fn doubtful(&self) -> impl Iterator<Item = IpAddr> {
        let unconfirmed = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.unconfirmed.is_empty());
        self.ever_owned()
            .chain(unconfirmed.map(|(address, _)| *address))
    }

    /// Returns whether [`Self::assign`] has been called with this claim.
    pub(super) fn is_assigned(&self, claim: OwnerClaim) -> bool {
        let entry = self.entries.get(&claim.address);
        entry.is_some_and(|entry| entry.instance == Some(claim.instance))
    }

    /// Assigns an address to a local container, or to the host itself if `workload` is `None`.
    /// `concerned` lists the hosts that must confirm the change, because their verdicts depend on
    /// one of the [`Self::other_owners`].
    pub(super) fn assign(
        &mut self,
        unix_ms: u64,
        claim: OwnerClaim,
        workload: Option<&Workload>,
        concerned: BTreeSet<PeerName>,
    ) {
        let entry = self.entries.entry(claim.address).or_default();
        entry.unconfirmed.extend(concerned);
        entry.owners = workload.map(identity).into_iter().collect();
        entry.instance = Some(claim.instance);
        entry.changed_at = unix_ms;
        self.changes.insert(claim.address);
    }

    /// Returns the hosts that have yet to confirm the holder of an address.
    pub(super) fn unconfirmed(&self, address: IpAddr) -> impl Iterator<Item = PeerName> {
        let entry = self.entries.get(&address).into_iter();
        entry.flat_map(|entry| entry.unconfirmed.iter().copied())
    }

    /// Returns the address assignments that each host has not confirmed yet.
    pub(super) fn claims(&self) -> BTreeMap<PeerName, Vec<OwnerClaim>> {
        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for (&address, entry) in &self.entries {
            let claim = entry
                .instance
                .map(|instance| OwnerClaim { address, instance });
            for host in &entry.unconfirmed {
                claims.entry(*host).or_default().extend(claim);
            }
        }

        claims
    }

    /// Records that `host` has confirmed `claim`. Returns whether this confirmation was
    /// outstanding.
    pub(super) fn confirm(&mut self, host: PeerName, claim: OwnerClaim) -> bool {
        let entry = self.entries.get_mut(&claim.address);
        let current = entry.filter(|entry| entry.instance == Some(claim.instance));
        let was_missing = current.is_some_and(|entry| entry.unconfirmed.remove(&host));
        self.changes.extend(was_missing.then_some(claim.address));
        was_missing
    }

    /// Stops waiting for the hosts that are no longer relevant. Returns whether there were any.
    pub(super) fn retain_hosts(&mut self, is_relevant: impl Fn(&PeerName) -> bool) -> bool {
        let mut has_changed = false;
        for (address, entry) in &mut self.entries {
            if !entry.unconfirmed.iter().all(&is_relevant) {
                entry.unconfirmed.retain(&is_relevant);
                self.changes.insert(*address);
                has_changed = true;
            }
        }

        has_changed
    }

    /// Evicts entries if the history is too large. Addresses that only other hosts have used go
    /// first, and those awaiting a confirmation go last. Addresses in `in_use` are never evicted.
    pub(super) fn limit(&mut self, in_use: &BTreeSet<IpAddr>) {
        if self.entries.len() <= MAX_ADDRESSES + in_use.len() {
            return;
        }

        let mut ranked: Vec<_> = self
            .entries
            .iter()
            .filter(|(address, _)| !in_use.contains(address))
            .map(|(address, entry)| {
                let importance = (!entry.unconfirmed.is_empty(), entry.instance.is_some());
                (importance, entry.changed_at, *address)
            })
            .collect();
        ranked.sort_unstable();
        // Shrink to seven eighths of the limit, so that this sort is rarely needed.
        ranked.truncate(ranked.len() - MAX_ADDRESSES / 8 * 7);

        for (_, _, address) in ranked {
            self.entries.remove(&address);
            self.changes.insert(address);
        }
    }

    /// Returns the values to save.
    pub(super) fn take_changes(&mut self) -> Updates {
        std::mem::take(&mut self.changes)
            .into_iter()
            .map(|address| {
                let value = self.entries.get(&address).map(|entry| json!(entry));
                (format!("{PREFIX}{address}"), value)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn history() -> OwnerHistory {
        OwnerHistory {
            entries: BTreeMap::new(),
            changes: BTreeSet::new(),
        }
    }

    fn claim(address: u32, instance: u64) -> OwnerClaim {
        let address = Ipv4Addr::from(address).into();
        OwnerClaim { address, instance }
    }

    fn workload(namespace: &str) -> Workload {
        Workload {
            namespace: namespace.to_owned(),
            ..Workload::default()
        }
    }

    #[test]
    fn holders_for_which_there_is_no_room_count_as_any_container() {
        let large = "x".repeat(MAX_IDENTITY);
        for namespaces in [vec!["a", "b", "c", "d", "e"], vec![large.as_str()]] {
            let mut history = history();
            let claim = claim(1, 1);
            for namespace in &namespaces {
                history.remember(0, claim.address, &workload(namespace));
            }

            let first = workload(namespaces[0]);
            assert_eq!(history.other_owners(claim.address, Some(&first)), [None]);
        }
    }

    #[test]
    fn addresses_of_other_hosts_displace_none_of_this_host() {
        let mut history = history();
        history.assign(0, claim(0, 1), Some(&workload("own")), BTreeSet::new());
        for address in 1..=2 * MAX_ADDRESSES as u32 {
            history.remember(1, claim(address, 0).address, &workload("other"));
        }

        history.limit(&BTreeSet::new());
        assert!(history.entries.len() <= MAX_ADDRESSES);
        assert!(history.is_assigned(claim(0, 1)));
    }
}
