//! Suggestions that name outside servers by their domains.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::policy::TCP;
use weave_policy::domains::DomainPattern;
use weave_policy::workload::{Labels, Port, has_ports, protocol_name};

use super::{Rules, matching, namespace_selector};
use crate::messages::{End, FlowAggregate, Kind};

/// Maximum number of rules in a ClusterNetworkPolicy, and of the entries of each list in a rule.
const MAX_ITEMS: usize = 25;

impl End {
    /// Returns whether a rule can allow this end by its domain name. Names with `*` are refused,
    /// because the client chooses the name and could otherwise obtain a wildcard rule.
    pub(super) fn is_public_domain(&self) -> bool {
        self.address.is_none() && self.is_valid_domain()
    }

    /// Returns whether this end is the name of an SRV record, which has no addresses (RFC 2782).
    pub(super) fn is_service_record(&self) -> bool {
        self.kind == Kind::Domain && self.name.starts_with('_')
    }

    fn is_valid_domain(&self) -> bool {
        self.kind == Kind::Domain
            && !self.name.contains('*')
            && self.name.parse::<DomainPattern>().is_ok()
    }
}

/// Returns the documents that let a service reach these ports by domain name. A NetworkPolicy can't
/// name domains, so these are ClusterNetworkPolicies. They use the tier `Admin`, because the
/// service's NetworkPolicy would override `Baseline`, and the last priority, so that other Deny
/// rules still win.
pub(super) fn documents(
    name: &str,
    namespace: &str,
    selector: &Labels,
    domains: &Rules,
) -> Vec<String> {
    let mut by_port = BTreeMap::<Port, Vec<String>>::new();
    for (domain, ports) in domains {
        for port in ports {
            by_port
                .entry(*port)
                .or_default()
                .push(format!("      - \"{domain}\"\n"));
        }
    }

    let mut rules = Vec::new();
    for (Port { protocol, number }, domains) in by_port {
        let protocol = protocol_name(protocol);
        rules.extend(domains.chunks(MAX_ITEMS).map(|domains| {
            format!(
                "  - action: Accept\n    to:\n    - domainNames:\n{}    protocols: [{{{protocol}: {{destinationPort: {{number: {number}}}}}}}]\n",
                domains.concat()
            )
        }));
    }

    rules.chunks(MAX_ITEMS).zip(1_usize..).map(|(rules, count)| {
        let suffix = if count == 1 {
            String::new()
        } else {
            format!(".{count}")
        };
        format!(
            "apiVersion: policy.networking.k8s.io/v1alpha2\nkind: ClusterNetworkPolicy\nmetadata: {{name: {name}.{}{suffix}}}\nspec:\n  \
             tier: Admin\n  priority: 1000\n  subject:\n    pods:\n      namespaceSelector: {}\n      podSelector: {}\n  egress:\n{}",
            namespace.replace('_', "--"),
            namespace_selector(namespace),
            matching(selector),
            rules.concat(),
        )
}).collect()
}

/// Returns a value of the label `weave.egress` for each service among `subjects` that has connected
/// to a domain.
pub(super) fn labels(subjects: &[&End], aggregates: &[FlowAggregate]) -> BTreeMap<String, String> {
    let subjects: BTreeSet<_> = subjects.iter().map(|end| end.folded()).collect();
    let mut needed = BTreeMap::<End, Vec<&FlowAggregate>>::new();
    for aggregate in aggregates
        .iter()
        .filter(|aggregate| !aggregate.denied && aggregate.answered && !aggregate.is_only_probed())
    {
        needed
            .entry(aggregate.from.folded())
            .or_default()
            .push(aggregate);
    }

    needed.retain(|client, all| {
        subjects.contains(client)
            && all
                .iter()
                .any(|aggregate| aggregate.to.kind == Kind::Domain)
    });

    needed
        .into_iter()
        .map(|(client, all)| {
            let entries: BTreeSet<_> = all.into_iter().flat_map(entries).collect();
            (
                client.to_string(),
                entries.into_iter().collect::<Vec<_>>().join(","),
            )
        })
        .collect()
}

/// Returns the entries of the label that allow an aggregate.
fn entries(FlowAggregate { from, to, port, .. }: &FlowAggregate) -> Vec<String> {
    let mut destinations = Vec::new();
    // Never list a DNS server. WeaveDNS resolves names on behalf of a sandboxed container, and
    // access to another server would let the container leak data through arbitrary queries.
    if port.number == weave_dns_server::server::PORT && !to.is_service_record() {
        return destinations;
    }

    if to.kind == Kind::Container {
        let is_compose = to
            .selector
            .contains_key(weave_policy::workload::COMPOSE_SERVICE);
        let name = if is_compose && from.namespace == to.namespace {
            &to.service
        } else {
            &to.name
        };
        destinations.push(name.clone());
    } else {
        destinations.extend(to.is_valid_domain().then(|| to.name.clone()));
        destinations.extend(to.address.map(|ip| {
            if ip.is_ipv4() {
                ip.to_string()
            } else {
                format!("[{ip}]")
            }
        }));
    }

    let port = match port.protocol {
        TCP => port.number.to_string(),
        protocol if has_ports(protocol) => port.to_string(),
        _ => "icmp".to_owned(),
    };
    destinations
        .into_iter()
        .map(|destination| format!("{destination}:{port}"))
        .collect()
}
