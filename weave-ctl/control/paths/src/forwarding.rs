//! Computes the contents of the BPF forwarding maps from the mesh topology and the state of the
//! paths. `Forwarding` turns a `ForwardingView` into `ForwardingTables`, and does no I/O.
//!
//! A peer whose daemon has died or restarts disappears from the topology at once, but its kernel
//! goes on forwarding. Its next hop is therefore retained: for a minute in any case, and then for as
//! long as the peer has its addresses. Next hops on sleeve are not retained, because sleeve ends
//! with its daemon.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weave_common::{DECRYPTED_MARK, FLOOD_SLEEVE, FloodHops, Ipv6, NextHop, VxlanSender, host_ip};
use weave_mesh::routes::BroadcastTree;
use weave_types::Now;
use weave_types::name::{PeerName, ShortId};

/// Time for which the next hop of a vanished peer is retained. It equals the timeout after which a
/// silent path counts as dead (wire.md 8.6).
pub(crate) const RETENTION: Duration = Duration::from_secs(60);
/// Longest time for which a retention is renewed. A host without its daemon enforces the rules that
/// it last had. Other hosts keep reused addresses away from those rules only while they remember its
/// containers, which is for seven days (control.md 6.4).
const MAX_RETENTION: Duration = Duration::from_hours(6 * 24);

/// Fast path to a neighbour, resolved down to the network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FastPath {
    /// Outer destination address.
    pub remote: IpAddr,
    /// Outer source address.
    pub local: IpAddr,
    /// UDP destination port.
    pub port: u16,
    /// Index of the underlay interface.
    pub ifindex: u32,
    /// Index of the VXLAN device for `port`.
    pub vxlan_ifindex: u32,
    /// Maximum inner IP packet size, in bytes.
    pub mtu: u32,
    /// The kernel must not fragment VXLAN packets on this path; [`NextHop::MTU_LIMITED`] gives the
    /// reasons. Packets longer than `mtu` are left to userspace, which fragments them.
    pub mtu_limited: bool,
    /// Packets in both directions must be protected by ESP.
    pub encrypted: bool,
    /// See [`NextHop::tunnel`].
    pub tunnel: u16,
    /// Packets from the neighbour may skip this host's stack.
    pub bypasses_on_receive: bool,
    /// Packets to the neighbour skip this host's stack.
    pub bypasses_on_send: bool,
    /// Outer Ethernet destination and source addresses, if known.
    pub macs: Option<([u8; 6], [u8; 6])>,
    /// The path is established and healthy.
    pub usable: bool,
}

/// Sleeve path to a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SleevePath {
    /// Maximum inner IP packet size, in bytes.
    pub mtu: u32,
    /// The path is established and healthy.
    pub usable: bool,
}

/// Overlay in use towards a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlay {
    /// VXLAN, written by the BPF programs.
    Fastdp,
    /// UDP, written by userspace.
    Sleeve,
}

/// Topology and path state from which the tables are computed.
#[derive(Debug, Clone, Default)]
pub struct ForwardingView {
    /// Short ID of this host.
    pub own_id: u32,
    /// Short IDs of the other peers. Peers that do not own their short ID are left out.
    pub peers: BTreeMap<PeerName, ShortId>,
    /// Neighbour through which each reachable peer is reached.
    pub routes: BTreeMap<PeerName, PeerName>,
    /// Fast paths by neighbour, including unusable ones.
    pub fast_paths: BTreeMap<PeerName, FastPath>,
    /// Peers with which the fast path is tried, including those whose tunnel does not exist yet.
    pub tries_fast_path: BTreeSet<PeerName>,
    /// Sleeve paths by neighbour, including unusable ones.
    pub sleeve_paths: BTreeMap<PeerName, SleevePath>,
    /// Overlay in use by neighbour. Neighbours without a usable path are absent.
    pub overlays: BTreeMap<PeerName, Overlay>,
    /// Broadcast trees by origin, including the tree of this host.
    pub floods: BTreeMap<PeerName, BroadcastTree>,
    /// Whether all origins share one broadcast tree, as they do in a partial mesh.
    pub shares_tree: bool,
    /// Name of this host.
    pub own_name: Option<PeerName>,
    /// Peers that are no longer connected to this host, but whose last topology record still lists
    /// that connection. Most likely their daemon is dead and their kernel still forwards.
    pub orphans: BTreeSet<PeerName>,
    /// Reachable peers whose path is only opened when there is traffic. Their frames are sent to
    /// sleeve, so that the daemon notices the first one.
    pub on_demand: BTreeSet<PeerName>,
    /// Overlay MTU of this host, in bytes.
    pub mtu: u32,
}

