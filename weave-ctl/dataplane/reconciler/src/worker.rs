//! The task that owns the kernel's side of the data path. `Worker` carries out the `WorkerCommand`s
//! of other tasks, reacts to the kernel's notifications, and periodically repairs whatever has
//! drifted. It waits for netlink and BPF, but never for another program.
//!
//! The task has a thread of its own, because a system call can take seconds: the kernel verifies a
//! BPF program at its first use, loads modules for the first IPsec state, and may reset a network
//! card for XDP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use weave_api_types::Report;
use weave_container_net::docker_veth;
use weave_host_net::bridge::is_port;
use weave_host_net::watch::{KernelChange, KernelWatcher};
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{bandwidth, named_bridge};
use weave_mesh::core::MeshInput;
use weave_mesh::targets::HostAddressFamilies;
use weave_netlink::link::{Link, container_bridges};
use weave_netlink::{NetError, underlay};
use weave_node::policy::{PolicyInput, PolicyOutput};
use weave_node::{AddressUse, NodeInput, NodeReport};
use weave_os::channel::SendOrDiscard as _;
use weave_overlay::fastdp::datapath::Datapath;
use weave_overlay::fastdp::esp::GRACE;
use weave_paths::{KernelCommand, NewPath, PathInput, SessionId, VxlanProtection};
use weave_policy::world::EgressExemption;
use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::next_multiple;

use crate::Repairs;
use crate::admission::request::{Admission, AdmissionResult};
use crate::admission::{AdmissionContext, Admissions};
use crate::commands::{WorkerCommand, WorkerInbox};
use crate::devices::BridgeState;
use crate::drops::DropHistory;
use crate::esp::EspManager;
use crate::external::ExternalSubnets;
use crate::failures::HostFailures;
use crate::gateways::{GatewayContext, Gateways};
use crate::overlays::Overlays;
use crate::ports::{Ports, polling_interval};
use crate::repairs::REPAIR_LIMIT;
use crate::report::ReadFailures;
use crate::routes::Routes;
use crate::secondary::SecondaryPorts;
use crate::shared::SharedHost;
use crate::tunnels::table::TunnelOwner;

/// Maximum number of kernel notifications that are handled in a row, before commands get a turn.
const MAX_CHANGES: usize = 64;
/// Interval at which the multicast filters are confirmed, and the BPF maps may be compared with
/// their expected content.
const CHECK_MAPS: Duration = Duration::from_secs(1);
/// Interval at which the BPF clock advances (MAC addresses age by it), and drops and ESP tunnels
/// are checked.
const CLOCK_STEP: Duration = Duration::from_secs(5);
/// Interval between reconciliations if no notification arrives. Polling is necessary because the
/// kernel does not report that a BPF program has been detached.
const RECONCILE: Duration = Duration::from_secs(5);
/// Longest interval between checks that each container port still has its BPF programs. A check
/// costs two netlink requests per port.
const MAX_PORT_CHECK: Duration = Duration::from_secs(30);
/// Delay of a reconciliation after a notification, as changes usually come in groups.
const RECONCILE_DELAY: Duration = Duration::from_millis(200);
/// Interval at which old MAC addresses are deleted (wire.md 6.9).
const SWEEP: Duration = Duration::from_secs(60);
/// Delay before old MAC addresses are first deleted, so that addresses adopted from an earlier
/// daemon have time to be seen again. The delay is one minute longer than their maximum age.
const FIRST_SWEEP: Duration = Duration::from_secs(660);
/// Interval at which all underlay routes are looked up, even without a notification.
const RESOLVE: Duration = Duration::from_secs(60);

/// Device to which kube-proxy in IPVS mode assigns the addresses of Kubernetes Services.
const IPVS_DEVICE: &str = "kube-ipvs0";

/// Deadlines of the periodic tasks.
#[derive(Default)]
struct Deadlines {
    maps: Now,
    clock: Now,
    reconcile: Now,
    port_programs: Now,
    sweep: Now,
    resolve: Now,
}

/// Returns whether a periodic task is due, and if so moves its deadline to the next multiple of
/// `interval`.
fn take_due(deadline: &mut Now, now: Now, interval: Duration) -> bool {
    if *deadline > now {
        return false;
    }

    *deadline = next_multiple(now, interval);
    true
}

