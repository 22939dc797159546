//! Decides which hosts' policy records to trust (control.md 6.4).
//!
//! `PolicyMembers` gives each host a standing: present, absent, or stranger. Containers keep
//! running when their host's daemon stops, so the records of an absent member still apply. The
//! records of a stranger, which this host has never had a route to, are ignored.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use weave_membership::roster::{HostRole, Roster};
use weave_mesh::records::OriginStanding;
use weave_policy::records::{Endpoint, PolicyRecords};
use weave_policy::world::{AddressOwner, World};
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;
use weave_types::network::Networks;

use super::PolicyContext;
use crate::{InvalidValue, SavedNodeState, Updates};

/// Prefix of the keys in the store.
const PREFIX: &str = "policy:member:";
/// Time allowed for a restarted daemon to publish its containers again. It is long enough for a
/// relay through Weave Net peers, which gossip every 30 s.
const REPUBLISHED_WITHIN: Duration = Duration::from_secs(60);

/// Hosts to which this host has had a working route for containers' traffic.
pub(super) struct PolicyMembers {
    hosts: BTreeSet<PeerName>,
    /// Whether the topology has changed since the last review.
    is_stale: bool,
    /// Number of documents of absent hosts that were removed for lack of room.
    dropped_documents: usize,
    /// Hosts with containers that own address space, or did until they were last seen.
    owners: BTreeSet<PeerName>,
    /// For each host whose daemon has restarted but not republished its containers, the time at
    /// which this was first noticed.
    silent_since: BTreeMap<PeerName, Now>,
    ipv6: Option<Ipv6Range>,
    /// Addresses that each host may label; `None` without host keys.
    pub(super) allowed: Option<Arc<AllowedAddresses>>,
    /// External networks that this host has not joined, if there are any.
    pub(super) unjoined: Option<Networks>,
}

impl PolicyMembers {
    pub(super) fn restore(
        saved: &SavedNodeState,
        ipv6: Option<Ipv6Range>,
    ) -> Result<Self, InvalidValue> {
        let hosts = saved.prefixed::<bool>(PREFIX)?;
        let ring = saved.addresses.as_ref().map(|saved| &saved.ring);
        Ok(Self {
            hosts: hosts.keys().filter_map(|name| name.parse().ok()).collect(),
            is_stale: true,
            dropped_documents: 0,
            owners: ring.map(|ring| ring.owners()).unwrap_or_default(),
            silent_since: BTreeMap::new(),
            ipv6,
            allowed: None,
            unjoined: None,
        })
    }

    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    pub(super) fn dropped_documents(&self) -> usize {
        self.dropped_documents
    }

