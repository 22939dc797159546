//! `DockerContainer` is weave's view of a container, parsed from the Docker engine's response to
//! `GET /containers/ID/json`. The private types below mirror the parts of that JSON that weave
//! uses.
//!
//! Every field but the ID may be missing or null, so that older and newer engines, and compatible
//! ones such as Podman, can all be read.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use nix::sys::signal::Signal;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use weave_containers::{ContainerId, DockerNetworkId, EndpointId, ImageConfig};
use weave_policy::published::PublishedPort;

use crate::proxy::rules::{self, NotAttached, WeaveCidr};
use crate::sandbox::ContainerPrivileges;

/// Directory in containers at which the wait program is mounted (control.md 4.4).
pub(crate) const WAIT_MOUNT: &str = "/w";
/// Program that waits for the interface; first word of the entrypoint of attached containers
/// (control.md 4.4).
pub(crate) const WAIT_PROGRAM: &str = "/w/w";

/// Container that the Docker engine has described.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "InspectResponse")]
pub struct DockerContainer {
    /// Full ID, 64 hexadecimal digits.
    pub id: ContainerId,
    /// Name without its leading slash; empty if the engine gives none.
    pub name: String,
    /// Labels of the container and its image; see [`Self::inherited_labels`].
    pub labels: BTreeMap<String, String>,
    /// ID of the image.
    pub(crate) image_id: String,
    /// Settings of the image; `None` if they are unknown.
    pub(crate) image: Option<ImageConfig>,
    /// True while the main process runs.
    pub running: bool,
    /// True if the container is paused or unlisted, or has a health check that it has not passed.
    pub(crate) is_unready: bool,
    /// Number of the signal that `docker stop` sends first.
    pub(crate) stop_signal: i32,
    /// Value of `--stop-timeout`, in seconds; 0 if there is none.
    pub(crate) stop_timeout: u64,
    /// Process ID of the main process while the container runs.
    pub pid: Option<u32>,
    /// Host name, possibly with a domain.
    pub(crate) hostname: Option<String>,
    /// Domain of the host name, if given separately.
    pub(crate) domain: Option<String>,
    /// File on the host that is mounted as the container's `/etc/hosts`.
    pub(crate) hosts_file: Option<PathBuf>,
    /// File on the host that is mounted as the container's `/etc/resolv.conf`.
    pub(crate) resolv_conf: Option<PathBuf>,
    /// The engine's directory for the container, if this description was read there.
    pub(crate) directory: Option<PathBuf>,
    /// Values of `--add-host`, as `name:address`.
    pub(crate) extra_hosts: Vec<String>,
    /// Values of `--dns`.
    pub(crate) dns: Vec<String>,
    /// Value of `--network`.
    pub network_mode: String,
    /// Whether Docker may restart the container when it exits.
    pub has_restart_policy: bool,
    /// Whether the container has exited, and Docker is about to start it again.
    pub(crate) is_restarting: bool,
    pub(crate) privileges: ContainerPrivileges,
    /// Environment variables, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// The entrypoint's program and arguments. Docker appends the container's command to them.
    pub(crate) entrypoint: Vec<String>,
    /// True if the directory of the wait program is mounted, other than by a `VOLUME` of the image.
    pub(crate) has_wait_mount: bool,
    /// Endpoints on Docker networks.
    pub(crate) endpoints: Vec<NetworkEndpoint>,
    /// Whether the user has chosen a MAC address, on any network.
    pub(crate) has_chosen_mac: bool,
    /// File on which Docker has mounted the network namespace.
    pub(crate) netns_path: String,
    /// Ports that are published while the container runs.
    pub(crate) published: Vec<PublishedPort>,
}

/// Endpoint of a container on one Docker network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NetworkEndpoint {
    /// `None` until Docker has created the endpoint.
    #[serde(rename = "EndpointID", with = "crate::empty_as_none")]
    pub(crate) id: Option<EndpointId>,
    /// `None` before the container's first start.
    #[serde(rename = "NetworkID", with = "crate::empty_as_none")]
    pub(crate) network_id: Option<DockerNetworkId>,
    pub(crate) aliases: Option<Vec<String>>,
    /// All names for Docker's own DNS server (since API 1.44).
    #[serde(rename = "DNSNames")]
    pub(crate) dns_names: Option<Vec<String>>,
    /// Values of `--link`, as `container:alias`.
    pub(crate) links: Option<Vec<String>>,
    pub(crate) gateway: Option<String>,
    /// Value of `gw-priority` (since API 1.48).
    pub(crate) gw_priority: Option<i64>,
    pub(crate) mac_address: Option<String>,
    /// MAC address that the user has chosen. It appears only in the engine's files, since Docker
    /// 25, and not in the API.
    pub(crate) desired_mac_address: Option<String>,
    /// Name of the network.
    #[serde(skip)]
    pub(crate) network: String,
    #[serde(rename = "IPAddress", deserialize_with = "address_if_valid")]
    pub(crate) address: Option<Ipv4Addr>,
    #[serde(rename = "GlobalIPv6Address", deserialize_with = "address_if_valid")]
    pub(crate) ipv6_address: Option<IpAddr>,
    #[serde(rename = "IPAMConfig")]
    pub(crate) given: Option<GivenAddresses>,
}

