//! `weave kube`: entry point of the DaemonSet's container (control.md 5.6). It prepares the node,
//! and derives the daemon's options from the environment and the API server.
//!
//! [`migrate`] replaces Weave Net's DaemonSet from a workstation, and [`rollback`] lets Weave Net
//! return to a node.

pub mod migrate;
pub mod rollback;

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use weave_client::presence;
use weave_cni::directories::{BIN_DIR, CONF_DIR};
use weave_compat::data::placeholder;
use weave_daemon::saved_password::SavedPassword;
use weave_host_net::bridge::is_port;
use weave_kube::api::KubeApi;
use weave_kube::secret::ClusterSecret;
use weave_kube::settings::KubeSettings;
use weave_kube::startup::{self, KubePasswordSource, KubeStartPlan, LocalState};
use weave_netlink::Netlink;
use weave_os::file::IfFound as _;
use weave_process::lock::DaemonLock;
use weave_types::file_names;
use weave_types::paths::absolute;

use super::launch::DEFAULT_RANGE;
use super::launch::range::{HostStanding, check_routes};
use super::{Env, Failure, Outcome, block_on, cni, need_root, note, reset};

/// Kernel settings that kube-proxy's Services need, below `/proc/sys/net`. Each is set to 1 if it
/// exists.
const SYSCTLS: [&str; 4] = [
    "ipv4/ip_forward",
    "bridge/bridge-nf-call-iptables",
    "bridge/bridge-nf-call-ip6tables",
    // Without this, conntrack does not translate TCP segments outside the window, and the pod
    // answers them with a reset.
    "netfilter/nf_conntrack_tcp_be_liberal",
];

/// Directory below which weave's pods see the node's directories for CNI.
const HOST_ROOT: &str = "/host";
/// Interval between checks of whether Weave Net has exited. It is short because the node has no pod
/// network from that moment until weave runs.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Marker file in the data directory. It records that the last run used its password only to
/// authenticate nodes, and left pod traffic unencrypted.
const UNENCRYPTED: &str = "pods-unencrypted";
const OPEN: &str = "WARNING: this cluster has no password, so everyone who reaches TCP 6783 can join. Once no node runs Weave \
    Net, run: kubectl -n kube-system patch secret weave-net -p \"stringData: {password: '$(openssl rand -hex 32)'}\"";

/// Prepares the node. Returns the command line of its daemon, which includes `options`, and the
/// environment for it.
///
/// # Errors
/// If the settings are invalid, or the node can't forward the traffic of pods.
pub fn prepare_launch(options: Vec<String>, env: &Env) -> Result<(Vec<String>, Env), Failure> {
    need_root()?;
    let settings = KubeSettings::from_env().map_err(failed)?;
    let bridge = &env.bridge;
    let mut env = Env::from_process();
    let mut words = vec!["launch".to_owned()];

    if let Some(dir) = &settings.data_dir {
        env.paths.data_dir = absolute(Path::new(dir));
        words.push(format!("--data-dir={dir}"));
    }

    wait_for_weave_net_to_end(&env.paths.data_dir).map_err(failed)?;
    install_cni_plugin()?;

    let source = match env.password.clone() {
        _ if settings
            .flags
            .iter()
            .chain(&options)
            .any(|word| is_password_option(word)) =>
        {
            KubePasswordSource::Options
        }
        none if none.is_empty() => KubePasswordSource::Secret {
            saved: last_secret(&env).map_err(failed)?,
        },
        given => KubePasswordSource::Given(given),
    };

    let start = block_on(prepare(&settings, &env, bridge, &source))?;
    let protection = protect(&settings, &source, start.shared, &mut env);
    words.extend(
        [
            settings.flags,
            start.flags,
            protection,
            options,
            start.peers,
        ]
        .concat(),
    );
    Ok((words, env))
}

fn is_password_option(word: &str) -> bool {
    let name = word.trim_start_matches('-');
    name.starts_with("password") || name.starts_with("no-password")
}

