//! Handle through which other tasks use the host.
//!
//! Most methods of `HostHandle` queue a command for the worker and wait for its answer. The handle
//! also contains the state that all tasks of the host share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use weave_api_types::Report;
use weave_firewall::expose::Forwarding;
use weave_firewall::gateway::Use;
use weave_firewall::refused;
use weave_host_net::{ipv6, overlap};
use weave_netlink::Netlink;
use weave_netlink::link::Link;
use weave_node::{NodeReport, ReportDetail, RequestError};
use weave_node_handle::NodeHandle;
use weave_process::time_limit;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::allowed::AllowedAddresses;

use crate::exposure::Exposure;
use crate::firewall::Firewall;
use crate::host_resolver::{self, HostResolver};
use crate::multicast::MulticastListeners;
use crate::policy::KernelPolicy;
use crate::worker::WorkerCommand;
use crate::{Config, PendingInterface, RepairLog, TrafficRules};

/// Time for which a report waits for each of the host's tasks. After that, the task's part is left
/// out.
const REPORT_LIMIT: Duration = Duration::from_secs(10);

/// Handle of the reconciler, whose tasks keep this host's devices and rules in order. Cheap to
/// clone.
#[derive(Clone)]
pub struct HostHandle(pub(crate) Arc<SharedHost>);

/// State shared by all tasks of the host. Each field is constant or guards its own state.
pub(crate) struct SharedHost {
    pub(crate) config: Config,
    /// Whether BPF programs check the frames at the ports of containers.
    pub(crate) has_port_programs: bool,
    pub(crate) nl: Netlink,
    pub(crate) node: NodeHandle,
    pub(crate) repairs: RepairLog,
    pub(crate) firewall: Firewall,
    pub(crate) exposure: Exposure,
    pub(crate) resolver: HostResolver,
    pub(crate) policy: KernelPolicy,
    /// Multicast groups for the worker to write.
    pub(crate) listeners: watch::Sender<MulticastListeners>,
    /// Addresses that each host may use; `None` without host keys.
    pub(crate) allowed: watch::Sender<Option<Arc<AllowedAddresses>>>,
    /// Tells the task for multicast that an interface has changed.
    pub(crate) links_changed: Notify,
    pub(crate) commands: mpsc::UnboundedSender<WorkerCommand>,
    /// Number of commands that the worker has not taken yet.
    pub(crate) backlog: AtomicUsize,
}

impl SharedHost {
    /// Queues a command for the worker. Does nothing after it has ended.
    pub(crate) fn send(&self, command: WorkerCommand) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        let _ = self.commands.send(command);
    }

    pub(crate) async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> WorkerCommand,
    ) -> Result<T, RequestError> {
        let (answer, result) = oneshot::channel();
        self.send(command(answer));
        result.await.map_err(|_| RequestError::Stopping)
    }
}

/// Keeps a container's port down while its policy rules are being installed. As long as this value
/// exists, no repair brings the port up.
pub struct PortDownGuard(
    #[expect(dead_code, reason = "the worker has a weak reference")] pub(crate) Arc<()>,
);

impl HostHandle {
    /// Returns the settings in effect. The IPv6 range is left out if the host cannot use it.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// Returns whether the host can translate a container's MAC address at its port, even if there
    /// are no named networks.
    #[must_use]
    pub fn can_substitute_macs(&self) -> bool {
        self.0.has_port_programs
    }

    /// Returns a netlink socket in the host's network namespace.
    #[must_use]
    pub fn netlink(&self) -> &Netlink {
        &self.0.nl
    }

    /// Returns the record of automatic repairs.
    #[must_use]
    pub fn repairs(&self) -> &RepairLog {
        &self.0.repairs
    }

    /// Returns the rules that let container traffic pass the host's firewall.
    #[must_use]
    pub fn traffic_rules(&self) -> &TrafficRules {
        &self.0.firewall.traffic_rules
    }

    /// Returns a receiver that is notified when another program may have changed the firewall.
    #[must_use]
    pub fn firewall_changes(&self) -> watch::Receiver<()> {
        self.0.firewall.changes()
    }

    /// Returns the handle of the network policy that the kernel enforces.
    #[must_use]
    pub fn policy(&self) -> &KernelPolicy {
        &self.0.policy
    }

