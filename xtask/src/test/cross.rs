//! Builds for the architecture of a virtual machine, which may differ from that of this host.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::shell::{cargo, output_of, run, target};
use crate::vm::Arch;
use crate::{ebpf, setup};

fn triple(arch: Arch) -> String {
    format!("{}-unknown-linux-gnu", arch.processor())
}

fn compiler(arch: Arch) -> String {
    format!("{}-linux-gnu-gcc", arch.processor())
}

/// Returns the command `cargo SUBCOMMAND` for an architecture.
pub fn cargo_for(arch: Arch, subcommand: &str) -> Command {
    let mut command = cargo();
    command.arg(subcommand);
    if arch == Arch::HOST {
        return command;
    }
    let triple = triple(arch);
    let linker = format!("target.{triple}.linker={:?}", compiler(arch));
    command.args(["--target", &triple, "--config", &linker]);
    let library = output_of("rustc", &["--print", "target-libdir", "--target", &triple]);
    if !library.is_some_and(|folder| Path::new(&folder).exists()) {
        // Without `rustup target add`, the standard library is built from the source that the BPF programs need anyway.
        command.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
    }
    command.env("CARGO_PROFILE_DEV_DEBUG", "0");
    command.arg("--target-dir").arg(target().join("cross"));
    command
}

/// Builds the programs that end-to-end tests start, and returns their folder.
pub fn programs(arch: Arch) -> Result<PathBuf> {
    if arch == Arch::HOST {
        return crate::build::programs().map(|()| target().join("debug"));
    }
    let processor = arch.processor();
    setup::need(&[
        (
            &compiler(arch),
            &format!("gcc-{}-linux-gnu", processor.replace('_', "-")),
        ),
        (
            &format!("/usr/{processor}-linux-gnu/lib/libc.so"),
            &format!("libc6-dev-{arch}-cross"),
        ),
    ])?;
    ebpf::build()?;
    println!("  building for {arch}, which takes some minutes at first");
    // A test is included, because Cargo would otherwise choose other features for the libraries, and build them again
    // for the tests.
    let targets = ["--workspace", "--bin", "weave-ctl", "--test", "kernel"];
    run(cargo_for(arch, "build")
        .args(["--quiet", "--locked"])
        .args(targets))?;
    // The BPF programs are the same for both architectures.
    let folder = target().join("cross").join(triple(arch));
    if !folder.join("bpf").exists() {
        std::os::unix::fs::symlink("../../bpf", folder.join("bpf"))?;
    }
    Ok(folder.join("debug"))
}
