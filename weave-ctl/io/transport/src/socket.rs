//! Dials, listens on and configures the sockets of control connections (wire.md 2.1). Error texts
//! imitate those of Go, so that they match the output of Weave Net, which is written in Go.

use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::errno::Errno;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use weave_mesh::heartbeats::TURN;
use weave_mesh::targets::DialEffort;
use weave_os::sockopt;
pub use weave_types::socket_address::canonical;

/// Timeout of a connection attempt. Weave Net waits for the kernel's timeout, some minutes (wire.md
/// 12.6).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a brief attempt. It ends just before the kernel would retransmit the SYN.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum time that sent data or keepalive probes may stay unacknowledged. Detects a dead or
/// unreachable host long before the limit of 60 s without a message (wire.md 12.5). The remote's
/// kernel answers, so Weave Net needs no support for this.
pub(crate) const USER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a TCP segment, in bytes. It fits any path that carries IPv6, so that the
/// connection does not stall on an MTU-limited path that sends no ICMP errors.
const MAX_SEGMENT: u32 = 1220;
/// Idle time before the first keepalive probe.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(4);
/// Interval between unanswered keepalive probes. Six probes fit into [`USER_TIMEOUT`]. At 5 %
/// packet loss in each direction, six probes in a row fail once in a million times, whereas two
/// would fail once in a hundred.
const PROBE_EVERY: Duration = Duration::from_secs(1);
const BACKLOG: i32 = 1024;

/// Returns the shortest recent round-trip time from `TCP_INFO`, or `None` before the first
/// measurement. The kernel's average is not used, as delayed acknowledgements inflate it.
pub(crate) fn round_trip(socket: &impl AsRawFd) -> Option<Duration> {
    let average = sockopt::tcp_info(socket, offset_of!(libc::tcp_info, tcpi_rtt)).ok()?;
    let shortest = sockopt::tcp_info(socket, offset_of!(libc::tcp_info, tcpi_min_rtt)).ok()?;
    (average > 0).then(|| Duration::from_micros(shortest.clamp(1, average).into()))
}

/// Text of a timeout in Go.
pub(crate) const TIMEOUT: &str = "i/o timeout";

/// Connects to `address`, from the local address `bind` if given.
///
/// # Errors
///
/// The error text has the format of Weave Net: `dial tcp :0->IP:PORT: connect: no route to host`.
pub async fn dial(address: SocketAddr, bind: Option<IpAddr>) -> io::Result<TcpStream> {
    dial_with(address, bind, DialEffort::Full).await
}

/// Like [`dial`], with a choice of the timeout.
///
/// # Errors
/// As [`dial`].
pub async fn dial_with(
    address: SocketAddr,
    bind: Option<IpAddr>,
    effort: DialEffort,
) -> io::Result<TcpStream> {
    let limit = match effort {
        DialEffort::Full => CONNECT_TIMEOUT,
        DialEffort::Brief => BRIEF_TIMEOUT,
    };
    let from = bind.map_or_else(|| ":0".to_owned(), |ip| SocketAddr::new(ip, 0).to_string());
    let failed =
        |kind, text: String| io::Error::new(kind, format!("dial tcp {from}->{address}: {text}"));

    let connect = async {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT)?;
        if let Some(ip) = bind {
            socket.bind(SocketAddr::new(ip, 0))?;
        }
        socket.connect(address).await
    };

    match timeout(limit, connect).await {
        Ok(result) => result.map_err(|e| failed(e.kind(), format!("connect: {}", reason(&e)))),
        Err(_) => Err(failed(io::ErrorKind::TimedOut, TIMEOUT.to_owned())),
    }
}

/// Listens on `host`, or else on all IPv4 and IPv6 addresses (only IPv4 if the kernel has no IPv6).
/// Port 0 selects a free port. Must be called within a tokio runtime. Pass the addresses of
/// accepted connections to [`canonical`].
///
/// # Errors
/// If the port is in use, or the kernel refuses the socket or its options.
pub fn listen(host: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let v4 = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    match host {
        Some(ip) => listen_on(SocketAddr::new(ip, port)),
        None => match listen_on(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port)) {
            Err(error) if no_ipv6(&error) => listen_on(SocketAddr::new(v4, port)),
            result => result,
        },
    }
}

/// Returns whether the kernel has no IPv6 or has it disabled.
fn no_ipv6(error: &io::Error) -> bool {
    [
        libc::EAFNOSUPPORT,
        libc::EADDRNOTAVAIL,
        libc::EPROTONOSUPPORT,
    ]
    .iter()
    .any(|code| error.raw_os_error() == Some(*code))
}

/// Listens on one address, even if this host does not have the address yet.
fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;

    if address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_tcp_mss(MAX_SEGMENT)?;
    socket.set_nonblocking(true)?;
    sockopt::set_freebind(&socket)?;

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Sets the options of a control connection. Closing discards unsent data (wire.md 2.1).
pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_nodelay(true)?;
    let probes = TcpKeepalive::new()
        .with_time(PROBE_AFTER)
        .with_interval(PROBE_EVERY);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
}

/// Postpones the first keepalive probe until a heartbeat is one second late. By the time the second
/// probe is due, `USER_TIMEOUT` has passed and the kernel closes the connection. The interval
/// between the probes is therefore long, to leave time for the heartbeat to be retransmitted.
pub(crate) fn delay_probes(socket: &impl AsRawFd) -> io::Result<()> {
    let turn = TURN.as_secs() as i32;
    sockopt::set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, turn - 1)?;
    sockopt::set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, turn + 1)
}

/// Describes an error as Go does: the C library's message in lower case.
pub(crate) fn reason(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(code) => Errno::from_raw(code).desc().to_lowercase(),
        None => error.to_string(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn error_causes_use_the_wording_of_go() {
        for (code, text) in [
            (libc::ECONNREFUSED, "connection refused"),
            (libc::EHOSTUNREACH, "no route to host"),
            (libc::ENETUNREACH, "network is unreachable"),
            (libc::ECONNRESET, "connection reset by peer"),
            (libc::ETIMEDOUT, "connection timed out"),
        ] {
            assert_eq!(reason(&io::Error::from_raw_os_error(code)), text);
        }
    }

    #[tokio::test]
    async fn a_refused_connection_reports_both_addresses() {
        // Bind without listening: connections are refused, and no other process can take the port.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();

        let error = dial(address, None).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(
            error.to_string(),
            format!("dial tcp :0->{address}: connect: connection refused")
        );

        let error = dial(address, Some("127.0.0.2".parse().unwrap()))
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("dial tcp 127.0.0.2:0->{address}: connect: connection refused")
        );
    }

    #[tokio::test]
    async fn listening_on_all_addresses() {
        let listener = listen(None, 0).unwrap();
        let port = listener.local_addr().unwrap().port();
        let local = "127.0.0.3".parse().unwrap();

        let _stream = dial(SocketAddr::from(([127, 0, 0, 1], port)), Some(local))
            .await
            .unwrap();
        let (_, remote) = listener.accept().await.unwrap();
        assert_eq!(canonical(remote).ip(), local);

        let v6 = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port);
        // A machine may have IPv6 turned off.
        if std::net::TcpListener::bind((v6.ip(), 0)).is_ok() {
            let _stream = dial(v6, None).await.unwrap();
            assert_eq!(canonical(listener.accept().await.unwrap().1).ip(), v6.ip());
        }

        assert_eq!(
            listen(None, port).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
    }
}
