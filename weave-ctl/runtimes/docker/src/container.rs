//! Translates a `DockerContainer` into the descriptions that the rest of weave needs: the `Record`
//! of its interface (cli.md 4.8), the labels and limits of its port, and its names and links for
//! WeaveDNS.

use weave_container_net::container::{self, Container};
use weave_container_net::{ContainerError, resolv_conf};
use weave_endpoints::replicas::ComposeService;
use weave_endpoints::{ContainerFiles, Error, Record, Runtime};
use weave_names::containers;
use weave_names::search::SearchList;
use weave_policy::workload::COMPOSE_SERVICE;

use crate::DockerContainer;
use crate::inspect::NetworkEndpoint;
pub use crate::lookup::resolve;
use crate::placement::{ONE_OFF_LABEL, PROJECT_LABEL, UNLISTED_SUFFIX};

/// Returns the marker link that `weave compose setup` adds to a container. It tells weave that
/// links to this name refer to a service of the same project. Docker just sees one more alias.
#[must_use]
pub fn service_link(service: &str) -> String {
    format!("{service}:{service}._service")
}

/// Parses links of the forms `TARGET`, `TARGET:ALIAS` and `/TARGET:/CONTAINER/ALIAS`.
fn links(texts: &[String]) -> Vec<containers::ContainerLink> {
    let mut links = Vec::new();
    for text in texts {
        let (target, alias) = text.split_once(':').unwrap_or((text, text));
        links.push(containers::ContainerLink {
            alias: alias.rsplit('/').next().unwrap_or(alias).to_owned(),
            target: target.trim_start_matches('/').to_owned(),
            is_service: texts.contains(&service_link(target)),
        });
    }

    links
}

impl DockerContainer {
    /// Opens the network namespace. `text` is the user's name for the container.
    ///
    /// # Errors
    /// Fails if the container does not run, or runs on another host.
    pub fn open(&self, text: &str) -> Result<Container, ContainerError> {
        match self.pid {
            Some(pid) if self.running => container::from_engine(text, self.id.to_string(), pid),
            _ => Err(ContainerError::NotRunning(text.to_owned())),
        }
    }

    /// Returns whether the container belongs to the Compose service `name`. A label of the image
    /// does not count, as an image must not choose the name by which the operator's commands find a
    /// container.
    #[must_use]
    pub fn is_service(&self, name: &str) -> bool {
        self.labels
            .get(COMPOSE_SERVICE)
            .is_some_and(|own| own == name)
            && !self.inherited_labels().contains(COMPOSE_SERVICE)
    }

    /// Returns the service that `docker compose up` has created the container for. No image has the
    /// label that says so.
    fn replica_of(&self) -> Option<ComposeService> {
        self.labels
            .get(ONE_OFF_LABEL)
            .filter(|is_one_off| *is_one_off == "False")?;

        Some(ComposeService {
            project: self.labels.get(PROJECT_LABEL)?.clone(),
            name: self.labels.get(COMPOSE_SERVICE)?.clone(),
        })
    }

    /// Copies this container's labels, service and published ports into `container`.
    pub(crate) fn label(
        &self,
        container: &mut weave_endpoints::EndpointContainer,
    ) -> Result<(), Error> {
        container.set_labels(self.labels.clone(), &self.inherited_labels())?;
        container.replica_of = self.replica_of();
        container.is_unlisted = self.name.ends_with(UNLISTED_SUFFIX);
        if let Some(endpoint) = &mut container.labels {
            endpoint.published.clone_from(&self.published);
        }
        Ok(())
    }

    /// Returns what the port of a starting container needs: its labels and its bandwidth limit.
    pub(crate) fn for_port(&self) -> Result<weave_endpoints::EndpointContainer, Error> {
        let mut container = weave_endpoints::EndpointContainer {
            name: self.name.clone(),
            limits: self.bandwidth()?,
            has_chosen_mac: self.has_chosen_mac,
            has_ipv6_off: self.has_ipv6_off,
            ..Default::default()
        };
        self.label(&mut container)?;

        Ok(container)
    }

