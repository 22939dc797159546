//! Quarantine of a container whose address other hosts may still attribute to an earlier holder
//! (control.md 6.4). It is a generated document whose rules come before all others.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use weave_types::address::IpNetwork;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{Document, DocumentKind, PolicyAction, Rule, RulePeer, Tier};
use crate::workload::Workload;
use crate::world::World;

/// Statement of a host about the holder of one of its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerClaim {
    pub address: IpAddr,
    /// [`AddressOwner::instance`](crate::world::AddressHolder::instance) of the container, or any
    /// other number for the host itself.
    pub instance: u64,
}

/// Host that a container in quarantine must not reach.
#[derive(Debug)]
pub struct UnconfirmedHost {
    /// Name for people.
    pub name: String,
    /// Its address space, and its containers outside of that.
    pub networks: Vec<IpNetwork>,
}

/// Rules for one container of this host.
#[derive(Debug, PartialEq)]
pub(crate) struct Quarantine {
    workload: Arc<Workload>,
    document: Document,
}

impl UnconfirmedHost {
    /// Returns the rule that denies all traffic with the host; `None` if it has no address.
    fn rule(&self) -> Option<Rule> {
        // A rule without peers would apply to everybody.
        (!self.networks.is_empty()).then(|| Rule {
            tier: Tier::Admin,
            action: PolicyAction::Deny,
            name: format!(
                "until host {} confirms the new holder of the address",
                self.name
            ),
            peers: self
                .networks
                .iter()
                .map(|network| RulePeer::from(AddressBlock::from(*network)))
                .collect(),
            ports: Vec::new(),
        })
    }
}

impl World {
    /// Denies all traffic between these hosts and the container of this host that has `address`.
    pub fn quarantine(&mut self, address: IpAddr, hosts: &[UnconfirmedHost]) {
        let port = self
            .port_of(address)
            .and_then(|ifindex| self.ports.get(&ifindex));
        let Some(workload) = port.and_then(|port| port.workload.clone()) else {
            return;
        };

        let rules =
            Direction::BOTH.map(|_| hosts.iter().filter_map(UnconfirmedHost::rule).collect());
        // No valid name begins with a parenthesis, and all sort after it.
        let name = format!("(quarantine of {address})");
        let document = Document::generated(DocumentKind::ClusterNetworkPolicy, name, rules);
        self.quarantines.push(Quarantine { workload, document });
    }

    /// Returns the generated documents for a container of this snapshot. No selector could tell it
    /// from others with the same labels, so `workload` must be the snapshot's own value, not a
    /// copy.
    pub(crate) fn quarantines_of<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl Iterator<Item = &'a Document> {
        self.quarantines
            .iter()
            .filter(move |quarantine| std::ptr::eq(&*quarantine.workload, workload))
            .map(|quarantine| &quarantine.document)
    }

    /// Returns whether the snapshot gives the address of a claim to no other container.
    #[must_use]
    pub fn agrees_with(&self, claim: &OwnerClaim) -> bool {
        let holder = self.owners.get(&claim.address);
        holder.is_none_or(|holder| holder.instance == claim.instance)
    }
}
