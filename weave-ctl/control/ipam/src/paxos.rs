//! Single-decision Paxos among the peers that first divide the allocation range (control.md 1.11).
//!
//! Two differences from Weave Net, neither visible on the wire: Voters are persistent (see
//! [`Voter`]), because a voter that forgets its promises could help to choose a second, different
//! value. And a value is chosen only when a quorum has accepted it *in the same round*, because
//! accepting equal values in different rounds does not bind later rounds.
//!
//! # States
//! A voter has *claimed nothing*, has *promised* a proposal, or has also *accepted* a value. Voters
//! exchange these claims instead of requests and replies, and each sees from them whether a value
//! is *chosen*.
//!
//! # Invariants
//! - A voter accepts no proposal older than its promise.
//! - Accepted values with the same origin are equal.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

/// Maximum number of voters remembered. Each restart of a Weave Net peer creates a new one.
pub(crate) const MAX_NODES: usize = 4096;

/// Identity of a voter: a peer in one of its incarnations. A peer that restarts without a saved
/// [`Voter`] is a new incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId {
    pub(crate) name: PeerName,
    /// Random number of the incarnation.
    pub(crate) uid: u64,
}

/// Numbered proposal, ordered by round, then by proposer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// Number of the round, from 1 (0 means "none" on the wire).
    pub(crate) round: u64,
    pub(crate) proposer: NodeId,
}

/// Accepted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptedValue {
    /// Proposal in which the value was accepted.
    pub(crate) proposal: Proposal,
    /// Peers among which the allocation range will be divided.
    pub(crate) value: Vec<PeerName>,
    /// Proposal that first contained the value. Two values with the same origin are always equal.
    pub(crate) origin: Proposal,
}

/// Published state of a voter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterClaims {
    /// Promise to accept no older proposal.
    pub(crate) promise: Option<Proposal>,
    /// Latest accepted value.
    pub(crate) accepted: Option<AcceptedValue>,
}

/// State of all known voters.
pub(crate) type Nodes = BTreeMap<NodeId, VoterClaims>;

/// Persistent state of this peer as a voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// Incarnation under which the promises were made.
    pub uid: u64,
    /// Promise and accepted value.
    pub claims: VoterClaims,
}

/// One voter's view of the vote, including the last known claims of all other voters.
#[derive(Debug, Clone)]
pub(crate) struct Paxos {
    us: NodeId,
    quorum: usize,
    /// Peers whose votes are required for a decision.
    needed: BTreeSet<PeerName>,
    /// Peers known to be reachable. Other peers get no part of the ring.
    present: BTreeSet<PeerName>,
    nodes: Nodes,
}

impl VoterClaims {
    fn round(&self) -> u64 {
        self.promise.max(self.accepted_in()).map_or(0, |p| p.round)
    }

    /// Returns whether all rounds are at most `last`.
    fn is_within(&self, last: u64) -> bool {
        let origin = self.accepted.as_ref().map_or(0, |a| a.origin.round);
        self.round().max(origin) <= last
    }

    fn accepted_in(&self) -> Option<Proposal> {
        self.accepted.as_ref().map(|a| a.proposal)
    }
}

impl Paxos {
    /// Creates a voter. A restored voter continues under its old incarnation.
    #[must_use]
    pub(crate) fn new(us: NodeId, voter: Option<Voter>) -> Self {
        let mut paxos = Self {
            us,
            quorum: 0,
            needed: BTreeSet::new(),
            present: BTreeSet::new(),
            nodes: Nodes::new(),
        };
        if let Some(voter) = voter {
            paxos.us.uid = voter.uid;
            paxos.nodes.insert(paxos.us, voter.claims);
        }

        paxos
    }

    /// Returns the state of all voters, to be sent to other peers.
    #[must_use]
    pub(crate) fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns the number of votes needed; 0 while this peer only supports other peers' proposals.
    #[must_use]
    pub(crate) fn votes_needed(&self) -> usize {
        self.quorum.max(self.needed.len())
    }

    /// Returns the names of all peers that have voted, including votes from before a restart.
    #[must_use]
    pub(crate) fn voters(&self) -> BTreeSet<PeerName> {
        self.nodes.keys().map(|node| node.name).collect()
    }

    /// Returns the state to save, `None` before the first promise.
    #[must_use]
    pub(crate) fn voter(&self) -> Option<Voter> {
        let claims = self.nodes.get(&self.us)?.clone();
        let uid = self.us.uid;
        Some(Voter { uid, claims })
    }

