//! Tests of IPAM rings that cannot be merged, and of the ways to resolve the conflict.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::time::Duration;

use weave_mesh::channel::{Channel, Neighbour};
use weave_types::owner::OwnerId;

use super::adopt::AdoptionOutcome;
use super::allocator::Allocator;
use super::allocator_tests::{AllocatorNetwork, cidr, config, format_reply};
use super::conflicts::MAX_CONFLICTS;
use super::mode::InitMode;
use super::operations::IpamReply;
use super::sim::{FakeContext, UNIX, peer};
use crate::OwnerKind;

const SUBNET: &str = "10.2.0.0/24";

fn seed(n: usize) -> InitMode {
    InitMode::Seed(vec![peer(n)])
}

/// Two peers that created separate rings, each with containers, and then connected.
fn two_clusters() -> AllocatorNetwork {
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seed(0), seed(1)]);
    // The first two addresses are in use on both sides.
    for (n, ids) in [(0, &["a1", "a2"][..]), (1, &["b1", "b2", "b3", "b4"][..])] {
        for id in ids {
            net.allocators[n].allocate(&mut net.out, 1, id, cidr(SUBNET), OwnerKind::Container);
        }
        net.allocators[n].take_replies();
        net.out.sent.clear();
    }
    net.gossip();
    net
}

fn neighbour(n: usize, is_weave_net: bool) -> Neighbour {
    let name = peer(n);
    Neighbour { name, is_weave_net }
}

fn texts(allocator: &Allocator) -> Vec<String> {
    allocator.conflicts().map(|c| c.text.clone()).collect()
}

fn owned_addresses(list: &[(&str, &str)]) -> Vec<(OwnerId, weave_types::address::Cidr)> {
    list.iter()
        .map(|(id, address)| ((*id).into(), cidr(address)))
        .collect()
}

fn adopted(net: &mut AllocatorNetwork, n: usize, from: Option<&str>) -> AdoptionOutcome {
    net.at(n, |a, out| a.adopt(out, 9, from));
    for _ in 0..3 {
        if let Some((_, reply)) = net.allocators[n].take_replies().pop() {
            match reply {
                IpamReply::Adopted(adopted) => return adopted,
                other => panic!("{}", format_reply(other)),
            }
        }
        net.out.now += Duration::from_secs(5);
        net.at(n, |a, out| a.tick(out));
    }
    panic!("no answer");
}

#[test]
fn a_conflict_is_reported_until_the_other_side_is_reset() {
    let mut net = two_clusters();
    let text = "IP allocation was seeded by different peers (received: [00:00:00:00:00:02(host2)], \
                ours: [00:00:00:00:00:01(host1)])";
    assert_eq!(texts(&net.allocators[0]), [text]);

    let since = |net: &AllocatorNetwork| net.status(0).conflicts[0].since_seconds;
    net.out.now += Duration::from_secs(40);
    net.gossip();
    assert_eq!(since(&net), 40);

    // Gossip is withheld only from a Weave Net peer with a conflicting ring.
    assert!(!net.allocators[0].wants_gossip(neighbour(1, true)));
    assert!(net.allocators[0].wants_gossip(neighbour(1, false)));
    assert!(net.allocators[0].wants_gossip(neighbour(2, true)));
    assert!(
        net.allocators[0].reconcile().is_none(),
        "during a conflict the full state is sent"
    );

    // A broadcast from the other side is not forwarded.
    let state = net.encode_state(1);
    let forwarded = net.allocators[0].on_broadcast(&mut net.out, peer(1), &state);
    assert!(matches!(forwarded, Ok(None)));

    // The other side starts again without a ring.
    net.allocators[1] = Allocator::new(config(1, SUBNET, InitMode::default()), None);
    let state = net.encode_state(1);
    net.out.neighbour = Some(neighbour(1, true));
    net.at(0, |a, out| a.on_gossip(out, &state).map(drop))
        .unwrap();
    net.out.neighbour = None;
    assert_eq!(texts(&net.allocators[0]), [] as [&str; 0]);

    net.gossip();
    assert_eq!(net.allocators[1].ring().seeds, [peer(0)]);
    assert_eq!(net.status(1).conflicts, []);
}

