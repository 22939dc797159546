//! Copy of a store's content, for backups.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_firewall::expose::ExposedAddress;
use weave_firewall::service::Service;
use weave_ipam::persist::{IpamChanges, PersistedIpam};

use crate::disk::{Content, Disk, from_io};
use crate::{
    FILE_NAME, FLAG_PREFIX, KEY_EXPOSED, KEY_SERVICES, KEY_VERSION, Store, StoreError, StoredState,
};

/// Content of a store at one moment.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoreSnapshot {
    /// All values, by key.
    pub values: BTreeMap<String, Value>,
}

impl StoreSnapshot {
    /// Reads a file without changing it, even while a daemon writes to it.
    ///
    /// # Errors
    /// If the file is missing, damaged or of another format version.
    pub fn take(path: &Path) -> Result<Self, StoreError> {
        let (disk, all) = Disk::read(path)?;
        let store = Store::with(path, disk, all);
        store.check_copy()?;
        Ok(Self {
            values: store.load_prefixed("")?,
        })
    }

    /// Parses the content.
    ///
    /// # Errors
    /// If it is damaged or of another format version.
    pub fn load(&self) -> Result<StoredState, StoreError> {
        self.reader().check_copy()
    }

    /// Replaces the state of the allocator.
    ///
    /// # Errors
    /// If it cannot be encoded.
    pub fn set_ipam(&mut self, state: PersistedIpam) -> Result<(), StoreError> {
        let store = self.reader();
        let writes = store.writes(&IpamChanges::all(state))?;
        store.memory.lock().apply(writes);
        self.values = store.load_prefixed("")?;
        Ok(())
    }

    /// Replaces the exposed addresses of the bridge.
    pub fn set_exposed(&mut self, exposed: &[ExposedAddress]) {
        self.values.insert(KEY_EXPOSED.to_owned(), json!(exposed));
    }

    /// Replaces the exported, imported and routed ports.
    pub fn set_services(&mut self, services: &[Service]) {
        self.values.insert(KEY_SERVICES.to_owned(), json!(services));
    }

    /// Sets one of [`StoredState::flags`].
    pub fn set_flag(&mut self, name: &str, value: &str) {
        self.values
            .insert(format!("{FLAG_PREFIX}{name}"), json!(value));
    }

    /// Atomically replaces a store that nobody has open.
    ///
    /// # Errors
    /// If the disk fails. The old file then remains.
    pub fn write(&self, path: &Path) -> Result<(), StoreError> {
        let new = path.with_extension("new");
        // An interrupted attempt may have left its temporary file behind.
        weave_os::file::remove(&new).map_err(|error| from_io(&new, &error))?;
        Disk::closed(&new).reopen(|| self.content())?;
        fs::rename(&new, path).map_err(|error| from_io(path, &error))
    }

    fn content(&self) -> Content {
        self.values
            .iter()
            .map(|(key, value)| (key.clone(), value.to_string().into_bytes()))
            .collect()
    }

    /// Returns a store that has this content but no file. Only use it to read, never to commit.
    fn reader(&self) -> Store {
        let path = Path::new(FILE_NAME);
        Store::with(path, Disk::closed(path), self.content())
    }
}

impl Store {
    /// Validates the version and the values of a copied store, and returns its content. A missing
    /// version is an error here, whereas a new store would be given one.
    fn check_copy(&self) -> Result<StoredState, StoreError> {
        if self.get::<u32>(KEY_VERSION)?.is_none() {
            return Err(StoreError::Corrupt(
                self.path.clone(),
                "it has no version".to_owned(),
            ));
        }
        self.check_version()?;
        self.load()
    }
}
