//! `cargo xtask judge netpol`: runs the NetworkPolicy tests of the Kubernetes project against weave.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_tests::lab::Plan;
use xtask::setup_kubernetes::{self, Source};

use crate::lab;
use crate::shell::{became_root, heading, target};

/// Test suite of another project.
#[derive(Debug, clap::Subcommand)]
pub enum Judge {
    /// NetworkPolicy tests of Kubernetes 1.20 on three nodes; the first run builds Kubernetes
    Netpol {
        /// Run only the tests whose names match this regular expression
        #[arg(long, default_value = "")]
        focus: String,
        /// Folder with Kubernetes, after everything was built
        #[arg(long, hide = true)]
        built: Option<PathBuf>,
    },
}

/// Runs a suite. Fails if one of its tests fails.
pub fn run(Judge::Netpol { focus, built }: Judge) -> Result<()> {
    if let Some(programs) = built {
        return netpol(&programs, &focus);
    }
    lab::build()?;
    setup_kubernetes::need_node_programs()?;
    let programs = setup_kubernetes::install(Source::Debian)?;
    let args = std::env::args()
        .skip(1)
        .chain([format!("--built={}", programs.display())]);
    match became_root(&args.collect::<Vec<_>>())? {
        true => Ok(()),
        false => netpol(&programs, &focus),
    }
}

fn netpol(programs: &Path, focus: &str) -> Result<()> {
    let lab = Plan::mesh(3).build("judge")?;
    let cluster = super::start(&lab, programs)?;
    let path = target().join("judge-netpol.log");
    heading(&format!(
        "e2e.test (about 25 minutes); its output is in {}",
        path.display()
    ));
    let mut command = cluster.client("e2e.test")?;
    command.args(["--provider=skeleton", "--ginkgo.noColor"]);
    command.arg(format!(r"--ginkgo.focus=({focus}).*Feature:NetworkPolicy\]"));
    if !Path::new("/proc/net/sctp").exists() {
        println!("The tests with SCTP are left out: the kernel module sctp is not loaded.");
        command.arg("--ginkgo.skip=SCTPConnectivity");
    }
    let mut log = File::create(&path)?;
    let mut child = command.stdout(Stdio::piped()).stderr(log.try_clone()?).spawn()?;
    let (mut passed, mut failed) = (0, 0);
    for line in BufReader::new(child.stdout.take().context("no output")?).lines() {
        let line = line?;
        writeln!(log, "{line}")?;
        let progress: Value = line.trim_start_matches(|c| c != '{').parse().unwrap_or_default();
        let message = progress["msg"].as_str().unwrap_or_default();
        let (result, count) = match message.split(' ').next() {
            Some("PASSED") => ("ok    ", &mut passed),
            Some("FAILED") => ("FAILED", &mut failed),
            _ => continue,
        };
        *count += 1;
        let name = message.split_once("should ").map_or(message, |(_, name)| name);
        println!("{:>2}/{} {result} {name}", passed + failed, progress["total"]);
    }
    println!("{passed} passed, {failed} failed");
    ensure!(child.wait()?.success() && passed > 0, "see {}", path.display());
    Ok(())
}
