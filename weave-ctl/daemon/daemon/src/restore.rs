//! Builds the store that a host starts with after `weave restore` (control.md 8.8).
//!
//! `merge` combines the backup with what the host still knows: the containers in the kernel
//! (`PresentInterfaces`), and its own store if that is intact. Both are newer than the backup, so
//! they take precedence.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize as _;
use weave_endpoints::Record;
use weave_firewall::expose;
use weave_host_net::bridge::is_port;
use weave_host_net::weave_link::WeaveLink;
use weave_ipam::operations::EXPOSE;
use weave_ipam::owned::OwnedRecord;
use weave_ipam::persist::PersistedIpam;
use weave_membership::roster::Credentials;
use weave_mesh::address_book::KnownPeer;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_node::{KNOWN_PEERS_KEY, PeerIdentity, RestoreHold, names};
use weave_store::{StoreError, StoreSnapshot, StoredState, attached_key};
use weave_types::address::{Cidr, IpNetwork, ipv4};
use weave_types::name::PeerName;

use crate::inventory::NO_CONTAINER;
use crate::start::STOPPED;

/// Container ports and bridge addresses that this host has now.
pub struct PresentInterfaces {
    ports: Vec<Link>,
    on_bridge: Vec<Cidr>,
}

impl PresentInterfaces {
    /// Reads the current ports and bridge addresses from the kernel.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    pub async fn find(bridge: &str) -> Result<Self, NetError> {
        let nl = Netlink::current().await?;
        let mut ports = nl.links().await?;
        ports.retain(|link| is_port(&link.name));

        let mut on_bridge = Vec::new();
        if let Some(bridge) = nl.find_link(bridge).await? {
            on_bridge.extend(ipv4(&expose::addresses(&nl, &bridge).await?));
        }
        Ok(Self { ports, on_bridge })
    }
}

/// Merges a backup with the host's current state. `local` is the store that the host has now. The
/// result is marked as restored, so the host waits for confirmation before it resumes normal
/// operation.
///
/// # Errors
/// If a store has invalid values.
pub fn merge(
    mut backup: StoreSnapshot,
    local: Option<StoreSnapshot>,
    interfaces: &PresentInterfaces,
    credentials: Option<&Credentials>,
) -> Result<StoreSnapshot, StoreError> {
    let mut old = backup.load()?;
    let mut taken = drop_ended_containers(&mut backup, &old, &interfaces.ports);

    let mut current = StoredState::default();
    if let Some(local) = local {
        let stored = local.load()?;
        // Ignore a local store without a ring, which may just be the empty one created by a start
        // after the data loss.
        if stored
            .ipam
            .as_ref()
            .is_some_and(|ipam| !ipam.ring.entries.is_empty())
        {
            backup.values.extend(local.values);
            current = stored;
        }
    }

    let of_containers = current
        .ipam
        .iter()
        .flat_map(|ipam| ipam.owned.values())
        .filter(|record| record.id != EXPOSE);
    taken.extend(
        of_containers
            .flat_map(|record| &record.cidrs)
            .map(|cidr| cidr.ip()),
    );

    merge_settings(&mut current, &mut old, &taken);
    backup.set_exposed(&current.exposed);
    backup.set_services(&current.services);

    if let Some(ipam) = merge_addresses(old.ipam, current.ipam, &taken, &interfaces.on_bridge) {
        backup.set_ipam(ipam)?;
    }

    if let Some(mut identity) = current.identity.or(old.identity) {
        // Clear the instance number, so that the daemon chooses a new one. With the old one,
        // neighbours would mistake this host for a restart of the original, which may still be
        // running.
        identity.instance = 0;
        backup
            .values
            .insert(PeerIdentity::KEY.to_owned(), serde_json::json!(identity));
    }

    // Mark the store as cleanly stopped, or a backup of a running daemon would look like a crash.
    backup.set_flag(STOPPED, "yes");

    let hosts = credentials.map_or_else(|| remembered_peers(&backup), |ours| ours.roster.names());
    // If an earlier restore is still unconfirmed, keep its list of hosts. Hosts learnt since then
    // may have come from a revoked admin.
    backup
        .values
        .entry(RestoreHold::KEY.to_owned())
        .or_insert(RestoreHold::value(hosts));
    Ok(backup)
}

