//! Checks whether weave can confine a container with the label `weave.egress`.

use weave_containers::SandboxObstacle;
use weave_docker_client::containers::ContainerPrivileges;

use crate::DockerContainer;

/// OCI runtimes, besides runc and its wrappers, whose containers use the host kernel's network
/// stack. `oci` is podman's name for its default runtime.
const NATIVE_RUNTIMES: [&str; 4] = ["crun", "youki", "nvidia", "oci"];

/// Returns whether a container has a capability, by the rules of Docker's `TweakCapabilities`.
/// `is_default` is true for a capability that Docker grants by default.
pub(crate) fn has_capability(
    privileges: &ContainerPrivileges,
    capability: &str,
    is_default: bool,
) -> bool {
    let is_dropped = lists(&privileges.cap_drop, capability);

    if lists(&privileges.cap_add, "ALL") {
        return !is_dropped;
    }

    lists(&privileges.cap_add, capability)
        || (is_default && !is_dropped && !lists(&privileges.cap_drop, "ALL"))
}

/// Returns why a sandbox with these privileges must not run.
fn obstacle(privileges: &ContainerPrivileges) -> Option<SandboxObstacle> {
    if privileges.privileged {
        return Some(SandboxObstacle::Privileged);
    }
    if privileges.pid_mode.is_some() {
        return Some(SandboxObstacle::SharedProcesses);
    }

    let mut forbidden = Vec::new();
    for (capability, is_default) in [("NET_RAW", true), ("NET_ADMIN", false)] {
        if has_capability(privileges, capability, is_default) {
            forbidden.push(capability);
        }
    }
    if !forbidden.is_empty() {
        return Some(SandboxObstacle::Capabilities(forbidden));
    }

    let runtime = privileges.runtime.as_deref()?;
    let is_native = runtime.contains("runc") || NATIVE_RUNTIMES.contains(&runtime);

    (!is_native).then(|| SandboxObstacle::Runtime(runtime.to_owned()))
}

/// Returns whether a list has a capability. Docker accepts any letter case, with or without the
/// prefix `CAP_`.
fn lists(list: &[String], capability: &str) -> bool {
    list.iter().any(|written| {
        let written = written.to_ascii_uppercase();
        written.strip_prefix("CAP_").unwrap_or(&written) == capability
    })
}

impl DockerContainer {
    /// Returns why the container must not run, if it has the label `weave.egress`.
    pub(crate) fn sandbox_obstacle(&self) -> Option<SandboxObstacle> {
        if !self.is_sandbox() {
            return None;
        }

        // Check the endpoints as well as the network mode, because `--net` can also select the
        // network `host` by its ID.
        let is_on_host = self
            .endpoints
            .iter()
            .any(|endpoint| endpoint.network == "host");
        if is_on_host || self.network_mode == "host" || self.network_mode.starts_with("container:")
        {
            return Some(SandboxObstacle::SharedNetwork);
        }

        obstacle(&self.privileges)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::inspect::tests::container;

    fn advice(host_config: &str) -> String {
        let text = format!(
            r#"{{"Config":{{"Labels":{{"weave.egress":""}}}},"HostConfig":{{{host_config}}}}}"#
        );

        container(text.parse().unwrap())
            .sandbox_obstacle()
            .map_or("none".to_owned(), |obstacle| obstacle.to_string())
    }

    #[test]
    fn a_sandbox_is_told_which_option_to_change() {
        for (host_config, expected) in [
            (r#""CapDrop":["net_raw"],"Runtime":"runc""#, "none"),
            (r#""CapDrop":["ALL"],"CapAdd":["CAP_CHOWN"]"#, "none"),
            (
                r#""CapDrop":["NET_RAW","NET_ADMIN"],"CapAdd":["ALL"]"#,
                "none",
            ),
            (r#""CapDrop":null"#, "with --cap-drop=NET_RAW,"),
            (
                r#""CapDrop":["ALL"],"CapAdd":["cap_net_raw"]"#,
                "with --cap-drop=NET_RAW,",
            ),
            (
                r#""CapDrop":["NET_RAW"],"CapAdd":["NET_RAW"]"#,
                "with --cap-drop=NET_RAW,",
            ),
            (
                r#""CapDrop":["NET_RAW"],"CapAdd":["ALL"]"#,
                "with --cap-drop=NET_ADMIN,",
            ),
            (
                r#""CapDrop":["ALL"],"CapAdd":["ALL"]"#,
                "--cap-drop=NET_RAW --cap-drop=NET_ADMIN",
            ),
            (
                r#""CapDrop":["ALL"],"Privileged":true"#,
                "without --privileged",
            ),
            (r#""CapDrop":["ALL"],"PidMode":"host""#, "without --pid"),
            (
                r#""CapDrop":["ALL"],"PidMode":"container:db""#,
                "without --pid",
            ),
            (r#""CapDrop":["ALL"],"NetworkMode":"host""#, "--net=weave"),
            (
                r#""CapDrop":["ALL"],"NetworkMode":"container:db""#,
                "--net=weave",
            ),
            (r#""CapDrop":["ALL"],"Runtime":"runsc""#, "--runtime=runc"),
        ] {
            let advice = advice(host_config);
            assert!(advice.contains(expected), "{host_config}: {advice}");
        }
    }
}
