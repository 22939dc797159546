//! Simulated data path: UDP between the hosts, routes, ESP keys, the kernel's forwarding table, and containers' traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use weave_common::{Heartbeat, Ipv6, NextHop, host_ip};
use weave_mesh::ConnId;
use weave_node::Input;
use weave_paths::esp::{self, KeyParameters};
use weave_paths::forwarding::Overlay;
use weave_paths::sleeve::headers::Headers;
use weave_paths::sleeve::{self, PathEvent, SpecialFrame};
use weave_paths::{
    KernelCommand, PathCommand, PathInput, SendError, SleeveCommand, TunnelEvent, UnderlayRoute,
};
use weave_types::Now;
use weave_types::name::PeerName;

use super::Daemon;
use crate::{PORT, World, address, node_at, node_of};

/// MTU between all hosts, in bytes.
pub(super) const UNDERLAY_MTU: u16 = 1500;
/// Length of IP and UDP header, and what ESP adds to them, in bytes.
const HEADERS: [usize; 2] = [28, 34];
/// Maximum time of a change in the kernel, in microseconds.
const KERNEL_TIME: u64 = 1000;
/// Interval at which the daemon reads which neighbours have been sent frames.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two frames of a flow.
const FRAME_INTERVAL: Duration = Duration::from_millis(100);

/// Event in the data path of a host.
pub enum Event {
    /// The kernel carries out a command.
    Kernel(Box<KernelCommand>),
    /// A heartbeat of the fast path arrives from this host, with its SPI if it is encrypted.
    Heartbeat(usize, Heartbeat, Option<u32>),
    /// A special frame of sleeve arrives from this host.
    Special(usize, SpecialFrame),
    /// Containers send a frame of each flow.
    Frames,
    /// The daemon reads which neighbours have been sent frames.
    ReadTraffic,
}

/// ESP states of a connection.
struct Tunnel {
    peer: usize,
    /// Source of decrypted packets: the neighbour's address, or its alias.
    source: Ipv6,
    /// SPI that this host can decrypt.
    inbound: u32,
    /// SPI with which this host encrypts, once the neighbour has sent it.
    outbound: Option<u32>,
}

/// Connection as sleeve's threads know it.
struct SleevePath {
    remote: Option<SocketAddr>,
    peer: usize,
}

/// Data path of one host.
#[derive(Default)]
pub(crate) struct DataPath {
    /// Forwarding table in the kernel, by short ID. It outlives the daemon.
    pub(super) next_hops: BTreeMap<u32, NextHop>,
    /// Addresses from which the kernel accepts VXLAN. They outlive the daemon.
    senders: BTreeSet<Ipv6>,
    /// Time that each change in the kernel takes in addition to [`KERNEL_TIME`].
    kernel_delay: Duration,
    /// Hosts to which packets of the fast path are dropped.
    pub(crate) fast_path_blocked: BTreeSet<usize>,
    /// Hosts to which packets of sleeve are dropped.
    pub(crate) sleeve_blocked: BTreeSet<usize>,
    /// Number of heartbeats sent on the fast path, by destination host.
    pub(crate) heartbeats: BTreeMap<usize, u64>,
    /// Hosts to which containers send frames.
    flows: BTreeSet<usize>,
    /// Short IDs of the neighbours to which the fast path has sent frames since the daemon last looked.
    used: BTreeSet<u16>,
    /// Time at which the kernel has carried out all commands.
    busy_until: Now,
    tunnels: BTreeMap<ConnId, Tunnel>,
    sleeve_paths: BTreeMap<ConnId, SleevePath>,
    /// Latest connection on sleeve to each host.
    sleeve_conns: BTreeMap<usize, ConnId>,
    /// Sessions with indirect peers.
    sessions: BTreeMap<ConnId, sleeve::SleeveConnection>,
    sleeve_tables: Box<sleeve::Tables>,
}

impl DataPath {
    pub(super) fn flood_hops(&self, origin: PeerName) -> Vec<PeerName> {
        let tree = self.sleeve_tables.floods.get(&origin);
        tree.iter()
            .flat_map(|tree| &tree.hops)
            .map(|(via, _)| *via)
            .collect()
    }
}

impl World<Daemon> {
    /// Drops the state that ended with the last process.
    pub(super) fn start_data_path(&mut self, node: usize) {
        let path = &mut self.nodes[node].data_path;
        *path = DataPath {
            next_hops: std::mem::take(&mut path.next_hops),
            senders: std::mem::take(&mut path.senders),
            kernel_delay: path.kernel_delay,
            fast_path_blocked: std::mem::take(&mut path.fast_path_blocked),
            sleeve_blocked: std::mem::take(&mut path.sleeve_blocked),
            ..DataPath::default()
        };
        self.post_path(node, TRAFFIC_INTERVAL, Event::ReadTraffic);
    }

