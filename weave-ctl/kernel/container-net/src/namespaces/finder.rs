//! Opens the network namespace behind a bridge port, given its namespace ID. The kernel has no call
//! for that, so this module tries the namespaces of all processes, newest first. A starting
//! container is therefore found at once, however many others there are.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use libc::NETLINK_ROUTE;
use netlink_packet_core::NLM_F_ACK;
use netlink_sys::Socket;
use weave_netlink::netns::path_of_pid;
use weave_netlink::{NetError, Netlink, Netns, raw_netlink};

use super::{id_at, if_present, listing_failed};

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
    ///
    /// # Errors
    /// If that cannot be told now.
    pub async fn open(&mut self, nl: &Netlink, nsid: i32) -> Result<Option<Netns>, NetError> {
        match self.by_nsid.get(&nsid) {
            None if self.is_complete => return Ok(None),
            None => {}
            Some(path) => {
                if let Some(ns) = if_present(Netns::open(path))?
                    && nl.nsid_of(&ns).await? == Some(nsid)
                {
                    return Ok(Some(ns));
                }

                // The cached path may belong to a process that has ended while its container lives
                // on, so forget it and search again.
                self.by_nsid.remove(&nsid);
            }
        }

        let mut finder = std::mem::take(self);
        let (found, finder) = nl.ns().run(move || (finder.search(nsid), finder)).await?;
        *self = finder;
        found
    }

    /// Makes [`Self::open`] find the containers that have started since the last search.
    pub fn refresh(&mut self) {
        self.is_complete = false;
    }

    fn search(&mut self, wanted: i32) -> Result<Option<Netns>, NetError> {
        let socket = Socket::new(NETLINK_ROUTE).map_err(listing_failed)?;
        let processes = super::pids().map_err(listing_failed)?.into_iter().rev();
        let processes = processes.map(|pid| PathBuf::from(path_of_pid(pid)));
        let named = super::named().map_err(listing_failed)?.into_iter();

        let mut seen = BTreeSet::new();
        for path in processes.chain(named.map(|(_, path)| path)) {
            if id_at(&path)?.is_none_or(|id| seen.contains(&id)) {
                continue;
            }
            let Some(ns) = if_present(Netns::open(&path))? else {
                continue;
            };

            let is_first_visit = seen.insert(ns.id());
            if is_first_visit && let Some(nsid) = nsid_of(&socket, &ns).map_err(listing_failed)? {
                self.by_nsid.insert(nsid, path);
                if nsid == wanted {
                    return Ok(Some(ns));
                }
            }
        }

        self.is_complete = true;
        Ok(None)
    }
}

/// A blocking version of [`Netlink::nsid_of`]. The constants are from `linux/net_namespace.h`.
fn nsid_of(socket: &Socket, ns: &Netns) -> io::Result<Option<i32>> {
    const NETNSA_NSID: u16 = 1;
    const NETNSA_FD: u16 = 3;
    /// `struct rtgenmsg` with its padding.
    const HEADER: [u8; 4] = [0; 4];

    let mut body = HEADER.to_vec();
    raw_netlink::push_attribute(&mut body, NETNSA_FD, &ns.as_fd().as_raw_fd().to_ne_bytes());
    let request = raw_netlink::request(libc::RTM_GETNSID, NLM_F_ACK, 0, &body);

    let mut nsid = None;
    raw_netlink::exchange(socket, &request, |answer| {
        nsid = raw_netlink::find_array(
            answer.body.get(HEADER.len()..).unwrap_or_default(),
            NETNSA_NSID,
        );
    })?;

    Ok(nsid.map(i32::from_ne_bytes).filter(|nsid| *nsid >= 0))
}
