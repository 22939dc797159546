//! Compresses the output of `cargo xtask build-ebpf` to where `include_bytes!` reads it.
//!
//! A development build takes an empty file in place of a missing one, so that lints, unit tests and editors work
//! without a compiler for BPF. A release build fails instead.

use std::path::PathBuf;
use std::{env, fs, io};

use miniz_oxide::deflate::compress_to_vec;

const FILES: [&str; 5] = [
    "weave.bpf.o",
    "weave-debug.bpf.o",
    "weave-wait",
    "weave-plugin",
    "bpf-compiler.txt",
];

fn main() -> io::Result<()> {
    let folder = |variable| PathBuf::from(env::var_os(variable).unwrap_or_default());
    let (from, to) = (folder("WEAVE_EMBEDDED_DIR"), folder("OUT_DIR"));
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    println!("cargo::rerun-if-env-changed=WEAVE_EMBEDDED_DIR");
    for name in FILES {
        let path = from.join(name);
        println!("cargo::rerun-if-changed={}", path.display());
        let content = fs::read(&path).unwrap_or_default();
        if content.is_empty() && is_release {
            println!(
                "cargo::error={} is missing: run `cargo xtask build-ebpf` first",
                path.display()
            );
        }
        let level = if is_release { 9 } else { 1 };
        fs::write(to.join(name), compress_to_vec(&content, level))?;
    }
    Ok(())
}
