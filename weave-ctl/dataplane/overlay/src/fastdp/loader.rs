//! Loader of the BPF object. The maps are pinned, so that they outlive the daemon.
//!
//! A new daemon reuses the pinned maps if all of them have the expected layout, and otherwise
//! starts with empty ones. Pins that belong to another version of the map format are removed once
//! the new programs have loaded.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};

use aya::maps::lpm_trie::Key;
use aya::maps::{MapData, MapError, MapInfo};
use aya::programs::{Program, ProgramError, SchedClassifier, Xdp};
use aya::{Ebpf, EbpfError, EbpfLoader};
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use weave_common::allowed::{self, MAX_PREFIXES};
use weave_common::multicast::{GroupListenerKey, MAX_LISTENERS};
use weave_common::networks::{
    Gateway, MAX_GATEWAYS, MAX_MEMBERS, MAX_SUBNETS, NetworkId, NetworkMemberKey,
};
use weave_common::{
    AddressOwnerEntry, Config, Counters, EVENT_RING_SIZE, FloodHops, Handover, Ipv6, MAP_VERSION,
    MAX_PEERS, MAX_SOURCES, MacEntry, MacKey, NeighbourTraffic, NextHop, PortSources, RefusedFrame,
    VxlanSender,
};
use weave_embedded::{BPF_OBJECT, DEBUG_BPF_OBJECT, EmbeddedFile};
use weave_os::file::IfFound as _;

use super::attach::Hook;
use super::datapath::is_local;
use super::maps::MapsError;
use super::table::BpfHashMap;
use crate::aggregates;
use crate::policy::{self, pins};

/// Whether the host applies NAT to connections between containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostNat {
    /// The host applies NAT, for example for kube-proxy's services.
    On,
    /// Containers connect to each other directly.
    Off,
}

/// Error while loading the fast path.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The program was built without the object.
    #[error(transparent)]
    Object(#[from] weave_embedded::MissingEmbeddedFile),
    /// The pin directory is not in a BPF file system.
    #[error(
        "{0} is not in a BPF file system: run `mount -t bpf bpf /sys/fs/bpf` (only if nothing is mounted there), or set WEAVE_BPF_DIR"
    )]
    NoBpffs(PathBuf),
    /// The pin directory cannot be used.
    #[error("cannot use {path} for pins: {error}")]
    Pins {
        /// Directory or pin.
        path: PathBuf,
        error: io::Error,
    },
    /// The kernel or aya rejects the object.
    #[error("cannot load the BPF object")]
    Load(#[source] Box<EbpfError>),
    /// Permissions are missing.
    #[error(
        "BPF is not permitted here: it takes CAP_BPF and CAP_NET_ADMIN, or CAP_SYS_ADMIN (a container: --privileged), and before Linux 5.11 CAP_SYS_RESOURCE or `ulimit -l unlimited`"
    )]
    NotPermitted(#[source] Box<EbpfError>),
    /// The verifier rejects a program.
    #[error("cannot load the BPF program {name}")]
    Program {
        name: &'static str,
        /// Cause, with the verifier's log.
        source: Box<ProgramError>,
    },
    /// A program or map is missing from the object, which must belong to another version.
    #[error(
        "the BPF object has no {0}: it belongs to another version of weave; run `cargo xtask build-ebpf`"
    )]
    Missing(&'static str),
}

/// Layout of a map. A pinned map with another layout is not reused.
struct MapLayout {
    name: &'static str,
    key: usize,
    value: usize,
    /// Capacity of the map; `None` if it depends on `--max-containers`.
    max_entries: Option<u32>,
    /// Whether the other maps stay valid if this one is missing, and starts empty.
    is_optional: bool,
}

impl MapLayout {
    const fn of<K, V>(name: &'static str, max_entries: u32) -> Self {
        Self {
            max_entries: Some(max_entries),
            ..Self::for_containers::<K, V>(name)
        }
    }

    const fn for_containers<K, V>(name: &'static str) -> Self {
        let key = size_of::<K>();
        let value = size_of::<V>();
        Self {
            name,
            key,
            value,
            max_entries: None,
            is_optional: false,
        }
    }

    const fn optional(self) -> Self {
        Self {
            is_optional: true,
            ..self
        }
    }

    /// Returns the kernel's description of the map that is pinned under this name in `maps`.
    fn pinned_info(&self, maps: &Path) -> Result<MapInfo, MapError> {
        MapData::from_pin(maps.join(self.name)).and_then(|map| map.info())
    }

