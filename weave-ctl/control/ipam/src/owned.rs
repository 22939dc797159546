//! Records of the addresses that each container or other ID owns on this host. Persisted, never
//! sent to other peers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use weave_types::address::{Address, Cidr};
use weave_types::owner::OwnerId;

/// Kind of an address's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerKind {
    /// A container, whose addresses are released when Docker reports its death.
    Container,
    /// Any other owner, such as `weave:expose`. Docker events never release its addresses.
    Other,
}

/// Addresses assigned to one ID. The ID is a container ID, `weave:expose`, or an IP address as
/// text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedRecord {
    pub id: OwnerId,
    /// Whether Docker events apply to the ID.
    pub is_container: bool,
    /// Addresses in order of allocation.
    pub cidrs: Vec<Cidr>,
}

/// Address records of this host.
#[derive(Debug, Default)]
pub(super) struct OwnedAddresses {
    /// Records by sequence number, so that listings are in order of allocation.
    records: BTreeMap<u64, OwnedRecord>,
    by_id: HashMap<OwnerId, u64>,
    by_addr: HashMap<Address, u64>,
    next: u64,
    /// Numbers of the records changed since [`OwnedAddresses::take_changes`].
    changed: BTreeSet<u64>,
}

impl OwnedAddresses {
    /// Restores saved records under their old numbers.
    pub(crate) fn from_records(records: BTreeMap<u64, OwnedRecord>) -> Self {
        let mut owned = Self::default();
        for (number, record) in records {
            let known = record
                .cidrs
                .iter()
                .any(|c| owned.by_addr.contains_key(&c.addr));
            if known || owned.by_id.contains_key(&record.id) || record.cidrs.is_empty() {
                // Duplicate or empty record: the next save removes it.
                owned.changed.insert(number);
                continue;
            }

            owned.by_id.insert(record.id.clone(), number);
            owned
                .by_addr
                .extend(record.cidrs.iter().map(|c| (c.addr, number)));
            owned.next = number.saturating_add(1);
            owned.records.insert(number, record);
        }

        owned
    }

    /// Returns the records changed since the last call, `None` for removed ones.
    pub(crate) fn take_changes(&mut self) -> BTreeMap<u64, Option<OwnedRecord>> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed
            .map(|n| (n, self.records.get(&n).cloned()))
            .collect()
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &OwnedRecord> {
        self.records.values()
    }

    /// Returns each address with its owner's ID.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (&OwnerId, Cidr)> {
        let records = self.records.values();
        records.flat_map(|r| r.cidrs.iter().map(|cidr| (&r.id, *cidr)))
    }

    fn get(&self, id: &str) -> Option<&OwnedRecord> {
        self.records.get(self.by_id.get(id)?)
    }

    pub(crate) fn addresses_of(&self, id: &str) -> &[Cidr] {
        self.get(id).map_or(&[], |r| &r.cidrs)
    }

    pub(crate) fn is_container(&self, id: &str) -> bool {
        self.get(id).is_some_and(|r| r.is_container)
    }

    pub(crate) fn owner(&self, addr: Address) -> Option<&str> {
        self.record_of(addr).map(|record| record.id.as_str())
    }

    pub(crate) fn record_of(&self, addr: Address) -> Option<&OwnedRecord> {
        self.records.get(self.by_addr.get(&addr)?)
    }

    /// Adds an address to the record of `id`. Does nothing if the address already has an owner.
    pub(crate) fn add(&mut self, id: &str, kind: OwnerKind, cidr: Cidr) {
        let is_container = kind == OwnerKind::Container;
        if self.by_addr.contains_key(&cidr.addr) {
            return;
        }

        let key = *self.by_id.entry(id.into()).or_insert(self.next);
        self.next = self.next.max(key.saturating_add(1));
        let record = self.records.entry(key).or_insert_with(|| OwnedRecord {
            id: id.into(),
            is_container,
            cidrs: Vec::new(),
        });

        record.is_container |= is_container;
        record.cidrs.push(cidr);
        self.by_addr.insert(cidr.addr, key);
        self.changed.insert(key);
    }

    /// Removes an address. Returns false if `id` does not own the address.
    pub(crate) fn remove(&mut self, id: &str, addr: Address) -> bool {
        let Some(&key) = self
            .by_id
            .get(id)
            .filter(|k| self.by_addr.get(&addr) == Some(k))
        else {
            return false;
        };

        self.by_addr.remove(&addr);
        if let Some(record) = self.records.get_mut(&key) {
            record.cidrs.retain(|c| c.addr != addr);
            if record.cidrs.is_empty() {
                self.records.remove(&key);
                self.by_id.remove(id);
            }
        }

        self.changed.insert(key);
        true
    }

    /// Removes all addresses of `id` and returns them.
    pub(crate) fn remove_all(&mut self, id: &str) -> Vec<Cidr> {
        let cidrs = self.addresses_of(id).to_vec();
        for cidr in &cidrs {
            self.remove(id, cidr.addr);
        }
        cidrs
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn cidr(addr: Address) -> Cidr {
        Cidr {
            addr,
            prefix_len: 24,
        }
    }

    #[test]
    fn records() {
        let mut owned = OwnedAddresses::default();
        owned.add("b", OwnerKind::Other, cidr(1));
        owned.add("a", OwnerKind::Container, cidr(2));
        owned.add("b", OwnerKind::Container, cidr(3));
        owned.add("c", OwnerKind::Container, cidr(3));

        assert_eq!(owned.owner(3), Some("b"));
        assert!(owned.is_container("b") && !owned.is_container("c"));

        let changes = owned.take_changes();
        let records: BTreeMap<u64, OwnedRecord> =
            changes.into_iter().map(|(n, r)| (n, r.unwrap())).collect();

        assert_eq!(records[&0].cidrs, [cidr(1), cidr(3)]);
        assert_eq!(records[&1].id, "a");
        assert!(owned.take_changes().is_empty());

        let mut owned = OwnedAddresses::from_records(records.clone());
        assert!(owned.take_changes().is_empty() && owned.records().eq(records.values()));
        assert!(!owned.remove("a", 1));
        assert!(owned.remove("b", 1));
        assert_eq!(owned.take_changes()[&0].as_ref().unwrap().cidrs, [cidr(3)]);

        assert_eq!(owned.owner(1), None);
        assert_eq!(owned.remove_all("b"), [cidr(3)]);
        assert_eq!(owned.take_changes(), BTreeMap::from([(0, None)]));
        assert_eq!(owned.remove_all("b"), []);

        owned.add("b", OwnerKind::Other, cidr(9));
        let ids: Vec<&str> = owned.records().map(|r| r.id.as_str()).collect();
        assert_eq!(ids, ["a", "b"], "the newer record comes last");
    }
}
