//! One picture from the answers of all hosts. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::workload::Port;

use crate::messages::{Container, Edge, End, Host, Kind, Link, Survey};

/// Client, server, port and verdict of an edge.
pub type Key = (End, End, Port, bool);

impl Edge {
    #[must_use]
    pub fn key(&self) -> Key {
        (self.from.clone(), self.to.clone(), self.port, self.denied)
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

/// Adds up the edges that are equal after `change`.
pub fn summed(edges: impl IntoIterator<Item = Edge>, change: impl Fn(&End) -> End) -> BTreeMap<Key, Edge> {
    let mut sums = BTreeMap::<Key, Edge>::new();
    for mut edge in edges {
        (edge.from, edge.to) = (change(&edge.from), change(&edge.to));
        sums.entry(edge.key())
            .and_modify(|sum| sum.add(&edge))
            .or_insert(edge);
    }
    sums
}

/// Step of a route: the host that sends, the peer name of the next, and the path between them if there is one.
pub type Hop<'a> = (&'a Host, &'a str, Option<&'a Link>);

impl Survey {
    /// Returns the containers of all hosts, also of silent ones.
    pub fn containers(&self) -> impl Iterator<Item = &Container> {
        let answered = self.hosts.iter().flat_map(|host| &host.containers);
        answered.chain(&self.elsewhere)
    }

    /// Returns the container that has an address.
    #[must_use]
    pub fn holder(&self, address: IpAddr) -> Option<&Container> {
        self.containers().find(|one| one.addresses.contains(&address))
    }

    /// Returns the nicknames of all hosts by peer name, those that have answered first.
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

    /// Returns each edge once. Both ends count it; the server's has the last word, and the client's covers what the server's has
    /// not seen.
    #[must_use]
    pub fn edges(&self) -> Vec<Edge> {
        let all = |at_client| {
            let edges = self.hosts.iter().flat_map(|host| &host.edges);
            let counted = edges.filter(|edge| edge.at_client == at_client);
            summed(counted.cloned(), End::clone)
        };
        let (mut merged, sent) = (all(false), all(true));
        // Without a new connection the roles are a guess, which a server could provoke.
        merged.retain(|key, edge| {
            edge.connections > 0 || edge.from.kind != Kind::Container || sent.contains_key(key)
        });
        for (key, mut sent) in sent {
            let is_forbidden = !sent.denied && sent.rule.is_some() && !sent.is_audit;
            let refused = merged.get(&(key.0.clone(), key.1.clone(), key.2, true));
            let refused = refused.filter(|_| !sent.denied).map(|edge| edge.connections);
            match merged.get_mut(&key) {
                Some(received) if sent.denied => received.add(&sent),
                Some(received) => {
                    let counted = received.connections.saturating_add(refused.unwrap_or(0));
                    sent.connections = sent.connections.saturating_sub(counted);
                    // Hosts are read at different moments, so a difference may also be the latest denied attempts.
                    sent.connections *= u64::from(refused.is_none());
                    sent.bytes = sent.bytes.saturating_sub(received.bytes) * u64::from(refused.is_none());
                    (sent.idle_seconds, sent.rule) =
                        (received.idle_seconds, sent.rule.filter(|_| !is_forbidden));
                    sent.near_miss = sent.near_miss.filter(|_| !is_forbidden);
                    received.add(&sent);
                }
                None if refused.is_some() => {}
                None if is_forbidden && !sent.answered => {
                    drop(merged.insert((key.0, key.1, key.2, true), Edge { denied: true, ..sent }))
                }
                None if is_forbidden => {
                    (sent.rule, sent.near_miss) = (None, None);
                    merged.insert(key, sent);
                }
                None => drop(merged.insert(key, sent)),
            }
        }
        merged.into_values().collect()
    }

    /// Returns the edges with replicas folded, and with names for the addresses of other hosts and of Weave Net's containers.
    pub fn folded(&self, edges: impl IntoIterator<Item = Edge>) -> BTreeMap<Key, Edge> {
        let mut known = BTreeMap::<IpAddr, End>::new();
        for host in &self.hosts {
            let end = End::named(Kind::Host, &host.name);
            known.extend(host.addresses.iter().map(|address| (*address, end.clone())));
        }
        for one in &self.elsewhere {
            known.extend(one.addresses.iter().map(|address| (*address, one.end.folded())));
        }
        summed(edges, |end| {
            match end.name.parse().ok().filter(|_| end.kind == Kind::Outside) {
                Some(address) => known.get(&address).unwrap_or(end).clone(),
                None => end.folded(),
            }
        })
    }

    /// Returns what is missing from the picture, one sentence for each reason.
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
        let sentence = |(why, names): (String, Vec<&str>)| format!("{}: {why}", names.join(", "));
        hosts.into_iter().map(sentence).collect()
    }

    /// Returns the hops from one host towards a peer, as far as the hosts on the way have answered.
    #[must_use]
    pub fn route<'a>(&'a self, from: &'a Host, to: &'a str) -> Vec<Hop<'a>> {
        let hop = |host: &'a Host| {
            let next = host.relays.get(to).map_or(to, String::as_str);
            (host.peer != to).then(|| (host, next, host.links.get(next)))
        };
        let hops = std::iter::successors(hop(from), |(_, next, _)| {
            hop(self.hosts.iter().find(|host| host.peer == *next)?)
        });
        hops.take(self.hosts.len()).collect()
    }

    /// Returns how a host reaches a peer: the [`Link::path`], `relayed`, or `self`.
    #[must_use]
    pub fn path<'a>(&self, from: &'a Host, to: &str) -> &'a str {
        match from.links.get(to) {
            _ if from.peer == to => "self",
            _ if from.relays.contains_key(to) => "relayed",
            Some(link) => &link.path,
            None => "down",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::tests::edge;

    #[test]
    fn each_edge_is_counted_once_with_the_verdict_of_its_server() {
        let one = |to, at_client, denied, connections| Edge {
            at_client,
            denied,
            connections,
            ..edge("web-1", to, 80)
        };
        let sent = ["open", "closed", "silent"].map(|to| one(to, true, false, 5));
        let received = [one("open", false, false, 4), one("closed", false, true, 5)];
        let hosts = [sent.to_vec(), received.to_vec()].map(|edges| Host {
            edges,
            ..Host::default()
        });
        let survey = Survey {
            hosts: hosts.into(),
            ..Survey::default()
        };
        let found = survey
            .folded(survey.edges())
            .into_values()
            .map(|edge| format!("{} {} {} {}", edge.from, edge.to, edge.denied, edge.connections));
        assert_eq!(
            Vec::from_iter(found),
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
        let edges = vec![
            Edge {
                at_client: true,
                answered: false,
                rule,
                ..edge("web", "db", 22)
            },
            Edge {
                connections: 0,
                ..edge("db", "evil", 443)
            },
        ];
        let hosts = vec![Host {
            edges,
            ..Host::default()
        }];
        let found = Survey {
            hosts,
            ..Survey::default()
        }
        .edges();
        assert!(
            matches!(&found[..], [only] if only.denied && only.port.number == 22),
            "{found:?}"
        );
    }
}
