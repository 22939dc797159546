//! Suggests network policies that allow exactly the traffic that was observed. No I/O.
//!
//! `suggest` writes one NetworkPolicy for each service, and a ClusterNetworkPolicy for the domains
//! that it connects to. Traffic that no rule can or should allow gets a warning instead. The
//! documents are then parsed again and checked against the observed traffic; a `Suggestion`
//! contains the result.

mod domains;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use weave_common::policy::TCP;
use weave_policy::domains::{NameResolution, is_metadata, is_public};
use weave_policy::workload::{Labels, Port, Workload, has_ports, protocol_name};
use weave_policy::world::{AddressOwner, World};
use weave_policy::{PolicyError, yaml};

use crate::merge::some_of;
use crate::messages::{End, FlowAggregate, Kind};
use workloads::Workloads;

/// First of the placeholder addresses that represent domains when a suggestion is checked. They
/// come from the documentation prefix (RFC 3849).
const DOMAINS: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0);
/// Maximum length of the part of a document's name that names the service.
const MAX_NAME: usize = 50;

/// Result of [`suggest`].
#[derive(Debug, Default, Serialize)]
pub struct Suggestion {
    /// Documents in YAML: one for each service, and another if it connects to domains.
    pub documents: Vec<String>,
    /// For each service that connects to domains, a value for the label `weave.egress` that allows
    /// the same egress traffic.
    pub labels: BTreeMap<String, String>,
    /// Number of observed aggregates that the documents were found to allow.
    pub checked: usize,
    /// Warnings about traffic that the documents do not cover.
    pub warnings: BTreeSet<String>,
    /// Observed aggregates that the documents would deny.
    pub denied: Vec<String>,
}

/// Allowed ports for each peer. The key is the peer as it is written in YAML.
type Rules = BTreeMap<String, BTreeSet<Port>>;

/// Writes a NetworkPolicy for the service of each of `subjects`, and checks that it permits the
/// `aggregates` that were allowed. `exported` lists the ports that `weave service` or Docker opens
/// to everybody, and `running` lists all containers that a selector could match.
///
/// # Errors
/// Fails if a name or label is not valid in a document.
pub fn suggest(
    subjects: &[&End],
    running: &[&End],
    aggregates: &[FlowAggregate],
    exported: &[(&End, u16)],
) -> Result<Suggestion, PolicyError> {
    let ends = aggregates
        .iter()
        .flat_map(|aggregate| [&aggregate.from, &aggregate.to]);
    let labels = domains::labels(subjects, aggregates);
    let workloads = Workloads::new(ends.chain(subjects.iter().chain(running).copied()));

    let subjects: Vec<_> = subjects.iter().map(|end| workloads.narrowed(end)).collect();
    let exported: Vec<_> = exported
        .iter()
        .map(|(end, port)| (workloads.narrowed(end), *port))
        .collect();
    let aggregates: Vec<_> = aggregates
        .iter()
        .map(|aggregate| FlowAggregate {
            from: workloads.narrowed(&aggregate.from),
            to: workloads.narrowed(&aggregate.to),
            ..aggregate.clone()
        })
        .collect();

    let written = write(&subjects, &aggregates, &exported, &workloads)?;
    Ok(Suggestion { labels, ..written })
}

impl FlowAggregate {
    /// Returns whether only `weave ping` has made its connections.
    #[must_use]
    pub fn is_only_probed(&self) -> bool {
        self.probes > 0 && self.probes >= self.connections
    }
}

