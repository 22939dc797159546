//! Persistent state of the daemon: one redb file, `<data-dir>/weave.redb` (control.md 8.1 describes
//! the state of Weave Net).
//!
//! Each change is one atomic transaction and is on disk when the call returns. Values are JSON. The
//! allocator's state has one key per ring entry and per owner, so that the cost of saving depends
//! on the size of the change.
//!
//! All content is cached in memory, so reading needs no disk. While the disk fails (full,
//! read-only), changes that a client waits for are refused; others are kept in memory and saved
//! later.
//!
//! A `Store` is either *writable* or *failing*. It becomes failing when a write fails, and writable
//! again when a write or `Store::recover` succeeds.
//!
//! Reads see every accepted change, whether saved or delayed, and never a refused one. Delayed
//! changes are written along with the next change that reaches the disk, at the latest.

mod disk;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use disk::{Content, Disk, Write};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
pub use snapshot::StoreSnapshot;

use weave_firewall::expose::ExposedAddress;
use weave_firewall::service::Service;
use weave_ipam::persist::{IpamChanges, PersistedHead, PersistedIpam};
use weave_ipam::ring::AddressRingEntry;
use weave_node::{PeerIdentity, SavedNodeState, Updates};

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "weave.redb";

/// Version of all saved data and of backups; increased when older programs would misread them
/// (docs/reference/versions.md).
pub const VERSION: u32 = 4;
const KEY_VERSION: &str = "version";
/// Key of the allocator's ring header: everything about the ring except its entries. All of the
/// allocator's keys begin with `IPAM_PREFIX`.
const KEY_IPAM_HEAD: &str = "ipam:head";
const KEY_IPAM_VOTER: &str = "ipam:voter";
/// Prefix of ring entries, followed by the token as eight hexadecimal digits.
const IPAM_ENTRY_PREFIX: &str = "ipam:entry:";
/// Prefix of owner records, followed by their number as sixteen hexadecimal digits.
const IPAM_OWNER_PREFIX: &str = "ipam:owner:";
/// Prefix of signed delegations, followed by their number as sixteen hexadecimal digits.
const IPAM_DELEGATION_PREFIX: &str = "ipam:delegation:";
const IPAM_PREFIX: &str = "ipam:";
const KEY_DIRECT_PEERS: &str = "direct-peers";
const KEY_EXPOSED: &str = "exposed";
const KEY_SERVICES: &str = "services";
/// Prefix of the records of container interfaces, followed by each record's own key.
const ATTACHED_PREFIX: &str = "attached:";
const FLAG_PREFIX: &str = "flag:";

/// Returns the key of a record in [`StoredState::attached`].
#[must_use]
pub fn attached_key(key: &str) -> String {
    format!("{ATTACHED_PREFIX}{key}")
}

/// Open store. Only one process can open the file.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    /// Locked during disk operations.
    disk: Mutex<Disk>,
    /// Only locked briefly, and never during disk operations.
    memory: Mutex<StoreCache>,
    /// Whether changes that cannot be saved are refused instead of delayed.
    strict: AtomicBool,
    changed: tokio::sync::Notify,
}

/// Cached content, including changes that are not saved yet.
#[derive(Debug, Default)]
struct StoreCache {
    all: Content,
    /// Keys of changes that could not be saved.
    delayed: BTreeSet<String>,
    write_failure: Option<String>,
}

/// Content of the store, without the values that only the node reads ([`Store::saved`]).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredState {
    /// Identity of this peer; `None` if never saved.
    pub identity: Option<PeerIdentity>,
    /// State of address allocation.
    pub ipam: Option<PersistedIpam>,
    /// Direct peers as the user wrote them; `None` if never saved.
    pub direct_peers: Option<Vec<String>>,
    /// Exposed addresses of the bridge, in the order in which they were exposed.
    pub exposed: Vec<ExposedAddress>,
    /// Exported, imported and routed ports.
    pub services: Vec<Service>,
    /// Records of the interfaces of containers, by their keys.
    pub attached: BTreeMap<String, Value>,
    /// Small named values, such as the details of the last launch.
    pub flags: BTreeMap<String, String>,
}

