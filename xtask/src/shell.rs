//! Helpers to run other programs, and paths of the project.

use std::env;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here)
}

/// Returns cargo's target directory.
pub fn target() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root().join(dir),
        None => root().join("target"),
    }
}

/// Returns a command for the cargo that started this program, run in the repository.
pub fn cargo() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());

    // `cargo run` has set these variables for xtask. The build script of `ring` watches them, so
    // each switch between `cargo build` and `cargo xtask` would rebuild all crates that depend on
    // `ring`.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|start| name.to_string_lossy().starts_with(start))
        {
            command.env_remove(name);
        }
    }

    command
}

/// Returns the flags of rustc that make a program independent of the directories in which it is
/// built.
pub fn remapped_paths() -> Vec<String> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(env::home_dir()?.join(".cargo")));
    let directories = home
        .map(|home| (home, "/cargo"))
        .into_iter()
        .chain([(root().to_owned(), "/weave")]);
    directories
        .map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display()))
        .collect()
}

/// Prints a heading.
pub fn heading(text: &str) {
    println!("\n=== {text}");
}

/// Runs a command to its end and shows its output.
pub fn run(command: &mut Command) -> Result<()> {
    let line = display(command);
    let status = command
        .status()
        .with_context(|| format!("cannot run `{line}`"))?;
    ensure!(status.success(), "`{line}` failed: {status}");
    Ok(())
}

/// Runs a command of cargo that compiles. Shows the progress, and prints nothing if everything is
/// up to date.
pub fn compile(command: &mut Command) -> Result<()> {
    let line = display(command);
    if io::stderr().is_terminal() {
        command.env("CARGO_TERM_COLOR", "always");
    }

    let child = command.stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("cannot run `{line}`"))?;

    let messages = BufReader::new(child.stderr.take().context("cargo has no standard error")?);
    for message in messages.lines().map_while(Result::ok) {
        if !(message.contains("Finished") && message.contains("target(s)")) {
            eprintln!("{message}");
        }
    }

    let status = child.wait()?;
    ensure!(status.success(), "`{line}` failed: {status}");
    Ok(())
}

/// Runs a command, shows its standard error, and returns its standard output.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    let line = display(command);
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot run `{line}`"))?;

    let text = String::from_utf8(output.stdout)?;
    ensure!(
        output.status.success(),
        "`{line}` failed: {}\n{text}",
        output.status
    );
    Ok(text)
}

/// Returns the standard output of a command, or `None` if the command fails or does not exist.
pub fn output_of(program: impl AsRef<Path>, args: &[&str]) -> Option<String> {
    let output = remove_cargo_env(&mut Command::new(program.as_ref()))
        .args(args)
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Removes the variables that `cargo run` sets: they name the compiler and libraries of the
/// workspace, which differ from those of the BPF build. `RUSTUP_TOOLCHAIN` stays: without it, the
/// toolchain file of any dependency would select the compiler for that dependency.
pub fn remove_cargo_env(command: &mut Command) -> &mut Command {
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let kept = [
            "CARGO_HOME",
            "CARGO_NET",
            "CARGO_HTTP",
            "CARGO_REGISTR",
            "CARGO_BUILD_JOBS",
        ];
        let of_cargo =
            text.starts_with("CARGO") && !kept.iter().any(|prefix| text.starts_with(prefix));
        if of_cargo
            || text.starts_with("RUSTC")
            || ["RUSTFLAGS", "LD_LIBRARY_PATH"].contains(&&*text)
        {
            command.env_remove(name);
        }
    }

    command
}

/// Finds a program in `$PATH` or in the directories that only root's path contains.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let admin = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from);
    env::split_paths(&path)
        .chain(admin)
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

/// Returns true if this process runs as root.
pub fn is_root() -> bool {
    // SAFETY: geteuid has no arguments and cannot fail.
    unsafe { libc::geteuid() == 0 }
}

/// Returns a command that runs `program` as root, through sudo if necessary.
pub fn as_root(program: impl AsRef<Path>) -> Result<Command> {
    let program = program.as_ref();
    if is_root() {
        return Ok(Command::new(program));
    }

    let sudo = find("sudo").context("this needs root, and there is no sudo")?;
    let mut command = Command::new(sudo);
    command.arg("--").arg(program);
    Ok(command)
}

/// Runs this program again through sudo with `args`, and returns true once it has ended
/// successfully. Returns false at once if this process is root already.
pub fn rerun_as_root(args: &[String]) -> Result<bool> {
    if is_root() {
        return Ok(false);
    }

    println!("Network namespaces need root: going on with sudo");
    run(as_root(env::current_exe()?)?.args(args))?;
    Ok(true)
}

/// Returns the command line for messages.
pub fn display(command: &Command) -> String {
    let args = std::iter::once(command.get_program()).chain(command.get_args());
    args.map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}
