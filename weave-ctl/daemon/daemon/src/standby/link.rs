//! The daemon's side of the standby process: a thread that mirrors the table of [`weave_sockets`]
//! to it, passes heartbeats on, and replaces the process if it ends, hangs, or runs another
//! version.
//!
//! The thread is *connected* to a standby process, or waits [`RETRY_INTERVAL`] for its next
//! attempt. Independently, the daemon is *serving* while a [`ServingGuard`] exists. A socket is
//! reported as served only while the daemon is serving and has claimed it. A process of another
//! version is upgraded only while the daemon is serving.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use weave_os::channel::SendOrDiscard as _;
use weave_sockets::SocketKey;
use weave_types::paths::Paths;

use super::channel::{FileId, StandbyChannel, StandbyReply, StandbyRequest};

/// Grace period before an unclaimed socket is closed. Some parts start late.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between attempts to start a standby process.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for the thread's acknowledgement when the daemon starts or stops.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Message to the thread. The thread drops a `done` sender once the standby process has acted.
enum MirrorEvent {
    TableChanged,
    Heartbeat,
    StartedServing {
        done: oneshot::Sender<()>,
    },
    StoppedServing,
    Exiting {
        expects_restart: bool,
        done: oneshot::Sender<()>,
    },
}

/// Handle of the thread.
#[derive(Clone)]
pub(crate) struct StandbyLink {
    events: Sender<MirrorEvent>,
    failure: watch::Receiver<Option<String>>,
}

/// While this exists, the standby process leaves the claimed sockets to the daemon.
pub(crate) struct ServingGuard(Sender<MirrorEvent>);

impl Drop for ServingGuard {
    fn drop(&mut self) {
        self.0.send_or_discard(MirrorEvent::StoppedServing);
    }
}

impl StandbyLink {
    /// Returns the link, and a blocking function that takes over the sockets of the standby process
    /// or starts a new one. If that function is dropped, the link does nothing. This is used inside
    /// a container, where no process can outlive the daemon.
    pub(crate) fn new(
        paths: Paths,
        is_supervised: bool,
    ) -> (Self, impl FnOnce() -> io::Result<()>) {
        let (events, inbox) = mpsc::channel();
        let (failure_sender, failure) = watch::channel(None);
        let mut mirror = SocketMirror {
            paths,
            is_supervised,
            // If systemd's watchdog is enabled, this is weave's own unit, which also starts the
            // standby service.
            is_service: sd_notify::watchdog_enabled().is_some(),
            connection: None,
            serving_since: None,
            next_attempt: Instant::now(),
            failure: failure_sender,
        };

        let changes = events.clone();
        let connect = move || {
            weave_sockets::enable(mirror.connect(), move || {
                drop(changes.send(MirrorEvent::TableChanged))
            });
            let thread = std::thread::Builder::new().name("standby".to_owned());
            thread.spawn(move || mirror.run(&inbox)).map(drop)
        };

        (Self { events, failure }, connect)
    }

    /// Returns why there is no standby process, for the report.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    pub(crate) fn heartbeat(&self) {
        self.events.send_or_discard(MirrorEvent::Heartbeat);
    }

    /// Waits until the standby process has stopped answering in the daemon's place.
    pub(crate) async fn start_serving(&self) -> ServingGuard {
        self.send_and_wait(|done| MirrorEvent::StartedServing { done })
            .await;
        ServingGuard(self.events.clone())
    }

    /// Tells the standby process whether to keep the host's ports for another daemon.
    pub(crate) async fn exit(&self, expects_restart: bool) {
        self.send_and_wait(|done| MirrorEvent::Exiting {
            expects_restart,
            done,
        })
        .await;
    }

    async fn send_and_wait(&self, event: impl FnOnce(oneshot::Sender<()>) -> MirrorEvent) {
        let (done, acted) = oneshot::channel();
        self.events.send_or_discard(event(done));
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a hanging standby process must not delay the daemon"
        )]
        let _ = tokio::time::timeout(WAIT_TIMEOUT, acted).await;
    }
}

