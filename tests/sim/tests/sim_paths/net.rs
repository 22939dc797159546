//! Cluster in which containers of host [`A`] ping those of host [`B`].

use std::time::Duration;

use weave_ipam::mode::InitMode;
use weave_sim::{
    Daemon, Echo, FramePath, Interface, LaunchOptions, Link, Nat, Protocol, Settings, World, name,
};
use weave_types::Now;

pub const A: usize = 0;
pub const B: usize = 1;
/// Public host that the others are launched with.
pub const HUB: usize = 2;

pub const BYPASS: FramePath = FramePath::Direct(Protocol::Bypass);
pub const VXLAN: FramePath = FramePath::Direct(Protocol::Vxlan);
pub const ESP: FramePath = FramePath::Direct(Protocol::Esp);
pub const NAT_T: FramePath = FramePath::Direct(Protocol::NatT);
pub const SLEEVE: FramePath = FramePath::Direct(Protocol::Udp);
pub const TCP: FramePath = FramePath::Direct(Protocol::Tcp);
pub const RELAY: FramePath = FramePath::Relay(HUB);

/// Time after which a ping counts as lost.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    Open,
    Password,
}

pub struct PingNetwork {
    pub world: World<Daemon>,
    /// Time between pings.
    pub interval: Duration,
    /// Length of pings, in bytes.
    pub len: usize,
}

impl PingNetwork {
    /// Returns public hosts that have not been launched.
    pub fn new(seed: u64, peers: usize, security: Security) -> Self {
        let settings = Settings {
            seed,
            peers,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/24".parse().unwrap(),
            init: InitMode::Seed(vec![name(0)]),
            has_password: security == Security::Password,
            has_fast_path: true,
        });

        for node in 0..peers {
            world.underlay.make_public(node);
        }
        world.replay = format!("{peers} hosts, {security:?}");

