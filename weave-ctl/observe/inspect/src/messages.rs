//! The JSON messages of cluster queries, as commands and hosts exchange them (control.md 9.1). A
//! query (`Wanted`) yields a `ClusterView` with one `Host` per answer, and a `Probe` yields an
//! `Outcome`. Later versions may add keys, so unknown keys are ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::operation;
use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict, ProtocolPort};
use weave_api_types::v1::schema;
use weave_api_types::v1::{Access, Route};
use weave_doctor::Severity;
use weave_policy::kubernetes::directory::ClusterDirectory;
use weave_policy::workload::{Labels, Port, Workload};
use weave_types::address::Cidr;

/// Labels that name the service of a container, in order of preference.
const SERVICE_LABELS: [&str; 5] = [
    "com.docker.compose.service",
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
    "name",
];
/// Label that tells the parts of one application apart.
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
/// Substrings that identify the keys of labels whose values differ between replicas or versions.
const CHANGING_LABELS: [&str; 7] = [
    "hash",
    "revision",
    "generation",
    "uid",
    "pod-name",
    "index",
    "weave.",
];
/// Substrings that identify the keys of other labels that are useless for telling workloads apart.
const INCIDENTAL_LABELS: [&str; 5] = ["version", "chart", "job-name", "topology", "com.docker."];
/// Maximum number of [`End::labels`].
const MAX_LABELS: usize = 16;

/// Runs a test in a container on any host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RunProbe {
    /// Peer name of the container's host.
    pub peer: String,
    pub probe: Probe,
}

operation!(Wanted => ClusterView, Route::post("/v1/inspect/query", Access::Operator));
operation!(RunProbe => Outcome, Route::post("/v1/inspect/probe", Access::Operator));

/// Question to another host.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InspectRequest {
    /// Asks all hosts. The reply is a [`ClusterView`].
    ClusterQuery(Wanted),
    /// Asks the host with this peer name. The reply is an [`Outcome`].
    Probe(String, Probe),
}

/// Asks all hosts for their containers and links. The fields select parts that cost more.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = QueryCluster)]
pub struct Wanted {
    /// Aggregates of this many seconds.
    pub flows: Option<u64>,
    /// Whether bytes are to be counted for the next seconds.
    pub watch: bool,
    /// Whether all checks of `weave doctor` run, and not only those that read the report.
    pub doctor: bool,
    /// Whether Docker is asked for the state of containers, and stopped containers are included.
    pub states: bool,
}

impl Wanted {
    /// Asks for the aggregates of this many seconds.
    #[must_use]
    pub fn flows(seconds: u64) -> Self {
        Self {
            flows: Some(seconds),
            ..Self::default()
        }
    }
}

/// Answers of all hosts.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// Hosts that have answered, this one first.
    pub hosts: Vec<Host>,
    pub silent: Vec<Silent>,
    /// Containers of other hosts, as far as this one knows them without asking.
    pub elsewhere: Vec<Container>,
    /// Domain of WeaveDNS; empty if it is disabled.
    pub domain: String,
    /// Services and nodes, if this host is a Kubernetes node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub kubernetes: Option<ClusterDirectory>,
}

/// Host that has not answered.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Silent {
    pub name: String,
    /// Peer name.
    pub peer: String,
    pub why: Silence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Silence {
    Unreachable,
    /// The asking host has no connection, so it cannot tell whether the other runs.
    NoConnection,
    NoAnswer,
    WeaveNet,
}

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "is not reachable",
            Self::NoConnection => "is not reachable, as this host has no connection to any other",
            Self::NoAnswer => "did not answer in time: it may be down, cut off or overloaded",
            Self::WeaveNet => "runs Weave Net, which does not support cluster queries",
        })
    }
}

