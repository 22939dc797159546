//! Answers to `weave policy list`, `show` and `check`.
//!
//! The functions here evaluate the documents of a `World` and describe the outcome for people.
//! `check` splits a connection into the checks that it has to pass at each end, and gives each of
//! them a `Ruling` with the deciding rule.

mod interfaces;
mod near_miss;
mod node_port;
mod separation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_api_types::v1::policy::{
    AppliedDocument, ConnectionVerdict, ContainerRules, DocumentName, ListedDocument, PolicyEffect,
    ProtocolPort, Rule, RuleAction, Side,
};
use weave_common::policy::{ICMP, ICMPV6, Verdict};
use weave_types::name::PeerName;
use weave_types::network::Networks;

use crate::Direction;
use crate::document::{Document, DocumentId, DocumentKind, PolicyAction, Tier, join};
use crate::rules::{Decision, PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{Port, Workload};
use crate::world::{RemoteEnd, World};
use crate::{PolicyError, sandbox};

impl From<&DocumentId> for DocumentName {
    fn from(id: &DocumentId) -> Self {
        Self {
            kind: format!("{:?}", id.kind),
            name: id.path(),
        }
    }
}

impl From<ProtocolPort> for Port {
    fn from(ProtocolPort { protocol, number }: ProtocolPort) -> Self {
        Self { protocol, number }
    }
}

impl From<Port> for ProtocolPort {
    fn from(Port { protocol, number }: Port) -> Self {
        Self { protocol, number }
    }
}

/// Order in which a connection meets the rules: those of the client, then those of the server.
const CHECK_ORDER: [Direction; 2] = [Direction::Egress, Direction::Ingress];

/// One check that a connection has to pass.
struct ConnectionCheck {
    direction: Direction,
    source: IpAddr,
    destination: IpAddr,
    port: Port,
    /// Whether this check is made at the container's port, as opposed to on a connection that a
    /// host forwards or translates.
    is_direct: bool,
}

/// Policy verdict for one end of a connection, with its reason.
#[derive(Clone, Debug)]
pub struct Ruling {
    /// One of the actions of [`Verdict`].
    action: u32,
    /// The deciding rule, for people.
    pub reason: String,
    /// Rule that almost allows the connection, for people.
    pub near_miss: Option<String>,
}

impl Ruling {
    /// Returns whether the connection passes only because the rule is in audit mode.
    #[must_use]
    pub fn is_audit(&self) -> bool {
        self.action == Verdict::AUDIT
    }
}

/// Attempt to connect, as one container's port sees it.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionProbe {
    /// Interface index of the port.
    pub ifindex: u32,
    pub direction: Direction,
    pub source: IpAddr,
    pub destination: IpAddr,
    pub port: Port,
    /// Whether a process of this host sends it.
    pub is_from_host: bool,
}

/// Connection that this host passes on for `weave service`.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedConnection {
    /// Address of this host to which clients connect.
    pub frontend: SocketAddr,
    /// Number of the IP protocol.
    pub protocol: u8,
    pub target: SocketAddr,
    /// Address of this host that the target sees instead of the client's.
    pub source: IpAddr,
}

/// Returns the addresses of `NAME`, `NAMESPACE/NAME`, `netns:NAME` or an address.
///
/// # Errors
/// Fails unless exactly one container has the name.
pub fn addresses(world: &World, text: &str) -> Result<Vec<IpAddr>, PolicyError> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(vec![address.to_canonical()]);
    }

    let mut found: BTreeMap<(bool, String), Vec<IpAddr>> = BTreeMap::new();
    for (address, holder) in &world.owners {
        let Workload {
            name, namespace, ..
        } = &*holder.workload;
        let wanted = text
            .strip_prefix(namespace)
            .and_then(|rest| rest.strip_prefix('/'))
            .unwrap_or(text);
        if name == wanted || name.strip_prefix("netns:") == Some(wanted) {
            let key = (
                world.port_of(*address).is_some(),
                holder.workload.to_string(),
            );
            found.entry(key).or_default().push(*address);
        }
    }

    // Prefer a container on this host to remote ones with the same name, as other commands do.
    let has_local = found.keys().any(|(is_local, _)| *is_local);
    found.retain(|(is_local, _), _| *is_local == has_local);
    if found.len() > 1 {
        let names = found.into_keys().map(|(_, name)| name).collect();
        return Err(PolicyError::Ambiguous(text.to_owned(), names));
    }

    found
        .into_values()
        .next()
        .ok_or_else(|| PolicyError::NoContainer(text.to_owned()))
}

