//! First phase of the start: loads the saved state, determines the identity of this host, and
//! chooses the initial peers.
//!
//! `SavedState` rejects options that contradict the store, imports the data of Weave Net 2 at the
//! first launch, and detects a lost data directory. `InitialPeers` distinguishes a launch, which
//! dials the peers on the command line, from a restart, which dials the saved peers.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use weave_compat::data::{self as legacy, RETURNED, placeholder};
use weave_firewall::gateway::Use;
use weave_firewall::weave_net_rules::{self, WeaveNetInstallation};
use weave_firewall::{expose, weave_npc};
use weave_ipam::allocator::IpamChanges;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_node::{
    KNOWN_PEERS_KEY, PeerIdentity, PeersToDial, RestoreHold, UDP_ADDRESSES_KEY, names,
};
use weave_node_handle::peer_names::ParsedPeers;
use weave_store::{self as store, Store, StoredState};
use weave_types::name::{PeerName, ShortId};

use crate::data_loss::{self, PreviousInstallation};
use crate::options::LaunchOptions;
use crate::peer_name;

/// Name of the flag that records the peers given on the command line. A flag is a named string in
/// the store.
const LAUNCHED_WITH: &str = "launched-with";

/// Flag with the identifier of the `weave launch` invocation. A start with the same identifier is a
/// restart.
const LAUNCH: &str = "launch";

/// File that `weave stop` leaves in the run directory. The next start is then a launch, not a
/// restart.
pub const STOP_FILE: &str = "weave.stopped";

/// Flag that is `yes` after a regular stop, and `no` while the daemon runs.
pub(crate) const STOPPED: &str = "stopped";

/// Flag that is `yes` if the last run had no password, and otherwise `no`.
const OPEN: &str = "open";

/// Flag with the number of consecutive starts after a crash.
const RESTARTS: &str = "restarts";

/// Identity of this host, and its other saved state.
pub(super) struct SavedState {
    pub(super) identity: PeerIdentity,
    pub(super) short_id: ShortId,
    /// Content of the store, without the identity.
    pub(super) stored: StoredState,
}

impl SavedState {
    /// Loads the saved state and saves the identity. At the first launch, the state of Weave Net 2
    /// is imported.
    pub(super) async fn load(
        options: &LaunchOptions,
        store: &Store,
        nl: &Netlink,
        bridge: Option<&Link>,
        is_encrypted: bool,
    ) -> anyhow::Result<Self> {
        let data_dir = &options.paths.data_dir;
        let mut stored = store.load()?;
        refuse_contradiction(options, &stored)?;

        let first_launch = stored.identity.is_none();
        let previous = if first_launch {
            PreviousInstallation::find(&options.paths, nl).await?
        } else {
            None
        };

        let name = choose_peer_name(options, &stored, previous.as_ref(), bridge)?;
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or(std::time::Duration::ZERO)
            .as_secs();
        let mut identity =
            PeerIdentity::for_name(stored.identity.take(), name, now, &mut rand::rng());

        log_identity(options, name, &identity, is_encrypted);
        record_encryption(store, &stored, is_encrypted)?;

        let returned = stored.flags.get(RETURNED).filter(|file| !file.is_empty());
        // `weave stop --for-weave-net` saves a fingerprint of Weave Net 2's data file. If the file
        // has changed since, Weave Net 2 has run in the meantime, so import its newer state.
        let is_newer = match returned {
            Some(file) => *file != legacy::fingerprint(data_dir)?,
            None => false,
        };
        let has_returned = returned.is_some();
        if first_launch || is_newer {
            import_legacy(&mut stored, store, options, nl, name).await?;
            refuse_contradiction(options, &stored)?;
        }
        if has_returned {
            store.set_flag(RETURNED, "")?;
        }

        let mut has_lost_data = !store
            .load_prefixed::<RestoreHold>(RestoreHold::KEY)?
            .is_empty();
        if let Some(previous) = previous
            && stored.ipam.is_none()
        {
            previous.warn(&data_dir.join(store::FILE_NAME));
            identity.had_ring = true;
            has_lost_data = true;
            match data_loss::read_peers(&data_loss::peers_file(&options.paths, is_encrypted)) {
                Ok(peers) => store.save_updates(&[(KNOWN_PEERS_KEY.to_owned(), peers)].into()),
                Err(error) => {
                    tracing::warn!(%error, "cannot read the copy of the remembered peers")
                }
            }
        }
        if has_lost_data
            && options.host_key == Some(true)
            && let Some(bridge) = bridge
        {
            remove_unexplained_addresses(nl, bridge).await?;
        }

        store.save_updates(&[identity.update()].into());
        if options.kubernetes.is_some() {
            lock_out_weave_net(store, data_dir)?;
        }

        let short_id = identity.short_id().unwrap_or_default();
        Ok(Self {
            identity,
            short_id,
            stored,
        })
    }
}

