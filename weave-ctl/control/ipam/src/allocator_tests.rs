//! Tests of single IP address allocators, and of several on a reliable network.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use weave_mesh::channel::{Channel, ChannelContext};
use weave_types::address::{Address, Cidr};
use weave_types::name::PeerName;

use super::allocator::{Allocator, CHANNEL, Config, PersistedIpam};
use super::message::{IpamStateMessage, IpamUnicast};
use super::mode::InitMode;
use super::operations::{ANONYMOUS, ClaimOptions, IpamReply, MAX_PENDING};
use super::ring::Ring;
use super::sim::{FakeContext, SentMessage, UNIX, peer};
use crate::IfReachable;
use crate::OwnerKind;

pub(super) fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

pub(super) fn ip(text: &str) -> Address {
    text.parse::<Ipv4Addr>().unwrap().into()
}

pub(super) fn config(index: usize, allocation_range: &str, mode: InitMode) -> Config {
    Config {
        name: peer(index),
        nickname: format!("host{}", index + 1),
        uid: 100 + index as u64,
        allocation_range: cidr(allocation_range),
        default_subnet: cidr(allocation_range),
        mode,
        disconnects_refused: false,
        seed: 7,
    }
}

/// Allocators of several peers in one process. Messages arrive at once and in order.
pub(super) struct AllocatorNetwork {
    pub(crate) allocators: Vec<Allocator>,
    pub(crate) out: FakeContext,
    pub(crate) cut_off: Vec<usize>,
}

impl AllocatorNetwork {
    pub(crate) fn new(allocation_range: &str, targets: usize, modes: &[InitMode]) -> Self {
        let allocators = modes
            .iter()
            .enumerate()
            .map(|(index, mode)| {
                Allocator::new(config(index, allocation_range, mode.clone()), None)
            })
            .collect();
        Self {
            allocators,
            out: FakeContext {
                known: (0..modes.len()).map(peer).collect(),
                targets,
                ..FakeContext::default()
            },
            cut_off: Vec::new(),
        }
    }

    pub(crate) fn cut_off(&mut self, n: usize) {
        self.cut_off.push(n);
        self.out.known.remove(&peer(n));
        for other in (0..self.allocators.len()).filter(|other| *other != n) {
            self.allocators[other].on_peer_unreachable(peer(n));
            self.allocators[n].on_peer_unreachable(peer(other));
        }
    }

    /// Runs one operation on peer `n` and delivers all resulting messages.
    pub(crate) fn at<R>(
        &mut self,
        n: usize,
        run: impl FnOnce(&mut Allocator, &mut dyn ChannelContext) -> R,
    ) -> R {
        let result = run(&mut self.allocators[n], &mut self.out);

        let mut queue: VecDeque<(usize, SentMessage)> =
            self.out.sent.drain(..).map(|s| (n, s)).collect();
        while let Some((from, sent)) = queue.pop_front() {
            let (to, payload) = match sent {
                SentMessage::Unicast(to, payload) => {
                    (vec![to.as_u64() as usize - 1], Some(payload))
                }
                SentMessage::Broadcast => (
                    (0..self.allocators.len()).filter(|t| *t != from).collect(),
                    None,
                ),
            };

            for to in to {
                if self.cut_off.contains(&to) || self.cut_off.contains(&from) {
                    continue;
                }

                let name = peer(from);
                let receiver = to;
                match &payload {
                    Some(payload) => self.allocators[receiver]
                        .on_unicast(&mut self.out, name, payload)
                        .unwrap(),
                    None => {
                        let state = self.encode_state(from);
                        self.allocators[receiver]
                            .on_broadcast(&mut self.out, name, &state)
                            .unwrap();
                    }
                }
                queue.extend(self.out.sent.drain(..).map(|s| (to, s)));
            }
        }

        result
    }

    pub(crate) fn encode_state(&mut self, n: usize) -> Vec<u8> {
        let data = self.allocators[n].full_state(&mut self.out).unwrap();
        self.allocators[n].encode(UNIX, &data)
    }

    pub(crate) fn gossip(&mut self) {
        for from in 0..self.allocators.len() {
            for to in 0..self.allocators.len() {
                let state = self.encode_state(from);
                self.at(to, |a, out| a.on_gossip(out, &state).map(|_| ()))
                    .unwrap();
            }
        }
    }

    pub(crate) fn allocate(&mut self, n: usize, id: &str, subnet: &str) -> Option<String> {
        self.at(n, |a, out| {
            a.allocate(out, 1, id, cidr(subnet), OwnerKind::Container)
        });
        self.answer(n)
    }

    pub(crate) fn claim(&mut self, n: usize, id: &str, text: &str) -> Option<String> {
        self.at(n, |a, out| {
            a.claim(out, 2, id, cidr(text), ClaimOptions::default())
        });
        self.answer(n)
    }

    /// Runs `rmpeer` without objections from other peers.
    pub(crate) fn remove(&mut self, n: usize, text: &str) -> String {
        self.at(n, |a, out| a.remove_peer(out, 8, text, IfReachable::Refuse));
        self.allocators[n].take_takeover_messages();
        self.out.now += Duration::from_secs(1);
        self.at(n, |a, out| a.on_deadline(out));
        self.answer(n).unwrap()
    }

