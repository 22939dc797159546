//! Applies a container's rules to the interfaces that Docker adds after `Join` (control.md 6.9).
//!
//! No later call can refuse the start, so everything is arranged at `Join`:
//!
//! - Since Docker 28, the network namespace exists by then. It gets a [`Guard`], which closes interfaces until they have filters.
//! - Older engines make all interfaces on the host. Then they open a file on which to mount the namespace, and move the
//!   interfaces there. A lease on that file makes them wait for filters and guard. If the daemon dies first, the lease ends too,
//!   but the weave interface is still hidden, and so the start fails.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::sync::RwLock;
use tokio::time::{sleep, timeout};
use weave_endpoints::Endpoints;
use weave_linux::container_guard::{self, Guard};
use weave_linux::file_lease::FileLease;
use weave_linux::link::Link;
use weave_linux::netns::HOST_ROOT;
use weave_linux::{NetError, Netns, namespaces, plugin_pair};
use weave_policy::sandbox::LABEL;

use super::finishing::POLL_INTERVAL;
use crate::known::Known;
use crate::{DockerContainer, internals};

/// Time after which Docker is taken to have abandoned a start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which a daemon that stops waits for starting containers.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the port of a starting container is looked at.
const PORT_INTERVAL: Duration = Duration::from_millis(100);

/// Container that joins a weave network.
pub(super) struct Start {
    pub(super) endpoints: Endpoints,
    pub(super) known: Arc<Known>,
    /// Address of the engine.
    pub(super) docker: String,
    pub(super) container: DockerContainer,
    /// Name of its new port.
    pub(super) port: String,
    /// File on which Docker mounts its network namespace.
    pub(super) netns_path: String,
}

/// Starts that still need this daemon. Each holds the lock for reading.
#[derive(Clone, Default)]
pub(crate) struct Starts(Arc<RwLock<()>>);

impl Starts {
    /// Closes the future interfaces of a container whose port has its labels, and opens them in the background.
    pub(super) async fn add(&self, start: Start) -> Result<()> {
        let running = Arc::clone(&self.0).read_owned().await;
        let lease = start.begin().await?;
        tokio::spawn(async move {
            if let Ok(Err(error)) = timeout(START_TIMEOUT, start.finish(lease)).await
                && start.link().await.is_ok()
            {
                tracing::warn!(
                    error = %format_args!("{error:#}"),
                    container = start.container.name,
                    "cannot apply network policy to Docker's own interfaces, so a container may fail to start"
                );
            }
            drop(running);
        });
        Ok(())
    }

    /// Waits briefly for all starts, which would otherwise fail.
    pub(crate) async fn wait(&self) {
        let _ = timeout(STOP_TIMEOUT, self.0.write()).await;
    }
}

impl Start {
    pub(super) fn is_sandbox(&self) -> bool {
        self.container.labels.contains_key(LABEL)
    }

    async fn link(&self) -> Result<Link, NetError> {
        self.endpoints.netlink().link(&self.port).await
    }

    async fn is_restricted(&self) -> Result<bool> {
        let ifindex = self.link().await?.index;
        let world = self.endpoints.control().host.policy().enforced().borrow().clone();
        Ok(self.is_sandbox() || world.is_some_and(|world| world.restricts_port(ifindex)))
    }

    /// Returns the container's network namespaces. Some runtimes have a second one for their own use.
    async fn namespaces(&self) -> Vec<Netns> {
        if let Ok(ns) = Netns::open_below(Path::new(HOST_ROOT), &self.netns_path) {
            return vec![ns];
        }
        let mut all = namespaces::of_container(&self.container.id).await;
        all.retain(|ns| ns.id() != self.endpoints.netlink().ns().id());
        all
    }

    /// Does the part that precedes the answer to `Join`. Returns the lease for which an older engine will wait.
    async fn begin(&self) -> Result<Option<FileLease>> {
        // The interfaces of a running container are in use, and must not lose allowed packets.
        if !self.is_sandbox() && self.container.open(&self.container.name).is_ok() {
            return Ok(None);
        }
        if !self.namespaces().await.is_empty() {
            self.guard(BTreeSet::new()).await?;
            return Ok(None);
        }
        let lease = internals::delay_start(&self.netns_path)?;
        if self.is_restricted().await? {
            plugin_pair::hide(self.endpoints.netlink(), &self.port).await?;
        }
        Ok(Some(lease))
    }

    async fn finish(&self, lease: Option<FileLease>) -> Result<()> {
        if let Some(lease) = lease {
            self.wait_for_engine(&lease).await?;
            let filtered = self.filter_pending().await?;
            self.guard(filtered).await?;
            plugin_pair::reveal(self.endpoints.netlink(), &self.port).await?;
        }
        self.wait_for_arrival().await?;
        self.endpoints
            .admit_secondary_ports(&self.port, Vec::new())
            .await?;
        // Network policy keeps the guard from now on, unless the rules have gone before it could see the namespace.
        if !self.is_restricted().await? {
            for ns in self.namespaces().await {
                container_guard::remove(&ns).await?;
            }
        }
        Ok(())
    }

    /// Waits until the engine opens the leased file. Fails if it gives up before that, for example because a port is taken.
    async fn wait_for_engine(&self, lease: &FileLease) -> Result<()> {
        let opened = async {
            while !lease.has_writer() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = opened => Ok(()),
            Err(error) = self.wait_for_arrival() => {
                let _gone = fs::remove_file(&self.netns_path);
                Err(error)
            }
        }
    }

    /// Waits until the weave interface is in the container. Fails if it is deleted.
    async fn wait_for_arrival(&self) -> Result<()> {
        while self.link().await?.peer_nsid.is_none() {
            sleep(PORT_INTERVAL).await;
        }
        Ok(())
    }

    /// Filters the interfaces that are still on the host. Returns their indices, which they keep in a new namespace.
    async fn filter_pending(&self) -> Result<BTreeSet<u32>> {
        let pending = internals::other_interfaces(&self.known, &self.docker, &self.port).await?;
        let mut filtered = BTreeSet::new();
        for interface in &pending {
            if let Some(link) = self.endpoints.netlink().find_link(&interface.name).await?
                && link.is_pair()
                && link.peer_nsid.is_none()
            {
                filtered.insert(link.index);
            }
        }
        self.endpoints.admit_secondary_ports(&self.port, pending).await?;
        Ok(filtered)
    }

    /// Gives a container with rules its first guard, because network policy finds the namespace only once the port leads there.
    async fn guard(&self, interfaces: BTreeSet<u32>) -> Result<()> {
        if !self.is_restricted().await? {
            return Ok(());
        }
        let is_sandbox = self.is_sandbox();
        let namespaces = self.namespaces().await;
        ensure!(
            !is_sandbox || !namespaces.is_empty(),
            "no process of the container is visible"
        );
        let ifindex = self.link().await?.index;
        let world = self.endpoints.control().host.policy().enforced().borrow().clone();
        let guard = Guard {
            interfaces,
            is_sandbox,
            closes_gateways: is_sandbox
                || world
                    .as_ref()
                    .is_some_and(|world| world.restricts_egress(ifindex)),
            limits_lookups: is_sandbox || world.is_some_and(|world| world.limits_lookups(ifindex)),
        };
        for ns in namespaces {
            guard.create(&ns).await?;
        }
        Ok(())
    }
}
