//! Policy compiler: translates a snapshot of policies and containers ([`World`]) into the contents
//! of the BPF maps.
//!
//! Addresses that all rules treat alike share an *identity*, and containers that are selected by
//! the same documents share a *rule set*. `PolicyCompiler` resolves the order of the rules in
//! advance, so the kernel needs at most two lookups however many rules there are.

mod classes;
mod identities;
mod numbering;
mod ranges;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use weave_common::MAX_SOURCES;
use weave_common::policy::{AddressIdentity, MAX_ADDRESSES, MAX_RULES, PortRules, Verdict};
use weave_mesh::reconcile::hash;

use crate::block::AddressBlock;
use crate::document::{Document, DocumentId, PolicyAction, RulePeer, Tier};
use crate::rules::{ALL_PORTS, Decision, PlacedRule, RuleSet, RuleSetKey};
use crate::workload::{Port, Workload};
use crate::world::{RemoteEnd, World};
use crate::{Direction, PolicyError};
use identities::{Identities, IdentityCriteria, IdentityProperties};
use numbering::Numbering;
use ranges::PortDecisions;

/// Contents of one bank of the BPF maps. The maps have two banks: one is in use while the other is
/// written.
#[derive(Debug, Default, PartialEq)]
pub struct PolicyTables {
    /// Rule sets by the interface index of a port. Ports of containers with unknown labels are
    /// missing.
    pub ports: BTreeMap<u32, PortRules>,
    pub addresses: BTreeMap<AddressBlock, AddressIdentity>,
    pub verdicts: BTreeMap<PortPrefix, Verdict>,
    /// Names of the rules, by [`Verdict::rule`].
    pub rules: BTreeMap<u32, RuleName>,
    /// Interface indices of the ports whose rules do not fit, and which are closed in that
    /// direction.
    pub too_large: BTreeSet<u32>,
}

/// Changes of [`PolicyTables::addresses`]; `None` removes an entry.
pub type AddressChanges = Vec<(AddressBlock, Option<AddressIdentity>)>;
type Verdicts = BTreeMap<PortPrefix, Verdict>;

/// Maximum number of map entries for one rule set. It limits the time spent compiling one tenant's
/// policies.
pub const MAX_SET_ENTRIES: usize = MAX_RULES as usize / 4;
/// Maximum number of map entries for all rule sets together. The rest of the map is reserved for
/// the deny-all entries of rule sets that don't fit.
const MAX_ENTRIES: usize = MAX_RULES as usize - 2 * MAX_SOURCES as usize;
/// Maximum number of address blocks in all rules. The rest of the address map is reserved for
/// containers and nodes.
const MAX_BLOCKS: usize = MAX_ADDRESSES as usize / 2;

/// Maximum number of matches between identities and rules, and between those and ports, that are
/// evaluated for one rule set. It bounds time and memory where few entries would result.
const MAX_WORK: usize = 1 << 22;
/// Maximum number of rules in each direction of a document that a user applies.
const MAX_DOCUMENT_RULES: usize = 16_384;

/// Ports with a common verdict for one rule set and identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortPrefix {
    pub rule_set: u32,
    pub identity: u32,
    pub first: Port,
    /// Length of the prefix: up to 8 bits of the protocol, then 16 of the port.
    pub bits: u8,
}

/// Identifies a rule in counters and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleName {
    pub document: DocumentId,
    /// Name within the document, for example `ingress rule 2`.
    pub rule: String,
    pub is_audit: bool,
    pub denies: bool,
}

/// A rule set has more than [`MAX_SET_ENTRIES`].
struct TooLarge;

/// Checks that a document alone fits into the kernel. Otherwise it would close its containers.
///
/// # Errors
/// The limit that the document exceeds.
pub fn check_size(document: &Document) -> Result<(), PolicyError> {
    let (world, subject) = (World::default(), Workload::default());
    let id = || document.id.clone();

    for direction in Direction::BOTH {
        let set = RuleSet::of_document(&world, &subject, direction, document);
        let written = set
            .rules
            .iter()
            .filter(|placed| placed.rule.tier != Tier::Isolation);
        if written.count() > MAX_DOCUMENT_RULES {
            return Err(PolicyError::TooManyRules(id(), MAX_DOCUMENT_RULES));
        }

        let mut criteria = IdentityCriteria::default();
        let fits = criteria.add(&set, MAX_BLOCKS) && {
            criteria.classify([&set].into_iter());
            let mut identities = Identities::new(&world, &criteria, &mut Numbering::default());
            PolicyTables::default()
                .verdicts_of(0, &set, &mut identities)
                .is_ok()
        };
        if !fits {
            return Err(PolicyError::TooManyEntries(id(), MAX_SET_ENTRIES));
        }
    }

    Ok(())
}

