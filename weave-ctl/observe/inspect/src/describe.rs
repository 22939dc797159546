//! Builds this host's answer to a cluster query. `host` turns the status report and the policy's
//! view of the containers into a `Host`. `others` and `elsewhere` supply what this host knows about
//! hosts that don't answer. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_api_types::v1::services::ServiceKind;
use weave_api_types::{Connection, OverlayInUse, Report, State};
use weave_doctor::HostFacts;
use weave_policy::workload::Workload;
use weave_policy::world::World;

use crate::messages::{
    Container, ContainerState, End, Host, Kind, Link, PathKind, Silence, Silent,
};

/// Describes this host, except for its traffic, which the recorder adds.
pub(crate) fn host(report: &Report, world: &World) -> Host {
    let router = &report.router;

    let own = report
        .ipam
        .iter()
        .flat_map(|ipam| &ipam.entries)
        .filter(|entry| entry.peer == router.name);
    let findings = serde_json::to_value(
        weave_doctor::lasting_findings(report, HostFacts::default()).collect::<Vec<_>>(),
    );

    Host {
        name: router.nick_name.clone(),
        peer: router.name.clone(),
        version: report.version.clone(),
        domain: report
            .dns
            .as_ref()
            .map(|dns| dns.domain.clone())
            .unwrap_or_default(),
        addresses: host_addresses(report, world),
        share: own.map(|entry| entry.size as f64).sum::<f64>()
            / report
                .ipam
                .as_ref()
                .map_or(1, |ipam| ipam.range_num_ips.max(1)) as f64,
        containers: local_containers(report, world),
        links: router
            .connections
            .iter()
            .filter_map(link)
            .chain(router.indirect_peers.iter().map(indirect_link))
            .collect(),
        relays: relays(report),
        has_idle_peers: !router.idle_peers.is_empty(),
        exported: report
            .services
            .iter()
            .filter(|service| service.kind == ServiceKind::Export)
            .flat_map(|service| &service.targets)
            .filter_map(|target| target.address)
            .collect(),
        published: world
            .published
            .iter()
            .filter(|(port, _)| !port.frontend.ip().is_loopback())
            .map(|(port, server)| (*server, port.target.number).into())
            .collect(),
        findings: findings
            .and_then(serde_json::from_value)
            .unwrap_or_else(|error| {
                tracing::error!(%error, "cannot pass on this host's findings");
                Vec::new()
            }),
        ..Host::default()
    }
}

/// Describes the containers that are attached on this host.
fn local_containers(report: &Report, world: &World) -> Vec<Container> {
    let names = dns_names(report);

    let mut containers = BTreeMap::<End, Vec<IpAddr>>::new();
    for port in world.ports.values().filter(|port| port.secondary.is_none()) {
        let end = port
            .workload
            .as_deref()
            .map(End::of)
            .or_else(|| Some(End::named(Kind::Container, port.addresses.first()?)));
        if let Some(end) = end {
            containers.entry(end).or_default().extend(&port.addresses);
        }
    }

    containers
        .into_iter()
        .map(|(end, addresses)| Container {
            published: published_ports(world, &addresses),
            state: ContainerState::Running,
            ..container(end, &report.router.nick_name, addresses, &names)
        })
        .collect()
}

/// Returns the addresses of this host on the weave network, followed by the IPv6 addresses that
/// they imply.
fn host_addresses(report: &Report, world: &World) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = report
        .host_addresses
        .iter()
        .filter_map(|given| given.address.split('/').next()?.parse().ok())
        .collect();

    for address in &world.host {
        if let (IpAddr::V6(ip), Some(range)) = (address, world.ipv6)
            && range.implied_by(*ip).is_some()
            && !all.contains(address)
        {
            all.push(*address);
        }
    }

    all
}

/// Returns the ports that Docker publishes for the container with these addresses, as text.
fn published_ports(world: &World, addresses: &[IpAddr]) -> Vec<String> {
    let texts: BTreeSet<_> = world
        .published
        .iter()
        .filter(|(_, server)| addresses.contains(server))
        .map(|(port, _)| match port.frontend {
            frontend if frontend.ip().is_unspecified() => {
                format!("{}->{}", frontend.port(), port.target)
            }
            frontend => format!("{frontend}->{}", port.target),
        })
        .collect();

    texts.into_iter().collect()
}

/// What the container runtimes know about one interface of a container on this host.
#[derive(Debug, Default)]
pub struct Attachment {
    /// ID of the container.
    pub id: String,
    /// Name, namespace and labels of the container.
    pub workload: Workload,
    /// All names that the runtime gives the container.
    pub aliases: Vec<String>,
    pub state: ContainerState,
    /// All addresses of the interface.
    pub addresses: Vec<IpAddr>,
    /// The subset of `addresses` without names, which a container has if it has replaced another.
    pub inherited: Vec<IpAddr>,
}