/// Determines this host's peer name from the options, the saved state and the bridge's MAC address.
fn choose_peer_name(
    options: &LaunchOptions,
    stored: &StoredState,
    previous: Option<&PreviousInstallation>,
    bridge: Option<&Link>,
) -> anyhow::Result<PeerName> {
    let root = Path::new("/");
    let sources = peer_name::PeerNameSources {
        given: options.name,
        persisted: match &stored.identity {
            Some(known) => Some(known.name),
            None => previous.and_then(|previous| previous.name),
        },
        bridge: bridge.and_then(|link| link.mac),
        root,
        host_root: root,
    };

    Ok(peer_name::peer_name(&sources, &mut rand::rng())?)
}

/// Logs the name of this host, and whether its connections are encrypted.
fn log_identity(
    options: &LaunchOptions,
    name: PeerName,
    identity: &PeerIdentity,
    is_encrypted: bool,
) {
    tracing::info!("Our name is {name}({})", options.nickname);
    if let Some(why) = &identity.renamed {
        tracing::info!(reason = %why, "this host has changed its peer name");
    }

    if is_encrypted {
        tracing::info!("Communication between peers via untrusted networks is encrypted.")
    } else {
        tracing::info!("Communication between peers is unencrypted.")
    }
}

/// Saves whether this run is encrypted. If it is and the previous run was not, forgets the peers
/// that this host has discovered.
fn record_encryption(
    store: &Store,
    stored: &StoredState,
    is_encrypted: bool,
) -> anyhow::Result<()> {
    // Anyone could join while this host had no password. The dialling end of a connection encrypts
    // first, so dialling such a peer again would let it test passwords offline.
    if is_encrypted && stored.flags.get(OPEN).is_some_and(|open| open == "yes") {
        store.save_updates(&[(KNOWN_PEERS_KEY.to_owned(), None)].into());
    }

    let open = if is_encrypted { "no" } else { "yes" };
    if stored.flags.get(OPEN).is_none_or(|known| known != open) {
        store.set_flag(OPEN, open)?;
    }
    Ok(())
}

/// Replaces Weave Net's data file with a placeholder, so that Weave Net cannot start on this
/// Kubernetes node with address allocations that weave has since changed.
fn lock_out_weave_net(store: &Store, data_dir: &Path) -> anyhow::Result<()> {
    if placeholder::is_installed(data_dir)? {
        return Ok(());
    }

    // Weave Net's file is the only copy of the node's addresses until the store is on disk, so do
    // not replace it while the store cannot be written.
    if let Some(why) = store.recover() {
        bail!("cannot save the addresses of this node: {why}");
    }

    placeholder::install(data_dir)
        .with_context(|| format!("cannot write to {}", data_dir.display()))
}

