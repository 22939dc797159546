//! Inventory of the user's settings on this host that no other host can restore: services, exposed
//! subnets, and names from `dns-add`. It is kept outside the store, so that it can show what was
//! lost with the store, or what `reset` would delete.
//!
//! Each new list gets the next version, which is saved in the store first. A store with a lower
//! version than the list has therefore been deleted, or replaced by a backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weave_endpoints::Record;
use weave_firewall::expose::network_of;
use weave_firewall::gateway::Use;
use weave_node::names;
use weave_os::file::IfFound as _;
use weave_os::file::replace_private;
use weave_store::{Store, StoreError};
use weave_types::paths::Paths;

/// Name of the file, in both the run directory and the data directory.
const FILE: &str = "weave-inventory.json";
/// Flag in the store with the version of the list.
const VERSION: &str = "inventory";
/// Prefix of the owner IDs of names that belong to no container.
pub(crate) const NO_CONTAINER: &str = "weave:";
/// Minimum time between two updates, each of which reads the whole store.
const INTERVAL: Duration = Duration::from_secs(2);

/// Content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    version: u64,
    /// Descriptions for people, such as `the name db.weave.local (192.0.2.7)`.
    pub items: BTreeSet<String>,
}

impl Inventory {
    /// Returns the first copy that is intact, or an empty list.
    ///
    /// # Errors
    /// If there is none, but one cannot be read.
    pub fn read(paths: &Paths) -> std::io::Result<Self> {
        let mut result = Ok(Self::default());
        for directory in [&paths.run_dir, &paths.data_dir] {
            match std::fs::read(directory.join(FILE)).if_found() {
                Ok(content) => {
                    if let Ok(intact) = serde_json::from_slice(&content.unwrap_or_default()) {
                        return Ok(intact);
                    }
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn of(store: &Store) -> Result<Self, StoreError> {
        let stored = store.load()?;
        let mut items = BTreeSet::new();

        for service in &stored.services {
            let targets: Vec<_> = service.targets.iter().map(ToString::to_string).collect();
            let targets = targets.join(" ");
            items.insert(format!(
                "the service '{} {} {targets}'",
                service.kind.name(),
                service.listen
            ));
        }

        for exposed in stored
            .exposed
            .iter()
            .filter(|exposed| exposed.uses.contains(&Use::Expose))
        {
            items.insert(format!(
                "the exposed address in {}",
                network_of(exposed.cidr)
            ));
        }

        for record in stored.attached.values().flat_map(Record::deserialize) {
            items.extend(
                record
                    .chosen
                    .names
                    .iter()
                    .map(|(name, _)| describe_name(name, &record.container.name)),
            );
        }

        for key in store.load_prefixed::<bool>(names::PREFIX)?.keys() {
            if let Some((owner, address, name)) = names::decode(&format!("{}{key}", names::PREFIX))
                && owner.starts_with(NO_CONTAINER)
            {
                items.insert(describe_name(name, &address.to_string()));
            }
        }

        let version = stored.flags.get(VERSION).and_then(|text| text.parse().ok());
        Ok(Self {
            version: version.unwrap_or(0),
            items,
        })
    }
}

/// Describes a DNS name for people. `owner` is its container or its address.
fn describe_name(name: &str, owner: &str) -> String {
    format!("the name {} ({owner})", name.trim_end_matches('.'))
}

/// Keeps the list current, and knows what was lost before this start.
pub(crate) struct InventoryKeeper {
    store: Arc<Store>,
    paths: Paths,
    lost: watch::Sender<BTreeSet<String>>,
    /// Held during an update: the final update at shutdown may run at the same time as one of the
    /// background task.
    updating: Mutex<()>,
}

impl InventoryKeeper {
    /// Compares the list with the store, and logs what is lost.
    pub(crate) fn new(store: &Arc<Store>, paths: &Paths) -> Result<Arc<Self>, StoreError> {
        let listed = Inventory::read(paths).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell whether settings were lost with this host's data");
            Inventory::default()
        });
        let current = Inventory::of(store)?;
        let lost = if current.version < listed.version {
            &listed.items - &current.items
        } else {
            BTreeSet::new()
        };

        for item in &lost {
            tracing::warn!(%item, "a setting was lost with this host's data: add it again");
        }
        Ok(Arc::new(Self {
            store: Arc::clone(store),
            paths: paths.clone(),
            lost: watch::Sender::new(lost),
            updating: Mutex::default(),
        }))
    }

    /// Returns the lost items that have not been added again.
    pub(crate) fn lost(&self) -> BTreeSet<String> {
        self.lost.borrow().clone()
    }

    /// Follows the store until aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.store.changed().await;
            let keeper = Arc::clone(&self);
            if let Err(error) = tokio::task::spawn_blocking(move || keeper.update()).await {
                tracing::warn!(%error, "cannot update the list of settings");
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Writes the list if it has changed. Blocks for as long as the disk takes.
    pub(crate) fn update(&self) {
        let _alone = self.updating.lock();
        // A debug line is enough, because the store reports a failing disk and the next change
        // retries the write.
        if let Err(error) = self.write() {
            tracing::debug!(%error, "cannot write {FILE}");
        }
    }

    fn write(&self) -> anyhow::Result<()> {
        let listed = Inventory::read(&self.paths)?;
        let mut current = Inventory::of(&self.store)?;
        self.lost
            .send_modify(|lost| lost.retain(|item| !current.items.contains(item)));
        if current.items == listed.items {
            return Ok(());
        }

        current.version = current.version.max(listed.version).saturating_add(1);
        self.store.set_flag(VERSION, &current.version.to_string())?;
        let text = serde_json::to_vec(&current)?;
        for directory in [&self.paths.run_dir, &self.paths.data_dir] {
            replace_private(&directory.join(FILE), &text)?;
        }
        Ok(())
    }
}