/// Adds what a runtime knows to the description of this host.
pub(crate) fn add_attachment(host: &mut Host, attachment: Attachment) {
    let Attachment {
        id,
        workload,
        aliases,
        state,
        addresses,
        inherited,
    } = attachment;

    if state == ContainerState::Stopped {
        // There is one attachment per interface, so skip a container that is already listed.
        if !id.is_empty() && host.containers.iter().any(|container| container.id == id) {
            return;
        }
        host.containers.push(Container {
            end: End::of(&workload),
            host: host.name.clone(),
            state,
            id,
            aliases,
            ..Container::default()
        });
        return;
    }

    let owner = host.containers.iter_mut().find(|container| {
        container
            .addresses
            .iter()
            .any(|own| addresses.contains(own))
    });
    if let Some(container) = owner {
        container.id = id;
        container.aliases.extend(aliases);
        container.aliases.sort_unstable();
        container.aliases.dedup();
        container.state = state;
        container.addresses.retain(|own| !inherited.contains(own));
        container.former_addresses.extend(inherited);
    }
}

/// Marks the containers that this host has disconnected because it has no lease, or because it has
/// lost one of their addresses.
pub(crate) fn mark_disconnected(host: &mut Host, report: &Report) {
    let Some(ipam) = &report.ipam else { return };
    let lost: BTreeSet<IpAddr> = ipam
        .lost
        .iter()
        .filter(|lost| lost.is_disconnected)
        .filter_map(|lost| lost.address.parse().ok())
        .collect();

    for container in &mut host.containers {
        if container
            .addresses
            .iter()
            .any(|own| ipam.withheld || lost.contains(own))
        {
            container.state = ContainerState::Disconnected;
        }
    }
}

/// Live names of WeaveDNS without the domain, each with the peer that has registered it.
type Names<'a> = BTreeMap<IpAddr, Vec<(String, &'a str)>>;

fn dns_names(report: &Report) -> Names<'_> {
    let mut names = Names::new();
    let Some(dns) = &report.dns else { return names };

    for entry in &dns.entries {
        if let (Ok(address), 0) = (entry.address.parse(), entry.tombstone) {
            let name = entry.hostname.strip_suffix(&dns.domain);
            let name = name.unwrap_or(&entry.hostname).trim_end_matches('.');
            let all = names.entry(address).or_default();
            all.push((name.to_owned(), &entry.origin));
            if let Some(network) = &entry.network {
                all.push((format!("{name}.{network}"), &entry.origin));
            }
        }
    }

    names
}

fn container(end: End, host: &str, mut addresses: Vec<IpAddr>, names: &Names<'_>) -> Container {
    addresses.sort_unstable();
    let own: BTreeSet<_> = addresses
        .iter()
        .filter_map(|address| names.get(address))
        .flatten()
        .map(|(name, _)| name.as_str())
        .collect();
    let dns_names = own.into_iter().map(str::to_owned).collect();

    Container {
        end,
        host: host.to_owned(),
        addresses,
        dns_names,
        ..Container::default()
    }
}

/// Returns the peer name of the next hop for each peer whose frames are relayed.
pub(crate) fn relays(report: &Report) -> BTreeMap<String, String> {
    let router = &report.router;
    let mut relays = BTreeMap::new();

    for route in &router.unicast_routes {
        if route.via != route.dest
            && route.dest != router.name
            && !router.idle_peers.contains(&route.dest)
        {
            relays.insert(route.dest.clone(), route.via.clone());
        }
    }

    // A selected path takes precedence over the mesh's route.
    for peer in &router.indirect_peers {
        match &peer.relay {
            Some(relay) => relays.insert(peer.name.clone(), relay.name.clone()),
            None => relays.remove(&peer.name),
        };
    }

    for (_, remote) in router.remotes() {
        if let Some(relay) = &remote.relay {
            relays.insert(remote.name.clone(), relay.name.clone());
        }
    }

    relays
}

fn indirect_link(peer: &weave_api_types::IndirectPeer) -> (String, Link) {
    let link = Link {
        path: match (peer.address, &peer.relay) {
            (Some(_), _) if peer.is_fast => PathKind::Stack,
            (Some(_), _) => PathKind::Sleeve,
            (None, Some(_)) => PathKind::Relayed,
            (None, None) => PathKind::Down,
        },
        encrypted: peer.is_end_to_end,
        mtu: peer.mtu.map(u64::from),
        round_trip_micros: peer.round_trip_micros,
        reason: peer.explanation(),
        ..Link::default()
    };
    (peer.name.clone(), link)
}

