//! Decides which configuration a launch uses: what it keeps of the last one, and what it takes from
//! the file, the environment and the command line (control.md 8.3).
//!
//! [`configure`] produces a [`ConfiguredLaunch`]. A daemon that `weave launch` starts receives the
//! result as a [`LaunchPlan`].

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_client::presence;
use weave_config::{Layer, OptionOrigin, STICKY};
use weave_daemon::host_key;
use weave_host_net::ipv6;
use weave_netlink::Netlink;

use super::entry::ClusterEntryMode;
use super::flags::{LaunchArgs, Mode};
use super::layers::ConfigLayers;
use super::options::{checked, fatal};
use super::{password, saved, service};
use crate::config_file;
use crate::{Env, Failure, Outcome, block_on, need_root, note};

/// Reminds the user to repeat the options that came from `init` or the join token. The user has
/// never typed these, and so would not think of them.
const CLUSTER_OPTIONS: &str = "If the host has run 'weave init' or 'weave join', also give --ipalloc-default-subnet, and each other \
    option that 'weave options' on another host shows as the cluster's.";

const PASSWORD_FILE: &str = "password-file";

/// Configuration and launch mode that `weave launch` passes to its daemon, also after a crash or a
/// reboot.
#[derive(Serialize, Deserialize)]
pub(super) struct LaunchPlan {
    pub(super) layers: ConfigLayers,
    pub(super) mode: Mode,
}

/// The configuration of one launch.
#[derive(Default)]
pub(super) struct ConfiguredLaunch {
    pub(super) layers: ConfigLayers,
    /// Saved configuration of the last launch.
    pub(super) previous: Option<ConfigLayers>,
    /// Messages for the user.
    pub(super) notes: Vec<String>,
    /// Why the configuration file was rejected, if its last valid content is used instead.
    pub(super) file_error: Option<String>,
    /// The file's previous content, if this restart or unattended start is the first to try a
    /// changed file. It is restored if the start fails.
    pub(super) replaced_file: Option<Layer>,
    /// Whether the process that has started this one saves the configuration.
    pub(super) is_saved_elsewhere: bool,
}

/// Collects the configuration, and completes `args.mode`.
pub(super) fn configure(
    args: &mut LaunchArgs,
    env: &Env,
    entry: Option<&ClusterEntryMode>,
) -> Result<ConfiguredLaunch, Failure> {
    if let Some(plan) = &args.plan {
        let plan: LaunchPlan = serde_json::from_str(plan)
            .map_err(|error| fatal(format!("invalid --plan: {error}")))?;
        args.mode = plan.mode;
        return Ok(ConfiguredLaunch::from_plan(plan.layers, env));
    }

    let mut given = env.layer()?;
    given.entries.extend(args.flags.layer.entries.clone());
    given.entries.remove("token-file");
    let file = config_file::load(&env.config_file);
    #[expect(
        clippy::disallowed_methods,
        reason = "the error is returned below, if the file is needed"
    )]
    let found = ConfigLayers {
        file: file.clone().unwrap_or_default(),
        given: given.clone(),
        ..ConfigLayers::default()
    };
    let directories = found.directories(&env.paths);

    let mut manager = args.manager();
    if service::resumes(args, env) {
        args.mode.resume = true;
        manager = Some(OptionOrigin::Systemd);
    }
    let is_member = entry.is_some()
        && matches!(host_key::load(&directories), Ok(Some(ours)) if ours.own().is_some());
    let keeps_all = is_member || (args.mode.resume && args.manager().is_none());

    let mut this = ConfiguredLaunch::default();
    match saved::load(&directories) {
        Ok(previous) => this.previous = previous,
        // A user who is not root cannot read the saved options. Ignore that here, because the
        // launch is refused later with a clearer message.
        Err(_) if need_root().is_err() => {}
        Err(error @ saved::UnusableOptions::Unreadable(..)) => return Err(fatal(error)),
        Err(error) if keeps_all && !is_member => {
            weave_daemon::check_options(&checked(&found, env)?).map_err(fatal)?;
            return Err(fatal(format!(
                "{error}. Launch with all options and peers, without --resume; the host keeps its key or password. {CLUSTER_OPTIONS}"
            )));
        }
        Err(error) => this.notes.push(format!("WARNING: {error}")),
    }

    this.layers = this.previous.clone().unwrap_or_default();
    this.drop_outdated_password_file(args, env);

    if !keeps_all {
        this.keep_only_sticky(&given);
    }
    this.add(given, manager);
    this.layers.admits_strangers =
        args.mode.no_password || (keeps_all && this.layers.admits_strangers);
    // A host that is already a member never presents the token to its issuer, so the token's
    // settings are unverified and are ignored.
    if !is_member && let Some(entry) = entry {
        this.layers.cluster = entry.settings()?;
    }

    if this.previous.is_none() {
        this.layers.file = file?;
        this.complete_first_launch(entry, is_member, &directories)?;
    } else if args.service {
        this.reload_file(env);
    } else {
        let current = with_current_file(&this.layers, env)?;
        if args.replace && current.file != this.layers.file {
            this.replaced_file = Some(this.layers.file.clone());
        }
        this.layers = current;
    }

    this.notes.extend(this.layers.overridden());
    Ok(this)
}

