//! Connects the overlays to the event loop: heartbeats and control messages in, forwarding tables out.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use aya::maps::{MapData, RingBuf};
use weave_common::{Heartbeat, ip_addr};
use weave_mesh::ConnId;
use weave_mesh::core::Input;
use weave_mesh::handshake::Features;
use weave_overlay::forwarding::{Overlay, View};
use weave_overlay::sleeve::{FloodTree, NextHop, Session, SleeveConnection, Tables, has_aes_instructions};
use weave_paths::heartbeat::ReceivedHeartbeat;
use weave_paths::switch::Action;
use weave_types::Now;
use weave_types::name::{PeerName, ShortId};

use super::core::{BATCH, Daemon};
use super::neighbours::{Actions, CIPHER_AES, FEATURE_CIPHER, Neighbour, NewConnection};

impl Daemon {
    /// With `busy`, checks whether the fast paths with traffic have become idle; otherwise, whether the idle ones have
    /// traffic again. The BPF programs report the start of traffic themselves, but a report may be lost.
    pub(super) fn check_traffic(&mut self, busy: bool) -> anyhow::Result<()> {
        let now = self.now();
        let (mesh, Ok(datapath)) = (&self.mesh, &mut self.overlays.fastdp) else {
            return Ok(());
        };
        let used = |remote| match mesh.short_id_of(remote) {
            Some(id) => datapath.take_sent_flag(id.get()),
            None => Ok(false),
        };
        let actions = self.neighbours.check_traffic(now, busy, used)?;
        self.apply_actions(actions);
        Ok(())
    }

    /// Handles heartbeats and traffic notifications from the BPF ring buffer. Returns `true` once the buffer is empty:
    /// the kernel sends no wake-up while items are left.
    pub(super) fn on_bpf_events(&mut self, ring: &mut RingBuf<MapData>) -> bool {
        for _ in 0..BATCH {
            let Some(item) = ring.next() else {
                return true;
            };
            let Some(heartbeat) = Heartbeat::read(&item) else {
                continue;
            };
            drop(item);
            self.on_heartbeat(&heartbeat);
        }
        false
    }

    /// Handles a heartbeat or a traffic notification of the fast path.
    pub(super) fn on_heartbeat(&mut self, heartbeat: &Heartbeat) {
        let now = self.now();
        let traffic = heartbeat.frame_len == 0;
        let id = if traffic { heartbeat.dst } else { heartbeat.src };
        let owner = ShortId::new(id.into()).and_then(|id| self.mesh.short_id_owner(id));
        let Some(remote) = owner else {
            return;
        };
        if traffic {
            let actions = self.neighbours.on_traffic(now, remote);
            self.apply_actions(actions);
            return;
        }
        let received = ReceivedHeartbeat {
            conn_uid: heartbeat.conn_uid,
            frame_len: heartbeat.frame_len,
            claimed_len: heartbeat.claimed_len,
            from: ip_addr(heartbeat.outer_src),
        };
        let actions = self.neighbours.on_heartbeat(now, remote, received);
        self.apply_actions(actions);
    }

