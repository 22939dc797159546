//! Builds weave's Kubernetes objects, adapted to the Weave Net DaemonSet that they replace.
//!
//! `ReplacementObjects` starts from the live DaemonSet and swaps Weave Net's containers for
//! weave's. This preserves what an installer or the operator has chosen: the selector, which is
//! immutable, the nodes to run on, and any other containers.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weave_cni::directories::{BIN_DIR, CONF_DIR};
use weave_kube::objects::{
    Container, DAEMON_CONTAINER, DAEMON_SET, EnvVar, INIT_CONTAINER, NPC_CONTAINER, PodSpec, Volume,
};

use super::cluster::{ADMISSION_POLICY, DaemonSet, LAST_APPLIED, LiveCluster};
use crate::kube::on_node;
use crate::{Failure, Outcome};

const MANIFEST: &str = include_str!("../../../../../../contrib/kubernetes/weave.yaml");
const ROLLBACK_MANIFEST: &str = include_str!("../../../../../../contrib/kubernetes/rollback.yaml");
const HEADER: &str = "# Written by 'kubectl weave migrate'. Install it with that command's options --node or --all.\n";

/// Variables of Weave Net that mean nothing to weave, or that the new DaemonSet expresses in
/// another way.
const OBSOLETE_VARIABLES: [&str; 8] = [
    "CHECKPOINT_DISABLE",
    "DB_PREFIX",
    "EXEC_IMAGE",
    "HOSTNAME",
    "HOST_ROOT",
    "INIT_CONTAINER",
    "IPTABLES_BACKEND",
    "WEAVE_DEBUG",
];
/// Directories below which Weave Net's own volumes are mounted.
const OBSOLETE_MOUNTS: [&str; 4] = ["/weavedb", "/host", "/lib/modules", "/run/xtables.lock"];
/// Annotations that kubectl and the API server maintain.
const GENERATED_ANNOTATIONS: [&str; 3] = [
    "deprecated.daemonset.template.generation",
    LAST_APPLIED,
    "kubernetes.io/change-cause",
];
/// Fields of a pod's specification that select its nodes, or let them pull its images.
const PLACEMENT: [&str; 4] = [
    "affinity",
    "imagePullSecrets",
    "nodeSelector",
    "tolerations",
];
/// Default of `DB_PREFIX`, to which Weave Net appends `data.db`.
const DB_PREFIX: &str = "/weavedb/weave-net";

/// All objects that a migration creates or replaces.
pub(super) struct ReplacementObjects {
    /// Roles and other objects that the pods need.
    pub(super) prerequisites: Vec<Value>,
    /// DaemonSet that gives nodes back to Weave Net.
    pub(super) rollback: DaemonSet,
    pub(super) daemon_set: DaemonSet,
}

impl ReplacementObjects {
    /// Derives the objects from the live DaemonSet. If the DaemonSet already contains weave, for
    /// example from Helm, only the remains of Weave Net are removed from it. `image` overrides
    /// weave's image.
    pub(super) fn new(cluster: &LiveCluster, image: Option<&str>) -> Result<Self, Failure> {
        let live = &cluster.daemon_set;
        let mut prerequisites = parse(MANIFEST)?;
        let mut standard = take_daemon_set(&mut prerequisites)?;
        prerequisites.retain(|object| is_needed(object, cluster));

        let mut daemon_set = if live.pod_spec().runs_weave_net() {
            check_command(live.daemon()?)?;
            NodeDirectories::of(live)?.apply_to(&mut standard.spec.template.spec);
            merge(live, &standard)?
        } else {
            // Don't overwrite the existing roles, which may have permissions that Helm has added.
            prerequisites.clear();
            live.clone()
        };

        let annotations = &mut daemon_set.metadata.annotations;
        annotations.retain(|name, _| !GENERATED_ANNOTATIONS.contains(&name.as_str()));

        let pod = &mut daemon_set.spec.template.spec;
        remove_weave_net(pod);
        if let Some(image) = image {
            set_image(pod, image);
        }

        // The user may pass the printed manifest to `kubectl apply`, which would leave `weave-npc`
        // in the pod. Disable automatic rollouts, so that such a pod never reaches a node.
        if !live.can_be_replaced_by_apply() {
            daemon_set.spec.update_strategy = json!({"type": "OnDelete"});
        }

        Ok(Self {
            prerequisites,
            rollback: rollback_for(&daemon_set)?,
            daemon_set,
        })
    }

