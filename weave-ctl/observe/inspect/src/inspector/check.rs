//! Verdicts for `weave policy check` (control.md 6.5). `Inspector::check` resolves the destination
//! as the source container would, and asks the kernel's rules for a `ConnectionVerdict`. It
//! consults other hosts when they know more: the source's host, or a host that publishes the
//! destination port.

use std::net::{IpAddr, SocketAddr};

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict, Side};
use weave_netlink::underlay;
use weave_node::policy::PolicyView;
use weave_node::{ReportDetail, RequestError};

use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{PolicyError, explain};
use weave_reconciler::policy::without_this_host;
use weave_types::address::IpNetwork;
use weave_types::network::{NetworkEntry, Networks};

use super::lookup::{LookupRefusal, name_rules};
use super::{Inspector, TIMEOUT, defuse};
use crate::messages::{InspectRequest, Outcome, Probe, RunProbe, Test};

/// Another host at which a connection arrives.
struct TargetHost {
    /// Peer name of the host.
    peer: String,
    /// Source address of the connection as that host sees it.
    source: IpAddr,
}

impl Inspector {
    /// Says whether a connection is allowed, and why.
    ///
    /// # Errors
    /// If an end is unknown, the kernel cannot be asked, or the daemon is stopping.
    pub async fn check(&self, request: CheckConnection) -> Result<ConnectionVerdict, RequestError> {
        let mut warnings = self.0.node.policies_enforced().await?;
        self.0.host.settle().await?;
        let mut view = self.0.node.policy_view().await?;
        // The destination may be an address on an external network that this host hasn't joined.
        // Only the source's host knows whether that means a container, so don't assume it does.
        view.world
            .exclude_unjoined(|address| request.to.parse() == Ok(address));

        let outcome = match self.question_for_sender(&view, &request) {
            Some(question) => Some(self.run_probe(question).await?),
            None => None,
        };
        if let Some(Outcome::Failed(why)) = &outcome {
            // Don't fall back to checking here if that needs the source's host or a DNS lookup:
            // this host's DNS servers may answer differently.
            if request.from_host.is_some() || explain::addresses(&view.world, &request.to).is_err()
            {
                return Err(RequestError::bad(format!(
                    "the source's host gave no verdict on {}: {why}",
                    request.to
                )));
            }
            warnings.push(format!("only the source's host knows its lookups and its other interfaces, and gave no verdict: {why}"));
        }

        let mut verdict = match outcome {
            Some(Outcome::Checked(verdict)) => seen_from_here(*verdict, &view.world),
            _ => self.check_here(view.world, request).await?,
        };
        verdict.warnings.extend(warnings);
        Ok(verdict)
    }

    /// Returns the question for the host of the source, if the verdict depends on something that
    /// only that host knows.
    fn question_for_sender(
        &self,
        view: &PolicyView,
        request: &CheckConnection,
    ) -> Option<RunProbe> {
        let world = &view.world;
        let address = *explain::addresses(world, &request.from).ok()?.first()?;
        let question = |peer| RunProbe {
            peer,
            probe: Probe {
                address,
                test: Test::Check(request.clone()),
            },
        };

        if let Some(peer) = &request.from_host {
            return (!self.is_this_host(peer)).then(|| question(peer.clone()));
        }

        let peer = view.hosts.get(&address)?.to_string();
        #[expect(clippy::disallowed_methods, reason = "an unknown target is no service")]
        let targets = explain::addresses(world, &request.to).unwrap_or_default();
        let forwarded = (self.0.forwarded)();
        let is_service = targets.iter().any(|target| {
            forwarded
                .iter()
                .any(|service| service.frontend == (*target, request.port.number).into())
        });
        let is_container = targets
            .iter()
            .any(|target| world.owners.contains_key(target));
        if is_service || (is_container && !name_rules(world, address).has_names()) {
            return None;
        }

        Some(question(peer))
    }

    fn is_this_host(&self, peer: &str) -> bool {
        peer == self.0.host.config().name.to_string()
    }

    /// Like `check`, but without asking the source's host.
    pub(super) async fn check_here(
        &self,
        mut world: World,
        request: CheckConnection,
    ) -> Result<ConnectionVerdict, RequestError> {
        world.exclude_unjoined(|address| request.to.parse() == Ok(address));
        let port = Port::from(request.port);
        let sources = explain::addresses(&world, &request.from).map_err(RequestError::bad)?;
        let source = *sources
            .first()
            .ok_or_else(|| RequestError::bad(PolicyError::NoContainer(request.from.clone())))?;

        let lookup = self.look_up(&world, source, &request).await?;
        let targets = match &lookup.targets {
            Ok(targets) => targets,
            Err(refusal) => return Ok(refused(&world, source, &lookup.name, port, refusal)),
        };

        let kernel = self.0.host.policy();
        kernel.add_resolutions(&mut world).await;
        for resolution in
            &without_this_host(self.0.host.netlink(), &world, &lookup.resolutions).await
        {
            world.assume_resolution(source, resolution);
        }

        let networks = with_containers(&self.0.node.networks(), &world);
        let forwarded = (self.0.forwarded)();
        let mut verdicts = Vec::new();
        for target in targets {
            let verdict = kernel
                .check(
                    &world,
                    &networks,
                    &request.from,
                    target.as_str(),
                    port,
                    &forwarded,
                )
                .await?;
            verdicts.push((target, verdict));
        }

        let (target, mut verdict) = worst_verdict(verdicts, &lookup.name)
            .ok_or_else(|| RequestError::bad(PolicyError::NoContainer(request.to.clone())))?;
        if *target != request.to {
            verdict.to = format!("{} ({})", lookup.name, verdict.to);
        }
        lookup.annotate(&mut verdict);

        if !verdict.denied
            && let Ok(target) = target.parse()
            && let Some(host) = self
                .target_host(&world, source, target, request.to_host)
                .await?
        {
            self.follow_to_host(&world, host, target, port, &mut verdict)
                .await?;
        }

        Ok(verdict)
    }

