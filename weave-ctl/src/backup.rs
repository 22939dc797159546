//! `weave backup` and `weave restore` (cli.md 4.19).

use std::path::PathBuf;

use weave_launcher::backup::{self, RestoreConfirmation};

use crate::{Env, Outcome, block_on};

/// Save this host's key, data and configuration to a file
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Works whether or not weave is running. The file is not encrypted: anyone who has it can act as this host.\n\n\
    Examples:\n  weave backup /root/host1.backup\n  weave backup - | gpg --encrypt --recipient ops > host1.backup.gpg"
)]
pub(crate) struct BackupArgs {
    /// File to write or replace; '-' for standard output
    file: PathBuf,
}

/// Bring a host back from a backup, on the same or a new machine
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Starts weave, but keeps containers disconnected until the other hosts have said what has changed since the \
    backup. With only one other host, that also takes --confirm; with none, --confirm --force. The exit status is 2 if the host is still on hold.\n\n\
    Examples:\n  weave restore /root/host1.backup\n  gpg --decrypt host1.backup.gpg | weave restore -\n  weave restore --confirm"
)]
pub(crate) struct RestoreArgs {
    /// File from 'weave backup'; '-' for standard input
    #[arg(required_unless_present = "confirm")]
    file: Option<PathBuf>,
    /// Confirm that no host that this one trusts was revoked since the backup
    #[arg(long)]
    confirm: bool,
    /// Go on without the hosts that don't answer. If their containers still run, addresses may be
    /// given out twice
    #[arg(long, requires = "confirm")]
    force: bool,
}

pub(crate) fn backup(args: &BackupArgs, env: &Env) -> Outcome {
    backup::backup(&args.file, env)
}

pub(crate) fn restore(args: &RestoreArgs, env: &Env) -> Outcome {
    if let Some(file) = &args.file {
        backup::restore(file, env)?;
    }

    let confirmation = if args.force {
        RestoreConfirmation::MembersAndLosses
    } else if args.confirm {
        RestoreConfirmation::Members
    } else {
        RestoreConfirmation::None
    };
    block_on(backup::finish(confirmation, env))
}
