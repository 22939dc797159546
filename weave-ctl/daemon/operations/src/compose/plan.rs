//! Decides what happens to each network of a project. No I/O.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::Value;
use weave_types::address::Cidr;
use weave_types::network::{self, NetworkName};

use super::project::{Network, Project};
use crate::{Failure, Outcome};

/// Drivers that weave's takes the place of. `weave` lets Docker allocate addresses, which then repeat on other hosts.
const REPLACED_DRIVERS: [&str; 5] = ["", "default", "bridge", "overlay", "weave"];
/// Prefix length of the largest subnet that is suggested.
const SUGGESTED_PREFIX: u8 = 22;

/// What the plan depends on, besides the project.
#[derive(Debug)]
pub(super) struct Host {
    /// Name of weave's network and IPAM drivers.
    pub driver: String,
    pub pool: Cidr,
    /// Names and subnets of the cluster's networks.
    pub subnets: Vec<(String, Cidr)>,
    /// Drivers of the engine's networks, by name.
    pub docker_networks: BTreeMap<String, String>,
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
    /// Subnets that cannot be suggested.
    taken: Vec<Cidr>,
}

impl Plan {
    /// Plans all networks, or fails with a reason for each that cannot be on weave.
    pub fn new(project: &Project, host: &Host) -> Result<Self, Failure> {
        let mut plan = Self::default();
        let given = project.networks.values().flat_map(|network| &network.ipam.config);
        plan.taken
            .extend(given.filter_map(|entry| subnet_within(entry, host.pool)));
        plan.taken.extend(host.subnets.iter().map(|(_, subnet)| *subnet));
        let mut refusals = Vec::new();
        for (key, network) in &project.networks {
            let mut drivers = [network.driver.as_str(), network.ipam.driver.as_str()].into_iter();
            let foreign = drivers.find(|driver| *driver != host.driver && !REPLACED_DRIVERS.contains(driver));
            if network.external {
                plan.add_external(&network.name, host);
            } else if let Some(driver) = foreign {
                plan.leave(key, driver);
            } else if let Err(reason) = plan.add(key, network, project, host) {
                refusals.push(format!(
                    "The network {} cannot be on weave: {}",
                    key.escape_debug(),
                    reason.text
                ));
            }
        }
        if !refusals.is_empty() {
            bail!("{}", refusals.join("\n"));
        }
        Ok(plan)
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

    fn add(&mut self, key: &str, network: &Network, project: &Project, host: &Host) -> Outcome {
        if network.name == network::DEFAULT {
            bail!("its name is that of the default network. Add 'external: true', or choose another name.");
        }
        network.name.parse::<NetworkName>().map_err(Failure::error)?;
        if network.enable_ipv4 == Some(false) {
            bail!("every network of weave has IPv4. Remove enable_ipv4.");
        }
        self.check_options(key, network)?;
        let subnet = self.choose_subnet(key, network, host)?;
        self.check_addresses(&project.static_addresses(key), subnet, network, host)?;
        if network.enable_ipv6 {
            self.warnings.push(format!(
                "enable_ipv6 of the network {key} is turned off. Containers have IPv6 addresses if weave has the option ipv6."
            ));
        }
        let existing = host.docker_networks.get(&network.name);
        self.needs_down |= existing.is_some_and(|driver| *driver != host.driver);
        let mut kept = network.ipam.config.clone();
        kept.retain(|entry| subnet_within(entry, host.pool).is_some());
        self.moves.push(Move {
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
                own if own.starts_with("works.weave.") => continue,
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

    /// Returns the given subnet that the network keeps. One outside the pool would not be isolated.
    fn choose_subnet(&mut self, key: &str, network: &Network, host: &Host) -> Result<Option<Cidr>, Failure> {
        let pool = host.pool;
        let mut kept = None;
        for entry in &network.ipam.config {
            let Some(subnet) = subnet_within(entry, pool) else {
                self.warnings.push(format!(
                    "The network {key} loses its subnet {}, which is outside weave's pool {pool}. Update settings that name \
                     these addresses, such as lists of trusted proxies.",
                    entry["subnet"].as_str().unwrap_or_default()
                ));
                continue;
            };
            if kept.is_some() {
                bail!("it has several IPv4 subnets. Keep one.");
            }
            let mut others = host.subnets.iter().filter(|(name, _)| *name != network.name);
            if let Some((name, _)) = others.find(|(_, other)| other.range().overlaps(subnet.range())) {
                bail!(
                    "its subnet {subnet} overlaps that of the network {name}. {}",
                    self.suggest(network, host)
                );
            }
            kept = Some(subnet);
        }
        Ok(kept)
    }

    fn check_addresses(
        &mut self,
        addresses: &[(&str, &str)],
        subnet: Option<Cidr>,
        network: &Network,
        host: &Host,
    ) -> Outcome {
        for (service, address) in addresses {
            let Ok(ip) = address.parse::<Ipv4Addr>() else {
                bail!(
                    "{service} has the static address {address}, but only IPv4 addresses can be chosen. Remove it."
                );
            };
            if !subnet.is_some_and(|subnet| subnet.range().contains(ip.into())) {
                let advice = self.suggest(network, host);
                bail!(
                    "{service} has the static address {address}, which must be in a given subnet within weave's pool {}. {advice}",
                    host.pool
                );
            }
        }
        Ok(())
    }

    /// Returns advice with a subnet that works, another one for each network.
    fn suggest(&mut self, network: &Network, host: &Host) -> String {
        let existing = host.subnets.iter().find(|(name, _)| *name == network.name);
        let existing = existing.map(|(_, subnet)| *subnet);
        let Some(subnet) = existing.or_else(|| self.free_subnet(network, host.pool)) else {
            return "The pool has no free subnet: 'weave network ls' shows what uses it.".to_owned();
        };
        self.taken.push(subnet);
        format!("Use the subnet {subnet} and addresses in it, or remove the subnet and the static addresses.")
    }

    fn free_subnet(&self, network: &Network, pool: Cidr) -> Option<Cidr> {
        let given = network.ipam.config.iter().find_map(subnet_of);
        let shortest = SUGGESTED_PREFIX.max(pool.prefix_len + 2);
        let prefix_len = given.map_or(shortest, |given| given.prefix_len.max(shortest));
        let size = usize::try_from(Cidr { prefix_len, ..pool }.size()).ok()?;
        let starts = (pool.range().start..pool.range().end).step_by(size);
        let mut candidates = starts.map(|addr| Cidr { addr, prefix_len });
        candidates.rfind(|one| !self.taken.iter().any(|taken| taken.range().overlaps(one.range())))
    }

    /// Checks the project as Compose reads it with the new file, because its versions merge files differently.
    pub fn verify(&self, merged: &Project, host: &Host) -> Outcome {
        for planned in &self.moves {
            let is_as_planned = |network: &Network| {
                let mut subnets = network.ipam.config.iter();
                network.driver == host.driver
                    && network.ipam.driver == host.driver
                    && network.name == planned.name
                    && network.internal == planned.is_internal
                    && !network.enable_ipv6
                    && subnets.all(|entry| subnet_within(entry, host.pool).is_some())
            };
            if !merged.networks.get(&planned.key).is_some_and(is_as_planned) {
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

/// Returns the IPv4 subnet of an entry of `ipam.config`.
fn subnet_of(entry: &Value) -> Option<Cidr> {
    Cidr::parse_subnet(entry["subnet"].as_str()?).ok()
}

fn subnet_within(entry: &Value, pool: Cidr) -> Option<Cidr> {
    subnet_of(entry)
        .filter(|subnet| subnet.prefix_len >= pool.prefix_len && pool.range().contains(subnet.addr))
}
