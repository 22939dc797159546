//! Simulates the DNS lookup that a container would make before it connects. `weave policy check`
//! needs this because egress rules can allow a destination by name, and only take effect once the
//! container has looked that name up. `Inspector::look_up` returns a `DestinationLookup`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict};
use weave_common::policy::UDP;
use weave_dns_server::client::LookupMode;
use weave_dns_server::server::PORT as DNS_PORT;
use weave_netlink::Netns;
use weave_node::RequestError;
use weave_policy::domains::{NameResolution, NameRules};
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{PolicyError, explain, sandbox};
use weave_types::hostname::Hostname;

use super::Inspector;
use crate::messages::Found;
use crate::probe::{self, ContainerResolver, MAX_ADDRESSES};

/// Maximum number of [`CheckConnection::names`] that are looked up.
const MAX_NAMES: usize = 64;
const OTHER_DNS: &str = "a rule has this name, but the container does not ask WeaveDNS: start it with --net=weave, or with $(weave dns-args)";

/// Result of looking up the destination of a connection.
pub(super) struct DestinationLookup {
    /// Name as the user has written it, in lower case.
    pub(super) name: String,
    /// The container or addresses to check, or the reason why policy blocks the lookup.
    pub(super) targets: Result<Vec<String>, LookupRefusal>,
    /// Results of the lookup whose names appear in the source's egress rules.
    pub(super) resolutions: Vec<NameResolution>,
    /// Whether the name exists in the cluster, but the source's `weave.egress` label doesn't list
    /// it.
    is_withheld: bool,
    /// Reason why a rule for the name has no effect.
    hint: Option<String>,
}

/// Human-readable reason why policy prevents a container from looking up a name.
pub(super) struct LookupRefusal {
    pub(super) reason: String,
    pub(super) advice: Option<String>,
}

impl LookupRefusal {
    fn by_label(world: &World, source: IpAddr) -> Self {
        Self {
            reason: sandbox::refusal(world.workload(source)),
            advice: None,
        }
    }
}