/// Moves the exposed addresses and the services from `old`, the backup, to `current`. Services
/// whose port is in use are skipped, and so are addresses that are now `taken`.
fn merge_settings(current: &mut StoredState, old: &mut StoredState, taken: &BTreeSet<IpAddr>) {
    for exposed in std::mem::take(&mut old.exposed) {
        match current
            .exposed
            .iter_mut()
            .find(|own| own.cidr == exposed.cidr)
        {
            Some(own) => own.uses.extend(exposed.uses),
            None if taken.contains(&exposed.cidr.ip()) => {}
            None => current.exposed.push(exposed),
        }
    }

    for service in std::mem::take(&mut old.services) {
        if current
            .services
            .iter()
            .all(|own| own.listen != service.listen)
        {
            current.services.push(service);
        }
    }
}

/// Removes the records and names of containers that have exited since the backup. Otherwise such a
/// container would release an address that a newer one now uses.
///
/// Returns the addresses for which the backup is outdated: those of the exited containers, and
/// those of newer containers, which the daemon claims at startup.
fn drop_ended_containers(
    backup: &mut StoreSnapshot,
    old: &StoredState,
    ports: &[Link],
) -> BTreeSet<IpAddr> {
    let addresses_of = |port: &Link| {
        port.identity()
            .map(|identity| identity.addrs)
            .unwrap_or_default()
    };
    let mut outdated: BTreeSet<_> = ports.iter().flat_map(addresses_of).collect();
    for (key, value) in &old.attached {
        #[expect(
            clippy::disallowed_methods,
            reason = "a damaged record matches no interface, so none is taken for current"
        )]
        let record = Record::deserialize(value).unwrap_or_default();
        let addresses: Vec<_> = record.networks().iter().map(IpNetwork::ip).collect();
        let present = ports.iter().find(|port| record.has(port)).map(addresses_of);
        if present.is_some_and(|present| addresses.iter().all(|address| present.contains(address)))
        {
            outdated.retain(|address| !addresses.contains(address));
        } else if !record.port.is_empty() {
            backup.values.remove(&attached_key(key));
            outdated.extend(addresses);
        }
    }

    backup.values.retain(|key, _| {
        names::decode(key).is_none_or(|(owner, address, _)| {
            owner.starts_with(NO_CONTAINER) || !outdated.contains(&address)
        })
    });
    outdated
}

/// Returns the newer ring, with the addresses of the bridge and those of the backup that nobody has
/// `taken` since.
fn merge_addresses(
    mut old: Option<PersistedIpam>,
    current: Option<PersistedIpam>,
    taken: &BTreeSet<IpAddr>,
    on_bridge: &[Cidr],
) -> Option<PersistedIpam> {
    let old_records = old
        .as_mut()
        .map(|old| std::mem::take(&mut old.owned))
        .unwrap_or_default();
    let mut state = current.or(old)?;

    let mut records: Vec<_> = std::mem::take(&mut state.owned).into_values().collect();
    let mut recorded: BTreeSet<_> = records
        .iter()
        .flat_map(|record| &record.cidrs)
        .map(|cidr| cidr.addr)
        .collect();

    // Record the bridge's addresses first. A restored host removes them from the bridge until the
    // restore is confirmed, possibly before the daemon has seen them.
    let of_bridge = OwnedRecord {
        id: EXPOSE.into(),
        is_container: false,
        cidrs: on_bridge.to_vec(),
    };
    let of_backup = old_records.into_values().map(|mut record| {
        record.cidrs.retain(|cidr| !taken.contains(&cidr.ip()));
        record
    });

    for mut new in std::iter::once(of_bridge).chain(of_backup) {
        new.cidrs.retain(|cidr| recorded.insert(cidr.addr));
        match records.iter_mut().find(|record| record.id == new.id) {
            Some(record) => record.cidrs.extend(new.cidrs),
            None if new.cidrs.is_empty() => {}
            None => records.push(new),
        }
    }

    state.owned = (0..).zip(records).collect();
    Some(state)
}

fn remembered_peers(store: &StoreSnapshot) -> BTreeSet<PeerName> {
    let peers = store
        .values
        .get(KNOWN_PEERS_KEY)
        .and_then(|peers| Vec::<KnownPeer>::deserialize(peers).ok());
    peers.into_iter().flatten().map(|peer| peer.name).collect()
}
