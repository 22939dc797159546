//! Tracks the [secondary ports](weave_container_net::secondary) of attached containers: the host
//! ends of their interfaces that weave did not create.
//!
//! `SecondaryPorts` counts their flows, and reports them to the node and the firewall. It also
//! makes sure that a container has the same identity on all its interfaces. WeaveDNS learns which
//! container has each address, and on `docker_gwbridge` a container may only use the source
//! addresses that it may use on weave.

mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_container_net::secondary::{self, GuestInterface, OtherEnd};
use weave_container_net::{docker_veth, gwbridge};
use weave_dns_server::server::DnsServerHandle;
use weave_host_net::bridge::is_port;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::NetError;
use weave_netlink::link::Link;
use weave_node::NodeInput;
use weave_node::policy::{ContainerInterfaces, FreeSources, OtherInterfaces, PolicyInput};
use weave_overlay::fastdp::attach;
use weave_policy::world::SecondaryPort;
use weave_process::problems::ContainerFeature;
use weave_types::Now;
use weave_types::address::IpNetwork;

use self::owners::PortOwners;
use crate::admission::request::PendingInterface;
use crate::overlays::Overlays;
use crate::shared::SharedHost;

/// Bounds of the interval at which all containers' interfaces are listed. Polling is needed because
/// the host is not notified of an interface that has no port on the host.
const MIN_LIST_INTERVAL: Duration = Duration::from_secs(15);
const MAX_LIST_INTERVAL: Duration = Duration::from_secs(60);

const FLOW_COUNTS: ContainerFeature = ContainerFeature {
    effect: "'weave flows' misses the traffic on an interface that weave has not made",
    advice: "weave restart",
};

const SOURCE_CHECK: ContainerFeature = ContainerFeature {
    effect: "source addresses on docker_gwbridge are not checked",
    advice: "fix the error above; the daemon keeps trying",
};

/// Secondary ports of this host.
#[derive(Default)]
pub(crate) struct SecondaryPorts {
    found: OtherInterfaces,
    /// Interfaces as last reported to the node.
    told: OtherInterfaces,
    /// Whether a notification has concerned the ports since the node was last told.
    has_news: bool,
    next_listing: Now,
    dns: Option<DnsServerHandle>,
    /// For containers that may send from extra networks, the parts of those networks that nobody
    /// else uses. `None` until the node has reported them.
    free: Option<FreeSources>,
    /// Sources that the filter of each port on `docker_gwbridge` allows, by interface index; `None`
    /// for all.
    allowed: BTreeMap<u32, Option<Vec<IpNetwork>>>,
}

/// Treats the error of a container or interface that no longer exists as success.
fn unless_gone(result: Result<(), NetError>) -> Result<(), NetError> {
    match result {
        Err(error) if error.is_gone() => Ok(()),
        result => result,
    }
}

/// Returns the interface index of each port, with the name of its bridge.
fn bridges(interfaces: &OtherInterfaces) -> Vec<(u32, Option<&str>)> {
    interfaces
        .ports
        .iter()
        .map(|(ifindex, (_, port))| (*ifindex, port.bridge.as_deref()))
        .collect()
}

impl SecondaryPorts {
    pub(crate) fn new(dns: Option<DnsServerHandle>) -> Self {
        Self {
            dns,
            ..Self::default()
        }
    }

    /// Sets the additional source addresses of containers.
    pub(crate) async fn set_free_sources(&mut self, host: &SharedHost, free: FreeSources) {
        self.free = Some(free);
        self.tell(host).await;
    }

    /// Adopts the interfaces of the container behind a weave port, and those that it is about to
    /// get.
    pub(crate) async fn admit(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        primary: &Link,
        pending: Vec<PendingInterface>,
    ) -> Result<(), NetError> {
        for PendingInterface { name, identity } in pending {
            // Newer Docker engines have already moved the interface into the container. It is then
            // not found here, and the listing below adopts it.
            if let Some(guest) = host.nl.find_link(&name).await?.filter(Link::is_pair)
                && let (Some(peer), None) = (guest.peer, guest.peer_nsid)
                && let Some(port) = host.nl.link_by_index(peer).await?
                && !is_port(&port.name)
                && !docker_veth::is_waiting(&host.nl, &port).await?
            {
                let port = secondary::adopt(&host.nl, &port, Some(identity)).await?;
                self.add(host, overlays, &port).await?.primary = Some(primary.index);
            }
        }

        if let Some(nsid) = primary.peer_nsid {
            self.list(host, overlays, nsid).await?;
        }

        self.try_tell(host).await
    }

