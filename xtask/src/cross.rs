//! Builds for an architecture that may differ from that of this host.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::packages::{self, Program};
use crate::setup;
use crate::shell::{cargo, output_of};
use crate::vm::Arch;

const AMD64_PROGRAMS: [Program; 2] = [
    Program::new("x86_64-linux-gnu-gcc", "gcc-x86-64-linux-gnu"),
    Program::new("/usr/x86_64-linux-gnu/lib/libc.so", "libc6-dev-amd64-cross"),
];
const ARM64_PROGRAMS: [Program; 2] = [
    Program::new("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu"),
    Program::new(
        "/usr/aarch64-linux-gnu/lib/libc.so",
        "libc6-dev-arm64-cross",
    ),
];

/// Returns the name of Rust's target for an architecture.
pub fn triple(arch: Arch) -> String {
    format!("{}-unknown-linux-gnu", arch.processor())
}

fn c_compiler(arch: Arch) -> String {
    format!("{}-linux-gnu-gcc", arch.processor())
}

fn has_standard_library(arch: Arch) -> bool {
    let library = output_of(
        "rustc",
        &["--print", "target-libdir", "--target", &triple(arch)],
    );
    library.is_some_and(|directory| Path::new(&directory).exists())
}

/// Installs the C compiler and the libraries for an architecture.
pub fn set_up(arch: Arch) -> Result<()> {
    if arch == Arch::HOST {
        return Ok(());
    }

    if !has_standard_library(arch) {
        setup::rustup(&["target", "add", &triple(arch)]);
    }
    packages::install(programs(arch))
}

/// Returns the C compiler and the C library for an architecture; nothing for that of this host.
pub fn programs(arch: Arch) -> &'static [Program<'static>] {
    match arch {
        _ if arch == Arch::HOST => &[],
        Arch::Amd64 => &AMD64_PROGRAMS,
        Arch::Arm64 => &ARM64_PROGRAMS,
    }
}

/// Returns the command `cargo SUBCOMMAND --target …`, whose output is in `target/TRIPLE`.
pub fn cargo_for(arch: Arch, subcommand: &str) -> Command {
    let (mut command, triple) = (cargo(), triple(arch));
    command.args([subcommand, "--target", &triple]);

    if arch != Arch::HOST {
        command.args([
            "--config",
            &format!("target.{triple}.linker={:?}", c_compiler(arch)),
        ]);
    }

    if !has_standard_library(arch) {
        // The standard library is then built from the source that the BPF programs need anyway.
        command
            .arg("-Zbuild-std=std,panic_abort")
            .env("RUSTC_BOOTSTRAP", "1");
    }

    command
}