/// Does the work of `suggest`, once the ends' selectors have been narrowed to their final form.
fn write(
    subjects: &[End],
    aggregates: &[FlowAggregate],
    exported: &[(End, u16)],
    workloads: &Workloads<'_>,
) -> Result<Suggestion, PolicyError> {
    let mut draft = PolicyDraft::default();
    for end in subjects {
        draft.add_subject(end);
    }
    for (end, number) in exported {
        draft.open_to_all(end, *number, aggregates);
    }
    for aggregate in aggregates.iter().filter(|aggregate| !aggregate.denied) {
        draft.add_traffic(aggregate, exported);
    }

    let PolicyDraft {
        services,
        mut covered,
        unproven,
        mut warnings,
    } = draft;
    warnings.extend(left_out(&unproven, &covered));
    let peers = covered
        .iter()
        .flat_map(|aggregate| [&aggregate.from, &aggregate.to]);
    warnings.extend(workloads.overlaps(peers.chain(subjects)));
    let mut result = Suggestion {
        documents: render_documents(services),
        warnings,
        ..Suggestion::default()
    };

    // A call to a Service is also counted by the pod that received it, so remove the duplicates.
    covered.sort_by_cached_key(|aggregate| aggregate.key());
    covered.dedup_by_key(|aggregate| aggregate.key());
    check(&mut result, &covered)?;
    Ok(result)
}

/// The rules that one service needs.
#[derive(Default)]
struct ServiceRules<'a> {
    name: &'a str,
    ingress: Rules,
    egress: Rules,
    /// Egress ports by domain name.
    domains: Rules,
}

/// The services that get a policy, by namespace and selector.
type Services<'a> = BTreeMap<(&'a String, &'a Labels), ServiceRules<'a>>;

/// The rules and warnings that have been collected so far.
#[derive(Default)]
struct PolicyDraft<'a> {
    services: Services<'a>,
    /// Traffic that a rule allows.
    covered: Vec<&'a FlowAggregate>,
    /// Traffic that doesn't prove that a rule is needed. Another replica, or a call through a
    /// Service, may still lead to a rule that allows it.
    unproven: Vec<&'a FlowAggregate>,
    warnings: BTreeSet<String>,
}

impl<'a> PolicyDraft<'a> {
    /// Starts an empty policy for the service of `end`, if it has labels to select it by.
    fn add_subject(&mut self, end: &'a End) {
        if end.selector.is_empty() {
            let warning = format!("{end} has no labels, so it gets no policy");
            self.warnings.insert(warning);
        } else {
            self.services
                .entry((&end.namespace, &end.selector))
                .or_insert_with(|| ServiceRules {
                    name: &end.service,
                    ..ServiceRules::default()
                });
        }
    }

    /// Allows every client to reach an exported port, over TCP and any other observed protocol.
    fn open_to_all(&mut self, end: &'a End, number: u16, aggregates: &[FlowAggregate]) {
        let Some(service) = self.services.get_mut(&(&end.namespace, &end.selector)) else {
            return;
        };

        let mut ports: BTreeSet<_> = aggregates
            .iter()
            .filter(|aggregate| aggregate.to == *end)
            .map(|aggregate| aggregate.port)
            .filter(|port| port.number == number)
            .collect();
        ports.insert(Port {
            protocol: TCP,
            number,
        });
        for all in ["0.0.0.0/0", "::/0"] {
            let block = format!("ipBlock: {{cidr: \"{all}\"}}");
            service.ingress.entry(block).or_default().extend(&ports);
        }

        self.warnings.insert(format!(
            "port {number} of {} is exported or published, and its clients are unknown, so it is open to all",
            end.folded()
        ));
    }

    /// Adds the rules that an aggregate needs at its server and at its client.
    fn add_traffic(&mut self, aggregate: &'a FlowAggregate, exported: &[(End, u16)]) {
        let mut is_covered = false;
        for side in TrafficSide::both(aggregate) {
            let TrafficSide { own, other, .. } = side;
            let Some(service) = self.services.get_mut(&(&own.namespace, &own.selector)) else {
                continue;
            };

            match side.treatment(exported) {
                Treatment::Skip => {}
                Treatment::Warn(warning) => {
                    self.warnings.insert(warning);
                }
                Treatment::Unproven => self.unproven.push(aggregate),
                Treatment::AllowDomain => {
                    let ports = service.domains.entry(other.name.clone()).or_default();
                    ports.insert(aggregate.port);
                    is_covered = true;
                    self.warnings.extend(side.audit_warning());
                }
                Treatment::AllowPeer => {
                    let rules = if side.is_egress {
                        &mut service.egress
                    } else {
                        &mut service.ingress
                    };
                    rules
                        .entry(peer(own, other))
                        .or_default()
                        .insert(aggregate.port);
                    is_covered = true;
                    self.warnings
                        .extend(side.audit_warning().or_else(|| side.address_warning()));
                }
            }
        }

        self.covered.extend(is_covered.then_some(aggregate));
    }
}