/// Reads an address. Docker writes an empty string or null for none.
fn address_if_valid<'de, T: FromStr, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    Ok(text.and_then(|text| text.parse().ok()))
}

impl NetworkEndpoint {
    /// Returns whether this is an endpoint of the network with this ID and name. Before a
    /// container's first start, Docker only records what the user typed, which may be the name or a
    /// prefix of the ID.
    pub(crate) fn is_on(&self, id: &DockerNetworkId, name: &str) -> bool {
        self.network_id.as_ref() == Some(id)
            || self.network == name
            || (!self.network.is_empty() && id.as_str().starts_with(&self.network))
    }

    pub(crate) fn mac(&self) -> Option<weave_netlink::Mac> {
        weave_netlink::parse_mac(self.mac_address.as_deref()?)
    }

    /// Returns whether the user has chosen the IPv4 address.
    pub(crate) fn has_fixed_address(&self) -> bool {
        let given = self.given.as_ref().and_then(|given| given.ipv4.as_ref());

        given.is_some_and(|address| !address.is_empty())
    }
}

/// Addresses of `--ip` and `--ip6`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct GivenAddresses {
    #[serde(rename = "IPv4Address")]
    pub(crate) ipv4: Option<String>,
}

impl DockerContainer {
    /// True if the container was created through the Docker API proxy. The entrypoint alone is no
    /// evidence, because an image could join the network by choosing it.
    #[must_use]
    pub fn waits_for_weave(&self) -> bool {
        self.uses_wait_program() && self.has_wait_mount
    }

    /// True if the container's entrypoint starts with the wait program.
    #[must_use]
    pub fn uses_wait_program(&self) -> bool {
        self.entrypoint.first().map(String::as_str) == Some(WAIT_PROGRAM)
    }

    /// True if `text` is the container's name, or its short or full ID. Docker itself accepts any
    /// prefix of an ID, so a name like `db` may match another container's ID by chance.
    #[must_use]
    pub fn has_name_or_id(&self, text: &str) -> bool {
        self.name == text || (text.len() >= 12 && self.id.as_str().starts_with(text))
    }

    /// Host name with its domain, or `None` without a domain (cli.md 4.8).
    #[must_use]
    pub fn fqdn(&self) -> Option<String> {
        let host = self.hostname.as_deref().unwrap_or_default();
        let whole = match &self.domain {
            Some(domain) => format!("{host}.{domain}"),
            // Docker does not split a full name given with --hostname.
            None => host.to_owned(),
        };

        let name = whole.trim_end_matches('.');
        let (host, domain) = name.split_once('.')?;
        (!host.is_empty() && !domain.is_empty()).then(|| name.to_owned())
    }

    /// True unless the container was created with `WEAVE_DNS=none`.
    #[must_use]
    pub(crate) fn wants_dns(&self) -> bool {
        rules::wants_dns(&self.env)
    }

    /// Returns the addresses that `WEAVE_CIDR` asks for.
    ///
    /// # Errors
    /// The reason why the container should not be attached.
    pub(crate) fn requested_addresses(
        &self,
        default_ipalloc: bool,
    ) -> Result<WeaveCidr, NotAttached> {
        rules::requested_addresses(&self.network_mode, &self.env, default_ipalloc)
    }
}

