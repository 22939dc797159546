//! The steps of a migration that change the cluster.
//!
//! `Rollout` installs the new objects, and then moves one node at a time by deleting its Weave Net
//! pod. The DaemonSet keeps the update strategy `OnDelete` as long as any node runs Weave Net, so
//! that only the chosen nodes move.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_kube::objects::{DAEMON_SET, Pod, PodSpec};

use super::cluster::LiveCluster;
use super::kubectl::Kubectl;
use super::replacement::ReplacementObjects;
use super::{NAMESPACE, list};
use crate::{Failure, Outcome, note};

/// Name of the DaemonSet that gives nodes back to Weave Net.
const ROLLBACK_DAEMON_SET: &str = "weave-rollback";
/// Time limit for a pod to become ready, which may include the download of its image.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How long a pod has to stay ready, since a pod that fails at startup can look ready for a moment.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// Time after which the reason why a pod is not ready is looked for.
const PATIENCE: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Grace period of Weave Net's pod. If Weave Net ignores SIGTERM, it keeps running this long while
/// weave's pod starts.
const OVERLAP_SECONDS: u32 = 5;
/// Waiting reasons of a container that will not resolve by themselves.
const FAILURES: [&str; 5] = [
    "CrashLoopBackOff",
    "CreateContainerConfigError",
    "ErrImageNeverPull",
    "ImagePullBackOff",
    "InvalidImageName",
];

/// Moves nodes from Weave Net to weave.
pub(super) struct Rollout<'a> {
    pub(super) kubectl: &'a Kubectl,
}

