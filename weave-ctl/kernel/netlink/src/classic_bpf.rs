//! Builds traffic control (tc) filters in classic BPF. If a program reads beyond the end of a
//! frame, the kernel stops the program and accepts the frame.

use std::net::IpAddr;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD};
use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcOption};
use weave_types::address::IpNetwork;

use crate::filter::{TcDirection, ingress_filter};
use crate::link::Link;

// Netlink attributes and flags of a BPF filter, from `linux/pkt_cls.h`.
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;

/// Verdict that passes the packet on to the next filter.
pub const TC_ACT_UNSPEC: i32 = -1;
/// Verdict that drops the packet.
pub const TC_ACT_SHOT: i32 = 2;

/// Offset of the IPv4 source address in an Ethernet frame, in bytes.
const IPV4_SOURCE: i32 = 26;
/// Offset of the IPv6 source address in an Ethernet frame, in bytes.
pub const IPV6_SOURCE: i32 = 22;

/// A classic BPF program: a list of instructions, each encoded as a `struct sock_filter`.
pub type Program = Vec<Vec<u8>>;

/// Encodes a conditional jump. `if_true` and `if_false` are the numbers of instructions to skip.
fn jump(code: u32, operand: i32, if_true: u8, if_false: u8) -> Vec<u8> {
    [
        &(code as u16).to_ne_bytes()[..],
        &[if_true, if_false],
        &operand.to_ne_bytes(),
    ]
    .concat()
}

/// Encodes an instruction that has no jump offsets, like the C macro `BPF_STMT`.
pub fn statement(code: u32, operand: i32) -> Vec<u8> {
    jump(code, operand, 0, 0)
}

/// Returns a program that runs `body` only if the 32-bit word at `offset`, ANDed with `mask`,
/// equals `value`.
pub fn if_equal(offset: i32, mask: i32, value: i32, body: Program) -> Program {
    let test = vec![
        statement(BPF_LD | BPF_ABS, offset),
        statement(BPF_ALU | BPF_AND, mask),
        jump(BPF_JMP | BPF_JEQ, value, 1, 0),
        statement(BPF_JMP | BPF_JA, body.len() as i32),
    ];
    [test, body].concat()
}

/// Returns a program that runs `body` if the packet comes from `network`.
pub fn if_source(network: IpNetwork, mut body: Program) -> Program {
    let mut offset = if network.is_ipv4() {
        IPV4_SOURCE
    } else {
        IPV6_SOURCE
    };

    for (mask, value) in words(network.mask())
        .into_iter()
        .zip(words(network.network()))
    {
        if mask != 0 {
            body = if_equal(offset, mask, value, body);
        }
        offset += 4;
    }

    body
}

/// Splits an address into the 32-bit words that a program loads.
fn words(address: IpAddr) -> Vec<i32> {
    match address {
        IpAddr::V4(address) => vec![address.to_bits().cast_signed()],
        IpAddr::V6(address) => [96, 64, 32, 0]
            .map(|shift| (address.to_bits() >> shift) as i32)
            .into(),
    }
}

/// Returns a program that runs `body` only if the frame contains `bytes` at `offset`. The program
/// never reads past those bytes, so it also works if the frame ends there.
pub fn if_bytes(offset: i32, bytes: &[u8], mut body: Program) -> Program {
    let mut end = offset;
    for chunk in bytes.chunks(4) {
        end += chunk.len() as i32;
        let mask = u32::MAX >> (32 - 8 * chunk.len());
        let value = chunk
            .iter()
            .fold(0, |word, byte| (word << 8) | i32::from(*byte));
        body = if_equal(end - 4, mask.cast_signed(), value, body);
    }
    body
}

/// Builds the netlink request that attaches `program` to a device as a tc filter.
pub fn filter(link: &Link, direction: TcDirection, priority: u16, program: &[Vec<u8>]) -> Message {
    let options = [
        (
            TCA_BPF_OPS_LEN,
            (program.len() as u16).to_ne_bytes().to_vec(),
        ),
        (TCA_BPF_OPS, program.concat()),
        (
            TCA_BPF_FLAGS,
            TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes().to_vec(),
        ),
    ];
    let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));

    let mut filter = ingress_filter(link, priority);
    if direction == TcDirection::Egress {
        filter.header.parent.minor = TcHandle::MIN_EGRESS;
    }
    filter.header.handle = TcHandle::new(0, 1);
    filter.attributes = vec![
        TcAttribute::Kind("bpf".to_owned()),
        TcAttribute::Options(options.into()),
    ];
    Message::NewFilter(filter)
}
