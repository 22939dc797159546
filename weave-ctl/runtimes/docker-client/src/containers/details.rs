//! Reply to `GET /containers/ID/json`. The engine's own files have nearly the same format.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use weave_containers::{ContainerId, DockerNetworkId, EndpointId};
use weave_netlink::{Mac, parse_mac};

use crate::Labels;
use crate::fields::{non_empty, nullable, parsed};

/// Inspected container.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", bound = "L: Deserialize<'de> + Default")]
pub struct ContainerDetails<L = Labels> {
    pub id: ContainerId,
    name: String,
    #[serde(rename = "Image")]
    pub image_id: String,
    pub state: ContainerState,
    /// Number of times that the restart policy has started the container.
    pub restart_count: u64,
    pub config: ContainerConfig<L>,
    pub host_config: HostConfig,
    pub network_settings: NetworkSettings,
    #[serde(deserialize_with = "nullable")]
    pub mounts: Vec<Mount>,
    /// Files on the host that are mounted in the container's `/etc`; `None` before its first start.
    #[serde(deserialize_with = "non_empty")]
    pub hostname_path: Option<PathBuf>,
    #[serde(deserialize_with = "non_empty")]
    pub hosts_path: Option<PathBuf>,
    #[serde(deserialize_with = "non_empty")]
    pub resolv_conf_path: Option<PathBuf>,
}

impl<L> ContainerDetails<L> {
    /// Returns the container's name without its slash.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }
}

/// State of a container's process.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerState {
    /// The engine's files don't have this summary of the flags.
    #[serde(default)]
    pub status: ContainerStatus,
    /// Also true while the container is paused or restarting.
    pub running: bool,
    pub restarting: bool,
    pub paused: bool,
    /// 0 without a process.
    pub pid: u32,
    pub exit_code: i64,
    /// Reason why the latest start has failed.
    #[serde(default, deserialize_with = "non_empty")]
    pub error: Option<String>,
    /// Time of the latest start, in the format of RFC 3339.
    #[serde(default)]
    pub started_at: String,
    /// `None` without a health check.
    pub health: Option<Health>,
}

/// State of a container, as `docker ps` shows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerStatus {
    Running,
    Paused,
    /// Ended, and about to be started again by its restart policy.
    Restarting,
    Exited,
    Dead,
    /// Created, being removed, or in a state that only some engines have.
    #[default]
    #[serde(other)]
    Other,
}

/// Results of a container's health check.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Health {
    pub status: HealthStatus,
    /// The latest runs, oldest first.
    #[serde(default, deserialize_with = "nullable")]
    pub log: Vec<HealthProbe>,
}

/// Verdict of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    Starting,
    Healthy,
    Unhealthy,
    #[serde(other)]
    Unchecked,
}

/// One run of a health check.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HealthProbe {
    pub output: String,
}

/// Settings that a container has from its user and its image.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", bound = "L: Deserialize<'de> + Default")]
pub struct ContainerConfig<L> {
    #[serde(deserialize_with = "non_empty")]
    pub hostname: Option<String>,
    #[serde(deserialize_with = "non_empty")]
    pub domainname: Option<String>,
    /// Name or ID by which the container has asked for its image.
    #[serde(default)]
    pub image: String,
    #[serde(deserialize_with = "nullable")]
    pub labels: L,
    /// Environment variables, as `NAME=VALUE`.
    #[serde(deserialize_with = "nullable")]
    pub env: Vec<String>,
    pub entrypoint: Option<StringOrList>,
    /// Value of `--mac-address`, up to Docker 28.
    #[serde(default, deserialize_with = "non_empty")]
    pub mac_address: Option<String>,
    pub stop_signal: Option<StopSignal>,
    /// In seconds; negative for no limit.
    pub stop_timeout: Option<i64>,
    /// The keys are `PORT/PROTOCOL`.
    #[serde(default, deserialize_with = "nullable")]
    pub exposed_ports: BTreeMap<String, IgnoredAny>,
    pub healthcheck: Option<HealthCheck>,
    /// Program and arguments that run the script of a health check; empty for `/bin/sh -c`.
    #[serde(default, deserialize_with = "nullable")]
    pub shell: Vec<String>,
}

/// String or list of strings. Old images have the former as their entrypoint.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum StringOrList {
    One(String),
    Several(Vec<String>),
}

/// Signal that `docker stop` sends first.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum StopSignal {
    Number(i32),
    /// As the user has written it: `3`, `quit`, `SIGQUIT` or `SIGRTMIN+3`.
    Text(String),
}

/// Definition of a health check. Docker leaves out what is not set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthCheck {
    /// `NONE`, or the kind of the command and its words.
    #[serde(deserialize_with = "nullable")]
    pub test: Vec<String>,
    /// In nanoseconds; 0 for Docker's default.
    pub interval: i64,
}

/// Settings of a container that depend on its host.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostConfig {
    /// Value of `--network`.
    pub network_mode: String,
    pub restart_policy: RestartPolicy,
    /// Ports that the user has asked to publish.
    #[serde(deserialize_with = "nullable")]
    pub port_bindings: PortMap,
    pub publish_all_ports: bool,
    /// Values of `--add-host`, as `name:address`.
    #[serde(default, deserialize_with = "nullable")]
    pub extra_hosts: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub dns: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    pub dns_search: Vec<String>,
    /// Values of `--sysctl`.
    #[serde(default, deserialize_with = "nullable")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(flatten)]
    pub privileges: ContainerPrivileges,
}

