//! Containers that policy rules restrict, as the kernel shows them without a daemon (control.md
//! 6.9).
//!
//! Their rules are filters on this host's ports, which go when weave does. Such a container must
//! lose its interfaces first.

use std::collections::BTreeSet;

use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink as _;
use weave_netlink::{NetError, Netlink};

use crate::container_guard::{self, ContainerGuard};
use crate::namespaces;

/// Returns the namespace IDs of the restricted containers.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn find(nl: &Netlink) -> Result<BTreeSet<i32>, NetError> {
    let links = nl.links().await?;
    let marked = links
        .iter()
        .filter(|link| link.has_mark(DeviceMark::Restricted));
    let mut found: BTreeSet<_> = marked.filter_map(|link| link.peer_nsid).collect();

    let containers = namespaces::by_nsid(nl).await;
    for nsid in containers.ids() {
        if let Some(container) = containers.open(Some(nsid)).await
            && container_guard::exists(&container.ns).await
        {
            found.insert(nsid);
        }
    }
    Ok(found)
}

/// Deletes the restricted containers' links to this host, and leaves each with a guard that blocks
/// any other interface. They stay cut off until they end.
///
/// # Errors
/// If the kernel refuses. The filters must then stay.
pub async fn cut_off(nl: &Netlink) -> Result<(), NetError> {
    let restricted = find(nl).await?;
    for link in nl.links().await? {
        if link.is_pair()
            && link
                .peer_nsid
                .is_some_and(|nsid| restricted.contains(&nsid))
        {
            nl.delete(&link).await?;
        }
    }

    let containers = namespaces::by_nsid(nl).await;
    for nsid in restricted {
        if let Some(container) = containers.open(Some(nsid)).await
            && container_guard::exists(&container.ns).await
        {
            ContainerGuard::CLOSED.replace(&container.ns).await?;
        }
    }
    Ok(())
}
