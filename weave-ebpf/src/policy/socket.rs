//! Lookup of a flow's socket in the container's own network namespace.

use aya_ebpf::bindings::{
    BPF_TCP_CLOSE, BPF_TCP_LISTEN, BPF_TCP_SYN_SENT, BPF_TCP_TIME_WAIT, bpf_sock,
};
use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::programs::TcContext;
use weave_common::policy::{TCP, UDP};

use super::parse::Packet;
use crate::context::RawContext as _;

// Sizes of the two variants of `struct bpf_sock_tuple`, in bytes.
const TUPLE_IPV4: u32 = 12;
const TUPLE_IPV6: u32 = 36;

/// State of the socket that would receive the packets of a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    Missing,
    /// A TCP listener, or a UDP socket that receives from anybody.
    Listening,
    /// A TCP socket that has received nothing from the other end yet. It proves little, because any
    /// process can create one for any address.
    Connecting,
    Connected,
    /// A TCP connection in `TIME-WAIT`, which its program has closed.
    Lingering,
}

/// Finds the socket of a packet's flow. `tuple` is a scratch buffer.
#[inline(never)]
pub fn find(ctx: &TcContext, packet: &Packet, netns_id: i32, tuple: &mut [u64; 5]) -> Socket {
    const { assert!(cfg!(target_endian = "little")) };

    let flow = &packet.flow;
    // A negative ID would mean the host's namespace.
    let Ok(netns) = u64::try_from(netns_id) else {
        return Socket::Missing;
    };

    let ports = u64::from(flow.remote_port) | (u64::from(flow.local_port) << 16);
    let size = if packet.is_ipv6 {
        *tuple = [
            flow.remote[0],
            flow.remote[1],
            flow.local[0],
            flow.local[1],
            ports,
        ];
        TUPLE_IPV6
    } else {
        tuple[0] = (flow.remote[1] >> 32) | (flow.local[1] >> 32 << 32);
        tuple[1] = ports;
        TUPLE_IPV4
    };

    let skb = ctx.raw().cast();
    let tuple = tuple.as_mut_ptr().cast();
    // SAFETY: `tuple` has at least `size` bytes; each function releases the socket that it is
    // given.
    unsafe {
        match flow.protocol as u8 {
            TCP => tcp(bpf_skc_lookup_tcp(skb, tuple, size, netns, 0)),
            UDP => udp(bpf_sk_lookup_udp(skb, tuple, size, netns, 0)),
            _ => Socket::Missing,
        }
    }
}

// TCP and UDP have separate functions, because the verifier lets each instruction read only one
// type of socket.

/// # Safety
/// `socket` must be the result of a socket lookup, and must not be used afterwards.
#[inline(never)]
unsafe fn tcp(socket: *mut bpf_sock) -> Socket {
    // SAFETY: the caller passes the result of a lookup, and doesn't use it again.
    match unsafe { take_state(socket) } {
        None => Socket::Missing,
        Some(BPF_TCP_LISTEN) => Socket::Listening,
        Some(BPF_TCP_TIME_WAIT) => Socket::Lingering,
        Some(BPF_TCP_SYN_SENT | BPF_TCP_CLOSE) => Socket::Connecting,
        Some(_) => Socket::Connected,
    }
}

/// # Safety
/// `socket` must be the result of a socket lookup, and must not be used afterwards.
#[inline(always)]
unsafe fn udp(socket: *mut bpf_sock) -> Socket {
    // SAFETY: the caller passes the result of a lookup, and doesn't use it again.
    match unsafe { take_state(socket) } {
        None => Socket::Missing,
        Some(BPF_TCP_CLOSE) => Socket::Listening,
        Some(_) => Socket::Connected,
    }
}

/// Returns the state of a socket, and releases it.
///
/// # Safety
/// `socket` is the result of a socket lookup, and is not used afterwards.
#[inline(always)]
unsafe fn take_state(socket: *mut bpf_sock) -> Option<u32> {
    // SAFETY: a lookup returns null or a valid socket, which the caller doesn't use again.
    unsafe {
        let state = socket.as_ref()?.state;
        bpf_sk_release(socket.cast());
        Some(state)
    }
}