/// State of the worker task: the components of the data path, and the deadlines of periodic work.
pub(crate) struct Worker {
    host: Arc<SharedHost>,
    overlays: Overlays,
    devices: BridgeState,
    ports: Ports,
    admissions: Admissions,
    secondary: SecondaryPorts,
    gateways: Gateways,
    routes: Routes,
    external: ExternalSubnets,
    esp: EspManager,
    dns: Option<weave_dns_server::server::DnsServerHandle>,
    /// Addresses of this host, as last seen.
    addresses: BTreeSet<IpAddr>,
    /// The subset of `addresses` that is assigned to `IPVS_DEVICE`.
    virtual_servers: Vec<IpAddr>,
    failures: HostFailures,
    drops: DropHistory,
    due: Deadlines,
    started: Instant,
    /// Value of the BPF programs' clock when the worker was created, in seconds.
    clock_base: u32,
}

impl Worker {
    /// Creates the worker. `started` is the origin of the node's clock. Sharing it aligns the
    /// timers of worker and node, so that both wake up together.
    pub(crate) fn new(
        host: Arc<SharedHost>,
        overlays: Overlays,
        esp: EspManager,
        mtu: u32,
        ports: Ports,
        dns: Option<weave_dns_server::server::DnsServerHandle>,
        started: Instant,
    ) -> Self {
        Self {
            host,
            clock_base: overlays.programs().map_or(0, Datapath::clock_s),
            overlays,
            devices: BridgeState::new(mtu),
            ports,
            admissions: Admissions::default(),
            secondary: SecondaryPorts::new(dns.clone()),
            gateways: Gateways::default(),
            virtual_servers: Vec::new(),
            routes: Routes::default(),
            external: ExternalSubnets::default(),
            esp,
            dns,
            addresses: BTreeSet::new(),
            failures: HostFailures::default(),
            drops: DropHistory::default(),
            due: Deadlines {
                sweep: FIRST_SWEEP,
                ..Deadlines::default()
            },
            started,
        }
    }

    fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// Returns the owner of the ports, with the parts that its actions change.
    fn admissions(&mut self) -> (&mut Admissions, AdmissionContext<'_>) {
        let context = AdmissionContext {
            host: &self.host,
            overlays: &mut self.overlays,
            ports: &mut self.ports,
            secondary: &mut self.secondary,
        };
        (&mut self.admissions, context)
    }

    /// Adopts the host's existing network state, and reports it to the node.
    pub(crate) async fn start(&mut self) {
        match crate::lease::inherited(&mut self.overlays) {
            Ok(Some(until)) => self.host.node.tell(NodeInput::Lease(until)).await,
            // An ephemeral host then asks for a new lease.
            unknown => self.record_failure(unknown.map(drop)),
        }
        self.reconcile().await;
        self.on_addresses().await;
    }

    /// Runs until [`WorkerCommand::Stop`].
    pub(crate) async fn run(
        mut self,
        mut watcher: KernelWatcher,
        mut commands: WorkerInbox,
    ) -> anyhow::Result<()> {
        let mut listeners = self.host.listeners.subscribe();
        listeners.mark_changed();

        let keeps_traffic = loop {
            let deadline = tokio::time::Instant::from_std(self.started + self.next_deadline());
            tokio::select! {
                command = commands.recv() => {
                    // The sender may just have changed an interface that its command refers to, so
                    // process the kernel's pending notifications first.
                    if !matches!(command, Some(WorkerCommand::Kernel(_) | WorkerCommand::Tables(_) | WorkerCommand::Allowed)) {
                        self.on_waiting_changes(&mut watcher).await?;
                    }
                    match command {
                        None => break true,
                        Some(WorkerCommand::Stop(keeps_traffic)) => break keeps_traffic,
                        Some(command) => {
                            let done = self.execute(command).await;
                            self.record_failure(done);
                        }
                    }
                }
                Some(step) = self.admissions.next_finished() => {
                    let (admissions, mut context) = self.admissions();
                    let done = admissions.on_finished(&mut context, step).await;
                    self.record_failure(done.map_err(Into::into));
                }
                change = watcher.next() => {
                    self.on_change(change?).await;
                    self.on_waiting_changes(&mut watcher).await?;
                }
                Ok(()) = listeners.changed() => {
                    let wanted = listeners.borrow_and_update().clone();
                    if let Some(datapath) = self.overlays.programs_mut()
                        && let Err(error) = datapath.set_listeners(&wanted.ports, &wanted.neighbours)
                    {
                        tracing::warn!(%error, "all containers and hosts get all multicast for now");
                    }
                }
                () = tokio::time::sleep_until(deadline) => {}
            }

            let done = self.run_timers().await;
            self.record_failure(done);
        };

        if !keeps_traffic {
            // Sleeve's threads also send VXLAN packets, so they must stop before the ESP tunnels
            // are removed.
            self.overlays.stop()?;
            self.esp.clear(&self.host.nl).await?;
        }
        Ok(())
    }

