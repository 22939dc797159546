//! A cluster that runs Weave Net, as a starting state for other tests.
//!
//! Weave Net's programs are not available to tests. So each node gets what Weave Net 2.8.1 had left
//! on three nodes with the same pods and policies: its data file, its iptables rules and ipsets,
//! and its CNI configuration (`weave_net/recorded`). Its pod only sleeps, and a script attaches the
//! recorded pods. No traffic passes between two nodes until both run weave.

pub mod sentinels;

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Value, json};
use weave_tests::kubernetes::{BOX, Cluster, Pod, disk};
use weave_tests::lab::Host;

use super::guide::Laptop;
use super::rollouts::{set_password, wait_password};
use super::step;
use sentinels::Sentinels;

/// Key under which kops keeps the password in the Secret `weave-net`.
pub const KOPS_KEY: &str = "network-password";

/// Password that a cluster gets after its migration.
const PASSWORD: &str = "a password that the administrator has chosen";

/// Origin of Weave Net's manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Installer {
    Upstream,
    /// Has a second label in its selector, and a password.
    Kops,
}

/// Content of `recorded/cluster.json`.
#[derive(Deserialize)]
struct RecordedCluster {
    /// Annotation of the ConfigMap with the list of peers.
    peers: String,
    nodes: BTreeMap<String, RecordedNode>,
}

impl RecordedCluster {
    fn node(&self, host: &Host) -> Result<&RecordedNode> {
        self.nodes
            .get(&host.name())
            .context("the node was not recorded")
    }
}

#[derive(Deserialize)]
struct RecordedNode {
    peer_name: String,
    /// Address of the bridge.
    address: IpAddr,
    pods: BTreeMap<String, RecordedPod>,
}

#[derive(Deserialize)]
struct RecordedPod {
    address: IpAddr,
    /// ID of the pod's sandbox, which owns the address in the data file.
    container: String,
}

/// Starts these pods under Weave Net, and follows the guide until all nodes run weave. Only the
/// recorded pods can be started.
pub fn migrate_with_pods<const N: usize>(
    cluster: &Cluster,
    specs: [Value; N],
) -> Result<([Pod; N], Sentinels)> {
    let (pods, sentinels) = start(cluster, Installer::Upstream, specs)?;

    step("follow the guide", || {
        let laptop = Laptop::new(cluster)?;
        laptop.follow_migration_guide(&["1.", "2.", "3.", "4.", "Finish"])?;
        cluster.wait_network()
    })?;
    step("inherited pods keep what their policies allow", || {
        sentinels.check_allowed()
    })?;

    // The guide ends with this advice. Without a password, a node doesn't run `weave ping` for
    // another.
    step("set a password", || {
        set_password(cluster, PASSWORD)?;
        wait_password(cluster, PASSWORD)
    })?;

    Ok((pods, sentinels))
}

/// Installs Weave Net on a cluster of three nodes, and starts these pods and the [`Sentinels`].
pub fn start<const N: usize>(
    cluster: &Cluster,
    installer: Installer,
    specs: [Value; N],
) -> Result<([Pod; N], Sentinels)> {
    step("install Weave Net", || {
        let recording: RecordedCluster =
            serde_json::from_slice(&fs::read(recorded("cluster.json"))?)?;

        for host in cluster.lab().hosts() {
            create_devices(host, recording.node(host)?)?;
            install_rules(host)?;
            install_plugin(host, recording.node(host)?)?;
        }
        cluster.create(&manifest(installer, &recording.peers))?;

        let pods = cluster.run_pods(specs)?;
        let sentinels = Sentinels::start(cluster)?;
        for host in cluster.lab().hosts() {
            install_data(host, recording.node(host)?)?;
        }

        Ok((pods, sentinels))
    })
}

fn recorded(name: &str) -> PathBuf {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubernetes/weave_net/recorded");
    directory.join(name)
}

/// Returns the place of a node's file on this machine.
pub fn on_disk(host: &Host, path: &str) -> PathBuf {
    disk(host).join("disk").join(path.trim_start_matches('/'))
}