        Self {
            world,
            interval: Duration::from_millis(100),
            len: 84,
        }
    }

    /// Returns hosts with a password that have not been launched, with a router each for the pair.
    pub fn behind(seed: u64, peers: usize, nats: [Nat; 2]) -> Self {
        let mut net = Self::new(seed, peers, Security::Password);
        net.world.underlay.add_site(nats[0], &[A]);
        net.world.underlay.add_site(nats[1], &[B]);
        net.world.replay += &format!(", behind {nats:?}");
        net
    }

    /// Returns three running hosts, on an underlay that has made the pair settle on this path. UDP
    /// is punched.
    pub fn on(seed: u64, path: FramePath) -> Self {
        let mut net = Self::leading_to(seed, path);
        net.start();
        net.reach(path, 20);
        net
    }

    /// Returns the hosts of [`Self::on`] before their launch.
    pub fn leading_to(seed: u64, path: FramePath) -> Self {
        let mut net = match path {
            BYPASS | VXLAN => Self::new(seed, 3, Security::Open),
            ESP | TCP => Self::new(seed, 3, Security::Password),
            NAT_T | SLEEVE => Self::behind(seed, 3, [Nat::Filtering; 2]),
            FramePath::Relay(_) => Self::behind(seed, 3, [Nat::PortChanging; 2]),
        };

        match path {
            VXLAN => net.block(&[Protocol::Bypass]),
            SLEEVE => net.world.remove_esp(seed as usize % 2),
            TCP => {
                net.block(&[Protocol::Esp, Protocol::NatT, Protocol::Udp]);
                net.set_delay([A, HUB], 100);
            }
            _ => {}
        }

        net.world.replay += &format!(", set up for {path:?}");
        net
    }

    /// Launches all hosts, and leaves them idle for 10 s.
    pub fn start(&mut self) {
        for node in (0..self.world.nodes.len()).rev() {
            self.launch(node);
        }
        self.world.run(10);
    }

    /// Launches a host with the hub as its target, or with [`B`] if there is none.
    pub fn launch(&mut self, node: usize) {
        let target = HUB.min(self.world.nodes.len() - 1);
        self.note(&format!("launch of {node}"));
        self.world
            .launch(node, (node != target).then_some(target).as_slice());
    }

    /// Adds a step to the history that a failure prints.
    pub fn note(&mut self, what: &str) {
        self.world.replay += &format!("\n{:9.3} {what}", self.world.now.as_secs_f64());
    }

    /// Changes both directions of a link.
    pub fn shape(&mut self, [a, b]: [usize; 2], interface: Interface, change: impl Fn(&mut Link)) {
        change(self.world.underlay.link_mut(a, b, interface));
        let link = self.world.underlay.link_mut(b, a, interface);
        change(link);
        let text = format!("{a}-{b} {interface:?}: {link:?}");
        self.note(&text);
    }

    pub fn set_delay(&mut self, hosts: [usize; 2], millis: u64) {
        self.shape(hosts, Interface::Primary, |link| {
            link.delay = Duration::from_millis(millis)
        });
    }

    /// Blocks exactly these protocols between the pair.
    pub fn block(&mut self, protocols: &[Protocol]) {
        self.shape([A, B], Interface::Primary, |link| {
            link.blocked = protocols.to_vec()
        });
    }

    /// Pings for some seconds. Returns the time and number of each ping.
    pub fn send(&mut self, seconds: u64) -> Vec<(Now, usize)> {
        let end = self.world.now + Duration::from_secs(seconds);
        let mut sent = Vec::new();
        while self.world.now < end {
            let number = self.world.ping(A, B, self.len);
            sent.push((self.world.now, number));
            self.world.run_for(self.interval);
        }

        sent
    }

    /// Pings for some seconds, and requires that each outcome is accepted.
    pub fn always(&mut self, what: &str, seconds: u64, accepts: impl Fn(Option<Echo>) -> bool) {
        let sent = self.send(seconds);

        // Traffic goes on while the last replies are on their way. A ping that has been answered is
        // always judged.
        let later = self.send(PING_TIMEOUT.as_secs());
        let answered = later
            .iter()
            .rposition(|(_, number)| self.world.echo(A, *number).is_some());

        for &(at, number) in sent.iter().chain(&later[..answered.unwrap_or(0)]) {
            let echo = self.world.echo(A, number);
            if !accepts(echo) {
                self.fail_at(
                    at + PING_TIMEOUT,
                    &format!("expected {what}, but ping {number} at {at:?} had {echo:?}"),
                );
            }
        }
    }

    /// Requires that all pings take a path in both directions.
    pub fn assert_path(&mut self, path: FramePath, seconds: u64) {
        self.always(&format!("only {path:?}"), seconds, |echo| {
            echo.is_some_and(|echo| echo.paths == [path; 2])
        });
    }

    /// Pings until one is accepted, which must have been sent within `limit` seconds.
    pub fn until(&mut self, what: &str, limit: u64, accepts: impl Fn(Echo) -> bool) {
        let start = self.world.now;
        let deadline = start + Duration::from_secs(limit);
        let mut sent: Vec<(Now, usize)> = Vec::new();

        while self.world.now <= deadline + PING_TIMEOUT {
            sent.extend(self.send(1));
            let in_time = sent.iter().filter(|(at, _)| *at <= deadline);
            if in_time
                .filter_map(|(_, number)| self.world.echo(A, *number))
                .any(&accepts)
            {
                self.note(&format!("reached {what}"));
                return;
            }
        }

        let last = sent
            .iter()
            .rev()
            .find_map(|(at, number)| Some((at, self.world.echo(A, *number)?)));
        self.fail(&format!(
            "expected {what} within {limit} s of {start:?}; last echo: {last:?}"
        ));
    }

    /// Pings until both directions take a path.
    pub fn reach(&mut self, path: FramePath, limit: u64) {
        self.until(&format!("{path:?}"), limit, |echo| echo.paths == [path; 2]);
    }

    /// Pings until one is answered, by any path.
    pub fn recover(&mut self, limit: u64) {
        self.until("an echo", limit, |_| true);
    }

    /// Returns the bytes that each host of the pair has sent in probes and replies for the other.
    fn probe_bytes(&self) -> [u64; 2] {
        [A, B].map(|from| self.world.probes(from, A + B - from, |_, _| true).bytes)
    }

    /// Requires that neither host of the pair sends more than `limit` bytes a second in probes and
    /// replies for the other.
    pub fn limit_probes(&mut self, limit: u64, during: impl FnOnce(&mut Self)) {
        let start = self.world.now;
        let before = self.probe_bytes();
        during(self);
        let after = self.probe_bytes();

        let seconds = (self.world.now - start).as_secs();
        let rates = [A, B].map(|from| (after[from] - before[from]) / seconds);
        if rates.iter().any(|rate| *rate > limit) {
            self.fail(&format!(
                "probes cost {rates:?} B/s since {start:?}, more than {limit}"
            ));
        }
    }

    pub fn fail(&self, why: &str) -> ! {
        self.fail_at(self.world.now, why)
    }

    fn fail_at(&self, at: Now, why: &str) -> ! {
        let mut text = format!("{why}\n{}\n", self.world.packet_log([A, B], at));
        for node in [A, B] {
            let mesh = self.world.nodes[node].node().mesh();
            let neighbours: Vec<_> = (0..self.world.nodes.len())
                .filter(|other| mesh.connection_to(name(*other)).is_some())
                .collect();
            let sessions = self.world.sessions(node, A + B - node);
            text += &format!("host {node}: connected to {neighbours:?}, sessions {sessions:?}\n");
        }

        self.world.fail(&format!(
            "{text}closed connections: {:?}",
            self.world.closed
        ))
    }
}
