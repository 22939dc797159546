//! Docker network driver: creates networks and endpoints, and connects containers to them (control.md 4.9, 4.10).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use weave_net::{Mac, Netlink, endpoint, mac_text};
use weave_types::address::{IpNetwork, ipv4, network};

use super::container_dns::ContainerDns;
use super::ipam::AddressBackend;
use super::messages::{CreateEndpointResponse, Interface, InterfaceName, JoinResponse, Request, StaticRoute};
use super::network;
use super::options::{self, Networks};

/// Time limit for Docker to describe a network that was created before this daemon started. Docker waits for the
/// response meanwhile.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Network driver, as registered at Docker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Driver {
    /// Name of the driver's socket, without `.sock`.
    pub name: String,
    /// Scope of the driver's networks.
    pub scope: Scope,
    /// True if the driver also allocates addresses.
    pub ipam: bool,
}

/// Scope of a driver's networks, as Docker defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Network exists on all hosts of a cluster store or swarm.
    Global,
    /// Network exists on one host.
    Local,
    /// Global if the engine has a cluster store, else local: an engine without a store cannot keep global networks.
    GlobalIfClusterStore,
}

impl Scope {
    /// Returns Docker's name of the scope.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::GlobalIfClusterStore if !has_cluster_store(Path::new("/")) => "local",
            Self::Global | Self::GlobalIfClusterStore => "global",
            Self::Local => "local",
        }
    }
}

/// True if the Docker engine of this host uses a cluster store (possible up to release 20.10). Looks at files and
/// processes, because the engine may still be starting and cannot be asked.
fn has_cluster_store(root: &Path) -> bool {
    const OPTION: &str = "cluster-store";
    let has = |path: PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(OPTION));
    let processes = fs::read_dir(root.join("proc")).into_iter().flatten().flatten();
    let is_docker = |process: &Path| {
        let name = fs::read_to_string(process.join("comm"));
        name.is_ok_and(|name| matches!(name.trim_end(), "dockerd" | "docker"))
    };
    has(root.join("etc/docker/daemon.json"))
        || processes
            .map(|entry| entry.path())
            .any(|process| is_docker(&process) && has(process.join("cmdline")))
}

/// Network plugin for all drivers. Clones share their state.
pub struct Plugin<B>(Arc<Context<B>>);

impl<B> Clone for Plugin<B> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Dependencies and state of the plugin.
pub struct Context<B> {
    /// Allocator of addresses and registry of names.
    pub backend: B,
    /// Netlink socket in the host's network namespace.
    pub nl: Netlink,
    /// Name of the weave bridge.
    pub bridge: String,
    /// Address of the Docker engine; empty if there is none.
    pub docker: String,
    /// Names of all weave drivers.
    pub drivers: Vec<String>,
    /// Networks with their options.
    pub networks: Networks,
    /// Whether all networks have a multicast route, if Docker itself runs this plugin (a managed or "v2" plugin).
    /// Otherwise `None`: each network has its own option.
    pub v2_multicast: Option<bool>,
    /// WeaveDNS inside the containers.
    pub container_dns: ContainerDns,
}

impl<A: AddressBackend> Plugin<A> {
    /// Creates a plugin that does not serve requests yet.
    #[must_use]
    pub fn new(inner: Context<A>) -> Self {
        Self(Arc::new(inner))
    }

    /// Returns the networks with their options.
    #[must_use]
    pub fn networks(&self) -> &Networks {
        &self.0.networks
    }

    pub(super) fn inner(&self) -> &Context<A> {
        &self.0
    }

    /// Handles `CreateNetwork`.
    ///
    /// # Errors
    /// Fails if an option is invalid.
    pub(crate) fn create_network(
        &self,
        id: &str,
        options: Option<&Map<String, Value>>,
    ) -> Result<(), String> {
        // Docker sends this request for each network on each node to a managed plugin.
        let multicast = match self.0.v2_multicast {
            Some(multicast) => multicast,
            None => options::multicast_of_request(options).map_err(|e| e.to_string())?,
        };
        self.0.networks.add(id, multicast);
        Ok(())
    }

    /// Handles `DeleteNetwork`.
    pub(crate) fn delete_network(&self, id: &str) {
        self.0.networks.remove(id);
    }

