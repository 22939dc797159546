//! Builds the files that `weave-ctl` contains (weave-ctl/dataplane/embedded): the BPF objects and
//! the two helper programs.
//!
//! # Toolchain
//!
//! No prebuilt `core` library exists for the target, so compiler and library source must have the
//! same version. A release uses rustc 1.100.1 (`PINNED_RUSTC` in `xtask/src/toolchain.rs`), because
//! verifiers judge the generated code. Other builds use `$EBPF_RUSTC`, else that version, else any
//! compiler that has the library source (`rustup component add rust-src`, or Debian's `rustc-web`
//! with `rust-web-src`). bpf-linker must use the compiler's LLVM version: it is built into
//! `target/tools` against the library that the compiler uses. `$BPF_LINKER` selects another one.
//!
//! `weave-ctl` contains the objects and both static programs (`weave-ctl/dataplane/embedded`). A
//! plain `cargo build` takes them from `target/bpf`. If they are missing, a development build still
//! compiles, with a warning that names the command.
//!
//! The programs are built twice. `weave-debug.bpf.o` has the feature `log` of `weave-ebpf`, with
//! which the programs log single packets through aya-log. The daemon loads this version if its log
//! level is debug. The normal version contains no logging code.

use std::env;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cross::{cargo_for, triple};
use crate::setup;
use crate::shell::{compile, output_of, remapped_paths, remove_cargo_env, root, run, target};
use crate::toolchain::{self, Compiler};
use crate::vm::Arch;

/// Environment variable that tells the build of `weave-ctl` the directory of the files.
pub const EMBEDDED_DIR: &str = "WEAVE_EMBEDDED_DIR";
/// Programs that run without the host's libraries: in containers, and as the plugin of container
/// runtimes.
const HELPERS: [&str; 2] = ["weave-wait", "weave-cni-plugin"];

/// Brings the files in `directory` up to date. The helpers are built for `arch`; the BPF programs
/// suit all architectures.
pub fn build(compiler: &Compiler, arch: Arch, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    build_helpers(arch, directory)?;

    let linker = setup::linker(compiler)?;
    let built = target().join("ebpf/bpfel-unknown-none/release/weave-ebpf");
    compile(command(compiler, &linker).args(["--features", "log"]))?;
    update(
        &directory.join("weave-debug.bpf.o"),
        &stripped(compiler, &built)?,
    )?;

    compile(&mut command(compiler, &linker))?;
    update(&directory.join("weave.bpf.o"), &stripped(compiler, &built)?)?;

    let linker = output_of(&linker, &["--version"]).unwrap_or_default();
    let versions = format!("{}, LLVM {}, {linker}", compiler.version, compiler.llvm);
    update(&directory.join("bpf-compiler.txt"), versions.as_bytes())
}

fn build_helpers(arch: Arch, directory: &Path) -> Result<()> {
    let flags = ["-Ctarget-feature=+crt-static", "-Crelocation-model=static"].map(str::to_owned);
    let flags = [&flags[..], &remapped_paths()].concat();

    let mut command = cargo_for(arch, "build");
    command
        .args(["--profile=wait", "--locked"])
        .args(HELPERS.map(|name| format!("--package={name}")));
    compile(command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")))?;

    HELPERS.into_iter().try_for_each(|name| {
        let built = target().join(triple(arch)).join("wait").join(name);
        update(
            &directory.join(name),
            &fs::read(&built).with_context(|| built.display().to_string())?,
        )
    })
}

/// Writes a file unless it has this content already, because a newer file makes Cargo build
/// `weave-ctl` again.
fn update(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    fs::write(path, content).with_context(|| path.display().to_string())
}

fn command(compiler: &Compiler, linker: &Path) -> Command {
    let mut command = compiler.cargo();
    command
        .args([
            "build",
            "--release",
            "--locked",
            // Debian's compiler, for machines without rustup, is older than the project's.
            "--ignore-rust-version",
            "-Z",
            "build-std=core",
            "--target",
            "bpfel-unknown-none",
        ])
        .arg("--target-dir")
        .arg(target().join("ebpf"))
        .current_dir(root().join("weave-ebpf"))
        .env("RUSTC", &compiler.rustc)
        // Allows unstable flags with a compiler of any channel.
        .env("RUSTC_BOOTSTRAP", "1")
        .env(
            "CARGO_ENCODED_RUSTFLAGS",
            flags(compiler, linker).join("\x1f"),
        );
    command
}

fn flags(compiler: &Compiler, linker: &Path) -> Vec<String> {
    let mut flags = vec![
        format!("--cfg=bpf_target_arch={:?}", env::consts::ARCH),
        // The instructions of Linux 5.1 compute with 32 bits directly. Without them the programs
        // are longer, and Linux 7.3 cannot count the turns of one loop, and so verifies most
        // programs twice.
        "-Ctarget-cpu=v3".to_owned(),
        // bpf-linker generates BTF from the debug info; BTF gives `bpftool map dump` its field
        // names.
        "-Cdebuginfo=2".to_owned(),
        "-Clink-arg=--btf".to_owned(),
        format!("-Clinker={}", linker.display()),
    ];

    flags.extend(remapped_paths());
    let sources = compiler.source().into_iter();
    flags.extend(sources.map(|source| format!("--remap-path-prefix={}=/rust", source.display())));
    flags
}

/// Returns the object without DWARF, which is only needed to generate BTF. The kernel also loads
/// objects with DWARF, so a machine without objcopy uses the object as it is.
fn stripped(compiler: &Compiler, built: &Path) -> Result<Vec<u8>> {
    let Some(mut objcopy) = toolchain::objcopy(compiler) else {
        return Ok(fs::read(built)?);
    };

    // rust-objcopy sets the library path that it needs; other programs must not inherit cargo's.
    if !objcopy
        .get_envs()
        .any(|(name, value)| name == "LD_LIBRARY_PATH" && value.is_some())
    {
        remove_cargo_env(&mut objcopy);
    }

    let stripped = built.with_extension("stripped");
    run(objcopy.arg("--strip-debug").arg(built).arg(&stripped))?;
    Ok(fs::read(stripped)?)
}
