//! Installs the programs that only tests need.

mod cnitool;
pub(crate) mod docker;
pub(super) mod previous;
pub(super) mod provisioning;
mod schemathesis;

use std::fs;

use anyhow::Result;

use super::Tier;
use crate::setup::{CNI, DOCKER, PROGRAMS, need, need_docker};
use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{as_root, target};

/// Programs that the first tier needs for the tutorial and the guides.
const FIRST_TIER: [(&str, &str); 5] = [
    ("git", "git"),
    ("/lib/systemd/systemd", "systemd"),
    ("nginx", "nginx"),
    ("caddy", "caddy"),
    ("redis-server", "redis-server"),
];
/// Programs that single tests of the later tiers need.
const LATER_TIERS: [(&str, &str); 17] = [
    ("chromium", "chromium"),
    ("firewalld", "firewalld"),
    ("musl-gcc", "musl-tools"),
    ("docker-compose", "docker-compose"),
    ("keepalived", "keepalived"),
    ("haproxy", "haproxy"),
    ("strace", "strace"),
    // This brings libdevmapper, which the unpacked Docker 20.10 needs.
    ("dmsetup", "dmsetup"),
    ("podman", "podman"),
    ("promtool", "prometheus"),
    ("ssh-keygen", "openssh-client"),
    (
        "/usr/lib/python3/dist-packages/docker/__init__.py",
        "python3-docker",
    ),
    ("/var/lib/dpkg/info/python3-venv.list", "python3-venv"),
    ("go", "golang-go"),
    (
        "/usr/share/gocode/src/github.com/weaveworks/mesh/router.go",
        "golang-github-weaveworks-mesh-dev",
    ),
    // The build of cnitool needs these two.
    (
        "/usr/share/gocode/src/github.com/containernetworking/cni/libcni/api.go",
        "golang-github-appc-cni-dev",
    ),
    ("xz", "xz-utils"),
];

/// Installs what the tests of a tier need. A program that cannot be installed is reported, and only its own tests lack it.
pub fn install(tier: Tier) -> Result<()> {
    // Stages of `.ci/run` overlap, and would write the same files.
    fs::create_dir_all(target())?;
    let lock = fs::File::create(target().join("setup.lock"))?;
    lock.lock()?;
    need(&PROGRAMS)?;
    let mut programs = [&DOCKER[..], &CNI, &FIRST_TIER].concat();
    let mut steps: Vec<fn() -> Result<()>> =
        vec![need_docker, mount_bpf_file_system, docker::install_compose];
    if tier > Tier::First {
        programs.extend(LATER_TIERS);
        steps.push(cnitool::build);
        steps.push(provisioning::download);
    }
    if tier == Tier::Third {
        steps.push(schemathesis::install);
        steps.push(install_traefik);
    }
    install_available(&programs);
    for step in steps {
        if let Err(error) = step() {
            println!("  left out: {error:#}");
        }
    }
    docker::unpack_engine()
}

/// Debian has no package for Traefik.
fn install_traefik() -> Result<()> {
    let directory = target().join("tools/traefik");
    if directory.join("bin/traefik").exists() {
        return Ok(());
    }
    from_conda_forge(&directory, &["traefik=3"])
}

fn install_available(programs: &[(&str, &str)]) {
    if need(programs).is_ok() {
        return;
    }
    for program in programs {
        if let Err(error) = need(&[*program]) {
            println!("  left out: {error:#}");
        }
    }
}

/// Mount point of the BPF file system for pinned programs and maps; systemd mounts it at boot.
const BPF_ROOT: &str = "/sys/fs/bpf";

/// Mounts the BPF file system if it is missing.
fn mount_bpf_file_system() -> Result<()> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    let mounted = |line: &str| line.split(' ').nth(1) == Some(BPF_ROOT);
    if mounts.lines().any(mounted) {
        return Ok(());
    }
    println!("  mounting the BPF file system");
    let mut mount = as_root("mount")?;
    mount.args(["-t", "bpf", "bpf", BPF_ROOT]);
    crate::shell::run(&mut mount)
}