/// The description of one host, as it answers a cluster query.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Host {
    /// Nickname.
    pub name: String,
    /// Peer name.
    pub peer: String,
    /// Version of its daemon.
    pub version: String,
    /// Its WeaveDNS domain; empty if WeaveDNS is disabled.
    pub domain: String,
    /// Its own addresses on the weave network.
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
    /// Part of the allocation range that it owns, from 0 to 1.
    pub share: f64,
    pub containers: Vec<Container>,
    /// Paths to the peers that it reaches, by peer name.
    pub links: BTreeMap<String, Link>,
    /// Whether the reachable peers that `links` lacks are idle. In a large cluster these are most.
    pub has_idle_peers: bool,
    /// Next hop towards each peer that it reaches through another.
    pub relays: BTreeMap<String, String>,
    pub findings: Vec<Finding>,
    pub aggregates: Vec<FlowAggregate>,
    /// Time that `aggregates` cover, in seconds; `None` if the host reported none.
    pub watched_seconds: Option<u64>,
    /// Servers to which `weave service` leads clients whom the aggregates do not show.
    #[schema(value_type = Vec<String>)]
    pub exported: Vec<SocketAddr>,
    /// Ports of its containers that Docker publishes to others than this host, with the containers' weave addresses.
    #[schema(value_type = Vec<String>)]
    pub published: Vec<SocketAddr>,
    /// Reasons why `aggregates` are missing or incomplete.
    pub gaps: Vec<String>,
}

/// How the packets of containers get from a host to a peer.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum PathKind {
    /// The peer is the host itself. No link has this kind.
    #[serde(rename = "self")]
    #[strum(serialize = "self")]
    SameHost,
    /// Fast path that skips the host's network stack.
    Bypass,
    /// Fast path through the stack.
    Stack,
    Sleeve,
    Relayed,
    /// The next packet opens a path. No link has this kind.
    Idle,
    Down,
    /// A kind that only a later version knows.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Path from a host to a peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Link {
    pub path: PathKind,
    pub encrypted: bool,
    /// Length of the longest packet of a container, in bytes.
    pub mtu: Option<u64>,
    /// Reason why that is less than this host's MTU.
    pub mtu_limited: Option<String>,
    pub round_trip_micros: Option<u64>,
    /// Reason why the path is not the fastest.
    pub reason: Option<String>,
    pub is_weave_net: bool,
}

/// Finding of `weave doctor`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Finding {
    pub id: String,
    /// `problem`, `warning` or `note`.
    pub severity: String,
    pub what: String,
    pub why: String,
    pub run: Vec<String>,
    /// Peer names, addresses or interfaces that it is about.
    pub subjects: Vec<String>,
    /// Cause that several hosts can share although their subjects differ; otherwise empty.
    pub shared_cause: String,
    /// IDs of the findings on the same host that explain it.
    pub follows_from: Vec<String>,
}

impl Finding {
    /// Returns the severity. An unknown severity, from a later version, is treated as a warning.
    #[must_use]
    pub fn severity(&self) -> Severity {
        match self.severity.as_str() {
            "problem" => Severity::Problem,
            "note" => Severity::Note,
            _ => Severity::Warning,
        }
    }

