//! Policy evaluation: orders the rules of a container, and finds the one that decides a connection.
//!
//! A `RuleSet` collects the rules that apply to one container in one direction, in the order of
//! evaluation. It yields a `Decision` for each connection. The compiler, the nftables rules and the
//! explanations all evaluate rules through it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use weave_common::policy::{Verdict, protocol_port};

use crate::Direction;
use crate::document::{Document, DocumentId, PolicyAction, Rule, RulePorts, Tier};
use crate::selector::SelectorMatch;
use crate::workload::{Port, Workload};
use crate::world::{EgressExemption, RemoteEnd, World};

/// All ports of all protocols, as values of [`Port::index`].
pub(crate) const ALL_PORTS: Range<u32> = 0..1 << 24;

/// Treatment of documents in audit mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuditTreatment {
    /// They are evaluated as if they were enforced.
    Included,
    /// Only enforced documents count.
    Ignored,
}

/// Rule with its place in a document.
#[derive(Clone, Copy)]
pub(crate) struct PlacedRule<'a> {
    pub(crate) document: &'a Document,
    pub(crate) direction: Direction,
    /// Position in the document's section, from 0.
    index: usize,
    pub(crate) rule: &'a Rule,
}

impl<'a> PlacedRule<'a> {
    /// Returns the rules of one section of a document.
    pub(crate) fn all(document: &'a Document, direction: Direction) -> impl Iterator<Item = Self> {
        document
            .policy
            .iter()
            .flat_map(move |policy| &policy.rules[direction as usize])
            .enumerate()
            .map(move |(index, rule)| Self {
                document,
                direction,
                index,
                rule,
            })
    }

    /// Returns the key by which rules are ordered for evaluation.
    pub(crate) fn order(&self) -> impl Ord + use<'a> {
        let priority = self.document.policy.as_ref().map(|policy| policy.priority);
        (self.rule.tier, priority, &self.document.id, self.index)
    }

    /// Returns a value that identifies the rule, unless it comes from a label.
    pub(crate) fn id(&self) -> (&'a DocumentId, Direction, usize) {
        (&self.document.id, self.direction, self.index)
    }

    /// Returns the name of the rule within its document.
    pub(crate) fn label(&self) -> String {
        let direction = self.direction.name();
        let number = self.index + 1;
        match (self.rule.tier, self.rule.name.as_str()) {
            (Tier::Label, name) => name.to_owned(),
            (Tier::Isolation, _) => format!("{direction} isolation"),
            (_, "") => format!("{direction} rule {number}"),
            (_, name) => format!("{direction} rule {number} ({name})"),
        }
    }

    /// Returns the ports to which the rule applies, as ranges of [`Port::index`].
    pub(crate) fn ports(&self, subject: &Workload, remote: &RemoteEnd<'_>) -> Vec<Range<u32>> {
        let destination = self.destination(subject, remote);
        // Port names from an image count only in rules that don't accept, so that an image cannot
        // open a port.
        let inherited = if self.rule.action != PolicyAction::Accept {
            destination
        } else {
            None
        };

        let mut ranges = Vec::new();
        if self.rule.ports.is_empty() {
            ranges.push(ALL_PORTS);
        }
        for ports in &self.rule.ports {
            match ports {
                RulePorts::Range(protocol, range) => {
                    let first = protocol_port(*protocol, *range.start());
                    let last = protocol_port(*protocol, *range.end());
                    ranges.push(first..last + 1);
                }
                RulePorts::Named(protocol, name) => {
                    let named = destination.into_iter().flat_map(|workload| &workload.ports);
                    let inherited = inherited
                        .iter()
                        .flat_map(|workload| &workload.inherited.ports);
                    let named = named.chain(inherited).filter(|(known, port)| {
                        known == name && protocol.is_none_or(|p| p == port.protocol)
                    });
                    ranges.extend(named.map(|(_, port)| port.index()..port.index() + 1));
                }
            }
        }

        ranges
    }

    fn destination<'w>(
        &self,
        subject: &'w Workload,
        remote: &RemoteEnd<'w>,
    ) -> Option<&'w Workload> {
        match self.direction {
            Direction::Ingress => Some(subject),
            Direction::Egress => remote.workload,
        }
    }

    pub(crate) fn has_named_ports(&self) -> bool {
        self.rule
            .ports
            .iter()
            .any(|ports| matches!(ports, RulePorts::Named(..)))
    }
}

