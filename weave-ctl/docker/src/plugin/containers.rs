//! Running containers on Docker networks of the weave drivers: registers their names in WeaveDNS and announces their
//! addresses (control.md 2.3, 4.9).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use weave_net::{Netns, endpoint, ps};
use weave_types::address::Address;
use weave_types::ipv6_range::Ipv6Range;

use super::driver::{Context, Plugin};
use super::ipam::AddressBackend;
use super::network;
use crate::client::Failure;
use crate::events::ContainerEvent;
use crate::inspect::{DockerContainer, NetworkEndpoint};

/// Maximum number of containers set up at the same time.
const MAX_CONCURRENT: usize = 8;
/// Number and interval of requests for the process ID of a container that Docker reports as started.
const MAX_POLLS: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Registry of container names in WeaveDNS.
pub trait NameBackend: AddressBackend {
    /// Returns the local domain of WeaveDNS with its final dot, or `None` if WeaveDNS is off.
    fn domain(&self) -> Option<String>;
    /// Registers a name for an address of a container.
    fn add_name(
        &self,
        container: &str,
        addr: IpAddr,
        name: &str,
    ) -> impl Future<Output = Result<(), String>> + Send;
    /// Removes all names of a container.
    fn remove_names(&self, container: &str) -> impl Future<Output = Result<(), String>> + Send;
}

/// Sets up containers when they start. Clones share their state.
pub struct ContainerWatcher<B> {
    plugin: Plugin<B>,
    driver: String,
    permits: Arc<Semaphore>,
    /// Held while the Docker network `weave` is created.
    network_lock: Arc<Mutex<()>>,
}

impl<B> Clone for ContainerWatcher<B> {
    fn clone(&self) -> Self {
        Self {
            plugin: self.plugin.clone(),
            driver: self.driver.clone(),
            permits: Arc::clone(&self.permits),
            network_lock: Arc::clone(&self.network_lock),
        }
    }
}

impl<B: NameBackend> ContainerWatcher<B> {
    /// Creates a watcher. `driver` is the driver of the Docker network `weave`; if it is empty, that network is not
    /// created.
    #[must_use]
    pub fn new(plugin: Plugin<B>, driver: String) -> Self {
        Self {
            plugin,
            driver,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
            network_lock: Arc::default(),
        }
    }

    /// Handles an event of the Docker engine without waiting for its outcome.
    pub fn handle_event(&self, event: &ContainerEvent) {
        match event {
            ContainerEvent::Started(id) => self.spawn_set_up(id),
            ContainerEvent::Running { ids, .. } => {
                let watcher = self.clone();
                tokio::spawn(async move { watcher.ensure_network().await });
                ids.iter().for_each(|id| self.spawn_set_up(id));
            }
            _ => {}
        }
    }

    /// Creates the Docker network `weave`. A failure is logged, and retried at the next connection to Docker.
    pub(crate) async fn ensure_network(&self) {
        let Context { backend, docker, .. } = self.plugin.inner();
        let Some(subnet) = backend.default_subnet() else {
            return;
        };
        if self.driver.is_empty() {
            return;
        }
        let _guard = self.network_lock.lock().await;
        if let Err(error) = network::ensure(docker, &self.driver, subnet).await {
            tracing::warn!("cannot create the Docker network \"{}\": {error}", network::NAME);
        }
    }

    /// Creates the Docker network `weave` if the engine answers.
    pub async fn ensure_network_if_docker_answers(&self) {
        if network::check(&self.plugin.inner().docker).await.is_ok() {
            self.ensure_network().await;
        }
    }

    fn spawn_set_up(&self, id: &str) {
        let (watcher, id) = (self.clone(), id.to_owned());
        tokio::spawn(async move {
            let _permit = watcher.permits.acquire().await;
            if let Err(error) = watcher.set_up(&id).await {
                tracing::warn!("cannot set up container {id} on its weave Docker network: {error}");
            }
        });
    }

    async fn set_up(&self, id: &str) -> Result<(), String> {
        let Context {
            backend,
            nl,
            bridge,
            docker,
            container_dns,
            ..
        } = self.plugin.inner();
        let Some(container) = self.inspect(id).await? else {
            return Ok(());
        };
        let mut endpoints = Vec::new();
        for found in &container.endpoints {
            if endpoint::exists(nl, &found.id).await.map_err(|e| e.to_string())? {
                endpoints.push(found);
            }
        }
        if endpoints.is_empty() {
            return Ok(());
        }
        let Ok(ns) = Netns::of_pid(container.pid.unwrap_or_default()) else {
            // The container has ended.
            return Ok(());
        };
        for NetworkEndpoint { id, .. } in &endpoints {
            container_dns.serve(id, ns.clone());
            // Docker may have removed the endpoint since the check above; nothing would then stop its DNS server.
            if !endpoint::exists(nl, id).await.map_err(|e| e.to_string())? {
                container_dns.leave(id);
            }
        }
        if let Err(error) = self.limit(&container, &endpoints).await {
            tracing::warn!("cannot limit the bandwidth of container {id}: {error}");
        }
        let mut named = false;
        if let Some(domain) = backend.domain() {
            for endpoint in endpoints {
                let mut addrs = addresses(endpoint, backend.ipv6_range());
                if addrs.iter().any(IpAddr::is_ipv6) {
                    // Docker goes on reporting an IPv6 address that a change of the range has removed.
                    let interfaces = ps::attached(nl, bridge, &ns).await.unwrap_or_default();
                    let present = || interfaces.iter().flat_map(|one| &one.ipv6);
                    addrs.retain(|addr| addr.is_ipv4() || present().any(|own| own.ip() == *addr));
                }
                for addr in addrs {
                    for name in names(&container, endpoint, &domain) {
                        named = true;
                        if let Err(error) = backend.add_name(id, addr, &name).await {
                            tracing::warn!("cannot register {name}: {error}");
                        }
                    }
                }
            }
        }
        // The container may have ended before its names were registered.
        if named && crate::has_ended(docker, id).await {
            return backend.remove_names(id).await;
        }
        let range = backend.ipv6_range();
        endpoint::set_up(&ns, range).await.map_err(|e| e.to_string())
    }

