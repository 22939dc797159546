//! The sockets of a DNS server at one address, and the thread and tasks that serve them.

use std::io;
use std::net::{SocketAddrV4, TcpListener as StdListener, UdpSocket};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use weave_os::sockopt;
use weave_sockets::{DnsPart, SocketClaim, SocketKey};

use super::{DnsServerState, MAX_PENDING, StartError};
use crate::delayed::MAX_DELAYED;
use crate::upstream::IN_CONTAINER_ADDRESS;
use crate::{tcp, udp};

/// UDP and TCP sockets on the same port, in the network namespace of the thread that created them.
pub struct DnsSockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: StdListener,
    pub(super) address: SocketAddrV4,
    pub(super) claims: [SocketClaim; 2],
}

impl DnsSockets {
    /// Opens the sockets of the server inside a container, or takes those of the previous daemon.
    /// The calling thread must be in the container's network namespace, whose inode number is
    /// `netns`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn in_container(netns: u64) -> Result<Self, StartError> {
        let key = |part| SocketKey::Container(netns, part);
        Self::open(
            SocketAddrV4::new(IN_CONTAINER_ADDRESS, 0),
            key(DnsPart::Tcp),
            key(DnsPart::Udp),
        )
    }

    fn on_host(listen: SocketAddrV4) -> Result<Self, StartError> {
        Self::open(
            listen,
            SocketKey::Tcp(listen.into()),
            SocketKey::Udp(listen.into(), 0),
        )
    }

    /// Opens both sockets. Port 0 selects any free port.
    fn open(
        listen: SocketAddrV4,
        tcp_key: SocketKey,
        udp_key: SocketKey,
    ) -> Result<Self, StartError> {
        let (tcp, tcp_claim) = weave_sockets::open(tcp_key, || tcp::bind(listen))
            .map_err(StartError::of("TCP", listen))?;
        let port = tcp
            .local_addr()
            .map_err(StartError::of("TCP", listen))?
            .port();

        let address = SocketAddrV4::new(*listen.ip(), port);
        let (udp, udp_claim) = weave_sockets::open(udp_key, || udp::bind(address))
            .map_err(StartError::of("UDP", listen))?;

        Ok(Self {
            udp,
            tcp,
            address,
            claims: [tcp_claim, udp_claim],
        })
    }

    /// Returns the address of both sockets.
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        self.address
    }
}

/// UDP and TCP listener on one address. Stops when dropped.
pub(super) struct Listener {
    pub(super) address: SocketAddrV4,
    /// Thread that answers over UDP; `None` inside containers, where a task answers instead.
    pub(super) thread: Option<UdpThread>,
    tasks: Vec<JoinHandle<()>>,
    _claims: [SocketClaim; 2],
}

pub(super) struct UdpThread {
    pub(super) socket: Arc<UdpSocket>,
    /// Closing this pipe stops the thread.
    stop: io::PipeWriter,
    handle: std::thread::JoinHandle<()>,
}

impl Listener {
    pub(super) fn start(
        shared: &Arc<DnsServerState>,
        listen: SocketAddrV4,
    ) -> Result<Self, StartError> {
        let DnsSockets {
            udp,
            tcp,
            address,
            claims,
        } = DnsSockets::on_host(listen)?;
        if shared.listen.redirects_to(address) {
            // The firewall rules that redirect port 53 recognise these sockets by this option.
            sockopt::set(&udp, libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1)
                .map_err(StartError::of("UDP", listen))?;
            sockopt::set(&tcp, libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1)
                .map_err(StartError::of("TCP", listen))?;
        }

        let tcp = TcpListener::from_std(tcp).map_err(StartError::of("TCP", listen))?;
        let udp = Arc::new(udp);
        let (stopped, stop) = io::pipe().map_err(StartError::of("UDP", listen))?;
        let (jobs, waiting) = mpsc::channel(MAX_PENDING + MAX_DELAYED);
        let thread_state = shared.clone();
        let thread_socket = udp.clone();
        let handle = std::thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || udp::serve(&thread_state, &thread_socket, &stopped, &jobs))
            .map_err(StartError::of("UDP", listen))?;

        // This message must keep the wording of Weave Net (cli.md 5).
        tracing::info!("Listening for DNS queries on {address}");
        Ok(Self {
            address,
            tasks: vec![
                tokio::spawn(udp::forward(shared.clone(), udp.clone(), waiting)),
                tokio::spawn(tcp::serve(shared.clone(), tcp)),
            ],
            thread: Some(UdpThread {
                socket: udp,
                stop,
                handle,
            }),
            _claims: claims,
        })
    }

    pub(super) fn start_in_container(
        shared: &Arc<DnsServerState>,
        udp: Arc<tokio::net::UdpSocket>,
        tcp: TcpListener,
        address: SocketAddrV4,
        claims: [SocketClaim; 2],
    ) -> Self {
        let (jobs, waiting) = mpsc::channel(MAX_PENDING + MAX_DELAYED);
        let answers = udp::serve_task(shared.clone(), udp.clone(), jobs);
        tracing::debug!(%address, "Listening for DNS queries in a container");

        Self {
            address,
            thread: None,
            _claims: claims,
            tasks: vec![
                tokio::spawn(answers),
                tokio::spawn(udp::forward(shared.clone(), udp, waiting)),
                tokio::spawn(tcp::serve(shared.clone(), tcp)),
            ],
        }
    }

    /// Stops the listener and waits until its port is free.
    pub(super) async fn stop(mut self) {
        self.halt();
        for task in &mut self.tasks {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the task was aborted just now"
            )]
            let _ = task.await;
        }
    }

    fn halt(&mut self) {
        if let Some(thread) = self.thread.take() {
            drop(thread.stop);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a panic has been printed already"
            )]
            let _ = thread.handle.join();
        }
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.halt();
    }
}
