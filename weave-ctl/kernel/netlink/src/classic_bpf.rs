//! Builds tc filters in classic BPF. A load beyond the end of a frame passes that frame.

use std::net::IpAddr;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD};
use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcOption};
use weave_types::address::IpNetwork;

use crate::filter::{TcDirection, ingress_filter};
use crate::link::Link;

/// Attributes and verdicts, from `linux/pkt_cls.h`.
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
pub const TC_ACT_UNSPEC: i32 = -1;
pub const TC_ACT_SHOT: i32 = 2;
/// Offsets of the source address in an Ethernet frame, in bytes.
const IPV4_SOURCE: i32 = 26;
pub const IPV6_SOURCE: i32 = 22;

/// Instructions, each a `struct sock_filter`.
pub type Program = Vec<Vec<u8>>;

/// Returns a conditional jump, with the numbers of instructions that it skips.
fn jump(code: u32, operand: i32, if_true: u8, if_false: u8) -> Vec<u8> {
    [
        &(code as u16).to_ne_bytes()[..],
        &[if_true, if_false],
        &operand.to_ne_bytes(),
    ]
    .concat()
}

pub fn statement(code: u32, operand: i32) -> Vec<u8> {
    jump(code, operand, 0, 0)
}

/// Returns a program that runs `body` if the word at `offset` has `value` in the bits of `mask`.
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

/// Returns a program that runs `body` if the frame has `bytes` at `offset`. Reads nothing behind
/// them.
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

/// Returns the request that gives a device a filter with this program.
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
    filter.header.handle = TcHandle { major: 0, minor: 1 };
    filter.attributes = vec![
        TcAttribute::Kind("bpf".to_owned()),
        TcAttribute::Options(options.into()),
    ];
    Message::NewTrafficFilter(filter)
}