    /// Handles `CreateEndpoint`.
    ///
    /// # Errors
    /// Fails if the request is invalid, the interface cannot be created, or network policy cannot be applied to it.
    pub(crate) async fn create_endpoint(&self, request: &Request) -> Result<CreateEndpointResponse, String> {
        let Some(interface) = &request.interface else {
            return Err("Not supported: creating an interface from within CreateEndpoint".to_owned());
        };
        let given = match interface.mac_address.as_str() {
            "" => None,
            text => Some(parse_mac(text).ok_or_else(|| format!("invalid MAC address: {text}"))?),
        };
        let given_addrs = [&interface.address, &interface.address_ipv6];
        let addrs: Vec<IpNetwork> = given_addrs.into_iter().filter_map(|text| network(text)).collect();
        // The response offers the IPv6 address that the IPv4 address implies, for Docker to set in the container.
        // Docker refuses the offer if it has chosen an IPv6 address itself.
        let range = self.0.backend.ipv6_range();
        let implied = ipv4(&addrs).find_map(|cidr| range?.implied(cidr));
        let implied = implied.filter(|_| interface.address_ipv6.is_empty());
        let Context { nl, bridge, .. } = &*self.0;
        let created = endpoint::create(nl, bridge, &request.endpoint_id, given, &addrs).await;
        let mac = created.map_err(|e| e.to_string())?;
        if let Err(why) = self
            .0
            .backend
            .admit(&endpoint::names(&request.endpoint_id).0)
            .await
        {
            self.delete_endpoint(&request.endpoint_id).await;
            return Err(why);
        }
        Ok(CreateEndpointResponse {
            err: "",
            interface: Interface {
                // Docker refuses a MAC address in the response if the request had one.
                mac_address: given.map_or_else(|| mac_text(mac), |_| String::new()),
                address_ipv6: implied.map(|address| address.to_string()).unwrap_or_default(),
                ..Interface::default()
            },
        })
    }

    /// Handles `DeleteEndpoint`.
    pub(crate) async fn delete_endpoint(&self, id: &str) {
        self.0.container_dns.leave(id);
        match endpoint::delete(&self.0.nl, id).await {
            Ok(true) => {}
            Ok(false) => tracing::warn!("the interface of Docker endpoint {id} was already removed"),
            Err(error) => tracing::warn!("cannot remove the interface of Docker endpoint {id}: {error}"),
        }
    }

    /// Handles `Join`.
    ///
    /// # Errors
    /// Fails if the network is unknown and Docker does not describe it.
    pub(crate) async fn join(&self, request: &Request) -> Result<JoinResponse, String> {
        let routes = self.multicast(&request.network_id).await?.then(|| {
            vec![StaticRoute {
                destination: "224.0.0.0/4",
                route_type: 1,
                next_hop: "",
            }]
        });
        self.0
            .container_dns
            .join(&request.endpoint_id, &request.sandbox_key);
        let (_, src_name) = endpoint::names(&request.endpoint_id);
        Ok(JoinResponse {
            err: "",
            interface_name: InterfaceName {
                src_name,
                dst_name: "",
                dst_prefix: endpoint::GUEST_PREFIX,
            },
            gateway: "",
            gateway_ipv6: "",
            static_routes: routes,
            disable_gateway_service: false,
        })
    }

    /// Handles `Leave`.
    pub(crate) fn leave(&self, endpoint: &str) {
        self.0.container_dns.leave(endpoint);
    }

    async fn multicast(&self, network: &str) -> Result<bool, String> {
        let Context {
            networks,
            docker,
            drivers,
            v2_multicast,
            ..
        } = &*self.0;
        if let Some(known) = v2_multicast.or_else(|| networks.multicast(network)) {
            return Ok(known);
        }
        let failed = |why: &str| format!("unable to find network info: {why}");
        if docker.is_empty() {
            return Err(failed("Docker cannot be asked"));
        }
        let weave_drivers: Vec<&str> = drivers.iter().map(String::as_str).collect();
        let result = tokio::time::timeout(TIMEOUT, network::multicast(docker, network, &weave_drivers)).await;
        let response = result.map_err(|_| failed("Docker does not answer"))?;
        let multicast = response.map_err(|why| failed(&why))?;
        networks.add(network, multicast);
        Ok(multicast)
    }
}

/// Parses a MAC address with colons or hyphens.
fn parse_mac(text: &str) -> Option<Mac> {
    weave_net::parse_mac(&text.replace('-', ":"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn cluster_store_is_found_in_configuration_and_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/7/comm", "grep\n");
        write("proc/7/cmdline", "grep\0--cluster-store\0");
        write("proc/8/comm", "dockerd\n");
        write("proc/8/cmdline", "dockerd\0--data-root\0/d\0");
        assert!(!has_cluster_store(dir.path()));
        write("proc/8/cmdline", "dockerd\0--cluster-store=etcd://e\0");
        assert!(has_cluster_store(dir.path()));
        write("proc/8/cmdline", "dockerd\0");
        write("etc/docker/daemon.json", "{\"cluster-store\": \"etcd://e\"}");
        assert!(has_cluster_store(dir.path()));
    }

    #[test]
    fn mac_addresses_are_parsed() {
        assert_eq!(parse_mac("02:42:0A:00:00:01"), Some([2, 0x42, 10, 0, 0, 1]));
        for bad in ["", "02:42:0a:00:00", "02:42:0a:00:00:01:02", "02:42:0a:00:00:0g"] {
            assert_eq!(parse_mac(bad), None, "{bad}");
        }
    }
}
