//! Forwarding tables of both overlays, from the routes of the mesh and the state of the neighbours.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use weave_mesh::ConnId;
use weave_mesh::core::Mesh;
use weave_mesh::routes::Tree;
use weave_types::name::PeerName;

use crate::Config;
use crate::forwarding::{Overlay, SleevePath, View};
use crate::indirect::Indirect;
use crate::neighbour::Neighbour;
use crate::sleeve::{FloodTree, NextHop, Tables};

/// Input from which the tables are computed.
pub(crate) struct Sources<'a> {
    pub(crate) config: &'a Config,
    pub(crate) mesh: &'a Mesh,
    pub(crate) neighbours: &'a BTreeMap<ConnId, Neighbour>,
    /// Sessions with indirect peers; `None` unless keys are end to end.
    pub(crate) indirect: Option<&'a Indirect>,
    /// Overlay MTU, in bytes.
    pub(crate) mtu: u32,
}

impl Sources<'_> {
    fn by_name<T>(&self, value: impl Fn(ConnId, &Neighbour) -> Option<T>) -> BTreeMap<PeerName, T> {
        let all = self.neighbours.iter();
        all.filter_map(|(conn, n)| Some((n.remote, value(*conn, n)?)))
            .collect()
    }

    /// Returns the snapshot of peers, routes and paths. `floods` are the spanning trees for broadcast, by origin.
    pub(crate) fn view(&self, floods: BTreeMap<PeerName, Tree>) -> View {
        let mesh = self.mesh;
        let own = self.config.name;
        let others = mesh.peers().filter(|peer| peer.name != own);
        let numbered = others.filter_map(|peer| Some((peer.name, mesh.short_id_of(peer.name)?)));
        // The record of an orphan still lists a connection to this host that has ended. Most likely its daemon is dead,
        // while its kernel still forwards.
        let orphans = mesh
            .peers()
            .filter(|peer| mesh.connection_to(peer.name).is_none() && peer.is_established_with(own));
        let mut view = View {
            own_id: mesh.short_id_of(own).map_or(0, |id| id.get().into()),
            own_name: Some(own),
            peers: numbered
                .filter(|(name, id)| mesh.short_id_owner(*id) == Some(*name))
                .collect(),
            routes: mesh
                .unicast_routes()
                .filter_map(|(to, via)| Some((to, via?)))
                .collect(),
            fast_paths: self.by_name(|_, n| n.fast_path(self.mtu)),
            sleeve_paths: self.by_name(|_, n| {
                let mtu = n.sleeve_limits(self.mtu)?.mtu.into();
                let usable = n.switch.sleeve()?.usable() || n.switch.is_over_tcp();
                Some(SleevePath { mtu, usable })
            }),
            overlays: self.by_name(|_, n| n.switch.overlay()),
            floods,
            orphans: orphans.map(|peer| peer.name).collect(),
        };
        if let Some(indirect) = self.indirect {
            self.bypass_relays(indirect, &mut view);
        }
        view
    }

    /// Makes each indirect peer a next hop of its own, so that no host passes on frames that it can read. Each host then sends
    /// its floods to all peers itself.
    fn bypass_relays(&self, indirect: &Indirect, view: &mut View) {
        let mut reached = Vec::new();
        for (to, via) in view.routes.iter_mut().filter(|(to, via)| to != via) {
            let has_relay = view.overlays.contains_key(&std::mem::replace(via, *to));
            // A new connection may be there before its route.
            if !view.overlays.contains_key(to)
                && has_relay
                && let Some((_, mtu)) = indirect.session(*to)
                && self
                    .mesh
                    .peer(*to)
                    .is_some_and(|peer| indirect.is_with(*to, peer.uid))
            {
                view.overlays.insert(*to, Overlay::Sleeve);
                view.sleeve_paths.insert(
                    *to,
                    SleevePath {
                        mtu: mtu.into(),
                        usable: true,
                    },
                );
            }
            reached.extend(view.overlays.get(to).map(|_| *to));
        }
        for (origin, tree) in &mut view.floods {
            if *origin == self.config.name {
                tree.to.append(&mut reached)
            } else {
                *tree = Tree {
                    from: Some(*origin),
                    to: Vec::new(),
                }
            }
        }
    }

    /// Returns the forwarding tables of sleeve.
    pub(crate) fn sleeve_tables(&self, view: &View) -> Tables {
        let own = self
            .mesh
            .short_id_of(self.config.name)
            .map(|id| (self.config.name, id));
        let numbered = view.peers.iter().map(|(name, id)| (*name, *id)).chain(own);
        let ids: HashMap<PeerName, u16> = numbered.map(|(name, id)| (name, id.get())).collect();
        let vxlan_mtu = |neighbour: &Neighbour| {
            if self.config.sleeve_enforces_mtu {
                neighbour.mtu(self.mtu)
            } else {
                neighbour.vxlan_limit(self.mtu).bytes
            }
        };
        let mut hops = self.by_name(|conn, neighbour| {
            Some(match neighbour.switch.overlay()? {
                Overlay::Sleeve => NextHop::Sleeve(conn),
                Overlay::Fastdp => NextHop::Vxlan {
                    remote: SocketAddr::new(
                        neighbour.switch.fastdp()?.remote(),
                        neighbour.path.remote.port(),
                    ),
                    local: neighbour.path.local,
                    mtu: u16::try_from(vxlan_mtu(neighbour)).unwrap_or(u16::MAX),
                },
            })
        });
        for peer in view.overlays.keys() {
            if let Some((conn, _)) = self.indirect.and_then(|indirect| indirect.session(*peer)) {
                hops.entry(*peer).or_insert(NextHop::Sleeve(conn));
            }
        }
        let transports =
            self.by_name(|conn, n| n.switch.has_transports().then_some((conn, n.switch.can_relay())));
        // The mesh needs up to a minute to give up a relay that hangs, so another common neighbour stands in.
        let relay = |to: PeerName, via: PeerName| {
            let &(conn, works) = transports.get(&via)?;
            let mut others = transports.iter().filter(|(_, (_, works))| *works);
            let other = (!works && via != to).then(|| {
                others.find(|(name, _)| {
                    self.mesh
                        .peer(**name)
                        .is_some_and(|peer| peer.is_established_with(to))
                })
            });
            Some((to, other.flatten().map_or(conn, |(_, (other, _))| *other)))
        };
        let relays = self.mesh.unicast_routes().filter_map(|(to, via)| relay(to, via?));
        let flood = |tree: &Tree| FloodTree {
            from: tree.from,
            hops: tree
                .to
                .iter()
                .filter_map(|via| Some((*via, *hops.get(via)?)))
                .collect(),
        };
        Tables {
            mtu: u16::try_from(self.mtu).unwrap_or(u16::MAX),
            by_id: ids.iter().map(|(name, id)| (*id, *name)).collect(),
            ids,
            relays: relays.collect(),
            known: self.mesh.peers().map(|peer| peer.name).collect(),
            unicast: view
                .routes
                .iter()
                .filter_map(|(to, via)| Some((*to, *hops.get(via)?)))
                .collect(),
            floods: view
                .floods
                .iter()
                .map(|(origin, tree)| (*origin, flood(tree)))
                .collect(),
        }
    }
}
