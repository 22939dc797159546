//! Tests of concurrent `rmpeer` commands and of `--reclaim-after`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::collections::BTreeSet;
use std::time::Duration;

use weave_mesh::channel::{Channel, GossipData};
use weave_types::name::PeerName;

use super::allocator_tests::{Net, format_reply};
use super::mode::InitMode;
use super::sim::peer;
use super::takeover_channel::{CHANNEL, TakeoverChannel, TakeoverMessage};
use crate::IfReachable;

const SUBNET: &str = "10.2.0.0/24";

/// Returns `count` peers that share a ring.
fn net(count: usize) -> Net {
    let seeds = InitMode::Seed((0..count).map(peer).collect());
    let mut net = Net::new(SUBNET, 0, &vec![seeds; count]);
    net.gossip();
    net
}

/// Delivers all messages of the takeover channel.
fn deliver_takeover_messages(net: &mut Net) {
    while let Some(from) = (0..net.allocators.len()).find(|n| !net.allocators[*n].outbox.messages.is_empty())
    {
        for (to, message) in net.allocators[from].take_takeover_messages() {
            let all = 0..net.allocators.len();
            for n in all.filter(|n| *n != from && to.is_none_or(|to| to == peer(*n))) {
                if !net.cut_off.contains(&n) && !net.cut_off.contains(&from) {
                    net.at(n, |a, out| {
                        a.on_takeover_message(out, peer(from), message.clone())
                    });
                }
            }
        }
    }
}

/// Lets `seconds` pass: every 5 s all connected peers tick and exchange their takeover messages.
fn run_for(net: &mut Net, seconds: u64) {
    for _ in 0..seconds / 5 {
        net.out.now += Duration::from_secs(5);
        for n in 0..net.allocators.len() {
            if !net.cut_off.contains(&n) {
                net.at(n, |a, out| a.tick(out));
            }
        }
        deliver_takeover_messages(net);
    }
}

fn owners(net: &Net, n: usize) -> BTreeSet<PeerName> {
    net.allocators[n].ring().owners()
}

fn enable_reclaim(net: &mut Net, peers: &[usize]) {
    for n in peers {
        net.allocators[*n].set_reclaim_after(Some(Duration::from_secs(60)));
    }
}

#[test]
fn a_connected_peer_is_not_removed() {
    let mut net = net(2);
    net.at(0, |a, out| a.remove_peer(out, 8, "host2", IfReachable::Refuse));
    let answer = net.answer(0).unwrap();
    assert!(
        answer.contains("00:00:00:00:00:02(host2) is still connected"),
        "{answer}"
    );
    assert!(
        answer.contains("weave status peers") && answer.contains("--force"),
        "{answer}"
    );
    net.at(0, |a, out| a.remove_peer(out, 8, "host2", IfReachable::Force));
    assert_eq!(net.answer(0), None, "other peers can object");
    net.out.now += Duration::from_secs(1);
    net.at(0, |a, out| a.on_deadline(out));
    assert_eq!(net.answer(0).unwrap(), "128");
}

#[test]
fn concurrent_removals_of_one_peer_are_refused() {
    let mut net = net(3);
    net.cut_off(2);
    for n in [1, 0] {
        net.at(n, |a, out| a.remove_peer(out, 8, "host3", IfReachable::Refuse));
    }
    deliver_takeover_messages(&mut net);
    net.out.now += Duration::from_secs(1);
    for n in [0, 1] {
        net.at(n, |a, out| a.on_deadline(out));
    }
    assert_eq!(net.answer(0).unwrap(), "64");
    let refused = net.answer(1).unwrap();
    assert!(
        refused.starts_with("00:00:00:00:00:01(host1) is taking over from 00:00:00:00:00:03(host3)"),
        "{refused}"
    );
    assert_eq!(owners(&net, 1), [peer(0), peer(1)].into());
}

