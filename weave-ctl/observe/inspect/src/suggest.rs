//! Network policies that allow exactly the edges that were seen. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use weave_common::policy::TCP;
use weave_policy::workload::{Labels, Port, Workload, has_ports, protocol_name};
use weave_policy::world::{Holder, World};
use weave_policy::{PolicyError, yaml};

use crate::messages::{Edge, End, Kind};

/// Result of [`suggest`].
#[derive(Debug, Default, Serialize)]
pub struct Suggestion {
    /// Documents in YAML, one for each service.
    pub documents: Vec<String>,
    /// Number of observed edges that the documents were found to allow.
    pub checked: usize,
    /// Warnings about traffic that the documents do not cover.
    pub warnings: BTreeSet<String>,
    /// Observed edges that the documents would deny.
    pub denied: Vec<String>,
}

/// Ports by the peer of a rule in YAML.
type Rules = BTreeMap<String, BTreeSet<Port>>;

/// Writes a NetworkPolicy for the service of each of `subjects`, and checks it against the allowed ones of `edges`. `exported`
/// are the ports that `weave service` opens to everybody.
///
/// # Errors
/// Fails if a name or label is not valid in a document.
pub fn suggest<'a>(
    subjects: impl Iterator<Item = &'a End>,
    edges: &[Edge],
    exported: &[(&End, u16)],
) -> Result<Suggestion, PolicyError> {
    let mut result = Suggestion::default();
    let mut services = BTreeMap::<_, (&str, [Rules; 2])>::new();
    for end in subjects {
        if end.selector.is_empty() {
            let warning = format!("{end} has no labels, so it gets no policy");
            result.warnings.insert(warning);
        } else {
            services
                .entry((&end.namespace, &end.selector))
                .or_insert((&end.service, Default::default()));
        }
    }
    for (end, number) in exported {
        if let Some((_, [ingress, _])) = services.get_mut(&(&end.namespace, &end.selector)) {
            let seen = edges.iter().filter(|edge| edge.to == **end).map(|edge| edge.port);
            let mut ports = BTreeSet::from_iter(seen.filter(|port| port.number == *number));
            ports.insert(Port {
                protocol: TCP,
                number: *number,
            });
            for all in ["0.0.0.0/0", "::/0"] {
                let block = format!("ipBlock: {{cidr: \"{all}\"}}");
                ingress.entry(block).or_default().extend(&ports);
            }
            result.warnings.insert(format!(
                "port {number} of {} is exported and its clients are unknown, so it is open to all",
                end.folded()
            ));
        }
    }
    let mut covered = Vec::new();
    for edge in edges.iter().filter(|edge| !edge.denied) {
        let mut is_covered = false;
        let what = format!("{} -> {} {}", edge.from.folded(), edge.to.folded(), edge.port);
        for (direction, own, other) in [(0, &edge.to, &edge.from), (1, &edge.from, &edge.to)] {
            let Some((_, rules)) = services.get_mut(&(&own.namespace, &own.selector)) else {
                continue;
            };
            let warning = match other.kind {
                Kind::Host if direction == 1 => None,
                _ if edge.probes > 0 && edge.probes >= edge.connections => {
                    Some(format!("{what} is not allowed: only 'weave ping' has used it"))
                }
                _ if edge.port.protocol == TCP && !edge.answered => Some(format!(
                    "connections of {} that no server has accepted are not allowed",
                    edge.from.folded()
                )),
                _ if other.selector.is_empty() && other.address.is_none() => Some(format!(
                    "{what} is not allowed: one end was gone before it had a name"
                )),
                Kind::Host => Some(format!(
                    "{} has clients on its host, which need no rule; those that the host masquerades need an ipBlock",
                    own.folded()
                )),
                _ if !has_ports(edge.port.protocol) => {
                    Some(format!("{what} is not allowed: a rule cannot name it"))
                }
                _ => {
                    let ports = rules[direction].entry(peer(own, other)).or_default();
                    ports.insert(edge.port);
                    is_covered = true;
                    match other.kind {
                        _ if edge.rule.is_some() => Some(format!(
                            "{what} is allowed, although a policy in audit mode would deny it"
                        )),
                        _ if !other.selector.is_empty() => None,
                        Kind::Container => {
                            Some(format!("{other} has no labels, so it is allowed by its address"))
                        }
                        _ => Some(format!(
                            "{} talks with addresses of no known container: check its ipBlocks",
                            own.folded()
                        )),
                    }
                }
            };
            result.warnings.extend(warning);
        }
        covered.extend(is_covered.then_some(edge));
    }
    let mut taken = BTreeSet::new();
    for ((namespace, selector), (service, [ingress, egress])) in services {
        let name = service
            .to_lowercase()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let name = format!("seen-{}", name.trim_matches('-'));
        let mut names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{name}-{number}")));
        let name = names
            .find(|name| taken.insert((namespace, name.clone())))
            .unwrap_or_default();
        result.documents.push(format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: {}}}\nspec:\n  \
             podSelector: {}\n  policyTypes: [Ingress, Egress]\n{}{}",
            json!(namespace),
            matching(selector),
            section("ingress", "from", &ingress),
            section("egress", "to", &egress),
        ));
    }
    check(&mut result, &covered)?;
    Ok(result)
}

