//! Derives the networks of the cluster from the hosts' records (control.md 11.2).

use std::collections::{BTreeMap, BTreeSet};

use weave_mesh::sanitize;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{MAX_NETWORKS, Network, NetworkEntry, NetworkStanding, NetworkUser};

use crate::channel::{NetworkDefinition, UsageRecord};
use crate::pool::SubnetUnion;

/// Returns the networks that the records name, if `accepts` approves their subnets or this host
/// uses them. `own` is this host.
pub(crate) fn entries<'a>(
    records: impl Iterator<Item = &'a UsageRecord>,
    accepts: impl Fn(Cidr) -> bool,
    own: PeerName,
) -> Vec<NetworkEntry> {
    let mut entries: BTreeMap<&Network, NetworkEntry> = BTreeMap::new();
    let mut confirmed: BTreeMap<&Network, i64> = BTreeMap::new();
    for record in records {
        for NetworkDefinition { created, network } in &record.content.confirmed {
            let oldest = confirmed.entry(network).or_insert(*created);
            *oldest = (*oldest).min(*created);
        }

        for used in &record.content.uses {
            let network = &used.definition.network;
            let entry = entries.entry(network).or_insert_with(|| NetworkEntry {
                network: network.clone(),
                state: NetworkStanding::Active,
                created: i64::MAX,
                users: Vec::new(),
                local: BTreeSet::new(),
            });
            entry.created = entry.created.min(used.definition.created);
            entry.users.push(NetworkUser {
                peer: record.peer,
                nickname: sanitize::printable(record.content.nickname.as_bytes()).into_owned(),
                holders: used.holders.clone(),
            });
            if record.peer == own {
                entry.local.clone_from(&used.holders);
            }
        }
    }

    let mut entries: Vec<_> = entries.into_values().collect();
    // Always keep the networks that this host uses, so that they stay isolated whatever its options
    // or other hosts say.
    entries.retain(|entry| !entry.local.is_empty() || accepts(entry.network.subnet));
    for entry in &mut entries {
        entry.created = confirmed
            .get(&entry.network)
            .copied()
            .unwrap_or(entry.created);
    }

    entries.sort_by_key(|entry| (!confirmed.contains_key(&entry.network), entry.created));
    mark_conflicts(&mut entries);
    entries.sort_by_key(|entry| entry.local.is_empty());
    entries.truncate(MAX_NETWORKS);
    entries
}

/// Marks each network that conflicts with an earlier one in the list: as blocked if their subnets
/// overlap, or as superseded if they have the same name.
fn mark_conflicts(entries: &mut [NetworkEntry]) {
    let mut subnets = SubnetUnion::default();
    let mut names = BTreeSet::new();
    for entry in entries {
        if subnets.overlaps(entry.network.subnet) {
            entry.state = NetworkStanding::Blocked;
            continue;
        }

        subnets.insert(entry.network.subnet);
        if !names.insert(entry.network.name.clone()) {
            entry.state = NetworkStanding::Superseded;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn record(host: u8, created: i64, name: &str, subnet: &str) -> UsageRecord {
        let network = json!({"name": name, "subnet": subnet, "internal": false});
        let uses = json!([{"created": created, "network": network, "holders": ["user"]}]);
        let peer = format!("00:00:00:00:00:{host:02x}");
        serde_json::from_value(
            json!({"peer": peer, "nickname": "", "version": 1, "uses": uses, "occupied": []}),
        )
        .unwrap()
    }

    #[test]
    fn the_older_network_keeps_its_name_and_its_subnet() {
        let records = [
            record(1, 9, "shop", "10.40.0.0/22"),
            record(2, 1, "shop", "10.40.0.0/22"),
            record(3, 2, "shop", "10.40.4.0/22"),
            record(4, 3, "wiki", "10.40.1.0/24"),
            record(5, 4, "wiki", "10.40.8.0/22"),
            record(6, 0, "takes-the-default-network", "10.32.0.0/13"),
            record(7, 0, "has-host-bits", "10.40.0.1/22"),
        ];
        let pool: Cidr = "10.40.0.0/13".parse().unwrap();
        let accepts = |subnet| crate::pool::is_subnet(subnet) && pool.includes(subnet);

        let entries = entries(records.iter(), accepts, records[0].peer);
        let states: Vec<_> = entries
            .iter()
            .map(|entry| (entry.state, entry.users.len()))
            .collect();

        assert_eq!(
            states,
            [
                (NetworkStanding::Active, 2),
                (NetworkStanding::Superseded, 1),
                (NetworkStanding::Blocked, 1),
                (NetworkStanding::Active, 1)
            ]
        );
    }
}