impl fmt::Display for PlacedRule<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.document.id, self.label())
    }
}

/// Result of a container's rules for a connection. Numbers are positions in the [`RuleSet`].
/// Stricter results are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Decision {
    /// No rule applies.
    Open,
    /// The connection comes from the container's own host, or goes to an exempt port there
    /// (control.md 6.7).
    Host,
    Allowed(usize),
    /// Allowed, but denied if all documents in audit mode were enforced.
    Audited(usize),
    Denied(usize),
}

impl Decision {
    /// Converts the decision to the format of the BPF maps. `number` maps a position in the
    /// [`RuleSet`] to the rule's number in those maps.
    pub(crate) fn verdict(self, number: impl FnOnce(usize) -> u32) -> Verdict {
        let (action, position) = match self {
            Self::Open => return Verdict::OPEN,
            Self::Host => return Verdict::HOST,
            Self::Allowed(position) => (Verdict::ALLOW, position),
            Self::Audited(position) => (Verdict::AUDIT, position),
            Self::Denied(position) => (Verdict::DENY, position),
        };
        Verdict {
            action,
            rule: number(position),
        }
    }
}

/// Properties on which the rule set of a container depends: direction, documents,
/// [`RuleSet::readings`], the ports that the container and its image name, and
/// [`Workload::egress`].
pub(crate) type RuleSetKey = (
    Direction,
    BTreeSet<DocumentId>,
    BTreeSet<Vec<SelectorMatch>>,
    [BTreeSet<(String, Port)>; 2],
    Option<String>,
);

/// Rules of one container for one direction, in the order of evaluation.
pub struct RuleSet<'a> {
    pub(crate) world: &'a World,
    pub(crate) subject: &'a Workload,
    pub(crate) direction: Direction,
    pub(crate) rules: Vec<PlacedRule<'a>>,
    /// Possible interpretations of the rules, one for each namespace that the container may be in.
    /// Each lists, per rule, whether the rule's document then selects the container. An empty list
    /// means that all do, which is the only case unless the container has labels from its image.
    pub(crate) readings: BTreeSet<Vec<SelectorMatch>>,
}

impl<'a> RuleSet<'a> {
    /// Collects the rules that apply to `subject` in one direction, including those in audit mode.
    #[must_use]
    pub fn new(world: &'a World, subject: &'a Workload, direction: Direction) -> Self {
        Self::of_documents(
            world,
            subject,
            direction,
            world.policies().chain(world.sandbox_of(subject)),
        )
    }

    /// Collects the enforced rules for a connection that this host forwards. Rules from the
    /// `weave.egress` label are left out, because they refer to destinations before translation and
    /// the container's port has already applied them.
    pub(crate) fn for_forwarding(
        world: &'a World,
        subject: &'a Workload,
        direction: Direction,
    ) -> Self {
        let enforced = world.policies().filter(|document| !document.is_audit);
        Self::of_documents(world, subject, direction, enforced)
    }

    /// Like [`Self::for_forwarding`], but includes the rules in audit mode, so that explanations
    /// can mention them.
    pub(crate) fn for_forwarding_with_audit(
        world: &'a World,
        subject: &'a Workload,
        direction: Direction,
    ) -> Self {
        Self::of_documents(world, subject, direction, world.policies())
    }

