//! Tests of the key exchange between two hosts.
#![allow(clippy::unwrap_used)]

mod samples;

use std::collections::BTreeSet;

use proptest::prelude::{ProptestConfig, prop, proptest};
use weave_membership::nodes::NodeIdentity;
use weave_membership::roster::{Applicant, Roster, RosterStatement, SignaturePurpose};

use super::*;

const STEP: Duration = Duration::from_millis(10);

fn name(host: usize) -> PeerName {
    PeerName::from_u64(host as u64 + 1).unwrap()
}

fn key(host: usize) -> SecretKey {
    Hex([host as u8; 32]).into()
}

fn parameters(host: usize) -> SessionParameters {
    SessionParameters {
        uid: u64::MAX - host as u64,
        aes: true,
        mtu: 1400,
        port: 6783,
        has_fast_path: true,
        has_sleeve: true,
    }
}

/// Returns credentials with the current password, and perhaps a previous one.
fn passwords(texts: &[&str]) -> ExchangeCredentials {
    let passwords = Passwords {
        current: texts[0].parse().unwrap(),
        previous: texts.get(1).map(|text| text.parse().unwrap()),
    };
    ExchangeCredentials::new(Some(passwords), None)
}

fn admit(host: usize) -> RosterStatement {
    let applicant = Applicant {
        name: name(host),
        nickname: String::new(),
    };
    RosterStatement::admit_member(key(host).public(), applicant)
}

fn lock() -> RosterStatement {
    RosterStatement::Lock {
        keeps: BTreeSet::new(),
    }
}

/// Returns credentials with the key of a host, a roster, and the password `old`.
fn member(host: usize, statements: &[RosterStatement]) -> ExchangeCredentials {
    let sign = |statement: &RosterStatement| key(9).sign(SignaturePurpose::Roster, statement);
    let mut lines = vec![sign(&RosterStatement::Create)];
    lines.extend(statements.iter().map(sign));
    let ours = roster::Credentials::new(key(host), Roster::try_from(lines).unwrap());
    ExchangeCredentials::new(passwords(&["old"]).passwords, Some(Arc::new(ours)))
}

fn locked(host: usize) -> ExchangeCredentials {
    member(host, &[admit(0), admit(1), admit(2), lock()])
}

fn exchange(host: usize) -> KeyExchange {
    KeyExchange::new(name(host), name(1 - host))
}

struct ExchangingHosts {
    now: Now,
    delay: Duration,
    hosts: [KeyExchange; 2],
    credentials: [ExchangeCredentials; 2],
    agreed: [Vec<KeyAgreement>; 2],
    /// All flights so far, each with its time of arrival and its receiver.
    flights: Vec<(Now, usize, Flight)>,
    /// Number of flights that have arrived or were lost.
    gone: usize,
}

impl ExchangingHosts {
    fn new(credentials: [ExchangeCredentials; 2]) -> Self {
        Self {
            now: Now::ZERO,
            delay: STEP,
            hosts: [0, 1].map(exchange),
            credentials,
            agreed: [Vec::new(), Vec::new()],
            flights: Vec::new(),
            gone: 0,
        }
    }

    fn with_password() -> Self {
        Self::new([passwords(&["new", "old"]), passwords(&["old"])])
    }

    fn apply(&mut self, host: usize, steps: Vec<KeyExchangeStep>) {
        for step in steps {
            match step {
                KeyExchangeStep::Send(flight) => {
                    self.flights.push((self.now + self.delay, 1 - host, flight))
                }
                KeyExchangeStep::Agreed(agreement) => self.agreed[host].push(agreement),
            }
        }
    }

    fn start(&mut self, host: usize) {
        let steps = self.hosts[host].start(self.now, &self.credentials[host]);
        self.apply(host, steps);
    }

    fn deliver(&mut self, index: usize) {
        let (_, host, flight) = self.flights[index].clone();
        let steps =
            self.hosts[host].on_flight(self.now, &self.credentials[host], parameters(host), flight);
        self.apply(host, steps);
    }

