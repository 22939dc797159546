//! Quarantines a container while other hosts may still attribute its address to an earlier
//! container (control.md 6.4). A quarantine is a generated document whose rules come before all
//! others.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use weave_types::address::IpNetwork;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{Document, DocumentKind, PolicyAction, Rule, RulePeer, Tier};
use crate::workload::Workload;
use crate::world::World;

/// A host's statement about which container one of its addresses is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerClaim {
    pub address: IpAddr,
    /// [`AddressOwner::instance`](crate::world::AddressOwner::instance) of the container, or any
    /// other number for the host itself.
    pub instance: u64,
}

/// Host that a container in quarantine must not reach.
#[derive(Debug)]
pub struct UnconfirmedHost {
    /// Name for people.
    pub name: String,
    /// The host's address space, plus the addresses of its containers outside that space.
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
        // The parenthesis makes this document sort first, and keeps it from colliding with any
        // valid name.
        let name = format!("(quarantine of {address})");
        let document = Document::generated(DocumentKind::ClusterNetworkPolicy, name, rules);
        self.quarantines.push(Quarantine { workload, document });
    }

    /// Returns the quarantine documents for a container of this snapshot.
    ///
    /// No selector could distinguish the container from others with the same labels, so it is
    /// matched by pointer. `workload` must therefore be the snapshot's own value, not a copy.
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
