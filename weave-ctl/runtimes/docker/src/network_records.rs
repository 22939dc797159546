//! Options of the Docker networks, saved in a file.
//!
//! When Docker starts, it starts containers before it answers API requests, so the daemon cannot
//! always ask Docker for a network's options. The `DockerNetworkStore` therefore saves a
//! `DockerNetworkRecord` for each network that uses one of weave's drivers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::sync::{Notify, watch};
use weave_containers::DockerNetworkId;
use weave_docker_client::networks::Subnet;
use weave_process::problems;
use weave_types::address::{Address, Cidr};
use weave_types::network;

use crate::bridge_options::UnsupportedOption;

/// Option that gives a network a multicast route.
pub(crate) const MULTICAST: &str = "works.weave.multicast";
/// Option that sets the MTU of a Docker bridge.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// Option that lists the host interfaces which may send to a Docker bridge's containers. It must
/// name the weave bridge, because frames between containers cross that.
pub const TRUSTED_INTERFACES: &str = "com.docker.network.bridge.trusted_host_interfaces";
/// Option with the number of gratuitous ARP messages that Docker 28 sends for a new interface.
///
/// weave sets it to 0, and announces the addresses itself. The kernel refuses such a message at the
/// moment in which weave takes the veth down to move it, and Docker then fails the container's
/// start.
pub(crate) const ANNOUNCEMENTS: &str = "com.docker.network.advertise_addr_nmsgs";
/// Option with comma-separated addresses that are given only to containers that request them.
/// Docker's allocator starts at the bottom of a subnet, so users assume that high addresses stay
/// free. weave allocates from the whole subnet, so such addresses must be reserved explicitly.
pub const STATIC_ADDRESSES: &str = "works.weave.static-addresses";
/// Option that names the device of a Docker bridge.
pub(crate) const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
/// Key under which Docker passes the options of `docker network create`.
pub(crate) const GENERIC: &str = "com.docker.network.generic";
const UNREADABLE: &str = "Docker's networks are unknown until Docker lists them";

/// Source of a Docker network's addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DockerNetworkKind {
    /// weave allocates them, in the default network.
    Default,
    /// weave allocates them, in a named network, for its own network driver. Such networks come
    /// from Weave Net.
    Named,
    /// weave allocates them, in a named network, for a bridge of Docker.
    Bridge,
    /// Another allocator assigns them, in a subnet that the user or a swarm has chosen.
    #[default]
    Foreign,
    /// Docker allocates them, in a subnet that it would also choose on other hosts.
    Duplicating,
    /// Either [`Self::Foreign`] or [`Self::Duplicating`]; a lookup in Docker's API will decide
    /// which.
    Unchecked,
}

/// Saved description of a Docker network that uses one of weave's drivers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DockerNetworkRecord {
    pub(crate) kind: DockerNetworkKind,
    /// Docker's name, once that is known.
    pub(crate) name: Option<String>,
    pub(crate) internal: bool,
    /// Option [`MULTICAST`].
    pub(crate) multicast: Option<bool>,
    /// IPv4 subnets, as Docker shows them.
    pub(crate) subnets: Vec<Cidr>,
    pub(crate) gateway: Option<Address>,
    /// Gateway and auxiliary addresses.
    pub(crate) reserved: BTreeSet<Address>,
    /// Option [`STATIC_ADDRESSES`].
    #[serde(default)]
    pub(crate) static_addresses: BTreeSet<Address>,
    /// Subnet of the named network, set once this host has registered as a user of it.
    pub(crate) held: Option<Cidr>,
    /// Option [`BRIDGE_NAME`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) device: Option<String>,
    /// Option of a bridge because of which no container may start on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unsupported: Option<UnsupportedOption>,
    /// Time of `CreateNetwork`, if this process has answered it.
    #[serde(skip)]
    pub(crate) created: Option<Instant>,
}

