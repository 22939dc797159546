//! Network policy in the report.

use serde::{Deserialize, Serialize};

/// State of network policy on this host. Absent while there is neither a document nor a problem.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    /// Number of documents with rules.
    pub documents: usize,
    /// Number of documents that are in audit mode.
    pub audited: usize,
    /// Reason why the kernel does not have the current rules.
    pub failure: Option<String>,
    /// Files and objects that cannot be read, and containers whose traffic is denied because their
    /// labels are unknown.
    pub problems: Vec<String>,
    /// Containers of this host whose rules do not fit into the kernel.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<ClosedContainer>,
    /// Containers of this host that are in quarantine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub quarantines: Vec<Quarantine>,
    /// Number of failures since the start.
    pub errors: u64,
    #[serde(flatten)]
    pub usage: PolicyUsage,
}

/// Explanation for a [`ClosedContainer`].
pub const TOO_LARGE: &str = "the container's traffic is denied, because its network policies need more entries than the \
                             kernel's maps have: use fewer ports, address blocks or peers";

/// Container whose traffic is denied entirely, because its policy rules don't fit into the BPF
/// maps.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClosedContainer {
    pub namespace: String,
    pub name: String,
    /// UID of its Kubernetes pod.
    pub pod: Option<String>,
}

/// Container whose traffic with some hosts is denied, because those hosts may still confuse it with
/// the container that had its address before.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Quarantine {
    /// Container, as `NAMESPACE/NAME`.
    pub container: String,
    /// Peer names of the hosts that haven't yet confirmed that they know about the container.
    pub hosts: Vec<String>,
}

/// Contents of the BPF maps of network policy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyUsage {
    /// Number of container interfaces on this host to which rules apply.
    pub restricted: usize,
    /// Number of entries in the map of rules.
    pub rule_entries: usize,
    /// Number of live entries in the fullest flow table. Each container has flow tables that track
    /// its connections, so that replies are allowed.
    pub flows: usize,
    /// Capacity of each flow table.
    pub flow_capacity: u32,
    pub denied: Vec<DeniedPackets>,
    /// Blocked attempts to connect: protocol, destination port, and number of attempts.
    pub blocked: Vec<(String, u16, u64)>,
}

/// Packets that one rule has denied.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeniedPackets {
    /// Kind and name of the document; empty for denials that no document causes.
    pub document: String,
    pub rule: String,
    /// Whether the packets passed, because the document is in audit mode.
    pub audit: bool,
    pub packets: u64,
}
