//! Explains why a request for an IP address is still waiting. All container runtimes show the same
//! explanation.

use std::collections::BTreeSet;

use crate::v1::restore::RestoreProgress;
use crate::{Ipam, Report};

/// Advice for a host that has lost its data, until it has an address ring.
pub const DATA_LOST: &str = "This host's data is lost. It waits for the address ring of its cluster. A new ring is \
    created only when all known hosts are connected and none has one, and not by observers: add a host with 'weave \
    connect', or drop one that will not return with 'weave forget'. If this is the only host, run 'weave options set \
    --ipalloc-init seed=NAME', with the name in 'weave status'; containers keep their addresses";

/// Explanation of a wait for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressWait {
    /// Cause and remedy, beginning in lower case.
    pub reason: String,
    /// Whether the wait lasts until another host connects.
    pub needs_peer: bool,
}

impl AddressWait {
    /// A wait that lasts until another host connects.
    fn for_peer(reason: String) -> Self {
        Self {
            reason,
            needs_peer: true,
        }
    }

    /// A wait that can end without another host connecting.
    fn for_now(reason: String) -> Self {
        Self {
            reason,
            needs_peer: false,
        }
    }
}

impl Report {
    /// Returns what this host waits for, if it is paused after a restore.
    #[must_use]
    pub fn restore(&self) -> Option<&RestoreProgress> {
        self.process.as_ref()?.restore.as_ref()
    }

    /// Returns the reason why this host cannot give out an address, on the assumption that a
    /// request is waiting.
    #[must_use]
    pub fn address_wait(&self) -> AddressWait {
        if let Some(restore) = self.restore() {
            return AddressWait {
                reason: format!("{restore}; 'weave doctor' says what to do"),
                needs_peer: true,
            };
        }

        let AddressWait { reason, needs_peer } = self.wait_reason();
        let failed = self
            .router
            .attempts()
            .next()
            .filter(|_| needs_peer)
            .map(|(connection, attempt)| format!(" ({}: {})", connection.address, attempt.error))
            .unwrap_or_default();
        let is_withheld = self.ipam.as_ref().is_some_and(|ipam| ipam.withheld);

        AddressWait {
            reason: format!("{reason}{failed}; 'weave doctor' says what to do"),
            // If other hosts are connected, they may soon reach a decision without the missing
            // ones.
            needs_peer: needs_peer && (is_withheld || self.router.peers.len() <= 1),
        }
    }

    /// Returns why the allocator has no address to give out, and whether it takes another host to
    /// change that.
    fn wait_reason(&self) -> AddressWait {
        let none = Ipam::default();
        let ipam = self.ipam.as_ref().unwrap_or(&none);
        let undivided = "the address range is not divided yet";

        let unreachable_owners = unreachable_owners(ipam);
        let unreachable = unreachable_owners.join(", ");

        let has_lost_data = self
            .process
            .as_ref()
            .is_some_and(|process| process.is_data_lost);
        let vote = ipam
            .paxos
            .as_ref()
            .filter(|paxos| paxos.elector)
            .map(|paxos| (paxos.quorum, paxos.known_nodes));
        let claim = if ipam.paxos.is_none() {
            ipam.pending_claims.first()
        } else {
            None
        };
        let lease = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.lease.as_ref());
        let lease_server = lease.map_or("its admin", |lease| &lease.lease_server);

        match (vote, claim) {
            _ if has_lost_data => {
                AddressWait::for_peer(format!("this host has no address ring. {DATA_LOST}"))
            }
            _ if ipam.withheld => AddressWait::for_peer(format!(
                "this ephemeral host has no lease from {lease_server}"
            )),
            // The quorum is 0 until the vote has begun.
            (Some((0, _)), _) => AddressWait::for_peer(format!(
                "{undivided}: the vote on that waits for the other hosts"
            )),
            (Some((quorum, known)), _) if known < quorum => AddressWait::for_peer(format!(
                "{undivided}: {quorum} hosts must agree on that, and only {known} can be reached"
            )),
            (Some(_), _) => {
                AddressWait::for_now("the hosts are dividing the address range".to_owned())
            }
            _ if ipam.entries.is_empty() => {
                AddressWait::for_peer(format!("{undivided}, or no peer has told this host how"))
            }
            _ if ipam.entries.iter().all(|entry| !entry.is_known_peer) => AddressWait::for_peer(
                format!("all addresses belong to hosts that cannot be reached: {unreachable}"),
            ),
            (_, Some(claim)) if ipam.pending_allocates.is_empty() => AddressWait::for_now(format!(
                "the host that owns {} has not handed it over",
                claim.cidr.addr
            )),
            _ if ipam.pending_allocates.is_empty() => {
                AddressWait::for_now("addresses are free, but another step is slow".to_owned())
            }
            _ if unreachable_owners.is_empty() => {
                AddressWait::for_now("no address of the subnet is free".to_owned())
            }
            _ => AddressWait::for_now(format!(
                "no address of the subnet is free, except perhaps on hosts that cannot be reached: {unreachable}"
            )),
        }
    }
}

/// Returns the sorted names of the unreachable hosts that own parts of the allocation range.
fn unreachable_owners(ipam: &Ipam) -> Vec<&str> {
    let names: BTreeSet<_> = ipam
        .entries
        .iter()
        .filter(|entry| !entry.is_known_peer)
        .map(|entry| match entry.nickname.as_str() {
            "" => entry.peer.as_str(),
            nickname => nickname,
        })
        .collect();
    names.into_iter().collect()
}
