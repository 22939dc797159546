//! Tests of the dial targets, following wire.md 5.
#![allow(clippy::unwrap_used)]

use rand::SeedableRng;

use super::*;

const PORT: u16 = 6783;

fn at(seconds: u64) -> Now {
    Duration::from_secs(seconds)
}

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn direct(text: &str) -> ResolvedPeer {
    match text.parse() {
        Ok(addr) => ResolvedPeer {
            text: text.to_owned(),
            addr,
            port_given: true,
        },
        Err(_) => {
            let addr = SocketAddr::new(text.parse().unwrap(), 0);
            ResolvedPeer {
                text: text.to_owned(),
                addr,
                port_given: false,
            }
        }
    }
}

fn peer(n: u64) -> PeerName {
    PeerName::from_u64(n).unwrap()
}

fn link(text: &str, outbound: bool, remote: u64) -> OpenConnection {
    OpenConnection {
        addr: addr(text),
        outbound,
        remote: peer(remote),
    }
}

struct TargetsFixture {
    targets: DialTargets,
    rng: SmallRng,
    links: Vec<OpenConnection>,
    found: Vec<&'static str>,
}

impl TargetsFixture {
    fn new(limit: usize) -> Self {
        let rng = SmallRng::seed_from_u64(7);
        Self {
            targets: DialTargets::new(PORT, limit),
            rng,
            links: Vec::new(),
            found: Vec::new(),
        }
    }

    fn connect(&mut self, seconds: u64, texts: &[&str]) {
        self.targets
            .connect(at(seconds), texts.iter().map(|t| direct(t)).collect());
    }

    fn dials(&mut self, seconds: u64) -> Vec<String> {
        self.dials_at(at(seconds))
    }

    fn dials_at(&mut self, now: Now) -> Vec<String> {
        let found = self.found.iter().map(|t| addr(t)).collect();
        self.targets
            .refresh(now, &self.links, found, &mut self.rng)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn fails(&mut self, now: Now, text: &str, how: AttemptEnd) {
        self.targets.record_end(
            now,
            addr(text),
            how,
            ConnectionError::other("broken"),
            &mut self.rng,
        );
    }

    fn state(&self, text: &str) -> Option<TargetState> {
        self.targets.targets.get(&addr(text)).map(|t| t.state)
    }
}

#[test]
fn a_direct_peer_without_a_port_uses_the_local_port() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1", "10.0.0.2:7000", "::1"]);
    assert_eq!(
        world.dials(0),
        ["10.0.0.1:6783", "10.0.0.2:7000", "[::1]:6783"]
    );
    assert_eq!(world.dials(0), [""; 0], "they are being attempted");
    assert!(world.targets.is_direct(addr("10.0.0.1:6783")));
    assert!(!world.targets.is_direct(addr("10.0.0.2:6783")));
    assert_eq!(
        world.targets.direct().collect::<Vec<_>>(),
        ["10.0.0.1", "10.0.0.2:7000", "::1"]
    );
}

#[test]
fn an_inbound_connection_satisfies_a_direct_peer_without_a_port() {
    let mut world = TargetsFixture::new(0);
    world.links.push(link("10.0.0.1:40000", false, 1));
    world.connect(0, &["10.0.0.1", "10.0.0.1:6784"]);
    assert_eq!(
        world.dials(0),
        ["10.0.0.1:6784"],
        "with a port it may be another peer"
    );

    world
        .targets
        .record_answer(at(0), addr("10.0.0.1:6784"), peer(1), Admission::Refused);
    world.fails(at(1), "10.0.0.1:6784", AttemptEnd::Failed);
    assert_eq!(world.dials(100), [""; 0], "it was the same peer");
    assert_eq!(world.state("10.0.0.1:6784"), Some(TargetState::Suspended));

    world.links.clear();
    assert_eq!(world.dials(100), ["10.0.0.1:6783", "10.0.0.1:6784"]);
}

#[test]
fn discovered_addresses_are_added_and_removed() {
    let mut world = TargetsFixture::new(0);
    world.found = vec!["10.0.0.1:6783", "10.0.0.2:6783"];
    world.links.push(link("10.0.0.2:6783", true, 2));
    assert_eq!(world.dials(0), ["10.0.0.1:6783"]);

    world.fails(at(0), "10.0.0.1:6783", AttemptEnd::Failed);
    assert_eq!(world.state("10.0.0.1:6783"), Some(TargetState::Waiting));

    world.found.clear();
    world.dials(0);
    assert_eq!(
        world.state("10.0.0.1:6783"),
        None,
        "forgotten with its error"
    );
}

