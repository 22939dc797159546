//! `weave dns-lookup` and `weave dns-args` (cli.md 4.6, 4.11).

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use weave_net::{Netlink, bridge};

use super::client::DISABLED;
use super::{Context, Failure, Ignored, Outcome, note, out};

/// Time limit for an answer of WeaveDNS, and number of attempts.
const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: usize = 3;
/// Maximum length of an answer over UDP, in bytes.
const UDP_LIMIT: usize = 4096;
/// Port of WeaveDNS if only an address is given.
const PORT: u16 = 53;

/// Print the IPv4 addresses of a name in WeaveDNS, one per line, or its IPv6 addresses if there are none
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave dns-lookup web\n  weave dns-lookup web.weave.local")]
pub(crate) struct DnsLookupArgs {
    /// Name, with or without the domain
    #[arg(value_name = "NAME")]
    name: String,
}

/// Print the options for 'docker run' that make a container use WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "Further arguments are ignored.\n\nExample:\n  docker run $(weave dns-args) --hostname web.weave.local IMAGE"
)]
pub(crate) struct DnsArgsArgs {
    #[command(flatten)]
    ignored: Ignored,
}

pub(super) async fn dns_lookup(args: DnsLookupArgs, context: &Context) -> Outcome {
    let failure = |text: String| Failure::new(1, text);
    let server = match &context.env.dns_address {
        Some(given) => given.clone(),
        None => context.env.client().call("GET", "/dns-address-port", &[]).await?,
    };
    let mut server = endpoint(server.trim())
        .ok_or_else(|| failure(format!("\"{server}\" is not the address of a DNS server")))?;
    if server.ip().is_unspecified() {
        // The bridge's address is preferred, because another DNS server may listen at the loopback address.
        let exposed = reachable("0.0.0.0", context).await.and_then(|ip| ip.parse().ok());
        server.set_ip(exposed.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }
    let mut name = Name::from_utf8(&args.name)
        .map_err(|e| failure(format!("\"{}\" is not a valid name: {e}", args.name)))?;
    name.set_fqdn(true);
    let lookup = async |kind| {
        let addresses = lookup(server, &name, kind).await;
        addresses.map_err(|e| failure(format!("no answer from WeaveDNS at {server}: {e}")))
    };
    // Scripts expect IPv4 addresses.
    let mut addresses = lookup(RecordType::A).await?;
    if addresses.is_empty() {
        addresses = lookup(RecordType::AAAA).await?;
    }
    out(&addresses.iter().map(|a| format!("{a}\n")).collect::<String>());
    Ok(())
}

/// Parses an address with an optional port.
fn endpoint(text: &str) -> Option<SocketAddr> {
    let address = || text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, PORT));
    text.parse().ok().or_else(address)
}

/// Queries like `dig`: over UDP, then over TCP if the answer was truncated. Returns no addresses if the name does
/// not exist, and an error if the server refuses or fails.
async fn lookup(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Vec<IpAddr>> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.clone(), kind));
    let question = message.to_vec().map_err(io::Error::other)?;
    let mut answer = Err(io::ErrorKind::TimedOut.into());
    for _ in 0..ATTEMPTS {
        let result = tokio::time::timeout(TIMEOUT, over_udp(server, &message, &question)).await;
        answer = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if answer.is_ok() {
            break;
        }
    }
    let mut answer = answer?;
    if answer.metadata.truncation {
        answer = tokio::time::timeout(TIMEOUT, over_tcp(server, &message, &question)).await??;
    }
    let failed = |why: &str| Err(io::Error::other(why));
    match answer.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => {}
        ResponseCode::Refused => return failed("it refuses queries from this host's address (REFUSED)"),
        ResponseCode::ServFail => {
            return failed("the name is outside its domain, and no other DNS server has answered (SERVFAIL)");
        }
        other => return failed(&format!("it reports an error: {other}")),
    }
    let addresses = answer.answers.iter().filter_map(|record| record.data.ip_addr());
    Ok(addresses.collect())
}

async fn over_udp(server: SocketAddr, sent: &Message, question: &[u8]) -> io::Result<Message> {
    let local: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; UDP_LIMIT];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(answer) = answer_to(sent, buffer.get(..length).unwrap_or_default()) {
            return Ok(answer);
        }
    }
}

async fn over_tcp(server: SocketAddr, sent: &Message, question: &[u8]) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), question].concat())
        .await?;
    let mut buffer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut buffer).await?;
    answer_to(sent, &buffer).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Parses `bytes` as the response to `sent`; `None` for any other packet.
fn answer_to(sent: &Message, bytes: &[u8]) -> Option<Message> {
    let answer = Message::from_vec(bytes).ok()?;
    let ours =
        answer.metadata.id == sent.metadata.id && answer.metadata.message_type == MessageType::Response;
    ours.then_some(answer)
}

pub(super) async fn dns_args(context: &Context) -> Outcome {
    let client = context.env.client();
    let given_or_get = async |given: &Option<String>, path| match given {
        Some(given) => Ok(given.clone()),
        None => client.call("GET", path, &[]).await,
    };
    let both = async {
        let domain = given_or_get(&context.env.dns_domain, "/domain").await?;
        Ok((
            given_or_get(&context.env.dns_address, "/dns-address").await?,
            domain,
        ))
    };
    match both.await {
        Ok((address, domain)) => {
            match reachable(address.trim(), context).await {
                Some(address) => out(&format!("--dns={address} --dns-search={}", domain.trim())),
                None => note(
                    "Containers cannot reach WeaveDNS, because this host has no address on the weave network: run 'weave expose'",
                ),
            }
            Ok(())
        }
        Err(Failure { code: DISABLED, .. }) => Ok(()),
        // The output becomes part of another command line, so nothing but options may be printed.
        Err(failure) => Err(Failure::silent(failure.code)),
    }
}

/// Address of WeaveDNS for containers. If WeaveDNS listens at all addresses, this is the first address of the bridge,
/// or `None` if the bridge has none.
async fn reachable(address: &str, context: &Context) -> Option<String> {
    if !address.parse().is_ok_and(|a: IpAddr| a.is_unspecified()) {
        return Some(address.to_owned());
    }
    let nl = Netlink::current().await.ok()?;
    let (_, exposed) = bridge::exposed(&nl, &context.env.bridge).await.ok()?;
    exposed.first().map(|cidr| Ipv4Addr::from(cidr.addr).to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};
    use tokio::net::TcpListener;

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
            udp.send_to(&reply(&buffer[..length], false), from).await.unwrap();
        });
        tokio::spawn(async move {
            let (mut stream, _) = tcp.accept().await.unwrap();
            let mut question = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut question).await.unwrap();
            let answer = reply(&question, true);
            stream.write_u16(answer.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&answer).await.unwrap();
        });
        let found = lookup(server, &Name::from_ascii("web.").unwrap(), RecordType::A)
            .await
            .unwrap();
        assert_eq!(found, [1, 2, 3].map(|last| Ipv4Addr::new(10, 32, 0, last)));
    }

    #[tokio::test]
    async fn only_a_name_that_does_not_exist_has_no_addresses() {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let name = Name::from_ascii("web.").unwrap();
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
            let (found, ()) = tokio::join!(lookup(udp.local_addr().unwrap(), &name, RecordType::A), serve);
            assert_eq!(found.is_err(), is_error, "{code}");
        }
    }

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