/// What a policy should do about one side of an aggregate.
enum Treatment {
    /// The traffic needs no rule.
    Skip,
    /// The traffic gets no rule, and the user is told why.
    Warn(String),
    /// The traffic was only a probe, or was never answered.
    Unproven,
    /// A rule allows the other end by its domain name.
    AllowDomain,
    /// A rule allows the other end by its labels or its address.
    AllowPeer,
}

/// An aggregate as seen from one of its ends.
#[derive(Clone, Copy)]
struct TrafficSide<'a> {
    aggregate: &'a FlowAggregate,
    own: &'a End,
    other: &'a End,
    /// Whether `own` is the client.
    is_egress: bool,
}

impl<'a> TrafficSide<'a> {
    /// Returns the server's side and the client's side.
    fn both(aggregate: &'a FlowAggregate) -> [Self; 2] {
        let FlowAggregate { from, to, .. } = aggregate;
        [
            Self {
                aggregate,
                own: to,
                other: from,
                is_egress: false,
            },
            Self {
                aggregate,
                own: from,
                other: to,
                is_egress: true,
            },
        ]
    }

    /// Describes the traffic for a warning.
    fn describe(self) -> String {
        let (client, server, port) = folded_ends(self.aggregate);
        format!("{client} -> {server} {port}")
    }

    /// Decides whether the traffic gets a rule, and of which kind.
    fn treatment(self, exported: &[(End, u16)]) -> Treatment {
        let Self {
            aggregate,
            own,
            other,
            is_egress,
        } = self;
        let what = self.describe();
        let uses_ports = has_ports(aggregate.port.protocol);

        match other.kind {
            Kind::Host if is_egress && other.address.is_none() => Treatment::Skip,
            Kind::Domain if other.is_service_record() => Treatment::Skip,
            Kind::Outside if is_egress && other.address.is_none() => Treatment::Warn(format!(
                "the DNS server {other} gets no rule, because WeaveDNS asks it for containers with egress rules"
            )),
            _ if aggregate.is_only_probed() || (uses_ports && !aggregate.answered) => {
                Treatment::Unproven
            }
            Kind::Domain if other.is_public_domain() && uses_ports => Treatment::AllowDomain,
            Kind::Domain if other.address.is_none() => {
                Treatment::Warn(format!("{what} is not allowed: a rule cannot name it"))
            }
            Kind::Host | Kind::Outside
                if !is_egress && exported.contains(&(own.clone(), aggregate.port.number)) =>
            {
                Treatment::Skip
            }
            _ if other.selector.is_empty() && other.address.is_none() => Treatment::Warn(format!(
                "{what} is not allowed: one end was gone before it had a name"
            )),
            Kind::Host if !is_egress => Treatment::Warn(format!(
                "{} has clients on its host, which need no rule; those that the host masquerades need an ipBlock",
                own.folded()
            )),
            _ if !uses_ports => {
                Treatment::Warn(format!("{what} is not allowed: a rule cannot name it"))
            }
            _ => Treatment::AllowPeer,
        }
    }

    /// Returns a warning if the new rule allows traffic that a policy in audit mode would deny.
    fn audit_warning(self) -> Option<String> {
        let what = self.describe();
        self.aggregate
            .rule
            .is_some()
            .then(|| format!("{what} is allowed, although a policy in audit mode would deny it"))
    }

