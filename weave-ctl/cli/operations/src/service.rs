//! Changes the services of this host, and the addresses that it needs for them
//! (docs/reference/services.md).
//!
//! `export`, `import` and `route` add the three kinds of service from a `ServiceDefinition`. This
//! host needs an address in each target's subnet to forward to it, so these addresses are added and
//! released along with the services.

use std::net::{IpAddr, Ipv4Addr};

use weave_api_types::Report;
use weave_api_types::v1::Operation;
use weave_api_types::v1::addresses::AddressUse;
use weave_api_types::v1::services::{AddService, BindService, RemoveService, ServiceKind};
use weave_endpoints::host::RemoveHostAddresses;
use weave_endpoints::{Record, WantedAddress};
use weave_firewall::expose::OWNER;
use weave_firewall::gateway::Use;
use weave_firewall::service::{ListenSpec, ServiceTarget};
use weave_host_net::bridge;
use weave_netlink::Netlink;
use weave_types::address::{Cidr, IpNetwork, ipv4};

use super::names::OwnerDnsNames;
use super::{Env, Failure, Outcome, expose, need_root, note};

/// A service to add.
pub struct ServiceDefinition {
    /// `[INTERFACE: or ADDRESS:]PORT[/tcp or /udp]`.
    pub port: String,
    /// Servers, each as `HOST:PORT`.
    pub targets: Vec<String>,
    /// Whether targets are used without health checks.
    pub no_check: bool,
    /// Whether targets always see this host's address as the source.
    pub masquerade: bool,
}

/// Publishes a port of containers at an address of this host.
///
/// # Errors
/// If the port or a target is invalid, or the daemon refuses.
pub async fn export(new: &ServiceDefinition, env: &Env) -> Outcome {
    add(ServiceKind::Export, new, env).await.map(drop)
}

/// Makes an external service available to containers, and returns its `NAME:PORT`.
///
/// # Errors
/// If the port or a target is invalid, or the daemon refuses.
pub async fn import(new: &ServiceDefinition, env: &Env) -> Result<String, Failure> {
    let report = add(ServiceKind::Import, new, env).await?;
    let ListenSpec { port, .. } = parse(&new.port)?;
    let name = register_host_name(&report, env).await?;
    Ok(format!("{name}:{port}"))
}

/// Publishes a service that another host has imported.
///
/// # Errors
/// If the port or a target is invalid, or the daemon refuses.
pub async fn route(new: &ServiceDefinition, env: &Env) -> Outcome {
    add(ServiceKind::Route, new, env).await.map(drop)
}

/// Replaces the targets of a service.
///
/// # Errors
/// If the port or a target is invalid, or the daemon refuses.
pub async fn bind(port: &str, targets: &[String], env: &Env) -> Outcome {
    let request = BindService {
        listen: port.to_owned(),
        targets: targets.to_vec(),
    };
    change(&request, port, targets, env).await.map(drop)
}

/// Removes a service.
///
/// # Errors
/// If there is no such service, or the daemon refuses.
pub async fn remove(port: &str, env: &Env) -> Outcome {
    let listen = parse::<ListenSpec>(port)?.to_string();
    env.client().send(&RemoveService { listen }).await?;
    release_addresses(None, env).await
}

/// Releases the addresses that this host has for services. If no service is left, all are released.
/// Otherwise only the ones added since the report `before` are, which undoes a failed change.
async fn release_addresses(before: Option<&Report>, env: &Env) -> Outcome {
    let now = env.client().report().await?;
    let mut unused = service_addresses(&now);
    if !now.services.is_empty() {
        let needed = service_addresses(before.unwrap_or(&now));
        unused.retain(|address| !needed.contains(address));
    }

    let request = RemoveHostAddresses {
        wanted: unused.into_iter().map(WantedAddress::Exact).collect(),
        purpose: Some(AddressUse::Service),
    };
    env.client().send(&request).await.map(drop)
}

/// Returns the addresses that this host has for its services.
fn service_addresses(report: &Report) -> Vec<IpNetwork> {
    report
        .host_addresses
        .iter()
        .filter(|entry| entry.has_use(Use::Service.name()))
        .filter_map(|entry| entry.address.parse().ok())
        .collect()
}

