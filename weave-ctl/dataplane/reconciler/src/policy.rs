//! Network policy in the kernel: a task writes the rules, ends connections that they forbid, and
//! repairs what other programs change.
//!
//! The task takes snapshots from the node, compiles them for the BPF maps and for nftables, and
//! reports whether they are in force. It also opens the addresses that WeaveDNS resolves for
//! containers, and reads the samples of denied packets.

mod connections;
mod denials;
pub(crate) mod directory;
mod guards;
mod marks;
mod names;
mod routed;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::task::block_in_place;
use weave_api_types::v1::policy::ConnectionVerdict;
use weave_common::policy::{PortRules, Settings, Verdict};
use weave_container_net::container_guard;
use weave_dns_server::server::DnsServerHandle as Dns;
use weave_firewall::expose;
use weave_host_net::bridge;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns};
use weave_node::policy::{
    EnforcementResult, InheritedRules, PolicyInput, PolicyOutput, PolicySnapshot,
};
use weave_node::{NodeInput, RequestError};
use weave_node_handle::NodeHandle;
use weave_os::channel::SendOrDiscard as _;
use weave_overlay::fastdp::attach::Hook;
use weave_overlay::fastdp::loader::HostNat;
use weave_overlay::policy::{Enforcer, Exit, FilteredPort, pins};
use weave_policy::compile::{PolicyCompiler, PolicyTables};
use weave_policy::explain::{self, ConnectionProbe, ForwardedConnection};
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_ports::RulesInForce;

use crate::failures::one_line;
use crate::{Config, RepairLog};
use denials::RecentDenials;
use guards::ContainerGuards;
use marks::RestrictedMarks;
pub(crate) use marks::close_if_rules_are_lost;
pub use names::without_this_host;
use routed::RoutedRules;

/// Interval at which denied packets are read while the kernel has rules.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval at which maps and filters are checked.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a check, as a multiple of its duration. Large maps are checked less often.
const CHECK_PAUSE_FACTOR: u32 = 300;
/// Maximum interval at which maps and filters are checked.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Longest wait for the first policy after the start, which depends on a neighbour.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(6);

/// Interval at which expired addresses from DNS answers are removed from the allowed ones.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(15);

/// Returns the origin of the rules that an earlier daemon has left in the kernel, if there are any.
#[must_use]
pub fn inherited_rules(bpf_dir: &Path) -> Option<InheritedRules> {
    match pins::flags(bpf_dir) {
        flags if flags & Settings::ENABLED == 0 => None,
        flags if flags & Settings::ONLY_LABELS == 0 => Some(InheritedRules::Documents),
        _ => Some(InheritedRules::Labels),
    }
}

/// Options of network policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPolicyOptions {
    /// Directory whose documents this host publishes.
    pub dir: PathBuf,
    /// Whether multicast is allowed even without a rule for it (control.md 6.7).
    pub allow_multicast: bool,
    /// Whether policies and pod labels come from the Kubernetes API server.
    pub kubernetes: bool,
}

/// Policy in force; `None` until the daemon knows it.
pub type Enforced = watch::Sender<Option<Arc<World>>>;

/// Handle of the task that enforces network policy in the kernel.
pub struct KernelPolicy {
    state: Mutex<EnforcementState>,
    enforced: Enforced,
    /// Sending end of the task's queue. The node never has more than one snapshot in the queue.
    commands: mpsc::UnboundedSender<PolicyOutput>,
    /// Receiving end of the queue, which the task keeps locked while it runs.
    command_receiver: Mutex<mpsc::UnboundedReceiver<PolicyOutput>>,
    /// Asks the task to load the programs.
    preload: Notify,
    /// Counters as of the latest report.
    usage: watch::Sender<weave_api_types::policy::PolicyUsage>,
}

