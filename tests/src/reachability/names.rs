//! Names in the reachability test: what each node must get for each name, by docs/reference/dns.md, and what it does get.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::SETTLE_TIMEOUT;
use super::config::{
    ADMIN, Config, DEFAULT, DOCKER0, HOSTS, INTERNAL, MEMBER, NAMED, NAMES, NAMESPACES, Node, network_of,
};
use super::rules::Tier;
use super::site::Site;
use crate::lab::netns;
use crate::process::wait_for;

/// Networks in the order in which a name with a project is looked up.
const FULL_NAME_ORDER: [&str; 3] = [DEFAULT, NAMED, INTERNAL];

type Answer = BTreeSet<Ipv4Addr>;

fn first_found(answers: impl IntoIterator<Item = Answer>) -> Answer {
    answers
        .into_iter()
        .find(|answer| !answer.is_empty())
        .unwrap_or_default()
}

impl Config {
    /// Returns the addresses of a name on one network and in these namespaces, if the asker may see that network.
    fn named(&self, asker: Node, name: &str, network: &str, namespaces: &[&str]) -> Answer {
        let is_on_network = |ip: &Ipv4Addr| network_of(*ip) == Some(network);
        if matches!(asker, Node::Container(_)) && !self.addresses(asker).iter().any(is_on_network) {
            return Answer::new();
        }
        let host = self.host_of(asker);
        let all = self.containers.values().filter(|one| self.believes(host, one));
        let named = all.filter(|one| one.name == name && namespaces.contains(&one.namespace));
        named
            .flat_map(|one| one.addresses.clone())
            .filter(is_on_network)
            .collect()
    }

    /// Returns the addresses that an asker gets for `NAME.PROJECT.weave.local`.
    fn resolve_in(&self, asker: Node, name: &str, project: &str) -> Answer {
        first_found(FULL_NAME_ORDER.map(|network| self.named(asker, name, network, &[project])))
    }

    /// Returns the addresses that an asker in a namespace gets for a short name.
    fn resolve(&self, asker: Node, namespace: &str, name: &str) -> Answer {
        let without_project = self.named(asker, name, DEFAULT, &NAMESPACES[..1]);
        // Other hosts must write the names of a member with a scope in full.
        if asker == Node::Host(ADMIN) && self.scope.is_some() {
            let mut own = self.clone();
            own.scope = None;
            own.containers.retain(|_, one| one.host != MEMBER);
            return own.resolve(asker, namespace, name);
        }
        if matches!(asker, Node::Host(_)) {
            return first_found([without_project, self.only_meaning(asker, name)]);
        }
        first_found([
            self.named(asker, name, NAMED, &NAMESPACES),
            self.named(asker, name, INTERNAL, &NAMESPACES),
            self.named(asker, name, DEFAULT, &[namespace]),
            without_project,
        ])
    }

    /// Returns the addresses of a name that only one project has, or, without a project, only one network.
    fn only_meaning(&self, host: Node, name: &str) -> Answer {
        let mut meanings =
            Vec::from(FULL_NAME_ORDER.map(|network| self.named(host, name, network, &NAMESPACES[..1])));
        meanings.extend(
            NAMESPACES[1..]
                .iter()
                .map(|project| self.resolve_in(host, name, project)),
        );
        meanings.retain(|answer| !answer.is_empty());
        if meanings.len() > 1 {
            return Answer::new();
        }
        first_found(meanings)
    }

    /// Returns the nodes that can reach WeaveDNS, each with its namespace and the server's address.
    fn askers(&self) -> Vec<(Node, &'static str, Ipv4Addr)> {
        let hosts = HOSTS.map(|host| (Node::Host(host), NAMESPACES[0], DOCKER0));
        let may_be_denied = self.policies.values().any(|policy| policy.tier == Tier::Admin);
        if may_be_denied {
            return Vec::from_iter(hosts);
        }
        // The labels of sandboxes list no names.
        let unrestricted = self.containers.values().filter(|one| one.sandbox.is_none());
        let containers = unrestricted.filter_map(|one| {
            let server = self
                .host_on_weave(one)
                .filter(|ip| self.presence(one.host, *ip).is_open())?;
            Some((Node::Container(one.number), one.namespace, server))
        });
        containers.chain(hosts).collect()
    }
}

/// Asks a DNS server for the IPv4 addresses of a name, from the namespace of this thread.
fn query(server: Ipv4Addr, name: &str) -> Result<BTreeSet<Ipv4Addr>> {
    const RECORD: usize = 16;
    let mut request = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        request.push(label.len().try_into()?);
        request.extend(label.bytes());
    }
    request.extend([0, 0, 1, 0, 1]);
    let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    socket.send_to(&request, (server, 53))?;
    let length = socket.recv(&mut response)?;
    let (records, _) = response[request.len()..length].as_chunks::<RECORD>();
    Ok(records
        .iter()
        .map(|[.., a, b, c, d]| Ipv4Addr::new(*a, *b, *c, *d))
        .collect())
}

/// Waits until every node gets the model's answer for each short and each full name. Returns the number of answers.
pub(super) fn compare(site: &Site) -> Result<usize> {
    let (config, mut count) = (&site.config, 0);
    for (node, namespace, server) in config.askers() {
        let mut expected = Vec::new();
        for name in NAMES {
            expected.push((name.to_owned(), config.resolve(node, namespace, name)));
            for project in &NAMESPACES[1..] {
                expected.push((
                    format!("{name}.{project}.weave.local"),
                    config.resolve_in(node, name, project),
                ));
            }
            for network in [NAMED, INTERNAL] {
                let addresses = config.named(node, name, network, &NAMESPACES);
                expected.push((format!("{name}.{network}.weave.local"), addresses));
            }
        }
        count += expected.len();
        wait_for(&format!("the names of {node}"), SETTLE_TIMEOUT, || {
            netns::inside(site.netns(node), || {
                for (name, addresses) in &expected {
                    let found = query(server, name)?;
                    ensure!(
                        found == *addresses,
                        "{name} is {found:?}, but should be {addresses:?}"
                    );
                }
                Ok(Some(()))
            })
        })?;
    }
    Ok(count)
}