    /// Starts or ends a flow of frames from containers of one host to those of another.
    pub(crate) fn set_flow(&mut self, from: usize, to: usize, flows: bool) {
        let all = &mut self.nodes[from].data_path.flows;
        if !flows {
            all.remove(&to);
        } else if all.insert(to) && all.len() == 1 {
            self.post_path(from, Duration::ZERO, Event::Frames);
        }
    }

    /// Returns the overlay on which frames leave one host for another; `None` if it has no next hop, or if the tables of
    /// kernel and sleeve differ.
    pub(crate) fn overlay(&self, from: usize, to: usize) -> Option<Overlay> {
        let host = &self.nodes[from];
        let overlay = match host.data_path.sleeve_tables.unicast.get(&crate::name(to))? {
            sleeve::NextHop::Sleeve(_) => Overlay::Sleeve,
            sleeve::NextHop::Vxlan { .. } => Overlay::Fastdp,
        };
        let agrees = |hop: &NextHop| (hop.flags & NextHop::SLEEVE != 0) == (overlay == Overlay::Sleeve);
        (!host.launch.has_fast_path || self.next_hop(from, to).is_some_and(agrees)).then_some(overlay)
    }

    /// Returns whether a host sends its frames for another in a session whose key that one has; `None` if it uses no session.
    #[must_use]
    pub fn shares_session(&self, from: usize, to: usize) -> Option<bool> {
        let path = &self.nodes[from].data_path;
        let sleeve::NextHop::Sleeve(conn) = path.sleeve_tables.unicast.get(&crate::name(to))? else {
            return None;
        };
        let key = |one: &sleeve::SleeveConnection| one.session.as_ref().map(|session| session.key.clone());
        let ours = key(path.sessions.get(conn)?);
        Some(
            self.nodes[to]
                .data_path
                .sessions
                .values()
                .any(|theirs| key(theirs) == ours),
        )
    }

    /// Returns the number of sessions in which a host accepts packets.
    #[must_use]
    pub fn sessions(&self, node: usize) -> usize {
        self.nodes[node].data_path.sessions.len()
    }

    /// Makes each change in the kernel of a host take longer, as it does under load.
    pub fn delay_kernel(&mut self, node: usize, delay: Duration) {
        self.nodes[node].data_path.kernel_delay = delay;
    }

    /// Returns whether the kernel of one host has a next hop for its neighbour's frames, and the neighbour accepts them.
    #[must_use]
    pub fn forwards(&self, from: usize, to: usize) -> bool {
        let tunnel = self.nodes[to]
            .data_path
            .tunnels
            .values()
            .find(|tunnel| tunnel.peer == from);
        let sender = tunnel.map_or(host_ip(address(from).ip()), |tunnel| tunnel.source);
        self.next_hop(from, to).is_some_and(|hop| {
            hop.flags & NextHop::SLEEVE != 0 || self.nodes[to].data_path.senders.contains(&sender)
        })
    }

    fn next_hop(&self, from: usize, to: usize) -> Option<&NextHop> {
        let id = self.nodes[to].node().mesh().own()?.short_id?;
        let hop = self.nodes[from].data_path.next_hops.get(&id.get().into());
        hop.filter(|hop| hop.flags & NextHop::USABLE != 0)
    }

    fn post_path(&mut self, node: usize, delay: Duration, event: Event) {
        self.post(node, delay, super::Event::DataPath(event));
    }

    /// Reports the result of a command that the daemon carries out at once.
    fn report(&mut self, node: usize, input: PathInput) {
        self.post(node, Duration::ZERO, super::Event::Input(Input::Path(input)));
    }

    pub(super) fn command_data_path(&mut self, node: usize, command: PathCommand) {
        match command {
            PathCommand::Heartbeat { conn, hop, packet } => {
                let remote = SocketAddr::new(weave_common::ip_addr(hop.remote_ip), hop.port);
                let result = self.send_heartbeat(node, conn, remote, &packet);
                self.report(node, PathInput::HeartbeatSent(conn, result));
            }
            PathCommand::Sleeve(command) => self.command_sleeve(node, command),
            PathCommand::Kernel(command) => {
                let path = &self.nodes[node].data_path;
                let done = path.busy_until.max(self.now) + path.kernel_delay + self.delay(KERNEL_TIME);
                self.nodes[node].data_path.busy_until = done;
                self.post_path(node, done - self.now, Event::Kernel(Box::new(command)));
            }
        }
    }

