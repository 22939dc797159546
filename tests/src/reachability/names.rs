//! Names in the reachability test: what each node must get for each name, by docs/reference/dns.md,
//! and what it does get.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use hickory_proto::op::Message;
use hickory_proto::rr::RData;

use super::SETTLE_TIMEOUT;
use super::config::{
    ADMIN, Config, DEFAULT, DOCKER0, HOSTS, INTERNAL, MEMBER, Membership, NAMED, NAMES, NAMESPACES,
    Node, OUTSIDE_NAME, PUBLIC, network_of,
};
use super::rules::Tier;
use super::site::Site;
use crate::lab::netns;
use crate::name_server;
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
    /// Returns the addresses of a name on one network and in these namespaces, if the querier may
    /// see that network.
    fn named(&self, querier: Node, name: &str, network: &str, namespaces: &[&str]) -> Answer {
        let is_on_network = |ip: &Ipv4Addr| network_of(*ip) == Some(network);
        if matches!(querier, Node::Bridged(_)) && network != DEFAULT {
            return Answer::new();
        }
        if matches!(querier, Node::Container(_))
            && !self.addresses(querier).iter().any(is_on_network)
        {
            return Answer::new();
        }

        let host = self.host_of(querier);
        let all = self
            .containers
            .values()
            .filter(|container| self.believes(host, container));
        let named = all.filter(|container| {
            container.name == name && namespaces.contains(&container.namespace)
        });
        named
            .flat_map(|container| container.addresses.clone())
            .filter(is_on_network)
            .collect()
    }

    /// Returns the addresses that a querier gets for `NAME.PROJECT.weave.local`.
    fn resolve_in(&self, querier: Node, name: &str, project: &str) -> Answer {
        first_found(FULL_NAME_ORDER.map(|network| self.named(querier, name, network, &[project])))
    }

    /// Returns the addresses that a querier in a namespace gets for a short name.
    fn resolve(&self, querier: Node, namespace: &str, name: &str) -> Answer {
        let without_project = self.named(querier, name, DEFAULT, &NAMESPACES[..1]);

        // Other hosts must write the names of a member with a scope in full.
        if querier == Node::Host(ADMIN) && self.scope.is_some() {
            let mut own = self.clone();
            own.scope = None;
            own.containers
                .retain(|_, container| container.host != MEMBER);
            return own.resolve(querier, namespace, name);
        }
        if matches!(querier, Node::Host(_)) {
            return first_found([without_project, self.only_meaning(querier, name)]);
        }

        // On the default network, names without a project are everybody's, and so come last.
        let has_project = namespace != NAMESPACES[0];
        first_found([
            self.named(querier, name, NAMED, &[namespace]),
            self.named(querier, name, INTERNAL, &[namespace]),
            self.named(
                querier,
                name,
                DEFAULT,
                has_project.then_some(namespace).as_slice(),
            ),
            self.named(querier, name, NAMED, &NAMESPACES),
            self.named(querier, name, INTERNAL, &NAMESPACES),
            without_project,
        ])
    }

    /// Returns the addresses that a querier gets for `NAME.NETWORK.weave.local`.
    fn resolve_on(&self, querier: Node, namespace: &str, name: &str, network: &str) -> Answer {
        let of_all = self.named(querier, name, network, &NAMESPACES);

        match querier {
            Node::Container(_) => {
                first_found([self.named(querier, name, network, &[namespace]), of_all])
            }
            _ => of_all,
        }
    }

    /// Returns whether a querier must get the upstream resolver's address for [`OUTSIDE_NAME`].
    fn resolves_outside_name(&self, querier: Node) -> bool {
        let has_exit = self
            .addresses(querier)
            .iter()
            .any(|ip| network_of(*ip).is_some_and(|name| name != INTERNAL));
        let is_protected = self.membership == Membership::Keys && self.host_of(querier) == ADMIN;

        (has_exit || !matches!(querier, Node::Container(_)))
            && (self.claimant.is_none() || is_protected)
    }

    /// Returns the addresses of a name that only one project has, or, without a project, only one
    /// network.
    fn only_meaning(&self, host: Node, name: &str) -> Answer {
        let mut meanings = Vec::from(
            FULL_NAME_ORDER.map(|network| self.named(host, name, network, &NAMESPACES[..1])),
        );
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
    fn queriers(&self) -> Vec<(Node, &'static str, Ipv4Addr)> {
        let hosts = HOSTS.map(|host| (Node::Host(host), NAMESPACES[0], DOCKER0));
        let may_be_denied = self
            .policies
            .values()
            .any(|policy| policy.tier == Tier::Admin);
        if may_be_denied {
            return Vec::from(hosts);
        }

        // The labels of sandboxes list no names.
        let unrestricted = self
            .containers
            .values()
            .filter(|container| container.sandbox.is_none());
        let mut queriers = Vec::from(hosts);
        queriers.extend(HOSTS.map(|host| (Node::Bridged(host), NAMESPACES[0], DOCKER0)));

        // A container gets the same answers, whichever of its addresses it asks from.
        for container in unrestricted {
            let on_weave = self
                .host_on_weave(container)
                .filter(|ip| self.presence(container.host, *ip).is_open());
            let on_docker =
                (container.eth0.is_some() || container.uses_gateway()).then_some(DOCKER0);

            for server in on_weave.into_iter().chain(on_docker) {
                queriers.push((
                    Node::Container(container.number),
                    container.namespace,
                    server,
                ));
            }
        }

        queriers
    }
}

/// Asks a DNS server for the IPv4 addresses of a name, from the namespace of this thread.
fn query(server: Ipv4Addr, name: &str) -> Result<BTreeSet<Ipv4Addr>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    socket.send_to(&name_server::query(name), (server, 53))?;

    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer)?;
    let response = Message::from_vec(&buffer[..length])?;

    let addresses = response
        .answers
        .iter()
        .filter_map(|record| match record.data {
            RData::A(address) => Some(address.0),
            _ => None,
        });
    Ok(addresses.collect())
}

/// Waits until every node gets the model's answer for each short and each full name. Returns the
/// number of answers.
pub(super) fn compare(site: &Site) -> Result<usize> {
    let (config, mut count) = (&site.config, 0);
    for (node, namespace, server) in config.queriers() {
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
                let addresses = config.resolve_on(node, namespace, name, network);
                expected.push((format!("{name}.{network}.weave.local"), addresses));
            }
        }
        if config.resolves_outside_name(node) {
            expected.push((OUTSIDE_NAME.to_owned(), Answer::from([PUBLIC])));
        }

        count += expected.len();
        wait_for(
            &format!("the names of {node} at {server}"),
            SETTLE_TIMEOUT,
            || {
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
            },
        )?;
    }
    Ok(count)
}
