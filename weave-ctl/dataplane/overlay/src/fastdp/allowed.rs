//! Computes the BPF map that lists the source addresses which each host may use
//! (`weave-ebpf/src/allowed.rs`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weave_common::allowed::{AllowedEntry, AllowedKey};
use weave_common::host_ip;
use weave_types::address::IpNetwork;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use crate::forwarding::ForwardingTables;

/// Contents of the map. Each prefix is given as a key and a length in bits.
pub(super) type Prefixes = BTreeMap<(AllowedKey, u32), AllowedEntry>;

/// The data from which the map's entries are computed.
#[derive(Default)]
pub(super) struct AllowedMapInput {
    /// `None` in a cluster without host keys. Also `None` after a restart until the addresses are
    /// known, so that the previous daemon's entries stay in the map.
    addresses: Option<Arc<AllowedAddresses>>,
    own_name: Option<PeerName>,
    /// Last known short ID of each host. A host that leaves the topology keeps its ID here, because
    /// the kernel keeps its next hop too.
    short_ids: BTreeMap<PeerName, u16>,
    /// Whether the BPF map is up to date with these fields.
    pub(super) is_written: bool,
}

fn key(space: u32, prefix: IpNetwork) -> (AllowedKey, u32) {
    let address_bits = if prefix.is_ipv4() { 32 } else { 128 };
    let bits = AllowedKey::BITS - address_bits + u32::from(prefix.prefix());
    (AllowedKey::new(space, host_ip(prefix.ip())), bits)
}

impl AllowedMapInput {
    /// Takes the short IDs from the entries of an earlier daemon.
    pub(super) fn adopt(prefixes: &Prefixes) -> Self {
        let short_ids = prefixes
            .values()
            .filter(|entry| entry.value & AllowedEntry::HOST != 0)
            .filter_map(|entry| {
                let name = PeerName::from_bytes(&entry.name)?;
                Some((name, entry.value & AllowedEntry::SHORT_ID))
            })
            .collect();

        Self {
            short_ids,
            ..Self::default()
        }
    }

    pub(super) fn set_addresses(&mut self, addresses: Option<Arc<AllowedAddresses>>) {
        self.is_written &= self.addresses == addresses;
        self.addresses = addresses;
    }

    /// Takes the short IDs from the topology. A host that has left the topology keeps its ID until
    /// another host uses it.
    pub(super) fn set_hosts(&mut self, tables: &ForwardingTables) {
        let mut by_id = BTreeMap::new();
        let vanished = self
            .short_ids
            .iter()
            .filter(|(name, _)| !tables.short_ids.contains_key(name));
        for (name, id) in vanished.chain(&tables.short_ids) {
            by_id.insert(*id, *name);
        }

        let short_ids = by_id.into_iter().map(|(id, name)| (name, id)).collect();
        self.is_written &= self.short_ids == short_ids && self.own_name == tables.own_name;
        self.short_ids = short_ids;
        self.own_name = tables.own_name;
    }

    /// Returns the entries of the map, or `None` if the allowed addresses are not known. Hosts
    /// without a short ID get no entries.
    pub(super) fn prefixes(&self) -> Option<Prefixes> {
        let addresses = self.addresses.as_deref()?;
        let mut prefixes = Prefixes::new();

        for (space, list) in [
            (AllowedKey::GRANTS, &addresses.grants),
            (AllowedKey::HIDDEN, &addresses.hidden),
        ] {
            for (host, prefix) in list {
                let Some(entry) = self.host_entry(*host, 0) else {
                    continue;
                };

                let id = u32::from(entry.value & AllowedEntry::SHORT_ID);
                prefixes.insert(key(space | id, *prefix), entry);
                let is_other_grantee = space == AllowedKey::GRANTS && Some(*host) != self.own_name;
                if is_other_grantee && addresses.owner(prefix.ip()).is_none() {
                    prefixes.insert(key(AllowedKey::RECEIVERS, *prefix), entry);
                }
            }
        }

        for (prefix, owner) in &addresses.owners {
            let entry = self.host_entry(*owner, AllowedEntry::OWNER);
            prefixes.extend(entry.map(|entry| (key(AllowedKey::RECEIVERS, *prefix), entry)));
        }

        for address in addresses.broadcasts.iter().copied().map(IpAddr::V4) {
            // One subnet's broadcast address can be a container's address in a wider subnet, so
            // keep the owner in the entry.
            let owner = addresses.owner(address);
            let mut entry = owner
                .and_then(|owner| self.host_entry(owner, AllowedEntry::OWNER))
                .unwrap_or_default();
            entry.value |= AllowedEntry::BROADCAST;
            prefixes.insert(key(AllowedKey::RECEIVERS, address.into()), entry);
        }

        Some(prefixes)
    }

    /// Returns the entry that refers to a host; `None` if the host has no short ID.
    fn host_entry(&self, host: PeerName, flags: u16) -> Option<AllowedEntry> {
        Some(AllowedEntry {
            name: host.to_bytes(),
            value: AllowedEntry::HOST | flags | self.short_ids.get(&host)?,
        })
    }
}