    async fn execute(&mut self, command: WorkerCommand) -> anyhow::Result<()> {
        let host = &self.host;
        let now = self.now();

        match command {
            WorkerCommand::Kernel(command) => return self.change_kernel(*command).await,
            WorkerCommand::Tables(new) => {
                let tables = new.lock().take();
                return tables.map_or(Ok(()), |tables| self.overlays.set_tables(tables));
            }
            WorkerCommand::Policy(PolicyOutput::Sources(free)) => {
                self.secondary.set_free_sources(host, free.clone()).await;
                self.ports
                    .set_free_sources(&host.config, &mut self.overlays, free);
            }
            WorkerCommand::Policy(output) => return self.forward_policy(output),
            WorkerCommand::Admit(admission, answer) => {
                return self.admit_port(*admission, answer).await;
            }
            WorkerCommand::Confine(confinement, answer) => {
                let (admissions, mut context) = self.admissions();
                admissions
                    .confine(&mut context, *confinement, answer)
                    .await?;
            }
            WorkerCommand::Reconcile(answer) => {
                self.due.port_programs = now;
                self.reconcile().await;
                answer.send_or_discard(());
            }
            WorkerCommand::ReleaseSecondary(port, answer) => {
                answer.send_or_discard(self.secondary.release(host, &port).await)
            }
            WorkerCommand::Networks => return self.apply_networks(now).await,
            WorkerCommand::OpenGateway(gateway, answer) => {
                answer.send_or_discard(self.open_gateway(gateway).await)
            }
            WorkerCommand::Allowed => {
                let allowed = host.allowed.borrow().clone();
                return self.overlays.set_allowed(allowed);
            }
            WorkerCommand::AddressUse(allowed) => {
                return self.apply_address_use(allowed, now).await;
            }
            WorkerCommand::GiveUpLease(answer) => {
                self.ports.lease.give_up();
                let written = self.ports.lease.write(&mut self.overlays);
                answer.send_or_discard(written.and(self.close_forbidden().await));
            }
            WorkerCommand::CheckIsolation(answer) => {
                self.overlays.load_port_programs(&host.config);
                answer.send_or_discard(
                    self.overlays
                        .port_programs()
                        .map(drop)
                        .map_err(str::to_owned),
                );
            }
            WorkerCommand::Settle(answer) => answer.send_or_discard(()),
            WorkerCommand::Report(report, answer) => {
                answer.send_or_discard(self.complete_report(&report, now));
            }
            WorkerCommand::Stop(_) => {}
        }

        Ok(())
    }

    /// Passes an output of the node on to the policy task.
    fn forward_policy(&mut self, output: PolicyOutput) -> anyhow::Result<()> {
        // The policy filters find the maps of the fast path by their pins, so restore the pins
        // before the first policy is enforced.
        let is_first = matches!(&output, PolicyOutput::Enforce(snapshot) if snapshot.is_first);
        let programs = if is_first {
            self.overlays.programs()
        } else {
            None
        };
        let pinned = programs.map(Datapath::restore_pins);

        self.host.policy.send(output);
        pinned.transpose()?;
        Ok(())
    }

