//! Senders whose packets to this host's mesh ports were dropped by the rules of
//! [`crate::mesh_ports`]. The kernel collects them in two sets, so that `status` and `doctor` can
//! name a peer that was mistaken for a container.

use std::io;
use std::net::IpAddr;

use libc::NETLINK_NETFILTER;
use netlink_packet_core::NLM_F_DUMP;
use netlink_sys::Socket;
use weave_netlink::raw_netlink::{self, find};
use weave_netlink::{Netns, nfnetlink};
use weave_os::file::IfFound as _;

use crate::mesh_ports::TABLE;

/// nftables set that collects the refused senders of one IP family.
struct SenderSet {
    name: &'static str,
    /// `ip` or `ip6`.
    family: &'static str,
    /// nftables type of the addresses.
    address_type: &'static str,
}

const SETS: [SenderSet; 2] = [
    SenderSet {
        name: "refused4",
        family: "ip",
        address_type: "ipv4_addr",
    },
    SenderSet {
        name: "refused6",
        family: "ip6",
        address_type: "ipv6_addr",
    },
];

/// Returns the declarations of the sets. The timeout is longer than a peer's pause between two
/// connection attempts, so a peer that keeps trying stays listed.
pub(super) fn sets() -> String {
    SETS.map(|SenderSet { name, address_type, .. }| {
        format!(
            r#"
            set {name} {{ type ifname . {address_type}; size 16; flags dynamic, timeout; timeout 10m; }}
            "#
        )
    })
    .concat()
}

/// Returns the rules that record a packet's sender, unless that is a container on the weave
/// `bridge`.
pub(super) fn rules(bridge: &str) -> String {
    SETS.map(|SenderSet { name, family, .. }| {
        format!(
            r#"
            iifname != "{bridge}" update @{name} {{ iifname . {family} saddr }}
            "#
        )
    })
    .concat()
}

/// Removes the sets from a listing of the table, because reports show the senders separately.
pub(super) fn without_sets(listing: &str) -> String {
    let blocks = listing.split_inclusive("\n\t}\n");
    // The first block begins with the table's own flags, which must stay.
    blocks
        .filter_map(|block| block.split("\tset refused").next())
        .collect()
}

/// Returns the address and the incoming interface of each recent sender; none if the sets cannot be
/// read.
pub async fn senders(ns: &Netns) -> Vec<(IpAddr, String)> {
    let found = ns.try_run("list the refused senders", || {
        let mut all = Vec::new();
        for set in SETS {
            all.extend(read(set.name).if_found()?.into_iter().flatten());
        }
        Ok(all)
    });

    found.await.unwrap_or_else(|error| {
        tracing::debug!(%error, "the report lacks the refused senders");
        Vec::new()
    })
}

fn read(set: &str) -> io::Result<Vec<(IpAddr, String)>> {
    const GET_ELEMENTS: u16 = ((libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETSETELEM) as u16;
    // Attributes `NFTA_SET_ELEM_LIST_…` of `linux/netfilter/nf_tables.h`.
    let table = 1;
    let name = 2;
    let elements = 3;

    let names = [nfnetlink::text(table, TABLE), nfnetlink::text(name, set)];
    let request = nfnetlink::message(
        GET_ELEMENTS,
        NLM_F_DUMP,
        libc::NFPROTO_INET as u8,
        0,
        &names,
    );

    let mut found = Vec::new();
    raw_netlink::exchange(&Socket::new(NETLINK_NETFILTER)?, &request, |message| {
        // The attributes follow a `struct nfgenmsg`.
        let list = message.body.get(4..).and_then(|body| find(body, elements));
        found.extend(
            raw_netlink::attributes(list.unwrap_or_default())
                .filter_map(|(_, element)| sender(element)),
        );
    })?;
    Ok(found)
}

fn sender(element: &[u8]) -> Option<(IpAddr, String)> {
    // `NFTA_SET_ELEM_KEY` contains `NFTA_DATA_VALUE`.
    let (name, address) = find(find(element, 1)?, 1)?.split_at_checked(libc::IFNAMSIZ)?;
    let ipv4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
    let address = ipv4
        .or(<[u8; 16]>::try_from(address).map(IpAddr::from))
        .ok()?;
    let name = name.split(|byte| *byte == 0).next()?;
    Some((address, String::from_utf8_lossy(name).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::without_sets;

    #[test]
    fn listings_differ_by_their_flags_but_not_by_their_senders() {
        let compared = |flags: &str, senders: &str| {
            without_sets(&format!(
                "table inet weave {{\n{flags}\tset refused4 {{\n\t\tsize 16\n{senders}\t}}\n}}\n"
            ))
        };

        assert_eq!(
            compared("", ""),
            compared("", "\t\telements = { \"eth1\" . 192.0.2.1 }\n")
        );
        assert_ne!(compared("", ""), compared("\tflags dormant\n\n", ""));
    }
}
