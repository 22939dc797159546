//! Starts the WeaveDNS server and keeps it informed about the host's addresses (control.md 2.4).

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context;
use weave_dns::answer::LocalDomain;
use weave_dns::server::{Config, Handle, Listen, PORT, Server};
use weave_dns::zone::SharedZone;
use weave_net::link::container_bridges;
use weave_net::{NetError, Netlink, bridge, underlay};
use weave_types::address::Cidr;

use super::core::Daemon;
use crate::options::LaunchOptions;

/// Starts the server, unless WeaveDNS is disabled. The weave bridge must exist.
pub(super) async fn start(
    options: &LaunchOptions,
    nl: &Netlink,
    zone: SharedZone,
) -> anyhow::Result<Option<Server>> {
    let Some(dns) = &options.dns else { return Ok(None) };
    let config = Config {
        local: LocalDomain::new(&dns.domain, dns.ttl)?,
        listen: dns.listen.map_or(Listen::Follow(PORT), Listen::At),
        fallback_timeout: dns.fallback_timeout,
        resolv_conf: dns.resolv_conf.clone(),
        upstream_port: PORT,
    };
    let server = Server::start(config, zone).context("Unable to start dns server")?;
    // Updated by [`Daemon::update_dns_addresses`] whenever addresses change.
    if let Err(error) = update_addresses(&server.handle(), options, nl).await {
        tracing::warn!("cannot determine the listen addresses of WeaveDNS yet: {error}");
    }
    Ok(Some(server))
}

/// Tells the server where containers can reach it: at the address of Docker's bridge, and at addresses of the weave
/// bridge (`weave expose`).
async fn update_addresses(server: &Handle, options: &LaunchOptions, nl: &Netlink) -> Result<(), NetError> {
    let docker = match nl.find_link(&options.docker_bridge).await? {
        Some(link) if !options.docker_api.is_empty() => nl.addresses(link.index).await?,
        _ => Vec::new(),
    };
    let docker = docker.first().map(|cidr| cidr.addr.into());
    let exposed = match bridge::exposed(nl, &options.bridge).await {
        // The bridge was deleted; its addresses return with it.
        Err(NetError::NotAttached) => Vec::new(),
        exposed => exposed?.1,
    };
    let mut containers = Vec::new();
    for bridge in container_bridges(&nl.links().await?, &options.docker_bridge) {
        containers.extend(nl.addresses(bridge.index).await?);
    }
    containers.extend(options.ipam.iter().map(|ipam| ipam.range));
    // Any address of the host may be the source of its own queries: Docker's masquerading rule replaces the address of
    // its bridge by another one, even on the loopback interface. No other machine gains from forging such an address,
    // because the response does not leave the host.
    let own = underlay::addresses(nl).await?.into_iter();
    let own = own.filter_map(|(_, address)| match address {
        IpAddr::V4(address) => Some((address, Ipv4Addr::BROADCAST)),
        IpAddr::V6(_) => None,
    });
    let clients = subnets(&containers).into_iter().chain(own).collect();
    server.set_addresses(docker, subnets(&exposed), clients).await;
    Ok(())
}

/// Converts addresses with prefix lengths to addresses with netmasks.
fn subnets(cidrs: &[Cidr]) -> Vec<(Ipv4Addr, Ipv4Addr)> {
    let mask = |length: u8| u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
    let subnet = |cidr: &Cidr| (cidr.addr.into(), mask(cidr.prefix_len).into());
    cidrs.iter().map(subnet).collect()
}

impl Daemon {
    /// Updates the DNS server after a change of the host's addresses.
    pub(super) async fn update_dns_addresses(&mut self) {
        if let Some(dns) = &self.dns.server
            && let Err(error) = update_addresses(dns, &self.options, &self.host.nl).await
        {
            tracing::warn!("cannot update the listen addresses of WeaveDNS: {error}");
        }
    }
}
