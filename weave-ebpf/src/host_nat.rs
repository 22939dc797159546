//! Check whether a frame may go straight into a container, or must pass the bridge because it may be a reply on a
//! connection with destination NAT by the host (as kube-proxy uses for Services).
//!
//! The server answers from its own address. Only the host's connection tracking, which sees packets on the bridge, can
//! translate that address back. No table of such connections is needed: if the container has a socket with the
//! addresses and ports of a packet, the packet needs no translation. All doubtful packets take the bridge.

use aya_ebpf::bindings::{__sk_buff, BPF_TCP_CLOSE, BPF_TCP_LISTEN, BPF_TCP_TIME_WAIT};
use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::ip::{IpProto, Ipv4Hdr, Ipv6Hdr};
use weave_common::Config;

use crate::maps::NAMESPACES;
use crate::packet::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_NO_OPTIONS};

const TCP: u8 = IpProto::Tcp as u8;
const UDP: u8 = IpProto::Udp as u8;
const ICMP: u8 = IpProto::Icmp as u8;
const ICMPV6: u8 = IpProto::Ipv6Icmp as u8;
/// Offset of the flags in a TCP header, in bytes.
const TCP_FLAGS: usize = 13;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// Bits of `Ipv4Hdr::frags` that mark a fragment: "more fragments" and the offset.
const FRAGMENT: u16 = 0x3fff;

/// `bpf_sock_tuple` for addresses of `N` bytes; all in network byte order.
#[repr(C, align(4))]
struct Tuple<const N: usize> {
    src: [u8; N],
    dst: [u8; N],
    ports: [u8; 4],
}

/// Returns whether the frame at byte `start` may go straight into the container behind the port `ifindex`.
#[inline(always)]
pub fn may_skip_bridge(ctx: &TcContext, config: &Config, start: u32, ifindex: u32) -> bool {
    // SAFETY: a call within BPF, with the context of this program.
    config.flags & Config::HOST_NAT == 0 || unsafe { is_untranslated(ctx.skb.skb, start, ifindex) } != 0
}

/// Returns 1 if the frame certainly needs no translation. This is a global function, which the verifier checks once.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
pub unsafe extern "C" fn is_untranslated(skb: *mut __sk_buff, start: u32, ifindex: u32) -> i32 {
    i32::from(is_untranslated_frame(&TcContext::new(skb), start as usize, ifindex) == Some(true))
}

#[inline(always)]
fn is_untranslated_frame(ctx: &TcContext, start: usize, ifindex: u32) -> Option<bool> {
    let at = start + ETH_LEN;
    match ctx.load::<EthHdr>(start).ok()?.ether_type {
        ETH_P_IP => {
            let ip: Ipv4Hdr = ctx.load(at).ok()?;
            if ip.vihl != IPV4_NO_OPTIONS || u16::from_be_bytes(ip.frags) & FRAGMENT != 0 {
                return None;
            }
            is_untranslated_payload(
                ctx,
                (ip.src_addr, ip.dst_addr),
                ip.proto,
                at + Ipv4Hdr::LEN,
                ifindex,
            )
        }
        ETH_P_IPV6 => {
            let ip: Ipv6Hdr = ctx.load(at).ok()?;
            is_untranslated_payload(
                ctx,
                (ip.src_addr, ip.dst_addr),
                ip.next_hdr,
                at + Ipv6Hdr::LEN,
                ifindex,
            )
        }
        _ => Some(true),
    }
}

#[inline(always)]
fn is_untranslated_payload<const N: usize>(
    ctx: &TcContext,
    (src, dst): ([u8; N], [u8; N]),
    protocol: u8,
    at: usize,
    ifindex: u32,
) -> Option<bool> {
    let ports: [u8; 4] = ctx.load(at).ok()?;
    match protocol {
        // Echo messages are not translated, but errors may quote a translated packet. `ports[0]` is the ICMP type here.
        ICMP => return Some(matches!(ports[0], 0 | 8)),
        ICMPV6 => return Some(ports[0] >= 128),
        TCP if ctx.load::<u8>(at + TCP_FLAGS).ok()? & (SYN | ACK) == SYN => return Some(true),
        TCP | UDP => {}
        _ => return None,
    }
    let mut tuple = Tuple { src, dst, ports };
    // SAFETY: as in `maps::mac`.
    let namespace = u64::from(*unsafe { NAMESPACES.get(ifindex) }?);
    Some(match protocol {
        TCP => is_connected::<TCP, N>(ctx, &mut tuple, namespace),
        _ => is_connected::<UDP, N>(ctx, &mut tuple, namespace),
    })
}

/// Returns whether the namespace has a connected socket for this tuple. Each protocol has its own copy of this
/// function, because the verifier refuses an instruction that reads both types of socket.
#[inline(never)]
fn is_connected<const PROTOCOL: u8, const N: usize>(
    ctx: &TcContext,
    tuple: &mut Tuple<N>,
    namespace: u64,
) -> bool {
    let (tuple, size) = (core::ptr::from_mut(tuple).cast(), size_of::<Tuple<N>>() as u32);
    // SAFETY: the tuple is valid for its size; the socket is checked, and released after its last use.
    unsafe {
        let socket = match PROTOCOL {
            TCP => bpf_skc_lookup_tcp(ctx.skb.skb.cast(), tuple, size, namespace, 0),
            _ => bpf_sk_lookup_udp(ctx.skb.skb.cast(), tuple, size, namespace, 0),
        };
        if socket.is_null() {
            return false;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        // Listening and unconnected sockets match any sender, and the port of an ended connection may be in use again.
        !matches!(state, BPF_TCP_LISTEN | BPF_TCP_CLOSE | BPF_TCP_TIME_WAIT)
    }
}
