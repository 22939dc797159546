//! Simulated kernel: routes, ESP tunnels and the fast path. Tables and tunnels outlive the daemon.
//!
//! `Kernel` carries out the node's commands after a short delay. It wraps frames in VXLAN and ESP,
//! and accepts a protected packet only if it has the matching tunnel.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use weave_common::{FLOOD_SLEEVE, Heartbeat, NextHop, host_ip, ip_addr};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_node::NodeInput;
use weave_paths::esp::{self, Encapsulation, KeyParameters, TunnelEvent, TunnelId};
use weave_paths::{
    KernelCommand, NewPath, PathInput, SendError, SessionId, TrafficSource, UnderlayRoute,
    VxlanProtection, forwarding, weave_net,
};
use weave_types::Now;
use weave_types::name::{PeerName, ShortId};

use super::DataPathEvent;
use super::packets::{Frame, FrameContent, Packet, PacketWrapping};
use crate::underlay::{Dropped, Header, INTERFACE_MTU};
use crate::{Daemon, Interface, Protocol, World, name, node_of};

/// Maximum time of a change in the kernel, in microseconds.
const KERNEL_TIME: u64 = 1000;
/// Time for which the kernel keeps a closed tunnel that no next hop uses.
const GRACE: Duration = Duration::from_secs(10);
/// Length of the headers of IP, UDP and VXLAN, in bytes.
const VXLAN_OVERHEAD: usize = 36;
/// Bytes that ESP adds.
const ESP_OVERHEAD: usize = 34;
/// Length of a UDP header, in bytes.
const UDP_LEN: usize = 8;
const TOO_BIG: Dropped = "longer than the interface's MTU";

/// Protection of a VXLAN packet.
pub(super) enum VxlanSeal {
    None,
    /// Weave Net's tunnel, with this SPI.
    WeaveNet(u32),
    Tunnel(SessionKey, Encapsulation),
}

/// ESP states towards a weave peer.
struct Tunnel {
    id: TunnelId,
    ends: Box<esp::EspTunnel>,
    is_open: bool,
    is_active: bool,
    /// End of the grace period, once it has begun.
    expires: Option<Now>,
}

/// ESP states of a connection to Weave Net.
struct WeaveNetTunnel {
    remote: IpAddr,
    /// SPI that this host can decrypt.
    inbound: u32,
    /// SPI with which this host encrypts, once the neighbour has sent it.
    outbound: Option<u32>,
}

#[derive(Default)]
pub(super) struct Kernel {
    pub tables: forwarding::ForwardingTables,
    lacks_esp: bool,
    /// Time that each change takes in addition to [`KERNEL_TIME`].
    delay: Duration,
    /// Time at which all commands are carried out.
    busy_until: Now,
    paths: BTreeMap<SessionId, NewPath>,
    /// Tunnels by slot.
    tunnels: BTreeMap<u16, Tunnel>,
    last_slot: u16,
    weave_net: BTreeMap<ConnId, WeaveNetTunnel>,
    /// All tunnels that have ever been opened. A second state with the same key would repeat its
    /// nonces.
    opened: Vec<(SessionKey, Encapsulation)>,
}

impl Kernel {
    /// Hands the kernel to a new daemon, for which all tunnels count as closed.
    pub fn adopt(&mut self, now: Now) {
        self.busy_until = now;
        self.paths.clear();
        self.weave_net.clear();
        for tunnel in self.tunnels.values_mut() {
            tunnel.is_open = false;
        }
        self.expire_tunnels(now);
    }

    pub fn clear(&mut self) {
        self.tables = Default::default();
        self.tunnels.clear();
        self.weave_net.clear();
    }

    pub fn tunnel_peer(&self, slot: u16) -> Option<PeerName> {
        Some(self.tunnels.get(&slot)?.ends.peer)
    }