    /// Returns whether the pinned map has this layout, or is missing and optional.
    fn matches_pin(&self, maps: &Path) -> Result<bool, LoadError> {
        let path = maps.join(self.name);
        let failed = |error| LoadError::Pins {
            path: path.clone(),
            error,
        };
        if !path.try_exists().map_err(failed)? {
            return Ok(self.is_optional);
        }

        let info = self.pinned_info(maps);
        let info =
            info.map_err(|error| failed(io::Error::other(weave_types::error_chain(&error))))?;
        Ok(info.key_size() as usize == self.key
            && info.value_size() as usize == self.value
            && self
                .max_entries
                .is_none_or(|size| size == info.max_entries()))
    }

    /// Returns whether the map is sized by `--max-containers`, and the pinned one has another size
    /// than `entries`.
    fn needs_resize(&self, maps: &Path, entries: u32) -> bool {
        self.max_entries.is_none()
            && self
                .pinned_info(maps)
                .is_ok_and(|info| info.max_entries() != entries)
    }
}

/// Number of entries in `MACS` and `OWNERS` per container. The entries of a stopped container stay
/// for a while, and IPv6 addresses need their own.
const ENTRIES_PER_CONTAINER: u32 = 2;

const MAPS: [MapLayout; 23] = [
    MapLayout::of::<u32, u64>("GENERATION", 1),
    MapLayout::of::<u32, u64>("LEASE", 1),
    MapLayout::of::<u32, Config>("CONFIG", 1),
    MapLayout::for_containers::<MacKey, MacEntry>("MACS"),
    MapLayout::of::<u32, NextHop>("PEERS", MAX_PEERS),
    MapLayout::of::<u32, FloodHops>("FLOODS", MAX_PEERS),
    MapLayout::of::<GroupListenerKey, u32>("LISTENERS", MAX_LISTENERS),
    MapLayout::of::<Ipv6, VxlanSender>("SENDERS", MAX_PEERS),
    MapLayout::of::<u32, PortSources>("SOURCES", MAX_SOURCES),
    MapLayout::of::<u32, RefusedFrame>("REFUSED", MAX_SOURCES),
    MapLayout::of::<u32, [[u8; 6]; 2]>("SUBSTITUTES", MAX_SOURCES),
    MapLayout::of::<Ipv6, Handover>("HANDOVERS", MAX_SOURCES).optional(),
    MapLayout::of::<u32, u32>("LIMITED", MAX_SOURCES),
    MapLayout::of::<Key<Ipv6>, NetworkId>("SUBNETS", MAX_SUBNETS),
    MapLayout::of::<NetworkMemberKey, u32>("MEMBERS", MAX_MEMBERS),
    MapLayout::of::<NetworkId, Gateway>("GATEWAYS", MAX_GATEWAYS),
    MapLayout::of::<Key<allowed::AllowedKey>, allowed::AllowedEntry>("ALLOWED", MAX_PREFIXES),
    MapLayout::of::<u32, RefusedFrame>("UNALLOWED", MAX_PEERS),
    MapLayout::for_containers::<Ipv6, AddressOwnerEntry>("OWNERS"),
    MapLayout::of::<u32, Counters>("COUNTERS", 1),
    MapLayout::of::<u32, u32>("TRAFFIC", MAX_PEERS),
    MapLayout::of::<u32, NeighbourTraffic>("NEIGHBOURS", MAX_PEERS),
    MapLayout::of::<(), ()>("EVENTS", EVENT_RING_SIZE),
];

/// Name of the XDP program.
const XDP_PROGRAM: &str = "weave_xdp";

/// Returns the directory with the pinned maps of this version, below the pin directory.
#[must_use]
pub fn maps_dir(bpf_dir: &Path) -> PathBuf {
    bpf_dir.join(format!("v{MAP_VERSION}"))
}

/// Returns the path of a map's pin.
pub(crate) fn pin_path(bpf_dir: &Path, name: &str) -> PathBuf {
    let is_policy_map = name.starts_with(pins::SETTINGS) || aggregates::MAPS.contains(&name);
    if is_policy_map {
        pins::dir(bpf_dir).join(name)
    } else {
        maps_dir(bpf_dir).join(name)
    }
}

/// Returns the names of the pinned maps that the fast path uses.
pub(crate) fn pinned_maps() -> impl Iterator<Item = &'static str> {
    MAPS.iter()
        .map(|map| map.name)
        .chain(pins::MAPS)
        .chain(aggregates::MAPS)
}