    /// Requires a decision with at least `quorum` votes, including one of each peer in `needed`.
    pub(crate) fn set_quorum(&mut self, quorum: usize, needed: BTreeSet<PeerName>) {
        self.quorum = quorum;
        self.needed = needed;
    }

    /// Sets the reachable peers; only they get a part of the ring. If the table of voters is half
    /// full, unreachable voters are removed from it.
    pub(crate) fn set_reachable_peers(&mut self, present: BTreeSet<PeerName>) {
        if self.nodes.len() >= MAX_NODES / 2 {
            let us = self.us;
            self.nodes
                .retain(|node, _| *node == us || present.contains(&node.name));
        }
        self.present = present;
    }

    /// Forgets all claims with a round number above `last`, the highest round that an honest peer
    /// can have reached.
    pub(crate) fn drop_claims_after(&mut self, last: u64) {
        self.nodes.retain(|_, claims| claims.is_within(last));
    }

    /// Returns whether these votes are enough for a decision.
    fn is_quorum<'a>(&self, votes: impl Iterator<Item = &'a NodeId>) -> bool {
        let mut count = 0;
        let mut needed = self.needed.clone();
        for vote in votes {
            count += 1;
            needed.remove(&vote.name);
        }

        self.quorum > 0 && count >= self.quorum && needed.is_empty()
    }

    /// Merges the state received from another peer, except claims with a round after `last`.
    /// Returns whether anything was new.
    pub(crate) fn update_until(&mut self, mut received: Nodes, last: u64) -> bool {
        received.retain(|_, claims| claims.is_within(last));
        self.update(received)
    }

    /// Merges the state received from another peer. Returns whether anything was new.
    pub(crate) fn update(&mut self, received: Nodes) -> bool {
        let mut changed = false;
        for (node, theirs) in received {
            let Some(ours) = self.nodes.get_mut(&node) else {
                if self.nodes.len() < MAX_NODES {
                    self.nodes.insert(node, theirs);
                    changed = true;
                }
                continue;
            };

            if theirs.promise > ours.promise {
                ours.promise = theirs.promise;
                changed = true;
            }
            if theirs.accepted_in() > ours.accepted_in() {
                ours.accepted = theirs.accepted;
                changed = true;
            }
        }

        changed
    }

    /// Makes a proposal with a higher round than all known ones.
    pub(crate) fn propose(&mut self) {
        let highest = self
            .nodes
            .values()
            .map(VoterClaims::round)
            .max()
            .unwrap_or(0);
        let proposal = Proposal {
            round: highest.saturating_add(1),
            proposer: self.us,
        };
        self.nodes.entry(self.us).or_default().promise = Some(proposal);

        if self.votes_needed() == 1 {
            self.update_own_claims();
        }
    }

    /// Updates this voter's promise and accepted value. Returns whether they changed.
    pub(crate) fn update_own_claims(&mut self) -> bool {
        let Some(promise) = self.nodes.values().filter_map(|c| c.promise).max() else {
            return false;
        };

        let mut ours = self.nodes.get(&self.us).cloned().unwrap_or_default();
        let before = ours.clone();
        ours.promise = Some(promise);

        if promise.proposer == self.us
            && let Some(value) = self.choose(promise)
        {
            ours.accepted = Some(value);
        }

        let accepted = self.nodes.values().filter_map(|c| c.accepted.as_ref());
        if let Some(same) = accepted.into_iter().find(|a| a.proposal == promise) {
            ours.accepted = Some(same.clone());
        }

        let changed = ours != before;
        self.nodes.insert(self.us, ours);
        changed
    }

    /// Returns the value to accept once a quorum has promised this peer's proposal: the latest
    /// value accepted in that quorum, or else the list of the reachable voters (of all voters if
    /// none is reachable).
    fn choose(&self, promise: Proposal) -> Option<AcceptedValue> {
        let promised = self
            .nodes
            .iter()
            .filter(|(_, c)| c.promise == Some(promise));
        if !self.is_quorum(promised.clone().map(|(node, _)| node)) {
            return None;
        }

        let latest = promised
            .filter_map(|(_, c)| c.accepted.as_ref())
            .max_by_key(|a| a.proposal);
        let (value, origin) = match latest {
            Some(accepted) => (accepted.value.clone(), accepted.origin),
            None => (self.first_owners(), promise),
        };

        Some(AcceptedValue {
            proposal: promise,
            value,
            origin,
        })
    }

    /// Returns the reachable voters, or all voters if none is reachable.
    fn first_owners(&self) -> Vec<PeerName> {
        let voters = self.nodes.keys().map(|node| node.name);
        let reachable: Vec<PeerName> = voters
            .clone()
            .filter(|name| self.present.contains(name))
            .collect();

        if reachable.is_empty() {
            voters.collect()
        } else {
            reachable
        }
    }

    /// Returns the chosen value, if the vote is decided.
    #[must_use]
    pub(crate) fn consensus(&self) -> Option<Vec<PeerName>> {
        let mut accepted: BTreeMap<Proposal, (&AcceptedValue, Vec<&NodeId>)> = BTreeMap::new();
        for (node, claims) in &self.nodes {
            if let Some(value) = claims.accepted.as_ref().filter(|a| !a.value.is_empty()) {
                let (_, votes) = accepted
                    .entry(value.proposal)
                    .or_insert((value, Vec::new()));
                votes.push(node);
            }
        }

        let mut all = accepted.into_values();
        let decided = all.find(|(_, votes)| self.is_quorum(votes.iter().copied()));
        decided.map(|(accepted, _)| accepted.value.clone())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId {
            name: PeerName::from_u64(number).unwrap(),
            uid: 100 + number,
        }
    }

    fn voter(number: u64, quorum: usize) -> Paxos {
        let mut paxos = Paxos::new(node(number), None);
        paxos.set_quorum(quorum, BTreeSet::new());
        paxos
    }

    fn names(numbers: &[u64]) -> Vec<PeerName> {
        numbers
            .iter()
            .map(|n| PeerName::from_u64(*n).unwrap())
            .collect()
    }

    #[test]
    fn alone() {
        let mut paxos = voter(1, 1);
        assert_eq!(paxos.consensus(), None);

        paxos.propose();
        assert_eq!(paxos.consensus(), Some(names(&[1])));

        let claims = &paxos.nodes()[&node(1)];
        assert_eq!(claims.promise.map(|p| p.round), Some(1));
        assert_eq!(
            claims.accepted.as_ref().unwrap().origin,
            claims.promise.unwrap()
        );
    }

    #[test]
    fn two_rounds_of_messages() {
        let mut a = voter(1, 2);
        let mut b = voter(2, 0);
        a.propose();

        assert!(b.update(a.nodes().clone()) && b.update_own_claims());
        assert!(a.update(b.nodes().clone()) && a.update_own_claims());
        assert_eq!(a.consensus(), None);

        assert!(b.update(a.nodes().clone()) && b.update_own_claims());
        assert_eq!(b.consensus(), None, "b does not know the quorum");

        assert!(a.update(b.nodes().clone()));
        assert!(!a.update_own_claims());
        assert_eq!(a.consensus(), Some(names(&[1, 2])));
        assert!(!a.update(b.nodes().clone()), "nothing new");
    }

    #[test]
    fn equal_values_of_different_rounds_are_no_decision() {
        // Voter 1 accepts a value alone; voters 2 and 3 accept another value; then voter 3 proposes
        // the first again.
        let p1 = 1;
        let p2 = 2;
        let p3 = 3;
        let proposal = |round, n| Proposal {
            round,
            proposer: node(n),
        };
        let claims = |promise, accepted, origin, value: &[u64]| VoterClaims {
            promise: Some(promise),
            accepted: Some(AcceptedValue {
                proposal: accepted,
                value: names(value),
                origin,
            }),
        };

        let first = proposal(p1, 1);
        let mut c = voter(3, 2);
        c.update(Nodes::from([
            (node(1), claims(proposal(p3, 3), first, first, &[1, 2])),
            (
                node(2),
                claims(proposal(p2, 2), proposal(p2, 2), proposal(p2, 2), &[2, 3]),
            ),
            (
                node(3),
                claims(proposal(p3, 3), proposal(p3, 3), first, &[1, 2]),
            ),
        ]));

        // No value counts as chosen: voters 1 and 2 could meanwhile have accepted voter 2's value
        // in round 4.
        assert_eq!(c.consensus(), None);
    }

    /// A peer that claims the highest possible round does not stop the vote.
    #[test]
    fn a_poisoned_vote_goes_on() {
        let proposal = |round| Proposal {
            round,
            proposer: node(9),
        };
        let lies = |round| {
            let claims = VoterClaims {
                promise: Some(proposal(round)),
                accepted: None,
            };
            Nodes::from([
                (node(1), claims.clone()),
                (node(2), claims.clone()),
                (node(9), claims),
            ])
        };

        let mut a = voter(1, 2);
        let mut b = voter(2, 2);

        // Simulate state saved by an older version, which did not reject such claims.
        a.update(lies(u64::MAX));
        let second = 1 << 20;
        for (time, round) in [(100 * second, u64::MAX), (101 * second, 101 * second)] {
            for voter in [&mut a, &mut b] {
                voter.update_until(lies(round), time);
                voter.update_own_claims();
            }
        }

        let time = 102 * second;
        a.drop_claims_after(time);
        a.set_reachable_peers([1, 2].map(|n| node(n).name).into());

        // Propose twice, as the allocator does on every tick until a ring exists. The first
        // proposal may be outdated.
        for _ in 0..2 {
            a.propose();
            for _ in 0..3 {
                b.update_until(a.nodes().clone(), time);
                b.update_own_claims();
                a.update_until(b.nodes().clone(), time);
                a.update_own_claims();
            }
        }

        assert_eq!(a.consensus(), Some(names(&[1, 2])));
        assert_eq!(b.consensus(), a.consensus());
    }

    #[test]
    fn nodes_are_bounded() {
        let mut paxos = voter(1, 2);
        let many = (1..=2 * MAX_NODES as u64).map(|n| (node(n), VoterClaims::default()));
        paxos.update(many.collect());
        assert_eq!(paxos.nodes().len(), MAX_NODES);

        let proposal = Proposal {
            round: u64::MAX,
            proposer: node(2),
        };
        let promise = Some(proposal);
        paxos.update(Nodes::from([(
            node(2),
            VoterClaims {
                promise,
                accepted: None,
            },
        )]));

        paxos.propose();
        paxos.update_own_claims();
    }

    /// Under loss, reordering, duplication and restarts, no two voters see different values chosen.
    /// Once messages get through, all voters see the same value.
    #[test]
    fn never_two_values() {
        for seed in 0..300 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let count = rng.random_range(2..=5u64);
            let quorum = count as usize / 2 + 1;
            let mut voters: Vec<Paxos> = (1..=count).map(|n| voter(n, quorum)).collect();
            let mut in_flight: Vec<(usize, Nodes)> = Vec::new();
            let mut chosen: Option<Vec<PeerName>> = None;

            for step in 0..600 {
                let reliable = step >= 500;
                let at = rng.random_range(0..voters.len());
                let send = match rng.random_range(0..20) {
                    0 if !reliable || step % 50 == 0 => {
                        voters[at].propose();
                        true
                    }
                    1 if !reliable => {
                        // Restart of a voter, with a new random number.
                        let voter = voters[at].voter();
                        let fresh = NodeId {
                            uid: rng.random(),
                            ..node(at as u64 + 1)
                        };
                        voters[at] = Paxos::new(fresh, voter);
                        voters[at].set_quorum(quorum, BTreeSet::new());
                        false
                    }
                    2 => true,
                    _ if !in_flight.is_empty() => {
                        let index = rng.random_range(0..in_flight.len());
                        let keep = !reliable && rng.random_bool(0.1);
                        let (to, nodes) = if keep {
                            in_flight[index].clone()
                        } else {
                            in_flight.swap_remove(index)
                        };
                        if !reliable && rng.random_bool(0.3) {
                            continue;
                        }
                        let is_changed = voters[to].update(nodes) && voters[to].update_own_claims();
                        if is_changed {
                            let nodes = voters[to].nodes().clone();
                            in_flight.extend((0..voters.len()).map(|v| (v, nodes.clone())));
                        }
                        false
                    }
                    _ => false,
                };
                if send {
                    let nodes = voters[at].nodes().clone();
                    in_flight.extend((0..voters.len()).map(|v| (v, nodes.clone())));
                }

                for voter in &voters {
                    if let Some(value) = voter.consensus() {
                        let first = chosen.get_or_insert_with(|| value.clone());
                        assert_eq!(*first, value, "seed {seed}");
                    }
                }
            }

            // Finish with a lossless round: one voter proposes, and all voters exchange messages.
            voters[0].propose();
            for _ in 0..6 {
                let all: Vec<Nodes> = voters.iter().map(|v| v.nodes().clone()).collect();
                for voter in &mut voters {
                    for nodes in &all {
                        voter.update(nodes.clone());
                    }
                    voter.update_own_claims();
                }
            }

            let values: Vec<_> = voters.iter().map(Paxos::consensus).collect();
            assert!(
                values.iter().all(|v| v.is_some() && *v == values[0]),
                "seed {seed}: {values:?}"
            );
            assert!(chosen.is_none() || chosen == values[0]);
        }
    }
}