    fn run(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        while self.now < end {
            self.now += STEP;
            while self
                .flights
                .get(self.gone)
                .is_some_and(|(at, ..)| *at <= self.now)
            {
                self.deliver(self.gone);
                self.gone += 1;
            }

            for host in [0, 1] {
                if self.hosts[host]
                    .next_deadline()
                    .is_some_and(|at| at <= self.now)
                {
                    let steps = self.hosts[host].tick(self.now, &self.credentials[host]);
                    self.apply(host, steps);
                }
            }
        }
    }

    fn counts(&self) -> [usize; 2] {
        self.agreed.each_ref().map(Vec::len)
    }

    fn assert_agreed(&self) {
        let [low, high] = self.agreed.each_ref().map(|all| all.last().unwrap());
        assert_eq!(low.sleeve_key, high.sleeve_key);
        assert_eq!(low.esp_secret, high.esp_secret);
        assert_ne!(low.sleeve_key, low.esp_secret);
        assert_eq!(low.tag, high.tag);
        assert_eq!(low.session_ids, (high.session_ids.1, high.session_ids.0));
        assert_ne!(low.session_ids.0, low.session_ids.1);
        assert_ne!(low.is_initiator, high.is_initiator);
        assert_eq!([high.theirs, low.theirs], [0, 1].map(parameters));
        assert!(!self.hosts.iter().any(KeyExchange::is_running));
    }
}

/// Returns whether the hosts agree. That must be the same at both ends, whichever begins.
fn agree(low: &ExchangeCredentials, high: &ExchangeCredentials) -> bool {
    let mut counts = BTreeSet::new();
    for initiator in [0, 1] {
        let mut pair = ExchangingHosts::new([low.clone(), high.clone()]);
        pair.start(initiator);
        pair.run(100);
        counts.extend(pair.counts());
    }

    assert_eq!(counts.len(), 1);
    counts.contains(&1)
}

#[test]
fn an_exchange_has_four_flights_of_constant_length_and_gives_new_keys() {
    let mut pair = ExchangingHosts::with_password();
    for _ in 0..2 {
        pair.start(0);
        pair.run(1000);
        pair.assert_agreed();
    }

    let lengths: Vec<_> = pair
        .flights
        .iter()
        .map(|(.., flight)| serde_json::to_vec(flight).unwrap().len())
        .collect();
    assert_eq!(lengths[..4], lengths[4..]);
    assert!(
        lengths
            .iter()
            .all(|length| *length < handshake::MAX_RECORDS)
    );
    assert_ne!(pair.agreed[0][0].sleeve_key, pair.agreed[0][1].sleeve_key);
}

#[test]
fn a_session_needs_a_shared_password() {
    let changing = passwords(&["new", "old"]);
    assert!(agree(&changing, &passwords(&["old"])));
    assert!(agree(&changing, &passwords(&["mistyped", "old"])));
    assert!(agree(&changing, &passwords(&["new"])));
    assert!(!agree(&passwords(&["new"]), &passwords(&["old"])));
    assert!(!agree(&changing, &ExchangeCredentials::default()));
    assert!(!agree(
        &ExchangeCredentials::default(),
        &ExchangeCredentials::default()
    ));
}

#[test]
fn hosts_agree_at_each_stage_of_the_move_to_keys() {
    assert!(agree(&member(0, &[admit(0)]), &passwords(&["old"])));
    assert!(agree(&member(0, &[admit(0), admit(1)]), &member(1, &[])));
    assert!(agree(&locked(0), &member(1, &[admit(0), admit(1)])));
    assert!(agree(&locked(0), &locked(1)));
}

#[test]
fn in_a_locked_cluster_a_session_needs_the_key_of_that_member() {
    assert!(!agree(&locked(0), &passwords(&["old"])));
    assert!(!agree(&locked(0), &locked(2)));
    let revoke = RosterStatement::Revoke {
        key: key(1).public(),
        keeps: BTreeSet::new(),
    };
    assert!(!agree(
        &member(0, &[admit(0), admit(1), lock(), revoke]),
        &locked(1)
    ));
}