#[derive(Default)]
struct EnforcementState {
    bpf_dir: PathBuf,
    max_flows: u32,
    bridge: String,
    allow_multicast: bool,
    /// Whether the BPF programs also check packets after NAT, as they do in Kubernetes. Otherwise
    /// nftables checks those packets.
    after_nat: bool,
    routed: RoutedRules,
    guards: ContainerGuards,
    marks: RestrictedMarks,
    /// `None` if WeaveDNS is off.
    dns: Option<Dns>,
    /// `None` until the first policy.
    enforcer: Option<Enforcer>,
    /// Programs that were loaded for the first policy in advance.
    preloaded: Option<Enforcer>,
    compiler: PolicyCompiler,
    /// Input and output of the latest compilation that reached the kernel.
    world: Arc<World>,
    /// Earlier snapshot whose connections a failure has kept from being checked against `world`.
    unchecked: Option<Arc<World>>,
    ports: BTreeMap<u32, FilteredPort>,
    tables: PolicyTables,
    /// Flags that were last written to the kernel. `None` forces the next update to rewrite the
    /// maps.
    flags: Option<u32>,
    recent: RecentDenials,
    next_check: Option<Instant>,
}

/// The state of the host that is needed to write one snapshot to the BPF maps.
struct KernelUpdate<'a> {
    bridge_mac: [u8; 6],
    ports: &'a BTreeMap<u32, FilteredPort>,
    exits: &'a [Exit],
    /// Flags that were last written to the kernel; `None` if the maps must be rewritten.
    flags: Option<u32>,
    /// Whether the host routes for its containers. Always false in Kubernetes.
    routes: bool,
}

/// The parts of the host that the task uses.
pub(crate) struct PolicyHost<'a> {
    pub(crate) config: &'a Config,
    pub(crate) nl: &'a Netlink,
    pub(crate) node: &'a NodeHandle,
    pub(crate) repairs: &'a RepairLog,
}

/// Enforces the snapshots of the node, and keeps their rules in the kernel. Runs until aborted.
/// `firewall` is notified when another program may have changed the firewall.
pub(crate) async fn run(
    kernel: &KernelPolicy,
    host: PolicyHost<'_>,
    mut firewall: watch::Receiver<()>,
    dns: Option<Dns>,
) {
    // The queue can be unbounded, because WeaveDNS sends only one request per container at a time.
    let (opener, mut openings) = mpsc::unbounded_channel();
    if let Some(dns) = &dns {
        dns.set_opener(opener);
    }
    kernel.state.lock().await.dns = dns;

    let mut expiry =
        tokio::time::interval_at(weave_process::ticks::origin().into(), EXPIRY_INTERVAL);
    expiry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

    let mut commands = kernel.command_receiver.lock().await;
    let mut is_enabled = false;
    let mut samples =
        tokio::time::interval_at(weave_process::ticks::origin().into(), SAMPLE_INTERVAL);
    samples.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

    loop {
        let fault = tokio::select! {
            Some(command) = commands.recv() => {
                match command {
                    PolicyOutput::Adopt(world) => kernel.state.lock().await.adopt(Arc::from(world)),
                    PolicyOutput::Unused => kernel.state.lock().await.publish(&kernel.enforced, Arc::default()),
                    // The worker applies new source addresses. The policy filters get them with the
                    // next snapshot.
                    PolicyOutput::Sources(_) => {}
                    PolicyOutput::Enforce(snapshot) => {
                        let result = kernel.enforce(&host, snapshot).await;
                        is_enabled = result.is_enabled;
                        host.node.tell(NodeInput::Policy(PolicyInput::Enforced(result))).await;
                    }
                }
                None
            }
            // Leave WeaveDNS's requests queued until the first snapshot has arrived.
            Some(opening) = openings.recv(), if kernel.enforced.borrow().is_some() => {
                let opened = kernel.state.lock().await.open(host.nl, &opening).await;
                opening.finish(opened.map_err(|error| one_line(&error)));
                None
            }
            () = kernel.preload.notified() => {
                kernel.state.lock().await.preload();
                None
            }
            _ = expiry.tick(), if is_enabled => {
                kernel.state.lock().await.expire_names(host.nl).await;
                None
            }
            Ok(()) = firewall.changed() => {
                let was_changed = kernel.state.lock().await.routed.was_changed(host.nl.ns()).await;
                was_changed.then_some("the firewall rules of network policy had been changed")
            }
            _ = samples.tick(), if is_enabled => {
                let was_changed = kernel.state.lock().await.maintain(host.nl).await;
                was_changed.then_some("the maps or filters of network policy had been changed")
            }
        };

        if let Some(fault) = fault {
            host.repairs.add("policy", fault, Ok::<_, NetError>(()));
            host.node
                .tell(NodeInput::Policy(PolicyInput::KernelChanged))
                .await;
        }
    }
}

