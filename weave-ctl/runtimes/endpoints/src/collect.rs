//! Restores interfaces that another program has deleted, and releases the addresses and names of
//! containers that ended without being detached.
//!
//! The kernel deletes a port together with its container's network namespace. So if a record's port
//! is missing but the namespace still exists, the interface is restored. If the namespace is gone
//! too, the container has ended. The same holds if Docker has taken its veth back, but then died
//! before deleting it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_container_net::{container, docker_veth, namespaces};
use weave_types::address::ipv4;

use crate::{EndpointSlot, Endpoints, Error, InterfaceRequest, Record, Runtime};

/// Delay before addresses are released, so that a restarted container gets the same ones.
const GRACE: Duration = Duration::from_secs(30);
/// Delay before an interface on one of Docker's named networks is restored. To disconnect a
/// container, Docker deletes the veth first, and only then tells weave to release the address.
const RELEASE_WAIT: Duration = Duration::from_secs(5);
/// Interval between checks, which also make up for lost notifications.
const INTERVAL: Duration = Duration::from_secs(5);
/// Delay between a notification and the check, so that one check covers a burst of deletions.
const DELAY: Duration = Duration::from_millis(200);
/// Pause after a repair, in case another program deletes the interface again and again.
const PAUSE: Duration = Duration::from_secs(1);

/// Times at which containers were first found missing. Each key identifies one run of a container.
#[derive(Default)]
struct MissingContainers {
    earlier: BTreeMap<String, Instant>,
    current: BTreeMap<String, Instant>,
    /// Whether this daemon has completed a check.
    has_checked: bool,
}

impl MissingContainers {
    /// Records that a container is missing. Returns whether it has been missing in every check for
    /// at least `limit`.
    fn has_lasted(&mut self, name: String, limit: Duration) -> bool {
        let since = self
            .earlier
            .get(&name)
            .copied()
            .unwrap_or_else(Instant::now);
        self.current.insert(name, since);
        since.elapsed() >= limit
    }
}

/// Returns a key of [`MissingContainers`].
fn run_of(record: &Record) -> String {
    format!("{} {:?}", record.key(), record.interface.mac)
}

/// Returns how long the port of a running container has to be missing before it is restored.
fn restore_delay(record: &Record) -> Duration {
    if docker_veth::is_adopted(&record.port) {
        RELEASE_WAIT
    } else {
        Duration::ZERO
    }
}

impl Endpoints {
    /// Adopts the existing interfaces, and then watches over all of them. Never returns.
    pub async fn run(self) {
        self.0.spare_all().await;
        while let Err(error) = self.adopt().await {
            tracing::warn!(%error, "cannot look for attached containers; trying again");
            tokio::time::sleep(PAUSE).await;
        }
        if let Err(error) = self.clear_holds().await {
            tracing::warn!(%error, "cannot clean up after an interrupted deployment");
        }
        self.0.is_adopted.send_replace(true);
        tokio::spawn(self.clone().follow_shortages());

        let mut missing = MissingContainers::default();
        loop {
            let checked = async {
                self.0.expire_past().await;
                self.find_hidden().await?;
                self.check_records(&mut missing).await?;
                self.check_owners(&mut missing).await
            };
            if let Err(error) = checked.await {
                tracing::info!(%error, "cannot check for containers that ended without being detached");
            }
            missing.earlier = std::mem::take(&mut missing.current);
            missing.has_checked = true;

            let vanished = self.0.port_vanished.notified();
            if tokio::time::timeout_at(weave_process::ticks::next(INTERVAL), vanished)
                .await
                .is_ok()
            {
                tokio::time::sleep(DELAY).await;
            }
        }
    }

    /// Finds new paths for namespaces that can't be opened at their recorded path. This happens if
    /// a runtime mounts the namespace privately and starts its processes only after the attachment,
    /// or if the process of a `pid:N` target exits before the container's other processes.
    async fn find_hidden(&self) -> Result<(), Error> {
        let mut hidden = self
            .0
            .select(|record| matches!(record.runtime, Runtime::Cni | Runtime::Namespace));
        hidden.retain(|record| record.container.is_lost());
        if hidden.is_empty() {
            return Ok(());
        }

        let all = namespaces::all().await?;
        for slot in hidden
            .iter()
            .filter_map(|record| self.try_lock(record.key()))
        {
            if let Some(mut record) = slot.record()
                && let Some(own) = &mut record.container.namespace
                && own.find_among(&all)?
            {
                slot.store_eventually(Some(record)).await;
            }
        }
        Ok(())
    }

