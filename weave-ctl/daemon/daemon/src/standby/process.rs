//! Main function of the standby process. One thread talks to the daemon; one keeps time and answers
//! requests; one asks Docker whether containers still need the host's DNS port.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tracing::level_filters::LevelFilter;
use weave_docker::service::standby as docker;
use weave_types::paths::Paths;

use super::channel::{self, FileId, StandbyChannel, StandbyReply, StandbyRequest};
use super::keeper::{SocketCreator, SocketKeeper};
use super::schedule::DaemonPresence;
use super::{STANDBY, descriptor_store, host_dns};

const TICK: Duration = Duration::from_millis(500);
/// Tick interval while the daemon serves all sockets. It is only used while heartbeats are on time,
/// so it never delays a failover.
const IDLE_TICK: Duration = Duration::from_secs(2);
/// Interval between checks for containers that use the host's DNS port while the daemon is stopped.
const DNS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of checks in a row without such a container after which the port is freed. A container
/// may just be restarting.
const MAX_IDLE_CHECKS: u32 = 6;

struct StandbyProcess {
    paths: Paths,
    /// Whether systemd runs this process, and decides when it ends.
    is_service: bool,
    holder: Mutex<SocketKeeper>,
    /// Signals that the daemon may have left sockets to this process.
    is_needed: Notify,
}