/// Delivers all messages of the takeover channel.
fn deliver_takeover_messages(net: &mut AllocatorNetwork) {
    for _ in 0..3 {
        for from in 0..net.allocators.len() {
            for (to, message) in net.allocators[from].take_takeover_messages() {
                let others = (0..net.allocators.len()).filter(|n| *n != from);
                for n in others
                    .filter(|n| to.is_none_or(|to| to == peer(*n)))
                    .collect::<Vec<_>>()
                {
                    net.at(n, |a, out| {
                        a.on_takeover_message(out, peer(from), message.clone())
                    });
                }
            }
        }
    }
}

#[test]
fn a_duplicate_address_is_reported_with_both_containers() {
    let mut net = two_clusters();
    deliver_takeover_messages(&mut net);
    for (host, ours, theirs) in [(0, "a1", "b1"), (1, "b1", "a1")] {
        let reported = net.status(host).lost;
        let first = &reported[0];
        assert_eq!(
            (first.ident.as_str(), first.their_ident.as_str()),
            (ours, theirs)
        );
        assert_eq!(first.address, "10.2.0.1");
    }

    // One of the two containers is removed.
    net.allocators[0].free_all("a1").unwrap();
    assert!(
        net.status(0)
            .lost
            .iter()
            .all(|address| address.ident != "a1")
    );

    net.out.now += Duration::from_secs(60);
    net.at(1, |a, out| a.tick(out));
    net.at(1, |a, out| a.tick(out));
    assert_eq!(
        net.status(1).lost,
        [],
        "no peer announces the address any more"
    );
}

#[test]
fn conflicts_are_limited_and_expire() {
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seed(0)]);
    for n in 1..=MAX_CONFLICTS + 5 {
        let mut other = AllocatorNetwork::new(SUBNET, 0, &[]);
        other
            .allocators
            .push(Allocator::new(config(n, SUBNET, seed(n)), None));
        let state = other.encode_state(0);
        net.out.known.insert(peer(n));
        net.at(0, |a, out| a.on_gossip(out, &state).map(drop))
            .unwrap();
    }
    assert_eq!(net.allocators[0].conflicts().count(), MAX_CONFLICTS);

    net.out.known = [peer(0), peer(MAX_CONFLICTS)].into();
    net.at(0, |a, out| a.tick(out));
    assert_eq!(
        net.allocators[0].conflicts().count(),
        1,
        "only conflicts with reachable peers count"
    );
    assert!(
        !net.allocators[0].wants_gossip(neighbour(MAX_CONFLICTS - 1, true)),
        "the peer may return soon"
    );

    net.out.now += Duration::from_secs(601);
    net.at(0, |a, out| a.tick(out));
    assert!(net.allocators[0].wants_gossip(neighbour(MAX_CONFLICTS - 1, true)));
}

#[test]
fn adopting_a_ring_keeps_addresses_that_are_free_there() {
    let mut net = two_clusters();
    let adopted = adopted(&mut net, 1, None);

    assert_eq!(
        adopted.kept,
        owned_addresses(&[("b3", "10.2.0.3/24"), ("b4", "10.2.0.4/24")])
    );
    assert_eq!(
        adopted.lost,
        owned_addresses(&[("b1", "10.2.0.1/24"), ("b2", "10.2.0.2/24")])
    );
    assert_eq!(adopted.waiting, []);

    net.gossip();
    let rings: Vec<_> = net
        .allocators
        .iter()
        .map(|a| (&a.ring().entries, &a.ring().seeds))
        .collect();
    assert_eq!(rings[0], rings[1]);
    assert_eq!(net.status(0).conflicts, []);

    let lost = net.status(1).lost;
    assert_eq!(
        (lost[0].ident.as_str(), lost[0].address.as_str()),
        ("b1", "10.2.0.1")
    );
    assert_eq!(lost.len(), 2);

    // Recovered addresses are not allocated again; lost ones are replaced.
    assert_eq!(net.allocate(0, "a3", SUBNET).unwrap(), "10.2.0.5/24");
    assert_eq!(net.allocators[1].lookup("b1", None), []);
    assert!(net.allocate(1, "b1", SUBNET).is_some());
    net.allocators[1].free_all("b1").unwrap();
    assert_eq!(net.status(1).lost.len(), 1);
    net.allocators[1].free_all("b2").unwrap();
    assert_eq!(net.status(1).lost, []);

    // A second adoption is refused without harm.
    net.at(1, |a, out| a.adopt(out, 9, Some("host1")));
    assert_eq!(
        format_reply(net.allocators[1].take_replies().pop().unwrap().1),
        "there is no conflict with host1; see 'weave status ipam'"
    );
}

