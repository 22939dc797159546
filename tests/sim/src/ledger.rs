//! Record of what clients have asked for and been told, and of the addresses that peers have saved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_ipam::ring::AddressRingEntry;
use weave_node::RequestId;
use weave_types::Now;
use weave_types::address::{Address, Cidr};

/// Request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientRequest {
    /// Allocate any address for this ID.
    Allocate(String),
    /// Allocate an address without waiting for the disk. [`Self::Confirm`] follows.
    AllocateEarly(String),
    /// Allocate an address of this subnet for this ID. It may be refused.
    AllocateIn(String, Cidr),
    /// Execute this request about a named network. It may be refused.
    Network(weave_networks::NetworkRequest),
    /// Wait until this address of this ID is saved.
    Confirm(String, Address),
    /// Claim this address for this ID.
    Claim(String, Address),
    /// Release all addresses of this ID.
    Release(String),
    /// Give all address space to another peer.
    Depart,
    /// Give up the lease of an ephemeral host.
    Leave,
    /// End the hold on a restored host. It may be refused.
    ConfirmRestore { force: bool },
    /// Take over the address space of this peer.
    Remove(usize),
    /// Dial these peers.
    Connect(Vec<usize>),
    /// Add or remove this DNS name. Only one host uses each name.
    Name { name: String, exists: bool },
    /// Add this DNS name for a container's address.
    NameAddress(String, Address),
    /// Apply this edition of a policy document, or delete it for `None`. Only one host changes each
    /// document. [`Self::SaveDocument`] follows.
    Document(String, Option<u16>),
    /// Wait until this change of a document is saved.
    SaveDocument(String, Option<u16>),
    /// Admit this container at the port with this interface index.
    Admit(String, u32),
    /// Prepare this address for the bridge. It may be refused.
    Expose(Address),
    /// Admit only these peers of a Kubernetes cluster.
    Nodes(weave_node::NodeList),
    /// Execute this command about host keys, given as JSON. It may be refused.
    Trust(String),
    /// Ask for confirmations of the revocation of this key.
    Confirmations(weave_membership::roster::PublicKey),
    /// Return the complete report.
    Report,
}

impl ClientRequest {
    /// Returns the ID that is to get an address.
    fn new_owner(&self) -> Option<&str> {
        match self {
            Self::Allocate(id)
            | Self::AllocateIn(id, _)
            | Self::AllocateEarly(id)
            | Self::Confirm(id, _)
            | Self::Claim(id, _) => Some(id),
            _ => None,
        }
    }
}

/// Request without an answer.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    node: usize,
    pub(crate) request: ClientRequest,
    since: Now,
    /// Whether the address that the request asks for has been released since.
    pub(crate) is_withdrawn: bool,
}

/// Host that changes a name or document, and the acknowledged state; `None` if the last change has
/// not been acknowledged.
pub(crate) type Promise<T> = (usize, Option<T>);

/// Record that all simulated peers share.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Peer and ID that own each address, according to answers and releases.
    owners: BTreeMap<Address, (usize, String)>,
    /// Peer whose disk contains the allocation of each address.
    disks: BTreeMap<Address, usize>,
    /// Allocated addresses on the disk of each peer.
    saved: BTreeMap<usize, BTreeSet<Address>>,
    /// Latest version of each ring entry that any peer has saved, by token.
    ring: BTreeMap<Address, AddressRingEntry>,
    /// Whether each DNS name exists.
    pub(crate) names: BTreeMap<String, Promise<bool>>,
    /// Edition of each policy document, if it exists.
    pub(crate) documents: BTreeMap<String, Promise<Option<u16>>>,
    open: BTreeMap<RequestId, PendingRequest>,
    next: RequestId,
    /// Number of successful allocations and claims.
    pub granted: u64,
    /// Number of refused claims.
    pub refused: u64,
    /// Reasons of the refused requests about named networks.
    pub network_refusals: Vec<String>,
    /// Subnets in which the host of the latest report has reached its quota.
    pub quota_reached: Vec<String>,
    /// Hosts that had not confirmed a revocation when it was last asked.
    pub unconfirmed: Option<Vec<String>>,
    /// Number of admitted containers.
    pub admitted: u64,
    /// Warnings with which the latest container was admitted.
    pub warnings: Vec<String>,
    /// Longest time until an answer.
    pub longest: Duration,
}

impl Ledger {
    /// Records a request. What it gives up or changes is no longer promised.
    pub(crate) fn record_request(
        &mut self,
        node: usize,
        request: ClientRequest,
        since: Now,
    ) -> RequestId {
        match &request {
            ClientRequest::Release(id) => self.release(node, |owner| owner == id),
            ClientRequest::Depart => self.release(node, |_| true),
            ClientRequest::Name { name, .. } => drop(self.names.insert(name.clone(), (node, None))),
            ClientRequest::Document(name, _) => {
                self.documents.insert(name.clone(), (node, None));
            }
            _ => {}
        }

        self.next += 1;
        self.open.insert(
            self.next,
            PendingRequest {
                node,
                request,
                since,
                is_withdrawn: false,
            },
        );
        self.next
    }