    fn send_heartbeat(
        &mut self,
        node: usize,
        conn: ConnId,
        remote: SocketAddr,
        packet: &[u8],
    ) -> Result<(), SendError> {
        // NAT-T goes to the host of the tunnel.
        let tunnel = self.nodes[node]
            .data_path
            .tunnels
            .get(&conn)
            .map(|tunnel| tunnel.peer);
        let Some(to) =
            tunnel.or(node_at(SocketAddr::new(remote.ip(), PORT)).filter(|to| *to < self.nodes.len()))
        else {
            return Err(SendError::Other("no IPsec state".to_owned()));
        };
        let is_sealed = self.nodes[node].launch.has_password;
        let path = &mut self.nodes[node].data_path;
        let spi = path.tunnels.get(&conn).and_then(|tunnel| tunnel.outbound);
        if is_sealed && spi.is_none() {
            return Err(SendError::Other("no IPsec state".to_owned()));
        }
        if packet.len() + HEADERS[0] + HEADERS[1] * usize::from(is_sealed) > UNDERLAY_MTU.into() {
            return Err(SendError::TooBig);
        }
        *path.heartbeats.entry(to).or_default() += 1;
        // The fields are those of wire.md 8.6.
        let vni = u32::from_be_bytes(packet[4..8].try_into().unwrap()) >> 8;
        let heartbeat = Heartbeat {
            conn_uid: u64::from_be_bytes(packet[22..30].try_into().unwrap()),
            frame_len: packet.len() as u32 - 8,
            claimed_len: u16::from_be_bytes([packet[30], packet[31]]),
            kind: packet[8 + Heartbeat::KIND_OFFSET].into(),
            outer_src: host_ip(address(node).ip()),
            src: vni & 0xfff,
            dst: vni >> 12,
        };
        if remote.port() == PORT + 1 && !path.fast_path_blocked.contains(&to) {
            self.send_udp(node, to, conn, Event::Heartbeat(node, heartbeat, spi));
        }
        Ok(())
    }

    fn send_udp(&mut self, from: usize, to: usize, conn: ConnId, packet: Event) {
        if self.nodes[from].group == self.nodes[to].group
            && let Some(latency) = self.latency(conn)
        {
            self.post_path(to, latency, packet);
        }
    }

    fn command_sleeve(&mut self, node: usize, command: SleeveCommand) {
        let sealed = self.nodes[node].launch.has_password;
        let path = &mut self.nodes[node].data_path;
        match command {
            // No probe passes and no stream opens, so indirect peers stay relayed.
            SleeveCommand::Probe(..) | SleeveCommand::Dial(..) | SleeveCommand::Expect(..) => {}
            SleeveCommand::Add(connection, _) if connection.session_ids.is_some() => {
                path.sessions.insert(connection.conn, connection);
            }
            SleeveCommand::Update(conn, _) if path.sessions.contains_key(&conn) => {}
            SleeveCommand::Remove(conn) if path.sessions.remove(&conn).is_some() => {}
            SleeveCommand::Add(connection, state) => {
                let peer = node_of(connection.remote);
                let remote = state.remote;
                path.sleeve_paths
                    .insert(connection.conn, SleevePath { remote, peer });
                path.sleeve_conns.insert(peer, connection.conn);
            }
            SleeveCommand::Update(conn, state) => {
                path.sleeve_paths.get_mut(&conn).unwrap().remote = state.remote
            }
            SleeveCommand::Remove(conn) => {
                let peer = path.sleeve_paths.remove(&conn).unwrap().peer;
                if path.sleeve_conns.get(&peer) == Some(&conn) {
                    path.sleeve_conns.remove(&peer);
                }
            }
            SleeveCommand::Send(conn, frame) => {
                let Some(to) = path.sleeve_paths[&conn].remote.and_then(node_at) else {
                    self.fail(&format!(
                        "peer {node} sends {frame:?} before sleeve has an address"
                    ));
                };
                let is_too_big = match frame {
                    SpecialFrame::MtuTest { mtu } => {
                        mtu > UNDERLAY_MTU - Headers { ipv6: false, sealed }.mtu_overhead()
                    }
                    other => other == SpecialFrame::MtuProvocation,
                };
                if is_too_big {
                    self.report(
                        node,
                        PathInput::Sleeve(
                            conn,
                            PathEvent::TooBig {
                                path_mtu: UNDERLAY_MTU,
                            },
                        ),
                    );
                } else if !path.sleeve_blocked.contains(&to) {
                    self.send_udp(node, to, conn, Event::Special(node, frame));
                }
            }
            SleeveCommand::Tables(tables) => path.sleeve_tables = tables,
            SleeveCommand::ForgetPeer(_) => {}
        }
    }