/// Reason why the store can't be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has opened the file.
    #[error("{} is in use by another process: is weave running already? See 'weave-ctl status'; end it with 'weave-ctl stop'", .0.display())]
    Locked(PathBuf),
    #[error("no permission to use {}: run as root, or choose another place with --data-dir", .0.display())]
    Permission(PathBuf),
    /// The content is invalid.
    #[error("{} is damaged ({}): run 'weave stop' and 'weave restore FILE' if you have a backup; otherwise move it away, and run 'weave launch --resume'; or start over with 'weave reset --force' and 'weave join'", .0.display(), .1)]
    Corrupt(PathBuf, String),
    /// The file was written by another version.
    #[error("{} has data version {}, and this weave reads version {VERSION}: install the weave that wrote it. To keep this one, run 'weave reset --force', and then 'weave restore FILE' with a backup from before the upgrade, or 'weave join'", .0.display(), .1)]
    Version(PathBuf, u32),
    /// The disk is full or fails.
    #[error("cannot use {}: {}", .0.display(), .1)]
    Io(PathBuf, String),
}

impl Store {
    /// Opens or creates the file (mode 0600, directory 0700). A file that can be read but not
    /// written is accepted; see [`Store::write_failure`].
    ///
    /// # Errors
    /// If another process has the file open, or the file is inaccessible, damaged or of another
    /// format version.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let path = path.as_ref().to_owned();
        let (disk, all, write_failure) = match Disk::open(&path) {
            Ok((disk, all)) => (disk, all, None),
            Err(error @ StoreError::Io(..)) => match Disk::read(&path) {
                Ok((disk, all)) => (disk, all, Some(error)),
                Err(_) => return Err(error),
            },
            Err(error) => return Err(error),
        };

