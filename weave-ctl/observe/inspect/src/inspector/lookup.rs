//! The lookup that a container would make before it connects. Egress rules by name depend on it.

use std::net::{IpAddr, SocketAddr};

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict};
use weave_node::RequestError;
use weave_policy::domains::{NameRules, Resolution};
use weave_policy::world::World;
use weave_policy::{PolicyError, explain};
use weave_types::hostname::Hostname;

use super::Inspector;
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
}

impl Lookup {
    /// Adds what the verdict on an address does not tell.
    pub(super) fn annotate(&self, verdict: &mut ConnectionVerdict) {
        if let Some(side) = verdict.sides.first_mut().filter(|side| side.denied) {
            side.near_miss = self.hint.clone().or(side.near_miss.take());
        }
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
            self.resolver_of(world, source).await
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
        let (target, mut resolutions) = match known {
            Ok(targets) => {
                let all = names.iter().take(MAX_NAMES).chain([to]).flat_map(in_cluster);
                (
                    Some(to.clone()),
                    all.filter(|one| targets.contains(&one.address)).collect(),
                )
            }
            Err(error @ PolicyError::Ambiguous(..)) => return Err(RequestError::bad(error)),
            Err(_) if let Some(address) = resolver.as_ref().and_then(|own| own.fixed_address(&name)) => {
                (Some(address.to_string()), Vec::new())
            }
            Err(_) if let Some(first) = local.first() => {
                (is_listed.then(|| first.address.to_string()), local.clone())
            }
            // Any other single label is a mistyped container.
            Err(error) if !to.contains('.') || to.parse::<Hostname>().is_err() => {
                return Err(RequestError::bad(error));
            }
            Err(_) if !is_listed => (None, Vec::new()),
            Err(error) => {
                let found = self.resolve_outside(source, &name).await;
                let address = found
                    .ok_or_else(|| RequestError::bad(format!("{error}; DNS has no address for it either")))?;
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
        })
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

    /// Returns one address of an outside name.
    async fn resolve_outside(&self, source: IpAddr, name: &str) -> Option<IpAddr> {
        match &self.0.dns {
            Some(dns) => dns.resolve_outside(source, name).await,
            None => Some(tokio::net::lookup_host((name, 0)).await.ok()?.min()?.ip()),
        }
    }
}
