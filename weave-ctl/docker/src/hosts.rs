//! Hosts file of a Docker container (control.md 4.6, cli.md 4.8).

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use weave_net::hosts_file::{self, StaticHost};
use weave_types::address::IpNetwork;

use crate::container::Resolved;

/// New content for the hosts file of a container.
#[derive(Debug)]
pub struct Hosts {
    path: PathBuf,
    fqdn: Option<String>,
    hostname: String,
    hosts: Vec<StaticHost>,
}

/// Resolves `--add-host NAME:host-gateway`: Docker has written the address into the present hosts file.
fn resolve_host_gateway(host: &str, present: &str) -> Option<StaticHost> {
    let name = host.strip_suffix(":host-gateway")?;
    let address = hosts_file::address_of(present, name)?;
    Some(StaticHost {
        name: name.to_owned(),
        address,
    })
}

impl Hosts {
    /// Combines the lines of `docker run --add-host` with those in `given`, which replace lines for the same name.
    /// Returns `None` if Docker reports no hosts file.
    #[must_use]
    pub fn for_container(container: &Resolved, given: &[StaticHost]) -> Option<Self> {
        let docker = container.docker.as_ref()?;
        let path = docker.hosts_file.clone()?;
        let present = fs::read_to_string(&path).unwrap_or_default();
        // Lines of `docker run --add-host` come first: resolvers take the first line of a name.
        let known = docker
            .extra_hosts
            .iter()
            .filter_map(|host| host.parse().ok().or_else(|| resolve_host_gateway(host, &present)));
        let mut hosts: Vec<StaticHost> = known.collect();
        hosts.retain(|host| given.iter().all(|g| g.name != host.name));
        hosts.extend_from_slice(given);
        Some(Self {
            path,
            fqdn: docker.fqdn(),
            hostname: docker.hostname.as_deref().map_or_else(String::new, |name| {
                name.split('.').next().unwrap_or_default().to_owned()
            }),
            hosts,
        })
    }

    /// Rewrites the hosts file with the container's addresses on the weave network.
    ///
    /// # Errors
    /// Fails if the file is not a regular file or cannot be written; the text names the file.
    pub fn rewrite(&self, addrs: &[IpNetwork]) -> io::Result<()> {
        let addresses: Vec<IpAddr> = addrs.iter().map(IpNetwork::ip).collect();
        let text = hosts_file::text(&addresses, self.fqdn.as_deref(), &self.hostname, &self.hosts);
        let rewritten = hosts_file::rewrite(&self.path, &text);
        rewritten
            .map_err(|e| io::Error::new(e.kind(), format!("cannot rewrite {}: {e}", self.path.display())))
    }
}
