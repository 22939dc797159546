//! Verdicts for `weave policy check` (control.md 6.5).

use std::net::{IpAddr, SocketAddr};

use futures_util::future::OptionFuture;

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict, Side};
use weave_linux::underlay;
use weave_node::policy::PolicyView;
use weave_node::{Detail, RequestError};
use weave_policy::domains::{NameRules, Resolution};
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{PolicyError, explain, sandbox};
use weave_types::hostname::Hostname;

use super::{Inspector, TIMEOUT, defuse};
use crate::messages::{Outcome, Probe, Request, RunProbe, Test};
use crate::probe::{self, Resolver};

/// Maximum number of [`CheckConnection::names`] that are looked up.
const MAX_NAMES: usize = 64;
const OTHER_DNS: &str = "a rule has this name, but the container does not ask WeaveDNS: start it with --net=weave, or with $(weave dns-args)";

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
            to,
            names,
            port,
        } = &request;
        let port = Port::from(*port);
        let sources = explain::addresses(&world, from).map_err(RequestError::bad)?;
        let source = *sources
            .first()
            .ok_or_else(|| RequestError::bad(PolicyError::NoContainer(from.clone())))?;
        let rules = name_rules(&world, source);
        let name = names
            .first()
            .unwrap_or(to)
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let targets = explain::addresses(&world, to);
        let resolver = OptionFuture::from(
            (targets.is_err() || rules.has_names()).then(|| self.resolver_of(&world, source)),
        )
        .await
        .flatten();
        let fixed = resolver.as_ref().and_then(|own| own.fixed_address(&name));
        let local = Vec::from_iter(
            self.0
                .dns
                .iter()
                .flat_map(|dns| dns.resolve_locally(source, &name)),
        );
        let is_listed = rules.may_resolve(&name) || local.iter().any(|one| rules.may_resolve(&one.name));
        // Any other single label is a mistyped container.
        let may_resolve =
            to.contains('.') && to.parse::<Hostname>().is_ok() || fixed.is_some() || !local.is_empty();
        let is_domain = matches!(targets, Err(PolicyError::NoContainer(_))) && may_resolve;
        let (target, mut resolutions) = match targets {
            Ok(targets) => (
                to.clone(),
                self.local_resolutions(source, names.iter().chain([to]), &targets),
            ),
            Err(error) if !is_domain => return Err(RequestError::bad(error)),
            Err(_) if let Some(address) = fixed => (address.to_string(), Vec::new()),
            Err(_) if !is_listed => return Ok(unlisted(&world, source, name, port)),
            Err(_) if let Some(first) = local.first() => (first.address.to_string(), local.clone()),
            Err(unknown) => {
                let found = self.resolve(source, &name).await;
                let resolution = found.ok_or_else(|| {
                    RequestError::bad(format!("{unknown}; DNS has no address for it either"))
                })?;
                (resolution.address.to_string(), vec![resolution])
            }
        };

        resolutions.retain(|resolution| rules.has(&resolution.name));
        let mut hint = match target.parse() {
            Ok(address) if resolutions.iter().all(|resolution| !resolution.is_local) => world
                .private_address_hint(
                    source,
                    &Resolution {
                        address,
                        name: name.clone(),
                        is_local: false,
                    },
                    port,
                ),
            _ => None,
        };
        if !resolutions.is_empty() && !self.is_asked_by(&world, resolver.as_ref()) {
            resolutions.clear();
            hint = Some(OTHER_DNS.to_owned());
        }

        let kernel = self.0.host.policy();
        kernel.add_resolutions(&mut world).await;
        for resolution in &resolutions {
            world.assume_resolution(source, resolution);
        }
        let question = (from.as_str(), target.as_str(), port);
        let mut verdict = kernel
            .check(&world, &self.0.node.networks(), question, &(self.0.forwarded)())
            .await?;
        if let Some(side) = verdict.sides.first_mut().filter(|side| side.denied) {
            side.near_miss = hint.or(side.near_miss.take());
        }
        if is_domain {
            verdict.to = format!("{name} ({})", verdict.to);
        }
        verdict.looked_up = resolutions.first().map(|resolution| resolution.name.clone());
        if !verdict.denied && !local.is_empty() && !is_listed {
            verdict.warnings.push(format!(
                "{} may reach {}, but its label does not list the name {name}",
                verdict.from, verdict.to
            ));
            verdict.looked_up = Some(name);
        }
        if !verdict.denied
            && let Ok(target) = target.parse()
        {
            self.follow_to_host(&world, [source, target], port, &mut verdict)
                .await?;
        }
        Ok(verdict)
    }

    /// If the target is another host, adds its verdict on the container that it publishes or exports at that port.
    async fn follow_to_host(
        &self,
        world: &World,
        [source, target]: [IpAddr; 2],
        port: Port,
        verdict: &mut ConnectionVerdict,
    ) -> Result<(), RequestError> {
        let is_known = world.host.contains(&target) || world.workload(target).is_some();
        if is_known || self.0.host.config().is_kubernetes || world.policies().next().is_none() {
            return Ok(());
        }
        let report = (self.0.report)(Detail::All).await?;
        let mut connections = report.router.peers.iter().flat_map(|peer| &peer.connections);
        let found = connections.find(|one| {
            one.name != report.router.name
                && one.address.parse().is_ok_and(|at: SocketAddr| at.ip() == target)
        });
        let Some(host) = found else { return Ok(()) };
        // This host masquerades its containers.
        let address = match underlay::path_to(self.0.host.netlink(), target).await {
            Ok(path) if world.port_of(source).is_some() => path.source,
            _ => source,
        };
        let request = CheckConnection {
            from: address.to_string(),
            to: target.to_string(),
            names: Vec::new(),
            port: port.into(),
        };
        let question = Request::Probe(
            host.name.clone(),
            Probe {
                address,
                test: Test::Check(request),
            },
        );
        let mut answer = self
            .ask(
                host.name.parse().map_err(RequestError::internal)?,
                &question,
                TIMEOUT,
            )
            .await
            .unwrap_or_default();
        defuse(&mut answer);
        let Ok(Outcome::Checked(there)) = serde_json::from_value(answer) else {
            verdict.warnings.push(format!(
                "{target} is a host that gave no verdict: if it publishes this port, run the command there"
            ));
            return Ok(());
        };
        for side in seen_from_here(*there, world)
            .sides
            .into_iter()
            .filter(|side| side.translated_peer.is_some())
        {
            verdict
                .sides
                .retain(|known| known.is_egress || known.is_container);
            verdict.denied |= side.denied;
            verdict.sides.push(side);
        }
        Ok(())
    }

    /// Returns the settings of a container on this host. A namespace without a process has none.
    async fn resolver_of(&self, world: &World, address: IpAddr) -> Option<Resolver> {
        let container = probe::container_at(self.0.host.netlink(), world, address)
            .await
            .ok()?;
        container.pid?;
        Resolver::of(Some(container)).await.ok()
    }

    /// Returns whether WeaveDNS gets the queries of a container, as far as its settings are known.
    fn is_asked_by(&self, world: &World, resolver: Option<&Resolver>) -> bool {
        // WeaveDNS answers in place of Docker's server, which is on the loopback interface.
        let is_ours =
            |server: &SocketAddr| server.ip().is_loopback() || world.exempt.contains_key(&server.ip());
        self.0.dns.is_some() && resolver.is_none_or(|resolver| resolver.servers.iter().any(is_ours))
    }

    /// Returns the lookups in WeaveDNS that would lead a container from one of `names` to one of `targets`.
    fn local_resolutions<'a>(
        &self,
        source: IpAddr,
        names: impl Iterator<Item = &'a String>,
        targets: &[IpAddr],
    ) -> Vec<Resolution> {
        let Some(dns) = &self.0.dns else { return Vec::new() };
        let all = names
            .take(MAX_NAMES)
            .flat_map(|name| dns.resolve_locally(source, name));
        all.filter(|resolution| targets.contains(&resolution.address))
            .collect()
    }

    /// Returns one address of an outside name.
    async fn resolve(&self, source: IpAddr, name: &str) -> Option<Resolution> {
        let address = match &self.0.dns {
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
        reason: sandbox::refusal(world.workload(source)),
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
