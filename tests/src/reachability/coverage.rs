//! Plays the changes of a seed without a lab, to tell what its test covers. Any edit of the random
//! draws gives a seed other changes.

use std::collections::BTreeSet;

use anyhow::Result;

use super::changes::{ConfigChange, ConfigGenerator, Stage};
use super::config::{
    AttachMethod, Config, Container, DEFAULT, MEMBER, Membership, SUBNETS, ServiceKind, in_subnet,
    network_of,
};
use super::model::ExpectedOutcome;
use super::probes::{self, Probe};
use crate::random::Random;

/// Something that a configuration of a seed has when it is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// The hosts began as Weave Net.
    Migrated,
    /// The hosts share a password.
    Password,
    /// A member without a scope runs a container.
    Member,
    /// The member's scope is the only reason why a probe is blocked.
    ScopeBlocks,
    /// The member has been refused a subnet outside its scope.
    ScopeRefuses,
    /// Hosts with keys use the fast path, in trusted subnets.
    TrustedFastPath,
    /// A host runs with `--no-fastdp`.
    NoFastPath,
    /// A container of Docker's plugin is only on named networks, and its host routes into the
    /// default network. Only the networks keep it from a container there.
    PluginBesideExpose,
    /// A container is attached through CNI.
    Cni,
    /// A container has an `eth0` on `docker0`.
    Docker0,
    /// A container has the label `weave.egress`.
    Sandbox,
    /// A policy is in force.
    Policy,
    /// A host exports a port.
    Export,
    /// A host imports a port.
    Import,
    /// A host routes a port to an import.
    Route,
}

/// Returns the features of a seed's configurations.
///
/// # Errors
/// Never, as no command runs.
pub fn coverage(seed: u64) -> Result<BTreeSet<Feature>> {
    let mut dice = ConfigGenerator::new(seed);
    let mut rehearsal = DryRun {
        config: dice.launch_options(),
        features: BTreeSet::new(),
    };
    dice.play(&mut rehearsal)?;
    Ok(rehearsal.features)
}

/// Stage that only keeps the configuration, and makes up the addresses that weave would allocate.
struct DryRun {
    config: Config,
    features: BTreeSet<Feature>,
}

impl Stage for DryRun {
    fn config(&self) -> &Config {
        &self.config
    }

    fn change(&mut self, host: usize, change: &ConfigChange) -> Result<()> {
        if !self.config.permits(host, change) {
            if matches!(change, ConfigChange::Expose { .. }) {
                self.features.insert(Feature::ScopeRefuses);
            }
            return Ok(());
        }

        self.config.apply(host, change);
        for container in self.config.containers.values_mut() {
            let last = 10 + container.number as u8;
            let subnets = container.subnets.iter();
            container.addresses = subnets.map(|subnet| in_subnet(*subnet, last)).collect();
        }
        for subnet in SUBNETS {
            let own = &mut self.config.hosts[host].subnets[subnet];
            own.address = own.is_open().then(|| in_subnet(subnet, 1 + host as u8));
        }
        Ok(())
    }

    fn examine_absence(&mut self) -> Result<()> {
        Ok(())
    }

    fn examine_names(&mut self) -> Result<()> {
        Ok(())
    }

    fn examine(&mut self, seed: u64) -> Result<()> {
        let config = &self.config;
        if config.is_revoked {
            return Ok(());
        }

        let has_container = |test: fn(&Container) -> bool| config.containers.values().any(test);
        let has_service = |kind| {
            let mut services = config.hosts.iter().flat_map(|host| &host.services);
            services.any(|service| service.kind == kind)
        };
        let is_plain_member = config.membership == Membership::Keys && config.scope.is_none();
        let probes = probes::all(config, &mut Random::new(seed));

        let found = [
            (Feature::Migrated, config.began_as_weave_net),
            (Feature::Password, config.membership == Membership::Password),
            (
                Feature::Member,
                is_plain_member && has_container(|container| container.host == MEMBER),
            ),
            (Feature::ScopeBlocks, scope_blocks(config, &probes)),
            (
                Feature::TrustedFastPath,
                config.is_trusted && config.has_clear_fast_path(),
            ),
            (
                Feature::NoFastPath,
                config.hosts.iter().any(|host| host.no_fastdp),
            ),
            (
                Feature::PluginBesideExpose,
                probes.iter().any(|probe| is_beside_expose(config, probe)),
            ),
            (
                Feature::Cni,
                has_container(|container| container.method == AttachMethod::Cni),
            ),
            (
                Feature::Docker0,
                has_container(|container| {
                    container.eth0.is_some() && container.method != AttachMethod::Plugin
                }),
            ),
            (
                Feature::Sandbox,
                has_container(|container| container.sandbox.is_some()),
            ),
            (Feature::Policy, !config.policies.is_empty()),
            (Feature::Export, has_service(ServiceKind::Export)),
            (Feature::Import, has_service(ServiceKind::Import)),
            (Feature::Route, has_service(ServiceKind::Route)),
        ];

        for (feature, is_found) in found {
            if is_found {
                self.features.insert(feature);
            }
        }
        Ok(())
    }
}

fn scope_blocks(config: &Config, probes: &[Probe]) -> bool {
    if config.scope.is_none() {
        return false;
    }

    let unlimited = Config {
        scope: None,
        ..config.clone()
    };
    let mut answered = probes
        .iter()
        .filter(|probe| matches!(unlimited.expect(probe), ExpectedOutcome::Answered(_)));
    answered.any(|probe| config.expect(probe) == ExpectedOutcome::Blocked)
}

/// Returns whether a probe is one of [`Feature::PluginBesideExpose`].
fn is_beside_expose(config: &Config, probe: &Probe) -> bool {
    let to = *probe.to.ip();
    let (Some(sender), Some(target)) = (config.container_at(probe.source), config.container_at(to))
    else {
        return false;
    };

    let is_to_default = network_of(to) == Some(DEFAULT) && !sender.shares_network(to);
    let is_routed = config.hosts[MEMBER].forwards && config.presence(MEMBER, to).is_exposed;
    let is_allowed =
        config.may_send(sender, probe.to) && config.admits(target, probe.source, probe.to.port());
    sender.uses_gateway() && is_to_default && is_routed && is_allowed
}
