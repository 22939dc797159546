//! Lists the IPv4 and IPv6 sockets of the calling thread's network namespace (proc_net(5)).

use std::fs::File;
use std::io;
use std::net::SocketAddr;

use procfs::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use procfs::{FromReadSI, current_system_info};

use crate::file::IfFound as _;

/// Socket that has a local address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundSocket {
    /// Local address. An IPv4-mapped address is given as IPv4.
    pub address: SocketAddr,
    /// Whether it accepts any client: a listening TCP socket, or an unconnected UDP socket.
    pub is_listening: bool,
    /// User who has created it.
    pub uid: u32,
    /// Inode number, as in the link `socket:[4711]` of a descriptor.
    pub inode: u64,
}

/// Returns the TCP sockets. The kernel omits those that neither listen nor are connected.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn tcp() -> io::Result<Vec<BoundSocket>> {
    let entries = read::<TcpNetEntries>("tcp")?.flat_map(|table| table.0);
    let sockets = entries.map(|entry| BoundSocket {
        address: canonical(entry.local_address),
        is_listening: entry.state == TcpState::Listen,
        uid: entry.uid,
        inode: entry.inode,
    });
    Ok(sockets.collect())
}

/// Returns the UDP sockets.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn udp() -> io::Result<Vec<BoundSocket>> {
    let entries = read::<UdpNetEntries>("udp")?.flat_map(|table| table.0);
    let sockets = entries.map(|entry| BoundSocket {
        address: canonical(entry.local_address),
        is_listening: entry.state == UdpState::Close,
        uid: entry.uid,
        inode: entry.inode,
    });
    Ok(sockets.collect())
}

/// Reads a protocol's table for IPv4, and that for IPv6 if the kernel has one.
fn read<T: FromReadSI>(protocol: &str) -> io::Result<impl Iterator<Item = T>> {
    let path = format!("/proc/thread-self/net/{protocol}");
    let parse = |file| T::from_read(file, current_system_info()).map_err(io::Error::other);

    let ipv4 = parse(File::open(&path)?)?;
    let ipv6 = File::open(path + "6").if_found()?.map(parse).transpose()?;
    Ok(std::iter::once(ipv4).chain(ipv6))
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
