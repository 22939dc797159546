//! WeaveDNS as the nameserver of a Docker container that was attached while running (cli.md 4.8).

use std::io;
use std::net::Ipv4Addr;

use weave_net::container::Container;
use weave_net::{Netlink, bridge, expose, resolv_conf, underlay};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use crate::container::Resolved;

/// Address and domain of WeaveDNS, as the daemon reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeaveDns {
    /// Address that WeaveDNS listens on; 0.0.0.0 for all addresses.
    pub address: Ipv4Addr,
    /// Local domain.
    pub domain: String,
}

/// Makes WeaveDNS the container's first nameserver. Returns a message for the user if the container keeps its
/// nameservers. Does nothing, silently, if Docker does not manage the container's resolv.conf, or WeaveDNS has no
/// address for containers.
pub async fn add(
    nl: &Netlink,
    bridge: &str,
    found: &Resolved,
    addrs: &[IpNetwork],
    dns: &WeaveDns,
) -> Option<String> {
    let Resolved { container, docker } = found;
    let docker = docker.as_ref()?;
    let path = docker.resolv_conf.as_ref()?;
    let addrs: Vec<Cidr> = ipv4(addrs).collect();
    let server = server(nl, bridge, dns.address, &addrs).await?;
    let name = &container.display;
    if docker.dns.iter().any(|given| *given == server.to_string()) {
        return None;
    }
    if !docker.dns.is_empty() {
        return Some(format!(
            "{name} keeps the nameservers that were given with --dns; start it with 'docker run $(weave dns-args)' \
             for the names of WeaveDNS"
        ));
    }
    if !reaches(container, server).await {
        return Some(format!(
            "{name} keeps its nameservers: it has no route to WeaveDNS at {server}"
        ));
    }
    match resolv_conf::add(path, server, dns.domain.trim()) {
        Ok(resolv_conf::Outcome::Added) => None,
        Ok(resolv_conf::Outcome::Embedded) => Some(format!(
            "{name} keeps Docker's own nameserver, for the names of its Docker networks; start it with \
             'docker run $(weave dns-args)' for those of WeaveDNS as well"
        )),
        Err(e) => Some(format!(
            "WARNING: {name} keeps its nameservers: {}: {e}",
            path.display()
        )),
    }
}

/// Reverts [`add`]. Returns a message for the user if that fails.
#[must_use]
pub fn remove(found: &Resolved) -> Option<String> {
    let path = found.docker.as_ref()?.resolv_conf.as_ref()?;
    match resolv_conf::remove(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Some(format!("WARNING: WeaveDNS stays in {}: {e}", path.display()))
        }
        _ => None,
    }
}

/// Returns the address at which a container reaches WeaveDNS. If WeaveDNS listens on all addresses, that is an address
/// of the bridge in the container's subnet.
async fn server(nl: &Netlink, bridge: &str, address: Ipv4Addr, addrs: &[Cidr]) -> Option<Ipv4Addr> {
    if address.is_loopback() {
        return None;
    }
    if !address.is_unspecified() {
        return Some(address);
    }
    let (_, exposed) = bridge::exposed(nl, bridge).await.ok()?;
    expose::reachable_from(&exposed, addrs)
}

async fn reaches(container: &Container, server: Ipv4Addr) -> bool {
    let Ok(container_nl) = Netlink::open(&container.ns).await else {
        return false;
    };
    let path = underlay::path_to(&container_nl, server).await;
    path.is_ok_and(|path| !path.local)
}
