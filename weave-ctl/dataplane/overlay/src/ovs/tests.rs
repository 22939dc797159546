//! Tests of the Open vSwitch back end without I/O. tests/tests/ovs.rs has those with a kernel.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use proptest::prelude::*;
use weave_common::{DECRYPTED_MARK, FLOOD_SLEEVE, FloodHops, MAX_MACS, VxlanSender, host_ip};
use weave_types::Now;

use super::encoding::{MatchPart, read_key};
use super::flows::{MAX_IDLE, MAX_REWRITES, OvsFlowTable, SHORT_IDLE};
use super::rules::{IngressPort, OuterHeaders, OvsFlowKey, ShortIdPair};
use super::*;
use crate::sleeve::{OVS_LEAF_TAG, SPANNING_TREE};

const OWN: u32 = 1;
const PLAIN: u32 = 2;
const ENCRYPTED: u32 = 3;
const ON_SLEEVE: u32 = 4;
const UNKNOWN_PEER: u32 = 9;
const ALL: Mac = rules::GROUPS;
const START: Now = Now::ZERO;

fn mac(number: u32) -> Mac {
    let [a, b, c, d] = number.to_be_bytes();
    [2, 0, a, b, c, d]
}

fn ip(peer: u32) -> IpAddr {
    [192, 0, 2, peer as u8].into()
}

/// Returns the tables of the centre of a star.
fn tables() -> ForwardingTables {
    let mut tables = ForwardingTables::default();

    for (via, flags, mark) in [
        (PLAIN, 0, 0),
        (ENCRYPTED, NextHop::ENCRYPTED, DECRYPTED_MARK),
        (ON_SLEEVE, NextHop::SLEEVE, 0),
    ] {
        let flags = flags | NextHop::USABLE;
        let remote_ip = host_ip(ip(via));
        tables.peers.insert(
            via,
            NextHop {
                flags,
                via,
                remote_ip,
                ..NextHop::default()
            },
        );
        tables.senders.insert(
            remote_ip,
            VxlanSender {
                ifindex: 1,
                short_id: via,
                mark,
            },
        );
    }

    for (from, to) in [
        (OWN, &[FLOOD_SLEEVE, 2, 3][..]),
        (PLAIN, &[FLOOD_SLEEVE, 3]),
        (ON_SLEEVE, &[2, 3]),
    ] {
        let tree: &mut FloodHops = tables.floods.entry(from).or_default();
        tree.from = from;
        tree.count = to.len() as u32;
        tree.hops[..to.len()].copy_from_slice(to);
    }

    tables
}

fn flows() -> OvsFlowTable {
    let mut flows = OvsFlowTable::default();
    flows.set_short_id(OWN);
    flows.set_tables(&tables());
    flows.set_container_macs(&[mac(OWN)].into());
    flows
}

fn local(src: Mac, dst: Mac) -> OvsFlowKey {
    OvsFlowKey {
        macs: Some([src, dst]),
        ..OvsFlowKey::default()
    }
}

/// Returns the key of a frame from `peer` for this host, after `change` of its outer headers.
fn vxlan(peer: u32, src: Mac, dst: Mac, change: fn(&mut OuterHeaders)) -> OvsFlowKey {
    let mut outer = OuterHeaders {
        port: 6784,
        remote: ip(peer),
        local: ip(OWN),
        peers: ShortIdPair {
            dst: OWN,
            src: peer,
        },
        ttl: 64,
        decrypted: peer == ENCRYPTED,
    };
    change(&mut outer);
    OvsFlowKey {
        ingress: IngressPort::Vxlan(outer),
        ..local(src, dst)
    }
}

fn sleeve(flags: u16) -> OvsFlowKey {
    let tags = [Some([0x8100, 0x1000 | flags | ON_SLEEVE as u16]), None];
    OvsFlowKey {
        ingress: IngressPort::Sleeve,
        tags,
        ..local(mac(ON_SLEEVE), ALL)
    }
}

/// Describes a flow by its verdict and outputs; tunnels as neighbour/TTL.
fn outputs(flows: &OvsFlowTable, key: OvsFlowKey) -> String {
    let Some(decision) = flows.get(&flows.rules().widen(key)) else {
        return "no flow".to_owned();
    };
    assert!(Counters::NAMES.contains(&decision.verdict), "{decision:?}");

    let mut parts = vec![decision.verdict.to_owned()];
    parts.extend(decision.to_bridge.then(|| "bridge".to_owned()));
    parts.extend(
        decision
            .tunnels
            .iter()
            .map(|to| format!("{}/{}", to.via, to.ttl)),
    );
    parts.extend(
        decision
            .to_sleeve
            .map(|to| format!("sleeve:{}>{}", to.src, to.dst)),
    );

    parts.join(" ")
}