/// Restores the missing pins of these maps, and returns their number.
pub(crate) fn restore_pins(
    ebpf: &Ebpf,
    bpf_dir: &Path,
    names: impl IntoIterator<Item = &'static str>,
) -> anyhow::Result<usize> {
    let mut count = 0;
    for name in names {
        let path = pin_path(bpf_dir, name);
        if !path.exists() {
            path.parent().map(fs::create_dir_all).transpose()?;
            ebpf.map(name).ok_or(LoadError::Missing(name))?.pin(path)?;
            count += 1;
        }
    }

    Ok(count)
}

/// Returns the program of a hook, which is loaded into the kernel at its first use.
///
/// # Errors
/// If the object lacks the program, or the kernel rejects it.
pub fn program(ebpf: &mut Ebpf, hook: Hook) -> Result<&mut SchedClassifier, LoadError> {
    let name = hook.program();
    let program = ebpf
        .program_mut(name)
        .and_then(|program| program.try_into().ok());
    let program: &mut SchedClassifier = program.ok_or(LoadError::Missing(name))?;

    if program.fd().is_err() {
        program.load().map_err(|error| program_error(name, error))?;
    }

    Ok(program)
}

/// Returns the XDP program.
pub(crate) fn xdp_program(ebpf: &mut Ebpf) -> Result<&mut Xdp, LoadError> {
    let program = ebpf
        .program_mut(XDP_PROGRAM)
        .ok_or(LoadError::Missing(XDP_PROGRAM))?;
    program
        .try_into()
        .map_err(|error| program_error(XDP_PROGRAM, error))
}

/// Returns the directory with the pinned links.
#[must_use]
pub fn links_dir(bpf_dir: &Path) -> PathBuf {
    bpf_dir.join("links")
}

/// Loaded BPF object.
pub struct LoadedObject {
    /// Verified programs, and maps.
    pub ebpf: Ebpf,
    /// Whether the maps existed already, and contain the state of an earlier daemon.
    pub adopted: bool,
}

/// Loads all programs and maps. Maps pinned below `bpf_dir` are reused if their layout matches. If
/// debug messages are logged, the debug object is loaded, whose programs log the frames that they
/// drop or relay.
///
/// # Errors
/// If the kernel rejects the BPF object, or its maps cannot be pinned or opened below `bpf_dir`.
pub fn load(
    bpf_dir: &Path,
    host_nat: HostNat,
    max_containers: u32,
) -> Result<LoadedObject, LoadError> {
    let entries = max_containers.saturating_mul(ENTRIES_PER_CONTAINER);
    let earlier = BpfHashMap::open(bpf_dir, "MACS").ok();
    let loaded = load_best_object(bpf_dir, host_nat, entries)?;

    if let Some(earlier) = earlier.filter(|earlier| loaded.adopted && earlier.capacity() != entries)
        && let Err(error) = copy_macs(&earlier, bpf_dir)
    {
        tracing::warn!(%error, "some MAC addresses are learnt again after the change of --max-containers");
    }

    Ok(loaded)
}

/// Copies the entries of the old `MACS` map into the resized one, so that frames are not flooded
/// while addresses are learnt again. This host's addresses go first, in case not all fit.
fn copy_macs(earlier: &BpfHashMap<MacKey, MacEntry>, bpf_dir: &Path) -> Result<(), MapsError> {
    let mut macs = BpfHashMap::open(bpf_dir, "MACS")?;
    let mut entries = earlier.entries()?;
    entries.sort_by_key(|(_, entry)| !is_local(entry));

    entries
        .into_iter()
        .try_for_each(|(mac, entry)| macs.set(mac, Some(entry)))
}

/// Loads the debug object if debug messages are logged and the kernel accepts it, and otherwise the
/// normal one. `entries` is the size of the maps that grow with the number of containers in the
/// cluster.
fn load_best_object(
    bpf_dir: &Path,
    host_nat: HostNat,
    entries: u32,
) -> Result<LoadedObject, LoadError> {
    if tracing::enabled!(tracing::Level::DEBUG) {
        match load_object(bpf_dir, &DEBUG_BPF_OBJECT, host_nat, entries) {
            Ok(loaded) => return Ok(loaded),
            Err(error) => {
                let error = format!("{:#}", anyhow::Error::from(error));
                // Log only the first line, because the verifier's output has thousands.
                let reason = error.lines().next().unwrap_or_default();
                tracing::warn!(
                    error = %reason,
                    "cannot load the debug version of the BPF programs, so that dropped and relayed frames are not logged"
                );
            }
        }
    }

    load_object(bpf_dir, &BPF_OBJECT, host_nat, entries)
}

