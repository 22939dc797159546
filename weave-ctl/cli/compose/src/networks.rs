//! Decides what happens to each network of a project. No I/O.
//!
//! `NetworkPlan` compares the project's networks with those of the cluster and of the Docker
//! engine. It lists the networks to create, each a `PlannedNetwork`, the outdated ones to remove,
//! and the warnings for the user.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use weave_api_types::v1::networks::{CreateNetwork, CreatedNetwork};
use weave_docker::network_records::{MTU, STATIC_ADDRESSES};
use weave_docker::{bridge_options, named_network};
use weave_docker_client::networks::{BRIDGE, NewNetwork};
use weave_types::address::Cidr;
use weave_types::network::{self, NetworkName};

use crate::project::{Network, Project, Services, join, quoted};
use crate::{Failure, Outcome, checksum};

/// Label of the networks that weave has created for a project, with a checksum of the project's
/// settings for them.
pub(crate) const SETTINGS_LABEL: &str = "works.weave.compose-settings";
/// Label with the project's name, on the networks that weave has created. Compose's own project
/// label is not used, because `down` would then remove these networks.
pub(crate) const OWNER_LABEL: &str = "works.weave.compose-project";
/// Label by which Compose recognises a project's network. Its value is the network's key in the
/// Compose file.
pub(crate) const KEY_LABEL: &str = "com.docker.compose.network";
/// Value of that label in a project that was taken over. Plain Compose refuses a network with the wrong
/// key before it touches a container, and quotes the value.
pub(crate) const FENCE: &str = "this project is deployed with: weave compose up";
/// Network and IPAM drivers that weave replaces with a bridge and its own IPAM driver. Networks
/// with any other driver are left alone.
const REPLACED_DRIVERS: [&str; 6] = ["", "default", BRIDGE, "overlay", "weave", "weavemesh"];
/// Common prefix of the bridge's gateway mode options for IPv4 and IPv6.
const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_";

/// The current networks of the cluster and of this host's Docker, which a plan has to fit in with.
#[derive(Debug)]
pub(crate) struct HostNetworking {
    /// Name of weave's IPAM driver for bridges.
    pub driver: String,
    /// Names and subnets of the cluster's networks, including the default network.
    pub subnets: Vec<(String, Cidr)>,
    /// An empty table of networks, used only to check which subnets a network may have.
    pub space: network::Networks,
    /// Whether new networks get the label [`FENCE`].
    pub fences: bool,
    /// The engine's networks, by name.
    pub docker_networks: BTreeMap<String, DockerNetwork>,
}

/// A network that exists in this host's Docker engine.
#[derive(Clone, Debug, Default)]
pub(crate) struct DockerNetwork {
    pub driver: String,
    /// Whether one of weave's IPAM drivers allocates its addresses.
    pub is_on_weave: bool,
    pub is_internal: bool,
    /// Whether it has the label [`FENCE`].
    pub is_fenced: bool,
    /// First IPv4 subnet.
    pub subnet: Option<Cidr>,
    pub gateway: Option<Ipv4Addr>,
    /// Whether Docker has chosen the subnet, which then differs from host to host.
    pub has_automatic_subnet: bool,
    /// Project for which it was created; empty if there is none.
    pub project: String,
    /// Value of [`SETTINGS_LABEL`]; empty if there is none.
    pub settings: String,
    /// IDs of the containers that refer to it, running or not.
    pub containers: BTreeSet<String>,
}

/// Network of the project that moves to weave.
#[derive(Debug)]
pub(crate) struct PlannedNetwork {
    /// Key in the Compose file.
    pub key: String,
    /// Name in Docker.
    pub name: String,
    /// Request for the network in the cluster.
    pub request: CreateNetwork,
    /// Whether a service of this host is on the network. Otherwise it isn't created here.
    pub is_used: bool,
    /// The user's definition, without IPv6 subnets, and with the driver options that follow from
    /// the project.
    definition: Network,
}

/// What happens to the networks of a project on this host.
#[derive(Debug, Default)]
pub(crate) struct NetworkPlan {
    pub planned: Vec<PlannedNetwork>,
    /// Names of the project's Docker networks that have to be removed or recreated.
    pub outdated: Vec<String>,
    pub warnings: Vec<String>,
    /// Commands that create external networks.
    pub preparations: Vec<String>,
}

