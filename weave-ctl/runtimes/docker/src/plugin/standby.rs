//! Backend of the standby process, which answers Docker while the daemon does not (control.md 4.9):
//! removals succeed, creations are refused with a reason.

use weave_container_net::plugin_pair;
use weave_containers::EndpointId;
use weave_endpoints::Error;
use weave_firewall::policy_table;
use weave_netlink::Netlink;
use weave_policy::published;
use weave_types::address::{Address, Cidr};

use super::PluginRefusal;
use super::backend::PluginBackend;
use super::backlog::{Backlog, PendingRemoval};

/// Backend that records removals for the daemon, and refuses allocations.
#[derive(Clone, Debug)]
pub(crate) struct StandbyBackend(pub(crate) Backlog);

impl PluginBackend for StandbyBackend {
    const STANDBY: bool = true;

    /// Returns a placeholder. The value doesn't matter, because existing networks name their own
    /// subnet and the standby process refuses new networks.
    fn default_subnet(&self) -> Option<Cidr> {
        "10.32.0.0/12".parse().ok()
    }

    async fn release(&self, addr: Address) -> Result<(), PluginRefusal> {
        self.0.add(PendingRemoval::Address(addr.into())).await;
        Ok(())
    }

    async fn delete_endpoint(&self, id: &EndpointId) -> Result<(), Error> {
        self.0.add(PendingRemoval::Endpoint(id.clone())).await;

        let nl = Netlink::current().await?;
        let Some(link) = nl.find_link(&plugin_pair::port(id.as_str())).await? else {
            return Ok(());
        };
        nl.delete(&link).await?;

        // The next user of a published port must not inherit this container's rules.
        Ok(policy_table::flush(nl.ns(), &published::chain_of(link.index)).await?)
    }
}