fn link(connection: &Connection) -> Option<(String, Link)> {
    let remote = connection.remote.as_ref()?;
    let attrs = connection.attrs.as_ref()?;

    let path = match remote.overlay {
        _ if connection.state != State::Established => PathKind::Down,
        _ if remote.relay.is_some() => PathKind::Relayed,
        OverlayInUse::Sleeve => PathKind::Sleeve,
        _ if connection.bypasses_stack() => PathKind::Bypass,
        _ => PathKind::Stack,
    };

    let mut reason = connection.attr("reason").map(str::to_owned);
    if reason.is_none() && path == PathKind::Down {
        reason = remote.fallback.as_ref().map(ToString::to_string);
    }

    let link = Link {
        path,
        encrypted: connection.is_encrypted(),
        mtu: attrs.get("mtu").and_then(serde_json::Value::as_u64),
        mtu_limited: connection.attr("mtu-limited").map(str::to_owned),
        round_trip_micros: remote.round_trip_micros,
        reason,
        is_weave_net: remote.implementation.is_none(),
    };
    Some((remote.name.clone(), link))
}

/// Returns all other known hosts, each with the reason to show if it doesn't answer the query.
pub(crate) fn others(report: &Report, own: &Host) -> Vec<Silent> {
    // Leave out revoked hosts, which stay in the ring until an admin has taken over their
    // addresses. But keep a name that a current member has reused.
    let roster = report.cluster.iter().flat_map(|cluster| &cluster.hosts);
    let mut excluded: BTreeSet<_> = roster.clone().map(|host| &host.name).collect();
    for member in roster.filter(|host| !host.role.is_excluded()) {
        excluded.remove(&member.name);
    }

    let why = if own.links.is_empty() {
        Silence::NoConnection
    } else {
        Silence::Unreachable
    };
    let owners = report
        .ipam
        .iter()
        .flat_map(|ipam| &ipam.entries)
        .map(|entry| (&entry.peer, (&entry.nickname, why)));

    let present = report.router.peers.iter().map(|peer| {
        let is_old = own
            .links
            .get(&peer.name)
            .is_some_and(|link| link.is_weave_net);
        let why = if is_old {
            Silence::WeaveNet
        } else {
            Silence::NoAnswer
        };
        (&peer.name, (&peer.nick_name, why))
    });

    let mut all: BTreeMap<_, _> = owners.chain(present).collect();
    all.retain(|peer, _| **peer != own.peer && !excluded.contains(peer));
    all.into_iter()
        .map(|(peer, (name, why))| Silent {
            name: if name.is_empty() { peer } else { name }.clone(),
            peer: peer.clone(),
            why,
        })
        .collect()
}

/// Returns the peer name of the host that owns an IPv4 address according to the ring.
fn ring_owner(report: &Report, address: IpAddr) -> Option<&str> {
    let IpAddr::V4(address) = address else {
        return None;
    };

    let entry = report.ipam.as_ref()?.entries.iter().find(|entry| {
        let start = entry.token.parse::<Ipv4Addr>().ok();
        let offset = start.and_then(|start| address.to_bits().checked_sub(start.to_bits()));
        offset.is_some_and(|offset| u64::from(offset) < entry.size)
    })?;
    Some(&entry.peer)
}

/// Returns the containers of the hosts that didn't answer, as far as this host knows them from
/// their gossiped labels and from WeaveDNS.
pub(crate) fn elsewhere(report: &Report, world: &World, silent: &[Silent]) -> Vec<Container> {
    if silent.is_empty() {
        return Vec::new();
    }

    let names = dns_names(report);
    let mut found = BTreeMap::<(End, &str), Vec<IpAddr>>::new();

    let known: BTreeSet<_> = world.owners.keys().chain(names.keys()).collect();
    for address in known {
        let (name, origin) = names
            .get(address)
            .and_then(|all| all.first().cloned())
            .unzip();
        let end = world
            .workload(*address)
            .map(End::of)
            .or_else(|| Some(End::named(Kind::Container, &name?)));
        let host = silent.iter().find(|host| {
            Some(host.peer.as_str()) == origin.or_else(|| ring_owner(report, *address))
        });

        if let Some((end, host)) = end.zip(host)
            && world.port_of(*address).is_none()
        {
            found.entry((end, &host.name)).or_default().push(*address);
        }
    }

    found
        .into_iter()
        .map(|((end, host), addresses)| container(end, host, addresses, &names))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_host_may_be_down() {
        assert!(Silence::NoAnswer.to_string().contains("may be down"));
    }

    #[test]
    fn only_current_addresses_are_listed() {
        let [old, new] = [1, 2].map(|last| IpAddr::from([10, 32, 0, last]));
        let mut host = Host::default();
        host.containers.push(Container {
            addresses: vec![old, new],
            ..Container::default()
        });

        for state in [ContainerState::Paused, ContainerState::Stopped] {
            let attachment = Attachment {
                state,
                addresses: vec![old, new],
                inherited: vec![old],
                ..Attachment::default()
            };
            add_attachment(&mut host, attachment);
        }

        let listed: Vec<_> = host
            .containers
            .iter()
            .map(|container| format!("{} {:?}", container.state, container.addresses))
            .collect();
        assert_eq!(listed, ["paused [10.32.0.2]", "stopped []"]);
        assert!(host.containers[0].has_address(old));
    }
}
