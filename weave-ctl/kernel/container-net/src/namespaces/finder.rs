//! Opens the network namespace behind a bridge port, given its namespace ID. The kernel has no call
//! for that, so this module tries the namespaces of all processes, newest first. A starting
//! container is therefore found at once, however many others there are.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use libc::NETLINK_ROUTE;
use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use weave_netlink::netns::{NetnsId, path_of_pid};
use weave_netlink::{Netlink, Netns, raw_netlink};

/// Finds namespaces by ID, and caches the path of each namespace that a search comes across. No
/// namespace is kept open.
#[derive(Default)]
pub struct NamespaceFinder {
    by_nsid: BTreeMap<i32, PathBuf>,
    /// Whether a search has visited all namespaces, so that an ID missing from the cache is unused.
    is_complete: bool,
}

impl NamespaceFinder {
    /// Opens the namespace to which the host of `nl` has assigned this ID (`Link::peer_nsid`);
    /// `None` if its container has ended.
    pub async fn open(&mut self, nl: &Netlink, nsid: i32) -> Option<Netns> {
        match self.by_nsid.get(&nsid).map(|path| Netns::open(path)) {
            Some(Ok(ns)) if nl.nsid_of(&ns).await.ok() == Some(Some(nsid)) => return Some(ns),
            None if self.is_complete => return None,
            // The cached path may belong to a process that has ended while its container lives on,
            // so forget it and search again.
            _ => self.by_nsid.remove(&nsid),
        };

        let mut finder = std::mem::take(self);
        let (found, finder) = nl
            .ns()
            .run(move || (finder.search(nsid), finder))
            .await
            .ok()?;
        *self = finder;
        found
    }

    /// Makes [`Self::open`] find the containers that have started since the last search.
    pub fn refresh(&mut self) {
        self.is_complete = false;
    }

    fn search(&mut self, wanted: i32) -> Option<Netns> {
        let socket = Socket::new(NETLINK_ROUTE).ok()?;
        let processes = super::pids()
            .ok()?
            .into_iter()
            .rev()
            .map(|pid| PathBuf::from(path_of_pid(pid)));

        let mut seen = BTreeSet::new();
        for path in processes.chain(super::named().ok()?.into_iter().map(|(_, path)| path)) {
            let is_new = fs::metadata(&path).is_ok_and(|file| !seen.contains(&NetnsId::of(&file)));
            if !is_new {
                continue;
            }
            let Ok(ns) = Netns::open(&path) else {
                continue;
            };

            let is_first_visit = seen.insert(ns.id());
            if is_first_visit && let Some(nsid) = nsid_of(&socket, &ns) {
                self.by_nsid.insert(nsid, path);
                if nsid == wanted {
                    return Some(ns);
                }
            }
        }

        self.is_complete = true;
        None
    }
}

/// A blocking version of [`Netlink::nsid_of`]. The constants are from `linux/net_namespace.h`.
fn nsid_of(socket: &Socket, ns: &Netns) -> Option<i32> {
    const NETNSA_NSID: u16 = 1;
    const NETNSA_FD: u16 = 3;
    /// `struct rtgenmsg` with its padding.
    const HEADER: [u8; 4] = [0; 4];

    let mut body = HEADER.to_vec();
    raw_netlink::push_attribute(&mut body, NETNSA_FD, &ns.as_fd().as_raw_fd().to_ne_bytes());
    let request = raw_netlink::request(libc::RTM_GETNSID, NLM_F_ACK, 0, &body);

    let mut nsid = None;
    let answered = raw_netlink::exchange(socket, &request, |answer| {
        nsid = raw_netlink::find_array(
            answer.body.get(HEADER.len()..).unwrap_or_default(),
            NETNSA_NSID,
        );
    });

    answered.ok()?;
    nsid.map(i32::from_ne_bytes).filter(|nsid| *nsid >= 0)
}
