//! The nftables table `inet weave-address` inside a container. It has no owner, so it needs no daemon. For each family:
//!
//! ```text
//! prerouting   iif EXIT ip daddr GIVEN dnat to OWN
//! postrouting  oif EXIT snat to GIVEN
//! untranslated oif EXIT ip saddr OWN drop
//! output       oif != EXIT ip daddr GATEWAY meta priority set GATEWAY_PRIORITY dnat to HOST
//! ```

use std::net::IpAddr;

use super::Translation;
use crate::firewall::nft;
use crate::nfnetlink::kernel::{self, EQUAL, NETWORK_HEADER, NOT_EQUAL};
use crate::nfnetlink::{
    self, compare, discard, expression, load, message, meta, nested, nfta, number, numbers, set, text,
};
use crate::{NetError, Netns};

const TABLE: &str = "weave-address";

/// Base chain, with the `NFT_META_*` key of the interface that its packets use.
struct Chain {
    name: &'static str,
    kind: &'static str,
    hook: u32,
    priority: i32,
    interface: u32,
    /// Comparison of that interface with the exit.
    operator: u32,
}

/// Follows the container's own rules (-100), which may forward a published port.
const INBOUND: Chain = Chain {
    name: "prerouting",
    kind: "nat",
    hook: 0,
    priority: -90,
    interface: 4,
    operator: EQUAL,
};
/// Precedes the container's own rules (100), which would masquerade with the weave address.
const OUTBOUND: Chain = Chain {
    name: "postrouting",
    kind: "nat",
    hook: 4,
    priority: 90,
    interface: 5,
    operator: EQUAL,
};
/// NAT skips the late packets of closed connections. The host would take them for forged ones.
const UNTRANSLATED: Chain = Chain {
    name: "untranslated",
    kind: "filter",
    priority: 110,
    ..OUTBOUND
};
/// Diverts packets from a weave interface to the exit.
const TO_GATEWAY: Chain = Chain {
    name: "output",
    hook: kernel::HOOK_OUTPUT,
    priority: INBOUND.priority,
    operator: NOT_EQUAL,
    ..OUTBOUND
};

/// Returns whether a container is known to have the table of the translation.
pub async fn exists(ns: &Netns) -> bool {
    nft::has_table(ns, "inet", TABLE).await
}

/// Creates the table or replaces its rules, in one transaction. `exit` is an interface index, and `host` the
/// IPv4 address of the host behind it.
pub(super) async fn write(
    ns: &Netns,
    exit: u32,
    host: IpAddr,
    translation: &Translation,
) -> Result<(), NetError> {
    let table = [text(nfta::TABLE, TABLE)];
    let mut all = vec![
        command(kernel::NEW_TABLE, libc::NLM_F_CREATE, &table),
        command(kernel::DELETE_RULE, 0, &table),
    ];
    all.extend(
        [INBOUND, OUTBOUND, UNTRANSLATED, TO_GATEWAY]
            .iter()
            .map(Chain::creation),
    );
    for (given, own) in translation.pairs() {
        all.extend(rules(exit, given.ip(), own));
    }
    for &gateway in &translation.gateways {
        let mark = nfnetlink::set_meta(kernel::META_PRIORITY, super::GATEWAY_PRIORITY);
        let rest = [is_to(gateway), mark, nat(kernel::DESTINATION_NAT, host)];
        all.push(TO_GATEWAY.rule(exit, kernel::IPV4, &rest));
    }
    // This changes nothing, but is acknowledged after the errors of all other messages.
    all.push(command(kernel::NEW_TABLE, libc::NLM_F_ACK, &table));
    nfnetlink::send(ns, "write the nftables table weave-address of a container", all).await
}

fn rules(exit: u32, given: IpAddr, own: IpAddr) -> [Vec<u8>; 3] {
    let family = family(own);
    [
        INBOUND.rule(exit, family, &[is_to(given), nat(kernel::DESTINATION_NAT, own)]),
        OUTBOUND.rule(exit, family, &[nat(kernel::SOURCE_NAT, given)]),
        UNTRANSLATED.rule(exit, family, &[is_from(own), discard()]),
    ]
}

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() {
        kernel::IPV4
    } else {
        kernel::IPV6
    }
}

fn is_from(address: IpAddr) -> Vec<u8> {
    has(if address.is_ipv4() { 12 } else { 8 }, address)
}

fn is_to(address: IpAddr) -> Vec<u8> {
    has(if address.is_ipv4() { 16 } else { 24 }, address)
}

/// Returns the condition that the IP header has an address at this offset, in bytes.
fn has(offset: u32, address: IpAddr) -> Vec<u8> {
    let octets = octets(address);
    [
        load(NETWORK_HEADER, offset, octets.len() as u32),
        compare(EQUAL, &octets),
    ]
    .concat()
}

fn nat(kind: u32, address: IpAddr) -> Vec<u8> {
    let attributes = numbers(&[
        (nfta::NAT_TYPE, kind),
        (nfta::NAT_FAMILY, family(address).into()),
        (nfta::NAT_REG_ADDR, 1),
    ]);
    [set(1, &octets(address)), expression("nat", &attributes)].concat()
}

impl Chain {
    fn creation(&self) -> Vec<u8> {
        let hook = nested(
            nfta::CHAIN_HOOK,
            &[
                number(nfta::HOOK_NUMBER, self.hook),
                number(nfta::HOOK_PRIORITY, self.priority.cast_unsigned()),
            ],
        );
        let attributes = [
            text(nfta::TABLE, TABLE),
            text(nfta::CHAIN_NAME, self.name),
            hook,
            text(nfta::CHAIN_TYPE, self.kind),
        ];
        command(kernel::NEW_CHAIN, libc::NLM_F_CREATE, &attributes)
    }

    fn rule(&self, exit: u32, family: u8, rest: &[Vec<u8>]) -> Vec<u8> {
        let expressions = [
            meta(self.interface),
            compare(self.operator, &exit.to_ne_bytes()),
            meta(kernel::META_FAMILY),
            compare(EQUAL, &[family]),
            rest.concat(),
        ];
        let attributes = [
            text(nfta::TABLE, TABLE),
            text(nfta::RULE_CHAIN, self.name),
            nested(nfta::RULE_EXPRESSIONS, &expressions),
        ];
        command(kernel::NEW_RULE, libc::NLM_F_CREATE, &attributes)
    }
}

fn command(kind: u16, flags: i32, attributes: &[Vec<u8>]) -> Vec<u8> {
    message(kind, flags as u16, kernel::INET, 0, attributes)
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
