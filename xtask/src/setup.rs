//! `cargo xtask setup`: installs missing requirements.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{as_root, cargo, find, heading, is_root, output_of, remove_cargo_env, target};
use crate::toolchain::{self, BPF_LINKER_VERSION, Compiler, INSTALL_PINNED, PINNED_RUSTC};

/// Amount of output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Everything, including requirements that are already met.
    Full,
    /// Only changes.
    Changes,
}

/// Programs that the lab always needs, and their Debian packages.
pub const PROGRAMS: [(&str, &str); 11] = [
    ("ip", "iproute2"),
    ("ping", "iputils-ping"),
    ("iperf3", "iperf3"),
    ("bpftool", "bpftool"),
    ("nft", "nftables"),
    ("iptables", "iptables"),
    ("dig", "bind9-dnsutils"),
    ("tcpdump", "tcpdump"),
    ("sysctl", "procps"),
    ("nsenter", "util-linux"),
    ("taskset", "util-linux"),
];
/// Docker engine, which the lab starts itself, and programs for its images.
pub const DOCKER: [(&str, &str); 4] = [
    ("dockerd", "docker.io"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("busybox", "busybox-static"),
];
/// Plugins of the CNI project, and the client for containerd's CRI.
pub const CNI: [(&str, &str); 2] = [
    ("/usr/lib/cni/portmap", "containernetworking-plugins"),
    ("curl", "curl"),
];
/// Programs that only measurements need, installed by `cargo xtask setup --bench`.
pub const BENCH: [(&str, &str); 4] = [
    ("dnsperf", "dnsperf"),
    ("dnsmasq", "dnsmasq-base"),
    ("nginx", "nginx"),
    ("wrk", "wrk"),
];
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

/// Installs missing requirements.
pub fn run(detail: Detail) -> Result<()> {
    if detail == Detail::Full {
        heading("Setup");
    }
    let note = |what: &str, state: &str| {
        if detail == Detail::Full {
            println!("  {what:<28} {state}");
        }
    };
    let missing = missing(&PROGRAMS);
    for (program, package) in PROGRAMS {
        note(
            &format!("{program} ({package})"),
            if missing.contains(&package) {
                "missing"
            } else {
                "present"
            },
        );
    }
    if !missing.is_empty() {
        install_packages(&missing)?;
    }
    let compiler = compiler()?;
    note(
        "compiler for BPF",
        &format!("{}, LLVM {}", compiler.version, compiler.llvm),
    );
    note("bpf-linker", &linker(&compiler)?.display().to_string());
    Ok(())
}

/// Installs missing programs, each given with the name of its package.
pub fn need(programs: &[(&str, &str)]) -> Result<()> {
    match &missing(programs)[..] {
        [] => Ok(()),
        packages => install_packages(packages),
    }
}

/// Installs Docker's engine and client.
pub fn need_docker() -> Result<()> {
    need(&DOCKER)?;
    // Before Debian 13 this package doesn't exist, and the engine's has the client.
    need(&[("docker", "docker-cli")])
}

/// Returns an error that names the missing programs and the command to install them, unless all exist.
pub fn check_installed(programs: &[(&str, &str)]) -> Result<()> {
    match &missing(programs)[..] {
        [] => Ok(()),
        packages => bail!("{} missing: cargo xtask setup --bench", packages.join(" and ")),
    }
}

/// Returns the packages of missing programs.
fn missing<'a>(programs: &[(&str, &'a str)]) -> Vec<&'a str> {
    let missing = programs.iter().filter(|(program, _)| find(program).is_none());
    missing.map(|(_, package)| *package).collect()
}

/// Installs a component of the toolchain, unless `cargo SUBCOMMAND` works.
pub fn rust_component(component: &str, subcommand: &str) -> Result<()> {
    let present = cargo()
        .args([subcommand, "--version"])
        .output()
        .is_ok_and(|output| output.status.success());
    if present {
        return Ok(());
    }
    println!("  installing {component} through rustup");
    crate::shell::run(Command::new("rustup").args(["component", "add", component]))
        .with_context(|| format!("{component} is missing; install it: rustup component add {component}"))
}

fn install_packages(packages: &[&str]) -> Result<()> {
    let list = packages.join(" ");
    if find("apt-get").is_none() {
        bail!("these programs are missing (by their Debian package names): {list}");
    }
    if !is_root() && find("sudo").is_none() {
        bail!("run as root: apt-get update && apt-get install --no-install-recommends {list}");
    }
    println!("  installing Debian packages: {list}");
    apt(&["update", "-qq"])?;
    // apt must not remove installed packages in favour of new ones.
    apt(&[
        &["install", "-qq", "-y", "--no-install-recommends", "--no-remove"],
        packages,
    ]
    .concat())?;
    for (package, services) in SERVICES {
        if packages.contains(&package) && find("systemctl").is_some() {
            crate::shell::run(as_root("systemctl")?.args(["--quiet", "disable"]).args(services))?;
        }
    }
    Ok(())
}

/// Script that runs `apt-get` without questions. It waits for another running apt, and starts no service of a new
/// package.
const APT: &str = r#"
policy=/usr/sbin/policy-rc.d
if [ ! -e $policy ]; then
    trap 'rm -f $policy' EXIT
    printf '#!/bin/sh\nexit 101\n' > $policy && chmod +x $policy
fi
DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 "$@""#;

fn apt(args: &[&str]) -> Result<()> {
    let mut command = as_root("sh")?;
    let line = format!("apt-get {}", args.join(" "));
    let status = command.args(["-c", APT, "sh"]).args(args).status()?;
    ensure!(status.success(), "`{line}` failed: {status}");
    Ok(())
}