impl DockerNetworkRecord {
    /// Creates a record from a network's driver options. `option` looks up an option's value by
    /// name.
    pub(crate) fn with_options<'a>(option: impl Fn(&str) -> Option<&'a str>) -> Self {
        let listed = option(STATIC_ADDRESSES).unwrap_or_default().split(',');
        Self {
            device: option(BRIDGE_NAME).map(str::to_owned),
            static_addresses: listed.map(str::trim).filter_map(address).collect(),
            ..Self::default()
        }
    }

    /// Adds a subnet, unless it is one of IPv6 addresses.
    pub(crate) fn add_subnet(&mut self, config: &Subnet) {
        let Some(subnet) = config.ipv4() else { return };
        let ipv4 = |address: &IpAddr| match address {
            IpAddr::V4(address) => Some(Address::from(*address)),
            IpAddr::V6(_) => None,
        };

        self.subnets.push(subnet);
        self.gateway = config.gateway.as_ref().and_then(ipv4);
        self.reserved.extend(self.gateway);
        self.reserved
            .extend(config.auxiliary.iter().filter_map(ipv4));
    }

    /// Returns the kind of a network with weave's IPAM driver.
    pub(crate) fn kind_in(&self, table: &network::Networks) -> DockerNetworkKind {
        if self.subnets.iter().any(|subnet| table.admits(*subnet)) {
            DockerNetworkKind::Named
        } else {
            DockerNetworkKind::Default
        }
    }

    /// Returns whether the network is meant to be a named network.
    pub(crate) fn is_named(&self) -> bool {
        matches!(
            self.kind,
            DockerNetworkKind::Named | DockerNetworkKind::Bridge
        )
    }

    /// Returns whether Docker makes the interfaces, and weave adopts them.
    pub(crate) fn is_bridge(&self) -> bool {
        self.kind == DockerNetworkKind::Bridge
    }

    /// Returns whether the network must be looked up in Docker's API before containers can start on
    /// it.
    pub(crate) fn needs_lookup(&self) -> bool {
        self.name.is_none() && (self.is_named() || self.kind == DockerNetworkKind::Unchecked)
    }

    /// Fills in the fields that are only available from Docker's API.
    pub(crate) fn complete(&mut self, described: Self) {
        self.name = described.name;
        if self.kind == DockerNetworkKind::Unchecked {
            self.kind = described.kind;
        }
    }
}

/// Parses an IPv4 address, to which Docker may append a prefix length.
fn address(text: &str) -> Option<Address> {
    let ip: Ipv4Addr = text.split('/').next()?.parse().ok()?;
    Some(ip.into())
}

/// Docker networks by ID.
#[derive(Debug, Default)]
pub struct DockerNetworkStore {
    networks: watch::Sender<BTreeMap<DockerNetworkId, DockerNetworkRecord>>,
    removals: AtomicUsize,
    file: Option<PathBuf>,
    /// Whether networks may be missing, because the file could not be read.
    is_incomplete: AtomicBool,
    /// Whether the file lacks a change.
    is_unsaved: AtomicBool,
    /// Signals that Docker has created or removed a network, with any driver.
    pub(crate) list_changed: Notify,
}

impl DockerNetworkStore {
    /// Loads the store from `file`, which is rewritten after each change. If that is unreadable, the
    /// store is incomplete and leaves the file alone, until it has the networks from Docker's API.
    #[must_use]
    pub fn load(file: PathBuf) -> Self {
        let read = weave_os::file::read_json_if_present(&file);
        let outcome = read.as_ref().map(drop);
        let outcome = outcome.map_err(|error| format!("{}: {error}", file.display()));
        problems::record_failure(UNREADABLE, outcome);

        Self {
            is_incomplete: read.is_err().into(),
            networks: watch::Sender::new(read.unwrap_or(None).unwrap_or_default()),
            file: Some(file),
            ..Self::default()
        }
    }