/// Returns the container that has an address, or else the address.
fn name_of(world: &World, address: IpAddr) -> String {
    world
        .workload(address)
        .map_or_else(|| address.to_string(), Workload::to_string)
}

/// Finds the document that a user calls `NAME`, `NAMESPACE/NAME` or `KIND/[NAMESPACE/]NAME`.
///
/// # Errors
/// Fails unless exactly one document has that name.
pub fn find_document<'a>(
    ids: impl Iterator<Item = &'a DocumentId>,
    text: &str,
) -> Result<DocumentId, PolicyError> {
    let found: Vec<_> = ids
        .filter(|id| {
            id.name == text || id.path() == text || id.full_path().eq_ignore_ascii_case(text)
        })
        .collect();
    match found.as_slice() {
        [only] => Ok((*only).clone()),
        [] => Err(PolicyError::NoDocument(text.to_owned())),
        _ => Err(PolicyError::Ambiguous(
            text.to_owned(),
            found.into_iter().map(DocumentId::full_path).collect(),
        )),
    }
}

/// Checks that a NetworkPolicy without a namespace is not meant for another than the default one.
///
/// # Errors
/// If it selects no container there, but would elsewhere.
pub fn check_namespace(world: &World, document: &Document) -> Result<(), PolicyError> {
    let has_namespace = document.id.kind == DocumentKind::NetworkPolicy;
    let Some(policy) = document.policy.as_ref().filter(|_| has_namespace) else {
        return Ok(());
    };

    let mut namespaces = BTreeSet::new();
    for workload in world.owners.values().map(|holder| &holder.workload) {
        if world.is_subject(document, workload) {
            return Ok(());
        }
        if policy.subject.labels.selects(workload) != SelectorMatch::No {
            namespaces.insert(workload.namespace.as_str());
        }
    }

    if namespaces.is_empty() {
        return Ok(());
    }
    Err(PolicyError::OtherNamespace(
        document.id.name.clone(),
        join(namespaces, ", "),
    ))
}

/// Describes a document that is being applied, including signs that it may protect less than its
/// author expects.
#[must_use]
pub fn describe_applied(before: &World, document: &Document) -> AppliedDocument {
    let earlier = before
        .documents
        .binary_search_by(|known| known.id.cmp(&document.id));
    let was_enforced = earlier.is_ok_and(|at| !before.documents[at].is_audit);
    let is_used = before
        .owners
        .values()
        .any(|holder| before.is_subject(document, &holder.workload));
    let unmatched = if is_used {
        None
    } else {
        document.policy.as_ref()
    };

    AppliedDocument {
        document: (&document.id).into(),
        is_audit: document.is_audit,
        was_enforced,
        unmatched_selector: unmatched.map(|policy| policy.subject.to_string()),
    }
}

/// Lists all documents. `hosts` has the hosts of remote containers, by address. `facts` returns
/// where a document comes from and how many packets it has denied, or `None` to hide the document.
pub fn list(
    world: &World,
    hosts: &BTreeMap<IpAddr, PeerName>,
    facts: impl Fn(&Document) -> Option<(String, u64)>,
) -> Vec<ListedDocument> {
    // Count each container once. It has one entry in `holders` per address, and its name is only
    // unique within its host.
    let mut containers = BTreeMap::new();
    for (address, holder) in &world.owners {
        let workload = &holder.workload;
        containers.insert(
            (hosts.get(address), &workload.namespace, &workload.name),
            workload,
        );
    }

    let mut rows = Vec::new();
    // List only the first sandbox document. Its row represents the `weave.egress` labels of all
    // containers.
    for document in world
        .documents
        .iter()
        .chain(world.sandboxes.values().next())
    {
        let Some((source, denied)) = facts(document) else {
            continue;
        };

        let selected = containers
            .values()
            .filter(|workload| match document.id.kind {
                DocumentKind::Label => workload.egress.is_some(),
                _ => world.is_subject(document, workload),
            })
            .count();
        let effect = PolicyEffect {
            is_audit: document.is_audit,
            containers: selected,
            denied_packets: denied,
        };

        rows.push(ListedDocument {
            document: (&document.id).into(),
            source,
            effect: document.is_policy().then_some(effect),
        });
    }

    rows
}