#[test]
fn retry_intervals_grow() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1"]);
    let mut now = at(0);
    let mut interval = FIRST_INTERVAL;

    for _ in 0..30 {
        assert_eq!(world.dials_at(now), ["10.0.0.1:6783"]);
        assert_eq!(world.targets.next_try(), None);
        world.fails(now, "10.0.0.1:6783", AttemptEnd::Failed);
        let next = world.targets.next_try().unwrap();
        assert!(
            (interval / 2..interval * 3 / 2).contains(&(next - now)),
            "{:?} of {interval:?}",
            next - now
        );
        assert_eq!(world.dials_at(next - Duration::from_millis(1)), [""; 0]);
        now = next;
        interval = (interval * 3 / 2).min(LONGEST_INTERVAL);
    }
    assert_eq!(interval, LONGEST_INTERVAL);

    world.connect(5, &["10.0.0.1"]);
    assert_eq!(
        world.dials(5),
        ["10.0.0.1:6783"],
        "adding it again resets the back-off"
    );
}

#[test]
fn only_a_stable_connection_resets_the_backoff() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1"]);
    world.dials(0);
    world
        .targets
        .record_answer(at(0), addr("10.0.0.1:6783"), peer(1), Admission::Admitted);
    assert_eq!(world.state("10.0.0.1:6783"), Some(TargetState::Connected));

    world.fails(at(5), "10.0.0.1:6783", AttemptEnd::Lost);
    assert_ne!(world.targets.next_try(), Some(at(5)), "not more than 5 s");

    let tried = world.targets.next_try().unwrap();
    assert_eq!(world.dials_at(tried), ["10.0.0.1:6783"]);
    world
        .targets
        .record_answer(at(0), addr("10.0.0.1:6783"), peer(1), Admission::Admitted);
    world.fails(tried + at(61), "10.0.0.1:6783", AttemptEnd::Lost);
    assert_eq!(world.dials_at(tried + at(61)), ["10.0.0.1:6783"]);
}

#[test]
fn hopeless_targets_are_not_retried_until_added_again() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1", "10.0.0.2"]);
    world.dials(0);
    world.fails(at(0), "10.0.0.1:6783", AttemptEnd::Permanent);
    assert_eq!(
        (world.dials(100_000), world.targets.next_try()),
        (Vec::new(), None)
    );
    assert_eq!(world.targets.active(), 1);

    world.connect(100_000, &["10.0.0.1"]);
    assert_eq!(world.dials(100_000), ["10.0.0.1:6783"]);
    assert_eq!(world.targets.active(), 2);
}

#[test]
fn forget_and_replace() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1", "10.0.0.2"]);
    world.dials(0);

    world.targets.forget(&[
        "10.0.0.1:6783".to_owned(),
        "10.0.0.2".to_owned(),
        "x".to_owned(),
    ]);
    assert_eq!(
        world.targets.direct().collect::<Vec<_>>(),
        ["10.0.0.1"],
        "the text counts, not the address"
    );

    world.fails(at(0), "10.0.0.2:6783", AttemptEnd::Failed);
    world.dials(0);
    assert_eq!(world.state("10.0.0.2:6783"), None);

    world.targets.forget_all();
    world.targets.connect(at(1), vec![direct("10.0.0.3")]);
    assert_eq!(world.targets.direct().collect::<Vec<_>>(), ["10.0.0.3"]);
}

#[test]
fn the_limit_is_checked_before_dialling() {
    let mut world = TargetsFixture::new(1);
    world.links.push(link("10.0.0.9:6783", true, 9));
    world.connect(0, &["10.0.0.1"]);
    assert_eq!(world.dials(0), [""; 0]);
    assert!(world.targets.next_try().unwrap() >= at(1));
    let (_, target) = world.targets.iter().next().unwrap();
    assert_eq!(
        target.error.as_ref().unwrap().to_string(),
        "Connection limit reached (1)"
    );
}

#[test]
fn the_number_of_discovered_targets_is_limited() {
    let mut world = TargetsFixture::new(0);
    let found: BTreeSet<SocketAddr> = (0..10_000_u32)
        .map(|n| SocketAddr::from(((n + (10 << 24)).to_be_bytes(), 1)))
        .collect();

    world.connect(0, &["192.0.2.1"]);
    let dials = world
        .targets
        .refresh(at(0), &[], found.clone(), &mut world.rng);
    assert_eq!(dials.len(), MAX_ATTEMPTS + 1);
    assert!(dials.contains(&addr("192.0.2.1:6783")));
    assert!(world.targets.targets.len() <= MAX_DISCOVERED + 1);
    assert!(
        world
            .targets
            .refresh(at(60), &[], found, &mut world.rng)
            .is_empty()
    );
}