    /// Returns a function that gives the standing of a host. Owners of address space are members
    /// too.
    pub(super) fn standing<'a>(
        &'a self,
        context: &PolicyContext<'a>,
    ) -> impl Fn(PeerName) -> OriginStanding + use<'a> {
        let mesh = context.mesh;
        let owners = context.owners();
        move |host| match mesh.peer(host) {
            Some(_) => OriginStanding::Present,
            None if self.hosts.contains(&host) || owners.contains(&host) => OriginStanding::Absent,
            None => OriginStanding::Stranger,
        }
    }

    /// Updates the set of members after a change to the topology or the address ring. Returns
    /// whether verdicts may have changed.
    pub(super) fn review(
        &mut self,
        context: &PolicyContext<'_>,
        records: &mut PolicyRecords,
        unsaved: &mut Updates,
    ) -> bool {
        let review = records.review(self.standing(context));
        self.dropped_documents += review.dropped_documents;
        self.is_stale = false;

        for (host, _) in context
            .mesh
            .unicast_routes()
            .filter(|(_, hop)| hop.is_some())
        {
            if self.hosts.insert(host) {
                unsaved.insert(format!("{PREFIX}{host}"), Some(Value::Bool(true)));
            }
        }

        // Forget the unreachable members that have no records left. An absent member only becomes a
        // stranger once its last record is gone.
        let gone = self.hosts.extract_if(.., |host| {
            context.mesh.peer(*host).is_none()
                && records.standing(*host) == OriginStanding::Stranger
        });
        for host in gone {
            unsaved.insert(format!("{PREFIX}{host}"), None);
        }

        review.has_changed
    }

    /// Returns the hosts that no longer maintain their container records: hosts that have gone back
    /// to Weave Net, and absent hosts that were removed or have lost their address space. Their
    /// stale labels would otherwise apply to the next containers with those addresses.
    ///
    /// `is_in_use` says whether records are gossiped through Weave Net peers.
    pub(super) fn departed(
        &mut self,
        context: &PolicyContext<'_>,
        records: &PolicyRecords,
        is_in_use: bool,
    ) -> Vec<PeerName> {
        let mesh = context.mesh;
        let now = context.time.now;
        let hosts = records.hosts();
        let owners = context.owners();

        self.owners.retain(|host| hosts.contains_key(host));
        self.owners
            .extend(owners.iter().filter(|host| hosts.contains_key(host)));

        let mut silent_before = std::mem::take(&mut self.silent_since);
        let mut departed = Vec::new();
        for (host, run) in &hosts {
            let has_departed = match mesh.peer(*host) {
                None => {
                    mesh.has_left(*host) || (self.owners.contains(host) && !owners.contains(host))
                }
                Some(_) if mesh.is_weave_net(*host) => true,
                // Only direct neighbours announce which implementation they run. For any other
                // host, assume Weave Net if its new daemon publishes nothing for a while.
                Some(peer) if is_in_use && ![0, peer.uid].contains(run) => {
                    let since = silent_before.remove(host).unwrap_or(now);
                    self.silent_since.insert(*host, since);
                    now >= since + REPUBLISHED_WITHIN
                }
                Some(_) => false,
            };
            if has_departed {
                departed.push(*host);
            }
        }

        departed
    }

    pub(super) fn ipv6(&self) -> Option<Ipv6Range> {
        self.ipv6
    }

    /// Returns the host in whose address space an address lies.
    pub(super) fn owner(&self, context: &PolicyContext<'_>, address: IpAddr) -> Option<PeerName> {
        context
            .allocator?
            .ring()
            .owner(match address.to_canonical() {
                IpAddr::V4(address) => address.into(),
                IpAddr::V6(address) => self.ipv6?.implied_by(address)?,
            })
    }

    /// Adds to a snapshot the address space of each other host that is restricted to certain
    /// projects.
    pub(super) fn add_limited_hosts(
        &self,
        own: PeerName,
        records: &PolicyRecords,
        world: &mut World,
    ) {
        let mut limited = records
            .locked()
            .map(Roster::scoped_members)
            .unwrap_or_default();
        limited.remove(&own);

        for (space, owner) in self.allowed.iter().flat_map(|allowed| &allowed.owners) {
            if let Some(host) = limited.get(owner) {
                world.limit(*space, &host.nickname, &host.grants.projects);
            }
        }
    }

    /// Adds to a snapshot the remote containers on external networks that this host has not joined.
    pub(super) fn add_unjoined(
        &self,
        context: &PolicyContext<'_>,
        records: &PolicyRecords,
        world: &mut World,
    ) {
        let Some(networks) = &self.unjoined else {
            return;
        };

        let limited = records
            .locked()
            .map(Roster::scoped_members)
            .unwrap_or_default();

        for (host, endpoint) in records.remote_endpoints() {
            let may_run = limited
                .get(&host)
                .is_none_or(|host| host.may_run(&endpoint.workload.namespace));
            for &address in &endpoint.addresses {
                if may_run
                    && networks.at(address).is_some()
                    && self.owner(context, address) == Some(host)
                {
                    let holder = AddressOwner {
                        workload: Arc::clone(&endpoint.workload),
                        instance: endpoint.since,
                    };
                    world.unjoined.insert(address, holder);
                }
            }
        }
    }

    /// Returns the addresses of other hosts' containers, each with its host.
    ///
    /// An address is in use even if the container's labels are ignored, for example because its
    /// host may not run that project. With host keys, addresses that the host may not use are
    /// skipped.
    pub(super) fn remote_addresses(
        &self,
        records: &PolicyRecords,
    ) -> impl Iterator<Item = (PeerName, IpAddr)> {
        let claims = records.remote_endpoints().flat_map(|(host, endpoint)| {
            endpoint
                .addresses
                .iter()
                .map(move |address| (host, *address))
        });
        let allowed = self.allowed.as_ref();
        claims.filter(move |(host, address)| {
            allowed.is_none_or(|allowed| allowed.allows(*host, address.to_canonical()))
        })
    }

    /// Returns the containers of other hosts. If two claim the same address, the winner comes later
    /// in the list.
    pub(super) fn remote_containers<'a>(
        &self,
        context: &PolicyContext<'_>,
        records: &'a PolicyRecords,
        counts: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Cow<'a, Endpoint>> {
        records.credible_endpoints(
            context.time.unix_ms,
            self.standing(context),
            |address| self.owner(context, address),
            self.allowed.as_deref(),
            counts,
        )
    }
}

/// Adds the ports that other hosts publish to a snapshot that has their containers.
pub(super) fn add_published_ports(
    context: &PolicyContext<'_>,
    records: &PolicyRecords,
    world: &mut World,
) {
    if !world.has_admin_denials() {
        return;
    }

    let mut hosts = BTreeMap::new();
    for (host, endpoint) in records
        .remote_endpoints()
        .filter(|(_, endpoint)| !endpoint.published.is_empty())
    {
        // Several containers may claim an address. Only use an address that this container has won.
        let won = endpoint.addresses.iter().find(|address| {
            let mut owners = world
                .owners
                .get(address)
                .into_iter()
                .chain(world.unjoined.get(address));
            owners.any(|holder| holder.instance == endpoint.since)
        });
        if let Some(&server) = won {
            let addresses = hosts
                .entry(host)
                .or_insert_with(|| underlay_addresses(context, records, host));
            world.add_published_elsewhere(addresses, server, &endpoint.published);
        }
    }
}

fn is_admin(roster: &Roster, name: PeerName) -> bool {
    roster
        .hosts()
        .values()
        .any(|host| host.name == name && host.is_member() && host.role == HostRole::Admin)
}

/// Returns the underlay addresses of a host. The addresses that the host reports itself are only
/// trusted if it may change policies anyway. Otherwise it could block access to any server by
/// claiming that server's address.
fn underlay_addresses(
    context: &PolicyContext<'_>,
    records: &PolicyRecords,
    host: PeerName,
) -> BTreeSet<IpAddr> {
    let mut all = context.mesh.observed_addresses_of(host);
    if records.locked().is_none_or(|roster| is_admin(roster, host)) {
        all.extend(context.mesh.addresses_of(host));
    }
    all.iter().map(SocketAddr::ip).collect()
}