    fn of_documents(
        world: &'a World,
        subject: &'a Workload,
        direction: Direction,
        documents: impl Iterator<Item = &'a Arc<Document>>,
    ) -> Self {
        let documents = documents.filter(|document| world.is_subject(document, subject));
        let mut rules: Vec<_> = (world
            .quarantines_of(subject)
            .chain(documents.map(|document| &**document)))
        .flat_map(|document| PlacedRule::all(document, direction))
        .collect();
        rules.sort_by_key(PlacedRule::order);

        let readings = subject
            .namespaces()
            .map(|namespace| {
                let matches = rules
                    .iter()
                    .filter_map(|placed| placed.document.policy.as_ref())
                    .map(|policy| world.selects_in(&policy.subject, subject, namespace));
                if subject.inherited.is_empty()
                    || matches.clone().all(|found| found == SelectorMatch::Yes)
                {
                    Vec::new()
                } else {
                    matches.collect()
                }
            })
            .collect();

        Self {
            world,
            subject,
            direction,
            readings,
            rules,
        }
    }

    /// Returns the rules of a document for one direction, as if it selected `subject`.
    pub(crate) fn of_document(
        world: &'a World,
        subject: &'a Workload,
        direction: Direction,
        document: &'a Document,
    ) -> Self {
        let mut rules: Vec<_> = PlacedRule::all(document, direction).collect();
        rules.sort_by_key(PlacedRule::order);

        Self {
            world,
            subject,
            direction,
            rules,
            readings: [Vec::new()].into(),
        }
    }

    /// Returns a key that is equal for containers whose rules have the same effect.
    pub(crate) fn key(&self) -> RuleSetKey {
        let documents: BTreeSet<&DocumentId> = self
            .rules
            .iter()
            .map(|placed| &placed.document.id)
            .collect();
        let uses_names = self.direction == Direction::Ingress
            && self.rules.iter().any(PlacedRule::has_named_ports);
        let ports = if uses_names {
            [
                self.subject.ports.clone(),
                self.subject.inherited.ports.clone(),
            ]
        } else {
            Default::default()
        };

        (
            self.direction,
            documents.into_iter().cloned().collect(),
            self.readings.clone(),
            ports,
            self.subject.egress.clone(),
        )
    }

    /// Evaluates a connection with the address `remote` and the destination port `port`.
    #[must_use]
    pub fn decide(&self, remote: IpAddr, port: Port) -> Decision {
        self.decide_for(&self.world.remote(remote), port)
    }

    /// Like [`Self::decide`], for a container that has resolved `names` to this address.
    #[must_use]
    pub fn decide_by_name(&self, remote: IpAddr, names: &[String], port: Port) -> Decision {
        self.decide_for(
            &RemoteEnd {
                names,
                ..self.world.remote(remote)
            },
            port,
        )
    }

    /// Returns the positions of the rules whose peers may include `remote`.
    pub(crate) fn about(&self, remote: &RemoteEnd<'_>) -> impl Iterator<Item = usize> + Clone {
        (0..self.rules.len()).filter(move |position| {
            let peers = &self.rules[*position].rule.peers;
            peers.is_empty()
                || peers
                    .iter()
                    .any(|peer| self.world.matches(peer, remote) != SelectorMatch::No)
        })
    }

    pub(crate) fn decide_for(&self, remote: &RemoteEnd<'_>, port: Port) -> Decision {
        if self.direction == Direction::Ingress && remote.is_host {
            return Decision::Host;
        }

        let matching = self.about(remote).filter(|position| {
            let ranges = self.rules[*position].ports(self.subject, remote);
            ranges.iter().any(|range| range.contains(&port.index()))
        });
        self.first_match(matching, remote, port.index())
    }

