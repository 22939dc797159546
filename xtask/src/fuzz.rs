//! `cargo xtask fuzz`: runs the targets of `tests/fuzz` with libFuzzer, on stable Rust.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::packages::{self, Program};
use crate::shell::{cargo, compile, root, target};

/// Options of `cargo xtask fuzz`. The same options try the same inputs each time.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run only this target
    name: Option<String>,
    /// Number of inputs for each target
    #[arg(long, default_value_t = 20_000)]
    runs: u64,
    /// Seed of the changes to the inputs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    seed: u32,
}

/// Builds the targets and runs them. Fails at the first input that makes one panic, and keeps that
/// input.
pub fn run(arguments: &Arguments) -> Result<()> {
    packages::install(&[Program::new("c++", "g++")])?;

    let mut build = cargo();
    build.args([
        "build",
        "--workspace",
        "--bin=weave-fuzz",
        "--features=weave-fuzz/libfuzzer",
        "--locked",
    ]);
    compile(build.env(
        "RUSTC_WORKSPACE_WRAPPER",
        root().join("tests/fuzz/instrument.sh"),
    ))?;

    let program = target().join("debug/weave-fuzz");
    let all = String::from_utf8(Command::new(&program).output()?.stdout)?;
    let names: Vec<_> = all
        .lines()
        .filter(|name| arguments.name.as_ref().is_none_or(|wanted| wanted == name))
        .collect();
    ensure!(
        !names.is_empty(),
        "there is no such target; these exist:\n{all}"
    );

    for name in names {
        let corpus = target().join("fuzz").join(name);
        let _missing = fs::remove_dir_all(&corpus);
        fs::create_dir_all(&corpus)?;

        let mut fuzzer = Command::new(&program);
        fuzzer
            .env("WEAVE_FUZZ_TARGET", name)
            .env("WEAVE_FUZZ_CORPUS", &corpus);
        fuzzer.args([
            format!("-runs={}", arguments.runs),
            format!("-seed={}", arguments.seed),
        ]);
        // Reading the corpus again, and looking for leaks, would depend on the time.
        fuzzer.args([
            "-reload=0",
            "-detect_leaks=0",
            &format!("-artifact_prefix={}-", corpus.display()),
        ]);

        let output = fuzzer.arg(&corpus).output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<_> = log
            .lines()
            .filter(|line| !line.starts_with('#') || line.contains("DONE"))
            .collect();
        ensure!(
            output.status.success(),
            "the target {name} has failed:\n{}",
            lines.join("\n")
        );

        println!(
            "{name:<17} {}",
            lines
                .iter()
                .find(|line| line.contains("DONE"))
                .unwrap_or(&"")
        );
    }
    Ok(())
}