    /// Returns the finding's code, or `None` if the ID comes from a later version and is unknown.
    #[must_use]
    pub fn code(&self) -> Option<weave_doctor::FindingCode> {
        self.id.parse().ok()
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Container {
    #[serde(flatten)]
    pub end: End,
    /// Nickname of its host.
    pub host: String,
    pub state: ContainerState,
    /// ID in its runtime; empty if unknown.
    pub id: String,
    /// Other names that its runtime gives it.
    pub aliases: Vec<String>,
    /// Its current addresses.
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
    /// Addresses of its predecessors, at which it still answers clients that have cached them.
    #[schema(value_type = Vec<schema::Ip>)]
    pub former_addresses: Vec<IpAddr>,
    /// Its names in WeaveDNS, without the domain.
    pub dns_names: Vec<String>,
    /// Networks of its current addresses, sorted by name.
    pub networks: Vec<Membership>,
    /// Ports that Docker publishes for it, as `[ADDRESS:]PORT->PORT/PROTOCOL`.
    pub published: Vec<String>,
}

/// Network that a container is on.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = NetworkMembership)]
pub struct Membership {
    pub name: String,
    /// Subnet of a named network, which tells it from a superseded one of the same name; null for the default network.
    #[schema(value_type = Option<String>)]
    pub subnet: Option<Cidr>,
    /// Addresses of the container on this network.
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
}

/// State of a container.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ContainerState {
    Running,
    /// It runs, but fails Docker's health check.
    Unhealthy,
    Paused,
    /// Its host is ephemeral, and has no lease or has lost one of its addresses.
    Disconnected,
    /// It has no interface now, and gets one again when it starts.
    Stopped,
    /// Its host does not answer.
    #[default]
    #[serde(other)]
    Unknown,
}

/// End of an aggregate.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(default)]
pub struct End {
    pub kind: Kind,
    /// Empty unless it is a container or a Service.
    pub namespace: String,
    /// Name of the container or host, or else the address.
    pub name: String,
    /// Name that its replicas share.
    pub service: String,
    /// Labels that select it and its replicas.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub selector: Labels,
    /// Its other lasting labels, which may tell it from workloads with the same selector.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
    /// Its address, in an aggregate whose end a rule can name in no other way. WeaveDNS has none, as it needs no rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schema::Ip>)]
    pub address: Option<IpAddr>,
}

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[schema(as = EndKind)]
pub enum Kind {
    Container,
    /// Host of the container at the other end.
    Host,
    /// Kubernetes Service, whose backends network policy judges.
    Service,
    /// Kubernetes node.
    Node,
    /// Outside server, by the domain name that the client has looked up.
    Domain,
    #[default]
    Outside,
}

/// Returns whether a label names a single run of a Kubernetes CronJob. Such a name ends in the
/// scheduled time, in minutes.
fn names_one_run(key: &str, value: &str) -> bool {
    key.ends_with("job-name")
        && value
            .rsplit_once('-')
            .is_some_and(|(_, time)| time.len() >= 8 && time.parse::<u64>().is_ok())
}

/// Returns whether a label differs between replicas, or does not tell one workload from another.
fn is_incidental(key: &str) -> bool {
    CHANGING_LABELS
        .iter()
        .chain(&INCIDENTAL_LABELS)
        .any(|part| key.contains(part))
}

impl End {
    pub(crate) fn of(workload: &Workload) -> Self {
        let mut selector = workload.labels.clone();
        selector.retain(|_, value| !["", "*"].contains(&value.as_str()));
        selector.retain(|key, value| !names_one_run(key, value));

        let mut labels = selector.clone();
        let naming = SERVICE_LABELS
            .into_iter()
            .find(|key| selector.contains_key(*key));
        selector.retain(|key, _| match naming {
            Some(naming) => key == naming || key == COMPONENT_LABEL,
            None => !CHANGING_LABELS.iter().any(|part| key.contains(part)),
        });
        labels.retain(|key, _| !selector.contains_key(key) && !is_incidental(key));

        let name = workload
            .name
            .strip_prefix("netns:")
            .unwrap_or(&workload.name);
        let service = match (
            naming.and_then(|key| selector.get(key)),
            selector.get(COMPONENT_LABEL),
        ) {
            (Some(service), Some(part)) => format!("{service}-{part}"),
            (Some(service), None) => service.clone(),
            (None, _) => name.to_owned(),
        };

        Self {
            kind: Kind::Container,
            namespace: workload.namespace.clone(),
            name: name.to_owned(),
            service,
            selector,
            labels: labels.into_iter().take(MAX_LABELS).collect(),
            address: None,
        }
    }

    pub(crate) fn named(kind: Kind, name: &impl ToString) -> Self {
        Self {
            kind,
            name: name.to_string(),
            service: name.to_string(),
            ..Self::default()
        }
    }

    /// Returns whether `text` refers to this end. It can be the end's name or its service, optionally
    /// prefixed with `NAMESPACE/`, or just `NAMESPACE/` for everything in the namespace.
    #[must_use]
    pub fn is_called(&self, text: &str) -> bool {
        let within = text
            .strip_prefix(self.namespace.as_str())
            .and_then(|rest| rest.strip_prefix('/'));
        let name = within.unwrap_or(text);
        let name = name.strip_prefix("netns:").unwrap_or(name);
        within == Some("") || name == self.name || name == self.service
    }

    /// Like `is_called`, but also accepts the namespace without a slash.
    #[must_use]
    pub fn is_among(&self, text: &str) -> bool {
        self.is_called(text) || self.namespace == text
    }

