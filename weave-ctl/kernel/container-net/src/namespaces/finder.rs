//! Opens the namespace behind a port. The kernel has no call for that, so the namespaces of
//! processes are tried, the newest first. A starting container is thus found at once, however many
//! others there are.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use weave_netlink::netns::NetnsId;
use weave_netlink::netns::path_of_pid;
use weave_netlink::{Netlink, Netns, raw_netlink};

/// Files of the namespaces that searches have passed. None is kept open.
#[derive(Default)]
pub struct NamespaceFinder {
    by_nsid: BTreeMap<i32, PathBuf>,
    /// Whether a search has passed all namespaces.
    is_complete: bool,
}

impl NamespaceFinder {
    /// Opens the namespace to which the host of `nl` has assigned this ID (`Link::peer_nsid`);
    /// `None` if its container has ended.
    pub async fn open(&mut self, nl: &Netlink, nsid: i32) -> Option<Netns> {
        match self.by_nsid.get(&nsid).map(|path| Netns::open(path)) {
            Some(Ok(ns)) if nl.nsid_of(&ns).await.ok() == Some(Some(nsid)) => return Some(ns),
            None if self.is_complete => return None,
            // Only that process may have ended.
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
            .into_iter()
            .rev()
            .map(|pid| PathBuf::from(path_of_pid(pid)));

        let mut seen = BTreeSet::new();
        for path in processes.chain(super::named().map(|(_, path)| path)) {
            if fs::metadata(&path).is_ok_and(|file| !seen.contains(&NetnsId::of(&file)))
                && let Ok(ns) = Netns::open(&path)
                && seen.insert(ns.id())
                && let Some(nsid) = nsid_of(&socket, &ns)
            {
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

/// As [`Netlink::nsid_of`], for a thread that may block. The numbers are from
/// `linux/net_namespace.h`.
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
