//! Tries and hash maps of the BPF programs. For maps that only the daemon writes, the
//! written contents are kept, so that changes by other processes are found and reverted.
//!
//! There are three wrappers: a plain hash map that is read in batches, a hash map with a copy of
//! its written contents, and a longest-prefix trie with such a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use aya::Pod;
use aya::maps::lpm_trie::Key;
use aya::maps::{HashMap, LpmTrie, Map, MapData, MapError};

use super::loader::pin_path;
use super::maps::{MapsError, failed, open};
use super::syscall::{BpfCommand, bpf};

/// Approximate size of the keys and values read by one system call, in bytes.
const CHUNK: usize = 128 << 10;

/// Part of `union bpf_attr` that belongs to `BPF_MAP_LOOKUP_BATCH`.
#[repr(C)]
struct BatchAttributes {
    /// Address of the position at which the last call stopped, or 0 to start.
    from: u64,
    /// Address to which the kernel writes the position at which this call stops.
    to: u64,
    keys: u64,
    values: u64,
    /// Capacity of the buffers in entries. After the call, the number of entries read.
    count: u32,
    map: u32,
    element_flags: u64,
    flags: u64,
}

/// Typed hash map of the BPF programs.
pub struct BpfHashMap<K: Pod, V: Pod> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
    descriptor: OwnedFd,
    capacity: u32,
}

impl<K: Pod, V: Pod> BpfHashMap<K, V> {
    /// Opens a pinned map.
    ///
    /// # Errors
    /// If a pin is missing or inaccessible, or refers to a map of another type.
    pub fn open(bpf_dir: &Path, name: &'static str) -> Result<Self, MapsError> {
        let data = MapData::from_pin(pin_path(bpf_dir, name)).map_err(failed(name))?;
        let descriptor = data.fd().as_fd().try_clone_to_owned();

        Ok(Self {
            name,
            capacity: data.info().map_err(failed(name))?.max_entries(),
            descriptor: descriptor.map_err(|error| failed(name)(error.into()))?,
            map: Map::from_map_data(data)
                .and_then(HashMap::try_from)
                .map_err(failed(name))?,
        })
    }

    /// Returns the maximum number of entries.
    pub(crate) fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns one entry.
    pub(crate) fn get(&self, key: K) -> Option<V> {
        self.map.get(&key, 0).ok()
    }

    /// Writes or deletes one entry.
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn set(&mut self, key: K, value: Option<V>) -> Result<(), MapsError> {
        match value {
            Some(value) => self.map.insert(&key, &value, 0),
            None => match self.map.remove(&key) {
                Err(MapError::KeyNotFound) => Ok(()),
                Err(MapError::SyscallError(error))
                    if error.io_error.kind() == io::ErrorKind::NotFound =>
                {
                    Ok(())
                }
                other => other,
            },
        }
        .map_err(failed(self.name))
    }

    /// Returns all entries. One system call reads many entries (since Linux 5.6). The entries of
    /// one hash bucket are consistent.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn entries(&self) -> Result<Vec<(K, V)>, MapsError> {
        self.read().map_err(|error| failed(self.name)(error.into()))
    }

    fn read(&self) -> io::Result<Vec<(K, V)>> {
        let mut capacity = (CHUNK / (size_of::<K>() + size_of::<V>())).max(16);
        let mut entries = Vec::new();
        let mut position = None::<u32>;

        loop {
            let mut keys = Vec::<K>::with_capacity(capacity);
            let mut values = Vec::<V>::with_capacity(capacity);
            let mut next = 0u32;
            let mut batch = BatchAttributes {
                from: position
                    .as_ref()
                    .map_or(0, |at| std::ptr::from_ref(at) as u64),
                to: std::ptr::from_mut(&mut next) as u64,
                keys: keys.as_mut_ptr() as u64,
                values: values.as_mut_ptr() as u64,
                count: u32::try_from(capacity).unwrap_or(u32::MAX),
                map: self.descriptor.as_raw_fd().unsigned_abs(),
                element_flags: 0,
                flags: 0,
            };

            // SAFETY: the kernel reads and writes `batch` and the buffers to which `batch` points.
            // All of them outlive the call and have space for `count` entries.
            let error = unsafe { bpf(BpfCommand::LookUpBatch, &mut batch) }.err();
            let reason = error.as_ref().and_then(io::Error::raw_os_error);

            // Entries with the same hash are read together, and may need larger buffers.
            if reason == Some(libc::ENOSPC) {
                capacity *= 2;
                continue;
            }
            if let Some(error) = error
                && reason != Some(libc::ENOENT)
            {
                return Err(error);
            }

            let count = (batch.count as usize).min(capacity);
            // SAFETY: the kernel has written `count` keys and values, and all byte patterns are
            // valid.
            unsafe {
                keys.set_len(count);
                values.set_len(count);
            }
            entries.extend(keys.into_iter().zip(values));

            if reason == Some(libc::ENOENT) {
                return Ok(entries);
            }
            position = Some(next);
        }
    }
}

/// Hash map that only the daemon writes, with its written contents.
pub(crate) struct MirroredMap<K: Pod, V: Pod> {
    map: BpfHashMap<K, V>,
    written: BTreeMap<K, V>,
    repaired: usize,
}

impl<K: Pod + Ord, V: Pod + PartialEq> MirroredMap<K, V> {
    /// Opens a pinned map, and adopts its entries.
    pub(crate) fn open(bpf_dir: &Path, name: &'static str) -> Result<Self, MapsError> {
        let map = BpfHashMap::open(bpf_dir, name)?;
        Ok(Self {
            written: map.entries()?.into_iter().collect(),
            map,
            repaired: 0,
        })
    }

