//! The steps of an update that write the record of an interface: they attach a container of the
//! proxy or of `weave attach`, and add a container's details to an interface of the plugin.

use std::collections::BTreeSet;

use weave_container_net::plugin_pair;
use weave_containers::EndpointId;
use weave_endpoints::{Error, InterfaceRequest, Record, Runtime, WantedAddress, qualify};
use weave_netlink::NetError;
use weave_node::RequestError;
use weave_process::problems::ContainerFeature;

use super::{StepError, UpdateJob};
use crate::inspect::{DockerContainer, NetworkEndpoint};
use crate::weave_cidr::{WeaveCidr, WeaveCidrError};

const BANDWIDTH_LIMIT: ContainerFeature = ContainerFeature {
    effect: "the bandwidth is not limited",
    advice: "correct the label, and create the container again",
};
const ALLOWED_SOURCES: ContainerFeature = ContainerFeature {
    effect: "packets from additional source addresses are dropped",
    ..BANDWIDTH_LIMIT
};

impl UpdateJob {
    /// Returns the addresses for which the container's command waits, if it was created through the
    /// API proxy.
    pub(super) fn requested_addresses(&self) -> Option<WeaveCidr> {
        let found = self
            .found
            .as_ref()
            .filter(|found| found.waits_for_weave())?;

        found
            .requested_addresses(self.host.proxy.default_ipalloc)
            .ok()
    }

    /// Attaches a container that asks for addresses, or that was attached before.
    pub(super) async fn attach(&self) -> Result<(), StepError> {
        let found = self.found()?;
        if found.waits_for_weave()
            && let Err(reason) = found.requested_addresses(self.host.proxy.default_ipalloc)
        {
            tracing::info!(%reason, "not attaching container");
        }

        let requested = self.requested_addresses();
        let slot = self.endpoints().lock(found.id.as_str()).await;
        let has_port = slot.port().await?.is_some();

        // Reuse the record of a `weave attach`, which applies to every run of the container. Don't
        // reuse the proxy's record, because its options are read again for each run.
        let earlier = slot.record().filter(|earlier| {
            earlier.runtime == Runtime::Docker || (has_port && requested.is_none())
        });
        if requested.is_none() && earlier.is_none() {
            return Ok(());
        }

        let record = self.attachment_record(earlier, requested.is_some()).await?;
        let words = requested
            .as_ref()
            .map_or(Ok(Vec::new()), WeaveCidr::requests)?;
        if found.inherits_addresses() {
            self.check_addresses_of_image(&words).await?;
        }

        let request = InterfaceRequest {
            wanted: words.iter().map(|(_, wanted)| wanted.clone()).collect(),
            is_from_image: found.inherits_addresses(),
            // Wait without a time limit, because scripts written for Weave Net start containers
            // before the other hosts are up.
            timeout: None,
            ..record.into()
        };

        match slot.attach(request).await {
            Ok(attached) => {
                attached.log();
                Ok(())
            }
            Err(Error::Address { position, source }) => Err(blame_word(
                words.get(position).map(|(word, _)| *word),
                *source,
            )),
            Err(error) => Err(error.into()),
        }
    }

    async fn attachment_record(
        &self,
        earlier: Option<Record>,
        is_proxied: bool,
    ) -> Result<Record, Error> {
        let found = self.found()?;
        let mut record = found.record(self.opened()?).await?;

        match earlier {
            Some(earlier) => record.options = earlier.options,
            None => record.runtime = Runtime::Proxy,
        }

        if record.options.bandwidth.is_none() {
            record.container.limits = found.bandwidth()?;
        }
        record.container.sources = found.sources()?;

        if is_proxied {
            let proxy = &self.host.proxy;
            record.options.multicast_route |= proxy.multicast_route;
            record.options.rewrite_hosts |= proxy.rewrite_hosts;
            record.options.dns |= proxy.dns && found.wants_dns();
        }

        Ok(record)
    }

    /// Checks that an image doesn't take an address that is in use.
    async fn check_addresses_of_image(
        &self,
        words: &[(&str, WantedAddress)],
    ) -> Result<(), StepError> {
        for (word, wanted) in words {
            if let WantedAddress::Exact(address) = wanted {
                let checked = self
                    .endpoints()
                    .check_unused(self.id.as_str(), address.ip())
                    .await;
                checked.map_err(|error| blame_word(Some(word), error))?;
            }
        }

        Ok(())
    }