impl DestinationLookup {
    /// Adds the hints and warnings about the name to a verdict that was made for an address.
    pub(super) fn annotate(&self, verdict: &mut ConnectionVerdict) {
        if let Some(side) = verdict.sides.first_mut().filter(|side| side.denied) {
            side.near_miss = self.hint.clone().or(side.near_miss.take());
        }

        verdict.looked_up = self
            .resolutions
            .first()
            .map(|resolution| resolution.name.clone());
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

fn texts(addresses: &[IpAddr]) -> Vec<String> {
    addresses.iter().map(IpAddr::to_string).collect()
}

fn outside(address: IpAddr, name: &str) -> NameResolution {
    NameResolution {
        address,
        name: name.to_owned(),
        is_local: false,
    }
}

/// Returns the name that the source looks up for a request, in lower case and without a final dot.
fn queried_name(request: &CheckConnection) -> String {
    let name = request.names.first().unwrap_or(&request.to);
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns a hint if a rule for `name` has no effect because a target's address is private.
fn private_address_hint(
    world: &World,
    source: IpAddr,
    targets: &[String],
    name: &str,
    port: Port,
) -> Option<String> {
    targets
        .iter()
        .filter_map(|target| target.parse().ok())
        .find_map(|address| world.private_address_hint(source, &outside(address, name), port))
}

impl Inspector {
    /// Finds the destination of a request as the container at `source` would.
    pub(super) async fn look_up(
        &self,
        world: &World,
        source: IpAddr,
        request: &CheckConnection,
    ) -> Result<DestinationLookup, RequestError> {
        let CheckConnection { to, names, .. } = request;
        let rules = Arc::new(name_rules(world, source));
        let name = queried_name(request);
        let known = explain::addresses(world, to);
        let resolver = if known.is_err() || rules.has_names() {
            self.resolver_of(world, source)
                .await
                .map(|(resolver, _)| resolver)
        } else {
            None
        };

        let local = self.resolve_in_cluster(source, &rules, &name);
        let is_listed = rules.may_resolve(&name)
            || local
                .iter()
                .any(|resolution| rules.may_resolve(&resolution.name));
        let is_withheld = !is_listed && !local.is_empty();
        let fixed: Vec<_> = resolver
            .iter()
            .flat_map(|own| own.fixed_addresses(to))
            .collect();

        let mut resolutions = Vec::new();
        let targets = match known {
            Ok(targets) => {
                let all = names
                    .iter()
                    .take(MAX_NAMES)
                    .chain([to])
                    .flat_map(|name| self.resolve_in_cluster(source, &rules, name));
                resolutions.extend(all.filter(|resolution| targets.contains(&resolution.address)));
                Ok(vec![to.clone()])
            }
            Err(error @ PolicyError::Ambiguous(..)) => return Err(RequestError::bad(error)),
            Err(_) if !fixed.is_empty() => Ok(texts(&fixed)),
            Err(_) if is_withheld => Err(LookupRefusal::by_label(world, source)),
            Err(_) if let Some(first) = local.first() => {
                resolutions.clone_from(&local);
                Ok(vec![first.address.to_string()])
            }
            Err(error) if to.parse::<Hostname>().is_err() => return Err(RequestError::bad(error)),
            Err(_) if !is_listed && to.contains('.') => Err(LookupRefusal::by_label(world, source)),
            Err(error) => match self.resolve_outside(world, source, to).await {
                Ok(addresses) => {
                    resolutions.extend(addresses.iter().map(|address| outside(*address, &name)));
                    Ok(texts(&addresses))
                }
                Err(why) => match self.refusal(world, source, resolver.as_ref(), &name).await {
                    Some(refusal) => Err(refusal),
                    None => return Err(RequestError::bad(format!("{error}; {why}"))),
                },
            },
        };
        resolutions.retain(|resolution| rules.has(&resolution.name));

        let mut hint = None;
        if !resolutions.is_empty() && !self.is_asked_by(world, resolver.as_ref()) {
            resolutions.clear();
            hint = Some(OTHER_DNS.to_owned());
        } else if local.is_empty() {
            #[expect(clippy::disallowed_methods, reason = "an unknown target gets no hint")]
            let found = targets.as_deref().unwrap_or_default();
            hint = private_address_hint(world, source, found, &name, request.port.into());
        }

        Ok(DestinationLookup {
            name,
            targets,
            resolutions,
            is_withheld,
            hint,
        })
    }

    /// Looks a name up in WeaveDNS's own zone, as the container at `source` would.
    fn resolve_in_cluster(
        &self,
        source: IpAddr,
        rules: &Arc<NameRules>,
        name: &str,
    ) -> Vec<NameResolution> {
        self.0
            .dns
            .iter()
            .flat_map(|dns| dns.resolve_locally(source, rules, name))
            .collect()
    }

    /// If policy is the reason why a container got no address for a name outside the cluster,
    /// returns the explanation.
    async fn refusal(
        &self,
        world: &World,
        source: IpAddr,
        resolver: Option<&ContainerResolver>,
        name: &str,
    ) -> Option<LookupRefusal> {
        let rules = name_rules(world, source);
        if !name.contains('.') {
            let full_name = resolver.and_then(|own| self.unlisted_full_name(own, &rules, name));
            // A name without dots is most likely a mistyped container name, so don't blame policy.
            if full_name.is_none() && rules.may_resolve(name) {
                return None;
            }

            let example = full_name
                .map(|name| format!(", such as {name}"))
                .unwrap_or_default();
            return Some(LookupRefusal {
                advice: Some(format!(
                    "no container is called {name}; for an outside server, list its full name{example}"
                )),
                ..LookupRefusal::by_label(world, source)
            });
        }

        let asks_us = self.is_asked_by(world, resolver);
        if asks_us && let Some(rule) = rules.denial_of(name) {
            return Some(LookupRefusal {
                reason: format!("its DNS query is blocked by {rule}"),
                advice: Some(
                    "an earlier Admin rule can accept this name, or port 53 of 127.0.0.11/32 for all names"
                        .to_owned(),
                ),
            });
        }

        // Find the DNS servers that the container's queries must reach through its own interfaces,
        // where policy may block them.
        let servers = if !asks_us {
            resolver?
                .servers
                .iter()
                .map(SocketAddr::ip)
                .collect::<Vec<_>>()
        } else if rules.limits_lookups() {
            Vec::new()
        } else {
            self.0.dns.as_ref()?.chosen_servers(source)
        };

        for server in &servers {
            if self
                .may_query(world, source, &SocketAddr::new(*server, DNS_PORT))
                .await
            {
                return None;
            }
        }

        Some(LookupRefusal {
            reason: blocked_server(*servers.first()?),
            advice: (!asks_us && rules.has(name)).then(|| OTHER_DNS.to_owned()),
        })
    }

    /// Looks a name up in the container at `source`, with no effect on its rules or flows. Returns
    /// `None` if the container's settings are unknown.
    pub(super) async fn dry_run_lookup(
        &self,
        world: &World,
        source: IpAddr,
        name: &str,
    ) -> Option<io::Result<Found>> {
        let (mut resolver, ns) = self.resolver_of(world, source).await?;
        let all = std::mem::take(&mut resolver.servers);
        for server in &all {
            // Only query servers that policy allows. A denied query would be recorded as an attempt
            // by the container.
            if self.may_query(world, source, server).await {
                resolver.servers.push(*server);
            }
        }

        if let Some(first) = all.first()
            && resolver.servers.is_empty()
            && resolver.fixed_addresses(name).is_empty()
        {
            return Some(Err(io::Error::other(blocked_server(first.ip()))));
        }

        let _dry_run = self.0.dns.as_ref().map(|dns| dns.dry_run());
        Some(resolver.look_up(&ns, name, LookupMode::DryRun).await)
    }

    /// Expands a short name with the container's search domains, and returns the first result
    /// outside the cluster that its `weave.egress` label doesn't allow.
    fn unlisted_full_name(
        &self,
        resolver: &ContainerResolver,
        rules: &NameRules,
        short: &str,
    ) -> Option<String> {
        let dns = self.0.dns.as_ref()?;
        let mut candidates = resolver.search.candidates(short).into_iter();
        candidates.find(|name| dns.is_outside(name) && !rules.may_resolve(name))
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
        let verdict = kernel.check(world, &networks, &from, &to, port, &[]).await;
        verdict.is_ok_and(|verdict| !verdict.denied)
    }

    /// Returns the resolver settings and the network namespace of a container on this host. Returns
    /// `None` for a namespace without a process, as there are no files to read the settings from.
    async fn resolver_of(
        &self,
        world: &World,
        address: IpAddr,
    ) -> Option<(ContainerResolver, Netns)> {
        let container = probe::container_at(self.0.host.netlink(), world, address)
            .await
            .ok()?;
        container.pid?;
        let ns = container.ns.clone();
        Some((ContainerResolver::of(Some(container)).await.ok()?, ns))
    }

    /// Returns whether a container sends its queries to WeaveDNS. This is assumed if its settings
    /// are unknown.
    fn is_asked_by(&self, world: &World, resolver: Option<&ContainerResolver>) -> bool {
        self.0.dns.is_some()
            && resolver
                .is_none_or(|resolver| resolver.servers.iter().any(|server| is_ours(world, server)))
    }

    /// Returns the addresses of a name outside the cluster in ascending order, or the reason why
    /// the source gets none.
    async fn resolve_outside(
        &self,
        world: &World,
        source: IpAddr,
        name: &str,
    ) -> Result<Vec<IpAddr>, String> {
        let plain = name.trim_end_matches('.').to_ascii_lowercase();
        let mut addresses = match self.dry_run_lookup(world, source, name).await {
            Some(Ok(found)) => found.addresses,
            Some(Err(why)) => return Err(format!("the source can't look up {plain}: {why}")),
            None if name.contains('.') && name_rules(world, source).denial_of(&plain).is_none() => {
                self.resolve_from_host(source, &plain)
                    .await
                    .into_iter()
                    .collect()
            }
            None => Vec::new(),
        };

        if addresses.is_empty() {
            return Err("DNS has no address for it either".to_owned());
        }

        addresses.sort_unstable();
        addresses.truncate(MAX_ADDRESSES);
        Ok(addresses)
    }

    async fn resolve_from_host(&self, source: IpAddr, name: &str) -> Option<IpAddr> {
        match &self.0.dns {
            Some(dns) => dns.resolve_outside(source, name).await,
            None => Some(tokio::net::lookup_host((name, 0)).await.ok()?.min()?.ip()),
        }
    }
}

/// Returns whether a DNS server is WeaveDNS, which also answers in place of Docker's server on the
/// loopback interface.
fn is_ours(world: &World, server: &SocketAddr) -> bool {
    server.ip().is_loopback() || world.exempt.contains_key(&server.ip())
}

fn blocked_server(server: IpAddr) -> String {
    format!("policy keeps it from its DNS server {server}")
}