/// Describes a container and its rules.
///
/// # Errors
/// Fails if there is no such container.
pub fn show(world: &World, container: &str) -> Result<ContainerRules, PolicyError> {
    let address = addresses(world, container)?[0];
    let holder = world
        .owners
        .get(&address)
        .ok_or(PolicyError::NoOwner(address))?;
    let workload = &holder.workload;

    let all = world
        .owners
        .iter()
        .filter(|(_, other)| other.instance == holder.instance && other.workload == *workload);
    let ports = workload
        .ports
        .iter()
        .map(|(name, port)| format!("{name}={port}"));

    let mut labels = workload.labels.clone();
    let mut ignored_labels = workload.inherited.labels.clone();
    if let Some(value) = &workload.egress {
        labels.insert(sandbox::LABEL.to_owned(), value.clone());
        ignored_labels.remove(sandbox::LABEL);
    }

    Ok(ContainerRules {
        name: workload.name.clone(),
        namespace: workload.namespace.clone(),
        addresses: all.map(|(address, _)| *address).collect(),
        labels,
        ports: ports.collect(),
        ignored_labels,
        other_namespaces: workload.inherited.namespaces.iter().cloned().collect(),
        ingress: describe_rules(world, workload, Direction::Ingress),
        egress: describe_rules(world, workload, Direction::Egress),
    })
}

fn describe_rules(world: &World, workload: &Workload, direction: Direction) -> Vec<Rule> {
    let set = RuleSet::new(world, workload, direction);
    set.rules.iter().map(describe_rule).collect()
}

fn describe_rule(placed: &PlacedRule<'_>) -> Rule {
    Rule {
        action: match placed.rule.action {
            PolicyAction::Accept => RuleAction::Allow,
            PolicyAction::Deny => RuleAction::Deny,
            PolicyAction::Pass => RuleAction::Pass,
        },
        ports: placed.rule.ports.iter().map(ToString::to_string).collect(),
        peers: placed.rule.peers.iter().map(ToString::to_string).collect(),
        origin: placed.to_string(),
        is_audit: placed.document.is_audit,
    }
}

/// Says whether a connection is allowed, and why.
///
/// For a local container, `kernel` queries the loaded BPF programs, whose verdict overrides the
/// documents. A remote container is evaluated from the documents alone, which its host has as well.
/// `forwarded` lists the services that this host forwards.
///
/// # Errors
/// Fails if an end is unknown, or the kernel cannot be asked.
pub fn check<E: From<PolicyError>>(
    world: &World,
    networks: &Networks,
    from: &str,
    to: &str,
    mut port: Port,
    forwarded: &[ForwardedConnection],
    mut kernel: impl FnMut(&ConnectionProbe) -> Result<Verdict, E>,
) -> Result<ConnectionVerdict, E> {
    let sources = addresses(world, from)?;
    let destinations = addresses(world, to)?;
    let (source, destination) = choose_ends(world, networks, &sources, &destinations)
        .ok_or_else(|| PolicyError::NoCommonFamily(from.to_owned(), to.to_owned()))?;
    if port.protocol == ICMP && source.is_ipv6() {
        port.protocol = ICMPV6;
    }

    let direct = [(destination, port)];
    let translation = node_port::follow(world, source, destination, port);
    let backends = translation.backends.as_ref();
    let mut sides = Vec::new();
    for (target, port) in backends.map_or(&direct[..], Vec::as_slice) {
        sides.extend(CHECK_ORDER.map(|direction| ConnectionCheck {
            direction,
            source,
            destination: *target,
            port: *port,
            is_direct: true,
        }));
    }

    let frontend = SocketAddr::new(destination, port.number);
    for service in forwarded {
        if (service.frontend, service.protocol) == (frontend, port.protocol) {
            sides.retain(|side| {
                side.direction == Direction::Egress || side.destination != destination
            });
            sides.extend(behind_service(world, source, service));
        }
    }

    if let Some(checks) = behind_published_port(world, [source, destination], port) {
        sides.retain(|side| side.direction == Direction::Egress);
        sides.extend(checks);
    }

    let separation = separation::explain(world, networks, source, destination);
    let stays_in_container = destination.is_loopback() && world.workload(source).is_some();
    if separation.is_some() || stays_in_container {
        sides.clear();
    }

    let mut verdicts = Vec::new();
    for side in sides {
        if side.source != side.destination {
            verdicts.extend(run_check(world, side, backends.is_some(), &mut kernel)?);
        }
    }
    verdicts.extend(translation.sides);

    let denied = separation.is_some() || verdicts.iter().any(|side| side.denied);
    Ok(ConnectionVerdict {
        denied,
        from: name_of(world, source),
        to: name_of(world, destination),
        port: port.to_string(),
        warnings: interfaces::warnings(world, [source, destination], port, denied),
        looked_up: None,
        separation,
        sides: verdicts,
        has_several_backends: backends.is_some_and(|all| all.len() > 1),
    })
}