/// What a container's processes may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerPrivileges {
    pub privileged: bool,
    #[serde(deserialize_with = "nullable")]
    pub cap_add: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub cap_drop: Vec<String>,
    #[serde(deserialize_with = "non_empty")]
    pub pid_mode: Option<String>,
    /// OCI runtime; `None` for the default one.
    #[serde(default, deserialize_with = "non_empty")]
    pub runtime: Option<String>,
}

/// Value of `--restart`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RestartPolicy {
    #[serde(rename = "Name")]
    pub mode: RestartMode,
    /// 0 for no limit.
    #[serde(default)]
    pub maximum_retry_count: u64,
}

/// When Docker starts a container again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartMode {
    #[serde(alias = "")]
    No,
    Always,
    OnFailure,
    UnlessStopped,
    #[serde(other)]
    Other,
}

/// Bindings by `PORT/PROTOCOL`; `None` for a port that is only exposed.
pub type PortMap = BTreeMap<String, Option<Vec<PortBinding>>>;

/// Address on the host at which a port is published.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PortBinding {
    /// `None` for all addresses of both families.
    #[serde(default, deserialize_with = "parsed")]
    pub host_ip: Option<IpAddr>,
    /// A number, a range such as `80-89`, or empty until Docker has chosen one.
    pub host_port: String,
}

/// A container's place on Docker's networks.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkSettings {
    #[serde(rename = "Networks", deserialize_with = "endpoints")]
    pub endpoints: Vec<NetworkEndpoint>,
    /// Ports that are published while the container runs.
    #[serde(deserialize_with = "nullable")]
    pub ports: PortMap,
    /// File on which Docker has mounted the network namespace.
    pub sandbox_key: String,
}

/// Endpoint of a container on one network. In the engine's files, one that the user has given no
/// settings may have no fields at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkEndpoint {
    /// Name of the network. Until the container first starts, it is whichever name or ID the user
    /// gave.
    #[serde(skip)]
    pub network: String,
    /// `None` until Docker has created the endpoint.
    #[serde(rename = "EndpointID", deserialize_with = "non_empty")]
    pub id: Option<EndpointId>,
    /// `None` before the container's first start.
    #[serde(rename = "NetworkID", deserialize_with = "non_empty")]
    pub network_id: Option<DockerNetworkId>,
    pub aliases: Option<Vec<String>>,
    /// All names for Docker's own DNS server (since API 1.44).
    #[serde(rename = "DNSNames")]
    pub dns_names: Option<Vec<String>>,
    /// Values of `--link`, as `container:alias`.
    pub links: Option<Vec<String>>,
    pub driver_opts: Option<BTreeMap<String, String>>,
    #[serde(deserialize_with = "parsed")]
    pub gateway: Option<IpAddr>,
    /// Value of `gw-priority` (since API 1.48).
    pub gw_priority: Option<i64>,
    #[serde(deserialize_with = "non_empty")]
    pub mac_address: Option<String>,
    /// MAC address that the user has chosen. It appears only in the engine's files, since Docker
    /// 25, and not in the API.
    #[serde(deserialize_with = "non_empty")]
    pub desired_mac_address: Option<String>,
    #[serde(rename = "IPAddress", deserialize_with = "parsed")]
    pub address: Option<Ipv4Addr>,
    #[serde(rename = "GlobalIPv6Address", deserialize_with = "parsed")]
    pub ipv6_address: Option<IpAddr>,
    #[serde(rename = "IPAMConfig")]
    pub given: Option<GivenAddresses>,
}

impl NetworkEndpoint {
    /// Returns whether this is an endpoint of the network with this ID and name.
    #[must_use]
    pub fn is_on(&self, id: &DockerNetworkId, name: &str) -> bool {
        self.network_id.as_ref() == Some(id)
            || self.network == name
            || (!self.network.is_empty() && id.as_str().starts_with(&self.network))
    }

    /// Returns the MAC address, once the endpoint has one.
    #[must_use]
    pub fn mac(&self) -> Option<Mac> {
        parse_mac(self.mac_address.as_deref()?)
    }

    /// Returns whether the user has chosen the IPv4 address.
    #[must_use]
    pub fn has_fixed_address(&self) -> bool {
        self.given
            .as_ref()
            .is_some_and(|given| given.ipv4.is_some())
    }
}

fn endpoints<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NetworkEndpoint>, D::Error> {
    let by_network: BTreeMap<String, Option<NetworkEndpoint>> = nullable(deserializer)?;
    let named = by_network.into_iter().filter_map(|(network, endpoint)| {
        Some(NetworkEndpoint {
            network,
            ..endpoint?
        })
    });

    Ok(named.collect())
}

/// Values of `--ip`, `--ip6` and `--link-local-ip`. Docker leaves out what is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GivenAddresses {
    #[serde(rename = "IPv4Address", deserialize_with = "parsed")]
    pub ipv4: Option<IpAddr>,
    #[serde(rename = "IPv6Address", deserialize_with = "parsed")]
    pub ipv6: Option<IpAddr>,
    #[serde(rename = "LinkLocalIPs", deserialize_with = "nullable")]
    pub link_local: Vec<String>,
}

/// Volume or path of the host in a container.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mount {
    #[serde(rename = "Type", default)]
    pub kind: MountKind,
    /// `None` unless this is a volume.
    #[serde(rename = "Name", default, deserialize_with = "non_empty")]
    pub volume: Option<String>,
    /// Driver of a volume.
    #[serde(default)]
    pub driver: String,
    /// Path on the host; empty for a `tmpfs`.
    #[serde(default)]
    pub source: PathBuf,
    pub destination: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
}

/// Origin of a mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    Bind,
    Volume,
    #[default]
    #[serde(other)]
    Other,
}