    pub(crate) fn answer(&mut self, n: usize) -> Option<String> {
        let mut replies = self.allocators[n].take_replies();
        assert!(replies.len() <= 1);
        Some(format_reply(replies.pop()?.1))
    }

    pub(crate) fn tokens(&self, n: usize) -> Vec<String> {
        self.allocators[n]
            .ring()
            .entries
            .iter()
            .map(|entry| format!("{} {}", Ipv4Addr::from(entry.token), entry.peer.as_u64()))
            .collect()
    }

    pub(crate) fn status(&self, n: usize) -> weave_api_types::Ipam {
        self.allocators[n].report(&self.out)
    }
}

pub(super) fn format_reply(reply: IpamReply) -> String {
    match reply {
        IpamReply::Allocated(cidr) => cidr.to_string(),
        IpamReply::Done => "done".to_owned(),
        IpamReply::Cancelled => "cancelled".to_owned(),
        IpamReply::Removed(count) => count.to_string(),
        IpamReply::Adopted(adopted) => format!("{adopted:?}"),
        IpamReply::Failed(error) => error.to_string(),
    }
}

pub(super) fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

/// Example of control.md A.7.
#[test]
fn example_of_the_specification() {
    let mut net = AllocatorNetwork::new(
        "10.2.0.0/16",
        1,
        &[InitMode::default(), InitMode::default()],
    );
    assert_eq!(net.allocate(0, "foo", "10.2.0.0/16"), some("10.2.0.1/16"));
    assert_eq!(net.tokens(0), ["10.2.0.0 1", "10.2.128.0 2"]);
    assert_eq!(net.allocate(0, "bar", "10.2.5.0/24"), some("10.2.5.1/24"));
    assert_eq!(
        net.allocate(0, ANONYMOUS, "10.2.0.0/16"),
        some("10.2.0.2/16")
    );

    let owned = net.allocators[0].owned();
    assert_eq!(owned[2], ("10.2.0.2".into(), vec![cidr("10.2.0.2/16")]));
    let holders = |address| {
        ["foo", ANONYMOUS].map(|id| net.allocators[0].has_address(id, cidr(address).addr))
    };
    assert_eq!(holders("10.2.0.1/16"), [true, false]);
    assert_eq!(holders("10.2.0.2/16"), [false, true]);

    assert_eq!(net.claim(0, "remote", "10.2.200.1/16"), some("done"));
    let expected = ["10.2.0.0 1", "10.2.128.0 2", "10.2.200.1 1", "10.2.200.2 2"];
    assert_eq!(net.tokens(0), expected);
    assert_eq!(net.tokens(1), expected);

    net.cut_off(1);
    assert_eq!(net.remove(0, "host2"), "32767");
    assert_eq!(net.remove(0, "host2"), "0");
    assert_eq!(net.remove(0, "host1"), "0");
    assert_eq!(net.remove(0, "nobody"), "0");
    assert_eq!(
        net.allocators[0].our_ranges(),
        [cidr("10.2.0.0/16").range()]
    );

    let mut net =
        AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default(), InitMode::Observer]);
    net.out.is_weave_net = true;
    assert_eq!(
        net.allocate(1, "first", "10.2.0.0/16"),
        some("10.2.128.0/16")
    );
}

/// The addresses and the ring match those of three Weave Net peers, of which the first one started
/// alone.
#[test]
fn allocation_matches_three_weave_net_peers() {
    let seed = |n| InitMode::Seed(vec![peer(n)]);
    let mut net = AllocatorNetwork::new(
        "10.32.0.0/12",
        0,
        &[seed(0), InitMode::Observer, InitMode::Observer],
    );
    net.out.is_weave_net = true;
    let subnet = "10.32.0.0/12";

    assert_eq!(net.allocate(0, "c1", subnet), some("10.32.0.1/12"));
    net.gossip();
    assert_eq!(net.allocate(1, "c2", subnet), some("10.44.0.0/12"));

    // In the recording, the third peer asked the second one.
    net.cut_off(0);
    assert_eq!(net.allocate(2, "c3", subnet), some("10.47.0.0/12"));

    net.cut_off.clear();
    net.out.known.insert(peer(0));
    let state = net.encode_state(1);
    net.at(0, |a, out| a.on_gossip(out, &state).map(|_| ()))
        .unwrap();

    let report = net.status(0);
    let entries = report
        .entries
        .iter()
        .map(|e| (e.token.as_str(), e.size, e.nickname.as_str(), e.version));
    let expected = [
        ("10.32.0.0", 786_432, "host1", 3),
        ("10.44.0.0", 196_608, "host2", 3),
        ("10.47.0.0", 65_536, "host3", 0),
    ];
    assert_eq!(entries.collect::<Vec<_>>(), expected);
    assert_eq!((report.active_ips, report.range_num_ips), (1, 1_048_576));
}