/// State of the thread.
struct SocketMirror {
    paths: Paths,
    is_supervised: bool,
    /// Whether systemd starts the standby process. Only a process started that way has the sockets
    /// of `weave-plugin.socket`.
    is_service: bool,
    connection: Option<StandbyConnection>,
    serving_since: Option<Instant>,
    next_attempt: Instant,
    failure: watch::Sender<Option<String>>,
}

struct StandbyConnection {
    channel: StandbyChannel,
    /// Sockets that the standby process keeps open.
    mirrored: BTreeMap<SocketKey, MirroredSocket>,
    /// Whether nothing has happened since `mirrored` was compared with the table.
    is_current: bool,
    /// Whether the standby process runs a different executable from this daemon, as after an
    /// upgrade.
    is_outdated: bool,
}

#[derive(Default)]
struct MirroredSocket {
    socket: Weak<OwnedFd>,
    is_served: bool,
}

impl SocketMirror {
    fn run(mut self, inbox: &Receiver<MirrorEvent>) {
        while let Ok(first) = inbox.recv() {
            let mut has_heartbeat = false;
            let mut waiters = Vec::new();

            for event in std::iter::once(first).chain(inbox.try_iter()) {
                if let Some(connection) = &mut self.connection {
                    connection.is_current &= matches!(event, MirrorEvent::Heartbeat);
                }
                match event {
                    MirrorEvent::TableChanged => {}
                    MirrorEvent::Heartbeat => has_heartbeat = true,
                    MirrorEvent::StartedServing { done } => {
                        self.serving_since = Some(Instant::now());
                        waiters.push(done);
                    }
                    MirrorEvent::StoppedServing => self.serving_since = None,
                    MirrorEvent::Exiting {
                        expects_restart,
                        done,
                    } => {
                        self.exit(expects_restart);
                        return drop(done);
                    }
                }
            }

            self.release_unclaimed();
            self.update(has_heartbeat);
        }
    }

    fn release_unclaimed(&self) {
        if self
            .serving_since
            .is_some_and(|since| since.elapsed() >= CLAIM_TIMEOUT)
        {
            // Skip containers' sockets. They can only be claimed once Docker answers, so the Docker
            // adapter releases them itself.
            weave_sockets::release(|key, unclaimed| {
                unclaimed >= CLAIM_TIMEOUT && !matches!(key, SocketKey::Container(..))
            });
        }
    }

    fn update(&mut self, has_heartbeat: bool) {
        let is_serving = self.serving_since.is_some();
        if let Some(connection) = &mut self.connection {
            match connection.update(is_serving, has_heartbeat) {
                // Upgrade only once this daemon is serving, which proves that the new executable
                // can start.
                Ok(()) if connection.is_outdated && is_serving => {
                    tracing::info!("upgrading the standby process")
                }
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(%error, "the standby process does not answer, and is replaced")
                }
            }
        } else if Instant::now() < self.next_attempt {
            return;
        }

