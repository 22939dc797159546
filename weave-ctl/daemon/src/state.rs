//! Groups of fields that belong together in the state of the event loop (see [`Daemon`](super::core::Daemon)).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, PoisonError};

use weave_dns::zone::SharedZone;
use weave_mesh::ConnId;
use weave_mesh::handshake::Features;
use weave_mesh::name_claim::Claim;
use weave_mesh::routes::Tree;
use weave_net::Netlink;
use weave_overlay::forwarding::Forwarding;
use weave_types::Now;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;

use super::calls::PendingCalls;
use super::connections::{Connections, LocalFeatures};
use super::disk_failure::DiskFailure;
use super::exposure::Exposure;
use super::known_addresses::KnownAddresses;
use super::pending_writes::PendingWrites;
use super::port_rules::PortRules;
use super::repairs::RepairLog;
use super::saved_names::SavedNames;
use super::saver::Saver;
use super::send_quota::SendQuota;
use super::starting::Starting;
use super::traffic_rules::TrafficRules;
use crate::store::{Identity, Store};

/// This host as a peer of the mesh.
pub(crate) struct LocalPeer {
    pub(crate) name: PeerName,
    /// UID that distinguishes restarts of one peer (wire.md 1.2).
    pub(crate) uid: u64,
    /// Saved identity, which includes the name.
    pub(crate) identity: Identity,
    /// Features that this host sends in handshakes.
    pub(crate) features: LocalFeatures,
    /// Claim to the name, as announced last.
    pub(crate) claim: Option<Claim>,
    /// Whether another name has been saved, with which the daemon has to restart.
    pub(crate) renamed: bool,
}

impl LocalPeer {
    pub(crate) fn new(uid: u64, identity: Identity, features: LocalFeatures) -> Self {
        Self {
            name: identity.name,
            uid,
            identity,
            features,
            claim: None,
            renamed: false,
        }
    }

    /// Changes the features for future handshakes.
    pub(crate) fn update_features(&self, change: impl FnOnce(&mut Features)) {
        change(&mut self.features.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Network configuration of this host.
pub(crate) struct Host {
    /// Netlink socket in the host's network namespace.
    pub(crate) nl: Netlink,
    /// Interface index of the bridge, once known.
    pub(crate) bridge: Option<u32>,
    /// Container interfaces in the bridge, by index; the value is the hairpin setting.
    pub(crate) ports: BTreeMap<u32, bool>,
    /// Whether the kernel has netkit; `None` until probed.
    pub(crate) has_netkit: Option<bool>,
    /// Container interfaces that are misconfigured, with the time at which that was first seen.
    pub(crate) misconfigured: BTreeMap<u32, Now>,
    /// Addresses of this host, as last seen.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// Addresses of the bridge (`weave expose`).
    pub(crate) exposure: Exposure,
    /// Firewall rules that protect the mesh ports.
    pub(crate) port_rules: PortRules,
    /// Firewall rules that let container traffic pass.
    pub(crate) traffic_rules: TrafficRules,
    /// Network policy in force, for the relays of services.
    pub(crate) enforced: crate::policy::Enforced,
    /// History of automatic repairs.
    pub(crate) repair_log: RepairLog,
}

impl Host {
    pub(crate) fn new(
        nl: Netlink,
        exposure: Exposure,
        port_rules: PortRules,
        traffic_rules: TrafficRules,
    ) -> Self {
        Self {
            nl,
            bridge: None,
            ports: BTreeMap::new(),
            has_netkit: None,
            misconfigured: BTreeMap::new(),
            addresses: BTreeSet::new(),
            exposure,
            port_rules,
            traffic_rules,
            enforced: crate::policy::Enforced::default(),
            repair_log: RepairLog::new(Now::ZERO),
        }
    }
}

/// WeaveDNS on this host.
pub(crate) struct Dns {
    /// DNS answers, shared with the server.
    pub(crate) zone: SharedZone,
    /// Signals each change of the zone.
    pub(crate) changed: tokio::sync::watch::Sender<()>,
    /// Handle of the DNS server; `None` if disabled.
    pub(crate) server: Option<weave_dns::server::Handle>,
    /// Peers with a unicast route, including this host; answers prefer their names.
    pub(crate) reachable: BTreeSet<PeerName>,
    /// IPv6 range of the containers of each peer, from which the answers in the zone were derived.
    pub(crate) ipv6_ranges: BTreeMap<PeerName, Ipv6Range>,
    pub(crate) saved_names: SavedNames,
    /// Names that an earlier daemon saved: registered (`true`) or removed by the user. Empty once restored.
    pub(crate) stored_names: BTreeMap<String, bool>,
}

impl Dns {
    pub(crate) fn new(
        local: PeerName,
        zone: SharedZone,
        server: Option<weave_dns::server::Handle>,
        stored_names: BTreeMap<String, bool>,
    ) -> Self {
        Self {
            zone,
            changed: tokio::sync::watch::Sender::default(),
            server,
            reachable: BTreeSet::from([local]),
            ipv6_ranges: BTreeMap::new(),
            saved_names: SavedNames::default(),
            stored_names,
        }
    }
}

/// Persistent state, and the writes that are in progress.
pub(crate) struct Storage {
    pub(crate) store: Arc<Store>,
    /// Thread that saves the allocator's changes.
    pub(crate) saver: Saver,
    pub(crate) failure: DiskFailure,
    /// Updates of names, peers and network policy.
    pub(crate) pending: PendingWrites,
    /// Whether the file of [`write_member_file`](super::core::Daemon::write_member_file) is known to be up to date.
    pub(crate) member_file_written: bool,
}

impl Storage {
    /// Starts the thread that saves into the store.
    pub(crate) fn new(store: Arc<Store>) -> anyhow::Result<Self> {
        Ok(Self {
            saver: Saver::new(Arc::clone(&store))?,
            store,
            failure: DiskFailure::default(),
            pending: PendingWrites::default(),
            member_file_written: false,
        })
    }
}

/// API calls that cannot be answered yet.
pub(crate) struct Calls {
    /// Calls that wait for the allocator or the disk.
    pub(crate) pending: PendingCalls,
    /// Calls delayed until the start is complete; `None` afterwards.
    pub(crate) starting: Option<Starting>,
}

impl Default for Calls {
    fn default() -> Self {
        Self {
            pending: PendingCalls::default(),
            starting: Some(Starting::default()),
        }
    }
}

/// Forwarding tables, as last computed.
pub(crate) struct ForwardingState {
    pub(crate) tables: Forwarding,
    /// Spanning trees for broadcast, by origin.
    pub(crate) floods: BTreeMap<PeerName, Tree>,
    /// Whether the tables have to be computed again at the end of this iteration of the event loop.
    pub(crate) is_stale: bool,
}

impl ForwardingState {
    pub(crate) fn new(tables: Forwarding) -> Self {
        Self {
            tables,
            floods: BTreeMap::new(),
            is_stale: true,
        }
    }
}

/// TCP control connections and their limits.
pub(crate) struct Transport {
    pub(crate) connections: Connections,
    /// Addresses of known peers, shared with the task that accepts connections.
    pub(crate) known_addresses: Arc<KnownAddresses>,
    /// Connections that may have something to send and room for it.
    pub(crate) writable: BTreeSet<ConnId>,
    pub(crate) send_quota: SendQuota,
}

impl Transport {
    pub(crate) fn new(connections: Connections, known_addresses: Arc<KnownAddresses>) -> Self {
        Self {
            connections,
            known_addresses,
            writable: BTreeSet::new(),
            send_quota: SendQuota::default(),
        }
    }
}