impl NetworkPlan {
    /// Returns the networks that have a service of this host.
    pub fn used(&self) -> impl Iterator<Item = &PlannedNetwork> {
        self.planned.iter().filter(|network| network.is_used)
    }

    pub fn used_names(&self) -> BTreeSet<String> {
        self.used().map(|network| network.name.clone()).collect()
    }

    /// Plans all networks of the project. Fails if a network that the services in `here` use cannot
    /// be put on weave, and lists the reason for each such network.
    pub fn new(project: &Project, here: &Services, host: &HostNetworking) -> Result<Self, Failure> {
        let mut plan = Self::default();
        let mut refusals = Vec::new();

        for (key, network) in &project.networks {
            let mut services = here.iter().filter_map(|name| project.services.get(name));
            let is_used = services.any(|service| service.networks.contains_key(key));

            if network.external {
                if is_used {
                    let has_static_addresses = !project.static_addresses(key).is_empty();
                    plan.add_external(&network.name, has_static_addresses, host);
                }
            } else if let Some(driver) = foreign_driver(network, &host.driver) {
                plan.leave(key, driver);
            } else if let Err(reason) = plan.add(project, key, is_used, host) {
                let text = format!(
                    "The network {} cannot be on weave: {}",
                    quoted(key),
                    reason.text
                );

                if is_used {
                    refusals.push(text);
                } else {
                    plan.warnings
                        .push(format!("{text} No service uses it on this host."));
                }
            }
        }

        if !refusals.is_empty() {
            bail!("{}", refusals.join("\n"));
        }

        plan.add_unused(project, host);
        Ok(plan)
    }

    /// Marks the networks that an earlier run has created, and that nothing needs any more.
    fn add_unused(&mut self, project: &Project, host: &HostNetworking) {
        for (name, existing) in &host.docker_networks {
            let is_ours = existing.project == project.name && !existing.settings.is_empty();
            let is_needed = self
                .planned
                .iter()
                .any(|planned| planned.is_used && planned.name == *name)
                || project
                    .networks
                    .values()
                    .any(|network| network.external && network.name == *name);

            // Only remove networks with the project's prefix. One with a custom name may be shared
            // with another project.
            let is_private = name.starts_with(&format!("{}_", project.name));

            if is_ours && is_private && !is_needed && existing.containers.is_empty() {
                self.outdated.push(name.clone());
            }
        }
    }

    fn leave(&mut self, name: &str, driver: &str) {
        self.warnings.push(format!(
            "The network {} keeps its driver {}, so weave does not connect it across hosts.",
            quoted(name),
            quoted(driver)
        ));
    }

    fn add_external(&mut self, name: &str, has_static_addresses: bool, host: &HostNetworking) {
        let existing = host.docker_networks.get(name);

        match existing {
            _ if name == network::DEFAULT => return,
            Some(existing) if existing.is_on_weave => return,
            Some(existing) if existing.driver != BRIDGE || name == BRIDGE => {
                return self.leave(name, &existing.driver);
            }
            _ => {}
        }

        if let Err(invalid) = name.parse::<NetworkName>() {
            self.warnings.push(format!("{invalid}."));
            return;
        }

        let mut command = format!("weave network create {name}");
        if let Some(bridge) = existing {
            self.warnings.push(format!(
                "The external network {name} is a bridge, which ends at this host. To replace it, take down all projects \
                 that use it, run 'docker network rm {name}', and create it as shown below."
            ));
            command += &bridge.options_for_replacement(has_static_addresses);
        }

        self.preparations.push(command);
    }

