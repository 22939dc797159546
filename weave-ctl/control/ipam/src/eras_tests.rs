//! Tests of rings whose entries are joined and taken over.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use weave_mesh::channel::Channel as _;
use weave_mesh::reconcile::{Reconcile as _, Versions};

use crate::allocator_tests::Net;
use crate::blocks::Needs;
use crate::mode::InitMode;
use crate::sim::{FakeContext, peer};

const RANGE: &str = "10.2.0.0/22";
/// The last peer is ephemeral, and the first is its lessor.
const PEERS: usize = 4;
const EPHEMERAL: usize = PEERS - 1;

fn net() -> Net {
    let mut net = Net::new(RANGE, 0, &vec![InitMode::Seed(vec![peer(0)]); PEERS]);
    for n in 0..PEERS {
        let hosts = (0..PEERS).map(|n| (peer(n), (n == EPHEMERAL).then_some(peer(0))));
        net.allocators[n].set_hosts(hosts.collect());
        net.at(n, |allocator, out| allocator.set_has_lease(out, true));
    }
    net
}

/// Returns a context in which all peers are reachable, and whose messages are lost.
fn lossy(net: &Net) -> FakeContext {
    FakeContext {
        now: net.out.now,
        known: (0..PEERS).map(peer).collect(),
        ..FakeContext::default()
    }
}

/// Sends a peer the entries that it lacks, as neighbours do.
fn reconcile(net: &mut Net, from: usize, to: usize) {
    let has = net.allocators[to].versions();
    let mut lacking: Versions = net.allocators[from].versions();
    lacking.retain(|key, version| version.is_newer_than(has.get(key).copied(), u32::MAX.into()));
    let records = net.allocators[from].records(&mut lacking, usize::MAX);
    net.at(to, |allocator, out| {
        allocator.apply(out, peer(from), &records).unwrap()
    });
}

fn assert_disjoint(net: &Net, peers: usize) {
    let all = net.allocators[..peers].iter().flat_map(|one| one.our_ranges());
    let mut all = Vec::from_iter(all);
    all.sort_unstable();
    assert!(all.windows(2).all(|pair| pair[0].end <= pair[1].start), "{all:?}");
}

fn converge(net: &mut Net) {
    for _ in 0..3 {
        for (from, to) in (0..PEERS).flat_map(|from| (0..PEERS).map(move |to| (from, to))) {
            if from != to {
                reconcile(net, from, to);
            }
        }
    }
    for allocator in &net.allocators {
        assert_eq!(allocator.ring.entries, net.allocators[0].ring.entries);
    }
}

proptest! {
    /// Peers hear of grants, joined entries and takeovers late, in any order, and in both formats.
    #[test]
    fn no_address_has_two_owners_and_all_rings_agree_in_the_end(seed: u64) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut net = net();
        let mut is_expired = false;
        for _ in 0..150 {
            let n = rng.random_range(0..PEERS);
            let other = (n + rng.random_range(1..PEERS)) % PEERS;
            let out = &mut lossy(&net);
            let allocator = &mut net.allocators[n];
            match rng.random_range(0..20) {
                0..6 => {
                    let receiver = allocator.lessor().unwrap_or(peer(other));
                    let start = allocator.ring.range.start + rng.random_range(0..16) * 64;
                    let range = crate::space::span(start, start + 64);
                    if let Some(block) = allocator.space.donate_block(range, 16) {
                        allocator.grant(block, receiver);
                        allocator.finish();
                    }
                }
                6..9 => {
                    allocator.is_synchronised(out);
                    allocator.join_entries(out);
                }
                9..12 => {
                    let state = net.encode_state(other);
                    net.allocators[n].on_gossip(out, &state).unwrap();
                }
                12 if rng.random_bool(0.3) => {
                    // The versions of a host that is cut off can outrun those of a takeover.
                    let entries = net.allocators[EPHEMERAL].ring.entries.iter_mut();
                    entries.filter(|e| e.peer == peer(EPHEMERAL)).for_each(|e| e.version += 500);
                    net.allocators[0].take_over(out, peer(EPHEMERAL));
                    is_expired = true;
                }
                _ => reconcile(&mut net, other, n),
            }
            assert_disjoint(&net, PEERS - usize::from(is_expired));
        }
        converge(&mut net);
    }
}

#[test]
fn blocks_follow_the_need_and_the_ring_shrinks_when_they_return() {
    let mut net = net();
    let size = |net: &Net| {
        net.allocators[1]
            .our_ranges()
            .iter()
            .map(|r| r.size())
            .sum::<u32>()
    };
    let balance = |net: &mut Net| net.at(1, |allocator, out| allocator.balance(out, &Needs::default()));
    for n in 1..=100 {
        net.allocate(1, &n.to_string(), RANGE).unwrap();
        balance(&mut net);
        assert!(
            (n + 8..=4 * n + 16).contains(&size(&net)),
            "{} for {n}",
            size(&net)
        );
    }
    for n in 1..=100 {
        net.allocators[1].free_all(&n.to_string()).unwrap();
    }
    for _ in 0..2 {
        net.out.now += std::time::Duration::from_secs(60);
        balance(&mut net);
    }
    net.at(0, |allocator, out| {
        allocator.is_synchronised(out);
        allocator.tick(out);
    });
    converge(&mut net);
    assert_eq!(net.tokens(1), ["10.2.0.0 1"]);
}

#[test]
fn a_forged_era_is_overruled() {
    let mut net = net();
    net.allocate(1, "c", RANGE).unwrap();
    // The former owner of a new range could claim it.
    net.out.now += std::time::Duration::from_secs(300);
    net.at(1, |allocator, out| allocator.tick(out));
    let ranges = net.allocators[1].our_ranges();
    let entry = &mut net.allocators[2].ring.entries;
    entry.truncate(1);
    entry[0].era = 7;
    entry[0].version += 7;
    reconcile(&mut net, 2, 1);
    converge(&mut net);
    assert_eq!(net.allocators[1].our_ranges(), ranges);
}
