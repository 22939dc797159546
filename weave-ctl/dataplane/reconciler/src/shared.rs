//! State that the tasks of the host share. The parts that it contains never refer back to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use weave_netlink::{NetError, Netlink};
use weave_node::multicast::Groups;
use weave_node_handle::NodeHandle;
use weave_types::allowed::AllowedAddresses;

use crate::exposure::Exposure;
use crate::firewall::Firewall;
use crate::host_resolver::HostResolver;
use crate::policy::KernelPolicy;
use crate::{Config, RepairLog};

/// Interval at which systemd-resolved's settings are checked, to notice a new bridge or retry a failed change.
const RESOLVER_INTERVAL: Duration = Duration::from_secs(10);

/// Groups that the BPF programs let pass. Ports and neighbours that are not listed get all.
#[derive(Clone, Default)]
pub(crate) struct MulticastListeners {
    /// Groups of each container port, by interface index.
    pub(crate) ports: BTreeMap<u32, Groups>,
    /// Groups that each neighbour needs, by short ID.
    pub(crate) neighbours: BTreeMap<u32, Groups>,
}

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
}

impl SharedHost {
    /// Writes the firewall rules of Docker's bridges, unless they are known to be current.
    pub(crate) async fn install_gateway_rules(&self) -> Result<(), NetError> {
        let rules = &self.firewall.gateway_rules;
        rules.install(&self.nl, &self.config.options).await
    }

    /// Makes systemd-resolved's settings follow the exposed addresses.
    pub(crate) async fn update_resolver(&self) -> anyhow::Result<()> {
        self.resolver
            .update(&self.nl, &self.config.options, &self.exposure)
            .await
    }

    /// Restores systemd-resolved's settings after a reboot, and whenever the bridge is new. Runs until aborted.
    pub(crate) async fn keep_resolver_updated(self: Arc<Self>) {
        let mut has_warned = false;

        loop {
            let result = self.update_resolver().await;
            if let Err(error) = &result
                && !has_warned
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "this host can't resolve the names of containers"
                );
            }
            has_warned = result.is_err();

            tokio::time::sleep(RESOLVER_INTERVAL).await;
        }
    }
}