    fn add(
        &mut self,
        project: &Project,
        key: &str,
        is_used: bool,
        host: &HostNetworking,
    ) -> Outcome {
        let Some(network) = project.networks.get(key) else {
            return Ok(());
        };

        if network.name == network::DEFAULT {
            bail!(
                "its name is that of the default network. Add 'external: true', or choose another name."
            );
        }

        let name = network
            .name
            .parse::<NetworkName>()
            .map_err(Failure::error)?;

        let mut definition = network.clone();
        definition.ipam.config.retain(|entry| !is_ipv6(entry));
        drop_isolated_mode(&mut definition);
        check_options(&definition)?;

        let addresses = join(project.static_addresses(key), ",");
        if !addresses.is_empty() {
            definition
                .driver_opts
                .insert(STATIC_ADDRESSES.to_owned(), addresses);
        }

        if definition.ipam.config != network.ipam.config {
            self.warnings.push(format!(
                "The network {} loses its own IPv6 subnet, and any static addresses in it. Containers have IPv6 addresses \
                 if weave has the option ipv6.",
                quoted(key)
            ));
        }

        let subnets = &definition.ipam.config;
        let planned = PlannedNetwork {
            key: key.to_owned(),
            name: network.name.clone(),
            request: CreateNetwork {
                name,
                subnet: check_subnets(&network.name, subnets, host)?,
                internal: Some(network.internal),
                gateway: subnets
                    .first()
                    .and_then(|entry| entry["gateway"].as_str()?.parse().ok()),
            },
            is_used,
            definition,
        };

        if let Some(existing) = host.docker_networks.get(&planned.name).filter(|_| is_used)
            && planned.replaces(existing, &project.name)?
        {
            self.outdated.push(planned.name.clone());
        }

        self.planned.push(planned);
        Ok(())
    }
}

impl DockerNetwork {
    /// Returns the options that `weave network create` needs to preserve this network's subnet,
    /// gateway and isolation. Each option is preceded by a space.
    fn options_for_replacement(&self, has_static_addresses: bool) -> String {
        let mut options = String::new();

        if let Some(subnet) = self
            .subnet
            .filter(|_| has_static_addresses || !self.has_automatic_subnet)
        {
            options += &format!(" --subnet {subnet}");

            let first = Ipv4Addr::from(subnet.host_range().start);
            if let Some(gateway) = self.gateway.filter(|gateway| *gateway != first) {
                options += &format!(" --gateway {gateway}");
            }
        }

        if self.is_internal {
            options += " --internal";
        }

        options
    }
}

impl PlannedNetwork {
    fn settings(&self) -> String {
        checksum(&json!(self.definition).to_string())
    }

    /// Returns whether the existing Docker network with the same name has to be recreated. Fails if
    /// it does, but belongs to someone else or still has containers.
    fn replaces(&self, existing: &DockerNetwork, project: &str) -> Result<bool, Failure> {
        let is_own = existing.project == project;

        // Reuse a network that is already on weave if its settings are unchanged, or if the user or
        // another project created it.
        if existing.is_on_weave && (!is_own || existing.settings == self.settings()) {
            return Ok(false);
        }

        if !is_own {
            bail!(
                "Docker has a network {name} that ends at this host. Take down what uses it, and run 'docker network rm {name}'.",
                name = self.name
            );
        }

        if !existing.containers.is_empty() {
            bail!(
                "it has to be created anew, and still has containers. Run 'docker compose -p {project} down' on each host, or \
                 'weave compose down' once. That keeps named volumes. Then repeat this command."
            );
        }

        Ok(true)
    }

    /// Returns the request that creates the network in Docker, using the subnet and gateway that
    /// the cluster has assigned.
    ///
    /// The network gets Compose's key label, but not its configuration hash label. Compose then
    /// uses the network as it is, even when it reads only the user's files.
    pub fn docker_request(
        &self,
        project: &Project,
        created: &CreatedNetwork,
        host: &HostNetworking,
    ) -> NewNetwork {
        let mut request = named_network::request_for(created, &host.driver);
        request.name.clone_from(&self.name);
        request.internal = self.definition.internal;
        request.options = self.driver_options(request.options, created);

        // Enable IPv6 only if the project asks for it. Docker would otherwise forward IPv6 clients
        // of a published port to the container's IPv6 address, where the service may not be
        // listening.
        if !self.definition.enable_ipv6 {
            request.enable_ipv6 = Some(false);
            request.ipam.subnets.truncate(1);
        }

        if let Some(given) = self.definition.ipam.config.first()
            && let Some(ipv4) = request.ipam.subnets.first_mut()
        {
            ipv4.range = given["ip_range"].as_str().map(str::to_owned);
            ipv4.auxiliary = given["aux_addresses"].as_object().map(|named| {
                let texts = named.iter().filter_map(|(name, address)| {
                    Some((name.clone(), address.as_str()?.to_owned()))
                });
                texts.collect()
            });
        }

        let key = if host.fences { FENCE } else { &self.key };
        request.labels.clone_from(&self.definition.labels);
        request.labels.extend([
            (OWNER_LABEL.to_owned(), project.name.clone()),
            (KEY_LABEL.to_owned(), key.to_owned()),
            (SETTINGS_LABEL.to_owned(), self.settings()),
        ]);

        request
    }

