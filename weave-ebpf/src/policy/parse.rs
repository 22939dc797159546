//! Packet parser of network policy: reads addresses, ports and the role of a packet in its
//! connection.
//!
//! The result is a `Packet`, which contains the flow as the container sees it (local and remote
//! end) and the packet's `PacketKind`. The same code parses the packet that an ICMP error quotes.

use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::programs::TcContext;
use network_types::ip::{IpProto, Ipv4Hdr, Ipv6Hdr};
use weave_common::policy::{Direction, Flow, ICMP, ICMPV6, SCTP, TCP, UDP, mac_word};
use weave_common::{Ipv6, ipv4_mapped};

use crate::context::RawContext as _;
use crate::packet::{ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, eth};
use crate::spoof_ipv6::{DESTINATION, FRAGMENT, HOP_BY_HOP, ROUTING};

/// Number of IPv6 extension headers that are skipped. A packet with more is unreadable.
const MAX_HEADERS: usize = 4;
/// Length of the part of a transport header that ICMP errors quote, and of an ICMP header, in bytes
/// (RFC 792).
const QUOTED_LEN: u32 = 8;
/// Length of a TCP header up to its flags and window, in bytes.
const TCP_FLAGS_LEN: u32 = 16;
/// Length of an ARP frame with the padding of Ethernet, in bytes.
const MAX_ARP: u32 = 64;
const IGMP: u8 = IpProto::Igmp as u8;

/// Role of a packet in its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PacketKind {
    /// Not IP, truncated, or behind VLAN tags or too many extension headers.
    Unreadable,
    /// ARP and neighbour discovery, which always pass because nothing works without them.
    Exempt,
    /// IGMP, MLD or router solicitation. These also pass without a rule, except from sandboxes,
    /// because they can carry arbitrary data to a whole network.
    Membership,
    /// Never a reply: TCP SYN, ICMP echo request, and all ICMP messages that have no other kind.
    Request,
    /// Never a request: ICMP echo reply.
    Reply,
    /// TCP SYN-ACK without data.
    SynAck,
    /// TCP RST without data.
    Reset,
    /// ICMP error, which quotes another packet.
    Error,
    /// Fragment other than the first, which has no ports.
    Fragment,
    /// Any other packet.
    Data,
}

/// Fields of a packet that rules and connections depend on.
#[repr(C)]
pub struct Packet {
    pub flow: Flow,
    /// Header that was read last.
    header: Header,
    /// Offset of the next header in the frame, in bytes.
    at: u32,
    /// Offset of the end of the IP packet, in bytes. Receivers ignore anything behind it.
    end: u32,
    /// Identification of a fragmented packet.
    pub id: u32,
    pub direction: Direction,
    pub kind: PacketKind,
    pub is_ipv6: bool,
    pub has_more_fragments: bool,
    /// The packet has the TCP flag FIN.
    pub has_fin: bool,
    /// Only the start of the packet is there, inside an ICMP error.
    is_quoted: bool,
}

/// Aligned copy of a header, so that it can be read in whole words. The byte arrays in
/// `network_types` don't allow that.
#[repr(C, align(8))]
struct Header([u8; Ipv6Hdr::LEN]);

impl Header {
    /// Returns the integers at an aligned offset, in network byte order.
    #[inline(always)]
    fn get<T: Copy, const AT: usize>(&self) -> T {
        const { assert!(AT + size_of::<T>() <= Ipv6Hdr::LEN && AT.is_multiple_of(align_of::<T>())) };
        // SAFETY: bounds and alignment are checked above; this file asks only for integers.
        unsafe { self.0.as_ptr().add(AT).cast::<T>().read() }
    }
}

impl Packet {
    /// Returns a packet for [`frame`] to fill in.
    #[inline(always)]
    pub fn new(direction: Direction) -> Self {
        Self {
            flow: bytemuck::Zeroable::zeroed(),
            header: Header([0; _]),
            at: 0,
            end: 0,
            id: 0,
            direction,
            kind: PacketKind::Unreadable,
            is_ipv6: false,
            has_more_fragments: false,
            has_fin: false,
            is_quoted: false,
        }
    }

    /// Returns the destination address.
    #[inline(always)]
    pub fn destination(&self) -> Ipv6 {
        match self.direction {
            Direction::Ingress => self.flow.local,
            Direction::Egress => self.flow.remote,
        }
    }

    /// Returns the destination port of the flow's packets in a direction, in network byte order.
    #[inline(always)]
    pub fn port_towards(&self, direction: Direction) -> u16 {
        match direction {
            Direction::Ingress => self.flow.local_port,
            Direction::Egress => self.flow.remote_port,
        }
    }

    #[inline(always)]
    pub fn has_protocol(&self, protocol: u8) -> bool {
        self.flow.protocol == u32::from(protocol)
    }

