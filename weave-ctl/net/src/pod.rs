//! Looks up and deletes the interfaces that the CNI plugin has created. They are found by the name of their host end,
//! because the container's namespace may no longer exist.

use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkMessage};
use rtnetlink::LinkUnspec;
use tokio::sync::Mutex;

use super::bridge::HOST_END;
use super::identity::Identity;
use super::link::{Link, check_name, ignore_errno};
use super::netlink::RequestKind;
use super::ps::{self, AttachedInterface};
use super::{NetError, Netlink, Netns};

/// Interface group of interfaces that are about to be deleted.
const GROUP: u32 = 0x7765_6176;
/// Interval at which a deletion is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Returns the name of the host end for an identifier of seven characters.
#[must_use]
pub fn host_end(id7: &str) -> String {
    format!("{HOST_END}{id7}")
}

/// Returns the interface with this host end; `None` if it does not exist.
///
/// # Errors
/// If the kernel refuses.
pub async fn find(nl: &Netlink, host_end: &str) -> Result<Option<AttachedInterface>, NetError> {
    let Some(host) = nl.find_link(host_end).await? else {
        return Ok(None);
    };
    let Some((nsid, peer)) = host.peer_nsid.zip(host.peer) else {
        return Ok(None);
    };
    let identity = host.alias.as_deref().and_then(Identity::from_alias);
    ps::interface(nl, nsid, peer, identity.as_ref()).await
}

/// Returns whether the interface with this host end exists.
///
/// # Errors
/// If the kernel refuses.
pub async fn exists(nl: &Netlink, host_end: &str) -> Result<bool, NetError> {
    Ok(nl.find_link(host_end).await?.is_some())
}

/// Deletes interfaces. Each deletion waits for RCU grace periods, so those requested at the same time are deleted
/// together: they get an interface group, which is then deleted.
#[derive(Debug)]
pub struct Deleter {
    nl: Netlink,
    /// Held during a deletion.
    deletion_lock: Mutex<()>,
}

impl Deleter {
    /// Deletes interfaces in the namespace of `nl`.
    #[must_use]
    pub fn new(nl: Netlink) -> Self {
        Self {
            nl,
            deletion_lock: Mutex::default(),
        }
    }

    /// Deletes the interface with this host end. Returns whether it existed.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn delete(&self, host_end: &str) -> Result<bool, NetError> {
        match self.nl.find_link(host_end).await? {
            Some(host) => self.delete_link(&host).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Deletes the interface `ifname` of a container if its other end is a port of weave: Weave Net 2 chose another
    /// name for the host end.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn delete_inside(&self, ns: &Netns, ifname: &str) -> Result<(), NetError> {
        check_name(ifname)?;
        let inside = Netlink::open(ns).await?.find_link(ifname).await?;
        let Some((inside, index)) = inside.and_then(|link| Some((link.index, link.peer?))) else {
            return Ok(());
        };
        let host = self.nl.link_by_index(index).await?;
        let is_ours = |host: &Link| {
            // A port with an identity belongs to another attachment.
            let is_weave_net = host.alias.as_deref().and_then(Identity::from_alias).is_none();
            is_weave_net
                && host.peer == Some(inside)
                && host.name.starts_with(HOST_END)
                && host.is(&InfoKind::Veth)
        };
        match host.filter(is_ours) {
            Some(host) => self.delete_link(&host).await,
            None => Ok(()),
        }
    }

    async fn delete_link(&self, host: &Link) -> Result<(), NetError> {
        // An alias without addresses marks the interface as deleted by weave, not by another program.
        let alias = Identity::new(host.mac.unwrap_or_default(), []).to_alias();
        let mark = LinkUnspec::new_with_index(host.index)
            .append_extra_attribute(LinkAttribute::IfAlias(alias))
            .append_extra_attribute(LinkAttribute::Group(GROUP))
            .build();
        let action = format!("delete {}", host.name);
        ignore_errno(self.nl.change_link(&action, mark).await, libc::ENODEV)?;
        let _guard = self.deletion_lock.lock().await;
        if self.nl.link_by_index(host.index).await?.is_none() {
            // Deleted together with others.
            return Ok(());
        }
        let mut group = LinkMessage::default();
        group.attributes.push(LinkAttribute::Group(GROUP));
        // The kernel removes the interfaces at once, but answers only when it has freed their memory, about 20 ms later
        // (`rcu_barrier`). The request therefore gets its own thread and socket, and this function returns as soon as
        // the interface is gone.
        let deletion = self.nl.ns().run_future(async move || {
            let nl = Netlink::current().await?;
            nl.request(&action, RequestKind::Change, Message::DelLink(group))
                .await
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
    use crate::testing::{ip, new_host};

    #[tokio::test]
    async fn interfaces_are_deleted_together() {
        let Some(nl) = new_host().await else { return };
        for n in 0..20 {
            ip(
                nl.ns(),
                &format!("link add vethwepla{n} type veth peer name inside{n}"),
            )
            .await;
        }
        let deleter = Deleter::new(nl.clone());
        let deletions = (0..19).map(|n| {
            let deleter = &deleter;
            async move { deleter.delete(&host_end(&format!("a{n}"))).await }
        });
        assert!(
            join_all(deletions)
                .await
                .into_iter()
                .all(|deleted| deleted.unwrap())
        );
        let left: Vec<String> = nl
            .links()
            .await
            .unwrap()
            .into_iter()
            .map(|link| link.name)
            .collect();
        assert_eq!(left.len(), 3, "{left:?}");
        assert!(!deleter.delete("vethwepla0").await.unwrap());

        deleter.delete_inside(nl.ns(), "inside19").await.unwrap();
        deleter.delete_inside(nl.ns(), "inside19").await.unwrap();
        assert!(!exists(&nl, "vethwepla19").await.unwrap());
    }
}
