//! Maintains the [rules for the gateways of named networks](weave_firewall::named_gateways).

use std::collections::BTreeSet;

use tokio::sync::{Mutex, watch};
use weave_firewall::managed::ManagedTable;
use weave_firewall::named_gateways;
use weave_netlink::{NetError, Netlink};
use weave_types::address::IpNetwork;

use crate::Repairs;

/// The nftables table for the gateways, and the subnets from which it is generated.
pub(crate) struct GatewayRules {
    /// `None` until the daemon knows its gateways. The table of an earlier daemon stays until then.
    subnets: watch::Sender<Option<BTreeSet<IpNetwork>>>,
    table: Mutex<ManagedTable>,
}

impl Default for GatewayRules {
    fn default() -> Self {
        Self {
            subnets: watch::Sender::default(),
            table: Mutex::new(ManagedTable::new(named_gateways::TABLES)),
        }
    }
}

impl GatewayRules {
    /// Sets the subnets of this host's gateways, without waiting for the firewall.
    pub(crate) fn want(&self, subnets: BTreeSet<IpNetwork>) {
        let wanted = Some(subnets);
        if *self.subnets.borrow() != wanted {
            self.subnets.send_replace(wanted);
        }
    }

    /// Returns a receiver that is notified when [`Self::install`] has work to do.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<BTreeSet<IpNetwork>>> {
        self.subnets.subscribe()
    }

    /// Writes the table, unless it is known to be current.
    pub(crate) async fn install(
        &self,
        nl: &Netlink,
        options: &weave_config::Config,
    ) -> Result<(), NetError> {
        let mut table = self.table.lock().await;
        let Some(subnets) = self.subnets.borrow().clone() else {
            return Ok(());
        };

        let bridge = nl.link(&options.weave_bridge).await?;
        let script = named_gateways::script(
            &bridge.name,
            bridge.mac.unwrap_or_default(),
            &options.docker_bridge,
            &subnets,
        );

        table.set(nl.ns(), script).await.map(drop)
    }

    /// Writes the table again if another program has changed it.
    pub(crate) async fn repair(&self, nl: &Netlink, repairs: &mut Repairs) {
        if let Some(result) = self.table.lock().await.repair(nl.ns()).await {
            repairs.add(
                "rules",
                "the firewall rules of Docker's bridges had been changed",
                result,
            );
        }
    }
}
