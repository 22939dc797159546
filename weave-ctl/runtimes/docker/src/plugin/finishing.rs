//! Completes a container's network once Docker has set up its interfaces (control.md 4.12): the filters on
//! `docker_gwbridge`, its own address, the MTU of outbound traffic, and `/etc/hosts`.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use weave_endpoints::{Runtime, on_host};
use weave_linux::hosts_file::{self, Lines};
use weave_linux::omissions::Function;
use weave_linux::own_address::{self, Translation};
use weave_linux::plugin_pair::{self, Interface};
use weave_linux::{NetError, Netlink, Netns, gwbridge, routes};

use super::options::Known;
use super::{gateway_bridge, primary};
use crate::lifecycle::DockerHost;
use crate::{DockerContainer, availability};

const OWN_ADDRESS: Function = Function {
    effect: "programs may advertise an address of docker_gwbridge, which other containers can't reach",
    advice: "load the kernel modules nft_nat and nft_chain_nat, and restart the container",
};
const OUTBOUND_MTU: Function = Function {
    effect: "outbound traffic ignores the MTU of the network and the host",
    advice: "restart the container",
};
const OUTBOUND_IPV6: Function = Function {
    effect: "outbound traffic and published ports use only IPv4",
    advice: "with Docker 27 or later, stop all containers that 'docker network inspect docker_gwbridge' lists, and start them again",
};
const HAIRPIN: Function = Function {
    effect: "weave containers on this host can't reach the published ports at the host's address",
    advice: "connect to the container by its name, or remove userland-proxy from /etc/docker/daemon.json and restart Docker",
};

/// Moment at which the steps run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A container that is about to start has joined a network.
    Start,
    /// A container that may be running has joined one.
    Connect,
    /// Docker has described a running container.
    Update,
}

/// Gives `docker_gwbridge` a subnet that suits named networks, and IPv6 if any network asks for it. Both are possible only
/// before its first container.
pub(crate) async fn prepare_gateway_bridge(host: &DockerHost) {
    let networks = host.networks.all();
    let needs_ipv6 = networks.values().any(Known::needs_outbound_ipv6);
    let is_needed = needs_ipv6 || networks.values().any(Known::is_named);
    if !is_needed || !availability::is_serving() {
        return;
    }

    let _only_one = host.endpoints.lock(gwbridge::NAME).await;
    let routes = weave_types::routes::read().unwrap_or_default();
    if routes.iter().all(|route| route.device != gwbridge::NAME) {
        let table = host.endpoints.control().node.networks();
        let mut taken = Vec::from_iter(routes.iter().map(|route| route.destination));
        taken.extend(table.all().iter().map(|entry| entry.network.subnet));
        taken.extend(host.endpoints.control().host.config().range);
        if let Err(error) = gateway_bridge::create_missing(&host.docker, &taken).await {
            tracing::info!(%error, "leaving the creation of docker_gwbridge to Docker");
        }
    }

    if needs_ipv6 && let Err(error) = gateway_bridge::enable_ipv6(&host.docker).await {
        tracing::warn!(%error, "cannot create docker_gwbridge with IPv6");
    }
}

/// Repeats the steps for a running container, except for the filters. Returns its own address, if it has one.
pub(crate) async fn update(
    host: &DockerHost,
    container: &DockerContainer,
    ns: &Netns,
) -> Result<Option<IpAddr>, NetError> {
    let endpoints = container.endpoints.iter();
    let networks: Vec<Known> = endpoints
        .filter_map(|endpoint| host.networks.get(&endpoint.network_id))
        .collect();

    match complete(host, ns, container, &networks, Occasion::Update).await {
        // Docker is removing an interface, and an event follows.
        Err(NetError::NotAttached) => Ok(None),
        completed => completed,
    }
}

/// Runs all steps in a container that is on these networks. Returns its own address, if it has one.
pub(crate) async fn complete(
    host: &DockerHost,
    ns: &Netns,
    container: &DockerContainer,
    networks: &[Known],
    occasion: Occasion,
) -> Result<Option<IpAddr>, NetError> {
    let _only_one = host.endpoints.lock(&format!("finishing:{}", ns.id().ino)).await;
    let guest = Netlink::open(ns).await?;

    // The default route is Docker's last step.
    let port = if routes::has_default(&guest).await? {
        gwbridge::Port::find(host.endpoints.netlink(), ns).await?
    } else {
        None
    };

    let steps = Steps {
        host,
        interfaces: plugin_pair::interfaces(host.endpoints.netlink(), &guest).await?,
        guest,
        container,
        networks,
        occasion,
    };

    let mut own = None;
    if let Some(port) = &port {
        if occasion != Occasion::Update {
            port.confine_starting(&steps.guest).await?;
        }
        own = steps.set_own_address(port).await?;
    }

    steps.correct_hosts(own);

    if let Some(port) = &port {
        OUTBOUND_MTU.record_at(port.link().index, steps.limit_mtu(port).await);
        steps.check_engine(port).await?;
    }

    Ok(own)
}

