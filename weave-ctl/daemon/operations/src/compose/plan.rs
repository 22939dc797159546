//! Decides what happens to each network of a project. No I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use weave_api_types::v1::networks::{CreateNetwork, CreatedNetwork};
use weave_docker::plugin::network::named::bridge_options;
use weave_docker::plugin::options::{MTU, PLACED_PROJECT, STATIC_ADDRESSES, TRUSTED_INTERFACES};
use weave_types::address::Cidr;
use weave_types::network::{self, NetworkName};

use super::project::{Network, Project, Services, join, quoted};
use crate::{Failure, Outcome};

/// Docker's driver for the networks on weave.
pub(super) const BRIDGE: &str = "bridge";
/// Network and IPAM drivers that a bridge with weave's IPAM driver takes the place of.
const REPLACED_DRIVERS: [&str; 6] = ["", "default", BRIDGE, "overlay", "weave", "weavemesh"];
/// Beginning of the names of the bridge's options for the two address families.
const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_";

/// What the plan depends on, besides the project.
#[derive(Debug)]
pub(super) struct Host {
    /// Name of weave's IPAM driver for bridges.
    pub driver: String,
    /// Names and subnets of the cluster's networks, including the default network.
    pub subnets: Vec<(String, Cidr)>,
    /// Empty table, which tells the subnets that a network can have.
    pub space: network::Networks,
    /// The engine's networks, by name.
    pub docker_networks: BTreeMap<String, DockerNetwork>,
}

/// Network that the engine has.
#[derive(Clone, Debug, Default)]
pub(super) struct DockerNetwork {
    pub driver: String,
    /// Whether one of weave's IPAM drivers allocates its addresses.
    pub is_on_weave: bool,
    /// First IPv4 subnet.
    pub subnet: Option<Cidr>,
    /// Option [`STATIC_ADDRESSES`]; empty if there is none.
    pub static_addresses: String,
}

impl DockerNetwork {
    /// Returns whether this is a local network whose route would conflict with a network of the cluster that has this subnet.
    fn is_in_the_way_of(&self, subnet: Option<Cidr>) -> bool {
        let both = self.subnet.zip(subnet);

        !self.is_on_weave && both.is_some_and(|(own, wanted)| own.range().overlaps(wanted.range()))
    }
}

/// Network that moves to weave.
#[derive(Debug)]
pub(super) struct Move {
    /// Key in the Compose file.
    pub key: String,
    /// Name in Docker.
    pub name: String,
    /// Request for the network in the cluster.
    pub request: CreateNetwork,
    /// Whether this host has a use for the network. Otherwise the file gives it no subnet, so Docker can't create it.
    pub is_held: bool,
    pub has_ipv6: bool,
    /// Driver options besides the user's.
    pub options: Map<String, Value>,
    /// Value of `ipam.config`.
    pub subnets: Vec<Value>,
    /// Whether the user has given an `ipam.config`.
    pub replaces_subnets: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub moves: Vec<Move>,
    pub warnings: Vec<String>,
    pub needs_down: bool,
    /// Commands that create external networks.
    pub preparations: Vec<String>,
}

