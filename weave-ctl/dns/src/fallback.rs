//! DNS inside a container while no daemon runs (control.md 8.7).
//!
//! Queries go to Docker's server, which knows outside names and this host's containers. It doesn't know the containers
//! of other hosts, so its "no such name" may be wrong. That answer becomes SERVFAIL, which resolvers treat as temporary.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::answer::put_servfail;
use super::socket_pool::open_beside;
use super::upstream::DOCKER_DNS;
use super::wire::{RCODE, rcode};

/// Maximum number of queries, or TCP connections, of one container that wait for Docker.
const MAX_PENDING: usize = 64;
/// Maximum lifetime of a query or a TCP connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a datagram, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// Answers on a container's UDP socket until `stop` completes.
///
/// # Errors
/// If the socket fails.
pub async fn serve_udp(socket: std::net::UdpSocket, stop: impl Future<Output = ()>) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let socket = Arc::new(UdpSocket::from_std(socket)?);
    let next = || async {
        let mut query = Vec::with_capacity(MAX_DATAGRAM);
        let (_, client) = socket.recv_buf_from(&mut query).await?;
        let socket = Arc::clone(&socket);
        Ok(async move {
            let docker = UdpSocket::from_std(open_beside(&socket, Type::DGRAM).await?.into())?;
            docker.connect(DOCKER_DNS).await?;
            docker.send(&query).await?;
            let mut response = Vec::with_capacity(MAX_DATAGRAM);
            docker.recv_buf(&mut response).await?;
            replace_denial(&query, &mut response);
            socket.send_to(&response, client).await.map(drop)
        })
    };
    serve(next, stop).await
}

/// Answers on a container's TCP listener until `stop` completes.
///
/// # Errors
/// If the socket fails.
pub async fn serve_tcp(listener: std::net::TcpListener, stop: impl Future<Output = ()>) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let next = || async { Ok(relay_connection(listener.accept().await?.0)) };
    serve(next, stop).await
}

/// Runs the jobs that `next` yields, a limited number at a time.
async fn serve<Next, Job>(next: impl Fn() -> Next, stop: impl Future<Output = ()>) -> io::Result<()>
where
    Next: Future<Output = io::Result<Job>>,
    Job: Future<Output = io::Result<()>> + Send + 'static,
{
    let mut stop = std::pin::pin!(stop);
    let mut jobs = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_) = jobs.join_next() => {}
            job = next(), if jobs.len() < MAX_PENDING => drop(jobs.spawn(timeout(TIMEOUT, job?))),
        }
    }
    // The daemon will never see the queries that were read already.
    jobs.detach_all();
    Ok(())
}

async fn relay_connection(mut client: TcpStream) -> io::Result<()> {
    let socket = TcpSocket::from_std_stream(open_beside(&client, Type::STREAM).await?.into());
    let mut docker = socket.connect(DOCKER_DNS.into()).await?;
    loop {
        let query = read_frame(&mut client).await?;
        write_frame(&mut docker, &query).await?;
        let mut response = read_frame(&mut docker).await?;
        replace_denial(&query, &mut response);
        write_frame(&mut client, &response).await?;
    }
}

/// Reads a message with its length prefix (RFC 1035, 4.2.2).
async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

fn replace_denial(query: &[u8], response: &mut Vec<u8>) {
    let code = response.get(3).map(|flags| u16::from(*flags) & RCODE);
    if code == Some(rcode::NXDOMAIN) {
        put_servfail(query, response);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::{in_new_netns, run};

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01";

    fn response(code: u16) -> Vec<u8> {
        [&QUERY[..2], &(0x8180 | code).to_be_bytes(), &QUERY[4..]].concat()
    }

    async fn check_both_transports() -> io::Result<()> {
        let address = "127.0.0.12:5353";
        tokio::spawn(serve_udp(
            std::net::UdpSocket::bind(address)?,
            std::future::pending(),
        ));
        tokio::spawn(serve_tcp(
            TcpListener::bind(address).await?.into_std()?,
            std::future::pending(),
        ));
        let docker_udp = UdpSocket::bind(DOCKER_DNS).await?;
        let docker_tcp = TcpListener::bind(DOCKER_DNS).await?;
        for (given, expected) in [(rcode::OK, rcode::OK), (rcode::NXDOMAIN, rcode::SERVFAIL)] {
            let mut datagram = [0; 512];
            let client = UdpSocket::bind("127.0.0.1:0").await?;
            client.send_to(QUERY, address).await?;
            let (_, relay) = docker_udp.recv_from(&mut datagram).await?;
            docker_udp.send_to(&response(given), relay).await?;
            client.recv(&mut datagram).await?;
            assert_eq!(u16::from(datagram[3]) & RCODE, expected);

            let mut client = TcpStream::connect(address).await?;
            write_frame(&mut client, QUERY).await?;
            let (mut relay, _) = docker_tcp.accept().await?;
            assert_eq!(read_frame(&mut relay).await?, QUERY);
            write_frame(&mut relay, &response(given)).await?;
            assert_eq!(u16::from(read_frame(&mut client).await?[3]) & RCODE, expected);
        }
        Ok(())
    }

    #[test]
    fn dockers_answers_are_relayed_but_no_name_is_denied() {
        in_new_netns(|| {
            run("ip", "link set lo up");
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(check_both_transports()).unwrap();
        });
    }
}
