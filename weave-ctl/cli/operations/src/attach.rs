//! Attaches and detaches running containers (cli.md 4.8, 4.9).

use std::str::FromStr;
use std::time::Duration;

use weave_container_net::ContainerError;
use weave_container_net::hosts_file::StaticHost;
use weave_endpoints::command::{Attach, Changed, Detach};
use weave_endpoints::{Error, Options, WantedAddress};
use weave_host_net::bandwidth::BandwidthLimits;
use weave_netlink::{NetError, Netlink, Netns, routes};
use weave_policy::workload::Labels;
use weave_types::address::IpNetwork;
use weave_types::sources::Sources;

use super::{Env, Failure, container, expose, note};

/// How a container is attached.
pub struct AttachSettings {
    /// Whether multicast is routed through the interface.
    pub multicast_route: bool,
    /// Whether the container's name is added to WeaveDNS.
    pub dns: bool,
    /// Whether WeaveDNS becomes the container's first nameserver.
    pub nameserver: bool,
    /// Whether the container's hosts file gets its addresses, and `add_hosts`.
    pub rewrite_hosts: bool,
    /// Entries in the form `NAME:ADDRESS`.
    pub add_hosts: Vec<String>,
    /// Labels for network policies; `None` keeps the current ones.
    pub labels: Option<Labels>,
    /// Bandwidth limit, such as `100mbit`.
    pub rate: Option<String>,
    /// Burst size of the limit, such as `1mb`.
    pub burst: Option<String>,
    /// Further addresses that the container may send from.
    pub allow_source: Option<Sources>,
    /// Maximum wait for an address; zero waits forever.
    pub timeout: Duration,
}

/// Returns an entry for a hosts file in its canonical form.
///
/// # Errors
/// If the text is not `NAME:ADDRESS`.
pub fn static_host(text: &str) -> Result<String, <StaticHost as FromStr>::Err> {
    let host: StaticHost = text.parse()?;
    Ok(format!("{}:{}", host.name, host.address))
}

/// Attaches the container that `text` names, and returns its addresses.
///
/// # Errors
/// If the container doesn't run, a setting is invalid, or the daemon refuses or has no address in
/// time.
pub async fn attach(
    text: &str,
    wanted: Vec<WantedAddress>,
    settings: AttachSettings,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    // Keep the namespace open until the daemon has answered.
    let running = container::find(text, env).await??;
    let nl = Netlink::current().await?;
    if running.opened.ns.id() == nl.ns().id() {
        return Err(ContainerError::HostNamespace.into());
    }

    let mut record = running.record().await?;
    let limits = settings
        .rate
        .map(|rate| BandwidthLimits::parse(&rate, settings.burst.as_deref()));

    record.options = Options {
        multicast_route: settings.multicast_route,
        dns: settings.dns,
        nameserver: settings.nameserver,
        rewrite_hosts: settings.rewrite_hosts,
        add_hosts: settings.add_hosts.clone(),
        bandwidth: limits.transpose().map_err(Failure::error)?,
    };
    if let Some(docker) = &running.docker {
        if record.options.bandwidth.is_none() {
            record.container.limits = docker.bandwidth().map_err(Error::from)?;
        }
        record.container.sources = docker.sources().map_err(Error::from)?;
    }
    record.chosen.sources = settings.allow_source;
    record.interface.mtu = mtu(env)?;

    if !settings.rewrite_hosts && !settings.add_hosts.is_empty() {
        note("WARNING: --add-host has no effect without --rewrite-hosts");
    }
    expose::warn_of_overlaps(&wanted, &nl, &env.bridge).await;
    warn_of_exit(&wanted, &running.opened.ns, env).await;

    let client = env.client();
    let request = Attach {
        record,
        wanted,
        labels: settings.labels,
    };
    let attached = client.send(&request);
    let limit = Some(settings.timeout).filter(|limit| !limit.is_zero());
    client
        .waiting_for_addresses(limit, attached)
        .await
        .map(report)
}

/// Warns if a container that joins an internal network keeps a default route of its own.
async fn warn_of_exit(wanted: &[WantedAddress], ns: &Netns, env: &Env) {
    let names: Vec<_> = wanted
        .iter()
        .filter_map(|address| match address {
            WantedAddress::Network(name) => Some(name.as_str()),
            WantedAddress::Exact(_) | WantedAddress::Any(_) => None,
        })
        .collect();
    let has_default = async { routes::has_default(&Netlink::open(ns).await?).await };
    if names.is_empty() || !has_default.await.unwrap_or(false) {
        return;
    }

    // If the daemon doesn't answer, the attach request that follows will report it.
    let Ok(report) = env.client().report().await else {
        return;
    };
    let mut networks = report.networks.iter();
    if let Some(network) =
        networks.find(|network| network.internal && names.contains(&network.name.as_str()))
    {
        note(&format!(
            "WARNING: the network {} is internal, but the container keeps its default route. To leave it no exit, \
             start it with '--network none'",
            network.name
        ));
    }
}

/// Prints the warnings of a change, and returns its addresses.
fn report(changed: Changed) -> Vec<IpNetwork> {
    for text in &changed.notes {
        note(&format!("WARNING: {text}"));
    }
    changed.addresses
}

/// Returns the MTU from `WEAVE_MTU`, or 0 to use the bridge's MTU.
fn mtu(env: &Env) -> Result<u32, Failure> {
    match env.mtu() {
        None | Some("auto") => Ok(0),
        Some(text) => text
            .parse()
            .map_err(|_| failure!("invalid value \"{text}\" for WEAVE_MTU")),
    }
}

/// Removes addresses from the container that `text` names, and returns them.
///
/// # Errors
/// If neither a runtime nor the daemon knows the container, or the daemon refuses.
pub async fn detach(
    text: &str,
    wanted: Vec<WantedAddress>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    let found = container::find(text, env).await?;
    let target = container::target(&found, text).await?;
    let changed = env.client().send(&Detach { target, wanted }).await?;

    match found.err() {
        _ if !changed.addresses.is_empty() => {}
        Some(ContainerError::Net(NetError::NoNamespace { .. }) | ContainerError::NoProcess(_)) => {
            note(&format!(
                "container {text} does not exist, and owns no addresses"
            ))
        }
        Some(error) => return Err(error.into()),
        None => {}
    }

    Ok(report(changed))
}
