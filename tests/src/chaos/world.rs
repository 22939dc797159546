//! Executes the plan of a chaos test in a lab, and records the expected state.
//!
//! `ChaosWorld` applies each `ChaosAction` to the lab. It keeps track of the containers and
//! addresses that must exist afterwards, and of the faults that may explain lost pings.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::http;
use super::pings::{FaultScope, KnownFaults, Ping, PingResult};
use super::plan::ChaosAction;
use crate::lab::firewall::VXLAN_PORT;
use crate::lab::{Block, Container, Host, Lab, netns};
use crate::process::{self, LIMIT, wait_for};

/// Time limit for address requests while faults are active.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// Attached container.
#[derive(Debug, Clone)]
pub struct AttachedContainer {
    /// Index of the host, counted from 0.
    pub host: usize,
    /// Whether this is the host's first container, which sends pings.
    pub first: bool,
    pub container: Container,
    /// Address of the container.
    pub address: Ipv4Addr,
}

/// Lab with active faults, and the state that is expected afterwards.
pub struct ChaosWorld<'a> {
    lab: &'a Lab,
    started: Instant,
    /// Attached containers.
    pub members: Vec<AttachedContainer>,
    /// Addresses allocated through the HTTP API, by index of the host and ID of the owner.
    pub allocations: BTreeMap<(usize, String), Ipv4Addr>,
    /// Faults that explain lost pings.
    pub known_faults: KnownFaults,
    /// Results of pings that have ended.
    pub ping_results: Vec<PingResult>,
    /// Log of all actions.
    pub journal: String,
    /// Number of failed attachments and allocations while faults were active.
    pub refused: usize,
    pings: Vec<Ping>,
    blocks: BTreeMap<(usize, usize), Block>,
    partition: Option<(Block, Vec<bool>)>,
    /// Indexes of hosts whose link is down.
    disconnected: Vec<usize>,
    last_id: usize,
}

impl<'a> ChaosWorld<'a> {
    /// Attaches a container on each host. All daemons must already run.
    ///
    /// # Errors
    /// If a container cannot be attached.
    pub fn new(lab: &'a Lab) -> Result<Self> {
        let mut world = Self {
            lab,
            started: Instant::now(),
            members: Vec::new(),
            allocations: BTreeMap::new(),
            known_faults: KnownFaults::default(),
            ping_results: Vec::new(),
            journal: String::new(),
            refused: 0,
            pings: Vec::new(),
            blocks: BTreeMap::new(),
            partition: None,
            disconnected: Vec::new(),
            last_id: 0,
        };

        for host in 0..lab.hosts().len() {
            world.attach(host, true, LIMIT)?;
        }
        Ok(world)
    }

