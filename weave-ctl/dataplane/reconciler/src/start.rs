//! Starts the host's side of weave in three steps, between which the daemon opens its sockets.
//!
//! [`GuardedHost`] installs the firewall rules that protect the mesh ports. [`PreparedHost`] has
//! the bridge, the overlays and the exposed addresses. [`RunningHost`] owns the tasks that maintain
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use weave_api_types::Notice;
use weave_common::NextHop;
use weave_container_net::range_change::RangeChange;
use weave_firewall::{expose, gateway, mesh_ports};
use weave_host_net::watch::KernelWatcher;
use weave_host_net::{bridge, ipv6};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, underlay};
use weave_node_handle::NodeHandle;
use weave_overlay::sleeve::has_aes_instructions;
use weave_paths::mtu::Mtu;
use weave_paths::sleeve::headers::SleeveHeaders;
use weave_process::problems;
use weave_store::Store;
use weave_types::fallback::Fallback;
use weave_types::name::ShortId;

use crate::commands::{self, WorkerCommand, WorkerInbox};
use crate::devices::{mark_encryption, set_guest_mtu};
use crate::esp::EspManager;
use crate::exposure::Exposure;
use crate::firewall::Firewall;
use crate::firewall::port_rules::PortRules;
use crate::overlays::Overlays;
use crate::policy::{KernelPolicy, PolicyHost};
use crate::ports::Ports;
use crate::shared::SharedHost;
use crate::worker::Worker;
use crate::{Config, HostHandle, PathDriver, RepairLog, TrafficRules, own_thread};

const WORKER_PANICKED: &str = "the task for the host has panicked";

/// A host whose firewall keeps containers and users away from the mesh ports, so that it is safe to
/// open them.
pub struct GuardedHost {
    config: Config,
    nl: Netlink,
    /// Bridge as it was before the start.
    bridge: Option<Link>,
    port_rules: PortRules,
}

/// Host with its devices, overlays and exposed addresses, whose tasks have not started.
pub struct PreparedHost {
    handle: HostHandle,
    commands: WorkerInbox,
    overlays: Overlays,
    esp: EspManager,
    paths: weave_paths::Config,
}

/// Tasks of the host.
pub struct RunningHost {
    handle: HostHandle,
    worker: oneshot::Receiver<anyhow::Result<()>>,
    others: JoinSet<()>,
}

impl GuardedHost {
    /// Installs the rules that protect the mesh ports. `bridge` is the weave bridge, if it exists.
    pub async fn new(config: Config, nl: Netlink, bridge: Option<Link>) -> Self {
        let port_rules = PortRules::install(&nl, &config).await;
        Self {
            config,
            nl,
            bridge,
            port_rules,
        }
    }