    /// Copies the next `len` bytes into `header`; `false` if the packet ends before.
    #[inline(always)]
    fn load(&mut self, ctx: &TcContext, len: u32) -> bool {
        let into = self.header.0.as_mut_ptr().cast();
        // SAFETY: callers pass at most the size of `header`; the kernel checks the frame's bounds.
        self.at + len <= self.end
            && unsafe { bpf_skb_load_bytes(ctx.raw().cast(), self.at, into, len) } == 0
    }

    /// Orders a source and a destination as (local, remote).
    #[inline(always)]
    fn local_and_remote<T>(&self, source: T, destination: T) -> (T, T) {
        match self.direction {
            Direction::Ingress => (destination, source),
            Direction::Egress => (source, destination),
        }
    }
}

/// Parses the frame into `packet`, whose interface index and direction must be set already. Returns
/// the destination's MAC address as a [`mac_word`].
#[inline(always)]
pub fn frame(ctx: &TcContext, packet: &mut Packet) -> u64 {
    let (ether_type, to_mac) =
        eth(ctx).map_or((0, 0), |eth| (eth.ether_type, mac_word(eth.dst_addr)));
    match ether_type {
        ETH_P_IP | ETH_P_IPV6 => {
            packet.is_ipv6 = ether_type == ETH_P_IPV6;
            packet.is_quoted = false;
            packet.at = ETH_LEN as u32;
            ip(ctx, packet);
        }
        ETH_P_ARP if ctx.len() <= MAX_ARP => packet.kind = PacketKind::Exempt,
        _ => packet.kind = PacketKind::Unreadable,
    }

    to_mac
}

/// Reads the packet that the ICMP error `error` quotes.
#[inline(always)]
pub fn quoted(ctx: &TcContext, error: &Packet, packet: &mut Packet) {
    packet.flow.ifindex = error.flow.ifindex;
    packet.direction = error.direction.reverse();
    packet.is_ipv6 = error.is_ipv6;
    packet.is_quoted = true;
    packet.at = error.at + QUOTED_LEN;
    ip(ctx, packet);
}

#[inline(never)]
fn ip(ctx: &TcContext, packet: &mut Packet) {
    packet.end = ctx.len();
    packet.has_more_fragments = false;
    packet.has_fin = false;
    packet.flow.local_port = 0;
    packet.flow.remote_port = 0;
    packet.flow.packet_id = 0;

    let kind = if packet.is_ipv6 {
        ipv6(ctx, packet)
    } else {
        ipv4(ctx, packet)
    };
    packet.kind = if kind == PacketKind::Data {
        transport(ctx, packet)
    } else {
        kind
    };
}

/// Reads an IPv4 header (RFC 791 section 3.1). Returns [`PacketKind::Data`] if a transport header
/// follows.
#[inline(always)]
fn ipv4(ctx: &TcContext, packet: &mut Packet) -> PacketKind {
    if !packet.load(ctx, Ipv4Hdr::LEN as u32) || !matches!(packet.header.0[0], 0x45..=0x4f) {
        return PacketKind::Unreadable;
    }

    let [source, destination] = packet.header.get::<[u32; 2], 12>();
    let (local, remote) = packet.local_and_remote(source, destination);
    packet.flow.local = ipv4_mapped(local.to_ne_bytes());
    packet.flow.remote = ipv4_mapped(remote.to_ne_bytes());
    packet.flow.protocol = packet.header.0[9].into();

    let [len, id, fragment] = packet.header.get::<[u16; 3], 2>();
    // GSO packets of more than 65535 bytes have the length 0.
    if len != 0 {
        packet.end = packet.at + u32::from(u16::from_be(len));
    }
    packet.at += u32::from(packet.header.0[0] & 0xf) * 4;

    packet.id = id.into();
    if u16::from_be(fragment) & 0x1fff != 0 {
        return PacketKind::Fragment;
    }
    packet.has_more_fragments = u16::from_be(fragment) & 0x2000 != 0;
    PacketKind::Data
}

/// Reads an IPv6 header and its extension headers (RFC 8200). Returns [`PacketKind::Data`] if a
/// transport header follows.
#[inline(always)]
fn ipv6(ctx: &TcContext, packet: &mut Packet) -> PacketKind {
    if !packet.load(ctx, Ipv6Hdr::LEN as u32) || packet.header.0[0] >> 4 != 6 {
        return PacketKind::Unreadable;
    }

    let (local, remote) = packet.local_and_remote(
        packet.header.get::<Ipv6, 8>(),
        packet.header.get::<Ipv6, 24>(),
    );
    packet.flow.local = local;
    packet.flow.remote = remote;
    // Refuse an IPv4-mapped address (::ffff:0:0/96), which would otherwise match the rules for that
    // IPv4 address.
    if packet.flow.remote[0] == 0 && u64::from_be(packet.flow.remote[1]) >> 32 == 0xffff {
        return PacketKind::Unreadable;
    }

    packet.flow.protocol = packet.header.0[6].into();
    packet.at += Ipv6Hdr::LEN as u32;
    let len = u16::from_be(packet.header.get::<u16, 4>());
    if len != 0 {
        packet.end = packet.at + u32::from(len);
    }

    for _ in 0..=MAX_HEADERS {
        if !matches!(
            packet.flow.protocol as u8,
            HOP_BY_HOP | ROUTING | DESTINATION | FRAGMENT
        ) {
            return PacketKind::Data;
        }
        if !packet.load(ctx, 8) {
            break;
        }

        let is_fragment = packet.has_protocol(FRAGMENT);
        packet.flow.protocol = packet.header.0[0].into();
        packet.at += 8;
        if !is_fragment {
            packet.at += u32::from(packet.header.0[1]) * 8;
            continue;
        }

        packet.id = packet.header.get::<u32, 4>();
        if u16::from_be(packet.header.get::<u16, 2>()) >> 3 != 0 {
            return PacketKind::Fragment;
        }
        packet.has_more_fragments = true;
    }

    PacketKind::Unreadable
}