impl ForwardingView {
    /// Returns the short ID of another peer, in the type of the map keys.
    fn short_id_of(&self, name: &PeerName) -> Option<u32> {
        self.peers.get(name).map(|id| id.get().into())
    }

    fn is_on_sleeve(&self, name: &PeerName) -> bool {
        self.overlays.get(name) == Some(&Overlay::Sleeve)
    }

    /// Like [`Self::short_id_of`], but also for this host.
    fn own_or_other_id(&self, name: &PeerName) -> Option<u32> {
        if Some(*name) == self.own_name {
            return Some(self.own_id);
        }
        self.short_id_of(name)
    }
}

/// Contents of the BPF maps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForwardingTables {
    /// Contents of `PEERS`: next hop by short ID.
    pub peers: BTreeMap<u32, NextHop>,
    /// Contents of `FLOODS`: next hops of broadcasts by short ID of the origin.
    pub floods: BTreeMap<u32, FloodHops>,
    /// Contents of `SENDERS`: neighbours by outer source address.
    pub senders: BTreeMap<Ipv6, VxlanSender>,
    /// Peers with a new short ID, as pairs of old and new. Their MAC addresses move to the new one.
    pub renumbered: Vec<(u32, u32)>,
    /// Name of this host.
    pub own_name: Option<PeerName>,
    /// Short IDs of the hosts in the topology, including this one.
    pub short_ids: BTreeMap<PeerName, u16>,
    /// See [`ForwardingView::shares_tree`].
    pub shares_tree: bool,
}

#[derive(Debug, Clone, Copy)]
struct RetainedNextHop {
    hop: NextHop,
    since: Now,
    until: Now,
    /// Time at which sleeve replaces this next hop. It is set while a new connection to the peer
    /// works over sleeve but not yet over the fast path.
    yields_at: Option<Now>,
}

impl RetainedNextHop {
    fn new(hop: NextHop, now: Now) -> Self {
        Self {
            hop,
            since: now,
            until: now + RETENTION,
            yields_at: None,
        }
    }

    fn straggling(hop: NextHop, now: Now) -> Self {
        Self {
            until: now + STRAGGLING,
            ..Self::new(hop, now)
        }
    }
}

/// Time that a new connection has to validate the fast path that the previous connection left in
/// use.
const VALIDATION_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for which a neighbour may still send directly after this host has begun to use a relay for
/// it.
const STRAGGLING: Duration = Duration::from_secs(10);

/// Computes [`ForwardingTables`], and retains next hops of vanished peers.
#[derive(Debug, Default)]
pub struct Forwarding {
    /// Usable next hops as of the last update, by short ID.
    usable: BTreeMap<u32, NextHop>,
    retained: BTreeMap<u32, RetainedNextHop>,
    /// Direct next hops that have been replaced by a relay. The two ends switch at different times,
    /// so direct packets from these peers are still accepted for a while.
    replaced: BTreeMap<u32, RetainedNextHop>,
    short_ids: BTreeMap<PeerName, u32>,
    /// Next hops of peers that vanished before this time are not retained.
    retains_from: Option<Now>,
}

impl Forwarding {
    /// Creates the state from the next hops that an earlier daemon left in the maps. All are
    /// retained except those on sleeve, whose TAP ended with that daemon.
    #[must_use]
    pub fn adopt(now: Now, peers: BTreeMap<u32, NextHop>) -> Self {
        let retained = peers
            .into_iter()
            .filter(|(_, hop)| survives_daemon(hop))
            .map(|(id, hop)| (id, RetainedNextHop::new(hop, now)))
            .collect();

        Self {
            retained,
            ..Self::default()
        }
    }