    fn expire_tunnels(&mut self, now: Now) {
        self.tunnels
            .retain(|_, tunnel| tunnel.expires.is_none_or(|at| now < at));

        for (slot, tunnel) in &mut self.tunnels {
            let is_needed =
                tunnel.is_open || self.tables.peers.values().any(|hop| hop.tunnel == *slot);
            tunnel.expires = (!is_needed).then_some(tunnel.expires.unwrap_or(now + GRACE));
        }
    }

    fn close(&mut self, now: Now, session: SessionId) {
        self.paths.remove(&session);
        if let SessionId::Connection(conn) = session {
            self.weave_net.remove(&conn);
        }

        for tunnel in self.tunnels.values_mut() {
            tunnel.is_open &= tunnel.id.session != session;
        }
        self.expire_tunnels(now);
    }

    /// Returns the outer header and the protection of the packets for a next hop.
    fn encapsulate(&self, hop: &NextHop) -> Result<(Header, VxlanSeal), Dropped> {
        let remote = ip_addr(hop.remote_ip);
        let header = |protocol, port| Header {
            local: Some(ip_addr(hop.local_ip)),
            ..Header::new(protocol, SocketAddr::new(remote, port))
        };

        if hop.tunnel != 0 {
            let tunnel = self
                .tunnels
                .get(&hop.tunnel)
                .filter(|tunnel| tunnel.is_active);
            let tunnel = tunnel.ok_or("no active tunnel in the slot")?;
            if tunnel.ends.remote.ip() != remote {
                return Err("the tunnel leads to another address");
            }

            let header = match tunnel.id.encapsulation {
                Encapsulation::Native => header(Protocol::Esp, 0),
                Encapsulation::Udp => header(Protocol::NatT, tunnel.ends.remote.port()),
            };
            return Ok((
                header,
                VxlanSeal::Tunnel(tunnel.ends.secret.clone(), tunnel.id.encapsulation),
            ));
        }

        if hop.flags & NextHop::ENCRYPTED != 0 {
            let tunnel = self
                .weave_net
                .values()
                .rfind(|tunnel| tunnel.remote == remote);
            let spi = tunnel
                .and_then(|tunnel| tunnel.outbound)
                .ok_or("no IPsec state")?;
            return Ok((header(Protocol::Esp, 0), VxlanSeal::WeaveNet(spi)));
        }

        let protocol = if hop.flags & NextHop::NO_BYPASS == 0 {
            Protocol::Bypass
        } else {
            Protocol::Vxlan
        };
        Ok((header(protocol, hop.port), VxlanSeal::None))
    }

    /// Checks the protection of a packet. Returns the neighbour whose frames it may carry, if there
    /// is one.
    fn decapsulate(
        &self,
        now: Now,
        seal: &VxlanSeal,
        source: IpAddr,
    ) -> Result<Option<ShortId>, Dropped> {
        let mut tunnels = self.tunnels.values().filter(|tunnel| {
            tunnel.ends.remote.ip() == source && tunnel.expires.is_none_or(|at| now < at)
        });
        let mut weave_net = self
            .weave_net
            .values()
            .filter(|tunnel| tunnel.remote == source);

        let is_accepted = match seal {
            VxlanSeal::Tunnel(secret, encapsulation) => {
                let tunnel = tunnels.find(|tunnel| {
                    tunnel.ends.secret == *secret && tunnel.id.encapsulation == *encapsulation
                });
                return Ok(Some(
                    tunnel
                        .ok_or("the receiver has no such tunnel")?
                        .ends
                        .short_id,
                ));
            }
            VxlanSeal::WeaveNet(spi) => weave_net.any(|tunnel| tunnel.inbound == *spi),
            VxlanSeal::None => tunnels.next().is_none() && weave_net.next().is_none(),
        };

        if !is_accepted {
            return Err("refused by IPsec");
        }

        let sender = self.tables.senders.get(&host_ip(source));
        Ok(sender.map(|sender| short_id(sender.short_id)))
    }
}

