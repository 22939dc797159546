//! Divides the address blocks of rules into classes that no rule tells apart. A rule with thousands
//! of blocks then needs the map entries of its ports only once.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::block::AddressBlock;
use crate::document::{Rule, RulePeer};

/// Maximum number of times that blocks are visited. Beyond it, each is a class of its own.
const MAX_VISITS: usize = 1 << 23;

/// Returns the first block of the class of each of `blocks`, which are those of `rules`.
pub(super) fn representatives<'a>(
    blocks: &BTreeSet<AddressBlock>,
    rules: impl Iterator<Item = &'a Rule>,
) -> BTreeMap<AddressBlock, AddressBlock> {
    let mut classes: BTreeMap<_, usize> = blocks.iter().map(|block| (*block, 0)).collect();
    let mut visits = 0;

    // Each group splits every class into the blocks that lie in the group, and the others.
    for group in rules.flat_map(groups).collect::<HashSet<_>>() {
        let first_new = visits + 1;
        let mut successors = HashMap::new();
        for outer in group {
            for (block, class) in classes.range_mut(outer..=outer.last()) {
                visits += 1;
                if outer.contains(*block) && *class < first_new {
                    *class = *successors.entry(*class).or_insert(visits);
                }
            }

            if visits > MAX_VISITS {
                return blocks.iter().map(|block| (*block, *block)).collect();
            }
        }
    }

    let mut firsts = HashMap::new();
    classes
        .into_iter()
        .map(|(block, class)| (block, *firsts.entry(class).or_insert(block)))
        .collect()
}

/// Returns lists of blocks such that the rule asks only whether an address lies in a list.
fn groups(rule: &Rule) -> Vec<Vec<AddressBlock>> {
    let mut plain = Vec::new();
    let mut groups = Vec::new();
    for peer in &rule.peers {
        match peer {
            RulePeer::Addresses { block, except } if except.is_empty() => plain.push(*block),
            RulePeer::Addresses { block, except } => groups.extend([vec![*block], except.clone()]),
            _ => {}
        }
    }

    groups.push(plain);
    groups
}
