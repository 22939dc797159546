//! Gossip channel `weave-multicast` (wire.md 6.12). Each host publishes the multicast groups to
//! which it listens, and `MulticastChannel` derives from these the groups that each neighbour
//! needs. A host whose groups are unknown, or exceed the size limit, is treated as listening to all
//! groups.
//!
//! # Design
//!
//! ```text
//! IGMP, MLD at the bridge ──▶ read that interface's groups ──┬─▶ filter at each port
//!                                                            └─▶ gossip ──▶ filter for each next hop of a flood
//! ```
//!
//! A message of IGMP or MLD only tells the daemon which interface to look at
//! (`weave-ctl/dataplane/reconciler/src/multicast.rs`). Its groups are read from the kernel, in the
//! container's network namespace (`weave-ctl/kernel/container-net/src/listeners.rs`). A starting
//! daemon therefore knows all listeners without asking, and there are no queries, timers or
//! suppressed reports that could lose one. The bridge's own snooping stays off: it would depend on
//! a querier that any container can replace.
//!
//! Each host gossips one record with all its groups (`weave-ctl/control/node/src/multicast.rs`). A
//! neighbour needs the groups of all peers whose route leads through it. Floods keep their spanning
//! trees; sleeve and the BPF programs (`weave-ebpf/src/multicast.rs`) only skip copies that nobody
//! needs. The BPF programs use the filter map only for 1.5 s after the daemon has last confirmed
//! it. docs/reference/traffic.md lists the cases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::core::Mesh;
use weave_mesh::host_records::{HostChannel, HostRecordContent, HostRecords};
use weave_mesh::records::ChannelLimits;
use weave_mesh::signing::SignedSubject;
use weave_types::name::PeerName;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-multicast";
/// Limits, in groups. The longest message has room for all records.
pub const LIMITS: ChannelLimits = ChannelLimits {
    message: 4 << 20,
    per_origin: 1024,
    total: 65536,
    reserve: 0,
};
/// A record's size is charged as one group per `BYTES_PER_GROUP` bytes beyond the first
/// `FREE_BYTES`. This limits the size of fields that later versions may add.
const FREE_BYTES: usize = 256;
const BYTES_PER_GROUP: usize = 48;

/// Addresses of multicast groups.
pub type Groups = BTreeSet<IpAddr>;

/// Groups that each neighbour needs for itself and the peers behind it, with its short ID. A
/// neighbour that is not listed needs all.
pub type Filters = BTreeMap<PeerName, (Option<u16>, Groups)>;

/// What one host listens to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriptions {
    /// UID of the daemon process that published the record. The record is ignored after the host
    /// restarts, because the new daemon may run a different version.
    uid: u64,
    /// `None` for all groups.
    groups: Option<Groups>,
}

impl HostRecordContent for Subscriptions {
    const SUBJECT: SignedSubject = SignedSubject::Multicast;
    const LIMITS: ChannelLimits = LIMITS;

    fn size(&self, bytes: usize) -> usize {
        let listed = self.groups.as_ref().map_or(0, Groups::len);
        listed.max(bytes.saturating_sub(FREE_BYTES) / BYTES_PER_GROUP)
    }

    fn fallback(&self) -> Option<Self> {
        Some(Self {
            uid: self.uid,
            groups: None,
        })
    }

    /// The first version is derived from the clock, so that it is normally higher than those of an
    /// earlier daemon.
    fn first_version(unix_now: i64) -> u64 {
        unix_now.unsigned_abs() << 20
    }
}

/// State of the channel.
pub struct MulticastChannel {
    hosts: HostRecords<Subscriptions>,
    /// Whether the topology has changed since `filters` were computed.
    is_stale: bool,
    is_end_to_end: bool,
    filters: Filters,
}

impl MulticastChannel {
    /// Creates the channel of the daemon with this name and UID.
    #[must_use]
    pub fn new(peer: PeerName, uid: u64) -> Self {
        Self {
            hosts: HostRecords::new(peer, Subscriptions { uid, groups: None }, &[]),
            is_stale: false,
            is_end_to_end: false,
            filters: Filters::new(),
        }
    }

    /// Sets the groups to which this host listens; `None` for all.
    pub fn listen(&mut self, out: &mut dyn ChannelContext, groups: Option<Groups>) {
        let groups = groups.filter(|groups| groups.len() <= LIMITS.per_origin);
        let uid = self.hosts.own().uid;
        self.hosts.set_own(out, Subscriptions { uid, groups });
    }

    /// Runs the periodic tasks. Must be called every few seconds.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        self.hosts.tick(out);
    }

    /// Notes a change of routes or short IDs.
    pub fn topology_changed(&mut self) {
        self.is_stale = true;
    }

    /// Returns the filters, if they have changed. They apply to floods from any origin. With
    /// `is_end_to_end`, each peer gets its own copy of a packet, so there is one filter per peer
    /// instead of one per neighbour.
    pub fn take_filters(&mut self, mesh: &Mesh, is_end_to_end: bool) -> Option<Filters> {
        self.is_stale |= std::mem::replace(&mut self.is_end_to_end, is_end_to_end) != is_end_to_end;
        self.is_stale |= !self.hosts.take_changed().is_empty();
        if !std::mem::take(&mut self.is_stale) {
            return None;
        }

        let current: BTreeMap<PeerName, &Groups> = mesh
            .peers()
            .filter_map(|peer| {
                let record = self.hosts.get(peer.name)?;
                (record.uid == peer.uid).then_some((peer.name, record.groups.as_ref()?))
            })
            .collect();

        let mut filters = Filters::new();
        let mut unfiltered = BTreeSet::new();
        for (to, via) in mesh.flood_branches() {
            let via = if is_end_to_end { to } else { via };
            let id = mesh.short_id_of(via).map(|id| id.get());
            let (_, needed) = filters.entry(via).or_insert((id, Groups::new()));
            match current.get(&to) {
                Some(groups) => needed.extend(*groups),
                None => drop(unfiltered.insert(via)),
            }
        }
        filters.retain(|via, _| !unfiltered.contains(via));

        if filters == self.filters {
            return None;
        }
        self.filters.clone_from(&filters);
        Some(filters)
    }
}

impl HostChannel for MulticastChannel {
    type Content = Subscriptions;

    fn hosts(&self) -> &HostRecords<Subscriptions> {
        &self.hosts
    }

    fn hosts_mut(&mut self) -> &mut HostRecords<Subscriptions> {
        &mut self.hosts
    }
}