impl KernelPolicy {
    pub(crate) fn new(config: &Config) -> Self {
        let state = EnforcementState {
            bpf_dir: config.paths.bpf_dir.clone(),
            max_flows: config.options.max_flows,
            bridge: config.options.weave_bridge.clone(),
            allow_multicast: config.policy.allow_multicast,
            after_nat: config.policy.kubernetes,
            routed: RoutedRules::new(config.policy.kubernetes),
            ..EnforcementState::default()
        };

        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            state: Mutex::new(state),
            enforced: Enforced::default(),
            commands: sender,
            command_receiver: Mutex::new(receiver),
            preload: Notify::new(),
            usage: watch::Sender::default(),
        }
    }

    /// Returns whether the policy in force has any rule, or is not known yet.
    #[must_use]
    pub fn may_have_rules(&self) -> bool {
        self.enforced
            .borrow()
            .as_ref()
            .is_none_or(|world| world.has_rules())
    }

    /// Waits until the daemon knows the policy, but only a few seconds. With lost documents
    /// it never does.
    pub async fn known(&self) {
        let mut enforced = self.enforced.subscribe();
        let known = tokio::time::timeout(KNOWN_TIMEOUT, enforced.wait_for(Option::is_some));
        if known.await.is_err() {
            tracing::debug!("network policy is still unknown");
        }
    }

    /// Asks the task to load the programs now, so that the first container with rules need not wait
    /// for the kernel's verifier.
    pub fn preload(&self) {
        self.preload.notify_one();
    }

    /// Returns whether a port belongs to a sandbox, which is a container with the label
    /// `weave.egress`. While the labels are unknown, any port that has had rules counts as one.
    pub(crate) fn may_be_sandbox(&self, link: &Link) -> bool {
        let enforced = self.enforced.borrow();
        let port = enforced
            .as_ref()
            .and_then(|world| world.ports.get(&link.index));
        match port.and_then(|port| port.workload.as_ref()) {
            Some(workload) => workload.egress.is_some(),
            None => link.has_mark(DeviceMark::Restricted),
        }
    }

    /// Returns the policy in force, for traffic that the daemon relays itself.
    pub fn enforced(&self) -> &Enforced {
        &self.enforced
    }

    pub(crate) fn send(&self, command: PolicyOutput) {
        self.commands.send_or_discard(command);
    }

    /// Removes the guard from a container's namespaces, unless the rules in force restrict it.
    pub(crate) async fn lift_guard(
        &self,
        proof: &RulesInForce,
        namespaces: &[Netns],
    ) -> Result<(), NetError> {
        for ns in namespaces {
            // Most containers have no guard, and need not wait for the lock.
            if !container_guard::exists(ns).await? {
                continue;
            }

            // The lock keeps a new rule from being enforced between the check and the removal.
            let state = self.state.lock().await;
            let world = self.enforced.borrow().clone();
            if world.is_some_and(|world| !world.restricts_port(proof.port().0)) {
                state.guards.lift(ns).await?;
            }
        }

        Ok(())
    }

    /// Removes the guard of a container that has no port any more.
    pub(crate) async fn release_guard(&self, ns: &Netns) -> Result<(), NetError> {
        self.state.lock().await.guards.lift(ns).await
    }

    async fn enforce(&self, host: &PolicyHost<'_>, snapshot: PolicySnapshot) -> EnforcementResult {
        let world = snapshot.world;

        let ports: BTreeMap<_, _> = snapshot
            .ports
            .iter()
            .map(|port| {
                let filtered = crate::port_info::filtered(host.config, port, &snapshot.sources);
                (port.ifindex, filtered)
            })
            .collect();

        let mut state = self.state.lock().await;
        state.publish(&self.enforced, Arc::clone(&world));
        let mut enforced = state.enforce(host.nl, &world, &ports).await;

        // Pods need no guards, because they get no interfaces later and have no DNS server inside.
        if let Ok(failed) = &mut enforced
            && !state.after_nat
        {
            failed.extend(
                state
                    .guards
                    .update(host.nl, &world, &snapshot.interfaces)
                    .await,
            );
        }

        match enforced {
            Ok(failed_ports) => EnforcementResult {
                is_enabled: world.has_rules(),
                failure: None,
                failed_ports,
                too_large: state.too_large(&world),
            },
            Err(error) => EnforcementResult {
                is_enabled: pins::is_enabled(&state.bpf_dir),
                failure: Some(one_line(&error)),
                ..EnforcementResult::default()
            },
        }
    }

    /// Answers `weave policy check`.
    ///
    /// # Errors
    /// Fails if `from` or `to` names no container, or if the kernel cannot be asked.
    pub async fn check(
        &self,
        world: &World,
        networks: &weave_types::network::Networks,
        from: &str,
        to: &str,
        port: Port,
        forwarded: &[ForwardedConnection],
    ) -> Result<ConnectionVerdict, RequestError> {
        let mut state = self.state.lock().await;
        let ask = |probe: &ConnectionProbe| match &mut state.enforcer {
            Some(enforcer) => enforcer
                .test(probe.direction, &probe.into())
                .map_err(|error| one_line(&error)),
            None => Ok(Verdict::OPEN),
        };
        block_in_place(|| explain::check(world, networks, from, to, port, forwarded, ask))
            .map_err(RequestError::bad)
    }
}

