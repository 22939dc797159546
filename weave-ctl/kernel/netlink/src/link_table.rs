//! Copy of a namespace's devices, so that listing them costs only as much as has changed.
//!
//! The kernel queues a notification before it acknowledges the change, and each listing reads that
//! queue first. The copy is thus as recent as a dump would be. A notification only tells which
//! device to read again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use rtnetlink::MulticastGroup;

use crate::link::Link;
use crate::{NetError, Netlink, raw_netlink};

/// Time after which all devices are read, in case a kernel omits a notification.
const MAX_AGE: Duration = Duration::from_secs(60);
/// Number of devices from which one dump is faster than a request for each.
const MAX_REQUESTS: usize = 32;
/// Length of a notification up to the end of `ifi_index`, in bytes.
const HEAD_LEN: usize = 24;

/// Devices of one namespace.
#[derive(Debug)]
pub(crate) struct LinkTable {
    notifications: Socket,
    by_index: BTreeMap<u32, Link>,
    /// Devices to read again.
    stale: BTreeSet<u32>,
    /// Time of the latest dump; `None` if notifications have been lost since.
    dumped_at: Option<Instant>,
}

/// Returns whether the kernel reports a device's changes. It doesn't for one that is down, nor that
/// the other end of a pair has moved into a container.
fn is_reported(link: &Link) -> bool {
    link.up && (!link.is_pair() || (link.running && link.peer_nsid.is_some()))
}

impl LinkTable {
    /// Begins to follow the namespace of the calling thread.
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

    /// Returns the selected devices, ascending by index. Cancel safe.
    pub async fn list(
        &mut self,
        nl: &Netlink,
        is_selected: impl Fn(&Link) -> bool,
    ) -> Result<Vec<Link>, NetError> {
        self.read_notifications();
        self.invalidate(|link| !is_reported(link));

        if self.stale.len() > MAX_REQUESTS || self.dumped_at.is_none_or(|at| at.elapsed() > MAX_AGE)
        {
            let all = nl.dump_links().await?;
            self.by_index = all.into_iter().map(|link| (link.index, link)).collect();
            self.stale.clear();
            self.dumped_at = Some(Instant::now());
        }

        while let Some(&index) = self.stale.first() {
            match nl.link_by_index(index).await? {
                Some(link) => self.by_index.insert(index, link),
                None => self.by_index.remove(&index),
            };
            self.stale.remove(&index);
        }

        Ok(self
            .by_index
            .values()
            .filter(|link| is_selected(link))
            .cloned()
            .collect())
    }

    fn read_notifications(&mut self) {
        loop {
            // Each datagram has one notification, and the kernel discards what doesn't fit.
            let mut head = [0; HEAD_LEN];
            match self.notifications.recv(&mut &mut head[..], 0) {
                Ok(_) => self
                    .stale
                    .extend(head.last_chunk().copied().map(u32::from_ne_bytes)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The kernel reports a further overflow only once the queue has been empty.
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
    use super::*;
    use crate::testing::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_table_equals_a_dump_after_each_change() {
        let nl = new_host().await.with_link_table().await.unwrap();
        let check = async |step: &str| {
            // The kernel updates the carrier in the background.
            let settled = |all: Vec<Link>| {
                Vec::from_iter(all.into_iter().map(|link| Link {
                    running: false,
                    port: None,
                    ..link
                }))
            };
            let listed = nl.links().await.unwrap();
            assert_eq!(
                settled(listed),
                settled(nl.dump_links().await.unwrap()),
                "{step}"
            );
        };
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
            check(step).await;
        }
        let bridge = nl.link("br0").await.unwrap();
        for mtu in 1300..2300 {
            nl.set_mtu(&bridge, mtu).await.unwrap();
        }
        ip(nl.ns(), "link add late type bridge").await;
        check("an overflow").await;
    }
}