fn create_devices(host: &Host, node: &RecordedNode) -> Result<()> {
    let RecordedNode {
        peer_name, address, ..
    } = node;
    host.sh(&format!(
        "sysctl -w net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
        ip link add weave address {peer_name} mtu 1376 type bridge
        ip address add {address}/12 dev weave
        ip link set weave up
        ip link add vethwe-bridge mtu 1376 master weave up type veth peer name vethwe-pcap mtu 1376"
    ))?;

    Ok(())
}

/// Installs the recorded sets and rules, with those of the chain `FORWARD` at its top.
pub fn install_rules(host: &Host) -> Result<()> {
    let mut script = String::new();
    let mut position = 0;
    for line in fs::read_to_string(recorded("rules.iptables"))?.lines() {
        if let Some(rule) = line.strip_prefix("-A FORWARD ") {
            position += 1;
            script += &format!("-I FORWARD {position} {rule}\n");
        } else {
            script += &format!("{line}\n");
        }
    }

    let sets = recorded("sets.ipsets");
    host.sh(&format!(
        "ipset restore -file {}\niptables-restore -w --noflush <<'END'\n{script}END",
        sets.display()
    ))?;
    Ok(())
}

fn install_plugin(host: &Host, node: &RecordedNode) -> Result<()> {
    let pods = on_disk(host, "/var/lib/stand-in");
    fs::create_dir_all(&pods)?;
    for (name, pod) in &node.pods {
        fs::write(pods.join(name), pod.address.to_string())?;
    }

    let program = on_disk(host, "/opt/cni/bin/weave-plugin-2.8.1");
    fs::write(&program, include_str!("weave_net/plugin.sh"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    symlink("weave-plugin-2.8.1", program.with_file_name("weave-net"))?;

    let config = "10-weave.conflist";
    fs::copy(
        recorded(config),
        on_disk(host, "/etc/cni/net.d").join(config),
    )?;
    Ok(())
}

/// Installs the node's data file, with the IDs of the pods that run now in the place of the
/// recorded ones.
fn install_data(host: &Host, node: &RecordedNode) -> Result<()> {
    let mut file = fs::read(recorded(&format!("{}.db", host.name())))?;

    for (name, pod) in &node.pods {
        // The test has not asked for this pod, so its address stays with an owner that is gone.
        let Ok(id) = fs::read(on_disk(host, &format!("/var/lib/stand-in/{name}.id"))) else {
            continue;
        };

        let pattern = regex::bytes::Regex::new(&pod.container)?;
        file = pattern.replace_all(&file, id.as_slice()).into_owned();
    }

    fs::create_dir_all(on_disk(host, "/var/lib/weave"))?;
    Ok(fs::write(
        on_disk(host, "/var/lib/weave/weave-netdata.db"),
        file,
    )?)
}

/// Returns objects like those of Weave Net. Its pod is ready while its node has the file
/// `/var/lib/weave/ready`.
fn manifest(installer: Installer, peers: &str) -> Vec<Value> {
    let metadata = json!({"name": "weave-net", "namespace": "kube-system"});
    let mut labels = json!({"name": "weave-net"});
    let mut variables = vec![json!({"name": "INIT_CONTAINER", "value": "true"})];

    let mut peer_list = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    peer_list["metadata"]["annotations"] = json!({"kube-peers.weave.works/peers": peers});
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
        peer_list,
    ];

    if installer == Installer::Kops {
        labels["role.kubernetes.io/networking"] = "1".into();
        let source = json!({"secretKeyRef": {"name": "weave-net", "key": KOPS_KEY}});
        variables.push(json!({"name": "WEAVE_PASSWORD", "valueFrom": source}));

        let data = json!({KOPS_KEY: "the password that kops has chosen"});
        objects.push(
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data}),
        );
    }

    let daemon = json!({
        "name": "weave", "image": BOX, "env": variables,
        "command": ["sh", "-c", "exec sleep 2147483647 # in the place of /home/weave/launch.sh"],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/weavedb/ready"]}, "periodSeconds": 1},
        "volumeMounts": [{"name": "weavedb", "mountPath": "/weavedb"}],
    });
    let pod = json!({
        "hostNetwork": true, "serviceAccountName": "weave-net", "tolerations": [{"operator": "Exists"}],
        "containers": [daemon, {"name": "weave-npc", "image": BOX}],
        "volumes": [{"name": "weavedb", "hostPath": {"path": "/var/lib/weave"}}],
    });
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    objects.push(
        json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}),
    );

    objects
}