/// Returns the interfaces, other than container ports, through which a packet can leave after NAT.
async fn exits(nl: &Netlink, bridge: &str) -> Result<Vec<Exit>, NetError> {
    let bridge = nl.link(bridge).await?;

    // IPVS translates in the host's stack, from where a packet may take any interface.
    let has_ipvs = Path::new("/proc/self/net/ip_vs").exists();
    let others = nl
        .links()
        .await?
        .into_iter()
        .filter(|link| match link.master {
            _ if bridge::is_port(&link.name) => false,
            Some(master) => master == bridge.index,
            None => has_ipvs && link.index != bridge.index && link.name != "lo",
        });

    let others = others.map(|link| Exit {
        hook: Hook::Exit,
        ifindex: link.index,
        name: link.name,
    });
    let to_host = Exit {
        hook: Hook::ToHost,
        ifindex: bridge.index,
        name: bridge.name.clone(),
    };

    Ok(others.chain([to_host]).collect())
}

impl EnforcementState {
    fn load(&self) -> anyhow::Result<Enforcer> {
        let host_nat = if self.after_nat {
            HostNat::On
        } else {
            HostNat::Off
        };

        block_in_place(|| Enforcer::load(&self.bpf_dir, host_nat, self.max_flows))
    }

    /// Loads the programs in advance, if this host uses BPF. A failure is ignored, because the
    /// first policy tries again and reports it.
    fn preload(&mut self) {
        if self.enforcer.is_none() && self.preloaded.is_none() && pins::dir(&self.bpf_dir).exists()
        {
            self.preloaded = self.load().ok();
        }
    }

    /// Takes over the state of the previous daemon, on the assumption that it enforced this
    /// snapshot.
    fn adopt(&mut self, world: Arc<World>) {
        self.restrict_queries(&world);
        self.guards = ContainerGuards::adopt(&world);
        self.world = world;
    }

    /// Applies a snapshot to what the daemon itself does for containers: relaying, and answering
    /// queries.
    fn publish(&self, enforced: &Enforced, world: Arc<World>) {
        self.restrict_queries(&world);
        enforced.send_replace(Some(world));
    }

    fn restrict_queries(&self, world: &World) {
        if let Some(dns) = &self.dns {
            block_in_place(|| dns.set_clients(world.clients()));
        }
    }

