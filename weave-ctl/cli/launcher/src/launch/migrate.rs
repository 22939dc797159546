//! `weave migrate`: replaces Weave Net's container by a daemon with the same options and state
//! (cli.md 4.20).
//!
//! [`Migration::plan`] reads the container's options and checks them without changing anything.
//! [`Migration::run`] then swaps the daemons, and starts Weave Net again if weave fails to start.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _};
use weave_api_types::DnsEntry;
use weave_client::client::{DaemonClient, segment};
use weave_client::within;
use weave_cni::directories::{BIN_DIR, CONF_DIR};
use weave_compat::container::WeaveNetContainer;
use weave_compat::data;
use weave_config::{Layer, OptionOrigin};
use weave_daemon::options::LaunchOptions;
use weave_docker_client::containers::{self, ContainerAction};
use weave_docker_client::{EngineUrl, NoEngine};
use weave_firewall::weave_net_rules;
use weave_netlink::Netlink;
use weave_operations::bridges;
use weave_os::file::replace_private;
use weave_process::lock::DaemonLock;

use super::flags::{LaunchArgs, flag_error, normalised};
use super::layers::ConfigLayers;
use super::options::{checked, for_launch};
use super::{plan, proxy, start};
use crate::stop::{self, StopPurpose};
use crate::{Env, Failure, Outcome, block_on, cni, need_root, note};

/// Address that Weave Net's script gives the proxy by default.
const PROXY_SOCKET: &str = "unix:///var/run/weave/weave.sock";
/// Time limit for Weave Net's HTTP interface.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks whether Weave Net has started.
const POLL: Duration = Duration::from_millis(100);
const MANUAL: &str = "docs/reference/migration.md describes how to migrate by hand";

/// Migration that has passed all checks, and has changed nothing yet.
pub struct Migration {
    old: WeaveNet,
    args: LaunchArgs,
    options: LaunchOptions,
    effective: Layer,
}

/// The daemon that is replaced.
struct WeaveNet {
    /// Address of Docker's API.
    docker: EngineUrl,
    container: String,
    is_running: bool,
    db_prefix: String,
    /// The flags that the container was started with, without the user's overrides.
    flags: Layer,
}

impl Migration {
    /// Reads the options of Weave Net's container, and checks them. `changes` are arguments of
    /// `launch` that override them.
    ///
    /// # Errors
    /// If weave can't take the container's place.
    pub fn plan(name: &str, changes: &[String], env: &Env) -> Result<Self, Failure> {
        need_root()?;
        if DaemonLock::holder(&env.paths.run_dir).is_some() {
            bail!(
                "weave is already running. If Weave Net's container is left, remove it with 'docker rm -f {name}'."
            );
        }

        let not_found = |why: &str| failure!("cannot find Weave Net's container: {why}. {MANUAL}.");
        let docker = checked(&ConfigLayers::current(env)?, env)?.docker_api;
        let docker = docker.ok_or_else(|| not_found(&NoEngine.to_string()))?;
        let container: WeaveNetContainer = block_on(async {
            let found = containers::find(&docker, name).await;
            let found = found.map_err(|why| not_found(&why.to_string()))?;
            found.ok_or_else(|| not_found(&format!("No such container: {name}")))
        })?;
        let settings = container
            .settings()
            .map_err(|why| failure!("cannot replace the container {name}: {why}."))?;
        let original = parse(&settings.args)?;
        let mut old = WeaveNet {
            docker,
            container: name.to_owned(),
            is_running: container.is_running(),
            db_prefix: settings.db_prefix,
            flags: original.flags.layer,
        };
        let state = data::load(&old.state_file()).map_err(Failure::error)?;

        let mut words = settings.args;
        words.truncate(words.len() - original.mode.peers.len());
        words.extend_from_slice(changes);
        let mut args = parse(&words)?;
        args.foreground = Some(false);
        args.mode.resume = false;
        if args.mode.peers.is_empty() {
            // Use the saved peers. Unlike the container's arguments, they reflect later `weave
            // connect` and `weave forget` commands.
            args.mode.peers = state.direct_peers;
        }

        // Like Weave Net, treat an empty `--password` as unset, and fall back to `WEAVE_PASSWORD`.
        args.password.take_if(|password| password.is_empty());
        if args.password.is_none() && args.password_file().is_none() {
            args.password = container.password();
            args.mode.no_password |= args.password.is_none();
        }

        drop_defaults(&mut args.flags.layer, env)?;
        let warnings = std::mem::take(&mut args.flags.other.notes);
        for warning in settings.notes.iter().chain(&warnings) {
            note(warning);
        }

        let layers = plan::configure(&mut args, env, None)?.layers;
        let options = for_launch(&args, &layers, env)?;
        // Switch to the daemon's Docker address. DOCKER_HOST may point at Weave Net's proxy, which
        // is about to stop, and only the full options reveal that.
        if let Some(docker) = &options.docker_api {
            old.docker.clone_from(docker);
        }
        check_host(&options, &old)?;

        let effective = layers.effective()?;
        Ok(Self {
            old,
            args,
            options,
            effective,
        })
    }

