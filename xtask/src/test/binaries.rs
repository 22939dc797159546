//! Test binaries of the workspace and the tests that they contain.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::build::development_cargo;
use crate::shell::{display, find, is_root, root};
use crate::vm::{Arch, Machine, quote};

/// Options that make a test binary list its tests.
const LIST: [&str; 2] = ["--list", "--format=terse"];

/// Test binary built by Cargo.
#[derive(Debug)]
pub struct Binary {
    /// Name of the crate or of the file in `tests/`, in Rust's spelling: `weave_dns`.
    name: String,
    program: PathBuf,
    /// Working directory of the tests.
    folder: PathBuf,
}

/// Test that runs in a process of its own.
#[derive(Debug, Clone)]
pub struct Test {
    binary: Rc<Binary>,
    function: String,
}

/// Relevant part of Cargo's message about a build artifact.
#[derive(Deserialize)]
struct Message {
    target: Option<Target>,
    manifest_path: Option<PathBuf>,
    executable: Option<PathBuf>,
    #[serde(default)]
    profile: Profile,
}

#[derive(Deserialize, Default)]
struct Profile {
    test: bool,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

/// Builds the test binaries selected by Cargo's `options` and lists their tests.
pub fn tests(options: &[String]) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for binary in build(options, Arch::HOST)? {
        tests.extend(binary.tests()?);
    }
    Ok(tests)
}

/// Builds the test binaries selected by Cargo's `options`.
pub fn build(options: &[String], arch: Arch) -> Result<Vec<Rc<Binary>>> {
    let mut command = development_cargo(arch, "test");
    command
        .args(["--no-run", "--locked"])
        .arg("--message-format=json-render-diagnostics")
        .args(options)
        .stderr(Stdio::inherit());
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "`{}` failed: {}",
        display(&command),
        output.status
    );
    let mut binaries = Vec::new();
    for line in output
        .stdout
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
    {
        if let Message {
            target: Some(target),
            manifest_path: Some(manifest),
            executable: Some(program),
            profile: Profile { test: true },
        } = serde_json::from_slice(line)?
        {
            binaries.push(Rc::new(Binary {
                name: target.name.replace('-', "_"),
                program,
                folder: manifest.parent().context("a manifest has a folder")?.to_owned(),
            }));
        }
    }
    Ok(binaries)
}

impl Binary {
    fn tests(self: &Rc<Self>) -> Result<Vec<Test>> {
        let mut command = Command::new(&self.program);
        command.args(LIST);
        let output = command.output().with_context(|| display(&command))?;
        ensure!(
            output.status.success(),
            "`{}` failed: {}",
            display(&command),
            output.status
        );
        Ok(self.parse_list(&String::from_utf8(output.stdout)?))
    }

    /// Lists the tests in a virtual machine, as this host may be unable to run the binary.
    pub fn tests_in(self: &Rc<Self>, machine: &mut Machine) -> Result<Vec<Test>> {
        Ok(self.parse_list(&machine.output(&self.script(&LIST))?))
    }

    fn script(&self, options: &[&str]) -> String {
        let [folder, program] = [&self.folder, &self.program].map(|path| quote(&path.to_string_lossy()));
        let settings = std::env::vars().filter(|(name, _)| name.starts_with("WEAVE_LAB_"));
        let settings: String = settings
            .map(|(name, value)| format!("{name}={} ", quote(&value)))
            .collect();
        format!("cd {folder} && {settings}{program} {}", options.join(" "))
    }

    fn parse_list(self: &Rc<Self>, text: &str) -> Vec<Test> {
        let functions = text.lines().filter_map(|line| line.strip_suffix(": test"));
        let tests = functions.map(|function| Test {
            binary: Rc::clone(self),
            function: function.to_owned(),
        });
        tests.collect()
    }
}

impl Test {
    /// Returns the full name, `BINARY::MODULE::FUNCTION`.
    pub fn name(&self) -> String {
        format!("{}::{}", self.binary.name, self.function)
    }

    /// Returns true if the test runs the programs of the workspace.
    pub fn is_end_to_end(&self) -> bool {
        self.binary.folder == root().join("tests")
    }

    fn options(&self) -> [&str; 4] {
        ["--exact", &self.function, "--nocapture", "--test-threads=1"]
    }

    /// Returns a shell command that runs only this test.
    pub fn script(&self) -> String {
        self.binary.script(&self.options())
    }

    /// Returns a command that runs only this test, as root: namespaces and BPF require that.
    pub fn command(&self) -> Command {
        let mut command = if is_root() || find("sudo").is_none() {
            Command::new(&self.binary.program)
        } else {
            let mut sudo = Command::new("sudo");
            sudo.args(["--preserve-env", "--"]).arg(&self.binary.program);
            sudo
        };
        command.args(self.options()).current_dir(&self.binary.folder);
        // Set by `cargo run`: each program that a test starts would search the compiler's folders for its libraries.
        command.env_remove("LD_LIBRARY_PATH");
        command
    }
}