/// Removes the lines for an endpoint that has left its container from the hosts file.
pub(super) async fn remove_from_hosts(host: &DockerHost, endpoint: &str) {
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

/// Prepares the containers that outlive their engine for its next start; see [`own_address::reveal`].
pub(crate) async fn on_engine_stopped(host: &DockerHost) {
    for record in host
        .endpoints
        .records(|record| record.runtime == Runtime::Plugin)
        .await
    {
        if let Some(namespace) = &record.container.namespace
            && let Some(ns) = namespace.open().await
            && let Err(error) = own_address::reveal(&ns).await
        {
            tracing::info!(%error, container = record.container.name, "cannot prepare a container for Docker's restart");
        }
    }
}

/// One run of the steps in one container.
struct Steps<'a> {
    host: &'a DockerHost,
    guest: Netlink,
    interfaces: Vec<Interface>,
    container: &'a DockerContainer,
    networks: &'a [Known],
    occasion: Occasion,
}

impl Steps<'_> {
    /// Returns the own address; `None` if the container keeps Docker's.
    async fn set_own_address(&self, port: &gwbridge::Port) -> Result<Option<IpAddr>, NetError> {
        let exit = port.exit(&self.guest).await?;
        // A starting container joins its networks in random order.
        let current = match self.occasion {
            Occasion::Start => None,
            Occasion::Connect | Occasion::Update => Translation::at(&exit),
        };
        let networks = self.host.endpoints.control().node.networks();
        let Some(chosen) = primary::choose(&self.interfaces, current.as_ref(), self.container, &networks)
        else {
            return Ok(None);
        };
        let applied = own_address::apply(
            &self.guest,
            &exit,
            port.gateway().await?,
            chosen,
            &self.gateways(),
        )
        .await;
        let own = if applied.is_ok() {
            chosen.addresses.first()
        } else {
            None
        };
        OWN_ADDRESS.record_at(port.link().index, applied);
        Ok(own.map(|own| own.ip()))
    }

    /// Returns the addresses at which the container expects its host, on all networks that it has joined so far.
    fn gateways(&self) -> Vec<IpAddr> {
        let table = self.host.endpoints.control().node.networks();
        let with_exit = self.host.networks.all().into_values().filter(|one| !one.internal);
        let gateways = with_exit.filter_map(|one| Some(IpAddr::V4(one.host_address(&table)?.into())));
        let addresses = Vec::from_iter(self.interfaces.iter().flat_map(|one| &one.addresses));
        gateways
            .filter(|gateway| addresses.iter().any(|own| own.contains(*gateway)))
            .collect()
    }

    fn correct_hosts(&self, own: Option<IpAddr>) {
        let addresses = self.interfaces.iter().filter_map(|one| one.addresses.first());
        let addresses = Vec::from_iter(addresses.map(|address| address.ip()));
        let edited = edit_hosts(
            self.container.hosts_file.as_deref(),
            &self.container.id,
            |lines| {
                for address in &addresses {
                    lines.unmap(*address);
                }
                if let Some(own) = own {
                    lines.prefer(own, &addresses);
                }
            },
        );
        // A running container may have put anything into the file.
        if edited.is_ok() || self.occasion != Occasion::Update {
            for interface in &self.interfaces {
                hosts_file::FUNCTION.record_at(interface.port.index, edited.as_ref().copied());
            }
        }
    }

    /// Docker creates `docker_gwbridge` with an MTU of 1500, whatever its own options and the networks say.
    async fn limit_mtu(&self, port: &gwbridge::Port) -> Result<(), NetError> {
        let host = self.host.endpoints.netlink();
        let with_exit = self.networks.iter().filter(|network| !network.internal);
        let mut limits = Vec::from_iter(with_exit.filter_map(|network| network.outbound.mtu));
        limits.extend(routes::default_mtu(host).await?);
        if let Ok(bridge) = host.link(&self.host.docker_bridge).await {
            limits.push(bridge.mtu);
        }
        let Some(limit) = limits.into_iter().min() else {
            return Ok(());
        };
        routes::limit_default_mtu(&self.guest, &port.exit(&self.guest).await?, limit).await
    }

    /// Reports what the engine's settings make impossible.
    async fn check_engine(&self, port: &gwbridge::Port) -> Result<(), NetError> {
        let link = port.link();
        if self.networks.iter().any(Known::needs_outbound_ipv6)
            && !gwbridge::has_ipv6(self.host.endpoints.netlink()).await?
        {
            let reason = "Docker's network docker_gwbridge lacks enable_ipv6, which can't be changed while it has containers";
            OUTBOUND_IPV6.record_at(link.index, Err(reason));
        }
        // Docker sets this flag exactly if it runs without its proxy.
        if link.port.is_some_and(|flags| flags.hairpin) && !self.container.published.is_empty() {
            let reason = "Docker runs with userland-proxy=false, and forwards nothing between containers on docker_gwbridge";
            HAIRPIN.record_at(link.index, Err(reason));
        }
        Ok(())
    }
}

/// Edits the hosts file of the container with this ID, unless the user has mounted another one in its place.
fn edit_hosts(file: Option<&Path>, id: &str, change: impl FnOnce(&mut Lines)) -> io::Result<()> {
    match file {
        Some(file) if file.ends_with(format!("{id}/hosts")) => hosts_file::edit(&on_host(file), change),
        _ => Ok(()),
    }
}