fn matching(labels: &Labels) -> String {
    let pair = |(key, value)| format!("{}: {}", json!(key), json!(value));
    let pairs = Vec::from_iter(labels.iter().map(pair));
    format!("{{matchLabels: {{{}}}}}", pairs.join(", "))
}

fn peer(own: &End, other: &End) -> String {
    if let Some(address) = other.address {
        let length = if address.is_ipv4() { 32 } else { 128 };
        return format!("ipBlock: {{cidr: \"{address}/{length}\"}}");
    }
    let pods = format!("podSelector: {}", matching(&other.selector));
    if other.namespace == own.namespace {
        return pods;
    }
    let namespace = [("kubernetes.io/metadata.name".to_owned(), other.namespace.clone())].into();
    format!("{pods}\n      namespaceSelector: {}", matching(&namespace))
}

/// Returns one rule for each set of ports.
fn section(name: &str, field: &str, rules: &Rules) -> String {
    let mut peers = BTreeMap::<&BTreeSet<Port>, String>::new();
    for (peer, ports) in rules {
        *peers.entry(ports).or_default() += &format!("    - {peer}\n");
    }
    let port = |port: &Port| {
        let protocol = protocol_name(port.protocol).to_uppercase();
        format!("{{port: {}, protocol: {protocol}}}", port.number)
    };
    let rule = |(ports, peers): (&BTreeSet<Port>, String)| {
        let ports = Vec::from_iter(ports.iter().map(port)).join(", ");
        format!("  - {field}:\n{peers}    ports: [{ports}]\n")
    };
    if rules.is_empty() {
        format!("  {name}: []\n")
    } else {
        format!("  {name}:\n{}", String::from_iter(peers.into_iter().map(rule)))
    }
}

/// Reads the documents back, and asks the evaluator of network policy about each edge.
fn check(result: &mut Suggestion, edges: &[&Edge]) -> Result<(), PolicyError> {
    let mut world = World::default();
    let mut addresses = BTreeMap::<&End, IpAddr>::new();
    let documents = yaml::parse("the suggestion", &result.documents.join("---\n"))?;
    world.documents = documents.into_iter().map(Arc::new).collect();
    let ends = edges.iter().flat_map(|edge| [&edge.from, &edge.to]);
    for end in ends.filter(|end| !end.selector.is_empty()) {
        // Addresses from the block for discarded packets (RFC 6666) stand for the containers.
        let instance = addresses.len() as u64;
        let next = Ipv6Addr::from(1 << 120 | u128::from(instance));
        let address = *addresses.entry(end).or_insert(next.into());
        let workload = Arc::new(Workload {
            namespace: end.namespace.clone(),
            labels: end.selector.clone(),
            ..Workload::default()
        });
        world.set_holder(&[address], Some(&Holder { workload, instance }));
    }
    let world = world.finish();
    for edge in edges {
        let address = |end: &End| {
            let known = addresses.get(end).copied().or(end.address);
            known.unwrap_or(Ipv6Addr::UNSPECIFIED.into())
        };
        if world.allows(address(&edge.from), address(&edge.to), edge.port) {
            result.checked += 1;
        } else {
            result.denied.push(edge.to_string())
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::history::tests::edge;

    #[test]
    fn replicas_share_a_document_and_denied_edges_stay_denied() {
        let mut edges = vec![
            edge("web-1", "db", 5432),
            edge("web-2", "db", 5432),
            edge("web-1", "x", 443),
            edge("prom", "db", 9187),
        ];
        edges[2].to = End {
            address: Some([192, 0, 2, 1].into()),
            ..End::named(Kind::Outside, &"192.0.2.1")
        };
        edges[3].from.namespace = "ops".to_owned();
        edges.push(Edge {
            denied: true,
            ..edge("db", "web-1", 22)
        });
        edges.extend([
            Edge {
                probes: 1,
                ..edge("web-1", "db", 22)
            },
            Edge {
                answered: false,
                ..edge("web-2", "db", 22)
            },
        ]);
        let result = suggest(
            [&edges[0].from, &edges[1].from, &edges[0].to].into_iter(),
            &edges,
            &[(&edges[0].from, 80)],
        )
        .unwrap();
        assert_eq!(
            (result.documents.len(), result.checked, result.denied.len()),
            (2, 4, 0)
        );
        let text = result.documents.concat();
        assert!(
            text.contains("192.0.2.1/32")
                && text.contains("0.0.0.0/0")
                && text.contains("\"ops\"")
                && !text.contains("port: 22,"),
            "{text}"
        );

        let mut strict = Suggestion {
            documents: result.documents,
            ..Suggestion::default()
        };
        check(&mut strict, &[&edges[4], &edge("web-1", "db", 80)]).unwrap();
        assert_eq!(strict.denied.len(), 2);
    }
}