/// Checks the options against the saved state before anything is changed. An unreadable store is
/// not an error here, because the daemon deals with it when it starts.
///
/// # Errors
/// Fails if the options would make this host lose its addresses, or if the store was written in an
/// incompatible format.
pub fn check_options(options: &LaunchOptions) -> anyhow::Result<()> {
    let file = options.paths.data_dir.join(store::FILE_NAME);
    if !file.exists() {
        return Ok(());
    }
    match Store::open(file).and_then(|store| store.load()) {
        Ok(stored) => refuse_contradiction(options, &stored),
        Err(error @ store::StoreError::Version(..)) => Err(error.into()),
        Err(_) => Ok(()),
    }
}

/// Fails if the configured address range or peer name differs from the one in the saved IPAM ring.
/// The allocator would otherwise have to discard the ring, and with it this host's addresses.
fn refuse_contradiction(options: &LaunchOptions, stored: &StoredState) -> anyhow::Result<()> {
    let Some(saved) = stored
        .ipam
        .as_ref()
        .filter(|ipam| !ipam.ring.entries.is_empty())
    else {
        return Ok(());
    };

    let (range, on_purpose) = match options.kubernetes {
        Some(_) => (
            "IPALLOC_RANGE",
            "delete the DaemonSet and the ConfigMap weave-net, reboot all nodes, and install weave again",
        ),
        None => (
            "--ipalloc-range",
            "run 'weave reset --force' first, which removes this host and its containers from the cluster, and then 'weave init' or 'weave join'",
        ),
    };

    let was_renamed = stored.identity.iter().any(|known| known.renamed.is_some());
    let (option, given, saved) = match (&options.ipam, options.name) {
        (Some(ipam), _) if ipam.range.range() != saved.ring.range => (
            range,
            ipam.range.to_string(),
            weave_ipam::allocator::range_text(saved.ring.range),
        ),
        (_, Some(name)) if name != saved.peer && !was_renamed => {
            ("--name", name.to_string(), saved.peer.to_string())
        }
        _ => return Ok(()),
    };

    bail!(
        "{option} is {given}, but the saved addresses of this host belong to {saved}. Nothing was changed: set {option} to \
         {saved}. To change it on purpose, {on_purpose}."
    )
}

/// Imports the state of Weave Net 2. The peer name is saved afterwards, so that an interrupted
/// import is repeated.
async fn import_legacy(
    stored: &mut StoredState,
    store: &Store,
    options: &LaunchOptions,
    nl: &Netlink,
    name: PeerName,
) -> anyhow::Result<()> {
    let data_dir = &options.paths.data_dir;
    let Some((path, mut found)) = legacy::find(data_dir, name)? else {
        return Ok(());
    };

    tracing::info!(
        addresses = found.addresses(),
        path = %path.display(),
        "Weave Net was here: taking over its address ring, addresses and peers"
    );
    legacy::forget_outdated(
        stored,
        store,
        found.ipam.as_mut(),
        nl,
        &options.config.weave_bridge,
    )
    .await?;

    if let Some(ipam) = found.ipam {
        store.save_ipam_or_delay(&IpamChanges::all(ipam.clone()))?;
        stored.ipam = Some(ipam);
    }
    store.save_direct_peers(&found.direct_peers)?;
    stored.direct_peers = Some(found.direct_peers);
    for (flag, value) in found.flags {
        store.set_flag(&flag, &value)?;
    }
    import_legacy_names(store, data_dir, name);

    if options.kubernetes.is_none()
        && let Some(bridge) = nl.find_link(&options.config.weave_bridge).await?
    {
        // Record only the addresses that Weave Net exposed in a non-default way. Any other unknown
        // address on the bridge is later treated as exposed with masquerading.
        for address in expose::addresses(nl, &bridge).await? {
            let is_new =
                address.is_ipv4() && stored.exposed.iter().all(|known| known.cidr != address);
            if is_new && weave_net_rules::restricts_exposure(nl.ns()).await? {
                tracing::warn!(%address, "the firewall has restricted an exposed address, so it stays closed to other machines until 'weave expose'");
                stored
                    .exposed
                    .push(expose::ExposedAddress::new(address, Use::Gateway, true));
            } else if is_new && weave_net_rules::lacks_masquerade(nl.ns(), address).await? {
                stored.exposed.push(expose::ExposedAddress {
                    is_routed: false,
                    ..expose::ExposedAddress::new(address, Use::Expose, false)
                });
            }
        }
        store.save_exposed(&stored.exposed)?;
    }

    Ok(())
}

