//! Checks of the sources: format, lints and documentation.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::build;
use crate::shell::{cargo, compile, display, root, run, stdout_of, target};

const DENY_WARNINGS: &str = "-Dwarnings";

pub fn format() -> Result<()> {
    run(cargo().args(["fmt", "--all", "--check"]))?;
    run(cargo().args(["fmt", "--check", "--manifest-path=weave-ebpf/Cargo.toml"]))
}

pub fn lints() -> Result<()> {
    // Files that appear later would make the next run check most crates again.
    build::embedded()?;
    compile(&mut clippy())?;
    compile(&mut clippy_ebpf())
}

/// Checks lints and documentation in the processor time that the tests leave unused.
pub fn in_idle_time() -> Result<()> {
    let mut failures = Vec::new();
    for mut command in [clippy(), documentation()] {
        // A test runs Cargo, and must not wait for the lock of a job with the lowest priority.
        command.env("CARGO_TARGET_DIR", target().join("lints"));
        lower_priority(&mut command);
        let output = command.output()?;
        if !output.status.success() {
            failures.push(format!(
                "`{}` failed: {}\n{}{}",
                display(&command),
                output.status,
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Gives a command the lowest priority. A kernel with autogroups shares time among sessions first, and each daemon is one.
/// The command therefore gets a session of low priority too. Ctrl-C does not reach that, so it ends with this thread.
fn lower_priority(command: &mut Command) {
    // SAFETY: between fork and exec only system calls are made, with pointers to constants.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            libc::setpriority(libc::PRIO_PROCESS, 0, 19);
            let group = libc::open(c"/proc/self/autogroup".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            if group >= 0 && libc::setsid() >= 0 {
                libc::write(group, c"19".as_ptr().cast(), 2);
            }
            Ok(())
        });
    }
}

/// Runs the checks that share directories with the build: the examples in the documentation, and the lints of the BPF programs.
pub fn before_tests() -> Result<()> {
    stdout_of(cargo().args(["test", "--quiet", "--workspace", "--doc", "--locked"]))?;
    compile(&mut clippy_ebpf())
}

fn clippy() -> Command {
    let mut command = cargo();
    command.args(["clippy", "--workspace", "--all-targets", "--locked"]);
    command.args(["--", DENY_WARNINGS]);
    command
}

/// Lints the BPF programs as code for this machine, because clippy for the BPF target would need the source of
/// `core`. rust-analyzer checks them in the same way.
fn clippy_ebpf() -> Command {
    let mut command = cargo();
    command.args(["clippy", "--quiet", "--all-targets", "--locked"]);
    command
        .arg("--manifest-path")
        .arg(root().join("weave-ebpf/Cargo.toml"));
    command.arg("--target-dir").arg(target().join("ebpf"));
    command.args(["--", DENY_WARNINGS]);
    command
}

fn documentation() -> Command {
    let mut command = cargo();
    command.args(["doc", "--quiet", "--workspace", "--no-deps"]);
    command.args(["--locked", "--keep-going"]);
    command.env("RUSTDOCFLAGS", DENY_WARNINGS);
    // With the variables that `cargo clippy` sets, Cargo uses its results instead of checking each crate again.
    let driver = Path::new(command.get_program()).with_file_name("clippy-driver");
    if driver.is_file() {
        command.env("RUSTC_WORKSPACE_WRAPPER", driver);
        command.env("CLIPPY_ARGS", format!("{DENY_WARNINGS}__CLIPPY_HACKERY__"));
    }
    command
}