    /// Carries out actions that overlay paths have requested.
    pub(super) fn apply_actions(&mut self, actions: Actions) {
        for (conn, action) in actions {
            let Some(neighbour) = self.neighbours.get(conn) else {
                continue;
            };
            let remote = neighbour.remote;
            match action {
                Action::FastdpHeartbeat => {
                    let (dst, mtu) = (self.mesh.short_id_of(remote), self.mtu.bytes);
                    if let Some(src) = self.mesh.short_id_of(self.local.name)
                        && self.neighbours.send_heartbeat(conn, dst, src, mtu)
                    {
                        self.deadlines.resolve = Now::ZERO;
                    }
                }
                Action::Esp(message) => self.on_esp(conn, &message),
                Action::Sleeve(special) => {
                    if let Ok(engine) = &self.overlays.sleeve
                        && let Err(error) = engine.send(conn, special)
                    {
                        tracing::debug!("cannot send {special:?} to {remote}: {error}");
                    }
                }
                Action::SleeveChanged => {
                    if let (Ok(engine), Some(state)) =
                        (&self.overlays.sleeve, neighbour.sleeve_state(self.mtu.bytes))
                    {
                        tracing::debug!("sleeve to {remote}: {state:?}");
                        engine.update(conn, state);
                    }
                    self.forwarding.is_stale = true;
                }
                Action::Control { index, tag, data } => self.mesh_input(Input::OverlayControl {
                    conn,
                    index,
                    tag,
                    data,
                }),
                Action::Established => {
                    self.transport.connections.mark_proven(conn);
                    self.mesh_input(Input::Established { conn });
                    self.update_claim();
                }
                Action::Changed => {
                    self.neighbours.log_overlay_change(self.now(), conn);
                    self.forwarding.is_stale = true;
                }
                Action::FastdpMoved => {
                    if let Some(path) = neighbour.switch.fastdp() {
                        tracing::info!("Peer IP address changed to {}", path.remote());
                    }
                    // The route to the new address is looked up at the end of this iteration of the event loop.
                    self.deadlines.resolve = Now::ZERO;
                    self.forwarding.is_stale = true;
                }
                Action::Close => {
                    self.transport.connections.close(conn);
                    let error = format!("no working forwarders to {remote}");
                    self.mesh_input(Input::Closed { conn, error });
                }
            }
        }
    }

    /// Starts the overlays of a connection that the mesh has accepted.
    pub(super) async fn start_overlays(
        &mut self,
        conn: ConnId,
        remote: PeerName,
        conn_uid: u64,
        features: &Features,
        outbound: bool,
    ) -> anyhow::Result<()> {
        let Some(started) = self.transport.connections.start(conn) else {
            return Ok(());
        };
        // Not encrypted if both ends trust the network between them (wire.md 2.7).
        let trusted = started.trusted_by_us && features.trusted;
        let session = started.session.filter(|_| !trusted);
        let new = NewConnection {
            conn,
            remote,
            conn_uid,
            features,
            outbound,
            addrs: started.addrs,
            our_port: self.options.port,
            sealed: self.encryption.has_password().then_some(session.is_some()),
            no_fastdp: self.overlays.no_fastdp(&self.options),
            no_sleeve: self.overlays.sleeve.as_ref().err().map(String::as_str),
        };
        let neighbour = match self.neighbours.add(self.now(), new) {
            Ok(neighbour) => neighbour,
            Err(error) => {
                self.transport.connections.close(conn);
                let error = error.to_string();
                self.mesh_input(Input::Closed { conn, error });
                return Ok(());
            }
        };
        if let (Ok(engine), Some(state)) = (&self.overlays.sleeve, neighbour.sleeve_state(self.mtu.bytes)) {
            let theirs = features.extra.get(FEATURE_CIPHER);
            let aes_gcm = has_aes_instructions() && theirs.is_some_and(|cipher| cipher == CIPHER_AES);
            let link = SleeveConnection {
                conn,
                remote,
                session: session.clone().map(|key| Session {
                    key,
                    outbound,
                    aes_gcm,
                }),
                strict_source: !neighbour.is_weave_net,
            };
            engine.add(link, state);
        }
        let esp_result = self.start_esp(conn, session).await;
        self.record_failure(esp_result);
        let with_fastdp = self.neighbours.get(conn).filter(|n| n.switch.fastdp().is_some());
        if let Some(port) = with_fastdp.map(|n| n.port)
            && let Err(error) = self.ensure_vxlan(port).await
        {
            tracing::warn!("{error}");
        }
        self.send_password_proof(conn);
        // The MTU may have changed since the handshake.
        let mtu_updates = self.neighbours.mtu_messages(Some(conn), self.mtu.bytes);
        self.apply_actions(mtu_updates);
        self.resolve(Some(conn)).await
    }

    /// Updates the forwarding tables of the fast path and of sleeve.
    pub(super) fn update_forwarding(&mut self) -> anyhow::Result<()> {
        let now = self.now();
        let view = self.view();
        if let Ok(engine) = &self.overlays.sleeve {
            engine.set_tables(self.sleeve_tables(&view));
        }
        if let Ok(datapath) = &mut self.overlays.fastdp {
            datapath.apply(&self.forwarding.tables.update(now, &view))?;
        }
        Ok(())
    }