/// Returns the checks between a client and the target of a service that this host forwards.
fn behind_service(
    world: &World,
    source: IpAddr,
    service: &ForwardedConnection,
) -> Vec<ConnectionCheck> {
    let target = service.target.ip();
    let port = Port {
        protocol: service.protocol,
        number: service.target.port(),
    };
    let is_host = source.is_loopback() || world.remote(source).is_host;
    let client = if is_host { service.source } else { source };

    let mut checks = Vec::from(CHECK_ORDER.map(|direction| ConnectionCheck {
        direction,
        source: client,
        destination: target,
        port,
        is_direct: false,
    }));

    // A target on another host sees this host's address instead of the client's.
    if client != service.source
        && world.workload(target).is_some()
        && world.port_of(target).is_none()
    {
        checks.push(ConnectionCheck {
            direction: Direction::Ingress,
            source: service.source,
            destination: target,
            port,
            is_direct: false,
        });
    }
    checks
}

/// Returns the verdict of one check, or `None` if it is an indirect check of an address that no
/// container has.
fn run_check<E>(
    world: &World,
    check: ConnectionCheck,
    has_backends: bool,
    kernel: &mut impl FnMut(&ConnectionProbe) -> Result<Verdict, E>,
) -> Result<Option<Side>, E> {
    let ConnectionCheck {
        direction,
        source,
        destination,
        port,
        is_direct,
    } = check;
    let (own, other) = match direction {
        Direction::Egress => (source, destination),
        Direction::Ingress => (destination, source),
    };
    let ifindex = world.port_of(own);

    let rules_of = if is_direct {
        RuleSet::new
    } else {
        RuleSet::for_forwarding_with_audit
    };
    let ruling = match world.workload(own) {
        Some(workload) => explain_side(&rules_of(world, workload, direction), own, other, port),
        None if !is_direct => return Ok(None),
        None => Ruling {
            action: Verdict::ALLOW,
            reason: "not a known container, so no policy applies".to_owned(),
            near_miss: None,
        },
    };

    let mut enforced = ruling.action;
    let is_assumed = direction == Direction::Egress && world.assumed.contains(&destination);
    if is_direct
        && !is_assumed
        && let Some(ifindex) = ifindex
    {
        let probe = ConnectionProbe {
            ifindex,
            direction,
            source,
            destination,
            port,
            is_from_host: world.remote(source).is_host,
        };
        enforced = kernel(&probe)?.action;
    }

    let is_container = world.workload(own).is_some();
    let is_translated = !is_direct || (has_backends && direction == Direction::Egress);
    Ok(Some(Side {
        name: name_of(world, own),
        is_egress: direction == Direction::Egress,
        is_container,
        is_remote: ifindex.is_none() && is_container,
        translated_peer: is_translated.then(|| format!("{} {port}", name_of(world, other))),
        denied: enforced == Verdict::DENY,
        is_overruled: enforced != ruling.action,
        reason: ruling.reason,
        near_miss: ruling.near_miss,
    }))
}

/// Returns the addresses that a connection would most likely have; `None` if the ends have no
/// family in common.
fn choose_ends(
    world: &World,
    networks: &Networks,
    sources: &[IpAddr],
    destinations: &[IpAddr],
) -> Option<(IpAddr, IpAddr)> {
    let mut pairs = Vec::new();
    for &source in sources {
        for &destination in destinations {
            pairs.push((source, destination));
            if !world.owners.contains_key(&destination) && networks.at(destination).is_none() {
                let others = interfaces::secondary_addresses(world, source);
                pairs.extend(others.into_iter().map(|other| (other, destination)));
            }
        }
    }

    pairs.retain(|(source, destination)| source.is_ipv4() == destination.is_ipv4());
    pairs.into_iter().min_by_key(|&(source, destination)| {
        let is_separated = separation::explain(world, networks, source, destination).is_some();
        (
            is_separated,
            interfaces::shared_bridge(world, [source, destination]).is_none(),
        )
    })
}

