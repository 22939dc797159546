//! Checks whether a server answers at an address, with as little effect on the server as possible.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;
use weave_firewall::service::Protocol;
use weave_os::sockopt;

use super::relay::{connect_udp, tcp_socket};

/// Time limit of a probe. The kernel needs 3 s to report that an address is unreachable.
const TIME_LIMIT: Duration = Duration::from_secs(4);

/// The error that the latest probe of an address got, for each protocol. `None` means up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TargetHealth {
    tcp: Option<ErrorKind>,
    udp: Option<ErrorKind>,
}

impl TargetHealth {
    pub(super) fn failure(&self, protocol: Protocol) -> Option<ErrorKind> {
        match protocol {
            Protocol::Tcp => self.tcp,
            Protocol::Udp => self.udp,
        }
    }
}

/// Probes one protocol, or both (`None`). With both, UDP is probed only if TCP fails: most servers
/// have no UDP.
pub(super) async fn health(address: SocketAddr, only: Option<Protocol>) -> TargetHealth {
    let mut health = TargetHealth::default();
    if only != Some(Protocol::Udp) {
        health.tcp = tcp(address).await.err().map(|error| error.kind());
    }
    if only.map_or(health.tcp.is_some(), |only| only == Protocol::Udp) {
        health.udp = udp(address).await.err().map(|error| error.kind());
    }
    health
}

/// Probes a TCP port. The server's SYN-ACK is answered with a reset instead of an ACK, as HAProxy
/// does, so that the server program never sees a connection.
async fn tcp(address: SocketAddr) -> io::Result<()> {
    let socket = tcp_socket(address)?;
    sockopt::set(&socket, libc::IPPROTO_TCP, libc::TCP_QUICKACK, 0)?;
    let stream = timeout(TIME_LIMIT, socket.connect(address)).await??;
    stream.set_zero_linger()
}

/// Sends an empty datagram. Only an ICMP error is a failure, because UDP servers need not answer.
async fn udp(address: SocketAddr) -> io::Result<()> {
    let socket = connect_udp(address).await?;

    // Without this option the socket reports closed ports, but no unreachable hosts.
    match address {
        SocketAddr::V4(_) => sockopt::set(&socket, libc::IPPROTO_IP, libc::IP_RECVERR, 1),
        SocketAddr::V6(_) => sockopt::set(&socket, libc::IPPROTO_IPV6, libc::IPV6_RECVERR, 1),
    }?;

    socket.send(&[]).await?;
    let received = timeout(TIME_LIMIT, socket.recv(&mut [0])).await;
    received.unwrap_or(Ok(0)).map(drop)
}