    /// Passes a request on to the owner of the ports. A port from one of Docker's bridges also needs
    /// the gateways' routes, which are written while its admission waits for network policy.
    async fn admit_port(
        &mut self,
        admission: Admission,
        answer: oneshot::Sender<AdmissionResult>,
    ) -> anyhow::Result<()> {
        let (ifindex, is_from_runtime) = (admission.port, admission.labelling.is_some());

        let (admissions, mut context) = self.admissions();
        admissions.admit(&mut context, admission, answer).await?;

        if is_from_runtime
            && let Some(port) = self.host.nl.link_by_index(ifindex).await?
            && docker_veth::is_adopted(&port.name)
        {
            self.gateways.route(&self.host).await?;
        }
        Ok(())
    }

    /// Tells the owner of the ports their state, so that it closes and opens them as needed.
    async fn review_ports(&mut self) -> Result<(), NetError> {
        let links = self.host.nl.links().await?;
        let bridge = links
            .iter()
            .find(|link| Some(link.index) == self.devices.bridge());

        let (admissions, mut context) = self.admissions();
        admissions.review(&mut context, bridge, &links).await
    }

    /// Lets the first admissions begin, once the node has reported its networks and the lease.
    async fn begin_admissions(&mut self) -> anyhow::Result<()> {
        if self.admissions.awaits_review(&self.ports) {
            self.review_ports().await?;
        }
        Ok(())
    }

    /// Closes the ports whose addresses this ephemeral host may no longer use, and removes such
    /// addresses from the bridge.
    async fn close_forbidden(&mut self) -> anyhow::Result<()> {
        self.review_ports().await?;

        if let Some(allowed) = self.ports.lease.allowed() {
            self.host.exposure.follow_lease(allowed.clone()).await?;
        }
        Ok(())
    }

    /// Updates isolation, gateways and reserved subnets to match the node's table of networks.
    async fn apply_networks(&mut self, now: Now) -> anyhow::Result<()> {
        let refreshed = self.ports.isolation.refresh(&self.host, &mut self.overlays);
        if refreshed.is_err() {
            // Reconcile at once, which closes the ports that cannot be isolated.
            self.due.reconcile = now;
        }

        self.external.set(now, self.host.node.networks());
        let connected = self.reconcile_gateways().await;
        let begun = self.begin_admissions().await;
        refreshed
            .and(connected)
            .and(begun)
            .and(self.reserve_subnets().await)
    }

    /// Applies a change of the addresses that this host's containers may use.
    async fn apply_address_use(&mut self, allowed: AddressUse, now: Now) -> anyhow::Result<()> {
        // Close ports before writing the new lease. Otherwise a container could use the new lease
        // to send from an address that this host no longer owns.
        if self.ports.lease.set(allowed) {
            self.due.reconcile = now;
            self.close_forbidden().await?;
        }
        self.ports.lease.write(&mut self.overlays)?;
        self.begin_admissions().await
    }

    /// Adds the state of the data path to the node's report.
    fn complete_report(&mut self, node: &NodeReport, now: Now) -> Report {
        let host = &self.host;
        let veth = self.devices.reason_for_veth(&host.config, &self.overlays);
        let mut unread = ReadFailures::default();
        let refusals = crate::report::refusals(node, &self.overlays, &self.ports, &mut unread);
        let allowed = host.allowed.borrow().clone();
        let networks = host.node.networks();
        let unallowed = allowed.map(|allowed| {
            crate::report::unallowed(node, &self.overlays, &allowed, &networks, &mut unread)
        });

        let mut report = crate::report::complete(
            node,
            &host.config,
            now,
            &self.overlays,
            &self.routes,
            veth,
            &mut unread,
        );
        report.fast_datapath.get_or_insert_default().refusals = refusals;
        if let Some(process) = &mut report.process {
            process
                .problems
                .extend(self.failures.current().chain(unread.first()));
        }

        report.unallowed = unallowed.unwrap_or_default();
        report.unallowed.retain(|refused| {
            let refused_at = now.saturating_sub(Duration::from_secs(refused.seconds_ago));
            !self.external.explains(refused.address, refused_at)
        });
        report.rising_drops = self.drops.rising(now);

        report
    }

