//! Rollback to Weave Net 2: `ExportedStateFile` writes Weave Net's state file from the store
//! (wire.md 10.3).
//!
//! The file that is left over from the migration cannot be used. It is out of date, so Weave Net
//! would hand out addresses that are in use, and crash as soon as it learned that it owns less
//! address space.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use weave_cni::interface_id::InterfaceId;
use weave_host_net::migration;
use weave_ipam::allocator::PersistedIpam;
use weave_ipam::message::encode_ring;
use weave_mesh::gob::{GobType, StructEncoder, encode, put_bytes, put_uint};
use weave_netlink::Netlink;
use weave_node::policy::OBJECT_PREFIX;
use weave_os::file::replace_private;
use weave_store::{Store, StoredState, attached_key};
use weave_types::address::Cidr;

use super::{BUCKET, FILE_NAMES, MAJOR, boltdb, fingerprint, names};

/// Key in the store for the fingerprint of the file that was exported for Weave Net. The value is
/// cleared when weave runs again.
pub const RETURNED: &str = "returned";
/// Key in the store for the destination to which the exported file was copied.
const RETURNED_TO: &str = "returned-to";

/// Flag that Weave Net sets on every Kubernetes node. It is imported with the file.
const RECLAIM_FLAG: &str = "peer-reclaim";

const CIDR: GobType = GobType::Struct(
    "CIDR",
    &[("Addr", GobType::Uint), ("PrefixLen", GobType::Int)],
);
const OWNER: GobType = GobType::Struct(
    "ownedData",
    &[
        ("IsContainer", GobType::Bool),
        ("Cidrs", GobType::Slice(&CIDR)),
    ],
);

/// Evidence that weave has run on this host before, apart from its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostHistory {
    Fresh,
    /// weave has run here, so an empty store means that data was lost.
    HasRun,
}

/// State file for Weave Net in the data directory.
#[derive(Debug)]
pub struct ExportedStateFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Destination to which the file has already been copied, or an empty string. Weave Net may
    /// have changed that copy since, so it must not be overwritten.
    pub copied_to: String,
    store: Store,
}

impl ExportedStateFile {
    /// Writes the state file. If it was already exported after weave's last run, it is left alone,
    /// because Weave Net may have updated it since. Returns `None` if weave has no state on this
    /// host.
    ///
    /// # Errors
    /// If the state is lost, or the file cannot be written.
    pub fn write(data_dir: &Path, history: HostHistory) -> anyhow::Result<Option<Self>> {
        const LOST: &str = "this host's data is lost, so Weave Net cannot be told which addresses are in use. \
                            Launch weave-ctl, wait until 'weave-ctl status ipam' lists the hosts, and try again";

        let file = data_dir.join(weave_store::FILE_NAME);
        let store = file.try_exists()?.then(|| Store::open(file)).transpose()?;
        let stored = store
            .as_ref()
            .map(Store::load)
            .transpose()?
            .unwrap_or_default();

        let (Some(store), Some(identity)) = (store, &stored.identity) else {
            ensure!(history == HostHistory::Fresh, LOST);
            return Ok(None);
        };
        ensure!(
            !identity.had_ring || stored.ipam.iter().any(|ipam| !ipam.ring.entries.is_empty()),
            LOST
        );

        store.set_strict(true);
        let [usual, other] = FILE_NAMES.map(|name| data_dir.join(name));
        let path = if !usual.try_exists()? && other.try_exists()? {
            other
        } else {
            usual
        };
        let was_exported = stored
            .flags
            .get(RETURNED)
            .is_some_and(|flag| !flag.is_empty());
        let mut copied_to = stored.flags.get(RETURNED_TO).cloned().unwrap_or_default();

        if !was_exported || !path.try_exists()? {
            replace_private(&path, &file_of(&stored))
                .with_context(|| format!("cannot write {}", path.display()))?;
            // Delete the saved report, so that the next migration does not import outdated DNS
            // names.
            weave_os::file::remove(&data_dir.join(names::FILE_NAME))?;

            if !was_exported {
                copied_to.clear();
            }
            store.set_flag(RETURNED_TO, &copied_to)?;
            store.set_flag(RETURNED, &fingerprint(data_dir)?)?;
        }

        Ok(Some(Self {
            path,
            copied_to,
            store,
        }))
    }

    /// Saves [`Self::copied_to`].
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn set_copied_to(&self, place: &str) -> anyhow::Result<()> {
        Ok(self.store.set_flag(RETURNED_TO, place)?)
    }
}

/// Returns whether weave has taken over this Kubernetes node from Weave Net, and so has Weave Net's
/// peer name.
///
/// # Errors
/// If the store cannot be read.
pub fn is_inherited_node(data_dir: &Path) -> anyhow::Result<bool> {
    let store = Store::open(data_dir.join(weave_store::FILE_NAME))?;
    Ok(store.load()?.flags.contains_key(RECLAIM_FLAG))
}

/// Returns the ID under which Weave Net knows an owner of addresses. For a CNI interface this is
/// the container's ID, because Weave Net's plugin releases addresses by that ID.
fn id_in_weave_net(owner: &str) -> String {
    InterfaceId::from_owner(owner).map_or_else(|| owner.to_owned(), |id| id.container)
}