/// Compiler. It keeps the numbers of identities and rule sets, so that a small change touches few
/// entries.
#[derive(Default)]
pub struct PolicyCompiler {
    identities: Numbering<IdentityProperties>,
    rule_sets: Numbering<RuleSetKey>,
    /// Criteria of the latest compilation.
    criteria: IdentityCriteria,
}

impl PolicyCompiler {
    /// Returns an incremental update for `tables`, which the latest compilation produced from
    /// `earlier`. Returns `None` if a full compilation is needed. An update is only possible if
    /// nothing but remote containers has changed, and each of them fits an existing identity.
    #[must_use]
    pub fn changes(
        &self,
        tables: &PolicyTables,
        earlier: &World,
        world: &World,
    ) -> Option<AddressChanges> {
        let changed = world.changed_owners(earlier)?;

        // Without rules, no address has an entry.
        if tables.addresses.is_empty() {
            return Some(AddressChanges::default());
        }
        changed
            .into_iter()
            .map(|address| self.address_change(world, address))
            .collect()
    }

    /// Returns the new entry of one address, or `None` if the address needs an identity that does
    /// not exist yet.
    fn address_change(
        &self,
        world: &World,
        address: std::net::IpAddr,
    ) -> Option<(AddressBlock, Option<AddressIdentity>)> {
        let remote = world.remote(address);
        let is_known =
            world.owners.contains_key(&address) || remote.node.is_some() || remote.is_host;
        if !is_known && !self.criteria.names(remote.addresses) {
            return Some((remote.addresses, None));
        }

        let identity = self.identities.get(&self.criteria.properties(&remote))?;
        let owner = world.owner(address);
        Some((remote.addresses, Some(AddressIdentity { identity, owner })))
    }

    /// Compiles a snapshot into tables. If the rules do not fit into the maps, the largest rule
    /// sets are replaced by ones that deny everything.
    pub fn compile(&mut self, world: &World) -> PolicyTables {
        self.identities.begin_round();
        self.rule_sets.begin_round();

        let mut tables = PolicyTables::default();
        let sets = self.assign_rule_sets(world, &mut tables);
        if sets.is_empty() {
            return tables;
        }

        let mut sets: Vec<_> = sets.into_iter().collect();
        sets.sort_by_cached_key(|(_, set)| {
            set.rules
                .iter()
                .map(|placed| placed.rule.peers.len())
                .sum::<usize>()
        });

        self.criteria = IdentityCriteria::default();
        let fitting: Vec<_> = sets
            .iter()
            .filter(|(_, set)| self.criteria.add(set, MAX_BLOCKS))
            .collect();
        self.criteria.classify(fitting.iter().map(|(_, set)| set));

        let mut identities = Identities::new(world, &self.criteria, &mut self.identities);
        let mut compiled = BTreeMap::new();
        let mut entries = 0;
        for (number, set) in fitting {
            if let Ok(verdicts) = tables.verdicts_of(*number, set, &mut identities) {
                entries += verdicts.len();
                compiled.insert((verdicts.len(), *number), verdicts);
            }
            while entries > MAX_ENTRIES {
                entries -= compiled.pop_last().map_or(entries, |((size, _), _)| size);
            }
        }

        let done: BTreeSet<_> = compiled.keys().map(|(_, number)| *number).collect();
        tables.verdicts = compiled.into_values().flatten().collect();
        for (number, set) in sets.iter().filter(|(number, _)| !done.contains(number)) {
            tables.close(*number, set);
        }

        tables.addresses = identities.addresses;
        // Link-local addresses are treated like unreadable frames. Otherwise a container could use
        // its link-local address to escape a rule that denies it by its labels.
        let unreadable = AddressIdentity {
            identity: AddressIdentity::UNREADABLE,
            owner: 0,
        };

        tables
            .addresses
            .entry(AddressBlock::LINK_LOCAL)
            .or_insert(unreadable);

        tables
    }

