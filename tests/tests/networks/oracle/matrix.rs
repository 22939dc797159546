//! Measures who resolves which name and who reaches whom, in terms that do not depend on addresses
//! or hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use weave_tests::compose::in_parallel;
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_types::address::IpNetwork;

use super::dns;
use super::own_address::OwnAddress;
use super::scenario::Scenario;

/// Port of the server outside the cluster.
pub const OUTSIDE_PORT: u16 = 80;
/// Each container listens on a port of its own from here on, so an address that two of them have
/// confuses nothing.
const FIRST_PORT: u16 = 20_000;

/// Something that a container has observed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedFact {
    pub text: String,
    /// It concerns a network that the container is not on.
    pub crosses_networks: bool,
    /// Set if the fact is that a name leads to a container.
    pub answer: Option<NameAnswer>,
}

/// Container in the answer to a DNS query.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct NameAnswer {
    /// The client, and the name that it has asked for.
    pub lookup: String,
    pub is_of_other_project: bool,
}

struct ProbedContainer {
    /// Project, service and number of the replica, counted over all hosts.
    name: String,
    project: String,
    netns: String,
    port: u16,
    /// Names of its networks, by its address on them.
    networks: BTreeMap<Ipv4Addr, String>,
    /// Also those that Docker does not list, such as that of the interface towards the outside.
    addresses: Vec<Ipv4Addr>,
    /// Docker's address for each that the container has on the same subnet, such as a lasting one.
    equivalents: BTreeMap<Ipv4Addr, Ipv4Addr>,
    own: OwnAddress,
}

impl ProbedContainer {
    /// Reads an element of the output of `docker inspect`.
    fn new(engine: &Engine<'_>, details: &Value, earlier: &[Self]) -> Result<Self> {
        let labels = &details["Config"]["Labels"];
        let project = labels["com.docker.compose.project"]
            .as_str()
            .context("no project")?;
        let service = labels["com.docker.compose.service"]
            .as_str()
            .context("no service")?;
        let prefix = format!("{project}/{service}#");
        let replicas = earlier
            .iter()
            .filter(|other| other.name.starts_with(&prefix));

        let netns = engine.netns_of_process(&details["State"]["Pid"]);
        let listed = netns::ip(&[
            "-n", &netns, "-4", "-brief", "address", "show", "scope", "global",
        ])?;
        // An address that no interface shows still has a local route.
        let routes = netns::ip(&[
            "-n", &netns, "-4", "route", "show", "table", "local", "type", "local",
        ])?;
        let addresses: BTreeSet<Ipv4Addr> = routes
            .split(' ')
            .filter_map(|word| word.parse().ok())
            .filter(|address: &Ipv4Addr| !address.is_loopback())
            .collect();

        let (mut networks, mut equivalents) = (BTreeMap::new(), BTreeMap::new());
        let endpoints = details["NetworkSettings"]["Networks"].as_object();
        for (network, endpoint) in endpoints.context("no networks")? {
            let address = endpoint["IPAddress"].as_str().context("no address")?;
            let subnet: IpNetwork = format!("{address}/{}", endpoint["IPPrefixLen"]).parse()?;
            let address = address.parse()?;

            networks.insert(address, network.clone());
            let near = addresses
                .iter()
                .filter(|own| subnet.contains((**own).into()));
            equivalents.extend(near.map(|own| (*own, address)));
        }

        Ok(Self {
            name: format!("{prefix}{}", replicas.count() + 1),
            project: project.to_owned(),
            netns,
            port: FIRST_PORT + u16::try_from(earlier.len())?,
            networks,
            addresses: addresses.into_iter().collect(),
            equivalents,
            own: OwnAddress::read(engine, details, &listed)?,
        })
    }

    fn is_on(&self, network: &str) -> bool {
        self.networks.values().any(|own| own == network)
    }

    fn observes(&self, what: &str) -> ObservedFact {
        ObservedFact {
            text: format!("{} {what}", self.name),
            crosses_networks: false,
            answer: None,
        }
    }

    /// Returns a fact about one address of `other`.
    fn observes_at(&self, what: &str, other: &Self, address: Ipv4Addr) -> ObservedFact {
        let network = other
            .networks
            .get(&address)
            .map_or("an unlisted address", String::as_str);
        ObservedFact {
            text: format!("{} {what} {} on {network}", self.name, other.name),
            crosses_networks: !self.is_on(network),
            answer: None,
        }
    }

    /// Returns the addresses of `other` to try. An unlisted one has no counterpart on bridges, so
    /// it matters only if the two must not reach each other at all.
    fn targets_at(&self, other: &Self) -> Vec<Ipv4Addr> {
        if other.networks.values().any(|network| self.is_on(network)) {
            other.networks.keys().copied().collect()
        } else {
            other.addresses.clone()
        }
    }
}

/// The running containers of some engines.
pub struct Deployment {
    containers: Vec<ProbedContainer>,
    outside: Ipv4Addr,
    outside_netns: String,
}

