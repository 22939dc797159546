//! `weave stop` (cli.md 4.15): stops the daemon, but leaves the bridge, the addresses and the fast
//! path in place.

use weave_launcher::stop::{self, StopPurpose};

use crate::{Env, Outcome};

/// Stop the daemon; local containers can still reach each other
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave stop\n\n\
    Back to Weave Net 2.8:\n  \
    weave-ctl stop --for-weave-net && weave launch ...")]
pub(crate) struct StopArgs {
    /// Keep forwarding traffic on the fast path for about a minute, until the next launch; sleeve
    /// stops
    #[arg(long)]
    keep_traffic: bool,
    /// Prepare this host for going back to Weave Net 2, and give it the current addresses;
    /// containers keep their interfaces. Set WEAVE_NO_FASTDP here if that launch will use it
    #[arg(long, conflicts_with = "keep_traffic")]
    for_weave_net: bool,
    /// Write the state for Weave Net 2 to PREFIXdata.db instead of its container weavedb
    #[arg(long, value_name = "PREFIX", requires = "for_weave_net")]
    db_prefix: Option<String>,
    /// For the scripts of packages: disconnect all containers, and remove all of Docker's weave
    /// networks
    #[arg(long, hide = true, conflicts_with_all = ["keep_traffic", "for_weave_net"])]
    for_uninstall: bool,
}

pub(super) async fn stop(args: &StopArgs, env: &Env) -> Outcome {
    let purpose = if args.keep_traffic {
        StopPurpose::Relaunch
    } else if args.for_weave_net {
        StopPurpose::WeaveNet {
            db_prefix: args.db_prefix.as_deref(),
        }
    } else if args.for_uninstall {
        StopPurpose::Uninstall
    } else {
        StopPurpose::Shutdown
    };

    stop::stop(purpose, env).await
}
