//! Caches the devices of a namespace, so that a listing only has to read the devices that changed.
//!
//! The kernel queues a notification before it acknowledges a change, and each listing drains that
//! queue first. The cache is therefore as up to date as a full dump would be. Notifications are not
//! parsed in full: they only tell the cache which devices to read again.
//!
//! The kernel doesn't announce a new alias or alternative name of a device that is down. Such devices
//! are read for each listing, except for pairs, of which a restarting Docker has hundreds. Only weave
//! makes such changes to those, and [`Netlink`] marks them as stale itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use libc::NETLINK_ROUTE;
use netlink_sys::Socket;
use rtnetlink::MulticastGroup;

use crate::link::Link;
use crate::{NetError, Netlink, raw_netlink};

/// How long the cache is trusted before all devices are read again, in case the kernel omitted a
/// notification.
const MAX_AGE: Duration = Duration::from_secs(60);
/// Number of devices that a dump reads in the time of a request for one.
const DUMP_ADVANTAGE: usize = 3;
/// Number of bytes to read from a notification. They end with the device's index, `ifi_index`.
const HEAD_LEN: usize = 24;

/// Cache of the devices in one namespace, kept up to date by the kernel's notifications.
#[derive(Debug)]
pub(crate) struct LinkTable {
    notifications: Socket,
    by_index: BTreeMap<u32, Link>,
    /// Indices of the devices that may have changed, and must be read again.
    stale: BTreeSet<u32>,
    /// Time of the latest full dump. `None` forces a new dump, for example after lost
    /// notifications.
    dumped_at: Option<Instant>,
}

/// Returns the index of the other end of a pair, if both ends are in the same namespace.
fn local_peer(link: &Link) -> Option<u32> {
    link.peer
        .filter(|_| link.is_pair() && link.peer_nsid.is_none())
}