    fn host(&self, host: usize) -> Result<&'a Host> {
        self.lab.host(host + 1)
    }

    /// Starts pings from each host's first container to those of two other hosts, unless they
    /// already run.
    ///
    /// # Errors
    /// If ping cannot be run.
    pub(crate) fn start_pings(&mut self) -> Result<()> {
        let count = self.lab.hosts().len();
        let firsts: BTreeMap<usize, AttachedContainer> = self
            .members
            .iter()
            .filter(|member| member.first)
            .map(|member| (member.host, member.clone()))
            .collect();

        for (from, member) in &firsts {
            for step in [1, 1 + count / 2] {
                let to = (from + step) % count;
                let known = self.pings.iter().any(|ping| ping.pair == (*from, to));
                if to != *from
                    && !known
                    && let Some(target) = firsts.get(&to)
                {
                    let ping = Ping::start((*from, to), &member.container, target.address)?;
                    self.pings.push(ping);
                }
            }
        }

        Ok(())
    }

    /// Ends the pings whose pair of hosts `which` selects.
    ///
    /// # Errors
    /// If a ping does not end.
    pub(crate) fn end_pings(&mut self, which: impl Fn((usize, usize)) -> bool) -> Result<()> {
        let (end, stay): (Vec<Ping>, Vec<Ping>) =
            self.pings.drain(..).partition(|ping| which(ping.pair));
        self.pings = stay;

        for ping in end {
            self.ping_results.push(ping.finish()?);
        }
        Ok(())
    }

    /// Executes an action.
    ///
    /// # Errors
    /// If it fails, unless active faults may be the reason.
    pub fn act(&mut self, action: &ChaosAction) -> Result<()> {
        let _infallible = writeln!(
            self.journal,
            "{:6.1} s  {action}",
            self.started.elapsed().as_secs_f64()
        );
        self.execute(action).with_context(|| format!("{action}"))
    }

    fn execute(&mut self, action: &ChaosAction) -> Result<()> {
        match action {
            ChaosAction::Kill(host) => {
                self.known_faults.stop_daemon(*host);
                self.host(*host)?.kill_daemon()
            }
            ChaosAction::Stop { host, keep: true } => {
                self.known_faults.stop_daemon(*host);
                self.host(*host)?
                    .weave(&["stop", "--keep-traffic"])?
                    .ok()
                    .map(drop)
            }
            ChaosAction::Stop { host, keep: false } => {
                self.known_faults.start_outage(FaultScope::Host(*host));
                self.host(*host)?.weave(&["stop"])?.ok().map(drop)
            }
            ChaosAction::Launch { host, resume } => {
                self.launch_during_attach(*host, *resume)?;
                self.known_faults.start_daemon(*host);
                self.end_interruption(*host);
                Ok(())
            }
            ChaosAction::Reset(host) => {
                self.leave(*host)?;
                self.host(*host)?.weave(&["reset"])?.ok().map(drop)
            }
            ChaosAction::Lose(host) => {
                self.leave(*host)?;
                self.host(*host)?.kill_daemon()?;
                self.host(*host)?
                    .weave(&["reset", "--force"])?
                    .ok()
                    .map(drop)
            }
            ChaosAction::Remove { by, gone } => self.remove(*by, *gone),
            ChaosAction::Join(host) => {
                self.launch(*host, false)?;
                self.end_interruption(*host);
                self.try_attach(*host, true);
                self.start_pings()
            }
            ChaosAction::Disconnect(host) => {
                self.known_faults.start_outage(FaultScope::Host(*host));
                self.disconnected.push(*host);
                self.lab.link(self.host(*host)?, false)
            }
            ChaosAction::Reconnect(host) => {
                self.lab.link(self.host(*host)?, true)?;
                self.disconnected
                    .retain(|disconnected| disconnected != host);
                self.end_interruption(*host);
                Ok(())
            }
            ChaosAction::Partition(side) => {
                self.known_faults
                    .start_outage(FaultScope::Split(side.clone()));
                self.partition = Some((self.lab.partition(side)?, side.clone()));
                Ok(())
            }
            ChaosAction::Heal => {
                if let Some((block, side)) = self.partition.take() {
                    block.unblock()?;
                    self.known_faults.end(&FaultScope::Split(side));
                }
                Ok(())
            }
            ChaosAction::Block { a, b, one_way } => {
                self.known_faults
                    .start_fast_path_block(FaultScope::Pair(*a, *b));
                let (first, second) = (self.host(*a)?, self.host(*b)?);
                let block = if *one_way {
                    self.lab.block_one_way(first, second, VXLAN_PORT)?
                } else {
                    self.lab.block_vxlan(first, second)?
                };
                self.blocks.insert((*a, *b), block);
                Ok(())
            }
            ChaosAction::Unblock { a, b } => {
                if let Some(block) = self.blocks.remove(&(*a, *b)) {
                    block.unblock()?;
                }
                self.known_faults.end(&FaultScope::Pair(*a, *b));
                Ok(())
            }
            ChaosAction::Pause(host) => {
                self.known_faults.stop_daemon(*host);
                self.signal(*host, libc::SIGSTOP)
            }
            ChaosAction::Continue(host) => {
                self.signal(*host, libc::SIGCONT)?;
                self.known_faults.start_daemon(*host);
                Ok(())
            }
            ChaosAction::DeleteInterfaces(host) => {
                self.known_faults.start_outage(FaultScope::Host(*host));
                let devices = ["weave", "vxlan-6784", "vethwe-sleeve"];
                devices.iter().try_for_each(|device| {
                    let deleted = self.host(*host)?.exec(&["ip", "link", "del", device])?;
                    deleted.ok().map(drop)
                })
            }
            ChaosAction::WaitForInterfaces(host) => self.wait_for_interfaces(*host),
            ChaosAction::Move(host) => {
                self.known_faults.start_outage(FaultScope::Host(*host));
                self.change_address(*host, true)
            }
            ChaosAction::Return(host) => {
                self.change_address(*host, false)?;
                self.end_interruption(*host);
                Ok(())
            }
            ChaosAction::Attach(host) => {
                self.try_attach(*host, false);
                Ok(())
            }
            ChaosAction::Detach(host) => self.detach(*host),
            ChaosAction::Allocate { host, count } => {
                self.allocate(*host, *count);
                Ok(())
            }
            ChaosAction::Free(host) => self.free(*host),
        }
    }

    /// Waits until the daemon has created the bridge again, with all its ports.
    fn wait_for_interfaces(&mut self, host: usize) -> Result<()> {
        let on = self.host(host)?;
        wait_for("the bridge and all its ports", LIMIT, || {
            let links = on.exec(&["ip", "-o", "link"])?.ok()?;
            let ours = links.lines().filter(|line| line.contains(": v"));
            ensure!(
                links.contains(": weave:") && ours.clone().count() > 2,
                "{links}"
            );
            ensure!(
                ours.clone().all(|line| line.contains("master weave")),
                "{links}"
            );
            Ok(Some(()))
        })?;

        self.end_interruption(host);
        Ok(())
    }

    fn end_interruption(&mut self, host: usize) {
        if !self.disconnected.contains(&host) {
            self.known_faults.end(&FaultScope::Host(host));
        }
    }

    fn launch(&self, host: usize, resume: bool) -> Result<()> {
        let count = self.lab.hosts().len();
        let mut args = vec![format!("--ipalloc-init=consensus={count}")];
        if resume {
            args.push("--resume".to_owned());
        } else {
            for step in [1, 2] {
                args.push(self.host((host + step) % count)?.address().to_string());
            }
        }

        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.host(host)?.launch(&args)
    }

    /// Launches the daemon while a container is being attached, as may happen at boot.
    fn launch_during_attach(&mut self, host: usize, resume: bool) -> Result<()> {
        self.last_id += 1;
        let on = self.host(host)?;
        let container = on.container(&format!("c{}", self.last_id))?;
        let id = container.id();
        let attempt = || {
            let printed = process::run(
                on.command("weave-ctl")?.args(["attach", &id]),
                REQUEST_LIMIT,
            )?
            .ok()?;
            http::address_of(&printed).map(Some)
        };

        let attached = std::thread::scope(|scope| {
            let attaching = scope.spawn(|| wait_for("an address", REQUEST_LIMIT, attempt));
            self.launch(host, resume)?;
            attaching
                .join()
                .map_err(|_| anyhow::anyhow!("the attaching thread panicked"))
        })?;

        match attached {
            Ok(address) => self.members.push(AttachedContainer {
                host,
                first: false,
                container,
                address,
            }),
            Err(error) => {
                let _half_done = on.weave(&["detach", &id])?;
                netns::destroy(container.netns())?;
                self.record_failure(&error);
            }
        }

        Ok(())
    }

    /// Changes the host's underlay address by adding 100 to its last byte (`away`), or back.
    fn change_address(&self, host: usize, away: bool) -> Result<()> {
        let on = self.host(host)?;
        let [a, b, c, d] = on.ipv4()?.octets();
        let (first, second) = (
            Ipv4Addr::from([a, b, c, d]),
            Ipv4Addr::from([a, b, c, d + 100]),
        );
        let (old, new) = if away {
            (first, second)
        } else {
            (second, first)
        };

        for (change, address) in [("del", old), ("add", new)] {
            let address = format!("{address}/24");
            on.exec(&["ip", "addr", change, &address, "dev", "eth0"])?
                .ok()?;
        }

        Ok(())
    }

    fn signal(&self, host: usize, number: i32) -> Result<()> {
        let host = self.host(host)?;
        let pids = host.daemon_pids();
        ensure!(!pids.is_empty(), "no daemon runs on {}", host.name());
        pids.iter().for_each(|pid| process::signal(*pid, number));
        Ok(())
    }

    /// Ends the host's pings, and removes its containers and allocations from the expected state.
    fn leave(&mut self, host: usize) -> Result<()> {
        self.known_faults.start_outage(FaultScope::Host(host));
        self.end_pings(|(a, b)| a == host || b == host)?;
        self.allocations.retain(|(holder, _), _| *holder != host);

        let (gone, stay): (Vec<AttachedContainer>, Vec<AttachedContainer>) = self
            .members
            .drain(..)
            .partition(|member| member.host == host);
        self.members = stay;
        for member in gone {
            netns::destroy(member.container.netns())?;
        }

        Ok(())
    }

    fn remove(&self, by: usize, gone: usize) -> Result<()> {
        let name = self.host(gone)?.peer_name();
        let by = self.host(by)?;
        // `rmpeer` is refused until the daemon has noticed that the peer is not connected.
        wait_for(&format!("rmpeer {name}"), LIMIT, || {
            by.weave(&["rmpeer", &name])?.ok().map(Some)
        })
        .map(drop)
    }

    fn attach(&mut self, host: usize, first: bool, limit: Duration) -> Result<()> {
        self.last_id += 1;
        let on = self.host(host)?;
        let container = on.container(&format!("c{}", self.last_id))?;
        let id = container.id();
        let attached = process::run(on.command("weave-ctl")?.args(["attach", &id]), limit)
            .and_then(process::Output::ok)
            .and_then(|line| http::address_of(&line));

        match attached {
            Ok(address) => {
                self.members.push(AttachedContainer {
                    host,
                    first,
                    container,
                    address,
                });
                Ok(())
            }
            Err(error) => {
                let _half_done = on.weave(&["detach", &id])?;
                netns::destroy(container.netns())?;
                Err(error)
            }
        }
    }

    /// Attaches a container. A failure is only recorded, because the daemon may have to wait for
    /// unreachable peers.
    fn try_attach(&mut self, host: usize, first: bool) {
        if let Err(error) = self.attach(host, first, REQUEST_LIMIT) {
            self.record_failure(&error);
        }
    }

    fn record_failure(&mut self, error: &anyhow::Error) {
        self.refused += 1;
        let text = format!("{error:#}");
        let line = text.lines().next().unwrap_or_default();
        let _infallible = writeln!(self.journal, "          postponed: {line}");
    }

    fn detach(&mut self, host: usize) -> Result<()> {
        let Some(at) = self
            .members
            .iter()
            .rposition(|member| member.host == host && !member.first)
        else {
            return Ok(());
        };

        let member = self.members.remove(at);
        let addresses = self.host(host)?.detach(&member.container, &[])?;
        ensure!(
            addresses == [member.address],
            "detach of {} printed {addresses:?}",
            member.address
        );
        netns::destroy(member.container.netns())
    }

    fn allocate(&mut self, host: usize, count: usize) {
        for _ in 0..count {
            self.last_id += 1;
            let id = format!("chaos-{}", self.last_id);
            let Ok(on) = self.host(host) else { return };
            let answer = http::request(on, "POST", &format!("/ip/{id}"), REQUEST_LIMIT);
            match answer.and_then(|text| http::address_of(&text)) {
                Ok(address) => {
                    self.allocations.insert((host, id), address);
                }
                Err(error) => return self.record_failure(&error),
            }
        }
    }

    fn free(&mut self, host: usize) -> Result<()> {
        let mine: Vec<(usize, String)> = self
            .allocations
            .keys()
            .filter(|(on, _)| *on == host)
            .cloned()
            .collect();

        for key in mine {
            http::request(self.host(host)?, "DELETE", &format!("/ip/{}", key.1), LIMIT)?;
            self.allocations.remove(&key);
        }
        Ok(())
    }

    /// Attaches the first container on hosts that have none, and starts all missing pings.
    ///
    /// # Errors
    /// If a container cannot be attached.
    pub fn restore_containers_and_pings(&mut self) -> Result<()> {
        for host in 0..self.lab.hosts().len() {
            if !self
                .members
                .iter()
                .any(|member| member.host == host && member.first)
            {
                self.attach(host, true, LIMIT)?;
            }
        }
        self.start_pings()
    }

    /// Releases all addresses that were allocated through the HTTP API.
    ///
    /// # Errors
    /// If a request fails.
    pub fn free_all(&mut self) -> Result<()> {
        (0..self.lab.hosts().len()).try_for_each(|host| self.free(host))
    }
}