/// Returns the credentials of a Kubernetes node that knows the keys of the hosts `listed`, and the
/// subnets of hosts without keys.
fn node(own: usize, listed: &[usize], keyless: &[&str]) -> ExchangeCredentials {
    let nodes = NodeList {
        identities: listed
            .iter()
            .map(|host| NodeIdentity {
                name: name(*host),
                key: key(*host).public(),
            })
            .collect(),
        keyless: keyless.iter().map(|text| text.parse().unwrap()).collect(),
    };
    passwords(&["old"]).with_nodes(key(own), Some(Arc::new(nodes)))
}

#[test]
fn in_kubernetes_a_session_needs_the_key_on_the_node_object() {
    let outside = ["192.0.2.0/24"];
    assert!(agree(&node(0, &[0, 1], &[]), &node(1, &[0, 1], &[])));
    assert!(agree(&node(0, &[0], &outside), &passwords(&["old"])));

    // A deleted node under its own name, and under that of another.
    for (honest, own) in [(node(0, &[0], &[]), 1), (node(0, &[0, 1], &outside), 2)] {
        for initiator in [0, 1] {
            let mut pair = ExchangingHosts::new([honest.clone(), node(own, &[0], &[])]);
            pair.start(initiator);
            pair.run(100);
            assert_eq!(pair.counts()[0], 0);
        }
    }
}

#[test]
fn an_exchange_cannot_be_diverted_to_another_host() {
    let mut pair = ExchangingHosts::with_password();
    pair.hosts[1] = KeyExchange::new(name(2), name(0));
    pair.start(0);
    pair.run(100);
    assert_eq!(pair.counts(), [0, 0]);
}

#[test]
fn an_exchange_succeeds_once_the_admission_has_arrived() {
    for initiator in [0, 1] {
        let mut pair = ExchangingHosts::new([member(0, &[admit(0), lock()]), locked(1)]);
        pair.start(initiator);
        pair.run(200);
        assert_eq!(pair.counts(), [0, 0]);

        pair.credentials[0] = locked(0);
        pair.run(100);
        pair.assert_agreed();
    }
}

#[test]
fn the_lower_name_wins_without_a_stall() {
    for lost in [0, 1] {
        let mut pair = ExchangingHosts::with_password();
        pair.start(0);
        pair.start(1);
        pair.gone = lost;
        pair.run(50);
        pair.assert_agreed();
        assert!(pair.agreed[0][0].is_initiator);
    }
}

#[test]
fn slow_round_trips_give_one_agreement() {
    let mut pair = ExchangingHosts::with_password();
    pair.delay = Duration::from_secs(40);
    pair.start(0);
    pair.start(1);
    pair.run(400_000);
    pair.assert_agreed();
    assert_eq!(pair.counts(), [1, 1]);
}

#[test]
fn a_responder_limits_its_work_and_expires() {
    let mut pair = ExchangingHosts::with_password();
    pair.delay = RESPONDER_TIMEOUT * 2;
    pair.start(0);

    for id in 0..100 {
        pair.flights[0].2.attempt = Hex([id; 8]);
        pair.deliver(0);
    }
    assert_eq!(pair.flights.len(), 2);
    pair.run(65_000);
    assert!(!pair.hosts[1].is_running());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn exchanges_survive_loss_replays_and_restarts(events in prop::collection::vec((0..12_u8, 0..64_usize), 0..40)) {
        let mut pair = ExchangingHosts::with_password();
        pair.start(1);

        for (event, number) in events {
            let host = number % 2;
            let index = number % pair.flights.len();
            match event {
                0 => pair.gone = pair.flights.len(),
                1 => pair.flights[index].2.records.truncate(number * 4),
                2 | 3 => pair.deliver(index),
                4 => pair.hosts[host] = exchange(host),
                5 | 6 => pair.start(host),
                7 => pair.run(250),
                _ => pair.run(10),
            }
        }

        pair.run(15_000);
        assert!(!pair.hosts.iter().any(KeyExchange::is_running));

        pair.start(1);
        pair.run(50);
        pair.assert_agreed();
        for all in &pair.agreed {
            let session_ids: BTreeSet<_> = all.iter().map(|agreement| agreement.session_ids).collect();
            assert_eq!(session_ids.len(), all.len());
        }
    }
}