    /// Returns all objects as one manifest.
    pub(super) fn to_yaml(&self) -> Result<String, Failure> {
        let mut documents = Vec::new();
        for object in &self.prerequisites {
            documents.push(serde_saphyr::to_string(object).map_err(Failure::error)?);
        }
        for daemon_set in [&self.rollback, &self.daemon_set] {
            documents.push(serde_saphyr::to_string(daemon_set).map_err(Failure::error)?);
        }

        Ok(format!("{HEADER}{}", documents.join("---\n")))
    }
}

fn parse(manifest: &str) -> Result<Vec<Value>, Failure> {
    serde_saphyr::from_multiple(manifest).map_err(Failure::error)
}

fn take_daemon_set(objects: &mut Vec<Value>) -> Result<DaemonSet, Failure> {
    let found = objects
        .extract_if(.., |object| object["kind"] == "DaemonSet")
        .next();
    serde_json::from_value(found.unwrap_or_default()).map_err(Failure::error)
}

/// Returns whether an object from weave's manifest should be applied. Existing objects are kept:
/// for example, applying our empty Secret over Kubespray's would delete the password.
fn is_needed(object: &Value, cluster: &LiveCluster) -> bool {
    let kind = object["kind"].as_str().unwrap_or_default();
    let is_supported = cluster.has_admission_policies || !kind.starts_with(ADMISSION_POLICY);

    is_supported && !cluster.existing_kinds.contains(kind)
}

/// Refuses a container that doesn't run Weave Net's start script, because its settings could be
/// anywhere.
fn check_command(daemon: &Container) -> Outcome {
    let mut words = daemon.command.iter().chain(&daemon.args);
    if daemon.command.is_empty() || words.any(|word| word.contains("launch.sh")) {
        return Ok(());
    }

    bail!(
        "Nothing was changed, because the container '{DAEMON_CONTAINER}' runs '{}' instead of Weave Net's \
         /home/weave/launch.sh, so its settings are unknown.",
        daemon.command.join(" ")
    )
}

fn set_image(pod: &mut PodSpec, image: &str) {
    for container in &mut pod.containers {
        if container.name == DAEMON_CONTAINER {
            image.clone_into(&mut container.image);
        }
    }
}

/// Removes Weave Net's other containers, and the volumes that only they have used.
fn remove_weave_net(pod: &mut PodSpec) {
    pod.init_containers
        .retain(|container| container.name != INIT_CONTAINER);
    pod.containers
        .retain(|container| container.name != NPC_CONTAINER);

    let mounted = pod.volumes.iter().filter(|volume| is_mounted(volume, pod));
    pod.volumes = mounted.cloned().collect();
}

/// Returns the DaemonSet `weave-rollback`, configured with the same nodes, image and directories as
/// `daemon_set`.
fn rollback_for(daemon_set: &DaemonSet) -> Result<DaemonSet, Failure> {
    let model = daemon_set.pod_spec();
    let mut rollback = take_daemon_set(&mut parse(ROLLBACK_MANIFEST)?)?;
    let pod = &mut rollback.spec.template.spec;

    for field in PLACEMENT {
        pod.other.remove(field);
        if let Some(value) = model.other.get(field) {
            pod.other.insert(field.to_owned(), value.clone());
        }
    }

    for container in &mut pod.containers {
        container.image.clone_from(&daemon_set.daemon()?.image);
    }

    for volume in &mut pod.volumes {
        if let Some(same) = model.volumes.iter().find(|other| other.name == volume.name) {
            volume.clone_from(same);
        }
    }

    Ok(rollback)
}