    /// Forgets earlier next hops that must not be retained.
    pub fn forget_next_hops(&mut self, unwanted: impl Fn(&NextHop) -> bool) {
        self.usable.retain(|_, hop| !unwanted(hop));
        self.retained.retain(|_, retained| !unwanted(&retained.hop));
        self.replaced.retain(|_, replaced| !unwanted(&replaced.hop));
    }

    /// Forgets the earlier next hops to a peer, and through it.
    pub fn forget_peer(&mut self, peer: PeerName) {
        let Some(id) = self.short_ids.remove(&peer) else {
            return;
        };

        self.forget_next_hops(|hop| hop.via == id);
        self.usable.remove(&id);
        self.retained.remove(&id);
    }

    /// Forgets the next hops inherited from an earlier daemon that lead to or through a short ID
    /// which neither this state nor `view` can map to a peer.
    pub fn forget_unidentified(&mut self, view: &ForwardingView) {
        let listed = view.peers.values().map(|id| u32::from(id.get()));
        let known: BTreeSet<_> = self.short_ids.values().copied().chain(listed).collect();
        self.forget_next_hops(|hop| !known.contains(&hop.via));
        self.usable.retain(|id, _| known.contains(id));
        self.retained.retain(|id, _| known.contains(id));
    }

    /// Stops using the next hop to a peer whose session has been released. Its packets are still
    /// accepted for a while.
    pub fn release(&mut self, now: Now, peer: PeerName) {
        let Some(id) = self.short_ids.get(&peer) else {
            return;
        };

        let retained = self.retained.remove(id).map(|retained| retained.hop);
        let hop = self.usable.remove(id).or(retained);
        if let Some(hop) = hop.filter(survives_daemon) {
            self.replaced
                .insert(*id, RetainedNextHop::straggling(hop, now));
        }
    }

    /// Drops the next hops of absent peers. If connections have just been closed, that includes the
    /// peers that vanish in the next seconds. Nothing is left for a restarted daemon to adopt.
    pub fn stop_awaiting(&mut self, now: Now, has_closed: bool) {
        self.retains_from = Some(if has_closed { now + STRAGGLING } else { now });
    }

    /// Renews the retained next hops that are about to expire, if their peer `is_awaited`.
    /// `identify` names the neighbour of a next hop that an earlier daemon has left.
    pub fn renew(
        &mut self,
        now: Now,
        identify: impl Fn(&NextHop) -> Option<PeerName>,
        is_awaited: impl Fn(PeerName) -> bool,
    ) {
        let due = self
            .retained
            .iter_mut()
            .filter(|(_, retained)| retained.until <= now && now < retained.since + MAX_RETENTION);

        for (id, retained) in due {
            let known = self.short_ids.iter().filter(|(_, known)| *known == id);
            let inherited = identify(&retained.hop).filter(|_| retained.hop.via == *id);
            let mut peers = known.map(|(name, _)| *name).chain(inherited);

            if let Some(peer) = peers.find(|peer| is_awaited(*peer)) {
                self.short_ids.entry(peer).or_insert(*id);
                retained.until = now + RETENTION;
            }
        }
    }