/// Waits for Weave Net's daemon to exit, since it may allocate addresses until then. `kubectl weave
/// migrate` starts weave's pod before the old one has exited, to keep the outage short.
fn wait_for_weave_net_to_end(data_dir: &Path) -> std::io::Result<()> {
    if placeholder::is_weave_net_running(data_dir)? {
        note("Waiting for Weave Net to end");
    }

    while placeholder::is_weave_net_running(data_dir)? {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the path at which weave's pod sees a directory of the node.
pub(crate) fn on_node(directory: &str) -> PathBuf {
    PathBuf::from(format!("{HOST_ROOT}{directory}"))
}

/// Installs the CNI plugin on the node, unless the pod has no access to the directory for it.
fn install_cni_plugin() -> Outcome {
    if !on_node(BIN_DIR).exists() {
        return Ok(());
    }

    cni::install(&on_node(CONF_DIR), &on_node(BIN_DIR)).map_err(failed)
}

/// Returns the saved content of the cluster's Secret, as of this node's last run.
fn last_secret(env: &Env) -> std::io::Result<Option<ClusterSecret>> {
    let directories = vec![env.paths.data_dir.clone()];
    let encrypts = !env.paths.data_dir.join(UNENCRYPTED).try_exists()?;
    let saved = SavedPassword { directories }.load()?;
    Ok(saved.map(|passwords| ClusterSecret {
        password: passwords.current,
        encrypts,
    }))
}

/// Stores the cluster's password in `env`, and returns the daemon options that follow the Secret
/// and control whether pod traffic is encrypted.
fn protect(
    settings: &KubeSettings,
    source: &KubePasswordSource,
    shared: Option<ClusterSecret>,
    env: &mut Env,
) -> Vec<String> {
    let mut options = vec!["--follow-secret".to_owned()];
    let marker = env.paths.data_dir.join(UNENCRYPTED);
    let has_saved = env.paths.data_dir.join(file_names::PASSWORD).exists();
    let encrypts = match (source, &shared) {
        (KubePasswordSource::Options, _) => return Vec::new(),
        (KubePasswordSource::Given(_), _) => true,
        (KubePasswordSource::Secret { .. }, Some(shared)) => {
            settings.encrypts.unwrap_or(shared.encrypts)
        }
        (KubePasswordSource::Secret { .. }, None) => {
            settings.encrypts.unwrap_or(has_saved && !marker.exists())
        }
    };

    match shared {
        Some(shared) => env.password = shared.password,
        None if has_saved || !env.password.is_empty() => {}
        None => note(OPEN),
    }

    // Remember the choice for starts at which the API server is unreachable.
    let remembered = if encrypts {
        weave_os::file::remove(&marker)
    } else {
        weave_os::file::replace_private(&marker, b"")
    };
    if let Err(error) = remembered {
        note(&format!(
            "WARNING: cannot save whether the cluster encrypts: {error}"
        ));
    }
    options.extend((!encrypts).then(|| "--trusted-subnets=0.0.0.0/0,::/0".to_owned()));
    options
}

async fn prepare(
    settings: &KubeSettings,
    env: &Env,
    bridge: &str,
    source: &KubePasswordSource,
) -> Result<KubeStartPlan, Failure> {
    let api = KubeApi::new().await.map_err(failed)?;
    let range = weave_client::env::variable("IPALLOC_RANGE");
    check_routes(
        range.as_deref().unwrap_or(DEFAULT_RANGE),
        HostStanding::of(&env.paths),
    )
    .await?;
    prepare_kernel()?;

    let links = Netlink::current().await?.links().await?;
    let local = LocalState {
        has_data: presence::has_data(&env.paths).map_err(failed)?,
        has_pods: links.iter().any(|link| is_port(&link.name)),
    };
    let start = startup::prepare(&api, settings, local, source, note).await;
    if start.discard {
        let _no_daemon = DaemonLock::acquire(&env.paths.run_dir).map_err(failed)?;
        note("Peer not in list; removing persisted data");
        reset::remove_all(&env.paths, bridge).await;
    }
    Ok(start)
}

/// Makes the node forward packets, and pass bridged packets through kube-proxy's rules.
fn prepare_kernel() -> Outcome {
    let net = Path::new("/proc/sys/net");
    if !net.join("bridge").exists() {
        // The image has no modules, so the node's own modprobe is run.
        let mut modprobe = Command::new("modprobe");
        // SAFETY: between fork and exec only the chroot system call is made.
        unsafe { modprobe.pre_exec(|| Ok(nix::unistd::chroot(c"/proc/1/root")?)) };
        let _checked_below = modprobe.arg("br_netfilter").status();
    }
    if !net.join("bridge").exists() {
        bail!(
            "Services need the kernel module br_netfilter: run 'modprobe br_netfilter' on this node"
        );
    }

    let mut settings = Vec::from(SYSCTLS.map(|name| (net.join(name), "1")));
    if std::env::var("IPALLOC_RANGE6").is_ok_and(|range| !["", "none"].contains(&range.trim())) {
        // With forwarding enabled, Linux ignores router advertisements unless `accept_ra` is 2. Set
        // that first, or the node would lose its default route.
        let interfaces = std::fs::read_dir(net.join("ipv6/conf"));
        for entry in interfaces.into_iter().flatten().flatten() {
            let name = entry.file_name();
            let dir = entry.path();
            let is_other =
                name != "all" && name != "default" && !name.to_str().is_some_and(is_port);
            if is_other
                && has_value(&dir.join("accept_ra"), "1")
                && has_value(&dir.join("forwarding"), "0")
            {
                settings.push((dir.join("accept_ra"), "2"));
            }
        }
        settings.push((net.join("ipv6/conf/all/forwarding"), "1"));
    }

    for (file, wanted) in settings {
        if std::fs::read_to_string(&file)
            .if_found()
            .map_err(failed)?
            .is_some_and(|value| value.trim() != wanted)
            && let Err(error) = std::fs::write(&file, wanted)
        {
            let file = file.display();
            bail!("cannot set {file}: {error}; the container must be privileged");
        }
    }
    Ok(())
}

/// Returns whether a kernel setting has this value.
fn has_value(file: &Path, value: &str) -> bool {
    std::fs::read_to_string(file).is_ok_and(|text| text.trim() == value)
}

fn failed(error: impl std::fmt::Display) -> Failure {
    failure!("{error:#}")
}
