//! Project commands; `cargo xtask help` lists them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use xtask::packages::{self, AssumeYes};
use xtask::test::{TestScope, Tier};
use xtask::vm::{self, Arch, Kernel};
use xtask::{audit, book, build, dist, fuzz, lint, qualify, setup, setup_kubernetes, test};

/// Commands of the program `xtask-lab`, which defines their options.
const IN_LAB: &str = "\
Commands that run weave; `cargo xtask COMMAND --help` has their options:
  demo         Show two hosts on this machine, a container on each, and traffic between them
  lab          Create hosts for experiments, kept until `lab down`
  soak         Test sleeve on a bad network and clusters under faults
  judge        Run the NetworkPolicy tests of Kubernetes against weave
  sim          Simulate many peers on a bad virtual network
  bench        Measure against the native path, the kernel's VXLAN, WireGuard and Nebula";

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "Builds, tests, demonstrates and measures weave",
    after_help = IN_LAB
)]
struct Cli {
    #[command(subcommand)]
    task: Task,
    #[command(flatten)]
    assume_yes: AssumeYes,
}

#[derive(Subcommand)]
enum Task {
    /// Install missing requirements on this machine: system packages, a compiler for BPF,
    /// bpf-linker
    Setup {
        /// Also install the clients and servers of `bench dns` and `bench docker`
        #[arg(long)]
        bench: bool,
        /// Also install Kubernetes for the lab, into ~/.cache/weave-kubernetes [default:
        /// conda-forge if possible]
        #[arg(long, value_name = "SOURCE")]
        kubernetes: Option<Option<setup_kubernetes::Source>>,
    },
    /// Build the BPF programs, and target/debug/weave-ctl, which contains them
    BuildEbpf,
    /// Build the files that weave-ctl contains, for `cargo install`; installs nothing on this machine
    #[command(hide = true)]
    Embedded { directory: PathBuf },
    /// Run the first tier of tests: unit and BPF tests, a few simulations, and the claims of README
    Test {
        /// Run only this test, test file, crate or group: `a_crash_is_repaired`, `dns`,
        /// `weave-ctl`, `container-start`
        name: Option<String>,
        /// Run the tests of this tier instead
        #[arg(long, value_enum, default_value_t = Tier::First, conflicts_with_all = ["name", "kernel"])]
        tier: Tier,
        /// Run end-to-end tests on Debian's kernels in virtual machines: all, NAME, or the group
        /// `smoke`, `core-datapaths` or `datapaths`
        #[arg(long, value_delimiter = ',')]
        kernel: Vec<Kernel>,
        /// Architecture of the virtual machines
        #[arg(long, requires = "kernel", default_value_t = Arch::HOST)]
        arch: Arch,
        /// Run the group `smoke`, and write the results into the table in docs/reference/kernels.md
        #[arg(long, requires = "kernel", conflicts_with = "name")]
        table: bool,
        /// Exit with 0 although tests are reported as flaky: they failed beside others, and passed
        /// alone
        #[arg(long)]
        allow_flaky: bool,
        /// Fail if a program cannot be installed or downloaded, instead of leaving its tests out
        #[arg(long)]
        strict: bool,
    },
    /// Check format, lints, documentation and licences
    Lint {
        /// Fail if actionlint cannot be installed, instead of leaving the workflows unchecked
        #[arg(long)]
        strict: bool,
    },
    /// Run stages of checks: the gate before a merge, the nightly tier, or the long ones before a
    /// release
    Qualify(qualify::Arguments),
    /// Run a shell command in a virtual machine, or two commands in two connected machines
    #[command(
        after_help = "Example:\n  cargo xtask vm --kernel 6.1 'uname -r' 'ping -c 3 172.30.0.1'"
    )]
    Vm {
        /// Debian's kernel of this version
        #[arg(long)]
        kernel: Kernel,
        /// Architecture of the machines
        #[arg(long, default_value_t = Arch::HOST)]
        arch: Arch,
        /// Command of each machine. Two machines have the addresses 172.30.0.1 and 172.30.0.2
        #[arg(required = true, num_args = 1..=2)]
        commands: Vec<String>,
    },
    /// Build the files of a release into target/dist: archives, packages, images, chart, checksums,
    /// install.sh
    Dist(dist::Arguments),
    /// Build the manual into target/book, and check its links
    Book,
    /// Check the licences and versions of all crates, and the workflow of the hosted CI
    Audit {
        /// Also look all crates up in RustSec's database of security advisories, which needs access
        /// to GitHub
        #[arg(long)]
        advisories: bool,
    },
    /// Feed the decoders of all input from others with changed inputs, guided by coverage
    Fuzz(fuzz::Arguments),
    /// Build a release and install it
    Install {
        /// Directory for bin, lib and share
        #[arg(long, default_value = "/usr/local")]
        prefix: PathBuf,
    },
    #[command(external_subcommand)]
    InLab(Vec<OsString>),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    cli.assume_yes.apply();

    let result = match cli.task {
        Task::Setup { bench, kubernetes } => set_up(bench, kubernetes),
        Task::Embedded { directory } => build::embedded_without_setup(&directory),
        Task::BuildEbpf => {
            build::program("weave-ctl").map(|program| println!("built {}", program.display()))
        }
        Task::Test {
            name,
            tier,
            kernel,
            arch,
            table,
            allow_flaky,
            strict,
        } => {
            let mut results = test::CheckResults::new(strict);
            match name.as_deref() {
                name if !kernel.is_empty() => {
                    test::kernels::run(&mut results, &kernel, arch, name, table)
                }
                Some(name) => test::run(&mut results, TestScope::Named(name)),
                None => test::run(&mut results, TestScope::Tier(tier)),
            }
            return results.summarize(allow_flaky);
        }
        Task::Lint { strict } => return lint::run(strict).summarize(false),
        Task::Qualify(arguments) => qualify::run(&arguments),
        Task::Vm {
            kernel,
            arch,
            commands,
        } => vm::run(kernel, arch, &commands),
        Task::Dist(arguments) => dist::run(&arguments),
        Task::Book => book::run(),
        Task::Fuzz(arguments) => fuzz::run(&arguments),
        Task::Audit { advisories: false } => audit::run(),
        Task::Audit { advisories: true } => audit::run().and_then(|()| audit::check_advisories()),
        Task::Install { prefix } => dist::install(&prefix),
        Task::InLab(args) => in_lab(&args),
    };

    report(result)
}

