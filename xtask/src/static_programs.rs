//! Builds the programs that run without the host's libraries, into target/bpf: `weave-wait` is mounted into containers,
//! `weave-plugin` is called by container runtimes.

use std::env;
use std::fs;

use anyhow::{Context, Result};

use crate::shell::{cargo, compile, output_of, target};

const PROGRAMS: [&str; 2] = ["weave-wait", "weave-plugin"];

/// Builds the programs that are out of date.
pub fn build() -> Result<()> {
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let verbose = output_of(&rustc, &["-vV"]).context("rustc does not tell its version")?;
    let mut lines = verbose.lines();
    let host = lines.find_map(|line| line.strip_prefix("host: "));
    let host = host.context("rustc does not tell its host")?;
    let folder = target().join("wait");
    let mut command = cargo();
    command.args(["build", "--profile", "wait"]);
    for program in PROGRAMS {
        command.args(["--package", program]);
    }
    command
        // With an explicit target, the flags do not apply to build scripts.
        .args(["--target", host, "--target-dir"])
        .arg(&folder)
        .env_remove("RUSTFLAGS")
        .env(
            "CARGO_ENCODED_RUSTFLAGS",
            "-Ctarget-feature=+crt-static\x1f-Crelocation-model=static",
        );
    compile(&mut command)?;
    fs::create_dir_all(target().join("bpf"))?;
    for program in PROGRAMS {
        let built = folder.join(host).join("wait").join(program);
        let installed = target().join("bpf").join(program);
        let new = installed.with_extension("tmp");
        fs::copy(&built, &new).with_context(|| built.display().to_string())?;
        fs::rename(&new, &installed)?;
        println!(
            "{}: {} bytes",
            installed.display(),
            fs::metadata(&installed)?.len()
        );
    }
    Ok(())
}
