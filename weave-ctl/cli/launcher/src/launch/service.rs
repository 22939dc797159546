//! Rules for starts that resume an existing cluster: the systemd unit at boot, and `launch
//! --resume`. These must never create a new cluster without authentication.

use std::path::Path;

use weave_client::advice::FIRST_STEP;
use weave_process::lock::DaemonLock;

use super::flags::LaunchArgs;
use crate::{Env, Failure};

/// Exit status if there is no cluster to start (`EX_CONFIG` of sysexits.h). systemd does not retry
/// after it.
pub(super) const NOT_CONFIGURED: u8 = 78;

/// Returns whether the systemd unit has started this process with neither peers nor a password.
/// Such a start resumes the saved cluster.
pub(super) fn resumes(args: &LaunchArgs, env: &Env) -> bool {
    args.service && args.mode.peers.is_empty() && !args.decides_on_password(env)
}

pub(super) fn not_configured() -> Failure {
    Failure::new(
        NOT_CONFIGURED,
        format!("This host has no cluster to resume. {FIRST_STEP}"),
    )
}

/// Returns whether the unit has started the running daemon with no options of its own.
pub(crate) fn uses_saved_options(run_dir: &Path) -> bool {
    let arguments = DaemonLock::holder(run_dir)
        .and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).ok());
    arguments.is_some_and(|arguments| arguments.ends_with(b"\0launch\0--foreground\0--service\0"))
}