    async fn change_kernel(&mut self, command: KernelCommand) -> anyhow::Result<()> {
        let host = &Arc::clone(&self.host);
        let now = self.now();
        match command {
            KernelCommand::Open(session, path) => self.open_path(session, &path).await?,
            KernelCommand::Reroute(session, remote) => {
                self.routes.set_remote(session, remote);
                self.resolve_routes(Some(session)).await?;
            }
            KernelCommand::Carries(session, bytes) => {
                self.routes.correct_mtu(&host.nl, session, bytes).await
            }
            KernelCommand::OpenTunnel(id, tunnel) => {
                self.esp
                    .open(host, &mut self.overlays, now, id, &tunnel)
                    .await;
                if self.esp.has_tunnels() {
                    self.routes.guard(id.session, &mut self.overlays)?;
                }
            }
            KernelCommand::ActivateTunnel(id) => {
                self.esp
                    .activate(host, now, TunnelOwner::Weave(id), None)
                    .await
            }
            KernelCommand::WeaveNetKey(conn, key) => {
                self.esp
                    .activate(host, now, TunnelOwner::WeaveNet(conn), Some(key))
                    .await
            }
            KernelCommand::Close(session) => {
                self.esp.close(now, session);
                self.routes.remove(session, &mut self.overlays)?;
            }
            KernelCommand::Tables(tables) => self.overlays.set_tables(tables)?,
            KernelCommand::DropUnusedTunnels if self.esp.has_tunnels() => {
                self.check_tunnels(Duration::ZERO).await?
            }
            KernelCommand::DropUnusedTunnels => {}
            KernelCommand::ShortId(id) => self.overlays.set_short_id(id)?,
        }

        Ok(())
    }

    async fn open_path(&mut self, session: SessionId, path: &NewPath) -> anyhow::Result<()> {
        let host = &Arc::clone(&self.host);
        let now = self.now();
        if path.has_fast_path {
            if let (VxlanProtection::WeaveNet(key), SessionId::Connection(conn)) =
                (&path.protection, session)
            {
                self.esp
                    .open_for_weave_net(host, &self.overlays, now, conn, path, key)
                    .await;
            }
            if matches!(path.protection, VxlanProtection::None) && self.esp.remove(path.remote) {
                let checked = self.check_tunnels(GRACE).await;
                self.record_failure(checked);
            }
            if let Err(error) = self.overlays.ensure_vxlan(host, path.remote.port()).await {
                tracing::warn!(%error, "no VXLAN device for a neighbour's port");
            }
        }

        self.routes.add(session, path);
        self.resolve_routes(Some(session)).await
    }

    /// Handles the changes that the kernel has already reported.
    async fn on_waiting_changes(&mut self, watcher: &mut KernelWatcher) -> Result<(), NetError> {
        for _ in 0..MAX_CHANGES {
            let Some(change) = watcher.next().now_or_never() else {
                break;
            };
            self.on_change(change?).await;
        }

        self.secondary.tell_news(&self.host).await;
        Ok(())
    }

    async fn on_change(&mut self, change: KernelChange) {
        if let KernelChange::Link(link) = &change {
            let adopted = self
                .secondary
                .on_change(&self.host, &mut self.overlays, link)
                .await;
            self.record_failure(adopted.map_err(Into::into));

            if let Some(dns) = &self.dns
                && crate::dns::is_new_gateway(dns, link)
            {
                crate::dns::update_addresses(dns, &self.host.config, &self.host.nl).await;
            }
        }

        let host = &self.host;
        let overlays = &mut self.overlays;
        let mut is_broken = true;
        let mut may_reach_more = false;
        if matches!(
            change,
            KernelChange::Link(_) | KernelChange::LinkDeleted(_) | KernelChange::Lost
        ) {
            host.links_changed.notify_one();
        }

        match change {
            KernelChange::LinkDeleted(link) => {
                let is_part_of_gateway = link.is_gateway() || named_bridge::is_link(&link);
                let Link { index, name, .. } = *link;
                self.secondary.on_deleted(index);
                is_broken = self.ports.on_deleted(host, overlays, index, &name).await
                    || is_part_of_gateway
                    || self.devices.is_ours(host, overlays, index, &name);

                // The container's address may be reassigned to another host immediately, so update
                // the gateways' routes now instead of at the next reconciliation.
                if docker_veth::is_adopted(&name) {
                    self.route_gateways().await;
                }

                let (admissions, mut context) = self.admissions();
                let ended = admissions.on_deleted(&mut context, index).await;
                self.record_failure(ended.map_err(Into::into));
            }
            KernelChange::Link(link) if is_port(&link.name) => {
                let bridge = self.devices.bridge();
                is_broken = self.ports.on_change(host, overlays, bridge, &link).await;
            }
            KernelChange::Link(link) => {
                let Link { index, name, .. } = *link;
                is_broken = self.devices.is_ours(host, overlays, index, &name);
                let is_underlay = overlays
                    .programs()
                    .is_some_and(|datapath| datapath.underlays().contains_key(&index));
                // The interface may have regained its carrier, which could make more peers
                // reachable.
                may_reach_more =
                    is_underlay || (overlays.fastdp.is_ok() && self.routes.uses(index));
                if may_reach_more || self.routes.uses(index) {
                    self.due.resolve = Now::ZERO;
                }
            }
            KernelChange::Address | KernelChange::Lost => {
                self.on_addresses().await;
                self.route_gateways().await;
                self.due.resolve = Now::ZERO;
            }
            KernelChange::Route => {
                self.due.resolve = Now::ZERO;
                may_reach_more = self.routes.is_empty();
            }
            KernelChange::Neighbour { ip, oif, mac } => {
                return self.routes.on_neighbour(host, ip, oif, mac).await;
            }
        }

        if is_broken {
            self.reconcile_soon();
        }
        if may_reach_more {
            self.host
                .node
                .tell(NodeInput::Mesh(MeshInput::NetworkChanged))
                .await;
        }
    }

