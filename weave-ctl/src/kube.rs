//! `weave kube`: entry point of the DaemonSet's container (control.md 5.6). Prepares the node, determines the options
//! from the environment and the API server, and becomes the daemon.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use weave_daemon::lock::Lock;
use weave_kube::api::Api;
use weave_kube::settings::Settings;
use weave_kube::startup::{self, LocalState, Start};
use weave_net::Netlink;
use weave_net::bridge::is_port;
use weave_types::paths::absolute;

use super::launch::DEFAULT_RANGE;
use super::{Context, Env, Failure, Outcome, block_on, need_root, note, plugin_v2, reset};

/// Kernel settings that kube-proxy's Services need, below `/proc/sys/net`. Each is set to 1 if it exists.
const SYSCTLS: [&str; 4] = [
    "ipv4/ip_forward",
    "bridge/bridge-nf-call-iptables",
    "bridge/bridge-nf-call-ip6tables",
    // Otherwise a segment outside the window reaches the pod untranslated, and the pod resets the connection.
    "netfilter/nf_conntrack_tcp_be_liberal",
];

/// Run the daemon of a Kubernetes node, with the other nodes as its peers
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The DaemonSet runs this command on each node. Its settings are environment variables: HOSTNAME (name of \
    the node), IPALLOC_RANGE, WEAVE_PASSWORD, WEAVE_MTU and the others in docs/kubernetes.md.\n\n\
    Examples:\n  kubectl apply -f contrib/kubernetes/weave.yaml\n  weave kube --log-level=debug"
)]
pub(crate) struct KubeArgs {
    /// Additional options for 'weave launch'
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

pub(super) fn kube(args: KubeArgs, context: &Context) -> Outcome {
    need_root()?;
    let settings = Settings::from_env().map_err(failed)?;
    let mut env = Env::from_process();
    let mut words = vec!["launch".to_owned()];
    if let Some(dir) = &settings.data_dir {
        env.paths.data_dir = absolute(Path::new(dir));
        words.push(format!("--data-dir={dir}"));
    }
    let start = block_on(prepare(&settings, &env, &context.env.bridge))?;
    words.extend([settings.flags, start.flags, args.options, start.peers].concat());
    super::run(&words, env)
}

async fn prepare(settings: &Settings, env: &Env, bridge: &str) -> Result<Start, Failure> {
    let api = Api::new().await.map_err(failed)?;
    let range = std::env::var("IPALLOC_RANGE")
        .ok()
        .filter(|range| !range.is_empty());
    plugin_v2::check_range(range.as_deref().unwrap_or(DEFAULT_RANGE)).await?;
    prepare_kernel()?;
    let links = Netlink::current().await?.links().await?;
    let local = LocalState {
        has_data: reset::has_data(&env.paths),
        has_pods: links.iter().any(|link| is_port(&link.name)),
    };
    let start = startup::prepare(&api, settings, local, note).await;
    if start.discard {
        let _no_daemon = Lock::acquire(&env.paths.run_dir).map_err(failed)?;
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
        return Err(failed(
            "Services need the kernel module br_netfilter: run 'modprobe br_netfilter' on this node",
        ));
    }
    for file in SYSCTLS.map(|name| net.join(name)) {
        if std::fs::read_to_string(&file).is_ok_and(|value| value.trim() != "1") {
            let refused = |error| {
                format!(
                    "cannot set {}: {error}; the container must be privileged",
                    file.display()
                )
            };
            std::fs::write(&file, "1").map_err(refused).map_err(failed)?;
        }
    }
    Ok(())
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("{error:#}"))
}