/// The replies match those recorded from a Weave Net peer.
#[test]
fn replies_match_weave_net() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new("10.32.0.0/12", 0, &[seeds.clone(), seeds]);
    net.gossip();
    let subnet = "10.32.0.0/12";
    assert_eq!(net.allocate(0, "c1", subnet), some("10.32.0.1/12"));
    assert_eq!(net.allocate(0, "x1", subnet), some("10.32.0.2/12"));
    assert_eq!(net.allocate(0, "x1", "10.32.0.0/16"), some("10.32.0.2/16"));

    let lookup = |net: &AllocatorNetwork, subnet: Option<&str>| {
        net.allocators[0].lookup("x1", subnet.map(cidr))
    };
    assert_eq!(lookup(&net, Some("10.32.0.0/16")), [cidr("10.32.0.2/12")]);
    assert_eq!(lookup(&net, Some("10.33.0.0/16")), []);
    assert_eq!(lookup(&net, None), [cidr("10.32.0.2/12")]);

    assert_eq!(
        net.allocate(0, "x1", "10.99.0.0/24"),
        some("range 10.99.0.0/24 out of bounds: 10.32.0.0/12")
    );
    assert_eq!(
        net.allocate(0, "x1", "10.32.0.0/31"),
        some("invalid subnet - smaller than minimum size 4: 10.32.0.0/31")
    );

    assert_eq!(net.claim(0, "x2", "10.33.7.7/12"), some("done"));
    assert_eq!(net.claim(0, "x2", "10.33.7.7/12"), some("done"));
    assert_eq!(
        net.claim(0, "x3", "10.33.7.7/12"),
        some("address 10.33.7.7/12 is already owned by x2")
    );

    assert_eq!(net.allocate(1, "there", subnet), some("10.40.0.0/12"));
    assert_eq!(
        net.claim(0, "x3", "10.40.0.0/12"),
        some("address 10.40.0.0/12 is owned by other peer 00:00:00:00:00:02 (host2)")
    );

    // Outside the allocation range.
    assert_eq!(net.claim(0, "x3", "192.168.9.9/24"), some("done"));
    assert_eq!(
        net.claim(0, "x4", "192.168.9.9/24"),
        some("address 192.168.9.9/24 already in use by x3")
    );
    assert_eq!(net.claim(0, ANONYMOUS, "192.168.9.9/24"), some("done"));

    // Anonymous.
    assert_eq!(net.claim(0, ANONYMOUS, "10.33.7.8/12"), some("done"));
    assert_eq!(net.claim(0, ANONYMOUS, "10.33.7.8/12"), some("done"));
    assert_eq!(net.claim(0, ANONYMOUS, "10.33.7.7/12"), some("done"));
    assert_eq!(
        net.claim(0, "x5", "10.33.7.8/12"),
        some("address 10.33.7.8/12 already in use")
    );

    let mut free = |id: &str, addr: &str| {
        let freed = net.allocators[0].free(id, ip(addr));
        freed.map_err(|e| e.to_string())
    };
    assert_eq!(
        free("x1", "10.33.9.9"),
        Err("Free: address 10.33.9.9 not found for x1".to_owned())
    );
    assert_eq!(free("x2", "10.33.7.7"), Ok(()));
    assert_eq!(free("10.33.7.8", "10.33.7.8"), Ok(()));

    let mut free_all = |id: &str| net.allocators[0].free_all(id).map_err(|e| e.to_string());
    assert_eq!(free_all("x1"), Ok(()));
    assert_eq!(
        free_all("x1"),
        Err("Delete: no addresses for x1".to_owned())
    );

    assert_eq!(net.claim(0, "x6", "10.33.7.7/12"), some("done"));
    assert_eq!(net.allocate(0, "x7", subnet), some("10.32.0.2/12"));
}

#[test]
fn claim_fails_if_the_owner_stays_unreachable() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[seeds.clone(), seeds]);
    net.cut_off(1);
    assert_eq!(net.claim(0, "a", "10.2.200.1/16"), None);
    for _ in 0..4 {
        net.at(0, |a, out| a.tick(out));
        assert_eq!(net.answer(0), None);
    }
    assert_eq!(net.status(0).pending_claims[0].cidr.addr, "10.2.200.1");

    net.at(0, |a, out| a.tick(out));
    assert_eq!(
        net.answer(0),
        some(
            "address 10.2.200.1/16 is owned by other peer 00:00:00:00:00:02 - unknown relay destination: 00:00:00:00:00:02"
        )
    );

    // With `no_error_on_unknown`, the claim succeeds at once and is completed later.
    let options = ClaimOptions {
        is_container: true,
        no_error_on_unknown: true,
    };
    net.at(0, |a, out| {
        a.claim(out, 3, "b", cidr("10.2.200.2/16"), options)
    });
    assert_eq!(net.answer(0), some("done"));
    assert_eq!(net.allocators[0].lookup("b", None), []);

    net.allocators[0].cancel(3);
    net.cut_off.clear();
    net.out.known.insert(peer(1));
    net.at(0, |a, out| a.tick(out));
    assert_eq!(net.answer(0), None);
    assert_eq!(net.allocators[0].lookup("b", None), [cidr("10.2.200.2/16")]);
}