        let store = Self::with(&path, disk, all);
        if let Some(error) = write_failure {
            store.memory.lock().set_write_failure(&error);
        }
        store.check_version()?;
        Ok(store)
    }

    fn with(path: &Path, disk: Disk, all: Content) -> Self {
        Self {
            path: path.to_owned(),
            disk: Mutex::new(disk),
            memory: Mutex::new(StoreCache {
                all,
                ..StoreCache::default()
            }),
            strict: AtomicBool::new(false),
            changed: tokio::sync::Notify::new(),
        }
    }

    /// Sets whether changes that cannot be saved are refused (`true`) or delayed.
    pub fn set_strict(&self, strict: bool) {
        self.strict.store(strict, Ordering::Release);
    }

    /// Waits until a change has been saved since the last call. Only one task may wait on this.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the reason why nothing can be saved; `None` while the disk works.
    pub fn write_failure(&self) -> Option<String> {
        self.memory.lock().write_failure.clone()
    }

    /// Tries to save delayed changes after a disk failure. Blocks for as long as the disk takes.
    /// Returns the reason if the disk is still failing.
    pub fn recover(&self) -> Option<String> {
        let requested_at = Instant::now();
        let mut disk = self.disk.lock();

        // Skip the attempt if another thread made one while this thread was waiting for the lock.
        let tried = disk.tried.is_some_and(|tried| tried > requested_at);
        if self.write_failure().is_some() && !tried {
            let result = disk.reopen(|| self.memory.lock().take_all());
            self.memory.lock().record(&result);
        }

        self.write_failure()
    }

    fn check_version(&self) -> Result<(), StoreError> {
        match self.get(KEY_VERSION)? {
            Some(VERSION) => Ok(()),
            Some(other) => Err(StoreError::Version(self.path.clone(), other)),
            None => self.put(KEY_VERSION, &VERSION),
        }
    }

    /// Reads the content.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a stored entry cannot be parsed.
    pub fn load(&self) -> Result<StoredState, StoreError> {
        Ok(StoredState {
            identity: self.get(PeerIdentity::KEY)?,
            ipam: self.ipam()?,
            direct_peers: self.get(KEY_DIRECT_PEERS)?,
            exposed: self.get(KEY_EXPOSED)?.unwrap_or_default(),
            services: self.get(KEY_SERVICES)?.unwrap_or_default(),
            attached: self.load_prefixed(ATTACHED_PREFIX)?,
            flags: self.load_prefixed(FLAG_PREFIX)?,
        })
    }

    /// Reads the state of the node that has this identity.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a stored entry cannot be parsed.
    pub fn saved(&self, identity: PeerIdentity) -> Result<SavedNodeState, StoreError> {
        let values = self
            .all("")
            .into_iter()
            .filter(|(key, _)| !key.starts_with(IPAM_PREFIX))
            .map(|(key, raw)| self.parse(&key, &raw).map(|value| (key, value)));

        Ok(SavedNodeState {
            identity,
            addresses: self.ipam()?,
            values: values.collect::<Result<_, _>>()?,
        })
    }

    /// Builds the error for a caller that has found the stored content to be invalid.
    pub fn damaged(&self, error: &dyn std::error::Error) -> StoreError {
        StoreError::Corrupt(self.path.clone(), error.to_string())
    }

    /// Runs a write on a thread that may wait for the disk.
    ///
    /// # Errors
    /// The error of the write.
    pub async fn write(
        self: &Arc<Self>,
        write: impl FnOnce(&Self) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let store = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || write(&store)).await;
        written.unwrap_or_else(|error| Err(StoreError::Io(self.path.clone(), error.to_string())))
    }

    /// Reads the state of the allocator.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a stored entry cannot be parsed.
    pub fn ipam(&self) -> Result<Option<PersistedIpam>, StoreError> {
        let Some(head) = self.get::<PersistedHead>(KEY_IPAM_HEAD)? else {
            return Ok(None);
        };

        let mut state = PersistedIpam::new(head);
        state.voter = self.get(KEY_IPAM_VOTER)?;
        for (key, raw) in self.all(IPAM_ENTRY_PREFIX) {
            // The keys contain the tokens, so iterating in key order yields the entries in ring
            // order.
            state
                .ring
                .entries
                .push(self.parse::<AddressRingEntry>(&key, &raw)?);
        }
        state.owned = self.numbered(IPAM_OWNER_PREFIX)?;
        state.delegations = self.numbered(IPAM_DELEGATION_PREFIX)?;

        Ok(Some(state))
    }

    /// Reads the values whose keys are a prefix and a hexadecimal number.
    fn numbered<T: DeserializeOwned>(&self, prefix: &str) -> Result<BTreeMap<u64, T>, StoreError> {
        let mut values = BTreeMap::new();
        for (key, raw) in self.all(prefix) {
            let number = u64::from_str_radix(key.trim_start_matches(prefix), 16)
                .map_err(|error| self.corrupt(&key, &error))?;
            values.insert(number, self.parse(&key, &raw)?);
        }
        Ok(values)
    }

    /// Saves changes of the allocator's state atomically. Never delayed, because other peers will
    /// rely on the changes.
    ///
    /// # Errors
    /// If the changes cannot be encoded or written to disk.
    pub fn save_ipam(&self, changes: &IpamChanges) -> Result<(), StoreError> {
        self.commit_now(self.writes(changes)?)
    }

    /// Saves changes of the allocator's state, or delays them if the disk fails. Use this for
    /// changes that were received from other peers.
    ///
    /// # Errors
    /// If the changes cannot be encoded. A disk failure is not an error.
    pub fn save_ipam_or_delay(&self, changes: &IpamChanges) -> Result<(), StoreError> {
        self.commit_or_delay(self.writes(changes)?);
        Ok(())
    }

    fn writes(&self, changes: &IpamChanges) -> Result<Vec<Write>, StoreError> {
        let mut writes = Vec::with_capacity(2 + changes.entries.len() + changes.owned.len());
        if changes.replaces_all {
            let old = self.all(IPAM_PREFIX);
            writes.extend(old.into_iter().map(|(key, _)| (key, None)));
        }

        if let Some(head) = &changes.head {
            writes.push((KEY_IPAM_HEAD.to_owned(), Some(self.json(head)?)));
        }
        if let Some(voter) = &changes.voter {
            let value = voter.as_ref().map(|v| self.json(v)).transpose()?;
            writes.push((KEY_IPAM_VOTER.to_owned(), value));
        }

        for (token, entry) in &changes.entries {
            let value = entry.map(|e| self.json(&e)).transpose()?;
            writes.push((format!("{IPAM_ENTRY_PREFIX}{token:08x}"), value));
        }
        for (number, record) in &changes.owned {
            let value = record.as_ref().map(|r| self.json(r)).transpose()?;
            writes.push((format!("{IPAM_OWNER_PREFIX}{number:016x}"), value));
        }
        for (number, line) in &changes.delegations {
            let value = line.as_ref().map(|line| self.json(line)).transpose()?;
            writes.push((format!("{IPAM_DELEGATION_PREFIX}{number:016x}"), value));
        }

        Ok(writes)
    }

    /// Saves the direct peers as the user wrote them.
    ///
    /// # Errors
    /// If the list cannot be encoded, or the disk fails while the store is in strict mode.
    pub fn save_direct_peers(&self, peers: &[String]) -> Result<(), StoreError> {
        self.put(KEY_DIRECT_PEERS, peers)
    }

    /// Saves updates of any keys atomically, delayed if the disk fails.
    pub fn save_updates(&self, updates: &Updates) {
        let writes = updates.iter().map(|(key, value)| {
            let bytes = value.as_ref().map(|value| value.to_string().into_bytes());
            (key.clone(), bytes)
        });
        self.commit_or_delay(writes.collect());
    }

    /// Saves the exposed addresses of the bridge.
    ///
    /// # Errors
    /// If the list cannot be encoded, or the disk fails while the store is in strict mode.
    pub fn save_exposed(&self, exposed: &[ExposedAddress]) -> Result<(), StoreError> {
        self.put(KEY_EXPOSED, exposed)
    }

    /// Saves the exported, imported and routed ports.
    ///
    /// # Errors
    /// If the list cannot be encoded, or the disk fails while the store is in strict mode.
    pub fn save_services(&self, services: &[Service]) -> Result<(), StoreError> {
        self.put(KEY_SERVICES, services)
    }

    /// Saves an entry of [`StoredState::flags`].
    ///
    /// # Errors
    /// Fails if the disk fails while the store is in strict mode.
    pub fn set_flag(&self, name: &str, value: &str) -> Result<(), StoreError> {
        self.put(&format!("{FLAG_PREFIX}{name}"), value)
    }

    /// Returns the values of all keys that start with `prefix`, keyed by the rest of the key.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a stored entry cannot be parsed.
    pub fn load_prefixed<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<BTreeMap<String, T>, StoreError> {
        self.load_each(prefix)
            .into_iter()
            .map(|(name, value)| Ok((name, value?)))
            .collect()
    }

    /// Like [`Self::load_prefixed`], but one damaged value doesn't hide the others.
    #[must_use]
    pub fn load_each<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> BTreeMap<String, Result<T, StoreError>> {
        self.all(prefix)
            .into_iter()
            .map(|(key, value)| {
                let name = key.trim_start_matches(prefix).to_owned();
                (name, self.parse(&key, &value))
            })
            .collect()
    }

    /// Returns all keys with the prefix, ascending, and their values.
    fn all(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let memory = self.memory.lock();
        memory
            .all
            .range(prefix.to_owned()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        let raw = self.memory.lock().all.get(key).cloned();
        raw.map(|raw| self.parse(key, &raw)).transpose()
    }

    fn parse<T: DeserializeOwned>(&self, key: &str, raw: &[u8]) -> Result<T, StoreError> {
        serde_json::from_slice(raw).map_err(|error| self.corrupt(key, &error))
    }

    fn corrupt(&self, key: &str, error: &dyn std::error::Error) -> StoreError {
        StoreError::Corrupt(self.path.clone(), format!("value '{key}': {error}"))
    }

    fn json<T: Serialize + ?Sized>(&self, value: &T) -> Result<Vec<u8>, StoreError> {
        serde_json::to_vec(value)
            .map_err(|error| StoreError::Io(self.path.clone(), error.to_string()))
    }

    fn put<T: Serialize + ?Sized>(&self, key: &str, value: &T) -> Result<(), StoreError> {
        self.commit(vec![(key.to_owned(), Some(self.json(value)?))])
    }

    /// Commits one transaction. In strict mode it is on disk when this returns.
    fn commit(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        if self.strict.load(Ordering::Acquire) {
            return self.commit_now(writes);
        }
        self.commit_or_delay(writes);
        Ok(())
    }

    fn commit_or_delay(&self, writes: Vec<Write>) {
        if self.write_failure().is_some() || self.commit_now(writes.clone()).is_err() {
            self.memory.lock().delay(writes);
        }
    }

    fn commit_now(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        let PendingWrites { delayed, effective } = self.memory.lock().effective(writes);
        if effective.is_empty() {
            return Ok(());
        }

        let writes = [delayed, effective.clone()].concat();
        let result = disk.write(|| self.memory.lock().take_all(), &writes);

        let mut memory = self.memory.lock();
        memory.record(&result);
        if result.is_ok() {
            memory.apply(effective);
            self.changed.notify_one();
        }
        result
    }
}