/// Returns whether a directory may have the data file of weave or of Weave Net. A failed launch
/// may leave other files.
fn has_database(directory: &Path) -> bool {
    let Ok(files) = presence::our_files(directory) else {
        // Other users cannot list it, and are refused later with a clearer message.
        return need_root().is_ok();
    };
    let mut extensions = files.iter().filter_map(|file| file.extension());
    extensions.any(|extension| extension == "redb" || extension == "db")
}

impl ConfiguredLaunch {
    /// Forgets the saved `password-file` if this launch chooses its password in another way, or if
    /// the file is no longer usable.
    fn drop_outdated_password_file(&mut self, args: &LaunchArgs, env: &Env) {
        let password_file = self.layers.given.entries.get(PASSWORD_FILE);
        if args.decides_on_password(env)
            || password_file
                .is_some_and(|file| password::check_lasting(file.text().as_ref()).is_err())
        {
            self.layers.given.entries.remove(PASSWORD_FILE);
        }
    }

    /// Derives the cluster settings of a launch that has found no saved options.
    fn complete_first_launch(
        &mut self,
        entry: Option<&ClusterEntryMode>,
        is_member: bool,
        directories: &[PathBuf],
    ) -> Outcome {
        self.recover_ipv6_prefix()?;

        // Only `init` reserves part of the range for named networks, and not on a host that has run
        // before, whose containers may be anywhere in the range. The exception is a host that
        // already has its key: it is repeating an `init` whose start has failed.
        let has_run = directories.iter().any(|directory| has_database(directory));
        if matches!(entry, Some(ClusterEntryMode::Create)) && (is_member || !has_run) {
            self.layers.reserve_pool()?;
        }

        Ok(())
    }

    /// Returns the configuration of a daemon that was started with `--plan`.
    fn from_plan(layers: ConfigLayers, env: &Env) -> Self {
        let mut this = Self {
            layers,
            ..Self::default()
        };

        // Use the saved options only if they match the plan apart from the file. Otherwise they are
        // from an earlier launch, and the current one is still waiting for this daemon before it
        // saves its own.
        let saved = saved::read(&env.paths).ok().flatten().filter(|saved| {
            saved.given == this.layers.given && saved.cluster == this.layers.cluster
        });

        // Reload the file if it has changed, and also after a failed restart, because the plan then
        // contains the broken content.
        let has_failed = saved
            .as_ref()
            .is_some_and(|saved| saved.failed_file.is_some());
        if has_failed
            || !env.config_file.exists()
            || config_file::load(&env.config_file).as_ref() != Ok(&this.layers.file)
        {
            if let Some(saved) = &saved {
                this.layers.file.clone_from(&saved.file);
                this.layers.failed_file.clone_from(&saved.failed_file);
            }
            this.reload_file(env);
        }

        this.is_saved_elsewhere = saved.is_none_or(|saved| saved.file == this.layers.file);
        this
    }

    /// Reloads the configuration file for an unattended start. If the file is invalid, its last
    /// valid content is kept, because a typo must not keep the network down.
    fn reload_file(&mut self, env: &Env) {
        let error = match with_current_file(&self.layers, env) {
            Ok(layers) if layers.file == self.layers.file => return,
            Ok(layers) if self.layers.failed_file.as_ref() == Some(&layers.file) => format!(
                "it did not start with {}. 'weave logs' shows why, and 'weave restart' tries again",
                env.config_file.display()
            ),
            Ok(layers) => {
                self.replaced_file = Some(std::mem::replace(&mut self.layers, layers).file);
                return;
            }
            Err(failure) => failure.text,
        };

        self.file_error = Some(format!(
            "the daemon uses the last valid content of its configuration file: {error}"
        ));
    }