    /// Tells the node and the DNS server the addresses of this host.
    async fn on_addresses(&mut self) {
        let told = self.tell_addresses().await;
        self.record_failure(told.context("cannot list the addresses of this host"));
    }

    async fn tell_addresses(&mut self) -> Result<(), NetError> {
        let SharedHost {
            config, nl, node, ..
        } = &*self.host;

        if let Some(dns) = &self.dns {
            crate::dns::update_addresses(dns, config, nl).await;
        }
        let all = underlay::addresses(nl).await?;
        let links = nl.links().await?;

        let bridges =
            container_bridges(&links, &config.options.docker_bridge).map(|bridge| bridge.index);
        let internal: BTreeSet<u32> = bridges.chain(self.devices.bridge()).collect();
        let external = all
            .iter()
            .filter(|(index, ip)| !internal.contains(index) && !ip.is_loopback());

        // `--host ::` means all addresses, including IPv4.
        let sources: Vec<IpAddr> = match config
            .options
            .host
            .filter(|host| *host != Ipv6Addr::UNSPECIFIED)
        {
            Some(host) => vec![host],
            None => external.map(|(_, ip)| *ip).collect(),
        };
        let families = HostAddressFamilies {
            ipv4: sources.iter().any(IpAddr::is_ipv4),
            ipv6: sources.iter().any(IpAddr::is_ipv6),
        };
        node.tell(NodeInput::Mesh(MeshInput::Families(families)))
            .await;
        node.tell(NodeInput::Path(PathInput::Addresses(sources)))
            .await;

        let ipvs = links
            .iter()
            .find(|link| config.policy.kubernetes && link.name == IPVS_DEVICE);
        let of_services = all
            .iter()
            .filter(|(index, _)| ipvs.is_some_and(|link| link.index == *index));
        self.virtual_servers = of_services.map(|(_, ip)| *ip).collect();

        let earlier = std::mem::replace(
            &mut self.addresses,
            all.into_iter().map(|(_, ip)| ip).collect(),
        );
        if !self.addresses.is_subset(&earlier) {
            node.tell(NodeInput::Mesh(MeshInput::NetworkChanged)).await;
        }
        node.tell(NodeInput::HostAddresses(self.addresses.clone()))
            .await;
        self.tell_exemptions().await;
        Ok(())
    }

    /// Tells the node which destinations on this host need no egress rule.
    async fn tell_exemptions(&self) {
        let mut exemptions: BTreeMap<_, _> = self
            .virtual_servers
            .iter()
            .map(|ip| (*ip, EgressExemption::VirtualServer))
            .collect();

        for address in &self.addresses {
            if !self.virtual_servers.is_empty() {
                exemptions
                    .entry(*address)
                    .or_insert(EgressExemption::NodePorts);
            }
            if let (IpAddr::V4(ip), Some(dns)) = (address, &self.dns)
                && dns.serves_containers_at(*ip)
            {
                let exemption = if dns.is_redirected_at(*ip) {
                    EgressExemption::RedirectedDns
                } else {
                    EgressExemption::Dns
                };
                exemptions.insert(*address, exemption);
            }
        }

        self.host
            .node
            .tell(NodeInput::Policy(PolicyInput::Exemptions(exemptions)))
            .await;
    }

