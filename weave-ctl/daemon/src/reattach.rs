//! Reattaches running containers whose interface another program has deleted.

use std::collections::BTreeMap;

use weave_docker::attachment::Attachment;
use weave_net::attach::AttachRequest;
use weave_net::bandwidth::Limits;
use weave_net::container::{self, Container};
use weave_net::identity::Identity;
use weave_types::address::IpNetwork;

use super::core::Daemon;
use super::event::{CallPhase, Event, Events};
use super::policy::{self, Description};
use super::repairs::Repairs;

/// Deleted container interfaces, by the name of the host's interface.
#[derive(Debug, Default)]
pub(crate) struct LostInterfaces(BTreeMap<String, Interface>);

#[derive(Debug)]
struct Interface {
    /// MAC address and IP addresses from the interface alias.
    identity: Identity,
    bandwidth: Limits,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Reattaching,
    /// The new interface was deleted during the attempt.
    DeletedAgain,
}

impl LostInterfaces {
    /// Adds a deleted interface; `alias` identifies its container.
    pub(crate) fn add(&mut self, host_end: String, alias: Option<&str>, bandwidth: Limits) {
        let identity = alias.and_then(Identity::from_alias);
        // `weave detach` leaves an alias without addresses.
        let identity = identity.filter(|identity| identity.addrs.as_ref().is_none_or(|a| !a.is_empty()));
        match (self.0.get_mut(&host_end), identity) {
            (Some(known), _) if known.state != State::Waiting => known.state = State::DeletedAgain,
            (_, Some(identity)) => {
                let state = State::Waiting;
                self.0.insert(
                    host_end,
                    Interface {
                        identity,
                        bandwidth,
                        state,
                    },
                );
            }
            (_, None) => {}
        }
    }

    /// Returns the interfaces to restore now, and marks them as in progress.
    fn take(&mut self) -> Vec<(String, Identity, Limits)> {
        let waiting = self.0.iter_mut().filter(|(_, lost)| lost.state == State::Waiting);
        let begin = |(host_end, lost): (&String, &mut Interface)| {
            lost.state = State::Reattaching;
            (host_end.clone(), lost.identity.clone(), lost.bandwidth)
        };
        waiting.map(begin).collect()
    }

    /// Records the result of an attempt; `settled`: no further attempt is needed.
    pub(crate) fn finish_attempt(&mut self, host_end: &str, settled: bool) {
        match self.0.get_mut(host_end) {
            Some(lost) if !settled || lost.state == State::DeletedAgain => lost.state = State::Waiting,
            _ => drop(self.0.remove(host_end)),
        }
    }
}

impl Daemon {
    /// Starts background tasks that reattach all waiting containers.
    pub(super) fn reattach_lost(&mut self) {
        for (host_end, identity, bandwidth) in self.host.lost.take() {
            let (nl, bridge, events) = (
                self.host.nl.clone(),
                self.options.bridge.clone(),
                self.events.clone(),
            );
            let attachments = self.containers.attachments.clone();
            tokio::spawn(async move {
                let (mut repairs, mut settled) = (Repairs::default(), true);
                // An interface without a container was deleted with its network namespace.
                if let Some(container) = find(host_end.clone()).await {
                    let recorded = attachments.get(&container.id).await;
                    let addrs = addresses(&events, &container, &identity, recorded.as_ref()).await;
                    let multicast_route = recorded.is_none_or(|recorded| recorded.multicast_route);
                    let what = format!("{} had lost its interface", container.display);
                    if !addrs.is_empty() {
                        let mut request = AttachRequest::new(&container, addrs, &bridge, multicast_route);
                        request.bandwidth = bandwidth.is_set().then_some(bandwidth);
                        let attached = policy::attach(&nl, &events, &request, Description::AsBefore).await;
                        settled = attached.is_ok();
                        repairs.add("container", what, attached.map(drop));
                    } else if container.pid.is_none() {
                        // Only a named network namespace is reported. A container that was found by the PID in the
                        // interface's name may be an unrelated process that has reused the PID.
                        let advice = format!("run weave attach ADDRESS {}", container.display);
                        repairs.add("container", what, Err(advice));
                    }
                }
                events.send(Event::Repaired(repairs)).await;
                events.send(Event::ReattachTried { host_end, settled }).await;
            });
        }
    }
}

async fn find(host_end: String) -> Option<Container> {
    let search = tokio::task::spawn_blocking(move || container::from_host_end(&host_end));
    search.await.ok().flatten()
}

/// Returns the container's addresses that were on the interface, with their prefix lengths.
async fn addresses(
    events: &Events,
    container: &Container,
    identity: &Identity,
    recorded: Option<&Attachment>,
) -> Vec<IpNetwork> {
    let Ok(owned) = events.ask(CallPhase::Started, Daemon::owned).await else {
        return Vec::new();
    };
    let own = owned.into_iter().filter(|(id, _)| *id == container.id);
    let own = own.flat_map(|(_, cidrs)| cidrs).map(IpNetwork::from);
    // The allocator knows no IPv6 addresses.
    let given = recorded.into_iter().flat_map(|recorded| &recorded.addresses);
    let given = given.map(|given| given.cidr).filter(IpNetwork::is_ipv6);
    own.chain(given)
        .filter(|address| identity.allows(address.ip()))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ALIAS: Option<&str> = Some("weave 0a:1b:2c:3d:4e:5f 10.32.0.1");

    fn taken(lost: &mut LostInterfaces) -> Vec<String> {
        lost.take().into_iter().map(|(host_end, ..)| host_end).collect()
    }

    #[test]
    fn a_deleted_interface_is_restored_until_it_stays() {
        let mut lost = LostInterfaces::default();
        lost.add("a".to_owned(), ALIAS, Limits::default());
        assert_eq!(taken(&mut lost), ["a"]);
        assert!(taken(&mut lost).is_empty(), "one try at a time");
        lost.finish_attempt("a", false);
        assert_eq!(taken(&mut lost), ["a"], "again after a failure");
        // The alias was not set yet when the interface was deleted.
        lost.add("a".to_owned(), None, Limits::default());
        lost.finish_attempt("a", true);
        assert_eq!(taken(&mut lost), ["a"], "again, as it was deleted at once");
        lost.finish_attempt("a", true);
        assert!(taken(&mut lost).is_empty() && lost.0.is_empty());
    }

    #[test]
    fn a_detached_interface_is_not_restored() {
        let mut lost = LostInterfaces::default();
        for alias in [None, Some("uplink"), Some("weave 0a:1b:2c:3d:4e:5f")] {
            lost.add("a".to_owned(), alias, Limits::default());
        }
        assert!(taken(&mut lost).is_empty());
    }
}