    /// Logs denials. Returns whether another program has changed maps or filters, which the next
    /// snapshot restores.
    async fn maintain(&mut self, nl: &Netlink) -> bool {
        let start = Instant::now();
        self.read_samples();
        if self.next_check >= Some(start) {
            return false;
        }

        let Some(enforcer) = self.enforcer.as_mut() else {
            return false;
        };

        let mut was_changed = block_in_place(|| enforcer.was_changed()).unwrap_or(true);
        for (ifindex, hook) in enforcer.filters() {
            let has_filter = nl
                .has_filter(ifindex, hook.direction(), hook.priority())
                .await;
            // A filter that cannot be checked is attached again.
            if !matches!(has_filter, Ok(true))
                && !matches!(nl.link_by_index(ifindex).await, Ok(None))
            {
                enforcer.forget_filter((ifindex, hook));
                was_changed = true;
            }
        }

        if self.after_nat {
            let exits = exits(nl, &self.bridge).await;
            was_changed |=
                !exits.is_ok_and(|all| block_in_place(|| enforcer.set_exits(&all)).is_ok());
        }

        let pause =
            (start.elapsed() * CHECK_PAUSE_FACTOR).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
        self.next_check = Some(Instant::now() + pause);
        if was_changed {
            self.flags = None;
        }
        was_changed
    }

    /// Enforces a snapshot, including on existing connections. Returns the ports whose filters
    /// could not be attached.
    async fn enforce(
        &mut self,
        nl: &Netlink,
        world: &Arc<World>,
        ports: &BTreeMap<u32, FilteredPort>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        // Pending samples of denied packets are read first, because they refer to rules and
        // containers that this update may remove.
        self.read_samples();

        if self.after_nat
            && self.ports == *ports
            && block_in_place(|| self.follow_addresses(world))?
        {
            self.routed
                .apply(nl.ns(), world, &self.bridge, true)
                .await?;
            return Ok(BTreeMap::new());
        }

        // Clear the ports until this update has succeeded, so that the next change does not take
        // the shortcut above after a failure.
        self.ports.clear();

        let bridge = nl.link(&self.bridge).await?;
        let flags = self.flags.take();
        let has_gateways = !nl.links_where(|link| link.is_gateway()).await?.is_empty();
        let routes =
            !self.after_nat && (has_gateways || !expose::addresses(nl, &bridge).await?.is_empty());
        let exits = if self.after_nat {
            exits(nl, &self.bridge).await?
        } else {
            Vec::new()
        };

        // Update the nftables rules first, because they let packets through based on a container's
        // address. An error is only returned at the end, so that the BPF maps are still updated.
        let is_router = routes || self.after_nat;
        let routed = self
            .routed
            .apply(nl.ns(), world, &bridge.name, is_router)
            .await;
        let marked = self.marks.update(nl, world).await;

        let mut enforcer = match self.enforcer.take().or(self.preloaded.take()) {
            Some(enforcer) => enforcer,
            None => self.load()?,
        };

        let update = KernelUpdate {
            bridge_mac: bridge.mac.unwrap_or_default(),
            ports,
            exits: &exits,
            flags,
            routes,
        };
        let written = self.update_kernel(nl, &mut enforcer, world, update).await;

        self.enforcer = Some(enforcer);
        routed?;
        marked?;
        written
    }

    /// Compiles a snapshot and writes it to the BPF maps. Existing connections keep working if it
    /// allows them, and are ended otherwise. Returns the ports whose filters could not be attached.
    async fn update_kernel(
        &mut self,
        nl: &Netlink,
        enforcer: &mut Enforcer,
        world: &Arc<World>,
        update: KernelUpdate<'_>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        let KernelUpdate {
            bridge_mac,
            ports,
            exits,
            flags,
            routes,
        } = update;
        enforcer.flows.set_host_mac(bridge_mac)?;

        let tables = block_in_place(|| self.compiler.compile(world));
        let untracked = connections::containers(nl, world, enforcer.untracked(&tables)).await;
        // The new rules must not wait for a second attempt.
        let untracked = untracked.unwrap_or_else(|error| {
            tracing::warn!(%error, "existing connections pause until their clients send again");
            Vec::new()
        });
        let host = self.after_nat.then_some(nl.ns());
        connections::track_existing(&untracked, host, enforcer).await;

        // Rules for domain names can change while the compiled tables stay equal, so compare them
        // too. Without flags, the rules are written again.
        let is_new = self.tables != tables || world.has_other_names_than(&self.world);
        let flags = if is_new { None } else { flags };

        self.restore_lookups(enforcer, world);
        self.recall_names(nl, enforcer, world, &tables).await?;
        let failed = block_in_place(|| self.write(enforcer, world, tables, flags, ports, exits))?;