    /// Returns the user's driver options together with weave's `own`. The user may lower the MTU.
    fn driver_options(
        &self,
        own: BTreeMap<String, String>,
        created: &CreatedNetwork,
    ) -> BTreeMap<String, String> {
        let given = &self.definition.driver_opts;

        let mut options = given.clone();
        options.extend(own);

        if let Some(mtu) = given.get(MTU)
            && mtu
                .parse()
                .is_ok_and(|mtu: u32| (1..created.mtu).contains(&mtu))
        {
            options.insert(MTU.to_owned(), mtu.clone());
        }

        options
    }

    /// Returns a warning if the project asks for IPv6, but the cluster's network does not provide
    /// it.
    pub fn warning_about(&self, created: &CreatedNetwork) -> Option<String> {
        (self.definition.enable_ipv6 && created.ipv6_subnet.is_none()).then(|| {
            format!(
                "The network {} has no IPv6 on weave. That needs weave's option ipv6, and a subnet in its pool.",
                quoted(&self.key)
            )
        })
    }
}

/// Returns the driver that keeps a network off weave, if it has one. `own` is weave's IPAM driver.
pub(crate) fn foreign_driver<'a>(network: &'a Network, own: &str) -> Option<&'a str> {
    let mut drivers = [network.driver.as_str(), network.ipam.driver.as_str()].into_iter();

    drivers.find(|driver| *driver != own && !REPLACED_DRIVERS.contains(driver))
}

/// Refuses the settings that a network on weave can't have.
fn check_options(network: &Network) -> Outcome {
    if network.enable_ipv4 == Some(false) {
        bail!("every network of weave has IPv4. Remove enable_ipv4.");
    }

    bridge_options::check(&network.driver_opts, None).map_err(|option| failure!("{option}."))
}

/// Changes the gateway mode `isolated` to `nat` on internal networks. In that mode Docker's bridge
/// has no address, but weave needs the address to find the bridge. Nothing is lost, because weave
/// already isolates the containers of an internal network from their host.
fn drop_isolated_mode(network: &mut Network) {
    for (name, value) in &mut network.driver_opts {
        if network.internal && name.starts_with(GATEWAY_MODE) && value == "isolated" {
            "nat".clone_into(value);
        }
    }
}

/// Returns whether an entry of `ipam.config` has an IPv6 subnet.
fn is_ipv6(entry: &Value) -> bool {
    entry["subnet"]
        .as_str()
        .is_some_and(|subnet| subnet.contains(':'))
}

/// Checks the IPv4 entries of `ipam.config`, so that a conflict shows before any network is
/// created. Returns their subnet.
fn check_subnets(
    name: &str,
    entries: &[Value],
    host: &HostNetworking,
) -> Result<Option<Cidr>, Failure> {
    let mut subnets = entries
        .iter()
        .filter_map(|entry| entry["subnet"].as_str()?.parse::<Cidr>().ok());
    let Some(subnet) = subnets.next().map(Cidr::network) else {
        return Ok(None);
    };

    if subnets.next().is_some() {
        bail!("it has several IPv4 subnets. Keep one.");
    }

    let mut others = host.subnets.iter().filter(|(other, _)| other != name);
    if let Some((other, taken)) = others.find(|(_, taken)| taken.range().overlaps(subnet.range())) {
        bail!(
            "its subnet {subnet} overlaps {taken} of the network {other}. Choose another subnet, or remove it."
        );
    }

    if !host.space.admits(subnet) {
        bail!(
            "its subnet {subnet} is reserved, or needs host keys (docs/reference/networks.md). Choose another subnet, or remove it."
        );
    }

    Ok(Some(subnet))
}
