//! Resolves the names that users give to commands into containers and hosts of a `ClusterView`
//! (docs/reference/inspection.md). A container can be named by its own name, its service, a DNS
//! name, an ID or an address. This module does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_types::hostname::{Hostname, strip_domain};

use crate::messages::{ClusterView, Container, End, Kind};

/// Shortest prefix of an ID that counts as a name.
const SHORT_ID: usize = 12;

/// Reason why a name selects nothing.
#[derive(Debug, PartialEq, Eq)]
pub enum UnresolvedName {
    Unknown,
    /// Several namespaces or hosts have the name. The list contains an unambiguous name for each.
    Ambiguous(Vec<String>),
}

impl Container {
    /// Returns whether packets to an address reach this container.
    #[must_use]
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || self.former_addresses.contains(&address)
    }

    /// Returns the DNS names that a client might use for this container, starting with `text`, the
    /// name that the user gave. Returns an empty list if `text` is an address.
    #[must_use]
    pub fn lookup_names(&self, text: &str) -> Vec<String> {
        if text.parse::<IpAddr>().is_ok() {
            return Vec::new();
        }

        let End {
            name,
            service,
            namespace,
            ..
        } = &self.end;
        let own = [
            text.to_owned(),
            name.clone(),
            service.clone(),
            format!("{service}.{namespace}"),
        ];

        own.iter()
            .chain(&self.dns_names)
            .chain(&self.aliases)
            .cloned()
            .collect()
    }

    fn has_any_address(&self, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|address| self.has_address(*address))
    }

    fn has_dns_name(&self, name: &str) -> bool {
        self.dns_names
            .iter()
            .any(|own| own.eq_ignore_ascii_case(name))
    }

    /// Returns whether this is the container's own name, as opposed to one that it shares with
    /// replicas.
    fn has_own_name(&self, name: &str) -> bool {
        let name = name
            .strip_prefix(&format!("{}/", self.end.namespace))
            .unwrap_or(name);
        name.strip_prefix("netns:").unwrap_or(name) == self.end.name
    }

    fn is_called(&self, name: &str) -> bool {
        let unscoped = name.strip_suffix(&format!(".{}", self.end.namespace));
        let is_id_prefix = name.len() >= SHORT_ID
            && name.chars().all(|c| c.is_ascii_hexdigit())
            && self.id.starts_with(name);

        self.end.is_called(name)
            || unscoped.is_some_and(|name| self.end.is_called(name))
            || self.has_dns_name(name)
            || self.aliases.iter().any(|alias| alias == name)
            || is_id_prefix
            || name.parse().is_ok_and(|address| self.has_address(address))
    }
}

/// Returns the name under which a host is listed if another has the same nickname.
pub(crate) fn with_peer(nickname: &str, peer: &str) -> String {
    format!("{nickname}({peer})")
}

impl ClusterView {
    fn without_domain<'a>(&self, text: &'a str) -> &'a str {
        strip_domain(text, &self.domain).unwrap_or(text.trim_end_matches('.'))
    }

    /// Returns whether a name has several labels, and is not in the local domain.
    fn looks_outside(&self, text: &str) -> bool {
        let is_name = text.parse::<Hostname>().is_ok() && text.parse::<IpAddr>().is_err();
        is_name
            && text.trim_end_matches('.').contains('.')
            && strip_domain(text, &self.domain).is_none()
    }

    /// Returns the containers with the `addresses` that a lookup of `text` returned, plus their
    /// replicas of the same name. DNS omits replicas that are paused or cut off, but a test should
    /// report them.
    #[must_use]
    pub fn containers_behind(&self, text: &str, addresses: &[IpAddr]) -> Vec<Container> {
        let services: BTreeSet<_> = self
            .containers()
            .filter(|container| container.has_any_address(addresses))
            .map(|container| container.end.folded())
            .collect();
        let name = self.without_domain(text);

        // If the name is a container's own name, don't include containers that merely have it as
        // their `app` label. They are not its replicas.
        let is_own_name = self
            .containers()
            .any(|container| container.has_any_address(addresses) && container.has_own_name(name));

        self.containers()
            .filter(|container| {
                let is_meant = if is_own_name {
                    container.has_own_name(name) || container.has_dns_name(name)
                } else {
                    container.is_called(name)
                };
                container.has_any_address(addresses)
                    || (is_meant && services.contains(&container.end.folded()))
            })
            .cloned()
            .collect()
    }

    /// Finds a host by nickname, peer name or weave address, optionally after `host:`. It is
    /// described like a container, of [`Kind::Host`].
    #[must_use]
    pub fn host_called(&self, text: &str) -> Option<Container> {
        let text = self.without_domain(text.strip_prefix("host:").unwrap_or(text));
        self.names().find_map(|(peer, name)| {
            let answer = self.hosts.iter().find(|host| host.peer == peer);
            let host = Container {
                end: End::named(Kind::Host, &name),
                host: name.to_owned(),
                addresses: answer
                    .map(|host| host.addresses.clone())
                    .unwrap_or_default(),
                ..Container::default()
            };
            let has_address = text.parse().is_ok_and(|address| host.has_address(address));
            (text == name || text == peer || has_address).then_some(host)
        })
    }

    /// Returns the error for a name that matched no host. If several hosts share it as their
    /// nickname, they are listed as `NICKNAME(PEER)`, so the name is ambiguous rather than unknown.
    fn unknown_or_shared(&self, text: &str) -> UnresolvedName {
        let nickname = text.strip_prefix("host:").unwrap_or(text);
        let peers: Vec<_> = self
            .names()
            .filter(|(peer, name)| *name == with_peer(nickname, peer))
            .map(|(peer, _)| peer.to_owned())
            .collect();

        if peers.is_empty() {
            UnresolvedName::Unknown
        } else {
            UnresolvedName::Ambiguous(peers)
        }
    }

    /// Returns the containers that a name selects as a filter: those that have it, or whose
    /// namespace, network or host has it.
    #[must_use]
    pub fn select(&self, text: &str) -> Vec<&Container> {
        let name = self.without_domain(text);
        let host = self.host_called(text).map(|found| found.host);

        self.containers()
            .filter(|container| {
                container.is_called(name)
                    || container.end.namespace == name
                    || container.is_on(text)
                    || host.as_ref() == Some(&container.host)
            })
            .collect()
    }

    /// Returns the containers that have a name, in any namespace.
    #[must_use]
    pub fn containers_called(&self, text: &str) -> Vec<&Container> {
        let name = self.without_domain(text);
        self.containers()
            .filter(|container| container.is_called(name))
            .collect()
    }

    /// Returns what a name means as one end of a connection: a container, all replicas of a
    /// service, or else a host.
    ///
    /// If several namespaces have the name, prefers the namespace `near`, then one where it is a
    /// container's own name, and then one with a container on this host.
    ///
    /// # Errors
    /// Fails if nothing has the name, or if it remains ambiguous.
    pub fn resolve(
        &self,
        text: &str,
        near: Option<&str>,
    ) -> Result<Vec<Container>, UnresolvedName> {
        // As in DNS, a final dot makes a name absolute, so don't look for it in the local domain.
        if text.ends_with('.') && self.looks_outside(text) {
            return Err(UnresolvedName::Unknown);
        }

        let name = self.without_domain(text);
        let mut found = self.containers_called(text);
        if found.is_empty() {
            let host = self
                .host_called(text)
                .ok_or_else(|| self.unknown_or_shared(name))?;
            return Ok(vec![host]);
        }

        let this_host = self.hosts.first().map(|host| &host.name);
        prefer_namespaces(&mut found, |container| {
            Some(container.end.namespace.as_str()) == near
        });
        prefer_namespaces(&mut found, |container| container.has_own_name(name));
        prefer_namespaces(&mut found, |container| Some(&container.host) == this_host);

        let namespaces: BTreeSet<_> = found
            .iter()
            .map(|container| &container.end.namespace)
            .collect();
        if namespaces.len() > 1 {
            let qualified: BTreeSet<_> = found
                .iter()
                .map(|container| format!("{}/{}", container.end.namespace, container.end.service))
                .collect();
            return Err(UnresolvedName::Ambiguous(qualified.into_iter().collect()));
        }

        if found.iter().any(|container| container.has_own_name(name)) {
            found.retain(|container| container.has_own_name(name) || container.has_dns_name(name));
        }
        Ok(found.into_iter().cloned().collect())
    }
}