/// Finds or installs a compiler for BPF: an installed one, else through rustup, else from Debian.
pub fn compiler() -> Result<Compiler> {
    if let Ok(compiler) = Compiler::find() {
        return Ok(compiler);
    }
    if std::env::var_os("EBPF_RUSTC").is_some() {
        return Compiler::find();
    }
    // The default toolchain needs the smaller download, but may be too new for bpf-linker.
    for arguments in [&["component", "add", "rust-src"][..], &INSTALL_PINNED] {
        if rustup(arguments)
            && let Ok(compiler) = Compiler::find()
        {
            return Ok(compiler);
        }
    }
    if output_of("apt-cache", &["show", "rust-web-src"]).is_some_and(|text| !text.is_empty()) {
        install_packages(&["rustc-web", "rust-web-src"])?;
    }
    Compiler::find()
}

/// Finds or installs the compiler for the BPF programs of a release.
pub fn pinned_compiler() -> Result<Compiler> {
    if !compiler().is_ok_and(|found| found.is_pinned()) {
        rustup(&INSTALL_PINNED);
    }
    let found = Compiler::find()?;
    ensure!(
        found.is_pinned(),
        "the BPF programs of a release are built by rustc {PINNED_RUSTC}, but only {} was found. Run `rustup {}`, or set EBPF_RUSTC",
        found.version,
        INSTALL_PINNED.join(" ")
    );
    Ok(found)
}

/// Runs rustup, and returns whether it has succeeded.
pub fn rustup(args: &[&str]) -> bool {
    println!("  rustup {}", args.join(" "));
    // Without a network, rustup would retry for a long time.
    let status = Command::new("timeout")
        .args(["180", "rustup"])
        .args(args)
        .status();
    status.is_ok_and(|status| status.success())
}

/// Finds or installs the bpf-linker for a compiler.
pub fn linker(compiler: &Compiler) -> Result<PathBuf> {
    toolchain::linker(compiler.llvm).map_or_else(|| install_linker(compiler), Ok)
}

/// Finds or installs cargo-nextest.
pub fn nextest() -> Result<PathBuf> {
    rust_program("cargo-nextest", "0.9.132")
}

/// Finds a program, or installs it from conda-forge into `target/tools`.
pub fn packaged_program(name: &str, version: &str) -> Result<PathBuf> {
    let prefix = target().join("tools").join(name);
    let program = find(name).unwrap_or_else(|| prefix.join("bin").join(name));
    if !program.exists() {
        from_conda_forge(&prefix, &[&format!("{name}={version}")])
            .with_context(|| format!("install {name}"))?;
    }
    Ok(program)
}

/// As [`packaged_program`], but builds the program from crates.io if there is no other way.
pub fn rust_program(name: &str, version: &str) -> Result<PathBuf> {
    if let Ok(program) = packaged_program(name, version) {
        return Ok(program);
    }
    println!("  building {name} {version}, once (several minutes)");
    let prefix = target().join("tools").join(name);
    let mut command = cargo();
    remove_cargo_env(&mut command).args([
        "install",
        "--locked",
        "--debug",
        &format!("{name}@={version}"),
        "--root",
    ]);
    // A build of the workspace may hold the lock on that directory.
    command.env_remove("CARGO_TARGET_DIR");
    crate::shell::run(command.arg(&prefix).env("CARGO_PROFILE_DEV_DEBUG", "0"))?;
    Ok(prefix.join("bin").join(name))
}

/// Builds bpf-linker against the compiler's own LLVM library, whichever package contains it. Linking needs one
/// symbolic link with the development name of the library, but no development package.
fn install_linker(compiler: &Compiler) -> Result<PathBuf> {
    println!(
        "  building bpf-linker {BPF_LINKER_VERSION} for LLVM {} (about a minute)",
        compiler.llvm
    );
    let root = toolchain::linker_root(compiler.llvm);
    let library = compiler.llvm_library()?;
    let directory = library.parent().context("the LLVM library has no directory")?;
    let prefix = root.join("llvm");
    fs::create_dir_all(prefix.join("lib"))?;
    link(&library, &prefix.join("lib/libLLVM.so"))?;
    let mut command = cargo();
    remove_cargo_env(&mut command)
        .args([
            "install",
            "bpf-linker",
            "--quiet",
            "--version",
            BPF_LINKER_VERSION,
            "--locked",
        ])
        .args([
            "--no-default-features",
            "--features",
            &format!("llvm-{}", compiler.llvm),
        ])
        .arg("--root")
        .arg(&root)
        .env("LLVM_PREFIX", &prefix)
        // The work is done in LLVM's library, so optimising the linker would only cost a minute.
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0")
        .env("CARGO_PROFILE_RELEASE_DEBUG", "0")
        .env("CARGO_PROFILE_RELEASE_LTO", "off");
    if !directory.starts_with("/usr/lib") && !directory.starts_with("/lib") {
        // The loader does not search the libraries of a toolchain by itself.
        command.env(
            "RUSTFLAGS",
            format!("-Clink-arg=-Wl,-rpath,{}", directory.display()),
        );
    }
    crate::shell::run(&mut command).context("bpf-linker could not be built")?;
    toolchain::linker(compiler.llvm).context("bpf-linker was built but is not where it should be")
}

/// Creates or replaces a symbolic link.
pub(crate) fn link(to: &Path, at: &Path) -> Result<()> {
    if at.symlink_metadata().is_ok() {
        fs::remove_file(at)?;
    }
    std::os::unix::fs::symlink(to, at).with_context(|| format!("cannot make {}", at.display()))
}