    /// Returns a warning if the rule has to identify the other end by its address instead of
    /// labels.
    fn address_warning(self) -> Option<String> {
        let Self {
            own,
            other,
            is_egress,
            ..
        } = self;
        if !other.selector.is_empty() {
            return None;
        }

        let what = self.describe();
        Some(match other.kind {
            Kind::Container => format!(
                "{other} has no labels that last, so it is allowed by its address, and its successor is denied: give it a label"
            ),
            Kind::Node if !is_egress => format!(
                "{what} is allowed by the address of {other}, which also admits every pod that uses a NodePort or host port there"
            ),
            _ if other.address.is_some_and(is_metadata) => {
                format!("{what} is allowed, although clouds hand out the host's credentials there")
            }
            Kind::Domain => format!(
                "{other} has a private address, so it is allowed by that and not by its name"
            ),
            Kind::Host | Kind::Node => format!(
                "{what} is allowed by the address of {other}: if other machines may take its place, widen that ipBlock to their subnet"
            ),
            Kind::Outside if is_egress && other.address.is_some_and(is_public) => format!(
                "{what} is allowed by its address, because weave has seen no lookup of it. If the client \
                 resolved a name before weave started, restart the client and repeat this command"
            ),
            _ => format!(
                "{} talks with addresses of no known container: check its ipBlocks",
                own.folded()
            ),
        })
    }
}

/// Formats each service's rules as YAML documents with unique names.
fn render_documents(services: Services<'_>) -> Vec<String> {
    let mut documents = Vec::new();
    let mut taken = BTreeSet::new();
    for ((namespace, selector), service) in services {
        let name = service
            .name
            .to_lowercase()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let name = format!("{name:.MAX_NAME$}");
        let name = format!("seen-{}", name.trim_matches('-'));
        let mut names =
            std::iter::once(name.clone()).chain((2..).map(|number| format!("{name}-{number}")));
        let name = names
            .find(|name| taken.insert((namespace, name.clone())))
            .unwrap_or_default();

        documents.push(format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: {}}}\nspec:\n  \
             podSelector: {}\n  policyTypes: [Ingress, Egress]\n{}{}",
            json!(namespace),
            matching(selector),
            section("ingress", "from", &service.ingress),
            section("egress", "to", &service.egress),
        ));
        if !service.domains.is_empty() {
            documents.extend(domains::documents(
                &name,
                namespace,
                selector,
                &service.domains,
            ));
        }
    }

    documents
}

/// Returns the client, server and port of an aggregate, with replicas folded.
fn folded_ends(aggregate: &FlowAggregate) -> (End, End, Port) {
    (
        aggregate.from.folded(),
        aggregate.to.folded(),
        aggregate.port,
    )
}

/// Returns the warnings about `unproven` traffic that no rule for `covered` traffic allows.
fn left_out(unproven: &[&FlowAggregate], covered: &[&FlowAggregate]) -> Vec<String> {
    let allowed: BTreeSet<_> = covered.iter().copied().map(folded_ends).collect();
    let mut warnings = Vec::new();
    let mut unanswered = BTreeMap::<End, BTreeSet<String>>::new();
    for aggregate in unproven {
        let (client, server, port) = folded_ends(aggregate);
        // Don't warn about ICMP, which `weave ping` sends in addition to the test that was asked
        // for.
        if !has_ports(port.protocol) || allowed.contains(&folded_ends(aggregate)) {
            continue;
        }

        if aggregate.is_only_probed() {
            warnings.push(format!(
                "{client} -> {server} {port} is not allowed: only 'weave ping' has used it"
            ));
        } else {
            unanswered
                .entry(client)
                .or_default()
                .insert(format!("{server} {port}"));
        }
    }

    for (client, servers) in unanswered {
        warnings.push(format!(
            "{client} got no answer from {}, so that is not allowed; traffic in one direction, such as logs over UDP, needs a rule of your own",
            some_of(servers)
        ));
    }

    warnings
}