    /// Cleans up after a failed start, unless the host already had a bridge. Removes the firewall
    /// rules, and if [`Self::prepare`] has run, also the devices and the BPF state. State files
    /// stay, because they contain the peer name.
    pub async fn undo(&self, has_prepared: bool) {
        if self.bridge.is_some() {
            return;
        }

        if let Err(error) = mesh_ports::clear(self.nl.ns()).await {
            tracing::warn!(%error, "the rules for weave's ports remain after the failed start");
        }
        if !has_prepared {
            return;
        }

        if let Err(error) = bridge::delete_all(&self.nl, &self.config.options.weave_bridge).await {
            tracing::warn!(%error, "devices remain after the failed start");
        }
        if let Err(error) = gateway::clear(self.nl.ns()).await {
            tracing::warn!(%error, "gateway rules remain after the failed start");
        }

        let pins = &self.config.paths.bpf_dir;
        if let Err(error) = std::fs::remove_dir_all(pins)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %pins.display(), "cannot remove the BPF pins");
        }
    }

    /// Creates the bridge and the overlays, and restores the exposed addresses: those in `saved`,
    /// and those found on an existing bridge.
    ///
    /// # Errors
    /// Fails if no overlay works, or if the back end chosen in the settings does not work.
    pub async fn prepare(
        &self,
        node: &NodeHandle,
        store: &Arc<Store>,
        short_id: ShortId,
        saved: &[expose::ExposedAddress],
    ) -> anyhow::Result<PreparedHost> {
        let nl = &self.nl;
        let mut config = self.config.clone();

        let mtu = self.choose_mtu(&config).await?;
        if config.ipv6.is_some()
            && let Some(problem) = obstacle_to_ipv6(nl, &mtu).await
        {
            tracing::warn!(error = %problem, "containers get no IPv6 addresses");
            config.ipv6 = None;
        }

        crate::policy::close_if_rules_are_lost(nl, &config.paths.bpf_dir, config.options.max_flows)
            .await
            .context("cannot keep the containers with network policy closed")?;
        let overlays = Overlays::start(&config, nl, node, short_id, mtu.bytes()).await?;

        let bridge = nl.link(&config.options.weave_bridge).await?;
        mark_encryption(nl, &bridge, &config).await?;

        if self
            .bridge
            .as_ref()
            .is_some_and(|link| link.mtu != mtu.bytes())
        {
            // Either the operator has asked for another MTU, or the containers' current one is
            // unusable, so update the attached containers too.
            set_guest_mtu(nl, &config.options.weave_bridge, mtu.bytes());
        }

        let esp = EspManager::adopt(nl, &config, &overlays).await;
        let inherited = inherited_next_hops(&config, &overlays, &esp)?;
        self.port_rules.demand_encryption(esp.remotes()).await;
        let paths = paths_config(&config, &overlays, mtu, inherited);

        let subnets = gateway::subnets(&expose::complete(saved, config.ipv6));
        let traffic_rules = TrafficRules::install(nl, &config, subnets).await;
        let exposed = self.find_exposed(&config, saved).await?;
        if exposed != saved {
            store.save_exposed(&exposed)?;
        }

        let (worker, commands) = commands::queue();
        let exposure = Exposure::restore(nl, node, &config, &traffic_rules, store, exposed).await?;
        let shared = SharedHost {
            has_port_programs: overlays.programs().is_some(),
            exposure,
            resolver: Default::default(),
            firewall: Firewall::new(self.port_rules.clone(), traffic_rules),
            policy: KernelPolicy::new(&config),
            config,
            nl: nl.clone(),
            node: node.clone(),
            repairs: RepairLog::default(),
            listeners: Default::default(),
            allowed: Default::default(),
            links_changed: Default::default(),
        };

        Ok(PreparedHost {
            handle: HostHandle {
                host: Arc::new(shared),
                worker,
            },
            commands,
            overlays,
            esp,
            paths,
        })
    }

    /// Returns the configured overlay MTU, or else derives one from the host's interfaces. If
    /// containers are already attached, the bridge's current MTU is kept where possible.
    async fn choose_mtu(&self, config: &Config) -> Result<Mtu, NetError> {
        let mut mtu = match config.mtu {
            Some(bytes) => Mtu::fixed(bytes),
            None => first_mtu(&self.nl, config).await?,
        };

        if let Some(link) = &self.bridge
            && self
                .nl
                .links()
                .await?
                .iter()
                .any(|port| bridge::is_port(&port.name))
        {
            mtu.keep(link.mtu);
        }

        Ok(mtu)
    }

    /// Returns the addresses that the bridge has to have, and moves the containers to the current
    /// IPv6 range.
    async fn find_exposed(
        &self,
        config: &Config,
        saved: &[expose::ExposedAddress],
    ) -> Result<Vec<expose::ExposedAddress>, NetError> {
        let on_bridge = match &self.bridge {
            Some(link) => expose::addresses(&self.nl, link).await?,
            None => Vec::new(),
        };
        let old = self.bridge.as_ref().and_then(ipv6::stored_range);
        let mut exposed = expose::merge_exposed(saved, &on_bridge, old, "");
        if exposed.len() > saved.len() {
            // Only the rules show what an address that is not saved was for.
            let rules = gateway::rules(self.nl.ns()).await?.unwrap_or_default();
            exposed = expose::merge_exposed(saved, &on_bridge, old, &rules);
        }

        // Change the containers' addresses now, because names are later registered for whatever
        // addresses they have, and those of the old range must be gone by then.
        let new = config.ipv6;
        let change = RangeChange { old, new };
        if let Err(error) = change.apply(&self.nl, &config.options.weave_bridge).await {
            tracing::warn!(%error, "cannot change the IPv6 addresses of all containers");
            let text = format!(
                "some containers keep IPv6 addresses of the earlier range; restart them: {error}"
            );
            problems::set_notice("IPv6 range", Some(Notice::NotAttached(text)));
        }
        Ok(exposed)
    }
}

