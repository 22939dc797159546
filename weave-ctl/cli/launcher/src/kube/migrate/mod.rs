//! `kubectl weave migrate`: replaces Weave Net's DaemonSet from a workstation
//! (docs/guides/migrating-kubernetes.md).
//!
//! The command reads a `LiveCluster`, and derives from it the `ReplacementObjects` and a list of
//! what will behave differently. Both steps are pure functions. Only `--node` and `--all` change
//! anything, through a `Rollout`. All state is in the cluster, so an interrupted command can be run
//! again.

mod cluster;
mod differences;
mod kubectl;
mod replacement;
mod rollout;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use cluster::LiveCluster;
use kubectl::Kubectl;
use replacement::ReplacementObjects;
use rollout::Rollout;

use crate::{Failure, Outcome, note, out};

/// Namespace of Weave Net's objects. It is hard-coded in Weave Net's programs.
pub(super) const NAMESPACE: &str = "kube-system";
/// Maximum number of names in a list for the user.
const MAX_NAMES: usize = 10;

/// Replace Weave Net with weave, while the pods keep running
#[derive(Debug, clap::Parser)]
#[command(
    name = "migrate",
    bin_name = "kubectl weave migrate",
    after_help = "Without --node or --all, nothing is changed: the command prints the new manifest to standard output, and\n\
    what will behave differently to standard error. It exits with 1 if the cluster can't be migrated.\n\n\
    Examples:\n  kubectl weave migrate > weave.yaml\n  kubectl weave migrate --node worker1\n  kubectl weave migrate --all"
)]
pub struct MigrateArgs {
    /// Move this node now, and leave Weave Net on the others; can be repeated
    #[arg(long, value_name = "NAME")]
    node: Vec<String>,
    /// Move all nodes that still run Weave Net, one after another
    #[arg(long, conflicts_with = "node")]
    all: bool,
    /// weave's image, if it is in a registry; by default the one that you import on each node
    #[arg(long, value_name = "NAME:TAG")]
    image: Option<String>,
}

impl MigrateArgs {
    fn changes_cluster(&self) -> bool {
        self.all || !self.node.is_empty()
    }
}

/// Runs the command. `kubectl_options` select the cluster.
///
/// # Errors
/// If weave can't take Weave Net's place, kubectl fails, or a node doesn't become ready.
pub fn run(args: &MigrateArgs, kubectl_options: Vec<String>) -> Outcome {
    let kubectl = Kubectl::new(kubectl_options);
    let cluster = LiveCluster::read(&kubectl)?;
    cluster.check_nodes()?;
    let nodes = select_nodes(args, &cluster)?;

    let rollout = Rollout { kubectl: &kubectl };
    let remaining = cluster.nodes_with_weave_net();
    if remaining.is_empty() && rollout.revision_of_weave_net()?.is_none() {
        note("No node runs Weave Net, so there is nothing to migrate.");
        return Ok(());
    }

    let replacement = ReplacementObjects::new(&cluster, args.image.as_deref())?;
    if cluster.daemon_set.pod_spec().runs_weave_net() {
        show_differences(&cluster)?;
    }
    if args.changes_cluster() {
        return rollout.run(&cluster, &replacement, &nodes);
    }

    out(&replacement.to_yaml()?);
    note(&next_step(&remaining));
    if rollout.can_go_back()? {
        note(&rollout.way_back()?);
    }

    Ok(())
}

fn show_differences(cluster: &LiveCluster) -> Outcome {
    let differences = differences::find(cluster)?;

    note("What will be different:\n");
    for difference in differences {
        note(&bullet(&difference));
    }
    note("");

    Ok(())
}

/// Returns the nodes to move now.
fn select_nodes<'a>(args: &MigrateArgs, cluster: &'a LiveCluster) -> Result<Vec<&'a str>, Failure> {
    let known: Vec<&str> = cluster
        .daemon_pods()
        .map(|pod| pod.spec.node_name.as_str())
        .collect();
    if let Some(unknown) = args
        .node
        .iter()
        .find(|name| !known.contains(&name.as_str()))
    {
        bail!(
            "The DaemonSet has no pod on a node {unknown}. Choose from: {}",
            list(known)
        );
    }

    let mut nodes = cluster.nodes_with_weave_net();
    nodes.retain(|node| args.all || args.node.iter().any(|name| name == node));
    Ok(nodes)
}

/// Returns the closing advice of a dry run. `remaining` lists the nodes that still run Weave Net.
fn next_step(remaining: &[&str]) -> String {
    match remaining.first() {
        None => "No node runs Weave Net.".to_owned(),
        Some(first) => format!(
            "Nothing was changed. Weave Net runs on {}.\nTo move one node, add '--node {first}'. To move all, add '--all'.",
            list(remaining)
        ),
    }
}

/// Joins names with commas, and abbreviates a long list.
fn list(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    if names.len() <= MAX_NAMES {
        return names.join(", ");
    }

    let rest = names.split_off(MAX_NAMES);
    format!("{} and {} more", names.join(", "), rest.len())
}

/// Formats a paragraph as an item of a list, with lines that fit a terminal.
fn bullet(text: &str) -> String {
    const WIDTH: usize = 100;

    let mut lines = Vec::new();
    let mut line = "-".to_owned();
    for word in text.split_whitespace() {
        if line.len() + word.len() >= WIDTH {
            lines.push(std::mem::replace(&mut line, " ".to_owned()));
        }
        line = format!("{line} {word}");
    }
    lines.push(line);

    lines.join("\n")
}
