//! `weave cni install` and `weave cni uninstall`: the plugin for container runtimes (control.md
//! 5.1).

use std::path::PathBuf;

use weave_cni::directories::{BIN_DIR, CONF_DIR};
use weave_launcher::cni::{install, uninstall};

use crate::{Failure, Outcome};

/// Attach the containers of containerd, podman and Nomad
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Installs the Container Network Interface (CNI) plugin and its network configuration. Each \
    container that starts afterwards gets an interface and an address on the weave network.\n\n\
    Examples:\n  weave cni install\n  weave cni install --bin-dir /usr/lib/cni\n  weave cni uninstall"
)]
pub(crate) struct CniArgs {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, clap::Subcommand)]
enum Step {
    /// Install or update the plugin; a network configuration of your own is left unchanged
    Install(Directories),
    /// Remove the plugin and its network configuration
    Uninstall(Directories),
}

#[derive(Debug, clap::Args)]
struct Directories {
    /// Directory of network configurations
    #[arg(long, value_name = "DIR", default_value = CONF_DIR)]
    conf_dir: PathBuf,
    /// Directory of plugins
    #[arg(
        long,
        value_name = "DIR",
        env = "WEAVE_CNI_PLUGIN_DIR",
        default_value = BIN_DIR
    )]
    bin_dir: PathBuf,
}

pub(super) fn cni(args: &CniArgs) -> Outcome {
    match &args.step {
        Step::Install(directories) => install(&directories.conf_dir, &directories.bin_dir),
        Step::Uninstall(directories) => uninstall(&directories.conf_dir, &directories.bin_dir),
    }
    .map_err(Failure::error)
}