/// The addresses of one owner, as Weave Net records them.
#[derive(Default)]
struct OwnerAddresses {
    /// Whether the addresses are released when Docker reports that the container has ended.
    is_container: bool,
    cidrs: Vec<Cidr>,
}

/// Addresses by the IDs under which Weave Net knows their owners.
type Owners = BTreeMap<String, OwnerAddresses>;

fn owners(ipam: Option<&PersistedIpam>) -> Owners {
    let mut owners = Owners::new();
    for record in ipam.iter().flat_map(|ipam| ipam.owned.values()) {
        let owner = owners.entry(id_in_weave_net(&record.id)).or_default();
        owner.is_container |= record.is_container;
        owner.cidrs.extend(&record.cidrs);
    }
    owners
}

/// Returns whether `owner` has the same addresses in both maps.
fn is_unchanged(owner: &str, before: &Owners, now: &Owners) -> bool {
    let id = id_in_weave_net(owner);

    before.get(&id).map(|owner| &owner.cidrs) == now.get(&id).map(|owner| &owner.cidrs)
}

pub(super) fn file_of(stored: &StoredState) -> Vec<u8> {
    let peers = stored.direct_peers.as_deref().unwrap_or_default();
    let peers = encode(&GobType::Slice(&GobType::String), |out| {
        put_uint(out, peers.len() as u64);
        for peer in peers {
            put_bytes(out, peer.as_bytes());
        }
    });

    let mut items = BTreeMap::from([(&b"version"[..], vec![MAJOR, 0]), (b"directPeers", peers)]);
    if let Some(flag) = stored.flags.get(RECLAIM_FLAG) {
        let flag = encode(&GobType::String, |out| put_bytes(out, flag.as_bytes()));
        items.insert(b"flag:peer-reclaim", flag);
    }

    if let Some(ipam) = &stored.ipam {
        let owners = owners(Some(ipam));
        let owned = encode(&GobType::Map(&GobType::String, &OWNER), |out| {
            put_uint(out, owners.len() as u64);
            for (id, owner) in &owners {
                put_bytes(out, id.as_bytes());
                StructEncoder::new(out)
                    .bool(owner.is_container)
                    .slice(owner.cidrs.iter(), put_cidr)
                    .end();
            }
        });

        let name = encode(&GobType::Uint, |out| put_uint(out, ipam.peer.as_u64()));
        items.insert(b"peername", name);
        items.insert(b"ring", encode_ring(&ipam.ring));
        items.insert(b"ownedAddresses", owned);
    }

    boltdb::write(BUCKET, &items)
}

fn put_cidr(out: &mut Vec<u8>, cidr: &Cidr) {
    StructEncoder::new(out)
        .uint(cidr.addr.into())
        .int(cidr.prefix_len.into())
        .end();
}

/// Cleans up the store when weave returns to a host after a rollback to Weave Net.
///
/// This drops the interfaces, names, Kubernetes objects and bridge addresses that Weave Net has
/// removed or changed in the meantime, which weave would otherwise restore. Owners in `imported`
/// whose addresses are unchanged get back the IDs that they had in weave.
///
/// # Errors
/// If the store or the kernel fails.
pub async fn forget_outdated(
    stored: &mut StoredState,
    store: &Store,
    mut imported: Option<&mut PersistedIpam>,
    nl: &Netlink,
    bridge: &str,
) -> anyhow::Result<()> {
    let before = owners(stored.ipam.as_ref());
    let now = owners(imported.as_deref());

    if let (Some(new), Some(old)) = (&mut imported, &stored.ipam) {
        let kept = old
            .owned
            .values()
            .filter(|record| is_unchanged(&record.id, &before, &now));
        let changed = new
            .owned
            .values()
            .filter(|record| !is_unchanged(&record.id, &before, &now));
        new.owned = (0..).zip(kept.chain(changed).cloned()).collect();
    }

    let links = nl.links().await?;
    let mut outdated = BTreeSet::new();
    for (key, record) in std::mem::take(&mut stored.attached) {
        let name = record.get("port").and_then(|port| port.as_str());
        match links.iter().find(|link| Some(link.name.as_str()) == name) {
            Some(_) if is_unchanged(&key, &before, &now) => {
                stored.attached.insert(key, record);
                continue;
            }
            Some(port) => migration::disown(nl, port).await?,
            None => {}
        }
        outdated.insert(attached_key(&key));
    }

    let names = store.load_prefixed::<serde_json::Value>(weave_node::names::PREFIX)?;
    let names = names.into_keys().filter(|name| {
        let (name, _) = weave_names::entry::NameScope::split(name);
        let mut owners = stored.attached.keys();
        !owners.any(|owner| name.ends_with(&format!(" {owner}")))
    });
    outdated.extend(names.map(|name| format!("{}{name}", weave_node::names::PREFIX)));

    // Policies and pods from before the rollback would otherwise be enforced until the API server
    // has listed them again.
    let objects = store.load_prefixed::<serde_json::Value>(OBJECT_PREFIX)?;
    outdated.extend(objects.keys().map(|name| format!("{OBJECT_PREFIX}{name}")));
    store.save_updates(&outdated.into_iter().map(|key| (key, None)).collect());

    let present = migration::bridge_addresses(nl, bridge).await?;
    stored
        .exposed
        .retain(|exposed| present.contains(&exposed.cidr));
    Ok(store.save_exposed(&stored.exposed)?)
}