pub(super) fn short_id(id: u32) -> ShortId {
    ShortId::new(id.into()).unwrap()
}

impl World<Daemon> {
    /// Makes each change in the kernel of a host take longer, as it does under load.
    pub fn delay_kernel(&mut self, node: usize, delay: Duration) {
        self.nodes[node].data_path.kernel.delay = delay;
    }

    /// Makes the kernel of a host refuse tunnels to weave peers.
    pub fn remove_esp(&mut self, node: usize) {
        self.nodes[node].data_path.kernel.lacks_esp = true;
    }

    /// Deletes the tunnels of a host, like `ip xfrm state flush`.
    pub fn flush_tunnels(&mut self, node: usize) {
        let tunnels = std::mem::take(&mut self.nodes[node].data_path.kernel.tunnels);
        for tunnel in tunnels.values().filter(|tunnel| tunnel.is_open) {
            self.report(node, PathInput::Tunnel(tunnel.id, TunnelEvent::Lost));
        }
    }

    /// Returns whether the kernel of one host has a next hop for its neighbour's frames, and the
    /// neighbour accepts them.
    #[must_use]
    pub fn forwards(&self, from: usize, to: usize) -> bool {
        let Some(hop) = self.next_hop(from, to) else {
            return false;
        };
        if hop.flags & NextHop::SLEEVE != 0 {
            return true;
        }

        let Ok((_, seal)) = self.nodes[from].data_path.kernel.encapsulate(&hop) else {
            return false;
        };

        let source = self.underlay.target(to, from);
        let receiver = &self.nodes[to].data_path.kernel;
        let sender = receiver.decapsulate(self.now, &seal, source).ok().flatten();

        sender.is_some()
            && sender
                == self.nodes[from]
                    .node()
                    .mesh()
                    .own()
                    .and_then(|own| own.short_id)
    }

    /// Returns whether the kernel of one host sends its neighbour a copy of each flood that begins
    /// there.
    #[must_use]
    pub fn floods(&self, from: usize, to: usize) -> bool {
        let tables = &self.nodes[from].data_path.kernel.tables;
        let own_id = tables.short_ids.get(&name(from));
        let entry = own_id.and_then(|id| tables.floods.get(&u32::from(*id)));
        let (Some(entry), Some(hop)) = (entry, self.next_hop(from, to)) else {
            return false;
        };

        let copy = if hop.flags & NextHop::SLEEVE == 0 {
            hop.via
        } else {
            FLOOD_SLEEVE.into()
        };
        let copies = &entry.hops[..entry.count as usize];
        copies.iter().any(|listed| u32::from(*listed) == copy) && self.forwards(from, to)
    }

    pub(super) fn send_heartbeat(
        &mut self,
        node: usize,
        session: SessionId,
        hop: &NextHop,
        packet: &[u8],
    ) -> Result<(), SendError> {
        let Some(path) = self.nodes[node].data_path.kernel.paths.get(&session) else {
            return Err(SendError::Other("the path is not open".to_owned()));
        };

        // Decode the heartbeat from its VXLAN packet. The fields are those of wire.md 8.6.
        let vni = u32::from_be_bytes(packet[4..8].try_into().unwrap()) >> 8;
        let heartbeat = Heartbeat {
            conn_uid: u64::from_be_bytes(packet[22..30].try_into().unwrap()),
            frame_len: packet.len() as u32 - 8,
            claimed_len: u16::from_be_bytes([packet[30], packet[31]]),
            kind: packet[8 + Heartbeat::KIND_OFFSET].into(),
            outer_src: [0; 2],
            src: vni & 0xfff,
            dst: vni >> 12,
        };

        let mut hop = *hop;
        if heartbeat.kind != Heartbeat::BYPASS {
            hop.flags |= NextHop::STACK;
        }

        let frame = Frame::new(
            node,
            node_of(path.peer),
            packet.len() - 8,
            FrameContent::Heartbeat(heartbeat),
        );

        let result = self.send_vxlan(node, &hop, frame);
        self.log_unsent(node, frame, result);
        result.map_err(|why| match why {
            TOO_BIG => SendError::TooBig,
            other => SendError::Other(other.to_owned()),
        })
    }

