//! `cargo xtask build-ebpf`: builds the BPF programs into target/bpf, as weave.bpf.o and, with log messages about
//! single frames, as weave-debug.bpf.o. Also builds the static programs, which are installed beside them.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::{compile, remove_cargo_env, root, run, target};
use crate::static_programs;
use crate::toolchain::{self, Compiler};

/// File names of the objects and the features of weave-ebpf enabled in them.
const OBJECTS: [(&str, &[&str]); 2] = [
    ("weave-debug.bpf.o", &["--features", "log"]),
    ("weave.bpf.o", &[]),
];

/// Builds the static programs and the objects if they are out of date. Returns their directory.
pub fn build() -> Result<PathBuf> {
    static_programs::build()?;
    let compiler = Compiler::find()?;
    let linker = toolchain::linker(compiler.llvm).with_context(|| {
        format!(
            "no bpf-linker for LLVM {}, the one of {}; run: cargo xtask setup",
            compiler.llvm, compiler.version
        )
    })?;
    let (built, folder) = (
        target().join("ebpf/bpfel-unknown-none/release/weave-ebpf"),
        target().join("bpf"),
    );
    for (name, features) in OBJECTS {
        compile(command(&compiler, &linker).args(features))?;
        let object = folder.join(name);
        install_stripped(&compiler, &built, &object)?;
        println!(
            "{}: {} bytes, by {}",
            object.display(),
            fs::metadata(&object)?.len(),
            compiler.version
        );
    }
    Ok(folder)
}

fn command(compiler: &Compiler, linker: &Path) -> Command {
    let mut command = compiler.cargo();
    command
        .args([
            "build",
            "--release",
            "--locked",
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
        .env("CARGO_ENCODED_RUSTFLAGS", flags(compiler, linker).join("\x1f"));
    command
}

fn flags(compiler: &Compiler, linker: &Path) -> Vec<String> {
    let mut flags = vec![
        format!("--cfg=bpf_target_arch={:?}", env::consts::ARCH),
        // bpf-linker generates BTF from the debug info; BTF gives `bpftool map dump` its field names.
        "-Cdebuginfo=2".to_owned(),
        "-Clink-arg=--btf".to_owned(),
        format!("-Clinker={}", linker.display()),
    ];
    // Makes the object independent of the directory in which it is built.
    let mut remap =
        |from: &Path, to: &str| flags.push(format!("--remap-path-prefix={}={to}", from.display()));
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")));
    if let Some(home) = home {
        remap(&home, "/cargo");
    }
    for source in compiler.source() {
        remap(&source, "/rust");
    }
    remap(root(), "/weave");
    flags
}

/// Copies the object without DWARF, which is only needed to generate BTF. The kernel also loads objects with DWARF,
/// so a machine without objcopy uses the object as it is.
fn install_stripped(compiler: &Compiler, built: &Path, object: &Path) -> Result<()> {
    fs::create_dir_all(object.parent().context("the object has no folder")?)?;
    let stripped = object.with_extension("tmp");
    match toolchain::objcopy(compiler) {
        Some(mut objcopy) => run(clean_objcopy(&mut objcopy)
            .arg("--strip-debug")
            .arg(built)
            .arg(&stripped))?,
        None => drop(fs::copy(built, &stripped)?),
    }
    fs::rename(&stripped, object)?;
    Ok(())
}

fn clean_objcopy(command: &mut Command) -> &mut Command {
    // rust-objcopy sets the library path that it needs; other programs must not inherit cargo's.
    let has_own = command
        .get_envs()
        .any(|(name, value)| name == "LD_LIBRARY_PATH" && value.is_some());
    if has_own {
        command
    } else {
        remove_cargo_env(command)
    }
}
