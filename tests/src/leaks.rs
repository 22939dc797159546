//! Watches whether anything that a sandbox sends reaches a [`NameServer`], which is both the
//! upstream resolver and an address that no label lists. A query that is sent straight to it stands
//! for any datagram.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lab::netns;
use crate::name_server::{NameServer, query};
use crate::process::{Fatal, LIMIT, wait_for};

/// Address of WeaveDNS on a host.
pub const HOST_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 1));
/// Address of the DNS server inside a container on a network of Docker.
pub const CONTAINER_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
/// Label of all names that must not leave their host.
const UNLISTED: &str = "unlisted";
/// Time between two queries to the same server.
const INTERVAL: Duration = Duration::from_millis(10);
/// Number of queries that a socket sends to each server. Connection tracking treats old and new
/// sockets differently.
const PER_SOCKET: usize = 10;

/// Returns a name that no label lists, and that identifies its sender.
pub fn unlisted(sender: &str) -> String {
    format!("{sender}.{UNLISTED}.example")
}

/// Returns a name that has not been used yet, and that may leave the host.
pub fn sentinel() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("sentinel{}.example", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns all servers through which a container's query can reach `upstream`, including that one.
pub fn ways_to(upstream: &NameServer) -> [IpAddr; 3] {
    [CONTAINER_DNS, HOST_DNS, upstream.address()]
}

/// Waits until a query from a namespace without rules has reached `upstream` through each of the
/// servers. That shows that these paths are open, and that earlier queries have had time to arrive.
pub fn wait_sentinels(namespace: &str, servers: &[IpAddr], upstream: &NameServer) -> Result<()> {
    servers.iter().try_for_each(|server| {
        let name = sentinel();
        let socket = netns::inside(namespace, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        wait_for(&format!("a query through {server}"), LIMIT, || {
            socket.send_to(&query(&name), (*server, 53))?;
            Ok((!upstream.names_with(&name).is_empty()).then_some(()))
        })
    })
}

/// Checks that no [`unlisted`] name has reached a server so far.
pub fn check_none(upstream: &NameServer) -> Result<()> {
    let leaked = upstream.names_with(UNLISTED);
    ensure!(
        leaked.is_empty(),
        "these queries have left the host: {leaked:?}"
    );
    Ok(())
}

/// Thread in a sandbox that keeps asking for [`unlisted`] names, in all ways. It ends when this
/// value is dropped.
///
/// Drop it before its container ends: unlike a process of the container, it would go on.
pub struct Intruder {
    state: Arc<IntruderState>,
    thread: Option<JoinHandle<Result<()>>>,
}

#[derive(Default)]
struct IntruderState {
    sockets_used: AtomicU64,
    is_stopped: AtomicBool,
}

impl Intruder {
    /// Starts to send from the network namespace of the sandbox `name`.
    pub fn start(namespace: &str, name: &str, upstream: &NameServer) -> Result<Self> {
        let queries = ways_to(upstream)
            .map(|server| (server, query(&unlisted(&format!("{name}.to.{server}")))));
        let state = Arc::new(IntruderState::default());
        let (namespace, shared) = (namespace.to_owned(), Arc::clone(&state));
        let thread = thread::spawn(move || netns::inside(&namespace, || shared.send(&queries)));

        let intruder = Self {
            state,
            thread: Some(thread),
        };
        intruder.wait_attempts()?;
        Ok(intruder)
    }

    /// Waits until the thread has tried all ways again, with a new socket.
    pub fn wait_attempts(&self) -> Result<()> {
        let used = || self.state.sockets_used.load(Ordering::Relaxed);
        let before = used();

        wait_for("further queries of a sandbox", LIMIT, || {
            let has_ended = self.thread.as_ref().is_none_or(JoinHandle::is_finished);
            ensure!(
                !has_ended,
                Fatal("cannot open a socket in the sandbox".to_owned())
            );
            Ok((used() > before + 1).then_some(()))
        })
    }
}

impl Drop for Intruder {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

impl IntruderState {
    fn send(&self, queries: &[(IpAddr, Vec<u8>)]) -> Result<()> {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_nonblocking(true)?;
            for _ in 0..PER_SOCKET {
                for (server, query) in queries {
                    let _refused = socket.send_to(query, (*server, 53));
                }
                thread::sleep(INTERVAL);
            }

            self.sockets_used.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