    /// Time at which the next retained next hop expires.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        self.retained
            .values()
            .chain(self.replaced.values())
            .flat_map(|retained| retained.yields_at.into_iter().chain([retained.until]))
            .min()
    }

    /// Computes the contents of the maps for the present topology.
    pub fn update(&mut self, now: Now, view: &ForwardingView) -> ForwardingTables {
        let own = view.own_name.zip(u16::try_from(view.own_id).ok());
        let others = view.peers.iter().map(|(name, id)| (*name, id.get()));
        let mut tables = ForwardingTables {
            renumbered: self.update_short_ids(view),
            own_name: view.own_name,
            short_ids: own.into_iter().chain(others).collect(),
            shares_tree: view.shares_tree,
            ..ForwardingTables::default()
        };

        let view = &self.without_early_sleeve(now, view);
        for (name, id) in &view.peers {
            let hop = view.routes.get(name).and_then(|via| next_hop(view, *via));
            tables
                .peers
                .insert(id.get().into(), hop.unwrap_or_default());
        }

        // Skip routes over a new connection whose overlays do not work yet. They can occur because
        // routes are computed with a delay.
        let routed: BTreeSet<u32> = view
            .routes
            .iter()
            .filter(|(_, via)| view.overlays.contains_key(via))
            .filter_map(|(name, _)| view.short_id_of(name))
            .collect();
        let orphans: BTreeSet<u32> = view
            .orphans
            .iter()
            .filter_map(|name| view.short_id_of(name))
            .filter(|id| self.was_direct(*id))
            .collect();
        // Treat a directly reached peer whose daemon seems dead as vanished, even if a relay offers
        // a route. That retains its direct next hop.
        let live: BTreeSet<u32> = routed.difference(&orphans).copied().collect();
        self.track_replaced(now, &tables, &live);
        self.retain_vanished(now, view, &live);

        for id in view
            .on_demand
            .iter()
            .filter_map(|name| view.peers.get(name))
        {
            let path = SleevePath {
                mtu: view.mtu,
                usable: true,
            };
            let hop = sleeve_next_hop(&path, *id);
            tables
                .peers
                .insert(id.get().into(), hop.unwrap_or_default());
        }

        for (id, retained) in &self.retained {
            tables.peers.insert(*id, retained.hop);
        }

        self.usable = tables
            .peers
            .iter()
            .filter(|(_, hop)| hop.flags & NextHop::USABLE != 0)
            .map(|(id, hop)| (*id, *hop))
            .collect();

        tables.floods = self.floods(view, &routed);
        tables.senders = self.senders(view);
        crate::shared_address::tell_apart(&mut tables);
        tables
    }

    /// Remembers the direct next hops of `live` peers that the new tables replace by a relay, and
    /// forgets those that have expired.
    fn track_replaced(&mut self, now: Now, tables: &ForwardingTables, live: &BTreeSet<u32>) {
        let direct = self
            .retained
            .iter()
            .map(|(id, retained)| (id, &retained.hop))
            .chain(&self.usable)
            .filter(|(id, hop)| hop.via == **id && survives_daemon(hop) && live.contains(id));
        for (id, hop) in direct {
            if tables.peers.get(id).is_some_and(|new| new.via != *id) {
                self.replaced
                    .insert(*id, RetainedNextHop::straggling(*hop, now));
            }
        }

        self.replaced.retain(|_, replaced| replaced.until > now);
    }

    /// Returns the view without sleeve for new connections on which sleeve merely came up before
    /// the fast path. The retained next hop carries the traffic meanwhile, and is still there if
    /// the connection ends again.
    fn without_early_sleeve<'a>(
        &mut self,
        now: Now,
        view: &'a ForwardingView,
    ) -> Cow<'a, ForwardingView> {
        let mut visible = Cow::Borrowed(view);
        let on_sleeve = view
            .tries_fast_path
            .iter()
            .filter(|name| view.is_on_sleeve(name));
        // Ignore peers without a route, because sleeve carries no traffic for them anyway.
        let on_sleeve: BTreeMap<u32, &PeerName> = on_sleeve
            .filter(|name| view.routes.contains_key(name))
            .filter_map(|name| Some((view.short_id_of(name)?, name)))
            .collect();

        for (id, retained) in &mut self.retained {
            let earlier = retained.yields_at.take();
            if retained.hop.via == *id
                && let Some(name) = on_sleeve.get(id)
            {
                let at = earlier.unwrap_or(now + VALIDATION_TIMEOUT);
                if now < at {
                    retained.yields_at = Some(at);
                    visible.to_mut().overlays.remove(name);
                } else {
                    retained.until = now;
                }
            }
        }

        visible
    }

    /// Records the short ID of each peer, and returns the pairs of old and new for those that have
    /// changed.
    fn update_short_ids(&mut self, view: &ForwardingView) -> Vec<(u32, u32)> {
        let mut changed = Vec::new();
        for (name, id) in &view.peers {
            let id = u32::from(id.get());
            if self.short_ids.get(name) == Some(&id) {
                continue;
            }

            // A peer that has vanished may have had this ID. Its next hop leads to the wrong host.
            if self.short_ids.values().any(|other| *other == id) {
                self.retained.remove(&id);
                self.usable.remove(&id);
            }

            if let Some(old) = self.short_ids.insert(*name, id) {
                changed.push((old, id));
                self.retained.remove(&old);
                self.replaced.remove(&old);
                self.usable.remove(&old);
            }
        }

        changed
    }

    /// Returns whether the last known next hop of a peer is the peer itself. A direct path is
    /// better than a relay that may not have noticed yet that the daemon is dead, or cannot reach
    /// the peer.
    fn was_direct(&self, id: u32) -> bool {
        let retained = self.retained.get(&id).map(|retained| &retained.hop);
        self.usable
            .get(&id)
            .or(retained)
            .is_some_and(|hop| hop.via == id)
    }

    /// Retains the next hops of peers that are not in `live`. Removes those that have expired, or
    /// whose peer is in `live` again.
    fn retain_vanished(&mut self, now: Now, view: &ForwardingView, live: &BTreeSet<u32>) {
        for (id, hop) in std::mem::take(&mut self.usable) {
            if !live.contains(&id) && survives_daemon(&hop) {
                self.retained
                    .entry(id)
                    .or_insert(RetainedNextHop::new(hop, now));
            }
        }

        self.retained.retain(|id, retained| {
            let is_current = self.retains_from <= Some(retained.since) && retained.until > now;
            is_current && !live.contains(id) && *id != view.own_id
        });
    }

    fn floods(&self, view: &ForwardingView, routed: &BTreeSet<u32>) -> BTreeMap<u32, FloodHops> {
        let mut floods = BTreeMap::new();
        // Cache the result per tree. In a partial mesh, all origins behind one neighbour share it.
        let mut known = BTreeMap::new();
        for (origin, tree) in &view.floods {
            let Some(origin) = view.own_or_other_id(origin) else {
                continue;
            };
            let entry = if origin == view.own_id {
                flood_hops(view, tree, self.vanished_neighbours(view, routed))
            } else {
                *known
                    .entry(tree)
                    .or_insert_with(|| flood_hops(view, tree, Vec::new()))
            };
            if entry.count > 0 {
                floods.insert(origin, entry);
            }
        }

        floods
    }

    /// Returns the vanished neighbours that should still be sent this host's broadcasts, because no
    /// other peer relays broadcasts to them.
    ///
    /// In a partial mesh there are none. Their kernels would forward the broadcasts along the old
    /// tree, and other hosts would receive duplicates.
    fn vanished_neighbours(&self, view: &ForwardingView, routed: &BTreeSet<u32>) -> Vec<u32> {
        if view.shares_tree {
            return Vec::new();
        }

        self.retained
            .iter()
            .filter(|(id, retained)| retained.hop.via == **id)
            .map(|(id, _)| *id)
            .filter(|id| !routed.contains(id))
            .collect()
    }

    fn senders(&self, view: &ForwardingView) -> BTreeMap<Ipv6, VxlanSender> {
        let mut senders = BTreeMap::<_, VxlanSender>::new();

        for RetainedNextHop { hop, .. } in self.replaced.values().chain(self.retained.values()) {
            let tunnel = (hop.flags & NextHop::ENCRYPTED != 0).then_some(hop.tunnel);
            let bypass = (hop.flags & NextHop::NO_BYPASS == 0).then_some(hop.ifindex);
            add_sender(&mut senders, hop.remote_ip, hop.via, tunnel, bypass);
        }

        for (name, path) in &view.fast_paths {
            let short_id = view.peers.get(name).map_or(0, |id| id.get().into());
            // Only bypass the network stack once heartbeats have passed through it, which proves
            // that the host's firewall allows this traffic.
            let bypass = (path.usable && path.bypasses_on_receive).then_some(path.ifindex);
            add_sender(
                &mut senders,
                host_ip(path.remote),
                short_id,
                path.encrypted.then_some(path.tunnel),
                bypass,
            );
        }

        senders
    }
}

