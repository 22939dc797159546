//! Divides all addresses into identities, which are groups of addresses that this host's rules
//! treat alike.
//!
//! `IdentityCriteria` collects the address blocks and label keys that rules refer to. `Identities`
//! then assigns an identity to each address.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use weave_common::policy::AddressIdentity;

use super::numbering::Numbering;
use super::{MAX_WORK, TooLarge, classes};
use crate::Direction;
use crate::block::AddressBlock;
use crate::document::RulePeer;
use crate::rules::{PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{InheritedFromImage, Labels, Workload};
use crate::world::{EgressExemption, RemoteEnd, World};

/// Properties that all addresses of an identity share.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct IdentityProperties {
    /// Class of the smallest block of the rules that contains the addresses.
    block: AddressBlock,
    /// The same for each of the [`RemoteEnd::aliases`].
    aliases: Vec<AddressBlock>,
    /// Container without its name, and without labels that no rule asks for.
    workload: Option<Workload>,
    node: Option<Labels>,
    is_host: bool,
    exemption: Option<EgressExemption>,
}

/// The address blocks and label keys that this host's rules use to distinguish addresses.
#[derive(Default)]
pub(super) struct IdentityCriteria {
    blocks: BTreeSet<AddressBlock>,
    /// First block of the class of each of `blocks`.
    classes: BTreeMap<AddressBlock, AddressBlock>,
    /// Prefix lengths of `blocks`.
    lengths: BTreeSet<u8>,
    /// Keys of labels.
    keys: BTreeSet<String>,
}

impl IdentityCriteria {
    /// Adds the criteria of a rule set. Returns false, without a change, if there would be more
    /// than `limit` blocks.
    pub(super) fn add(&mut self, set: &RuleSet<'_>, limit: usize) -> bool {
        let mut blocks = BTreeSet::from([AddressBlock::IPV4, AddressBlock::IPV6]);
        let mut keys = Vec::new();
        for peer in set.rules.iter().flat_map(|placed| &placed.rule.peers) {
            match peer {
                RulePeer::Addresses { block, except } => {
                    blocks.extend(except.iter().chain([block]))
                }
                RulePeer::Pods(pods) => keys.extend(&pods.labels.0),
                RulePeer::Nodes(labels) => keys.extend(&labels.0),
                RulePeer::Domain(_) | RulePeer::Unsupported => {}
            }
        }

        blocks.retain(|block| !self.blocks.contains(block));
        let fits = self.blocks.len() + blocks.len() <= limit;
        if fits {
            self.lengths.extend(blocks.iter().map(|block| block.len));
            self.blocks.extend(blocks);
            self.keys
                .extend(keys.into_iter().map(|requirement| requirement.key.clone()));
        }
        fits
    }

    /// Completes the criteria, after these rule sets have been added.
    pub(super) fn classify<'a>(&mut self, sets: impl Iterator<Item = &'a RuleSet<'a>>) {
        let rules = sets.flat_map(|set| &set.rules).map(|placed| placed.rule);
        self.classes = classes::representatives(&self.blocks, rules);
    }

    /// Returns whether a rule names exactly this block, which then needs a map entry even if no
    /// container has the address.
    pub(super) fn names(&self, block: AddressBlock) -> bool {
        self.blocks.contains(&block)
    }

    /// Returns the labels that some rule asks for.
    fn relevant_labels(&self, labels: &Labels) -> Labels {
        labels
            .iter()
            .filter(|(key, _)| self.keys.contains(*key))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the class of the smallest block of the rules that contains these addresses.
    fn enclosing_block(&self, addresses: AddressBlock) -> AddressBlock {
        self.lengths
            .range(..=addresses.len)
            .rev()
            .find_map(|len| self.classes.get(&addresses.widen(*len)).copied())
            .unwrap_or(AddressBlock::IPV6)
    }

    pub(super) fn properties(&self, remote: &RemoteEnd<'_>) -> IdentityProperties {
        IdentityProperties {
            block: self.enclosing_block(remote.addresses),
            aliases: remote
                .aliases
                .iter()
                .map(|alias| self.enclosing_block((*alias).into()))
                .collect(),
            workload: remote.workload.map(|workload| Workload {
                name: String::new(),
                egress: None,
                namespace: workload.namespace.clone(),
                labels: self.relevant_labels(&workload.labels),
                ports: workload.ports.clone(),
                inherited: InheritedFromImage {
                    labels: self.relevant_labels(&workload.inherited.labels),
                    namespaces: workload.inherited.namespaces.clone(),
                    keeps_project: workload.inherited.keeps_project,
                    ports: workload.inherited.ports.clone(),
                },
            }),
            node: remote.node.map(|labels| self.relevant_labels(labels)),
            is_host: remote.is_host,
            exemption: remote.exemption,
        }
    }
}

