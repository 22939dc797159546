//! `weave kube --rollback`: the pod of the DaemonSet `weave-rollback`, which gives its node back to
//! Weave Net when a pod of Weave Net appears there (control.md 5.6). It doesn't need weave's
//! daemon, so it also works if that has crashed.
//!
//! The node changes hands in two steps:
//!
//! 1. weave's forwarding is removed, and the current addresses are exported. Weave Net refuses to
//!    start without them.
//! 2. weave's policy filters are removed once `weave-npc` isolates the same pods. They are needed
//!    until then, because `weave-npc` starts with all pods open.
//!
//! `NodeRollback` stores no progress. Each step can be repeated, and the state of the node shows
//! which one is next.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::StreamExt as _;
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use tokio::signal::unix::{SignalKind, signal};
use weave_cni::directories::CONF_DIR;
use weave_compat::data::{self, ExportedStateFile, HostHistory, placeholder};
use weave_firewall::mesh_ports;
use weave_firewall::weave_npc::NpcRules;
use weave_host_net::bandwidth::{self, BandwidthLimits};
use weave_host_net::bridge::is_port;
use weave_host_net::marks::DeviceMark;
use weave_host_net::migration;
use weave_host_net::migration::WeaveNetMode;
use weave_kube::api::{KubeApi, cause};
use weave_kube::objects::{
    Container, DAEMON_CONTAINER, DAEMON_SET, NPC_CONTAINER, NetworkPolicy, Pod,
};
use weave_kube::settings::KubeSettings;
use weave_netlink::Netlink;
use weave_overlay::fastdp::attach;
use weave_overlay::policy::{guard_exit, pins};
use weave_policy::Direction;
use weave_process::lock::DaemonLock;

use super::{failed, on_node};
use crate::{Env, Outcome, cni, need_root, note, reset};

/// Delay before unfinished work continues.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Mount point of the file system in which weave pins its programs.
const BPF_FS: &str = "/sys/fs/bpf";

/// Result of one attempt to advance the rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RollbackProgress {
    /// Nothing is to be done until a pod changes.
    Idle,
    /// Work remains.
    Waiting,
    /// `weave-npc` seems to have caught up. A second check has to confirm this, because `weave-npc`
    /// needs several commands to add one pod to its IP sets.
    Confirming,
}

/// Watches over the node until SIGTERM. A rollback that has begun is finished first.
///
/// # Errors
/// If the node cannot run weave, or the pod has no access to the API server.
pub async fn run(env: &Env) -> Outcome {
    need_root()?;
    check_node().map_err(failed)?;

    let mut terminated = signal(SignalKind::terminate()).map_err(failed)?;
    let rollback = NodeRollback {
        env,
        node: KubeSettings::from_env().map_err(failed)?.node,
        api: KubeApi::new().await.map_err(failed)?,
        nl: Netlink::current().await?,
    };
    let mut changes = rollback.api.watch_own_pods(&rollback.node);
    note("Ready to give this node back if a pod of Weave Net appears here");

    loop {
        tokio::select! {
            _ = terminated.recv() => return Ok(()),
            _ = changes.next() => rollback.work_until_idle().await,
        }
    }
}

/// Checks the requirements that are not visible in the Node object. `kubectl weave migrate` starts
/// this pod first, so a failure here stops the migration before Weave Net is touched.
fn check_node() -> Result<()> {
    let is_mounted = statfs(BPF_FS).is_ok_and(|found| found.filesystem_type() == BPF_FS_MAGIC);
    ensure!(
        is_mounted,
        "weave needs the BPF file system: run 'mount -t bpf bpf {BPF_FS}' on this node, also at each boot"
    );

    Ok(())
}

struct NodeRollback<'a> {
    env: &'a Env,
    /// Name of this node.
    node: String,
    api: KubeApi,
    nl: Netlink,
}

