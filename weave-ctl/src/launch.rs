//! Commands that start the daemon: `weave init`, `join`, `migrate`, `kube` and `restart` (cli.md
//! 4.15, 4.18, 4.20).

use clap::Arg;
use weave_config::accept_boolean_value;
use weave_launcher::launch::{self, Migration, StartArgs};

use crate::terminal::Terminal;
use crate::{Env, Outcome, out};

/// Create a cluster, which other hosts join by invitation
#[derive(Debug, clap::Args)]
#[command(
    mut_args = only_common(&["nickname", "ipalloc-range", "ipv6", "trusted-subnets"]),
    after_help = "Starts weave with this host as admin, and prints a recovery key. Repeating it\n\
    changes nothing. If weave runs with a password, it switches to host keys.\n\
    More options, for /etc/weave/config.toml or as flags: weave options template\n\n\
    Examples:\n  weave init\n  weave init --ipalloc-range 10.2.0.0/16"
)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    start: StartArgs,
}

/// Join a cluster, with a token from 'weave invite'
#[derive(Debug, clap::Args)]
#[command(
    mut_args = only_common(&["nickname", "token-file"]),
    override_usage = "weave join [OPTIONS] [TOKEN]",
    after_help = "Other users of this host can see a TOKEN argument. Without one, it is read\n\
    from the file or from standard input. The exit status is 0 if the host has\n\
    joined. Repeating the command changes nothing.\n\
    More options, for /etc/weave/config.toml or as flags: weave options template\n\n\
    Examples:\n  weave join WEAVE1-…\n  weave join --nickname edge --token-file /run/token\n  ssh host1 weave invite | weave join"
)]
pub(crate) struct JoinArgs {
    #[command(flatten)]
    start: StartArgs,
    // Collect all other arguments here instead of letting clap reject them, because its errors
    // would print parts of a token.
    words: Vec<String>,
}

/// Returns a function that hides all but these flags from the help.
fn only_common(common: &'static [&str]) -> impl Fn(Arg) -> Arg {
    |arg| {
        let is_common = arg.get_long().is_some_and(|name| common.contains(&name));
        accept_boolean_value(arg)
            .hide(!is_common)
            .help_heading(None)
    }
}

/// Replace Weave Net on this host, and keep its options and containers
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads options, password, peers, addresses and names from Weave Net's container, and replaces it.\n\
    If weave doesn't start, Weave Net runs again. See docs/guides/migrating.md.\n\n\
    Examples:\n  weave-ctl migrate --dry-run\n  weave-ctl migrate\n  weave-ctl migrate --no-fastdp=false"
)]
pub(crate) struct MigrateArgs {
    /// Only print the configuration, and each option that weave can't honour
    #[arg(long)]
    dry_run: bool,
    /// Name of Weave Net's container
    #[arg(long, value_name = "NAME", default_value = "weave")]
    container: String,
    /// Options and peers as for 'weave launch', which override Weave Net's. They come last
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    changes: Vec<String>,
}

/// Run the daemon of a Kubernetes node, with the other nodes as its peers
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The DaemonSet runs this command on each node. Its settings are environment variables: HOSTNAME (name of \
    the node), IPALLOC_RANGE, WEAVE_PASSWORD, WEAVE_MTU and the others in docs/reference/kubernetes.md.\n\n\
    Examples:\n  kubectl apply -f contrib/kubernetes/weave.yaml\n  weave kube --log-level=debug"
)]
pub(crate) struct KubeArgs {
    /// Run no daemon, but relay the requests of 'kubectl weave' to this node's
    #[arg(long, conflicts_with = "options")]
    reader: bool,
    /// Run no daemon, but give this node back to Weave Net when a pod of Weave Net appears here
    #[arg(long, conflicts_with_all = ["options", "reader"])]
    rollback: bool,
    /// Additional options for 'weave launch'
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

/// Restart the daemon without interrupting the fast path
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The new daemon reads /etc/weave/config.toml again, and keeps flags, password and peers. Traffic on\n\
    sleeve pauses meanwhile, and DNS queries wait. Packages run this command when they are upgraded.\n\n\
    Example:\n  weave restart"
)]
pub(crate) struct RestartArgs {
    #[arg(hide = true)]
    container: Option<String>,
}

pub(crate) fn init(args: InitArgs, env: &Env) -> Outcome {
    launch::init(args.start, env)
}

pub(crate) fn join(args: JoinArgs, env: &Env) -> Outcome {
    launch::join(args.start, &args.words, env)
}

pub(crate) fn migrate(mut args: MigrateArgs, env: &Env) -> Outcome {
    // Accept `--dry-run` after a peer too, where clap has collected it as just another trailing
    // argument.
    let dry_run_flags = args
        .changes
        .extract_if(.., |word| word == "--dry-run")
        .count();
    args.dry_run |= dry_run_flags > 0;

    if args.dry_run || !Migration::finish_interrupted(&args.container, env)? {
        let migration = Migration::plan(&args.container, &args.changes, env)?;
        out(&migration.describe());
        if args.dry_run {
            return Ok(());
        }
        migration.run(env)?;
    }

    out("weave has replaced Weave Net on this host. Next: weave-ctl doctor\n");
    Ok(())
}

pub(crate) fn kube(args: KubeArgs, env: &Env) -> Outcome {
    if args.reader {
        return crate::block_on(crate::kubectl::relay(env));
    }
    if args.rollback {
        return crate::block_on(weave_launcher::kube::rollback::run(env));
    }

    let (words, env) = weave_launcher::kube::prepare_launch(args.options, env)?;
    crate::run(&words, env)
}

pub(crate) fn restart(args: &RestartArgs, env: &Env) -> Outcome {
    if let Some(name) = &args.container {
        // Weave Net 1 restarted containers with this command.
        bail!(
            "'weave restart' restarts the daemon, and takes no arguments. For a container: docker restart {name}"
        );
    }

    weave_launcher::restart::restart(env)?;
    if Terminal::from_process().is_terminal {
        out(&format!("weave {} has restarted.\n", weave_types::VERSION));
    }
    Ok(())
}
