//! The arbiter, which accepts or refuses other hosts' proposals for the subnet of a new network
//! (control.md 11.3). Each host is the arbiter for the subnets whose first address it owns.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::network::{MAX_NETWORKS, Network, NetworkEntry, Networks};

use crate::channel::NetworkDefinition;
use crate::registry::RegistryView;

/// How long a granted subnet stays reserved while the arbiter waits for it to appear in the
/// requester's record.
const GRANT_TIME: Duration = Duration::from_secs(60);

/// Answer to a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProposalVerdict {
    /// Use this network for the name. It is either the proposed network, or one that already
    /// existed.
    Use(NetworkDefinition),
    /// The subnet is not free.
    Taken,
    /// The rings of the two hosts differ, or the arbiter is not ready.
    Retry,
}

/// Network that was granted to a host, and is in no record yet.
struct SubnetGrant {
    definition: NetworkDefinition,
    host: PeerName,
    until: Now,
}

impl SubnetGrant {
    fn is_listed_in(&self, table: &Networks) -> bool {
        table
            .all()
            .iter()
            .any(|entry| entry.network == self.definition.network)
    }

    fn has_name_of(&self, network: &Network) -> bool {
        self.definition.network.name == network.name
    }

    fn overlaps(&self, network: &Network) -> bool {
        self.definition
            .network
            .subnet
            .range()
            .overlaps(network.subnet.range())
    }
}

/// Recent grants of this host.
#[derive(Default)]
pub(crate) struct Arbiter {
    grants: Vec<SubnetGrant>,
}

impl Arbiter {
    /// Forgets the grants that have expired, or have reached the table.
    pub(crate) fn expire(&mut self, now: Now, table: &Networks) {
        self.grants
            .retain(|grant| now < grant.until && !grant.is_listed_in(table));
    }

    pub(crate) fn decide(
        &mut self,
        out: &dyn ChannelContext,
        view: &RegistryView<'_>,
        host: PeerName,
        network: &Network,
    ) -> ProposalVerdict {
        if let Some(entry) = view.table.named(network.name.as_str()) {
            // If only the requester uses the existing network, it has just removed it and its
            // updated record is still on the way. Ask it to retry.
            if entry.users.iter().all(|user| user.peer == host) {
                return ProposalVerdict::Retry;
            }
            return ProposalVerdict::Use(entry.into());
        }

        self.grants
            .retain(|grant| !(grant.host == host && grant.has_name_of(network)));
        if let Some(grant) = self.grants.iter().find(|grant| grant.has_name_of(network)) {
            return ProposalVerdict::Use(grant.definition.clone());
        }

        if !view.arbiters(network.subnet).contains(&view.own) || self.grants.len() >= MAX_NETWORKS {
            return ProposalVerdict::Retry;
        }
        if !view.is_available(network.subnet)
            || self.grants.iter().any(|grant| grant.overlaps(network))
        {
            return ProposalVerdict::Taken;
        }

        let granted = self
            .grants
            .iter()
            .filter(|grant| grant.host == host)
            .map(|grant| grant.definition.network.subnet);
        if view.check_limits(host, network, granted).is_err() {
            return ProposalVerdict::Retry;
        }

        let definition = NetworkDefinition {
            created: out.unix_now(),
            network: network.clone(),
        };
        self.grants.push(SubnetGrant {
            definition: definition.clone(),
            host,
            until: out.now() + GRANT_TIME,
        });
        ProposalVerdict::Use(definition)
    }
}

impl From<&NetworkEntry> for NetworkDefinition {
    fn from(entry: &NetworkEntry) -> Self {
        Self {
            created: entry.created,
            network: entry.network.clone(),
        }
    }
}