/// Returns the previous daemon's next hops that can stay in use with this daemon's encryption
/// options.
fn inherited_next_hops(
    config: &Config,
    overlays: &Overlays,
    esp: &EspManager,
) -> anyhow::Result<BTreeMap<u32, NextHop>> {
    let mut inherited = overlays
        .backend()
        .map(|backend| backend.inherited_next_hops())
        .transpose()?
        .unwrap_or_default();
    if !inherited.is_empty() {
        tracing::info!(
            count = inherited.len(),
            "Adopted the next hops of an earlier daemon"
        );
    }

    inherited.retain(|_, hop| esp.may_keep(config, hop));
    Ok(inherited)
}

/// Describes this host's overlays for the node's path selection.
fn paths_config(
    config: &Config,
    overlays: &Overlays,
    mtu: Mtu,
    inherited: BTreeMap<u32, NextHop>,
) -> weave_paths::Config {
    let fallback = if config.options.no_fastdp {
        Fallback::Disabled
    } else {
        Fallback::Unavailable
    };

    weave_paths::Config {
        name: config.name,
        port: config.options.port,
        is_encrypted: config.is_encrypted,
        trusted_subnets: config.options.trusted_subnets.clone(),
        no_fastdp: overlays.fastdp.is_err().then_some(fallback),
        has_sleeve: overlays.sleeve.is_ok(),
        rekey_after: config.options.rekey_after.0,
        has_aes: has_aes_instructions(),
        is_open_vswitch: overlays.open_vswitch().is_some(),
        mtu,
        inherited,
    }
}

/// Determines the MTU from this host's interfaces: the lowest MTU of those that lead to other
/// hosts, or else of all.
async fn first_mtu(nl: &Netlink, config: &Config) -> Result<Mtu, NetError> {
    let addresses = underlay::addresses(nl).await?;
    let links = nl.links().await?;
    let addresses_of = |link: &Link| {
        addresses
            .iter()
            .filter(|(index, _)| *index == link.index)
            .map(|(_, ip)| *ip)
            .collect::<Vec<_>>()
    };

    let external = mesh_ports::external_devices(nl, &links, &config.options.weave_bridge).await;
    let underlays = links.iter().filter(|link| {
        let is_ours = link.name == config.options.weave_bridge
            || link.master.is_some()
            || link.vxlan.is_some();
        let leads_to_containers =
            link.kind.as_deref() == Some("bridge") && !external.contains(&link.name);
        link.up
            && link.mac.is_some()
            && link.name != "lo"
            && !is_ours
            && !leads_to_containers
            && !addresses_of(link).is_empty()
    });

    let lowest = underlays
        .clone()
        .map(|link| (link.mtu, link.name.as_str()))
        .min_by_key(|link| (!external.contains(link.1), *link));
    // Assume IPv6 headers only if the underlay interfaces have no IPv4 address at all.
    let ipv6 = lowest.is_some() && underlays.flat_map(addresses_of).all(|ip| ip.is_ipv6());
    let sealed = config.is_encrypted;
    Ok(Mtu::auto(lowest, SleeveHeaders { ipv6, sealed }))
}

/// Returns the reason why containers cannot have IPv6 addresses.
async fn obstacle_to_ipv6(nl: &Netlink, mtu: &Mtu) -> Option<String> {
    if !ipv6::is_supported(nl.ns()).await {
        return Some("the kernel of this host does not support IPv6".to_owned());
    }

    let needed = ipv6::MIN_MTU;
    let bytes = mtu.bytes();
    let reason = mtu.reason();
    (bytes < needed)
        .then(|| format!("they need an MTU of {needed} bytes, and it is {bytes} ({reason})"))
}

