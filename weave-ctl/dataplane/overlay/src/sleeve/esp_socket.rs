//! Sockets through which the kernel receives NAT-T (RFC 3948) on sleeve's port. Nobody reads them,
//! so they also work while only the standby process keeps them open (control.md 8.7).
//!
//! The kernel treats nearly every packet on such a socket as ESP. A `SO_REUSEPORT` filter therefore
//! gives it only the packets that begin with [`NAT_T_SPI_BITS`]. The filter selects a socket by its
//! position in the order of binding. When a socket closes, the last one takes its position.
//!
//! Invariant: the sockets of one address close all together or not at all. Position and filter thus
//! stay valid for later daemons.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_MOD, BPF_RET, BPF_W};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::AttachReusePortCbpf;
use socket2::{Domain, Protocol, Socket as RawSocket, Type};
use weave_os::sockopt;
use weave_paths::esp::NAT_T_SPI_BITS;
use weave_sockets::{SocketClaim, SocketKey};

use super::socket::{DualSocket, FamilySocket};

/// Index of the ESP socket in [`SocketKey::Udp`]. It is higher than any worker's.
const INDEX: usize = 0xffff;
// From `linux/udp.h`.
const UDP_ENCAP: i32 = 100;
const UDP_ENCAP_ESPINUDP: i32 = 2;

/// Returns the number of workers whose sockets the previous daemon has left on a port. This daemon
/// needs at least as many workers, so that every socket is read.
pub(crate) fn inherited_workers(port: u16) -> usize {
    weave_sockets::snapshot()
        .into_keys()
        .filter_map(|key| match key {
            SocketKey::Udp(address, index) if address.port() == port && index != INDEX => {
                Some(index / 2 + 1)
            }
            _ => None,
        })
        .max()
        .unwrap_or(0)
}

/// At most one socket for each address family. They are opened on demand, because they disable GRO
/// for some of the peers that send to sleeve.
pub(crate) struct EspSockets {
    /// Number of sleeve's sockets on each address.
    count: u32,
    by_address: BTreeMap<SocketAddr, (RawSocket, SocketClaim)>,
}

impl EspSockets {
    /// Claims the sockets of an earlier daemon, whose tunnels may still carry traffic. `sleeve` is
    /// the socket of any one worker.
    pub(crate) fn adopt(sleeve: &DualSocket, workers: usize) -> io::Result<Self> {
        let mut sockets = Self {
            count: 2 * workers as u32,
            by_address: BTreeMap::new(),
        };

        let inherited = weave_sockets::snapshot();
        for socket in sleeve.both().into_iter().flatten() {
            if inherited.contains_key(&SocketKey::Udp(socket.address, INDEX)) {
                sockets.open_beside(socket)?;
            }
        }

        Ok(sockets)
    }

    /// Opens the ESP socket at the same address as the socket `sleeve`, unless it is open already.
    pub(crate) fn open_beside(&mut self, sleeve: &FamilySocket) -> io::Result<()> {
        // Port 0 means that sleeve has fallen back to an ephemeral port, because another user
        // occupies the configured one.
        if sleeve.address.port() == 0 {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        if self.by_address.contains_key(&sleeve.address) {
            return Ok(());
        }

        let opened = weave_sockets::open(SocketKey::Udp(sleeve.address, INDEX), || {
            bind(sleeve, self.count)
        })?;
        self.by_address.insert(sleeve.address, opened);
        Ok(())
    }
}

/// Binds the ESP socket after the `count` sockets that already share the address of `sleeve`.
fn bind(sleeve: &FamilySocket, count: u32) -> io::Result<RawSocket> {
    let address = sleeve.address;
    let socket = RawSocket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;

    socket.set_reuse_port(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    sockopt::set_freebind(&socket)?;
    sockopt::set(&socket, libc::SOL_UDP, UDP_ENCAP, UDP_ENCAP_ESPINUDP)?;

    // Do not enable `UDP_GRO`, because GRO ignores the filter and would hand sleeve's packets to
    // ESP (docs/reference/encryption.md). Attach the filter before binding, so that the new socket
    // never gets one of sleeve's packets.
    attach_filter(sleeve, count)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn attach_filter(sleeve: &FamilySocket, count: u32) -> io::Result<()> {
    // The filter returns the position of a socket. ESP goes to the last one; other packets are
    // spread over sleeve's sockets by the end of the sender's name.
    let mut program = [
        (BPF_LD | BPF_W | BPF_ABS, 0, 0),
        (BPF_JMP | BPF_JGE | BPF_K, 1, NAT_T_SPI_BITS),
        (BPF_RET | BPF_K, 0, count),
        (BPF_LD | BPF_W | BPF_ABS, 0, 2),
        (BPF_ALU | BPF_MOD | BPF_K, 0, count),
        (BPF_RET | BPF_A, 0, 0),
    ]
    .map(|(code, jf, k)| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    });

    setsockopt(
        sleeve,
        AttachReusePortCbpf,
        &libc::sock_fprog {
            len: program.len() as u16,
            filter: program.as_mut_ptr(),
        },
    )?;
    Ok(())
}
