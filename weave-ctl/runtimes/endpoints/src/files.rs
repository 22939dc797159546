//! Hosts file and `resolv.conf` of a Docker container (control.md 4.6, cli.md 4.8).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_container_net::hosts_file::{self, StaticHost};
use weave_container_net::resolv_conf::{self, AddOutcome};
use weave_firewall::expose;
use weave_firewall::gateway::Use;
use weave_netlink::netns::HOST_ROOT;
use weave_netlink::{NetError, Netlink, Netns, underlay};
use weave_types::address::{IpNetwork, ipv4};

use crate::{EndpointsState, Record};

/// End of an extra host whose address Docker chooses.
const HOST_GATEWAY: &str = ":host-gateway";

/// Files on the host that are mounted into a container, and what its runtime has written into them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerFiles {
    /// File for `/etc/hosts`.
    pub hosts: Option<PathBuf>,
    /// File for `/etc/resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
    /// Host name without a domain.
    pub hostname: String,
    /// Host name with its domain, if it has one.
    pub fqdn: Option<String>,
    /// Values of `docker run --add-host`, as `name:address`.
    pub extra_hosts: Vec<String>,
    /// Values of `docker run --dns`.
    pub nameservers: Vec<String>,
}

/// Returns the path at which this daemon finds a file of the host.
#[must_use]
pub fn on_host(path: &Path) -> PathBuf {
    match path.strip_prefix("/") {
        Ok(relative) if !path.exists() => Path::new(HOST_ROOT).join(relative),
        _ => path.to_owned(),
    }
}

impl ContainerFiles {
    /// Rewrites the hosts file with the container's addresses. Entries in `given` override the
    /// runtime's entries for the same name.
    pub(crate) fn rewrite_hosts(
        &self,
        addresses: &[IpNetwork],
        given: &[String],
    ) -> Result<(), NetError> {
        let Some(path) = self.hosts.as_deref().map(on_host) else {
            return Ok(());
        };

        let failed = |error| NetError::kernel(format!("rewrite {}", path.display()), error);

        // Only the file has the address that Docker has found for `host-gateway`.
        let mut lines = given.iter().chain(&self.extra_hosts);
        let present = if lines.any(|line| line.ends_with(HOST_GATEWAY)) {
            hosts_file::read(&path).map_err(failed)?
        } else {
            Default::default()
        };

        let parse = |line: &String| match line.strip_suffix(HOST_GATEWAY) {
            Some(name) => format!("{name}:{}", hosts_file::address_of(&present, name)?)
                .parse()
                .ok(),
            None => line.parse::<StaticHost>().ok(),
        };

        let given: Vec<_> = given.iter().filter_map(parse).collect();
        let mut hosts: Vec<_> = self.extra_hosts.iter().filter_map(parse).collect();
        hosts.retain(|host| given.iter().all(|other| other.name != host.name));
        hosts.extend(given);

        let addresses: Vec<IpAddr> = addresses.iter().map(IpNetwork::ip).collect();
        let text = hosts_file::text(&addresses, self.fqdn.as_deref(), &self.hostname, &hosts);
        hosts_file::rewrite(&path, &text).map_err(failed)
    }

    /// Removes WeaveDNS from `resolv.conf`. Returns a message for the user if that fails.
    pub(crate) fn remove_nameserver(&self) -> Option<String> {
        let path = on_host(self.resolv_conf.as_ref()?);
        let error = resolv_conf::remove(&path)
            .err()
            .filter(|error| error.kind() != io::ErrorKind::NotFound)?;
        Some(format!("WeaveDNS stays in {}: {error}", path.display()))
    }
}

impl EndpointsState {
    /// Returns the address at which a container with these addresses reaches WeaveDNS.
    fn nameserver(&self, addresses: &[IpNetwork]) -> Option<Ipv4Addr> {
        let server = *self.control.dns_address()?.ip();
        if !server.is_unspecified() {
            return Some(server).filter(|server| !server.is_loopback());
        }

        let own: Vec<_> = ipv4(&self.control.host.addresses(Use::Service)).collect();
        expose::reachable_from(&own, &ipv4(addresses).collect::<Vec<_>>())
    }

    /// Makes WeaveDNS the container's first nameserver. Returns a message for the user if the
    /// container keeps its nameservers. Silently does nothing if the container has no
    /// `resolv.conf`, or if WeaveDNS has no address that containers can use.
    pub(crate) async fn add_nameserver(&self, record: &Record, ns: &Netns) -> Option<String> {
        let name = &record.container.name;
        let files = &record.container.files;
        let path = on_host(files.resolv_conf.as_ref()?);
        let server = self.nameserver(&record.networks())?;

        if !files.nameservers.is_empty() {
            return (!files.nameservers.contains(&server.to_string())).then(|| {
                format!(
                    "{name} keeps the nameservers that were given with --dns; start it with 'docker run $(weave dns-args)' \
                     for the names of WeaveDNS"
                )
            });
        }

        let route = async { underlay::path_to(&Netlink::open(ns).await?, server).await };
        if !route.await.is_ok_and(|route| !route.local) {
            return Some(format!(
                "{name} keeps its nameservers: it has no route to WeaveDNS at {server}"
            ));
        }

        let added = resolv_conf::add(&path, server, self.settings.domain.as_ref()?);
        crate::degraded::NAMESERVER.record(&record.port, added.as_ref().map(|_| ()));

        match added {
            Ok(AddOutcome::Added) => None,
            Ok(AddOutcome::Embedded) => Some(format!(
                "{name} keeps Docker's own nameserver, for the names of its Docker networks; start it with \
                 'docker run $(weave dns-args)' for those of WeaveDNS as well"
            )),
            Err(error) => Some(format!(
                "{name} keeps its nameservers: {}: {error}",
                path.display()
            )),
        }
    }
}