/// The writes that make up one transaction.
#[derive(Default)]
struct PendingWrites {
    /// Earlier changes that could not be saved at the time.
    delayed: Vec<Write>,
    /// New writes that change the stored content.
    effective: Vec<Write>,
}

impl StoreCache {
    /// Drops the `writes` that change nothing. If any remain, returns them along with the delayed
    /// writes, which then no longer count as delayed. Otherwise both lists are empty.
    fn effective(&mut self, writes: Vec<Write>) -> PendingWrites {
        // The last write of each key takes precedence.
        let writes: BTreeMap<String, Option<Vec<u8>>> = writes.into_iter().collect();
        let effective: Vec<Write> = writes
            .into_iter()
            .filter(|(key, value)| {
                self.delayed.contains(key) || self.all.get(key) != value.as_ref()
            })
            .collect();
        if effective.is_empty() {
            return PendingWrites::default();
        }

        let delayed = std::mem::take(&mut self.delayed)
            .into_iter()
            .map(|key| (key.clone(), self.all.get(&key).cloned()));
        PendingWrites {
            delayed: delayed.collect(),
            effective,
        }
    }

    /// Returns the complete content, for writing to a reopened file. That saves the delayed changes
    /// too, so they no longer count as delayed.
    fn take_all(&mut self) -> Content {
        self.delayed.clear();
        self.all.clone()
    }

    fn delay(&mut self, writes: Vec<Write>) {
        self.delayed
            .extend(writes.iter().map(|(key, _)| key.clone()));
        self.apply(writes);
    }

    fn apply(&mut self, writes: Vec<Write>) {
        for (key, value) in writes {
            match value {
                Some(value) => self.all.insert(key, value),
                None => self.all.remove(&key),
            };
        }
    }

    fn record(&mut self, result: &Result<(), StoreError>) {
        match result {
            Ok(()) => self.write_failure = None,
            Err(error) => self.set_write_failure(error),
        }
    }

    fn set_write_failure(&mut self, error: &StoreError) {
        self.write_failure = Some(error.to_string());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests;
