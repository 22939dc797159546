//! Checks and reads NetworkPolicy (networking.k8s.io/v1), ClusterNetworkPolicy
//! (policy.networking.k8s.io/v1alpha2) and Namespace objects.
//!
//! Each function reads one part of a document from a `Field`, so that an error names the position
//! of the mistake. Documents that users have written are read strictly. Those from the API server
//! may have newer fields, which are tolerated.

use std::ops::RangeInclusive;

use serde_json::{Value, json};
use weave_common::policy::{SCTP, TCP, UDP};

use crate::Direction;
use crate::PolicyError;
use crate::block::AddressBlock;
use crate::document::{
    AUDIT_ANNOTATION, Document, DocumentId, DocumentKind, NAME_LABEL, PodSelector, Policy,
    PolicyAction, Rule, RulePeer, RulePorts, Tier,
};
use crate::field::{Field, InvalidField};
use crate::selector::Selector;
use crate::workload::{DEFAULT_NAMESPACE, Labels, check_name};

const PORTS: RangeInclusive<u16> = 1..=u16::MAX;
pub(crate) const PROTOCOLS: [(&str, u8); 3] = [("TCP", TCP), ("UDP", UDP), ("SCTP", SCTP)];
/// Accepted fields of `metadata`. Only the first four are used. The rest are allowed so that the
/// output of `kubectl get` can be applied.
const METADATA: [&str; 15] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "managedFields",
    "ownerReferences",
    "finalizers",
    "selfLink",
    "generateName",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
];

impl DocumentKind {
    fn api_version(self) -> &'static str {
        match self {
            Self::ClusterNetworkPolicy => "policy.networking.k8s.io/v1alpha2",
            Self::NetworkPolicy => "networking.k8s.io/v1",
            Self::Namespace | Self::Label => "v1",
        }
    }
}

impl Document {
    /// Reads a document that a user has written.
    ///
    /// # Errors
    /// The first mistake.
    pub fn parse(value: &Value) -> Result<Self, InvalidField> {
        Self::read(&Field::strict(value))
    }

    pub(crate) fn read(root: &Field<'_>) -> Result<Self, InvalidField> {
        let kind = root.get("kind").one_of(&[
            ("NetworkPolicy", DocumentKind::NetworkPolicy),
            ("ClusterNetworkPolicy", DocumentKind::ClusterNetworkPolicy),
            ("Namespace", DocumentKind::Namespace),
        ])?;
        root.get("apiVersion").one_of(&[(kind.api_version(), ())])?;
        Self::read_as(kind, root)
    }

    /// Reads a document of a known kind. The items in the API server's lists have no field `kind`.
    pub(crate) fn read_as(kind: DocumentKind, root: &Field<'_>) -> Result<Self, InvalidField> {
        let [_, _, metadata, spec, _] =
            root.fields(["apiVersion", "kind", "metadata", "spec", "status"])?;
        let [name, namespace, labels, annotations, ..] = metadata.fields(METADATA)?;

        let name = name.validated_text(check_name)?;
        let namespace = match kind {
            DocumentKind::NetworkPolicy if namespace.exists() => {
                namespace.validated_text(check_name)?
            }
            DocumentKind::NetworkPolicy => DEFAULT_NAMESPACE.to_owned(),
            _ => String::new(),
        };

        let audit = annotations.get(AUDIT_ANNOTATION);
        if audit.exists() && root.is_strict {
            audit
                .text()
                .and(audit.one_of(&[("true", ()), ("false", ())]))?;
        }

        let (labels, policy) = match kind {
            DocumentKind::Namespace | DocumentKind::Label => (labels.labels()?, None),
            _ if !spec.exists() && root.is_strict => return Err(spec.invalid("is missing")),
            DocumentKind::NetworkPolicy => {
                (Labels::new(), Some(network_policy(&spec, &namespace)?))
            }
            DocumentKind::ClusterNetworkPolicy => (Labels::new(), Some(cluster_policy(&spec)?)),
        };

        let source = json!({
            "apiVersion": kind.api_version(),
            "kind": kind,
            "metadata": {"name": name, "namespace": namespace, "labels": labels},
            "spec": spec.value,
        });
        let id = DocumentId {
            kind,
            namespace,
            name,
        };
        let document = Self {
            id,
            is_audit: false,
            source,
            labels,
            policy,
        };

        Ok(if audit.value == "true" {
            document.into_audit_mode()
        } else {
            document
        })
    }

    /// Returns the document in audit mode.
    #[must_use]
    pub fn into_audit_mode(mut self) -> Self {
        self.is_audit = self.is_policy();
        self.source["metadata"]["annotations"] = json!({AUDIT_ANNOTATION: "true"});
        self
    }
}

/// Returns the name of the field with the peers of a rule.
pub(crate) fn peers_field(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "from",
        Direction::Egress => "to",
    }
}