fn is_on_named_network(report: &Report, ip: IpAddr) -> bool {
    report
        .networks
        .iter()
        .any(|network| IpNetwork::from(network.subnet).contains(ip))
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, Failure> {
    text.parse().map_err(Failure::error)
}

async fn add(kind: ServiceKind, new: &ServiceDefinition, env: &Env) -> Result<Report, Failure> {
    let request = AddService {
        kind,
        listen: new.port.clone(),
        targets: new.targets.clone(),
        check: !new.no_check,
        masquerade: new.masquerade,
    };
    change(&request, &new.port, &new.targets, env).await
}

/// Sends a service to the daemon, and prints its problems. Before that, gives this host the
/// addresses that it needs to reach the targets. Returns the daemon's report after the change.
async fn change(
    request: &impl Operation,
    port: &str,
    servers: &[String],
    env: &Env,
) -> Result<Report, Failure> {
    let listen: ListenSpec = parse(port)?;
    let targets: Vec<ServiceTarget> = servers
        .iter()
        .map(|text| parse(text))
        .collect::<Result<_, _>>()?;
    need_root()?;

    let client = env.client();
    // This fails with the usual message if the daemon is not running.
    let before = client.report().await?;
    let access = expose::ExposeAccess::ServicesOnly;
    let sent = async {
        // Claim the host's existing addresses for services too, so that they stay when their other
        // uses end. Addresses on named networks are left out: they would keep alive a network that
        // the service has nothing to do with.
        for entry in &before.host_addresses {
            let address: IpNetwork = parse(&entry.address)?;
            if !is_on_named_network(&before, address.ip()) {
                expose::add(
                    &[WantedAddress::Exact(address)],
                    access,
                    expose::ExposeNaming::default(),
                    env,
                )
                .await?;
            }
        }

        let missing = missing_subnets(&targets, &before, env).await?;
        let added = expose::add(&missing, access, expose::ExposeNaming::default(), env).await?;
        client.send(request).await.map(|_| added)
    };
    let sent: Result<_, Failure> = sent.await;

    // Roll back the new addresses.
    if sent.is_err()
        && let Err(failure) = release_addresses(Some(&before), env).await
    {
        failure.print();
    }
    for address in sent? {
        note(&format!(
            "This host now has the address {address} on the weave network, for its services only."
        ));
    }

    let report = client.report().await?;
    for service in &report.services {
        if parse(&service.listen).is_ok_and(|other| listen.shares_port(&other)) {
            for problem in service.problems() {
                note(&format!("WARNING: {problem}"));
            }
        }
    }

    Ok(report)
}

/// Returns the subnets in which this host still needs an address: one for each local target that it
/// cannot reach yet, or the default subnet if it has no address at all.
///
/// Existing addresses on named networks don't count, because they may be gateways that disappear
/// with their containers.
async fn missing_subnets(
    targets: &[ServiceTarget],
    report: &Report,
    env: &Env,
) -> Result<Vec<WantedAddress>, Failure> {
    let nl = Netlink::current().await?;
    let name = &env.bridge;
    let (_, exposed) = bridge::exposed(&nl, name).await?;
    let mut present: Vec<Cidr> = exposed.iter().map(|cidr| cidr.network()).collect();
    present.retain(|subnet| !is_on_named_network(report, subnet.ip()));

    let mut missing = Vec::new();
    for target in targets {
        let records = crate::container::records(&target.host, env).await?;
        let addresses: Vec<_> = records.iter().flat_map(Record::networks).collect();
        let subnets: Vec<_> = ipv4(&addresses).map(Cidr::network).collect();
        let is_reached = subnets.iter().any(|subnet| present.contains(subnet));
        if !is_reached && let Some(first) = subnets.first() {
            present.push(*first);
            missing.push(WantedAddress::Any(Some(*first)));
        }
    }

    missing.extend(present.is_empty().then_some(WantedAddress::Any(None)));
    Ok(missing)
}

/// Registers this host's nickname in WeaveDNS and returns the full name; without WeaveDNS, the
/// host's address.
async fn register_host_name(report: &Report, env: &Env) -> Result<String, Failure> {
    let (_, exposed) = bridge::exposed(&Netlink::current().await?, &env.bridge).await?;
    let mut addresses = exposed.iter().map(|cidr| Ipv4Addr::from(cidr.addr));
    let Some(dns) = &report.dns else {
        return Ok(addresses
            .next()
            .map_or_else(String::new, |ip| ip.to_string()));
    };

    let label = report
        .router
        .nick_name
        .split('.')
        .next()
        .unwrap_or_default()
        .replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    let name = format!("{label}.{}", dns.domain.trim_end_matches('.'));

    for address in addresses {
        crate::names::warn(
            OwnerDnsNames::for_owner(env, OWNER)
                .add(address.into(), &name)
                .await,
        );
    }

    Ok(name)
}
