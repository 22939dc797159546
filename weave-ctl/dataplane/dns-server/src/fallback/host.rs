//! DNS at the host's addresses while the daemon doesn't answer (control.md 8.7).
//!
//! The standby process calls `serve` for each of the server's sockets, with the
//! `HostFallbackSettings` that the daemon has saved. It accepts the same clients as the daemon, and
//! forwards external names to the same upstream servers. Names that only the daemon can know fail
//! with SERVFAIL, which resolvers treat as temporary.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weave_names::containers::DnsClient;
use weave_os::sockopt;
use weave_sockets::SocketKey;
use weave_types::address::IpNetwork;

use super::{Resolver, has_single_label};
use crate::answer::{ClientAccess, put_servfail};
use crate::client_networks::{ClientNetworks, QueryArrival};
use crate::server::DnsListenMode;
use crate::upstream::{ServerSource, Upstream};
use crate::wire::{QR, Query, RCODE, Transport, rcode};
use crate::{tcp, udp};

/// End of the names of reverse lookups, in wire format.
const REVERSE: &[u8] = b"\x04arpa\0";

/// Settings with which the standby process answers DNS queries in place of the daemon.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostFallbackSettings {
    /// Lower-cased local domain in wire format.
    pub(crate) domain: Box<[u8]>,
    pub(crate) listen: DnsListenMode,
    pub(crate) addresses: Vec<SocketAddrV4>,
    pub(crate) networks: ClientNetworks,
    /// Clients that get no answer, because only the daemon knows which names they may resolve.
    pub(crate) sandboxes: Vec<IpAddr>,
    /// Subnets of internal networks. Their containers get no answer either, whichever of their
    /// addresses they query from.
    pub(crate) internal_subnets: Vec<IpNetwork>,
    pub(crate) resolv_conf: Option<PathBuf>,
    pub(crate) upstream_port: u16,
    pub(crate) timeout: Duration,
}

impl HostFallbackSettings {
    /// Returns the keys of the server's sockets.
    #[must_use]
    pub fn keys(&self) -> Vec<SocketKey> {
        self.addresses.iter().copied().flat_map(keys_at).collect()
    }

    /// Returns whether a container with this nameserver may depend on the server.
    #[must_use]
    pub fn is_reached_at(&self, nameserver: Ipv4Addr) -> bool {
        self.listens_at(nameserver)
            || (self.listens_at(Ipv4Addr::UNSPECIFIED) && self.networks.is_nearby(nameserver))
    }

    fn listens_at(&self, ip: Ipv4Addr) -> bool {
        self.addresses.iter().any(|address| *address.ip() == ip)
    }

    /// Opens one of the server's sockets again.
    ///
    /// # Errors
    /// If the key is not one of [`HostFallbackSettings::keys`], or its port is in use.
    pub fn bind(&self, key: &SocketKey) -> io::Result<OwnedFd> {
        let found = self
            .addresses
            .iter()
            .find(|address| keys_at(**address).contains(key));
        let address = *found.ok_or(io::ErrorKind::InvalidInput)?;

        let socket = match key {
            SocketKey::Tcp(_) => OwnedFd::from(tcp::bind(address)?),
            _ => OwnedFd::from(udp::bind(address)?),
        };
        if self.listen.redirects_to(address) {
            sockopt::set(&socket, libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1)?;
        }
        Ok(socket)
    }
}

fn keys_at(address: SocketAddrV4) -> [SocketKey; 2] {
    [
        SocketKey::Tcp(address.into()),
        SocketKey::Udp(address.into(), 0),
    ]
}

/// Answers on one of the server's sockets until `stop` completes.
///
/// # Errors
/// If the socket fails.
pub async fn serve(
    socket: OwnedFd,
    settings: HostFallbackSettings,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let source = ServerSource::File(settings.resolv_conf.clone(), settings.upstream_port);
    let upstream = Upstream::new(source, settings.timeout);
    settings
        .listen
        .exclude_from(&upstream, settings.addresses.iter().copied());

    super::serve(
        socket.into(),
        UpstreamForwarder { settings, upstream },
        stop,
    )
    .await
}

/// Resolves with the host's upstream servers.
struct UpstreamForwarder {
    settings: HostFallbackSettings,
    upstream: Upstream,
}

