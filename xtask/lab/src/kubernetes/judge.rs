//! `cargo xtask judge netpol`: runs the NetworkPolicy tests of the Kubernetes project against
//! weave.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, ensure};
use serde_json::Value;
use weave_tests::kubernetes::{Cluster, TIMEOUT};
use weave_tests::lab::Plan;
use weave_tests::process::{self, Output};
use xtask::setup_kubernetes::{self, Source};

use crate::lab;
use crate::shell::{heading, rerun_as_root, target};

/// Number of parallel tests. They spend most of their time waiting for blocked connections to time
/// out.
const CONCURRENCY: usize = 8;

/// Test suite of another project.
#[derive(Debug, clap::Subcommand)]
pub enum ConformanceSuite {
    /// NetworkPolicy tests of Kubernetes 1.20 on three nodes; the first run builds Kubernetes
    Netpol {
        /// Run only the tests whose names contain this text
        #[arg(long, default_value = "")]
        focus: String,
        /// Directory with Kubernetes, after everything was built
        #[arg(long, hide = true)]
        built: Option<PathBuf>,
    },
}

/// Runs a suite. Fails if one of its tests fails.
pub fn run(ConformanceSuite::Netpol { focus, built }: ConformanceSuite) -> Result<()> {
    if let Some(programs) = built {
        return netpol(&programs, &focus);
    }

    lab::build()?;
    crate::packages::install(&setup_kubernetes::NODE_PROGRAMS)?;
    let programs = setup_kubernetes::install(Source::Debian)?;

    let args = std::env::args()
        .skip(1)
        .chain([format!("--built={}", programs.display())]);
    if rerun_as_root(&args.collect::<Vec<_>>())? {
        Ok(())
    } else {
        netpol(&programs, &focus)
    }
}

fn netpol(programs: &Path, focus: &str) -> Result<()> {
    let lab = Plan::mesh(3).build("judge")?;
    let cluster = super::start(&lab, programs)?;
    let logs = target().join("judge-netpol");
    fs::create_dir_all(&logs)?;

    let mut names =
        parse_passed_tests(&e2e(&cluster, r"Feature:NetworkPolicy\]", &["--ginkgo.dryRun"])?.ok()?);
    if !Path::new("/proc/net/sctp").exists() {
        println!("The tests with SCTP sockets are left out: the kernel module sctp is not loaded.");
        names.retain(|name| !name.contains("SCTPConnectivity"));
    }
    names.retain(|name| name.contains(focus));
    names.sort();
    ensure!(!names.is_empty(), "no test has {focus:?} in its name");

    heading(&format!(
        "{} tests of a minute or two each, {CONCURRENCY} at a time",
        names.len()
    ));
    let (next, good) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = || loop {
        let number = next.fetch_add(1, Relaxed);
        let Some(name) = names.get(number) else {
            return;
        };
        let short = name
            .split_once("should ")
            .map_or(name.as_str(), |(_, short)| short);
        match run_test(&cluster, name, &logs.join(format!("{number}.log"))) {
            Ok(()) => println!("{:>2} ok   {short}", good.fetch_add(1, Relaxed) + 1),
            Err(error) => println!("FAILED  {short}: {error:#}"),
        }
    };
    std::thread::scope(|scope| (0..CONCURRENCY).for_each(|_| drop(scope.spawn(work))));

    let good = good.into_inner();
    println!("{good} passed, {} failed", names.len() - good);
    ensure!(good == names.len(), "not all tests have passed");
    Ok(())
}

fn run_test(cluster: &Cluster, name: &str, log: &Path) -> Result<()> {
    let pattern = name.replace(|c: char| !c.is_alphanumeric(), ".") + "$";
    let output = e2e(cluster, &pattern, &[])?;
    fs::write(log, [&*output.stdout, &output.stderr].concat())?;
    ensure!(
        output.success() && parse_passed_tests(&output.stdout) == [name],
        "see {}",
        log.display()
    );
    Ok(())
}

/// Runs the tests whose names match a regular expression.
fn e2e(cluster: &Cluster, pattern: &str, options: &[&str]) -> Result<Output> {
    let mut command = cluster.client("e2e.test")?;
    command.args([
        "--provider=skeleton",
        "--ginkgo.noColor",
        "--ginkgo.focus",
        pattern,
    ]);
    process::run(command.args(options), 4 * TIMEOUT)
}

/// Returns the names of the passed tests in the output of `e2e.test`, which has a line of JSON for
/// each result.
fn parse_passed_tests(output: &str) -> Vec<String> {
    output.lines().filter_map(passed_test).collect()
}

fn passed_test(line: &str) -> Option<String> {
    let progress: Value = line.trim_start_matches(|c| c != '{').parse().ok()?;
    let name = progress["msg"].as_str()?.strip_prefix("PASSED ")?;
    Some(name.to_owned())
}
