//! Tests with a peer that sends wrong IPAM rings for a while and then leaves.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::channel::Channel;
use weave_types::Now;
use weave_types::address::Cidr;

use super::super::allocator_tests::{AllocatorNetwork, cidr, ip, some};
use super::super::message::IpamStateMessage;
use super::super::mode::InitMode;
use super::super::ring::{AddressRingEntry, Ring};
use super::super::sim::{UNIX, peer};

const SUBNET: &str = "10.2.0.0/24";
const LIAR: usize = 7;

/// Returns peers that share a ring and have allocated one address each.
fn net(count: usize) -> AllocatorNetwork {
    let seeds = InitMode::Seed((0..count).map(peer).collect());
    let mut net = AllocatorNetwork::new(SUBNET, 0, &vec![seeds; count]);
    net.gossip();
    for n in 0..count {
        net.allocate(n, "first", SUBNET).unwrap();
    }
    net.out.known.insert(peer(LIAR));
    net
}

fn send_ring(net: &mut AllocatorNetwork, n: usize, ring: Ring) {
    let state = IpamStateMessage {
        ring: Some(ring),
        ..IpamStateMessage::default()
    };
    net.at(n, |a, out| a.on_gossip(out, &state.encode(UNIX)).map(drop))
        .unwrap();
}

/// Disconnects the lying peer and lets time pass.
fn disconnect_liar(net: &mut AllocatorNetwork) {
    net.out.known.remove(&peer(LIAR));
    for _ in 0..30 {
        net.out.now += Now::from_secs(5);
        for n in 0..net.allocators.len() {
            net.at(n, |a, out| a.tick(out));
            net.allocators[n].take_takeover_messages();
        }
        net.gossip();
    }
}

#[test]
fn a_peer_that_claims_all_ranges_gets_none() {
    for version in [1, 101, 1 << 31, u32::MAX - 1, u32::MAX] {
        let mut net = net(2);
        let entry = |token| AddressRingEntry {
            token: ip(token),
            peer: peer(LIAR),
            version,
            free: 0,
            lease_server: None,
        };
        let ring = Ring {
            peer: peer(LIAR),
            entries: ["10.2.0.0", "10.2.0.64", "10.2.0.128", "10.2.0.200"]
                .map(entry)
                .into(),
            ..net.allocators[0].ring().clone()
        };

        send_ring(&mut net, 0, ring);
        disconnect_liar(&mut net);

        for n in 0..2 {
            let owners = net.allocators[n].ring().owners();
            assert_eq!(
                owners,
                BTreeSet::from([peer(0), peer(1)]),
                "version {version}"
            );
            assert_eq!(net.status(n).conflicts, []);
        }
        assert_eq!(net.allocate(0, "second", SUBNET), some("10.2.0.2/24"));
        assert_eq!(net.allocate(1, "second", SUBNET), some("10.2.0.129/24"));
    }
}

/// `rmpeer` is the remedy if the wrong entries were accepted, for example because the owner was
/// unreachable during the attack.
#[test]
fn rmpeer_recovers_ranges_stolen_with_the_highest_version() {
    let mut net = net(2);
    for n in 0..2 {
        for entry in &mut net.allocators[n].ring.entries {
            entry.peer = peer(LIAR);
            entry.version = u32::MAX;
            entry.free = 0;
        }
        net.at(n, |a, out| a.tick(out));
    }

    net.out.known.remove(&peer(LIAR));
    assert_ne!(net.remove(0, &peer(LIAR).to_string()), "0");
    disconnect_liar(&mut net);

    assert_eq!(
        net.allocators[0].ring().entries,
        net.allocators[1].ring().entries
    );
    assert_eq!(
        net.allocators[1].lookup("first", None),
        [cidr("10.2.0.128/24")]
    );
    assert!(
        net.allocate(0, "second", SUBNET).is_some() && net.allocate(1, "second", SUBNET).is_some()
    );
}

/// Returns the ring of a random peer with wrong entries.
fn wrong_ring(net: &AllocatorNetwork, rng: &mut SmallRng) -> Ring {
    let mut ring = net.allocators[rng.random_range(0..3)].ring().clone();
    let versions = [0, 1, 2, 100, 1 << 30, 1 << 31, u32::MAX];
    let owners = [0, 1, 2, LIAR, LIAR, LIAR + 1];

    for _ in 0..rng.random_range(1..4) {
        let token = ring.range.start + rng.random_range(0..256);
        let peer = peer(owners[rng.random_range(0..owners.len())]);
        let version = versions[rng.random_range(0..versions.len())];
        let at = ring.entries.partition_point(|e| e.token < token);
        if rng.random_bool(0.5) {
            let at = rng.random_range(0..ring.entries.len());
            let entry = &mut ring.entries[at];
            entry.peer = peer;
            entry.free = 0;
            entry.version = entry.version.wrapping_add(version);
        } else if ring.entries.get(at).is_none_or(|e| e.token != token) {
            let free = 0;
            ring.entries.insert(
                at,
                AddressRingEntry {
                    lease_server: None,
                    token,
                    peer,
                    version,
                    free,
                },
            );
        }
    }

    // A free count above the size of its range would make the ring invalid.
    for entry in &mut ring.entries {
        entry.free = 0;
    }
    ring
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// After any wrong rings from one peer, once that peer has left and the unreachable owners were
    /// removed as `weave doctor` advises: all rings are equal, and each peer keeps its address and
    /// can allocate new ones.
    #[test]
    fn the_cluster_recovers_from_a_lying_peer(seed: u64, lies in 1..12) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut net = net(3);

        for _ in 0..lies {
            let ring = wrong_ring(&net, &mut rng);
            send_ring(&mut net, rng.random_range(0..3), ring);
            if rng.random_bool(0.3) {
                net.gossip();
            }
        }

        disconnect_liar(&mut net);
        for gone in [LIAR, LIAR + 1] {
            net.remove(0, &peer(gone).to_string());
        }
        disconnect_liar(&mut net);

        let rings: Vec<_> = net.allocators.iter().map(|a| a.ring().entries.clone()).collect();
        prop_assert!(rings[0] == rings[1] && rings[1] == rings[2], "{rings:?}");
        prop_assert!((0..3).all(|n| net.status(n).conflicts.is_empty()));

        let mut used: Vec<Cidr> = Vec::new();
        for n in 0..3 {
            let first = net.allocators[n].lookup("first", None);
            prop_assert_eq!(first.len(), 1, "{} has lost its address", n);
            used.extend(first);
            for id in ["second", "third"] {
                let new = net.allocate(n, id, SUBNET);
                prop_assert!(new.is_some(), "{} gets none", n);
                used.push(cidr(&new.unwrap()));
            }
        }
        let all: BTreeSet<u32> = used.iter().map(|c| c.addr).collect();
        prop_assert_eq!(all.len(), used.len());
    }
}
