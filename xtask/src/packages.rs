//! System packages that the project's commands need.
//!
//! Callers list [`Program`]s, and [`install`] provides the missing ones. With apt it installs their
//! packages, after a question if there is a terminal. On other systems it fails with the command
//! that installs them there.

mod system;

use std::fs::{self, File};
use std::io::{self, BufRead, IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, bail, ensure};

use crate::shell::{as_root, find, is_root, run, target};
use system::LinuxDistribution;

/// Services contained in these packages. They stay disabled, as the user has not asked for them.
const SERVICES: [(&str, &[&str]); 9] = [
    ("docker.io", &["docker.service", "docker.socket"]),
    ("containerd", &["containerd.service"]),
    ("firewalld", &["firewalld.service"]),
    ("nginx", &["nginx.service"]),
    ("caddy", &["caddy.service"]),
    ("haproxy", &["haproxy.service"]),
    ("prometheus", &["prometheus.service"]),
    ("redis-server", &["redis-server.service"]),
    (
        "podman",
        &[
            "podman.service",
            "podman.socket",
            "podman-restart.service",
            "podman-auto-update.service",
            "podman-auto-update.timer",
        ],
    ),
];

/// Script that runs `apt-get` without questions. It waits for another running apt, and starts no
/// service of a new package.
const APT: &str = r#"
policy=/usr/sbin/policy-rc.d
if [ ! -e $policy ]; then
    trap 'rm -f $policy' EXIT
    printf '#!/bin/sh\nexit 101\n' > $policy && chmod +x $policy
fi
DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 "$@""#;

static ASSUME_YES: AtomicBool = AtomicBool::new(false);

/// The option `--yes`, which every command accepts.
#[derive(Debug, clap::Args)]
pub struct AssumeYes {
    /// Install missing system packages without asking. Without a terminal, this is the default
    #[arg(long, global = true, overrides_with = "yes")]
    pub yes: bool,
}

impl AssumeYes {
    /// Makes the option apply to all installations of this process.
    pub fn apply(&self) {
        ASSUME_YES.fetch_or(self.yes, Ordering::Relaxed);
    }

    /// Returns the argument that passes the option on to another `xtask` process, if it was given.
    pub fn argument() -> Option<&'static str> {
        ASSUME_YES.load(Ordering::Relaxed).then_some("--yes")
    }
}

/// Program or other file that a command needs.
#[derive(Debug, Clone, Copy)]
pub struct Program<'a> {
    /// Name in `PATH`, or an absolute path.
    pub name: &'a str,
    /// Debian's package with that file.
    pub package: &'a str,
}

impl<'a> Program<'a> {
    /// Describes the file `name` of the Debian package `package`.
    pub const fn new(name: &'a str, package: &'a str) -> Self {
        Self { name, package }
    }

    /// Returns whether this machine has the file.
    pub fn is_installed(&self) -> bool {
        find(self.name).is_some()
    }
}

/// Error that means that the user has answered "no".
#[derive(Debug)]
pub struct InstallationDeclined(String);

impl std::fmt::Display for InstallationDeclined {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "nothing was installed; this command needs: {}", self.0)
    }
}

impl std::error::Error for InstallationDeclined {}

/// Installs the packages of the programs that are missing.
///
/// # Errors
/// With [`InstallationDeclined`] if the user refuses. Also if the system has no apt, or apt fails.
/// It then installs as many of the packages as it can.
pub fn install(programs: &[Program]) -> Result<()> {
    if programs.iter().all(Program::is_installed) {
        return Ok(());
    }

    // Stages of `qualify` overlap, and must not ask for the same packages twice.
    fs::create_dir_all(target())?;
    let lock = File::create(target().join("packages.lock"))?;
    lock.lock()?;

    let missing: Vec<Program> = programs
        .iter()
        .copied()
        .filter(|program| !program.is_installed())
        .collect();
    if missing.is_empty() {
        return Ok(());
    }

    let system = LinuxDistribution::detect();
    let can_be_root = is_root() || find("sudo").is_some();
    if !(system.has_apt() && can_be_root) {
        bail!("{}", system.advice(&missing));
    }

    let packages = system.packages(&missing);
    confirm(&packages)?;
    install_with_apt(&packages)
}