    /// Records that the start has failed with a changed configuration file, so that the next
    /// unattended start uses the previous content. Does nothing if the file was unchanged.
    pub(super) fn record_failure(&self, env: &Env) {
        let Some(file) = self.replaced_file.clone() else {
            return;
        };

        let layers = ConfigLayers {
            file,
            failed_file: Some(self.layers.file.clone()),
            ..self.layers.clone()
        };
        if let Err(failure) = saved::write(&env.paths, &layers) {
            failure.print();
        }
    }

    /// Drops the options of earlier launches, as Weave Net does. The `STICKY` options are kept,
    /// because losing them would endanger the host.
    fn keep_only_sticky(&mut self, given: &Layer) {
        let earlier = &mut self.layers.given;
        earlier.entries.retain(|key, _| given.value(key).is_none());

        let entries = earlier
            .entries
            .extract_if(.., |key, _| !STICKY.contains(&key.as_str()))
            .collect();
        let dropped = Layer { entries }.describe();
        if !dropped.is_empty() {
            self.notes.push(format!(
                "NOTE: without --resume, these options of the last launch are dropped: {dropped}"
            ));
        }

        let kept = earlier.describe();
        if !kept.is_empty() {
            self.notes.push(format!(
                "NOTE: kept from the last launch, until another value is given: {kept}"
            ));
        }
    }

    /// Adds the variables and flags of this launch. `manager` is systemd, Kubernetes or Docker if
    /// one of them passes these options at every start.
    fn add(&mut self, given: Layer, manager: Option<OptionOrigin>) {
        self.layers.managed = Layer::default();
        for (key, mut entry) in given.entries {
            if key == PASSWORD_FILE && password::check_lasting(entry.text().as_ref()).is_err() {
                continue;
            }

            let layer = match &manager {
                Some(OptionOrigin::Systemd) => &mut self.layers.managed,
                Some(_) if !STICKY.contains(&key.as_str()) => &mut self.layers.managed,
                _ => &mut self.layers.given,
            };
            if let Some(manager) = &manager {
                entry.origin = manager.clone();
            }
            layer.entries.insert(key, entry);
        }
    }

    /// Takes the IPv6 prefix from the bridge, so that containers keep their addresses if the saved
    /// options are lost.
    fn recover_ipv6_prefix(&mut self) -> Outcome {
        let config = self.layers.config()?;
        let bridge = block_on(async {
            Ok(Netlink::current()
                .await?
                .find_link(&config.weave_bridge)
                .await?)
        })?;
        if config.ipalloc_range6.is_none()
            && let Some(bridge) = bridge
            && let Some(range) = ipv6::stored_range(&bridge)
        {
            self.layers.cluster.set(
                "ipalloc-range6",
                &[range.prefix().to_string()],
                OptionOrigin::Cluster,
            )?;
        }

        Ok(())
    }

    /// Checks a `--resume` whose saved options are lost. Fails if the user has given no options at
    /// all. Otherwise the given ones may be complete, so this only returns a warning.
    pub(super) fn check_unrecorded_resume(&self) -> Result<String, Failure> {
        let why = "the options of the last launch were not saved, or are lost";
        let mut entries = self
            .layers
            .given
            .entries
            .iter()
            .chain(&self.layers.file.entries);
        if entries.all(|(key, entry)| {
            key == PASSWORD_FILE || matches!(entry.origin, OptionOrigin::Variable { .. })
        }) {
            return Err(fatal(format!(
                "{why}. Give them once more with --resume; if there were none, launch without --resume. {CLUSTER_OPTIONS}"
            )));
        }

        Ok(format!(
            "WARNING: {why}: only those given now apply, and are saved"
        ))
    }

    /// Saves the configuration for the next launch. A failure is only a warning: a full disk must
    /// not prevent a start.
    pub(super) fn save(&self, env: &Env) {
        if let Err(failure) = saved::write(&env.paths, &self.layers) {
            note(&format!("WARNING: {}", failure.text));
        }
    }
}

/// Returns the `running` configuration updated with the current content of the configuration file.
/// Fails if the host could not safely restart with the result.
pub(crate) fn with_current_file(
    running: &ConfigLayers,
    env: &Env,
) -> Result<ConfigLayers, Failure> {
    if !running.file.entries.is_empty() && !env.config_file.exists() {
        // Don't fall back to the defaults, because they may be less strict than the missing file.
        bail!(
            "{} is missing: put it back ('weave restore FILE' does, from a backup), or create an empty file to use the defaults",
            env.config_file.display()
        );
    }

    let layers = ConfigLayers {
        file: config_file::load(&env.config_file)?,
        failed_file: None,
        ..running.clone()
    };

    checked(&layers, env)?;
    layers.check_change(running)?;
    Ok(layers)
}