/// Removes Weave Net's firewall rules from a migrated host, once weave's are in place. A Kubernetes
/// node keeps them until it enforces its policies, and only adapts them to weave's devices.
pub(super) async fn take_over_legacy_rules(options: &LaunchOptions) -> Result<(), NetError> {
    let nl = Netlink::current().await?;
    if options.kubernetes.is_some() {
        return weave_npc::admit_overlay(nl.ns()).await;
    }
    if !legacy::has_data(&options.paths.data_dir) {
        return Ok(());
    }

    let installation = WeaveNetInstallation {
        docker_bridge: &options.config.docker_bridge,
        port: options.config.port,
        is_kubernetes: false,
    };
    installation.remove_rules(nl.ns()).await
}

/// Removes bridge addresses that no firewall rule mentions. After the data directory has been lost,
/// the rules are the only record of what an address was for. An unknown address would be treated as
/// exposed, which would make the host reachable from containers.
async fn remove_unexplained_addresses(nl: &Netlink, bridge: &Link) -> anyhow::Result<()> {
    let addresses = expose::addresses(nl, bridge).await?;
    if addresses.is_empty() {
        return Ok(());
    }

    let rules = weave_firewall::gateway::rules(nl.ns())
        .await?
        .unwrap_or_default();
    for address in addresses {
        if weave_firewall::gateway::listed_uses(&rules, address).is_empty() {
            tracing::warn!(
                %address,
                "removing an address from the bridge, because nothing shows what it was for"
            );
            expose::remove_address(nl, &bridge.name, address).await?;
        }
    }
    Ok(())
}

/// Imports WeaveDNS names from a report of Weave Net 2, if present.
fn import_legacy_names(store: &Store, data_dir: &Path, name: PeerName) {
    let file = legacy::names::FILE_NAME;
    let names = match legacy::names::find(data_dir, name) {
        Ok(Some(names)) => names,
        Ok(None) => return,
        // The names are optional and can be registered again.
        Err(error) => {
            tracing::warn!(%error, file, "cannot import names: the file is not the output of 'weave report'");
            return;
        }
    };

    tracing::info!(count = names.len(), file, "taking over names");
    for found in names {
        let address = Ipv4Addr::from(found.addr).into();
        let key = names::key(&found.container, address, &found.hostname);
        store.save_updates(&[(key, Some(serde_json::Value::Bool(true)))].into());
    }
}

