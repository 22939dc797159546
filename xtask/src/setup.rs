//! `cargo xtask setup`: installs missing requirements.
//!
//! These are the system packages that every lab needs, a compiler for BPF, and bpf-linker. Other
//! commands also call this module to find or install their own tools, such as cargo-nextest and
//! mdBook.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::packages::{self, Program};
use crate::setup_kubernetes::from_conda_forge;
use crate::shell::{cargo, find, heading, output_of, remove_cargo_env, target};
use crate::toolchain::{self, BPF_LINKER_VERSION, Compiler, INSTALL_PINNED, PINNED_RUSTC};

/// Amount of output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetupVerbosity {
    /// Everything, including requirements that are already met.
    Full,
    /// Only changes.
    Changes,
}

/// Programs that the lab always needs.
pub const PROGRAMS: [Program; 12] = [
    Program::new("ip", "iproute2"),
    Program::new("ping", "iputils-ping"),
    Program::new("iperf3", "iperf3"),
    Program::new("bpftool", "bpftool"),
    Program::new("nft", "nftables"),
    Program::new("iptables", "iptables"),
    Program::new("dig", "bind9-dnsutils"),
    Program::new("tcpdump", "tcpdump"),
    Program::new("sysctl", "procps"),
    Program::new("nsenter", "util-linux"),
    Program::new("taskset", "util-linux"),
    Program::new("busybox", "busybox-static"),
];
/// Docker's engine, which the lab starts itself, and its client.
pub const DOCKER: [Program; 4] = [
    Program::new("dockerd", "docker.io"),
    Program::new("containerd", "containerd"),
    Program::new("runc", "runc"),
    Program::new("docker", "docker-cli"),
];
/// Plugins of the CNI project, and the client for containerd's CRI.
pub const CNI: [Program; 2] = [
    Program::new("/usr/lib/cni/portmap", "containernetworking-plugins"),
    Program::new("curl", "curl"),
];
/// Programs that only measurements need, installed by `cargo xtask setup --bench`.
pub const BENCH: [Program; 4] = [
    Program::new("dnsperf", "dnsperf"),
    Program::new("dnsmasq", "dnsmasq-base"),
    Program::new("nginx", "nginx"),
    Program::new("wrk", "wrk"),
];
const GLIBC_PACKAGE: &str = "libc6-dev";

/// Debian's backport of the Rust compiler, with the source of its library.
const DEBIAN_COMPILER: [Program; 2] = [
    Program::new("/usr/share/doc/rustc-web/copyright", "rustc-web"),
    Program::new("/usr/share/doc/rust-web-src/copyright", "rust-web-src"),
];

/// Installs missing requirements.
pub fn run(detail: SetupVerbosity) -> Result<()> {
    if detail == SetupVerbosity::Full {
        heading("Setup");
        for program in PROGRAMS {
            let state = if program.is_installed() {
                "present"
            } else {
                "missing"
            };
            println!("  {:<28} {state}", program.name);
        }
    }

    install_with_build_tools(&PROGRAMS)?;
    let compiler = compiler()?;
    let linker = linker(&compiler)?;

    if detail == SetupVerbosity::Full {
        println!(
            "  {:<28} {}, LLVM {}",
            "compiler for BPF", compiler.version, compiler.llvm
        );
        println!("  {:<28} {}", "bpf-linker", linker.display());
    }
    Ok(())
}

/// Installs programs together with the packages that a build needs, so that the user is asked only
/// once.
pub fn install_with_build_tools(programs: &[Program]) -> Result<()> {
    let library = static_glibc();
    packages::install(&[programs, &[Program::new(&library, GLIBC_PACKAGE)]].concat())
}

/// Fails unless the packages that a build needs are installed.
pub fn check_build_tools() -> Result<()> {
    packages::require(&[Program::new(&static_glibc(), GLIBC_PACKAGE)])
}

/// Returns the path of the C library for the helper programs and the release, which are static.
/// Fedora has it in a package of its own.
fn static_glibc() -> String {
    // If the library is missing, the compiler prints its name without a path.
    output_of("cc", &["-print-file-name=libc.a"]).unwrap_or_else(|| "libc.a".to_owned())
}

/// Fails unless the programs of [`BENCH`] are installed.
pub fn check_bench_programs() -> Result<()> {
    for program in BENCH {
        ensure!(
            program.is_installed(),
            "{} is missing: cargo xtask setup --bench",
            program.name
        );
    }
    Ok(())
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
    crate::shell::run(Command::new("rustup").args(["component", "add", component])).with_context(
        || format!("{component} is missing; install it: rustup component add {component}"),
    )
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
        packages::install(&DEBIAN_COMPILER)?;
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

/// Builds bpf-linker against the compiler's own LLVM library, whichever package contains it.
/// Linking needs one symbolic link with the development name of the library, but no development
/// package.
fn install_linker(compiler: &Compiler) -> Result<PathBuf> {
    println!(
        "  building bpf-linker {BPF_LINKER_VERSION} for LLVM {} (about a minute)",
        compiler.llvm
    );

    let root = toolchain::linker_root(compiler.llvm);
    let library = compiler.llvm_library()?;
    let directory = library
        .parent()
        .context("the LLVM library has no directory")?;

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
