//! Installs the programs that only tests need.

pub(super) mod bundle;
pub(super) mod cargo_install;
mod cnitool;
pub(crate) mod docker;
pub(crate) mod previous;
mod schemathesis;

use std::fs;

use anyhow::Result;

use super::{CheckResults, Tier};
use crate::packages::Program;
use crate::setup::{self, CNI, DOCKER, PROGRAMS};
use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{as_root, target};

/// Programs that the first tier needs for the tutorial and the guides.
const FIRST_TIER: [Program; 5] = [
    Program::new("git", "git"),
    Program::new("/lib/systemd/systemd", "systemd"),
    Program::new("nginx", "nginx"),
    Program::new("caddy", "caddy"),
    Program::new("ssh-keygen", "openssh-client"),
];
/// Programs that single tests of the nightly and release tiers need.
const LATER_TIERS: [Program; 17] = [
    Program::new("docker-registry", "docker-registry"),
    Program::new("chromium", "chromium"),
    Program::new("firewalld", "firewalld"),
    Program::new("musl-gcc", "musl-tools"),
    Program::new("keepalived", "keepalived"),
    Program::new("haproxy", "haproxy"),
    Program::new("strace", "strace"),
    // This brings libdevmapper, which the unpacked Docker 20.10 needs.
    Program::new("dmsetup", "dmsetup"),
    Program::new("podman", "podman"),
    Program::new("promtool", "prometheus"),
    Program::new("redis-server", "redis-server"),
    Program::new(
        "/usr/lib/python3/dist-packages/docker/__init__.py",
        "python3-docker",
    ),
    Program::new("/var/lib/dpkg/info/python3-venv.list", "python3-venv"),
    Program::new("go", "golang-go"),
    Program::new(
        "/usr/share/gocode/src/github.com/weaveworks/mesh/router.go",
        "golang-github-weaveworks-mesh-dev",
    ),
    // The build of cnitool needs these two.
    Program::new(
        "/usr/share/gocode/src/github.com/containernetworking/cni/libcni/api.go",
        "golang-github-appc-cni-dev",
    ),
    Program::new("xz", "xz-utils"),
];

/// Installs what the tests of a tier need.
///
/// # Errors
/// If no lab can run, or the user declines. A program that only some tests need is recorded in
/// `results` as left out, unless the run is strict.
pub fn install(results: &mut CheckResults, tier: Tier) -> Result<()> {
    // Stages of `qualify` overlap, and would write the same files.
    fs::create_dir_all(target())?;
    let lock = fs::File::create(target().join("setup.lock"))?;
    lock.lock()?;

    install_packages(results, tier)?;
    results.optional(mount_bpf_file_system())?;
    results.optional(docker::install_plugins())?;
    results.optional(bundle::SERVERS.download())?;

    if tier >= Tier::Nightly {
        results.optional(cnitool::build())?;
        results.optional(docker::install_other_composes())?;
    }
    if tier == Tier::Release {
        results.optional(bundle::PROVISIONING.download())?;
        results.optional(schemathesis::install())?;
        results.optional(install_traefik())?;
    }

    docker::unpack_engine()
}

fn install_packages(results: &mut CheckResults, tier: Tier) -> Result<()> {
    let mut programs = [&PROGRAMS[..], &DOCKER, &CNI, &FIRST_TIER].concat();
    if tier >= Tier::Nightly {
        programs.extend(LATER_TIERS);
    }

    let installation = setup::install_with_build_tools(&programs);

    // Tests take these for granted, and declare a requirement only for other programs.
    let has_essentials = PROGRAMS.iter().chain(&DOCKER).all(Program::is_installed);
    if has_essentials {
        results.optional(installation)
    } else {
        installation
    }
}

/// Debian has no package for Traefik.
fn install_traefik() -> Result<()> {
    let directory = target().join("tools/traefik");
    if directory.join("bin/traefik").exists() {
        return Ok(());
    }
    from_conda_forge(&directory, &["traefik=3"])
}

/// Mount point of the BPF file system for pinned programs and maps; systemd mounts it at boot.
const BPF_ROOT: &str = "/sys/fs/bpf";

/// Mounts the BPF file system if it is missing.
fn mount_bpf_file_system() -> Result<()> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    if mounts
        .lines()
        .any(|line| line.split(' ').nth(1) == Some(BPF_ROOT))
    {
        return Ok(());
    }

    println!("  mounting the BPF file system");
    let mut mount = as_root("mount")?;
    mount.args(["-t", "bpf", "bpf", BPF_ROOT]);
    crate::shell::run(&mut mount)
}