#[test]
fn requests_wait_for_consensus() {
    let mut net = AllocatorNetwork::new("10.32.0.0/12", 1, &[InitMode::default()]);
    assert_eq!(net.status(0).paxos, None);
    assert_eq!(net.allocate(0, "zz", "10.32.0.0/12"), None);
    net.at(0, |a, out| a.prime(out, 9));
    net.at(0, |a, out| a.tick(out));

    let report = net.status(0);
    let json = serde_json::to_string(&report).unwrap();
    // Report of a Weave Net peer in the same state.
    let expected = r#"{"Paxos":{"Elector":true,"KnownNodes":1,"Quorum":2},"Range":"10.32.0.0/12","RangeNumIPs":1048576,"ActiveIPs":0,"DefaultSubnet":"10.32.0.0/12","Entries":null,"PendingClaims":null,"PendingAllocates":["zz 10.32.0.0/12"]}"#;
    assert_eq!(json, expected);

    // A second voter appears.
    net.allocators.push(Allocator::new(
        config(1, "10.32.0.0/12", InitMode::default()),
        None,
    ));
    net.out.known.insert(peer(1));
    net.at(0, |a, out| a.tick(out));
    let replies = net.allocators[0].take_replies();
    let replies: Vec<_> = replies
        .into_iter()
        .map(|(request, r)| (request, format_reply(r)))
        .collect();
    assert_eq!(
        replies,
        [(9, "done".to_owned()), (1, "10.32.0.1/12".to_owned())]
    );
    assert_eq!(net.tokens(1), ["10.32.0.0 1", "10.40.0.0 2"]);
}

/// Without a ring, an observer's request starts a vote among the other peers.
#[test]
fn an_observer_triggers_the_vote() {
    let count = InitMode::Consensus(Some(2));
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[count.clone(), InitMode::Observer]);
    assert_eq!(net.allocate(1, "a", "10.2.0.0/16"), None);
    assert_eq!(net.status(1).paxos.map(|p| p.elector), Some(false));
    assert_eq!(
        net.status(0).paxos.map(|p| (p.elector, p.quorum)),
        Some((true, 2))
    );
    net.allocators
        .push(Allocator::new(config(2, "10.2.0.0/16", count), None));
    net.out.known.insert(peer(2));
    net.at(1, |a, out| a.tick(out));
    net.at(0, |a, out| a.tick(out));
    assert!(net.answer(1).is_some());
    assert_eq!(net.allocators[1].ring().seeds, [peer(0), peer(2)]);
}

/// Takes the replies of the first allocator, by request ID.
fn take_formatted_replies(net: &mut AllocatorNetwork) -> BTreeMap<u64, String> {
    net.allocators[0]
        .take_replies()
        .into_iter()
        .map(|(request, reply)| (request, format_reply(reply)))
        .collect()
}

/// Returns the containers that have addresses from the first allocator, separated by spaces.
fn owner_ids(net: &AllocatorNetwork) -> String {
    let ids: Vec<_> = net.allocators[0]
        .owned()
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    ids.join(" ")
}

#[test]
fn cancelled_requests_get_no_further_reply() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 1, &[InitMode::default()]);
    net.at(0, |a, out| {
        a.allocate(out, 1, "a", cidr("10.2.0.0/16"), OwnerKind::Container);
        a.allocate(out, 2, "b", cidr("10.2.0.0/16"), OwnerKind::Container);
        a.claim(out, 3, "b", cidr("10.2.0.9/16"), ClaimOptions::default());
        a.prime(out, 4);
        a.allocate(out, 5, "c", cidr("10.2.0.0/16"), OwnerKind::Container);
    });

    net.allocators[0].cancel(1);
    assert_eq!(take_formatted_replies(&mut net), BTreeMap::new());

    net.at(0, |a, out| a.container_died(out, "b"));
    let cancelled = "cancelled".to_owned();
    assert_eq!(
        take_formatted_replies(&mut net),
        BTreeMap::from([(2, cancelled.clone()), (3, cancelled.clone())])
    );

    net.allocators[0].stop();
    assert_eq!(
        take_formatted_replies(&mut net),
        BTreeMap::from([(4, "done".to_owned()), (5, cancelled.clone())])
    );

    net.at(0, |a, out| {
        a.allocate(out, 6, "d", cidr("10.2.0.0/16"), OwnerKind::Container)
    });
    assert_eq!(
        take_formatted_replies(&mut net),
        BTreeMap::from([(6, cancelled)])
    );
}

#[test]
fn pending_operations_are_limited() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::Observer]);
    net.allocators[0].pending.ring_waiters = vec![0; MAX_PENDING];
    assert!(
        net.allocate(0, "a", "10.2.0.0/16")
            .unwrap()
            .starts_with("too many requests")
    );
    assert!(
        net.claim(0, "a", "10.2.0.1/16")
            .unwrap()
            .starts_with("too many requests")
    );
}