/// Returns the live DaemonSet with Weave Net's daemon replaced by weave's. `standard` is the
/// DaemonSet from weave's own manifest.
fn merge(live: &DaemonSet, standard: &DaemonSet) -> Result<DaemonSet, Failure> {
    let mut merged = live.clone();

    // weave is updated one node at a time, so that a bad update stops at the first.
    merged.spec.update_strategy = standard.spec.update_strategy.clone();
    if let Some(seconds) = standard.spec.other.get("minReadySeconds") {
        merged
            .spec
            .other
            .insert("minReadySeconds".to_owned(), seconds.clone());
    }

    let template = &mut merged.spec.template;
    let labels = standard.spec.template.metadata.labels.clone();
    for (name, value) in labels {
        template.metadata.labels.entry(name).or_insert(value);
    }

    // weave's container declares no ports, so tell Prometheus explicitly which port to scrape.
    if template
        .metadata
        .annotations
        .contains_key("prometheus.io/scrape")
    {
        let port = template
            .metadata
            .annotations
            .entry("prometheus.io/port".to_owned());
        port.or_insert_with(|| metrics_port(live));
    }

    template.spec = merge_pod(live, standard)?;
    Ok(merged)
}

fn metrics_port(live: &DaemonSet) -> String {
    let daemon = live.pod_spec().container(DAEMON_CONTAINER);
    let address = daemon.and_then(|daemon| daemon.variable("WEAVE_METRICS_ADDR"));
    address.and_then(port_of).unwrap_or(6782).to_string()
}

/// Returns the port of `HOST:PORT`.
fn port_of(address: &str) -> Option<u16> {
    address.rsplit(':').next()?.parse().ok()
}

fn merge_pod(live: &DaemonSet, standard: &DaemonSet) -> Result<PodSpec, Failure> {
    let ours = standard.pod_spec();
    let mut pod = live.pod_spec().clone();

    pod.containers
        .retain(|container| container.name != DAEMON_CONTAINER);
    pod.containers
        .insert(0, merge_daemon(live, standard.daemon()?)?);

    pod.volumes
        .retain(|volume| ours.volumes.iter().all(|own| own.name != volume.name));
    pod.volumes.splice(..0, ours.volumes.iter().cloned());

    // Drop `serviceAccount`, a deprecated alias of `serviceAccountName` that the API server fills
    // in.
    pod.other.remove("serviceAccount");
    for (field, value) in &ours.other {
        let keeps_live_value = PLACEMENT.contains(&field.as_str());
        if !keeps_live_value {
            pod.other.insert(field.clone(), value.clone());
        }
    }

    Ok(pod)
}

fn is_mounted(volume: &Volume, pod: &PodSpec) -> bool {
    pod.init_containers
        .iter()
        .chain(&pod.containers)
        .flat_map(|container| &container.volume_mounts)
        .any(|mount| mount.name == volume.name)
}

/// Returns weave's container, with the settings carried over from Weave Net's daemon, init and
/// `weave-npc` containers.
fn merge_daemon(live: &DaemonSet, standard: &Container) -> Result<Container, Failure> {
    let old = live.daemon()?;
    let mut daemon = standard.clone();

    let settings = old
        .env
        .iter()
        .filter(|variable| !OBSOLETE_VARIABLES.contains(&variable.name.as_str()));
    daemon.env.extend(settings.cloned());
    if let Some(sources) = old.other.get("envFrom") {
        daemon.other.insert("envFrom".to_owned(), sources.clone());
    }

    // Weave Net serves its metrics on all addresses, and Prometheus may scrape them there.
    if old
        .env
        .iter()
        .all(|variable| variable.name != "WEAVE_METRICS_ADDR")
    {
        daemon.env.push(EnvVar {
            name: "WEAVE_METRICS_ADDR".to_owned(),
            value: Some("0.0.0.0:6782,0.0.0.0:6781".to_owned()),
            other: serde_json::Map::new(),
        });
    }

    // Take HAIRPIN_MODE from the container that installs the CNI plugin, where it had its effect.
    let installer = installer(live)?;
    daemon
        .env
        .retain(|variable| variable.name != "HAIRPIN_MODE");
    let hairpin = installer
        .env
        .iter()
        .filter(|variable| variable.name == "HAIRPIN_MODE");
    daemon.env.extend(hairpin.cloned());

    daemon.args = old.arguments();
    if let Some(npc) = live.pod_spec().container(NPC_CONTAINER) {
        let multicast = npc
            .options()
            .into_iter()
            .filter(|option| option.starts_with("--allow-mcast"));
        daemon.args.splice(..0, multicast);
    }

    if let Some(port) = old.variable("WEAVE_HTTP_ADDR").and_then(port_of) {
        set_probe_port(&mut daemon, port);
    }

    // Keep the user's own mounts, because an option may refer to a file in one of them.
    let data_dir = data_directory(old)?;
    for mount in &old.volume_mounts {
        let path = Path::new(&mount.mount_path);
        let is_obsolete =
            OBSOLETE_MOUNTS.iter().any(|own| path.starts_with(own)) || data_dir.starts_with(path);
        let is_taken = standard
            .volume_mounts
            .iter()
            .any(|own| own.mount_path == mount.mount_path);
        if !is_obsolete && !is_taken {
            daemon.volume_mounts.push(mount.clone());
        }
    }

    Ok(daemon)
}

