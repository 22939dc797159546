//! The nftables table `inet weave-policy`, which applies network policy to the connections that
//! this host routes or translates (control.md 6.7).

use weave_netlink::nfnetlink::{self, kernel, nfta};
use weave_netlink::{NetError, Netns};

use crate::managed::NftTables;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-policy";
/// The table `inet weave-policy`.
pub const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Removes the rules of one chain, if the chain exists. This uses netlink directly, so that Docker
/// doesn't have to wait for a run of `nft`.
///
/// # Errors
/// If the kernel refuses.
pub async fn flush(ns: &Netns, chain: &str) -> Result<(), NetError> {
    let attributes = [
        nfnetlink::text(nfta::TABLE, TABLE),
        nfnetlink::text(nfta::RULE_CHAIN, chain),
    ];
    let request = nfnetlink::message(
        kernel::DELETE_RULE,
        libc::NLM_F_ACK as u16,
        kernel::INET,
        0,
        &attributes,
    );

    let flushed = nfnetlink::send(
        ns,
        "flush a chain of the nftables table weave-policy",
        vec![request],
    )
    .await;
    weave_netlink::link::ignore_errno(flushed, libc::ENOENT)
}
