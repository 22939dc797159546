//! Combines the answers of all hosts in a `ClusterView`. Both ends of a connection count its
//! traffic, so their aggregates have to be merged without counting anything twice. This module also
//! follows routes across hosts. It does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::workload::Port;

use crate::messages::{ClusterView, Container, End, FlowAggregate, Host, Kind, Link, PathKind};

/// Client, server, port and verdict of an aggregate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowAggregateKey {
    from: End,
    to: End,
    port: Port,
    denied: bool,
}

impl FlowAggregate {
    #[must_use]
    pub fn key(&self) -> FlowAggregateKey {
        FlowAggregateKey {
            from: self.from.clone(),
            to: self.to.clone(),
            port: self.port,
            denied: self.denied,
        }
    }

    fn add(&mut self, other: &Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.probes = self.probes.saturating_add(other.probes);
        self.answered |= other.answered;
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.idle_seconds = self.idle_seconds.min(other.idle_seconds);
        if self.rule.is_none() {
            self.rule.clone_from(&other.rule);
            self.is_audit = other.is_audit;
            self.near_miss.clone_from(&other.near_miss);
        }
    }
}

/// Applies `change` to both ends of each aggregate, and sums up those that then have the same key.
pub fn summed(
    aggregates: impl IntoIterator<Item = FlowAggregate>,
    change: impl Fn(&End) -> End,
) -> BTreeMap<FlowAggregateKey, FlowAggregate> {
    let mut sums = BTreeMap::<FlowAggregateKey, FlowAggregate>::new();
    for mut aggregate in aggregates {
        aggregate.from = change(&aggregate.from);
        aggregate.to = change(&aggregate.to);
        sums.entry(aggregate.key())
            .and_modify(|sum| sum.add(&aggregate))
            .or_insert(aggregate);
    }

    sums
}

/// Joins the first ten names, and counts the others.
pub fn some_of(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    const SHOWN: usize = 10;
    let mut names = names.into_iter();
    let shown: Vec<_> = names
        .by_ref()
        .take(SHOWN)
        .map(|name| name.as_ref().to_owned())
        .collect();

    match names.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Step of a route.
#[derive(Clone, Copy)]
pub struct Hop<'a> {
    /// Host that sends.
    pub host: &'a Host,
    /// Peer name of the next host.
    pub next: &'a str,
    /// Path between the two, if there is one.
    pub link: Option<&'a Link>,
}

/// Returns the hop from a host towards a peer; `None` if the host is that peer.
fn hop<'a>(host: &'a Host, to: &'a str) -> Option<Hop<'a>> {
    let next = host.relays.get(to).map_or(to, String::as_str);
    (host.peer != to).then(|| Hop {
        host,
        next,
        link: host.links.get(next),
    })
}

impl ClusterView {
    /// Returns the containers of all hosts, including hosts that didn't answer.
    pub fn containers(&self) -> impl Iterator<Item = &Container> {
        let answered = self.hosts.iter().flat_map(|host| &host.containers);
        answered.chain(&self.elsewhere)
    }

