//! API operations for network policy (control.md 6.5): applying, deleting and listing documents,
//! showing a container's rules, checking whether a connection is allowed, and listing denials.
//!
//! Each request type is bound to its route and its response type by `operation!`. The `text` module
//! formats the responses for the command line.

mod text;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Access, Route, schema};
use crate::operation;

/// Maximum size of a request with files, in bytes.
const FILES_LIMIT: usize = 32 << 20;

/// File with documents in YAML or JSON.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    /// Name for error messages.
    pub name: String,
    #[schema(examples(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: isolate}, spec: {podSelector: {}}}"
    ))]
    pub text: String,
}

/// Adds or replaces documents on all hosts, and waits until they are enforced. If one is invalid, none is applied.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyPolicies {
    pub files: Vec<PolicyFile>,
    /// Whether denials are only reported.
    #[serde(default)]
    pub audit: bool,
    /// Whether a document whose denials are only reported may replace one that is enforced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop_enforcing: bool,
}
operation!(ApplyPolicies => PolicyChange, Route::post("/v1/policies/apply", Access::Operator).with_body_limit(FILES_LIMIT));

/// Deletes documents from all hosts: those in the files, and those with the names.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeletePolicies {
    #[serde(default)]
    pub files: Vec<PolicyFile>,
    /// Names as `[KIND/][NAMESPACE/]NAME`.
    #[serde(default)]
    pub names: Vec<String>,
}
operation!(DeletePolicies => PolicyChange, Route::post("/v1/policies/delete", Access::Operator).with_body_limit(FILES_LIMIT));

/// Result of applying or deleting documents.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct PolicyChange {
    pub applied: Vec<AppliedDocument>,
    pub deleted: Vec<DocumentName>,
    pub overridden: Vec<OverriddenFile>,
    /// Reasons why the change may not be in force everywhere, for people. Empty once all hosts have confirmed it.
    pub warnings: Vec<String>,
}

/// Identity of a document.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DocumentName {
    /// Kind as in Kubernetes, such as `NetworkPolicy`.
    pub kind: String,
    /// `[NAMESPACE/]NAME`.
    pub name: String,
}

/// Document that has been applied.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AppliedDocument {
    pub document: DocumentName,
    /// Whether its denials are only reported.
    pub is_audit: bool,
    /// Whether it replaces a document that was enforced.
    pub was_enforced: bool,
    /// Its selector, if that matches no container yet.
    pub unmatched_selector: Option<String>,
}

/// Document of a policy directory that a command has overridden.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct OverriddenFile {
    pub document: DocumentName,
    /// `FILE on HOST`.
    pub source: String,
}

/// Lists all documents.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListPolicies;
operation!(ListPolicies => PolicyList, Route::get("/v1/policies", Access::Operator));

/// All documents.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PolicyList {
    pub documents: Vec<ListedDocument>,
    pub overridden: Vec<OverriddenFile>,
    /// Reasons why the rules may not be in force everywhere, for people.
    pub warnings: Vec<String>,
}

/// Document in force.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListedDocument {
    pub document: DocumentName,
    /// `FILE on HOST`, `applied on HOST` or `Kubernetes`.
    pub source: String,
    /// Null for a document without rules, such as a Namespace.
    pub effect: Option<PolicyEffect>,
}

/// What a policy does.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PolicyEffect {
    /// Whether its denials are only reported.
    pub is_audit: bool,
    /// Number of containers that it selects, on all hosts.
    pub containers: usize,
    /// Number of packets that it has denied on this host.
    pub denied_packets: u64,
}

/// Returns the labels and rules of a container on any host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShowRules {
    /// `NAME`, `NAMESPACE/NAME` or an address.
    #[schema(examples("10.32.0.1"))]
    pub container: String,
}
operation!(ShowRules => ContainerRules, Route::post("/v1/policies/show", Access::Operator));

/// Container as network policy sees it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ContainerRules {
    pub name: String,
    pub namespace: String,
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    /// Named ports, as `NAME=PORT/PROTOCOL`.
    pub ports: Vec<String>,
    /// Labels that may come from the image. They restrict the container, but grant nothing.
    pub ignored_labels: BTreeMap<String, String>,
    /// Other namespaces whose policies restrict it.
    pub other_namespaces: Vec<String>,
    /// Rules in order; the first that matches decides. Without any, all connections are allowed.
    pub ingress: Vec<Rule>,
    /// The same for connections from the container.
    pub egress: Vec<Rule>,
}