/// Checks that the programs are installed.
///
/// # Errors
/// If some are not. The message has the command that installs them.
pub fn require(programs: &[Program]) -> Result<()> {
    let mut missing = programs.to_vec();
    missing.retain(|program| !program.is_installed());
    ensure!(
        missing.is_empty(),
        "{}",
        LinuxDistribution::detect().advice(&missing)
    );
    Ok(())
}

/// Asks for permission if there is a terminal.
fn confirm(packages: &[String]) -> Result<()> {
    if ASSUME_YES.load(Ordering::Relaxed) || !io::stdin().is_terminal() {
        return Ok(());
    }

    // The standard output may be a pipe to a log, where nobody would see the question.
    let terminal = File::options().write(true).open("/dev/tty");
    let terminal = terminal.context("cannot ask at the terminal; --yes skips the question")?;

    let is_accepted = ask(packages, terminal, io::stdin().lock())?;
    ensure!(is_accepted, InstallationDeclined(packages.join(" ")));
    Ok(())
}

/// Shows the packages, and returns whether the user accepts them. Enter accepts, and the end of the
/// input refuses.
fn ask(packages: &[String], mut output: impl Write, mut input: impl BufRead) -> io::Result<bool> {
    writeln!(
        output,
        "This command needs the following packages. apt installs them as root, with their dependencies:\n\n    {}\n",
        packages.join(" ")
    )?;

    loop {
        write!(output, "Install them? [Y/n] ")?;
        let mut answer = String::new();
        if input.read_line(&mut answer)? == 0 {
            return Ok(false);
        }

        match answer.trim().to_lowercase().as_str() {
            "" | "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ => {}
        }
    }
}

fn install_with_apt(packages: &[String]) -> Result<()> {
    println!("  installing packages: {}", packages.join(" "));
    apt("update -qq", &[])?;
    if install_together(packages).is_ok() {
        return Ok(());
    }

    // apt installs nothing if it lacks one of the packages, but the others are still of use.
    let mut failed = Vec::new();
    for package in packages {
        if install_together(std::slice::from_ref(package)).is_err() {
            failed.push(package.as_str());
        }
    }

    ensure!(
        failed.is_empty(),
        "apt could not install {}",
        failed.join(" ")
    );
    Ok(())
}

fn install_together(packages: &[String]) -> Result<()> {
    // apt must not remove installed packages in favour of new ones.
    apt(
        "install -qq -y --no-install-recommends --no-remove",
        packages,
    )?;

    if find("systemctl").is_none() {
        return Ok(());
    }
    for (package, services) in SERVICES {
        if packages.iter().any(|installed| installed == package) {
            run(as_root("systemctl")?
                .args(["--quiet", "disable"])
                .args(services))?;
        }
    }
    Ok(())
}

fn apt(operation: &str, packages: &[String]) -> Result<()> {
    let status = as_root("sh")?
        .args(["-c", APT, "sh"])
        .args(operation.split(' '))
        .args(packages)
        .status()?;
    ensure!(
        status.success(),
        "`apt-get {operation} {}` failed: {status}",
        packages.join(" ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enter_accepts_and_only_a_clear_answer_counts() -> Result<()> {
        for (typed, expected) in [
            ("\n", true),
            ("Y\n", true),
            ("n\n", false),
            ("what?\nno\n", false),
            ("", false),
        ] {
            let mut shown = Vec::new();
            let is_accepted = ask(&["nftables".to_owned()], &mut shown, typed.as_bytes())?;

            assert_eq!(is_accepted, expected, "{typed:?}");
            assert!(String::from_utf8(shown)?.contains("nftables"));
        }
        Ok(())
    }
}