    pub(super) fn on_data_path(&mut self, node: usize, event: Event) {
        let has_password = self.nodes[node].launch.has_password;
        let path = &mut self.nodes[node].data_path;
        match event {
            Event::Kernel(command) => self.change_kernel(node, *command),
            Event::Heartbeat(from, heartbeat, spi) => {
                let decrypts = |tunnel: &Tunnel| tunnel.peer == from && Some(tunnel.inbound) == spi;
                let source = path
                    .tunnels
                    .values()
                    .find(|tunnel| decrypts(tunnel))
                    .map(|tunnel| tunnel.source);
                if !has_password || source.is_some() {
                    let heartbeat = Heartbeat {
                        outer_src: source.unwrap_or(heartbeat.outer_src),
                        ..heartbeat
                    };
                    self.tell(node, Input::Path(PathInput::Heartbeat(heartbeat)));
                }
            }
            Event::Special(from, frame) => {
                let event = match frame {
                    SpecialFrame::Heartbeat { conn_uid } => PathEvent::Heartbeat {
                        conn_uid,
                        from: address(from),
                    },
                    SpecialFrame::FragmentationTest => PathEvent::FragmentationTest,
                    SpecialFrame::MtuTest { mtu } => PathEvent::MtuTest { mtu },
                    SpecialFrame::MtuProvocation | SpecialFrame::Probe(_) => return,
                };
                if let Some(&conn) = path.sleeve_conns.get(&from) {
                    self.tell(node, Input::Path(PathInput::Sleeve(conn, event)));
                }
            }
            Event::Frames => self.send_frames(node),
            Event::ReadTraffic => {
                let used = std::mem::take(&mut path.used);
                self.tell(node, Input::Path(PathInput::Traffic(used)));
                self.post_path(node, TRAFFIC_INTERVAL, Event::ReadTraffic);
            }
        }
    }

    /// Does what the BPF programs do for frames on the fast path: the first one after a pause wakes the daemon.
    fn send_frames(&mut self, node: usize) {
        let flows = self.nodes[node].data_path.flows.clone();
        for &to in &flows {
            let hop = self
                .next_hop(node, to)
                .filter(|hop| hop.flags & NextHop::SLEEVE == 0);
            if let Some(via) = hop.map(|hop| hop.via)
                && self.nodes[node].data_path.used.insert(via as u16)
            {
                self.tell(node, Input::Path(PathInput::Heartbeat(Heartbeat::traffic(via))));
            }
        }
        if !flows.is_empty() {
            self.post_path(node, FRAME_INTERVAL, Event::Frames);
        }
    }

    fn change_kernel(&mut self, node: usize, command: KernelCommand) {
        let has_fast_path = self.nodes[node].launch.has_fast_path;
        let path = &mut self.nodes[node].process.data_path;
        let route = || UnderlayRoute {
            ifindex: 2,
            device: "eth0".to_owned(),
            mtu: UNDERLAY_MTU.into(),
            dst_mac: Some([2; 6]),
            src_mac: Some([4; 6]),
            vxlan_ifindex: has_fast_path.then_some(3),
            needs_stack: None,
        };
        match command {
            KernelCommand::Open(conn, new) => {
                if new.has_fast_path && new.key.is_some() {
                    let peer = node_of(new.peer);
                    let spi = self.rng.random_range(esp::MIN_SPI..u32::MAX);
                    path.tunnels.insert(
                        conn,
                        Tunnel {
                            peer,
                            source: host_ip(new.remote.ip()),
                            inbound: spi,
                            outbound: None,
                        },
                    );
                    let lanes = if new.is_weave_net { 1 } else { esp::LANES };
                    let keys = esp::Message::Keys(vec![KeyParameters { nonce: [0; 32], spi }; lanes]);
                    self.tell(
                        node,
                        Input::Path(PathInput::Tunnel(conn, TunnelEvent::Offer(keys))),
                    );
                }
                self.tell(node, Input::Path(PathInput::Route(conn, route())));
            }
            KernelCommand::Reroute(conn, _) => self.tell(node, Input::Path(PathInput::Route(conn, route()))),
            KernelCommand::Keys(conn, esp::Message::Keys(keys)) => {
                if let Some(tunnel) = path.tunnels.get_mut(&conn) {
                    tunnel.outbound = Some(keys[0].spi);
                    self.tell(
                        node,
                        Input::Path(PathInput::Tunnel(conn, TunnelEvent::Encrypting)),
                    );
                }
            }
            KernelCommand::Keys(conn, esp::Message::Refused) | KernelCommand::Close(conn) => {
                path.tunnels.remove(&conn);
            }
            KernelCommand::Tables(tables) => {
                path.next_hops = tables.peers;
                path.senders = tables.senders.into_keys().collect();
            }
            KernelCommand::Keys(_, esp::Message::InUse | esp::Message::NatT)
            | KernelCommand::Carries(..)
            | KernelCommand::DropUnusedTunnels
            | KernelCommand::ShortId(_) => {}
        }
    }
}
