//! `weave bugreport` (cli.md 4.18): one archive with the state of this host.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use weave_config::Interval;

use crate::{Env, Outcome, need_root, note, out};

/// Collect this host's state and logs for a bug report
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The archive has versions, options, findings, paths, kernel state and recent logs. It leaves out \
    keys, passwords and tokens, but shows names, addresses and firewall rules. Nothing is uploaded. If the daemon is \
    stopped or hangs, the command collects the rest and lists what is missing.\n\n\
    Examples:\n  weave bugreport\n  weave bugreport host1.tar.gz\n  ssh host2 weave bugreport - > host2.tar.gz"
)]
pub(crate) struct BugreportArgs {
    /// File to create, or - for standard output [default: weave-bugreport-TIME.tar.gz]
    file: Option<PathBuf>,
    /// How long to wait for the daemon and other programs
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    timeout: Interval,
}

pub(super) async fn bugreport(args: BugreportArgs, env: &Env) -> Outcome {
    need_root()?;

    let path = args.file.unwrap_or_else(default_name);
    let is_stdout = path == Path::new("-");
    if is_stdout && io::stdout().is_terminal() {
        bail!("The archive is not text: redirect the output, or name a file.");
    }
    if !is_stdout && path.exists() {
        bail!("{} already exists: name another file.", path.display());
    }

    note("Collecting...");
    let report = weave_facts::bugreport::collect(args.timeout.0, env).await?;
    if !report.gaps.is_empty() {
        note(&format!(
            "Missing or incomplete:\n  {}",
            report.gaps.join("\n  ")
        ));
    }

    let written = if is_stdout {
        write_stdout(&report.archive)
    } else {
        create_private(&path, &report.archive)
    };
    written.map_err(|error| failure!("cannot write to {}: {error}", path.display()))?;

    if !is_stdout {
        out(&format!("{}\n", path.display()));
    }

    note("The archive shows names, addresses and firewall rules. Review it before you share it.");
    Ok(())
}

fn write_stdout(content: &[u8]) -> io::Result<()> {
    io::stdout().write_all(content)?;
    io::stdout().flush()
}

fn default_name() -> PathBuf {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or(std::time::Duration::ZERO);
    format!("weave-bugreport-{}.tar.gz", now.as_secs()).into()
}

/// Writes a file that only its owner can read. Fails if the path exists, because another user may
/// have planted a link there.
pub(crate) fn create_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)
        .inspect_err(|_| drop(fs::remove_file(path)))
}
