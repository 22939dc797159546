//! The sockets of the standby process, and the tasks that answer on them.
//!
//! `SocketHolder` keeps the sockets open. A socket is *served* while the connected daemon answers
//! on it, and *unserved* otherwise. The time since its last heartbeat determines its
//! [`SocketDuty`]. A heartbeat for a served socket stops the task that answers in the daemon's
//! place. Sockets that systemd has created stay open when the daemon releases them.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use nix::sys::stat::fstat;
use socket2::SockRef;
use tokio::sync::oneshot;
use weave_dns_server::fallback;
use weave_dns_server::fallback::host::HostFallbackSettings;
use weave_docker::service::standby as docker;
use weave_sockets::{DnsPart, SocketFile, SocketKey};
use weave_types::paths::Paths;

use super::descriptor_store;
use super::host_dns::{DnsHandover, keeps_dns_port};
use super::schedule::{DaemonPresence, LATE_HEARTBEAT, SocketDuty};

/// Maximum number of waiting connections that are closed in one step, so that a flood doesn't delay
/// other duties.
const MAX_REFUSED: usize = 256;

/// Creator of a socket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketCreator {
    Weave,
    /// The socket unit `weave-plugin.socket`, which also removes the socket.
    Systemd,
}

struct StandbySocket {
    socket: Arc<OwnedFd>,
    file: Option<SocketFile>,
    creator: SocketCreator,
    /// Whether the connected daemon answers on this socket.
    is_served: bool,
    /// Time since the last heartbeat of a daemon that served this socket.
    unserved: Duration,
    /// Dropping this stops the task that answers in the daemon's place.
    responder: Option<oneshot::Sender<()>>,
}

/// State of the standby process. Its methods must be called inside a tokio runtime.
pub(super) struct SocketKeeper {
    pub(super) daemon: DaemonPresence,
    pub(super) paths: Paths,
    sockets: BTreeMap<SocketKey, StandbySocket>,
    pub(super) last_heartbeat: Instant,
}

impl SocketKeeper {
    pub(super) fn new(paths: &Paths) -> Self {
        Self {
            daemon: DaemonPresence::EXPECTED,
            paths: paths.clone(),
            sockets: BTreeMap::new(),
            last_heartbeat: Instant::now(),
        }
    }

    pub(super) fn sockets(&self) -> Vec<(SocketKey, Arc<OwnedFd>)> {
        self.sockets
            .iter()
            .map(|(key, kept)| (key.clone(), Arc::clone(&kept.socket)))
            .collect()
    }

    /// Keeps a socket open, replacing any other with the same key.
    pub(super) fn keep(&mut self, key: SocketKey, socket: OwnedFd, creator: SocketCreator) {
        let inode = |socket: &OwnedFd| fstat(socket).map(|status| status.st_ino);
        match self.sockets.get(&key) {
            Some(kept) if inode(&kept.socket) == inode(&socket) => return,
            Some(_) => descriptor_store::remove(&key),
            None => {}
        }

        if creator == SocketCreator::Weave {
            descriptor_store::add(&key, &socket);
        }

        let kept = StandbySocket {
            socket: Arc::new(socket),
            file: SocketFile::of(&key),
            creator,
            is_served: false,
            unserved: Duration::ZERO,
            responder: None,
        };
        self.sockets.insert(key, kept);
    }

    pub(super) fn set_served(&mut self, key: &SocketKey, is_served: bool) {
        if let Some(kept) = self.sockets.get_mut(key) {
            kept.is_served = is_served;
            kept.heartbeat();
        }
    }

    /// Closes a socket that the daemon no longer wants, unless Docker may still call there.
    pub(super) fn release(&mut self, key: &SocketKey) {
        if matches!(key, SocketKey::Plugin { .. }) && docker::has_networks(&self.paths.data_dir) {
            self.set_served(key, false);
        } else {
            self.close(key);
        }
    }

    fn close(&mut self, key: &SocketKey) {
        if self
            .sockets
            .get(key)
            .is_none_or(|kept| kept.creator == SocketCreator::Systemd)
        {
            return;
        }

        descriptor_store::remove(key);
        if let Some(file) = self.sockets.remove(key).and_then(|kept| kept.file) {
            file.remove();
        }
    }

    /// Gives the containers' queries back to Docker's DNS server, and closes all sockets.
    pub(super) fn close_all(&mut self) {
        for (key, socket) in self.sockets() {
            docker::end_redirect(&key, &socket);
            self.close(&key);
        }
    }

    pub(super) fn heartbeat(&mut self) {
        self.last_heartbeat = Instant::now();
        for kept in self.sockets.values_mut() {
            kept.heartbeat();
        }
    }