        self.replace();
        if let Some(connection) = &mut self.connection {
            // Don't try to upgrade again. systemd may be configured with a different executable,
            // and would just restart that one.
            connection.is_outdated = false;
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the next update runs into the same error"
            )]
            let _ = connection.update(is_serving, has_heartbeat);
        }
    }

    fn replace(&mut self) {
        if let Some(old) = self.connection.take() {
            terminate(old.channel);
        }
        self.connect();
    }

    /// Connects to the running standby process, or to a new one.
    fn open_channel(&self) -> io::Result<StandbyChannel> {
        super::wait_for_start(&self.paths.run_dir, || !self.is_service)
            .or_else(|_| super::start(&self.paths))
    }

    /// Greets the standby process, or its successor if it doesn't answer. Returns its sockets.
    fn connect(&mut self) -> Vec<(SocketKey, OwnedFd)> {
        match self.greet().or_else(|_| self.greet()) {
            Ok((connection, sockets)) => {
                self.connection = Some(connection);
                self.failure.send_replace(None);
                sockets
            }
            Err(error) => {
                let text = format!(
                    "cannot start the standby process, so a restart would interrupt DNS and Docker: {error}"
                );
                tracing::warn!(
                    %error,
                    "cannot start the standby process, so a restart would interrupt DNS and Docker"
                );
                self.failure.send_replace(Some(text));
                self.next_attempt = Instant::now() + RETRY_INTERVAL;
                Vec::new()
            }
        }
    }

    fn greet(&mut self) -> io::Result<(StandbyConnection, Vec<(SocketKey, OwnedFd)>)> {
        let mut connection = StandbyConnection {
            channel: self.open_channel()?,
            mirrored: BTreeMap::new(),
            is_current: false,
            is_outdated: false,
        };

        match self.fetch_sockets(&mut connection) {
            Ok(sockets) => Ok((connection, sockets)),
            Err(error) => {
                terminate(connection.channel);
                Err(error)
            }
        }
    }

    fn fetch_sockets(
        &mut self,
        connection: &mut StandbyConnection,
    ) -> io::Result<Vec<(SocketKey, OwnedFd)>> {
        let hello = StandbyRequest::Hello {
            is_supervised: self.is_supervised,
            data_dir: self.paths.data_dir.clone(),
        };
        connection.channel.send(&hello, None)?;

        let mut sockets = Vec::new();
        loop {
            match connection.channel.receive()? {
                (StandbyReply::Socket(key), socket) => {
                    connection
                        .mirrored
                        .insert(key.clone(), MirroredSocket::default());
                    sockets.extend(socket.map(|socket| (key, socket)));
                }
                (
                    StandbyReply::Welcome {
                        program,
                        is_service,
                    },
                    _,
                ) => {
                    connection.is_outdated = program != FileId::of_this_program();
                    self.is_service = is_service;
                    return Ok(sockets);
                }
                (StandbyReply::Synced, _) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn exit(self, expects_restart: bool) {
        if let Some(mut connection) = self.connection {
            if let Err(error) = connection.send_changes(self.serving_since.is_some()) {
                tracing::warn!(%error, "cannot hand the sockets to the standby process");
            }
            if let Err(error) = connection
                .channel
                .send(&StandbyRequest::ExpectRestart(expects_restart), None)
            {
                tracing::warn!(%error, "cannot tell the standby process that the daemon ends");
            }
            connection.channel.close();
        }
    }
}

/// Ends a standby process while it's still connected. It would otherwise clean up as if the daemon
/// had gone.
fn terminate(channel: StandbyChannel) {
    if let Some(pid) = channel.peer() {
        super::STANDBY.terminate(pid.as_raw());
    }
}

impl StandbyConnection {
    fn update(&mut self, is_serving: bool, has_heartbeat: bool) -> io::Result<()> {
        if !self.is_current {
            self.send_changes(is_serving)?;
            self.is_current = true;
        }
        if has_heartbeat {
            self.channel.send(&StandbyRequest::Heartbeat, None)?;
        }

        self.channel.send(&StandbyRequest::Sync, None)?;
        self.channel.receive::<StandbyReply>().map(drop)
    }

    fn send_changes(&mut self, is_serving: bool) -> io::Result<()> {
        let table = weave_sockets::snapshot();
        for (key, _) in self
            .mirrored
            .extract_if(.., |key, _| !table.contains_key(key))
        {
            self.channel.send(&StandbyRequest::Release(key), None)?;
        }

        for (key, entry) in table {
            let socket = Arc::downgrade(&entry.socket);
            let is_served = is_serving && entry.unclaimed_since.is_none();
            let mirrored = self.mirrored.entry(key.clone()).or_default();
            if !mirrored.socket.ptr_eq(&socket) || mirrored.is_served != is_served {
                *mirrored = MirroredSocket { socket, is_served };
                self.channel.send(
                    &StandbyRequest::Hold { key, is_served },
                    Some(&entry.socket),
                )?;
            }
        }
        Ok(())
    }
}