/// If the destination is a published port, returns the checks that follow the client's own egress
/// check.
fn behind_published_port(
    world: &World,
    [source, frontend]: [IpAddr; 2],
    port: Port,
) -> Option<Vec<ConnectionCheck>> {
    if let Some((direction, destination, port)) = world.denial_elsewhere(source, frontend, port) {
        return Some(vec![ConnectionCheck {
            direction,
            source,
            destination,
            port,
            is_direct: false,
        }]);
    }

    let (destination, port) = world.published_at(frontend, port)?;
    let mut checks = Vec::new();
    if !world.addresses_beside(destination).contains(&source) {
        let direction = if world.admin_denies(Direction::Egress, [source, destination], port) {
            Direction::Egress
        } else {
            Direction::Ingress
        };
        checks.push(ConnectionCheck {
            direction,
            source,
            destination,
            port,
            is_direct: false,
        });
    }

    Some(checks)
}

/// Like [`objection`], for the rules that apply after a connection has left its client.
#[must_use]
pub fn later_objection(world: &World, [client, server]: [IpAddr; 2], port: Port) -> Option<Ruling> {
    let Some(mut checks) = behind_published_port(world, [client, server], port) else {
        return objection(world, Direction::Ingress, [server, client], port);
    };

    let check = checks.pop()?;
    let ends = match check.direction {
        Direction::Egress => [client, check.destination],
        Direction::Ingress => [check.destination, client],
    };
    objection(world, check.direction, ends, check.port)
}

/// Returns the ruling if the container at `own` denies a connection with `other`, or would do so
/// outside audit mode.
#[must_use]
pub fn objection(
    world: &World,
    direction: Direction,
    [own, other]: [IpAddr; 2],
    port: Port,
) -> Option<Ruling> {
    let set = RuleSet::new(world, world.workload(own)?, direction);
    let ruling = explain_side(&set, own, other, port);
    (ruling.action != Verdict::ALLOW).then_some(ruling)
}

/// Like [`objection`], for the egress rules of a client whose connection this host forwards to the
/// target of a service.
#[must_use]
pub fn objection_to_target(
    world: &World,
    [client, target]: [IpAddr; 2],
    port: Port,
) -> Option<Ruling> {
    let set = RuleSet::for_forwarding_with_audit(world, world.workload(client)?, Direction::Egress);
    let ruling = explain_side(&set, client, target, port);
    (ruling.action != Verdict::ALLOW).then_some(ruling)
}

fn explain_side(set: &RuleSet<'_>, own: IpAddr, other: IpAddr, port: Port) -> Ruling {
    explain_remote(set, &set.world.remote_of(own, other), port)
}

fn explain_remote(set: &RuleSet<'_>, remote: &RemoteEnd<'_>, port: Port) -> Ruling {
    let decision = set.decide_for(remote, port);
    let mut reason = match decision {
        Decision::Open if set.rules.is_empty() => "open, no policy selects it".to_owned(),
        Decision::Open if set.rules[0].rule.tier == Tier::Label => {
            format!("listed in its label {}", sandbox::LABEL)
        }
        Decision::Open => "open, no enforced rule matches".to_owned(),
        Decision::Host if set.direction == Direction::Egress => {
            "open to WeaveDNS on its own host".to_owned()
        }
        Decision::Host => "open to its own host".to_owned(),
        Decision::Allowed(position) => format!("permitted by {}", set.rules[position]),
        Decision::Audited(position) => format!(
            "audit only; if enforced, blocked by {}",
            set.rules[position]
        ),
        Decision::Denied(position) => format!("blocked by {}", set.rules[position]),
    };

    let mut near_miss = None;
    if let Decision::Audited(position) | Decision::Denied(position) = decision {
        let tier = set.rules[position].rule.tier;
        if tier == Tier::Isolation {
            reason.push_str(": no rule matches");
        }
        // Suggest no near miss for a denial by the `weave.egress` label, because no document can
        // override it.
        if tier != Tier::Label {
            near_miss = near_miss::closest(set, &set.rules[position], remote, port);
        }
    }

    Ruling {
        action: decision.verdict(|_| 0).action,
        reason,
        near_miss,
    }
}
