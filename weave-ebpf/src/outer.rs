//! Outer headers of the VXLAN packets between hosts.
//!
//! `Outer` is the complete header stack, and `OuterIp` abstracts over its IPv4 or IPv6 header.
//! Functions that handle the headers are compiled for both families, so that the IP version is
//! tested only once per packet.

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
};
use network_types::eth::EthHdr;
use network_types::ip::{IpProto, Ipv4Hdr, Ipv6Hdr};
use network_types::udp::UdpHdr;
use network_types::vxlan::VxlanHdr;
use weave_common::{Ipv6, NextHop, OVERHEAD, OVERHEAD_IPV6, ip_bytes, ipv4, ipv4_mapped, ipv6};

use crate::packet::{
    DONT_FRAGMENT, ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_NO_OPTIONS, fold, set_word, with_checksum,
    word,
};

/// TTL or hop limit of the outer packets that this host originates.
pub const TTL: u8 = 64;

/// Headers of a VXLAN packet, up to the payload of the inner Ethernet frame. `I` is the outer IP
/// header.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Outer<I> {
    pub eth: EthHdr,
    pub ip: I,
    pub udp: UdpHdr,
    pub vxlan: VxlanHdr,
    pub inner: EthHdr,
}

const _: () = assert!(size_of::<Outer<Ipv4Hdr>>() == ETH_LEN + OVERHEAD as usize);
const _: () = assert!(size_of::<Outer<Ipv6Hdr>>() == ETH_LEN + OVERHEAD_IPV6 as usize);

impl<I> Outer<I> {
    /// Length of the headers in front of the inner frame, in bytes.
    pub const LEN: u32 = (size_of::<Self>() - ETH_LEN) as u32;
}

/// Outer IP header.
pub trait OuterIp: Copy + 'static {
    /// EtherType in network byte order.
    const ETHER_TYPE: u16;
    /// Flag of `adjust_room` that adds this header.
    const ENCAP: u64;
    /// Flag of `adjust_room` that removes this header from a packet of the other family.
    const DECAP_OTHER: u64;

    /// Returns a template header for packets to a next hop. [`OuterIp::complete`] fills in the
    /// per-packet fields.
    fn new(hop: &NextHop) -> Self;
    /// Fills in the per-packet fields of a template header. `udp_len` is the length of the IP
    /// payload, `hash` the hash of the inner flow, and `class` the traffic class.
    fn complete(&mut self, udp_len: u16, hash: u32, class: u8);
    /// Returns the header with which a relay passes the packet on.
    fn relayed(&self, hop: &NextHop) -> Self;
    /// Returns whether the header is directly followed by an unfragmented UDP datagram.
    fn is_udp(&self) -> bool;
    fn src(&self) -> Ipv6;
    fn dst(&self) -> Ipv6;
    fn ttl(&self) -> u8;
    /// Returns a value whose two lowest bits are the ECN field.
    fn ecn(&self) -> u8;
}

impl OuterIp for Ipv4Hdr {
    const ETHER_TYPE: u16 = ETH_P_IP;
    const ENCAP: u64 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 as u64;
    const DECAP_OTHER: u64 = BPF_F_ADJ_ROOM_DECAP_L3_IPV6 as u64;

    #[inline(always)]
    fn new(hop: &NextHop) -> Self {
        with_checksum(Self {
            vihl: IPV4_NO_OPTIONS,
            tos: 0,
            tot_len: [0; 2],
            id: [0; 2],
            frags: DONT_FRAGMENT,
            ttl: TTL,
            proto: IpProto::Udp as u8,
            check: [0; 2],
            src_addr: ipv4(hop.local_ip),
            dst_addr: ipv4(hop.remote_ip),
        })
    }

    #[inline(always)]
    fn complete(&mut self, udp_len: u16, _hash: u32, class: u8) {
        let len = udp_len.wrapping_add(Self::LEN as u16).to_be();
        // Incremental update of the checksum (RFC 1624, equation 3).
        let sum = !word::<u16, _>(&self.check, 0);
        set_word(&mut self.tot_len, 0, len);
        set_word(&mut self.tos, 0, class);
        let added = u32::from(len) + u32::from(u16::from_ne_bytes([0, class]));
        set_word(&mut self.check, 0, !fold(u32::from(sum) + added));
    }

