//! Imports the state of Weave Net 2, so that a migrated host keeps its peer name, its part of the
//! address range and the addresses of its containers (control.md 8.1; docs/guides/migrating.md).
//!
//! `find` reads Weave Net's BoltDB file into a `LegacyState`. [`ExportedStateFile`] writes such a
//! file for a rollback.

mod boltdb;
mod export;
pub mod names;
pub mod placeholder;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use weave_ipam::allocator::PersistedIpam;
use weave_ipam::message::{MessageError, decode_ring};
use weave_ipam::owned::OwnedRecord;
use weave_ipam::ring::RingError;
use weave_mesh::gob::{Decoder, GobError, GobValue};
use weave_types::address::Cidr;
use weave_types::name::PeerName;

pub use export::{ExportedStateFile, HostHistory, RETURNED, forget_outdated, is_inherited_node};

/// Name of the file on a Kubernetes node.
const KUBERNETES_FILE: &str = "weave-netdata.db";
/// File names in the data directory on a Docker host and on a Kubernetes node.
const FILE_NAMES: [&str; 2] = ["weavedata.db", KUBERNETES_FILE];
/// Maximum file size, in bytes; Weave Net writes about 64 KiB.
const MAX_FILE: u64 = 64 << 20;
const BUCKET: &[u8] = b"top";
/// Supported major version of the format.
const MAJOR: u8 = 1;
const FLAG_PREFIX: &[u8] = b"flag:";

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LegacyState {
    /// Peer name, address ring and owners; `None` if the peer had no ring.
    pub ipam: Option<PersistedIpam>,
    /// Direct peers as the user wrote them.
    pub direct_peers: Vec<String>,
    pub flags: BTreeMap<String, String>,
}

/// The state file cannot be imported.
#[derive(Debug, thiserror::Error)]
#[error("{} of Weave Net cannot be taken over: {reason}. Its owner's addresses would be lost: copy it again, or move it \
         away and launch to do without it", .path.display())]
pub struct LegacyError {
    path: PathBuf,
    reason: ImportFailure,
}

#[derive(Debug, thiserror::Error)]
enum ImportFailure {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file is larger than [`MAX_FILE`].
    #[error("it is too large")]
    TooLarge,
    /// The file is not a valid BoltDB database.
    #[error(transparent)]
    Bolt(#[from] boltdb::BoltError),
    /// The format version is not supported.
    #[error("its format has version {0}.{1}, but only {MAJOR}.x is supported")]
    Version(u8, u8),
    /// A value is not valid gob, or has an unexpected type.
    #[error(transparent)]
    Gob(#[from] GobError),
    /// The address ring or an address is invalid.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// The address ring is inconsistent.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// The file was copied from another host, or the host's name cannot be determined.
    #[error(
        "it belongs to peer {theirs}, but this host is {ours} (if the file is from this host, launch with --name {theirs})"
    )]
    OtherPeer { theirs: PeerName, ours: PeerName },
    /// A peer name or an address is out of range.
    #[error("value {0} is out of range")]
    OutOfRange(&'static str),
}

/// Parses the content of a state file.
fn parse(file: &[u8]) -> Result<LegacyState, ImportFailure> {
    let mut items = boltdb::bucket(file, BUCKET)?;
    items.retain(|_, value| !value.is_empty());

    match item(&items, "version") {
        Some(&[MAJOR, _]) | None => {}
        Some(other) => {
            let major = other.first().copied().unwrap_or_default();
            let minor = other.get(1).copied().unwrap_or_default();
            return Err(ImportFailure::Version(major, minor));
        }
    }

    let mut legacy = LegacyState::default();
    if let (Some(name), Some(ring)) = (item(&items, "peername"), item(&items, "ring")) {
        let name = Decoder::new(name)
            .require("peername")?
            .as_uint("peername")?;
        let ring = decode_ring(&Decoder::new(ring).require("ring")?)?;
        ring.check()?;
        legacy.ipam = Some(PersistedIpam {
            peer: PeerName::from_u64(name).ok_or(ImportFailure::OutOfRange("peername"))?,
            ring,
            owned: item(&items, "ownedAddresses")
                .map(owned)
                .transpose()?
                .unwrap_or_default(),
            voter: None,
            delegations: Default::default(),
        });
    }

    if let Some(peers) = item(&items, "directPeers") {
        let peers = Decoder::new(peers).require("directPeers")?;
        for peer in peers.as_slice("directPeers")? {
            legacy
                .direct_peers
                .push(peer.as_str("directPeers")?.to_owned());
        }
    }

    for (key, value) in &items {
        if let Some(name) = key.strip_prefix(FLAG_PREFIX) {
            let value = Decoder::new(value).require("flag")?;
            let name = String::from_utf8_lossy(name).into_owned();
            legacy.flags.insert(name, value.as_str("flag")?.to_owned());
        }
    }

    Ok(legacy)
}

/// Returns the value of a key in the file's bucket.
fn item<'a>(items: &BTreeMap<&[u8], &'a [u8]>, key: &str) -> Option<&'a [u8]> {
    items.get(key.as_bytes()).copied()
}

