//! Compresses the output of `cargo xtask build-ebpf` into `OUT_DIR`, where `include_bytes!` reads
//! it.
//!
//! In a checkout, `.cargo/config.toml` names the directory of those files. A development build takes
//! an empty file in place of a missing one, so that lints, unit tests and editors work without a
//! compiler for BPF, and says so in a warning. A release build fails instead.
//!
//! `cargo install --git` ignores that configuration, and this script then builds the files itself.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;
use std::{env, fs, io};

use miniz_oxide::deflate::compress_to_vec;

const FILES: [&str; 5] = [
    "weave.bpf.o",
    "weave-debug.bpf.o",
    "weave-wait",
    "weave-cni-plugin",
    "bpf-compiler.txt",
];

fn main() -> io::Result<()> {
    let to = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");

    println!("cargo::rerun-if-env-changed=WEAVE_EMBEDDED_DIR");
    let from = match env::var_os("WEAVE_EMBEDDED_DIR") {
        Some(prebuilt) => watch(prebuilt.into()),
        None => build_in(&to)?,
    };

    let level = if is_release { 9 } else { 1 };
    let mut is_complete = true;
    for name in FILES {
        #[expect(
            clippy::disallowed_methods,
            reason = "a missing file is reported through `is_complete`"
        )]
        let content = fs::read(from.join(name)).unwrap_or_default();
        is_complete &= !content.is_empty();
        fs::write(to.join(name), compress_to_vec(&content, level))?;
    }

    if !is_complete {
        let severity = if is_release { "error" } else { "warning" };
        println!(
            "cargo::{severity}=weave-ctl lacks its BPF programs: run `cargo xtask build-ebpf`"
        );
    }
    Ok(())
}

/// Makes Cargo run this script again when the directory changes, and returns it.
fn watch(directory: PathBuf) -> PathBuf {
    println!("cargo::rerun-if-changed={}", directory.display());
    if !directory.exists() {
        let _read_only_sources = create_backdated(&directory);
    }
    directory
}

/// Creates a directory with an old modification time. Cargo would rebuild this crate if the watched
/// path were missing, or newer than the start of the last build.
fn create_backdated(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::File::open(directory)?.set_modified(SystemTime::UNIX_EPOCH)
}

/// Builds the files below `out`, and returns their directory. On failure, ends this script with
/// xtask's message.
fn build_in(out: &Path) -> io::Result<PathBuf> {
    let files = out.join("files");
    let xtask = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args([
            "run",
            "--quiet",
            "--locked",
            "--package=xtask",
            "--",
            "embedded",
        ])
        .arg(&files)
        .env("CARGO_TARGET_DIR", out.join("target"))
        .env_remove("CARGO_BUILD_TARGET")
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .output()?;

    if !xtask.status.success() {
        for line in String::from_utf8_lossy(&xtask.stderr).lines() {
            println!("cargo::error={line}");
        }
        std::process::exit(1);
    }
    Ok(files)
}