#[test]
fn dead_containers_keep_their_addresses_for_a_while() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    for id in ["a", "b", "c", "d"] {
        net.allocate(0, id, "10.2.0.0/16");
    }
    assert_eq!(net.claim(0, "fixed", "10.2.0.5/16"), some("done"));
    assert_eq!(net.claim(0, "a", "192.168.0.1/24"), some("done"));

    for id in ["a", "b", "c", "fixed"] {
        net.at(0, |a, out| a.container_died(out, id));
    }
    // The address of a dead container is available at once outside the allocation range, but not
    // inside.
    assert_eq!(net.claim(0, "e", "192.168.0.1/24"), some("done"));
    assert_eq!(
        net.claim(0, "e", "10.2.0.1/16"),
        some("address 10.2.0.1/16 is already owned by a")
    );

    net.out.now = Duration::from_secs(20);
    net.at(0, |a, out| a.tick(out));
    net.allocators[0].container_started("b");
    assert_eq!(net.allocate(0, "c", "10.2.0.0/16"), some("10.2.0.3/16"));

    net.out.now = Duration::from_secs(31);
    net.at(0, |a, out| a.tick(out));
    assert_eq!(owner_ids(&net), "b c d fixed e");

    net.allocators[0].container_destroyed("b");
    net.allocators[0].container_destroyed("fixed");
    assert_eq!(owner_ids(&net), "c d fixed e");

    net.allocators[0].retain_containers(&["d".into()]);
    assert_eq!(owner_ids(&net), "d fixed e");
    assert_eq!(net.allocate(0, "new", "10.2.0.0/16"), some("10.2.0.1/16"));
}

/// Another container may share the network namespace of a dead one (`--network container:`).
#[test]
fn an_address_on_an_interface_is_not_released() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    let address = net.allocate(0, "a", "10.2.0.0/16").unwrap();
    let used = address.parse::<Cidr>().unwrap().addr;
    net.allocators[0].set_attached_addresses([used].into());

    net.at(0, |a, out| a.container_died(out, "a"));
    net.out.now = Duration::from_secs(40);
    net.at(0, |a, out| a.tick(out));
    net.allocators[0].container_destroyed("a");
    net.at(0, |a, out| a.tick(out));
    assert_eq!(net.allocators[0].addresses_of("a").len(), 1);

    net.allocators[0].set_attached_addresses([].into());
    net.out.now = Duration::from_secs(80);
    net.at(0, |a, out| a.tick(out));
    assert!(net.allocators[0].addresses_of("a").is_empty());
}

/// The interface disappears shortly after the container was removed.
#[test]
fn addresses_of_a_removed_container_are_released_without_delay() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    let address = net.allocate(0, "a", "10.2.0.0/16").unwrap();
    let used = address.parse::<Cidr>().unwrap().addr;

    net.out.now = Duration::from_secs(10);
    net.allocators[0].set_attached_addresses([used].into());
    net.at(0, |a, out| a.container_died(out, "a"));
    net.allocators[0].container_destroyed("a");
    net.allocators[0].set_attached_addresses([].into());

    net.out.now = Duration::from_secs(15);
    net.at(0, |a, out| a.tick(out));
    assert!(net.allocators[0].addresses_of("a").is_empty());
}

#[test]
fn containers_that_died_without_contact_to_docker_are_released() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    for id in ["a", "b", "c"] {
        net.allocate(0, id, "10.2.0.0/16");
    }

    let died = |net: &mut AllocatorNetwork| {
        net.at(0, |a, out| a.containers_died_except(out, &["b".into()]))
    };
    died(&mut net);
    net.out.now = Duration::from_secs(20);
    // A repeated report does not change the time of death. Container `c` has been restarted.
    died(&mut net);
    net.allocators[0].container_started("c");

    net.out.now = Duration::from_secs(31);
    net.at(0, |a, out| a.tick(out));
    let owners: Vec<_> = net.allocators[0]
        .owned()
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    assert_eq!(owners, ["b", "c"]);
}

#[test]
fn bad_unicasts_are_ignored() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    net.allocate(0, "a", "10.2.0.0/16");
    let before = net.allocators[0].ring().clone();

    for payload in [
        &[] as &[u8],
        &[4],
        &[255, 1, 2],
        &[0],
        &[1, 0xff],
        &[2, 9, 9],
    ] {
        assert_eq!(
            net.allocators[0].on_unicast(&mut net.out, peer(1), payload),
            Ok(())
        );
    }

    assert_eq!(*net.allocators[0].ring(), before);
    assert_eq!(net.allocators[0].messages_skipped(), 6);
}

/// Neither an undecodable message nor an invalid ring is used or forwarded, and the connection
/// stays open.
#[test]
fn bad_gossip_is_skipped() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    net.allocate(0, "a", "10.2.0.0/16");
    let before = net.allocators[0].ring().clone();

    let mut ring = before.clone();
    ring.peer = peer(1);
    ring.entries[0].token = ip("10.9.0.0");
    ring.entries[0].version += 9;
    let state = IpamStateMessage {
        nicknames: BTreeMap::from([(peer(7), "bad".to_owned())]),
        ring: Some(ring),
        ..IpamStateMessage::default()
    };

    let allocator = &mut net.allocators[0];
    for payload in [vec![], vec![9, 9, 9], state.encode(UNIX)] {
        assert!(matches!(
            allocator.on_gossip(&mut net.out, &payload),
            Ok(None)
        ));
        let forwarded = allocator.on_broadcast(&mut net.out, peer(1), &payload);
        assert!(matches!(forwarded, Ok(None)));
    }

    assert_eq!(*allocator.ring(), before);
    assert_eq!(allocator.messages_skipped(), 6);
    assert_eq!(allocator.conflicts().count(), 0);
    assert_eq!(allocator.peers.nicknames.len(), 1);
}

