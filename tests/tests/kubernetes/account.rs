//! Rights of weave's ServiceAccount, whose token is on every node.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, eventually};

const ACCOUNT: &str = "--namespace=kube-system --as=system:serviceaccount:kube-system:weave-net";

/// Checks the account on a cluster with the nodes h1 and h2.
pub(super) fn check_gains_no_rights(cluster: &Cluster) -> Result<()> {
    // Before you add a write permission to this list, review what it would allow a node to do.
    let rights = cluster.kubectl(&format!("{ACCOUNT} auth can-i --list --no-headers"))?;
    let mut writes: Vec<_> = rights
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .filter(|line| !is_harmless(line))
        .collect();
    writes.sort();
    let expected = [
        "configmaps [] [weave-net] [get list watch update]",
        "events [] [] [create]",
        "nodes/status [] [] [patch]",
        "secrets [] [weave-net] [get list watch update]",
    ];
    ensure!(writes == expected, "{writes:#?}");

    if !cluster.has_admission_policies()? {
        // Only the oldest Kubernetes of the lab may lack them.
        let version = cluster.kubectl("get --raw=/version")?;
        ensure!(
            version.contains("v1.20."),
            "no admission policies on {version}"
        );
        return Ok(());
    }

    let pod = cluster.kubectl("--namespace=kube-system get pods --field-selector=spec.nodeName=h1 --output=jsonpath={.items[0].metadata.name}")?;
    let token = cluster.kubectl(&format!(
        "--namespace=kube-system create token weave-net --bound-object-kind=Pod --bound-object-name={pod}"
    ))?;
    let patch = |node: &str, change: &serde_json::Value| {
        cluster.kubectl(&format!("--token={token} patch node {node} --subresource=status --type=merge --dry-run=server --patch={change}"))
    };

    let annotation =
        json!({"metadata": {"annotations": {"weave.works/bridge-addresses": "10.32.0.9"}}});
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "none", "uid": "1"});

    // kubectl reads the status before it changes it, which weave does not.
    cluster.kubectl("create clusterrole reader --verb=get --resource=nodes/status")?;
    cluster.kubectl(
        "create clusterrolebinding reader --clusterrole=reader --serviceaccount=kube-system:weave-net",
    )?;

    eventually("a change of the own node", || patch("h1", &annotation))?;
    for (node, change) in [
        ("h2", annotation),
        ("h2", json!({"status": {"allocatable": {"pods": "0"}}})),
        (
            "h1",
            json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}}),
        ),
        ("h1", json!({"metadata": {"ownerReferences": [owner]}})),
        (
            "h1",
            json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}}),
        ),
    ] {
        let outcome = format!("{:?}", patch(node, &change));
        ensure!(
            outcome.contains("weave may"),
            "{change} on {node}: {outcome}"
        );
    }

    Ok(())
}

/// Returns whether a line of `kubectl auth can-i --list` allows nothing but reading, and not that
/// of Secrets.
fn is_harmless(line: &str) -> bool {
    let last_column = line.rsplit('[').next().unwrap_or_default();
    let mut verbs = last_column.trim_end_matches(']').split_whitespace();
    let only_reads = verbs.all(|verb| ["get", "list", "watch"].contains(&verb));

    line.starts_with("selfsubject") || (only_reads && !line.starts_with("secrets"))
}
