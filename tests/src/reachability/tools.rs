//! Compares the answers of `weave policy check` and `weave ping` with what the wire has shown.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Result, ensure};

use super::SETTLE_TIMEOUT;
use super::changes::ConfigGenerator;
use super::config::{ADMIN, Config, Container, Node, OUTSIDE, PORTS, is_on_docker_bridge};
use super::model::ExpectedOutcome;
use super::probes::{Probe, ProbeKind};
use super::site::Site;
use crate::lab::netns;
use crate::process::wait_for;

/// Number of allowed, and of denied, probes of a configuration about which the commands are asked.
const SAMPLE_SIZE: usize = 3;
/// Exit status of both commands for a connection that does not work.
const FAILS: i32 = 2;

/// A probe whose fate on the wire only rules have decided.
pub(super) struct ObservedProbe {
    pub probe: Probe,
    pub has_arrived: bool,
    /// Host that is asked where every host knows the answer.
    pub any_host: usize,
}

impl fmt::Display for ObservedProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fate = if self.has_arrived {
            "arrives"
        } else {
            "is blocked"
        };
        write!(f, "{} {fate}", self.probe)
    }
}

/// Returns the properties that tell the paths of probes apart.
fn path(config: &Config, probe: &Probe) -> [bool; 5] {
    [
        matches!(probe.from, Node::Container(_)),
        is_on_docker_bridge(probe.source),
        config.container_at(*probe.to.ip()).is_some(),
        OUTSIDE.contains(probe.to.ip()),
        PORTS.contains(&probe.to.port()),
    ]
}

/// Returns whether a scope leaves the commands all that they need to judge a probe: they run on the
/// admin, which knows the labels.
fn is_in_sight(config: &Config, probe: &Probe) -> bool {
    if config.scope.is_none() {
        return true;
    }

    let is_asked_there = config
        .questions(probe, ADMIN)
        .iter()
        .all(|(host, ..)| *host == ADMIN);
    let target = config.service_target(probe.to).unwrap_or(probe.to);
    let ends = [probe.source, *probe.to.ip(), *target.ip()];
    is_asked_there && !ends.into_iter().any(|ip| config.is_unlabelled(ip))
}

/// Draws some of the probes that would be answered without rules. Each takes another path, so rare
/// paths get their turn.
pub(super) fn sample(
    config: &Config,
    dice: &mut ConfigGenerator,
    probes: &[Probe],
    has_arrived: bool,
) -> Vec<ObservedProbe> {
    let open = config.without_rules();
    let candidates = probes.iter().filter(|probe| {
        matches!(probe.kind, ProbeKind::Tcp | ProbeKind::Udp)
            && matches!(open.expect(probe), ExpectedOutcome::Answered(_))
            && !config.questions(probe, ADMIN).is_empty()
            && is_in_sight(config, probe)
    });

    let mut by_path = BTreeMap::<_, Vec<Probe>>::new();
    for probe in candidates {
        by_path.entry(path(config, probe)).or_default().push(*probe);
    }

    let draws = std::iter::from_fn(|| {
        let path = *dice.pick(by_path.keys())?;
        Some(ObservedProbe {
            probe: dice.pick(by_path.remove(&path)?)?,
            has_arrived,
            any_host: if config.scope.is_some() {
                ADMIN
            } else {
                dice.random.below(2) as usize
            },
        })
    });
    draws.take(SAMPLE_SIZE).collect()
}

/// Returns the destination of a probe as an argument of the commands.
fn destination(probe: &Probe) -> String {
    let protocol = if probe.kind == ProbeKind::Udp {
        "/udp"
    } else {
        ""
    };
    format!("'{}{protocol}'", probe.destination())
}

/// Checks that `policy check` allows a probe exactly if it has arrived. Returns the number of
/// answers.
pub(super) fn check(site: &Site, observed: &ObservedProbe) -> Result<usize> {
    let probe = observed.probe;
    let mut is_allowed = true;
    let mut answers = Vec::new();
    for (host, from, to) in site.config.questions(&probe, observed.any_host) {
        let node = Node::Host(host);
        let from = probe.in_family(from);
        let to = destination(&Probe { to, ..probe });
        let answer = site.exec(node, &format!("weave-ctl policy check {from} {to}"))?;
        ensure!(matches!(answer.code, 0 | FAILS), "{node}: {answer}");
        is_allowed &= answer.success();
        answers.push(format!("{node}: {answer}"));
    }

    ensure!(
        is_allowed == observed.has_arrived,
        "{observed}, but\n{}",
        answers.join("\n")
    );
    Ok(answers.len())
}

/// Returns whether a probe has the source address that the kernel chooses, as the packets of `ping`
/// do.
pub(super) fn has_default_source(site: &Site, probe: &Probe) -> Result<bool> {
    netns::inside(site.netns(probe.from), || {
        let socket = UdpSocket::bind((probe.in_family(Ipv4Addr::UNSPECIFIED), 0))?;
        socket.connect(probe.destination())?;
        Ok(socket.local_addr()?.ip() == probe.in_family(probe.source))
    })
}

/// Checks that `ping` succeeds exactly if a probe has arrived. It is repeated, because its time
/// limits are short for a busy machine.
pub(super) fn ping(site: &Site, sender: &Container, observed: &ObservedProbe) -> Result<()> {
    let node = Node::Host(observed.any_host);
    let command = format!(
        "weave-ctl ping {} {}",
        sender.addresses[0],
        destination(&observed.probe)
    );

    let answer = wait_for("`ping` to agree with the wire", SETTLE_TIMEOUT, || {
        let answer = site.exec(node, &command)?;
        let is_final = answer.success() || (answer.code == FAILS && !observed.has_arrived);
        ensure!(is_final, "{observed}, but\n{node}: {answer}");
        Ok(Some(answer))
    })?;

    ensure!(
        answer.success() == observed.has_arrived,
        "{observed}, but\n{node}: {answer}"
    );
    Ok(())
}