#[test]
fn frames_are_delivered_flooded_relayed_and_refused() {
    let mut flows = flows();
    let here = mac(OWN);
    let there = mac(PLAIN);
    let zero = [0; 6];
    #[rustfmt::skip]
    let cases = [
        (local(here, [0xff; 6]), "flood 2/64 3/64 sleeve:1>1"),
        (vxlan(PLAIN, there, here, |_| ()), "bridge_in bridge"),
        (local(here, there), "bridge_out 2/64"),
        (vxlan(PLAIN, there, ALL, |_| ()), "flood_relay bridge 3/63 sleeve:2>1"),
        (vxlan(PLAIN, there, ALL, |o| o.ttl = 1), "flood_relay bridge"),
        (vxlan(ENCRYPTED, there, ALL, |o| o.peers.src = PLAIN), "flood_relay bridge"),
        (sleeve(0), "flood_relay bridge 2/64 3/64"),
        (sleeve(OVS_LEAF_TAG), "flood_relay bridge"),
        (local(here, mac(ON_SLEEVE)), "to_sleeve sleeve:1>4"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.dst = ENCRYPTED), "relay 3/63"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.dst = ON_SLEEVE), "relay_sleeve sleeve:2>4"),
        (vxlan(PLAIN, there, ALL, |o| {o.peers.dst = ENCRYPTED;
                                      o.ttl = 1;}), "drop_ttl"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.dst = PLAIN), "drop_returning"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.dst = UNKNOWN_PEER), "drop_no_route"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.src = UNKNOWN_PEER), "drop_unknown_source"),
        (vxlan(PLAIN, there, ALL, |o| o.peers.src = OWN), "drop_own_source"),
        (vxlan(UNKNOWN_PEER, there, ALL, |o| o.peers.src = PLAIN), "drop_unknown_sender"),
        (vxlan(ENCRYPTED, there, ALL, |o| o.decrypted = false), "drop_unencrypted"),
        (vxlan(ENCRYPTED, zero, zero, |o| o.decrypted = false), "drop_unencrypted"),
        (vxlan(ENCRYPTED, zero, zero, |_| ()), "heartbeat"),
        (vxlan(UNKNOWN_PEER, zero, zero, |_| ()), "no flow"),
        (vxlan(PLAIN, here, ALL, |_| ()), "drop_spoofed_mac"),
        (local(zero, zero), "drop_bad_source_mac"),
        (local(here, SPANNING_TREE), "drop_spanning_tree"),
        (local(mac(7), here), "drop_local_destination"),
    ];

    for (key, expected) in cases {
        flows.on_miss(START, key, 100);
        assert_eq!(outputs(&flows, key), expected, "{key:?}");
        assert_eq!(read_key(MatchPart::Values.encode(&key).as_ref()), Some(key));
    }
}

#[test]
fn flows_follow_an_address_and_its_peer() {
    let mut flows = flows();
    let out = local(mac(OWN), mac(7));
    let back = |peer| vxlan(peer, mac(7), mac(OWN), |_| ());

    flows.on_miss(START, out, 100);
    for (peer, other) in [(PLAIN, ENCRYPTED), (ENCRYPTED, PLAIN), (PLAIN, ENCRYPTED)] {
        flows.on_miss(START, back(peer), 100);
        assert_eq!(outputs(&flows, out), format!("bridge_out {peer}/64"));
        assert_eq!(outputs(&flows, back(other)), "no flow");
    }

    let mut renumbered = tables();
    let hop = renumbered.peers.remove(&PLAIN).unwrap();
    renumbered.peers.insert(8, NextHop { via: 8, ..hop });
    renumbered.renumbered.push((PLAIN, 8));
    flows.set_tables(&renumbered);
    assert_eq!(outputs(&flows, out), "bridge_out 8/64");

    flows.set_tables(&ForwardingTables::default());
    assert_eq!(outputs(&flows, out), "flood");
    assert_eq!(outputs(&flows, back(PLAIN)), "drop_unknown_sender");
}

#[test]
fn only_used_flows_and_addresses_stay() {
    let mut flows = flows();
    let out = local(mac(OWN), mac(7));
    let back = vxlan(PLAIN, mac(7), ALL, |_| ());

    flows.on_miss(START, back, 100);
    flows.on_miss(START, out, 100);
    flows.on_counters(MAX_IDLE, &out, [5, 500]);
    flows.on_counters(MAX_IDLE, &back, [0, 0]);
    assert_eq!(flows.statistics.traffic[&PLAIN].bytes_out, 600);

    flows.expire(MAX_IDLE + SHORT_IDLE);
    assert!(flows.get(&back).is_none() && outputs(&flows, out).starts_with("flood"));

    flows.expire(MAX_IDLE * 3);
    assert!(flows.get(&out).is_none() && flows.rules().macs.is_empty());
}

#[test]
fn forged_addresses_fill_the_tables_only_to_their_limits() {
    let mut flows = flows();
    let real = local(mac(OWN), ALL);

    for number in 0..5000 {
        flows.on_miss(START, vxlan(UNKNOWN_PEER, mac(number), ALL, |_| ()), 100);
    }
    assert_eq!(flows.changed.len(), MAX_FLOWS / 16);

    for number in 10..MAX_MACS + 100 {
        flows.on_miss(START, local(mac(number), ALL), 100);
    }
    assert_eq!(
        (flows.changed.len(), flows.rules().macs.len()),
        (MAX_FLOWS / 16 + MAX_FLOWS * 3 / 4, MAX_MACS as usize)
    );
    assert_eq!(flows.on_miss(START, real, 100).tunnels.len(), 2);

    flows.expire(SHORT_IDLE * 2);
    assert!(flows.rules().macs.is_empty());
    flows.on_miss(SHORT_IDLE * 2, real, 100);
    assert!(flows.get(&real).is_some());
}