    /// Returns the container that has an address.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Option<&Container> {
        self.containers()
            .find(|container| container.has_address(address))
    }

    /// Returns the peer name and nickname of each host, starting with the hosts that answered.
    pub fn names(&self) -> impl Iterator<Item = (&str, &str)> {
        let answered = self.hosts.iter().map(|host| (&*host.peer, &*host.name));
        answered.chain(self.silent.iter().map(|host| (&*host.peer, &*host.name)))
    }

    /// Returns the nickname of a peer.
    #[must_use]
    pub fn name_of<'a>(&'a self, peer: &'a str) -> &'a str {
        self.names()
            .find(|(known, _)| *known == peer)
            .map_or(peer, |(_, name)| name)
    }

    /// Returns all traffic, counted once. A call to a Kubernetes Service that is backed by pods
    /// only appears as a call to the pod that received it.
    #[must_use]
    pub fn aggregates(&self) -> Vec<FlowAggregate> {
        let mut all = self.merged();
        all.retain(|aggregate| !aggregate.is_counted_by_pods);
        all
    }

    /// Merges the counts from the two ends of each aggregate. The server's count takes precedence,
    /// and the client's count only adds the traffic that the server didn't see.
    pub(crate) fn merged(&self) -> Vec<FlowAggregate> {
        let all = self.hosts.iter().flat_map(|host| &host.aggregates).cloned();
        let (sent, received): (Vec<_>, Vec<_>) = all.partition(|aggregate| aggregate.at_client);
        let sent = summed(sent, End::clone);
        let mut merged = summed(received, End::clone);

        // For a flow whose start wasn't seen, the roles of client and server are only a guess,
        // which a malicious server could exploit. Keep such an aggregate only if the client's host
        // confirms it.
        merged.retain(|key, aggregate| {
            aggregate.connections > 0
                || aggregate.from.kind != Kind::Container
                || sent.contains_key(key)
        });

        for (key, mut sent) in sent {
            let is_forbidden = !sent.denied && sent.rule.is_some() && !sent.is_audit;
            let denied_key = FlowAggregateKey {
                denied: true,
                ..key.clone()
            };
            let is_refused = !sent.denied && merged.contains_key(&denied_key);

            match merged.get_mut(&key) {
                Some(received) if sent.denied => received.add(&sent),
                Some(received) => {
                    if is_refused {
                        // Add nothing from the client. The hosts are read at different moments, so
                        // its surplus may just be the latest denied attempts.
                        sent.connections = 0;
                        sent.bytes = 0;
                    } else {
                        sent.connections = sent.connections.saturating_sub(received.connections);
                        sent.bytes = sent.bytes.saturating_sub(received.bytes);
                    }
                    sent.idle_seconds = received.idle_seconds;
                    if is_forbidden {
                        sent.rule = None;
                        sent.near_miss = None;
                    }
                    received.add(&sent);
                }
                None if is_refused => {}
                None if is_forbidden && !sent.answered => {
                    merged.insert(
                        denied_key,
                        FlowAggregate {
                            denied: true,
                            ..sent
                        },
                    );
                }
                None => {
                    if is_forbidden {
                        sent.rule = None;
                        sent.near_miss = None;
                    }
                    merged.insert(key, sent);
                }
            }
        }

        merged.into_values().collect()
    }

    /// Returns the aggregates with the replicas of each service merged into one end. Addresses of
    /// other hosts, and of containers on hosts that didn't answer, are replaced by their names.
    pub fn folded(
        &self,
        aggregates: impl IntoIterator<Item = FlowAggregate>,
    ) -> BTreeMap<FlowAggregateKey, FlowAggregate> {
        let mut known = BTreeMap::<IpAddr, End>::new();
        for host in &self.hosts {
            let end = End::named(Kind::Host, &host.name);
            known.extend(host.addresses.iter().map(|address| (*address, end.clone())));
        }
        for container in &self.elsewhere {
            known.extend(
                container
                    .addresses
                    .iter()
                    .map(|address| (*address, container.end.folded())),
            );
        }

        let node_at = |address| {
            let (node, _) = self.kubernetes.as_ref()?.node(address)?;
            Some(End::named(Kind::Host, &node.name))
        };
        summed(aggregates, |end| match end.name.parse() {
            Ok(address) if end.kind == Kind::Outside => {
                let named = known.get(&address).cloned().or_else(|| node_at(address));
                named.unwrap_or_else(|| end.clone())
            }
            _ => end.folded(),
        })
    }

    /// Returns the reasons why the view is incomplete, each with the hosts that it applies to.
    #[must_use]
    pub fn gaps(&self) -> Vec<String> {
        let mut hosts = BTreeMap::<String, Vec<&str>>::new();
        for host in &self.silent {
            let why = format!("it {}", host.why);
            hosts.entry(why).or_default().push(&host.name);
        }

        for host in &self.hosts {
            for gap in &host.gaps {
                hosts.entry(gap.clone()).or_default().push(&host.name);
            }
        }

        hosts
            .into_iter()
            .map(|(why, names)| format!("{}: {why}", some_of(names)))
            .collect()
    }

    /// Returns the hops from one host towards a peer, as far as the hosts on the way have answered.
    #[must_use]
    pub fn route<'a>(&'a self, from: &'a Host, to: &'a str) -> Vec<Hop<'a>> {
        let hops = std::iter::successors(hop(from, to), |previous| {
            hop(
                self.hosts.iter().find(|host| host.peer == previous.next)?,
                to,
            )
        });
        hops.take(self.hosts.len()).collect()
    }

    /// Returns the round trip to a peer in microseconds: as measured, or else the sum over all
    /// hops, if each is known.
    #[must_use]
    pub fn round_trip(&self, from: &Host, to: &str) -> Option<u64> {
        let link = from
            .links
            .get(to)
            .filter(|link| link.path != PathKind::Down);
        if let Some(measured) = link.and_then(|link| link.round_trip_micros) {
            return Some(measured);
        }

        let hops = self.route(from, to);
        if hops.last()?.next != to {
            return None;
        }
        hops.iter().try_fold(0_u64, |sum, step| {
            sum.checked_add(step.link?.round_trip_micros?)
        })
    }

    /// Returns how a host reaches a peer.
    #[must_use]
    pub fn path(&self, from: &Host, to: &str) -> PathKind {
        match from.links.get(to) {
            _ if from.peer == to => PathKind::SameHost,
            _ if from.relays.contains_key(to) => PathKind::Relayed,
            Some(link) => link.path,
            None if from.has_idle_peers && self.hosts.iter().any(|host| host.peer == to) => {
                PathKind::Idle
            }
            None => PathKind::Down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::tests::aggregate;

    #[test]
    fn each_aggregate_is_counted_once_with_the_verdict_of_its_server() {
        let counted = |to, at_client, denied, connections| FlowAggregate {
            at_client,
            denied,
            connections,
            ..aggregate("web-1", to, 80)
        };
        let sent = ["open", "closed", "silent"].map(|to| counted(to, true, false, 5));
        let received = [
            counted("open", false, false, 4),
            counted("closed", false, true, 5),
        ];
        let hosts = [sent.to_vec(), received.to_vec()].map(|aggregates| Host {
            aggregates,
            ..Host::default()
        });
        let view = ClusterView {
            hosts: hosts.into(),
            ..ClusterView::default()
        };

        let found: Vec<_> = view
            .folded(view.aggregates())
            .into_values()
            .map(|aggregate| {
                format!(
                    "{} {} {} {}",
                    aggregate.from, aggregate.to, aggregate.denied, aggregate.connections
                )
            })
            .collect();

        assert_eq!(
            found,
            [
                "shop/web shop/closed true 5",
                "shop/web shop/open false 5",
                "shop/web shop/silent false 5"
            ]
        );
    }

    #[test]
    fn the_documents_speak_for_a_silent_server_and_no_server_makes_up_a_client() {
        let rule = Some("blocked by NetworkPolicy a".to_owned());
        let aggregates = vec![
            FlowAggregate {
                at_client: true,
                answered: false,
                rule,
                ..aggregate("web", "db", 22)
            },
            FlowAggregate {
                connections: 0,
                ..aggregate("db", "evil", 443)
            },
        ];
        let hosts = vec![Host {
            aggregates,
            ..Host::default()
        }];

        let found = ClusterView {
            hosts,
            ..ClusterView::default()
        }
        .aggregates();

        assert!(
            matches!(&found[..], [only] if only.denied && only.port.number == 22),
            "{found:?}"
        );
    }
}
