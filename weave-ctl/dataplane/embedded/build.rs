//! Compresses the output of `cargo xtask build-ebpf` into `OUT_DIR`, where `include_bytes!` reads
//! it.
//!
//! A development build takes an empty file in place of a missing one, so that lints, unit tests and
//! editors work without a compiler for BPF, and says so in a warning. A release build fails
//! instead.

use std::path::{Path, PathBuf};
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
    let from = directory("WEAVE_EMBEDDED_DIR");
    let to = directory("OUT_DIR");
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");

    println!("cargo::rerun-if-env-changed=WEAVE_EMBEDDED_DIR");
    println!("cargo::rerun-if-changed={}", from.display());
    if !from.exists() {
        let _read_only_sources = create_backdated(&from);
    }

    let level = if is_release { 9 } else { 1 };
    let mut is_complete = true;
    for name in FILES {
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

fn directory(variable: &str) -> PathBuf {
    env::var_os(variable).unwrap_or_default().into()
}

/// Creates a directory with an old modification time. Cargo would rebuild this crate if the watched
/// path were missing, or newer than the start of the last build.
fn create_backdated(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::File::open(directory)?.set_modified(SystemTime::UNIX_EPOCH)
}