impl LinkTable {
    /// Creates an empty cache, and subscribes to device changes in the calling thread's namespace.
    ///
    /// # Errors
    /// If the netlink socket cannot be opened.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            notifications: raw_netlink::subscribe(NETLINK_ROUTE, &[MulticastGroup::Link as u32])?,
            by_index: BTreeMap::new(),
            stale: BTreeSet::new(),
            dumped_at: None,
        })
    }

    /// Makes the next listing read the selected devices again.
    pub fn invalidate(&mut self, is_selected: impl Fn(&Link) -> bool) {
        let selected = self.by_index.values().filter(|link| is_selected(link));
        self.stale.extend(selected.map(|link| link.index));
    }

    /// Makes the next listing read one device again.
    pub fn invalidate_index(&mut self, index: u32) {
        self.stale.insert(index);
    }

    /// Refreshes the cache and returns the selected devices, sorted by index. This is cancel safe.
    ///
    /// # Errors
    /// If the stale devices cannot be read from the kernel.
    pub async fn list(
        &mut self,
        nl: &Netlink,
        is_selected: impl Fn(&Link) -> bool,
    ) -> Result<Vec<Link>, NetError> {
        self.read_notifications();
        self.invalidate(|link| !link.up && !link.is_pair());

        let is_dump_faster = self.stale.len() * DUMP_ADVANTAGE > self.by_index.len();
        if is_dump_faster || self.dumped_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            let all = nl.dump_links().await?;
            self.by_index = all.into_iter().map(|link| (link.index, link)).collect();
            self.stale.clear();
            self.dumped_at = Some(Instant::now());
        }

        while let Some(&index) = self.stale.first() {
            let found = nl.link_by_index(index).await?;
            let peer_now = found.as_ref().and_then(local_peer);
            let earlier = match found {
                Some(link) => self.by_index.insert(index, link),
                None => self.by_index.remove(&index),
            };

            // When one end of a pair moves to another namespace, the other end changes silently.
            let peer_before = earlier.as_ref().and_then(local_peer);
            if peer_before != peer_now {
                self.stale.extend(peer_before.into_iter().chain(peer_now));
            }
            self.stale.remove(&index);
        }

        Ok(self
            .by_index
            .values()
            .filter(|link| is_selected(link))
            .cloned()
            .collect())
    }

    /// Drains the queue of notifications, and marks the devices that they mention as stale.
    fn read_notifications(&mut self) {
        loop {
            // Each datagram contains one notification. Only its start is needed, and the kernel
            // discards the bytes that don't fit in the buffer.
            let mut head = [0; HEAD_LEN];
            match self.notifications.recv(&mut head, 0) {
                Ok(_) => self
                    .stale
                    .extend(head.last_chunk().copied().map(u32::from_ne_bytes)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The queue overflowed, so force a full dump. Keep draining, because the kernel
                // won't report another overflow until the queue has been emptied.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => self.dumped_at = None,
                Err(_) => {
                    self.dumped_at = None;
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::fd::{AsFd as _, AsRawFd as _};

    use netlink_packet_route::link::LinkAttribute;

    use super::*;
    use crate::testing::{ip, new_host};

    /// Clears the fields that depend on the carrier. The kernel updates them in the background, so
    /// they can differ between two listings.
    fn without_carrier(links: Vec<Link>) -> Vec<Link> {
        links
            .into_iter()
            .map(|link| Link {
                running: false,
                port: None,
                ..link
            })
            .collect()
    }

    async fn assert_matches_dump(nl: &Netlink, step: &str) {
        let listed = nl.links().await.unwrap();
        let dumped = nl.dump_links().await.unwrap();
        assert_eq!(without_carrier(listed), without_carrier(dumped), "{step}");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_table_equals_a_dump_after_each_change() {
        let nl = new_host().await.with_link_table().await.unwrap();

        for step in [
            "link add br0 type bridge",
            "link set br0 alias down",
            "link property add dev br0 altname other",
            "link set br0 up",
            "link set br0 alias up",
            "link set br0 type bridge mcast_snooping 0",
            "link add near type veth peer name far",
            "link set near master br0 up",
            "link set near mtu 1300",
            "link del far",
        ] {
            ip(nl.ns(), step).await;
            assert_matches_dump(&nl, step).await;
        }

        // Make enough changes to overflow the queue of notifications.
        let bridge = nl.link("br0").await.unwrap();
        for mtu in 1300..2300 {
            nl.set_mtu(&bridge, mtu).await.unwrap();
        }
        ip(nl.ns(), "link add late type bridge").await;
        assert_matches_dump(&nl, "an overflow").await;
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_table_follows_the_changes_of_a_pair_that_is_down() {
        let nl = new_host().await.with_link_table().await.unwrap();
        let container = new_host().await;
        ip(nl.ns(), "link add br0 type bridge").await;
        // With so many other devices, the table reads the changed ones singly.
        for number in 0..16 {
            ip(nl.ns(), &format!("link add other{number} up type bridge")).await;
        }
        ip(nl.ns(), "link add near type veth peer name far").await;
        let bridge = nl.link("br0").await.unwrap().index;
        assert_eq!(nl.ports(bridge).await.unwrap(), []);
        assert_eq!(nl.links_into(container.ns()).await.unwrap(), []);

        ip(nl.ns(), "link set near master br0").await;
        let near = nl.ports(bridge).await.unwrap()[0].index;

        nl.set_alias("name it", near, "silent".to_owned())
            .await
            .unwrap();
        assert_matches_dump(&nl, "an alias").await;
        nl.add_names("name it", near, vec!["second".to_owned()])
            .await
            .unwrap();
        assert_matches_dump(&nl, "a further name").await;
        nl.remove_names("name it", near, vec!["second".to_owned()])
            .await
            .unwrap();
        assert_matches_dump(&nl, "no further name").await;

        let far = nl.link("far").await.unwrap();
        let destination = LinkAttribute::NetNsFd(container.ns().as_fd().as_raw_fd());
        nl.set("move it", far.index, destination).await.unwrap();
        assert_matches_dump(&nl, "a move").await;

        let ports = nl.ports(bridge).await.unwrap();
        assert_eq!(nl.links_into(container.ns()).await.unwrap(), ports);
    }
}
