//! The methods of `NodeHandle`, one for each `NodeRequest`. This is the only place that pairs a
//! request with the type of its reply, so a caller cannot ask for the wrong type. Besides its own
//! errors, every method fails with `RequestError::Stopping` once the node has stopped.
//!
//! The methods are grouped by subject: peers, named networks, address allocation, DNS names,
//! cluster membership and network policy. Most of those that write to the disk retry after a failed
//! save.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weave_api_types::v1::cluster::{
    AppliedRevocation, ChangeGrants, FinishPassword, HostGrants, Invitation, InvitationList,
    LockCluster, Locked, PasswordFinished, PasswordProgress, Recovered, Revoked,
};
use weave_ipam::Recovery;
use weave_ipam::adopt::AdoptionOutcome;
use weave_ipam::operations::{AddressPreference, ClaimOptions};
use weave_membership::roster::{Fingerprint, SecretKey};
use weave_mesh::crypto::Password;
use weave_names::entry::{DnsEntryId, DnsEntryState, NameScope};
use weave_names::names::NameFilter;
use weave_node::policy::{Labelling, PolicyRequest, PolicyView};
use weave_node::trust::RosterChange;
use weave_node::{NodeReport, NodeRequest, PeersToDial, ReportDetail, RequestError, TrustRequest};
use weave_policy::document::{Document, DocumentId};
use weave_policy::records::Endpoint;
use weave_types::address::{Address, Cidr};
use weave_types::network::{GatewayChoice, Network, NetworkName, NetworkReference, NetworkSpec};
use weave_types::owner::OwnerId;

use crate::peer_names::ParsedPeers;
use crate::{NodeHandle, ReplyValue};

/// Options of [`NodeHandle::allocate`].
#[derive(Debug, Clone, Default)]
pub struct AllocateOptions {
    /// Subnet to allocate from, or `None` for the default subnet.
    pub subnet: Option<Cidr>,
    pub preference: AddressPreference,
    /// Whether the address is released when the owner's container ends.
    pub is_container: bool,
    /// Whether to answer before the address is saved to disk. The caller can then wait for the save
    /// with `NodeHandle::confirm`.
    pub early: bool,
}

/// What `NodeHandle::connect` does with the peers that were configured before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingTargets {
    Keep,
    Replace,
}

/// What [`NodeHandle::add_name`] does with a name that the user has removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfRemoved {
    Restore,
    Skip,
}

/// Whether [`NodeHandle::remove_peer`] applies its safety checks (control.md 1.13).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalMode {
    Checked,
    Forced,
}