#[inline(always)]
fn transport(ctx: &TcContext, packet: &mut Packet) -> PacketKind {
    let is_icmp = packet.has_protocol(if packet.is_ipv6 { ICMPV6 } else { ICMP });
    let has_flags = packet.has_protocol(TCP) && !packet.is_quoted;
    let loaded = match packet.flow.protocol as u8 {
        _ if has_flags => packet.load(ctx, TCP_FLAGS_LEN),
        TCP | UDP | SCTP | ICMP | ICMPV6 => packet.load(ctx, QUOTED_LEN),
        IGMP if is_multicast(packet) => return PacketKind::Membership,
        _ => return PacketKind::Data,
    };
    if !loaded {
        return PacketKind::Unreadable;
    }

    if is_icmp {
        return icmp(packet);
    }

    let [source, destination] = packet.header.get::<[u16; 2], 0>();
    let (local_port, remote_port) = packet.local_and_remote(source, destination);
    packet.flow.local_port = local_port;
    packet.flow.remote_port = remote_port;
    if has_flags {
        tcp(packet)
    } else {
        PacketKind::Data
    }
}

/// Reads the flags of a TCP header (RFC 9293 section 3.1).
#[inline(always)]
fn tcp(packet: &mut Packet) -> PacketKind {
    const FIN: u8 = 0x01;
    const SYN: u8 = 0x02;
    const RST: u8 = 0x04;
    const ACK: u8 = 0x10;

    let flags = packet.header.0[13];
    packet.has_fin = flags & FIN != 0;
    if flags & (SYN | RST) == 0 {
        PacketKind::Data
    } else if flags & (SYN | ACK) == SYN {
        PacketKind::Request
    } else if packet.has_more_fragments
        || packet.at + u32::from(packet.header.0[12] >> 4) * 4 < packet.end
    {
        PacketKind::Data
    } else if flags & RST != 0 {
        PacketKind::Reset
    } else {
        PacketKind::SynAck
    }
}

/// Reads the type of an ICMP message (RFC 792, RFC 4443, RFC 4861, RFC 3810).
#[inline(always)]
fn icmp(packet: &mut Packet) -> PacketKind {
    /// Length of the longest message of neighbour discovery that Linux sends, in bytes.
    const MAX_DISCOVERY: u32 = 40;

    let id = packet.header.get::<u16, 4>();
    // The identifier of echo messages takes the place of both ports.
    packet.flow.local_port = id;
    packet.flow.remote_port = id;

    match (packet.is_ipv6, packet.header.0[0]) {
        // Echo reply.
        (false, 0) | (true, 129) => PacketKind::Reply,
        // Destination unreachable, packet too big, time exceeded, parameter problem.
        (false, 3 | 11 | 12) | (true, 1..=4) => PacketKind::Error,
        // Neighbour solicitation and advertisement.
        (true, 135 | 136) if packet.end <= packet.at + MAX_DISCOVERY && !leaves_site(packet) => {
            PacketKind::Exempt
        }
        // Multicast listener discovery, and router solicitation.
        (true, 130..=133 | 143) if is_multicast(packet) => PacketKind::Membership,
        _ => PacketKind::Request,
    }
}

/// Returns whether a router would forward this outgoing IPv6 packet to the Internet, even though
/// its type claims that it is link-local neighbour discovery.
#[inline(always)]
fn leaves_site(packet: &Packet) -> bool {
    let local = u64::from_be(packet.flow.local[0]);
    let remote = u64::from_be(packet.flow.remote[0]);
    let is_global = remote >> 61 == 1;
    let is_link_local = local >> 56 == 0xfe;

    packet.direction == Direction::Egress
        && is_global
        && !is_link_local
        && (local ^ remote) >> 16 != 0
}

/// Returns whether the destination is a multicast group.
#[inline(always)]
pub fn is_multicast(packet: &Packet) -> bool {
    let [high, low] = packet.destination();
    if packet.is_ipv6 {
        u64::from_be(high) >> 56 == 0xff
    } else {
        u64::from_be(low) as u32 >> 28 == 0xe
    }
}
