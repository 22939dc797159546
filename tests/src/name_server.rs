//! Recursive DNS server for tests, which records the queries that it gets.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use socket2::SockRef;

use crate::engine::{Engine, directory};
use crate::lab::{Host, netns};
use crate::process::LIMIT;

const HEADER: usize = 12;
const TYPE_A: u8 = 1;
const TYPE_CNAME: u8 = 5;
const TYPE_SRV: u8 = 33;
/// Target and port in the SRV record of every name that exists.
const SERVICE: (&str, u16) = ("mirror.example.com", 80);
/// Length beyond which a response over UDP is truncated, in bytes.
const MAX_DATAGRAM: usize = 512;

/// Function that returns the addresses of a name; none if the name does not exist.
type Records = dyn Fn(&str) -> Vec<Ipv4Addr> + Send + Sync;

/// Server at port 53. Each answer has a TTL of one second, and leads through two CNAME records.
/// Stops when dropped.
pub struct NameServer {
    address: IpAddr,
    state: Arc<NameServerState>,
}

struct NameServerState {
    udp: UdpSocket,
    tcp: TcpListener,
    records: Box<Records>,
    queries: Mutex<Vec<Vec<u8>>>,
}

impl NameServer {
    /// Starts a server in a network namespace.
    ///
    /// # Errors
    /// If the address is not available.
    pub fn start(
        netns: &str,
        address: IpAddr,
        records: impl Fn(&str) -> Vec<Ipv4Addr> + Send + Sync + 'static,
    ) -> Result<Self> {
        let state = Arc::new(NameServerState {
            udp: netns::inside(netns, || Ok(UdpSocket::bind((address, 53))?))?,
            tcp: netns::inside(netns, || Ok(TcpListener::bind((address, 53))?))?,
            records: Box::new(records),
            queries: Mutex::default(),
        });

        for serve in [NameServerState::serve_udp, NameServerState::serve_tcp] {
            let state = Arc::clone(&state);
            std::thread::spawn(move || serve(&state));
        }
        Ok(Self { address, state })
    }

    /// Returns the option that makes this server the upstream server of a host. `lines` are added
    /// to its `resolv.conf`.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn option_for(&self, host: &Host, lines: &str) -> Result<String> {
        let file = host.run_dir().join("resolv.conf");
        std::fs::write(&file, format!("nameserver {}\n{lines}\n", self.address))?;
        Ok(format!("--resolv-conf={}", file.display()))
    }

    /// Makes this server the one that Docker itself asks, for the containers that start from now
    /// on.
    ///
    /// # Errors
    /// If the engine's `/etc/resolv.conf` cannot be replaced.
    pub fn serve_engine(&self, engine: &Engine<'_>) -> Result<()> {
        let file = directory(engine.host())?.join("resolv.conf");
        std::fs::write(&file, format!("nameserver {}\n", self.address))?;
        engine
            .sh(&format!("mount --bind {} /etc/resolv.conf", file.display()))
            .map(drop)
    }

    /// Returns the address of this server.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the names that have been asked for and contain this text.
    pub fn names_with(&self, text: &str) -> BTreeSet<String> {
        let queries = self
            .state
            .queries
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let names = queries.iter().filter_map(|query| Some(read_name(query)?.0));
        names.filter(|name| name.contains(text)).collect()
    }

    /// Returns whether any query has contained this text, in a label or elsewhere.
    pub fn has_seen(&self, text: &str) -> bool {
        let queries = self
            .state
            .queries
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        queries
            .iter()
            .any(|query| String::from_utf8_lossy(query).contains(text))
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        // This wakes the threads, although it fails for a socket that is not connected.
        let _ = SockRef::from(&self.state.udp).shutdown(Shutdown::Both);
        let _ = SockRef::from(&self.state.tcp).shutdown(Shutdown::Both);
    }
}

impl NameServerState {
    fn serve_udp(&self) {
        let mut query = [0; 4096];
        // `recv_from` may panic after a shutdown, which gives it no address.
        while let Ok(1..) = self.udp.peek(&mut query)
            && let Ok((length, client)) = self.udp.recv_from(&mut query)
        {
            if let Some(response) = self.respond(&query[..length], MAX_DATAGRAM) {
                let _ = self.udp.send_to(&response, client);
            }
        }
    }

    fn serve_tcp(&self) {
        while let Ok((stream, _)) = self.tcp.accept() {
            let _ = self.serve_connection(stream);
        }
    }

    fn serve_connection(&self, mut stream: TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(LIMIT))?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut query = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut query)?;

        let response = self.respond(&query, u16::MAX.into()).unwrap_or_default();
        let length = u16::try_from(response.len())?.to_be_bytes();
        Ok(stream.write_all(&[&length[..], &response].concat())?)
    }

    fn respond(&self, query: &[u8], limit: usize) -> Option<Vec<u8>> {
        self.queries
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(query.to_vec());

        let (name, at) = read_name(query)?;
        let question = query.get(HEADER..at + 5)?;
        let addresses = (self.records)(&name);

        let mut answers = Vec::new();
        if !addresses.is_empty() && query[at + 2] == TYPE_A {
            let [first, second] = ["alias.cdn.example", "edge.cdn.example"].map(encode);
            answers.push(record(&query[HEADER..=at], TYPE_CNAME, &first));
            answers.push(record(&first, TYPE_CNAME, &second));
            answers.extend(
                addresses
                    .iter()
                    .map(|address| record(&second, TYPE_A, &address.octets())),
            );
        }
        if !addresses.is_empty() && query[at + 2] == TYPE_SRV {
            let service = [&[0; 4], &SERVICE.1.to_be_bytes()[..], &encode(SERVICE.0)].concat();
            answers.push(record(&query[HEADER..=at], TYPE_SRV, &service));
        }

        let mut flags: u16 = if addresses.is_empty() { 0x8183 } else { 0x8180 };
        if HEADER + question.len() + answers.concat().len() > limit {
            answers.clear();
            flags |= 0x0200;
        }

        let header = [flags, 1, u16::try_from(answers.len()).ok()?, 0, 0].map(u16::to_be_bytes);
        Some(
            [
                &query[..2],
                header.as_flattened(),
                question,
                &answers.concat(),
            ]
            .concat(),
        )
    }
}

/// Returns a query for the IPv4 addresses of a name.
pub fn query(name: &str) -> Vec<u8> {
    [
        &[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0],
        &encode(name)[..],
        &[0, TYPE_A, 0, 1],
    ]
    .concat()
}

/// Returns a [`query`] with the length that precedes it on a connection.
pub fn tcp_query(name: &str) -> Vec<u8> {
    let query = query(name);
    [&(query.len() as u16).to_be_bytes()[..], &query].concat()
}

/// Returns the name in a query, in lower case, and the position of its last byte.
fn read_name(query: &[u8]) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut at = HEADER;
    while let length @ 1.. = usize::from(*query.get(at)?) {
        labels.push(String::from_utf8_lossy(query.get(at + 1..=at + length)?).to_lowercase());
        at += length + 1;
    }
    Some((labels.join("."), at))
}

fn encode(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.').chain([""]) {
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes
}

fn record(owner: &[u8], kind: u8, data: &[u8]) -> Vec<u8> {
    [
        owner,
        &[0, kind, 0, 1, 0, 0, 0, 1, 0, data.len() as u8],
        data,
    ]
    .concat()
}
