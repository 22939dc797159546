//! DNS client for `weave dns-lookup`, `weave ping` and `weave policy check`.
//!
//! `lookup` asks one server for the addresses of a name, and `lookup_with` tries several servers in
//! turn. Both use UDP first, and retry over TCP if the response is truncated.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::timeout;
use weave_types::hostname::Hostname;

use crate::socket_pool::SocketPool;
use crate::upstream::{query_over_tcp, query_over_udp};
use crate::wire::{self, DnsResponse, rcode};
use weave_names::zone;

/// Time limit for one attempt at a query.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of times that a query is sent over UDP before giving up.
const ATTEMPTS: usize = 3;

/// Effect of a container's query on WeaveDNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupMode {
    /// The query acts like one from a program in the container: the addresses in the answer are
    /// allowed if an egress rule names them, and the lookup appears in `weave flows`.
    Real,
    /// The query has no effect, provided that a [`crate::dry_run::DryRun`] exists.
    DryRun,
}

/// Returns the IPv4 addresses of a name, or its IPv6 addresses if there are none; no addresses if
/// the name does not exist.
///
/// # Errors
/// If the server does not answer, refuses or fails.
pub async fn lookup(server: SocketAddr, name: &Hostname) -> io::Result<Vec<IpAddr>> {
    lookup_at(server, name, LookupMode::Real).await
}

async fn lookup_at(
    server: SocketAddr,
    name: &Hostname,
    mode: LookupMode,
) -> io::Result<Vec<IpAddr>> {
    match query(server, name, wire::A, mode).await? {
        addresses if addresses.is_empty() => query(server, name, wire::AAAA, mode).await,
        addresses => Ok(addresses),
    }
}

/// Returns the servers that resolvers take from the text of a `resolv.conf`.
#[must_use]
pub fn servers_in(resolv_conf: &str) -> Vec<SocketAddr> {
    /// `MAXNS` of resolv.conf(5).
    const MAX_SERVERS: usize = 3;

    let mut servers = crate::resolv::parse(resolv_conf, crate::server::PORT, |_| false);
    servers.truncate(MAX_SERVERS);
    servers
}

/// As [`lookup`], with several servers, each of which has `limit` to answer.
///
/// # Errors
/// If all servers fail. The error is the last server's, and includes its address.
pub async fn lookup_with(
    servers: &[SocketAddr],
    name: &Hostname,
    limit: Duration,
    mode: LookupMode,
) -> io::Result<Vec<IpAddr>> {
    let mut failure = "it has no DNS server".to_owned();
    for &server in servers {
        failure = match timeout(limit, lookup_at(server, name, mode)).await {
            Ok(Ok(addresses)) => return Ok(addresses),
            Ok(Err(error)) => format!("its DNS server {} fails: {error}", server.ip()),
            Err(_) => format!("its DNS server {} does not answer", server.ip()),
        };
    }

    Err(io::Error::other(failure))
}

/// Queries like `dig`: over UDP, then over TCP if the answer was truncated.
async fn query(
    server: SocketAddr,
    name: &Hostname,
    kind: u16,
    mode: LookupMode,
) -> io::Result<Vec<IpAddr>> {
    let name = zone::wire(name.as_str()).ok_or(io::ErrorKind::InvalidInput)?;
    let udp_size = (mode == LookupMode::DryRun).then_some(crate::dry_run::MARK);
    let question = wire::query(&name, kind, udp_size);
    let sockets = SocketPool::default();

    let mut response = Err(io::ErrorKind::TimedOut.into());
    for _ in 0..ATTEMPTS {
        let result = timeout(TIMEOUT, query_over_udp(&sockets, server, &question)).await;
        response = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if response.is_ok() {
            break;
        }
    }

    let mut parsed = parse(&response?)?;
    if parsed.flags & wire::TC != 0 {
        parsed = parse(&timeout(TIMEOUT, query_over_tcp(&sockets, server, &question)).await??)?;
    }
    let DnsResponse {
        flags, addresses, ..
    } = parsed;

    match flags & wire::RCODE {
        rcode::OK | rcode::NXDOMAIN => Ok(addresses),
        rcode::REFUSED => Err(io::Error::other(
            "it refuses queries from this host's address (REFUSED)",
        )),
        rcode::SERVFAIL => Err(io::Error::other(
            "the name is outside its domain, and no other DNS server has answered (SERVFAIL)",
        )),
        code => Err(io::Error::other(format!(
            "it reports the error code {code}"
        ))),
    }
}

fn parse(bytes: &[u8]) -> io::Result<DnsResponse> {
    DnsResponse::read(bytes).ok_or(io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hickory_proto::op::{Message, ResponseCode};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    /// DNS server with three addresses for a name, of which only one fits into an answer over UDP.
    fn reply(question: &[u8], whole: bool) -> Vec<u8> {
        let sent = Message::from_vec(question).unwrap();
        let query = sent.queries.first().unwrap();
        let mut answer = Message::response(sent.metadata.id, sent.metadata.op_code);
        answer.add_query(query.clone());
        answer.metadata.truncation = !whole;

        for last in 1..=if whole { 3 } else { 1 } {
            let data = RData::A(A::new(10, 32, 0, last));
            answer.add_answer(Record::from_rdata(query.name().clone(), 1, data));
        }

        answer.to_vec().unwrap()
    }

    #[tokio::test]
    async fn a_truncated_answer_is_retried_over_tcp() {
        // A port that is free for one transport may be in use for the other.
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            match UdpSocket::bind(tcp.local_addr().unwrap()).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                udp => break (tcp, udp.unwrap()),
            }
        };
        let server = udp.local_addr().unwrap();

        tokio::spawn(async move {
            let mut buffer = [0; 512];
            let (length, from) = udp.recv_from(&mut buffer).await.unwrap();
            // A packet that is not the response comes first.
            udp.send_to(b"noise", from).await.unwrap();
            udp.send_to(&reply(&buffer[..length], false), from)
                .await
                .unwrap();
        });

        tokio::spawn(async move {
            let (mut stream, _) = tcp.accept().await.unwrap();
            let mut question = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut question).await.unwrap();
            let answer = reply(&question, true);
            stream
                .write_u16(answer.len().try_into().unwrap())
                .await
                .unwrap();
            stream.write_all(&answer).await.unwrap();
        });

        let found = lookup(server, &"web".parse().unwrap()).await.unwrap();
        assert_eq!(found, [1, 2, 3].map(|last| Ipv4Addr::new(10, 32, 0, last)));
    }

    #[tokio::test]
    async fn only_a_name_that_does_not_exist_has_no_addresses() {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let name = "web".parse().unwrap();

        for (code, is_error) in [
            (ResponseCode::NXDomain, false),
            (ResponseCode::Refused, true),
            (ResponseCode::ServFail, true),
            (ResponseCode::NotImp, true),
        ] {
            let serve = async {
                let mut buffer = [0; 512];
                let (length, from) = udp.recv_from(&mut buffer).await.unwrap();
                let sent = Message::from_vec(&buffer[..length]).unwrap().metadata;
                let answer = Message::error_msg(sent.id, sent.op_code, code);
                udp.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
            };

            let (found, ()) = tokio::join!(
                query(udp.local_addr().unwrap(), &name, wire::A, LookupMode::Real),
                serve
            );

            assert_eq!(found.is_err(), is_error, "{code}");
        }
    }
}