/// Two peers adopt the ring of a third one, one after the other. No conflict remains, even without
/// further messages.
#[test]
fn successive_adoptions_leave_no_conflict() {
    let ours = InitMode::Seed(vec![peer(1), peer(2)]);
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seed(0), ours.clone(), ours]);
    net.gossip();
    let count = |net: &AllocatorNetwork, n: usize| net.status(n).conflicts.len();
    assert_eq!([0, 1, 2].map(|n| count(&net, n)), [2, 1, 1]);

    adopted(&mut net, 1, Some("host1"));
    net.gossip();
    assert_eq!([0, 1, 2].map(|n| count(&net, n)), [1, 1, 2]);

    net.cut_off(0);
    net.cut_off(1);
    net.out.known.extend([peer(0), peer(1)]);
    net.at(2, |a, out| a.adopt(out, 9, Some("host1")));
    assert_eq!(count(&net, 2), 0);
}

#[test]
fn an_adoption_survives_a_restart() {
    let mut net = two_clusters();
    net.cut_off(0);

    let mut disk = None;
    net.allocators[1].take_changes().unwrap().apply(&mut disk);
    net.at(1, |a, out| a.adopt(out, 9, Some("host1")));
    net.allocators[1].take_changes().unwrap().apply(&mut disk);

    net.allocators[1] = Allocator::new(config(1, SUBNET, seed(1)), disk);
    assert_eq!(net.allocators[1].ring().seeds, [peer(0)]);
    // The address is not confirmed before its new owner has replied.
    assert_eq!(net.allocate(1, "b3", SUBNET), None);

    net.cut_off.clear();
    net.out.known.insert(peer(0));
    // The other side grants nothing until it has received the adopted ring.
    net.gossip();
    net.out.now += Duration::from_secs(5);
    net.at(1, |a, out| a.tick(out));
    assert_eq!(net.answer(1).unwrap(), "10.2.0.3/24");
    assert_eq!(net.status(1).lost, [], "one refusal is not enough");

    net.out.now += Duration::from_secs(5);
    net.at(1, |a, out| a.tick(out));
    assert_eq!(net.status(1).lost.len(), 2);
}

#[test]
fn a_node_knows_that_its_addresses_are_in_doubt_before_their_new_owner_answers() {
    let mut net = two_clusters();
    net.allocators[1].config.disconnects_refused = true;
    let count = |net: &AllocatorNetwork, wanted| {
        let states = net.allocators[1].recoveries().into_values();
        states.filter(|state| *state == wanted).count()
    };
    assert!(net.allocators[1].recoveries().is_empty());

    net.cut_off(0);
    net.at(1, |a, out| a.adopt(out, 9, Some("host1")));
    assert!(count(&net, crate::Recovery::Pending) >= 2);
    assert_eq!(count(&net, crate::Recovery::GivenUp), 0);

    net.cut_off.clear();
    net.out.known.insert(peer(0));
    net.gossip();
    net.out.now += Duration::from_secs(5);
    net.at(1, |a, out| a.tick(out));
    assert_eq!(count(&net, crate::Recovery::Pending), 0);
    assert_eq!(count(&net, crate::Recovery::GivenUp), 2);
}

