//! Record of one interface of a container. No I/O.
//!
//! A `Record` has all that is needed to make the interface again: its `EndpointContainer`, its
//! addresses, and the user's `Options` and `UserChoices`. Its `Runtime` decides who may change the
//! interface, and how long it keeps its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::v1::schema;
use weave_container_net::attach::Interface;
use weave_container_net::container;
use weave_host_net::bandwidth::BandwidthLimits;
use weave_host_net::bridge::is_port;
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_names::entry::NameScope;
use weave_netlink::NetError;
use weave_netlink::link::Link;
use weave_policy::records::Endpoint;
use weave_policy::workload::{Labels, Workload};
use weave_types::address::IpNetwork;
use weave_types::hostname::Hostname;
use weave_types::network::NetworkName;
use weave_types::owner::OwnerId;
use weave_types::sources::Sources;

use crate::control::AddressLifetime;
use crate::replicas::ComposeService;
use crate::{ContainerFiles, Error, SavedNamespace};

/// Minimum length of an ID prefix that is accepted as a name of its container.
const SHORT_ID: usize = 12;

/// Saved description of an interface: enough to make it again, and to find it by its container's name.
///
/// The version before saved only `addresses` and `options`, of Docker containers that `weave attach` had attached. With
/// the defaults, such a record is that of a stopped container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = EndpointRecord)]
pub struct Record {
    /// Owner of the addresses and of the names in WeaveDNS.
    #[schema(value_type = String)]
    pub owner: OwnerId,
    /// Runtime or command that has requested the interface.
    pub runtime: Runtime,
    /// Name of the host end; empty for a Docker container that has stopped.
    pub port: String,
    /// Container, as its runtime describes it.
    #[schema(value_type = Object)]
    pub container: EndpointContainer,
    /// Container end.
    #[schema(value_type = Object)]
    pub interface: Interface,
    /// Addresses, without the IPv6 addresses that they imply.
    pub addresses: Vec<Assigned>,
    /// Named network that each address was given for. Addresses on the default network have no entry.
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub network_names: BTreeMap<IpAddr, NetworkName>,
    /// Choices of the user.
    #[serde(flatten)]
    pub options: Options,
    /// Choices of the user that hold for each run of the container, however it is attached.
    #[schema(value_type = Object)]
    pub chosen: UserChoices,
    /// Addresses of the container's predecessors, for clients that still use them, if Docker's plugin had already given it
    /// another one. They are among `addresses`, but are not on the interface.
    #[schema(value_type = Vec<schema::Network>)]
    pub inherited: Vec<IpNetwork>,
    /// The inherited address that has the container's names in place of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schema::Network>)]
    pub lasting: Option<IpNetwork>,
    /// Whether the container has yet to join its service, so that no client knows its own address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_newcomer: bool,
}

/// Choices of the user for one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserChoices {
    /// Value of `--allow-source`, which overrides the label.
    pub sources: Option<Sources>,
    /// Names added with `weave dns-add`. Each comes with the addresses that it resolves to: a single
    /// address, the container's addresses in a subnet, or all of its addresses for `None`.
    pub names: BTreeSet<(String, Option<IpNetwork>)>,
}

/// Way in which a container is attached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// `weave attach` with a Docker container, which gets its addresses again at each start.
    #[default]
    Docker,
    /// `weave attach` with any other network namespace.
    Namespace,
    /// Docker API proxy.
    Proxy,
    /// Docker network plugin. Docker gets the addresses, and configures the container end.
    Plugin,
    /// CNI or netavark.
    Cni,
    /// Weave Net, or a daemon whose records are lost.
    Unknown,
}

impl Runtime {
    /// Returns whether the interface is made again whenever Docker starts the container.
    #[must_use]
    pub fn follows_docker(self) -> bool {
        matches!(self, Self::Docker | Self::Proxy)
    }

    /// Returns how long the interface keeps its addresses.
    pub(crate) fn lifetime(self) -> AddressLifetime {
        if self.follows_docker() {
            AddressLifetime::UntilContainerEnds
        } else {
            AddressLifetime::UntilReleased
        }
    }

    /// Returns whether the runtime manages the interface, so that only it may add or remove addresses.
    #[must_use]
    pub fn owns_interface(self) -> bool {
        matches!(self, Self::Plugin | Self::Cni)
    }
}