fn set_probe_port(daemon: &mut Container, port: u16) {
    for probe in ["readinessProbe", "livenessProbe"] {
        if let Some(probe) = daemon.other.get_mut(probe) {
            probe["httpGet"]["port"] = port.into();
        }
    }
}

/// Returns the container that installs the CNI plugin: the init container or, before Weave Net 2.8,
/// the daemon's container.
fn installer(live: &DaemonSet) -> Result<&Container, Failure> {
    let mut init_containers = live.pod_spec().init_containers.iter();
    match init_containers.find(|container| container.name == INIT_CONTAINER) {
        Some(container) => Ok(container),
        None => live.daemon(),
    }
}

/// Returns the directory in Weave Net's container that has its data.
fn data_directory(daemon: &Container) -> Result<&Path, Failure> {
    let prefix = Path::new(daemon.variable("DB_PREFIX").unwrap_or(DB_PREFIX));

    match prefix.parent() {
        Some(directory) if prefix.ends_with(DAEMON_SET) => Ok(directory),
        _ => bail!(
            "Nothing was changed, because DB_PREFIX is {}, and weave finds Weave Net's addresses only with a prefix that \
             ends in /{DAEMON_SET}.",
            prefix.display()
        ),
    }
}

/// Directories of the nodes that Weave Net uses, and that weave has to use too.
struct NodeDirectories {
    data: PathBuf,
    cni_plugins: PathBuf,
    cni_networks: PathBuf,
}

impl NodeDirectories {
    fn of(live: &DaemonSet) -> Result<Self, Failure> {
        let pod = live.pod_spec();
        let daemon = live.daemon()?;
        let installer = installer(live)?;

        let Some(data) = path_on_node(pod, daemon, data_directory(daemon)?) else {
            bail!(
                "Nothing was changed, because Weave Net keeps its data in no directory of the nodes. weave could not tell \
                 which addresses are in use."
            );
        };

        let plugins = path_on_node(pod, installer, &on_node(BIN_DIR));
        let networks = path_on_node(pod, installer, &on_node(CONF_DIR));
        Ok(Self {
            data,
            cni_plugins: plugins.unwrap_or_else(|| BIN_DIR.into()),
            cni_networks: networks.unwrap_or_else(|| CONF_DIR.into()),
        })
    }

    /// Points the volumes of weave's pod at these directories.
    fn apply_to(&self, pod: &mut PodSpec) {
        for volume in &mut pod.volumes {
            let directory = match volume.name.as_str() {
                "weavedb" => &self.data,
                "cni-plugins" => &self.cni_plugins,
                "cni-networks" => &self.cni_networks,
                _ => continue,
            };

            if let Some(host_path) = volume.source.get_mut("hostPath") {
                host_path["path"] = json!(directory.to_string_lossy());
            }
        }
    }
}

/// Translates the path `inside` a container to the corresponding path on the node. Returns `None`
/// if it is not in a `hostPath` volume.
fn path_on_node(pod: &PodSpec, container: &Container, inside: &Path) -> Option<PathBuf> {
    let mount = container
        .volume_mounts
        .iter()
        .filter(|mount| inside.starts_with(&mount.mount_path))
        .max_by_key(|mount| mount.mount_path.len())?;
    let volume = pod
        .volumes
        .iter()
        .find(|volume| volume.name == mount.name)?;

    let mut path = PathBuf::from(volume.source.get("hostPath")?["path"].as_str()?);
    path.extend(mount.other.get("subPath").and_then(Value::as_str));
    path.extend(inside.strip_prefix(&mount.mount_path).ok()?);

    Some(path)
}