#[test]
fn implausible_addresses_from_the_topology_are_ignored() {
    let ports = BTreeSet::from([PORT, 7000]);
    let dialable = |text, out| dialable_address(text, out, PORT, &ports).map(|a| a.to_string());
    assert_eq!(
        dialable("10.0.0.1:7000", true).as_deref(),
        Some("10.0.0.1:7000")
    );
    assert_eq!(
        dialable("10.0.0.1:40123", false).as_deref(),
        Some("10.0.0.1:6783"),
        "theirs is ephemeral"
    );
    assert_eq!(
        dialable("[::ffff:10.0.0.1]:7000", true).as_deref(),
        Some("10.0.0.1:7000")
    );
    assert_eq!(
        dialable("[fd00::1]:7000", true).as_deref(),
        Some("[fd00::1]:7000")
    );

    for bad in [
        "",
        "host:6783",
        "10.0.0.1",
        "0.0.0.0:6783",
        "224.0.0.1:6783",
        "255.255.255.255:6783",
        "[::]:6783",
        "10.0.0.1:0",
        // No peer of this cluster listens on this port.
        "10.0.0.1:22",
        // Addresses that mean something else on each host.
        "127.0.0.1:6783",
        "[::ffff:127.0.0.1]:6783",
        "169.254.169.254:6783",
        "[::1]:6783",
        "[fe80::1]:6783",
    ] {
        assert_eq!(dialable(bad, true), None, "{bad}");
    }
}

#[test]
fn a_direct_peer_is_dialled_at_its_new_address() {
    let mut world = TargetsFixture::new(0);
    let named = |ip: &str| ResolvedPeer {
        text: "host".to_owned(),
        addr: SocketAddr::new(ip.parse().unwrap(), 0),
        port_given: false,
    };

    world.targets.connect(at(0), vec![named("10.0.0.1")]);
    assert_eq!(world.dials(0), ["10.0.0.1:6783"]);
    let texts = |world: &TargetsFixture, text: &str| world.targets.direct_at(addr(text)).count();
    assert_eq!(
        (
            texts(&world, "10.0.0.1:6783"),
            texts(&world, "10.0.0.2:6783")
        ),
        (1, 0)
    );

    world.targets.update_address(&named("10.0.0.2"));
    world.fails(at(1), "10.0.0.1:6783", AttemptEnd::Failed);
    assert_eq!(world.dials(1), ["10.0.0.2:6783"], "at once");
    assert_eq!(
        world.state("10.0.0.1:6783"),
        None,
        "and no longer where it was"
    );
    assert!(world.targets.is_direct(addr("10.0.0.2:6783")));

    world.targets.forget(&["host".to_owned()]);
    world.targets.update_address(&named("10.0.0.3"));
    assert_eq!(world.targets.direct().count(), 0);
}

/// Nothing answers at the addresses that an attacker invents.
#[test]
fn dials_to_discovered_addresses_are_rate_limited() {
    let mut world = TargetsFixture::new(0);
    let mut dialled = 0;
    for second in 0..600 {
        let found = (0..256_u32)
            .map(|n| SocketAddr::from((((10 << 24) + second * 256 + n).to_be_bytes(), PORT)));
        let now = at(second.into());
        for target in world
            .targets
            .refresh(now, &[], found.collect(), &mut world.rng)
        {
            dialled += 1;
            world.targets.record_end(
                now,
                target,
                AttemptEnd::Failed,
                ConnectionError::other(""),
                &mut world.rng,
            );
        }
    }

    assert!(
        (1000..=256 + 1200).contains(&dialled),
        "{dialled} in ten minutes"
    );
}

#[test]
fn a_connected_peer_that_is_given_again_is_not_missing() {
    let mut world = TargetsFixture::new(0);
    world.connect(0, &["10.0.0.1"]);
    assert_eq!(world.dials(0), ["10.0.0.1:6783"]);
    world
        .targets
        .record_answer(at(0), addr("10.0.0.1:6783"), peer(1), Admission::Admitted);

    world.connect(1, &["10.0.0.1"]);
    assert!(
        !world.targets.has_unreached_direct_peer() && !world.targets.has_pending_first_attempt()
    );
}
