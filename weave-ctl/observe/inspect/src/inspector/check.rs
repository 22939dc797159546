//! Verdicts for `weave policy check` (control.md 6.5).

use std::net::IpAddr;

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict, Side};
use weave_node::RequestError;
use weave_node::policy::PolicyView;
use weave_policy::domains::{NameRules, Resolution};
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{PolicyError, explain, sandbox};
use weave_types::hostname::Hostname;

use super::Inspector;
use crate::messages::{Outcome, Probe, RunProbe, Test};

/// Maximum number of [`CheckConnection::names`] that are looked up.
const MAX_NAMES: usize = 64;

impl Inspector {
    /// Says whether a connection is allowed, and why.
    ///
    /// # Errors
    /// If an end is unknown, the kernel cannot be asked, or the daemon is stopping.
    pub async fn check(&self, request: CheckConnection) -> Result<ConnectionVerdict, RequestError> {
        let mut warnings = self.0.node.policies_enforced().await?;
        self.0.host.settle().await?;
        let view = self.0.node.policy_view().await?;
        let outcome = match self.question_for_sender(&view, &request) {
            Some(question) => Some(self.run_probe(question).await?),
            None => None,
        };
        if let Some(Outcome::Failed(why)) = &outcome {
            warnings.push(format!("only the source's host knows its lookups and its other interfaces, and gave no verdict: {why}"));
        }
        let mut verdict = match outcome {
            Some(Outcome::Checked(verdict)) => seen_from_here(*verdict, &view.world),
            _ => self.check_here(view.world, request).await?,
        };
        verdict.warnings.extend(warnings);
        Ok(verdict)
    }

    /// Returns the question for the host of the source, if the verdict depends on something that only that host knows.
    fn question_for_sender(&self, view: &PolicyView, request: &CheckConnection) -> Option<RunProbe> {
        let world = &view.world;
        let address = *explain::addresses(world, &request.from).ok()?.first()?;
        let peer = view.hosts.get(&address)?.to_string();
        let targets = explain::addresses(world, &request.to).unwrap_or_default();
        let forwarded = (self.0.forwarded)();
        let is_service = |target: &IpAddr| {
            forwarded
                .iter()
                .any(|one| one.frontend == (*target, request.port.number).into())
        };
        let is_container = targets.iter().any(|target| world.holders.contains_key(target));
        if targets.iter().any(is_service) || is_container && !name_rules(world, address).has_names() {
            return None;
        }
        let test = Test::Check(request.clone());
        Some(RunProbe {
            peer,
            probe: Probe { address, test },
        })
    }

    /// As [`Self::check`], with the knowledge of this host alone.
    pub(super) async fn check_here(
        &self,
        mut world: World,
        request: CheckConnection,
    ) -> Result<ConnectionVerdict, RequestError> {
        let CheckConnection {
            from,
            mut to,
            mut names,
            port,
        } = request;
        let sources = explain::addresses(&world, &from).map_err(RequestError::bad)?;
        let source = *sources
            .first()
            .ok_or_else(|| RequestError::bad(PolicyError::NoContainer(from.clone())))?;
        let rules = name_rules(&world, source);
        let mut outside = None;
        let mut resolutions = match explain::addresses(&world, &to) {
            Ok(targets) => {
                names.push(to.clone());
                self.local_resolutions(source, &names, &targets)
            }
            Err(unknown @ PolicyError::NoContainer(_))
                if to.contains('.') && to.parse::<Hostname>().is_ok() =>
            {
                let name = to.trim_end_matches('.').to_ascii_lowercase();
                if !rules.may_resolve(&name) {
                    return Ok(unlisted(&world, source, name, port.into()));
                }
                let found = self.resolve(source, &name).await;
                let resolution = found.ok_or_else(|| {
                    RequestError::bad(format!("{unknown}; DNS has no address for it either"))
                })?;
                to = resolution.address.to_string();
                outside = Some(resolution.clone());
                vec![resolution]
            }
            Err(error) => return Err(RequestError::bad(error)),
        };
        resolutions.retain(|resolution| self.0.dns.is_some() && rules.has(&resolution.name));

        let kernel = self.0.host.policy();
        kernel.add_resolutions(&mut world).await;
        for resolution in &resolutions {
            world.assume_resolution(source, resolution);
        }
        let question = (from.as_str(), to.as_str(), port.into());
        let mut verdict = kernel
            .check(&world, &self.0.node.networks(), question, &(self.0.forwarded)())
            .await?;
        verdict.looked_up = resolutions.first().map(|resolution| resolution.name.clone());
        if let Some(resolution) = outside {
            verdict.to = format!("{} ({})", resolution.name, verdict.to);
            if let Some(side) = verdict.sides.first_mut().filter(|side| side.denied) {
                side.near_miss = world
                    .private_address_hint(source, &resolution)
                    .or(side.near_miss.take());
            }
        }
        Ok(verdict)
    }

    /// Returns the lookups in WeaveDNS that would lead a container from one of `names` to one of `targets`.
    fn local_resolutions(&self, source: IpAddr, names: &[String], targets: &[IpAddr]) -> Vec<Resolution> {
        let Some(dns) = &self.0.dns else { return Vec::new() };
        let all = names
            .iter()
            .take(MAX_NAMES)
            .flat_map(|name| dns.resolve_locally(source, name));
        all.filter(|resolution| targets.contains(&resolution.address))
            .collect()
    }

    /// Returns one address of a name.
    async fn resolve(&self, source: IpAddr, name: &str) -> Option<Resolution> {
        let address = match &self.0.dns {
            Some(dns) if let Some(local) = dns.resolve_locally(source, name).into_iter().next() => {
                return Some(local);
            }
            Some(dns) => dns.resolve_outside(source, name).await?,
            None => tokio::net::lookup_host((name, 0)).await.ok()?.min()?.ip(),
        };
        Some(Resolution {
            address,
            name: name.to_owned(),
            is_local: false,
        })
    }
}

fn name_rules(world: &World, source: IpAddr) -> NameRules {
    world
        .workload(source)
        .and_then(|workload| world.name_rules(workload))
        .unwrap_or_default()
}

/// Corrects which ends run elsewhere in the verdict of another host.
fn seen_from_here(mut verdict: ConnectionVerdict, world: &World) -> ConnectionVerdict {
    for side in &mut verdict.sides {
        let mut local = world.ports.values().flat_map(|port| &port.workload);
        let is_local = side.is_remote && local.any(|workload| workload.to_string() == side.name);
        side.is_remote = side.is_container && !is_local;
    }
    verdict
}

/// Returns the verdict on a name that a sandbox can't resolve.
fn unlisted(world: &World, source: IpAddr, name: String, port: Port) -> ConnectionVerdict {
    let from = world
        .workload(source)
        .map(ToString::to_string)
        .unwrap_or_default();
    let side = Side {
        name: from.clone(),
        is_egress: true,
        is_container: true,
        is_remote: world.port_of(source).is_none(),
        denied: true,
        reason: sandbox::UNLISTED_NAME.to_owned(),
        ..Side::default()
    };
    ConnectionVerdict {
        denied: true,
        from,
        to: name,
        port: port.to_string(),
        sides: vec![side],
        ..ConnectionVerdict::default()
    }
}
