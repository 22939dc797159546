//! Traffic that runs through a whole upgrade: connections that must last, and datagrams that must
//! not arrive.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use weave_tests::echo::{Client, Protocol};
use weave_tests::lab::netns;
use weave_tests::process::{LIMIT, wait_for};

const PAUSE: Duration = Duration::from_millis(20);

/// Threads that repeat a step until it fails, or until this value is dropped.
#[derive(Default)]
pub(super) struct UpgradeTraffic(Vec<TrafficThread>);

struct TrafficThread {
    name: String,
    steps: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl UpgradeTraffic {
    fn repeat(&mut self, name: String, step: impl Fn() -> Result<()> + Send + 'static) {
        let steps = Arc::new(AtomicU64::new(0));
        let counter = Arc::downgrade(&steps);
        let thread = thread::spawn(move || {
            while let Some(counter) = counter.upgrade() {
                step()?;
                counter.fetch_add(1, Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
            Ok(())
        });

        self.0.push(TrafficThread {
            name,
            steps,
            thread: Some(thread),
        });
    }

    /// Keeps one TCP connection from a network namespace to the server `echo` busy.
    pub(super) fn connect(&mut self, name: String, from: &str, to: SocketAddr) -> Result<()> {
        let client = Client::reach(from, Protocol::Tcp, to, "echo").context(name.clone())?;
        self.repeat(name, move || {
            client
                .request()
                .map(drop)
                .context("the connection has broken")
        });
        Ok(())
    }

    /// Keeps sending from one network namespace to an address in another, where nothing may arrive.
    pub(super) fn intrude(
        &mut self,
        name: String,
        from: &str,
        to: &str,
        address: IpAddr,
    ) -> Result<()> {
        let open = |namespace| netns::inside(namespace, || Ok(UdpSocket::bind("0.0.0.0:0")?));
        let (sender, receiver) = (open(from)?, open(to)?);
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        let port = receiver.local_addr()?.port();

        self.repeat(name, move || {
            let _refused = sender.send_to(b"x", (address, port));
            if receiver.recv(&mut [0]).is_ok() {
                bail!("a forbidden datagram has arrived");
            }
            Ok(())
        });
        Ok(())
    }

    /// Waits until each thread has made further steps. Fails if any has failed since its start.
    pub(super) fn check(&mut self) -> Result<()> {
        for TrafficThread {
            name,
            steps,
            thread,
        } in &mut self.0
        {
            let before = steps.load(Ordering::Relaxed);
            wait_for(name, LIMIT, || {
                let has_ended = thread.as_ref().is_some_and(JoinHandle::is_finished);
                Ok((has_ended || steps.load(Ordering::Relaxed) > before + 1).then_some(()))
            })?;

            if let Some(ended) = thread.take_if(|thread| thread.is_finished()) {
                ended.join().unwrap().context(name.clone())?;
            }
        }
        Ok(())
    }
}