    /// Returns whether a network that the store lacks is known not to be weave's.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_incomplete.load(Ordering::SeqCst)
    }

    /// Notes that the store has all of Docker's networks, and saves it if the file is out of date.
    pub(crate) fn mark_complete(&self) {
        if self.is_incomplete.swap(false, Ordering::SeqCst) {
            self.is_unsaved.store(true, Ordering::SeqCst);
            problems::end_failure(UNREADABLE);
        }

        self.update(|_| {});
    }

    pub(crate) fn get(&self, id: &DockerNetworkId) -> Option<DockerNetworkRecord> {
        self.networks.borrow().get(id).cloned()
    }

    pub(crate) fn contains(&self, id: &DockerNetworkId) -> bool {
        self.networks.borrow().contains_key(id)
    }

    pub(crate) fn all(&self) -> BTreeMap<DockerNetworkId, DockerNetworkRecord> {
        self.networks.borrow().clone()
    }

    /// Describes each network by its short ID, and by its name if known. The ID is always included
    /// because Docker may know the network under a different name.
    pub(crate) fn descriptions(&self) -> Vec<String> {
        self.all()
            .into_iter()
            .map(|(id, known)| match known.name {
                Some(name) => format!("{name} ({id:.12})"),
                None => format!("{id:.12}"),
            })
            .collect()
    }

    /// Returns the networks that `is_wanted` accepts.
    pub(crate) fn matching(
        &self,
        is_wanted: impl Fn(&DockerNetworkRecord) -> bool,
    ) -> BTreeMap<DockerNetworkId, DockerNetworkRecord> {
        self.networks
            .borrow()
            .iter()
            .filter(|(_, known)| is_wanted(known))
            .map(|(id, known)| (id.clone(), known.clone()))
            .collect()
    }

    /// Returns whether any Docker network represents the named network `name`.
    pub(crate) fn has_named(&self, name: &str) -> bool {
        self.networks
            .borrow()
            .values()
            .any(|known| known.is_named() && known.name.as_deref() == Some(name))
    }

    /// Returns how often [`Self::remove`] has been called.
    pub(crate) fn removals(&self) -> usize {
        self.removals.load(Ordering::SeqCst)
    }

    /// Returns the IDs of all networks.
    #[must_use]
    pub fn ids(&self) -> Vec<DockerNetworkId> {
        self.networks.borrow().keys().cloned().collect()
    }

    /// Adds a network, unless it is known.
    pub(crate) fn add(&self, id: &DockerNetworkId, known: DockerNetworkRecord) {
        self.update(|networks| {
            networks.entry(id.clone()).or_insert(known);
        });
    }

    /// Changes a network, if it is known.
    pub(crate) fn change(
        &self,
        id: &DockerNetworkId,
        change: impl FnOnce(&mut DockerNetworkRecord),
    ) {
        self.update(|networks| {
            if let Some(known) = networks.get_mut(id) {
                change(known);
            }
        });
    }

    /// Removes a network, and returns it.
    pub(crate) fn remove(&self, id: &DockerNetworkId) -> Option<DockerNetworkRecord> {
        self.removals.fetch_add(1, Ordering::SeqCst);
        let mut removed = None;
        self.update(|networks| removed = networks.remove(id));
        removed
    }

    fn update(&self, act: impl FnOnce(&mut BTreeMap<DockerNetworkId, DockerNetworkRecord>)) {
        // The file is written under the lock, so that the last change is the last to be saved.
        self.networks.send_modify(|networks| {
            let before = networks.clone();
            act(networks);

            let is_unsaved = self.is_unsaved.load(Ordering::SeqCst) || *networks != before;
            if is_unsaved
                && self.is_complete()
                && let Some(file) = &self.file
            {
                let saved = weave_os::file::replace(file, json!(networks).to_string());
                self.is_unsaved.store(saved.is_err(), Ordering::SeqCst);
                problems::record_failure("cannot save Docker's networks", saved);
            }
        });
    }
}

/// Option with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unrecognized value \"{value}\" for option {MULTICAST}")]
pub(crate) struct InvalidOption {
    value: String,
}

