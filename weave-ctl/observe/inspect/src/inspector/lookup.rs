//! The lookup that a container would make before it connects. Egress rules by name depend on it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict};
use weave_common::policy::UDP;
use weave_dns_server::client::Mode;
use weave_linux::Netns;
use weave_node::RequestError;
use weave_policy::domains::{NameRules, Resolution};
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{PolicyError, explain};
use weave_types::hostname::Hostname;

use super::Inspector;
use crate::messages::Found;
use crate::probe::{self, Resolver};

/// Maximum number of [`CheckConnection::names`] that are looked up.
const MAX_NAMES: usize = 64;
const OTHER_DNS: &str = "a rule has this name, but the container does not ask WeaveDNS: start it with --net=weave, or with $(weave dns-args)";

/// Result of such a lookup.
pub(super) struct Lookup {
    /// Name as the user has written it, in lower case.
    pub(super) name: String,
    /// Container or address to check; `None` if the source's label keeps it from finding one.
    pub(super) target: Option<String>,
    /// Results that the source's rules have names for.
    pub(super) resolutions: Vec<Resolution>,
    /// Whether the cluster has the name, but the source's label does not.
    is_withheld: bool,
    /// Reason why a rule for the name has no effect.
    hint: Option<String>,
    /// Reason why the source itself gets no answer for the name.
    failure: Option<String>,
}

impl Lookup {
    /// Adds what the verdict on an address does not tell.
    pub(super) fn annotate(&self, verdict: &mut ConnectionVerdict) {
        if let Some(side) = verdict.sides.first_mut().filter(|side| side.denied) {
            side.near_miss = self.hint.clone().or(side.near_miss.take());
        }
        verdict.warnings.extend(self.failure.clone());
        verdict.looked_up = self.resolutions.first().map(|resolution| resolution.name.clone());
        if self.is_withheld && !verdict.denied {
            verdict.warnings.push(format!(
                "{} may reach {}, but its label does not list the name {}",
                verdict.from, verdict.to, self.name
            ));
            verdict.looked_up = Some(self.name.clone());
        }
    }
}

pub(super) fn name_rules(world: &World, source: IpAddr) -> NameRules {
    world
        .workload(source)
        .and_then(|workload| world.name_rules(workload))
        .unwrap_or_default()
}

fn outside(address: IpAddr, name: &str) -> Resolution {
    Resolution {
        address,
        name: name.to_owned(),
        is_local: false,
    }
}

impl Inspector {
    /// Finds the destination of a request as the container at `source` would.
    pub(super) async fn look_up(
        &self,
        world: &World,
        source: IpAddr,
        request: &CheckConnection,
    ) -> Result<Lookup, RequestError> {
        let CheckConnection { to, names, .. } = request;
        let rules = name_rules(world, source);
        let name = names
            .first()
            .unwrap_or(to)
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let known = explain::addresses(world, to);
        let resolver = if known.is_err() || rules.has_names() {
            self.resolver_of(world, source)
                .await
                .map(|(resolver, _)| resolver)
        } else {
            None
        };
        let in_cluster = |name: &String| {
            Vec::from_iter(
                self.0
                    .dns
                    .iter()
                    .flat_map(|dns| dns.resolve_locally(source, &rules, name)),
            )
        };
        let local = in_cluster(&name);
        let is_listed = rules.may_resolve(&name) || local.iter().any(|one| rules.may_resolve(&one.name));
        let is_withheld = !is_listed && !local.is_empty();
        let mut failure = None;
        let (target, mut resolutions) = match known {
            Ok(targets) => {
                let all = names.iter().take(MAX_NAMES).chain([to]).flat_map(in_cluster);
                (
                    Some(to.clone()),
                    all.filter(|one| targets.contains(&one.address)).collect(),
                )
            }
            Err(error @ PolicyError::Ambiguous(..)) => return Err(RequestError::bad(error)),
            Err(_) if let Some(address) = resolver.as_ref().and_then(|own| own.fixed_address(to)) => {
                (Some(address.to_string()), Vec::new())
            }
            Err(_) if let Some(first) = local.first() => {
                (is_listed.then(|| first.address.to_string()), local.clone())
            }
            Err(error) if to.parse::<Hostname>().is_err() => return Err(RequestError::bad(error)),
            Err(_) if !is_listed && to.contains('.') => (None, Vec::new()),
            Err(error) => {
                let (address, why) = self.resolve_outside(world, source, to).await;
                failure = why.map(|why| format!("the source can't look up {name}: {why}"));
                let Some(address) = address else {
                    let why = failure.as_deref().unwrap_or("DNS has no address for it either");
                    return Err(RequestError::bad(format!("{error}; {why}")));
                };
                (Some(address.to_string()), vec![outside(address, &name)])
            }
        };
        resolutions.retain(|resolution| rules.has(&resolution.name));

        let mut hint = None;
        if !resolutions.is_empty() && !self.is_asked_by(world, resolver.as_ref()) {
            resolutions.clear();
            hint = Some(OTHER_DNS.to_owned());
        } else if local.is_empty()
            && let Some(Ok(address)) = target.as_deref().map(str::parse)
        {
            hint = world.private_address_hint(source, &outside(address, &name), request.port.into());
        }
        Ok(Lookup {
            name,
            target,
            resolutions,
            is_withheld,
            hint,
            failure,
        })
    }

