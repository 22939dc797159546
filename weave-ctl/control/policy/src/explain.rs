//! Output of `weave policy list`, `show` and `check`.

mod near_miss;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use weave_common::policy::{ICMP, ICMPV6, Verdict};

use crate::Direction;
use crate::PolicyError;
use crate::document::{Action, Document, DocumentId, Tier, join};
use crate::parse::peers_field;
use crate::request::{Reply, Side};
use crate::rules::{Decision, PlacedRule, RuleSet};
use crate::workload::{Labels, NAMESPACE_LABEL, Port, Workload};
use crate::world::World;

const OVERRULED: &str = "but the kernel decides otherwise, which counts: see 'weave doctor'";

/// One check that a connection has to pass.
struct Check {
    direction: Direction,
    source: IpAddr,
    destination: IpAddr,
    port: Port,
    /// Whether the BPF programs at a local port make the check.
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
pub struct Probe {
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
pub struct Forwarded {
    /// Address of this host to which clients connect.
    pub frontend: SocketAddr,
    /// Number of the IP protocol.
    pub protocol: u8,
    pub target: SocketAddr,
    /// Address of this host that the target sees instead of the client's.
    pub source: IpAddr,
}

/// Returns the addresses of `NAME`, `NAMESPACE/NAME`, `netns:NAME` or an address.
fn addresses(world: &World, text: &str) -> Result<Vec<IpAddr>, PolicyError> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(vec![address.to_canonical()]);
    }
    let mut found: BTreeMap<(bool, String), Vec<IpAddr>> = BTreeMap::new();
    for (address, holder) in &world.holders {
        let Workload { name, namespace, .. } = &*holder.workload;
        let wanted = text
            .strip_prefix(namespace)
            .and_then(|rest| rest.strip_prefix('/'))
            .unwrap_or(text);
        if name == wanted || name.strip_prefix("netns:") == Some(wanted) {
            let key = (world.port_of(*address).is_some(), holder.workload.to_string());
            found.entry(key).or_default().push(*address);
        }
    }
    // As in other commands, a name means this host's container if there is one.
    let has_local = found.keys().any(|(is_local, _)| *is_local);
    found.retain(|(is_local, _), _| *is_local == has_local);
    if found.len() > 1 {
        let names = found.into_keys().map(|(_, name)| name).collect();
        return Err(PolicyError::Ambiguous(text.to_owned(), names));
    }
    let missing = || PolicyError::NoContainer(text.to_owned());
    found.into_values().next().ok_or_else(missing)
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
    let full = DocumentId::full_path;
    let found: Vec<_> = ids
        .filter(|id| id.name == text || id.path() == text || full(id).eq_ignore_ascii_case(text))
        .collect();
    match found.as_slice() {
        [only] => Ok((*only).clone()),
        [] => Err(PolicyError::NoDocument(text.to_owned())),
        _ => Err(PolicyError::Ambiguous(
            text.to_owned(),
            found.into_iter().map(full).collect(),
        )),
    }
}

/// Returns the line of `policy apply` about a document, with a remark if it may protect less than its author thinks.
#[must_use]
pub fn describe_applied(before: &World, document: &Document) -> String {
    let earlier = before
        .documents
        .binary_search_by(|known| known.id.cmp(&document.id));
    let was_enforced = earlier.is_ok_and(|at| !before.documents[at].is_audit);
    let mode = match (document.is_audit, was_enforced) {
        (true, true) => " (audit only: NO LONGER ENFORCED)",
        (true, false) => " (audit only)",
        (false, _) => "",
    };
    let is_used = before
        .holders
        .values()
        .any(|holder| before.is_subject(document, &holder.workload));
    let unused = if is_used { None } else { document.policy.as_ref() };
    let remark = unused.map(|policy| format!("; it selects {}, and there are none yet", policy.subject));
    format!("{} applied{mode}{}\n", document.id, remark.unwrap_or_default())
}

/// Returns the table of all documents. `facts` returns where a document comes from and how many packets it has denied,
/// or `None` to hide the document.
pub fn list(world: &World, facts: impl Fn(&Document) -> Option<(String, u64)>) -> String {
    let containers: BTreeMap<_, _> = world
        .holders
        .values()
        .map(|holder| ((holder.instance, &holder.workload.name), &holder.workload))
        .collect();
    let mut rows = Vec::new();
    for document in &world.documents {
        let Some((source, denied)) = facts(document) else {
            continue;
        };
        let selected = containers
            .values()
            .filter(|workload| world.is_subject(document, workload))
            .count();
        let mode = if document.is_audit { "audit" } else { "enforce" };
        let denied = format!("{denied}{}", if document.is_audit { " (passed)" } else { "" });
        let [mode, selected, denied] = if document.is_policy() {
            [mode.to_owned(), selected.to_string(), denied]
        } else {
            ["-"; 3].map(str::to_owned)
        };
        let kind = format!("{:?}", document.id.kind);
        let name = document.id.path();
        rows.push([kind, name, mode, selected, denied, source]);
    }
    if rows.is_empty() {
        return "No policies: all connections are allowed.\n".to_owned();
    }
    let header = ["KIND", "NAME", "MODE", "CONTAINERS", "DENIED HERE", "SOURCE"];
    weave_types::table::render(header, rows)
}