fn load_object(
    bpf_dir: &Path,
    object: &EmbeddedFile,
    host_nat: HostNat,
    entries: u32,
) -> Result<LoadedObject, LoadError> {
    let maps = maps_dir(bpf_dir);
    prepare_dir(bpf_dir, &maps)?;
    prepare_dir(bpf_dir, &links_dir(bpf_dir))?;
    let adopted = remove_incompatible_pins(&maps, entries)?;

    let mut loader = EbpfLoader::new();
    for map in &MAPS {
        loader.map_pin_path(map.name, maps.join(map.name));
        loader.map_max_entries(map.name, map.max_entries.unwrap_or(entries));
    }

    let mut ebpf = load_hooks(loader, bpf_dir, object, host_nat, &Hook::ALL)?;
    xdp_program(&mut ebpf)?
        .load()
        .map_err(|error| program_error(XDP_PROGRAM, error))?;

    remove_other_versions(bpf_dir);
    Ok(LoadedObject { ebpf, adopted })
}

/// Loads only the programs of network policy, which leaves the fast path as it is.
pub(crate) fn load_policy(bpf_dir: &Path, host_nat: HostNat) -> Result<Ebpf, LoadError> {
    let mut loader = EbpfLoader::new();
    // The object also defines the maps of the fast path. They are unused here, so they get the
    // smallest size.
    for unused in MAPS
        .iter()
        .filter(|map| map.key != 0 && map.name != "SOURCES")
    {
        loader.map_max_entries(unused.name, 1);
    }

    for unused in ["TX_CACHE", "RX_CACHE", "ALLOWED_CACHE", "BYPASS_FLOWS"] {
        loader.map_max_entries(unused, 1);
    }

    // Always create a new `SOURCES` map, because the old one may have another layout. The previous
    // daemon's filters keep using the old one until they are replaced.
    let sources = pin_path(bpf_dir, pins::SOURCES);
    fs::remove_file(&sources)
        .if_found()
        .map_err(|error| LoadError::Pins {
            path: sources.clone(),
            error,
        })?;
    loader.map_pin_path("SOURCES", sources);

    load_hooks(loader, bpf_dir, &BPF_OBJECT, host_nat, &policy::HOOKS)
}

/// Creates the maps of the object, and loads the programs of these hooks.
fn load_hooks(
    loader: EbpfLoader<'_>,
    bpf_dir: &Path,
    object: &EmbeddedFile,
    host_nat: HostNat,
    hooks: &[Hook],
) -> Result<Ebpf, LoadError> {
    let mut secret = 0;
    // Rebinding shortens the loader's lifetime, so that it can borrow the secret.
    let mut loader = loader;
    if host_nat == HostNat::On {
        secret = RandomState::new().hash_one(0) as u32 | 1;
    } else {
        loader.map_max_entries("BYPASS_FLOWS", 1);
    }
    loader.override_global("HOST_NAT", &secret, true);

    raise_memlock();
    prepare_dir(bpf_dir, &pins::dir(bpf_dir))?;
    pins::use_pinned_maps(&mut loader, bpf_dir);

    let mut ebpf = loader.load(&object.bytes()?).map_err(|error| {
        if is_permission_error(&error) {
            LoadError::NotPermitted(Box::new(error))
        } else {
            LoadError::Load(Box::new(error))
        }
    })?;

    load_in_parallel(&mut ebpf, hooks);
    for hook in hooks {
        program(&mut ebpf, *hook)?;
    }

    Ok(ebpf)
}

/// Loads each program on its own thread, because verification takes most of the daemon's start-up
/// time. Errors are ignored here: [`program`] loads a failed program again and reports the error.
fn load_in_parallel(ebpf: &mut Ebpf, hooks: &[Hook]) {
    std::thread::scope(|scope| {
        for (name, program) in ebpf.programs_mut() {
            if let Program::SchedClassifier(program) = program
                && hooks.iter().any(|hook| hook.program() == name)
            {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "without a thread, the program is loaded when it is needed"
                )]
                let _ =
                    std::thread::Builder::new().spawn_scoped(scope, move || drop(program.load()));
            }
        }
    });
}

