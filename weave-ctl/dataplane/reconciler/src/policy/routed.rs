//! Rules of network policy in nftables, for the connections that a host routes, translates or
//! proxies.

use std::net::IpAddr;

use tokio::task::block_in_place;
use weave_firewall::managed::IncrementalTable;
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
    table: IncrementalTable,
    /// Containers of any host whose rules did not fit into the table.
    pub(super) closed: Vec<IpAddr>,
}

impl Default for RoutedRules {
    fn default() -> Self {
        Self {
            is_kubernetes: false,
            table: IncrementalTable::new(policy_table::TABLES),
            closed: Vec::new(),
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
        let checked = CheckedInterfaces {
            bridge,
            gateway_group: named_bridge::GROUP,
        };

        let mut content = self.table.draft();
        let mut closed = Vec::new();
        block_in_place(|| {
            if is_router && self.is_kubernetes {
                node_ports::write(&mut content, world, bridge);
            } else if is_router {
                closed = netfilter::write(&mut content, world, bridge);
            }
            published::write(&mut content, world, checked);
            sandbox::write(&mut content, world);
        });

        if let Some(example) = closed.first().filter(|_| closed != self.closed) {
            tracing::warn!(
                %example, count = closed.len(),
                "this host denies the routed connections of some containers, because their policies have too many rules"
            );
        }
        self.closed = closed;

        self.table.set(ns, content).await.map(drop)
    }

    /// Returns whether another program may have changed the table. The next [`Self::apply`] repairs
    /// it.
    pub(super) async fn was_changed(&mut self, ns: &Netns) -> bool {
        self.table.was_changed(ns).await
    }
}
