//! Handle through which other tasks use the host.
//!
//! Most methods of `HostHandle` queue a command for the worker and wait for its answer.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weave_api_types::Report;
use weave_container_net::gwbridge::Confinement;
use weave_firewall::expose::Forwarding;
use weave_firewall::gateway::Use;
use weave_firewall::refused;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink as _;
use weave_host_net::{bridge, ipv6, overlap};
use weave_netlink::link::Link;
use weave_netlink::{Netlink, Netns};
use weave_node::{NodeReport, ReportDetail, RequestError};
use weave_process::time_limit;
use weave_types::address::{Cidr, IpNetwork};

use crate::admission::request::{Admission, AdmissionError, AdmissionResult};
use crate::commands::{WorkerCommand, WorkerQueue};
use crate::policy::KernelPolicy;
use crate::shared::SharedHost;
use crate::{Config, RepairLog, TrafficRules};

/// Time for which a report waits for each of the host's tasks. After that, the task's part is left
/// out.
const REPORT_LIMIT: Duration = Duration::from_secs(10);

/// Handle of the reconciler, whose tasks keep this host's devices and rules in order. Cheap to
/// clone.
#[derive(Clone)]
pub struct HostHandle {
    pub(crate) host: Arc<SharedHost>,
    pub(crate) worker: WorkerQueue,
}

