//! UDP on a socket that is bound to all addresses. A reply must come from the address that the
//! client has sent to, or connection tracking would not recognise it.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Maximum length of a datagram, in bytes.
pub(super) const MAX_DATAGRAM: usize = 65_535;

/// The two ends of a client's flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FlowEnds {
    pub(super) client: SocketAddr,
    /// Address of this host.
    pub(super) local: IpAddr,
}

/// Makes a socket report the destination of each datagram, as [`receive`] needs.
pub(super) fn report_destinations(socket: &impl AsFd, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        Ok(setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?)
    } else {
        Ok(setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?)
    }
}

/// Waits for a datagram. Its buffer is allocated only then, so that idle sockets use no memory.
pub(super) async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, FlowEnds)> {
    let read = || {
        let mut datagram = vec![0; MAX_DATAGRAM];
        let mut control = nix::cmsg_space!(libc::in6_pktinfo);
        let mut buffers = [IoSliceMut::new(&mut datagram)];
        let (socket, flags) = (socket.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrStorage>(socket, &mut buffers, Some(&mut control), flags)?;

        let local = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv4PacketInfo(to) => {
                Some(to.ipi_addr.s_addr.to_ne_bytes().into())
            }
            ControlMessageOwned::Ipv6PacketInfo(to) => Some(to.ipi6_addr.s6_addr.into()),
            _ => None,
        });
        let client = message.address.and_then(|from| {
            let ipv4 = from.as_sockaddr_in().map(|from| (*from).into());
            ipv4.or(from.as_sockaddr_in6().map(|from| (*from).into()))
        });
        let (client, local) = client.zip(local).ok_or(ErrorKind::InvalidData)?;

        let length = message.bytes;
        datagram.truncate(length);
        Ok((datagram, FlowEnds { client, local }))
    };

    socket.async_io(Interest::READABLE, read).await
}

/// Sends a datagram to a client.
pub(super) async fn reply(socket: &UdpSocket, datagram: &[u8], ends: FlowEnds) -> io::Result<()> {
    let (ipv4, ipv6);
    let source = match ends.local {
        IpAddr::V4(local) => {
            let s_addr = u32::from_ne_bytes(local.octets());
            ipv4 = libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr { s_addr },
                ipi_addr: libc::in_addr { s_addr: 0 },
            };
            ControlMessage::Ipv4PacketInfo(&ipv4)
        }
        IpAddr::V6(local) => {
            let s6_addr = local.octets();
            ipv6 = libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr { s6_addr },
                ipi6_ifindex: 0,
            };
            ControlMessage::Ipv6PacketInfo(&ipv6)
        }
    };

    let client = SockaddrStorage::from(ends.client);
    let write = || {
        let (socket, flags) = (socket.as_raw_fd(), MsgFlags::empty());
        sendmsg(
            socket,
            &[IoSlice::new(datagram)],
            &[source],
            flags,
            Some(&client),
        )?;
        Ok(())
    };
    socket.async_io(Interest::WRITABLE, write).await
}