/// The engine's JSON description of a container. Old engines list `volumes`, and newer ones
/// `mounts`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectResponse {
    id: ContainerId,
    #[serde(default)]
    name: String,
    #[serde(default)]
    image: String,
    #[serde(default)]
    state: InspectedState,
    #[serde(default)]
    config: Config,
    #[serde(default)]
    host_config: HostConfig,
    #[serde(default)]
    hosts_path: String,
    #[serde(default)]
    resolv_conf_path: String,
    #[serde(default)]
    network_settings: NetworkSettings,
    #[serde(default)]
    mounts: Option<Vec<InspectedMount>>,
    #[serde(default)]
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedState {
    running: bool,
    restarting: bool,
    paused: bool,
    pid: i64,
    health: Option<InspectedHealth>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedHealth {
    status: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Config {
    hostname: String,
    domainname: String,
    mac_address: Option<String>,
    stop_signal: Option<Value>,
    stop_timeout: Option<i64>,
    env: Option<Vec<String>>,
    #[serde(deserialize_with = "crate::labels::bounded")]
    labels: Option<BTreeMap<String, String>>,
    exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    /// Old images have a single string.
    entrypoint: Option<StringOrList>,
}

/// String or list of strings.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum StringOrList {
    One(String),
    Several(Vec<String>),
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    extra_hosts: Option<Vec<String>>,
    dns: Option<Vec<String>>,
    network_mode: Option<String>,
    restart_policy: Option<RestartPolicy>,
    port_bindings: Option<PortMap>,
    publish_all_ports: bool,
    #[serde(flatten)]
    privileges: ContainerPrivileges,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartPolicy {
    name: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Option<NetworkEndpoint>>>,
    ports: Option<PortMap>,
    sandbox_key: String,
}

/// Bindings by `PORT/PROTOCOL`.
#[derive(Deserialize, Default)]
struct PortMap(BTreeMap<String, Option<Vec<PortBinding>>>);

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct PortBinding {
    /// Empty for all addresses of both families.
    host_ip: String,
    /// Port number on the host. It doesn't parse as a number until Docker has chosen one.
    host_port: String,
}

impl PortMap {
    fn published(&self) -> Vec<PublishedPort> {
        let mut all = Vec::new();

        for (target, bindings) in &self.0 {
            for binding in bindings.iter().flatten() {
                let Ok(target) = target.parse() else { continue };
                let number = binding.host_port.parse().unwrap_or(PublishedPort::PENDING);
                let addresses: Vec<IpAddr> = match binding.host_ip.parse() {
                    Ok(address) => vec![address],
                    Err(_) => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
                };
                all.extend(addresses.into_iter().map(|ip| PublishedPort {
                    frontend: (ip, number).into(),
                    target,
                }));
            }
        }

        all
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedMount {
    destination: String,
    r#type: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

/// Returns the number of a signal that is given as `3`, `quit`, `SIGQUIT` or `SIGRTMIN+3`.
fn signal_number(signal: &Value) -> Option<i32> {
    /// Docker's number for `SIGRTMIN`, whatever the C library.
    const RTMIN: i32 = 34;

    let Some(text) = signal.as_str() else {
        return signal.as_i64()?.try_into().ok();
    };

    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    if let Some(offset) = name.strip_prefix("RTMIN") {
        return RTMIN.checked_add(offset.parse().unwrap_or(0));
    }

    match format!("SIG{name}").parse::<Signal>() {
        Ok(signal) => Some(signal as i32),
        Err(_) => name.parse().ok(),
    }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn absolute_path(text: String) -> Option<PathBuf> {
    Some(PathBuf::from(text)).filter(|path| path.is_absolute())
}

impl InspectResponse {
    /// Returns whether the directory of the wait program is mounted. A writable volume doesn't
    /// count, because an image can declare one itself.
    fn has_wait_mount(&self) -> bool {
        let is_mounted = self.mounts.iter().flatten().any(|mount| {
            mount.destination == WAIT_MOUNT && !(mount.r#type == "volume" && mount.is_writable)
        });
        is_mounted
            || self
                .volumes
                .as_ref()
                .is_some_and(|volumes| volumes.contains_key(WAIT_MOUNT))
    }

    /// Takes the container's port bindings. If it isn't running yet, these are the requested
    /// bindings, because its policy rules must be ready before Docker binds the ports.
    fn take_ports(&mut self) -> PortMap {
        if self.state.running && !self.state.restarting {
            return self.network_settings.ports.take().unwrap_or_default();
        }

        let mut ports = self.host_config.port_bindings.take().unwrap_or_default();
        if self.host_config.publish_all_ports {
            for target in self
                .config
                .exposed_ports
                .take()
                .unwrap_or_default()
                .into_keys()
            {
                let chosen_by_docker = Some(vec![PortBinding::default()]);
                ports.0.entry(target).or_insert(chosen_by_docker);
            }
        }
        ports
    }
}

impl From<InspectResponse> for DockerContainer {
    fn from(mut wire: InspectResponse) -> Self {
        let has_wait_mount = wire.has_wait_mount();
        let ports = wire.take_ports();

        let networks = wire.network_settings.networks.into_iter().flatten();
        let endpoints: Vec<NetworkEndpoint> = networks
            .filter_map(|(network, endpoint)| {
                Some(NetworkEndpoint {
                    network,
                    ..endpoint?
                })
            })
            .collect();

        let desired_macs = endpoints
            .iter()
            .map(|endpoint| &endpoint.desired_mac_address);
        let has_chosen_mac = desired_macs
            .chain([&wire.config.mac_address])
            .any(|mac| mac.as_ref().is_some_and(|mac| !mac.is_empty()));

        let health = wire.state.health.unwrap_or_default().status;
        let is_unlisted = wire.name.ends_with(crate::placement::UNLISTED_SUFFIX);
        let stop_signal = wire.config.stop_signal.as_ref().and_then(signal_number);

        Self {
            id: wire.id,
            name: wire.name.trim_start_matches('/').to_owned(),
            labels: wire.config.labels.unwrap_or_default(),
            image_id: wire.image,
            published: ports.published(),
            netns_path: wire.network_settings.sandbox_key,
            image: None,
            running: wire.state.running && !wire.state.restarting,
            is_unready: is_unlisted
                || wire.state.paused
                || matches!(health.as_str(), "starting" | "unhealthy"),
            stop_signal: stop_signal.unwrap_or(libc::SIGTERM),
            // A negative timeout means no limit.
            stop_timeout: u64::try_from(wire.config.stop_timeout.unwrap_or(0)).unwrap_or(u64::MAX),
            pid: u32::try_from(wire.state.pid).ok().filter(|pid| *pid != 0),
            hostname: non_empty(wire.config.hostname),
            domain: non_empty(wire.config.domainname),
            hosts_file: absolute_path(wire.hosts_path),
            resolv_conf: absolute_path(wire.resolv_conf_path),
            directory: None,
            extra_hosts: wire.host_config.extra_hosts.unwrap_or_default(),
            dns: wire.host_config.dns.unwrap_or_default(),
            network_mode: wire.host_config.network_mode.unwrap_or_default(),
            has_restart_policy: wire
                .host_config
                .restart_policy
                .is_some_and(|policy| !matches!(policy.name.as_str(), "" | "no")),
            is_restarting: wire.state.restarting,
            privileges: wire.host_config.privileges,
            env: wire.config.env.unwrap_or_default(),
            entrypoint: match wire.config.entrypoint {
                Some(StringOrList::Several(args)) => args,
                Some(StringOrList::One(program_path)) => vec![program_path],
                None => Vec::new(),
            },
            has_wait_mount,
            endpoints,
            has_chosen_mac,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn fqdn_needs_a_host_and_a_domain() {
        for (hostname, domain, fqdn) in [
            ("web", "weave.local", Some("web.weave.local")),
            ("web.sub", "weave.local.", Some("web.sub.weave.local")),
            ("web.weave.local", "", Some("web.weave.local")),
            ("web", "", None),
            ("web.", "", None),
            ("", "weave.local", None),
            ("", "", None),
        ] {
            let container = DockerContainer {
                hostname: non_empty(hostname.to_owned()),
                domain: non_empty(domain.to_owned()),
                ..DockerContainer::default()
            };
            assert_eq!(container.fqdn().as_deref(), fqdn, "{hostname:?} {domain:?}");
        }
    }

    #[test]
    fn wait_program_and_its_mount_are_recognised() {
        let text = r#"{"Id":"a","Config":{"Hostname":"h","Entrypoint":["/w/w","x"],"Env":["WEAVE_CIDR=none"]},
            "HostConfig":{"NetworkMode":"default"},"Mounts":[{"Type":"bind","Destination":"/w"}],"Other":[1]}"#;
        let container: DockerContainer = serde_json::from_str(text).unwrap();

        assert!(container.uses_wait_program() && container.has_wait_mount);
        assert_eq!(container.hostname.as_deref(), Some("h"));
        assert_eq!(
            container.requested_addresses(true).unwrap_err(),
            NotAttached::Disabled
        );

        let old = r#"{"Id":"a","Config":{"Entrypoint":null,"Env":null},"HostConfig":{},"Volumes":{"/w":"/x"}}"#;
        let old: DockerContainer = serde_json::from_str(old).unwrap();
        assert!(
            !old.uses_wait_program() && old.has_wait_mount && old.requested_addresses(true).is_ok()
        );

        let none: DockerContainer =
            serde_json::from_str(r#"{"Id":"a","Volumes":null,"Mounts":[]}"#).unwrap();
        assert!(!none.has_wait_mount && none.requested_addresses(false).is_err());
    }

    #[test]
    fn exposed_ports_are_pending_before_the_start_if_all_are_to_be_published() {
        for publishes_all in [false, true] {
            let text = format!(
                r#"{{"Id":"a","Config":{{"ExposedPorts":{{"80/tcp":{{}}}}}},"HostConfig":{{"PublishAllPorts":{publishes_all}}}}}"#
            );
            let container: DockerContainer = serde_json::from_str(&text).unwrap();

            let is_pending = |port: &PublishedPort| port.is_pending() && port.target.number == 80;
            assert_eq!(container.published.iter().any(is_pending), publishes_all);
        }
    }

    #[test]
    fn a_container_without_networks_has_no_endpoints() {
        let text = r#"{"Id":"a","Name":"/x","NetworkSettings":{"Networks":null}}"#;
        let container: DockerContainer = serde_json::from_str(text).unwrap();
        assert!(container.endpoints.is_empty() && container.name == "x");
    }
}