    /// Handles a notification about any device. [`Self::tell_news`] must follow.
    pub(crate) async fn on_change(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        link: &Link,
    ) -> Result<(), NetError> {
        if let Some((info, _)) = self.found.ports.get_mut(&link.index) {
            // Update the mark here, because if the container's weave interface is gone, no listing
            // will find this port again.
            info.was_restricted = link.has_mark(DeviceMark::Restricted);
            self.has_news = true;
        }

        let Some(nsid) = link.peer_nsid else {
            return Ok(());
        };
        let container = self.found.containers.get(&nsid);
        // Only two cases matter: a weave port of an unknown container, and any other interface of a
        // known one.
        if is_port(&link.name) == container.is_some() {
            return Ok(());
        }

        if self.knows(link) {
            self.complete(host, overlays, link.index).await?;
        } else {
            self.list(host, overlays, nsid).await?;
        }

        self.has_news = true;
        Ok(())
    }

    /// Tells the node what has followed from notifications. That takes time for each port, so call
    /// it once for all that were waiting.
    pub(crate) async fn tell_news(&mut self, host: &SharedHost) {
        if self.has_news {
            self.tell(host).await;
        }
    }

    /// Returns whether a device is an adopted port whose container-side interface has been found.
    fn knows(&self, link: &Link) -> bool {
        let Some((nsid, peer)) = link.peer_nsid.zip(link.peer) else {
            return false;
        };

        let container = self.found.containers.get(&nsid);
        let port = self.found.ports.get(&link.index);
        container.is_some_and(|all| all.filtered.contains(&peer))
            && port.is_some_and(|(info, _)| info.netns_id == Some(nsid))
    }

    /// Reads an adopted port again, whose container may have got its addresses by now.
    async fn complete(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        ifindex: u32,
    ) -> Result<(), NetError> {
        if let Some(port) = host.nl.link_by_index(ifindex).await?
            && let Some((nsid, peer)) = port.peer_nsid.zip(port.peer)
            && let Some(interface) = host.nl.link_in(nsid, peer).await?
        {
            unless_gone(self.adopt(host, overlays, port, nsid, &interface).await)?;
        }
        Ok(())
    }

    /// Handles the deletion of any device. [`Self::tell_news`] must follow.
    pub(crate) fn on_deleted(&mut self, ifindex: u32) {
        self.found.ports.remove(&ifindex);
        self.has_news = true;
    }

    /// Compares the ports with `links`, which are all devices of the host.
    pub(crate) async fn scan(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        now: Now,
        links: &[Link],
    ) -> Result<(), NetError> {
        let marked: Vec<_> = links
            .iter()
            .filter(|link| link.has_mark(DeviceMark::Secondary))
            .collect();
        self.found
            .ports
            .retain(|ifindex, _| marked.iter().any(|link| link.index == *ifindex));
        for port in marked {
            self.add(host, overlays, port).await?;
        }

        let (ports, others): (Vec<_>, Vec<_>) = links.iter().partition(|link| is_port(&link.name));
        let mut attached: BTreeSet<_> = ports.iter().filter_map(|port| port.peer_nsid).collect();
        self.found
            .containers
            .retain(|nsid, _| attached.contains(nsid));

        let mut result = Ok(());
        if now < self.next_listing {
            let mut changed = BTreeSet::new();
            for link in others.iter().filter(|link| link.identity().is_none()) {
                if self.knows(link) {
                    result = result.and(self.complete(host, overlays, link.index).await);
                } else {
                    changed.extend(link.peer_nsid);
                }
            }
            attached
                .retain(|nsid| changed.contains(nsid) || !self.found.containers.contains_key(nsid));
        } else {
            let interval = crate::ports::polling_interval(attached.len());
            self.next_listing = now + interval.clamp(MIN_LIST_INTERVAL, MAX_LIST_INTERVAL);
        }

        for nsid in attached {
            result = result.and(self.list(host, overlays, nsid).await);
        }

        result.and(self.try_tell(host).await)
    }

    /// Gives a port back to its runtime, unless its container has been attached again.
    pub(crate) async fn release(&mut self, host: &SharedHost, port: &Link) -> Result<(), NetError> {
        if let Some(nsid) = port.peer_nsid
            && secondary::interfaces(&host.nl, nsid).await?.is_some()
        {
            return Ok(());
        }

        let remove = || {
            attach::remove_filter(&port.name);
            weave_overlay::policy::remove_filters(&port.name);
        };
        unless_gone(host.nl.remove_filters(port, remove).await)?;
        unless_gone(secondary::release(&host.nl, port).await)?;

        self.on_deleted(port.index);
        self.tell(host).await;
        Ok(())
    }

