//! `weave stop --for-weave-net`: gives Weave Net 2 the current state, and removes everything that
//! would prevent its launch on this host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_compat::data::ExportedStateFile;
use weave_docker::plugin::record::PluginRecord;
use weave_docker_client::containers::{self, copy_into};
use weave_docker_client::{DockerError, EngineUrl};
use weave_host_net::migration::{self, WeaveNetMode};
use weave_host_net::pair;
use weave_netlink::{NetError, Netlink};
use weave_os::file::remove;
use weave_os::file::replace_private;
use weave_process::lock::DaemonLock;
use weave_types::paths::absolute;

use super::launch::daemon_responds;
use super::reset::withdraw;
use super::{Env, Failure, Outcome, note, stop};

/// Container in which Weave Net's script keeps the state file; its volume has the same name.
const DATA_CONTAINER: &str = "weavedb";
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Place at which Weave Net will read its state.
pub(super) enum ExportDestination {
    /// [`DATA_CONTAINER`] of the Docker engine at this address.
    Container(EngineUrl),
    File(PathBuf),
    DataDirectory,
}

/// Returns the engine of the last daemon, if it has the [`DATA_CONTAINER`].
async fn engine_with_data(record: &PluginRecord) -> Result<Option<&EngineUrl>, DockerError> {
    let docker = record.engine()?;
    Ok(containers::exists(docker, DATA_CONTAINER)
        .await?
        .then_some(docker))
}

impl ExportDestination {
    /// Determines where Weave Net will look for its state. Call this before stopping the daemon, so
    /// that a failure leaves the host in the cluster.
    pub(super) async fn find(env: &Env, db_prefix: Option<&str>) -> Result<Self, Failure> {
        if DaemonLock::holder(&env.paths.run_dir).is_none()
            && daemon_responds(&env.client().without_waiting()).await
        {
            bail!("Weave Net is already running; stop it first with its 'weave stop'");
        }

        let restricted = crate::losses::restricted_containers(env).await?;
        if !restricted.is_empty() {
            bail!(
                "Weave Net would not enforce the rules of these containers: {}. Nothing was changed. Stop them, or delete their \
                 policies, and try again",
                restricted.join(", ")
            );
        }

        // A hung daemon must not block the return to Weave Net, so its saved roster will do.
        let report =
            weave_client::within(REPORT_TIMEOUT, env.client().without_waiting().report()).await;
        let is_locked = match report {
            Ok(report) => report.cluster.is_some_and(|cluster| cluster.locked),
            Err(_) if DaemonLock::holder(&env.paths.run_dir).is_none() => false,
            Err(_) => {
                weave_daemon::host_key::load(&crate::launch::saved::directories(&env.paths, None))
                    .map_err(Failure::error)?
                    .is_some_and(|ours| ours.is_locked())
            }
        };
        if is_locked {
            bail!(
                "this cluster accepts only hosts with keys, so Weave Net would be cut off. Nothing was changed. To take all hosts \
                 back, run 'weave-ctl stop' on each first"
            );
        }

        if let Some(prefix) = db_prefix {
            // Require the file to exist. With a wrong prefix, Weave Net would read its outdated
            // file and crash.
            let file = absolute(Path::new(&format!("{prefix}data.db")));
            if !file.is_file() {
                let file = file.display();
                bail!("there is no {file}: give the --db-prefix with which Weave Net ran");
            }
            return Ok(Self::File(file));
        }

        let record = stop::plugin_record(env);
        let nl = Netlink::current().await?;
        let has_docker = nl.find_link(&env.docker_bridge).await?.is_some();
        let problem = match engine_with_data(&record).await {
            Ok(Some(docker)) => return Ok(Self::Container(docker.clone())),
            Err(DockerError::Unreachable(_)) if !has_docker => return Ok(Self::DataDirectory),
            Ok(None) => format!(
                "there is no container {DATA_CONTAINER}. Create it with 'docker create --name {DATA_CONTAINER} --label \
                 weavevolumes -v /{DATA_CONTAINER} weaveworks/weavedb'"
            ),
            Err(why) => format!("Docker does not answer ({why}). Start it"),
        };

        Err(failure!(
            "cannot give Weave Net the current addresses, so nothing was changed: {problem}, and try again. If Weave Net \
             will not be launched by its script, give its --db-prefix: {} for Docker's managed plugin",
            env.paths.data_dir.join("weave").display()
        ))
    }