    /// Adds the container's details to the record of a plugin interface. Docker doesn't tell the
    /// plugin which container an endpoint is for.
    pub(super) async fn describe_endpoint(&self, id: &EndpointId) -> Result<(), Error> {
        let found = self.found()?;
        let port = plugin_pair::port(id.as_str());

        let slot = self.endpoints().lock(&port).await;
        let Some(endpoint) = self.endpoint(id).filter(|_| slot.record().is_some()) else {
            return Ok(());
        };

        let mut record = found.record(self.opened()?).await?;
        record.runtime = Runtime::Plugin;
        record.options.dns = true;
        record.container.has_fixed_address = endpoint.has_fixed_address();
        record
            .container
            .dns_names
            .extend(self.dns_names(found, endpoint));

        // The container is already running, so an invalid label can't prevent its start. Report it
        // instead.
        let limited = found
            .bandwidth()
            .map(|limits| record.container.limits = limits);
        BANDWIDTH_LIMIT.record(&port, limited);
        let allowed = found
            .sources()
            .map(|sources| record.container.sources = sources);
        ALLOWED_SOURCES.record(&port, allowed);

        match slot.attach(record.into()).await {
            Ok(attached) => drop(attached.log()),
            // Docker has taken the interface back, and is about to remove it.
            Err(Error::Net(NetError::NotAttached) | Error::Control(RequestError::Stopping)) => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        let zone = self.endpoints().control().node.zone();
        zone.write().containers.mark_described(&port);

        Ok(())
    }

    /// Returns the names that WeaveDNS gets for an endpoint.
    fn dns_names(&self, found: &DockerContainer, endpoint: &NetworkEndpoint) -> Vec<String> {
        let Some(domain) = &self.endpoints().settings().domain else {
            return Vec::new();
        };
        let mut all: Vec<String> = names(found, endpoint, domain).into_iter().collect();

        // On a named network, register the host name even if it has a domain. The default network
        // only does that for names in the local domain.
        if let Some(hostname) = &found.hostname
            && self.is_on_named_network(endpoint)
        {
            all.push(qualify(hostname, domain));
        }

        all
    }

    fn is_on_named_network(&self, endpoint: &NetworkEndpoint) -> bool {
        let networks = self.endpoints().control().node.networks();

        endpoint
            .address
            .is_some_and(|address| networks.at(address.into()).is_some())
    }
}

/// Attributes an error to the word of `WEAVE_CIDR` that has caused it.
fn blame_word(word: Option<&str>, error: Error) -> StepError {
    match word {
        Some(word) if !error.is_stopping() && !error.is_cancelled() => {
            StepError::Address(WeaveCidrError {
                word: word.to_owned(),
                reason: error.to_string(),
            })
        }
        _ => error.into(),
    }
}

/// Returns the names of a container on one network in the local domain: its name, its host name and
/// its aliases.
fn names(
    container: &DockerContainer,
    endpoint: &NetworkEndpoint,
    domain: &str,
) -> BTreeSet<String> {
    let hostname = container
        .hostname
        .as_ref()
        .filter(|_| container.fqdn().is_none());
    let aliases = endpoint.aliases.iter().flatten();

    // Skip the short ID, which Docker uses as the default host name and adds as an alias by itself.
    let short_id = container.id.as_str().get(..12);

    aliases
        .chain(hostname)
        .chain([&container.name])
        .filter(|name| !name.is_empty() && Some(name.as_str()) != short_id)
        .map(|name| qualify(name, domain))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Docker 26 no longer lists the host name among the aliases.
    #[test]
    fn names_come_from_name_hostname_and_aliases() {
        let id = "db23456789abcdef".repeat(4);
        let container = crate::inspect::tests::container(json!({
            "Id": id, "Name": "/web", "Config": {"Hostname": "front", "Domainname": ""},
            "NetworkSettings": {"Networks": {"gone": null, "weave": {
                "Aliases": ["db", "a.sub.Weave.local", "db.example.com", &id[..12]], "EndpointID": "e"}}}}));

        let expected = [
            "a.sub.Weave.local",
            "db.example.com.weave.local.",
            "db.weave.local.",
            "front.weave.local.",
            "web.weave.local.",
        ];

        assert_eq!(
            names(&container, &container.endpoints[0], "weave.local.")
                .into_iter()
                .collect::<Vec<_>>(),
            expected
        );
    }
}
