//! Record of all addresses: which clients were told that they own an address, and which peers have saved it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_ipam::operations::{Reply, RequestId};
use weave_types::Now;
use weave_types::address::Address;

/// Request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientRequest {
    /// Allocate any address for this ID.
    Allocate(String),
    /// Claim this address for this ID.
    Claim(String, Address),
    /// Remove a peer.
    Remove,
}

#[derive(Debug)]
/// Request without a response.
struct PendingRequest {
    node: usize,
    operation: ClientRequest,
    since: Now,
}

/// Record of addresses that all simulated peers share.
#[derive(Debug, Default)]
pub struct AddressLedger {
    /// Peer and ID that own each address, according to responses and releases.
    owners: BTreeMap<Address, (usize, String)>,
    /// Peer whose disk contains the allocation of each address.
    disks: BTreeMap<Address, usize>,
    open: BTreeMap<RequestId, PendingRequest>,
    next: RequestId,
    /// Number of successful allocations and claims.
    pub granted: u64,
    /// Number of refused claims.
    pub refused: u64,
    /// Longest time until a response.
    pub longest: Duration,
    /// First violation of the rules, if any.
    pub violation: Option<String>,
}

impl AddressLedger {
    fn report_violation(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Records a request of a client.
    pub fn record_request(&mut self, node: usize, operation: ClientRequest, since: Now) -> RequestId {
        self.next += 1;
        self.open.insert(
            self.next,
            PendingRequest {
                node,
                operation,
                since,
            },
        );
        self.next
    }

    /// Returns the number of requests at this peer that have no response.
    #[must_use]
    pub(crate) fn waiting_at(&self, node: usize) -> usize {
        self.open.values().filter(|q| q.node == node).count()
    }

    /// Describes the oldest request without a response.
    #[must_use]
    pub fn unanswered(&self) -> Option<String> {
        let (_, pending) = self.open.first_key_value()?;
        let PendingRequest {
            node,
            operation,
            since,
        } = pending;
        Some(format!(
            "{} requests have no response, one of them at peer {node} since {} s: {operation:?}",
            self.open.len(),
            since.as_secs()
        ))
    }

    /// Checks and records a peer's response.
    pub fn answer(&mut self, node: usize, request: RequestId, reply: Reply, now: Now) {
        let Some(PendingRequest { operation, since, .. }) = self.open.remove(&request) else {
            return self.report_violation(format!(
                "peer {node} sent a response without a request: {reply:?}"
            ));
        };
        self.longest = self.longest.max(now - since);
        let (id, addr) = match (operation, reply) {
            (ClientRequest::Allocate(id), Reply::Allocated(cidr)) => (id, cidr.addr),
            (ClientRequest::Claim(id, addr), Reply::Done) => (id, addr),
            (ClientRequest::Claim(..), Reply::Failed(_)) => return self.refused += 1,
            (ClientRequest::Remove, Reply::Removed(_)) => return,
            (_, Reply::Cancelled) => return,
            other => {
                return self.report_violation(format!("peer {node} sent an unexpected response: {other:?}"));
            }
        };
        self.granted += 1;
        let holder = self.disks.get(&addr).copied();
        if holder != Some(node) {
            self.report_violation(format!(
                "peer {node} allocated {addr:#x}, which is on the disk of peer {holder:?}"
            ));
        }
        let owner = (node, id);
        let first = self.owners.entry(addr).or_insert_with(|| owner.clone()).clone();
        if first != owner {
            self.report_violation(format!("{addr:#x} was allocated to {first:?} and to {owner:?}"));
        }
    }

    /// Records that a client releases all addresses of an ID.
    pub fn free(&mut self, node: usize, id: &str) {
        self.owners.retain(|_, owner| owner.0 != node || owner.1 != id);
    }

    /// Records that all clients of a peer release their addresses.
    pub fn free_all(&mut self, node: usize) {
        self.owners.retain(|_, owner| owner.0 != node);
    }

    /// Records that a peer's process has ended, so its clients get no response.
    pub(crate) fn drop_requests(&mut self, node: usize) {
        self.open.retain(|_, pending| pending.node != node);
    }

    /// Records that a peer's process has ended and its disk is empty.
    pub fn forget(&mut self, node: usize) {
        self.drop_requests(node);
        self.free_all(node);
        self.disks.retain(|_, holder| *holder != node);
    }

    /// Records that a peer has saved the allocated addresses `now`. `before` is what it had saved previously.
    pub fn record_saved(&mut self, node: usize, before: &BTreeSet<Address>, now: &BTreeSet<Address>) {
        for addr in before.difference(now) {
            if self.disks.get(addr) == Some(&node) {
                self.disks.remove(addr);
            }
        }
        for addr in now.difference(before) {
            if let Some(other) = self.disks.insert(*addr, node).filter(|other| *other != node) {
                self.report_violation(format!("{addr:#x} is on the disks of peers {other} and {node}"));
            }
        }
    }

    /// Returns the addresses that clients of this peer own.
    pub fn addresses_owned_at(&self, node: usize) -> impl Iterator<Item = (Address, &str)> {
        let owners = self.owners.iter().filter(move |(_, owner)| owner.0 == node);
        owners.map(|(addr, (_, id))| (*addr, id.as_str()))
    }

    /// Returns the number of allocated addresses.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.owners.len()
    }
}
