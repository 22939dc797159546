//! Tells the user how weave will behave differently from Weave Net in this cluster.
//!
//! `find` examines the network policies, the pods, the daemon's options and the DaemonSet of a
//! `LiveCluster`, and returns one paragraph for each difference that applies.

use serde_json::Value;
use weave_kube::objects::{Container, NPC_CONTAINER, NetworkPolicy, Pod};
use weave_policy::Direction;

use super::cluster::LiveCluster;
use super::list;
use crate::Failure;
use crate::launch::parse_weave_net_options;

/// Returns the differences, starting with the ones that can break connections.
///
/// # Errors
/// If Weave Net has an option that weave refuses.
pub(super) fn find(cluster: &LiveCluster) -> Result<Vec<String>, Failure> {
    let daemon = cluster.daemon_set.daemon()?;

    let mut differences = Vec::new();
    if daemon.variable("EXPECT_NPC") != Some("0") {
        differences.extend(of_policies(cluster));
    }
    differences.extend(of_pods(cluster));
    differences.extend(of_options(daemon)?);
    differences.extend(of_daemon_set(cluster, daemon));

    Ok(differences)
}

fn of_policies(cluster: &LiveCluster) -> Vec<String> {
    let mut differences = Vec::new();

    let with_egress_rules = names_of_pods(cluster, |pod| {
        cluster
            .policies
            .iter()
            .any(|policy| policy.isolates(pod, Direction::Egress))
    });
    if let Some(pods) = with_egress_rules {
        differences.push(format!(
            "Pods under an egress policy lose access to their own node, which Weave Net always allowed, and open \
             connections to it are reset. If they use an API server, a DNS cache or an agent there, allow it with an \
             ipBlock first. This affects {pods}."
        ));
    }

    if cluster.has_ipvs && !cluster.policies.is_empty() {
        differences.push(
            "kube-proxy uses IPVS, whose connections bypass Weave Net's policies on the client's node. weave enforces them, \
             so a pod loses the Services whose endpoints its policies don't allow."
                .to_owned(),
        );
    }

    if let Some(policies) = names_of_policies(cluster, admits_address_block) {
        differences.push(format!(
            "A client of a NodePort or a load balancer counts as the node that it connects to, unless the Service has \
             'externalTrafficPolicy: Local'. Weave Net saw the client's own address if the endpoint was on that node. Check \
             the ipBlock rules of {policies}."
        ));
    }

    if let Some(policies) = names_of_policies(cluster, NetworkPolicy::has_named_port) {
        differences.push(format!(
            "weave enforces policies with named ports, which weave-npc ignores. Connections that these deny will be \
             reset: {policies}."
        ));
    }

    if let Some(policies) = names_of_policies(cluster, has_port_range) {
        differences.push(format!(
            "weave allows the whole range up to 'endPort', where weave-npc allows only the first port: {policies}."
        ));
    }

    differences
}

fn of_pods(cluster: &LiveCluster) -> Vec<String> {
    let mut differences = Vec::new();

    if let Some(pods) = names_of_pods(cluster, can_change_its_network) {
        differences.push(format!(
            "A pod can send only from its own address. That breaks a pod that routes for other networks without \
             masquerading, or takes a floating address. These have the privileges for it: {pods}."
        ));
    }

    if let Some(pods) = names_of_pods(cluster, |pod| pod.bandwidth_limits().is_set()) {
        differences.push(format!(
            "weave enforces bandwidth annotations, which Weave Net ignores. These pods will be slowed down: {pods}."
        ));
    }

    differences
}

fn of_options(daemon: &Container) -> Result<Vec<String>, Failure> {
    let options = daemon.options();
    let parsed = parse_weave_net_options(&options).map_err(|failure| refusal(&failure.text))?;
    let found = parsed.flags.other;
    if let Some(why) = &found.refused {
        return Err(refusal(why));
    }

    let mut differences: Vec<String> = found
        .notes
        .iter()
        .map(|note| note.trim_start_matches("WARNING: ").to_owned())
        .collect();

    let has_password_option = options
        .iter()
        .any(|option| option.trim_start_matches('-').starts_with("password"));
    let has_variables_elsewhere = daemon.other.contains_key("envFrom");
    let password = daemon
        .env
        .iter()
        .find(|variable| variable.name == "WEAVE_PASSWORD");
    match password {
        Some(variable) if variable.value.is_some() => {
            differences.push("The manifest contains the cluster's password, as Weave Net's does. Keep it private.".to_owned());
        }
        None if !has_password_option && !has_variables_elsewhere => differences.push(
            "The cluster still has no password, so everyone who reaches TCP 6783 on a node can join it. You can set one \
             without a restart once all nodes run weave."
                .to_owned(),
        ),
        _ => {}
    }

    if daemon
        .variable("WEAVE_NO_FASTDP")
        .is_some_and(|value| !value.is_empty())
    {
        differences.push(
            "WEAVE_NO_FASTDP stays set, so traffic between nodes remains slow, and pauses during updates. weave's fast path \
             doesn't need Open vSwitch, so you may want to remove the variable afterwards."
                .to_owned(),
        );
    }

    Ok(differences)
}