#[test]
fn a_ring_of_another_range_cannot_be_adopted() {
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seed(0), seed(1)]);
    net.allocators[1] = Allocator::new(config(1, "10.3.0.0/24", InitMode::default()), None);
    net.gossip();
    assert_eq!(texts(&net.allocators[1]).len(), 1);

    net.at(1, |a, out| a.adopt(out, 9, None));
    let answer = format_reply(net.allocators[1].take_replies().pop().unwrap().1);
    assert!(
        answer.contains("received: 10.2.0.0/24, ours: 10.3.0.0/24"),
        "{answer}"
    );
    assert!(answer.contains("the same --ipalloc-range"), "{answer}");
}

/// A peer returns with containers after its space was taken over.
#[test]
fn a_returning_peer_recovers_free_addresses() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seeds.clone(), seeds]);
    net.gossip();
    assert_eq!(net.allocate(1, "b1", SUBNET).unwrap(), "10.2.0.128/24");
    assert_eq!(net.allocate(1, "b2", SUBNET).unwrap(), "10.2.0.129/24");

    net.cut_off(1);
    net.at(0, |a, out| a.take_over(out, peer(1)));
    assert_eq!(net.claim(0, "a1", "10.2.0.129/24").unwrap(), "done");

    net.cut_off.clear();
    net.out.known.insert(peer(1));
    net.gossip();
    net.out.now += Duration::from_secs(5);
    net.at(1, |a, out| a.tick(out));
    net.gossip();

    let rings: Vec<_> = net.allocators.iter().map(|a| &a.ring().entries).collect();
    assert_eq!(rings[0], rings[1]);
    assert_eq!(
        net.allocators[1].lookup("b1", None),
        [cidr("10.2.0.128/24")]
    );
    assert_eq!(net.allocators[1].lookup("b2", None), []);
    let lost = net.status(1).lost;
    assert_eq!(
        (lost.len(), lost[0].ident.as_str(), lost[0].address.as_str()),
        (1, "b2", "10.2.0.129")
    );
    assert_eq!(net.status(0).conflicts, []);
}

/// A Weave Net peer would refuse the ring and close the connection. The conflict is reported after
/// two states, and no more gossip is sent to that peer.
#[test]
fn a_returning_weave_net_peer_causes_a_conflict() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new(SUBNET, 0, &[seeds.clone(), seeds]);
    net.gossip();
    net.allocate(1, "b1", SUBNET);
    let theirs = net.encode_state(1);

    net.cut_off(1);
    net.at(0, |a, out| a.take_over(out, peer(1)));
    net.out.neighbour = Some(neighbour(1, true));
    for _ in 0..2 {
        assert_eq!(net.allocators[0].conflicts().count(), 0);
        net.at(0, |a, out| a.on_gossip(out, &theirs).map(drop))
            .unwrap();
        assert!(
            net.allocators[0].reconcile().is_some(),
            "reconciliation with other peers continues"
        );
    }

    assert!(!net.allocators[0].wants_gossip(neighbour(1, true)));
    let text = texts(&net.allocators[0]).concat();
    assert!(
        text.contains("Received update for IP range I own at 10.2.0.128"),
        "{text}"
    );

    // The ring of the Weave Net peer can be adopted as well.
    net.out.neighbour = None;
    net.at(0, |a, out| a.adopt(out, 9, None));
    assert_eq!(
        net.allocators[0].our_ranges(),
        [cidr("10.2.0.0/25").range()]
    );
    assert!(net.allocators[0].wants_gossip(neighbour(1, true)));
}

#[test]
fn clock_offsets_of_neighbours_are_reported() {
    let mut net = two_clusters();
    let state = net.encode_state(1);
    let payload = super::message::IpamStateMessage::decode(&state)
        .unwrap()
        .encode(UNIX + 3600);

    net.out.neighbour = Some(neighbour(1, false));
    net.allocators[0].on_gossip(&mut net.out, &payload).unwrap();
    let offsets: Vec<_> = net.allocators[0]
        .peers
        .clock_offsets
        .clone()
        .into_iter()
        .collect();
    assert_eq!(offsets, [(peer(1), 3600)]);
    assert_eq!(net.status(0).clock_skew[0].seconds, 3600);

    net.allocators[0].on_peer_removed(&mut FakeContext::default(), peer(1), "");
    assert_eq!(net.allocators[0].peers.clock_offsets.len(), 0);
}
