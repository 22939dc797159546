//! Simulated disk. Saves take time, may fail or hang, and survive a crash only if they have
//! finished.
//!
//! `Disk` queues the saves of a node and finishes them in order. Saved addresses and ring entries
//! are reported to the ledger, which checks them against those of the other hosts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand::RngExt;
use serde_json::Value;
use weave_ipam::persist::PersistedIpam;
use weave_ipam::ring::AddressRingEntry;
use weave_membership::roster::Credentials;
use weave_node::{NodeInput, PeerIdentity, RestoreHold, Save, SaveFailure, SavedNodeState};

use super::{Daemon, DaemonEvent};
use crate::{World, name, node_of};

/// Maximum time of a save, and of the occasional slow one, in microseconds.
const SAVE_TIME: [u64; 2] = [8_000, 300_000];
/// Reason why a broken disk saves nothing.
const FULL: &str = "the disk is full";

/// Behaviour of a disk.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum DiskHealth {
    /// Saves succeed.
    #[default]
    Works,
    /// Saves fail.
    Fails,
    /// Saves do not end.
    Hangs,
}

/// Saved state.
#[derive(Default, Clone)]
struct DiskContent {
    addresses: Option<PersistedIpam>,
    values: BTreeMap<String, Value>,
    credentials: Option<Arc<Credentials>>,
}

impl DiskContent {
    fn apply(&mut self, save: Save) {
        match save {
            Save::Addresses(changes) | Save::LearntAddresses(changes) => {
                changes.apply(&mut self.addresses)
            }
            Save::Updates(updates) => {
                for (key, value) in updates {
                    match value {
                        Some(value) => self.values.insert(key, value),
                        None => self.values.remove(&key),
                    };
                }
            }
            Save::Credentials(credentials) => self.credentials = Some(credentials),
            // Every launch names its targets and its password.
            Save::Targets(_) | Save::Passwords(_) | Save::Membership(_) | Save::Retry => {}
        }
    }
}

/// Copy of a disk.
pub struct Backup(DiskContent);

/// Disk of a host, with the daemon's store on it.
#[derive(Default)]
pub(super) struct Disk {
    health: DiskHealth,
    content: DiskContent,
    /// Saves that have not ended, oldest first.
    queue: VecDeque<Save>,
    /// Whether the oldest save waits for the disk to stop hanging.
    is_stuck: bool,
    /// Saves to repeat when the disk works again; `None` unless the node has been told of a
    /// failure.
    delayed: Option<Vec<Save>>,
    /// Whether any save of this process has failed.
    has_failed: bool,
}

impl Daemon {
    /// Returns the state of the allocator on the disk.
    #[must_use]
    pub fn saved_addresses(&self) -> Option<PersistedIpam> {
        self.disk.content.addresses.clone()
    }

    /// Returns the key and the roster on the disk.
    #[must_use]
    pub fn saved_credentials(&self) -> Option<Arc<Credentials>> {
        self.disk.content.credentials.clone()
    }

    /// Puts a key and a roster on the disk, like `weave init` and `weave join`.
    pub fn set_credentials(&mut self, credentials: Credentials) {
        self.disk.content.credentials = Some(Arc::new(credentials));
    }

    /// Returns the other values on the disk.
    pub(crate) fn saved_values(&self) -> &BTreeMap<String, Value> {
        &self.disk.content.values
    }

    /// Returns whether any save of the latest process has failed.
    pub(super) fn has_disk_failed(&self) -> bool {
        self.disk.has_failed
    }
}

impl World<Daemon> {
    /// Changes the behaviour of a host's disk.
    pub fn set_disk(&mut self, node: usize, health: DiskHealth) {
        self.nodes[node].disk.health = health;
        if std::mem::take(&mut self.nodes[node].disk.is_stuck) {
            self.schedule_save(node);
        }
    }

    /// Replaces the allocator's state on the disk of a host that is down by an older copy.
    pub fn restore_addresses(&mut self, node: usize, backup: Option<PersistedIpam>) {
        self.nodes[node].disk.content.addresses = backup;
        self.record_addresses(node);
    }

    /// Copies a host's disk, like `weave backup`.
    #[must_use]
    pub fn back_up(&self, node: usize) -> Backup {
        Backup(self.nodes[node].disk.content.clone())
    }

    /// Replaces the disk of a host that is down, like `weave restore`. Its containers stay
    /// attached.
    pub fn restore(&mut self, node: usize, Backup(mut content): Backup) {
        let hosts = (0..self.nodes.len()).map(name).collect();
        content
            .values
            .insert(RestoreHold::KEY.to_owned(), RestoreHold::value(hosts));
        self.nodes[node].disk.content = content;
        self.record_addresses(node);
    }

    /// Empties the disk of a host that is down, while containers keep the addresses that it has
    /// given out. The next daemon concludes from these containers that the host has had a ring.
    pub fn lose_data(&mut self, node: usize) {
        let owned = self.ledger.addresses_owned_at(node);
        let ports: BTreeMap<_, _> = (1..)
            .zip(owned)
            .map(|(index, (addr, id))| (id.to_owned(), (index, addr)))
            .collect();
        let identity = PeerIdentity {
            had_ring: !ports.is_empty(),
            ..PeerIdentity::new(name(node))
        };

        let host = &mut self.nodes[node].process;
        host.disk = Disk::default();
        host.containers.ports = ports;
        host.disk
            .content
            .apply(Save::Updates([identity.update()].into()));

        self.record_addresses(node);
        self.ledger.forget_ring();
    }