/// Runs the standby process. `plugin_dir` is the directory in which Docker looks for plugins.
///
/// # Errors
/// If the process can't listen in the run directory.
pub fn run(paths: Paths, plugin_dir: &Path) -> anyhow::Result<()> {
    crate::logging::init(LevelFilter::INFO, weave_config::LogFormat::Text, None);
    crate::raise_file_limit()?;
    STANDBY.set_process_name();

    // End any earlier standby process, unless the PID file names this one, as a stale file may
    // after a reboot.
    if STANDBY.recorded_pid(&paths.run_dir) != Some(std::process::id().cast_signed()) {
        STANDBY.end(&paths.run_dir);
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let _context = runtime.enter();
    let mut terminated = signal(SignalKind::terminate())?;

    let holder = initial_sockets(&paths, plugin_dir)?;
    let standby = Arc::new(StandbyProcess {
        holder: Mutex::new(holder),
        is_needed: Notify::new(),
        is_service: weave_docker::service::is_awaited(),
        paths,
    });

    let run_dir = &standby.paths.run_dir;
    std::fs::create_dir_all(run_dir)?;
    STANDBY.write_pid_file(run_dir, std::process::id())?;
    let listener = channel::listen(run_dir)
        .with_context(|| format!("cannot listen in {}", run_dir.display()))?;
    let address = channel::path(run_dir);
    let own_file = FileId::of(&address);

    let acceptor = Arc::clone(&standby);
    let handle = runtime.handle().clone();
    std::thread::Builder::new().spawn(move || {
        let _context = handle.enter();
        acceptor.accept(&listener, &handle);
    })?;

    let watcher = Arc::clone(&standby);
    let handle = runtime.handle().clone();
    std::thread::Builder::new().spawn(move || watcher.watch_dns_clients(&handle))?;

    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
    runtime.block_on(async {
        // Exit if the socket file is removed or replaced. No daemon could find this process any
        // more, and it would block that daemon's ports.
        while FileId::of(&address) == own_file {
            tokio::select! {
                elapsed = standby.pause() => standby.tick(elapsed),
                _ = terminated.recv() => standby.exit(&mut standby.holder.lock()),
            }
        }
    });
    Ok(())
}

/// Collects the sockets from systemd, and opens those that Docker needs even if no daemon ever
/// starts.
fn initial_sockets(paths: &Paths, plugin_dir: &Path) -> io::Result<SocketKeeper> {
    let mut holder = SocketKeeper::new(paths);
    let passed = descriptor_store::take_passed()?;

    for socket in passed.activated {
        if let Some(path) = SockRef::from(&socket).local_addr()?.as_pathname() {
            holder.keep(docker::default_key(path), socket, SocketCreator::Systemd);
        }
    }
    for (key, socket) in passed.stored {
        holder.keep(key, socket, SocketCreator::Weave);
    }

    if docker::has_networks(&paths.data_dir) {
        for (key, socket) in docker::open_missing_sockets(plugin_dir) {
            holder.keep(key, socket, SocketCreator::Weave);
        }
    }

    Ok(holder)
}

impl StandbyProcess {
    /// Waits for the next tick, and returns the time that has passed without a heartbeat.
    async fn pause(&self) -> Duration {
        if !self.holder.lock().is_idle() {
            tokio::time::sleep(TICK).await;
            return TICK;
        }

        let start = Instant::now();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the time limit is the next tick"
        )]
        let _ = tokio::time::timeout(IDLE_TICK, self.is_needed.notified()).await;
        let silent_since = start.max(self.holder.lock().last_heartbeat);
        silent_since.elapsed().min(IDLE_TICK)
    }

    fn tick(&self, elapsed: Duration) {
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]) {
            tracing::warn!(%error, "cannot notify systemd");
        }
        let mut holder = self.holder.lock();
        holder.advance(elapsed);
        self.exit_if_finished(&mut holder);
    }

    fn exit_if_finished(&self, holder: &mut SocketKeeper) {
        if !self.is_service && holder.is_finished() {
            self.exit(holder);
        }
    }

    fn exit(&self, holder: &mut SocketKeeper) -> ! {
        // A connected daemon keeps using the sockets, and gives them to the next standby process.
        if !holder.daemon.is_connected() {
            holder.close_all();
        }

        if let Err(error) = weave_os::file::remove(&self.paths.run_dir.join(STANDBY.pid_file)) {
            tracing::warn!(%error, "a stale file remains");
        }
        if let Err(error) = weave_os::file::remove(&channel::path(&self.paths.run_dir)) {
            tracing::warn!(%error, "a stale file remains");
        }
        std::process::exit(0)
    }

    /// Frees the DNS port of a stopped daemon after the last container that uses it has ended.
    fn watch_dns_clients(&self, runtime: &Handle) {
        let run_dir = &self.paths.run_dir;
        let mut idle_checks = 0_u32;
        loop {
            std::thread::sleep(DNS_CHECK_INTERVAL);
            let is_stopped = self.holder.lock().daemon == DaemonPresence::Stopped;
            if !is_stopped || host_dns::has_clients(run_dir, runtime) {
                idle_checks = 0;
                continue;
            }

            idle_checks = idle_checks.saturating_add(1);
            // The lock keeps a new daemon from connecting and writing its record meanwhile.
            let holder = self.holder.lock();
            if idle_checks >= MAX_IDLE_CHECKS && holder.daemon == DaemonPresence::Stopped {
                host_dns::release_dns_port(run_dir);
            }
        }
    }

    /// Serves one connection at a time, so that the end of a daemon is handled before the start of
    /// the next.
    fn accept(&self, listener: &Socket, runtime: &Handle) {
        loop {
            let Ok((socket, _)) = listener.accept() else {
                std::thread::sleep(TICK);
                continue;
            };

            let channel = StandbyChannel(socket);
            let mut expects_restart = true;
            while self.handle_request(&channel, &mut expects_restart).is_ok() {}
            if !expects_restart && !host_dns::has_clients(&self.paths.run_dir, runtime) {
                host_dns::release_dns_port(&self.paths.run_dir);
            }

            let mut holder = self.holder.lock();
            holder.disconnect(if expects_restart {
                DaemonPresence::EXPECTED
            } else {
                DaemonPresence::Stopped
            });
            self.exit_if_finished(&mut holder);
            self.is_needed.notify_one();
        }
    }

    fn handle_request(
        &self,
        channel: &StandbyChannel,
        expects_restart: &mut bool,
    ) -> io::Result<()> {
        let (request, socket) = channel.receive()?;
        match request {
            StandbyRequest::Hello {
                is_supervised,
                data_dir,
            } => {
                *expects_restart = is_supervised;
                let mut holder = self.holder.lock();
                holder.daemon = DaemonPresence::Connected;
                holder.paths.data_dir = data_dir;
                drop(holder);
                self.welcome(channel)?;
            }
            StandbyRequest::Hold { key, is_served } => {
                let mut holder = self.holder.lock();
                if let Some(socket) = socket {
                    holder.keep(key.clone(), socket, SocketCreator::Weave);
                }
                holder.set_served(&key, is_served);
                self.is_needed.notify_one();
            }
            StandbyRequest::Release(key) => {
                self.holder.lock().release(&key);
                self.is_needed.notify_one();
            }
            StandbyRequest::Heartbeat => self.holder.lock().heartbeat(),
            StandbyRequest::ExpectRestart(expected) => *expects_restart = expected,
            StandbyRequest::Sync => channel.send(&StandbyReply::Synced, None)?,
        }
        Ok(())
    }

    /// Passes all sockets to a daemon. The lock is released before sending, because the daemon may
    /// hang.
    fn welcome(&self, channel: &StandbyChannel) -> io::Result<()> {
        let sockets = self.holder.lock().sockets();
        for (key, socket) in sockets {
            channel.send(&StandbyReply::Socket(key), Some(&socket))?;
        }

        let welcome = StandbyReply::Welcome {
            program: FileId::of_this_program(),
            is_service: self.is_service,
        };
        channel.send(&welcome, None)
    }
}

#[cfg(test)]
mod tests {
    use super::{IDLE_TICK, TICK};

    #[test]
    fn systemd_replaces_the_process_after_ten_missed_heartbeats() {
        let unit = include_str!("../../../../../contrib/systemd/weave-standby.service");
        let setting = format!("WatchdogSec={}", (TICK * 10).as_secs());
        assert!(unit.lines().any(|line| line == setting));
        assert!(2 * IDLE_TICK < TICK * 10);
    }
}