    /// Applies the bandwidth limits in the container's labels to each of its endpoints.
    async fn limit(&self, container: &DockerContainer, endpoints: &[&NetworkEndpoint]) -> Result<(), String> {
        let Some(limits) = container.bandwidth()? else {
            return Ok(());
        };
        for found in endpoints {
            let limited = endpoint::limit(&self.plugin.inner().nl, &found.id, limits).await;
            limited.map_err(|e| e.to_string())?;
        }
        Ok(())
    }

    /// Returns the container once its process ID is known, or `None` if it does not run.
    async fn inspect(&self, id: &str) -> Result<Option<DockerContainer>, String> {
        for _ in 0..MAX_POLLS {
            match crate::lookup::inspect(&self.plugin.inner().docker, id).await {
                Ok(found) if !found.running && !found.restarting => return Ok(None),
                Ok(found) if found.pid.is_some() => return Ok(Some(found)),
                Ok(_) => {}
                Err(Failure::NotFound(_)) => return Ok(None),
                Err(failure) => return Err(failure.reason()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }
}

/// Returns the addresses of a container on one network, without the IPv6 address that the IPv4 address implies.
fn addresses(endpoint: &NetworkEndpoint, range: Option<Ipv6Range>) -> Vec<IpAddr> {
    let ipv4 = endpoint.ip_address.parse::<Ipv4Addr>().ok();
    let ipv6 = endpoint.global_ipv6_address.parse::<Ipv6Addr>().ok();
    let is_implied = |address: &Ipv6Addr| {
        let implied_by = range.and_then(|range| range.implied_by(*address));
        implied_by.is_some() && implied_by == ipv4.map(Address::from)
    };
    let ipv6 = ipv6.filter(|address| !is_implied(address));
    ipv4.map(IpAddr::V4)
        .into_iter()
        .chain(ipv6.map(IpAddr::V6))
        .collect()
}

/// Returns the names to register for a container on one network: its full host name, and in the local domain its name
/// and its aliases.
fn names(container: &DockerContainer, endpoint: &NetworkEndpoint, domain: &str) -> BTreeSet<String> {
    let local = |name: &str| format!("{name}.{domain}");
    let name = Some(container.name.as_str()).filter(|name| !name.is_empty());
    // Docker adds the short ID to the aliases; users did not ask for that name.
    let aliases = endpoint.aliases.iter().flatten();
    let aliases = aliases.filter(|alias| !alias.is_empty() && !container.id.starts_with(alias.as_str()));
    let aliases = aliases.map(|alias| match is_below(alias, domain) {
        true => alias.clone(),
        false => local(alias),
    });
    container
        .fqdn()
        .into_iter()
        .chain(name.map(local))
        .chain(aliases)
        .collect()
}

fn is_below(name: &str, domain: &str) -> bool {
    let [name, domain] = [name, domain].map(|text| text.trim_end_matches('.').to_ascii_lowercase());
    name.strip_suffix(&domain).is_some_and(|head| head.ends_with('.'))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_come_from_hostname_name_and_aliases() {
        let id = "0123456789abcdef".repeat(4);
        // As Docker 20.10 writes it.
        let container: DockerContainer = serde_json::from_value(json!({
            "Id": id, "Name": "/web", "State": {"Running": true, "Pid": 7, "Restarting": false},
            "Config": {"Hostname": "front", "Domainname": "weave.local"},
            "NetworkSettings": {"Bridge": "", "Networks": {"weave": {
                "Aliases": ["db", "a.sub.Weave.local", "db.example.com", &id[..12]], "NetworkID": "n", "EndpointID": "e",
                "IPAddress": "10.32.0.1", "Links": null}, "gone": null}}}))
        .unwrap();
        let [endpoint] = container.endpoints.as_slice() else {
            panic!("{container:?}");
        };
        let found: Vec<String> = names(&container, endpoint, "weave.local.").into_iter().collect();
        let expected = [
            "a.sub.Weave.local",
            "db.example.com.weave.local.",
            "db.weave.local.",
            "front.weave.local",
            "web.weave.local.",
        ];
        assert_eq!(found, expected);
    }
}