    /// Returns the entries as the BPF programs see them.
    pub(crate) fn entries(&self) -> Result<Vec<(K, V)>, MapsError> {
        self.map.entries()
    }

    /// Returns the entries as written.
    #[must_use]
    pub(crate) fn written(&self) -> &BTreeMap<K, V> {
        &self.written
    }

    /// Repairs entries that another process has changed, deleted or added. Returns the number of
    /// repairs since the last call.
    pub(crate) fn take_repaired(&mut self) -> Result<usize, MapsError> {
        self.repair()?;
        Ok(std::mem::take(&mut self.repaired))
    }

    fn repair(&mut self) -> Result<(), MapsError> {
        let present = self.map.entries()?;
        let is_intact = present.len() == self.written.len()
            && present
                .iter()
                .all(|(key, value)| self.written.get(key) == Some(value));
        if is_intact {
            return Ok(());
        }

        let good: BTreeSet<K> = present
            .iter()
            .filter(|(key, value)| self.written.get(key) == Some(value))
            .map(|(key, _)| *key)
            .collect();
        let wrong = self.written.iter().filter(|(key, _)| !good.contains(key));

        // Unknown entries are deleted first, because the map may be full.
        let unknown = present
            .iter()
            .filter(|(key, _)| !self.written.contains_key(key));
        let repairs = unknown.map(|(key, _)| (*key, None));
        for (key, value) in repairs.chain(wrong.map(|(key, value)| (*key, Some(*value)))) {
            self.map.set(key, value)?;
            self.repaired += 1;
        }

        Ok(())
    }

    /// Replaces the contents by `wanted`, and returns the removed keys. Only entries that differ
    /// are written. Writes come before deletions, so that entries which stay are never missing.
    pub(crate) fn replace(&mut self, wanted: &BTreeMap<K, V>) -> Result<Vec<K>, MapsError> {
        self.repair()?;
        for (key, value) in wanted {
            if self.written.get(key) != Some(value) {
                self.set(*key, Some(*value))?;
            }
        }

        let removed: Vec<K> = self
            .written
            .keys()
            .filter(|key| !wanted.contains_key(key))
            .copied()
            .collect();
        for key in &removed {
            self.set(*key, None)?;
        }

        Ok(removed)
    }

    /// Writes or deletes one entry.
    pub(crate) fn set(&mut self, key: K, value: Option<V>) -> Result<(), MapsError> {
        self.map.set(key, value)?;
        match value {
            Some(value) => self.written.insert(key, value),
            None => self.written.remove(&key),
        };
        Ok(())
    }
}

/// Longest-prefix map with its contents, by key and prefix length.
pub(crate) struct MirroredTrie<K, V> {
    name: &'static str,
    map: LpmTrie<MapData, K, V>,
    written: BTreeMap<(K, u32), V>,
}

impl<K: Pod + Ord, V: Pod + PartialEq> MirroredTrie<K, V> {
    pub(crate) fn open(bpf_dir: &Path, name: &'static str) -> Result<Self, MapsError> {
        Ok(Self {
            name,
            map: open(bpf_dir, name)?,
            written: BTreeMap::new(),
        })
    }

    /// Returns the entries as written.
    pub(crate) fn written(&self) -> &BTreeMap<(K, u32), V> {
        &self.written
    }

    /// Reverts the changes that another process has made. Returns whether there were any.
    pub(crate) fn repair(&mut self) -> Result<bool, MapsError> {
        let wanted = self.written.clone();
        let was_changed = self.reread()?;
        self.replace(wanted, |_| true)?;
        Ok(was_changed)
    }

    /// Adopts the entries of the map. Returns whether they differ from those written.
    pub(crate) fn reread(&mut self) -> Result<bool, MapsError> {
        let found = self
            .map
            .iter()
            .map(|entry| entry.map(|(key, value)| ((key.data(), key.prefix_len()), value)))
            .collect::<Result<_, _>>()
            .map_err(failed(self.name))?;

        Ok(std::mem::replace(&mut self.written, found) != self.written)
    }

    /// Replaces the entries for which `is_replaced` is true.
    pub(crate) fn replace(
        &mut self,
        wanted: BTreeMap<(K, u32), V>,
        is_replaced: impl Fn(&K) -> bool,
    ) -> Result<(), MapsError> {
        let stale: Vec<_> = self
            .written
            .keys()
            .copied()
            .filter(|key| is_replaced(&key.0) && !wanted.contains_key(key))
            .collect();
        for key in stale {
            self.set(key, None)?;
        }

        wanted
            .into_iter()
            .try_for_each(|(key, value)| self.set(key, Some(value)))
    }

    /// Writes or removes one entry. Does nothing if the entry already has this value.
    pub(crate) fn set(&mut self, (key, bits): (K, u32), value: Option<V>) -> Result<(), MapsError> {
        if self.written.get(&(key, bits)) == value.as_ref() {
            return Ok(());
        }

        let result = match value {
            Some(value) => self.map.insert(&Key::new(bits, key), &value, 0),
            None => self.map.remove(&Key::new(bits, key)),
        };
        result.map_err(failed(self.name))?;

        match value {
            Some(value) => self.written.insert((key, bits), value),
            None => self.written.remove(&(key, bits)),
        };

        Ok(())
    }
}
