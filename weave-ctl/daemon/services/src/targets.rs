//! Follows the targets of a service: their addresses, and whether servers answer there.
//!
//! A [`WatchedService`] runs one lookup task per target and one task for probes. They use the
//! shared [`TargetResolver`], and publish their results as [`TargetFindings`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weave_container_net::{ContainerError, container, ps};
use weave_endpoints::Endpoints;
use weave_firewall::service::{Protocol, Service, ServiceDirection, ServiceTarget};
use weave_names::zone::{AmbiguousName, ZoneAnswer};
use weave_netlink::NetError;
use weave_node_handle::NodeHandle;
use weave_reconciler::HostHandle;
use weave_types::hostname::strip_domain;

use super::probe::{self, TargetHealth};

/// Interval of probes, and of lookups outside WeaveDNS. WeaveDNS reports its changes at once.
const INTERVAL: Duration = Duration::from_secs(3);
/// Minimum time between two lookups in WeaveDNS.
const PAUSE: Duration = Duration::from_millis(20);
/// Time for which a command waits for the first probes.
const FIRST_PROBES_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of addresses of one target.
const MAX_ADDRESSES: usize = 128;

/// Addresses of a target, or the reason why it has none.
type Lookup = Result<BTreeSet<SocketAddr>, String>;

/// Latest lookup and probe results for the targets of one service.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetFindings {
    /// Lookups that have finished, by the position of their target.
    pub(super) lookups: BTreeMap<usize, Lookup>,
    /// Results of the latest probes.
    pub(super) health: BTreeMap<SocketAddr, TargetHealth>,
}

impl TargetFindings {
    /// Returns the addresses of all targets.
    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.lookups.values().flatten().flatten().copied().collect()
    }
}

/// Service whose targets are followed until this value is dropped.
pub(super) struct WatchedService {
    pub(super) service: Service,
    findings: watch::Sender<TargetFindings>,
    _tasks: JoinSet<()>,
}

impl WatchedService {
    pub(super) fn start(service: Service, resolver: Arc<TargetResolver>) -> Self {
        let findings = watch::Sender::<TargetFindings>::default();
        let mut tasks = JoinSet::new();
        for (position, target) in service.targets.iter().cloned().enumerate() {
            let resolver = resolver.clone();
            tasks.spawn(resolver.follow(service.kind, target, position, findings.clone()));
        }
        if service.check {
            tasks.spawn(resolver.check(service.clone(), findings.clone()));
        }

        Self {
            service,
            findings,
            _tasks: tasks,
        }
    }

    pub(super) fn findings(&self) -> TargetFindings {
        self.findings.borrow().clone()
    }

    /// Waits until all targets were looked up, and briefly for their probes.
    pub(super) async fn first_findings(&self) {
        let mut findings = self.findings.subscribe();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the sender lives as long as this does"
        )]
        let _ = findings
            .wait_for(|found| found.lookups.len() == self.service.targets.len())
            .await;

        let probed = findings
            .wait_for(|found| !self.service.check || found.health.len() == found.addresses().len());
        #[expect(
            clippy::let_underscore_must_use,
            reason = "slow probes go on in the background"
        )]
        let _ = timeout(FIRST_PROBES_TIMEOUT, probed).await;
    }
}

/// Sources of addresses: WeaveDNS, the containers of this host, and the host's resolver, in this
/// order.
pub(super) struct TargetResolver {
    /// Notified when the findings of any service have changed.
    pub(super) found: Notify,
    node: NodeHandle,
    host: HostHandle,
    endpoints: Endpoints,
    /// Domain of WeaveDNS in lower case, without the final dot; `None` if disabled.
    domain: Option<String>,
}

impl TargetResolver {
    pub(super) fn new(
        node: NodeHandle,
        host: HostHandle,
        endpoints: Endpoints,
        domain: Option<&str>,
    ) -> Self {
        Self {
            found: Notify::new(),
            node,
            host,
            endpoints,
            domain: domain.map(|domain| domain.trim_matches('.').to_ascii_lowercase()),
        }
    }

    /// Keeps the lookup of one target up to date.
    async fn follow(
        self: Arc<Self>,
        kind: ServiceDirection,
        target: ServiceTarget,
        position: usize,
        findings: watch::Sender<TargetFindings>,
    ) {
        let publish = |found| self.publish(found, target.port, position, &findings);
        if let Ok(ip) = target.host.parse() {
            return publish(Ok(vec![ip]));
        }

        let mut zone_changed = self.node.zone_changes();
        let mut fallback = Err(String::new());
        let mut due = Instant::now();
        loop {
            let found = self.lookup_in_weave_dns(kind, &target.host).await;
            #[expect(
                clippy::disallowed_methods,
                reason = "an ambiguous name has no usable answers"
            )]
            let answers = found.clone().unwrap_or_default();
            if let Err(ambiguous) = found {
                publish(Err(ambiguous.to_string()));
            } else if answers.is_empty() {
                if due <= Instant::now() {
                    // Keep the last known addresses if Docker or the name servers fail.
                    let outside = self.lookup_outside_weave_dns(kind, &target.host).await;
                    fallback = outside.unwrap_or_else(|why| fallback.or(Err(why)));
                    due = Instant::now() + INTERVAL;
                }
                publish(fallback.clone());
            } else {
                let ips = answers
                    .iter()
                    .flat_map(|answer| [answer.addr.map(IpAddr::V4), answer.ipv6.map(IpAddr::V6)]);
                publish(Ok(ips.flatten().collect()));
                fallback = Err(String::new());
                due = Instant::now();
            }

