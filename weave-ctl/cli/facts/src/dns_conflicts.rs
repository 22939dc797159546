//! Finds Docker containers that compete with WeaveDNS for its port.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use serde::de::IgnoredAny;
use weave_api_types::Dns;
use weave_dns_server::server::PORT;
use weave_docker_client::containers::{self, ContainerDetails, PortBinding, Selection};
use weave_docker_client::{DockerError, EngineUrl};
use weave_doctor::facts::DnsConflicts;

/// Time limit for all requests to Docker.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Finds containers that cannot start because WeaveDNS uses their port, and containers that send
/// their queries to another server instead of WeaveDNS. What was found before a failure stays
/// in `found`.
pub(super) async fn find(dns: &Dns, found: &mut DnsConflicts) -> Result<(), String> {
    if dns.taken.is_empty() && dns.sockets.iter().all(|socket| socket.port() != PORT) {
        return Ok(());
    }

    crate::docker::ask(TIMEOUT, search(dns, found)).await
}

async fn search(dns: &Dns, found: &mut DnsConflicts) -> Result<(), DockerError> {
    let engine = EngineUrl::from_environment();
    let mut suspects = containers::list::<IgnoredAny>(&engine, Selection::All).await?;
    suspects.retain(|summary| !summary.is_running() || !dns.taken.is_empty());

    for summary in suspects {
        match containers::find(&engine, summary.id.as_str()).await {
            Ok(Some(container)) if is_blocked(&container, dns) => {
                found.blocked.push(container.name().to_owned());
            }
            Ok(Some(container)) if is_misled(&container, dns) => {
                found.misled.push(container.name().to_owned());
            }
            // One damaged container must not hide the others.
            Ok(_) | Err(DockerError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(())
}

fn is_blocked(container: &ContainerDetails<IgnoredAny>, dns: &Dns) -> bool {
    let mut bindings = container
        .host_config
        .port_bindings
        .values()
        .flatten()
        .flatten();
    let has_failed = !container.state.running && container.state.error.is_some();

    has_failed
        && bindings.any(|binding| dns.sockets.iter().any(|socket| collides(binding, *socket)))
}

fn collides(binding: &PortBinding, socket: SocketAddrV4) -> bool {
    let ip = match binding.host_ip {
        Some(IpAddr::V4(ip)) => ip,
        _ => Ipv4Addr::UNSPECIFIED,
    };
    let overlaps = ip.is_unspecified() || socket.ip().is_unspecified() || ip == *socket.ip();

    overlaps && binding.host_port.parse() == Ok(socket.port())
}

/// Returns whether a running container expects WeaveDNS at an address where another server listens.
/// Containers that don't use weave's domain are ignored, as they may want that other server.
fn is_misled(container: &ContainerDetails<IgnoredAny>, dns: &Dns) -> bool {
    let config = &container.host_config;
    let mut domains = config.dns_search.iter().chain(&container.config.domainname);
    let mut servers = config.dns.iter().filter_map(|server| server.parse().ok());

    container.state.running
        && domains.any(|domain| domain.trim_end_matches('.') == dns.domain.trim_end_matches('.'))
        && servers.any(|server| dns.taken.contains(&server))
}
