//! Rules of network policy in nftables, for the connections that a host routes, translates or
//! proxies.

use tokio::task::block_in_place;
use weave_firewall::managed::ManagedTable;
use weave_firewall::policy_table;
use weave_host_net::named_bridge;
use weave_netlink::{NetError, Netns};
use weave_policy::kubernetes::node_ports;
use weave_policy::published::CheckedInterfaces;
use weave_policy::world::World;
use weave_policy::{netfilter, published, sandbox};

/// The nftables table with the policy rules.
pub(super) struct RoutedRules {
    is_kubernetes: bool,
    table: ManagedTable,
}

impl Default for RoutedRules {
    fn default() -> Self {
        Self {
            is_kubernetes: false,
            table: ManagedTable::new(policy_table::TABLES),
        }
    }
}

impl RoutedRules {
    pub(super) fn new(is_kubernetes: bool) -> Self {
        Self {
            is_kubernetes,
            ..Self::default()
        }
    }

    /// Installs the rules of a snapshot. `bridge` is the name of the weave bridge, and `is_router`
    /// says whether the host routes for it.
    pub(super) async fn apply(
        &mut self,
        ns: &Netns,
        world: &World,
        bridge: &str,
        is_router: bool,
    ) -> Result<(), NetError> {
        let write = if self.is_kubernetes {
            node_ports::chains
        } else {
            netfilter::chains
        };
        let checked = CheckedInterfaces {
            bridge,
            gateway_group: named_bridge::GROUP,
        };

        let parts = block_in_place(|| {
            [
                is_router.then(|| write(world, bridge)).flatten(),
                published::chains(world, checked),
                published::chain_for_other_hosts(world),
                sandbox::chain(world),
                sandbox::rate_chain(world),
            ]
        });
        let chains = parts
            .into_iter()
            .flatten()
            .reduce(|first, second| first + &second);

        let script = chains.as_deref().map(policy_table::script);
        self.table.set(ns, script).await.map(drop)
    }

    /// Returns whether another program may have changed the table. The next [`Self::apply`] repairs
    /// it.
    pub(super) async fn was_changed(&mut self, ns: &Netns) -> bool {
        self.table.was_changed(ns).await
    }
}
