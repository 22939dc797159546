//! Access control of the HTTP API: refuses containers, web pages, and connections from other hosts
//! to loopback addresses (control.md 3.1).
//!
//! `HttpGuard` decides from a connection's address and incoming interface whether to refuse it. The
//! functions below it build the routers that reject or restrict requests.

use std::mem::offset_of;
use std::net::{IpAddr, SocketAddr};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONNECTION, HOST, ORIGIN};
use axum::http::{HeaderMap, Method, Uri};
use axum::middleware::{Next, from_fn};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::if_indextoname;
use nix::sys::socket::SockaddrStorage;
use tokio::net::TcpStream;
use weave_api_types::v1::ErrorCode;
use weave_types::address::IpNetwork;

use super::reply;
use super::serve::{CONTROL_SOCKET, GROUP};

/// Bridges of Docker, containerd and CNI plugins, which connect containers only.
const CONTAINER_BRIDGES: [&str; 5] = ["docker0", "docker_gwbridge", "cni0", "cbr0", "podman0"];

/// Criteria by which connections from containers are recognised.
#[derive(Debug, Clone, Default)]
pub struct HttpGuard {
    /// Name of the weave bridge.
    pub bridge: String,
    /// Address ranges of the containers, IPv4 and IPv6.
    pub ranges: Vec<IpNetwork>,
}

impl HttpGuard {
    /// True if a connection comes from a container. `ingress` is the interface on which the
    /// connection arrived, if known.
    fn is_container(&self, from: IpAddr, ingress: Option<&str>) -> bool {
        if from.is_loopback() || ingress == Some("lo") {
            return false;
        }
        if ingress.is_some_and(|name| self.is_bridge(name)) {
            return true;
        }

        // An address in the container range can also belong to a real host on a directly connected
        // network. So it only indicates a container if it is outside the incoming interface's
        // subnets.
        let is_in_range = self.ranges.iter().any(|range| range.contains(from));
        is_in_range && !ingress.is_some_and(|name| on_link(from, name))
    }

    fn is_bridge(&self, name: &str) -> bool {
        name == self.bridge || CONTAINER_BRIDGES.contains(&name) || is_docker_network_bridge(name)
    }

    /// True for a connection from a container, and for a connection from another host to a loopback
    /// address.
    pub(crate) fn is_refused(&self, stream: &TcpStream, remote: SocketAddr) -> bool {
        let ours = stream
            .local_addr()
            .ok()
            .map(|ours| ours.ip().to_canonical());

        // If both ends have the same address, the host is connecting to itself: the kernel accepts
        // such packets from nowhere else. Decide this before looking at the incoming interface,
        // because the kernel would report the interface that has the address rather than `lo`.
        if ours == Some(remote.ip().to_canonical()) {
            return false;
        }

        // With `route_localnet`, the kernel accepts connections to loopback addresses from other
        // hosts, so check that the source is one of this host's addresses.
        if ours.is_some_and(|ours| ours.is_loopback()) {
            return !is_own(remote.ip().to_canonical());
        }

        let ingress =
            incoming_interface(stream, remote).and_then(|index| if_indextoname(index).ok());
        let ingress = ingress.as_ref().and_then(|name| name.to_str().ok());
        // If the interface is unknown, refuse: it may have been deleted along with its container.
        ingress.is_none_or(|ingress| self.is_container(remote.ip().to_canonical(), Some(ingress)))
    }
}

/// Returns whether this is the bridge of a user-defined Docker network. Docker names those `br-`
/// followed by the first 12 digits of the network ID.
fn is_docker_network_bridge(name: &str) -> bool {
    name.strip_prefix("br-")
        .is_some_and(|id| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit()))
}

