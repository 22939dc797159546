#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::message::{Candidates, PunchStep};
use super::*;
use crate::mtu::Mtu;

fn name(number: usize) -> PeerName {
    PeerName::from_u64(number as u64 + 1).unwrap()
}

fn address(number: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number as u8 + 1], 6783))
}

fn host(number: usize, seed: u8) -> Indirect {
    let config = crate::Config {
        name: name(number),
        port: 6783,
        is_encrypted: true,
        no_fastdp: None,
        has_sleeve: true,
        has_aes: true,
        sleeve_enforces_mtu: false,
        mtu: Mtu::fixed(1412),
        inherited: BTreeMap::new(),
    };
    let mut host = Indirect::new(&config, SecretSource::simulated(seed.into()), false);
    host.gatherer.addresses = vec![address(number).ip()];
    host
}

/// Two hosts, with the messages and probes between them.
struct Pair {
    now: Now,
    hosts: [Indirect; 2],
    /// Messages on their way, with their receivers.
    in_flight: Vec<(usize, Message)>,
    /// Destinations of the probes that have not reached a host.
    strays: Vec<SocketAddr>,
}

impl Pair {
    fn new() -> Self {
        let mut pair = Self {
            now: Now::ZERO,
            hosts: [host(0, 0), host(1, 1)],
            in_flight: Vec::new(),
            strays: Vec::new(),
        };
        pair.step(Duration::ZERO);
        pair
    }

    /// Lets time pass, and delivers probes but no messages.
    fn step(&mut self, time: Duration) {
        self.now += time;
        for at in [0, 1, 0, 1] {
            self.hosts[at].tick(self.now);
            self.hosts[at].set_peers(self.now, &[name(1 - at)].into());
            for output in std::mem::take(&mut self.hosts[at].out) {
                match output {
                    PathOutput::Unicast(_, message) => self.in_flight.push((1 - at, message)),
                    PathOutput::Command(PathCommand::Sleeve(SleeveCommand::Probe(_, to, probe, _))) => {
                        let other = &mut self.hosts[1 - at];
                        match other.session(name(at)) {
                            Some((conn, _)) if to == address(1 - at) => {
                                other.on_sleeve(self.now, conn, PathEvent::Probe(probe, address(at)))
                            }
                            _ => self.strays.push(to),
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    fn deliver(&mut self, (to, message): (usize, Message)) {
        self.hosts[to].on_message(self.now, name(1 - to), message);
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 10 {
            for one in std::mem::take(&mut self.in_flight) {
                self.deliver(one);
            }
            self.step(Duration::from_millis(100));
        }
    }

    fn keys(&self, at: usize) -> Option<[Public; 2]> {
        let session = self.hosts[at].peers[&name(1 - at)].current.as_ref()?;
        Some(if at == 0 {
            [session.ours.key, session.theirs.key]
        } else {
            [session.theirs.key, session.ours.key]
        })
    }

    fn direct(&self) -> [Option<SocketAddr>; 2] {
        [0, 1].map(|at| self.hosts[at].status(self.now, name(1 - at)).direct.ok())
    }
}

#[test]
fn traffic_opens_a_path_and_idleness_closes_it() {
    let mut pair = Pair::new();
    pair.run(5);
    assert_eq!(pair.direct(), [None; 2]);
    let (conn, _) = pair.hosts[0].session(name(1)).unwrap();
    pair.hosts[0].on_sleeve(pair.now, conn, PathEvent::Traffic);
    pair.run(100);
    assert_eq!(pair.direct(), [Some(address(1)), Some(address(0))]);
    pair.run(60);
    assert_eq!(pair.direct(), [None; 2]);
    assert_eq!(pair.hosts.each_ref().map(Indirect::next_deadline), [None; 2]);
}

#[test]
fn the_key_of_a_replaced_session_is_dropped() {
    let mut pair = Pair::new();
    pair.run(5);
    pair.hosts[0].renew(pair.now);
    pair.run(5);
    assert_eq!(pair.hosts.each_ref().map(|host| host.sessions.len()), [2; 2]);
    pair.run(30);
    assert_eq!(pair.hosts.each_ref().map(|host| host.sessions.len()), [1; 2]);
}

#[test]
fn a_member_cannot_aim_many_probes_at_an_address() {
    let mut pair = Pair::new();
    pair.run(5);
    let victim = |port| SocketAddr::from(([203, 0, 113, 9], port));
    for round in 0..100 {
        let addresses = (1..20)
            .map(|port| victim(round * 20 + port))
            .chain(["127.0.0.1:53".parse().unwrap()])
            .rev()
            .collect();
        pair.deliver((
            0,
            Message::Candidates(
                PunchStep::Go,
                Candidates {
                    addresses,
                    nat: Nat::None,
                },
            ),
        ));
        // A reply proves nothing without the token, which only the victim has got.
        let (conn, _) = pair.hosts[0].session(name(1)).unwrap();
        pair.hosts[0].on_sleeve(
            pair.now,
            conn,
            PathEvent::Probe(Probe::reply(round.into()), victim(1)),
        );
        pair.step(Duration::from_millis(100));
    }
    assert!(pair.strays.iter().all(|to| to.ip() == victim(1).ip()));
    assert!((1..20).contains(&pair.strays.len()), "{}", pair.strays.len());
    assert_eq!(pair.direct(), [None; 2]);
}

#[test]
fn addresses_that_a_member_has_named_are_forgotten() {
    let mut pair = Pair::new();
    pair.run(5);
    for round in 0..=255 {
        let addresses = Vec::from_iter((1..9).map(|last| SocketAddr::from(([100, 64, round, last], 9))));
        pair.deliver((
            0,
            Message::Candidates(
                PunchStep::Go,
                Candidates {
                    addresses,
                    nat: Nat::None,
                },
            ),
        ));
        pair.run(1);
    }
    assert!((8..200).contains(&pair.hosts[0].unvalidated.len()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Messages are lost, repeated and reordered, and hosts restart or renew their keys.
    #[test]
    fn both_ends_agree_on_a_key_in_the_end(steps in prop::collection::vec((0..12_u8, 0..64_usize), 0..40)) {
        let mut pair = Pair::new();
        for (seed, (kind, pick)) in (2..).zip(steps) {
            let at = (!pair.in_flight.is_empty()).then(|| pick % pair.in_flight.len());
            match (kind, at) {
                (0, _) => pair.hosts[pick % 2] = host(pick % 2, seed),
                (1, _) => pair.hosts[pick % 2].renew(pair.now),
                (2, _) => pair.step(Duration::from_millis(100 * pick as u64)),
                (3 | 4, Some(at)) => drop(pair.in_flight.remove(at)),
                (5 | 6, Some(at)) => pair.deliver(pair.in_flight[at].clone()),
                (_, Some(at)) => {
                    let message = pair.in_flight.remove(at);
                    pair.deliver(message);
                }
                _ => {}
            }
            pair.step(Duration::ZERO);
        }
        pair.run(40);
        prop_assert!(pair.keys(0).is_some() && pair.keys(0) == pair.keys(1));
    }
}
