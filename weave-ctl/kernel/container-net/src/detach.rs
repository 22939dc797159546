//! Removes addresses and interfaces from containers (control.md 4.5).
//!
//! Both work through the host end. The container end is not trusted: a container may rename it,
//! move it to another namespace or change its addresses.

use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use tokio::sync::Mutex;
use weave_firewall::multicast;
use weave_host_net::identity::PortIdentity;
use weave_netlink::link::{Link, ignore_errno};
use weave_netlink::{NetError, Netlink, Netns};
use weave_types::address::IpNetwork;

/// Interface group of interfaces that are about to be deleted.
const GROUP: u32 = 0x7765_6176;
/// Interval at which a deletion is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Removes the addresses in `gone` from the container interface behind `port`. Afterwards the
/// container may only use the addresses in `identity`. `ns` is the container's namespace; if it is
/// unknown, only the permitted addresses on the port are updated.
///
/// # Errors
/// Fails if the kernel rejects a change. The container may then still have the addresses.
pub async fn remove_addresses(
    nl: &Netlink,
    port: &Link,
    ns: Option<&Netns>,
    identity: &PortIdentity,
    gone: &[IpNetwork],
) -> Result<(), NetError> {
    identity.write(nl, port.index).await?;

    let Some(ns) = ns else { return Ok(()) };
    let guest = Netlink::open(ns).await?;
    // An interface that was moved to another namespace cannot be changed from here.
    let inside = guest.link_by_index(port.peer.unwrap_or_default()).await?;
    let Some(inside) = inside.filter(|inside| inside.peer == Some(port.index)) else {
        return Ok(());
    };

    let present = guest
        .all_addresses_in(None, inside.index)
        .await?
        .into_iter();
    let (removed, mut kept): (Vec<_>, Vec<_>) =
        present.partition(|own| gone.iter().any(|address| address.ip() == own.ip()));
    for address in removed {
        guest.remove_address(&inside, address).await?;
    }

    kept.retain(|address| identity.has(address.ip()));
    multicast::accept_only_from(ns, &inside.name, &kept).await;
    Ok(())
}

/// Deletes interfaces in batches, because each delete request waits for RCU grace periods.
/// Concurrent callers put their interfaces into one interface group, and a single request deletes
/// the whole group.
#[derive(Debug)]
pub struct InterfaceDeleter {
    nl: Netlink,
    /// Held during a deletion.
    deletion_lock: Mutex<()>,
}

impl InterfaceDeleter {
    /// Creates a deleter for interfaces in the namespace of `nl`.
    #[must_use]
    pub fn new(nl: Netlink) -> Self {
        Self {
            nl,
            deletion_lock: Mutex::default(),
        }
    }

    /// Deletes the interface with this host end.
    ///
    /// # Errors
    /// Fails if the kernel rejects the deletion. An interface that is already gone is not an error.
    pub async fn delete(&self, host: &Link) -> Result<(), NetError> {
        let action = format!("delete {}", host.name);
        let marked = self
            .nl
            .set(&action, host.index, LinkAttribute::Group(GROUP));
        ignore_errno(marked.await, libc::ENODEV)?;

        let _guard = self.deletion_lock.lock().await;
        if self.nl.link_by_index(host.index).await?.is_none() {
            // Another caller's request has deleted this interface while we waited for the lock.
            return Ok(());
        }

        let mut group = LinkMessage::default();
        group.attributes.push(LinkAttribute::Group(GROUP));
        // The kernel removes the interfaces at once, but answers only when it has freed their
        // memory, about 20 ms later (`rcu_barrier`). The request therefore gets its own thread and
        // socket, and this function returns as soon as the interface is gone.
        let deletion = self.nl.ns().run_future(async move || {
            let nl = Netlink::current().await?;
            nl.change(&action, Message::DelLink(group)).await
        });

        let removal = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if self.nl.link_by_index(host.index).await?.is_none() {
                    return Ok(());
                }
            }
        };

        tokio::select! {
            deleted = deletion => ignore_errno(deleted?, libc::ENODEV),
            removed = removal => removed,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn interfaces_are_deleted_together() {
        let nl = new_host().await;
        for n in 0..20 {
            ip(
                nl.ns(),
                &format!("link add vethwepla{n} type veth peer name inside{n}"),
            )
            .await;
        }

        let deleter = InterfaceDeleter::new(nl.clone());
        let ports = nl.links().await.unwrap().into_iter();
        let ports: Vec<Link> = ports
            .filter(|link| link.name.starts_with("vethwepl"))
            .skip(1)
            .collect();

        let deleted = join_all(ports.iter().map(|port| deleter.delete(port))).await;
        assert!(deleted.iter().all(Result::is_ok), "{deleted:?}");

        let left: Vec<String> = nl
            .links()
            .await
            .unwrap()
            .into_iter()
            .map(|link| link.name)
            .collect();
        assert_eq!(left.len(), 3, "{left:?}");

        deleter.delete(&ports[0]).await.unwrap();
    }
}
