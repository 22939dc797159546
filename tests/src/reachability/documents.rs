//! Writes the model's policies as documents and labels.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::config::{NAMESPACES, subnet_of};
use super::probes::twin;
use super::rules::{Action, App, Direction, Peers, Policy, Rule, Tier};

fn selector(app: Option<App>) -> Value {
    app.map_or(json!({}), |app| json!({"matchLabels": {"app": app}}))
}

fn pods(app: Option<App>) -> Value {
    json!({"pods": {"namespaceSelector": {}, "podSelector": selector(app)}})
}

/// Returns a block in both families.
fn blocks(network: Ipv4Addr, prefix: u32) -> [String; 2] {
    let prefix6 = if prefix == 0 { 0 } else { 96 + prefix };
    [
        format!("{network}/{prefix}"),
        format!("{}/{prefix6}", twin(network)),
    ]
}

/// Returns the namespaces with a document of a policy: it applies to all, so namespaces must change
/// no verdict.
pub(super) fn namespaces(policy: &Policy) -> Vec<Option<&'static str>> {
    match policy.tier {
        Tier::Namespace => NAMESPACES.map(Some).into(),
        Tier::Admin | Tier::Baseline => vec![None],
        Tier::Label => Vec::new(),
    }
}

/// Returns the document `pNUMBER`.
pub(super) fn document(number: usize, policy: &Policy, namespace: Option<&str>) -> Value {
    let (section, peers) = match policy.direction {
        Direction::Ingress => ("ingress", "from"),
        Direction::Egress => ("egress", "to"),
    };

    let mut metadata = json!({"name": format!("p{number}")});
    if let Some(namespace) = namespace {
        metadata["namespace"] = namespace.into();
        let rules: Value = policy
            .rules
            .iter()
            .map(|rule| namespace_rule(rule, peers))
            .collect();
        let types = [format!("{:?}", policy.direction)];
        let spec =
            json!({"podSelector": selector(policy.subject), "policyTypes": types, section: rules});
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
    } else {
        let rules: Value = policy
            .rules
            .iter()
            .map(|rule| cluster_rule(rule, peers))
            .collect();
        let tier = format!("{:?}", policy.tier);
        let spec = json!({"tier": tier, "priority": number, "subject": pods(policy.subject), section: rules});
        json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
               "metadata": metadata, "spec": spec})
    }
}

/// Returns the value of the label `weave.egress`.
pub(super) fn egress_label(sandbox: &Policy) -> String {
    let mut entries = Vec::new();
    for rule in &sandbox.rules {
        let (
            Action::Pass,
            Peers::Block {
                network, prefix, ..
            },
        ) = (rule.action, rule.peers)
        else {
            continue;
        };

        let [ipv4, ipv6] = blocks(network, prefix);
        for block in [ipv4, format!("[{ipv6}]")] {
            entries.push(match rule.port {
                Some(port) => format!("{block}:{port},{block}:{port}/udp"),
                None => block,
            });
        }
    }
    entries.join(",")
}

fn namespace_rule(rule: &Rule, field: &str) -> Value {
    let peers = match rule.peers {
        Peers::Containers(app) => json!([pods(app)["pods"]]),
        Peers::Block {
            network,
            prefix,
            except,
        } => json!([0, 1].map(|family| {
            let except: Vec<_> = except
                .iter()
                .map(|ip| blocks(*ip, 32)[family].clone())
                .collect();
            json!({"ipBlock": {"cidr": blocks(network, prefix)[family], "except": except}})
        })),
    };

    let mut written = json!({field: peers});
    if let Some(port) = rule.port {
        written["ports"] = json!([{"port": port}, {"port": port, "protocol": "UDP"}]);
    }
    written
}

fn cluster_rule(rule: &Rule, field: &str) -> Value {
    let peer = match rule.peers {
        Peers::Containers(app) => pods(app),
        // A Deny also holds for the implied IPv6 addresses.
        Peers::Block {
            network, prefix, ..
        } if rule.action == Action::Deny && subnet_of(network).is_some() => {
            json!({"networks": [format!("{network}/{prefix}")]})
        }
        Peers::Block {
            network, prefix, ..
        } => json!({"networks": blocks(network, prefix)}),
    };

    let mut written = json!({"action": format!("{:?}", rule.action), field: [peer]});
    if let Some(port) = rule.port {
        let port = json!({"destinationPort": {"number": port}});
        written["protocols"] = json!([{"tcp": port}, {"udp": port}]);
    }
    written
}
