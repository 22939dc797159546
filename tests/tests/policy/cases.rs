//! Reads the cases in tests/netpol: the state of the cluster after each step, and the expected
//! verdicts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};
use weave_policy::workload::{Labels, NAMESPACE_LABEL, Port};

pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netpol");

#[derive(Clone, PartialEq)]
pub struct CasePod {
    /// Labels, with those for the namespace and the named ports.
    pub labels: Labels,
    /// IPv4 and IPv6 address.
    pub addresses: [IpAddr; 2],
}

#[derive(Clone, Default)]
pub struct CaseState {
    /// Policies and namespaces by `KIND/[NAMESPACE/]NAME`.
    pub documents: BTreeMap<String, Value>,
    /// Pods by `NAMESPACE/NAME`.
    pub pods: BTreeMap<String, CasePod>,
}

/// Source, destination and port of a connection.
pub type Cell = (IpAddr, IpAddr, Port);

/// State of the cluster after one step of a case, and the expected verdicts.
pub struct CaseStep {
    pub name: String,
    pub state: CaseState,
    /// Whether each connection is allowed.
    pub expected: BTreeMap<Cell, bool>,
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap().iter()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the key of an object in [`CaseState::documents`].
fn key(kind: &Value, metadata: &Value) -> String {
    format!(
        "{}/{}/{}",
        text(kind),
        text(&metadata["namespace"]),
        text(&metadata["name"])
    )
    .replace("//", "/")
}

/// Returns the content of cases.json.
pub fn recorded() -> Value {
    serde_json::from_slice(&std::fs::read(format!("{DIRECTORY}/cases.json")).unwrap()).unwrap()
}

/// Returns the steps of all cases whose ID begins with `prefix`.
pub fn steps(file: &Value, prefix: &str) -> impl Iterator<Item = CaseStep> {
    items(&file["cases"])
        .filter(move |case| text(&case["id"]).starts_with(prefix))
        .flat_map(move |case| {
            let mut cluster = ClusterModel::new(&file["cluster"]);
            (1..).zip(items(&case["steps"])).map(move |(number, step)| {
                items(&step["do"]).for_each(|action| cluster.act(action));
                let pods = items(step.get("pods").unwrap_or(&file["pods"]));
                let pods: Vec<&CasePod> =
                    pods.map(|name| &cluster.state.pods[text(name)]).collect();
                let name = format!("{}, step {number}", text(&case["id"]));
                CaseStep {
                    name,
                    state: cluster.state.clone(),
                    expected: expected(step, &pods),
                }
            })
        })
}

/// Reads a step's matrices: a row for each source, a column for each destination. `.` is allowed,
/// `X` is blocked, `-` is not probed. IPv6 uses the matrices in `expect6` if the step has them,
/// else those of IPv4.
fn expected(step: &Value, pods: &[&CasePod]) -> BTreeMap<Cell, bool> {
    let mut cells = Vec::new();
    for (family, matrices) in [
        &step["expect"],
        step.get("expect6").unwrap_or(&step["expect"]),
    ]
    .iter()
    .enumerate()
    {
        for (probes, rows) in matrices.as_object().unwrap() {
            for (protocol, number) in probes.split(' ').flat_map(|probe| probe.split_once('/')) {
                let port = format!("{number}/{protocol}").parse().unwrap();
                for (from, row) in pods.iter().zip(items(rows)) {
                    let probed = pods
                        .iter()
                        .zip(text(row).chars())
                        .filter(|(_, mark)| *mark != '-');
                    cells.extend(probed.map(|(to, mark)| {
                        (
                            (from.addresses[family], to.addresses[family], port),
                            mark == '.',
                        )
                    }));
                }
            }
        }
    }

    cells.into_iter().collect()
}

/// Model of a cluster, to which the actions of a case are applied.
struct ClusterModel<'a> {
    /// Initial cluster, as described in the file of cases.
    start: &'a Value,
    state: CaseState,
    /// Deleted pods, whose addresses a new pod may take over.
    deleted: BTreeMap<String, CasePod>,
    /// Last part of the addresses of the most recently created pod.
    serial: u8,
}