/// Container, as its runtime describes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointContainer {
    /// ID in the runtime, or `netns:NAME`. For an interface of Docker's plugin, it is empty until the daemon
    /// learns which container the interface belongs to.
    pub id: String,
    /// Name by which the user knows the container.
    pub name: String,
    /// Further names that commands accept, such as the Compose service.
    pub aliases: Vec<String>,
    /// Compose service that it is a replica of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_of: Option<ComposeService>,
    /// Whether a deployment keeps it out of that service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unlisted: bool,
    /// Network namespace, if it is known.
    pub namespace: Option<SavedNamespace>,
    /// Name and labels in network policy, if they are known.
    pub labels: Option<Endpoint>,
    /// Bandwidth limits that the runtime asks for.
    pub limits: Option<BandwidthLimits>,
    /// Additional source addresses that the container's label allows.
    pub sources: Sources,
    /// Whether the address that Docker gave the plugin was chosen by the user.
    pub has_fixed_address: bool,
    /// Whether the user chose the MAC address. Its presence doesn't show that, because Docker always passes
    /// one to the IPAM driver.
    pub has_chosen_mac: bool,
    /// Whether the user has turned IPv6 off in the container, so that it gets no implied addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ipv6_off: bool,
    /// Whether the container may route for an inner network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_route: bool,
    /// Names for WeaveDNS.
    pub dns_names: Vec<String>,
    /// Hosts file and `resolv.conf`.
    pub files: ContainerFiles,
}

/// Address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Assigned {
    /// Address with the prefix length of its subnet.
    #[schema(value_type = schema::Network)]
    pub cidr: IpNetwork,
    /// Whether weave has chosen the address; another one of the subnet may then replace it.
    pub allocated: bool,
}

impl Assigned {
    /// Address that weave has not chosen.
    pub(crate) fn given(cidr: IpNetwork) -> Self {
        Self {
            cidr,
            allocated: false,
        }
    }
}

/// Options of `weave attach`, or of the Docker API proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = AttachOptions)]
pub struct Options {
    /// Whether 224.0.0.0/4 is routed through the interface.
    pub multicast_route: bool,
    /// Whether the container's names are registered in WeaveDNS.
    pub dns: bool,
    /// Whether WeaveDNS is the container's first nameserver.
    pub nameserver: bool,
    /// Whether the container's hosts file lists its addresses.
    pub rewrite_hosts: bool,
    /// Additional lines of the hosts file, as `name:address`.
    pub add_hosts: Vec<String>,
    /// Limits of `--rate` and `--burst`, which override those of the runtime.
    #[schema(value_type = Option<Object>)]
    pub bandwidth: Option<BandwidthLimits>,
}

impl EndpointContainer {
    /// Returns whether `name` is this container's name, alias, ID or a long enough prefix of its ID.
    #[must_use]
    pub fn is_called(&self, name: &str) -> bool {
        let is_id = name.len() >= SHORT_ID && is_runtime_id(&self.id) && self.id.starts_with(name);
        let mut names = [&self.id, &self.name].into_iter().chain(&self.aliases);
        !name.is_empty() && (is_id || names.any(|own| own == name))
    }

    /// Returns whether the network namespace is known, and may still exist; see [`SavedNamespace::may_exist`].
    pub(crate) fn may_run(&self) -> bool {
        self.namespace
            .as_ref()
            .is_some_and(SavedNamespace::may_exist)
    }

    /// Returns whether the network namespace is known, but no longer at its path.
    pub(crate) fn is_lost(&self) -> bool {
        self.namespace.is_some() && !self.may_run()
    }

    /// Returns whether both are known to be in the same network namespace.
    #[must_use]
    pub fn shares_namespace(&self, other: &Self) -> bool {
        let both = self.namespace.as_ref().zip(other.namespace.as_ref());
        both.is_some_and(|(own, other)| own.is(other))
    }

    /// Sets the labels. `inherited` lists the keys whose values may come from the container's image.
    ///
    /// # Errors
    /// If network policy cannot use them.
    pub fn set_labels(
        &mut self,
        labels: Labels,
        inherited: &BTreeSet<String>,
    ) -> Result<(), Error> {
        let workload = Workload::of_docker(&self.name, labels, inherited).map_err(Error::Labels)?;
        self.labels = Some(Endpoint::of_container(workload));
        Ok(())
    }

    /// Records that the container is known to have no labels.
    pub(crate) fn set_no_labels(&mut self) {
        let workload = Workload::of_container(&self.name, Labels::new());
        self.labels = workload.ok().map(Endpoint::of_container);
    }
}