    async fn check_records(&self, missing: &mut MissingContainers) -> Result<(), Error> {
        let links = self.0.nl.links().await?;
        let ports: BTreeMap<_, _> = links.iter().map(|link| (&link.name, link)).collect();

        let abandoned = self.0.select(|record| {
            let port = ports.get(&record.port).filter(|port| record.has(port));
            record.runtime == Runtime::Plugin
                && port.is_some_and(|port| port.peer_nsid.is_none())
                && record.container.is_lost()
        });
        for record in abandoned {
            if missing.has_lasted(run_of(&record), GRACE) {
                self.remove_abandoned(&record).await?;
            }
        }

        let without_port = self.0.select(|record| {
            !record.port.is_empty() && !ports.get(&record.port).is_some_and(|port| record.has(port))
        });

        let mut has_repaired = false;
        for found in without_port {
            // Skip the interface if a request is working on it. Then look for the port again,
            // because a request may have created it since the links were listed.
            let Some(slot) = self.try_lock(found.key()) else {
                continue;
            };
            if slot.port().await?.is_some() {
                continue;
            }
            let Some(record) = slot.record() else {
                continue;
            };

            let run = run_of(&record);
            if let Some(namespace) = &record.container.namespace
                && namespace.open().await?.is_some()
            {
                let is_due = missing.has_lasted(run, restore_delay(&record));
                if is_due && !self.0.unconfirmed.lock().contains_key(&slot.key) {
                    has_repaired = true;
                    tokio::spawn(slot.restore(record, missing.has_checked));
                }
                continue;
            }

            self.0.remember(&record).await;
            if missing.has_lasted(run, GRACE) {
                tokio::spawn(slot.collect(Some(record)));
            }
        }

        self.0.release_secondary_ports(&links).await?;
        if has_repaired {
            tokio::time::sleep(PAUSE).await;
        }

        Ok(())
    }

    /// Removes the plugin's interface of an ended container in Docker's place, unless a request is
    /// working on it or has replaced it, or its port still leads into a namespace.
    pub(crate) async fn remove_abandoned(&self, ended: &Record) -> Result<(), Error> {
        let slot = self.try_lock(ended.key());
        let Some(slot) = slot.filter(|slot| slot.record().as_ref() == Some(ended)) else {
            return Ok(());
        };

        let port = slot.port().await?;
        if port.is_some_and(|port| port.peer_nsid.is_some()) {
            return Ok(());
        }

        slot.detach(None).await?;
        match ipv4(ended.own_ipv4().as_slice()).next() {
            Some(own) => self.0.release_unless_kept(own.addr, "").await,
            None => Ok(()),
        }
    }

    /// Checks the owners that have addresses but no record. These exist if the daemon was killed
    /// between allocating and saving, or if a client allocated through the HTTP API. An owner is
    /// released only if its name refers to a network namespace that no longer exists.
    async fn check_owners(&self, missing: &mut MissingContainers) -> Result<(), Error> {
        let recorded: BTreeSet<_> = self.0.records.lock().keys().cloned().collect();

        // Listing the namespaces reads all of `/proc`, so it is done at most once, and only if an
        // owner needs it.
        let listed = tokio::sync::OnceCell::new();
        for (owner, _) in self.control().owners().await? {
            let is_gone = match owner.as_str() {
                _ if recorded.contains(owner.as_str()) => false,
                name if name.starts_with("netns:") => container::is_gone(name)?,
                name if name.starts_with("netns-") => {
                    let all = listed.get_or_try_init(namespaces::all).await?;
                    all.iter()
                        .all(|found| container::anonymous_id(found.id) != name)
                }
                _ => false,
            };

            if is_gone
                && missing.has_lasted(owner.to_string(), GRACE)
                && let Some(slot) = self.try_lock(&owner).filter(|slot| slot.record().is_none())
            {
                tokio::spawn(slot.collect(None));
            }
        }

        Ok(())
    }
}

impl EndpointSlot {
    /// Removes the record of a container that Docker has removed. The allocator releases its
    /// addresses by itself.
    pub async fn forget(self) {
        if let Some(record) = self.record() {
            self.state.remember(&record).await;
        }
        self.state.forget_choices(|id| id == self.key).await;

        self.store_eventually(None).await;
    }

    /// Makes the interface again. Unless it `was_deleted` under this daemon, the previous one may
    /// simply not have finished it, so no other program is blamed.
    async fn restore(self, record: Record, was_deleted: bool) {
        let host = self.state.control.host.clone();
        let name = record.container.name.clone();
        let request = InterfaceRequest {
            timeout: Some(GRACE),
            ..record.into()
        };

        match self.attach(request).await {
            Ok(_) if !was_deleted => tracing::info!(container = %name, "made a missing interface"),
            restored => {
                let fault = format!("{name} had lost its interface");
                host.repairs().add("container", &fault, restored.map(drop));
            }
        }
    }

    /// Releases the addresses and names of a vanished container. After a failure the next check
    /// tries again.
    async fn collect(self, record: Option<Record>) {
        if let Err(error) = self.release(record.as_ref(), None).await {
            return tracing::info!(%error, interface = %self.key, "cannot release an ended container");
        }

        // Keep the record if Docker may start the container again, so that it then gets the same
        // addresses if they are still free.
        let mut stopped = record
            .filter(|record| record.runtime.follows_docker() && self.state.settings.follows_docker);
        if let Some(record) = &mut stopped {
            record.port.clear();
            record.container.namespace = None;
        } else {
            let key = &self.key;
            tracing::info!(
                interface = %key,
                "a container ended without being detached; released its addresses and names"
            );
        }

        self.store_eventually(stopped).await;
    }
}