    #[inline(always)]
    fn relayed(&self, hop: &NextHop) -> Self {
        with_checksum(Self {
            src_addr: ipv4(hop.local_ip),
            dst_addr: ipv4(hop.remote_ip),
            ttl: self.ttl - 1,
            ..*self
        })
    }

    #[inline(always)]
    fn is_udp(&self) -> bool {
        // A fragment has the flag "more fragments" or an offset.
        let is_fragment = self.frags[0] & 0x3f != 0 || self.frags[1] != 0;
        self.vihl == IPV4_NO_OPTIONS && self.proto == IpProto::Udp as u8 && !is_fragment
    }

    #[inline(always)]
    fn src(&self) -> Ipv6 {
        ipv4_mapped(self.src_addr)
    }

    #[inline(always)]
    fn dst(&self) -> Ipv6 {
        ipv4_mapped(self.dst_addr)
    }

    #[inline(always)]
    fn ttl(&self) -> u8 {
        self.ttl
    }

    #[inline(always)]
    fn ecn(&self) -> u8 {
        self.tos
    }
}

impl OuterIp for Ipv6Hdr {
    const ETHER_TYPE: u16 = ETH_P_IPV6;
    const ENCAP: u64 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 as u64;
    const DECAP_OTHER: u64 = BPF_F_ADJ_ROOM_DECAP_L3_IPV4 as u64;

    #[inline(always)]
    fn new(hop: &NextHop) -> Self {
        Self {
            vcf: [0; 4],
            payload_len: [0; 2],
            next_hdr: IpProto::Udp as u8,
            hop_limit: TTL,
            src_addr: ip_bytes(hop.local_ip),
            dst_addr: ip_bytes(hop.remote_ip),
        }
    }

    #[inline(always)]
    fn complete(&mut self, udp_len: u16, hash: u32, class: u8) {
        // The version, the class, and the flow label, by which routers may choose among several
        // paths (RFC 6438).
        set_word(
            &mut self.vcf,
            0,
            ((6 << 28) | (u32::from(class) << 20) | (hash & 0xf_ffff)).to_be(),
        );
        set_word(&mut self.payload_len, 0, udp_len.to_be());
    }

    #[inline(always)]
    fn relayed(&self, hop: &NextHop) -> Self {
        Self {
            src_addr: ip_bytes(hop.local_ip),
            dst_addr: ip_bytes(hop.remote_ip),
            hop_limit: self.hop_limit - 1,
            ..*self
        }
    }

    #[inline(always)]
    fn is_udp(&self) -> bool {
        self.next_hdr == IpProto::Udp as u8
    }

    #[inline(always)]
    fn src(&self) -> Ipv6 {
        ipv6(self.src_addr)
    }

    #[inline(always)]
    fn dst(&self) -> Ipv6 {
        ipv6(self.dst_addr)
    }

    #[inline(always)]
    fn ttl(&self) -> u8 {
        self.hop_limit
    }

    #[inline(always)]
    fn ecn(&self) -> u8 {
        self.vcf[1] >> 4
    }
}

/// Returns whether a packet with this outer header may be sent directly to the next hop, bypassing
/// the host's stack and IPsec.
#[inline(always)]
pub fn can_relay_directly<I: OuterIp>(hop: &NextHop) -> bool {
    let family = if I::ETHER_TYPE == ETH_P_IPV6 {
        NextHop::IPV6
    } else {
        0
    };
    hop.flags & (NextHop::IPV6 | NextHop::NO_BYPASS) == family
}

/// Returns the outer Ethernet header for a next hop.
#[inline(always)]
pub fn outer_eth<I: OuterIp>(hop: &NextHop) -> EthHdr {
    EthHdr {
        dst_addr: hop.dst_mac,
        src_addr: hop.src_mac,
        ether_type: I::ETHER_TYPE,
    }
}
