//! `cargo xtask lab kubernetes`: a cluster with weave on the hosts of the lab, kept for
//! experiments.

use std::os::unix::process::CommandExt as _;

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use weave_tests::kubernetes::{BOX, Cluster, programs};
use weave_tests::lab::Plan;
use xtask::setup_kubernetes;

use crate::lab;
use crate::shell::rerun_as_root;

/// Task of `cargo xtask lab kubernetes`.
#[derive(Debug, Subcommand)]
pub enum Task {
    /// Create a cluster with N nodes (h1, h2, …) and install weave
    Up {
        /// Number of nodes
        #[arg(default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=20))]
        nodes: u8,
        /// Install no pod network, to try another way of installing one
        #[arg(long)]
        no_network: bool,
        #[arg(long, hide = true)]
        built: bool,
    },
    /// Run kubectl: `lab kubernetes kubectl get nodes`
    #[command(disable_help_flag = true)]
    Kubectl {
        /// Arguments of kubectl
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Remove the cluster and its hosts
    Down,
}

/// Runs a task.
pub fn run(task: Task) -> Result<()> {
    match task {
        Task::Up {
            nodes,
            no_network,
            built,
        } => up(nodes, no_network, built),
        Task::Kubectl { args } => kubectl(&args),
        Task::Down => lab::run(lab::Task::Down),
    }
}

fn up(nodes: u8, no_network: bool, built: bool) -> Result<()> {
    if !built {
        setup_kubernetes::run(None)?;
    }
    let Some(lab) = lab::create(Plan::mesh(nodes), built)? else {
        return Ok(());
    };

    let cluster = if no_network {
        Cluster::start(&lab, &programs()?)?
    } else {
        super::start(&lab, &programs()?)?
    };

    println!(
        "\n  kubeconfig: {} (for `cargo xtask lab exec h1 PROGRAM`)",
        cluster.kubeconfig().display()
    );
    println!("  next: cargo xtask lab kubernetes kubectl run box --image={BOX}");
    println!("        cargo xtask lab exec h1 weave-ctl status");
    println!("        cargo xtask lab kubernetes down");
    Ok(())
}

fn kubectl(args: &[String]) -> Result<()> {
    if rerun_as_root(&std::env::args().skip(1).collect::<Vec<_>>())? {
        return Ok(());
    }

    let lab = lab::load()?;
    let cluster = Cluster::from_lab(&lab)?;
    ensure!(
        cluster.kubeconfig().exists(),
        "this lab has no cluster: cargo xtask lab down; cargo xtask lab kubernetes up 3"
    );

    bail!(
        "cannot run kubectl: {}",
        cluster.client("kubectl")?.args(args).exec()
    )
}