    /// Reads the disk for a new process.
    pub(super) fn open_disk(&mut self, node: usize) -> SavedNodeState {
        let now = self.unix_time(node).unsigned_abs();
        let disk = &mut self.nodes[node].process.disk;
        disk.queue = Default::default();
        disk.is_stuck = false;
        disk.delayed = Default::default();
        disk.has_failed = false;

        let saved = disk.content.values.get(PeerIdentity::KEY);
        let saved = saved.map(|value| serde_json::from_value(value.clone()).unwrap());
        let identity = PeerIdentity::for_name(saved, name(node), now, &mut self.rng);
        disk.content
            .apply(Save::Updates([identity.update()].into()));

        // The state is converted to bytes and back, as by the daemon's database.
        let bytes = serde_json::to_vec(&disk.content.addresses).unwrap();
        let addresses = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(addresses, disk.content.addresses);

        SavedNodeState {
            identity,
            addresses,
            values: disk.content.values.clone(),
        }
    }

    pub(super) fn start_save(&mut self, node: usize, save: Save) {
        self.nodes[node].disk.queue.push_back(save);
        if self.nodes[node].disk.queue.len() == 1 {
            self.schedule_save(node);
        }
    }

    fn schedule_save(&mut self, node: usize) {
        let is_slow = self.rng.random_ratio(1, 50);
        let delay = self.delay(SAVE_TIME[usize::from(is_slow)]);
        self.post(node, delay, DaemonEvent::Saved);
    }

    pub(super) fn finish_save(&mut self, node: usize) {
        if self.nodes[node].disk.health == DiskHealth::Hangs {
            self.nodes[node].disk.is_stuck = true;
            return;
        }

        let save = self.nodes[node].disk.queue.pop_front().unwrap();
        let result = match self.nodes[node].disk.health {
            DiskHealth::Fails => Err(self.fail_save(node, save)),
            _ => {
                self.write_save(node, save);
                Ok(())
            }
        };
        self.tell(node, NodeInput::Saved(result));

        if !self.nodes[node].disk.queue.is_empty() {
            self.schedule_save(node);
        }
    }

    fn write_save(&mut self, node: usize, save: Save) {
        let delayed = self.nodes[node].disk.delayed.take();
        if delayed.is_some() {
            self.tell(node, NodeInput::Disk(None));
        }

        for save in delayed.into_iter().flatten().chain([save]) {
            let has_addresses = matches!(save, Save::Addresses(_) | Save::LearntAddresses(_));
            if let Save::Addresses(changes) = &save {
                for entry in changes.entries.values().flatten() {
                    self.check_ring_entry(node, *entry);
                }
            }
            self.nodes[node].disk.content.apply(save);
            // A hostile member may give away the addresses of its own containers.
            if has_addresses && self.nodes[node].tap.is_none() {
                self.record_addresses(node);
            }
        }
    }

    /// Ends the run if a peer saves news from another one that has not been able to save them
    /// itself.
    fn check_ring_entry(&mut self, node: usize, entry: AddressRingEntry) {
        let owner = node_of(entry.peer);
        if self.ledger.record_ring_entry(entry)
            && self.nodes[owner].disk.health != DiskHealth::Works
        {
            self.fail(&format!(
                "peer {node} has been told of {entry:?}, which peer {owner} has not saved"
            ));
        }
    }

    fn fail_save(&mut self, node: usize, save: Save) -> SaveFailure {
        if self.nodes[node].disk.delayed.is_none() {
            self.tell(node, NodeInput::Disk(Some(FULL.to_owned())));
        }

        let disk = &mut self.nodes[node].disk;
        disk.has_failed = true;
        let delayed = disk.delayed.get_or_insert_default();

        let mut addresses = None;
        match save {
            Save::Addresses(_) => {
                // The store reads what it has delayed as if it were saved.
                let mut content = disk.content.clone();
                for save in delayed.iter() {
                    content.apply(save.clone());
                }
                addresses = content.addresses;
            }
            Save::LearntAddresses(_) | Save::Updates(_) => delayed.push(save),
            Save::Credentials(_)
            | Save::Targets(_)
            | Save::Passwords(_)
            | Save::Membership(_)
            | Save::Retry => {}
        }

        SaveFailure {
            why: FULL.to_owned(),
            addresses,
        }
    }

    fn record_addresses(&mut self, node: usize) {
        let records = self.nodes[node]
            .disk
            .content
            .addresses
            .iter()
            .flat_map(|state| state.owned.values());
        let addresses = records
            .flat_map(|record| &record.cidrs)
            .map(|cidr| cidr.addr);

        if let Err(why) = self.ledger.record_saved(node, addresses.collect()) {
            self.fail(&why);
        }
    }
}