impl<'a> ClusterModel<'a> {
    fn new(start: &'a Value) -> Self {
        let mut cluster = Self {
            start,
            state: CaseState::default(),
            deleted: BTreeMap::new(),
            serial: 100,
        };

        for (name, namespace) in start["namespaces"].as_object().unwrap() {
            cluster.set_namespace(name, &namespace["labels"]);
        }
        for (name, pod) in start["pods"].as_object().unwrap() {
            cluster.set_pod(
                name,
                &pod["labels"],
                ["ip4", "ip6"].map(|family| text(&pod[family]).parse().unwrap()),
            );
        }

        cluster
    }

    fn set_namespace(&mut self, name: &str, labels: &Value) {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
        self.state
            .documents
            .insert(format!("Namespace/{name}"), object);
    }

    /// Creates or replaces a pod. If `labels` is null, the existing pod keeps its labels.
    fn set_pod(&mut self, name: &str, labels: &Value, addresses: [IpAddr; 2]) {
        let mut labels: Labels = serde_json::from_value(labels.clone())
            .unwrap_or_else(|_| self.state.pods[name].labels.clone());
        labels.insert(
            NAMESPACE_LABEL.to_owned(),
            name.split('/').next().unwrap().to_owned(),
        );

        for port in items(&self.start["serves"]) {
            labels.insert(
                format!("weave.port.{}", text(&port["name"])),
                format!("{}/{}", port["port"], text(&port["protocol"])),
            );
        }

        self.state
            .pods
            .insert(name.to_owned(), CasePod { labels, addresses });
    }

    /// Replaces the placeholders in an object: `${ip4:POD}` and `${ip6:POD}` by a pod's address,
    /// `${NAME}` by that field of the initial cluster.
    fn fill(&self, object: &Value) -> Value {
        let mut filled = object.to_string();
        while let Some((before, rest)) = filled.split_once("${") {
            let (name, after) = rest.split_once('}').unwrap();
            let value = match name.split_once(':') {
                Some((family, pod)) => {
                    self.state.pods[pod].addresses[usize::from(family == "ip6")].to_string()
                }
                None => text(&self.start[name]).to_owned(),
            };
            filled = format!("{before}{value}{after}");
        }

        filled.parse().unwrap()
    }

    fn act(&mut self, action: &Value) {
        let (pod, namespace, labels) = (
            text(&action["pod"]),
            text(&action["namespace"]),
            &action["labels"],
        );

        match text(&action["op"]) {
            "apply" => {
                let object = self.fill(&action["object"]);
                self.state
                    .documents
                    .insert(key(&object["kind"], &object["metadata"]), object);
            }
            "delete" => drop(
                self.state
                    .documents
                    .remove(&key(&action["kind"], action))
                    .unwrap(),
            ),
            "create-namespace" | "label-namespace" => self.set_namespace(namespace, labels),
            "delete-namespace" => {
                self.state
                    .documents
                    .remove(&format!("Namespace/{namespace}"));
                self.state
                    .pods
                    .retain(|_, pod| pod.labels[NAMESPACE_LABEL] != namespace);
            }
            "label-pod" => self.set_pod(pod, labels, self.state.pods[pod].addresses),
            "delete-pod" => self.deleted.extend(self.state.pods.remove_entry(pod)),
            "create-pod" | "recreate-pod" => {
                self.serial += 1;
                let new = ["10.32.9.", "fd00:32::9:"]
                    .map(|start| format!("{start}{}", self.serial).parse().unwrap());
                let addresses = self
                    .deleted
                    .get(text(&action["address_of"]))
                    .map_or(new, |old| old.addresses);
                self.set_pod(pod, labels, addresses);
            }
            other => panic!("unknown operation {other}"),
        }
    }
}