/// Installs the requirements, and the optional ones that `--bench` and `--kubernetes` ask for.
fn set_up(bench: bool, kubernetes: Option<Option<setup_kubernetes::Source>>) -> Result<()> {
    setup::run(setup::SetupVerbosity::Full)?;
    if bench {
        packages::install(&setup::BENCH)?;
    }
    kubernetes.map_or(Ok(()), setup_kubernetes::run)
}

/// Builds the program with the other commands and replaces this process with it.
fn in_lab(args: &[OsString]) -> Result<()> {
    // A typing error is reported before the build, which may take minutes.
    let name = args
        .first()
        .map(|word| word.to_string_lossy())
        .unwrap_or_default();
    let mut names = IN_LAB
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next());
    ensure!(
        names.any(|known| known == name),
        "unknown command `{name}`; `cargo xtask help` lists all commands"
    );

    // The parser leaves all arguments after such a command alone, but the build may have to install
    // packages already.
    let yes = args.iter().any(|word| word == "--yes");
    AssumeYes { yes }.apply();

    if name == "demo" {
        setup::run(setup::SetupVerbosity::Changes)?;
    }

    let program = build::program("xtask-lab")?;
    Err(Command::new(program)
        .args(AssumeYes::argument())
        .args(args)
        .exec()
        .into())
}

fn report(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
