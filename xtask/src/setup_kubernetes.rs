//! `cargo xtask setup --kubernetes`: puts the programs of Kubernetes into a cache outside the
//! repository. The link `target/kubernetes` leads to those that the lab uses.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::packages::{self, Program};
use crate::setup;
use crate::shell::{find, run as run_command, target};

/// Origin of the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Source {
    /// Kubernetes 1.34 and Helm, installed by micromamba within a minute
    CondaForge,
    /// Kubernetes 1.20 and its end-to-end tests, built from the source package of Debian 12 in
    /// about 15 minutes
    Debian,
}

/// Programs that nodes need besides those of every lab.
pub const NODE_PROGRAMS: [Program; 5] = [
    Program::new("containerd", "containerd"),
    Program::new("runc", "runc"),
    Program::new("conntrack", "conntrack"),
    Program::new("ipset", "ipset"),
    Program::new("/usr/lib/cni/portmap", "containernetworking-plugins"),
];
/// Programs that build Debian's source package.
const BUILDERS: [Program; 4] = [
    Program::new("go", "golang-go"),
    Program::new("rsync", "rsync"),
    Program::new("make", "make"),
    Program::new("dpkg-source", "dpkg-dev"),
];
/// Packages of conda-forge. Later kubelets refuse the containerd of Debian 12 and cgroups of
/// version 1.
const PACKAGES: [&str; 5] = [
    "kubernetes-server=1.34",
    "kubernetes-node=1.34",
    "kubernetes-client=1.34",
    "kubernetes-helm=4",
    "etcd=3.4",
];

/// Installs the programs and selects them for the lab. Without `source`, an earlier selection
/// remains. If there is none, conda-forge is tried first, then Debian.
pub fn run(source: Option<Source>) -> Result<()> {
    packages::install(&NODE_PROGRAMS)?;

    let link = target().join("kubernetes");
    let programs = match source {
        Some(source) => install(source)?,
        None if link.exists() => return Ok(()),
        None => install(Source::CondaForge).or_else(|error| {
            println!("  {error:#}: using Debian's source package instead");
            install(Source::Debian)
        })?,
    };

    println!("  {:<28} {}", "Kubernetes", programs.display());
    fs::create_dir_all(target())?;
    setup::link(&programs, &link)
}

/// Fills the cache of a source unless it is complete. Returns the directory with the programs.
pub fn install(source: Source) -> Result<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(Path::new(&env::var_os("HOME")?).join(".cache")))
        .context("set HOME or XDG_CACHE_HOME")?
        .join("weave-kubernetes");
    let directory = cache.join(match source {
        Source::CondaForge => "conda-forge",
        Source::Debian => "debian",
    });

    fs::create_dir_all(&cache)?;
    // Other copies of the repository use the same cache.
    let lock = fs::File::create(directory.with_extension("lock"))?;
    lock.lock()?;

    let complete = directory.join("complete");
    if !complete.exists() {
        match source {
            Source::CondaForge => from_conda_forge(&directory, &PACKAGES)?,
            Source::Debian => from_debian(&directory)?,
        }
        fs::write(complete, "")?;
    }

    Ok(directory.join("bin"))
}

/// Installs packages of conda-forge into a directory.
pub(crate) fn from_conda_forge(directory: &Path, packages: &[&str]) -> Result<()> {
    let mut command = Command::new(find("micromamba").context("micromamba is not installed")?);
    println!("  installing from conda-forge: {}", packages.join(" "));

    command.args([
        "create",
        "--quiet",
        "--yes",
        "--override-channels",
        "--channel=conda-forge",
        "--prefix",
    ]);
    run_command(command.arg(directory).args(packages))
}

fn from_debian(directory: &Path) -> Result<()> {
    packages::install(&BUILDERS)?;
    println!(
        "  building Kubernetes in {} (once; 15 minutes on two cores, 4 GB)",
        directory.display()
    );

    fs::create_dir_all(directory)?;
    fs::write(
        directory.join("build.sh"),
        include_str!("build-kubernetes.sh"),
    )?;

    run_command(
        Command::new("sh")
            .args(["-e", "build.sh"])
            .current_dir(directory),
    )
}