            sleep(PAUSE).await;
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the time limit is the next lookup"
            )]
            let _ = timeout(INTERVAL, zone_changed.changed()).await;
        }
    }

    /// Records the addresses of the target at `position`, and wakes the worker if they have
    /// changed.
    fn publish(
        &self,
        found: Result<Vec<IpAddr>, String>,
        port: u16,
        position: usize,
        findings: &watch::Sender<TargetFindings>,
    ) {
        let lookup: Lookup = found.map(|ips| {
            ips.into_iter()
                .take(MAX_ADDRESSES)
                .map(|ip| SocketAddr::new(ip, port))
                .collect()
        });

        let has_changed = findings
            .send_if_modified(|all| all.lookups.insert(position, lookup.clone()) != Some(lookup));
        if has_changed {
            self.found.notify_one();
        }
    }

    /// Returns WeaveDNS's answers for a name. Shortly after startup, first waits for records that
    /// other hosts are still expected to send.
    async fn lookup_in_weave_dns(
        &self,
        kind: ServiceDirection,
        host: &str,
    ) -> Result<Vec<ZoneAnswer>, AmbiguousName> {
        let Some(domain) = &self.domain else {
            return Ok(Vec::new());
        };
        if self.node.started().await.is_err() {
            // The daemon is stopping. Never return, so that the rules stay as they are.
            return std::future::pending().await;
        }

        while self.node.zone().expects(host, domain) {
            sleep(PAUSE).await;
        }

        let found = self.node.zone().lookup(host, domain);
        // In a cluster with host keys, an import uses only this host's containers for a name
        // outside the WeaveDNS domain. Otherwise another host could hijack a name such as
        // `localhost`.
        if kind == ServiceDirection::Import
            && strip_domain(host, domain).is_none()
            && self.has_host_keys()
        {
            #[expect(
                clippy::disallowed_methods,
                reason = "an ambiguous name has no usable answers"
            )]
            let mut own = found.unwrap_or_default();
            own.retain(|answer| answer.local);
            return Ok(own);
        }
        found
    }

    fn has_host_keys(&self) -> bool {
        self.node.zone().read().members.is_some()
    }

    /// Looks up a name that WeaveDNS does not know. The outer error means that no reliable answer
    /// is available now. The inner error means that the name does not exist.
    async fn lookup_outside_weave_dns(
        &self,
        kind: ServiceDirection,
        host: &str,
    ) -> Result<Result<Vec<IpAddr>, String>, String> {
        let container_ips = match self.lookup_container(host).await {
            Err(ContainerError::Net(error @ NetError::Kernel { .. })) => {
                return Err(error.to_string());
            }
            found => found,
        };
        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let is_ours = matches!(&self.domain, Some(domain) if name.ends_with(&format!(".{domain}")));
        // An export must not resolve to a machine in the host's search domain while its container
        // is stopped.
        let is_external = !is_ours
            && !host.contains(':')
            && (kind == ServiceDirection::Import || host.contains('.'));

        let mut unknown =
            "no such name in WeaveDNS, and no such attached container on this host".to_owned();
        if self.has_host_keys() && !is_ours {
            unknown += "; for a container on a host with a scope, write NAME.PROJECT with the domain of WeaveDNS";
        }

        match container_ips {
            Ok(ips) if !ips.is_empty() => Ok(Ok(ips)),
            _ if is_external => {
                let found = tokio::net::lookup_host((host, 0)).await;
                let found = found.map_err(|e| e.to_string())?;
                Ok(Ok(found
                    .map(|address| address.ip().to_canonical())
                    .collect()))
            }
            _ => Ok(Err(unknown)),
        }
    }

    async fn lookup_container(&self, name: &str) -> Result<Vec<IpAddr>, ContainerError> {
        let Some(found) = container::resolve(name).transpose()? else {
            return Ok(self.endpoints.addresses_of(name));
        };

        let interfaces = ps::attached(
            self.host.netlink(),
            &self.host.config().options.weave_bridge,
            &found.ns,
        )
        .await?;
        let addresses = interfaces.iter().flat_map(ps::AttachedInterface::addresses);
        Ok(addresses.map(|address| address.ip()).collect())
    }

    /// Probes all addresses of a service at intervals, and new ones at once.
    async fn check(self: Arc<Self>, service: Service, findings: watch::Sender<TargetFindings>) {
        let mut changes = findings.subscribe();
        let protocol = service.listen.protocol;
        let mut probes = FuturesUnordered::new();
        let mut running = BTreeSet::new();

        loop {
            let addresses = changes.borrow_and_update().addresses();
            findings.send_if_modified(|all| {
                let gone = all
                    .health
                    .extract_if(.., |address, _| !addresses.contains(address));
                gone.count() > 0
            });
            for address in &addresses {
                if running.insert(*address) {
                    probes.push(probe_after(*address, protocol, Duration::ZERO));
                }
            }

            let (address, health) = tokio::select! {
                Some(result) = probes.next() => result,
                _ = changes.changed() => continue,
            };
            if !addresses.contains(&address) {
                running.remove(&address);
                continue;
            }

            probes.push(probe_after(address, protocol, INTERVAL));
            let has_changed = findings
                .send_if_modified(|all| all.health.insert(address, health.clone()) != Some(health));
            if has_changed {
                self.found.notify_one();
            }
        }
    }
}

async fn probe_after(
    address: SocketAddr,
    protocol: Option<Protocol>,
    delay: Duration,
) -> (SocketAddr, TargetHealth) {
    sleep(delay).await;
    (address, probe::health(address, protocol).await)
}