    /// Looks a name up in the container at `source`, with no effect on its rules or flows. Returns `None` if the container's
    /// settings are unknown.
    pub(super) async fn dry_run_lookup(
        &self,
        world: &World,
        source: IpAddr,
        name: &str,
    ) -> Option<io::Result<Found>> {
        let (mut resolver, ns) = self.resolver_of(world, source).await?;
        let all = std::mem::take(&mut resolver.servers);
        for server in &all {
            // A denied query would count as the container's attempt.
            if self.may_query(world, source, server).await {
                resolver.servers.push(*server);
            }
        }
        if let Some(first) = all.first()
            && resolver.servers.is_empty()
            && resolver.fixed_address(name).is_none()
        {
            let why = format!("policy keeps it from its DNS server {}", first.ip());
            return Some(Err(io::Error::other(why)));
        }
        let _dry_run = self.0.dns.as_ref().map(|dns| dns.dry_run());
        Some(resolver.look_up(&ns, name, Mode::DryRun).await)
    }

    async fn may_query(&self, world: &World, source: IpAddr, server: &SocketAddr) -> bool {
        if is_ours(world, server) {
            return true;
        }
        let [from, to] = [source, server.ip()].map(|address| address.to_string());
        let port = Port {
            protocol: UDP,
            number: server.port(),
        };
        let networks = self.0.node.networks();
        let kernel = self.0.host.policy();
        let verdict = kernel.check(world, &networks, (&from, &to, port), &[]).await;
        verdict.is_ok_and(|verdict| !verdict.denied)
    }

    /// Returns the settings and the namespace of a container on this host. A namespace without a process has no settings.
    async fn resolver_of(&self, world: &World, address: IpAddr) -> Option<(Resolver, Netns)> {
        let container = probe::container_at(self.0.host.netlink(), world, address)
            .await
            .ok()?;
        container.pid?;
        let ns = container.ns.clone();
        Some((Resolver::of(Some(container)).await.ok()?, ns))
    }

    /// Returns whether WeaveDNS gets the queries of a container, as far as its settings are known.
    fn is_asked_by(&self, world: &World, resolver: Option<&Resolver>) -> bool {
        let asks_us = |resolver: &Resolver| resolver.servers.iter().any(|server| is_ours(world, server));
        self.0.dns.is_some() && resolver.is_none_or(asks_us)
    }

    /// Returns one address of a name outside the cluster, and the reason if the container's own lookup has failed.
    async fn resolve_outside(
        &self,
        world: &World,
        source: IpAddr,
        name: &str,
    ) -> (Option<IpAddr>, Option<io::Error>) {
        let failure = match self.dry_run_lookup(world, source, name).await {
            Some(Ok(found)) => return (found.addresses.into_iter().min(), None),
            Some(Err(error)) => Some(error),
            None => None,
        };
        // If egress rules block the DNS server, a verdict on the address tells more than that failure.
        let has_rules = world
            .workload(source)
            .and_then(|own| world.name_rules(own))
            .is_some();
        // A single label is most likely a mistyped container.
        if !name.contains('.') || failure.is_some() && !has_rules {
            return (None, failure);
        }
        let address = self.resolve_from_host(source, name.trim_end_matches('.')).await;
        (address, failure)
    }

    async fn resolve_from_host(&self, source: IpAddr, name: &str) -> Option<IpAddr> {
        match &self.0.dns {
            Some(dns) => dns.resolve_outside(source, name).await,
            None => Some(tokio::net::lookup_host((name, 0)).await.ok()?.min()?.ip()),
        }
    }
}

/// Returns whether a DNS server is WeaveDNS, which also answers in place of Docker's server on the loopback interface.
fn is_ours(world: &World, server: &SocketAddr) -> bool {
    server.ip().is_loopback() || world.exempt.contains_key(&server.ip())
}