    /// Returns the other host that `target` belongs to, if any. `on_weave` is that host's peer
    /// name, if the caller already knows that `target` is its address on the weave network.
    async fn target_host(
        &self,
        world: &World,
        source: IpAddr,
        target: IpAddr,
        on_weave: Option<String>,
    ) -> Result<Option<TargetHost>, RequestError> {
        if let Some(peer) = on_weave {
            return Ok((!self.is_this_host(&peer)).then_some(TargetHost { peer, source }));
        }

        let is_known = world.host.contains(&target) || world.workload(target).is_some();
        if is_known || self.0.host.config().is_kubernetes || world.policies().next().is_none() {
            return Ok(None);
        }

        let report = (self.0.report)(ReportDetail::All).await?;
        let found = report
            .router
            .peers
            .iter()
            .flat_map(|peer| &peer.connections)
            .find(|connection| {
                connection.name != report.router.name
                    && connection
                        .address
                        .parse()
                        .is_ok_and(|at: SocketAddr| at.ip() == target)
            });
        let Some(host) = found else { return Ok(None) };

        // This host masquerades its containers, so the target sees the host's own address.
        let address = match underlay::path_to(self.0.host.netlink(), target).await {
            Ok(path) if world.port_of(source).is_some() => path.source,
            _ => source,
        };
        Ok(Some(TargetHost {
            peer: host.name.clone(),
            source: address,
        }))
    }

    /// Asks another host about the containers behind a port that it publishes or exports, and adds
    /// its answer to `verdict`.
    async fn follow_to_host(
        &self,
        world: &World,
        host: TargetHost,
        target: IpAddr,
        port: Port,
        verdict: &mut ConnectionVerdict,
    ) -> Result<(), RequestError> {
        let TargetHost {
            peer,
            source: address,
        } = host;
        let request = CheckConnection::new(address.to_string(), target.to_string(), port.into());
        let question = InspectRequest::Probe(
            peer.clone(),
            Probe {
                address,
                test: Test::Check(request),
            },
        );

        let mut answer = self
            .ask(peer.parse().map_err(RequestError::bad)?, &question, TIMEOUT)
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
}

/// Picks the verdict for a name from the verdicts for each of its addresses. A program may use any
/// of the addresses, so a single denial decides. Returns the address along with its verdict.
fn worst_verdict<'a>(
    verdicts: Vec<(&'a String, ConnectionVerdict)>,
    name: &str,
) -> Option<(&'a String, ConnectionVerdict)> {
    let total = verdicts.len();
    let denied = verdicts
        .iter()
        .filter(|(_, verdict)| verdict.denied)
        .count();
    let (target, mut verdict) = verdicts
        .into_iter()
        .min_by_key(|(_, verdict)| !verdict.denied)?;

    if (1..total).contains(&denied) {
        verdict.warnings.push(format!(
"policy denies {denied} of the {total} addresses of {name}, so only some connections fail"
));
    }
    Some((target, verdict))
}

/// Returns whether a known container has an address on a network.
fn is_inhabited(entry: &NetworkEntry, world: &World) -> bool {
    let subnet = IpNetwork::from(entry.network.subnet);
    world
        .owners
        .range(subnet.network()..=subnet.broadcast())
        .next()
        .is_some()
}

/// Returns the networks that this host enforces, plus any others on which it knows a container.
fn with_containers(networks: &Networks, world: &World) -> Networks {
    let entries = networks
        .disjoint()
        .filter(|entry| networks.applies(entry) || is_inhabited(entry, world));
    Networks::new(networks.pool(), networks.ipv6(), entries.cloned().collect())
}

/// Converts another host's verdict to this host's point of view, by updating which ends are remote.
fn seen_from_here(mut verdict: ConnectionVerdict, world: &World) -> ConnectionVerdict {
    for side in &mut verdict.sides {
        let mut local = world.ports.values().flat_map(|port| &port.workload);
        let is_local = side.is_remote && local.any(|workload| workload.to_string() == side.name);
        side.is_remote = side.is_container && !is_local;
    }
    verdict
}

/// Returns the verdict on a name that the source may not look up.
fn refused(
    world: &World,
    source: IpAddr,
    name: &str,
    port: Port,
    refusal: &LookupRefusal,
) -> ConnectionVerdict {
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
        reason: refusal.reason.clone(),
        near_miss: refusal.advice.clone(),
        ..Side::default()
    };

    ConnectionVerdict {
        denied: true,
        from,
        to: name.to_owned(),
        port: port.to_string(),
        sides: vec![side],
        ..ConnectionVerdict::default()
    }
}
