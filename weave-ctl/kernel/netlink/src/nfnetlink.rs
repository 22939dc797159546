//! Encodes netlink requests for nftables (`linux/netfilter/nfnetlink.h`).
//!
//! Everything is built as plain bytes: expressions make up a rule, `message` wraps attributes in a
//! request, and `send` applies several requests atomically. The modules `kernel` and `nfta` contain
//! the kernel's constants. Numbers in attributes are big-endian.

use std::io;

use libc::NETLINK_NETFILTER;
use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;

use crate::{NetError, Netns, raw_netlink};

/// Applies `messages` in a namespace as one [`transaction`]. The last message must request an
/// acknowledgement (`NLM_F_ACK`).
///
/// # Errors
/// If the namespace cannot be entered, or the kernel rejects a message.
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

/// Returns whether an nftables table with this family and name exists in the socket's namespace.
///
/// # Errors
/// If the netlink request fails.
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

/// Encodes a netlink request for nftables. `resource` becomes the `res_id` field of
/// `struct nfgenmsg`, and is passed in host byte order.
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

/// Encodes an expression that accepts the packet, which skips the remaining rules of the chain.
pub fn accept() -> Vec<u8> {
    verdict(libc::NF_ACCEPT as u32)
}

/// Encodes an expression that sets the packet's verdict, by writing it to register 0.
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

/// Constants from the kernel headers `nfnetlink.h` and `nf_tables.h`.
pub mod kernel {
    pub(crate) const SUBSYSTEM: u16 = 10;
    pub(crate) const BATCH_BEGIN: u16 = 16;
    pub(crate) const BATCH_END: u16 = 17;
    /// Type of the message that creates a table.
    pub const NEW_TABLE: u16 = SUBSYSTEM << 8;
    pub(crate) const GET_TABLE: u16 = SUBSYSTEM << 8 | 1;
    /// Type of the message that deletes a table.
    pub const DELETE_TABLE: u16 = SUBSYSTEM << 8 | 2;
    /// Type of the message that creates a chain.
    pub const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;
    /// Type of the message that adds a rule to a chain.
    pub const NEW_RULE: u16 = SUBSYSTEM << 8 | 6;
    /// Type of the message that deletes rules from a chain.
    pub const DELETE_RULE: u16 = SUBSYSTEM << 8 | 8;
    /// Type of the notification that the kernel sends last when it has committed a transaction.
    pub const NEW_GENERATION: u16 = SUBSYSTEM << 8 | 15;
    /// Table flag that makes the kernel delete the table when the socket that created it is closed.
    pub const TABLE_OWNER: u32 = 2;
    /// Netfilter hook for locally generated packets (`NF_INET_LOCAL_OUT`).
    pub const HOOK_OUTPUT: u32 = 3;
    /// Makes a payload offset relative to the start of the IP header.
    pub const NETWORK_HEADER: u32 = 1;
    /// Makes a payload offset relative to the start of the transport header, such as TCP or UDP.
    pub const TRANSPORT_HEADER: u32 = 2;
    /// Comparison operator `==` (`NFT_CMP_EQ`).
    pub const EQUAL: u32 = 0;
    /// Comparison operator `!=` (`NFT_CMP_NEQ`).
    pub const NOT_EQUAL: u32 = 1;
    /// Metadata key for the packet's protocol family, such as IPv4 (`NFT_META_NFPROTO`).
    pub const META_FAMILY: u32 = 15;
    /// Metadata key for the packet's transport protocol, such as TCP (`NFT_META_L4PROTO`).
    pub const META_TRANSPORT: u32 = 16;
    /// Type of NAT that rewrites the destination (`NFT_NAT_DNAT`).
    pub const DESTINATION_NAT: u32 = 1;
    /// Protocol family of a table that sees both IPv4 and IPv6 packets (`NFPROTO_INET`).
    pub const INET: u8 = 1;
    /// Protocol family of IPv4 (`NFPROTO_IPV4`).
    pub const IPV4: u8 = 2;
}