    fn next_deadline(&self) -> Now {
        let due = &self.due;
        let periodic = due.clock.min(due.reconcile).min(due.sweep).min(due.resolve);
        let maps = self.overlays.fastdp.is_ok().then_some(due.maps);
        let optional = [maps, self.failures.next_retry()];
        optional.into_iter().flatten().fold(periodic, Now::min)
    }

    async fn run_timers(&mut self) -> anyhow::Result<()> {
        let now = self.now();

        if self.failures.take_retry(now) {
            self.on_change(KernelChange::Lost).await;
            self.overlays.write_again()?;
        }

        if take_due(&mut self.due.maps, now, CHECK_MAPS) {
            let checked = self.overlays.check_maps(now);
            self.record_failure(checked);
        }

        if take_due(&mut self.due.clock, now, CLOCK_STEP) {
            // A report reads the counters too, and shows a failure.
            let mut unread = ReadFailures::default();
            for (overlay, counters) in crate::report::counters(&self.overlays, &mut unread) {
                self.drops.sample(now, overlay, counters);
            }
            if let Some(datapath) = self.overlays.programs_mut() {
                let seconds = u32::try_from(now.as_secs()).unwrap_or(u32::MAX);
                datapath.set_clock(self.clock_base.wrapping_add(seconds))?;
            }
            if self.esp.has_tunnels() {
                self.check_tunnels(GRACE).await?;
            }
        }

        if take_due(&mut self.due.sweep, now, SWEEP) {
            let expired = self
                .overlays
                .programs_mut()
                .map_or(Ok(0), Datapath::expire_macs)?;
            tracing::debug!(count = expired, "deleted expired MAC addresses");
        }

        if self.due.reconcile <= now {
            self.reconcile().await;
        }

        if take_due(&mut self.due.resolve, now, RESOLVE) {
            self.resolve_routes(None).await?;
        }

        Ok(())
    }

    /// Looks up the underlay route of one session (`Some`) or of all.
    async fn resolve_routes(&mut self, only: Option<SessionId>) -> anyhow::Result<()> {
        let has_tunnels = self.esp.has_tunnels();
        self.routes
            .resolve(&self.host, &mut self.overlays, has_tunnels, only)
            .await
    }

    /// Repairs the ESP tunnels, and deletes the closed ones that no next hop has used within
    /// `grace`.
    async fn check_tunnels(&mut self, grace: Duration) -> anyhow::Result<()> {
        // The next hops are read from the kernel, because the last update of them may have failed.
        let hops = self.overlays.backend().map(|backend| backend.next_hops());
        let hops = hops.transpose()?.unwrap_or_default();
        Ok(self.esp.check(&self.host, self.now(), &hops, grace).await?)
    }