fn rejection(mut ours: Allocator, theirs: &mut AllocatorNetwork) -> String {
    let state = theirs.encode_state(0);
    assert!(matches!(ours.on_gossip(&mut theirs.out, &state), Ok(None)));
    ours.conflicts().next().unwrap().text.clone()
}

#[test]
fn incompatible_rings_are_reported_as_conflicts() {
    let mut net = AllocatorNetwork::new("10.32.0.0/12", 0, &[InitMode::default()]);
    net.allocate(0, "a", "10.32.0.0/12");
    let seeded = Allocator::new(
        config(1, "10.32.0.0/12", InitMode::Seed(vec![peer(1), peer(2)])),
        None,
    );
    assert_eq!(
        rejection(seeded, &mut net),
        "IP allocation was seeded by different peers (received: [00:00:00:00:00:01(host1)], \
         ours: [00:00:00:00:00:02(host2) 00:00:00:00:00:03])"
    );

    let ranged = Allocator::new(config(1, "10.40.0.0/16", InitMode::default()), None);
    assert_eq!(
        rejection(ranged, &mut net),
        "Incompatible IP allocation ranges (received: 10.32.0.0/12, ours: 10.40.0.0/16)"
    );
}

/// Returns the state as saved in an empty store.
fn persist(allocator: &mut Allocator) -> PersistedIpam {
    let mut saved = None;
    allocator.take_changes().unwrap().apply(&mut saved);
    saved.unwrap()
}

#[test]
fn state_survives_a_restart() {
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default()]);
    assert_eq!(net.allocators[0].take_changes(), None);
    net.allocate(0, "a", "10.2.0.0/16");
    let saved = persist(&mut net.allocators[0]);
    assert_eq!(net.allocators[0].take_changes(), None);

    let restart = |config: Config| Allocator::new(config, Some(saved.clone()));
    let mut same = restart(config(0, "10.2.0.0/16", InitMode::Seed(vec![peer(5)])));
    assert_eq!(same.lookup("a", None), [cidr("10.2.0.1/16")]);
    assert_eq!(same.ring().seeds, [peer(0)]);
    assert_eq!(same.take_changes(), None);

    same.allocate(
        &mut net.out,
        1,
        "b",
        cidr("10.2.0.0/16"),
        OwnerKind::Container,
    );
    assert_eq!(
        same.take_replies()[0].1,
        IpamReply::Allocated(cidr("10.2.0.2/16"))
    );

    // With another peer name or allocation range, the saved state is replaced.
    for other in [
        config(1, "10.2.0.0/16", InitMode::Observer),
        config(0, "10.3.0.0/16", InitMode::Observer),
    ] {
        let name = other.name;
        let mut fresh = restart(other);
        assert!(!fresh.has_ring() && fresh.owned().is_empty());
        let saved = persist(&mut fresh);
        assert!(saved.peer == name && saved.ring.is_empty() && saved.owned.is_empty());
    }

    // An invalid ring is discarded.
    let mut broken = saved.clone();
    broken.ring.entries[0].token = 1;
    let allocator = Allocator::new(config(0, "10.2.0.0/16", InitMode::Observer), Some(broken));
    assert!(!allocator.has_ring());
}

/// Delivers the full state of one allocator to another.
fn exchange(from: &mut Allocator, to: &mut Allocator, out: &mut FakeContext) {
    let data = from.full_state(out).unwrap();
    let state = from.encode(UNIX, &data);
    to.on_broadcast(out, peer(7), &state).unwrap();
}

/// Two of three voters decide. The second one remembers its promise after a restart, so the second
/// and the third cannot reach a different decision.
#[test]
fn a_restarted_voter_keeps_its_promise() {
    let mode = InitMode::Consensus(Some(3));
    let mut second = Allocator::new(config(1, "10.2.0.0/16", mode.clone()), None);
    let mut first = Allocator::new(config(0, "10.2.0.0/16", mode.clone()), None);
    let mut out = FakeContext::default();

    first.prime(&mut out, 1);
    exchange(&mut first, &mut second, &mut out);
    exchange(&mut second, &mut first, &mut out);
    exchange(&mut first, &mut second, &mut out);
    let saved = Some(persist(&mut second));
    exchange(&mut second, &mut first, &mut out);
    // The second voter stops before it receives the ring.
    assert_eq!(first.ring().seeds, [peer(0), peer(1)]);

    let restarted = Config {
        uid: 999,
        ..config(1, "10.2.0.0/16", mode.clone())
    };
    let mut second = Allocator::new(restarted, saved);
    let mut third = Allocator::new(config(2, "10.2.0.0/16", mode), None);
    third.prime(&mut out, 1);
    for _ in 0..3 {
        exchange(&mut third, &mut second, &mut out);
        exchange(&mut second, &mut third, &mut out);
    }

    third.tick(&mut out);
    for _ in 0..3 {
        exchange(&mut third, &mut second, &mut out);
        exchange(&mut second, &mut third, &mut out);
    }
    assert_eq!(third.ring().seeds, [peer(0), peer(1)]);
}

