//! Encoding of netlink requests to nftables (`linux/netfilter/nfnetlink.h`). Numbers in attributes
//! are big-endian.

use std::io;

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::{NetError, Netns, raw_netlink};

/// Runs a [`transaction`] in a namespace. Its last message must ask for an acknowledgement.
pub async fn send(
    ns: &Netns,
    action: &'static str,
    messages: Vec<Vec<u8>>,
) -> Result<(), NetError> {
    let socket = ns
        .try_run(action, move || {
            let socket = raw_netlink::subscribe(NETLINK_NETFILTER, &[])?;
            raw_netlink::exchange(&socket, &transaction(&messages), |_| {})?;
            Ok(socket)
        })
        .await?;

    // The change is already in force. Close the socket in the background, because that blocks for
    // about 10 ms while the kernel frees the old rules.
    tokio::task::spawn_blocking(move || drop(socket));
    Ok(())
}

/// Returns whether the namespace of a socket has a table.
pub fn has_table(socket: &Socket, family: u8, name: &str) -> io::Result<bool> {
    let request = message(
        kernel::GET_TABLE,
        NLM_F_ACK,
        family,
        0,
        &[text(nfta::TABLE, name)],
    );

    match raw_netlink::exchange(socket, &request, |_| {}) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        found => found.map(|()| true),
    }
}

/// Returns a netlink request for nftables. `resource`: the `res_id` of `struct nfgenmsg`, in host
/// byte order.
pub fn message(
    kind: u16,
    flags: u16,
    family: u8,
    resource: u16,
    attributes: &[Vec<u8>],
) -> Vec<u8> {
    let body = [
        &[family, 0][..],
        &resource.to_be_bytes(),
        &attributes.concat(),
    ]
    .concat();

    raw_netlink::request(kind, flags, 0, &body)
}

/// Returns a netlink attribute with raw bytes.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    raw_netlink::push_attribute(&mut out, kind, value);
    out
}

/// Returns a netlink attribute with a big-endian number.
pub fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// Returns a netlink attribute with a string.
pub fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

/// Returns a netlink attribute that contains other attributes.
pub fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &parts.concat())
}

/// Encodes an expression that drops the packet.
pub fn discard() -> Vec<u8> {
    verdict(libc::NF_DROP as u32)
}

/// Encodes an expression that lets the packet pass the rest of the chain.
pub fn accept() -> Vec<u8> {
    verdict(libc::NF_ACCEPT as u32)
}

/// Encodes an expression that puts a verdict into register 0.
fn verdict(code: u32) -> Vec<u8> {
    let verdict = nested(
        nfta::IMMEDIATE_DATA,
        &[nested(
            nfta::DATA_VERDICT,
            &[number(nfta::VERDICT_CODE, code)],
        )],
    );

    expression("immediate", &[number(nfta::IMMEDIATE_DREG, 0), verdict])
}

/// Constants of `nfnetlink.h` and `nf_tables.h` of the kernel.
pub mod kernel {
    pub(crate) const SUBSYSTEM: u16 = 10;
    pub(crate) const BATCH_BEGIN: u16 = 16;
    pub(crate) const BATCH_END: u16 = 17;
    pub const NEW_TABLE: u16 = SUBSYSTEM << 8;
    pub(crate) const GET_TABLE: u16 = SUBSYSTEM << 8 | 1;
    pub const DELETE_TABLE: u16 = SUBSYSTEM << 8 | 2;
    pub const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;
    pub const NEW_RULE: u16 = SUBSYSTEM << 8 | 6;
    pub const DELETE_RULE: u16 = SUBSYSTEM << 8 | 8;
    /// Notification that ends those of a transaction.
    pub const NEW_GENERATION: u16 = SUBSYSTEM << 8 | 15;
    /// Flag: the kernel deletes the table when the socket that created it is closed.
    pub const TABLE_OWNER: u32 = 2;
    pub const HOOK_OUTPUT: u32 = 3;
    pub const NETWORK_HEADER: u32 = 1;
    pub const TRANSPORT_HEADER: u32 = 2;
    pub const EQUAL: u32 = 0;
    pub const NOT_EQUAL: u32 = 1;
    /// `NFT_META_NFPROTO`.
    pub const META_FAMILY: u32 = 15;
    /// `NFT_META_L4PROTO`.
    pub const META_TRANSPORT: u32 = 16;
    pub const DESTINATION_NAT: u32 = 1;
    pub const INET: u8 = 1;
    pub const IPV4: u8 = 2;
}