    /// Returns weave's configuration, in the syntax of its file. Defaults and the password are left
    /// out.
    #[must_use]
    pub fn describe(&self) -> String {
        let password = match self.options.password {
            Some(_) => "yes",
            None => "none, so anyone who reaches this host can join",
        };
        let mut text = format!("# Password: {password}\npeers = {:?}\n", self.options.peers);

        for (key, entry) in &self.effective.entries {
            let source = match &entry.origin {
                _ if key == "peers" => continue,
                OptionOrigin::Default => continue,
                OptionOrigin::CommandLine => String::new(),
                other => format!("  # {other}"),
            };
            text += &format!("{key} = {}{source}\n", entry.value);
        }

        text
    }

    /// Stops Weave Net, starts weave, and removes the container. If weave doesn't start, Weave Net
    /// runs again.
    ///
    /// # Errors
    /// If a step fails.
    pub fn run(mut self, env: &Env) -> Outcome {
        let old = &self.old;
        let data_dir = &self.options.paths.data_dir;
        let names = old.save_names(data_dir, env)?;
        if old.is_running {
            old.act(ContainerAction::Stop)?;
        }

        self.args.is_quiet = true;
        let copied = data::copy_in(&old.state_file(), data_dir).map_err(|why| {
            failure!(
                "cannot copy Weave Net's data to {}: {why}",
                data_dir.display()
            )
        });
        if let Err(failure) = copied.and_then(|()| start::launch(self.args, env, &[])) {
            // Don't restart Weave Net if it wasn't running, or if a concurrent command has started
            // weave.
            if !old.is_running || failure.code == crate::supervision::RUNNING {
                return Err(failure);
            }

            failure.print();
            old.resume(data_dir, env)?;
            if block_on(within(TIMEOUT, old.restore_names(&names, env))).is_err() {
                note(
                    "WARNING: Weave Net has not taken its DNS names back: repeat any 'weave dns-add'.",
                );
            }
            bail!("weave did not start, so Weave Net runs again.");
        }

        clean_up(&old.docker, &old.container)
    }

    /// Completes a migration that was interrupted after the daemon had started. Returns whether
    /// there was one.
    ///
    /// # Errors
    /// If Docker doesn't remove the container.
    pub fn finish_interrupted(name: &str, env: &Env) -> Result<bool, Failure> {
        need_root()?;
        if DaemonLock::holder(&env.paths.run_dir).is_none() {
            return Ok(false);
        }

        let Some(docker) = stop::plugin_record(env).docker else {
            return Ok(false);
        };
        let found =
            block_on(async { Ok(containers::find::<WeaveNetContainer>(&docker, name).await) })?;
        if !matches!(found, Ok(Some(old)) if !old.is_running() && old.settings().is_ok()) {
            return Ok(false);
        }

        // Check that the daemon answers first, so that Weave Net is not removed while weave is
        // failing.
        block_on(within(TIMEOUT, env.client().report()))?;
        clean_up(&docker, name).map(|()| true)
    }
}

/// Replaces Weave Net's CNI plugin, and removes its container, which Docker would start at the next
/// boot.
fn clean_up(docker: &EngineUrl, container: &str) -> Outcome {
    if let Err(why) = cni::upgrade(Path::new(CONF_DIR), Path::new(BIN_DIR)) {
        note(&format!("WARNING: {why}. Run 'weave-ctl cni install'."));
    }
    block_on(async {
        let removed = containers::act(docker, container, ContainerAction::Remove).await;
        removed.map_err(|why| failure!("cannot remove the container {container}: {why}\nweave is running. Finish with 'docker rm {container}'."))
    })
}

impl WeaveNet {
    fn state_file(&self) -> PathBuf {
        format!("{}data.db", self.db_prefix).into()
    }

    fn act(&self, action: ContainerAction) -> Outcome {
        let name = &self.container;
        block_on(async {
            let done = containers::act(&self.docker, name, action).await;
            done.map_err(|why| failure!("Docker has failed on the container {name}: {why}"))
        })
    }

    fn control_address(&self) -> Option<&str> {
        let address = self.flags.value("http-addr")?.as_str()?;
        (self.is_running && !address.is_empty()).then_some(address)
    }

    /// Saves Weave Net's report for the new daemon to import, because Weave Net keeps its DNS names
    /// only in memory. Returns the names that this host has registered.
    fn save_names(&self, data_dir: &Path, env: &Env) -> Result<Vec<DnsEntry>, Failure> {
        let Some(address) = self.control_address() else {
            return Ok(Vec::new());
        };

        let client = DaemonClient::new(address, &env.paths.run_dir).without_waiting();
        let report = block_on(within(TIMEOUT, client.report())).map_err(|_| {
            failure!(
                "Weave Net doesn't answer at {address}, so nothing was changed. To migrate without the names of \
                 'weave dns-add', run 'docker stop {}' first.",
                self.container
            )
        })?;

        let file = data_dir.join(data::names::FILE_NAME);
        let text = serde_json::to_vec(&report).map_err(Failure::error)?;
        replace_private(&file, &text)
            .map_err(|why| failure!("cannot write {}: {why}", file.display()))?;

        let mut names = report.dns.unwrap_or_default().entries;
        names.retain(|name| name.tombstone == 0 && name.origin == report.router.name);
        Ok(names)
    }