impl NodeRollback<'_> {
    async fn work_until_idle(&self) {
        let mut progress = RollbackProgress::Idle;
        loop {
            progress = match self.step(progress).await {
                Ok(RollbackProgress::Idle) => return,
                Ok(progress) => progress,
                Err(error) => {
                    note(&format!(
                        "Cannot go back to Weave Net yet: {}",
                        cause(&error)
                    ));
                    RollbackProgress::Waiting
                }
            };
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn step(&self, previous: RollbackProgress) -> Result<RollbackProgress> {
        let paths = &self.env.paths;
        let owns_addresses = placeholder::is_installed(&paths.data_dir)?;
        if !owns_addresses && !pins::is_enabled(&paths.bpf_dir) {
            return Ok(RollbackProgress::Idle);
        }

        let pods = self.api.pods_on(&self.node).await?;
        let Some(weave_net) = pods.iter().find(|pod| is_weave_net(pod)) else {
            return Ok(RollbackProgress::Idle);
        };
        let _keeps_daemon_out = DaemonLock::acquire(&paths.run_dir)?;

        if owns_addresses {
            self.hand_over(weave_net).await?;
            note("Weave Net has the current addresses of this node, and can start");
            return Ok(RollbackProgress::Waiting);
        }

        let mut policies = self.api.network_policies().await?;
        policies.retain(|policy| !policy.has_named_port());
        let rules = NpcRules::read(self.nl.ns()).await?;
        let has_caught_up = weave_net.is_ready() && isolates_all(&rules, &pods, &policies);
        if !has_caught_up {
            return Ok(RollbackProgress::Waiting);
        }
        if previous != RollbackProgress::Confirming {
            return Ok(RollbackProgress::Confirming);
        }

        self.remove_policy().await?;
        note("weave-npc enforces the network policies, so weave has left this node");
        Ok(RollbackProgress::Idle)
    }

    /// Prepares the node for Weave Net. The state file is exported last, because Weave Net starts
    /// as soon as it can read that file.
    async fn hand_over(&self, weave_net: &Pod) -> Result<()> {
        let Env { paths, bridge, .. } = self.env;
        let daemon = weave_net
            .spec
            .container(DAEMON_CONTAINER)
            .context("the pod of Weave Net has no daemon")?;
        check_peer_name(daemon, &paths.data_dir)?;

        self.api.remove_identity(&self.node).await?;
        cni::downgrade(&on_node(CONF_DIR))?;
        self.remove_forwarding().await?;

        let has_npc = weave_net.spec.container(NPC_CONTAINER).is_some()
            && daemon.variable("EXPECT_NPC") != Some("0");
        if !has_npc || !pins::is_enabled(&paths.bpf_dir) {
            self.remove_policy().await?;
        }

        // Skip this if there is no bridge, as after a reboot. Weave Net then creates all its
        // devices itself.
        if self.nl.find_link(bridge).await?.is_some() {
            let wants_fast_datapath = uses_fast_datapath(daemon);
            let mode = migration::to_weave_net(&self.nl, bridge, !wants_fast_datapath).await?;
            if wants_fast_datapath && matches!(mode, WeaveNetMode::SleeveOnly) {
                note(
                    "This node has no Open vSwitch, so Weave Net starts only with WEAVE_NO_FASTDP=1",
                );
            }

            migration::ensure_capture_port(&self.nl, bridge).await?;
            // Keep enforcing egress rules on packets for Services, which are checked as they leave
            // the bridge.
            guard_exit(&paths.bpf_dir, migration::CAPTURE)?;
        }

        ExportedStateFile::write(&paths.data_dir, HostHistory::HasRun)?;
        Ok(())
    }

    /// Removes the fast path, but not the filters and firewall rules that network policy needs.
    async fn remove_forwarding(&self) -> Result<()> {
        let Env { paths, bridge, .. } = self.env;
        reset::remove_tunnels(&self.nl, bridge).await?;

        if paths.bpf_dir.exists() {
            pins::remove_others(&paths.bpf_dir)?;
        }
        for link in self.nl.links().await? {
            attach::remove_filter(&link.name);
        }

        Ok(mesh_ports::clear(self.nl.ns()).await?)
    }

    /// Removes everything that [`Self::remove_forwarding`] has left. The BPF pins are removed last,
    /// because their presence is what shows that this step is unfinished.
    async fn remove_policy(&self) -> Result<()> {
        // Weave Net's own controller enforces the policies from here on.
        weave_container_net::container_guard::remove_all(&self.nl).await?;
        reset::remove_filters_and_rules(&self.nl, &self.env.bridge).await?;

        for port in self.nl.links_where(|link| is_port(&link.name)).await? {
            bandwidth::set(&self.nl, &port, BandwidthLimits::default()).await?;

            // Clear the mark that says that the pod has policy rules. After another migration,
            // weave would conclude that the rules were lost, and block the pod's traffic.
            DeviceMark::Restricted.set(&self.nl, &port, false).await?;
        }

        Ok(weave_os::file::remove(&self.env.paths.bpf_dir)?)
    }
}

fn is_weave_net(pod: &Pod) -> bool {
    pod.metadata.namespace == super::migrate::NAMESPACE
        && pod.belongs_to(DAEMON_SET)
        && pod.spec.runs_weave_net()
}

fn uses_fast_datapath(daemon: &Container) -> bool {
    let has_variable = daemon
        .variable("WEAVE_NO_FASTDP")
        .is_some_and(|value| !value.is_empty());
    let has_option = daemon
        .options()
        .iter()
        .any(|option| option.trim_start_matches('-') == "no-fastdp");

    !has_variable && !has_option
}

/// Checks that Weave Net will take the peer name under which weave has saved the addresses. It
/// would discard them otherwise.
///
/// Both derive the name from the machine's IDs. But some manifests hide `/etc/machine-id` from
/// Weave Net, and then the names agree only if weave has inherited its name.
fn check_peer_name(daemon: &Container, data_dir: &Path) -> Result<()> {
    let sees_machine_id = daemon
        .volume_mounts
        .iter()
        .any(|mount| ["/host/etc/machine-id", "/host/etc"].contains(&mount.mount_path.as_str()));

    ensure!(
        sees_machine_id || data::is_inherited_node(data_dir)?,
        "this node has never run Weave Net, which would take another peer name here and give out the addresses of running \
         pods. Drain the node and replace it"
    );
    Ok(())
}

/// Returns whether the rules isolate each pod that a policy selects.
fn isolates_all(rules: &NpcRules, pods: &[Pod], policies: &[NetworkPolicy]) -> bool {
    for pod in pods {
        let Some(address) = pod.address() else {
            continue;
        };

        for direction in Direction::BOTH {
            let is_selected = policies
                .iter()
                .any(|policy| policy.isolates(pod, direction));
            if is_selected && !rules.isolate(&pod.metadata.namespace, address, direction) {
                return false;
            }
        }
    }

    rules.are_active()
}