    /// Builds the forwarding tables of sleeve.
    fn sleeve_tables(&self, view: &View) -> Tables {
        let own = self
            .mesh
            .short_id_of(self.local.name)
            .map(|id| (self.local.name, id));
        let numbered = view.peers.iter().map(|(name, id)| (*name, *id)).chain(own);
        let ids: HashMap<PeerName, u16> = numbered.map(|(name, id)| (name, id.get())).collect();
        // Open vSwitch leaves it to sleeve's threads to enforce the MTU of a pair of hosts.
        let vxlan_mtu = |neighbour: &Neighbour| match self.overlays.open_vswitch() {
            Some(_) => neighbour.mtu(self.mtu.bytes),
            None => neighbour.vxlan_limit(self.mtu.bytes).0,
        };
        let hops: BTreeMap<PeerName, NextHop> = self
            .neighbours
            .iter()
            .filter_map(|(conn, neighbour)| {
                let hop = match neighbour.switch.overlay()? {
                    Overlay::Sleeve => NextHop::Sleeve(conn),
                    Overlay::Fastdp => NextHop::Vxlan {
                        remote: SocketAddr::new(neighbour.switch.fastdp()?.remote(), neighbour.port),
                        local: neighbour.addrs.0,
                        mtu: u16::try_from(vxlan_mtu(neighbour)).unwrap_or(u16::MAX),
                    },
                };
                Some((neighbour.remote, hop))
            })
            .collect();
        let with_hop = |via: &PeerName| Some((*via, *hops.get(via)?));
        Tables {
            mtu: u16::try_from(self.mtu.bytes).unwrap_or(u16::MAX),
            by_id: ids.iter().map(|(name, id)| (*id, *name)).collect(),
            ids,
            known: self.mesh.peers().map(|peer| peer.name).collect(),
            unicast: view
                .routes
                .iter()
                .filter_map(|(to, via)| Some((*to, *hops.get(via)?)))
                .collect(),
            floods: view
                .floods
                .iter()
                .map(|(origin, tree)| {
                    let hops = tree.to.iter().filter_map(with_hop).collect();
                    (
                        *origin,
                        FloodTree {
                            from: tree.from,
                            hops,
                        },
                    )
                })
                .collect(),
        }
    }

    /// Returns the snapshot of peers, routes and paths from which the forwarding tables are built.
    fn view(&self) -> View {
        let mesh = &self.mesh;
        let own = mesh.short_id_of(self.local.name).map_or(0, |id| id.get().into());
        let owned_short_id = |name: PeerName| {
            mesh.short_id_of(name)
                .filter(|id| mesh.short_id_owner(*id) == Some(name))
        };
        let peers = mesh
            .peers()
            .map(|peer| peer.name)
            .filter(|name| *name != self.local.name);
        View {
            own_id: own,
            own_name: Some(self.local.name),
            peers: peers
                .filter_map(|name| Some((name, owned_short_id(name)?)))
                .collect(),
            routes: mesh
                .unicast_routes()
                .filter_map(|(to, via)| Some((to, via?)))
                .collect(),
            fast_paths: self.neighbours.fast_paths(self.mtu.bytes, |port| {
                self.overlays.fastdp.as_ref().ok()?.vxlans().get(&port).copied()
            }),
            sleeve_paths: self.neighbours.sleeve_paths(self.mtu.bytes),
            overlays: self.neighbours.active_overlays(),
            floods: self.forwarding.floods.clone(),
            orphans: self.orphans(),
        }
    }

    /// Returns the peers whose topology record still lists a connection to this host that has ended. Most likely their
    /// daemon is dead, while their kernel still forwards.
    fn orphans(&self) -> BTreeSet<PeerName> {
        let peers = self.mesh.peers();
        peers
            .filter(|peer| peer.is_established_with(self.local.name))
            .map(|peer| peer.name)
            .filter(|name| self.mesh.connection_to(*name).is_none())
            .collect()
    }
}