fn ip(storage: SockaddrStorage) -> Option<IpAddr> {
    let v4 = storage.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| storage.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

/// True for an address of this host.
fn is_own(address: IpAddr) -> bool {
    address.is_loopback()
        || getifaddrs()
            .is_ok_and(|mut all| all.any(|found| found.address.and_then(ip) == Some(address)))
}

/// True if the address is in a subnet of this interface.
fn on_link(address: IpAddr, interface: &str) -> bool {
    getifaddrs()
        .into_iter()
        .flatten()
        .filter(|found| found.interface_name == interface)
        .filter_map(|found| subnet_of(&found))
        .any(|subnet| subnet.prefix() != 0 && subnet.contains(address))
}

fn subnet_of(address: &InterfaceAddress) -> Option<IpNetwork> {
    IpNetwork::with_netmask(ip(address.address?)?, ip(address.netmask?)?).ok()
}

/// Returns the index of the interface on which the connection's first packet arrived.
fn incoming_interface(stream: &TcpStream, remote: SocketAddr) -> Option<u32> {
    let (level, enable, read) = match remote.ip().to_canonical() {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO, libc::IP_PKTOPTIONS),
        IpAddr::V6(_) => (
            libc::IPPROTO_IPV6,
            libc::IPV6_RECVPKTINFO,
            libc::IPV6_2292PKTOPTIONS,
        ),
    };
    weave_os::sockopt::set(stream, level, enable, 1).ok()?;

    let mut control = [0; 256];
    let length = weave_os::sockopt::get(stream, level, read, &mut control).ok()?;
    parse_interface(control.get(..length)?)
}

/// Finds the interface index of IP_PKTINFO or IPV6_PKTINFO in a list of control messages (`struct
/// cmsghdr`, aligned to words).
fn parse_interface(mut control: &[u8]) -> Option<u32> {
    const HEADER: usize = size_of::<libc::cmsghdr>();
    const WORD: usize = size_of::<usize>();

    loop {
        let length = usize::from_ne_bytes(*control.first_chunk()?);
        let level = i32_at(control, WORD)?;
        let kind = i32_at(control, WORD + 4)?;
        let data = control.get(HEADER..length)?;

        let offset = match (level, kind) {
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => Some(offset_of!(libc::in_pktinfo, ipi_ifindex)),
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                Some(offset_of!(libc::in6_pktinfo, ipi6_ifindex))
            }
            _ => None,
        };
        if let Some(offset) = offset {
            let index = u32::from_ne_bytes(*data.get(offset..)?.first_chunk()?);
            return Some(index).filter(|index| *index > 0);
        }

        control = control.get(length.next_multiple_of(WORD)..)?;
    }
}