    /// Waits until the host has handled all changes of interfaces and addresses that were made
    /// before the call. The node learns of them before any later request.
    ///
    /// # Errors
    /// Fails if the daemon stops.
    pub async fn settle(&self) -> Result<(), RequestError> {
        self.0.ask(WorkerCommand::Settle).await
    }

    /// Checks that containers of this host can be on a named network.
    ///
    /// # Errors
    /// Fails if the host has no BPF, or the daemon stops.
    pub async fn check_isolation(&self) -> Result<(), RequestError> {
        let checked = self.0.ask(WorkerCommand::CheckIsolation).await?;

        checked.map_err(|why| {
            RequestError::BadRequest(format!(
                "this host can have only the default network: {why}"
            ))
        })
    }

    /// Disconnects the containers of an ephemeral host, for as long as this daemon runs.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the daemon stops.
    pub async fn give_up_lease(&self) -> Result<(), RequestError> {
        let done = self.0.ask(WorkerCommand::GiveUpLease).await?;
        done.map_err(|error| RequestError::Internal(format!("{error:#}")))
    }

    /// Applies source validation and the isolation of networks to the port of a container, as its
    /// alias describes it, and tells the node of the port.
    ///
    /// # Errors
    /// Fails if this host cannot isolate the port's networks, or if the daemon stops.
    pub async fn admit(&self, port: Link) -> Result<PortDownGuard, RequestError> {
        let ifindex = port.index;
        let primary = port.clone();

        let hold = self
            .0
            .ask(|answer| WorkerCommand::Admit(Box::new(port), answer))
            .await?;
        let hold = hold.map_err(|error| {
            RequestError::Internal(format!(
                "cannot check the container's source addresses: {error}"
            ))
        })?;

        self.0.node.started().await?;
        let isolated = self
            .0
            .ask(|answer| WorkerCommand::Isolate(ifindex, answer))
            .await?;
        isolated.map_err(|error| RequestError::BadRequest(format!("{error:#}")))?;

        self.adopt_secondary_ports(primary, Vec::new()).await?;
        Ok(hold)
    }

    /// Makes Docker's bridge with this address the gateway of its named network, and blocks traffic
    /// from the interfaces that Docker attaches to it. Returns the bridge.
    ///
    /// # Errors
    /// Fails if there is no such bridge, the kernel or the firewall refuses, or the daemon stops.
    pub async fn open_gateway(&self, gateway: Cidr) -> Result<Link, RequestError> {
        self.0.node.started().await?;

        let opened = self
            .0
            .ask(|answer| WorkerCommand::OpenGateway(gateway, answer))
            .await?;
        let bridge = opened.map_err(|error| RequestError::BadRequest(format!("{error:#}")))?;

        let installed = self.0.firewall.gateway_rules.install(&self.0).await;
        installed.map_err(RequestError::internal)?;

        Ok(bridge)
    }

    /// Tells the node of the other interfaces of the container behind a port, including those that
    /// it is about to get.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the daemon stops.
    pub async fn adopt_secondary_ports(
        &self,
        port: Link,
        pending: Vec<PendingInterface>,
    ) -> Result<(), RequestError> {
        let adopted = self
            .0
            .ask(|answer| WorkerCommand::AdoptSecondary(Box::new(port), pending, answer))
            .await?;
        adopted.map_err(RequestError::internal)
    }

    /// Removes all that weave has put on a secondary port of a container that is detached.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the daemon stops.
    pub async fn release_secondary_port(&self, port: Link) -> Result<(), RequestError> {
        let released = self
            .0
            .ask(|answer| WorkerCommand::ReleaseSecondary(Box::new(port), answer))
            .await?;
        released.map_err(RequestError::internal)
    }