pub(super) struct Identities<'a> {
    world: &'a World,
    pub(super) addresses: BTreeMap<AddressBlock, AddressIdentity>,
    /// One member of each identity.
    pub(super) representatives: BTreeMap<u32, RemoteEnd<'a>>,
    /// Identities of containers, nodes and this host.
    pub(super) known: BTreeSet<u32>,
    /// Cache of the identities that each peer of a rule matches.
    matched: HashMap<&'a RulePeer, BTreeSet<u32>>,
}

impl<'a> Identities<'a> {
    pub(super) fn new(
        world: &'a World,
        criteria: &IdentityCriteria,
        numbering: &mut Numbering<IdentityProperties>,
    ) -> Self {
        let mut addresses = BTreeMap::new();
        let mut representatives = BTreeMap::new();
        let mut add = |remote: RemoteEnd<'a>, owner| {
            let identity = numbering.number(criteria.properties(&remote));
            addresses.insert(remote.addresses, AddressIdentity { identity, owner });
            representatives.entry(identity).or_insert(remote);
            identity
        };

        let mut known = BTreeSet::new();
        for block in criteria.blocks.iter().chain(world.limited.keys()) {
            let remote = world.unlabelled(*block);
            let identity = add(remote, 0);
            known.extend(remote.workload.map(|_| identity));
        }

        let containers = world.owners.keys().chain(world.secondary.keys());
        for address in containers.chain(world.nodes.keys()).chain(&world.host) {
            known.insert(add(world.remote(*address), world.owner(*address)));
        }

        Self {
            world,
            addresses,
            representatives,
            known,
            matched: HashMap::new(),
        }
    }

    /// Returns the identities that a rule set may treat differently from unknown addresses, each
    /// with the positions of the rules whose peers may match it.
    pub(super) fn named_by(
        &mut self,
        set: &RuleSet<'a>,
    ) -> Result<BTreeMap<u32, BTreeSet<usize>>, TooLarge> {
        let mut named: BTreeMap<u32, BTreeSet<usize>> = BTreeMap::new();
        if set.direction == Direction::Egress {
            let uses_names = set.rules.iter().any(PlacedRule::has_named_ports);
            let special = self
                .known
                .iter()
                .filter(|identity| uses_names || self.representatives[identity].is_host);
            named.extend(special.map(|identity| (*identity, BTreeSet::new())));
        }

        let mut work = 0;
        for (position, placed) in set.rules.iter().enumerate() {
            for peer in &placed.rule.peers {
                let matched = self.matched_by(peer);
                work += matched.len();
                if work > MAX_WORK {
                    return Err(TooLarge);
                }

                for identity in matched {
                    named.entry(*identity).or_default().insert(position);
                }
            }
        }

        Ok(named)
    }

    fn matched_by(&mut self, peer: &'a RulePeer) -> &BTreeSet<u32> {
        self.matched.entry(peer).or_insert_with(|| {
            let world = self.world;
            let matches = |remote: &RemoteEnd<'_>| world.matches(peer, remote) != SelectorMatch::No;
            let RulePeer::Addresses { block, .. } = peer else {
                let known = self.known.iter().copied();
                return known
                    .filter(|identity| matches(&self.representatives[identity]))
                    .collect();
            };

            // The representative of an identity may lie in another block of the same rule.
            let inside = self.addresses.range(*block..=block.last());
            let inside = inside.map(|(addresses, _)| RemoteEnd::outside(*addresses));
            let bridges = world.bridges.keys().map(|bridge| world.remote(*bridge));
            inside
                .chain(bridges)
                .filter(matches)
                .filter_map(|remote| Some(self.addresses.get(&remote.addresses)?.identity))
                .collect()
        })
    }
}
