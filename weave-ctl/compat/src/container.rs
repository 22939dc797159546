//! Reads the options of the Docker container in which Weave Net's script runs its daemon (cli.md
//! 4.20).
//!
//! `WeaveNetContainer` is Docker's description of that container. It is translated into
//! `MigratedSettings`, with which `weave migrate` launches weave on the host. This module does no
//! I/O.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use weave_mesh::crypto::Password;

/// Defaults of Weave Net's daemon that are more restrictive than those of weave.
const DEFAULTS: [&str; 5] = [
    "--http-addr=",
    "--status-addr=",
    "--ipalloc-range=",
    "--plugin=false",
    "--proxy=false",
];
/// Options whose values are files in the container.
const FILES: [&str; 4] = ["--resolv-conf", "--tlscacert", "--tlscert", "--tlskey"];
const DB_PREFIX: &str = "--db-prefix";
/// Options that describe the container's own layout.
const LAYOUT: [&str; 3] = ["--host-root", "--datapath", DB_PREFIX];

/// Container, as Docker describes it. It contains the password, so it doesn't implement `Debug`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct WeaveNetContainer {
    path: PathBuf,
    args: Vec<String>,
    state: State,
    config: Config,
    host_config: HostConfig,
    mounts: Vec<Mount>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    /// Required, so that a missing field is not taken for a cluster without a password.
    #[serde(deserialize_with = "Option::deserialize")]
    env: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
    restart_policy: RestartPolicy,
    memory: i64,
    nano_cpus: i64,
    cpu_shares: i64,
    cpu_quota: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    source: PathBuf,
    destination: PathBuf,
}

/// Settings of the container, with its file paths translated to paths on the host.
#[derive(Default)]
pub struct MigratedSettings {
    /// Arguments for `weave launch`, which end with the peers.
    pub args: Vec<String>,
    /// Start of the state file's path.
    pub db_prefix: String,
    /// Warnings about settings that are not carried over.
    pub notes: Vec<String>,
}

/// Reason why weave can't take the place of a container.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsuitableContainer {
    #[error("it doesn't run Weave Net 2. Name the right one with --container")]
    OtherProgram,
    #[error("it doesn't use the host's network, so weave would listen on other addresses")]
    OwnNetwork,
    #[error("its file {0} is not on this host. Launch Weave Net with a volume for it")]
    NotMounted(String),
}

impl WeaveNetContainer {
    /// Returns whether Weave Net is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state.running
    }

    /// Returns the password in the container's environment.
    #[must_use]
    pub fn password(&self) -> Option<Password> {
        let mut variables = self.config.env.as_ref()?.iter().rev();
        let text = variables.find_map(|variable| variable.strip_prefix("WEAVE_PASSWORD="))?;
        (!text.is_empty()).then(|| Password::new(text.into()))
    }

    /// Returns the settings with which weave takes the container's place.
    ///
    /// # Errors
    /// If the container does not run Weave Net 2, has its own network, or uses a file that is not
    /// on the host.
    pub fn settings(&self) -> Result<MigratedSettings, UnsuitableContainer> {
        if !self.path.ends_with("weaver") {
            return Err(UnsuitableContainer::OtherProgram);
        }
        if self.host_config.network_mode != "host" {
            return Err(UnsuitableContainer::OwnNetwork);
        }

        let mut settings = self.docker_settings();
        settings.args.extend(DEFAULTS.map(str::to_owned));

        let mut db_prefix = "/weavedb/weave";
        let mut words = self.args.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (name, value) = word.split_once('=').unzip();
            let name = name.unwrap_or(word);
            if !FILES.contains(&name) && !LAYOUT.contains(&name) {
                settings.args.push(word.to_owned());
                continue;
            }

            let value = value.or_else(|| words.next()).unwrap_or_default();
            if name == DB_PREFIX {
                db_prefix = value;
            } else if FILES.contains(&name) {
                settings
                    .args
                    .push(format!("{name}={}", self.on_host(value)?));
            }
        }

        settings.db_prefix = self.on_host(db_prefix)?;
        Ok(settings)
    }

    /// Returns the settings that correspond to the options of `docker run`.
    fn docker_settings(&self) -> MigratedSettings {
        let mut settings = MigratedSettings::default();
        let config = &self.host_config;
        if matches!(config.restart_policy.name.as_str(), "" | "no") {
            settings.args.push("--no-restart".to_owned());
            settings.notes.push(
                "WARNING: Docker doesn't restart Weave Net here. If a service of yours launches it, disable that service, \
                 and add --no-restart=false."
                    .to_owned(),
            );
        }

        for (limit, value) in [
            ("Memory", config.memory),
            ("NanoCpus", config.nano_cpus),
            ("CpuShares", config.cpu_shares),
            ("CpuQuota", config.cpu_quota),
        ] {
            if value > 0 {
                settings.notes.push(format!(
                    "WARNING: the container's limit {limit} has no effect: set it with 'systemctl edit weave'."
                ));
            }
        }

        settings
    }

    /// Returns the host's path of a file in the container.
    fn on_host(&self, path: &str) -> Result<String, UnsuitableContainer> {
        // Keep this path as it is, because the container's resolv.conf is a copy of the host's.
        if matches!(path, "" | "/etc/resolv.conf") {
            return Ok(path.to_owned());
        }

        let containing = self.mounts.iter().filter_map(|mount| {
            let rest = Path::new(path).strip_prefix(&mount.destination).ok()?;
            Some((&mount.source, rest))
        });
        let innermost = containing.min_by_key(|(_, rest)| rest.components().count());
        let (source, rest) =
            innermost.ok_or_else(|| UnsuitableContainer::NotMounted(path.to_owned()))?;

        Ok(PathBuf::from_iter(source.iter().chain(rest))
            .display()
            .to_string())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn recorded() -> WeaveNetContainer {
        serde_json::from_str(include_str!("../../../tests/data/weave-net/container.json")).unwrap()
    }

    #[test]
    fn files_get_their_paths_on_the_host() {
        let mut container = recorded();
        container
            .args
            .insert(0, "--tlskey=/home/weave/tls/key.pem".to_owned());

        assert!(matches!(
            container.settings(),
            Err(UnsuitableContainer::NotMounted(_))
        ));

        container.mounts.push(Mount {
            source: "/root/proxy.key".into(),
            destination: "/home/weave/tls/key.pem".into(),
        });
        let settings = container.settings().unwrap();

        for expected in ["--tlskey=/root/proxy.key", "--resolv-conf=/etc/resolv.conf"] {
            assert!(
                settings.args.contains(&expected.to_owned()),
                "{:?}",
                settings.args
            );
        }
        assert!(settings.db_prefix.ends_with("/_data/weave"));
    }
}