    /// Adds each labelled port to `tables`, with the numbers of its rule sets. Returns those rule
    /// sets by number.
    fn assign_rule_sets<'a>(
        &mut self,
        world: &'a World,
        tables: &mut PolicyTables,
    ) -> BTreeMap<u32, RuleSet<'a>> {
        let mut sets = BTreeMap::new();
        let mut by_labels = HashMap::new();
        for (ifindex, port) in &world.ports {
            let Some(workload) = port.workload.as_deref() else {
                continue;
            };

            let key = (
                &workload.namespace,
                &workload.labels,
                &workload.ports,
                &workload.inherited,
                &workload.egress,
                world
                    .quarantines_of(workload)
                    .next()
                    .map(|document| &document.id),
            );
            let rule_sets = *by_labels.entry(key).or_insert_with(|| {
                Direction::BOTH.map(|direction| {
                    self.number(RuleSet::new(world, workload, direction), &mut sets)
                })
            });

            let rules = PortRules {
                rule_sets,
                netns_id: port.netns_id.unwrap_or(-1),
                grace_until_s: 0,
                is_secondary: port.secondary.is_some().into(),
                is_sandbox: workload.egress.is_some().into(),
            };
            tables.ports.insert(*ifindex, rules);
        }

        sets
    }

    /// Returns the number of a rule set, and adds it to `sets` if it is new.
    fn number<'a>(&mut self, set: RuleSet<'a>, sets: &mut BTreeMap<u32, RuleSet<'a>>) -> u32 {
        if set.rules.is_empty() {
            return PortRules::OPEN;
        }
        let number = self.rule_sets.number(set.key());
        sets.entry(number).or_insert(set);
        number
    }
}

impl PolicyTables {
    /// Returns the extra verdicts that apply after a container has resolved the domain `names` to
    /// `address`. Each comes with its first port and prefix length, as in [`PortPrefix`].
    #[must_use]
    pub fn named_verdicts(
        &self,
        set: &RuleSet<'_>,
        address: std::net::IpAddr,
        names: &[String],
    ) -> Vec<(Port, u8, Verdict)> {
        let [plain, named] = [&[], names].map(|names| {
            let remote = RemoteEnd {
                names,
                ..set.world.remote(address)
            };
            PortDecisions::new(set, &remote, set.about(&remote))
        });

        let mut verdicts = Vec::new();
        for (ports, decision) in named.differences(&plain) {
            let verdict = decision.verdict(|position| self.number_of(&set.rules[position]).0);
            verdicts.extend(ranges::prefixes(ports).map(|(first, bits)| (first, bits, verdict)));
        }
        verdicts
    }

    /// Replaces a rule set that does not fit by one that denies everything. Documents in audit mode
    /// still deny nothing.
    fn close(&mut self, rule_set: u32, set: &RuleSet<'_>) {
        let is_enforced = set.rules.iter().any(|placed| !placed.document.is_audit);
        let everything = PortPrefix {
            rule_set,
            identity: AddressIdentity::ANYONE,
            first: Port::from_index(0),
            bits: 0,
        };
        let verdict = if is_enforced {
            Verdict::TOO_LARGE
        } else {
            Verdict::OPEN
        };
        self.verdicts.insert(everything, verdict);

        let users = self
            .ports
            .iter()
            .filter(|(_, port)| is_enforced && port.rule_sets.contains(&rule_set));
        self.too_large.extend(users.map(|(ifindex, _)| *ifindex));
    }