/// The new ring has not arrived yet, so the peer that completed the takeover objects.
#[test]
fn a_recent_takeover_is_not_repeated() {
    let mut net = net(3);
    net.cut_off(2);
    let before = net.allocators[1].ring().clone();
    net.remove(0, "host3");
    net.allocators[1].ring = before;
    net.at(1, |a, out| {
        a.remove_peer(out, 8, &peer(2).to_string(), IfReachable::Refuse)
    });
    deliver_takeover_messages(&mut net);
    assert!(net.answer(1).unwrap().contains("has just done so"));
    // A cancelled request leaves no timer.
    net.out.now += Duration::from_secs(61);
    net.at(1, |a, out| {
        a.remove_peer(out, 9, &peer(2).to_string(), IfReachable::Refuse)
    });
    net.allocators[1].cancel(9);
    assert_eq!(net.allocators[1].next_deadline(), None);
}

#[test]
fn a_majority_reclaims_the_space_of_an_absent_peer() {
    let mut net = net(3);
    enable_reclaim(&mut net, &[0, 1]);
    run_for(&mut net, 20);
    net.cut_off(2);
    run_for(&mut net, 60);
    assert_eq!(owners(&net, 0).len(), 3, "too early");
    assert_eq!(net.status(0).entries[2].unreachable_seconds, Some(55));
    run_for(&mut net, 20);
    assert_eq!(owners(&net, 0), [peer(0), peer(1)].into());
    assert_eq!(owners(&net, 1), [peer(0), peer(1)].into());
    assert_eq!(net.allocators[0].our_ranges().len(), 2);
    // Reclaimed ranges are allocated last, and from the top.
    let given: Vec<String> = (0..129)
        .map(|n| net.allocate(0, &format!("c{n}"), SUBNET).unwrap())
        .collect();
    assert_eq!(
        (given[0].as_str(), given[126].as_str()),
        ("10.2.0.1/24", "10.2.0.127/24")
    );
    assert_eq!(given[127..], ["10.2.0.254/24", "10.2.0.253/24"]);
}

#[test]
fn without_a_majority_of_all_owners_nothing_is_reclaimed() {
    // The second peer does not vote, like a Weave Net peer or one without the option.
    let mut three = net(3);
    enable_reclaim(&mut three, &[0]);
    three.cut_off(2);
    run_for(&mut three, 600);
    assert_eq!(owners(&three, 0).len(), 3);
    // Two of four are not a majority.
    let mut four = net(4);
    enable_reclaim(&mut four, &[0, 1]);
    four.cut_off(2);
    four.cut_off(3);
    run_for(&mut four, 600);
    assert_eq!(owners(&four, 0).len(), 4);
    // The peer returns before the time is over.
    let mut short = net(3);
    enable_reclaim(&mut short, &[0, 1]);
    for _ in 0..5 {
        short.cut_off(2);
        run_for(&mut short, 50);
        short.cut_off.clear();
        short.out.known.insert(peer(2));
        run_for(&mut short, 5);
    }
    assert_eq!(owners(&short, 0).len(), 3);
}

/// Two peers propose at once, because one does not receive the other's proposal. The votes arrive in any
/// order.
#[test]
fn of_two_proposers_at_most_one_takes_over() {
    for order in 0..4 {
        let mut net = net(5);
        enable_reclaim(&mut net, &[0, 1, 2, 3]);
        net.cut_off(4);
        // The proposal of the first peer is lost; the second one proposes ten seconds later.
        for _ in 0..17 {
            net.out.now += Duration::from_secs(5);
            for n in 0..4 {
                net.allocators[n].tick(&mut net.out);
            }
            net.out.sent.clear();
        }
        let proposals: Vec<TakeoverMessage> = (0..2)
            .map(|n| net.allocators[n].take_takeover_messages().pop().unwrap().1)
            .collect();
        assert!(
            proposals.iter().all(|a| matches!(a, TakeoverMessage::Ask { .. })),
            "{proposals:?}"
        );
        let mut votes = Vec::new();
        for voter in [2, 3] {
            let first = (order >> (voter - 2)) & 1;
            for by in [first, 1 - first] {
                let proposal = proposals[by].clone();
                net.at(voter, |a, out| a.on_takeover_message(out, peer(by), proposal));
            }
            votes.extend(
                net.allocators[voter]
                    .take_takeover_messages()
                    .into_iter()
                    .map(|(to, vote)| (voter, to.unwrap(), vote)),
            );
        }
        assert_eq!(votes.len(), 2, "one vote each");
        for (voter, to, vote) in votes {
            let to = to.as_u64() as usize - 1;
            let mut out = super::sim::FakeContext {
                now: net.out.now,
                known: net.out.known.clone(),
                ..Default::default()
            };
            net.allocators[to].on_takeover_message(&mut out, peer(voter), vote);
        }
        let takeovers = (0..2).filter(|n| !owners(&net, *n).contains(&peer(4))).count();
        let agreed = order == 0 || order == 3;
        assert_eq!(takeovers, usize::from(agreed), "order {order}");
    }
}