    /// Registers names again, as soon as the restarted Weave Net answers.
    async fn restore_names(&self, names: &[DnsEntry], env: &Env) -> Outcome {
        let Some(address) = self.control_address() else {
            return Ok(());
        };

        let client = DaemonClient::new(address, &env.paths.run_dir).without_waiting();
        while !start::daemon_responds(&client).await {
            tokio::time::sleep(POLL).await;
        }

        for name in names {
            let path = format!("/name/{}/{}", segment(&name.container_id), name.address);
            client
                .call("PUT", &path, &[("fqdn", &name.hostname)])
                .await?;
        }
        Ok(())
    }

    /// Undoes what a failed launch has changed, and starts the container.
    fn resume(&self, data_dir: &Path, env: &Env) -> Outcome {
        let mut env = env.clone();
        env.paths.data_dir = data_dir.to_owned();
        env.no_fastdp = self
            .flags
            .value("no-fastdp")
            .is_some_and(|value| *value == true);

        let db_prefix = Some(self.db_prefix.as_str());
        block_on(stop::stop(StopPurpose::WeaveNet { db_prefix }, &env))?;
        self.act(ContainerAction::Start)
    }
}

pub(crate) fn parse(words: &[String]) -> Result<LaunchArgs, Failure> {
    let command = LaunchArgs::augment_args(clap::Command::new("launch").no_binary_name(true));

    command
        .try_get_matches_from(normalised(words))
        .and_then(|matches| LaunchArgs::from_arg_matches(&matches))
        .map_err(|error| flag_error(&error, "migrate"))
}

/// Removes the flags with which Weave Net's script merely spells out defaults. If they were kept,
/// they would permanently override the configuration file, and disable weave's automatic choices.
fn drop_defaults(flags: &mut Layer, env: &Env) -> Outcome {
    let otherwise = ConfigLayers::current(env)?.effective()?;
    let docker_bridge = flags
        .entries
        .get("docker-bridge")
        .map(weave_config::OptionEntry::text)
        .unwrap_or_default();
    let docker_address = block_on(bridges::address(&docker_bridge, env)).ok();
    let resolv_conf = Path::new("/etc/resolv.conf").canonicalize().ok();

    flags.entries.retain(|key, entry| {
        let Some(default) = otherwise
            .entries
            .get(key)
            .filter(|other| other.origin == OptionOrigin::Default)
        else {
            return true;
        };

        let given = entry.text();
        let is_implied = match key.as_str() {
            "plugin" | "proxy" => entry.value == true,
            "proxy-listen" => given == PROXY_SOCKET,
            "dns-listen-address" => {
                docker_address.is_some_and(|address| given == format!("{address}:53"))
            }
            "resolv-conf" => resolv_conf.as_deref() == Some(Path::new(&given)),
            _ => false,
        };
        !is_implied && entry.value != default.value
    });

    Ok(())
}

/// Checks this host for anything that would make the migration fail, before Weave Net is stopped.
fn check_host(options: &LaunchOptions, old: &WeaveNet) -> Outcome {
    proxy::check_tls(&options.proxy, options.docker_api.as_ref())?;
    block_on(check_bridge(&options.config.weave_bridge))?;

    let data_dir = &options.paths.data_dir;
    let was_interrupted = !old.is_running && data::has_data(data_dir);
    if data::is_superseded(data_dir).map_err(Failure::error)? && !was_interrupted {
        bail!(
            "{} has data of an earlier run of weave, which would be used instead of Weave Net's. Move that directory away.",
            data_dir.display()
        );
    }

    if old.control_address().is_none() && options.dns.is_some() {
        note(
            "WARNING: Weave Net can't be asked for its DNS names, so repeat any 'weave dns-add' afterwards.",
        );
    }

    Ok(())
}

async fn check_bridge(name: &str) -> Outcome {
    let nl = Netlink::current().await?;
    let Some(bridge) = nl.find_link(name).await? else {
        return Ok(());
    };
    if bridge.kind.as_deref() != Some("bridge") {
        bail!("--no-bridged-fastdp: there is no bridge that weave could adopt. {MANUAL}.");
    }

    let is_exposed = !nl.addresses(bridge.index).await?.is_empty();
    if is_exposed && weave_net_rules::restricts_exposure(nl.ns()).await? {
        note(
            "WARNING: iptables restricts this host's exposed addresses in a way that weave can't keep, so other machines won't \
             reach containers through them. To let them, put your rules into DOCKER-USER, and run 'weave-ctl expose' afterwards.",
        );
    }

    Ok(())
}