impl Plan {
    /// Plans all networks, or fails with a reason for each that cannot be on weave and has a service that runs `here`.
    pub fn new(project: &Project, here: &Services, host: &Host) -> Result<Self, Failure> {
        let mut plan = Self::default();
        let mut refusals = Vec::new();
        for (key, network) in &project.networks {
            let mut services = here.iter().filter_map(|name| project.services.get(name));
            let is_used = services.any(|service| service.networks.contains_key(key));
            let mut drivers = [network.driver.as_str(), network.ipam.driver.as_str()].into_iter();
            let foreign = drivers.find(|driver| *driver != host.driver && !REPLACED_DRIVERS.contains(driver));
            if network.external {
                if is_used {
                    plan.add_external(&network.name, host);
                }
            } else if let Some(driver) = foreign {
                plan.leave(key, driver);
            } else if let Err(reason) = plan.add(project, key, is_used, host) {
                let text = format!("The network {} cannot be on weave: {}", quoted(key), reason.text);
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
        Ok(plan)
    }

    /// Makes the project's private networks refuse services that are added later, as the file can't exclude those. This
    /// doesn't depend on the placement, because Compose replaces a network whose options change.
    pub fn refuse_new_services(&mut self, project: &Project) {
        for network in &mut self.moves {
            if network.name == format!("{}_{}", project.name, network.key) {
                network
                    .options
                    .insert(PLACED_PROJECT.to_owned(), "${COMPOSE_PROJECT_NAME}".into());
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

    fn add_external(&mut self, name: &str, host: &Host) {
        match host.docker_networks.get(name) {
            _ if name == network::DEFAULT => return,
            Some(existing) if existing.is_on_weave => return,
            Some(existing) if existing.driver != BRIDGE || name == BRIDGE => {
                return self.leave(name, &existing.driver);
            }
            Some(_) => self.warnings.push(format!(
                "The external network {name} is a bridge, which ends at this host. To replace it, take down all projects \
                 that use it, run 'docker network rm {name}', and create it as shown below."
            )),
            None => {}
        }
        if let Err(invalid) = name.parse::<NetworkName>() {
            self.warnings.push(format!("{invalid}."));
            return;
        }
        self.preparations.push(format!("weave network create {name}"));
    }

    fn add(&mut self, project: &Project, key: &str, is_used: bool, host: &Host) -> Outcome {
        let Some(network) = project.networks.get(key) else {
            return Ok(());
        };

        if network.name == network::DEFAULT {
            bail!("its name is that of the default network. Add 'external: true', or choose another name.");
        }
        let name = network.name.parse::<NetworkName>().map_err(Failure::error)?;
        check_options(network)?;

        let mut subnets = network.ipam.config.clone();
        subnets.retain(|entry| !is_ipv6(entry));
        let subnet = check_subnets(&network.name, &subnets, host)?;
        if subnets != network.ipam.config {
            self.warnings.push(format!(
                "The network {} loses its own IPv6 subnet, and any static addresses in it. Containers have IPv6 addresses \
                 if weave has the option ipv6.",
                quoted(key)
            ));
        }

        let existing = host.docker_networks.get(&network.name);
        if existing.is_some_and(|existing| existing.is_in_the_way_of(subnet)) {
            bail!(
                "Docker still uses its subnet for the project's old network. Run 'docker compose down', and repeat this command."
            );
        }

        let mut options = without_isolated_mode(network);
        let addresses = join(project.static_addresses(key), ",");
        self.needs_down |= existing.is_some_and(|existing| {
            existing.driver != BRIDGE || !existing.is_on_weave || existing.static_addresses != addresses
        });
        if !addresses.is_empty() {
            options.insert(STATIC_ADDRESSES.to_owned(), addresses.into());
        }

        let gateway = subnets
            .first()
            .and_then(|entry| entry["gateway"].as_str()?.parse().ok());
        self.moves.push(Move {
            key: key.to_owned(),
            name: network.name.clone(),
            request: CreateNetwork {
                name,
                subnet,
                internal: Some(network.internal),
                gateway,
            },
            // The file keeps a network that Docker still has in the project, so that `down` removes it.
            is_held: is_used || existing.is_some(),
            has_ipv6: false,
            options,
            subnets,
            replaces_subnets: !network.ipam.config.is_empty(),
        });

        Ok(())
    }

    /// Gives a planned network the subnet and the settings that the cluster has answered with.
    pub fn complete(&mut self, project: &Project, created: &CreatedNetwork, host: &Host) {
        let name = &created.network.name;
        let existing = host.docker_networks.get(name);
        self.needs_down |= existing.is_some_and(|existing| existing.subnet != created.network.subnet);

        for planned in self.moves.iter_mut().filter(|planned| planned.name == *name) {
            let Some(given) = project.networks.get(&planned.key) else {
                continue;
            };

            if given.enable_ipv6 && created.ipv6_subnet.is_none() {
                self.warnings.push(format!(
                    "The network {} has no IPv6 on weave. That needs weave's option ipv6, and a subnet in its pool.",
                    quoted(&planned.key)
                ));
            }

            planned.complete(given, created);
        }
    }

    /// Checks the project as Compose reads it with the new file, because its versions merge files differently.
    pub fn verify(&self, merged: &Project, host: &Host) -> Outcome {
        for planned in &self.moves {
            let is_as_planned = |network: &Network| {
                network.driver == BRIDGE
                    && network.ipam.driver == host.driver
                    && network.name == planned.name
                    && Some(network.internal) == planned.request.internal
                    && network.enable_ipv6 == planned.has_ipv6
                    && network.ipam.config.len() == planned.subnets.len()
            };

            // A network is missing if all its services run on other hosts.
            if !merged.networks.get(&planned.key).is_none_or(is_as_planned) {
                bail!(
                    "This version of Compose cannot override the network {}. Upgrade to 2.24.4 or later, or remove the \
                     network's ipam and enable_ipv6.",
                    quoted(&planned.key)
                );
            }
        }
        Ok(())
    }
}

impl Move {
    fn complete(&mut self, given: &Network, created: &CreatedNetwork) {
        let mut ipv4 = self.subnets.first().cloned().unwrap_or_else(|| json!({}));
        ipv4["subnet"] = json!(created.network.subnet);
        ipv4["gateway"] = json!(created.network.gateway);

        // With IPv6, Docker passes a published port's IPv6 clients to the container's IPv6 address, where it may not listen.
        let ipv6 = created.ipv6_subnet.as_ref().filter(|_| given.enable_ipv6);
        self.has_ipv6 = ipv6.is_some();

        self.subnets = vec![ipv4];
        self.subnets.extend(ipv6.map(|subnet| json!({"subnet": subnet})));

        self.options.extend(bridge_options(created));

        let given_mtu = given.driver_opts.get(MTU).and_then(|mtu| mtu.parse::<u32>().ok());
        if given_mtu.is_some_and(|mtu| (1..created.mtu).contains(&mtu)) {
            self.options.remove(MTU);
        }

        if let Some(others) = given.driver_opts.get(TRUSTED_INTERFACES) {
            let all = format!("{others}:{}", created.weave_bridge);
            self.options.insert(TRUSTED_INTERFACES.to_owned(), all.into());
        }
    }
}

/// Refuses the settings that a network on weave can't have.
fn check_options(network: &Network) -> Outcome {
    let option = |name: &str| {
        let value = network
            .driver_opts
            .get(&format!("com.docker.network.bridge.{name}"))?;
        weave_types::boolean(value)
    };

    if network.enable_ipv4 == Some(false) {
        bail!("every network of weave has IPv4. Remove enable_ipv4.");
    }
    if option("inhibit_ipv4") == Some(true) {
        bail!("weave needs the gateway's address on Docker's bridge. Remove the option inhibit_ipv4.");
    }
    if option("enable_icc") == Some(false) {
        bail!(
            "weave does not enforce its option com.docker.network.bridge.enable_icc. Replace that with a network policy \
             (docs/reference/policy.md)."
        );
    }

    Ok(())
}

/// Returns the options that replace the gateway mode `isolated`. That mode leaves the bridge of an internal network without the
/// address by which weave finds it, and weave keeps the containers of such a network from their host anyway.
fn without_isolated_mode(network: &Network) -> Map<String, Value> {
    let mut options = Map::new();

    for (name, value) in &network.driver_opts {
        if network.internal && name.starts_with(GATEWAY_MODE) && value == "isolated" {
            options.insert(name.clone(), "nat".into());
        }
    }

    options
}

/// Returns whether an entry of `ipam.config` has an IPv6 subnet.
fn is_ipv6(entry: &Value) -> bool {
    entry["subnet"]
        .as_str()
        .is_some_and(|subnet| subnet.contains(':'))
}

/// Checks the IPv4 entries of `ipam.config`, so that a conflict shows before any network is created. Returns their subnet.
fn check_subnets(name: &str, entries: &[Value], host: &Host) -> Result<Option<Cidr>, Failure> {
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