impl PreparedHost {
    /// Returns the handle through which other tasks reach the host.
    #[must_use]
    pub fn handle(&self) -> &HostHandle {
        &self.handle
    }

    /// Returns the description of this host's overlays that the node's path selection needs.
    #[must_use]
    pub fn paths(&self) -> &weave_paths::Config {
        &self.paths
    }

    /// Starts the tasks. When this returns, the state of the host is in the node's queue. `started`
    /// is the origin of the node's clock; `dns` is told the addresses of the host; `on_deleted`
    /// gets the name of each port that is deleted.
    ///
    /// # Errors
    /// Fails if the kernel's notifications cannot be received, or a thread cannot be started.
    pub async fn run(
        self,
        started: Instant,
        dns: Option<weave_dns_server::server::DnsServerHandle>,
        on_deleted: impl Fn(&str) + Send + Sync + 'static,
    ) -> anyhow::Result<(RunningHost, PathDriver)> {
        let HostHandle {
            host,
            worker: queue,
        } = &self.handle;
        let driver = PathDriver::new(Arc::clone(host), queue.clone(), &self.overlays)?;
        let watcher = KernelWatcher::open(host.nl.ns()).await?;

        let mtu = self.paths.mtu.bytes();
        let ports = Ports::new(Box::new(on_deleted));
        let mut worker = Worker::new(
            Arc::clone(host),
            self.overlays,
            self.esp,
            mtu,
            ports,
            dns.clone(),
            started,
        );
        worker.start().await;

        let others = spawn_tasks(&self.handle, dns);
        let worker = own_thread::spawn("reconciler", worker.run(watcher, self.commands))?;
        let running = RunningHost {
            handle: self.handle,
            worker,
            others,
        };
        Ok((running, driver))
    }
}

/// Starts all tasks of the host but the worker.
fn spawn_tasks(
    HostHandle { host, worker }: &HostHandle,
    dns: Option<weave_dns_server::server::DnsServerHandle>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(crate::firewall_tasks::follow(Arc::clone(host)));
    tasks.spawn(crate::firewall_tasks::repair(Arc::clone(host)));
    tasks.spawn(worker.clone().follow_networks(host.node.clone()));
    tasks.spawn(Arc::clone(host).keep_resolver_updated());
    tasks.spawn(crate::multicast::follow(Arc::clone(host)));
    if host.config.ipv6.is_some() && host.config.traffic.dns.is_some() {
        tasks.spawn(crate::dns::watch_ipv6_addresses(Arc::clone(host)));
    }

    let shared = Arc::clone(host);
    tasks.spawn(async move { shared.exposure.follow_networks().await });

    let directory = host.config.policy.dir.clone();
    tasks.spawn(crate::policy::directory::watch(
        directory,
        host.node.clone(),
    ));

    let shared = Arc::clone(host);
    tasks.spawn(async move {
        let parts = PolicyHost {
            config: &shared.config,
            nl: &shared.nl,
            node: &shared.node,
            repairs: &shared.repairs,
        };
        crate::policy::run(&shared.policy, parts, shared.firewall.changes(), dns).await;
    });

    tasks
}

impl RunningHost {
    /// Completes when the worker task has ended, after which the host's state is no longer
    /// maintained. Cancel-safe. [`Self::stop`] must not be called afterwards.
    pub async fn failure(&mut self) -> anyhow::Error {
        match (&mut self.worker).await {
            Ok(Ok(())) => anyhow::anyhow!("the task for the host has ended"),
            Ok(Err(error)) => error,
            Err(_) => anyhow::anyhow!(WORKER_PANICKED),
        }
    }

    /// Ends the tasks, and the exchange of frames with other hosts unless `keeps_traffic` is set.
    /// The [`PathDriver`] must have been dropped, as it keeps sleeve running.
    ///
    /// # Errors
    /// Fails if the kernel refuses to stop.
    pub async fn stop(mut self, keeps_traffic: bool) -> anyhow::Result<()> {
        self.others.shutdown().await;
        self.handle.worker.send(WorkerCommand::Stop(keeps_traffic));
        self.worker.await.context(WORKER_PANICKED)?
    }
}