/// Keeps only the namespaces that have a preferred container, if any has one.
fn prefer_namespaces(found: &mut Vec<&Container>, is_preferred: impl Fn(&Container) -> bool) {
    let namespaces: BTreeSet<_> = found
        .iter()
        .copied()
        .filter(|container| is_preferred(container))
        .map(|container| &container.end.namespace)
        .collect();
    if !namespaces.is_empty() {
        found.retain(|container| namespaces.contains(&container.end.namespace));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Host;

    #[test]
    fn every_form_of_a_name_is_resolved() {
        let container = |namespace: &str, number: u8| Container {
            end: End {
                namespace: namespace.to_owned(),
                service: "db".to_owned(),
                ..End::named(Kind::Container, &format!("db-{number}"))
            },
            id: number.to_string().repeat(64),
            addresses: vec![[10, 32, 0, number].into()],
            ..Container::default()
        };
        let view = ClusterView {
            hosts: vec![Host {
                name: "h1".to_owned(),
                ..Host::default()
            }],
            elsewhere: vec![
                container("shop", 1),
                container("shop", 2),
                container("blog", 3),
            ],
            domain: "example.internal.".to_owned(),
            ..ClusterView::default()
        };

        let resolve = |text, near| {
            let found = view.resolve(text, near)?;
            Ok(found
                .into_iter()
                .map(|container| container.end.name)
                .collect::<Vec<_>>()
                .join(" "))
        };

        for (text, expected) in [
            ("shop/db", "db-1 db-2"),
            ("db.shop", "db-1 db-2"),
            ("db.blog.example.internal.", "db-3"),
            ("db-2", "db-2"),
            ("222222222222", "db-2"),
            ("10.32.0.3", "db-3"),
            ("h1", "h1"),
            ("host:h1", "h1"),
        ] {
            assert_eq!(resolve(text, None), Ok(expected.to_owned()), "{text}");
        }

        assert_eq!(resolve("db", Some("blog")), Ok("db-3".to_owned()));
        assert!(matches!(
            resolve("db", None),
            Err(UnresolvedName::Ambiguous(_))
        ));
        assert_eq!(resolve("22", None), Err(UnresolvedName::Unknown));
        assert_eq!(view.select("shop").len(), 2);
    }

    #[test]
    fn a_shared_label_makes_no_replica_of_a_container_with_that_name() {
        let container = |name: &str, number: u8| Container {
            end: End {
                service: "web".to_owned(),
                ..End::named(Kind::Container, &name)
            },
            addresses: vec![[10, 32, 0, number].into()],
            ..Container::default()
        };

        for (first, expected) in [("web", 1), ("web-1", 2)] {
            let view = ClusterView {
                elsewhere: vec![container(first, 1), container("web-2", 2)],
                ..ClusterView::default()
            };
            assert_eq!(
                view.containers_behind("web", &[[10, 32, 0, 1].into()])
                    .len(),
                expected
            );
        }
    }
}
