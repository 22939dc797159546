//! Releases addresses that an interrupted `weave attach` has left allocated.
//!
//! The command announces its PID before it requests addresses. If the process has ended and the new addresses are on no
//! interface for 30 s, the addresses are unused. Addresses requested directly through the API are not affected.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;
use std::time::Duration;

use weave_net::ps;
use weave_types::Now;
use weave_types::address::Address;

use super::core::Daemon;
use super::event::Event;

/// Delay between the end of the process and the release of its addresses.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Running and interrupted `weave attach` commands, by container ID and PID.
#[derive(Debug, Default)]
pub(super) struct AttachAttempts(BTreeMap<(String, u32), Attempt>);

#[derive(Debug)]
struct Attempt {
    /// Addresses that the container had before.
    before: BTreeSet<Address>,
    /// Whether the address request is still expected.
    announced: bool,
    /// Time at which the process was found to be gone.
    ended: Option<Now>,
}

impl AttachAttempts {
    /// Records that a process is about to attach a container. `before` are the container's existing addresses.
    pub(crate) fn announce(&mut self, id: String, pid: u32, before: impl Iterator<Item = Address>) {
        let attempt = self.0.entry((id, pid)).or_insert_with(|| Attempt {
            before: before.collect(),
            announced: true,
            ended: None,
        });
        attempt.announced = true;
    }

    /// Assigns an address request to the process that announced it. An unannounced request comes from an API client:
    /// all attempts for that container are then forgotten, so that its addresses are never released as unused.
    pub(crate) fn on_request(&mut self, id: &str) {
        let mut attempts = self.0.iter_mut().filter(|((container, _), _)| container == id);
        match attempts.find(|(_, attempt)| attempt.announced) {
            Some((_, attempt)) => attempt.announced = false,
            None => self.0.retain(|(container, _), _| container != id),
        }
    }

    /// Returns addresses that no process and no interface uses, and forgets completed commands.
    fn take_unused(
        &mut self,
        now: Now,
        is_alive: impl Fn(u32) -> bool,
        owned: impl Fn(&str) -> Vec<Address>,
        attached: &HashSet<Address>,
    ) -> Vec<(String, Address)> {
        let busy: BTreeSet<String> = self
            .0
            .keys()
            .filter(|(_, pid)| is_alive(*pid))
            .map(|(id, _)| id.clone())
            .collect();
        let mut unused = Vec::new();
        self.0.retain(|(id, _), attempt| {
            if busy.contains(id) {
                return true;
            }
            let new = owned(id).into_iter();
            let new = new.filter(|addr| !attempt.before.contains(addr) && !attached.contains(addr));
            let new: Vec<Address> = new.collect();
            let ended = *attempt.ended.get_or_insert(now);
            if now.saturating_sub(ended) < GRACE_PERIOD {
                return !new.is_empty();
            }
            unused.extend(new.into_iter().map(|addr| (id.clone(), addr)));
            false
        });
        unused
    }
}

impl Daemon {
    pub(super) fn begin_attaching(&mut self, id: String, pid: u32) {
        let ipam = self.channels.ipam.iter();
        let owned: Vec<Address> = ipam
            .flat_map(|ipam| ipam.addresses_of(&id))
            .map(|cidr| cidr.addr)
            .collect();
        self.containers.attaching.announce(id, pid, owned.into_iter());
    }

    /// Looks for unused addresses, and checks the kernel's interfaces before they are released.
    pub(super) fn find_interrupted_attaches(&mut self) {
        let Some(ipam) = &self.channels.ipam else { return };
        let is_alive = |pid: u32| Path::new("/proc").join(pid.to_string()).exists();
        let owned = |id: &str| ipam.addresses_of(id).iter().map(|cidr| cidr.addr).collect();
        let unused = self.containers.attaching.take_unused(
            self.started.elapsed(),
            is_alive,
            owned,
            &self.containers.vanished.attached_addresses(),
        );
        if unused.is_empty() {
            return;
        }
        let (nl, events) = (self.host.nl.clone(), self.events.clone());
        tokio::spawn(async move {
            match ps::container_addresses(&nl).await {
                Ok(attached) => {
                    let unused = unused.into_iter().filter(|(_, addr)| !attached.contains(addr));
                    events.send(Event::UnusedAddresses(unused.collect())).await;
                }
                Err(error) => {
                    tracing::warn!("cannot look for addresses of interrupted attach commands: {error}")
                }
            }
        });
    }

    /// Releases addresses that were found to be unused.
    pub(super) fn release_unused(&mut self, unused: Vec<(String, Address)>) {
        for (id, addr) in unused {
            if self.with_ipam(|ipam, _| ipam.free(&id, addr)) == Some(Ok(())) {
                let addr = std::net::Ipv4Addr::from(addr);
                tracing::info!("the attach command for {id} was interrupted; released its address {addr}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_unused_addresses_are_released() {
        let mut attaching = AttachAttempts::default();
        let attached: HashSet<Address> = [3].into();
        let owned = |id: &str| match id {
            "done" => vec![3],
            _ => vec![1, 2],
        };
        for (id, pid) in [
            ("killed", 10),
            ("slow", 11),
            ("done", 12),
            ("held", 13),
            ("again", 14),
        ] {
            attaching.announce(id.to_owned(), pid, [1].into_iter());
            attaching.on_request(id);
        }
        // An unannounced request, and a second command that is still running.
        attaching.on_request("held");
        attaching.announce("again".to_owned(), 11, [1, 2].into_iter());
        attaching.on_request("again");
        let mut unused = |at: u32| attaching.take_unused(SECOND * at, |pid| pid == 11, owned, &attached);
        assert_eq!(unused(100), []);
        assert_eq!(unused(120), []);
        assert_eq!(unused(131), [("killed".to_owned(), 2)]);
        assert_eq!(unused(200), []);
        let ids: Vec<&str> = attaching.0.keys().map(|(id, _)| id.as_str()).collect();
        assert_eq!(ids, ["again", "again", "slow"]);
    }
}