/// Describes a container and its rules.
///
/// # Errors
/// Fails if there is no such container.
pub fn show(world: &World, container: &str) -> Result<String, PolicyError> {
    let address = addresses(world, container)?[0];
    let holder = world.holders.get(&address);
    let holder = holder.ok_or(PolicyError::NoHolder(address))?;
    let workload = &holder.workload;
    let all = world
        .holders
        .iter()
        .filter(|(_, other)| other.instance == holder.instance && other.workload == *workload);
    let mut text = format!(
        "Container: {}\nNamespace: {}\n",
        workload.name, workload.namespace
    );
    let _ = writeln!(text, "Addresses: {}", join(all.map(|(address, _)| address), " "));
    let pairs = |labels: &Labels| join(labels.iter().map(|(key, value)| format!("{key}={value}")), " ");
    let _ = writeln!(text, "   Labels: {}", pairs(&workload.labels));
    if !workload.ports.is_empty() {
        let ports = workload.ports.iter().map(|(name, port)| format!("{name}={port}"));
        let _ = writeln!(text, "    Ports: {}", join(ports, " "));
    }
    if !workload.inherited.labels.is_empty() {
        let _ = writeln!(
            text,
            "  Ignored: {}\n\n\
             The ignored labels may come from the image. They grant nothing, but policies that isolate or deny by them apply.\n\
             To make them count, create the container with '--label weave.trust-image=true'.",
            pairs(&workload.inherited.labels)
        );
    }
    for other in &workload.inherited.namespaces {
        let _ = writeln!(
            text,
            "The policies of namespace {other} restrict it, too. To end that, create it with '--label {NAMESPACE_LABEL}={}'.",
            workload.namespace
        );
    }
    for (direction, title) in Direction::BOTH.into_iter().zip(["Ingress", "Egress"]) {
        let rules = RuleSet::new(world, workload, direction).rules;
        let summary = if rules.is_empty() {
            "open, no policy selects the container"
        } else {
            "the first rule that matches decides"
        };
        let _ = writeln!(text, "\n{title}: {summary}");
        text.extend(rules.iter().map(rule_line));
    }
    Ok(text)
}

fn rule_line(placed: &PlacedRule<'_>) -> String {
    let rule = placed.rule;
    let action = match rule.action {
        Action::Accept => "allow",
        Action::Deny => "deny",
        Action::Pass => "pass",
    };
    let ports = match &rule.ports[..] {
        [] => "everything".to_owned(),
        ports => join(ports, ", "),
    };
    let peers = match &rule.peers[..] {
        [] => "anywhere".to_owned(),
        peers => join(peers, ", or "),
    };
    let audit = if placed.document.is_audit {
        ", audit only"
    } else {
        ""
    };
    let field = peers_field(placed.direction);
    format!("  {action:5} {ports} {field} {peers}  [{placed}{audit}]\n")
}