    fn verdicts_of<'a>(
        &mut self,
        rule_set: u32,
        set: &RuleSet<'a>,
        identities: &mut Identities<'a>,
    ) -> Result<Verdicts, TooLarge> {
        let numbers: Vec<u32> = set
            .rules
            .iter()
            .map(|placed| self.name_rule(placed))
            .collect();
        let mut output = SetVerdicts {
            rule_set,
            numbers,
            verdicts: Verdicts::new(),
        };

        let outside = RemoteEnd::outside(AddressBlock::IPV6);
        // If a frame's addresses or ports cannot be read, every rule that denies is assumed to
        // match it.
        let denying = positions_where(set, |placed| placed.rule.action == PolicyAction::Deny);
        let unreadable = set.first_match(denying, &outside, ALL_PORTS.start);
        output.add(AddressIdentity::UNREADABLE, ALL_PORTS, unreadable)?;

        let for_anyone: Vec<usize> =
            positions_where(set, |placed| placed.rule.peers.is_empty()).collect();
        let anyone = PortDecisions::new(set, &outside, for_anyone.iter().copied());
        let otherwise = anyone.at(ALL_PORTS.start);
        output.add(AddressIdentity::ANYONE, ALL_PORTS, otherwise)?;
        for (ports, decision) in anyone.differences(&PortDecisions::uniform(otherwise)) {
            output.add(AddressIdentity::ANYONE, ports, decision)?;
        }

        let mut named = BTreeMap::new();
        let mut work = 0;
        for (identity, positions) in identities.named_by(set)? {
            let matching = positions.iter().chain(&for_anyone).copied();
            let ports = matching
                .clone()
                .map(|at| set.rules[at].rule.ports.len().max(1));
            work += ports.sum::<usize>();
            if work > MAX_WORK {
                return Err(TooLarge);
            }

            let decisions =
                PortDecisions::new(set, &identities.representatives[&identity], matching);
            for (ports, decision) in decisions.differences(&anyone) {
                output.add(identity, ports, decision)?;
            }
            named.insert(identity, decisions);
        }

        if set.direction != Direction::Egress {
            return Ok(output.verdicts);
        }

        // A flooded frame reaches every container, so deny it on any port where a rule explicitly
        // denies one of them.
        for identity in identities.known.iter() {
            let is_excepted = is_excepted(set, identities.representatives[identity].addresses);
            for (ports, decision) in named.get(identity).unwrap_or(&anyone).ranges() {
                if let Decision::Denied(position) = decision
                    && (is_excepted || set.rules[position].rule.tier != Tier::Isolation)
                {
                    output.add(AddressIdentity::EVERYONE, ports, decision)?;
                }
            }
        }

        Ok(output.verdicts)
    }

    /// Adds a rule to [`Self::rules`], and returns its number.
    fn name_rule(&mut self, placed: &PlacedRule<'_>) -> u32 {
        let (number, name) = self.number_of(placed);
        self.rules.insert(number, name);
        number
    }

    /// Returns the number and name of a rule. The number is a hash of the name, so that counters
    /// survive a restart.
    fn number_of(&self, placed: &PlacedRule<'_>) -> (u32, RuleName) {
        let name = RuleName {
            document: placed.document.id.clone(),
            rule: placed.label(),
            is_audit: placed.document.is_audit,
            denies: placed.rule.action == PolicyAction::Deny,
        };

        let mut number = hash(format!("{placed} {}", name.is_audit).as_bytes()) as u32;
        loop {
            number = (number.wrapping_add(1) & !Verdict::ISOLATION).max(Verdict::FIRST_RULE);
            if placed.rule.tier == Tier::Isolation {
                number |= Verdict::ISOLATION;
            }
            if self.rules.get(&number).is_none_or(|taken| *taken == name) {
                return (number, name);
            }
        }
    }
}

/// Collects the map entries of one rule set.
struct SetVerdicts {
    rule_set: u32,
    /// Number of each rule, by its position in the set.
    numbers: Vec<u32>,
    verdicts: Verdicts,
}

impl SetVerdicts {
    /// Adds the entries for a range of ports. Fails if the rule set now has too many entries.
    fn add(
        &mut self,
        identity: u32,
        ports: Range<u32>,
        decision: Decision,
    ) -> Result<(), TooLarge> {
        let verdict = decision.verdict(|position| self.numbers[position]);
        for (first, bits) in ranges::prefixes(ports) {
            let prefix = PortPrefix {
                rule_set: self.rule_set,
                identity,
                first,
                bits,
            };
            self.verdicts.insert(prefix, verdict);
        }

        if self.verdicts.len() > MAX_SET_ENTRIES {
            return Err(TooLarge);
        }
        Ok(())
    }
}

/// Returns the positions of the rules in `set` for which `wanted` is true.
fn positions_where(
    set: &RuleSet<'_>,
    wanted: fn(&PlacedRule<'_>) -> bool,
) -> impl Iterator<Item = usize> + Clone {
    (0..set.rules.len()).filter(move |at| wanted(&set.rules[*at]))
}

/// Returns whether the `except` of any rule contains these addresses.
fn is_excepted(set: &RuleSet<'_>, addresses: AddressBlock) -> bool {
    set.rules
        .iter()
        .flat_map(|placed| &placed.rule.peers)
        .any(|peer| match peer {
            RulePeer::Addresses { except, .. } => addresses.is_in_any(except),
            _ => false,
        })
}