#[test]
fn varied_destinations_and_tags_leave_room_for_other_flows() {
    let mut flows = flows();
    let idle = vxlan(PLAIN, mac(PLAIN), mac(OWN), |_| ());
    flows.on_miss(START, idle, 100);

    for number in 10..MAX_FLOWS as u32 / 4 {
        let tags = [Some([0x8100, number as u16]), None];
        flows.on_miss(START, local(mac(OWN), mac(number)), 100);
        flows.on_miss(START, OvsFlowKey { tags, ..idle }, 100);
    }
    assert_eq!(flows.changed.len(), 1 + MAX_FLOWS / 8);

    for key in [
        local(mac(OWN), mac(PLAIN)),
        vxlan(PLAIN, [0; 6], [0; 6], |_| ()),
        vxlan(UNKNOWN_PEER, mac(7), ALL, |_| ()),
    ] {
        flows.on_miss(START, key, 100);
        assert!(flows.get(&key).is_some(), "{key:?}");
    }

    flows.expire(SHORT_IDLE * 2);
    assert!(flows.get(&idle).is_some() && flows.get(&local(mac(OWN), mac(10))).is_none());
}

#[test]
fn an_address_that_keeps_moving_causes_few_writes() {
    let mut flows = flows();
    let remote = vxlan(PLAIN, mac(7), ALL, |_| ());

    flows.on_miss(START, remote, 100);
    for number in 10..1000 {
        flows.on_miss(START, local(mac(number), mac(7)), 100);
    }

    flows.on_miss(START, local(mac(7), ALL), 100);
    flows.changed.clear();
    flows.on_miss(START, remote, 100);
    assert!(
        flows.changed.len() <= MAX_REWRITES + 2,
        "{}",
        flows.changed.len()
    );
}

proptest! {
    #[test]
    fn the_written_flows_always_agree_with_the_rules(steps in prop::collection::vec((0..6u32, 1..5u32, 1..5u32), 0..40)) {
        let mut flows = flows();
        let mut kernel = BTreeMap::new();
        let mut now = START;
        for (step, a, b) in steps {
            now += MAX_IDLE / 8;
            match step {
                0 => flows.set_container_macs(&[mac(a)].into()),
                OWN => drop(flows.on_miss(now, local(mac(a), mac(b)), 100)),
                PLAIN | ENCRYPTED => drop(flows.on_miss(now, vxlan(step, mac(a), mac(b), |_| ()), 100)),
                4 => flows.expire(now),
                _ => {
                    let mut fewer = tables();
                    fewer.peers.remove(&a);
                    flows.set_tables(&fewer);
                }
            }
            for key in std::mem::take(&mut flows.changed) {
                kernel.remove(&key);
                kernel.extend(flows.get(&key).map(|decision| (key, decision.clone())));
            }
            for (key, decision) in &kernel {
                prop_assert_eq!(decision, &flows.rules().decide(key));
                prop_assert!(decision.source.is_none_or(|(mac, peer)| flows.rules().locate(mac) == Some(peer)));
            }
        }
    }
}

#[test]
fn the_rules_decide_by_the_table() {
    use crate::decision_tests::{self as table, FrameFate, FrameOrigin};
    let mut rules = rules::ForwardingRules {
        own_id: table::OWN.into(),
        tables: table::tables(),
        interfaces: table::CONTAINERS.into(),
        ..Default::default()
    };

    table::check(|origin, macs| {
        let ingress = match origin {
            FrameOrigin::Container => IngressPort::Bridge,
            FrameOrigin::Neighbour(via, src, dst) => IngressPort::Vxlan(OuterHeaders {
                port: table::PORT,
                remote: table::address(via).into(),
                local: table::address(table::OWN).into(),
                peers: ShortIdPair {
                    dst: dst.into(),
                    src: src.into(),
                },
                ttl: 64,
                decrypted: false,
            }),
        };

        let decision = rules.decide(&rules.widen(OvsFlowKey {
            ingress,
            macs: Some(macs),
            ..OvsFlowKey::default()
        }));
        if let Some((mac, peer)) = decision.source {
            rules.macs.insert(
                mac,
                rules::LearntLocation {
                    peer,
                    last_seen: Now::ZERO,
                },
            );
        }

        match &decision.tunnels[..] {
            // The bridge delivers between local containers, and the datapath gets only a copy.
            _ if decision.verdict == "drop_local_destination" => FrameFate::Local,
            _ if decision.is_drop() => FrameFate::Dropped,
            [_, ..] if decision.is_flood() => FrameFate::Flooded,
            [only] => FrameFate::Sent(only.via as u8, only.peers.src as u8, only.peers.dst as u8),
            [] if decision.to_bridge => FrameFate::Local,
            _ => panic!("{decision:?}"),
        }
    });
}