/// Adds a neighbour to the contents of `SENDERS`. `bypass` is the interface on which its packets
/// may skip the stack.
fn add_sender(
    senders: &mut BTreeMap<Ipv6, VxlanSender>,
    ip: Ipv6,
    short_id: u32,
    tunnel: Option<u16>,
    bypass: Option<u32>,
) {
    let sender = senders.entry(ip).or_insert(VxlanSender {
        short_id,
        ..VxlanSender::default()
    });

    // A tunnel with a slot already identifies its peer, so its entry here only serves to reject
    // unencrypted packets. Other senders are identified by this entry.
    if tunnel.is_none_or(|slot| slot == 0) {
        sender.short_id = short_id;
        sender.ifindex = bypass.unwrap_or(0);
    }

    // If several neighbours share an address, require encryption as soon as any of them uses it.
    sender.mark |= tunnel.map_or(0, |_| DECRYPTED_MARK);
}

/// Returns the entry of `FLOODS` for a tree, with the short IDs of `further` neighbours that get
/// the broadcasts too.
fn flood_hops(view: &ForwardingView, tree: &BroadcastTree, further: Vec<u32>) -> FloodHops {
    let sleeve = tree
        .to
        .iter()
        .any(|name| view.is_on_sleeve(name))
        .then_some(FLOOD_SLEEVE);
    let ids: BTreeSet<_> = tree
        .to
        .iter()
        .filter(|name| !view.is_on_sleeve(name))
        .filter_map(|name| view.own_or_other_id(name))
        .collect();
    let further = further.into_iter().filter(|id| !ids.contains(id));
    let ids = ids.iter().copied().chain(further);
    let ids = ids.filter_map(|id| u16::try_from(id).ok());

    let from = tree.from.and_then(|from| view.own_or_other_id(&from));
    let mut entry = FloodHops {
        from: from.unwrap_or_default(),
        ..FloodHops::default()
    };
    // List sleeve first and vanished neighbours last, because too long a list is truncated.
    for (slot, hop) in entry.hops.iter_mut().zip(sleeve.into_iter().chain(ids)) {
        *slot = hop;
        entry.count += 1;
    }
    entry
}

