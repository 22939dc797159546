//! Forwarding tables of both overlays, from the routes of the mesh and the paths to the peers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use weave_mesh::core::Mesh;
use weave_mesh::routes::BroadcastTree;
use weave_types::name::PeerName;

use crate::SessionId;
use crate::adjacency::Adjacency;
use crate::forwarding::{ForwardingView, Overlay};
use crate::host::LocalHostState;
use crate::sleeve::{FloodTree, NextHop, SleeveTables};

/// Input from which the tables are computed.
pub(crate) struct TableSources<'a> {
    pub(crate) host: &'a LocalHostState,
    pub(crate) mesh: &'a Mesh,
    pub(crate) adjacencies: BTreeMap<PeerName, Adjacency>,
}

impl TableSources<'_> {
    fn by_name<T>(&self, value: impl Fn(&Adjacency) -> Option<T>) -> BTreeMap<PeerName, T> {
        self.adjacencies
            .iter()
            .filter_map(|(name, adjacency)| Some((*name, value(adjacency)?)))
            .collect()
    }

    /// Returns the snapshot of peers, routes and paths. `floods` are the spanning trees for
    /// broadcast, by origin.
    pub(crate) fn view(&self, floods: BTreeMap<PeerName, BroadcastTree>) -> ForwardingView {
        let mesh = self.mesh;
        let own = self.host.config.name;
        let numbered = mesh
            .peers()
            .filter(|peer| peer.name != own)
            .filter_map(|peer| Some((peer.name, mesh.short_id_of(peer.name)?)));

        // An orphan is a peer whose topology record still lists a connection to this host, although
        // that has ended. Most likely its daemon is dead, while its kernel still forwards.
        let orphans = mesh.peers().filter(|peer| {
            peer.is_established_with(own) && mesh.connection_to(peer.name).is_none()
        });

        let mut view = ForwardingView {
            own_id: mesh.short_id_of(own).map_or(0, |id| id.get().into()),
            own_name: Some(own),
            peers: numbered.collect(),
            routes: mesh
                .unicast_routes()
                .filter_map(|(to, via)| Some((to, via?)))
                .collect(),
            fast_paths: self.by_name(|adjacency| adjacency.fast_path),
            tries_fast_path: self
                .by_name(|adjacency| adjacency.tries_fast_path.then_some(()))
                .into_keys()
                .collect(),
            sleeve_paths: self.by_name(|adjacency| adjacency.sleeve.map(|(_, path)| path)),
            overlays: self.by_name(|adjacency| adjacency.overlay),
            floods,
            shares_tree: mesh.is_partial(),
            orphans: orphans.map(|peer| peer.name).collect(),
            on_demand: BTreeSet::new(),
            mtu: self.host.mtu().into(),
        };

        if self.host.is_end_to_end {
            if !mesh.is_partial() {
                self.flood_directly(&mut view);
            }
            // Make each peer its own next hop, so that no other host forwards a unicast frame that
            // it could read.
            for (to, via) in &mut view.routes {
                *via = *to;
            }
        }

        if mesh.is_partial() && self.host.config.has_sleeve {
            // Use new connections right away. The mesh's routes only include them after both ends
            // have gossiped them.
            for peer in view.overlays.keys() {
                view.routes.insert(*peer, *peer);
            }
            view.on_demand = self.on_demand(&view);
        }

        view
    }

    /// Returns the peers whose path is opened on the first frame: those without a path, and those
    /// whose frames would otherwise be relayed needlessly.
    fn on_demand(&self, view: &ForwardingView) -> BTreeSet<PeerName> {
        let mut peers = BTreeSet::new();
        for (to, via) in &view.routes {
            let avoids_relay = to != via && !self.host.demand.may_relay(*to);
            if avoids_relay || !view.overlays.contains_key(via) {
                peers.insert(*to);
            }
        }
        peers
    }

    /// Rewrites the broadcast trees so that each host sends its floods directly to all peers, and
    /// relays cannot read them.
    fn flood_directly(&self, view: &mut ForwardingView) {
        let mut reached: Vec<_> = view
            .routes
            .iter()
            .filter(|(to, via)| to != via)
            .map(|(to, _)| *to)
            .filter(|to| view.overlays.contains_key(to))
            .collect();

        for (origin, tree) in &mut view.floods {
            if *origin == self.host.config.name {
                tree.to.append(&mut reached)
            } else {
                *tree = BroadcastTree {
                    from: Some(*origin),
                    to: Vec::new(),
                }
            }
        }
    }

    /// Returns the session in which to send fragments for a peer. This is the first hop of its
    /// selected path, or else the next hop of the mesh's route.
    fn session_towards(&self, peer: PeerName) -> Option<SessionId> {
        let selected = self
            .adjacencies
            .get(&peer)
            .and_then(|adjacency| adjacency.first_hop);
        let mut hops = selected.into_iter().chain(self.mesh.unicast_next_hop(peer));
        hops.find_map(|hop| {
            let direct = self
                .adjacencies
                .get(&hop)
                .filter(|adjacency| adjacency.first_hop == Some(hop))?;
            direct.sleeve.map(|(session, _)| session)
        })
    }

    /// Returns the forwarding tables of sleeve.
    pub(crate) fn sleeve_tables(&self, view: &ForwardingView) -> SleeveTables {
        let own = self
            .mesh
            .short_id_of(self.host.config.name)
            .map(|id| (self.host.config.name, id));
        let numbered = view.peers.iter().map(|(name, id)| (*name, *id)).chain(own);
        let ids: HashMap<PeerName, u16> = numbered.map(|(name, id)| (name, id.get())).collect();

        let hops = self.by_name(|adjacency| match adjacency.overlay? {
            Overlay::Sleeve => adjacency
                .sleeve
                .map(|(session, _)| NextHop::Sleeve(session)),
            Overlay::Fastdp => adjacency.fast_path.map(|path| NextHop::Vxlan {
                remote: SocketAddr::new(path.remote, path.port),
                local: path.local,
                mtu: u16::try_from(adjacency.vxlan_limit).unwrap_or(u16::MAX),
                tunnel: path.tunnel,
            }),
        });

        let relays = self
            .mesh
            .peers()
            .filter_map(|peer| Some((peer.name, self.session_towards(peer.name)?)));

        SleeveTables {
            mtu: self.host.mtu(),
            by_id: ids.iter().map(|(name, id)| (*id, *name)).collect(),
            ids,
            shares_tree: view.shares_tree,
            on_demand: view.on_demand.iter().copied().collect(),
            relays: relays.collect(),
            known: self.mesh.peers().map(|peer| peer.name).collect(),
            unicast: view
                .routes
                .iter()
                .filter(|(to, _)| !view.on_demand.contains(to))
                .filter_map(|(to, via)| Some((*to, *hops.get(via)?)))
                .collect(),
            floods: view
                .floods
                .iter()
                .map(|(origin, tree)| (*origin, flood_tree(tree, &hops)))
                .collect(),
        }
    }
}

/// Returns a broadcast tree with its next hops. Neighbours without a next hop are left out.
fn flood_tree(tree: &BroadcastTree, hops: &BTreeMap<PeerName, NextHop>) -> FloodTree {
    FloodTree {
        from: tree.from,
        hops: tree
            .to
            .iter()
            .filter_map(|via| Some((*via, *hops.get(via)?)))
            .collect(),
    }
}