    /// Copies the state file to this destination, unless an earlier run already has. Returns a
    /// description of the destination for the user.
    async fn deliver(&self, export: &ExportedStateFile) -> Result<String, Failure> {
        let place = match self {
            Self::Container(_) => format!("the container {DATA_CONTAINER}"),
            Self::File(path) => path.display().to_string(),
            Self::DataDirectory => export.path.display().to_string(),
        };

        if export.copied_to != place {
            self.copy(export, &place).await.map_err(|why| {
                failure!(
                    "cannot copy {} to {place}: {why}. Do not launch Weave Net before this command has succeeded",
                    export.path.display()
                )
            })?;
        }
        Ok(place)
    }

    /// Copies the state file to this destination, and records that it was copied to `place`.
    async fn copy(&self, export: &ExportedStateFile, place: &str) -> Result<(), String> {
        let content = std::fs::read(&export.path).map_err(|why| why.to_string())?;
        match self {
            Self::Container(docker) => {
                let directory = format!("/{DATA_CONTAINER}");
                let copied =
                    copy_into(docker, DATA_CONTAINER, &directory, "weavedata.db", &content).await;
                copied.map_err(|why| why.to_string())?;
            }
            Self::File(path) => replace_private(path, &content).map_err(|why| why.to_string())?,
            Self::DataDirectory => {}
        }

        export.set_copied_to(place).map_err(|why| why.to_string())
    }
}

/// Prepares this host for Weave Net. The daemon must have exited.
///
/// This exports the state, and removes the BPF programs, the firewall rules and the standby process
/// that answers Docker while no daemon runs. The bridge and the containers' interfaces are kept.
pub(super) async fn prepare(env: &Env, destination: &ExportDestination) -> Outcome {
    let run_dir = &env.paths.run_dir;
    crate::supervision::end_standby(run_dir);
    // The lock prevents a concurrent launch.
    let _lock = DaemonLock::acquire(run_dir).map_err(Failure::error)?;

    let nl = Netlink::current().await?;
    let history = weave_daemon::data_loss::history(&env.paths, &nl).await?;
    let export = ExportedStateFile::write(&env.paths.data_dir, history)
        .map_err(|why| failure!("{why:#}"))?;
    if let Some(export) = &export {
        let place = destination.deliver(export).await?;
        note(&format!("The state for Weave Net is in {place}."));
    }

    remove(&env.paths.bpf_dir).map_err(Failure::error)?;
    withdraw(&nl, &env.bridge).await?;
    let converted = migration::to_weave_net(&nl, &env.bridge, env.no_fastdp).await;
    note(match converted {
        Ok(WeaveNetMode::FastDatapath) => {
            "Ready for 'weave launch' of Weave Net 2, with its fast datapath."
        }
        Ok(WeaveNetMode::SleeveOnly) => {
            "Ready for 'weave launch' of Weave Net 2, with WEAVE_NO_FASTDP=1."
        }
        Err(NetError::NoDevice(_)) if export.is_some() => {
            "Ready for 'weave launch' of Weave Net 2."
        }
        Err(NetError::NoDevice(_)) => {
            "weave has no state on this host. After 'weave-ctl reset', that of Weave Net is outdated: remove it before \
             its launch, with 'docker rm -v weavedb'."
        }
        Err(error) => return Err(error.into()),
    });

    if !pair::netkit_namespaces(&nl).await?.is_empty() {
        note(
            "Weave Net 2 carries the traffic of containers with netkit interfaces, but cannot list or detach them. Restart them soon.",
        );
    }

    // This module decrypts ESP before the packets reach the firewall rule that Weave Net relies on
    // to recognize them.
    if Path::new("/sys/module/esp4_offload").exists() {
        note(
            "If Weave Net has a password, run 'rmmod esp4_offload' first: its fast datapath receives nothing with that module.",
        );
    }
    Ok(())
}
