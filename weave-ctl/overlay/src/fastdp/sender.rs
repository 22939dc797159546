//! Sender of heartbeats on the fast path: UDP packets with DF set and without checksum (wire.md 8.1, 8.6).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use weave_types::sockopt;

/// UDP sockets by local address. The source address must be that of the mesh connection (TCP) to the peer.
#[derive(Debug, Default)]
pub struct Sender {
    sockets: BTreeMap<IpAddr, UdpSocket>,
}

/// Maximum number of sockets. A limit is needed, because peers decide which address of this host they connect to.
const MAX_SOCKETS: usize = 64;

impl Sender {
    /// Sends `payload` from `local` to UDP port `port` of `remote`.
    ///
    /// # Errors
    ///
    /// Returns `EMSGSIZE` if the payload is longer than the path's MTU, and other errors of the kernel.
    pub fn send(&mut self, local: IpAddr, remote: IpAddr, port: u16, payload: &[u8]) -> io::Result<()> {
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
            // The address may have been removed and added again. The next attempt opens a new socket.
            Err(error) if error.raw_os_error() != Some(libc::EMSGSIZE) => {
                self.sockets.remove(&local);
                Err(error)
            }
            other => other.map(drop),
        }
    }
}

fn open(local: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(SocketAddr::new(local, 0))?;
    socket.set_nonblocking(true)?;
    sockopt::set_df(&socket, local, true)?;
    sockopt::omit_checksum(&socket, local)?;
    Ok(socket)
}
