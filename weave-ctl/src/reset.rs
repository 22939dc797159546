//! `weave reset` (cli.md 4.16): leaves the cluster and removes everything that weave created.

use std::io::{self, IsTerminal as _};

use weave_launcher::reset::{self, ResetSettings};

use crate::{Env, Outcome};

/// Leave the cluster and remove all weave state from this host
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Running containers lose their connections to other hosts. Another peer takes over the addresses of this host. \
    At a terminal, the command first lists what will be lost and asks for confirmation.\n\n\
    Examples:\n  weave reset\n  weave reset --force"
)]
pub(crate) struct ResetArgs {
    /// Reset even if the daemon is not running; its addresses are then not handed over to another
    /// peer
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation at a terminal
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn reset(args: &ResetArgs, env: &Env) -> Outcome {
    let settings = ResetSettings {
        force: args.force,
        asks_first: !args.yes && io::stdin().is_terminal() && io::stderr().is_terminal(),
    };
    reset::reset(&settings, env).await?;

    weave_compose::deploy::forget_secrets()
}