    /// Describes the container for WeaveDNS, without the names of its project. `is_ours` returns
    /// whether an endpoint is on a network that uses one of weave's drivers.
    pub(crate) fn as_client(
        &self,
        is_ours: impl Fn(&NetworkEndpoint) -> bool,
    ) -> containers::Container {
        let mut described = Record::default();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a container with invalid labels isn't attached, and has no project"
        )]
        let _ = self.label(&mut described.container);

        let resolver = self
            .resolv_conf
            .as_ref()
            .and_then(|path| resolv_conf::read(path.as_ref()).ok());

        containers::Container {
            id: self.id.to_string(),
            nameservers: self.dns.iter().flat_map(|text| text.parse()).collect(),
            forwarders: resolver
                .as_deref()
                .and_then(resolv_conf::forwarders)
                .unwrap_or_default(),
            search: resolver.as_deref().map(SearchList::parse),
            scope: described.scope(),
            project_names: Default::default(),
            attached: Vec::new(),
            lasting: None,
            networks: self
                .endpoints
                .iter()
                .map(|endpoint| self.membership(endpoint, is_ours(endpoint)))
                .collect(),
        }
    }

    /// Describes the container's endpoint on one network to WeaveDNS.
    fn membership(
        &self,
        endpoint: &NetworkEndpoint,
        is_weave: bool,
    ) -> containers::NetworkMembership {
        let mut names = Vec::new();
        // Docker resolves no names on its default bridge.
        if endpoint.network != "bridge" {
            names.push(self.name.clone());
            names.extend(
                endpoint
                    .aliases
                    .iter()
                    .chain(&endpoint.dns_names)
                    .flatten()
                    .cloned(),
            );
        }

        containers::NetworkMembership {
            network: endpoint.network.clone(),
            names,
            addresses: [endpoint.address.map(Into::into), endpoint.ipv6_address]
                .into_iter()
                .flatten()
                .collect(),
            links: links(endpoint.links.as_deref().unwrap_or_default()),
            is_weave,
            has_gateway: endpoint.gateway.is_some(),
            priority: endpoint.gw_priority.unwrap_or_default(),
        }
    }

    /// Returns the record for a first interface, without options, bandwidth limits and additional
    /// source addresses. `opened` is the result of [`Self::open`].
    ///
    /// # Errors
    /// Fails if the labels are invalid, or the container has ended.
    pub async fn record(&self, opened: &Container) -> Result<Record, Error> {
        let mut record = Record::of_namespace(opened).await?;
        let container = &mut record.container;
        container.name.clone_from(&self.name);
        container.has_ipv6_off = self.has_ipv6_off;
        container.may_route = self.may_route;
        let service = self.labels.get(COMPOSE_SERVICE);
        container.aliases = service
            .filter(|name| self.is_service(name))
            .cloned()
            .into_iter()
            .collect();
        self.label(container)?;

        let hostname = self
            .hostname
            .as_deref()
            .and_then(|name| name.split('.').next());
        container.dns_names.extend(self.fqdn());
        container.files = ContainerFiles {
            hosts: self.hosts_file.clone(),
            resolv_conf: self.resolv_conf.clone(),
            hostname: hostname.unwrap_or_default().to_owned(),
            fqdn: self.fqdn(),
            extra_hosts: self.extra_hosts.clone(),
            nameservers: self.dns.clone(),
        };
        record.runtime = Runtime::Docker;

        Ok(record)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stopped_dead_and_remote_containers_are_refused() {
        let found = DockerContainer {
            id: weave_containers::ContainerId::new("0123456789abcdef".repeat(4)),
            running: true,
            pid: Some(std::process::id()),
            ..DockerContainer::default()
        };
        let text = |found: DockerContainer| found.open("web").unwrap_err().to_string();

        let elsewhere = text(found.clone());
        assert!(
            elsewhere.starts_with("container web is not on this host"),
            "{elsewhere}"
        );

        let ended = DockerContainer {
            running: false,
            pid: None,
            ..found.clone()
        };
        assert_eq!(text(ended), "container web not running");

        let died = DockerContainer {
            pid: Some(u32::MAX),
            ..found
        };
        assert_eq!(text(died), "Container web died");
    }
}