    /// Returns the bridge's addresses that are exposed for `purpose`, or for a use that admits more
    /// traffic.
    #[must_use]
    pub fn addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        self.0.exposure.addresses(purpose)
    }

    /// Returns the addresses of the bridge that containers have as their gateway.
    #[must_use]
    pub fn gateways(&self) -> Vec<IpNetwork> {
        self.0.exposure.gateways()
    }

    /// Gives the bridge addresses for a use (`weave expose`).
    ///
    /// # Errors
    /// Fails if an address would cut this host off from a peer, or would inherit the policy rights
    /// of a container that has ended. Also fails if the kernel or the disk refuses the change,
    /// which is then undone.
    pub async fn expose(
        &self,
        cidrs: &[IpNetwork],
        purpose: Use,
        forwarding: Forwarding,
    ) -> Result<(), RequestError> {
        // Check only new addresses. Every container asks for its gateway again, and that must not
        // cost a whole report.
        let present = self.addresses(Use::Service);
        let new: Vec<_> = cidrs
            .iter()
            .copied()
            .filter(|cidr| !present.contains(cidr))
            .collect();
        if !new.is_empty() {
            let new = ipv6::complete(self.config().ipv6, &new);
            self.check_peers_stay_reachable(&new).await?;
            self.0
                .node
                .take_for_host(new.iter().map(IpNetwork::ip).collect())
                .await?;
        }

        if self.0.exposure.expose(cidrs, purpose, forwarding).await? {
            self.settle().await?;
            // Apply the policy to the new addresses. Any warnings are left to `status` and
            // `doctor`.
            self.0.node.enforce_again().await?;
        }

        Ok(())
    }

    async fn check_peers_stay_reachable(&self, cidrs: &[IpNetwork]) -> Result<(), RequestError> {
        let peers = self
            .0
            .node
            .report(ReportDetail::All)
            .await?
            .report
            .peer_addresses();

        for &address in cidrs {
            let found = overlap::cut_off_peer(
                self.netlink(),
                &self.config().options.weave_bridge,
                address,
                &peers,
            )
            .await;
            if let Some(peer) = found.map_err(RequestError::internal)? {
                return Err(RequestError::BadRequest(format!(
                    "the address {address} would cut this host off from its peer at {peer}: choose a subnet that \
                     includes neither that peer nor the router to it"
                )));
            }
        }

        Ok(())
    }

    /// Ends one use of addresses of the bridge, or all uses (`weave hide`).
    ///
    /// # Errors
    /// Same as [`Self::expose`].
    pub async fn hide(
        &self,
        cidrs: &[IpNetwork],
        purpose: Option<Use>,
    ) -> Result<(), RequestError> {
        if self.0.exposure.hide(cidrs, purpose).await? {
            self.settle().await?;

            // Ignore a failure, because the address is gone either way.
            // `host_resolver::keep_updated` retries, and logs the error.
            let _ = host_resolver::update(&self.0).await;
        }

        Ok(())
    }

    /// Makes systemd-resolved ask WeaveDNS at one of these exposed addresses, until they are
    /// hidden.
    ///
    /// # Errors
    /// Fails if WeaveDNS doesn't listen there, or the disk or systemd-resolved refuses.
    pub async fn resolve_names_at(&self, cidrs: &[IpNetwork]) -> Result<(), RequestError> {
        let options = &self.config().options;
        let has_own_address = options
            .dns_listen_address
            .as_ref()
            .is_some_and(|text| !text.is_empty());

        if has_own_address || !cidrs.iter().any(IpNetwork::is_ipv4) {
            return Err(RequestError::BadRequest(
                "--with-dns needs an IPv4 address, and doesn't work with the option dns-listen-address"
                    .to_owned(),
            ));
        }

        self.0.exposure.add_dns(cidrs).await?;

        let updated = host_resolver::update(&self.0).await;
        updated.map_err(|error| RequestError::Internal(format!("{error:#}")))
    }

    /// Adds the state of the kernel to the node's report.
    ///
    /// # Errors
    /// Fails if the daemon stops.
    pub async fn complete(&self, report: NodeReport) -> Result<Report, RequestError> {
        let config = self.config();
        let report = Arc::new(report);

        let asked = self
            .0
            .ask(|answer| WorkerCommand::Report(Arc::clone(&report), answer));
        let mut report = match time_limit::within(REPORT_LIMIT, "the kernel", asked).await {
            Ok(complete) => complete?,
            Err(_) => Report {
                fast_datapath: None,
                ..report.report.clone()
            },
        };

        if let Some(policy) = &mut report.policy {
            policy.usage = self.policy().usage().await;
        }

        report.router.trusted_subnets = config.options.trusted_subnets.texts().collect();
        report.router.peers_behind = config.options.peers_behind.texts().collect();
        for (address, device) in refused::senders(self.0.nl.ns()).await {
            let text = format!(
                "weave's own firewall rules drop what {address} sends to its ports through {device}"
            );
            report
                .notices
                .insert(weave_api_types::Notice::PeerDropped(text));
        }

        report.host_addresses = self.0.exposure.status();
        report.repairs = self.0.repairs.report();
        Ok(report)
    }
}
