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
    table: Table,
}

/// State of the table in the kernel.
#[derive(Default)]
enum Table {
    #[default]
    Unknown,
    Absent,
    Installed {
        chains: String,
        /// Rules as the kernel listed them after their installation; `None` if that has failed.
        listed: Option<String>,
    },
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
                sandbox::rate_chain(world),
            ]
        });
        let chains = parts
            .into_iter()
            .flatten()
            .reduce(|first, second| first + &second);
        let is_current = match &self.table {
            Table::Unknown => false,
            Table::Absent => chains.is_none(),
            Table::Installed {
                chains: installed, ..
            } => chains.as_ref() == Some(installed),
        };
        if is_current {
            return Ok(());
        }
        // A program that fails may have changed the table nevertheless.
        self.table = Table::Unknown;
        policy_table::apply(ns, chains.as_deref()).await?;
        self.table = match chains {
            Some(chains) => Table::Installed {
                chains,
                listed: policy_table::list(ns).await,
            },
            None => Table::Absent,
        };
        Ok(())
    }

    /// Returns whether another program may have changed the table. The next [`Self::apply`] repairs it.
    pub(super) async fn was_changed(&mut self, ns: &Netns) -> bool {
        let Table::Installed { listed, .. } = &self.table else {
            return false;
        };
        if listed.is_some() && policy_table::list(ns).await == *listed {
            return false;
        }
        self.table = Table::Unknown;
        true
    }
}
