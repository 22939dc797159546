//! Resolves the names on the command line. All read-only commands use this module, which applies
//! the rules of [`weave_inspect::resolve`].
//!
//! A `ClusterNameResolver` turns the names of containers, services and hosts into addresses, and a
//! pair of names into the connections between their replicas. It queries the cluster only when a
//! name needs that, and at most once.

use std::net::IpAddr;
use std::time::Duration;

use weave_api_types::v1::policy::CheckConnection;
use weave_client::within;
use weave_inspect::messages::{ClusterView, Container, Kind, Wanted};
use weave_inspect::resolve::UnresolvedName;
use weave_inspect::services::{BrokenService, ServiceCall};
use weave_policy::workload::Port;

use super::meaning::{ResolvedDestination, group_by_meaning};
use crate::{Env, Failure, container, note};

/// Time limit for optional lookups, which a command can do without.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of replica pairs for which every combination is checked.
const MAX_PAIRS: usize = 256;
/// Advice for when the user names a host that has no address on the weave network. The command
/// can't pick one of its other addresses, because rules may treat each of them differently.
pub(super) const USE_HOST_ADDRESS: &str = "give one of the host's own addresses instead of its name; 'ip address' on that host shows them";

/// Removes the brackets around an IPv6 address.
fn without_brackets(name: &str) -> String {
    name.trim_matches(['[', ']']).to_owned()
}

/// Parses `NAME[:PORT[/PROTOCOL]]`.
pub(crate) fn destination(text: &str) -> Result<(String, Option<Port>), Failure> {
    let is_peer_name = text.split(':').map(str::len).eq([2; 6]);
    let is_whole = is_peer_name || without_brackets(text).parse::<IpAddr>().is_ok();

    match text.rsplit_once(':') {
        Some((name, port)) if !is_whole && !matches!(name, "netns" | "pid" | "host") => Ok((
            without_brackets(name),
            Some(port.parse().map_err(Failure::error)?),
        )),
        _ => Ok((without_brackets(text), None)),
    }
}

/// Replaces a name that only this host can look up, such as `pid:N` or the path of a namespace,
/// with the container's address.
pub(super) async fn canonical(text: &str, view: &ClusterView, env: &Env) -> String {
    if text.parse::<IpAddr>().is_ok()
        || view.host_called(text).is_some()
        || !view.select(text).is_empty()
    {
        return text.to_owned();
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "other hosts may still know the name"
    )]
    let records = within(LOOKUP_TIMEOUT, container::records(text, env))
        .await
        .unwrap_or_default();
    let address = records.iter().flat_map(|record| record.networks()).next();
    address.map_or_else(|| text.to_owned(), |address| address.ip().to_string())
}

/// Returns the error for a name that selects nothing.
pub(super) fn unknown(name: &str) -> Failure {
    failure!(
        "No container, service, namespace or host is called {name}. See 'weave ls' and 'weave hosts'."
    )
}

/// Resolves names for commands that otherwise need no cluster query. It queries the cluster lazily,
/// and at most once.
pub(crate) struct ClusterNameResolver<'a> {
    env: &'a Env,
    view: Option<Result<ClusterView, Failure>>,
}

impl<'a> ClusterNameResolver<'a> {
    pub(crate) fn new(env: &'a Env) -> Self {
        Self { env, view: None }
    }

    /// Returns the address of the container or host that a name means. An unknown name is returned
    /// unchanged, because network policy may still know it from a host that is down.
    pub(crate) async fn address(&mut self, text: String) -> Result<String, Failure> {
        let found = self.resolve(&text, None).await?;
        let Some(first) = found.first() else {
            return Ok(text);
        };

        if found.len() > 1 {
            note(&format!(
                "NOTE: {text} has {} replicas; this is {}.",
                found.len(),
                first.end
            ));
        }

        Ok(first.addresses.first().map_or(text, IpAddr::to_string))
    }

    /// Like [`Self::address`], but returns the connections between the replicas of two names. Where
    /// possible, both addresses of a connection are on the same network and of the same IP family.
    /// A Kubernetes Service is expanded to its backends.
    pub(crate) async fn connections(
        &mut self,
        from: &str,
        to: &str,
        port: Port,
    ) -> Result<Vec<CheckConnection>, Failure> {
        let clients = self.resolve(from, None).await?;

        // Pass an IP address through unchanged. If it is a ClusterIP, the daemon finds the backends
        // itself.
        if to.parse::<IpAddr>().is_ok() {
            return self
                .connections_to(from, &clients, ResolvedDestination::literal(to), port)
                .await;
        }

        let daemon = self.env.client();
        let view = self.view().await?;
        let near = clients.first().map_or("", |client| &client.end.namespace);
        let to = view.follow_aliases(to, near);

        if let Some(call) = view.call(to, near, port) {
            let connections = call.and_then(|call| to_backends(view, &call, from, &clients, port));
            return connections
                .map_err(|broken| failure!("{}. See '{}'.", broken.what, broken.run));
        }

        let groups = group_by_meaning(&daemon, view, clients, to).await;
        let mut all = Vec::new();
        for (meaning, clients) in groups {
            all.extend(self.connections_to(from, &clients, meaning, port).await?);
        }

        Ok(all)
    }

    /// Returns the connections from the replicas of `from` to a destination.
    async fn connections_to(
        &mut self,
        from: &str,
        clients: &[Container],
        meaning: ResolvedDestination,
        port: Port,
    ) -> Result<Vec<CheckConnection>, Failure> {
        let near = clients.first().map(|client| client.end.namespace.as_str());
        let ResolvedDestination {
            text: to,
            mut servers,
        } = meaning;
        if servers.is_empty() {
            servers = self.resolve(&to, near).await?;
        }

        let ends = pairs(clients, &servers).into_iter();
        Ok(ends
            .map(|(client, server)| connection(from, client, &to, server, port))
            .collect())
    }

