//! Reachability test: draws configurations from a seed, builds them in the lab, probes from every
//! side, and compares what arrives with a reference model.
//!
//! `config` and `rules` describe a configuration, and `model` says who may reach what in it.
//! `changes` draws the next one, and `site` builds it. `probes` lists what is tried, and `wire`
//! sends it. `names` has the model and the probes of WeaveDNS. `tools` and `flows` compare what
//! commands say with the wire. `sandboxes` watches the containers with the label `weave.egress` all
//! the time, and `impostors` forges sources. `coverage` tells what a seed draws, without a lab.
//! `cluster` applies the same policies to Services and sidecars in Kubernetes.
//!
//! # What is checked
//!
//! **The reachability test** looks for features that undo each other's protection. A seed draws the
//! launch options of two hosts: mostly an admin and a member that joins with a token, with or
//! without a scope and `--trusted-subnets`; sometimes a password, or an open cluster. With an even
//! seed, most clusters begin as Weave Net. Then it draws changes: containers (by command, CNI,
//! proxy or plugin; on one or two of the default, a named and an internal network; some with
//! Docker's `eth0` or the label `weave.egress`), `expose`, services, published ports, policies,
//! bandwidth limits, `--allow-source`, names in projects, forwarding, firewalls and restarts. Those
//! that the member may not make must be refused. With host keys, a revocation comes last. One lab
//! goes through [`PER_LAB`] configurations, each two to four changes after the last. In each,
//! machines on the LAN, containers on Docker's bridge, users of the hosts and attached containers
//! probe all addresses, including those of an outside server and a metadata service, over IPv4 and
//! IPv6, by TCP, UDP, fragments, broadcasts and forged frames. A reference model, which uses no
//! code of weave, says what must arrive and what must not. For a sample, `policy check`, `ping` and
//! `flows` must agree with the wire. Allowed probes are repeated until they arrive. Forbidden ones
//! count as blocked when allowed ones that were sent after them have arrived. A difference prints
//! the seed and all commands. `cargo xtask soak --only reachability` runs 200 configurations
//! (`--configurations`, `--seed`). tests/README.md says how a feature adds itself.
//!
//! Meanwhile every sandbox sends without pause, to an unlisted address and for unlisted names, and
//! none of that may ever reach the upstream resolver. After the last configuration the member gets
//! two more sandboxes, and loses one of them, the other's network, its nftables tables and its
//! daemon.
//!
//! Before that, the member's daemon is away for a while, and the admin changes a policy, a label and
//! the holder of an address. Nothing may pass that neither the old nor the new rules allow.
//!
//! Every party is hostile. Docker's containers come from an image whose labels ask for more rights,
//! a stranger on another bridge asks WeaveDNS under its neighbours' addresses, and in each lab the
//! member claims another project's name and an outside name.

mod changes;
pub mod cluster;
mod config;
mod coverage;
mod documents;
mod flows;
mod impostors;
mod model;
mod names;
mod probes;
mod rules;
mod sandboxes;
mod site;
mod tools;
mod wire;

use std::collections::BTreeMap;
use std::fmt;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use self::changes::{ConfigChange, ConfigGenerator, Stage};
use self::config::{Config, Container, Node};
pub use self::coverage::{Feature, coverage};
use self::model::ExpectedOutcome;
use self::probes::{Probe, ProbeKind};
use self::site::Site;
use self::wire::{AttemptOutcome, ClientPorts, Ticket, Wire};
use crate::lab::{Lab, Plan, Underlay};
use crate::random::Random;

/// Number of configurations that follow one another in one lab.
pub const PER_LAB: usize = 6;
/// Time within which an allowed probe must get through.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which forbidden probes are still awaited after the allowed ones that were sent behind
/// them have arrived.
const GRACE: Duration = Duration::from_millis(100);
/// The same while a daemon is away. It covers a repeated ARP request.
const ABSENCE_GRACE: Duration = Duration::from_millis(1200);
/// Number of lines after which a list of differences is cut off.
const MAX_LINES: usize = 60;

/// A probe, and what has become of it.
type Difference = (Probe, String);