fn network_policy(spec: &Field<'_>, namespace: &str) -> Result<Policy, InvalidField> {
    let [pods, types, ingress, egress] =
        spec.fields(["podSelector", "policyTypes", "ingress", "egress"])?;

    let mut types = types.list(|item| {
        item.one_of(&[
            ("Ingress", Direction::Ingress),
            ("Egress", Direction::Egress),
        ])
    })?;
    if types.is_empty() {
        types.push(Direction::Ingress);
        types.extend(egress.exists().then_some(Direction::Egress));
    }

    let own = Selector::equal(NAME_LABEL, namespace);

    Ok(Policy {
        priority: 0,
        subject: PodSelector {
            namespaces: own.clone(),
            labels: Selector::parse(&pods)?,
        },
        rules: [
            network_policy_rules(&ingress, Direction::Ingress, &types, &own)?,
            network_policy_rules(&egress, Direction::Egress, &types, &own)?,
        ],
    })
}

/// Reads one direction of a NetworkPolicy, and appends the rule that denies everything else. A
/// direction that is not among `types` is validated, but yields no rules.
fn network_policy_rules(
    section: &Field<'_>,
    direction: Direction,
    types: &[Direction],
    own_namespace: &Selector,
) -> Result<Vec<Rule>, InvalidField> {
    let mut rules = section.list(|item| {
        let [peers, ports] = item.fields([peers_field(direction), "ports"])?;
        Ok(Rule {
            tier: Tier::NetworkPolicy,
            action: PolicyAction::Accept,
            name: String::new(),
            peers: peers.list(|item| peer(item, own_namespace))?,
            ports: ports.list(port)?,
        })
    })?;
    if !types.contains(&direction) {
        return Ok(Vec::new());
    }

    rules.push(Rule {
        tier: Tier::Isolation,
        action: PolicyAction::Deny,
        name: String::new(),
        peers: Vec::new(),
        ports: Vec::new(),
    });
    Ok(rules)
}

fn peer(field: &Field<'_>, own_namespace: &Selector) -> Result<RulePeer, InvalidField> {
    let [pods, namespaces, addresses] =
        field.fields(["podSelector", "namespaceSelector", "ipBlock"])?;

    match (pods.exists() || namespaces.exists(), addresses.exists()) {
        (true, false) => Ok(RulePeer::Pods(PodSelector {
            namespaces: if namespaces.exists() {
                Selector::parse(&namespaces)?
            } else {
                own_namespace.clone()
            },
            labels: Selector::parse(&pods)?,
        })),
        (false, true) => {
            let [cidr, except] = addresses.fields(["cidr", "except"])?;
            let outer = block(&cidr)?;
            let except = except.list(|item| match block(item)? {
                inner if (outer.contains(inner) && inner != outer) || !item.is_strict => Ok(inner),
                inner => {
                    Err(item.invalid(format!("{inner} must be a smaller block inside {outer}")))
                }
            })?;
            Ok(RulePeer::Addresses {
                block: outer,
                except: outer.exceptions(except),
            })
        }
        (false, false) if !field.is_strict => Ok(RulePeer::Unsupported),
        _ => Err(field.invalid(
            "needs either ipBlock, or podSelector and/or namespaceSelector ({} selects all)",
        )),
    }
}

fn block(field: &Field<'_>) -> Result<AddressBlock, InvalidField> {
    let text = field.text()?;
    AddressBlock::parse(text).ok_or_else(|| {
        field.invalid(format!(
            "{text:?} is not an address block like 10.0.0.0/8 or fd00::/64"
        ))
    })
}

fn port(field: &Field<'_>) -> Result<RulePorts, InvalidField> {
    let [protocol, first, last] = field.fields(["protocol", "port", "endPort"])?;
    let protocol = if protocol.exists() {
        protocol.one_of(&PROTOCOLS)?
    } else {
        TCP
    };

    match first.value {
        Value::Null | Value::String(_) if last.exists() => {
            Err(last.invalid("needs a port with a number"))
        }
        Value::Null => Ok(RulePorts::Range(protocol, 0..=u16::MAX)),
        Value::String(_) => Ok(RulePorts::Named(
            Some(protocol),
            first.validated_text(check_port_name)?,
        )),
        _ => range(protocol, &first, if last.exists() { &last } else { &first }),
    }
}

fn range(protocol: u8, first: &Field<'_>, last: &Field<'_>) -> Result<RulePorts, InvalidField> {
    let first = first.number(PORTS)?;
    Ok(RulePorts::Range(
        protocol,
        first..=last.number(first..=u16::MAX)?,
    ))
}

fn check_port_name(text: &str) -> Result<(), PolicyError> {
    if text.contains(|c: char| c.is_ascii_alphabetic()) {
        check_name(text)
    } else {
        Err(PolicyError::PortName(text.to_owned()))
    }
}