/// Netlink attribute types, called `NFTA_*` in `nf_tables.h`. In their names, `SREG` is the source
/// register of an expression and `DREG` is its destination register.
pub mod nfta {
    /// Name of the table. Messages about tables, chains and rules all use this same attribute type.
    pub const TABLE: u16 = 1;
    /// Flags of a table.
    pub const TABLE_FLAGS: u16 = 2;
    /// Name of a chain.
    pub const CHAIN_NAME: u16 = 3;
    /// Netfilter hook that a chain attaches to. Contains `HOOK_NUMBER` and `HOOK_PRIORITY`.
    pub const CHAIN_HOOK: u16 = 4;
    /// Type of a chain, such as `filter` or `nat`.
    pub const CHAIN_TYPE: u16 = 7;
    /// Number of the netfilter hook that a chain attaches to.
    pub const HOOK_NUMBER: u16 = 1;
    /// Priority of a chain at its hook. Chains with lower values run first.
    pub const HOOK_PRIORITY: u16 = 2;
    /// Name of the chain that a rule belongs to.
    pub const RULE_CHAIN: u16 = 2;
    /// List of the expressions that make up a rule.
    pub const RULE_EXPRESSIONS: u16 = 4;
    pub(crate) const LIST_ELEMENT: u16 = 1;
    pub(crate) const EXPR_NAME: u16 = 1;
    pub(crate) const EXPR_DATA: u16 = 2;
    /// Raw bytes of a constant operand.
    pub const DATA_VALUE: u16 = 1;
    pub(crate) const DATA_VERDICT: u16 = 2;
    pub(crate) const VERDICT_CODE: u16 = 1;
    pub(crate) const IMMEDIATE_DREG: u16 = 1;
    pub(crate) const IMMEDIATE_DATA: u16 = 2;
    pub(crate) const PAYLOAD_DREG: u16 = 1;
    /// Packet header that a `payload` expression reads or writes.
    pub const PAYLOAD_BASE: u16 = 2;
    /// Offset of a `payload` expression's field within its header, in bytes.
    pub const PAYLOAD_OFFSET: u16 = 3;
    /// Length of a `payload` expression's field, in bytes.
    pub const PAYLOAD_LEN: u16 = 4;
    /// Register whose value a `payload` expression writes into the packet.
    pub const PAYLOAD_SREG: u16 = 5;
    pub(crate) const CMP_SREG: u16 = 1;
    pub(crate) const CMP_OP: u16 = 2;
    pub(crate) const CMP_DATA: u16 = 3;
    pub(crate) const META_DREG: u16 = 1;
    pub(crate) const META_KEY: u16 = 2;
    /// Whether a `nat` expression rewrites the source or the destination.
    pub const NAT_TYPE: u16 = 1;
    /// Protocol family of the address that a `nat` expression writes.
    pub const NAT_FAMILY: u16 = 2;
    /// Register that contains the new address for a `nat` expression.
    pub const NAT_REG_ADDR: u16 = 3;
    /// Register that contains the new port for a `nat` expression.
    pub const NAT_REG_PORT: u16 = 5;
    /// Register that a `bitwise` expression reads its input from.
    pub const BITWISE_SREG: u16 = 1;
    /// Register that receives the result of a `bitwise` expression, `(input & mask) ^ xor`.
    pub const BITWISE_DREG: u16 = 2;
    /// Length of the operands of a `bitwise` expression, in bytes.
    pub const BITWISE_LEN: u16 = 3;
    /// Value that a `bitwise` expression ANDs with its input.
    pub const BITWISE_MASK: u16 = 4;
    /// Value that a `bitwise` expression XORs with the masked input.
    pub const BITWISE_XOR: u16 = 5;
}

/// Wraps messages in a batch, which the kernel applies either completely or not at all.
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

/// Encodes each pair of an attribute type and a number as a netlink attribute.
pub fn numbers(all: &[(u16, u32)]) -> Vec<Vec<u8>> {
    all.iter()
        .map(|(kind, value)| number(*kind, *value))
        .collect()
}

/// Encodes an expression that compares register 1 with `value`. If the comparison is false, the
/// kernel skips the rest of the rule.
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

/// Encodes an expression that loads packet metadata, such as the transport protocol, into
/// register 1.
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