#[test]
fn a_departing_peer_hands_over_its_space() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let modes = [seeds.clone(), seeds, InitMode::Observer];
    let mut net = AllocatorNetwork::new("10.2.0.0/16", 0, &modes);
    net.gossip();
    net.allocate(0, "a", "10.2.0.0/16");

    net.at(0, |a, out| a.depart(out));
    assert_eq!(
        net.allocators[1].our_ranges(),
        [cidr("10.2.0.0/16").range()]
    );
    assert_eq!(net.allocators[0].our_ranges(), []);
    assert_eq!(net.allocators[0].lifecycle.heir, None, "confirmed");
    assert!(persist(&mut net.allocators[0]).owned.is_empty());
    assert_eq!(net.allocate(0, "b", "10.2.0.0/16"), some("cancelled"));

    // The last owner hands over to a peer that owns nothing yet.
    net.cut_off(0);
    net.at(1, |a, out| a.depart(out));
    assert_eq!(
        net.allocators[2].our_ranges(),
        [cidr("10.2.0.0/16").range()]
    );
    assert!(net.allocate(2, "c", "10.2.0.0/16").is_some());
}

#[test]
fn a_departure_is_unconfirmed_while_the_heir_does_not_answer() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new("10.2.0.0/24", 0, &[seeds.clone(), seeds]);
    net.gossip();

    // A peer that cannot save changes ignores requests for space.
    net.allocators[1].lifecycle.read_only = true;
    net.at(0, |a, out| a.depart(out));
    assert_eq!(net.allocators[0].lifecycle.heir, Some(peer(1)));

    net.gossip();
    assert_eq!(net.allocators[0].lifecycle.heir, None);
}

/// A grant from a peer that had not yet received the departure is returned.
#[test]
fn grants_to_a_departed_peer_are_returned() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new("10.2.0.0/24", 0, &[seeds.clone(), seeds]);
    net.gossip();
    net.at(0, |a, out| a.depart(out));
    let late = IpamUnicast::SpaceRequest(cidr("10.2.0.0/24").range()).encode(UNIX);
    net.at(1, |a, out| a.on_unicast(out, peer(0), &late))
        .unwrap();
    assert_eq!(
        net.allocators[1].our_ranges(),
        [cidr("10.2.0.0/24").range()]
    );
}

/// Ranges that the ring assigns to another peer are not allocated from.
#[test]
fn lost_ranges_are_not_allocated() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut net = AllocatorNetwork::new("10.2.0.0/24", 0, &[seeds]);
    net.allocators[0].on_peer_unreachable(peer(1));
    assert_eq!(net.at(0, |a, out| a.take_over(out, peer(1))), 128);
    assert_eq!(net.allocate(0, "a", "10.2.0.128/25"), some("10.2.0.129/25"));

    let mut theirs: Ring = net.allocators[0].ring().clone();
    theirs.entries[0].peer = peer(1);
    theirs.entries[0].version += 50;
    let state = IpamStateMessage {
        ring: Some(theirs),
        ..IpamStateMessage::default()
    };

    net.out.known.insert(peer(1));
    net.allocators[0]
        .on_gossip(&mut net.out, &state.encode(UNIX))
        .unwrap();
    net.out.known.remove(&peer(1));
    net.out.sent.clear();

    assert_eq!(
        net.allocators[0].our_ranges(),
        [cidr("10.2.0.128/25").range()]
    );
    assert_eq!(net.allocate(0, "b", "10.2.0.0/24"), some("10.2.0.128/24"));
    assert_eq!(net.allocate(0, "c", "10.2.0.0/25"), None);

    // Once this peer has taken the range back, container `c` gets an address at once.
    net.out.known.insert(peer(1));
    assert_eq!(net.at(0, |a, out| a.take_over(out, peer(1))), 127);
    assert_eq!(net.answer(0), some("10.2.0.1/25"));
}

#[test]
fn nicknames_follow_the_topology() {
    let mut net =
        AllocatorNetwork::new("10.2.0.0/16", 0, &[InitMode::default(), InitMode::Observer]);
    let unknown_peers = (2..9).map(|n| (peer(n), "x".to_owned()));
    let renamed = [(peer(0), "not-me".to_owned())];
    let state = IpamStateMessage {
        nicknames: unknown_peers.chain(renamed).collect(),
        ..IpamStateMessage::default()
    };

    net.at(0, |a, out| {
        a.on_gossip(out, &state.encode(UNIX)).map(|_| ())
    })
    .unwrap();
    assert_eq!(net.allocators[0].peers.nicknames.len(), 8);

    net.allocators[0].on_peer_removed(&mut net.out, peer(2), "");
    assert_eq!(net.allocators[0].peers.nicknames.len(), 7);
    assert_eq!(net.allocators[0].peers.nicknames[&peer(0)], "host1");

    net.allocate(1, "a", "10.2.0.0/16");
    net.gossip();
    let names: Vec<PeerName> = net.allocators[1].peers.nicknames.keys().copied().collect();
    assert!(names.contains(&peer(0)) && names.contains(&peer(1)));
}

