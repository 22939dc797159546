//! Protects the connections of a container that is restored from a checkpoint (`weave move`). Its interface exists
//! before its sockets do, and the kernel would answer each packet in between with a reset.

use super::firewall::nft;
use super::{NetError, Netns};

/// Table in the container's network namespace.
const TABLE: &str = "weave-arrival";

/// Returns the name under which IPAM reserves the addresses of a moved container, until the container runtime asks for
/// them. `container` is the container's ID.
#[must_use]
pub fn owner(container: &str) -> String {
    format!("weave:move:{container}")
}

/// Drops incoming TCP and UDP in a container until [`unblock`], but for at most ten minutes.
///
/// # Errors
/// If `nft` is missing or fails.
pub async fn block(ns: &Netns) -> Result<(), NetError> {
    let script = format!(
        "table inet {TABLE} {{\nset blocked {{\ntype inet_proto; timeout 10m; elements = {{ tcp, udp }}\n}}\n\
         chain input {{\ntype filter hook input priority 0; policy accept;\niif != lo meta l4proto @blocked drop\n}}\n}}\n"
    );
    nft::run_script(ns, script).await
}

/// Removes the rules of [`block`]. Idempotent.
///
/// # Errors
/// If the kernel refuses.
pub async fn unblock(ns: &Netns) -> Result<(), NetError> {
    nft::remove_table(ns, "inet", TABLE).await
}
