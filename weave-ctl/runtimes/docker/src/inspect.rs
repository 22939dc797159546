//! `DockerContainer` is weave's view of a container, made from the Docker engine's description.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde::Deserialize;
use weave_containers::{ContainerId, ImageConfig};
pub(crate) use weave_docker_client::containers::NetworkEndpoint;
use weave_docker_client::containers::{
    ContainerDetails, ContainerPrivileges, HealthStatus, Mount, MountKind, PortBinding, PortMap,
    RestartMode, StopSignal, StringOrList,
};
use weave_policy::published::PublishedPort;

use crate::labels::BoundedLabels;
use crate::weave_cidr::{self, NotAttached, WeaveCidr};

/// Directory in containers at which the wait program is mounted (control.md 4.4).
pub(crate) const WAIT_MOUNT: &str = "/w";
/// Program that waits for the interface; first word of the entrypoint of attached containers
/// (control.md 4.4).
pub(crate) const WAIT_PROGRAM: &str = "/w/w";

/// Container that the Docker engine has described.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "ContainerDetails<BoundedLabels>")]
pub struct DockerContainer {
    /// Full ID, 64 hexadecimal digits.
    pub id: ContainerId,
    /// Name without its leading slash.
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
    /// Whether the user has turned IPv6 off with `--sysctl`.
    pub(crate) has_ipv6_off: bool,
    /// Whether the container can set up an inner network, or has asked to forward packets.
    pub(crate) may_route: bool,
    /// File on which Docker has mounted the network namespace.
    pub(crate) netns_path: String,
    /// Ports that are published while the container runs.
    pub(crate) published: Vec<PublishedPort>,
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

    /// Returns the names that Docker gives the container's addresses in `/etc/hosts`.
    pub(crate) fn names_in_hosts_file(&self) -> Option<String> {
        let hostname = self.hostname.as_ref()?;
        let whole = match &self.domain {
            Some(domain) => format!("{hostname}.{domain}"),
            None => hostname.clone(),
        };

        Some(match whole.split_once('.') {
            Some((first, _)) => format!("{whole} {first}"),
            None => whole,
        })
    }

    /// True unless the container was created with `WEAVE_DNS=none`.
    #[must_use]
    pub(crate) fn wants_dns(&self) -> bool {
        weave_cidr::wants_dns(&self.env)
    }

    /// Returns the addresses that `WEAVE_CIDR` asks for.
    ///
    /// # Errors
    /// The reason why the container should not be attached.
    pub(crate) fn requested_addresses(
        &self,
        default_ipalloc: bool,
    ) -> Result<WeaveCidr, NotAttached> {
        weave_cidr::requested_addresses(&self.network_mode, &self.env, default_ipalloc)
    }
}

/// Returns the ports that a container publishes. If it isn't running yet, these are the requested
/// ones, because its policy rules must be ready before Docker binds the ports.
fn published_ports(details: &ContainerDetails<BoundedLabels>) -> Vec<PublishedPort> {
    if details.state.running && !details.state.restarting {
        return frontends(&details.network_settings.ports);
    }

    let mut ports = details.host_config.port_bindings.clone();
    if details.host_config.publish_all_ports {
        for target in details.config.exposed_ports.keys() {
            let chosen_by_docker = Some(vec![PortBinding::default()]);
            ports.entry(target.clone()).or_insert(chosen_by_docker);
        }
    }
    frontends(&ports)
}

fn frontends(ports: &PortMap) -> Vec<PublishedPort> {
    let mut all = Vec::new();

    for (target, bindings) in ports {
        for binding in bindings.iter().flatten() {
            let Ok(target) = target.parse() else { continue };
            let number = binding.host_port.parse().unwrap_or(PublishedPort::PENDING);
            let addresses: Vec<IpAddr> = match binding.host_ip {
                Some(address) => vec![address],
                None => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
            };
            all.extend(addresses.into_iter().map(|ip| PublishedPort {
                frontend: (ip, number).into(),
                target,
            }));
        }
    }

    all
}

fn signal_number(signal: &StopSignal) -> Option<i32> {
    /// Docker's number for `SIGRTMIN`, whatever the C library.
    const RTMIN: i32 = 34;

    let text = match signal {
        StopSignal::Number(number) => return Some(*number),
        StopSignal::Text(text) => text.to_ascii_uppercase(),
    };

    let name = text.trim_start_matches("SIG");
    if let Some(offset) = name.strip_prefix("RTMIN") {
        return RTMIN.checked_add(offset.parse().unwrap_or(0));
    }

    match format!("SIG{name}").parse::<Signal>() {
        Ok(signal) => Some(signal as i32),
        Err(_) => name.parse().ok(),
    }
}

/// Returns whether this is the directory of the wait program. A writable volume doesn't count,
/// because an image can declare one itself.
fn is_wait_mount(mount: &Mount) -> bool {
    mount.destination == WAIT_MOUNT && !(mount.kind == MountKind::Volume && mount.is_writable)
}