fn i32_at(bytes: &[u8], offset: usize) -> Option<i32> {
    Some(i32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Returns the router for refused connections.
pub(crate) fn refuse_all() -> Router {
    let text = "containers and other hosts may not use this interface: send the request from the host itself";
    Router::new()
        .fallback(move |uri: Uri| async move { reply::refusal(&uri, ErrorCode::Forbidden, text) })
}

/// Returns the router for connections beyond their caller's quota.
pub(crate) fn refuse_over_quota() -> Router {
    Router::new().fallback(async |uri: Uri| {
        let text = "too many requests are pending: try again when one has ended";
        (
            [(CONNECTION, "close")],
            reply::refusal(&uri, ErrorCode::TooManyConnections, text),
        )
    })
}

/// Returns the reason for refusing a reader's request that needs an operator.
#[must_use]
pub fn operator_advice() -> String {
    format!(
        "only root and the group '{GROUP}' may do this, and only on weave's Unix socket: use sudo, and give curl \
         --unix-socket /run/weave/{CONTROL_SOCKET}"
    )
}

/// Restricts a router to requests that change nothing, and drops their bodies unread. Other
/// requests get status 403.
pub(crate) fn read_only(router: Router) -> Router {
    router.layer(from_fn(|request: Request, next: Next| async move {
        // `GET /ring` is not a mere read: it starts the first division of the address range among
        // the peers.
        let reads = [Method::GET, Method::HEAD].contains(request.method()) && request.uri().path() != "/ring";
        if !reads {
            return reply::refusal(request.uri(), ErrorCode::Forbidden, &operator_advice());
        }

        // Rendering a template can take unbounded time and memory, so readers only get JSON.
        if request.uri().path() == "/report" && !reply::wants_json(request.headers()) {
            let text = "send 'Accept: application/json', or use 'weave report -f'; only the Unix socket takes a template";
            return reply::refusal(request.uri(), ErrorCode::Forbidden, text);
        }

        next.run(request.map(|_| Body::empty())).await
    }))
}

/// Refuses requests that a web page makes through the user's browser. They are recognised by
/// headers that only browsers send. A loopback listener also refuses requests addressed to a domain
/// name, because a malicious page may have pointed its own domain at loopback (DNS rebinding).
pub(crate) fn refuse_web_pages(router: Router, listens_at: Option<SocketAddr>) -> Router {
    let loopback = listens_at.is_some_and(|address| address.ip().is_loopback());
    router.layer(from_fn(move |request: Request, next: Next| async move {
        let headers = request.headers();
        // Browsers send no `Origin` header when they load images, so check `Sec-Fetch-Site` too.
        let cross_site = headers
            .get("sec-fetch-site")
            .is_some_and(|site| site != "none");
        if cross_site || headers.contains_key(ORIGIN) || (loopback && !is_local_name(headers)) {
            let text = "web pages may not use this interface";
            return reply::refusal(request.uri(), ErrorCode::Forbidden, text);
        }
        next.run(request).await
    }))
}

/// True if the `Host` header is an address, `localhost`, or a name without a dot, which no domain
/// can have.
fn is_local_name(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST) else {
        return true;
    };
    let Ok(host) = host.to_str() else {
        return false;
    };

    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_end_matches('.');
    let bare = name.strip_prefix('[').and_then(|n| n.strip_suffix(']'));
    let bare = bare.unwrap_or(name);
    bare.parse::<IpAddr>().is_ok() || !name.contains('.') || name.ends_with(".localhost")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_recognised_by_address_and_bridge() {
        let guard = HttpGuard {
            bridge: "weave".to_owned(),
            ranges: vec![
                "10.32.0.0/12".parse().unwrap(),
                "fd77::/64".parse().unwrap(),
            ],
        };

        for (from, ingress, container) in [
            ("127.0.0.1", Some("lo"), false),
            ("10.32.0.1", Some("lo"), false),
            ("192.0.2.7", Some("eth0"), false),
            ("192.0.2.7", Some("br0"), false),
            ("192.0.2.7", Some("br-lan"), false),
            ("192.0.2.7", None, false),
            ("10.40.1.2", Some("eth0"), true),
            ("10.40.1.2", None, true),
            ("192.0.2.7", Some("weave"), true),
            ("172.17.0.2", Some("docker0"), true),
            ("172.18.0.2", Some("br-0123456789ab"), true),
            ("fe80::1", Some("weave"), true),
            ("fd77::5", Some("eth0"), true),
            ("fd78::5", Some("eth0"), false),
        ] {
            let found = guard.is_container(from.parse().unwrap(), ingress);
            assert_eq!(found, container, "{from} {ingress:?}");
        }
    }

    #[test]
    fn own_addresses_are_recognised() {
        for (address, own) in [
            ("127.7.7.7", true),
            ("::1", true),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(is_own(address.parse().unwrap()), own, "{address}");
        }
    }

    #[test]
    fn subnets_of_an_interface_are_recognised() {
        for (address, interface, neighbour) in [
            ("127.7.7.7", "lo", true),
            ("127.7.7.7", "nosuch0", false),
            ("10.40.1.2", "lo", false),
            ("fd77::1", "lo", false),
        ] {
            let found = on_link(address.parse().unwrap(), interface);
            assert_eq!(found, neighbour, "{address} {interface}");
        }
    }

    #[tokio::test]
    async fn the_kernel_reports_the_interface() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let (stream, remote) = listener.accept().await.unwrap();

        let index = incoming_interface(&stream, remote).unwrap();
        assert_eq!(if_indextoname(index).unwrap().to_str().unwrap(), "lo");
        drop(client);
    }

    #[test]
    fn damaged_control_messages_are_ignored() {
        assert_eq!(parse_interface(&[]), None);
        assert_eq!(parse_interface(&[0; 64]), None);
        assert_eq!(parse_interface(&[0xff; 64]), None);

        let mut message = vec![0_u8; 40];
        message[0] = 28;
        message[12] = libc::IP_PKTINFO as u8;
        message[16] = 7;
        assert_eq!(parse_interface(&message), Some(7));
        assert_eq!(parse_interface(&message[..20]), None);
    }

    #[test]
    fn local_host_names_are_recognised() {
        for (host, local) in [
            ("127.0.0.1:6784", true),
            ("[::1]:6784", true),
            ("localhost:6784", true),
            ("x.localhost", true),
            ("weave", true),
            ("myhost:6784", true),
            ("evil.example:6784", false),
            ("evil.example.", false),
            ("127.0.0.1.evil.example", false),
        ] {
            let headers = HeaderMap::from_iter([(HOST, host.parse().unwrap())]);
            assert_eq!(is_local_name(&headers), local, "{host}");
        }
    }
}