    fn release(&mut self, node: usize, is_released: impl Fn(&str) -> bool) {
        self.owners
            .retain(|_, (host, id)| *host != node || !is_released(id));

        for pending in self
            .open
            .values_mut()
            .filter(|pending| pending.node == node)
        {
            pending.is_withdrawn |= pending.request.new_owner().is_some_and(&is_released);
        }
    }

    /// Forgets the saved ring entries, because another ring may replace them.
    pub(crate) fn forget_ring(&mut self) {
        self.ring.clear();
    }

    /// Returns the requests at this peer that have no answer.
    pub(crate) fn waiting_at(&self, node: usize) -> impl Iterator<Item = &ClientRequest> {
        self.open
            .values()
            .filter(move |pending| pending.node == node)
            .map(|pending| &pending.request)
    }

    /// Checks that every request has an answer, and describes the oldest one without.
    ///
    /// # Errors
    /// Fails if a request is still open.
    pub fn all_answered(&self) -> Result<(), String> {
        self.open.values().next().map_or(Ok(()), |oldest| {
            Err(format!(
                "{} requests have no answer, among them {oldest:?}",
                self.open.len()
            ))
        })
    }

    /// Removes a request that has been answered.
    pub(crate) fn take_request(&mut self, id: RequestId, now: Now) -> Option<PendingRequest> {
        let pending = self.open.remove(&id)?;
        self.longest = self.longest.max(now - pending.since);
        Some(pending)
    }

    /// Checks and records that a client has been told that it owns an address.
    pub(crate) fn grant(&mut self, node: usize, id: String, addr: Address) -> Result<(), String> {
        self.granted += 1;
        let holder = self.disks.get(&addr).copied();
        if holder != Some(node) {
            return Err(format!(
                "{addr:#x} was allocated to {id}, but is on the disk of peer {holder:?}"
            ));
        }

        let owner = (node, id);
        match self.owners.entry(addr).or_insert_with(|| owner.clone()) {
            first if *first != owner => Err(format!(
                "{addr:#x} was allocated to {first:?} and to {owner:?}"
            )),
            _ => Ok(()),
        }
    }

    /// Records that a peer's process has ended, so its clients get no answer.
    pub(crate) fn drop_requests(&mut self, node: usize) {
        self.open.retain(|_, pending| pending.node != node);
    }

    /// Records that a peer's process has ended and its disk is empty. Its documents live on if
    /// others have them.
    pub(crate) fn forget(&mut self, node: usize) {
        self.drop_requests(node);
        self.release(node, |_| true);
        self.saved.remove(&node);
        self.disks.retain(|_, holder| *holder != node);

        for (_, exists) in self.names.values_mut().filter(|(host, _)| *host == node) {
            *exists = Some(false);
        }

        for (_, edition) in self
            .documents
            .values_mut()
            .filter(|(host, _)| *host == node)
        {
            *edition = None;
        }
    }

    /// Checks and records the allocated addresses on a peer's disk.
    pub(crate) fn record_saved(
        &mut self,
        node: usize,
        now: BTreeSet<Address>,
    ) -> Result<(), String> {
        let before = self.saved.remove(&node).unwrap_or_default();
        for addr in before.difference(&now) {
            self.disks.remove(addr);
        }

        for addr in now.difference(&before) {
            if let Some(other) = self.disks.insert(*addr, node) {
                return Err(format!(
                    "{addr:#x} is on the disks of peers {other} and {node}"
                ));
            }
        }

        self.saved.insert(node, now);
        Ok(())
    }

    /// Records a saved ring entry. Returns whether it is the first copy on any disk of a change
    /// that its owner has made.
    pub(crate) fn record_ring_entry(&mut self, entry: AddressRingEntry) -> bool {
        let latest = self.ring.entry(entry.token).or_insert(entry);
        entry.version > latest.version && std::mem::replace(latest, entry).peer == entry.peer
    }

    /// Returns whether this host has acknowledged a policy document that is still in force.
    pub(crate) fn has_document_from(&self, node: usize) -> bool {
        self.documents
            .values()
            .any(|promise| matches!(promise, (host, Some(Some(_))) if *host == node))
    }

    /// Returns the addresses that clients of this peer own.
    pub fn addresses_owned_at(&self, node: usize) -> impl Iterator<Item = (Address, &str)> {
        let owners = self.owners.iter().filter(move |(_, owner)| owner.0 == node);
        owners.map(|(addr, (_, id))| (*addr, id.as_str()))
    }
}
