//! Containers that policy rules restrict, as the kernel shows them without a daemon (control.md
//! 6.9).
//!
//! Their rules are filters on this host's ports, which go when weave does. Such a container must
//! lose its interfaces first.

use std::collections::{BTreeMap, BTreeSet};

use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink as _;
use weave_netlink::{NetError, Netlink};

use crate::container::Container;
use crate::container_guard::{self, ContainerGuard};
use crate::namespaces;

/// Returns the restricted containers by their namespace IDs. A container is `None` if its namespace
/// has neither a name nor a process.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn find(nl: &Netlink) -> Result<BTreeMap<i32, Option<Container>>, NetError> {
    let links = nl.links().await?;
    let marked: BTreeSet<_> = links
        .iter()
        .filter(|link| link.has_mark(DeviceMark::Restricted))
        .filter_map(|link| link.peer_nsid)
        .collect();
    let mut found: BTreeMap<_, _> = marked.iter().map(|nsid| (*nsid, None)).collect();

    let containers = namespaces::by_nsid(nl).await?;
    for nsid in containers.ids() {
        if let Some(container) = containers.open(Some(nsid)).await?
            && (marked.contains(&nsid) || container_guard::exists(&container.ns).await?)
        {
            found.insert(nsid, Some(container));
        }
    }
    Ok(found)
}

/// Deletes the restricted containers' links to this host, and leaves each with a guard that blocks
/// any other interface. They stay cut off until they end. Returns those containers.
///
/// # Errors
/// If the kernel refuses. The filters must then stay.
pub async fn cut_off(nl: &Netlink) -> Result<Vec<Container>, NetError> {
    let restricted = find(nl).await?;
    for link in nl.links().await? {
        if link.is_pair()
            && link
                .peer_nsid
                .is_some_and(|nsid| restricted.contains_key(&nsid))
        {
            nl.delete(&link).await?;
        }
    }

    let containers: Vec<_> = restricted.into_values().flatten().collect();
    for container in &containers {
        if container_guard::exists(&container.ns).await? {
            ContainerGuard::CLOSED.replace(&container.ns).await?;
        }
    }
    Ok(containers)
}