    /// Logs a failure and schedules a retry that rewrites the whole kernel state. A failed
    /// operation on the host never stops the daemon.
    fn record_failure(&mut self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            let error = format!("{error:#}");
            tracing::warn!(%error, "a host operation has failed; trying again");
            self.failures.record(self.now(), error);
        }
    }

    fn reconcile_soon(&mut self) {
        self.due.reconcile = self.due.reconcile.min(self.now() + RECONCILE_DELAY);
    }

    /// Compares the host's network with its expected state, and restores whatever another program
    /// (a network manager, for example) has changed or deleted.
    async fn reconcile(&mut self) {
        let now = self.now();
        if !self.host.repairs.allows_repair() {
            self.due.reconcile = now + REPAIR_LIMIT.every;
            return;
        }

        self.due.reconcile = next_multiple(now, RECONCILE);
        let mut repairs = Repairs::default();
        if let Err(error) = self.repair_devices(now, &mut repairs).await {
            repairs.add("devices", "the state of the network", Err(error));
        }

        let reviewed = self.review_ports().await;
        self.record_failure(reviewed.map_err(Into::into));

        let isolated = self
            .ports
            .isolation
            .write(&self.host.config, &mut self.overlays);
        self.record_failure(isolated);
        let connected = self.reconcile_gateways().await;
        self.record_failure(connected);
        let limited = self.ports.lease.write(&mut self.overlays);
        self.record_failure(limited);
        let reserved = self.reserve_subnets().await;
        self.record_failure(reserved);

        self.host.exposure.repair_addresses(&mut repairs).await;
        self.host.repairs.record(&repairs);

        // Another DNS server can take port 53 without any notification, so refresh the policy's DNS
        // exemptions at each reconciliation.
        if self.dns.is_some() && self.host.policy.may_have_rules() {
            self.tell_exemptions().await;
        }
    }

    async fn open_gateway(&mut self, gateway: Cidr) -> anyhow::Result<Link> {
        self.ports
            .isolation
            .refresh(&self.host, &mut self.overlays)?;
        let networks = self
            .ports
            .isolation
            .networks()
            .context("the networks are unknown")?;

        let mut context = GatewayContext {
            host: &self.host,
            overlays: &mut self.overlays,
            networks: &networks,
        };
        self.gateways.open(&mut context, gateway).await
    }

    /// Reconciles the gateways of the named networks. Until the node's table of networks is
    /// complete, this does nothing, so the gateways that an earlier daemon created stay in place.
    async fn reconcile_gateways(&mut self) -> anyhow::Result<()> {
        let Some(networks) = self.ports.isolation.networks() else {
            return Ok(());
        };

        let mut context = GatewayContext {
            host: &self.host,
            overlays: &mut self.overlays,
            networks: &networks,
        };
        self.gateways.reconcile(&mut context).await
    }

    async fn route_gateways(&mut self) {
        if self.ports.isolation.networks().is_some()
            && self.gateways.route(&self.host).await.is_err()
        {
            // The reconciliation tries again, and reports a failure.
            self.reconcile_soon();
        }
    }

    async fn reserve_subnets(&mut self) -> anyhow::Result<()> {
        if let Some(bridge) = self.devices.bridge() {
            self.external.reserve(&self.host.nl, bridge).await?;
        }
        Ok(())
    }

    async fn repair_devices(&mut self, now: Now, repairs: &mut Repairs) -> Result<(), NetError> {
        let host = &self.host;
        let overlays = &mut self.overlays;
        let is_first_check = self.devices.bridge().is_none();
        let bridge = self.devices.repair_bridge(host, now, repairs).await?;
        let chosen = self.devices.choose_pairs(host, overlays, &bridge).await;

        // Refresh the cached state of all links except containers' ports. Those are numerous, and
        // have no XDP programs to check.
        host.nl
            .invalidate_links(|link| !link.is_pair() || (link.up && link.master.is_none()))
            .await;
        let mut links = host.nl.links().await?;
        host.firewall.adapt(&links);

        if overlays.repair_vxlans(host, &bridge, &links, repairs).await {
            self.due.resolve = Now::ZERO;
        }
        overlays.repair_tap(host, &bridge, &links, repairs).await;
        self.esp
            .repair_device(&host.nl, overlays, &links, repairs)
            .await;

        if is_first_check || !repairs.is_empty() {
            links = host.nl.links().await?;
        }
        if is_first_check {
            self.admissions.inherit(&links);
        }

        // Scan the secondary ports first, because the node treats the first scan of the weave ports
        // as complete.
        let adopted = self.secondary.scan(host, overlays, now, &links).await;
        self.ports.scan(host, overlays, bridge.index, &links).await;

        let are_ports_due = self.due.port_programs <= now;
        if are_ports_due {
            let ports = links.iter().filter(|link| is_port(&link.name)).count();
            self.due.port_programs = now + polling_interval(ports).min(MAX_PORT_CHECK);
        }
        overlays
            .repair_programs(&host.nl, &links, are_ports_due, repairs)
            .await;

        for port in bandwidth::reconcile(&host.nl, &links).await? {
            let fault = format!("{port} had lost its bandwidth limit");
            repairs.add("container", fault, Ok::<_, NetError>(()));
        }

        let limited = overlays.limit_gso(&host.nl, &links).await;
        chosen.and(adopted).and(limited)
    }
}