    /// Returns this end without what distinguishes it from its replicas, so that they all compare equal.
    #[must_use]
    pub fn folded(&self) -> Self {
        Self {
            name: self.service.clone(),
            labels: Labels::new(),
            address: None,
            ..self.clone()
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Container if !["", "default"].contains(&self.namespace.as_str()) => {
                write!(f, "{}/{}", self.namespace, self.name)
            }
            Kind::Host => write!(f, "host {}", self.name),
            Kind::Service => write!(f, "Service {}/{}", self.namespace, self.name),
            Kind::Node => write!(f, "node {}", self.name),
            _ => f.write_str(&self.name),
        }
    }
}

/// All traffic from a client to one port of a server that has one verdict.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FlowAggregate {
    pub from: End,
    pub to: End,
    #[schema(value_type = ProtocolPort)]
    pub port: Port,
    pub denied: bool,
    /// Whether the client's host has counted it, and not the server's.
    pub at_client: bool,
    /// Number of attempts to connect.
    pub connections: u64,
    /// Number of them that `weave ping` has made; 0 if the aggregate has had lasting traffic.
    pub probes: u64,
    /// Whether the server has sent anything but a reset.
    pub answered: bool,
    /// Whether the server is a Service whose pods count the same traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_counted_by_pods: bool,
    /// Length of the frames in both directions, while somebody watched.
    pub bytes: u64,
    /// Time since the last packet, to about ten seconds.
    pub idle_seconds: u64,
    /// Rule that denies it, or would without audit mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// Whether that rule is in audit mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_audit: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near_miss: Option<String>,
}

impl fmt::Display for FlowAggregate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {} {}", self.from, self.to, self.port)
    }
}

/// Test in the network namespace of the container that has `address`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Probe {
    #[schema(value_type = schema::Ip)]
    pub address: IpAddr,
    pub test: Test,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Test {
    /// Asks the container's DNS servers for a name.
    Resolve(String),
    /// Looks a name up as the container would, but opens no address, and adds no name to its flows.
    DryRunLookup(String),
    /// Judges a connection from the probe's address, as only the container's own host can.
    Check(CheckConnection),
    /// Looks up the route to an address.
    #[schema(value_type = schema::Ip)]
    Route(IpAddr),
    /// Opens a TCP connection, sends an empty UDP datagram, or an ICMP echo request.
    Send {
        #[schema(value_type = schema::Ip)]
        to: IpAddr,
        #[schema(value_type = ProtocolPort)]
        port: Port,
    },
    /// Sends ICMP echo requests that are as long as the route allows.
    #[schema(value_type = schema::Ip)]
    SendLarge(IpAddr),
    /// Lists the sockets that listen for this IP protocol.
    Listeners(u8),
    /// Has the host open its path to an idle peer, as a packet would. The probe's address does not matter.
    #[schema(value_type = String)]
    OpenPath(weave_types::name::PeerName),
}

/// Result of a container's lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LookupResult)]
pub struct Found {
    /// Name that has the addresses, with any search domain and without a final dot; `None` for an entry of `/etc/hosts`.
    pub name: Option<String>,
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
}

/// Result of a [`Probe`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ProbeOutcome)]
pub enum Outcome {
    /// `is_weave`: whether the packets leave by the interface that has the probe's address.
    Route {
        #[schema(value_type = schema::Ip)]
        source: IpAddr,
        device: String,
        #[schema(value_type = Option<schema::Ip>)]
        gateway: Option<IpAddr>,
        is_weave: bool,
    },
    /// Round trip, and the length of the IP packets of [`Test::SendLarge`].
    Answered { micros: u64, bytes: u32 },
    /// The target has said that nothing listens.
    Refused,
    /// No answer came. `bytes`: as above.
    Silence { bytes: u32 },
    /// The kernel of the container has no route to the target, or its DNS servers fail.
    Unreachable(String),
    #[schema(value_type = Vec<String>)]
    Listeners(Vec<SocketAddr>),
    /// Addresses of a name; none if it does not exist.
    #[schema(value_type = Vec<schema::Ip>)]
    Resolved(Vec<IpAddr>),
    /// Result of [`Test::DryRunLookup`]; no addresses if the name does not exist.
    Found(Found),
    /// Result of [`Test::Check`].
    Checked(Box<ConnectionVerdict>),
    /// The path is being opened.
    Opening,
    /// The test could not be made.
    Failed(String),
}
