//! Rules of network policy in nftables, for the connections that a host routes, translates or proxies.

use tokio::task::block_in_place;
use weave_linux::firewall::policy_table;
use weave_linux::{NetError, Netns};
use weave_policy::kubernetes::node_ports;
use weave_policy::world::World;
use weave_policy::{netfilter, published, sandbox};

/// Table of nftables as it is installed.
#[derive(Default)]
pub(super) struct RoutedRules {
    is_kubernetes: bool,
    /// Chains, empty for no table; `None` if the kernel's state is unknown.
    chains: Option<String>,
    /// Rules as the kernel listed them after their installation.
    listed: Option<String>,
}

impl RoutedRules {
    pub(super) fn new(is_kubernetes: bool) -> Self {
        Self {
            is_kubernetes,
            ..Self::default()
        }
    }

    /// Installs the rules of a snapshot. `bridge` is the name of the weave bridge, if the host routes for it.
    pub(super) async fn apply(
        &mut self,
        ns: &Netns,
        world: &World,
        bridge: Option<&str>,
    ) -> Result<(), NetError> {
        let write = if self.is_kubernetes {
            node_ports::chains
        } else {
            netfilter::chains
        };
        let parts = block_in_place(|| {
            [
                bridge.and_then(|bridge| write(world, bridge)),
                published::chains(world),
                published::chain_for_other_hosts(world),
                sandbox::chain(world),
            ]
        });
        let chains = parts
            .into_iter()
            .flatten()
            .reduce(|first, second| first + &second);
        if self.chains.as_deref() != Some(chains.as_deref().unwrap_or_default()) {
            policy_table::apply(ns, chains.as_deref()).await?;
            self.listed = policy_table::list(ns).await;
            self.chains = Some(chains.unwrap_or_default());
        }
        Ok(())
    }

    /// Returns whether another program has changed the table. The next [`Self::apply`] repairs it.
    pub(super) async fn was_changed(&mut self, ns: &Netns) -> bool {
        self.listed.is_some() && policy_table::list(ns).await != self.listed && self.chains.take().is_some()
    }
}
