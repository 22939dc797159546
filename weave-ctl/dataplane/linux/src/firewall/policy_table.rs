//! The nftables table `inet weave-policy`, which judges the connections that this host routes or translates
//! (control.md 6.7).

use super::nft;
use crate::nfnetlink::{self, kernel};
use crate::{NetError, Netns};

const FAMILY: &str = "inet";
const TABLE: &str = "weave-policy";

/// Replaces the table by one with these chains, in one transaction; `None` removes it.
///
/// # Errors
/// If `nft` is missing or fails. The previous rules then stay in place.
pub async fn apply(ns: &Netns, chains: Option<&str>) -> Result<(), NetError> {
    match chains {
        Some(chains) => {
            let script = format!(
                "{}table {FAMILY} {TABLE} {{\n{chains}}}\n",
                nft::delete_table(FAMILY, TABLE)
            );
            nft::run_script(ns, script).await
        }
        None if list(ns).await.is_none() => Ok(()),
        None => nft::remove_table(ns, FAMILY, TABLE).await,
    }
}

/// Removes the rules of one chain, if that exists. This needs no `nft`, for which Docker must not wait.
///
/// # Errors
/// If the kernel refuses.
pub async fn flush(ns: &Netns, chain: &str) -> Result<(), NetError> {
    let attributes = [nfnetlink::text(1, TABLE), nfnetlink::text(2, chain)];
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
    crate::link::ignore_errno(flushed, libc::ENOENT)
}

/// Returns the table in the format of `nft list`, without the values of its counters; `None` if it is missing.
pub async fn list(ns: &Netns) -> Option<String> {
    let listed = nft::list(ns, FAMILY, TABLE, None).await?;
    let rules = listed
        .lines()
        .map(|line| line.split(" packets ").next().unwrap_or(line));
    Some(rules.collect())
}
