//! Recovery of orphaned addresses. An address is orphaned if it is in use on this host although its
//! range now belongs to another peer. That happens after a takeover while this peer was
//! unreachable, or after adopting another IPAM ring. The allocator asks the new owner to return
//! each address (`RecoveryRequest`), and records a final refusal as a `LostAddress`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tracing::{info, warn};
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::{Address, Cidr};
use weave_types::name::PeerName;
use weave_types::owner::OwnerId;

use super::allocator::Allocator;
use super::message::IpamUnicast;
use super::operations::EXPOSE;
use super::space::single;

/// Maximum number of recovery requests sent at once.
const MAX_REQUESTS: usize = 256;
/// Time between two requests for the same address.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of lost addresses remembered.
const MAX_LOST: usize = 4096;

/// Orphaned addresses and the attempts to recover them.
#[derive(Debug, Default)]
pub(super) struct OrphanedAddresses {
    /// Whether any address in use belongs to another peer's range.
    pub(crate) exist: bool,
    /// Requests to the new owners.
    pub(crate) requests: BTreeMap<Address, RecoveryRequest>,
    /// Addresses that could not be recovered.
    pub(crate) lost: BTreeMap<Address, LostAddress>,
}

/// Recovery request to the new owner of an orphaned address.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecoveryRequest {
    at: Now,
    /// Peer that has refused the request.
    refused_by: Option<PeerName>,
}

/// Address that its new owner has refused to return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LostAddress {
    pub(crate) id: OwnerId,
    pub(crate) cidr: Cidr,
    /// Peer that owns the address now.
    pub(crate) owner: PeerName,
    pub(crate) since: Now,
}

/// State of the recovery of an orphaned address on a Kubernetes node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// Its new owner has not answered yet.
    Pending,
    /// Its new owner has refused to return it, so it is disconnected.
    GivenUp,
}

impl Allocator {
    /// Returns whether `addr` is in use on this host while the ring assigns it to another peer.
    pub(super) fn is_orphan(&self, addr: Address) -> bool {
        self.orphans.exist
            && self.ring.range.contains(addr)
            && self.manages(addr)
            && self.ring.owner(addr) != Some(self.config.name)
    }

    /// Returns all orphaned addresses, each with the ID of the container or other user on this
    /// host.
    pub(super) fn orphans(&self) -> Vec<(OwnerId, Cidr)> {
        if !self.orphans.exist {
            return Vec::new();
        }

        let orphans = self
            .owned
            .addresses()
            .filter(|(_, c)| self.is_orphan(c.addr));
        orphans.map(|(id, cidr)| (id.clone(), cidr)).collect()
    }

    /// Returns the orphaned addresses that their new owners have refused to return, and that this
    /// host keeps requesting. Only hosts with keys and Kubernetes nodes have any.
    pub(super) fn refused_orphans(&self) -> Vec<LostAddress> {
        self.orphans()
            .into_iter()
            .filter_map(|(id, cidr)| self.refused_orphan(id, cidr))
            .collect()
    }

    fn refused_orphan(&self, id: OwnerId, cidr: Cidr) -> Option<LostAddress> {
        let request = self.orphans.requests.get(&cidr.addr)?;
        if !self.has_host_keys() && !self.config.disconnects_refused {
            return None;
        }

        Some(LostAddress {
            id,
            cidr,
            owner: request.refused_by?,
            since: request.at,
        })
    }

    /// Returns whether the container at `addr` must stay disconnected from the network, because the
    /// allocator is paused, because this host is ephemeral and the address is orphaned, or because
    /// it is [given up](Self::is_given_up).
    pub(super) fn is_disconnected(&self, addr: Address) -> bool {
        self.is_paused() || (self.is_ephemeral() && self.is_orphan(addr)) || self.is_given_up(addr)
    }

    /// Returns whether a Kubernetes node has stopped using an orphaned address, because its new
    /// owner has refused to return it. The address stays on record until its pod is gone, so that a
    /// restarted daemon asks again.
    pub(super) fn is_given_up(&self, addr: Address) -> bool {
        let request = self.orphans.requests.get(&addr);

        self.config.disconnects_refused
            && request.is_some_and(|request| request.refused_by.is_some())
            && self.is_orphan(addr)
    }

    /// Returns the addresses in use here that a Kubernetes node has to disconnect.
    #[must_use]
    pub fn given_up_addresses(&self) -> BTreeSet<Address> {
        let requested = self.orphans.requests.keys().copied();

        requested
            .filter(|addr| self.is_given_up(*addr) && self.owned.owner(*addr).is_some())
            .collect()
    }