fn refusal(why: &str) -> Failure {
    failure!(
        "Nothing was changed, because weave refuses an option in EXTRA_ARGS or the container's arguments:\n{why}"
    )
}

fn of_daemon_set(cluster: &LiveCluster, daemon: &Container) -> Vec<String> {
    let live = &cluster.daemon_set;
    let npc = live.pod_spec().container(NPC_CONTAINER);
    let mut differences = Vec::new();

    if npc.is_some() {
        differences.push(format!(
            "There is no container '{NPC_CONTAINER}'. Its lines about blocked connections are in the log of the container 'weave'."
        ));
    }

    if [Some(daemon), npc]
        .into_iter()
        .flatten()
        .any(|old| old.other.contains_key("ports"))
    {
        differences.push(
            "The pods declare no ports, because a declared port would delay each node's move. The metrics stay at the same \
             port numbers, so change any Service or monitor that uses a port's name."
                .to_owned(),
        );
    }

    if daemon
        .other
        .get("resources")
        .is_some_and(|resources| !resources["limits"].is_null())
    {
        differences
            .push("The container has weave's own resource requests, and no limits.".to_owned());
    }

    if daemon.runs_shell() {
        let script = daemon.command.iter().chain(&daemon.args).next_back();
        let script = script.map_or("", String::as_str);
        differences.push(format!(
            "The shell command around Weave Net's start script is dropped: {script}"
        ));
    }

    if !live.can_be_replaced_by_apply() {
        differences.push(
            "'kubectl apply' cannot remove Weave Net's containers from this DaemonSet, so applying the printed manifest \
             moves no node. Use --node or --all."
                .to_owned(),
        );
    }

    let strategy = &live.spec.update_strategy;
    let max_unavailable = &strategy["rollingUpdate"]["maxUnavailable"];
    if strategy["type"] == "OnDelete" || !(max_unavailable.is_null() || *max_unavailable == 1) {
        differences.push(
            "After the migration, an update of the DaemonSet rolls out by itself, one node at a time."
                .to_owned(),
        );
    }

    differences.push(
        "While a node moves, its pods are cut off from other nodes for a moment. Their addresses and connections stay."
            .to_owned(),
    );
    differences.push(
        "If kops, Kubespray, kURL, RKE or another tool has installed Weave Net, its next run will put Weave Net back. Tell \
         it to leave the pod network alone."
            .to_owned(),
    );

    differences
}

/// Lists the names of the pods on the pod network that `is_selected` accepts; `None` if there are
/// none.
fn names_of_pods(cluster: &LiveCluster, is_selected: impl Fn(&Pod) -> bool) -> Option<String> {
    let names: Vec<String> = cluster
        .pods
        .iter()
        .filter(|pod| pod.address().is_some() && is_selected(pod))
        .map(|pod| pod.metadata.full_name())
        .collect();

    (!names.is_empty()).then(|| list(names))
}

/// Lists the selected policies; `None` if there are none.
fn names_of_policies(
    cluster: &LiveCluster,
    is_selected: impl Fn(&NetworkPolicy) -> bool,
) -> Option<String> {
    let names: Vec<String> = cluster
        .policies
        .iter()
        .filter(|policy| is_selected(policy))
        .map(|policy| policy.metadata.full_name())
        .collect();

    (!names.is_empty()).then(|| list(names))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn admits_address_block(policy: &NetworkPolicy) -> bool {
    policy
        .spec
        .ingress
        .iter()
        .flat_map(|rule| items(&rule["from"]))
        .any(|peer| !peer["ipBlock"].is_null())
}

fn has_port_range(policy: &NetworkPolicy) -> bool {
    policy.ports().any(|port| !port["endPort"].is_null())
}

fn can_change_its_network(pod: &Pod) -> bool {
    let containers = pod.spec.init_containers.iter().chain(&pod.spec.containers);
    let mut contexts = containers.filter_map(|container| container.other.get("securityContext"));

    contexts.any(|context| {
        let mut added = items(&context["capabilities"]["add"]).filter_map(Value::as_str);
        context["privileged"] == true
            || added.any(|name| name.ends_with("NET_ADMIN") || name == "ALL")
    })
}