fn matching(labels: &Labels) -> String {
    let pairs: Vec<_> = labels
        .iter()
        .map(|(key, value)| format!("{}: {}", json!(key), json!(value)))
        .collect();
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
    format!(
        "{pods}\n      namespaceSelector: {}",
        namespace_selector(&other.namespace)
    )
}

fn namespace_selector(namespace: &str) -> String {
    matching(
        &[(
            "kubernetes.io/metadata.name".to_owned(),
            namespace.to_owned(),
        )]
        .into(),
    )
}

/// Returns one rule for each set of ports.
fn section(name: &str, field: &str, rules: &Rules) -> String {
    if rules.is_empty() {
        return format!("  {name}: []\n");
    }

    let mut peers = BTreeMap::<&BTreeSet<Port>, String>::new();
    for (peer, ports) in rules {
        *peers.entry(ports).or_default() += &format!("    - {peer}\n");
    }

    let items: String = peers
        .into_iter()
        .map(|(ports, peers)| {
            let ports = ports.iter().map(port_item).collect::<Vec<_>>().join(", ");
            format!("  - {field}:\n{peers}    ports: [{ports}]\n")
        })
        .collect();
    format!("  {name}:\n{items}")
}

/// Formats a port as an item of a rule's `ports`.
fn port_item(port: &Port) -> String {
    let protocol = protocol_name(port.protocol).to_uppercase();
    format!("{{port: {}, protocol: {protocol}}}", port.number)
}

