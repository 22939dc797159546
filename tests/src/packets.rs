//! Frames with unusual content, sent through packet sockets.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::mem::zeroed;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use anyhow::{Context, Result};
use etherparse::checksum::Sum16BitWords;
use etherparse::{ArpEthIpv4Packet, ArpOperation, IpNumber, Ipv4Header, Ipv6Header, UdpHeader};
use socket2::SockRef;

use crate::lab::netns;
use crate::process::LIMIT;

/// Size of the sockets' buffers, in bytes.
const BUFFER: libc::c_int = 8 << 20;
/// EtherType of an 802.1Q tag.
pub const TAG: u16 = 0x8100;
/// EtherType of an 802.1ad tag.
pub const SERVICE_TAG: u16 = 0x88a8;

/// Sends frames unchanged from one interface.
#[derive(Debug)]
pub struct FrameSender {
    socket: File,
    /// MAC address of the interface.
    pub mac: [u8; 6],
}

impl FrameSender {
    /// Opens the interface `device` in a network namespace.
    ///
    /// # Errors
    /// If the interface does not exist.
    pub fn open(netns: &str, device: &str) -> Result<Self> {
        Ok(Self {
            socket: netns::inside(netns, || {
                let socket = open(device)?;
                set_receive_timeout(&socket)?;
                Ok(socket)
            })?
            .into(),
            mac: mac(netns, device)?,
        })
    }

    /// Tells the kernel that all further frames have this EtherType, whatever their headers say.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn claim_protocol(&self, ether_type: u16) -> Result<()> {
        let (fd, mut len) = (
            self.socket.as_raw_fd(),
            size_of::<libc::sockaddr_ll>() as u32,
        );

        // SAFETY: the address consists of integers, and has the given length.
        let failed = unsafe {
            let mut address: libc::sockaddr_ll = zeroed();
            let read = libc::getsockname(fd, (&raw mut address).cast(), &raw mut len);
            address.sll_protocol = ether_type.to_be();
            read != 0
                || libc::bind(
                    fd,
                    (&raw const address).cast(),
                    size_of_val(&address) as u32,
                ) != 0
        };
        anyhow::ensure!(!failed, io::Error::last_os_error());
        Ok(())
    }

    /// Sends a frame from the interface's MAC address to `to`. `rest` is everything after both
    /// addresses.
    ///
    /// # Errors
    /// If the kernel refuses the frame.
    pub fn send(&self, to: [u8; 6], rest: &[u8]) -> Result<()> {
        let frame = [&to, &self.mac, rest].concat();
        (&self.socket)
            .write_all(&frame)
            .context("cannot send a frame")
    }

    /// Returns the next frame that arrives at the interface.
    ///
    /// # Errors
    /// If none arrives within [`LIMIT`].
    pub fn receive(&self) -> Result<Vec<u8>> {
        let mut frame = vec![0; 1 << 16];
        let len = (&self.socket)
            .read(&mut frame)
            .context("waiting for a frame")?;
        frame.truncate(len);
        Ok(frame)
    }

    /// Returns the frames that have arrived at the interface and have not been read yet.
    ///
    /// # Errors
    /// If the kernel refuses to change the socket's mode.
    pub fn drain(&self) -> Result<Vec<Vec<u8>>> {
        let socket = SockRef::from(&self.socket);
        socket.set_nonblocking(true)?;
        let frames = std::iter::from_fn(|| self.receive().ok()).collect();
        socket.set_nonblocking(false)?;
        Ok(frames)
    }
}

/// Returns the MAC address of an interface.
///
/// # Errors
/// If the interface has none.
pub fn mac(netns: &str, device: &str) -> Result<[u8; 6]> {
    let output = netns::ip(&["-n", netns, "-o", "link", "show", "dev", device])?;
    let mut fields = output
        .split_whitespace()
        .skip_while(|word| *word != "link/ether");
    let text = fields
        .nth(1)
        .with_context(|| format!("the interface has no MAC address: {output}"))?;

    let bytes = text.split(':').map(|byte| u8::from_str_radix(byte, 16));
    let bytes = bytes.collect::<Result<Vec<u8>, _>>()?;
    bytes
        .try_into()
        .ok()
        .with_context(|| format!("the MAC address has an unexpected format: {text}"))
}

/// Returns tags for VLAN 0, from the outermost inwards, followed by the EtherType and the packet.
#[must_use]
pub fn tagged(tags: &[u16], ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let mut rest = Vec::new();
    for tag in tags {
        rest.extend(tag.to_be_bytes());
        rest.extend([0, 0]);
    }
    rest.extend(ethertype.to_be_bytes());
    rest.extend(packet);
    rest
}

/// Returns an IPv4 packet that contains a UDP packet without a checksum. `port` is both source and
/// destination port.
#[must_use]
pub fn udp(source: Ipv4Addr, target: Ipv4Addr, port: u16, payload: impl AsRef<[u8]>) -> Vec<u8> {
    let datagram = udp_datagram(port, port, payload.as_ref());
    ipv4(source, target, IpNumber::UDP, 64, &datagram)
}

/// Returns the EtherType and the IPv4 or IPv6 packet of a UDP datagram.
///
/// # Errors
/// If the addresses are of different families.
pub fn udp_frame(source: SocketAddr, target: SocketAddr, payload: &[u8]) -> Result<Vec<u8>> {
    let datagram = udp_datagram(source.port(), target.port(), payload);
    match (source, target) {
        (SocketAddr::V4(source), SocketAddr::V4(target)) => {
            let packet = ipv4(*source.ip(), *target.ip(), IpNumber::UDP, 64, &datagram);
            Ok(tagged(&[], libc::ETH_P_IP as u16, &packet))
        }
        (SocketAddr::V6(source), SocketAddr::V6(target)) => {
            let packet = ipv6(*source.ip(), *target.ip(), IpNumber::UDP, &datagram, 6);
            Ok(tagged(&[], libc::ETH_P_IPV6 as u16, &packet))
        }
        _ => anyhow::bail!("{source} and {target} are of different families"),
    }
}