    async fn view(&mut self) -> Result<&ClusterView, Failure> {
        let view = match &mut self.view {
            Some(view) => view,
            empty => {
                empty.insert(super::query_cluster(&self.env.client(), Wanted::default()).await)
            }
        };
        view.as_ref().map_err(Failure::clone)
    }

    /// Returns the replicas that have a name, or one container without addresses if the name is
    /// unknown.
    async fn resolve(&mut self, text: &str, near: Option<&str>) -> Result<Vec<Container>, Failure> {
        if let Ok(address) = text.parse() {
            return Ok(vec![at_address(address)]);
        }

        let env = self.env;
        let view = self.view().await?;
        let found = match view.resolve(&canonical(text, view, env).await, near) {
            Ok(found) => found,
            Err(UnresolvedName::Unknown) => return Ok(vec![Container::default()]),
            Err(UnresolvedName::Ambiguous(names)) => {
                bail!("{text} is ambiguous: write {}", names.join(" or "))
            }
        };

        if let Some(container) = found
            .iter()
            .find(|container| container.addresses.is_empty())
        {
            if container.end.kind == Kind::Host {
                bail!(
                    "{} has no known address on the weave network: {USE_HOST_ADDRESS}.",
                    container.end
                );
            }
            bail!(
                "{} has no known address on the weave network.",
                container.end
            );
        }

        Ok(found)
    }

    /// Returns the IDs of this host's containers that a name means; none if the daemon does not
    /// answer promptly.
    #[expect(
        clippy::disallowed_methods,
        reason = "other hosts may still know the name"
    )]
    pub(crate) async fn local_ids(&mut self, text: &str) -> Vec<String> {
        if self.view.is_none() {
            let client = self.env.client().without_waiting();
            self.view = Some(
                within(
                    LOOKUP_TIMEOUT,
                    super::query_cluster(&client, Wanted::default()),
                )
                .await,
            );
        }

        let Some(Ok(view)) = &self.view else {
            return Vec::new();
        };

        let this_host = view.hosts.first().map(|host| &host.name);
        view.resolve(text, None)
            .unwrap_or_default()
            .into_iter()
            .filter(|container| Some(&container.host) == this_host && !container.id.is_empty())
            .map(|container| container.id)
            .collect()
    }
}

/// Returns the connection from `client` to `server`. `from` and `to` are the names that the user
/// gave for them.
fn connection(
    from: &str,
    client: &Container,
    to: &str,
    server: &Container,
    port: Port,
) -> CheckConnection {
    CheckConnection {
        from: choose_address(&client.facing(server).addresses, &server.addresses, from),
        to: choose_address(&server.facing(client).addresses, &client.addresses, to),
        names: server.lookup_names(to),
        port: port.into(),
        from_host: None,
        to_host: None,
    }
}

/// Returns the first address in `own` whose IP family also occurs in `others`, or else simply the
/// first. Returns `name` if `own` is empty.
fn choose_address(own: &[IpAddr], others: &[IpAddr], name: &str) -> String {
    own.iter()
        .find(|address| {
            others
                .iter()
                .any(|other| other.is_ipv4() == address.is_ipv4())
        })
        .or(own.first())
        .map_or_else(|| name.to_owned(), IpAddr::to_string)
}

/// Returns the connections to the backends of a Kubernetes Service. Once there are [`MAX_PAIRS`],
/// each remaining client is paired with only one backend.
fn to_backends(
    view: &ClusterView,
    call: &ServiceCall,
    from: &str,
    clients: &[Container],
    port: Port,
) -> Result<Vec<CheckConnection>, BrokenService> {
    let mut all = Vec::new();

    for client in clients {
        let mut backends = view.backends_for(call, client)?;
        if all.len() >= MAX_PAIRS {
            backends.truncate(1);
        }

        for backend in backends {
            let port = Port {
                number: backend.port(),
                ..port
            };
            all.push(connection(
                from,
                client,
                &call.service,
                &at_address(backend.ip()),
                port,
            ));
        }
    }

    Ok(all)
}

fn at_address(address: IpAddr) -> Container {
    Container {
        addresses: vec![address],
        ..Container::default()
    }
}

/// Pairs each client with each server. If that would exceed [`MAX_PAIRS`], pairs each replica only
/// with the first replica of the other side.
fn pairs<'a, C, S>(clients: &'a [C], servers: &'a [S]) -> Vec<(&'a C, &'a S)> {
    let is_small = clients.len().saturating_mul(servers.len()) <= MAX_PAIRS;
    let mut pairs = Vec::new();

    for (index, client) in clients.iter().enumerate() {
        let count = if is_small || index == 0 {
            servers.len()
        } else {
            1
        };
        pairs.extend(servers.iter().take(count).map(|server| (client, server)));
    }

    pairs
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_replica_is_paired() {
        assert_eq!(super::pairs(&[0; 2], &[0; 3]).len(), 6);
        assert_eq!(super::pairs(&[0; 100], &[0; 100]).len(), 199);
    }

    #[test]
    fn a_colon_is_not_always_a_port() {
        for (text, name, port) in [
            ("db:5432", "db", Some(5432)),
            ("pid:7", "pid:7", None),
            ("host:a:22", "host:a", Some(22)),
            ("fd00::1", "fd00::1", None),
            ("[fd00::1]:53/udp", "fd00::1", Some(53)),
            ("7a:00:00:00:00:22", "7a:00:00:00:00:22", None),
        ] {
            let parsed =
                super::destination(text).map(|(name, port)| (name, port.map(|port| port.number)));
            assert_eq!(parsed, Ok((name.to_owned(), port)));
        }
    }
}
