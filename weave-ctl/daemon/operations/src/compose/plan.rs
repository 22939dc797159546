//! Decides what happens to each network of a project. No I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use weave_docker::plugin::options::{OUTBOUND_IPV6, PLACED_PROJECT, STATIC_ADDRESSES};
use weave_types::address::Cidr;
use weave_types::network::{self, NetworkName};

use super::project::{Network, Project, Services, join};
use crate::{Failure, Outcome};

/// Drivers that weave's takes the place of. `weave` lets Docker allocate addresses, which then repeat on other hosts.
const REPLACED_DRIVERS: [&str; 5] = ["", "default", "bridge", "overlay", "weave"];
/// Option of Docker's drivers that weave's has too.
const MTU: &str = "com.docker.network.driver.mtu";

/// What the plan depends on, besides the project.
#[derive(Debug)]
pub(super) struct Host {
    /// Name of weave's network and IPAM drivers.
    pub driver: String,
    /// Names and subnets of the cluster's networks, including the default network.
    pub subnets: Vec<(String, Cidr)>,
    /// Empty table, which tells the subnets that a network can have.
    pub space: network::Networks,
    /// Drivers of the engine's networks, by name.
    pub docker_networks: BTreeMap<String, String>,
    /// Their option [`STATIC_ADDRESSES`], by name.
    pub static_addresses: BTreeMap<String, String>,
}

/// Network that moves to weave.
#[derive(Debug)]
pub(super) struct Move {
    /// Key in the Compose file.
    pub key: String,
    /// Name in Docker.
    pub name: String,
    pub is_internal: bool,
    pub disables_ipv6: bool,
    /// Further driver options.
    pub options: Map<String, Value>,
    /// New value of `ipam.config`, if it changes.
    pub subnets: Option<Vec<Value>>,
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
            } else if let Err(reason) = plan.add(project, key, network, host) {
                let text = format!(
                    "The network {} cannot be on weave: {}",
                    key.escape_debug(),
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
            "The network {name} keeps its driver {driver}, so weave does not connect it across hosts."
        ));
    }

    fn add_external(&mut self, name: &str, host: &Host) {
        let ours = &host.driver;
        match host.docker_networks.get(name) {
            _ if name == network::DEFAULT => return,
            Some(driver) if driver == ours => return,
            Some(driver) if driver != "bridge" || name == "bridge" => return self.leave(name, driver),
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

    fn add(&mut self, project: &Project, key: &str, network: &Network, host: &Host) -> Outcome {
        if network.name == network::DEFAULT {
            bail!("its name is that of the default network. Add 'external: true', or choose another name.");
        }
        network.name.parse::<NetworkName>().map_err(Failure::error)?;
        if network.enable_ipv4 == Some(false) {
            bail!("every network of weave has IPv4. Remove enable_ipv4.");
        }
        self.check_options(key, network)?;
        let mut kept = network.ipam.config.clone();
        kept.retain(|entry| !is_ipv6(entry));
        check_subnets(&network.name, &kept, host)?;
        if network.enable_ipv6 || kept != network.ipam.config {
            self.warnings.push(format!(
                "The network {key} loses its own IPv6 subnet, and any static addresses in it. Containers have IPv6 addresses \
                 if weave has the option ipv6."
            ));
        }
        let existing = host.docker_networks.get(&network.name);
        self.needs_down |= existing.is_some_and(|driver| *driver != host.driver);
        let mut options = Map::new();
        if network.enable_ipv6 {
            options.insert(OUTBOUND_IPV6.to_owned(), "true".into());
        }
        if network.enable_ipv6 && !network.internal {
            self.warnings.push(format!(
                "enable_ipv6 of the network {key} applies to the published ports of all weave containers on this host: IPv6 \
                 clients then need a server that listens on IPv6. 'weave doctor' names those that don't."
            ));
        }
        let addresses = join(project.static_addresses(key), ",");
        let reserved = host
            .static_addresses
            .get(&network.name)
            .map_or("", String::as_str);
        self.needs_down |= existing.is_some() && reserved != addresses;
        if !addresses.is_empty() {
            options.insert(STATIC_ADDRESSES.to_owned(), addresses.into());
        }
        self.moves.push(Move {
            options,
            key: key.to_owned(),
            name: network.name.clone(),
            is_internal: network.internal,
            disables_ipv6: network.enable_ipv6,
            subnets: (kept != network.ipam.config).then_some(kept),
        });
        Ok(())
    }

    /// Refuses the options without which more could be reached than before.
    fn check_options(&mut self, key: &str, network: &Network) -> Outcome {
        for (option, value) in &network.driver_opts {
            let is_off = weave_types::boolean(value) == Some(false);
            let instead = match option.trim_start_matches("com.docker.network.bridge.") {
                "enable_icc" if is_off => "a network policy (docs/reference/policy.md)",
                "enable_ip_masquerade" if is_off && !network.internal => "'internal: true'",
                "host_binding_ipv4" if value != "0.0.0.0" => "an address in each entry of 'ports'",
                "com.docker.network.enable_ipv6" if is_off => continue,
                own if own == MTU || own.starts_with("works.weave.") => continue,
                _ => {
                    self.warnings.push(format!(
                        "The option {option} of the network {key} has no effect on weave."
                    ));
                    continue;
                }
            };
            bail!("weave does not enforce its option {option}. Replace that with {instead}.");
        }
        Ok(())
    }

    /// Checks the project as Compose reads it with the new file, because its versions merge files differently.
    pub fn verify(&self, merged: &Project, host: &Host) -> Outcome {
        for planned in &self.moves {
            let is_as_planned = |network: &Network| {
                network.driver == host.driver
                    && network.ipam.driver == host.driver
                    && network.name == planned.name
                    && network.internal == planned.is_internal
                    && !network.enable_ipv6
                    && !network.ipam.config.iter().any(is_ipv6)
            };
            // A network is missing if all its services run on other hosts.
            if !merged.networks.get(&planned.key).is_none_or(is_as_planned) {
                bail!(
                    "This version of Compose cannot override the network {}. Upgrade to 2.24.4 or later, or remove the \
                     network's ipam and enable_ipv6.",
                    planned.key
                );
            }
        }
        Ok(())
    }
}

/// Returns whether an entry of `ipam.config` has an IPv6 subnet.
fn is_ipv6(entry: &Value) -> bool {
    entry["subnet"]
        .as_str()
        .is_some_and(|subnet| subnet.contains(':'))
}

/// Checks the IPv4 entries of `ipam.config`, so that a conflict shows before the user takes the project down.
fn check_subnets(name: &str, entries: &[Value], host: &Host) -> Outcome {
    let mut subnets = entries
        .iter()
        .filter_map(|entry| entry["subnet"].as_str()?.parse::<Cidr>().ok());
    let Some(subnet) = subnets.next().map(Cidr::network) else {
        return Ok(());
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
    // The plugin would make it a part of the default network.
    if !host.space.admits(subnet) {
        bail!(
            "its subnet {subnet} is reserved, or needs host keys (docs/reference/networks.md). Choose another subnet, or remove it."
        );
    }
    Ok(())
}