    pub(super) fn send_vxlan(
        &mut self,
        node: usize,
        hop: &NextHop,
        frame: Frame,
    ) -> Result<(), Dropped> {
        let (header, seal) = self.nodes[node].data_path.kernel.encapsulate(hop)?;
        if matches!(seal, VxlanSeal::None) && self.nodes[node].launch.has_password {
            self.fail(&format!(
                "peer {node} sends unencrypted VXLAN to {}",
                header.to
            ));
        }

        let protection = match header.protocol {
            Protocol::Esp => ESP_OVERHEAD,
            Protocol::NatT => ESP_OVERHEAD + UDP_LEN,
            _ => 0,
        };
        let len = frame.len + VXLAN_OVERHEAD + protection;
        if len > usize::from(INTERFACE_MTU) {
            return Err(TOO_BIG);
        }

        self.send_datagram(Packet {
            sender: node,
            header,
            len,
            wrapping: PacketWrapping::Vxlan(seal),
            frame,
        });
        Ok(())
    }

    pub(super) fn receive_vxlan(
        &mut self,
        node: usize,
        packet: &Packet,
        seal: &VxlanSeal,
        source: IpAddr,
    ) -> Result<(), Dropped> {
        let host = &self.nodes[node];
        if !host.launch.has_fast_path {
            return Err("the receiver has no fast path");
        }
        // Frames in NAT-T pass too, as the supervisor keeps the socket.
        if !host.up && !packet.frame.is_ping() {
            return Err("the receiver's daemon is down");
        }

        let neighbour = host.data_path.kernel.decapsulate(self.now, seal, source)?;
        if let FrameContent::Heartbeat(mut heartbeat) = packet.frame.content {
            match (seal, neighbour) {
                (VxlanSeal::Tunnel(..), Some(id)) => heartbeat.src = id.get().into(),
                _ => heartbeat.outer_src = host_ip(source),
            }
            self.tell(node, NodeInput::Path(PathInput::Heartbeat(heartbeat)));
            return Ok(());
        }

        let neighbour = neighbour.ok_or("not among the receiver's senders")?;
        self.count_received(node, TrafficSource::Kernel(neighbour), &packet.frame);
        self.receive_ping(node, packet)
    }

    pub(super) fn command_kernel(&mut self, node: usize, command: KernelCommand) {
        let time = self.delay(KERNEL_TIME);
        let kernel = &mut self.nodes[node].process.data_path.kernel;
        kernel.busy_until = kernel.busy_until.max(self.now) + kernel.delay + time;
        let delay = kernel.busy_until - self.now;
        self.post_path(node, delay, DataPathEvent::Kernel(Box::new(command)));
    }

    pub(super) fn change_kernel(&mut self, node: usize, command: KernelCommand) {
        let kernel = &mut self.nodes[node].process.data_path.kernel;
        match command {
            KernelCommand::Open(session, path) => self.open_path(node, session, path),
            KernelCommand::Reroute(session, remote) => self.report_route(node, session, remote),
            KernelCommand::OpenTunnel(id, ends) => {
                let event = self.open_tunnel(node, id, ends);
                self.tell(node, NodeInput::Path(PathInput::Tunnel(id, event)));
            }
            KernelCommand::ActivateTunnel(id) => {
                let found = kernel
                    .tunnels
                    .iter_mut()
                    .find(|(_, tunnel)| tunnel.is_open && tunnel.id == id);
                if let Some((&slot, tunnel)) = found {
                    tunnel.is_active = true;
                    self.tell(
                        node,
                        NodeInput::Path(PathInput::Tunnel(id, TunnelEvent::Encrypting { slot })),
                    );
                }
            }
            KernelCommand::WeaveNetKey(conn, key) => {
                if let Some(tunnel) = kernel.weave_net.get_mut(&conn) {
                    tunnel.outbound = Some(key.spi);
                    let event = weave_net::TunnelEvent::Encrypting;
                    self.tell(
                        node,
                        NodeInput::Path(PathInput::WeaveNetTunnel(conn, event)),
                    );
                }
            }
            KernelCommand::Close(session) => kernel.close(self.now, session),
            KernelCommand::Tables(tables) => {
                kernel.tables = tables;
                kernel.expire_tunnels(self.now);
            }
            KernelCommand::DropUnusedTunnels => {
                kernel.tunnels.retain(|_, tunnel| tunnel.expires.is_none())
            }
            KernelCommand::Carries(..) | KernelCommand::ShortId(_) => {}
        }
    }