    /// Evaluates a connection with `remote`. `matching` lists the positions of the rules that may
    /// match it, in ascending order, and `port` is a [`Port::index`].
    ///
    /// Only rules of [`Tier::Admin`] can apply to an exempt port. If labels from an image make the
    /// result uncertain, the strictest possible result is returned.
    pub(crate) fn first_match(
        &self,
        matching: impl Iterator<Item = usize> + Clone,
        remote: &RemoteEnd<'_>,
        port: u32,
    ) -> Decision {
        let is_exempt = self.direction == Direction::Egress
            && remote
                .exempt_ports()
                .iter()
                .any(|ports| ports.contains(&port));
        let [enforced, with_audit] =
            [AuditTreatment::Ignored, AuditTreatment::Included].map(|audited| {
                self.readings
                    .iter()
                    .map(|reading| {
                        self.decide_in(reading, matching.clone(), remote, is_exempt, audited)
                    })
                    .max()
                    .unwrap_or(Decision::Open)
            });

        match (enforced, with_audit) {
            (denied @ Decision::Denied(_), _) => denied,
            (_, Decision::Denied(position)) => Decision::Audited(position),
            (allowed, _) => allowed,
        }
    }

    /// Walks through the matching rules for one of the `readings`, and returns their decision.
    fn decide_in(
        &self,
        reading: &[SelectorMatch],
        matching: impl Iterator<Item = usize>,
        remote: &RemoteEnd<'_>,
        is_exempt: bool,
        audited: AuditTreatment,
    ) -> Decision {
        let is_checked_later = remote.exemption.is_some_and(EgressExemption::is_translated);
        // `passed` is the tier whose remaining rules are certainly skipped, and `maybe_passed` the
        // tier whose remaining rules may be.
        let mut passed = None;
        let mut maybe_passed = None;
        // Selectors that may select the container, and whose rules have accepted the connection.
        // Later denials with the same selector can be skipped: either it matches and has accepted
        // already, or it does not match at all.
        let mut accepted = Vec::new();
        let mut decision = Decision::Open;

        for position in matching {
            let placed @ PlacedRule { document, rule, .. } = &self.rules[position];
            let selects = reading.get(position).copied().unwrap_or(SelectorMatch::Yes);
            let subject = document.policy.as_ref().map(|policy| &policy.subject);
            let is_ignored = document.is_audit && audited == AuditTreatment::Ignored;

            match rule.action {
                _ if is_exempt && (is_checked_later || rule.tier != Tier::Admin) => {
                    decision = decision.max(Decision::Host)
                }
                _ if is_ignored || passed == Some(rule.tier) => {}
                _ if selects == SelectorMatch::No || accepted.contains(&subject) => {}
                PolicyAction::Deny => return Decision::Denied(position),
                PolicyAction::Pass
                    if selects == SelectorMatch::Yes && self.is_certain(placed, remote) =>
                {
                    passed = Some(rule.tier);
                }
                PolicyAction::Pass => maybe_passed = Some(rule.tier),
                PolicyAction::Accept if !self.is_certain(placed, remote) => {}
                PolicyAction::Accept => {
                    decision = Decision::Allowed(position);
                    match (
                        selects == SelectorMatch::Yes,
                        maybe_passed == Some(rule.tier),
                    ) {
                        (true, false) => break,
                        (true, true) => passed = Some(rule.tier),
                        (false, false) => accepted.push(subject),
                        (false, true) => {}
                    }
                }
            }
        }

        decision
    }

    /// Given a rule that may match a connection, returns whether it matches without relying on any
    /// label from an image.
    pub(crate) fn is_certain(&self, placed: &PlacedRule<'_>, remote: &RemoteEnd<'_>) -> bool {
        let peers = &placed.rule.peers;
        let destination = placed.destination(self.subject, remote);
        let may_use_inherited_port = placed.rule.action != PolicyAction::Accept
            && placed.has_named_ports()
            && destination.is_some_and(|workload| !workload.inherited.ports.is_empty());

        let is_plain = remote
            .workload
            .is_none_or(|workload| workload.inherited.is_empty());

        !may_use_inherited_port
            && (peers.is_empty()
                || is_plain
                || peers
                    .iter()
                    .any(|peer| self.world.matches(peer, remote) == SelectorMatch::Yes))
    }
}
