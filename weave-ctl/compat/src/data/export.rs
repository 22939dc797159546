//! Rollback to Weave Net 2: writes its state file from the store (wire.md 10.3). The file left over
//! from the migration is out of date. With it, Weave Net would reuse addresses, and crash as soon
//! as it learns that it has less address space.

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

/// Flag with the fingerprint of the file that was written for Weave Net; empty once weave has run
/// again.
pub const RETURNED: &str = "returned";
/// Flag with the place to which that file was copied.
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
    /// An empty store then means that data was lost.
    HasRun,
}

/// State file for Weave Net in the data directory.
#[derive(Debug)]
pub struct ExportedStateFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Place to which it has been copied, or an empty text. Weave Net may have changed that copy
    /// since.
    pub copied_to: String,
    store: Store,
}

impl ExportedStateFile {
    /// Writes the file, unless that was done after the last run of weave: Weave Net may then have a
    /// newer state. Returns `None` if weave has no state on this host.
    ///
    /// # Errors
    /// If the state is lost, or the file cannot be written.
    pub fn write(data_dir: &Path, history: HostHistory) -> anyhow::Result<Option<Self>> {
        const LOST: &str = "this host's data is lost, so Weave Net cannot be told which addresses are in use. \
                            Launch weave-ctl, wait until 'weave-ctl status ipam' lists the hosts, and try again";

        let file = data_dir.join(weave_store::FILE_NAME);
        let store = file.exists().then(|| Store::open(file)).transpose()?;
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
        let path = [&usual, &other].into_iter().find(|path| path.exists());
        let path = path.unwrap_or(&usual).clone();
        let flag = |name: &str| stored.flags.get(name).cloned().unwrap_or_default();
        let mut copied_to = flag(RETURNED_TO);

        if flag(RETURNED).is_empty() || !path.exists() {
            replace_private(&path, &file_of(&stored))
                .with_context(|| format!("cannot write {}", path.display()))?;
            // The next migration must not import the names of the last one.
            let _ = std::fs::remove_file(data_dir.join(names::FILE_NAME));

            if flag(RETURNED).is_empty() {
                copied_to.clear();
            }
            store.set_flag(RETURNED_TO, &copied_to)?;
            store.set_flag(RETURNED, &fingerprint(data_dir))?;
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

/// Returns the ID under which Weave Net knows an owner. Its CNI plugin releases addresses by the
/// container's ID.
fn id_in_weave_net(owner: &str) -> String {
    InterfaceId::from_owner(owner).map_or_else(|| owner.to_owned(), |id| id.container)
}

/// Returns the addresses by the IDs of Weave Net, each with whether Docker's events apply to it.
fn owners(ipam: Option<&PersistedIpam>) -> BTreeMap<String, (bool, Vec<Cidr>)> {
    let mut owners = BTreeMap::<_, (bool, Vec<_>)>::new();
    for record in ipam.iter().flat_map(|ipam| ipam.owned.values()) {
        let (is_container, cidrs) = owners.entry(id_in_weave_net(&record.id)).or_default();
        *is_container |= record.is_container;
        cidrs.extend(&record.cidrs);
    }
    owners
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
            for (id, (is_container, cidrs)) in &owners {
                put_bytes(out, id.as_bytes());
                StructEncoder::new(out)
                    .bool(*is_container)
                    .slice(cidrs.iter(), put_cidr)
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

/// Drops from the store what Weave Net has ended or changed since the rollback, or weave would
/// restore it: interfaces, names, Kubernetes objects, and addresses of the bridge. Owners in
/// `imported` whose addresses are unchanged get their earlier IDs again.
///
/// # Errors
/// If the store or the kernel fails.
pub async fn forget_outdated(
    stored: &mut StoredState,
    store: &Store,
    mut imported: Option<&mut PersistedIpam>,
    (nl, bridge): (&Netlink, &str),
) -> anyhow::Result<()> {
    let before = owners(stored.ipam.as_ref());
    let now = owners(imported.as_deref());
    let is_unchanged = |owner: &str| {
        let [before, now] =
            [&before, &now].map(|all| all.get(&id_in_weave_net(owner)).map(|(_, cidrs)| cidrs));
        before == now
    };
    if let (Some(new), Some(old)) = (&mut imported, &stored.ipam) {
        let kept = old.owned.values().filter(|record| is_unchanged(&record.id));
        let changed = new
            .owned
            .values()
            .filter(|record| !is_unchanged(&record.id));
        new.owned = (0..).zip(kept.chain(changed).cloned()).collect();
    }

    let links = nl.links().await?;
    let mut outdated = BTreeSet::new();
    for (key, record) in std::mem::take(&mut stored.attached) {
        let name = record.get("port").and_then(|port| port.as_str());
        match links.iter().find(|link| Some(link.name.as_str()) == name) {
            Some(_) if is_unchanged(&key) => {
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
