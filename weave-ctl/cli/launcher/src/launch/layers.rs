//! The sources of this host's configuration, in the order of their precedence
//! (docs/reference/configuration.md).
//!
//! `ConfigLayers` keeps the sources apart, so that they can be saved between launches and each
//! option can be traced to its origin. It also checks whether a change is safe for a host that has
//! already run.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_config::{Config, FIXED, Layer, OptionOrigin, ResolvedConfig};
use weave_daemon::saved_password::SavedPassword;
use weave_membership::roster::setting::ClusterSetting;
use weave_types::address::Cidr;
use weave_types::network;

use super::{password, saved};
use crate::config_file;
use crate::{Env, Failure, Outcome, Paths, note};

/// Everything that configures a host. Each layer overrides those before it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigLayers {
    /// Settings of the cluster, from `init` or from the token with which this host has joined.
    pub(crate) cluster: Layer,
    /// The configuration file.
    pub(crate) file: Layer,
    /// Variables and flags of this and of earlier launches, and `weave options set`.
    pub(crate) given: Layer,
    /// Settings that Kubernetes, Docker or systemd passes at each start. They are replaced as a
    /// whole, so that a setting that is removed there does not persist here.
    pub(crate) managed: Layer,
    /// Whether the host has a key. This is saved with the options so that, if the key is lost, they
    /// cannot start a cluster without authentication.
    pub(crate) has_key: bool,
    /// Whether `--no-password` has opened the cluster to hosts at any address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) admits_strangers: bool,
    /// Content of the configuration file with which a restart or an unattended start has failed.
    /// Unattended starts skip this content, and only an explicit command retries it.
    pub(crate) failed_file: Option<Layer>,
}

impl ConfigLayers {
    /// Returns the configuration that `weave launch --resume` would use now.
    ///
    /// # Errors
    /// If the file or a variable is invalid.
    pub fn current(env: &Env) -> Result<Self, Failure> {
        let mut layers = saved::read(&env.paths).ok().flatten().unwrap_or_default();
        layers.file = config_file::load(&env.config_file)?;
        layers.given.entries.extend(env.layer()?.entries);
        Ok(layers)
    }

    fn in_order(&self) -> [&Layer; 4] {
        [&self.cluster, &self.file, &self.given, &self.managed]
    }

    pub(super) fn resolve(&self) -> Result<ResolvedConfig, Failure> {
        let resolved = weave_config::resolve(&self.in_order()).map_err(Failure::error)?;

        // Refuse saved options that only a newer version knows. They may be security settings, so
        // silently dropping them would be unsafe.
        let known = serde_json::to_value(&resolved.config).map_err(Failure::error)?;
        let mut saved = self.cluster.entries.keys().chain(self.given.entries.keys());
        if let Some(key) = saved.find(|key| known.get(key).is_none()) {
            bail!(
                "The saved option {key} is unknown to this version of weave. Install the version that saved it, and run 'weave options unset {key}' before you go back."
            );
        }

        Ok(resolved)
    }

    /// Returns the merged configuration.
    ///
    /// # Errors
    /// If the saved options are damaged.
    pub fn config(&self) -> Result<Config, Failure> {
        Ok(self.resolve()?.config)
    }

    /// Returns the value of every option, with its origin.
    pub(crate) fn effective(&self) -> Result<Layer, Failure> {
        Ok(self.resolve()?.effective)
    }

    /// Returns the [`saved::directories`] of a host with this configuration.
    pub(crate) fn directories(&self, paths: &Paths) -> Vec<PathBuf> {
        let data_dir = self
            .in_order()
            .into_iter()
            .rev()
            .find_map(|layer| layer.value("data-dir")?.as_str());
        saved::directories(paths, data_dir.map(Path::new))
    }

    /// Returns the daemon's options whose values differ from those in `running`.
    pub(crate) fn changes_since(&self, running: &Self) -> Result<Layer, Failure> {
        let before = running.effective()?;
        let mut changes = self.effective()?;
        changes
            .entries
            .retain(|key, entry| key != "token-file" && before.value(key) != Some(&entry.value));
        Ok(changes)
    }

