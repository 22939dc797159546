//! Builds the programs of the workspace.
//!
//! Cargo derives the features of all libraries from the selected packages, and compiles them again
//! for each other selection. All development builds therefore select the whole workspace: lab and
//! tests share one build.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cross::{self, cargo_for, triple};
use crate::ebpf::{self, EMBEDDED_DIR};
use crate::setup;
use crate::shell::{cargo, compile, output_of, remapped_paths, root, target};
use crate::toolchain::Compiler;
use crate::vm::Arch;

/// Builds the programs that a lab starts, with the development profile.
pub fn programs() -> Result<()> {
    programs_with(&["--workspace".to_owned()], Arch::HOST).map(drop)
}

/// Builds those programs together with the targets that Cargo's `options` select, which keeps all
/// processors busy. Returns the directory of the programs.
pub fn programs_with(options: &[String], arch: Arch) -> Result<PathBuf> {
    let mut directory = target();
    if arch == Arch::HOST {
        embedded()?;
    } else {
        cross::set_up(arch)?;
        setup::install_with_build_tools(&[])?;
        directory.push(triple(arch));
        ebpf::build(&setup::compiler()?, arch, &directory.join("bpf"))?;
    }

    compile(
        development_cargo(arch, "build")
            .args(["--locked", "--bin=weave-ctl"])
            .args(options),
    )?;
    Ok(directory.join("debug"))
}

/// Builds one program and `weave-ctl` with the development profile, and returns the path of the
/// former.
pub fn program(name: &str) -> Result<PathBuf> {
    let options = ["--workspace".to_owned(), format!("--bin={name}")];
    Ok(programs_with(&options, Arch::HOST)?.join(name))
}

/// Builds the files that a development build of `weave-ctl` contains, into the directory that
/// `.cargo/config.toml` names.
pub fn embedded() -> Result<()> {
    setup::install_with_build_tools(&[])?;
    ebpf::build(&setup::compiler()?, Arch::HOST, &root().join("target/bpf"))
}

/// Builds those files into `directory`. If a requirement is missing, the error says how to install
/// it.
pub fn embedded_without_setup(directory: &Path) -> Result<()> {
    let compiler = Compiler::find()?;
    setup::check_build_tools()?;
    ebpf::build(&compiler, Arch::HOST, directory)
}

/// Builds `weave-ctl` as it is released: optimised, static, and with the BPF programs of the pinned
/// compiler. Returns its path.
pub fn release(arch: Arch) -> Result<PathBuf> {
    cross::set_up(arch)?;
    setup::install_with_build_tools(&[])?;
    let directory = target().join(triple(arch));
    ebpf::build(
        &setup::pinned_compiler()?,
        arch,
        &directory.join("embedded"),
    )?;

    let mut flags = remapped_paths();
    flags.push("-Ctarget-feature=+crt-static".to_owned());
    // Packed relocations save 1.5 MB. A static program applies them itself, which glibc does since
    // 2.36.
    let glibc = output_of("getconf", &["GNU_LIBC_VERSION"]).unwrap_or_default();
    if arch == Arch::Amd64 && glibc.as_str() >= "glibc 2.36" {
        flags.push("-Clink-arg=-Wl,-z,pack-relative-relocs".to_owned());
    }

    let mut command = cargo_for(arch, "build");
    command.args(["--release", "--locked", "--package=weave-ctl"]);
    command.env(EMBEDDED_DIR, directory.join("embedded"));
    compile(command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")))?;
    Ok(directory.join("release/weave-ctl"))
}

/// Returns the command `cargo SUBCOMMAND` for development builds.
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