/// Returns whether a next hop keeps working after the daemon at either end has died.
fn survives_daemon(hop: &NextHop) -> bool {
    hop.flags & (NextHop::USABLE | NextHop::SLEEVE) == NextHop::USABLE
}

fn next_hop(view: &ForwardingView, via: PeerName) -> Option<NextHop> {
    let id = *view.peers.get(&via)?;
    match view.overlays.get(&via)? {
        Overlay::Fastdp => view
            .fast_paths
            .get(&via)
            .filter(|path| path.usable)
            .map(|path| path.next_hop(id)),
        Overlay::Sleeve => sleeve_next_hop(view.sleeve_paths.get(&via)?, id),
    }
}

fn sleeve_next_hop(path: &SleevePath, via: ShortId) -> Option<NextHop> {
    path.usable.then(|| NextHop {
        flags: NextHop::USABLE | NextHop::SLEEVE,
        via: via.get().into(),
        mtu: path.mtu,
        ..NextHop::default()
    })
}

fn flag(is_set: bool, bit: u32) -> u32 {
    if is_set { bit } else { 0 }
}

impl FastPath {
    /// Converts the path to the format of the BPF maps. `via` is the short ID of the neighbour.
    pub(crate) fn next_hop(&self, via: ShortId) -> NextHop {
        let (dst_mac, src_mac) = self.macs.unwrap_or_default();
        NextHop {
            flags: flag(self.usable, NextHop::USABLE)
                | flag(self.macs.is_some(), NextHop::HAS_MACS)
                | flag(self.encrypted, NextHop::ENCRYPTED)
                | flag(!self.bypasses_on_send, NextHop::STACK)
                | flag(self.mtu_limited, NextHop::MTU_LIMITED)
                | flag(self.remote.is_ipv6(), NextHop::IPV6),
            via: via.get().into(),
            remote_ip: host_ip(self.remote),
            local_ip: host_ip(self.local),
            ifindex: self.ifindex,
            vxlan_ifindex: self.vxlan_ifindex,
            mtu: self.mtu,
            port: self.port,
            dst_mac,
            src_mac,
            tunnel: self.tunnel,
            zero: [0; 2],
        }
    }
}

#[cfg(test)]
#[path = "forwarding_tests.rs"]
mod tests;
