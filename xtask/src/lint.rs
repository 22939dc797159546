//! `cargo xtask lint`: checks of the sources, the documents and the dependencies.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::shell::{cargo, compile, output_of, root, run as run_command, target};
use crate::test::CheckResults;
use crate::toolchain::PINNED_RUSTC;
use crate::{audit, book, build, setup};

/// Returns the flag for warnings. They are errors only with the pinned compiler, because each later
/// one has new lints.
fn warnings() -> &'static str {
    let version = output_of("rustc", &["--version"]);
    if version.is_none_or(|text| text.split(' ').nth(1) == Some(PINNED_RUSTC)) {
        return "-Dwarnings";
    }
    println!("  warnings fail this check only with Rust {PINNED_RUSTC}");
    "-Wwarnings"
}

/// Runs all checks, also after one has failed. A strict run fails if it cannot get the tool for
/// one.
pub fn run(is_strict: bool) -> CheckResults {
    let mut results = CheckResults::new(is_strict);
    results.stage("Format", |_| format());

    // This shares directories with the build, so it comes first and ends soon.
    results.stage("Lints of BPF", |_| {
        // Files that appear later would make the next run check most crates again.
        build::embedded()?;
        setup::rust_component("clippy", "clippy")?;
        compile(&mut clippy_ebpf())
    });

    results.stage("Manual", |_| book::run());
    results.stage("Licences", |_| audit::check_dependencies());
    results.stage("Workflows", |results| match audit::actionlint() {
        Ok(_) => audit::check_workflows(),
        Err(error) => results.optional(Err(error)),
    });

    results.stage("Lints", |_| in_idle_time(clippy()));
    results.stage("Documentation of the code", |_| {
        in_idle_time(documentation())
    });

    results
}

fn format() -> Result<()> {
    setup::rust_component("rustfmt", "fmt")?;
    run_command(cargo().args(["fmt", "--all", "--check"]))?;
    run_command(cargo().args(["fmt", "--check", "--manifest-path=weave-ebpf/Cargo.toml"]))
}

/// Runs Cargo in the processor time that tests leave unused.
fn in_idle_time(mut command: Command) -> Result<()> {
    // Tests run Cargo too, and must not wait for the lock of a job with the lowest priority.
    command.env("CARGO_TARGET_DIR", target().join("lints"));
    lower_priority(&mut command);
    compile(&mut command)
}

/// Gives a command the lowest priority. A kernel with autogroups shares time among sessions first,
/// and each daemon is one. The command therefore gets a session of low priority too. Ctrl-C does
/// not reach that, so it ends with this thread.
fn lower_priority(command: &mut Command) {
    // SAFETY: between fork and exec only system calls are made, with pointers to constants.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            libc::setpriority(libc::PRIO_PROCESS, 0, 19);
            let group = libc::open(
                c"/proc/self/autogroup".as_ptr(),
                libc::O_WRONLY | libc::O_CLOEXEC,
            );
            if group >= 0 && libc::setsid() >= 0 {
                libc::write(group, c"19".as_ptr().cast(), 2);
            }
            Ok(())
        });
    }
}

fn clippy() -> Command {
    let mut command = cargo();
    // `--all-targets` would also check the crates with `test = false` a second time, as benchmarks.
    command.args([
        "clippy",
        "--workspace",
        "--lib",
        "--bins",
        "--tests",
        "--locked",
    ]);
    command.args(["--", warnings()]);
    command
}

/// Lints the BPF programs as code for this machine, because clippy for the BPF target would need
/// the source of `core`. rust-analyzer checks them in the same way.
fn clippy_ebpf() -> Command {
    let mut command = cargo();
    command.args(["clippy", "--quiet", "--all-targets", "--locked"]);
    command
        .arg("--manifest-path")
        .arg(root().join("weave-ebpf/Cargo.toml"));
    command.arg("--target-dir").arg(target().join("ebpf"));
    command.args(["--", warnings()]);
    command
}

fn documentation() -> Command {
    let mut command = cargo();
    command.args(["doc", "--quiet", "--workspace", "--no-deps"]);
    command.args(["--locked", "--keep-going"]);
    command.env("RUSTDOCFLAGS", warnings());

    // With the variables that `cargo clippy` sets, Cargo uses its results instead of checking each
    // crate again.
    let driver = Path::new(command.get_program()).with_file_name("clippy-driver");
    if driver.is_file() {
        command.env("RUSTC_WORKSPACE_WRAPPER", driver);
        command.env("CLIPPY_ARGS", format!("{}__CLIPPY_HACKERY__", warnings()));
    }
    command
}