fn cluster_policy(spec: &Field<'_>) -> Result<Policy, InvalidField> {
    let [tier, priority, subject, ingress, egress] =
        spec.fields(["tier", "priority", "subject", "ingress", "egress"])?;
    let tier = tier.one_of(&[("Admin", Tier::Admin), ("Baseline", Tier::Baseline)])?;
    let (name, subject) = choice(&subject, ["namespaces", "pods"])?;

    Ok(Policy {
        priority: priority.number(0..=1000)?,
        subject: cluster_pods(name, &subject)?,
        rules: [
            ingress.list(|item| cluster_rule(item, tier, Direction::Ingress))?,
            egress.list(|item| cluster_rule(item, tier, Direction::Egress))?,
        ],
    })
}

/// Returns the one field that a mapping has, with its name.
fn choice<'a, const N: usize>(
    field: &Field<'a>,
    names: [&'static str; N],
) -> Result<(&'static str, Field<'a>), InvalidField> {
    let mut given = names
        .into_iter()
        .zip(field.fields(names)?)
        .filter(|(_, field)| field.exists());
    match (given.next(), given.next()) {
        (Some(only), None) => Ok(only),
        _ => Err(field.invalid(format!("needs exactly one of {}", names.join(", ")))),
    }
}

fn cluster_pods(name: &str, field: &Field<'_>) -> Result<PodSelector, InvalidField> {
    if name == "namespaces" {
        return Ok(PodSelector {
            namespaces: Selector::parse(field)?,
            labels: Selector::default(),
        });
    }

    let [namespaces, labels] = field.fields(["namespaceSelector", "podSelector"])?;
    Ok(PodSelector {
        namespaces: Selector::parse(&namespaces)?,
        labels: Selector::parse(&labels)?,
    })
}

fn cluster_rule(field: &Field<'_>, tier: Tier, direction: Direction) -> Result<Rule, InvalidField> {
    let [name, action, peers, protocols] =
        field.fields(["name", "action", peers_field(direction), "protocols"])?;

    let mut rule = Rule {
        tier,
        action: action.one_of(&[
            ("Accept", PolicyAction::Accept),
            ("Deny", PolicyAction::Deny),
            ("Pass", PolicyAction::Pass),
        ])?,
        name: if name.exists() {
            name.text()?.escape_debug().take(100).collect()
        } else {
            String::new()
        },
        peers: peers.list(cluster_peers)?.into_iter().flatten().collect(),
        ports: protocols.list(cluster_ports)?,
    };

    if rule.peers.is_empty() {
        return Err(peers.invalid("needs at least one peer"));
    }

    // Allow domain names only in accepting egress rules. A container could evade a denial by simply
    // not resolving the name.
    let has_domains = rule.peers.iter().any(|peer| peer.domain().is_some());
    if has_domains && (direction, rule.action) != (Direction::Egress, PolicyAction::Accept) {
        return Err(
            peers.invalid("may have domainNames only in an egress rule with the action Accept")
        );
    }

    // The API demands that a rule with an unknown type of peer fails closed.
    if rule.action != PolicyAction::Accept && rule.peers.contains(&RulePeer::Unsupported) {
        rule.action = PolicyAction::Deny;
        rule.peers = Vec::new();
    }

    Ok(rule)
}

fn cluster_peers(field: &Field<'_>) -> Result<Vec<RulePeer>, InvalidField> {
    match choice(
        field,
        ["namespaces", "pods", "nodes", "networks", "domainNames"],
    ) {
        Ok(("networks", list)) => list.list(|item| block(item).map(RulePeer::from)),
        // Kubernetes pods do not query WeaveDNS, so rules by domain name cannot work there.
        Ok(("domainNames", _)) if !field.is_strict => Ok(vec![RulePeer::Unsupported]),
        Ok(("domainNames", list)) => list.list(|item| {
            let pattern = item
                .text()?
                .parse()
                .map_err(|why: PolicyError| item.invalid(why.to_string()))?;
            Ok(RulePeer::Domain(pattern))
        }),
        Ok(("nodes", labels)) => Ok(vec![RulePeer::Nodes(Selector::parse(&labels)?)]),
        Ok((name, pods)) => Ok(vec![RulePeer::Pods(cluster_pods(name, &pods)?)]),
        Err(_) if !field.is_strict => Ok(vec![RulePeer::Unsupported]),
        Err(error) => Err(error),
    }
}

fn cluster_ports(field: &Field<'_>) -> Result<RulePorts, InvalidField> {
    let (name, field) = choice(field, ["tcp", "udp", "sctp", "destinationNamedPort"])?;
    let Some(&(_, protocol)) = PROTOCOLS
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(name))
    else {
        return Ok(RulePorts::Named(
            None,
            field.validated_text(check_port_name)?,
        ));
    };

    let [port] = field.fields(["destinationPort"])?;
    if !port.exists() {
        return Ok(RulePorts::Range(protocol, 0..=u16::MAX));
    }

    match choice(&port, ["number", "range"])? {
        ("number", number) => range(protocol, &number, &number),
        (_, ends) => {
            let [first, last] = ends.fields(["start", "end"])?;
            range(protocol, &first, &last)
        }
    }
}
