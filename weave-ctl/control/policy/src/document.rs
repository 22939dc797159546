//! Policy documents after parsing.
//!
//! A `Document` is identified by its `DocumentId`. NetworkPolicy and ClusterNetworkPolicy are both
//! converted to one `Policy` type, which selects containers and lists their `Rule`s for each
//! direction.

use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::block::{self, AddressBlock};
use crate::domains::DomainPattern;
use crate::selector::Selector;
use crate::workload::{Labels, protocol_name};

/// Annotation that puts a document into audit mode if its value is `"true"`.
pub(crate) const AUDIT_ANNOTATION: &str = "weave.works/audit";
/// Label that every namespace has automatically. Its value is the namespace's name.
pub(crate) const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Type of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DocumentKind {
    ClusterNetworkPolicy,
    NetworkPolicy,
    /// Labels of a namespace.
    Namespace,
    /// Rules that are generated from a container's label.
    #[serde(skip_deserializing)]
    Label,
}

/// Unique name of a document. A new document replaces an earlier one with the same ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DocumentId {
    pub kind: DocumentKind,
    /// Empty except for a NetworkPolicy.
    pub namespace: String,
    pub name: String,
}

impl DocumentId {
    /// Returns `KIND/[NAMESPACE/]NAME`, which is never ambiguous.
    #[must_use]
    pub fn full_path(&self) -> String {
        format!("{:?}/{}", self.kind, self.path())
    }

    /// Returns `NAMESPACE/NAME`, or the name alone.
    #[must_use]
    pub fn path(&self) -> String {
        match self.namespace.as_str() {
            "" => self.name.clone(),
            namespace => format!("{namespace}/{}", self.name),
        }
    }
}

impl Display for DocumentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.kind, self.path())
    }
}

/// Valid document.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    pub id: DocumentId,
    /// Denials are reported, but not enforced.
    pub is_audit: bool,
    /// The original document without irrelevant metadata. This is what is gossiped and saved.
    pub(crate) source: Value,
    /// Labels of a Namespace.
    pub(crate) labels: Labels,
    /// `None` for a Namespace.
    pub(crate) policy: Option<Policy>,
}

impl Document {
    /// Returns whether the document has rules, which is true for every kind except Namespace.
    #[must_use]
    pub fn is_policy(&self) -> bool {
        self.policy.is_some()
    }

    /// Creates a document that weave generates itself. Its selector is empty, because the caller
    /// decides which containers it applies to.
    pub(crate) fn generated(kind: DocumentKind, name: String, rules: [Vec<Rule>; 2]) -> Self {
        let subject = PodSelector {
            namespaces: Selector::default(),
            labels: Selector::default(),
        };

        Self {
            id: DocumentId {
                kind,
                namespace: String::new(),
                name,
            },
            is_audit: false,
            source: Value::Null,
            labels: Labels::new(),
            policy: Some(Policy {
                priority: 0,
                subject,
                rules,
            }),
        }
    }

    /// Returns a copy in which each `Deny` rule also covers the blocks that `implied` derives from
    /// its address blocks, such as their IPv6 equivalents. Returns `None` if that would add
    /// nothing.
    pub(crate) fn denying_implied(
        &self,
        implied: &impl Fn(AddressBlock) -> Vec<AddressBlock>,
    ) -> Option<Self> {
        let mut rules = self.policy.as_ref()?.rules.iter().flatten();
        if rules.all(|rule| rule.implied_denials(implied).is_empty()) {
            return None;
        }

        let mut copy = self.clone();
        for rule in copy.policy.as_mut()?.rules.iter_mut().flatten() {
            rule.peers.extend(rule.implied_denials(implied));
        }
        Some(copy)
    }
}

/// Rules for a group of containers.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Policy {
    /// Order among the documents of a tier; lower numbers come first.
    pub(crate) priority: u16,
    pub(crate) subject: PodSelector,
    /// Rules for each direction. In each direction that a NetworkPolicy restricts, the last rule is
    /// the denial of [`Tier::Isolation`].
    pub(crate) rules: [Vec<Rule>; 2],
}