/// Types of attributes, `NFTA_*` in `nf_tables.h`. `SREG` is the register that an expression reads,
/// and `DREG` the one that it writes.
pub mod nfta {
    /// Name of the table, in the messages of tables, chains and rules alike.
    pub const TABLE: u16 = 1;
    pub const TABLE_FLAGS: u16 = 2;
    pub const CHAIN_NAME: u16 = 3;
    pub const CHAIN_HOOK: u16 = 4;
    pub const CHAIN_TYPE: u16 = 7;
    pub const HOOK_NUMBER: u16 = 1;
    pub const HOOK_PRIORITY: u16 = 2;
    pub const RULE_CHAIN: u16 = 2;
    pub const RULE_EXPRESSIONS: u16 = 4;
    pub(crate) const LIST_ELEMENT: u16 = 1;
    pub(crate) const EXPR_NAME: u16 = 1;
    pub(crate) const EXPR_DATA: u16 = 2;
    pub const DATA_VALUE: u16 = 1;
    pub(crate) const DATA_VERDICT: u16 = 2;
    pub(crate) const VERDICT_CODE: u16 = 1;
    pub(crate) const IMMEDIATE_DREG: u16 = 1;
    pub(crate) const IMMEDIATE_DATA: u16 = 2;
    pub(crate) const PAYLOAD_DREG: u16 = 1;
    pub const PAYLOAD_BASE: u16 = 2;
    pub const PAYLOAD_OFFSET: u16 = 3;
    pub const PAYLOAD_LEN: u16 = 4;
    pub const PAYLOAD_SREG: u16 = 5;
    pub(crate) const CMP_SREG: u16 = 1;
    pub(crate) const CMP_OP: u16 = 2;
    pub(crate) const CMP_DATA: u16 = 3;
    pub(crate) const META_DREG: u16 = 1;
    pub(crate) const META_KEY: u16 = 2;
    pub const NAT_TYPE: u16 = 1;
    pub const NAT_FAMILY: u16 = 2;
    pub const NAT_REG_ADDR: u16 = 3;
    pub const NAT_REG_PORT: u16 = 5;
    pub const BITWISE_SREG: u16 = 1;
    pub const BITWISE_DREG: u16 = 2;
    pub const BITWISE_LEN: u16 = 3;
    pub const BITWISE_MASK: u16 = 4;
    pub const BITWISE_XOR: u16 = 5;
}

/// Returns a batch whose messages take effect together, or not at all.
pub fn transaction(messages: &[Vec<u8>]) -> Vec<u8> {
    let [begin, end] = [kernel::BATCH_BEGIN, kernel::BATCH_END]
        .map(|kind| message(kind, 0, 0, kernel::SUBSYSTEM, &[]));
    [begin, messages.concat(), end].concat()
}

/// Encodes one expression of a rule.
pub fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(
        nfta::LIST_ELEMENT,
        &[
            text(nfta::EXPR_NAME, name),
            nested(nfta::EXPR_DATA, attributes),
        ],
    )
}

/// Encodes an expression that loads part of a packet header into register 1.
pub fn load(header: u32, offset: u32, length: u32) -> Vec<u8> {
    let attributes = numbers(&[
        (nfta::PAYLOAD_DREG, 1),
        (nfta::PAYLOAD_BASE, header),
        (nfta::PAYLOAD_OFFSET, offset),
        (nfta::PAYLOAD_LEN, length),
    ]);
    expression("payload", &attributes)
}

/// Encodes attributes whose values are numbers.
pub fn numbers(all: &[(u16, u32)]) -> Vec<Vec<u8>> {
    all.iter()
        .map(|(kind, value)| number(*kind, *value))
        .collect()
}

/// Encodes an expression that ends the rule unless the comparison with register 1 is true.
pub fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    let data = nested(nfta::CMP_DATA, &[attribute(nfta::DATA_VALUE, value)]);
    expression(
        "cmp",
        &[
            number(nfta::CMP_SREG, 1),
            number(nfta::CMP_OP, operator),
            data,
        ],
    )
}

/// Encodes an expression that loads a property of the packet into register 1.
pub fn meta(key: u32) -> Vec<u8> {
    expression(
        "meta",
        &numbers(&[(nfta::META_DREG, 1), (nfta::META_KEY, key)]),
    )
}

/// Encodes an expression that loads a constant into a register.
pub fn set(register: u32, value: &[u8]) -> Vec<u8> {
    let attributes = [
        number(nfta::IMMEDIATE_DREG, register),
        nested(nfta::IMMEDIATE_DATA, &[attribute(nfta::DATA_VALUE, value)]),
    ];
    expression("immediate", &attributes)
}
