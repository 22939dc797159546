//! Enforces network policy in the kernel, outside the daemon's loop: writes the rules, ends connections that they
//! forbid, and repairs what other programs change.

mod connections;
mod denials;
mod routed;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::task::block_in_place;
use weave_common::policy::{PortRules, Settings, Verdict};
use weave_net::{Netlink, expose};
use weave_overlay::policy::{Enforcer, FilteredPort, HOOKS, pins};
use weave_policy::compile::{Compiler, Tables};
use weave_policy::explain::{self, Forwarded, Probe};
use weave_policy::request::Reply;
use weave_policy::workload::Port;
use weave_policy::world::World;

use crate::event::{CallPhase, Event, Events};
use crate::options::LaunchOptions;
use crate::overlays::one_line;
use crate::repairs::Repairs;
use denials::RecentDenials;
use routed::RoutedRules;

/// Minimum interval at which maps and filters are checked.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a check, as a multiple of its duration. Large maps are checked less often.
const CHECK_PAUSE_FACTOR: u32 = 100;
/// Maximum interval at which maps and filters are checked.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Result of an attempt to enforce the policy.
#[derive(Default)]
pub(super) struct Outcome {
    /// Whether the kernel has rules now.
    pub(super) is_enabled: bool,
    /// Reason why the rules in the kernel could not be updated.
    pub(super) failure: Option<String>,
    /// Reasons why ports have no filters, by interface index.
    pub(super) failed_ports: BTreeMap<u32, String>,
}

impl Outcome {
    /// Returns the general failure, or else that of the first port without filters.
    pub(super) fn first_error(&self) -> Option<&String> {
        self.failure.as_ref().or(self.failed_ports.values().next())
    }
}

/// Handle of the enforced state. Clones share it.
#[derive(Clone)]
pub(super) struct Kernel(Arc<Mutex<State>>);

/// Policy in force; `None` until the daemon knows it.
pub(crate) type Enforced = watch::Sender<Option<Arc<World>>>;

#[derive(Default)]
struct State {
    bpf_dir: PathBuf,
    bridge: String,
    allow_multicast: bool,
    /// Whether routed connections are judged in nftables. On Kubernetes nodes the rules for Services do that.
    judges_routed: bool,
    routed: RoutedRules,
    /// Loaded with the first policy.
    enforcer: Option<Enforcer>,
    compiler: Compiler,
    /// Input and output of the latest compilation that reached the kernel.
    world: Arc<World>,
    tables: Tables,
    /// Flags in the kernel; `None` if the maps have to be written in any case.
    flags: Option<u32>,
    recent: RecentDenials,
    next_check: Option<Instant>,
}

impl Kernel {
    pub(super) fn new(options: &LaunchOptions) -> Self {
        let (bpf_dir, allow_multicast) = (options.paths.bpf_dir.clone(), options.policy.allow_multicast);
        Self(Arc::new(Mutex::new(State {
            bpf_dir,
            bridge: options.bridge.clone(),
            allow_multicast,
            judges_routed: !options.policy.kubernetes,
            ..State::default()
        })))
    }

    /// Records the policy snapshot whose rules an earlier daemon has left in the kernel.
    pub(super) async fn adopt(self, world: World) {
        self.0.lock().await.world = Arc::new(world);
    }

    /// Makes the kernel enforce a policy snapshot on these ports.
    pub(super) async fn enforce(
        &self,
        nl: &Netlink,
        world: Arc<World>,
        ports: BTreeMap<u32, FilteredPort>,
    ) -> Outcome {
        let mut state = self.0.lock().await;
        match state.enforce(nl, &world, &ports).await {
            Ok(failed_ports) => Outcome {
                is_enabled: world.policies().next().is_some(),
                failure: None,
                failed_ports,
            },
            Err(error) => Outcome {
                is_enabled: pins::is_enabled(&state.bpf_dir),
                failure: Some(one_line(&error)),
                ..Outcome::default()
            },
        }
    }

    /// Has the rules in nftables written again if another program has changed them.
    pub(super) async fn check_firewall(self, nl: Netlink, events: Events) {
        if self.0.lock().await.routed.was_changed(nl.ns()).await {
            report_repair(&events, "the firewall rules of network policy had been changed").await;
        }
    }

