//! Sender of heartbeats on the fast path: UDP packets with DF set and without checksum (wire.md
//! 8.1, 8.6).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::SndBufForce;
use socket2::{Domain, Socket, Type};
use weave_common::{Heartbeat, NextHop, ip_addr};
use weave_netlink::arp::packet_address;
use weave_os::sockopt;

/// Length of the VXLAN header, in bytes.
const VXLAN_LEN: usize = 8;
/// Size of the packet socket's send buffer, in bytes. It is large because the heartbeats to all
/// neighbours are sent at once.
const SEND_BUFFER: usize = 4 << 20;
/// Maximum number of sockets. A limit is needed, because peers decide which address of this host
/// they connect to.
const MAX_SOCKETS: usize = 64;

/// Sockets that send heartbeats on the same path as containers' frames.
#[derive(Debug, Default)]
pub struct HeartbeatSender {
    /// Packet socket, which hands frames to the BPF programs.
    frames: Option<Socket>,
    /// UDP sockets by local address. These are used with Open vSwitch, which also sends its packets
    /// through the host's IP stack.
    sockets: BTreeMap<IpAddr, UdpSocket>,
}

impl HeartbeatSender {
    /// Sends a heartbeat to a next hop through the BPF programs. `packet` is its UDP payload.
    ///
    /// # Errors
    ///
    /// If the kernel rejects the frame. Success does not mean that the packet has left the host.
    pub fn send_by_programs(&mut self, hop: &NextHop, packet: &mut [u8]) -> io::Result<()> {
        let frame = packet.get_mut(VXLAN_LEN..).unwrap_or_default();
        frame
            .get_mut(Heartbeat::HOP_OFFSET..Heartbeat::HOP_OFFSET + size_of::<NextHop>())
            .ok_or(io::ErrorKind::InvalidInput)?
            .copy_from_slice(hop.as_bytes());

        // The kernel adds headers only to IP packets, so a heartbeat that bypasses the stack is
        // labelled as one.
        let bypasses_stack = frame.get(Heartbeat::KIND_OFFSET) == Some(&(Heartbeat::BYPASS as u8));
        let protocol = if bypasses_stack {
            libc::ETH_P_IP as u16
        } else {
            0
        };

        let socket = match &mut self.frames {
            Some(socket) => socket,
            none => none.insert(packet_socket()?),
        };
        socket
            .send_to(frame, &packet_address(hop.vxlan_ifindex, protocol)?)
            .map(drop)
    }

    /// Sends the UDP payload `payload` to a next hop, from a socket.
    ///
    /// # Errors
    ///
    /// Returns `EMSGSIZE` if the payload is longer than the path's MTU, and other errors of the
    /// kernel.
    pub fn send(&mut self, hop: &NextHop, payload: &[u8]) -> io::Result<()> {
        let local = ip_addr(hop.local_ip);
        let remote = ip_addr(hop.remote_ip);
        let port = hop.port;

        if !self.sockets.contains_key(&local) {
            if self.sockets.len() >= MAX_SOCKETS {
                self.sockets.clear();
            }
            self.sockets.insert(local, open(local)?);
        }

        let socket = self.sockets.get(&local).ok_or(io::ErrorKind::NotFound)?;
        match socket.send_to(payload, SocketAddr::new(remote, port)) {
            // This error refers to an earlier datagram: no process listens on the remote port yet.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            // The address may have been removed and added again. The next attempt opens a new
            // socket.
            Err(error) if error.raw_os_error() != Some(libc::EMSGSIZE) => {
                self.sockets.remove(&local);
                Err(error)
            }
            other => other.map(drop),
        }
    }
}

/// Opens a socket that writes frames to a VXLAN device.
pub(crate) fn packet_socket() -> io::Result<Socket> {
    // Protocol 0: the socket receives nothing.
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    #[expect(
        clippy::let_underscore_must_use,
        reason = "a smaller buffer only loses some frames of a burst"
    )]
    let _ = setsockopt(&socket, SndBufForce, &SEND_BUFFER);
    Ok(socket)
}

fn open(local: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(SocketAddr::new(local, 0))?;
    socket.set_nonblocking(true)?;
    sockopt::set_df(&socket, local, true)?;
    sockopt::omit_checksum(&socket, local)?;
    Ok(socket)
}