/// A peer whose space may be taken over allocates no new addresses.
#[test]
fn allocation_is_paused_without_contact_to_a_majority() {
    let mut net = net(3);
    enable_reclaim(&mut net, &[0]);
    // After the start, the length of the absence is unknown.
    assert_eq!(net.allocate(0, "a", SUBNET), None);
    net.allocators[0].cancel(1);
    run_for(&mut net, 20);
    assert_eq!(net.allocate(0, "a", SUBNET).unwrap(), "10.2.0.1/24");
    net.out.known = [peer(0)].into();
    run_for(&mut net, 25);
    assert_eq!(net.allocate(0, "b", SUBNET).unwrap(), "10.2.0.2/24");
    run_for(&mut net, 5);
    assert_eq!(net.allocate(0, "c", SUBNET), None);
    assert_eq!(net.allocate(0, "a", SUBNET).unwrap(), "10.2.0.1/24", "as before");
    assert_eq!(net.claim(0, "d", "10.2.0.9/24"), None);
    assert!(net.status(0).withheld);
    net.allocators[0].cancel(2);
    net.out.known = [peer(0), peer(1)].into();
    run_for(&mut net, 40);
    assert!(
        net.status(0).withheld,
        "decisions of the other peers may not have arrived"
    );
    run_for(&mut net, 5);
    let answers = net.allocators[0].take_replies();
    assert_eq!(
        answers
            .into_iter()
            .map(|(_, r)| format_reply(r))
            .collect::<Vec<_>>(),
        ["10.2.0.3/24"]
    );
    assert!(!net.status(0).withheld);
}

#[test]
fn only_valid_takeover_messages_are_forwarded() {
    let mut channel = TakeoverChannel::default();
    let mut out = super::sim::FakeContext::default();
    let message = TakeoverMessage::Intend { peer: peer(3) };
    let bytes = message.encode();
    assert!(channel.on_broadcast(&mut out, peer(1), &bytes).unwrap().is_some());
    for bad in [&b""[..], b"{}", b"\xff\n", &vec![b'\n'; 1 << 20]] {
        assert!(channel.on_broadcast(&mut out, peer(1), bad).unwrap().is_none());
        channel.on_unicast(&mut out, peer(1), bad).unwrap();
    }
    assert_eq!(channel.take_received(), [(peer(1), message.clone())]);
    // Two queued messages for the same neighbour are combined.
    let data = |message: &TakeoverMessage| -> GossipData { std::sync::Arc::new(message.encode()) };
    let both = channel.merge(data(&message), data(&TakeoverMessage::Object { peer: peer(4) }));
    let payload = channel.encode(0, &both);
    channel.on_unicast(&mut out, peer(1), &payload).unwrap();
    assert_eq!(channel.take_received().len(), 2);
    for _ in 0..10_000 {
        channel.on_unicast(&mut out, peer(1), &bytes).unwrap();
    }
    assert!(channel.take_received().len() <= 256);
    assert_ne!(CHANNEL, super::allocator::CHANNEL);
}