/// Parses the suggested documents again, and checks each aggregate against them.
fn check(result: &mut Suggestion, aggregates: &[&FlowAggregate]) -> Result<(), PolicyError> {
    let mut world = World::default();
    let mut addresses = BTreeMap::<&End, IpAddr>::new();
    let documents = yaml::parse("the suggestion", &result.documents.join("---\n"))?;
    world.documents = documents.into_iter().map(Arc::new).collect();

    let ends = aggregates
        .iter()
        .flat_map(|aggregate| [&aggregate.from, &aggregate.to]);
    for end in ends.filter(|end| !end.selector.is_empty()) {
        // Give each container a placeholder address from the discard-only prefix (RFC 6666).
        let instance = addresses.len() as u64;
        let next = Ipv6Addr::from((1 << 120) | u128::from(instance));
        let address = *addresses.entry(end).or_insert(next.into());
        let workload = Arc::new(Workload {
            namespace: end.namespace.clone(),
            labels: end.all_labels(),
            ..Workload::default()
        });
        world.set_owner(&[address], Some(&AddressOwner { workload, instance }));
    }

    let mut world = world.finish();
    for aggregate in aggregates
        .iter()
        .filter(|aggregate| aggregate.to.is_public_domain())
    {
        let next = Ipv6Addr::from(DOMAINS.to_bits() + addresses.len() as u128);
        let address = *addresses.entry(&aggregate.to).or_insert(next.into());
        if let Some(client) = addresses.get(&aggregate.from) {
            let name = aggregate.to.name.clone();
            world.add_resolution(
                *client,
                NameResolution {
                    address,
                    name,
                    is_local: false,
                },
            );
        }
    }

    for aggregate in aggregates {
        let address = |end: &End| {
            let known = addresses.get(end).copied().or(end.address);
            known.unwrap_or(Ipv6Addr::UNSPECIFIED.into())
        };
        if world.allows(
            address(&aggregate.from),
            address(&aggregate.to),
            aggregate.port,
        ) {
            result.checked += 1;
        } else {
            result.denied.push(aggregate.to_string())
        }
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::history::tests::aggregate;

    #[test]
    fn replicas_share_a_document_and_denied_aggregates_stay_denied() {
        let mut aggregates = vec![
            aggregate("web-1", "db", 5432),
            aggregate("web-2", "db", 5432),
            aggregate("web-1", "x", 443),
            aggregate("prom", "db", 9187),
        ];
        aggregates[2].to = End {
            address: Some([192, 0, 2, 1].into()),
            ..End::named(Kind::Outside, &"192.0.2.1")
        };
        aggregates[3].from.namespace = "ops".to_owned();
        aggregates.push(FlowAggregate {
            denied: true,
            ..aggregate("db", "web-1", 22)
        });
        aggregates.extend([
            FlowAggregate {
                probes: 1,
                ..aggregate("web-1", "db", 22)
            },
            FlowAggregate {
                answered: false,
                ..aggregate("web-2", "db", 22)
            },
        ]);

        let result = suggest(
            &[&aggregates[0].from, &aggregates[1].from, &aggregates[0].to],
            &[],
            &aggregates,
            &[(&aggregates[0].from, 80)],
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
        check(
            &mut strict,
            &[&aggregates[4], &aggregate("web-1", "db", 80)],
        )
        .unwrap();
        assert_eq!(strict.denied.len(), 2);
    }

    fn labelled(name: &str, labels: &[(&str, &str)]) -> End {
        End::of(&Workload {
            name: name.to_owned(),
            namespace: "shop".to_owned(),
            labels: labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..Workload::default()
        })
    }

    #[test]
    fn workloads_with_one_name_stay_apart_or_are_reported() {
        let web = |name, env, version| {
            labelled(
                name,
                &[
                    ("app", "web"),
                    ("env", env),
                    ("version", version),
                    ("team", "a"),
                ],
            )
        };
        let [old, new, test] = [
            web("old", "prod", "1"),
            web("new", "prod", "2"),
            web("test", "test", "2"),
        ];
        let call = |from: &End| FlowAggregate {
            from: from.clone(),
            ..aggregate("", "db", 5432)
        };
        let seen = [call(&old)];
        let db = &seen[0].to;

        let mut result = suggest(&[db], &[&new, &test], &seen, &[]).unwrap();
        assert!(
            result.warnings.is_empty() && !result.documents[0].contains("team"),
            "{result:?}"
        );
        check(&mut result, &[&call(&new), &call(&test)]).unwrap();
        assert_eq!(result.denied, ["shop/test -> shop/db 5432/tcp"]);

        let backup = labelled("backup", &[("app", "db"), ("role", "backup")]);
        let result = suggest(&[db], &[&backup], &seen, &[]).unwrap();
        assert!(
            result
                .warnings
                .first()
                .unwrap()
                .contains("shop/db also apply to shop/backup")
        );
    }

    #[test]
    fn one_run_of_a_cron_job_is_no_selector() {
        assert!(
            labelled("run", &[("job-name", "backup-29978432")])
                .selector
                .is_empty()
        );
        assert!(
            !labelled("run", &[("job-name", "migrate-2")])
                .selector
                .is_empty()
        );
    }

    #[test]
    fn no_warning_denies_what_another_replica_has_made_a_rule_for() {
        let probed = FlowAggregate {
            probes: 1,
            ..aggregate("web-2", "db", 5432)
        };
        let seen = [aggregate("web-1", "db", 5432), probed];

        let result = suggest(&[&seen[0].to], &[], &seen, &[]).unwrap();
        assert!(result.warnings.is_empty(), "{result:?}");
    }

    #[test]
    fn unanswered_datagrams_get_no_rule() {
        let seen = [(53, true), (161, false)].map(|(number, answered)| FlowAggregate {
            port: Port {
                protocol: 17,
                number,
            },
            answered,
            ..aggregate("web", "db", 0)
        });

        let result = suggest(&[&seen[0].to], &[], &seen, &[]).unwrap();
        assert!(result.documents[0].contains("ports: [{port: 53, protocol: UDP}]"));
        assert!(
            result
                .warnings
                .first()
                .unwrap()
                .contains("no answer from shop/db 161/udp")
        );
    }
}