    /// Returns whether a daemon serves all sockets, and its heartbeats come on time.
    pub(super) fn is_idle(&self) -> bool {
        self.daemon.is_connected()
            && self
                .sockets
                .values()
                .all(|kept| kept.is_served && kept.unserved < LATE_HEARTBEAT)
    }

    /// Handles the end of the daemon's connection.
    pub(super) fn disconnect(&mut self, next: DaemonPresence) {
        self.daemon = next;
        for kept in self.sockets.values_mut() {
            kept.is_served = false;
        }
        self.advance(Duration::ZERO);
    }

    /// Returns whether neither a daemon, nor Docker, nor a container will need this process again.
    pub(super) fn is_finished(&self) -> bool {
        self.daemon == DaemonPresence::Stopped
            && !docker::has_networks(&self.paths.data_dir)
            && !keeps_dns_port(&self.paths.run_dir)
    }

    /// Opens the host's DNS sockets if they were lost with an earlier process. The next tick
    /// repeats a failed attempt.
    fn reopen(&mut self, dns: &HostFallbackSettings) {
        for key in dns.keys() {
            if !self.sockets.contains_key(&key)
                && let Ok(socket) = dns.bind(&key)
            {
                self.keep(key, socket, SocketCreator::Weave);
            }
        }
    }

    /// Advances the timers by `elapsed`, and then keeps, answers on or closes each socket as its
    /// duty requires.
    pub(super) fn advance(&mut self, elapsed: Duration) {
        self.daemon.advance(elapsed);
        let host_dns = DnsHandover::read(&self.paths.run_dir)
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the DNS settings");
                None
            })
            .map(|record| record.settings);
        if let Some(dns) = &host_dns
            && !self.daemon.is_connected()
        {
            self.reopen(dns);
        }

        let mut obsolete = Vec::new();
        for (key, kept) in &mut self.sockets {
            kept.unserved += elapsed;
            let dns = host_dns.as_ref().filter(|dns| dns.keys().contains(key));
            let duty = match dns {
                Some(_) => self.daemon.host_dns_duty(kept.unserved),
                None => self.daemon.duty(key, kept.unserved),
            };
            match duty {
                SocketDuty::Wait => kept.responder = None,
                SocketDuty::Answer => kept.answer(key, self.daemon, &self.paths, dns),
                SocketDuty::Close => obsolete.push(key.clone()),
            }
        }

        for key in obsolete {
            self.close(&key);
        }
    }
}

impl StandbySocket {
    fn heartbeat(&mut self) {
        if self.is_served {
            self.unserved = Duration::ZERO;
            self.responder = None;
        }
    }

    fn answer(
        &mut self,
        key: &SocketKey,
        daemon: DaemonPresence,
        paths: &Paths,
        dns: Option<&HostFallbackSettings>,
    ) {
        if dns.is_none() && matches!(key, SocketKey::Tcp(_) | SocketKey::Unix(_)) {
            return self.refuse_connections();
        }
        if self
            .responder
            .as_ref()
            .is_some_and(|stop| !stop.is_closed())
        {
            return;
        }

        let (stop, stopped) = oneshot::channel();
        self.responder = Some(stop);
        let responder = respond(
            key.clone(),
            Arc::clone(&self.socket),
            daemon,
            paths.clone(),
            dns.cloned(),
            stopped,
        );
        tokio::spawn(async {
            if let Err(error) = responder.await {
                tracing::warn!(%error, "cannot answer in the daemon's place");
            }
        });
    }

    /// Closes waiting connections, so that their clients don't hang. All stored listeners are
    /// non-blocking.
    fn refuse_connections(&self) {
        for _ in 0..MAX_REFUSED {
            if SockRef::from(&self.socket).accept().is_err() {
                return;
            }
        }
    }
}

async fn respond(
    key: SocketKey,
    socket: Arc<OwnedFd>,
    daemon: DaemonPresence,
    paths: Paths,
    dns: Option<HostFallbackSettings>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let socket = socket.try_clone()?;
    let stopped = stopped.map(drop);

    if let Some(settings) = dns {
        return fallback::host::serve(socket, settings, stopped).await;
    }

    match key {
        SocketKey::Plugin { path, has_ipam } => {
            docker::serve(socket.into(), &path, has_ipam, &paths, stopped).await
        }
        SocketKey::Container(_, DnsPart::Udp | DnsPart::Tcp) => {
            fallback::container::serve(socket, daemon.expected_within(), stopped).await
        }
        _ => Ok(()),
    }
}
