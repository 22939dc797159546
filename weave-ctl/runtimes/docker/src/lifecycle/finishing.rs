//! Finishes the network setup of a container that uses weave's network driver, once Docker has
//! created its interfaces (control.md 4.9). This installs the filters on `docker_gwbridge` and
//! corrects `/etc/hosts`.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use weave_container_net::hosts_file::{self, HostsFileLines};
use weave_container_net::plugin_pair::{self, PluginInterface};
use weave_container_net::{ContainerError, gwbridge};
use weave_containers::{ContainerId, EndpointId};
use weave_docker_client::networks;
use weave_endpoints::{Error, on_host};
use weave_host_net::device_names::GWBRIDGE;
use weave_netlink::{Netlink, Netns, parse_mac, routes};
use weave_process::problems::ContainerFeature;

use super::DockerHost;
use crate::{DockerContainer, lookup};

const HAIRPIN: ContainerFeature = ContainerFeature {
    effect: "weave containers on this host can't reach the published ports at the host's address",
    advice: "connect to the container by its name, or remove userland-proxy from /etc/docker/daemon.json and restart Docker",
};

/// Event that causes the finishing steps to run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FinishingTrigger {
    /// The container has joined a network.
    Join,
    /// The daemon has inspected the running container through Docker's API.
    Update,
}

/// Runs all steps in a container.
pub(crate) async fn complete(
    host: &DockerHost,
    ns: &Netns,
    container: &DockerContainer,
    trigger: FinishingTrigger,
) -> Result<(), Error> {
    let netlink = host.endpoints.netlink();
    let _only_one = host
        .endpoints
        .lock(&format!("finishing:{}", ns.id().ino))
        .await;
    let guest = Netlink::open(ns).await?;

    // Docker adds the default route last, so its presence shows that the container's interface on
    // `docker_gwbridge` is ready.
    if routes::has_default(&guest).await?
        && let Some(port) = gwbridge::GwbridgePort::find(netlink, ns).await?
    {
        check_hairpin(&port, container);
        if trigger == FinishingTrigger::Join {
            let confinement = port.starting_confinement(&guest).await?;
            host.endpoints.control().host.confine(confinement).await?;
        }
    }

    correct_hosts(
        container,
        &plugin_pair::interfaces(netlink, &guest).await?,
        trigger,
    );

    Ok(())
}

/// Restricts the container with the full ID `id` to the addresses that Docker has recorded for it
/// on `docker_gwbridge`. These replace the addresses that were read from inside the container while
/// it was starting.
pub(crate) async fn confine(host: &DockerHost, id: &ContainerId, ns: &Netns) -> Result<(), Error> {
    let Some(port) = gwbridge::GwbridgePort::find(host.endpoints.netlink(), ns).await? else {
        return Ok(());
    };

    let docker = host.engine().map_err(lookup::no_engine)?;
    let unanswered = |reason| ContainerError::NoDocker {
        host: docker.to_string(),
        reason,
    };
    let network = networks::find(docker, GWBRIDGE).await;
    let network = network.map_err(|error| unanswered(error.to_string()))?;

    let Some(member) = network.and_then(|mut network| network.containers.remove(id)) else {
        // The container has left meanwhile.
        return Ok(());
    };
    let mac = parse_mac(&member.mac_address)
        .ok_or_else(|| unanswered(format!("no MAC address on {GWBRIDGE}")))?;
    let addresses: Vec<_> = member.ipv4.into_iter().chain(member.ipv6).collect();

    let confinement = port.confinement(mac, addresses);
    Ok(host.endpoints.control().host.confine(confinement).await?)
}

/// Removes an endpoint's lines from the hosts file of the container that it has left.
pub(crate) async fn remove_from_hosts(host: &DockerHost, endpoint: &EndpointId) {
    let endpoint = endpoint.as_str();
    let port = plugin_pair::port(endpoint);

    for record in host.endpoints.records(|record| record.port == port).await {
        let Some(address) = record.addresses.first() else {
            continue;
        };

        let file = record.container.files.hosts.as_deref();
        let edited = edit_hosts(file, &record.container.id, |lines| {
            lines.remove(address.cidr.ip())
        });
        if let Err(error) = edited {
            tracing::info!(%error, endpoint, "cannot remove an address from the hosts file of a container");
        }
    }
}

/// Corrects the line for one address in the hosts file of a starting container. Errors are ignored,
/// because the container's first update edits the file again and reports them.
pub(crate) fn correct_hosts_early(container: &DockerContainer, address: IpAddr) {
    let edited = edit_hosts(
        container.hosts_file.as_deref(),
        container.id.as_str(),
        |lines| correct_line(lines, container, address, FinishingTrigger::Join),
    );

    if let Err(error) = edited {
        tracing::trace!(%error, "cannot correct the hosts file of a container yet");
    }
}

/// Corrects the line for one address. A missing one is added only while the container joins, because
/// the container itself may remove it later.
fn correct_line(
    lines: &mut HostsFileLines,
    container: &DockerContainer,
    address: IpAddr,
    trigger: FinishingTrigger,
) {
    let needs_line = trigger == FinishingTrigger::Join || lines.contains(address);

    match container.names_in_hosts_file() {
        Some(names) if container.has_ipv6_off && needs_line => lines.ensure(address, &names),
        _ => lines.unmap(address),
    }
}

fn correct_hosts(
    container: &DockerContainer,
    interfaces: &[PluginInterface],
    trigger: FinishingTrigger,
) {
    if interfaces.is_empty() {
        return;
    }

    let edited = edit_hosts(
        container.hosts_file.as_deref(),
        container.id.as_str(),
        |lines| {
            for address in interfaces
                .iter()
                .filter_map(|interface| interface.addresses.first())
            {
                correct_line(lines, container, address.ip(), trigger);
            }
        },
    );

    // Report a failure only while the container joins. Once it runs, it may have written anything
    // to the file itself.
    if edited.is_ok() || trigger == FinishingTrigger::Join {
        for interface in interfaces {
            hosts_file::FEATURE.record_at(interface.port.index, edited.as_ref().copied());
        }
    }
}

fn check_hairpin(port: &gwbridge::GwbridgePort, container: &DockerContainer) {
    let link = port.link();

    // Docker sets the hairpin flag if and only if it runs without its userland proxy.
    if link.port.is_some_and(|flags| flags.hairpin) && !container.published.is_empty() {
        let reason = "Docker runs with userland-proxy=false, and forwards nothing between containers on docker_gwbridge";
        HAIRPIN.record_at(link.index, Err(reason));
    }
}

/// Edits the hosts file of the container with this ID, unless the user has mounted another one in
/// its place.
fn edit_hosts(
    file: Option<&Path>,
    id: &str,
    change: impl FnOnce(&mut HostsFileLines),
) -> io::Result<()> {
    match file {
        Some(file) if file.ends_with(format!("{id}/hosts")) => {
            hosts_file::edit(&on_host(file), change)
        }
        _ => Ok(()),
    }
}
