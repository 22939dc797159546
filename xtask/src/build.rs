//! Builds the programs of the workspace.
//!
//! Cargo derives the features of all libraries from the selected packages, and compiles them again for each other
//! selection. All development builds therefore select the whole workspace: lab and tests share one build.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::cross::{self, cargo_for, triple};
use crate::ebpf::{self, EMBEDDED_DIR, Objects};
use crate::setup;
use crate::shell::{cargo, compile, output_of, remapped_paths, target};
use crate::vm::Arch;

/// Builds all programs that run on the virtual hosts of a lab, with the development profile.
pub fn programs() -> Result<()> {
    embedded(Objects::Both)?;
    compile(cargo().args(["build", "--workspace", "--bins", "--locked"]))
}

/// Builds one program with the development profile, and returns its path.
pub fn program(name: &str) -> Result<PathBuf> {
    embedded(Objects::Both)?;
    compile(cargo().args(["build", "--workspace", "--bin", name, "--locked"]))?;
    Ok(target().join("debug").join(name))
}

/// Builds the files that a development build of `weave-ctl` contains.
pub fn embedded(objects: Objects) -> Result<()> {
    ebpf::build(&setup::compiler()?, objects, Arch::HOST, &target().join("bpf"))
}

/// Builds `weave-ctl` without Kubernetes, and `xtask-lab`, in the shortest time. Returns the path of `xtask-lab`.
pub fn quickly() -> Result<PathBuf> {
    embedded(Objects::WithoutLog)?;
    let programs = [
        "--package=weave-ctl",
        "--bin=weave-ctl",
        "--package=xtask",
        "--bin=xtask-lab",
    ];
    let features = ["--no-default-features", "--features=xtask/lab"];
    compile(
        cargo()
            .args(["build", "--profile=quick", "--locked"])
            .args(programs)
            .args(features),
    )?;
    Ok(target().join("quick/xtask-lab"))
}

/// Builds `weave-ctl` as it is released: optimised, static, and with the BPF programs of the pinned compiler. Returns
/// its path.
pub fn release(arch: Arch) -> Result<PathBuf> {
    cross::set_up(arch)?;
    let folder = target().join(triple(arch));
    ebpf::build(
        &setup::pinned_compiler()?,
        Objects::Both,
        arch,
        &folder.join("embedded"),
    )?;
    let mut flags = remapped_paths();
    flags.push("-Ctarget-feature=+crt-static".to_owned());
    // Packed relocations save 1.5 MB. A static program applies them itself, which glibc does since 2.36.
    let glibc = output_of("getconf", &["GNU_LIBC_VERSION"]).unwrap_or_default();
    if arch == Arch::Amd64 && glibc.as_str() >= "glibc 2.36" {
        flags.push("-Clink-arg=-Wl,-z,pack-relative-relocs".to_owned());
    }
    let mut command = cargo_for(arch, "build");
    command.args(["--release", "--locked", "--package=weave-ctl"]);
    command.env(EMBEDDED_DIR, folder.join("embedded"));
    compile(command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")))?;
    Ok(folder.join("release/weave-ctl"))
}

/// Returns the command `cargo SUBCOMMAND` for development builds that run in a virtual machine.
pub fn development_cargo(arch: Arch, subcommand: &str) -> Command {
    if arch == Arch::HOST {
        let mut command = cargo();
        command.arg(subcommand);
        return command;
    }
    let mut command = cargo_for(arch, subcommand);
    command.env(EMBEDDED_DIR, target().join(triple(arch)).join("bpf"));
    command.env("CARGO_PROFILE_DEV_DEBUG", "0");
    command
}

/// Builds the programs that end-to-end tests start in a virtual machine, and returns their folder.
pub fn programs_for(arch: Arch) -> Result<PathBuf> {
    if arch == Arch::HOST {
        return programs().map(|()| target().join("debug"));
    }
    cross::set_up(arch)?;
    let folder = target().join(triple(arch));
    ebpf::build(&setup::compiler()?, Objects::Both, arch, &folder.join("bpf"))?;
    // A test is included, because Cargo would otherwise choose other features for the libraries, and build them again
    // for the tests.
    let targets = [
        "--locked",
        "--workspace",
        "--bin",
        "weave-ctl",
        "--test",
        "kernel",
    ];
    compile(development_cargo(arch, "build").args(targets))?;
    Ok(folder.join("debug"))
}
