//! Finds Docker containers that compete with WeaveDNS for its port.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use serde_json::Value;
use weave_api_types::Dns;
use weave_dns_server::server::PORT;
use weave_docker::get_from_default_host as get;
use weave_doctor::facts::DnsConflicts;

/// Time limit for all requests to Docker.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Finds containers that cannot start because WeaveDNS uses their port, and containers that send
/// their queries to another server instead of WeaveDNS. Returns partial results if Docker is slow.
pub(super) async fn find(dns: &Dns) -> DnsConflicts {
    let mut found = DnsConflicts::default();
    if dns.taken.is_empty() && dns.sockets.iter().all(|socket| socket.port() != PORT) {
        return found;
    }

    let search = async {
        let all: Vec<Value> = get("/containers/json?all=true").await.unwrap_or_default();
        let suspects = all
            .iter()
            .filter(|summary| summary["State"] != "running" || !dns.taken.is_empty());
        for id in suspects.filter_map(|summary| summary["Id"].as_str()) {
            let container: Value = get(&format!("/containers/{id}/json"))
                .await
                .unwrap_or_default();
            let name = text(&container["Name"]).trim_start_matches('/').to_owned();
            if is_blocked(&container, dns) {
                found.blocked.push(name);
            } else if is_misled(&container, dns) {
                found.misled.push(name);
            }
        }
    };

    let _incomplete = tokio::time::timeout(TIMEOUT, search).await;
    found
}

fn is_blocked(container: &Value, dns: &Dns) -> bool {
    let mut bindings = container["HostConfig"]["PortBindings"]
        .as_object()
        .into_iter()
        .flatten()
        .flat_map(|(_, bindings)| items(bindings));
    let has_failed =
        container["State"]["Running"] == false && !text(&container["State"]["Error"]).is_empty();
    has_failed
        && bindings.any(|binding| dns.sockets.iter().any(|socket| collides(binding, *socket)))
}

fn collides(binding: &Value, socket: SocketAddrV4) -> bool {
    let ip = text(&binding["HostIp"])
        .parse()
        .unwrap_or(Ipv4Addr::UNSPECIFIED);
    let overlaps = ip.is_unspecified() || socket.ip().is_unspecified() || ip == *socket.ip();
    overlaps && text(&binding["HostPort"]).parse() == Ok(socket.port())
}

/// Returns whether a running container expects WeaveDNS at an address where another server listens.
/// Containers that don't use weave's domain are ignored, as they may want that other server.
fn is_misled(container: &Value, dns: &Dns) -> bool {
    let config = &container["HostConfig"];
    let mut domains = items(&config["DnsSearch"]).chain([&container["Config"]["Domainname"]]);
    let mut servers = items(&config["Dns"]).filter_map(|server| text(server).parse().ok());

    container["State"]["Running"] == true
        && domains
            .any(|domain| text(domain).trim_end_matches('.') == dns.domain.trim_end_matches('.'))
        && servers.any(|server| dns.taken.contains(&server))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