impl Deployment {
    /// Waits until all containers of the scenarios run.
    pub fn find(engines: &[Engine<'_>], scenarios: &[Scenario], outside: &Host) -> Result<Self> {
        let count: usize = scenarios.iter().map(Scenario::container_count).sum();
        wait_for(&format!("{count} containers to run"), LIMIT, || {
            let mut containers = Vec::new();
            for engine in engines {
                let script = "docker ps --format '{{.Names}}' | sort | xargs -r docker container inspect --format '{{json .}}'";
                for line in engine.sh(script)?.lines() {
                    let details: Value = serde_json::from_str(line)?;
                    let container = ProbedContainer::new(engine, &details, &containers)?;
                    containers.push(container);
                }
            }

            let names: Vec<_> = containers
                .iter()
                .map(|container| container.name.clone())
                .collect();
            ensure!(names.len() == count, "these run: {names:?}");
            Ok(Some(Self {
                containers,
                outside: outside.ipv4()?,
                outside_netns: outside.netns().to_owned(),
            }))
        })
    }

    /// Returns all that the containers of a scenario resolve and reach within `window`.
    pub fn measure(&self, scenario: &Scenario, window: Duration) -> Result<BTreeSet<ObservedFact>> {
        let mut members: Vec<_> = self.containers.iter().collect();
        members.retain(|member| {
            scenario
                .projects
                .iter()
                .any(|project| project.name == member.project)
        });
        let names: Vec<_> = scenario.names().into_iter().collect();

        // The kernel completes the handshakes, so nothing needs to accept them.
        let _listeners = in_parallel(&members, |member| {
            netns::inside(&member.netns, || {
                Ok(TcpListener::bind(("0.0.0.0", member.port))?)
            })
        })?;
        let rows = in_parallel(&members, |member| {
            netns::inside(&member.netns, || {
                self.probe(member, &members, &names, window)
            })
        })?;

        Ok(rows.into_iter().flatten().collect())
    }

    /// Sends all probes of a container at once, from its network namespace.
    fn probe(
        &self,
        client: &ProbedContainer,
        members: &[&ProbedContainer],
        names: &[String],
        window: Duration,
    ) -> Result<Vec<ObservedFact>> {
        let resolver = dns::ask(names)?;
        let exit = connect(self.outside, OUTSIDE_PORT)?;
        let mut attempts = Vec::new();
        for other in members {
            for address in client.targets_at(other) {
                attempts.push((
                    connect(address, other.port)?,
                    client.observes_at("reaches", other, address),
                ));
            }
        }

        // A dropped packet causes no event to wait for.
        thread::sleep(window);
        attempts.retain(|(socket, _)| socket.peer_addr().is_ok());
        let mut facts: Vec<_> = attempts.into_iter().map(|(_, fact)| fact).collect();

        let has_exit = exit.peer_addr().is_ok();
        if has_exit {
            facts.push(client.observes("reaches the outside"));
        }

        for (way, address) in client.own.find(has_exit.then_some(self.outside))? {
            let kind = if client.networks.contains_key(&address) {
                "its own"
            } else {
                "another"
            };
            facts.push(client.observes(&format!("finds {kind} address by {way}")));
        }
        if let Some(visitor) = client.own.visit(&self.outside_netns, window)? {
            facts.push(client.observes(&format!("sees {visitor} at its published port")));
        }

        for address in client.networks.keys() {
            match address.octets() {
                [172, 16, _, ..128] => facts.push(client.observes(&format!("has {address}"))),
                [172, 16, subnet, _] => {
                    facts.push(client.observes(&format!("is in the ip_range of subnet {subnet}")))
                }
                _ => {}
            }
        }

        let responses = dns::responses(&resolver)?;
        // Also keeps two broken measurements from agreeing.
        ensure!(
            responses.values().any(|found| !found.is_empty()),
            "{} does not even resolve its own name",
            client.name
        );

        for (index, name) in names.iter().enumerate() {
            let response = responses.get(&index);
            // Older engines forward unknown names even from internal networks, and wait in vain.
            ensure!(
                response.is_some() || !has_exit,
                "{} gets no response for {name}",
                client.name
            );
            for address in response.into_iter().flatten() {
                facts.push(self.describe_answer(client, name, *address));
            }
        }

        Ok(facts)
    }

    fn describe_answer(
        &self,
        client: &ProbedContainer,
        name: &str,
        address: Ipv4Addr,
    ) -> ObservedFact {
        let what = format!("resolves {name} to");
        let mut containers = self.containers.iter();

        match containers.find_map(|other| Some((other, *other.equivalents.get(&address)?))) {
            Some((owner, address)) => ObservedFact {
                answer: Some(NameAnswer {
                    lookup: format!("{} {name}", client.name),
                    is_of_other_project: owner.project != client.project,
                }),
                ..client.observes_at(&what, owner, address)
            },
            None => client.observes(&format!("{what} {address}")),
        }
    }
}

/// Begins a TCP connection. The socket has a peer address once that is established.
fn connect(address: Ipv4Addr, port: u16) -> Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    let _in_progress_or_unreachable = socket.connect(&SocketAddr::from((address, port)).into());
    Ok(socket)
}