/// Initial peers, and whether this start is a restart.
pub(super) struct InitialPeers {
    pub(super) targets: PeersToDial,
    /// Number of consecutive starts after a crash.
    pub(super) restarts: u32,
    /// Flags to save once the peers are saved: the next start trusts the saved peers if these flags
    /// match.
    flags: Vec<(&'static str, String)>,
    /// Whether the remembered peers are dropped, so that only the given ones are dialled.
    forgets_peers: bool,
}

impl InitialPeers {
    /// Chooses between the peers on the command line and the saved peers. Also updates
    /// [`LaunchOptions::managed`].
    ///
    /// # Errors
    /// Fails if the command line contains an invalid peer.
    pub(super) fn choose(
        options: &mut LaunchOptions,
        saved: &SavedState,
        has_key: bool,
    ) -> anyhow::Result<Self> {
        let stored = &saved.stored;
        let was_stopped = options.paths.run_dir.join(STOP_FILE).exists();
        // A host that has lost its copy of the IPAM ring must remember its peers, because they may
        // still have one.
        let has_lost_ring =
            saved.identity.had_ring && stored.ipam.iter().all(|ipam| ipam.ring.entries.is_empty());
        let flag = |name| stored.flags.get(name).map(String::as_str);

        // A restart by a service manager or after a crash keeps the changes made with `connect` and
        // `forget`. With `--resume` the earlier launch continues, so its peers stay recorded: the
        // service manager may still pass them.
        let given = match flag(LAUNCHED_WITH) {
            Some(before) if options.resume => before.to_owned(),
            _ => options.peers.join(" "),
        };

        let launch = options.launch.clone().unwrap_or_default();
        // The first start by `weave launch` itself is not a restart.
        options.managed &= launch.is_empty() || flag(LAUNCH) == Some(&launch);
        // A host that resumes its membership must start even if Docker is down or another program
        // has taken the proxy's address, so treat it like a start by a service manager.
        options.managed |= options.resume;

        let crashed = flag(STOPPED) == Some("no");
        let restarts = count_restarts(flag(RESTARTS), crashed);

        let may_be_restart = (options.managed || crashed) && !was_stopped;
        let is_restart =
            may_be_restart && stored.direct_peers.is_some() && flag(LAUNCHED_WITH) == Some(&given);
        let resume = options.resume || is_restart;
        let peers = peers_to_dial(options, stored, resume);

        let ParsedPeers {
            known,
            names,
            errors,
        } = ParsedPeers::new(&peers, options.config.port);
        if !resume && !errors.is_empty() {
            bail!(errors.join("\n"));
        }
        // Weave Net may have saved invalid peers. They must not prevent a restart, so only warn.
        for error in &errors {
            tracing::warn!(%error, "ignoring a saved peer");
        }

        let flags = [
            (LAUNCHED_WITH, given),
            (LAUNCH, launch),
            (RESTARTS, restarts.to_string()),
            (STOPPED, "no".to_owned()),
        ];
        Ok(Self {
            targets: PeersToDial {
                known,
                names,
                replace: true,
            },
            restarts,
            // A host with a host key keeps its peers: it cannot join another cluster, and its user
            // has never listed any peers on the command line.
            forgets_peers: was_stopped && !resume && !has_lost_ring && !has_key,
            flags: flags
                .into_iter()
                .filter(|(name, value)| stored.flags.get(*name) != Some(value))
                .collect(),
        })
    }

    /// Saves the peers, and then the flags.
    pub(super) fn save(&self, store: &Store, run_dir: &Path) -> Result<(), store::StoreError> {
        if self.forgets_peers {
            store.save_updates(&[(UDP_ADDRESSES_KEY.to_owned(), None)].into());
            store.save_updates(&[(KNOWN_PEERS_KEY.to_owned(), None)].into());
        }

        if let Err(error) = weave_os::file::remove(&run_dir.join(STOP_FILE)) {
            tracing::warn!(%error, "a stale file remains");
        }
        let peers: Vec<_> = self.targets.texts().cloned().collect();
        store.save_direct_peers(&peers)?;
        for (name, value) in &self.flags {
            store.set_flag(name, value)?;
        }
        Ok(())
    }
}

/// Returns the number of consecutive starts after a crash, given the saved count.
fn count_restarts(saved: Option<&str>, crashed: bool) -> u32 {
    if !crashed {
        return 0;
    }

    let before = saved.and_then(|count| count.parse::<u32>().ok());
    before.unwrap_or(0).saturating_add(1)
}

/// Returns the saved and the configured peers when resuming, and otherwise the peers on the command
/// line.
fn peers_to_dial(options: &LaunchOptions, stored: &StoredState, resume: bool) -> Vec<String> {
    if !resume {
        tracing::info!(
            "Launch detected - using supplied peer list: {:?}",
            options.peers
        );
        return options.peers.clone();
    }

    let mut peers = stored.direct_peers.clone().unwrap_or_default();
    for configured in &options.config.peers {
        if !peers.contains(configured) {
            peers.push(configured.clone());
        }
    }

    tracing::info!("Restart/resume detected - using persisted peer list: {peers:?}");
    peers
}
