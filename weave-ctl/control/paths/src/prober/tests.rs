//! Tests of the prober against a peer that answers on chosen paths.

use super::*;

const USED: PathId = PathId::Vxlan;

struct ProberFixture {
    prober: Prober,
    now: Now,
    secrets: SecretSource,
}

impl ProberFixture {
    fn new() -> Self {
        let mut prober = Prober::new(Now::ZERO, KEEPALIVE);
        prober.insert(Now::ZERO, USED);
        prober.in_use.frames = Some(USED);
        Self {
            prober,
            now: Now::ZERO,
            secrets: SecretSource::simulated(1),
        }
    }

    fn validated() -> Self {
        let mut fixture = Self::new();
        fixture.run(1, &[USED]);
        fixture
    }

    fn poll(&mut self) -> Vec<ProbeRequest> {
        let mut clock = DeadlineClock::new(self.now);
        let requests = self.prober.poll(&mut clock, &mut self.secrets);
        assert!(
            clock.deadline.is_none_or(|at| at > self.now),
            "the timer spins"
        );
        requests
    }

    fn run(&mut self, seconds: u32, answering: &[PathId]) {
        for _ in 0..100 * seconds {
            let requests = self.poll();
            self.now += Duration::from_millis(10);
            for request in requests
                .iter()
                .filter(|request| answering.contains(&request.path))
            {
                self.prober.on_reply(self.now, request.path, request.nonce);
            }
        }
    }
}

#[test]
fn a_reply_counts_once_and_only_with_its_nonce_and_path() {
    let mut fixture = ProberFixture::new();
    let nonce = fixture.poll()[0].nonce;
    let prober = &mut fixture.prober;
    assert_eq!(prober.on_reply(INTERVAL, USED, nonce ^ 1), None);
    assert_eq!(prober.on_reply(INTERVAL, PathId::Mesh, nonce), None);
    assert!(!prober.is_working(USED));

    assert_eq!(prober.on_reply(INTERVAL, USED, nonce), Some(0));
    assert_eq!(prober.on_reply(INTERVAL, USED, nonce), None);
    assert!(prober.is_working(USED));
}

#[test]
fn a_silent_peer_loses_nothing() {
    let mut fixture = ProberFixture::validated();
    fixture.run(60, &[]);
    assert!(fixture.prober.silent_since().is_some());
    assert!(fixture.prober.is_working(USED));

    fixture.run(90, &[USED, PathId::Mesh]);
    assert_eq!(fixture.prober.silent_since(), None);
    assert_eq!(fixture.prober.paths[&USED].quality.loss_percent(), 0);
}

#[test]
fn witnessed_losses_fail_a_path_until_it_answers() {
    let mut fixture = ProberFixture::validated();
    fixture.prober.check(fixture.now, USED);
    fixture.run(2, &[PathId::Mesh]);
    assert_eq!(fixture.prober.paths[&USED].health, PathHealth::Failed);
    fixture.run(2, &[USED]);
    assert!(fixture.prober.is_working(USED));
}

#[test]
fn a_removed_path_leaves_no_silence_behind() {
    let mut fixture = ProberFixture::validated();
    fixture.prober.insert(fixture.now, PathId::Tcp);
    fixture.poll();
    fixture.prober.remove_if(|id, _| id == PathId::Tcp);
    fixture.run(1, &[USED]);
    assert_eq!(fixture.prober.silent_since(), None);
}

#[test]
fn addresses_are_bounded_and_the_one_in_use_stays() {
    let address = |port: u16| SocketAddr::from(([192, 0, 2, 1], port));
    let used = PathId::Udp(address(1));
    let mut prober = Prober::new(Now::ZERO, KEEPALIVE);
    prober.in_use.direct = Some(used);
    for port in 1..100 {
        prober.insert_address(Now::ZERO, address(port));
    }

    let addresses = prober.iter().filter_map(|(id, _)| id.udp_address());
    assert_eq!(addresses.count(), MAX_ADDRESSES);
    assert!(prober.get(used).is_some());
}