        // Track again, because containers may have accepted more connections in the meantime.
        connections::track_existing(&untracked, host, enforcer).await;

        let replaced = std::mem::replace(&mut self.world, Arc::clone(world));
        let is_due = is_new || routes || self.unchecked.is_some();
        let earlier = Arc::clone(self.unchecked.get_or_insert(replaced));
        if is_due && world.may_forbid_more_than(&earlier) {
            let containers =
                connections::containers(nl, world, self.restricted().collect()).await?;
            let host = (routes || self.after_nat).then_some(nl.ns());
            connections::end_forbidden(&containers, host, enforcer, [&earlier, world]).await;
        }
        self.unchecked = None;

        if failed.is_empty() {
            self.ports.clone_from(ports);
        }
        Ok(failed)
    }

    /// Shortcut for a snapshot in which only pods on other nodes have come or gone: updates just
    /// their addresses in the maps. Returns false if the snapshot needs a full update.
    fn follow_addresses(&mut self, world: &Arc<World>) -> anyhow::Result<bool> {
        if self.flags.is_none() {
            return Ok(false);
        }
        let Some(enforcer) = self.enforcer.as_mut() else {
            return Ok(false);
        };
        let Some(changes) = self.compiler.changes(&self.tables, &self.world, world) else {
            return Ok(false);
        };

        // A pod whose labels have changed may have connections that must be ended, which only the
        // full update does.
        let is_any_relabelled = changes.iter().any(|(block, new)| {
            let both = self.tables.addresses.get(block).zip(*new);
            both.is_some_and(|(old, new)| old.owner == new.owner && old.identity != new.identity)
        });
        if is_any_relabelled {
            return Ok(false);
        }

        let flags = self.flags.take();
        enforcer.set_addresses(&changes)?;
        for (block, identity) in changes {
            match identity {
                Some(identity) => self.tables.addresses.insert(block, identity),
                None => self.tables.addresses.remove(&block),
            };
        }

        self.world = Arc::clone(world);
        self.flags = flags;
        Ok(true)
    }

    /// Writes compiled rules to the kernel. The rules are skipped if `written` equals the flags
    /// that they need, which means that the kernel has them already. Returns the ports whose
    /// filters could not be attached.
    fn write(
        &mut self,
        enforcer: &mut Enforcer,
        world: &World,
        tables: PolicyTables,
        written: Option<u32>,
        ports: &BTreeMap<u32, FilteredPort>,
        exits: &[Exit],
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        let mut flags = 0;
        let mut failed = BTreeMap::new();

        if !world.has_rules() {
            let ports = ports.values().map(|port| &port.name);
            enforcer.disable(ports.chain(exits.iter().map(|exit| &exit.name)))?;
        } else {
            let flag = |is_set, flag| if is_set { flag } else { 0 };
            flags = Settings::ENABLED
                | flag(world.policies().next().is_none(), Settings::ONLY_LABELS)
                | flag(
                    world.ports.values().any(|port| port.secondary.is_some()),
                    Settings::SECONDARY_PORTS,
                )
                | flag(world.closes_unknown(), Settings::CLOSE_UNKNOWN)
                | flag(self.allow_multicast, Settings::ALLOW_MULTICAST)
                | flag(self.after_nat, Settings::AFTER_NAT);

            if self.after_nat {
                enforcer.set_exits(exits)?;
            }
            failed = enforcer.set_ports(ports)?;
            if written != Some(flags) {
                enforcer.set_rules(world, &tables, flags)?;
            }
        }

        self.tables = tables;
        self.flags = Some(flags);
        Ok(failed)
    }

    /// Returns the interface indices of the ports whose rules don't fit into the kernel.
    fn too_large(&self, world: &World) -> Vec<u32> {
        let mut ports = self.tables.too_large.clone();
        ports.extend(
            self.routed
                .closed
                .iter()
                .filter_map(|address| world.port_of(*address)),
        );
        ports.into_iter().collect()
    }

    /// Returns the interface indices of the ports to which rules apply.
    fn restricted(&self) -> impl Iterator<Item = u32> {
        self.tables
            .ports
            .iter()
            .filter(|(_, port)| port.rule_sets != [PortRules::OPEN; 2])
            .map(|(ifindex, _)| *ifindex)
    }
}
