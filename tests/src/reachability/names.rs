//! Names in the reachability test: what each node must get for each name, by docs/dns.md, and what it does get.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::SETTLE_TIMEOUT;
use super::config::{Config, DOCKER0, HOSTS, NAMES, NAMESPACES, Node};
use super::rules::Tier;
use super::site::Site;
use crate::lab::netns;
use crate::process::wait_for;

impl Config {
    /// Returns the addresses of a name in one namespace.
    fn named(&self, name: &str, namespace: &str) -> BTreeSet<Ipv4Addr> {
        let all = self.containers.values();
        let named = all.filter(|one| (one.name, one.namespace) == (name, namespace));
        named.flat_map(|one| one.addresses.clone()).collect()
    }

    /// Returns the addresses that an asker in a namespace gets for a short name.
    fn resolve(&self, node: Node, asker: &str, name: &str) -> BTreeSet<Ipv4Addr> {
        let in_each = |namespaces: &[&str]| {
            let found = namespaces.iter().map(|namespace| self.named(name, namespace));
            Vec::from_iter(found.filter(|addresses| !addresses.is_empty()))
        };
        let only = Some(in_each(&NAMESPACES)).filter(|all| all.len() == 1 && matches!(node, Node::Host(_)));
        let near = in_each(&[asker, NAMESPACES[0]]);
        near.into_iter()
            .chain(only.into_iter().flatten())
            .next()
            .unwrap_or_default()
    }

    /// Returns the nodes that can reach WeaveDNS, each with its namespace and the server's address.
    fn askers(&self) -> Vec<(Node, &'static str, Ipv4Addr)> {
        let hosts = HOSTS.map(|host| (Node::Host(host), NAMESPACES[0], DOCKER0));
        let may_be_denied = self.policies.values().any(|policy| policy.tier == Tier::Admin);
        if may_be_denied {
            return Vec::from_iter(hosts);
        }
        let containers = self.containers.values().filter_map(|one| {
            let server = self
                .router(one)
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
                    config.named(name, project),
                ));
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