/// Says whether a connection is allowed, and why. For a container on this host, `kernel` asks the loaded BPF programs,
/// whose verdict overrides the documents. A container on another host is judged by the documents alone, which that host
/// has as well. `forwarded` lists the services of this host.
///
/// # Errors
/// Fails if an end is unknown, or the kernel cannot be asked.
pub fn check<E: From<PolicyError>>(
    world: &World,
    (from, to, mut port): (&str, &str, Port),
    forwarded: &[Forwarded],
    mut kernel: impl FnMut(&Probe) -> Result<Verdict, E>,
) -> Result<Reply, E> {
    let sources = addresses(world, from)?;
    let destinations = addresses(world, to)?;
    let mut pairs = sources
        .iter()
        .flat_map(|source| destinations.iter().map(|destination| (*source, *destination)));
    let pair = pairs.find(|(source, destination)| source.is_ipv4() == destination.is_ipv4());
    let (source, destination) =
        pair.ok_or_else(|| PolicyError::NoCommonFamily(from.to_owned(), to.to_owned()))?;
    if port.protocol == ICMP && source.is_ipv6() {
        port.protocol = ICMPV6;
    }
    let direct = [(destination, port)];
    let backends = world.services.get(&(destination, port));
    let in_order = [Direction::Egress, Direction::Ingress];
    let mut sides = Vec::new();
    for (target, port) in backends.map_or(&direct[..], Vec::as_slice) {
        sides.extend(in_order.map(|direction| Check {
            direction,
            source,
            destination: *target,
            port: *port,
            is_direct: true,
        }));
    }
    let frontend = SocketAddr::new(destination, port.number);
    let is_frontend = |one: &&Forwarded| (one.frontend, one.protocol) == (frontend, port.protocol);
    for one in forwarded.iter().filter(is_frontend) {
        sides.retain(|side| side.direction == Direction::Egress || side.destination != destination);
        let target = one.target.ip();
        let number = one.target.port();
        let port = Port { number, ..port };
        let is_host = source.is_loopback() || world.remote(source).is_host;
        let client = if is_host { one.source } else { source };
        sides.extend(in_order.map(|direction| Check {
            direction,
            source: client,
            destination: target,
            port,
            is_direct: false,
        }));
        if client != one.source && world.workload(target).is_some() && world.port_of(target).is_none() {
            sides.push(Check {
                direction: Direction::Ingress,
                source: one.source,
                destination: target,
                port,
                is_direct: false,
            });
        }
    }

    let mut reasons = String::new();
    let mut verdicts = Vec::new();
    for side in sides.into_iter().filter(|side| side.source != side.destination) {
        let Check {
            direction,
            source,
            destination,
            port,
            is_direct,
        } = side;
        let (own, other) = match direction {
            Direction::Egress => (source, destination),
            Direction::Ingress => (destination, source),
        };
        let ifindex = world.port_of(own);
        let Ruling {
            mut action,
            reason,
            near_miss,
        } = match world.workload(own) {
            Some(workload) => explain_side(&RuleSet::new(world, workload, direction), own, other, port),
            None if !is_direct => continue,
            None => Ruling {
                action: Verdict::ALLOW,
                reason: "not a known container, so no policy applies".to_owned(),
                near_miss: None,
            },
        };
        let is_remote = ifindex.is_none() && world.workload(own).is_some();
        let place = if is_remote { " (on another host)" } else { "" };
        let behind = if is_direct && (backends.is_none() || direction == Direction::Ingress) {
            String::new()
        } else {
            format!(" {} {} {port}", peers_field(direction), name_of(world, other))
        };
        let side = direction.name();
        let name = name_of(world, own);
        let _ = writeln!(reasons, "  {side} of {name}{place}{behind}: {reason}");
        if let Some(miss) = &near_miss {
            let _ = writeln!(reasons, "    near miss: {miss}");
        }
        let mut summary = format!("{side} of {name}{behind}: {reason}");
        if is_direct && let Some(ifindex) = ifindex {
            let is_from_host = world.remote(source).is_host;
            let enforced = kernel(&Probe {
                ifindex,
                direction,
                source,
                destination,
                port,
                is_from_host,
            })?
            .action;
            if action != enforced {
                action = enforced;
                let _ = writeln!(reasons, "    {OVERRULED}");
                let _ = write!(summary, "; {OVERRULED}");
            }
        }
        verdicts.push(Side {
            is_egress: direction == Direction::Egress,
            is_container: world.workload(own).is_some(),
            denied: action == Verdict::DENY,
            summary,
            near_miss,
        });
    }
    let denied = verdicts.iter().any(|side| side.denied);
    if denied && backends.is_some_and(|all| all.len() > 1) {
        reasons.push_str(
            "  Each connection to a Service is judged by the backend that it gets, so the others may work.\n",
        );
    }
    if world.nodes.contains_key(&destination) && world.workload(source).is_some() {
        reasons.push_str(
            "  If this is a NodePort or a hostPort, the result may differ: kube-proxy or portmap masquerades the client, so the\n  \
             backend must allow that node. A client on another node must be allowed to reach that node.\n",
        );
    }
    let result = if denied { "denied" } else { "allowed" };
    let from = name_of(world, source);
    let to = name_of(world, destination);
    let text = format!("{result}: {from} -> {to} {port}\n{reasons}");
    Ok(Reply {
        denied,
        sides: verdicts,
        ..text.into()
    })
}

/// Returns the rule by which the container at `own` denies a connection with `other`, or would without audit mode, and the near
/// miss.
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

fn explain_side(set: &RuleSet<'_>, own: IpAddr, other: IpAddr, port: Port) -> Ruling {
    let remote = set.world.remote_of(own, other);
    let decision = set.decide_for(&remote, port);
    let mut reason = match decision {
        Decision::Open if set.rules.is_empty() => "open, no policy selects it".to_owned(),
        Decision::Open => "open, no enforced rule matches".to_owned(),
        Decision::Host => "open to its own host".to_owned(),
        Decision::Allowed(position) => format!("permitted by {}", set.rules[position]),
        Decision::Audited(position) => format!("audit only; if enforced, blocked by {}", set.rules[position]),
        Decision::Denied(position) => format!("blocked by {}", set.rules[position]),
    };
    let mut near_miss = None;
    if let Decision::Audited(position) | Decision::Denied(position) = decision {
        let tier = set.rules[position].rule.tier;
        if tier == Tier::Isolation {
            reason.push_str(": no rule matches");
        }
        near_miss = near_miss::closest(set, &set.rules[position], &remote, port);
    }
    Ruling {
        action: decision.verdict(|_| 0).action,
        reason,
        near_miss,
    }
}