/// Totals of the comparisons with the model.
#[derive(Debug, Default)]
pub struct ReachabilitySummary {
    labs: usize,
    configurations: usize,
    changes: usize,
    allowed: usize,
    forbidden: usize,
    checks: usize,
    pings: usize,
    flows: usize,
    names: usize,
}

impl fmt::Display for ReachabilitySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} configurations, made by {} changes in {} labs: {} allowed and {} forbidden probes, {} answers of \
             `policy check`, {} of `ping`, {} of `flows` and {} of WeaveDNS agree with the model",
            self.configurations,
            self.changes,
            self.labs,
            self.allowed,
            self.forbidden,
            self.checks,
            self.pings,
            self.flows,
            self.names
        )
    }
}

/// Returns the lab that [`run`] needs. Its hosts get their keys from `init` and `join`, if at all.
pub fn plan() -> Plan {
    Plan::mesh(4)
        .without_keys()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall()
}

/// Tests the [`PER_LAB`] configurations of a seed in a new lab, and adds them to `summary`.
///
/// # Errors
/// At the first difference from the model, with the seed and all commands.
pub fn run(lab: &Lab, seed: u64, summary: &mut ReachabilitySummary) -> Result<()> {
    let mut dice = ConfigGenerator::new(seed);
    let config = dice.launch_options();
    let mut trial = LabTrial {
        site: Site::launch(lab, config).with_context(|| format!("seed {seed}"))?,
        ports: ClientPorts::default(),
        wire: None,
        conversations: Vec::new(),
        summary,
    };

    if let Err(error) = dice.play(&mut trial) {
        bail!(
            "seed {seed}, after these commands:\n{}\n\n{error:#}\n\nTo repeat it: \
             WEAVE_REACHABILITY_SEEDS={seed} cargo xtask test reachability",
            trial.site.commands.join("\n")
        );
    }

    summary.labs += 1;
    Ok(())
}

struct LabTrial<'a> {
    site: Site<'a>,
    ports: ClientPorts,
    /// The servers stay between configurations, for the health checks of services.
    wire: Option<Wire>,
    /// UDP conversations that were answered in the last configuration.
    conversations: Vec<(Probe, UdpSocket)>,
    summary: &'a mut ReachabilitySummary,
}

impl Stage for LabTrial<'_> {
    fn config(&self) -> &Config {
        &self.site.config
    }

    fn change(&mut self, host: usize, change: &ConfigChange) -> Result<()> {
        // Only policies and revocations promise to end conversations.
        if !matches!(
            change,
            ConfigChange::ApplyPolicy(..) | ConfigChange::DeletePolicy(_) | ConfigChange::Revoke
        ) {
            self.conversations.clear();
        }

        self.summary.changes += 1;
        self.site.change(host, change)?;

        if change.is_loss() {
            self.site.watch.wait_attempts()?;
        }
        if matches!(change, ConfigChange::Restart { .. } | ConfigChange::Return)
            && self.site.config.before_absence.is_none()
        {
            sandboxes::confirm(&self.site)?;
        }
        self.site.watch.check()
    }

    fn examine(&mut self, seed: u64) -> Result<()> {
        self.site.commands.push("    # probes".to_owned());
        self.compare(ConfigGenerator::new(seed))?;
        self.summary.configurations += 1;
        self.site.watch.check()
    }

    fn examine_absence(&mut self) -> Result<()> {
        self.site
            .commands
            .push("    # probes between containers".to_owned());
        let config = self.site.config.clone();
        let before = config
            .before_absence
            .as_ref()
            .context("no daemon is away")?;

        let mut probes = probes::all(&config, &mut Random::new(0));
        probes.retain(|probe| {
            let is_ordinary = matches!(probe.kind, ProbeKind::Tcp | ProbeKind::Udp);
            let target = config.container_at(*probe.to.ip());
            let crosses = |sender: &Container| {
                target.is_some_and(|target| {
                    target.host != sender.host && target.addresses.contains(probe.to.ip())
                })
            };
            is_ordinary
                && config.container_at(probe.source).is_some_and(|sender| {
                    sender.addresses.contains(&probe.source) && crosses(sender)
                })
        });
        probes.retain(|probe| config.blocks_during_absence(probe, before));

        // No allowed probe can mark the end of the wait, as a quarantine may block them all.
        self.wire = None;
        let mut wire = Wire::open(&self.site)?;
        let tickets = wire.send(&self.site, &mut self.ports, &probes)?;
        wire.run(ABSENCE_GRACE);
        let leaks = leaks(&wire, probes.iter().zip(tickets), "");
        ensure!(
            leaks.is_empty(),
            "{}",
            listing("forbidden probes have arrived", &leaks)
        );

        self.wire = Some(wire);
        self.summary.forbidden += probes.len();
        self.site.watch.check()
    }

    fn examine_names(&mut self) -> Result<()> {
        self.summary.names += names::compare(&self.site)?;
        impostors::send(&self.site)?;

        sandboxes::confirm(&self.site)
    }
}

