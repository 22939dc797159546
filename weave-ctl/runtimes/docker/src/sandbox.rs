//! Checks whether weave can confine a container with the label `weave.egress`.

use serde::Deserialize;
use weave_containers::SandboxObstacle;

use crate::DockerContainer;

/// OCI runtimes, besides runc and its wrappers, whose containers use the host kernel's network
/// stack. `oci` is podman's name for its default runtime.
const NATIVE_RUNTIMES: [&str; 5] = ["", "crun", "youki", "nvidia", "oci"];

/// Fields of `HostConfig` that say what a container's processes may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerPrivileges {
    privileged: bool,
    cap_add: Option<Vec<String>>,
    cap_drop: Option<Vec<String>>,
    pid_mode: Option<String>,
    runtime: Option<String>,
}

impl ContainerPrivileges {
    /// Returns whether the container has a capability, by the rules of Docker's
    /// `TweakCapabilities`. `is_default` is true for a capability that Docker grants by default.
    fn has(&self, capability: &str, is_default: bool) -> bool {
        let is_dropped = lists(&self.cap_drop, capability);

        if lists(&self.cap_add, "ALL") {
            return !is_dropped;
        }

        lists(&self.cap_add, capability)
            || (is_default && !is_dropped && !lists(&self.cap_drop, "ALL"))
    }

    /// Returns why a sandbox with these privileges must not run.
    pub(crate) fn obstacle(&self) -> Option<SandboxObstacle> {
        if self.privileged {
            return Some(SandboxObstacle::Privileged);
        }

        if self
            .pid_mode
            .as_deref()
            .is_some_and(|mode| !mode.is_empty())
        {
            return Some(SandboxObstacle::SharedProcesses);
        }

        let mut forbidden = Vec::new();
        for (capability, is_default) in [("NET_RAW", true), ("NET_ADMIN", false)] {
            if self.has(capability, is_default) {
                forbidden.push(capability);
            }
        }

        if !forbidden.is_empty() {
            return Some(SandboxObstacle::Capabilities(forbidden));
        }

        let runtime = self.runtime.as_deref().unwrap_or_default();
        let is_native = runtime.contains("runc") || NATIVE_RUNTIMES.contains(&runtime);

        (!is_native).then(|| SandboxObstacle::Runtime(runtime.to_owned()))
    }
}

/// Returns whether a list has a capability. Docker accepts any letter case, with or without the
/// prefix `CAP_`.
fn lists(list: &Option<Vec<String>>, capability: &str) -> bool {
    list.iter().flatten().any(|written| {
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

        self.privileges.obstacle()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn advice(host_config: &str) -> String {
        let text = format!(
            r#"{{"Id":"a","Config":{{"Labels":{{"weave.egress":""}}}},"HostConfig":{{{host_config}}}}}"#
        );
        let container: DockerContainer = serde_json::from_str(&text).unwrap();

        container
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