/// Parses the owners of addresses. Numbers the records in file order, as the file does not contain
/// their ages.
fn owned(value: &[u8]) -> Result<BTreeMap<u64, OwnedRecord>, ImportFailure> {
    let value = Decoder::new(value).require("ownedAddresses")?;
    let mut records = BTreeMap::new();
    for (number, (id, data)) in (0..).zip(value.as_map("ownedAddresses")?) {
        let cidrs = data
            .slice("Cidrs")?
            .iter()
            .map(cidr)
            .collect::<Result<_, _>>()?;
        let record = OwnedRecord {
            id: id.as_str("ownedAddresses")?.into(),
            is_container: data.bool("IsContainer")?,
            cidrs,
        };
        records.insert(number, record);
    }

    Ok(records)
}

fn cidr(value: &GobValue<'_>) -> Result<Cidr, ImportFailure> {
    let prefix_len = u8::try_from(value.int("PrefixLen")?)
        .ok()
        .filter(|len| *len <= 32);
    Ok(Cidr {
        addr: u32::try_from(value.uint("Addr")?).map_err(|_| ImportFailure::OutOfRange("Addr"))?,
        prefix_len: prefix_len.ok_or(ImportFailure::OutOfRange("PrefixLen"))?,
    })
}

/// Returns whether the directory may have a data file of Weave Net.
#[must_use]
pub fn has_data(data_dir: &Path) -> bool {
    FILE_NAMES
        .iter()
        .any(|name| data_dir.join(name).try_exists().unwrap_or(true))
}

/// Reads the state file in the data directory, if there is one. `ours` is the peer name of this
/// host.
///
/// # Errors
/// Fails if the file exists but cannot be used: starting without it would allocate addresses that
/// are in use.
pub fn find(
    data_dir: &Path,
    ours: PeerName,
) -> Result<Option<(PathBuf, LegacyState)>, LegacyError> {
    for name in FILE_NAMES {
        // If the file is unreadable, `read` says so.
        if name == KUBERNETES_FILE && matches!(placeholder::is_installed(data_dir), Ok(true)) {
            continue;
        }

        let path = data_dir.join(name);
        match read(&path).and_then(|legacy| legacy.check_owner(ours)) {
            Ok(legacy) => return Ok(Some((path, legacy))),
            Err(ImportFailure::Io(error)) if error.kind() == ErrorKind::NotFound => {}
            Err(reason) => return Err(LegacyError { path, reason }),
        }
    }

    Ok(None)
}

/// Reads a state file.
///
/// # Errors
/// If it is missing or invalid.
pub fn load(path: &Path) -> Result<LegacyState, LegacyError> {
    read(path).map_err(|reason| LegacyError {
        path: path.to_owned(),
        reason,
    })
}

/// Copies a state file to where the next launch imports it.
///
/// # Errors
/// If it can't be read or written.
pub fn copy_in(source: &Path, data_dir: &Path) -> std::io::Result<()> {
    let [name, _] = FILE_NAMES;
    weave_os::file::replace_private(&data_dir.join(name), &std::fs::read(source)?)
}

/// Returns whether weave has newer state of its own, in which case a launch ignores Weave Net's
/// file.
///
/// # Errors
/// If the store can't be read.
pub fn is_superseded(data_dir: &Path) -> anyhow::Result<bool> {
    let file = data_dir.join(weave_store::FILE_NAME);
    if !file.try_exists()? {
        return Ok(false);
    }

    let stored = weave_store::Store::open(file)?.load()?;
    Ok(stored.identity.is_some() && stored.flags.get(RETURNED).is_none_or(String::is_empty))
}

/// Returns the SHA-256 of the state file in hexadecimal, or the text `none` if there is no file.
///
/// # Errors
/// If the file cannot be read.
pub fn fingerprint(data_dir: &Path) -> Result<String, LegacyError> {
    for path in FILE_NAMES.map(|name| data_dir.join(name)) {
        match bytes(&path) {
            Ok(file) => {
                let hash = Sha256::digest(&file);
                return Ok(hash.iter().map(|byte| format!("{byte:02x}")).collect());
            }
            Err(ImportFailure::Io(error)) if error.kind() == ErrorKind::NotFound => {}
            Err(reason) => return Err(LegacyError { path, reason }),
        }
    }
    Ok("none".to_owned())
}

fn read(path: &Path) -> Result<LegacyState, ImportFailure> {
    parse(&bytes(path)?)
}

fn bytes(path: &Path) -> Result<Vec<u8>, ImportFailure> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_FILE + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(ImportFailure::TooLarge);
    }

    Ok(bytes)
}

impl LegacyState {
    fn check_owner(self, ours: PeerName) -> Result<Self, ImportFailure> {
        match self.ipam.as_ref().map(|ipam| ipam.peer) {
            Some(theirs) if theirs != ours => Err(ImportFailure::OtherPeer { theirs, ours }),
            _ => Ok(self),
        }
    }

    /// Returns the number of allocated addresses.
    #[must_use]
    pub fn addresses(&self) -> usize {
        let records = self.ipam.iter().flat_map(|ipam| ipam.owned.values());
        records.map(|record| record.cidrs.len()).sum()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests;