/// Reads the multicast option of a `CreateNetwork` request.
///
/// # Errors
/// Fails if the value is not a boolean.
pub(crate) fn multicast_of_request(
    options: Option<&Map<String, Value>>,
) -> Result<Option<bool>, InvalidOption> {
    let generic = options
        .and_then(|options| options.get(GENERIC)?.as_object())
        .into_iter()
        .flatten();

    multicast_of_options(generic.map(|(name, value)| {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        (name.as_str(), text)
    }))
}

/// Reads the multicast option from the options of a network.
///
/// # Errors
/// Fails if the value is not a boolean.
pub(crate) fn multicast_of_options<'a>(
    options: impl Iterator<Item = (&'a str, String)>,
) -> Result<Option<bool>, InvalidOption> {
    let mut multicast = None;

    for (name, value) in options {
        match name {
            MULTICAST => multicast = Some(boolean(&value).ok_or(InvalidOption { value })?),
            STATIC_ADDRESSES => {}
            _ => tracing::warn!(
                option = name,
                "ignoring an unknown option of a Docker network"
            ),
        }
    }

    Ok(multicast)
}

/// Parses a boolean like Go's `strconv.ParseBool`. An empty value counts as true.
fn boolean(text: &str) -> Option<bool> {
    weave_types::boolean(text).or(text.is_empty().then_some(true))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {

    use super::*;

    fn read(value: &Value) -> Result<Option<bool>, String> {
        multicast_of_request(value.as_object()).map_err(|e| e.to_string())
    }

    #[test]
    fn multicast_option_is_parsed() {
        assert_eq!(multicast_of_request(None), Ok(None));
        assert_eq!(read(&json!({"other": 1})), Ok(None));

        for (text, expected) in [
            ("", true),
            ("true", true),
            ("1", true),
            ("F", false),
            ("false", false),
        ] {
            let options = json!({GENERIC: {MULTICAST: text, "else": "x"}});
            assert_eq!(read(&options), Ok(Some(expected)), "{text:?}");
        }

        let error = "unrecognized value \"maybe\" for option works.weave.multicast";
        assert_eq!(
            read(&json!({GENERIC: {MULTICAST: "maybe"}})),
            Err(error.to_owned())
        );
        assert_eq!(read(&json!({GENERIC: null})), Ok(None));
    }

    #[test]
    fn networks_are_read_from_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("networks.json");
        let networks = DockerNetworkStore::load(file.clone());
        let known = DockerNetworkRecord {
            multicast: Some(true),
            held: "10.40.0.0/22".parse().ok(),
            ..DockerNetworkRecord::default()
        };

        let [a, b, c] = ["a", "b", "c"].map(DockerNetworkId::new);
        networks.add(&a, known.clone());
        networks.add(&b, DockerNetworkRecord::default());
        networks.remove(&b);
        networks.remove(&c);

        let again = DockerNetworkStore::load(file.clone());
        assert_eq!((again.get(&a), again.get(&b)), (Some(known), None));
    }

    #[test]
    fn a_damaged_file_stays_until_docker_has_listed_the_networks() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("networks.json");
        std::fs::write(&file, "nonsense").unwrap();
        let id = DockerNetworkId::new("a");

        let networks = DockerNetworkStore::load(file.clone());
        networks.add(&id, DockerNetworkRecord::default());
        assert!(!networks.is_complete());
        assert!(!DockerNetworkStore::load(file.clone()).is_complete());

        networks.mark_complete();
        assert!(networks.is_complete() && DockerNetworkStore::load(file).contains(&id));
    }

    #[test]
    fn a_failed_save_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("later/networks.json");
        let id = DockerNetworkId::new("a");

        let networks = DockerNetworkStore::load(file.clone());
        networks.add(&id, DockerNetworkRecord::default());
        std::fs::create_dir(dir.path().join("later")).unwrap();
        networks.mark_complete();

        assert!(DockerNetworkStore::load(file).contains(&id));
    }
}
