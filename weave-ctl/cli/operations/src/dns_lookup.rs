//! Finds WeaveDNS on this host, and queries it (cli.md 4.6, 4.11).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weave_dns_server::client;
use weave_host_net::bridge;
use weave_netlink::Netlink;
use weave_types::hostname::Hostname;

use super::{Env, Failure};

/// Port of WeaveDNS if only an address is given.
const PORT: u16 = 53;

/// Parses an address with an optional port.
fn endpoint(text: &str) -> Option<SocketAddr> {
    match text.parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, PORT)),
        Err(_) => text.parse().ok(),
    }
}

/// Address of WeaveDNS for containers. If WeaveDNS listens at all addresses, this is the first
/// address of the bridge, or `None` if the bridge has none.
pub async fn reachable(address: &str, env: &Env) -> Option<String> {
    if !address.parse().is_ok_and(|a: IpAddr| a.is_unspecified()) {
        return Some(address.to_owned());
    }

    let nl = Netlink::current().await.ok()?;
    let (_, exposed) = bridge::exposed(&nl, &env.bridge).await.ok()?;
    exposed
        .first()
        .map(|cidr| Ipv4Addr::from(cidr.addr).to_string())
}

/// Returns the address at which WeaveDNS answers this host.
pub(crate) async fn server(env: &Env) -> Result<SocketAddr, Failure> {
    let server = match &env.dns_address {
        Some(given) => given.clone(),
        None => env.client().call("GET", "/dns-address-port", &[]).await?,
    };
    let mut server = endpoint(server.trim())
        .ok_or_else(|| failure!("\"{server}\" is not the address of a DNS server"))?;

    if server.ip().is_unspecified() {
        // The bridge's address is preferred, because another DNS server may listen at the loopback
        // address.
        let exposed = reachable("0.0.0.0", env)
            .await
            .and_then(|ip| ip.parse().ok());
        server.set_ip(exposed.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }

    Ok(server)
}

/// Returns the addresses of a name.
///
/// # Errors
/// If the name is invalid, or WeaveDNS is off or doesn't answer.
pub async fn lookup(name: &str, env: &Env) -> Result<Vec<IpAddr>, Failure> {
    let server = server(env).await?;
    let name: Hostname = name.parse().map_err(Failure::error)?;

    client::lookup(server, &name)
        .await
        .map_err(|e| failure!("no answer from WeaveDNS at {server}: {e}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    #[test]
    fn parsing_of_server_addresses() {
        for (text, endpoint) in [
            ("172.17.0.1", Some("172.17.0.1:53")),
            ("172.17.0.1:5353", Some("172.17.0.1:5353")),
            ("fd00::1", Some("[fd00::1]:53")),
            ("dns", None),
        ] {
            assert_eq!(super::endpoint(text), endpoint.map(|e| e.parse().unwrap()));
        }
    }
}