impl Rollout<'_> {
    /// Installs the `replacement`, and moves `nodes` to weave. It is safe to repeat steps that an
    /// earlier run has completed.
    pub(super) fn run(
        &self,
        cluster: &LiveCluster,
        replacement: &ReplacementObjects,
        nodes: &[&str],
    ) -> Outcome {
        self.install(cluster, replacement)?;

        // Look up the rollback commands now, because the API server may be unreachable after a
        // failed move.
        let way_back = self.way_back()?;
        if let Err(failure) = self.move_nodes(nodes) {
            bail!(
                "{}\nNo further node was moved. Run this command again once that is repaired.\n{way_back}",
                failure.text
            );
        }

        let mut remaining = cluster.nodes_with_weave_net();
        remaining.retain(|node| !nodes.contains(node));
        if remaining.is_empty() {
            self.patch_update_strategy("RollingUpdate")?;
            note("All nodes run weave.");
        } else {
            note(&format!(
                "Weave Net still runs on {}. To move the rest: kubectl weave migrate --all",
                list(remaining)
            ));
        }

        note(&way_back);
        Ok(())
    }

    /// Creates all objects. No pod of Weave Net is replaced yet.
    fn install(&self, cluster: &LiveCluster, replacement: &ReplacementObjects) -> Outcome {
        let mut objects = replacement.prerequisites.clone();
        objects.push(json!(replacement.rollback));
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        self.kubectl
            .run_with_input(&["apply", "--filename=-"], &objects.to_string())?;

        // The rollback pods use weave's image. Waiting for them proves that every node can download
        // and run it, before Weave Net is touched.
        note("Checking that weave's image runs on all nodes");
        self.restart_failed_rollback_pods()?;
        if let Err(failure) = self.wait_ready(ROLLBACK_DAEMON_SET, &cluster.nodes_with_weave_net())
        {
            bail!(
                "{}\nWeave Net was not changed. Load weave's image on the nodes or give --image, and run this command again. \
                 To give up instead: kubectl -n {NAMESPACE} delete daemonset {ROLLBACK_DAEMON_SET}",
                failure.text
            );
        }

        // Unlike `apply`, `replace` removes Weave Net's containers however they were installed.
        let mut daemon_set = replacement.daemon_set.clone();
        daemon_set.spec.update_strategy = json!({"type": "OnDelete"});
        let replace = ["replace", "--save-config", "--filename=-"];
        self.kubectl
            .run_with_input(&replace, &json!(daemon_set).to_string())?;

        Ok(())
    }

    /// Deletes rollback pods that an earlier run has left in a failed state. Otherwise the
    /// kubelet's backoff would delay their next attempt by minutes.
    fn restart_failed_rollback_pods(&self) -> Outcome {
        self.wait_for_controller(ROLLBACK_DAEMON_SET)?;

        for pod in self.pods_of(ROLLBACK_DAEMON_SET)? {
            if failure_of(&pod).is_some() {
                self.kubectl.run(&[
                    "delete",
                    "pod",
                    &pod.metadata.name,
                    "--ignore-not-found",
                    "--wait=false",
                ])?;
            }
        }
        Ok(())
    }

    fn move_nodes(&self, nodes: &[&str]) -> Outcome {
        self.wait_for_controller(DAEMON_SET)?;
        self.wait_for_earlier_moves()?;

        for (index, node) in nodes.iter().enumerate() {
            note(&format!("Moving {node} ({} of {})", index + 1, nodes.len()));
            self.delete_weave_net_pod(node)?;
            self.wait_ready(DAEMON_SET, &[node])?;
        }
        Ok(())
    }

    /// Waits for weave to become ready on each node whose Weave Net pod is already gone or
    /// terminating, so that two nodes are never cut off at once.
    fn wait_for_earlier_moves(&self) -> Outcome {
        let mut old_pods = self.pods_of(DAEMON_SET)?;
        old_pods.retain(|pod| pod.spec.needs_migration());

        // List the nodes by their rollback pods, because a node that is in mid-move may have no
        // daemon pod.
        let rollback_pods = self.pods_of(ROLLBACK_DAEMON_SET)?;
        let mut nodes: Vec<&str> = rollback_pods
            .iter()
            .map(|pod| pod.spec.node_name.as_str())
            .collect();
        nodes.retain(|node| {
            !node.is_empty() && old_pods.iter().all(|pod| pod.spec.node_name != *node)
        });

        self.wait_ready(DAEMON_SET, &nodes)
    }

    /// Deletes a node's Weave Net pod in such a way that weave's pod starts while Weave Net is
    /// still running. weave then waits for the old daemon to exit.
    fn delete_weave_net_pod(&self, node: &str) -> Outcome {
        let pods = self.pods_of(DAEMON_SET)?;
        let Some(pod) = pods
            .iter()
            .find(|pod| pod.spec.node_name == node && pod.spec.needs_migration())
        else {
            return Ok(());
        };

        // The first request tells the kubelet when to kill the containers. The second removes the
        // Pod object immediately, because the controller won't create the new pod until it is gone.
        let delete = [
            "delete",
            "pod",
            &pod.metadata.name,
            "--ignore-not-found",
            "--wait=false",
        ];
        let grace_period = format!("--grace-period={OVERLAP_SECONDS}");
        self.kubectl
            .run(&[&delete[..], &[&grace_period]].concat())?;
        self.kubectl.run(&[&delete[..], &["--force"]].concat())?;

        Ok(())
    }

    /// Waits until the controller has seen the latest change of a DaemonSet, and so creates pods
    /// from its new template.
    fn wait_for_controller(&self, daemon_set: &str) -> Outcome {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let object: Value = self
                .kubectl
                .get(&["daemonset", daemon_set])?
                .ok_or_else(|| failure!("the DaemonSet {daemon_set} has vanished"))?;
            if object["status"]["observedGeneration"] == object["metadata"]["generation"] {
                return Ok(());
            }

            if Instant::now() > deadline {
                bail!(
                    "Kubernetes doesn't act on the DaemonSet {daemon_set}. Is kube-controller-manager running?"
                );
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Waits until each of these nodes has had a ready pod of weave for [`SETTLING_TIME`].
    fn wait_ready(&self, daemon_set: &str, nodes: &[&str]) -> Outcome {
        if nodes.is_empty() {
            return Ok(());
        }

        let began = Instant::now();
        let mut ready_since = None;

        loop {
            let mut pods = self.pods_of(daemon_set)?;
            pods.retain(|pod| {
                nodes.contains(&pod.spec.node_name.as_str()) && !pod.spec.needs_migration()
            });
            check_for_failures(&pods)?;
            if daemon_set == DAEMON_SET && began.elapsed() > PATIENCE {
                self.check_for_objections(&pods)?;
            }

            let mut waiting = nodes.to_vec();
            waiting.retain(|node| {
                !pods
                    .iter()
                    .any(|pod| pod.spec.node_name == *node && pod.is_ready())
            });
            if waiting.is_empty() {
                if ready_since.get_or_insert_with(Instant::now).elapsed() >= SETTLING_TIME {
                    return Ok(());
                }
            } else if began.elapsed() > TIMEOUT {
                bail!(
                    "The pod of {daemon_set} is still not ready on {}. To see why: kubectl -n {NAMESPACE} describe pods -l name={daemon_set}",
                    list(waiting)
                );
            } else {
                ready_since = None;
            }

            sleep(POLL_INTERVAL);
        }
    }

    /// Fails with the reason that a daemon has given for staying unready.
    fn check_for_objections(&self, pods: &[Pod]) -> Outcome {
        // The Events of nodes are in the namespace `default`.
        let selector = "--field-selector=reason=WeaveNotReady";
        let events: Vec<Value> = self
            .kubectl
            .list(&["events", "--namespace=default", selector])?;

        for pod in pods.iter().filter(|pod| !pod.is_ready()) {
            let node = &pod.spec.node_name;
            let latest = events
                .iter()
                .filter(|event| event["involvedObject"]["name"] == *node)
                .filter_map(|event| {
                    let time = event["metadata"]["creationTimestamp"].as_str()?;
                    Some((time, event["message"].as_str()?))
                })
                .max();

            if let Some((time, why)) = latest
                && time >= pod.metadata.creation_timestamp.as_str()
            {
                bail!("weave runs on {node}, but is not ready: {why}");
            }
        }
        Ok(())
    }

    fn pods_of(&self, daemon_set: &str) -> Result<Vec<Pod>, Failure> {
        let mut pods: Vec<Pod> = self.kubectl.list(&["pods"])?;
        pods.retain(|pod| pod.belongs_to(daemon_set));

        Ok(pods)
    }

    fn patch_update_strategy(&self, kind: &str) -> Outcome {
        let patch = json!({"spec": {"updateStrategy": {"type": kind}}});
        self.kubectl.run(&[
            "patch",
            "daemonset",
            DAEMON_SET,
            &format!("--patch={patch}"),
        ])?;

        Ok(())
    }

    /// Returns whether the rollback DaemonSet exists, which is required for going back to Weave
    /// Net.
    pub(super) fn can_go_back(&self) -> Result<bool, Failure> {
        let found: Option<Value> = self.kubectl.get(&["daemonset", ROLLBACK_DAEMON_SET])?;
        Ok(found.is_some())
    }

    /// Returns the number of the DaemonSet's latest revision with Weave Net.
    pub(super) fn revision_of_weave_net(&self) -> Result<Option<u64>, Failure> {
        let revisions: Vec<Value> = self.kubectl.list(&["controllerrevisions"])?;
        Ok(revisions.iter().filter_map(number_if_weave_net).max())
    }

    /// Returns the commands that bring Weave Net back, with the number of its revision.
    pub(super) fn way_back(&self) -> Result<String, Failure> {
        let Some(revision) = self.revision_of_weave_net()? else {
            return Ok("To go back, apply Weave Net's manifest.".to_owned());
        };

        Ok(format!(
            r#"To go back:
  kubectl -n {NAMESPACE} rollout undo daemonset/{DAEMON_SET} --to-revision={revision}
  kubectl -n {NAMESPACE} patch daemonset {DAEMON_SET} -p '{{"spec":{{"updateStrategy":{{"type":"RollingUpdate"}}}}}}'"#
        ))
    }
}

/// Returns the number of a ControllerRevision, if it has Weave Net's pods.
fn number_if_weave_net(revision: &Value) -> Option<u64> {
    let is_ours = revision["metadata"]["ownerReferences"][0]["name"] == DAEMON_SET;
    let pod: PodSpec =
        serde_json::from_value(revision["data"]["spec"]["template"]["spec"].clone()).ok()?;

    revision["revision"]
        .as_u64()
        .filter(|_| is_ours && pod.runs_weave_net())
}

/// Fails with the name of each node whose pod cannot start.
fn check_for_failures(pods: &[Pod]) -> Outcome {
    let mut lines = String::new();
    for pod in pods {
        if let Some(why) = failure_of(pod) {
            lines += &format!(
                "\n  {} (pod {}): {why}",
                pod.spec.node_name, pod.metadata.name
            );
        }
    }

    if !lines.is_empty() {
        bail!("weave cannot start on these nodes:{lines}");
    }
    Ok(())
}

/// Returns why a container of the pod cannot start: the end of its log if it has crashed, or else
/// the kubelet's message.
fn failure_of(pod: &Pod) -> Option<&str> {
    let failed = pod.status.container_statuses.iter().find(|status| {
        FAILURES
            .iter()
            .any(|reason| status["state"]["waiting"]["reason"] == *reason)
    })?;

    let log = failed["lastState"]["terminated"]["message"].as_str();
    let waiting = &failed["state"]["waiting"];
    let last_line = log.and_then(|log| log.lines().next_back());

    last_line
        .or(waiting["message"].as_str())
        .or(waiting["reason"].as_str())
}