impl NodeHandle {
    /// Returns the node's part of the report.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn report(&self, detail: ReportDetail) -> Result<NodeReport, RequestError> {
        Ok(*self
            .ask::<Box<NodeReport>>(NodeRequest::Report(detail))
            .await?)
    }

    /// Adds peers to dial, as the user wrote them. `port` is this host's mesh port.
    ///
    /// # Errors
    /// If some peers are invalid. The error lists them, and the valid peers are still added.
    pub async fn connect(
        &self,
        peers: &[String],
        existing: ExistingTargets,
        port: u16,
    ) -> Result<(), RequestError> {
        // Host names are looked up later: the name server may be slow or not available yet.
        let ParsedPeers {
            known,
            names,
            errors,
        } = ParsedPeers::new(peers, port);
        let targets = PeersToDial {
            known,
            names,
            replace: existing == ExistingTargets::Replace,
        };

        self.ask_with_retry::<()>(|| NodeRequest::Connect(targets.clone()))
            .await?;

        if errors.is_empty() {
            Ok(())
        } else {
            Err(RequestError::BadRequest(errors.join("\n")))
        }
    }

    /// Waits until the node has finished starting.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn started(&self) -> Result<(), RequestError> {
        self.ask(NodeRequest::Started).await
    }

    /// Finds or creates a named network, and registers `holder` as a user of it, which keeps the
    /// network in existence. Waits at most 90 s for other hosts to respond.
    ///
    /// # Errors
    /// If the network exists with other properties, no subnet is available, or the disk fails.
    pub async fn acquire_network(
        &self,
        spec: NetworkSpec,
        holder: NetworkReference,
    ) -> Result<Network, RequestError> {
        let mut routes = weave_os::route_table::read().map_err(RequestError::internal)?;

        // Docker has already created its bridge for this network, with the gateway's address, so
        // ignore that bridge's route. It can't belong to another network, as Docker never gives two
        // bridges the same subnet.
        if let (NetworkReference::Docker(_), GatewayChoice::At(gateway)) = (&holder, spec.gateway) {
            let bridges = weave_os::route_table::devices_with(gateway.into())
                .map_err(RequestError::internal)?;
            routes.retain(|route| {
                Some(route.destination) != spec.subnet || !bridges.contains(&route.device)
            });
        }

        self.change_networks(weave_networks::NetworkRequest::Acquire(
            spec, holder, routes,
        ))
        .await
    }

    /// Unregisters `holder` from all networks that it uses, if any.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn release_network(&self, holder: NetworkReference) -> Result<(), RequestError> {
        self.change_networks(weave_networks::NetworkRequest::Release(holder))
            .await
    }

    /// Undoes this host's `weave network create`. The network remains while anything else uses it.
    ///
    /// # Errors
    /// If the daemon is stopping, or the disk fails.
    pub async fn withdraw_network(&self, name: NetworkName) -> Result<(), RequestError> {
        self.change_networks(weave_networks::NetworkRequest::Withdraw(name))
            .await
    }

    /// Removes a named network from all hosts.
    ///
    /// # Errors
    /// If the network does not exist or is in use, one of its hosts does not respond, or the disk
    /// fails.
    pub async fn remove_network(&self, name: NetworkName) -> Result<(), RequestError> {
        self.change_networks(weave_networks::NetworkRequest::Remove(name))
            .await
    }

    async fn change_networks<T: ReplyValue>(
        &self,
        request: weave_networks::NetworkRequest,
    ) -> Result<T, RequestError> {
        let reply = self
            .ask_with_retry(|| NodeRequest::Network(request.clone()))
            .await?;
        self.ask::<()>(NodeRequest::Flush).await?;
        Ok(reply)
    }

    /// Allocates an address, waiting until one is available.
    ///
    /// # Errors
    /// If the subnet is outside the range, the container ends, or the disk fails.
    pub async fn allocate(
        &self,
        owner: &OwnerId,
        allocation: AllocateOptions,
    ) -> Result<Cidr, RequestError> {
        self.ask_with_retry(|| NodeRequest::Allocate {
            owner: owner.clone(),
            subnet: allocation.subnet,
            preference: allocation.preference.clone(),
            is_container: allocation.is_container,
            early: allocation.early,
        })
        .await
    }

    /// Waits until an address that was allocated with `AllocateOptions::early` is saved to disk.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn confirm(&self, owner: &OwnerId, cidr: Cidr) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Confirm {
            owner: owner.clone(),
            cidr,
        })
        .await
    }

    /// Records an address that the client has chosen.
    ///
    /// # Errors
    /// If another owner has the address, or the disk fails.
    pub async fn claim(
        &self,
        owner: &OwnerId,
        cidr: Cidr,
        options: ClaimOptions,
    ) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Claim {
            owner: owner.clone(),
            cidr,
            options,
        })
        .await
    }

    /// Returns an owner's addresses in `subnet`, or in the default subnet if that is `None`.
    ///
    /// # Errors
    /// If allocation is disabled, or the disk fails.
    pub async fn lookup(
        &self,
        owner: &str,
        subnet: Option<Cidr>,
    ) -> Result<Vec<Cidr>, RequestError> {
        self.ask_with_retry(|| NodeRequest::Lookup {
            owner: owner.into(),
            subnet,
        })
        .await
    }

    /// Returns the addresses of an owner in all subnets, including unsaved ones.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn addresses_of(&self, owner: &str) -> Result<Vec<Cidr>, RequestError> {
        self.ask(NodeRequest::AddressesOf(owner.into())).await
    }

    /// Returns all owners with their addresses.
    ///
    /// # Errors
    /// If allocation is disabled, or the disk fails.
    pub async fn owners(&self) -> Result<Vec<(OwnerId, Vec<Cidr>)>, RequestError> {
        self.ask_with_retry(|| NodeRequest::Owners).await
    }

    /// Returns the addresses in use on this host that the ring assigns to other peers.
    ///
    /// # Errors
    /// If the daemon stops.
    pub async fn recoveries(&self) -> Result<BTreeMap<Address, Recovery>, RequestError> {
        self.ask(NodeRequest::Recoveries).await
    }

    /// Releases an owner's address `addr`, or all its addresses if that is `None`, and removes the
    /// DNS names that point to them.
    ///
    /// # Errors
    /// If the owner has no such address, or the disk fails.
    pub async fn release(&self, owner: &str, addr: Option<Address>) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Release {
            owner: owner.into(),
            addr,
        })
        .await
    }

    /// Like [`Self::release`], but succeeds if there is nothing to release.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn release_owned(
        &self,
        owner: &str,
        addr: Option<Address>,
    ) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::ReleaseOwned {
            owner: owner.into(),
            addr,
        })
        .await
    }

    /// Marks an address as used without assigning an owner. This only succeeds if the address is
    /// free in this host's part of the range. Returns whether the address was taken.
    ///
    /// # Errors
    /// If allocation is disabled, or the disk fails.
    pub async fn take_free(&self, cidr: Cidr) -> Result<bool, RequestError> {
        self.ask_with_retry(|| NodeRequest::TakeFree(cidr)).await
    }

    /// Lets another host's claim for an address wait until it is given up.
    ///
    /// # Errors
    /// If allocation is disabled.
    pub async fn mark_yielding(&self, addr: Address) -> Result<(), RequestError> {
        self.ask(NodeRequest::MarkYielding(addr)).await
    }

    /// Reserves a released address for `time`. Until then, it is only given to another container if
    /// no other address is free.
    ///
    /// # Errors
    /// If allocation is disabled.
    pub async fn spare(&self, addr: Address, time: Duration) -> Result<(), RequestError> {
        self.ask(NodeRequest::Spare(addr, time)).await
    }

    /// Waits until the peers have divided the address range among themselves (the "ring").
    ///
    /// # Errors
    /// If allocation is disabled, or the disk fails.
    pub async fn prime(&self) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Prime).await
    }

    /// Resolves a conflict between two divisions of the address range by adopting that of a peer.
    ///
    /// # Errors
    /// If there is no such conflict, or the disk fails.
    pub async fn adopt(&self, peer: Option<&str>) -> Result<AdoptionOutcome, RequestError> {
        self.ask_with_retry(|| NodeRequest::Adopt(peer.map(str::to_owned)))
            .await
    }

    /// Hands all of this host's address space over to another peer, before this host leaves.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn depart(&self) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Depart).await
    }

    /// Lets a host that was restored from a backup resume normal operation.
    ///
    /// # Errors
    /// If some hosts have not answered and `force` is not set, the cluster has excluded this host,
    /// or the disk fails.
    pub async fn confirm_restore(&self, force: bool) -> Result<(), RequestError> {
        self.ask(NodeRequest::ConfirmRestore { force }).await
    }

    /// Gives up the lease of an ephemeral host. If the lease server is reachable, waits until it
    /// has been told.
    ///
    /// # Errors
    /// If the daemon stops.
    pub async fn leave(&self) -> Result<(), RequestError> {
        self.ask(NodeRequest::Leave).await
    }

    /// Takes over the address space of a peer. Returns the number of addresses gained, or `None` if
    /// address allocation is disabled.
    ///
    /// # Errors
    /// If the takeover is refused, or the disk fails.
    pub async fn remove_peer(
        &self,
        peer: &str,
        removal: RemovalMode,
    ) -> Result<Option<u32>, RequestError> {
        self.ask_with_retry(|| NodeRequest::RemovePeer {
            peer: peer.to_owned(),
            force: removal == RemovalMode::Forced,
        })
        .await
    }

    /// Stops dialling peers, given as the user wrote them.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn forget(&self, peers: &[String]) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::Forget(peers.to_vec()))
            .await
    }

    /// Registers a DNS name. If no scope is given, the name gets the scope of the container that
    /// has the address.
    ///
    /// # Errors
    /// If the name is refused, or the disk fails.
    pub async fn add_name(
        &self,
        owner: &OwnerId,
        scope: Option<&NameScope>,
        addr: IpAddr,
        name: &str,
        if_removed: IfRemoved,
    ) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::AddName {
            owner: owner.clone(),
            scope: scope.cloned(),
            addr,
            name: name.to_owned(),
            unless_removed: if_removed == IfRemoved::Skip,
        })
        .await
    }

    /// Removes this host's DNS names that match.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn remove_names(&self, filter: NameFilter) -> Result<(), RequestError> {
        self.ask_with_retry(|| NodeRequest::RemoveNames(filter.clone()))
            .await
    }

    /// Returns the DNS names of all hosts.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn names(&self) -> Result<Vec<(DnsEntryId, DnsEntryState)>, RequestError> {
        self.ask(NodeRequest::Names).await
    }

    /// Saves a key-value pair along with the node's own state. A value of `None` removes the key.
    ///
    /// # Errors
    /// If the change cannot be saved.
    pub async fn save(
        &self,
        key: String,
        value: Option<serde_json::Value>,
    ) -> Result<(), RequestError> {
        self.ask(NodeRequest::Save { key, value }).await
    }

    /// Waits until names, policies and other values are saved.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn flush(&self) -> Result<(), RequestError> {
        self.ask(NodeRequest::Flush).await
    }

    /// Starts a change of the password.
    ///
    /// # Errors
    /// If the cluster uses no password, the new one is refused, or the disk fails.
    pub async fn change_password(&self, new: Password) -> Result<PasswordProgress, RequestError> {
        self.ask(NodeRequest::ChangePassword(new)).await
    }

    /// Stops accepting the previous password.
    ///
    /// # Errors
    /// If neighbours still use it, or the disk fails.
    pub async fn finish_password(
        &self,
        FinishPassword { force }: FinishPassword,
    ) -> Result<PasswordFinished, RequestError> {
        self.ask(NodeRequest::FinishPassword { force }).await
    }

    /// Begins the move from the password to host keys.
    ///
    /// # Errors
    /// If the cluster has no password, or has keys already.
    pub async fn init_cluster(&self, recovery: SecretKey) -> Result<(), RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Create(recovery)))
            .await
    }

    /// Disables the password.
    ///
    /// # Errors
    /// If this host is not an admin, or hosts are not enrolled.
    pub async fn lock_cluster(
        &self,
        LockCluster { force }: LockCluster,
    ) -> Result<Locked, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Lock { force }))
            .await
    }

    /// Creates an invitation: hosts may then join with the token whose secret has the fingerprint
    /// `id`.
    ///
    /// # Errors
    /// If this host is not an admin of a locked cluster, or has too many tokens.
    pub async fn invite(&self, id: Fingerprint, terms: &Invitation) -> Result<(), RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Invite {
            id,
            uses: terms.uses,
            seconds: terms.seconds,
            is_admin: terms.is_admin,
            absence: terms.absence_seconds,
            projects: terms.projects.clone(),
            networks: terms.networks.clone(),
        }))
        .await
    }

    /// Changes the scope or the grants of a host.
    ///
    /// # Errors
    /// If this host is not an admin, the name does not identify a member, or a value is invalid.
    pub async fn change_grants(&self, change: ChangeGrants) -> Result<HostGrants, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Grant(change)))
            .await
    }

    /// Returns the valid invitations of this host.
    ///
    /// # Errors
    /// If this host is not a member of a cluster with host keys.
    pub async fn invitations(&self) -> Result<InvitationList, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Invitations))
            .await
    }

    /// Withdraws the invitation whose ID starts with `id`.
    ///
    /// # Errors
    /// If this host has issued no such invitation.
    pub async fn withdraw_invitation(&self, id: String) -> Result<(), RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Withdraw(id)))
            .await
    }

    /// Revokes a host. The revocation is signed with the recovery key if one is given, and
    /// otherwise with this host's key.
    ///
    /// # Errors
    /// If the signer may not revoke, or the name does not identify another host.
    pub async fn revoke(
        &self,
        host: String,
        recovery: Option<SecretKey>,
    ) -> Result<Revoked, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Revoke { host, recovery }))
            .await
    }

    /// Asks the other members to confirm a change of the roster, and returns the nicknames of
    /// the members that haven't confirmed it yet.
    ///
    /// # Errors
    /// If the change is not in force.
    pub async fn unconfirmed(&self, change: RosterChange) -> Result<Vec<String>, RequestError> {
        let unconfirmed: Option<Vec<String>> = self.ask(NodeRequest::Confirmations(change)).await?;
        unconfirmed
            .ok_or_else(|| RequestError::bad("the change has become void: see 'weave hosts'"))
    }

    /// Applies a revocation record that `weave revoke` printed on another host.
    ///
    /// # Errors
    /// If the text is damaged, or the revocation is not valid in this cluster.
    pub async fn apply_revocation(
        &self,
        record: String,
    ) -> Result<AppliedRevocation, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Apply(record)))
            .await
    }

    /// Makes this host an admin.
    ///
    /// # Errors
    /// If the key is not the cluster's recovery key.
    pub async fn recover(&self, recovery: SecretKey) -> Result<Recovered, RequestError> {
        self.ask(NodeRequest::Trust(TrustRequest::Recover(recovery)))
            .await
    }

    /// Publishes policy documents, and waits until they are enforced. Returns warnings.
    ///
    /// # Errors
    /// If this host may not change policies, or they exceed a limit.
    pub async fn apply_policies(
        &self,
        documents: Vec<Document>,
    ) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Apply(documents)))
            .await
    }

    /// Deletes policy documents, and waits until the deletion has taken effect. Returns warnings.
    ///
    /// # Errors
    /// If this host may not change policies.
    pub async fn delete_policies(&self, ids: Vec<DocumentId>) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Delete(ids)))
            .await
    }

    /// Assigns policy labels to a container's port, or with `None` keeps those that it has, and
    /// waits until its rules are enforced. Returns warnings.
    ///
    /// # Errors
    /// If the rules cannot be enforced, so that the container must not be attached.
    pub async fn admit_port(
        &self,
        ifindex: u32,
        labels: Option<Labelling>,
    ) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Admit(ifindex, labels)))
            .await
    }

    /// Withdraws the policy labels of this host's containers before the host leaves the cluster.
    /// Returns warnings.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn withdraw_labels(&self) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Leave)).await
    }

    /// Waits until the current policies are enforced. Returns warnings.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn policies_enforced(&self) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Enforced)).await
    }

    /// Enforces policies after a change of the bridge's addresses. Returns warnings.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn enforce_again(&self) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::EnforceAgain))
            .await
    }

    /// Prepares to assign addresses to this host's bridge: waits until no other host still treats
    /// them as container addresses, which would give this host that container's policy rights.
    ///
    /// # Errors
    /// If a host does not confirm that, or the daemon is stopping.
    pub async fn take_for_host(&self, addresses: Vec<IpAddr>) -> Result<Vec<String>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::TakeForHost(addresses)))
            .await
    }

    /// Returns the current state of network policy.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn policy_view(&self) -> Result<Box<PolicyView>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::View)).await
    }

    /// Replaces the list of Kubernetes nodes that are this host's peers. Returns the identity that
    /// this node must publish to them.
    ///
    /// # Errors
    /// If the daemon is stopping, or does not run on a Kubernetes node.
    pub async fn set_nodes(
        &self,
        list: weave_node::NodeList,
    ) -> Result<weave_node::NodeIdentity, RequestError> {
        self.ask(NodeRequest::SetNodes(list)).await
    }

    /// Returns whether the initial list of policy objects has been received from Kubernetes.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn has_synced_policies(&self) -> Result<bool, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::HasSynced))
            .await
    }

    /// Returns the container behind a port, if it is known.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn port_labels(&self, ifindex: u32) -> Result<Option<Endpoint>, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::Labels(ifindex)))
            .await
    }

    /// Returns whether a container of another host has this address.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn is_used_remotely(&self, address: IpAddr) -> Result<bool, RequestError> {
        self.ask(NodeRequest::Policy(PolicyRequest::IsUsedRemotely(address)))
            .await
    }
}