    /// Logs denials, and has maps and filters written again if another program has changed them.
    pub(super) async fn maintain(self, nl: Netlink, events: Events) {
        let Ok(mut guard) = self.0.try_lock() else { return };
        let (state, start) = (&mut *guard, Instant::now());
        state.read_samples();
        let Some(enforcer) = state.enforcer.as_mut().filter(|_| state.next_check < Some(start)) else {
            return;
        };
        let mut was_changed = block_in_place(|| enforcer.was_changed()).unwrap_or(true);
        for ifindex in enforcer.ports() {
            for hook in HOOKS {
                if matches!(
                    nl.has_filter(ifindex, hook.is_egress(), hook.priority()).await,
                    Ok(false)
                ) && matches!(nl.link_by_index(ifindex).await, Ok(Some(_)))
                {
                    enforcer.forget_port(ifindex);
                    was_changed = true;
                }
            }
        }
        state.next_check = Some(
            Instant::now()
                + (start.elapsed() * CHECK_PAUSE_FACTOR).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL),
        );
        if was_changed {
            state.flags = None;
            report_repair(&events, "the maps or filters of network policy had been changed").await;
        }
    }

    /// Answers `weave policy check`.
    pub(super) async fn check(
        &self,
        world: &World,
        question: (&str, &str, Port),
        forwarded: &[Forwarded],
    ) -> Result<Reply, String> {
        let mut state = self.0.lock().await;
        let ask = |probe: &Probe| match &mut state.enforcer {
            Some(enforcer) => enforcer
                .test(probe.direction, &probe.into())
                .map_err(|error| one_line(&error)),
            None => Ok(Verdict::OPEN),
        };
        block_in_place(|| explain::check(world, question, forwarded, ask))
    }
}

/// Counts a repair, and has the policy enforced again.
async fn report_repair(events: &Events, what: &str) {
    let mut repairs = Repairs::default();
    repairs.add("policy", what.to_owned(), Ok::<(), String>(()));
    events.send(Event::Repaired(repairs)).await;
    events
        .send(Event::Call(
            CallPhase::AtOnce,
            Box::new(|daemon| daemon.policy.touch()),
        ))
        .await;
}

impl State {
    /// Puts a snapshot in force, also for existing connections. Returns the ports that did not get their filters.
    async fn enforce(
        &mut self,
        nl: &Netlink,
        world: &Arc<World>,
        ports: &BTreeMap<u32, FilteredPort>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        // Pending samples of denied packets are read first, because they refer to rules and containers that this update
        // may remove.
        self.read_samples();
        let bridge = nl.link(&self.bridge).await?;
        let routes = self.judges_routed && !expose::addresses(nl, &bridge).await?.is_empty();
        // These rules come first, as they vouch for packets by the address of a container. Their failure does not keep
        // the others from being updated.
        let routed = self
            .routed
            .apply(nl.ns(), routes.then_some((world, &bridge.name)))
            .await;

        let mut enforcer = match self.enforcer.take() {
            Some(enforcer) => enforcer,
            None => block_in_place(|| Enforcer::load(&self.bpf_dir))?,
        };
        let written = async {
            enforcer.flows.set_host_mac(bridge.mac.unwrap_or_default())?;
            let tables = block_in_place(|| self.compiler.compile(world))?;
            let untracked = connections::containers(nl, world, enforcer.untracked(&tables)).await;
            for container in &untracked {
                container.track_accepted(&mut enforcer).await;
            }
            let failed = block_in_place(|| self.write(&mut enforcer, world, tables, ports))?;
            // Further connections may have been accepted meanwhile.
            for container in &untracked {
                container.track_accepted(&mut enforcer).await;
            }
            let earlier = std::mem::replace(&mut self.world, Arc::clone(world));
            if world.may_forbid_more_than(&earlier) {
                let ends = match routes {
                    true => connections::real_ends(nl).await,
                    false => connections::RealEnds::new(),
                };
                for container in connections::containers(nl, world, self.restricted().collect()).await {
                    container
                        .end_forbidden(&mut enforcer, [&earlier, world], &ends)
                        .await;
                }
            }
            anyhow::Ok(failed)
        };
        let written = written.await;
        self.enforcer = Some(enforcer);
        routed?;
        written
    }

    /// Writes compiled rules to the kernel. Returns the ports that did not get their filters.
    fn write(
        &mut self,
        enforcer: &mut Enforcer,
        world: &World,
        tables: Tables,
        ports: &BTreeMap<u32, FilteredPort>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        let (mut flags, mut failed) = (0, BTreeMap::new());
        if world.policies().next().is_none() {
            enforcer.disable(ports)?;
        } else {
            let flag = |is_set, flag| if is_set { flag } else { 0 };
            flags = Settings::ENABLED
                | flag(world.enforced_on(None).is_some(), Settings::CLOSE_UNKNOWN)
                | flag(self.allow_multicast, Settings::ALLOW_MULTICAST);
            failed = enforcer.set_ports(ports)?;
            if self.flags.take() != Some(flags) || self.tables != tables {
                enforcer.set_rules(&tables, flags)?;
            }
        }
        (self.tables, self.flags) = (tables, Some(flags));
        Ok(failed)
    }

    /// Returns the interface indices of the ports to which rules apply.
    fn restricted(&self) -> impl Iterator<Item = u32> {
        let ports = self.tables.ports.iter();
        ports
            .filter(|(_, port)| port.rule_sets != [PortRules::OPEN; 2])
            .map(|(ifindex, _)| *ifindex)
    }
}