fn program_error(name: &'static str, error: ProgramError) -> LoadError {
    if is_permission_error(&error) {
        return LoadError::NotPermitted(Box::new(error.into()));
    }
    LoadError::Program {
        name,
        source: Box::new(error),
    }
}

/// Returns whether an error is caused by missing permissions. The kernel returns EPERM for these,
/// and EACCES if the verifier rejects a program.
fn is_permission_error(error: &(dyn std::error::Error + 'static)) -> bool {
    is_caused_by(error, libc::EPERM)
}

/// Returns whether an error or one of its causes has this error number.
pub(super) fn is_caused_by(error: &(dyn std::error::Error + 'static), number: i32) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .any(|cause| cause.downcast_ref().and_then(io::Error::raw_os_error) == Some(number))
}

/// Removes the pins of other versions: their maps, and the links of programs that use them. These
/// programs would forward frames by tables that no daemon updates any more.
fn remove_other_versions(bpf_dir: &Path) {
    let ours = maps_dir(bpf_dir);
    let others: Vec<PathBuf> = dir_entries(bpf_dir)
        .filter(|entry| entry.file_name().to_str().is_some_and(is_version_name))
        .map(|entry| entry.path())
        .filter(|path| *path != ours)
        .collect();

    if others.is_empty() {
        return;
    }

    tracing::info!("replacing BPF programs and maps of another version");
    let links = dir_entries(&links_dir(bpf_dir)).map(|entry| fs::remove_file(entry.path()));
    for result in links.chain(others.iter().map(fs::remove_dir_all)) {
        if let Err(error) = result {
            tracing::warn!(%error, "cannot remove a pinned BPF object of another version");
        }
    }
}

/// Returns the readable entries of a directory, and none if it is missing.
fn dir_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Returns whether a directory's name is `v` followed by a number.
fn is_version_name(name: &str) -> bool {
    name.strip_prefix('v')
        .is_some_and(|number| number.parse::<u32>().is_ok())
}

fn prepare_dir(bpf_dir: &Path, dir: &Path) -> Result<(), LoadError> {
    // Without a mounted BPF file system, sysfs does not allow directories. The first existing
    // ancestor shows which file system is there.
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
    let failed = |path: &Path, error| LoadError::Pins {
        path: path.to_owned(),
        error,
    };

    let found =
        nix::sys::statfs::statfs(existing).map_err(|error| failed(existing, error.into()))?;
    if found.filesystem_type() != nix::sys::statfs::BPF_FS_MAGIC {
        return Err(LoadError::NoBpffs(bpf_dir.to_owned()));
    }

    fs::create_dir_all(dir).map_err(|error| failed(dir, error))
}

/// Removes all pinned maps if any of them is missing or has an unexpected layout. Otherwise removes
/// only those that must be resized to `entries`. Returns whether the remaining maps can be reused.
/// Programs that still run keep their own maps.
fn remove_incompatible_pins(maps: &Path, entries: u32) -> Result<bool, LoadError> {
    // Reuse the maps only if all of them match, because their contents depend on each other.
    let mut is_reused = true;
    for map in MAPS.iter() {
        is_reused &= map.matches_pin(maps)?;
    }

    let found: Vec<PathBuf> = MAPS
        .iter()
        .filter(|map| !is_reused || map.needs_resize(maps, entries))
        .map(|map| maps.join(map.name))
        .filter(|path| path.exists())
        .collect();

    if !is_reused && !found.is_empty() {
        tracing::info!("pinned BPF maps are incomplete or have another layout: creating new maps");
    }

    for path in found {
        fs::remove_file(&path).map_err(|error| LoadError::Pins { path, error })?;
    }

    Ok(is_reused)
}

/// Raises the limit of locked memory. Only needed before Linux 5.11 (commit 3e0008336ae3 and
/// followers), where the memory of BPF maps counts against this limit. Fails without
/// CAP_SYS_RESOURCE. If the limit is too low, loading fails with an error.
fn raise_memlock() {
    if let Err(error) = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY) {
        tracing::debug!(%error, "cannot raise RLIMIT_MEMLOCK");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn pins_that_cannot_be_opened_are_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let pin = dir.path().join("SUBNETS");
        fs::write(&pin, "").unwrap();

        assert!(remove_incompatible_pins(dir.path(), 1).is_err());
        assert!(pin.exists());
    }
}