impl HostHandle {
    /// Returns the settings in effect. The IPv6 range is left out if the host cannot use it.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.host.config
    }

    /// Returns whether the host can translate a container's MAC address at its port, even if there
    /// are no named networks.
    #[must_use]
    pub fn can_substitute_macs(&self) -> bool {
        self.host.has_port_programs
    }

    /// Returns a netlink socket in the host's network namespace.
    #[must_use]
    pub fn netlink(&self) -> &Netlink {
        &self.host.nl
    }

    /// Returns the record of automatic repairs.
    #[must_use]
    pub fn repairs(&self) -> &RepairLog {
        &self.host.repairs
    }

    /// Returns the rules that let container traffic pass the host's firewall.
    #[must_use]
    pub fn traffic_rules(&self) -> &TrafficRules {
        &self.host.firewall.traffic_rules
    }

    /// Returns a receiver that is notified when another program may have changed the firewall.
    #[must_use]
    pub fn firewall_changes(&self) -> watch::Receiver<()> {
        self.host.firewall.changes()
    }

    /// Returns the handle of the network policy that the kernel enforces.
    #[must_use]
    pub fn policy(&self) -> &KernelPolicy {
        &self.host.policy
    }

    /// Waits until the host has handled all changes of interfaces and addresses that were made
    /// before the call. The node learns of them before any later request.
    ///
    /// # Errors
    /// Fails if the daemon stops.
    pub async fn settle(&self) -> Result<(), RequestError> {
        self.worker.ask(WorkerCommand::Settle).await
    }

    /// Checks that containers of this host can be on a named network.
    ///
    /// # Errors
    /// Fails if the host has no BPF, or the daemon stops.
    pub async fn check_isolation(&self) -> Result<(), RequestError> {
        let checked = self.worker.ask(WorkerCommand::CheckIsolation).await?;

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
        let done = self.worker.ask(WorkerCommand::GiveUpLease).await?;
        done.map_err(|error| RequestError::Internal(format!("{error:#}")))
    }

    /// Enforces all rules of a container's port, and then opens it. Returns warnings.
    ///
    /// # Errors
    /// Fails if a rule cannot be enforced, the port is gone, or the daemon stops. A port that was
    /// down then stays down.
    pub async fn admit(&self, admission: Admission) -> AdmissionResult {
        self.worker
            .ask(|answer| WorkerCommand::Admit(Box::new(admission), answer))
            .await?
    }

    /// Confines a container on `docker_gwbridge`.
    ///
    /// # Errors
    /// Fails if the port is gone, the kernel has no `cls_bpf`, or the daemon stops. If the kernel
    /// refuses the filters, the port is down until a later call succeeds.
    pub async fn confine(&self, confinement: Confinement) -> Result<(), AdmissionError> {
        let confined = self
            .worker
            .ask(|answer| WorkerCommand::Confine(Box::new(confinement), answer));
        confined.await?.map(drop)
    }

    /// Repairs the host now instead of at its next check, and waits until the port with this name
    /// is open. Returns warnings.
    ///
    /// # Errors
    /// Same as [`Self::admit`]. Also fails if the interface is not a container's port.
    pub async fn reconnect(&self, port: &str) -> AdmissionResult {
        if !bridge::is_port(port) {
            return Err(RequestError::bad(format!("{port:?} is not a container's port")).into());
        }

        self.worker.ask(WorkerCommand::Reconcile).await?;
        let port = self.netlink().link(port).await?;
        self.admit(Admission::of(port.index)).await
    }

    /// Makes Docker's bridge with this address the gateway of its named network, and blocks traffic
    /// from the interfaces that Docker attaches to it. Returns the bridge.
    ///
    /// # Errors
    /// Fails if there is no such bridge, the kernel or the firewall refuses, or the daemon stops.
    pub async fn open_gateway(&self, gateway: Cidr) -> Result<Link, RequestError> {
        self.host.node.started().await?;

        let opened = self
            .worker
            .ask(|answer| WorkerCommand::OpenGateway(gateway, answer))
            .await?;
        let bridge = opened.map_err(|error| RequestError::BadRequest(format!("{error:#}")))?;

        let installed = self.host.install_gateway_rules().await;
        installed.map_err(RequestError::internal)?;

        Ok(bridge)
    }

    /// Frees a container that a command has detached from its rules, unless it has another weave
    /// interface.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the daemon stops.
    pub async fn release_container(&self, ns: &Netns) -> Result<(), AdmissionError> {
        let links = self.netlink().links_into(ns).await?;
        if links.iter().any(|link| bridge::is_port(&link.name)) {
            return Ok(());
        }

        for link in links {
            if link.has_mark(DeviceMark::Secondary) {
                self.release_secondary_port(link).await?;
            }
        }

        Ok(self.policy().release_guard(ns).await?)
    }

    /// Removes all that weave has put on a secondary port of a container that is detached.
    ///
    /// # Errors
    /// Fails if the kernel refuses, or the daemon stops.
    pub async fn release_secondary_port(&self, port: Link) -> Result<(), RequestError> {
        let released = self
            .worker
            .ask(|answer| WorkerCommand::ReleaseSecondary(Box::new(port), answer))
            .await?;
        released.map_err(RequestError::internal)
    }

    /// Returns the bridge's addresses that are exposed for `purpose`, or for a use that admits more
    /// traffic.
    #[must_use]
    pub fn addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        self.host.exposure.addresses(purpose)
    }

    /// Returns the addresses of the bridge that containers have as their gateway.
    #[must_use]
    pub fn gateways(&self) -> Vec<IpNetwork> {
        self.host.exposure.gateways()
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
            self.host
                .node
                .take_for_host(new.iter().map(IpNetwork::ip).collect())
                .await?;
        }

        if self
            .host
            .exposure
            .expose(cidrs, purpose, forwarding)
            .await?
        {
            self.settle().await?;
            // Apply the policy to the new addresses. Any warnings are left to `status` and
            // `doctor`.
            self.host.node.enforce_again().await?;
        }

        Ok(())
    }

    async fn check_peers_stay_reachable(&self, cidrs: &[IpNetwork]) -> Result<(), RequestError> {
        let peers = self
            .host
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
        if self.host.exposure.hide(cidrs, purpose).await? {
            self.settle().await?;

            // The address is gone either way, and `SharedHost::keep_resolver_updated` tries again.
            if let Err(error) = self.host.update_resolver().await {
                tracing::debug!(%error, "systemd-resolved still has a hidden address");
            }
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

        self.host.exposure.add_dns(cidrs).await?;

        let updated = self.host.update_resolver().await;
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
            .worker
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
        for (address, device) in refused::senders(self.host.nl.ns()).await {
            let text = format!(
                "weave's own firewall rules drop what {address} sends to its ports through {device}"
            );
            report
                .notices
                .insert(weave_api_types::Notice::PeerDropped(text));
        }

        report.host_addresses = self.host.exposure.status();
        report.repairs = self.host.repairs.report();
        Ok(report)
    }
}