    /// Returns the addresses in use here that the ring assigns to other peers.
    #[must_use]
    pub fn recoveries(&self) -> BTreeMap<Address, Recovery> {
        let state = |addr| {
            if self.is_given_up(addr) {
                Recovery::GivenUp
            } else {
                Recovery::Pending
            }
        };

        let orphans = self.orphans().into_iter();
        orphans
            .map(|(_, cidr)| (cidr.addr, state(cidr.addr)))
            .collect()
    }

    /// Returns the addresses of local containers that other hosts cannot use to reach them: packets
    /// to these addresses would be dropped, or delivered to a different container.
    #[must_use]
    pub fn unusable_addresses(&self) -> BTreeSet<Address> {
        let lost = self.orphans.lost.keys().copied();
        let mut unusable: BTreeSet<_> = lost
            .filter(|addr| self.owned.owner(*addr).is_none())
            .collect();

        if self.is_paused() || self.orphans.exist {
            let owned = self.owned.addresses().map(|(_, cidr)| cidr.addr);
            unusable.extend(owned.filter(|addr| self.is_disconnected(*addr)));
        }

        unusable
    }

    /// Requests orphaned addresses from their new owners.
    pub(super) fn recover_orphans(&mut self, out: &mut dyn ChannelContext) {
        if !self.orphans.exist || self.lifecycle.stopping || self.is_paused() {
            self.orphans.requests.clear();
            return;
        }

        let now = out.now();
        let orphans = self.orphans();
        let addresses: BTreeSet<Address> = orphans.iter().map(|(_, c)| c.addr).collect();
        self.orphans
            .requests
            .retain(|addr, _| addresses.contains(addr));

        let mut sent = 0;
        for addr in addresses {
            let previous = self.orphans.requests.get(&addr).copied();
            let pending =
                previous.is_some_and(|request| now.saturating_sub(request.at) < RETRY_INTERVAL);
            if pending || sent >= MAX_REQUESTS {
                continue;
            }
            let Some(owner) = self.ring.owner(addr) else {
                continue;
            };

            let refused_by = previous.and_then(|request| request.refused_by);
            self.orphans.requests.insert(
                addr,
                RecoveryRequest {
                    at: now,
                    refused_by,
                },
            );
            sent += 1;
            #[expect(
                clippy::let_underscore_must_use,
                reason = "an unreachable owner is asked again later"
            )]
            let _ = self.send(out, owner, &IpamUnicast::SpaceRequest(single(addr)));
        }
    }

    /// Handles an owner's refusal to return an address. The second refusal by the same owner
    /// removes the address from its container's record and marks it as lost. The first one is not
    /// final: the owner may just have passed the address on to another peer.
    pub(super) fn on_recovery_refused(&mut self, now: Now, owner: PeerName, addr: Address) {
        if !self.is_orphan(addr) {
            return;
        }

        match self.orphans.requests.get_mut(&addr) {
            Some(request) if request.refused_by == Some(owner) => {}
            Some(request) => {
                request.refused_by = Some(owner);
                return;
            }
            None => return,
        }

        let Some((id, cidr)) = self.owned.addresses().find(|(_, c)| c.addr == addr) else {
            return;
        };
        // With host keys, an address that is still attached stays on record. Other hosts drop its
        // packets for now, and it works again once the new owner frees and returns it.
        let is_attached = id == EXPOSE || self.containers.attached.contains(&addr);
        if (self.has_host_keys() && is_attached) || self.config.disconnects_refused {
            return;
        }

        let id = id.clone();
        self.orphans.requests.remove(&addr);
        warn!(
            %cidr, container = %id, peer = %self.full_name(owner),
            "a container needs another address: another peer now owns and uses it"
        );

        self.owned.remove(&id, addr);
        if self.orphans.lost.len() < MAX_LOST {
            let lost = LostAddress {
                id,
                cidr,
                owner,
                since: now,
            };
            self.orphans.lost.insert(addr, lost);
        }
    }

    /// Logs the number of orphaned addresses, if there are any.
    pub(super) fn log_orphans(&self, why: &str) {
        let count = self.orphans().len();
        if count > 0 {
            info!(
                reason = why,
                count, "claiming addresses in use here back from their new owners"
            );
        }
    }

    /// Forgets the lost addresses of `id`. Returns whether any existed.
    pub(super) fn forget_lost(&mut self, id: &str) -> bool {
        let previous = self.orphans.lost.len();
        self.orphans.lost.retain(|_, lost| lost.id != id);
        previous != self.orphans.lost.len()
    }
}