    /// Checks that it is safe to switch from `running` to this configuration. Fails if the host
    /// would lose its addresses, its containers or its key, or would silently keep its old
    /// password.
    pub(crate) fn check_change(&self, running: &Self) -> Outcome {
        for (key, entry) in self.changes_since(running)?.entries {
            if key == "password-file"
                && let Some(path) = entry.value.as_str()
                && let Err(why) = password::check_lasting(path.as_ref())
            {
                bail!(
                    "{}: cannot read the password from {path}: {why}",
                    entry.origin
                );
            }

            if key == "nickname" && running.has_key && entry.value.is_string() {
                bail!(
                    "{}: a host keeps the name with which it has joined, because an admin has signed that. To rename it, run 'weave reset', \
                     and join again with 'weave join --nickname {}'",
                    entry.origin,
                    entry.text()
                );
            }

            let is_implied = key == "host-key" && running.has_key && entry.value != false;
            if FIXED.contains(&key.as_str()) && !is_implied {
                let origin = match (&entry.origin, running.file.entries.get(&key)) {
                    (OptionOrigin::Default | OptionOrigin::Cluster, Some(removed)) => {
                        &removed.origin
                    }
                    (origin, _) => origin,
                };
                bail!(
                    "{origin}: {key} cannot be changed here: this host would lose its addresses, containers or key. Undo the change, or run 'weave reset' and set the host up again"
                );
            }
        }

        Ok(())
    }

    /// Returns a note for each line of the file that has no effect, because another value was
    /// given.
    pub(crate) fn overridden(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (key, entry) in &self.file.entries {
            if let Some(winner) = self.given.entries.get(key)
                && winner.value != entry.value
            {
                notes.push(format!("NOTE: {} has no effect, because {key}={} was given ({}). 'weave options unset {key}' removes that.", entry.origin, winner.text(), winner.origin));
            }
        }
        notes
    }

    /// Warns about environment variables of this command that differ from the saved configuration.
    /// A restart never applies them, because a package upgrade would then take its options from
    /// whichever shell it happens to run in.
    pub(crate) fn warn_of_ignored_variables(&self, env: &Env) -> Outcome {
        let effective = self.effective()?;
        for (key, entry) in env.layer()?.entries {
            // WEAVE_HTTP_ADDR is exempt, because it only tells this command how to reach the
            // daemon.
            if key != "http-addr" && effective.value(&key) != Some(&entry.value) {
                note(&format!(
                    "WARNING: a restart ignores {}. To apply it: weave options set --{key}={}",
                    entry.origin,
                    entry.text()
                ));
            }
        }

        let directories = self.directories(&env.paths);
        let passwords = SavedPassword { directories }
            .load()
            .map_err(Failure::error)?;
        if !env.password.is_empty() && passwords.is_none_or(|saved| saved.current != env.password) {
            note("WARNING: a restart ignores WEAVE_PASSWORD. See 'weave password --help'.");
        }

        Ok(())
    }

    /// Reserves the upper half of a new cluster's range for named networks, by making the lower
    /// half the default subnet. An explicit default subnet takes precedence.
    pub(super) fn reserve_pool(&mut self) -> Outcome {
        // Store an explicit subnet as a cluster setting, as joining hosts do. It then survives a
        // launch without `--resume`, which drops the given options.
        if let Some(given) = self.given.entries.get("ipalloc-default-subnet") {
            self.cluster.set(
                "ipalloc-default-subnet",
                &[given.text()],
                OptionOrigin::Cluster,
            )?;
        }

        let config = self.config()?;
        if config.ipalloc_default_subnet.is_none()
            && let Ok(range) = Cidr::parse_subnet(&config.ipalloc_range)
            && let Some([lower, _]) = network::halves(range)
        {
            self.cluster.set(
                "ipalloc-default-subnet",
                &[lower.to_string()],
                OptionOrigin::Cluster,
            )?;
        }

        Ok(())
    }

    /// Returns the settings that an invitation passes on.
    pub(crate) fn shared(&self) -> Result<Vec<ClusterSetting>, Failure> {
        Ok(self
            .effective()?
            .entries
            .into_iter()
            .filter(|(_, entry)| entry.origin != OptionOrigin::Default)
            .filter_map(|(key, entry)| ClusterSetting::parse(&key, &entry.text()))
            .collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_passes_on_the_lower_half_as_its_default_subnet() {
        for (key, value, expected) in [
            ("nickname", "one", Some("10.32.0.0/13")),
            ("ipalloc-range", "10.2.0.0/16", Some("10.2.0.0/17")),
            ("ipalloc-range", "10.2.0.0/25", None),
            ("ipalloc-range", "", None),
            (
                "ipalloc-default-subnet",
                "10.32.0.0/12",
                Some("10.32.0.0/12"),
            ),
        ] {
            let mut layers = ConfigLayers::default();
            layers
                .given
                .set(key, &[value.to_owned()], OptionOrigin::CommandLine)
                .unwrap();

            layers.reserve_pool().unwrap();
            layers.given = Layer::default();

            let shared = layers.shared().unwrap();
            let subnet = shared
                .iter()
                .find(|setting| matches!(setting, ClusterSetting::DefaultSubnet(_)));

            assert_eq!(
                subnet.map(ClusterSetting::value).as_deref(),
                expected,
                "{key}={value}"
            );
        }
    }
}