/// Rule that applies to a container.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Rule {
    pub action: RuleAction,
    /// Ports that it matches; empty for all.
    pub ports: Vec<String>,
    /// Selectors and address blocks that it matches; empty for all.
    pub peers: Vec<String>,
    /// Its document, and its place there.
    pub origin: String,
    /// Whether its denials are only reported.
    pub is_audit: bool,
}

/// What a rule does with a connection. `pass` leaves it to the next tier.
#[derive(Debug, Clone, Copy, strum::Display, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RuleAction {
    Allow,
    Deny,
    Pass,
}

/// Destination port with its protocol.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub struct ProtocolPort {
    /// IP protocol number, such as 6 for TCP.
    #[schema(maximum = 255)]
    pub protocol: u8,
    /// Zero for protocols without ports.
    #[schema(maximum = 65535)]
    pub number: u16,
}

/// Checks whether a connection is allowed, and by which rules.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckConnection {
    /// `NAME`, `NAMESPACE/NAME` or an address.
    #[schema(examples("10.32.0.1"))]
    pub from: String,
    /// The same for the destination, or a domain name.
    #[schema(examples("10.32.0.2"))]
    pub to: String,
    /// Names by which the source may look the destination up in WeaveDNS before it connects, the intended one first. Egress rules may allow it by those.
    #[serde(default)]
    pub names: Vec<String>,
    pub port: ProtocolPort,
    /// Peer name of the source's host. Needed for an address on one of Docker's bridges, which repeats on other hosts.
    pub from_host: Option<String>,
    /// Peer name of the host that has the destination as its own address on weave. Its services are then followed to their targets.
    pub to_host: Option<String>,
}

impl CheckConnection {
    /// Creates a request to check a connection between two ends, with no DNS names or hosts set.
    #[must_use]
    pub fn new(from: String, to: String, port: ProtocolPort) -> Self {
        Self {
            from,
            to,
            names: Vec::new(),
            port,
            from_host: None,
            to_host: None,
        }
    }
}
operation!(CheckConnection => ConnectionVerdict, Route::post("/v1/policies/check", Access::Operator));

/// Verdict on a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConnectionVerdict {
    pub denied: bool,
    /// Name of the container that connects, or else its address.
    pub from: String,
    /// The same for the destination.
    pub to: String,
    /// `[PORT/]PROTOCOL`.
    pub port: String,
    /// Reason why networks keep the two ends apart, for people. No policy can allow the connection then, and `sides` is empty.
    pub separation: Option<String>,
    /// Verdict of each end, in the order in which packets meet them.
    pub sides: Vec<Side>,
    /// Whether the destination is a Kubernetes Service with several backends, each of which has its own verdict.
    pub has_several_backends: bool,
    /// Name in an egress rule that the source is assumed to look up first.
    pub looked_up: Option<String>,
    /// Reasons why the rules may not be in force everywhere, for people.
    pub warnings: Vec<String>,
}

/// Verdict of one end of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Side {
    /// Name of the container, or else its address.
    pub name: String,
    /// Whether this is the end that connects.
    pub is_egress: bool,
    /// Whether the end is a known container. No policy applies to others.
    pub is_container: bool,
    /// Whether it is a container on another host.
    pub is_remote: bool,
    /// The other end as `NAME PORT`, if a service translates the connection.
    pub translated_peer: Option<String>,
    pub denied: bool,
    /// Whether the kernel disagrees with the documents. `denied` is then the kernel's verdict.
    pub is_overruled: bool,
    /// The deciding rule, for people.
    pub reason: String,
    /// Rule that almost allows the connection, for people.
    pub near_miss: Option<String>,
}

/// Returns the connections that this host has denied since an earlier response.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ListDenials {
    /// Cursor of that response. Without it, only a cursor is returned.
    pub cursor: Option<u64>,
}
operation!(ListDenials => DenialList, Route::post("/v1/policies/denials", Access::Operator));

/// Sampled denials, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DenialList {
    pub denials: Vec<DeniedConnection>,
    /// Cursor for the next request.
    pub cursor: u64,
}

/// Connection that a rule has denied.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DeniedConnection {
    /// Time, in the format of the daemon's log.
    pub time: String,
    /// Whether it passed, because the document is in audit mode.
    pub is_audit: bool,
    /// Such as `TCP`.
    pub protocol: String,
    pub from: DeniedEnd,
    pub to: DeniedEnd,
    /// Kind and name of the document; empty for denials that no document causes.
    pub document: String,
    pub rule: String,
}

/// End of a denied connection.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DeniedEnd {
    /// IP address, with the port if the protocol has ports.
    pub address: String,
    /// Name of the container that has the address.
    pub container: Option<String>,
}