impl LabTrial<'_> {
    /// Compares the present configuration with the model.
    fn compare(&mut self, mut dice: ConfigGenerator) -> Result<()> {
        let config = self.site.config.clone();
        let (mut allowed, mut forbidden) = (Vec::new(), Vec::new());
        for probe in probes::all(&config, &mut dice.random) {
            match config.expect(&probe) {
                ExpectedOutcome::Answered(_) | ExpectedOutcome::Arrives(_) => allowed.push(probe),
                ExpectedOutcome::Blocked => forbidden.push(probe),
                ExpectedOutcome::Unspecified => {}
            }
        }

        self.conversations
            .retain(|(probe, _)| config.expect(probe) == ExpectedOutcome::Blocked);
        // The ports of the old servers must be free first.
        self.wire = None;
        let mut wire = Wire::open(&self.site)?;

        // A probe that is lost while the network settles would pass for a blocked one.
        self.deliver(&mut wire, &allowed)?;
        let start = Instant::now();
        let delivered = loop {
            let tickets = wire.send(&self.site, &mut self.ports, &forbidden)?;
            let resumed: Vec<_> = self
                .conversations
                .iter()
                .map(|(_, socket)| Wire::resume(socket))
                .collect();
            let delivered = self.deliver(&mut wire, &allowed)?;
            wire.run(GRACE);

            let mut leaks = leaks(&wire, forbidden.iter().zip(tickets), "");
            // Conversations end a moment after the command has returned.
            let may_wait =
                start.elapsed() < SETTLE_TIMEOUT && (self.site.is_in_flux || leaks.is_empty());
            let old = self
                .conversations
                .iter()
                .map(|(probe, _)| probe)
                .zip(resumed);
            leaks.extend(self::leaks(&wire, old, " in an earlier conversation"));

            if leaks.is_empty() {
                break delivered;
            }
            ensure!(
                may_wait,
                "{}",
                listing("forbidden probes have arrived", &leaks)
            );

            wire.run(Duration::from_secs(1));
            // Each round opens thousands of sockets, so close them before the next one.
            wire = {
                drop(wire);
                Wire::open(&self.site)?
            };
        };

        self.site.is_in_flux = false;
        let sockets = allowed.iter().zip(delivered);
        self.conversations = sockets
            .filter_map(|(probe, ticket)| Some((*probe, wire.sockets.remove(&ticket)?)))
            .collect();
        self.wire = Some(wire);

        self.summary.allowed += allowed.len();
        self.summary.forbidden += forbidden.len();
        if config.is_revoked {
            // The models of names and of the commands are those of one cluster.
            return Ok(());
        }

        self.examine_names()?;
        let mut sample = tools::sample(&config, &mut dice, &allowed, true);
        sample.extend(tools::sample(&config, &mut dice, &forbidden, false));
        self.ask(&sample)
    }

    /// Repeats allowed probes until each has got through. Returns the tickets that did.
    fn deliver(&mut self, wire: &mut Wire, probes: &[Probe]) -> Result<Vec<Ticket>> {
        let expected: Vec<_> = probes
            .iter()
            .map(|probe| self.site.config.expect(probe))
            .collect();
        let mut attempts = vec![Vec::new(); probes.len()];
        let start = Instant::now();
        let mut next_attempt = start;

        loop {
            let success = |index: usize| {
                let mut tickets = attempts[index].iter().copied();
                tickets.find(|ticket| fulfils(&wire.seen(*ticket), expected[index]))
            };
            let missing: Vec<_> = (0..probes.len())
                .filter(|index| success(*index).is_none())
                .collect();
            if missing.is_empty() {
                return Ok((0..probes.len()).filter_map(success).collect());
            }

            if start.elapsed() > SETTLE_TIMEOUT {
                let lost: Vec<_> = missing
                    .into_iter()
                    .map(|index| {
                        let last = attempts[index].last().map(|ticket| wire.seen(*ticket));
                        let fate = format!(
                            "should be {:?}, but is {:?}",
                            expected[index],
                            last.unwrap_or_default()
                        );
                        (probes[index], fate)
                    })
                    .collect();
                bail!(listing("allowed probes have not got through", &lost));
            }

            if Instant::now() >= next_attempt {
                let again: Vec<_> = missing.iter().map(|index| probes[*index]).collect();
                let tickets = wire.send(&self.site, &mut self.ports, &again)?;
                for (index, ticket) in missing.into_iter().zip(tickets) {
                    attempts[index].push(ticket);
                }
                next_attempt = Instant::now() + Duration::from_millis(200) + start.elapsed() / 4;
            }

            wire.run(Duration::from_millis(15));
        }
    }

    /// Compares `policy check`, `ping` and `flows` with what has become of some probes.
    fn ask(&mut self, sample: &[tools::ObservedProbe]) -> Result<()> {
        let site = &self.site;
        let wire = self.wire.as_mut().context("no servers run")?;
        for observed in sample {
            self.summary.checks += tools::check(site, observed)?;
            if let Node::Container(number) = observed.probe.from
                && tools::has_default_source(site, &observed.probe)?
            {
                let sender = &site.config.containers[&number];
                wire.serve_during(|| tools::ping(site, sender, observed))?;
                self.summary.pings += 1;
            }
        }

        self.summary.flows += flows::compare(site, wire, &mut self.ports, sample)?;
        Ok(())
    }
}