    /// Lists the interfaces of one container, and adopts their ports.
    async fn list(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        nsid: i32,
    ) -> Result<(), NetError> {
        let Some(all) = secondary::interfaces(&host.nl, nsid).await? else {
            self.found.containers.remove(&nsid);
            return Ok(());
        };

        let mut interfaces = ContainerInterfaces::default();
        for GuestInterface { link, end } in all {
            match end {
                OtherEnd::Elsewhere => {
                    interfaces.unfiltered.insert(link.index, link.name);
                    continue;
                }
                OtherEnd::Gated => continue,
                OtherEnd::Host(port) => {
                    unless_gone(self.adopt(host, overlays, *port, nsid, &link).await)?
                }
                OtherEnd::Inside | OtherEnd::Weave => {}
            }
            interfaces.filtered.insert(link.index);
        }

        self.found.containers.insert(nsid, interfaces);
        Ok(())
    }

    async fn adopt(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        mut port: Link,
        nsid: i32,
        interface: &Link,
    ) -> Result<(), NetError> {
        if !port.has_mark(DeviceMark::Secondary) || port.alias.is_none() {
            let identity = secondary::identity(&host.nl, nsid, interface).await?;
            port = secondary::adopt(&host.nl, &port, identity).await?;
        }

        self.add(host, overlays, &port).await.map(drop)
    }

    /// Adds or updates a port.
    async fn add(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        port: &Link,
    ) -> Result<&mut SecondaryPort, NetError> {
        if !self.found.ports.contains_key(&port.index)
            && let Some(programs) = overlays.programs_mut()
        {
            FLOW_COUNTS.record_at(port.index, programs.count_flows(&port.name));
        }

        let (info, secondary) = self.found.ports.entry(port.index).or_default();
        *info = crate::port_info::info(port);
        if let (Some(master), None) = (port.master, &secondary.bridge) {
            secondary.bridge = host
                .nl
                .link_by_index(master)
                .await?
                .map(|bridge| bridge.name);
        }

        Ok(secondary)
    }

    /// Gives each port the identity of its container's weave ports.
    async fn apply_owners(&mut self, host: &SharedHost, links: &[Link]) {
        self.allowed
            .retain(|ifindex, _| self.found.ports.contains_key(ifindex));

        let owners = PortOwners::new(links, &self.found);

        if let Some(dns) = &self.dns {
            dns.set_secondary_clients(owners.dns_clients());
        }

        for port in owners.on_gateway_bridge() {
            let wanted = match &self.free {
                _ if host.config.options.no_spoof_check => None,
                Some(free) => port.allowed_sources(free),
                // Until the node has reported the free source addresses, a container with extra
                // sources keeps the filter that the previous daemon installed.
                None if port.has_further_sources() => continue,
                None => port.allowed_sources(&FreeSources::new()),
            };

            if self.allowed.get(&port.link.index) != Some(&wanted) {
                let limited = unless_gone(
                    gwbridge::limit_sources(&host.nl, port.link, wanted.as_deref()).await,
                );

                if limited.is_ok() {
                    self.allowed.insert(port.link.index, wanted);
                }
                SOURCE_CHECK.record_at(port.link.index, limited);
            }
        }
    }

    /// Like [`Self::try_tell`], but leaves a failure to the next reconciliation.
    async fn tell(&mut self, host: &SharedHost) {
        if let Err(error) = self.try_tell(host).await {
            tracing::warn!(%error, "the other interfaces of containers stay closed for now");
        }
    }

    /// Tells the node of the ports, which opens them, once their sources and the firewall are right.
    async fn try_tell(&mut self, host: &SharedHost) -> Result<(), NetError> {
        self.has_news = false;

        let has_other_ports = bridges(&self.told) != bridges(&self.found);
        let links = if self.found.ports.is_empty() && !has_other_ports {
            Vec::new()
        } else {
            host.nl.links().await?
        };

        self.apply_owners(host, &links).await;
        if has_other_ports {
            host.firewall.adapt(&links);
        }

        if self.told != self.found {
            self.told.clone_from(&self.found);
            host.node
                .tell(NodeInput::Policy(PolicyInput::OtherInterfaces(
                    self.found.clone(),
                )))
                .await;
        }

        Ok(())
    }
}