#[test]
fn an_owner_that_leaves_before_it_has_gossiped_keeps_its_nickname() {
    let seeds = InitMode::Seed(vec![peer(0), peer(1)]);
    let mut allocator = Allocator::new(config(0, "10.2.0.0/16", seeds), None);
    let mut out = FakeContext::default();
    allocator.on_peer_removed(&mut out, peer(1), "short-lived");
    // A later record without a nickname does not erase it.
    allocator.on_peer_removed(&mut out, peer(1), "");
    let entries = allocator.report(&out).entries;
    assert_eq!(entries[1].nickname, "short-lived");
}

/// Processes the recorded messages of three Weave Net peers during vote, allocation, claims and
/// donations.
#[test]
fn recorded_weave_net_messages_are_understood() {
    use weave_mesh::message::MeshMessage;
    use weave_testkit::capture;
    let mut allocator = Allocator::new(config(8, "10.32.0.0/24", InitMode::Observer), None);
    let mut out = FakeContext::default();
    let mut counts = [0; 3];

    for stream in capture::streams(capture::IPAM).values() {
        let (_, _, bodies) = capture::parts(stream);
        for body in bodies.iter().skip(1) {
            let (kind, envelope) = match MeshMessage::decode(body) {
                Ok(Some(MeshMessage::Gossip(envelope))) => (0, envelope),
                Ok(Some(MeshMessage::Broadcast(envelope))) => (1, envelope),
                Ok(Some(MeshMessage::Unicast { envelope, .. })) => (2, envelope),
                _ => continue,
            };
            if envelope.channel != CHANNEL {
                continue;
            }

            counts[kind] += 1;
            let payload = &envelope.payload;
            if kind == 2 {
                let message = IpamUnicast::decode(payload).unwrap();
                assert_eq!(IpamUnicast::decode(&message.encode(UNIX)), Ok(message));
                allocator
                    .on_unicast(&mut out, envelope.source, payload)
                    .unwrap();
            } else {
                let state = IpamStateMessage::decode(payload).unwrap();
                assert_eq!(IpamStateMessage::decode(&state.encode(UNIX)), Ok(state));
                allocator.on_gossip(&mut out, payload).unwrap();
            }
        }
    }

    assert!(counts.iter().all(|c| *c > 3), "{counts:?}");
    let ring = allocator.ring();
    let seeds: Vec<String> = ring.seeds.iter().map(PeerName::to_string).collect();
    assert_eq!(seeds, ["7a:00:00:00:00:01", "7a:00:00:00:00:03"]);
    assert_eq!(ring.check(), Ok(()));

    let nicknames: Vec<&str> = allocator
        .peers
        .nicknames
        .values()
        .map(String::as_str)
        .collect();
    assert_eq!(nicknames, ["host9", "host1", "host2", "host3"]);
}

#[test]
fn a_claim_waits_for_an_address_that_its_holder_gives_up() {
    let subnet = "10.2.0.0/27";
    let mut net = AllocatorNetwork::new(subnet, 1, &[InitMode::default(), InitMode::default()]);
    for host in 0..2 {
        net.allocate(host, "first", subnet).unwrap();
    }
    let former = (1..31)
        .map(|last| cidr(&format!("10.2.0.{last}/27")))
        .find(|address| net.allocators[0].take_free(*address).unwrap())
        .unwrap();
    net.allocators[0].mark_yielding(former.addr);

    assert_eq!(net.claim(1, "needed", &former.to_string()), None);
    let shortages = net.allocators[0].take_shortages();
    assert!(shortages.iter().any(|range| range.contains(former.addr)));

    let owner = former.ip().to_string();
    net.allocators[0].free(&owner, former.addr).unwrap();
    net.at(1, |allocator, out| allocator.tick(out));
    assert!(net.allocators[1].has_address("needed", former.addr));
}

#[test]
fn a_request_in_a_full_subnet_tells_all_its_owners() {
    let subnet = "10.2.0.0/27";
    let mut net = AllocatorNetwork::new(subnet, 1, &[InitMode::default(), InitMode::default()]);
    for host in 0..2 {
        net.allocate(host, "first", subnet).unwrap();
    }
    for allocator in &mut net.allocators {
        for last in 1..31 {
            let address = cidr(&format!("10.2.0.{last}/27"));
            allocator.take_free(address).unwrap();
        }
        allocator.take_shortages();
    }

    net.out.now += Duration::from_secs(1);
    assert_eq!(net.allocate(0, "needed", subnet), None);

    for (host, allocator) in net.allocators.iter_mut().enumerate() {
        let shortages = allocator.take_shortages();
        assert!(
            shortages.contains(&cidr(subnet).range()),
            "host {host}: {shortages:?}"
        );
    }
}