impl Resolver for UpstreamForwarder {
    /// Returns whether the client may resolve external names.
    fn admits(&self, arrival: &QueryArrival) -> bool {
        let client = self.settings.networks.client(arrival);
        let is_sandbox = self.settings.sandboxes.contains(&arrival.source.into());

        let mut internal = self.settings.internal_subnets.iter();
        let is_internal = matches!(client.querier, DnsClient::Address(own) if internal.any(|subnet| subnet.contains(own)));

        client.access == ClientAccess::Full && !is_sandbox && !is_internal
    }

    async fn resolve(
        &self,
        query: &[u8],
        transport: Transport,
        _: &watch::Sender<bool>,
    ) -> io::Result<Vec<u8>> {
        let response = self.forward(query, transport).await;
        response.ok_or(io::ErrorKind::InvalidData.into())
    }
}

impl UpstreamForwarder {
    /// Returns the response, or `None` if the message is not a query.
    async fn forward(&self, message: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let query = Query::read(message).ok()?;
        if query.header.flags & QR != 0 {
            return None;
        }

        let name = query.question?.name.to_ascii_lowercase();
        let mut failure = Vec::new();
        put_servfail(message, &mut failure);
        if has_single_label(message) || name.ends_with(&self.settings.domain) {
            return Some(failure);
        }

        let Some(mut response) = self.upstream.query_servers(message, transport).await else {
            return Some(failure);
        };

        // The address may have a name in the cluster that only the daemon knows, so turn a failed
        // reverse lookup into a temporary error.
        if name.ends_with(REVERSE) && u16::from(*response.get(3)?) & RCODE != rcode::OK {
            return Some(failure);
        }

        response
            .get_mut(..2)?
            .copy_from_slice(&query.header.id.to_be_bytes());
        Some(response)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::net::UdpSocket;
    use tokio::time::timeout;

    use super::*;

    /// Starts an upstream server that knows only the names that begin with `www`. Returns its port.
    async fn start_upstream() -> u16 {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let port = socket.local_addr().unwrap().port();

        tokio::spawn(async move {
            let mut message = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut message).await {
                message[2] = 0x81;
                message[3] = if message[13..].starts_with(b"www") {
                    0x80
                } else {
                    0x83
                };
                socket.send_to(&message[..length], client).await.unwrap();
            }
        });

        port
    }

    #[tokio::test]
    async fn outside_names_resolve_and_names_of_the_cluster_are_never_denied() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "nameserver 127.0.0.1\n").unwrap();

        let address: SocketAddrV4 = "127.0.0.2:0".parse().unwrap();
        let settings = HostFallbackSettings {
            domain: weave_names::zone::wire("weave.local.").unwrap(),
            listen: DnsListenMode::At(address),
            addresses: vec![address],
            networks: ClientNetworks::default(),
            sandboxes: Vec::new(),
            internal_subnets: Vec::new(),
            resolv_conf: Some(file.path().to_owned()),
            upstream_port: start_upstream().await,
            timeout: Duration::from_secs(60),
        };

        assert!(settings.is_reached_at(*address.ip()));
        assert!(!settings.is_reached_at(Ipv4Addr::new(192, 0, 2, 1)));

        let key = SocketKey::Udp(address.into(), 0);
        let socket = std::net::UdpSocket::from(settings.bind(&key).unwrap());
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(socket.local_addr().unwrap()).await.unwrap();
        tokio::spawn(async move { serve(socket.into(), settings, std::future::pending()).await });

        for (name, expected) in [
            ("www.example.", rcode::OK),
            ("missing.example.", rcode::NXDOMAIN),
            ("www.", rcode::SERVFAIL),
            ("db.Weave.local.", rcode::SERVFAIL),
            ("1.0.32.10.in-addr.arpa.", rcode::SERVFAIL),
        ] {
            let mut query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0".to_vec();
            query.extend_from_slice(&weave_names::zone::wire(name).unwrap());
            query.extend_from_slice(&[0, 1, 0, 1]);
            client.send(&query).await.unwrap();

            let mut response = [0; 512];
            let received = timeout(Duration::from_secs(60), client.recv(&mut response)).await;
            received.unwrap().unwrap();

            assert_eq!(response[..2], query[..2], "{name}");
            assert_eq!(u16::from(response[3]) & RCODE, expected, "{name}");
        }
    }
}
