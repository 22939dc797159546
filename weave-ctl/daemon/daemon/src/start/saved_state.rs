//! First phase of the start: loads the saved state, determines the identity of this host, and
//! chooses the initial peers.
//!
//! `SavedState` refuses options that contradict the store, imports the data of Weave Net 2 at the
//! first launch, and notices a lost data directory. `InitialPeers` tells a launch from a restart,
//! which decides whether the given or the saved peers are dialled.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use weave_compat::data::{self as legacy, RETURNED, placeholder};
use weave_firewall::expose;
use weave_firewall::gateway::Use;
use weave_firewall::weave_net_rules::{self, WeaveNetInstallation};
use weave_firewall::weave_npc;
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

/// Flag (a named value in the store) with the peers of the command line.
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

        let root = Path::new("/");
        let sources = peer_name::PeerNameSources {
            given: options.name,
            persisted: match &stored.identity {
                Some(known) => Some(known.name),
                None => previous.as_ref().and_then(|previous| previous.name),
            },
            bridge: bridge.and_then(|link| link.mac),
            root,
            host_root: root,
        };
        let name = peer_name::peer_name(&sources, &mut rand::rng())?;

        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs();
        let mut identity =
            PeerIdentity::for_name(stored.identity.take(), name, now, &mut rand::rng());

        tracing::info!("Our name is {name}({})", options.nickname);
        if let Some(why) = &identity.renamed {
            tracing::info!(reason = %why, "this host has changed its peer name");
        }
        if is_encrypted {
            tracing::info!("Communication between peers via untrusted networks is encrypted.")
        } else {
            tracing::info!("Communication between peers is unencrypted.")
        }

        record_encryption(store, &stored, is_encrypted)?;

        let returned = stored.flags.get(RETURNED).filter(|file| !file.is_empty());
        // If the file has changed, Weave Net 2 has run since `weave stop --for-weave-net`: its
        // newer state is imported.
        let is_newer = returned.is_some_and(|file| *file != legacy::fingerprint(data_dir));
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
            let peers = data_loss::read_peers(&data_loss::peers_file(&options.paths, is_encrypted));
            store.save_updates(&[(KNOWN_PEERS_KEY.to_owned(), peers)].into());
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

/// Saves whether this run is encrypted, and forgets the remembered peers if the previous run was
/// not.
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

/// Keeps Weave Net from starting on this Kubernetes node with data that weave is about to make
/// outdated.
fn lock_out_weave_net(store: &Store, data_dir: &Path) -> anyhow::Result<()> {
    if placeholder::is_installed(data_dir) {
        return Ok(());
    }

    // The file is the only copy of the node's addresses until the store has reached the disk.
    if let Some(why) = store.recover() {
        bail!("cannot save the addresses of this node: {why}");
    }

    placeholder::install(data_dir)
        .with_context(|| format!("cannot write to {}", data_dir.display()))
}

/// Checks options against the saved state before anything else is changed. A store that cannot be
/// read is left to the daemon.
///
/// # Errors
/// Fails if the options would cost this host its addresses, or if the data have another format.
pub fn check_options(options: &LaunchOptions) -> anyhow::Result<()> {
    let file = options.paths.data_dir.join(store::FILE_NAME);
    if !file.exists() {
        return Ok(());
    }
    match Store::open(file).and_then(|store| store.load()) {
        Ok(stored) => refuse_contradiction(options, &stored),
        Err(error @ (store::StoreError::Version(..) | store::StoreError::Prerelease(_))) => {
            Err(error.into())
        }
        Err(_) => Ok(()),
    }
}

/// Fails if the range or the name is not that of the saved ring, which the allocator would have to
/// drop.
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
        (nl, &options.config.weave_bridge),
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
        // Any other new address of the bridge counts as exposed with masquerading.
        for address in expose::addresses(nl, &bridge).await? {
            let is_new =
                address.is_ipv4() && stored.exposed.iter().all(|known| known.cidr != address);
            if is_new && weave_net_rules::restricts_exposure(nl.ns()).await {
                tracing::warn!(%address, "the firewall has restricted an exposed address, so it stays closed to other machines until 'weave expose'");
                stored
                    .exposed
                    .push(expose::ExposedAddress::new(address, Use::Gateway, true));
            } else if is_new && weave_net_rules::lacks_masquerade(nl.ns(), address).await {
                stored
                    .exposed
                    .push(expose::ExposedAddress::new(address, Use::Expose, false));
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

/// Removes the bridge's addresses whose purpose was lost with both the data and the firewall rules.
/// They would otherwise count as exposed, like those that Weave Net leaves, and open the host.
async fn remove_unexplained_addresses(nl: &Netlink, bridge: &Link) -> anyhow::Result<()> {
    let rules = weave_firewall::gateway::rules(nl.ns())
        .await
        .unwrap_or_default();

    for address in expose::addresses(nl, bridge).await? {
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
    /// Chooses between the peers of the command line and the saved ones. Updates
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
        // Such a host needs to know which peers may have the ring.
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
        // A member must come back although Docker is down, or another program has taken the address
        // of the proxy.
        options.managed |= options.resume;

        let crashed = flag(STOPPED) == Some("no");
        let restarts = match flag(RESTARTS).and_then(|count| count.parse::<u32>().ok()) {
            before if crashed => before.unwrap_or(0).saturating_add(1),
            _ => 0,
        };

        let may_be_restart = (options.managed || crashed) && !was_stopped;
        let is_restart =
            may_be_restart && stored.direct_peers.is_some() && flag(LAUNCHED_WITH) == Some(&given);
        let resume = options.resume || is_restart;
        let peers = if resume {
            let mut peers = stored.direct_peers.clone().unwrap_or_default();
            for configured in &options.config.peers {
                if !peers.contains(configured) {
                    peers.push(configured.clone());
                }
            }
            tracing::info!("Restart/resume detected - using persisted peer list: {peers:?}");
            peers
        } else {
            tracing::info!(
                "Launch detected - using supplied peer list: {:?}",
                options.peers
            );
            options.peers.clone()
        };

        let ParsedPeers {
            known,
            names,
            errors,
        } = ParsedPeers::new(&peers, options.config.port);
        if !resume && !errors.is_empty() {
            bail!(errors.join("\n"));
        }
        // Saved peers may be invalid if Weave Net has saved them.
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
            // A host with a key cannot join another cluster, and its user has never named a peer.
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

        // The file is missing unless `weave stop` has run.
        let _ = std::fs::remove_file(run_dir.join(STOP_FILE));
        let peers: Vec<_> = self.targets.texts().cloned().collect();
        store.save_direct_peers(&peers)?;
        for (name, value) in &self.flags {
            store.set_flag(name, value)?;
        }
        Ok(())
    }
}