/// Returns an ARP request for `target`, with `mac` and `source` as the sender's addresses.
#[must_use]
pub fn arp_request(mac: [u8; 6], source: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: mac,
        sender_ipv4: source.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    };
    request.to_bytes().to_vec()
}

/// Returns an IPv6 packet with an ICMPv6 message, whose checksum is filled in. The hop limit is
/// 255, as neighbour discovery requires.
#[must_use]
pub fn icmpv6(source: Ipv6Addr, target: Ipv6Addr, message: &[u8]) -> Vec<u8> {
    ipv6(source, target, IpNumber::IPV6_ICMP, message, 2)
}

/// Returns an IPv4 packet with an IGMP message, whose checksum is filled in.
#[must_use]
pub fn igmp(source: Ipv4Addr, group: Ipv4Addr, message: &[u8]) -> Vec<u8> {
    let mut packet = ipv4(source, group, IpNumber::IGMP, 1, message);
    packet.splice(22..24, checksum(message));
    packet
}

/// Returns an IPv6 packet like [`icmpv6`], but with the hop limit and the router alert of MLD (RFC
/// 3810, section 5).
#[must_use]
pub fn mld(source: Ipv6Addr, group: Ipv6Addr, message: &[u8]) -> Vec<u8> {
    let mut packet = icmpv6(source, group, message);
    let len = (8 + message.len() as u16).to_be_bytes();
    packet.splice(4..8, [len[0], len[1], libc::IPPROTO_HOPOPTS as u8, 1]);
    packet.splice(40..40, [libc::IPPROTO_ICMPV6 as u8, 0, 5, 2, 0, 0, 1, 0]);
    packet
}

/// Returns a UDP datagram without a checksum.
fn udp_datagram(source_port: u16, destination_port: u16, payload: &[u8]) -> Vec<u8> {
    let header = UdpHeader {
        source_port,
        destination_port,
        length: (UdpHeader::LEN + payload.len()) as u16,
        checksum: 0,
    };
    [&header.to_bytes(), payload].concat()
}

/// Returns an IPv4 packet that may be fragmented.
fn ipv4(
    source: Ipv4Addr,
    target: Ipv4Addr,
    protocol: IpNumber,
    time_to_live: u8,
    payload: &[u8],
) -> Vec<u8> {
    let mut header = Ipv4Header {
        total_len: (Ipv4Header::MIN_LEN + payload.len()) as u16,
        dont_fragment: false,
        time_to_live,
        protocol,
        source: source.octets(),
        destination: target.octets(),
        ..Ipv4Header::default()
    };
    header.header_checksum = header.calc_header_checksum();
    [header.to_bytes().as_slice(), payload].concat()
}

/// Returns an IPv6 packet with a message, whose checksum is filled in at the offset `sum_at`.
fn ipv6(
    source: Ipv6Addr,
    target: Ipv6Addr,
    protocol: IpNumber,
    message: &[u8],
    sum_at: usize,
) -> Vec<u8> {
    let header = Ipv6Header {
        payload_length: message.len() as u16,
        next_header: protocol,
        hop_limit: 255,
        source: source.octets(),
        destination: target.octets(),
        ..Ipv6Header::default()
    };
    let len = header.payload_length.to_be_bytes();
    let pseudo = [
        &header.source[..],
        &header.destination,
        &len,
        &[0, protocol.0],
        message,
    ]
    .concat();

    let mut packet = [&header.to_bytes(), message].concat();
    packet.splice(40 + sum_at..42 + sum_at, checksum(&pseudo));
    packet
}

/// Returns the checksum of RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    // etherparse adds the words in native byte order.
    Sum16BitWords::new()
        .add_slice(bytes)
        .ones_complement()
        .to_ne_bytes()
}

/// Opens a packet socket for the interface `device` in the network namespace of this thread.
pub(crate) fn open(device: &str) -> Result<OwnedFd> {
    let name = std::ffi::CString::new(device)?;
    // SAFETY: the name is NUL-terminated.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    let protocol = (libc::ETH_P_ALL as u16).to_be();

    // SAFETY: no pointers; the result is checked.
    let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error().into());
    }

    // SAFETY: the descriptor is fresh, valid, and owned by nobody else.
    let socket = unsafe { OwnedFd::from_raw_fd(fd) };
    set_socket_option(&socket, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)?;
    set_socket_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER)?;
    set_socket_option(&socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER)?;

    // SAFETY: all-zero is a valid address of this family.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = protocol;
    address.sll_ifindex = index.cast_signed();
    let size = size_of_val(&address) as u32;
    // SAFETY: passes a valid address and its size.
    if unsafe { libc::bind(fd, (&raw const address).cast(), size) } != 0 {
        return Err(io::Error::last_os_error()).with_context(|| format!("cannot bind to {device}"));
    }

    Ok(socket)
}

/// Ends each wait for a frame after [`LIMIT`].
fn set_receive_timeout(socket: &OwnedFd) -> io::Result<()> {
    let limit = libc::timeval {
        tv_sec: LIMIT.as_secs().cast_signed(),
        tv_usec: 0,
    };
    let size = size_of_val(&limit) as u32;
    let (fd, value) = (socket.as_raw_fd(), (&raw const limit).cast());
    // SAFETY: passes a valid timeval and its size.
    match unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_RCVTIMEO, value, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn set_socket_option(
    socket: &impl AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let size = size_of_val(&value) as u32;
    // SAFETY: passes a valid int and its size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