/// Returns whether the text is the full ID of a container of Docker, podman or containerd.
pub(crate) fn is_runtime_id(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the container's identity, which is stored in the interface alias of its port.
pub(crate) fn identity(port: &Link) -> Option<PortIdentity> {
    port.identity()
}

impl Record {
    /// Returns whether the container has stopped, and gets this interface again when Docker starts it.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.port.is_empty() || (self.runtime.follows_docker() && self.container.is_lost())
    }

    /// Describes the first interface for a running container that is known only by its namespace.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub async fn of_namespace(found: &container::Container) -> Result<Self, NetError> {
        Ok(Self {
            owner: found.id.as_str().into(),
            runtime: Runtime::Namespace,
            port: found.port(),
            container: EndpointContainer {
                id: found.id.clone(),
                name: found.id.clone(),
                aliases: vec![found.display.clone()],
                namespace: Some(SavedNamespace::of(&found.ns, &found.path).await?),
                ..EndpointContainer::default()
            },
            ..Self::default()
        })
    }

    pub(crate) fn from_saved(key: &str, value: serde_json::Value) -> serde_json::Result<Self> {
        let mut record: Self = serde_json::from_value(value)?;
        if record.owner.is_empty() && record.port.is_empty() {
            record.owner = key.into();
            record.container.id = key.to_owned();
        }
        Ok(record)
    }

    /// Returns the key of the record, which is normally its owner. Docker doesn't tell its plugin who the
    /// owner is, so plugin records use the port's name.
    #[must_use]
    pub fn key(&self) -> &str {
        match self.runtime {
            Runtime::Plugin => &self.port,
            _ => &self.owner,
        }
    }

    /// Returns the addresses, without the IPv6 addresses that they imply.
    #[must_use]
    pub fn networks(&self) -> Vec<IpNetwork> {
        self.addresses.iter().map(|address| address.cidr).collect()
    }

    /// Returns the bandwidth limits in force.
    #[must_use]
    pub fn limits(&self) -> BandwidthLimits {
        let limits = self.options.bandwidth.or(self.container.limits);
        limits.unwrap_or_default()
    }

    /// Returns the additional source addresses in force.
    #[must_use]
    pub fn sources(&self) -> &Sources {
        self.chosen
            .sources
            .as_ref()
            .unwrap_or(&self.container.sources)
    }

    /// Returns the scope of the container's names.
    #[must_use]
    pub fn scope(&self) -> NameScope {
        let labels = self.container.labels.as_ref();
        labels.map_or_else(NameScope::default, |labels| {
            NameScope::of(&labels.workload.namespace)
        })
    }

    /// Returns whether a link is the port of this record, and not a later one with its name.
    #[must_use]
    pub fn has(&self, port: &Link) -> bool {
        // Check the name's prefix too, so that no record can make weave treat another program's
        // interface as its own.
        is_port(&port.name)
            && port.name == self.port
            && identity(port).is_none_or(|found| Some(found.mac) == self.interface.mac)
    }

    /// Returns whether a link is this record's port after another program has renamed it.
    pub(crate) fn had_as_port(&self, link: &Link) -> bool {
        !is_port(&link.name)
            && identity(link).is_some_and(|found| Some(found.mac) == self.interface.mac)
    }

    /// Adds an address, unless the record has it.
    pub(crate) fn assign(&mut self, new: Assigned) {
        if self
            .addresses
            .iter()
            .all(|own| own.cidr.ip() != new.cidr.ip())
        {
            self.addresses.push(new);
        }
    }

    /// Returns whether the daemon knows which container has the interface.
    pub(crate) fn is_described(&self) -> bool {
        !self.container.id.is_empty()
    }

    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.cidr.ip() == ip)
    }

    /// Adds the address of a predecessor. A newcomer's names move to it.
    pub(crate) fn inherit(&mut self, cidr: IpNetwork) {
        let is_own = self.has_address(cidr.ip());
        if std::mem::take(&mut self.is_newcomer) && !is_own {
            self.lasting = Some(cidr);
        }

        if !is_own {
            self.inherited.push(cidr);
            self.assign(Assigned {
                cidr,
                allocated: true,
            });
        }
    }

    /// Returns the addresses of the interface itself.
    pub(crate) fn own_addresses(&self) -> impl Iterator<Item = &Assigned> {
        self.addresses
            .iter()
            .filter(|own| !self.inherited.contains(&own.cidr))
    }

    pub(crate) fn own_ipv4(&self) -> Option<IpNetwork> {
        let mut own = self.own_addresses().map(|own| own.cidr);
        own.find(IpNetwork::is_ipv4)
    }

    /// Returns the addresses that get the container's DNS names.
    pub fn named_addresses(&self) -> impl Iterator<Item = &Assigned> {
        self.addresses.iter().filter(|own| match self.lasting {
            Some(lasting) if own.cidr.is_ipv4() => own.cidr == lasting,
            _ => !self.inherited.contains(&own.cidr),
        })
    }

    /// Returns the IPv4 addresses that clients may have looked up, beginning with the named ones.
    pub(crate) fn known_addresses(&self) -> Vec<IpNetwork> {
        let named = self.named_addresses().map(|own| own.cidr);
        let others = self.inherited.iter().copied();

        named
            .filter(|own| own.is_ipv4() && !self.is_newcomer)
            .chain(others.filter(|former| Some(*former) != self.lasting))
            .collect()
    }

    /// Returns the addresses that an entry of [`UserChoices::names`] resolves to.
    pub(crate) fn addresses_at(&self, place: Option<IpNetwork>) -> Vec<IpAddr> {
        let own = self.named_addresses().map(|own| own.cidr.ip());
        match place {
            Some(single) if single == IpNetwork::from(single.ip()) => vec![single.ip()],
            Some(subnet) => own.filter(|own| subnet.contains(*own)).collect(),
            None => own.collect(),
        }
    }

    /// Returns the names that the container gets automatically on named networks, as it would on a Docker
    /// bridge network.
    pub(crate) fn implicit_names(&self) -> Vec<&str> {
        let container = &self.container;
        if !self.options.dns || !is_runtime_id(&container.id) {
            return Vec::new();
        }

        let mut names = vec![container.name.as_str()];
        names.extend(container.id.get(..SHORT_ID));

        // Other runtimes report the aliases for each network separately, so don't add them here.
        if self.runtime.follows_docker() {
            names.push(&container.files.hostname);
            names.extend(container.aliases.iter().map(String::as_str));
        }

        names.retain(|name| name.parse::<Hostname>().is_ok());
        names
    }

    /// Returns the entries for WeaveDNS.
    pub(crate) fn dns_entries(&self) -> BTreeSet<(IpAddr, &str)> {
        let own: &[String] = if self.options.dns {
            &self.container.dns_names
        } else {
            &[]
        };
        let added = self.chosen.names.iter().map(|(name, place)| (name, *place));

        let mut entries = BTreeSet::new();
        for (name, place) in own.iter().map(|name| (name, None)).chain(added) {
            entries.extend(
                self.addresses_at(place)
                    .into_iter()
                    .map(|ip| (ip, name.as_str())),
            );
        }

        entries
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_the_version_before_is_that_of_a_stopped_container() {
        let saved = serde_json::json!({
            "addresses": [{"cidr": "10.32.0.1/12", "allocated": true}],
            "multicast_route": true, "dns": true, "rewrite_hosts": false, "add_hosts": ["db:10.0.0.7"],
            "bandwidth": {"ingress": {"rate": 8000, "burst": 0}, "egress": {"rate": 8000, "burst": 0}},
        });

        let record = Record::from_saved("abc", saved).unwrap();
        assert_eq!(
            (record.key(), record.runtime, record.port.as_str()),
            ("abc", Runtime::Docker, "")
        );
        assert_eq!(record.networks(), ["10.32.0.1/12".parse().unwrap()]);
        assert_eq!(record.limits().to_string(), "rate=8kbit");

        let again = Record::from_saved("abc", serde_json::to_value(&record).unwrap());
        assert_eq!(again.unwrap(), record);
    }

    #[test]
    fn a_line_of_successors_passes_on_only_the_first_address() {
        let address = |host: u8| format!("10.40.0.{host}/22").parse::<IpNetwork>().unwrap();
        let mut known = vec![address(2)];

        for host in [3, 4, 2, 5] {
            let mut successor = Record {
                is_newcomer: true,
                ..Record::default()
            };
            successor.assign(Assigned::given(address(host)));
            assert_eq!(successor.known_addresses(), []);

            known.into_iter().for_each(|old| successor.inherit(old));
            known = successor.known_addresses();
            assert_eq!(known, [address(2)]);
            assert_eq!(successor.addresses_at(None), [address(2).ip()]);
            assert_eq!(successor.own_ipv4(), Some(address(host)));
        }
    }

    #[test]
    fn a_short_beginning_of_an_id_is_no_name() {
        let container = EndpointContainer {
            id: "db".repeat(32),
            name: "shop-web-1".to_owned(),
            aliases: vec!["web".to_owned()],
            ..EndpointContainer::default()
        };

        for (name, is_called) in [
            ("shop-web-1", true),
            ("web", true),
            ("dbdbdbdbdbdb", true),
            ("db", false),
            ("", false),
        ] {
            assert_eq!(container.is_called(name), is_called, "{name}");
        }
    }
}
