//! TCP and UDP server that answers each byte with its own name and the client's address, and a
//! client for it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use socket2::SockRef;

use crate::lab::netns;
use crate::process::{LIMIT, wait_for};

/// Time after which a client gives up a connection attempt or a datagram.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Transport protocol of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// Both protocols.
pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// Server at one port, for both protocols and address families. Dropping it closes the port.
#[derive(Debug)]
pub struct Server(Vec<(OwnedFd, JoinHandle<()>)>);

impl Server {
    /// Starts a server in a network namespace.
    ///
    /// # Errors
    /// If the port is in use.
    pub fn start(namespace: &str, port: u16, name: &'static str) -> Result<Self> {
        let (tcp, udp) = netns::inside(namespace, || {
            Ok((
                TcpListener::bind(("::", port))?,
                UdpSocket::bind(("::", port))?,
            ))
        })?;
        let sockets: [OwnedFd; 2] = [tcp.try_clone()?.into(), udp.try_clone()?.into()];
        let answer = move |client: SocketAddr| {
            format!("{name} {}\n", client.ip().to_canonical()).into_bytes()
        };

        let streams = thread::spawn(move || {
            while let Ok((mut stream, client)) = tcp.accept() {
                thread::spawn(move || {
                    while stream
                        .read_exact(&mut [0])
                        .and_then(|()| stream.write_all(&answer(client)))
                        .is_ok()
                    {}
                });
            }
        });

        let datagrams = thread::spawn(move || {
            // After a shutdown there is no sender, at which `UdpSocket::recv_from` would panic.
            while let Ok((_, sender)) = SockRef::from(&udp).recv_from(&mut [MaybeUninit::uninit()])
                && let Some(client) = sender.as_socket()
            {
                let _ = udp.send_to(&answer(client), client);
            }
        });

        Ok(Self(
            sockets.into_iter().zip([streams, datagrams]).collect(),
        ))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for (socket, thread) in self.0.drain(..) {
            // SAFETY: the descriptor is open. The call makes the thread's `accept` or `recv_from`
            // return.
            unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_RDWR) };
            let _ = thread.join();
        }
    }
}

/// Answer of a [`Server`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EchoAnswer {
    /// Name of the server.
    pub name: String,
    /// Address of the client as the server sees it.
    pub client: IpAddr,
}

/// One TCP connection or UDP flow.
#[derive(Debug)]
pub enum Client {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

impl Client {
    /// Connects from a network namespace.
    ///
    /// # Errors
    /// If the connection is refused, or not made within a second.
    pub fn connect(namespace: &str, protocol: Protocol, to: SocketAddr) -> Result<Self> {
        netns::inside(namespace, || {
            if protocol == Protocol::Tcp {
                let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
                stream.set_read_timeout(Some(LIMIT))?;
                return Ok(Self::Tcp(stream));
            }

            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            Ok(Self::Udp(socket))
        })
    }

    /// Makes new connections until the server `name` answers one, and returns that one.
    ///
    /// # Errors
    /// If this does not happen within the time limit.
    pub fn reach(namespace: &str, protocol: Protocol, to: SocketAddr, name: &str) -> Result<Self> {
        wait_for(
            &format!("{name} at {to} by {protocol:?} from {namespace}"),
            LIMIT,
            || {
                let client = Self::connect(namespace, protocol, to)?;
                let answer = client.request()?;
                ensure!(answer.name == name, "{answer:?}");
                Ok(Some(client))
            },
        )
    }

    /// Sends one request.
    ///
    /// # Errors
    /// If no answer arrives.
    pub fn request(&self) -> Result<EchoAnswer> {
        let mut line = String::new();
        match self {
            Self::Tcp(stream) => {
                (&mut &*stream).write_all(b"?")?;
                BufReader::new(stream).read_line(&mut line)?;
            }
            Self::Udp(socket) => {
                let mut buffer = [0; 128];
                socket.send(b"?")?;
                let length = socket.recv(&mut buffer)?;
                line += str::from_utf8(&buffer[..length])?;
            }
        }

        let (name, client) = line.trim().split_once(' ').context("no answer")?;
        Ok(EchoAnswer {
            name: name.to_owned(),
            client: client.parse()?,
        })
    }

    /// Sends requests until the server `name` answers.
    ///
    /// # Errors
    /// If this does not happen within the time limit.
    pub fn wait_answer(&self, name: &str) -> Result<EchoAnswer> {
        wait_for(&format!("{name} on {self:?}"), LIMIT, || {
            Ok(Some(self.request()?).filter(|answer| answer.name == name))
        })
    }
}

/// Reaches the server `name` at all addresses with both protocols, and returns the open
/// connections.
///
/// # Errors
/// If this does not happen within the time limit.
pub fn reach(namespace: &str, addresses: &[SocketAddr], name: &str) -> Result<Vec<Client>> {
    let all = addresses
        .iter()
        .flat_map(|to| PROTOCOLS.map(|protocol| Client::reach(namespace, protocol, *to, name)));
    all.collect()
}

/// Checks that no server answers at any of the addresses, by either protocol. Each attempt names
/// the client's namespace.
///
/// # Errors
/// If one does.
pub fn check_closed(attempts: &[(&str, &[SocketAddr])]) -> Result<()> {
    let answer = |from, protocol, to| Client::connect(from, protocol, to)?.request();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for &(from, addresses) in attempts {
            for (&to, protocol) in addresses
                .iter()
                .flat_map(|to| PROTOCOLS.map(|protocol| (to, protocol)))
            {
                threads.push((
                    from,
                    to,
                    protocol,
                    scope.spawn(move || answer(from, protocol, to).ok()),
                ));
            }
        }

        threads
            .into_iter()
            .try_for_each(|(from, to, protocol, thread)| {
                let answer = thread.join().ok().context("a client has panicked")?;
                ensure!(
                    answer.is_none(),
                    "{from} reaches {to} by {protocol:?}: {answer:?}"
                );
                Ok(())
            })
    })
}
