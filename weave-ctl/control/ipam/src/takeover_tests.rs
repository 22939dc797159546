//! Tests of concurrent `rmpeer` commands.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::collections::BTreeSet;
use std::time::Duration;

use weave_mesh::channel::{Channel, GossipData};
use weave_types::name::PeerName;

use super::allocator_tests::AllocatorNetwork;
use super::mode::InitMode;
use super::sim::peer;
use super::takeover_channel::{CHANNEL, TakeoverChannel, TakeoverMessage};
use crate::IfReachable;

const SUBNET: &str = "10.2.0.0/24";

/// Returns `count` peers that share a ring.
fn net(count: usize) -> AllocatorNetwork {
    let seeds = InitMode::Seed((0..count).map(peer).collect());
    let mut net = AllocatorNetwork::new(SUBNET, 0, &vec![seeds; count]);
    net.gossip();
    net
}

/// Delivers all messages of the takeover channel.
fn deliver_takeover_messages(net: &mut AllocatorNetwork) {
    while let Some(from) =
        (0..net.allocators.len()).find(|n| !net.allocators[*n].outbox.messages.is_empty())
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

fn owners(net: &AllocatorNetwork, n: usize) -> BTreeSet<PeerName> {
    net.allocators[n].ring().owners()
}

#[test]
fn a_connected_peer_is_not_removed() {
    let mut net = net(2);
    net.at(0, |a, out| {
        a.remove_peer(out, 8, "host2", IfReachable::Refuse)
    });
    let answer = net.answer(0).unwrap();
    assert!(
        answer.contains("00:00:00:00:00:02(host2) is still connected"),
        "{answer}"
    );
    assert!(
        answer.contains("weave status peers") && answer.contains("--force"),
        "{answer}"
    );

    net.at(0, |a, out| {
        a.remove_peer(out, 8, "host2", IfReachable::Force)
    });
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
        net.at(n, |a, out| {
            a.remove_peer(out, 8, "host3", IfReachable::Refuse)
        });
    }

    deliver_takeover_messages(&mut net);
    net.out.now += Duration::from_secs(1);
    for n in [0, 1] {
        net.at(n, |a, out| a.on_deadline(out));
    }

    assert_eq!(net.answer(0).unwrap(), "64");
    let refused = net.answer(1).unwrap();
    assert!(
        refused
            .starts_with("00:00:00:00:00:01(host1) is taking over from 00:00:00:00:00:03(host3)"),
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
fn only_valid_takeover_messages_are_forwarded() {
    let mut channel = TakeoverChannel::default();
    let mut out = super::sim::FakeContext::default();
    let message = TakeoverMessage::Intend { peer: peer(3) };
    let bytes = message.encode();
    assert!(
        channel
            .on_broadcast(&mut out, peer(1), &bytes)
            .unwrap()
            .is_some()
    );

    for bad in [&b""[..], b"{}", b"\xff\n", &vec![b'\n'; 1 << 20]] {
        assert!(
            channel
                .on_broadcast(&mut out, peer(1), bad)
                .unwrap()
                .is_none()
        );
        channel.on_unicast(&mut out, peer(1), bad).unwrap();
    }
    assert_eq!(channel.take_received(), [(peer(1), message.clone())]);

    // Two queued messages for the same neighbour are combined.
    let data = |message: &TakeoverMessage| -> GossipData { std::sync::Arc::new(message.encode()) };
    let both = channel.merge(
        data(&message),
        data(&TakeoverMessage::Object { peer: peer(4) }),
    );
    let payload = channel.encode(0, &both);
    channel.on_unicast(&mut out, peer(1), &payload).unwrap();
    assert_eq!(channel.take_received().len(), 2);

    for _ in 0..10_000 {
        channel.on_unicast(&mut out, peer(1), &bytes).unwrap();
    }
    assert!(channel.take_received().len() <= 256);
    assert_ne!(CHANNEL, super::allocator::CHANNEL);
}