/// Groups of rules, in the order of evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// See [`crate::sandbox`].
    Label,
    Admin,
    NetworkPolicy,
    /// Denial of everything that no NetworkPolicy allows, for containers that at least one
    /// NetworkPolicy selects.
    Isolation,
    Baseline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyAction {
    Accept,
    Deny,
    /// Skips the remaining rules of the tier.
    Pass,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rule {
    pub(crate) tier: Tier,
    pub(crate) action: PolicyAction,
    /// Name in a ClusterNetworkPolicy; may be empty.
    pub(crate) name: String,
    /// Remote ends that the rule matches. Empty means all.
    pub(crate) peers: Vec<RulePeer>,
    /// Destination ports to which the rule applies; empty for all ports of all protocols.
    pub(crate) ports: Vec<RulePorts>,
}

impl Rule {
    /// Returns the addresses of one family that the rule's address blocks match.
    pub(crate) fn address_ranges(&self, is_ipv4: bool) -> Vec<RangeInclusive<u128>> {
        let ranges = self.peers.iter().flat_map(|peer| match peer {
            RulePeer::Addresses { block, except } if block.is_ipv4() == is_ipv4 => {
                block.without(except)
            }
            _ => Vec::new(),
        });

        block::merged(ranges.collect())
    }

    fn implied_denials(
        &self,
        implied: &impl Fn(AddressBlock) -> Vec<AddressBlock>,
    ) -> Vec<RulePeer> {
        self.peers
            .iter()
            .filter_map(|peer| match peer {
                RulePeer::Addresses { block, .. } if self.action == PolicyAction::Deny => {
                    Some(*block)
                }
                _ => None,
            })
            .flat_map(implied)
            .map(RulePeer::from)
            .collect()
    }
}

/// Containers, chosen by their labels and those of their namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PodSelector {
    pub(crate) namespaces: Selector,
    pub(crate) labels: Selector,
}

/// A set of remote ends that a rule matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RulePeer {
    Pods(PodSelector),
    Nodes(Selector),
    Addresses {
        block: AddressBlock,
        /// In the form of [`AddressBlock::exceptions`].
        except: Vec<AddressBlock>,
    },
    /// See [`crate::domains`].
    Domain(DomainPattern),
    /// Type that this version does not know. It matches nothing.
    Unsupported,
}

impl RulePeer {
    pub(crate) fn domain(&self) -> Option<&DomainPattern> {
        match self {
            Self::Domain(pattern) => Some(pattern),
            _ => None,
        }
    }
}

impl From<AddressBlock> for RulePeer {
    fn from(block: AddressBlock) -> Self {
        Self::Addresses {
            block,
            except: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RulePorts {
    Range(u8, RangeInclusive<u16>),
    /// Port to which the destination container has given this name. The protocol is `None` if any
    /// matches.
    Named(Option<u8>, String),
}

/// Formats a list.
pub(crate) fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(separator)
}

impl Display for PodSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.labels.0.as_slice() {
            [] => f.write_str("all containers")?,
            _ => write!(f, "containers with {}", self.labels)?,
        }
        match self.namespaces.0.as_slice() {
            [] => f.write_str(" in all namespaces"),
            [only] if let Some(name) = only.required_value(NAME_LABEL) => {
                write!(f, " in namespace {name}")
            }
            _ => write!(f, " in namespaces with {}", self.namespaces),
        }
    }
}

impl Display for RulePeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pods(pods) => pods.fmt(f),
            Self::Nodes(labels) if labels.0.is_empty() => f.write_str("all nodes"),
            Self::Nodes(labels) => write!(f, "nodes with {labels}"),
            Self::Addresses { block, except } if except.is_empty() => block.fmt(f),
            Self::Addresses { block, except } => {
                write!(f, "{block} except {}", join(except, " and "))
            }
            Self::Domain(pattern) => pattern.fmt(f),
            Self::Unsupported => f.write_str("a type of peer that weave does not support"),
        }
    }
}

impl Display for RulePorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(protocol, range) => {
                write!(f, "{}/{}", range_text(range), protocol_name(*protocol))
            }
            Self::Named(Some(protocol), name) => write!(f, "{name}/{}", protocol_name(*protocol)),
            Self::Named(None, name) => f.write_str(name),
        }
    }
}

/// Formats a range of ports as `80` or `8000-8080`. A range that starts at 0 is shown as starting
/// at 1.
pub(crate) fn range_text(range: &RangeInclusive<u16>) -> String {
    match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{}-{last}", first.max(&1)),
    }
}