    fn open_path(&mut self, node: usize, session: SessionId, path: NewPath) {
        let remote = path.remote.ip();
        let kernel = &mut self.nodes[node].process.data_path.kernel;
        match (&path.protection, session) {
            (VxlanProtection::None, _) if path.has_fast_path => {
                kernel
                    .tunnels
                    .retain(|_, tunnel| tunnel.is_open || tunnel.ends.remote.ip() != remote);
            }
            (VxlanProtection::WeaveNet(_), SessionId::Connection(conn)) if path.has_fast_path => {
                let spi = self.rng.random_range(esp::MIN_SPI..u32::MAX);
                kernel.weave_net.insert(
                    conn,
                    WeaveNetTunnel {
                        remote,
                        inbound: spi,
                        outbound: None,
                    },
                );
                let event = weave_net::TunnelEvent::Offer(KeyParameters {
                    nonce: [0; 32],
                    spi,
                });
                self.tell(
                    node,
                    NodeInput::Path(PathInput::WeaveNetTunnel(conn, event)),
                );
            }
            _ => {}
        }

        self.nodes[node]
            .data_path
            .kernel
            .paths
            .insert(session, path);
        self.report_route(node, session, remote);
    }

    fn report_route(&mut self, node: usize, session: SessionId, remote: IpAddr) {
        let host = &self.nodes[node];
        let Some(path) = host.data_path.kernel.paths.get(&session) else {
            return;
        };

        let (ifindex, device) = match self.underlay.interface(node, remote) {
            Interface::Primary => (2, "eth0"),
            Interface::Vpn => (4, "vpn0"),
        };
        let local = if path.local.is_unspecified() {
            self.underlay.source(node, remote)
        } else {
            path.local
        };

        let route = UnderlayRoute {
            local,
            ifindex,
            device: device.to_owned(),
            mtu: INTERFACE_MTU.into(),
            dst_mac: Some([2; 6]),
            src_mac: Some([4; 6]),
            vxlan_ifindex: (host.launch.has_fast_path && path.has_fast_path).then_some(3),
            bypass: weave_paths::StackBypass::Allowed,
        };
        self.tell(node, NodeInput::Path(PathInput::Route(session, route)));
    }

    fn open_tunnel(&mut self, node: usize, id: TunnelId, ends: Box<esp::EspTunnel>) -> TunnelEvent {
        let key = (ends.secret.clone(), id.encapsulation);
        if self.nodes[node].data_path.kernel.opened.contains(&key) {
            self.fail(&format!(
                "peer {node} opens {id:?} with a secret that it has used before"
            ));
        }

        let kernel = &mut self.nodes[node].data_path.kernel;
        kernel.opened.push(key);
        if kernel.lacks_esp {
            return TunnelEvent::Unusable("the kernel has no ESP".to_owned());
        }

        kernel.last_slot += 1;
        kernel.tunnels.insert(
            kernel.last_slot,
            Tunnel {
                id,
                ends,
                is_open: true,
                is_active: false,
                expires: None,
            },
        );
        TunnelEvent::Decrypting
    }
}
