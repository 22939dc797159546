//! `weave cni install` and `weave cni uninstall`: the plugin for container runtimes (control.md 5.1).

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;
use weave_cni::directories::{BIN_DIR, CONF_DIR, CONFIG, PORTMAP};

use super::reset::remove;
use super::{Failure, Outcome, note, out};

/// Names under which runtimes run the program.
const PLUGINS: [&str; 2] = ["weave-net", "weave-ipam"];
/// Network configuration of Weave Net before 2.5.
const OLD_CONFIG: &str = "10-weave.conf";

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
    /// Install or update the plugin; an existing network configuration is left unchanged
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
        Step::Install(directories) => install(directories),
        Step::Uninstall(directories) => uninstall(directories),
    }
    .map_err(Failure::error)
}

fn install(directories: &Directories) -> io::Result<()> {
    let program = weave_embedded::RUNTIME_PLUGIN.bytes().map_err(io::Error::other)?;
    for name in PLUGINS {
        replace(&directories.bin_dir.join(name), &program, 0o755)?;
    }
    remove(&directories.conf_dir.join(OLD_CONFIG))?;
    let config = directories.conf_dir.join(CONFIG);
    if config.exists() {
        let config = config.display();
        note(&format!("{config} already exists and was left unchanged"));
    } else {
        // The configuration comes last: as soon as it exists, runtimes run the plugin.
        let hairpin = std::env::var("HAIRPIN_MODE").map_or(true, |mode| mode != "false");
        replace(&config, default_config(hairpin).as_bytes(), 0o644)?;
    }
    if !directories.bin_dir.join(PORTMAP).exists() {
        note(&format!(
            "{} has no plugin \"{PORTMAP}\", which the configuration needs: install the standard CNI plugins there \
             (Debian: apt-get install containernetworking-plugins, in /usr/lib/cni)",
            directories.bin_dir.display()
        ));
    }
    Ok(())
}

fn uninstall(directories: &Directories) -> io::Result<()> {
    // The configuration goes first: without it, runtimes do not look for the plugin.
    let config = directories.conf_dir.join(CONFIG);
    let is_ours = |text: String| text.contains(PLUGINS[0]);
    if fs::read_to_string(&config).is_ok_and(is_ours) {
        remove(&config)?;
    }
    for name in PLUGINS {
        remove(&directories.bin_dir.join(name))?;
    }
    // Binaries of Weave Net 2, to which the names above were links.
    let entries = fs::read_dir(&directories.bin_dir).into_iter().flatten().flatten();
    let old = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("weave-plugin-"));
    old.map(|entry| entry.path()).try_for_each(|file| remove(&file))
}

fn default_config(hairpin: bool) -> String {
    let config = json!({
        "cniVersion": "1.0.0",
        "name": "weave",
        "plugins": [
            {
                "type": PLUGINS[0],
                "hairpinMode": hairpin,
                "capabilities": {"ips": true, "mac": true, "bandwidth": true, "io.kubernetes.cri.pod-annotations": true},
            },
            {"type": PORTMAP, "capabilities": {"portMappings": true}, "snat": true},
        ],
    });
    format!("{config:#}\n")
}

/// Writes a file atomically and prints its path.
fn replace(file: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(directory).map_err(|error| failed("create", directory, &error))?;
    // Runtimes ignore files with unknown extensions, so they never read the temporary file.
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let new = directory.join(format!(".{name}.new"));
    let written = fs::write(&new, content)
        .and_then(|()| fs::set_permissions(&new, Permissions::from_mode(mode)))
        .and_then(|()| fs::File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, file));
    written.map_err(|error| failed("write", file, &error))?;
    out(&format!("{}\n", file.display()));
    Ok(())
}

fn failed(action: &str, file: &Path, error: &io::Error) -> io::Error {
    let text = format!("cannot {action} {}: {error}", file.display());
    io::Error::new(error.kind(), text)
}