fn fulfils(seen: &AttemptOutcome, expected: ExpectedOutcome) -> bool {
    match expected {
        ExpectedOutcome::Answered(node) => seen.is_answered && seen.arrived_at.contains(&node),
        ExpectedOutcome::Arrives(node) => seen.arrived_at.contains(&node),
        ExpectedOutcome::Blocked | ExpectedOutcome::Unspecified => false,
    }
}

/// Returns whether the arrival of a probe at this node counts. Broadcasts and multicasts count only
/// at the watched node.
fn counts_at(probe: &Probe, node: Node) -> bool {
    match probe.kind {
        ProbeKind::Broadcast(watched) | ProbeKind::PortFrame(watched) => node == watched,
        ProbeKind::Frame(watched)
            if probe.to.ip().is_multicast() || probe.to.ip().is_broadcast() =>
        {
            node == watched
        }
        _ => true,
    }
}

/// Describes the forbidden attempts that have arrived.
fn leaks<'a>(
    wire: &Wire,
    attempts: impl Iterator<Item = (&'a Probe, Ticket)>,
    remark: &str,
) -> Vec<Difference> {
    let leaks = attempts.filter_map(|(probe, ticket)| {
        let node = wire
            .seen(ticket)
            .arrived_at
            .into_iter()
            .find(|node| counts_at(probe, *node))?;
        Some((*probe, format!("has arrived at {node}{remark}")))
    });
    leaks.collect()
}

/// Describes differences, with one line for the probes that differ only in kind and family.
fn listing(what: &str, differences: &[Difference]) -> String {
    let mut lines = BTreeMap::<_, Vec<_>>::new();
    for (probe, fate) in differences {
        let line = format!("{} ({}) to {} {fate}", probe.from, probe.source, probe.to);
        lines.entry(line).or_default().push(probe.manner());
    }

    let lines: Vec<_> = lines
        .iter()
        .take(MAX_LINES)
        .map(|(line, manners)| format!("{line}: {}", manners.join(", ")))
        .collect();
    format!("{} {what}:\n  {}", differences.len(), lines.join("\n  "))
}