impl From<ContainerDetails<BoundedLabels>> for DockerContainer {
    fn from(details: ContainerDetails<BoundedLabels>) -> Self {
        let name = details.name().to_owned();
        let published = published_ports(&details);
        let (state, config, host_config) = (details.state, details.config, details.host_config);

        let endpoints = details.network_settings.endpoints;
        let has_chosen_mac = config.mac_address.is_some()
            || endpoints
                .iter()
                .any(|endpoint| endpoint.desired_mac_address.is_some());

        let is_set = |name: &str| {
            let value = host_config.sysctls.get(name);
            value.is_some_and(|value| value != "0")
        };
        let has_ipv6_off = is_set("net.ipv6.conf.all.disable_ipv6")
            || is_set("net.ipv6.conf.default.disable_ipv6");
        let may_route = host_config.privileges.privileged
            || crate::sandbox::has_capability(&host_config.privileges, "NET_ADMIN", false)
            || is_set("net.ipv4.ip_forward")
            || is_set("net.ipv6.conf.all.forwarding");

        let is_unlisted = name.ends_with(crate::placement::UNLISTED_SUFFIX);
        let is_unhealthy = state.health.is_some_and(|health| {
            matches!(
                health.status,
                HealthStatus::Starting | HealthStatus::Unhealthy
            )
        });
        let stop_signal = config.stop_signal.as_ref().and_then(signal_number);

        // Labels are gossiped, and the hash would let others confirm a guess of the container's secrets.
        let mut labels = config.labels.0;
        if let Some(revision) = labels.get_mut(crate::placement::REVISION_LABEL) {
            revision.clear();
        }

        Self {
            id: details.id,
            name,
            labels,
            image_id: details.image_id,
            published,
            netns_path: details.network_settings.sandbox_key,
            image: None,
            running: state.running && !state.restarting,
            is_unready: is_unlisted || state.paused || is_unhealthy,
            stop_signal: stop_signal.unwrap_or(libc::SIGTERM),
            // A negative timeout means no limit.
            stop_timeout: u64::try_from(config.stop_timeout.unwrap_or(0)).unwrap_or(u64::MAX),
            pid: Some(state.pid).filter(|pid| *pid != 0),
            hostname: config.hostname,
            domain: config.domainname,
            hosts_file: details.hosts_path.filter(|path| path.is_absolute()),
            resolv_conf: details.resolv_conf_path.filter(|path| path.is_absolute()),
            directory: None,
            extra_hosts: host_config.extra_hosts,
            dns: host_config.dns,
            network_mode: host_config.network_mode,
            has_restart_policy: host_config.restart_policy.mode != RestartMode::No,
            is_restarting: state.restarting,
            privileges: host_config.privileges,
            env: config.env,
            entrypoint: match config.entrypoint {
                Some(StringOrList::Several(args)) => args,
                Some(StringOrList::One(program_path)) => vec![program_path],
                None => Vec::new(),
            },
            has_wait_mount: details.mounts.iter().any(is_wait_mount),
            endpoints,
            has_chosen_mac,
            has_ipv6_off,
            may_route,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the engine's description of a stopped container, with these fields in place of its
    /// own.
    pub(crate) fn inspection(changes: Value) -> Value {
        let mut whole = json!({
            "Id": "abc", "Name": "/web", "Image": "sha256:0", "RestartCount": 0, "Mounts": [],
            "HostnamePath": "", "HostsPath": "", "ResolvConfPath": "",
            "State": {"Running": false, "Restarting": false, "Paused": false, "Pid": 0, "ExitCode": 0},
            "Config": {"Hostname": "", "Domainname": "", "Labels": null, "Env": null},
            "HostConfig": {
                "NetworkMode": "default", "RestartPolicy": {"Name": ""}, "PortBindings": null,
                "PublishAllPorts": false, "Privileged": false, "CapAdd": null, "CapDrop": null, "PidMode": "",
            },
            "NetworkSettings": {"Networks": null, "Ports": null, "SandboxKey": ""},
        });
        merge(&mut whole, changes);
        whole
    }

    fn merge(whole: &mut Value, changes: Value) {
        match changes {
            Value::Object(fields) if whole.is_object() => {
                for (name, value) in fields {
                    merge(&mut whole[name], value);
                }
            }
            value => *whole = value,
        }
    }

    /// Parses an [`inspection`].
    pub(crate) fn container(changes: Value) -> DockerContainer {
        serde_json::from_value(inspection(changes)).unwrap()
    }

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
            let container =
                container(json!({"Config": {"Hostname": hostname, "Domainname": domain}}));
            assert_eq!(container.fqdn().as_deref(), fqdn, "{hostname:?} {domain:?}");
        }
    }

    #[test]
    fn wait_program_and_its_mount_are_recognised() {
        for (kind, is_writable, counts) in [
            ("bind", false, true),
            ("volume", false, true),
            ("volume", true, false),
        ] {
            let container = container(json!({
                "Config": {"Entrypoint": ["/w/w", "x"]},
                "Mounts": [{"Type": kind, "Destination": "/w", "RW": is_writable}],
            }));

            assert!(container.uses_wait_program());
            assert_eq!(container.waits_for_weave(), counts, "{kind} {is_writable}");
        }
    }

    #[test]
    fn exposed_ports_are_pending_before_the_start_if_all_are_to_be_published() {
        for publishes_all in [false, true] {
            let container = container(json!({
                "Config": {"ExposedPorts": {"80/tcp": {}}},
                "HostConfig": {"PublishAllPorts": publishes_all},
            }));

            let is_pending = |port: &PublishedPort| port.is_pending() && port.target.number == 80;
            assert_eq!(container.published.iter().any(is_pending), publishes_all);
        }
    }

    /// Each would pass for a harmless value: stopped, no sandbox, unprivileged, or on no network.
    #[test]
    fn a_description_without_a_deciding_field_is_refused() {
        for (object, field) in [
            ("State", "Running"),
            ("Config", "Labels"),
            ("HostConfig", "Privileged"),
            ("HostConfig", "NetworkMode"),
            ("NetworkSettings", "Networks"),
        ] {
            let mut partial = inspection(json!({}));
            partial[object].as_object_mut().unwrap().remove(field);

            let parsed = serde_json::from_value::<DockerContainer>(partial);
            assert!(parsed.is_err(), "{field}");
        }
    }
}
