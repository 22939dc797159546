//! Applies changes of the roster, the signed list of the cluster's members, to the rest of the
//! node.
//!
//! When a host is admitted or revoked, this module updates connections, next hops, network policy
//! and the addresses that each host may use, and saves the credentials. `RosterEffects` tracks what
//! has been applied so far.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use weave_api_types::hosts::RefusedResource;
use weave_ipam::IfReachable;
use weave_membership::members::Members;
use weave_membership::roster::{AdmissionRefusal, Applicant, Fingerprint, PublicKey, Roster};
use weave_mesh::ConnId;
use weave_mesh::core as mesh;
use weave_mesh::message::MeshMessage;
use weave_mesh::signing::MemberKeys as _;
use weave_names::authority::NameAuthority;
use weave_types::allowed::AllowedAddresses;
use weave_types::connection::ConnectionError;
use weave_types::name::PeerName;

use super::Node;
use crate::allowed::AllowedAddressSources;
use crate::report::refused::RefusalCollector;
use crate::saving::{AfterSaveAction, TargetChange};
use crate::{ConnectionCommand, NodeOutput, Reply, RequestError, RequestId, Save, Time};

/// ID of the requests that the node makes itself. They get no answer.
pub(super) const INTERNAL: RequestId = RequestId::MAX;
/// Number of ticks for which all members must have been reachable before the addresses of a revoked
/// host are taken over.
const SETTLED_TICKS: u8 = 2;

/// Client that waits until the credentials are saved.
pub(crate) enum CredentialsWaiter {
    /// Request, with its answer.
    Request(RequestId, Reply),
    /// Connection of a host that has been admitted.
    Applicant(ConnId),
}

/// Progress of the roster's effects.
#[derive(Default)]
pub(super) struct RosterEffects {
    /// Whether the saved roster has been applied since the start. That first roster is not a
    /// change, because the previous daemon had already applied it to the kernel.
    has_restored: bool,
    /// Peer names that were evicted at the last change.
    evicted: BTreeSet<PeerName>,
    /// Names of the ephemeral members at the last change.
    ephemeral: BTreeSet<PeerName>,
    /// Ephemeral members that have not been reachable since the last revocation.
    uninformed: BTreeSet<PeerName>,
    waiting: Vec<CredentialsWaiter>,
    /// Whether the last save has failed, and is repeated with the next tick.
    has_failed: bool,
    /// Number of consecutive ticks for which this host has been responsible for taking over the
    /// addresses of revoked hosts.
    settled: u8,
}

impl RosterEffects {
    /// Notes the ephemeral members of a changed roster. Returns the names of those that have
    /// expired.
    fn follow_ephemeral(&mut self, roster: &Roster) -> BTreeSet<PeerName> {
        let members = roster.hosts().values().filter(|host| host.is_member());
        let ephemeral = members
            .filter(|host| host.lease.is_some())
            .map(|host| host.name);
        let earlier = std::mem::replace(&mut self.ephemeral, ephemeral.collect());
        &earlier - &roster.names()
    }
}

impl Node {
    /// Applies a change of the roster, and saves the credentials. The change takes effect
    /// immediately; only answers to clients wait for the save.
    pub(super) fn follow_roster(&mut self, time: Time) {
        if self.gossip.parts.trust.is_changed()
            && let Some(members) = self
                .gossip
                .trust(time, |trust, out| trust.take_changed(out))
        {
            let credentials = Arc::clone(members.credentials());
            self.is_allowed_stale = true;
            if credentials.own().is_some() {
                self.gossip.mesh.bind_name();
                self.update_claim();
                self.gossip
                    .handle(time, mesh::MeshInput::Keys(Arc::<Members>::clone(&members)));
            }

            self.publish_handshake_config();
            for conn in self.gossip.parts.trust.connections() {
                self.prove_key(time, conn);
            }

            self.evict(time);
            self.update_path_credentials();

            let mut is_incomplete = self.gossip.parts.policy.set_credentials(time, credentials);
            if members.is_locked() {
                let is_missing_delegations = self.gossip.addresses(time, |addresses, out| {
                    addresses
                        .allocator_mut()
                        .set_members(out, Arc::clone(&members))
                });
                is_incomplete |= is_missing_delegations == Some(true);
                is_incomplete |= self.gossip.names(time, |names, out| {
                    names.channel().set_members(out, Arc::clone(&members))
                }) == Some(true);

                if let Some(networks) = &mut self.gossip.parts.networks {
                    networks.set_members(time.now, members);
                }
                // Update the networks now, because the first table of allowed addresses must
                // include those outside the allocation range.
                self.output_networks();
            }

            if is_incomplete {
                self.gossip.handle(time, mesh::MeshInput::Reconcile);
            }
        }

        self.effects.has_restored = true;
        // Changes that arrive during a save go into the next one.
        if !self.saving.saves_credentials() {
            self.save_credentials();
        }
    }

    /// Saves the credentials, if they have changed or somebody waits for them.
    pub(super) fn save_credentials(&mut self) {
        let trust = &mut self.gossip.parts.trust;
        if (trust.is_unsaved || !self.effects.waiting.is_empty())
            && let Some(credentials) = trust.credentials().cloned()
        {
            trust.is_unsaved = false;
            let waiting = std::mem::take(&mut self.effects.waiting);
            self.saving.start(
                Save::Credentials(credentials),
                AfterSaveAction::Credentials(waiting),
            );
        }
    }

    fn derive_allowed(&self, members: &Members) -> Arc<AllowedAddresses> {
        let sources = AllowedAddressSources {
            members,
            allocator: self.allocator(),
            networks: &self.networks(),
            ipv6: self.config.ipv6,
        };
        Arc::new(sources.derive())
    }

    /// Returns the names and addresses that each host may use; `None` without host keys. While the
    /// cluster still accepts a password, these are the rules that will apply after `weave lock`.
    pub(super) fn authority(&self) -> Option<NameAuthority> {
        let members = Arc::clone(self.gossip.parts.trust.members()?);
        let in_force = self.allowed.clone().flatten();
        let allowed = in_force.unwrap_or_else(|| self.derive_allowed(&members));
        Some(NameAuthority { members, allowed })
    }

    /// Checks that every address and name in use would still be allowed after `weave lock`.
    pub(super) fn check_grants_for_lock(&self) -> Result<(), String> {
        let Some(authority) = self
            .authority()
            .filter(|authority| !authority.members.is_locked())
        else {
            return Ok(());
        };

        let refused = RefusalCollector::of_all_hosts(&self.gossip.parts, &authority);
        if refused.is_empty() {
            return Ok(());
        }

        let listed: String = refused
            .into_iter()
            .map(|RefusedResource { what, command, .. }| {
                format!(
                    "\n  {what}: {}",
                    command.unwrap_or_else(|| "add it on an admin instead".to_owned())
                )
            })
            .collect();
        Err(format!(
            "after the lock, hosts would refuse what lacks a grant:{listed}\nRun these commands, or 'weave lock --force'."
        ))
    }

    /// Marks the allowed addresses as stale if a change of the allocator affects them.
    pub(super) fn check_layout(&mut self) {
        let parts = &mut self.gossip.parts;
        if parts.trust.locked().is_some()
            && let Some(addresses) = &mut parts.addresses
        {
            self.is_allowed_stale |= addresses.take_layout_change();
        }
    }

    /// Outputs the addresses that each host may use, if they have changed.
    pub(super) fn announce_allowed(&mut self) {
        if !self.is_allowed_stale {
            return;
        }

        // Record the allocator's current layout, so that later changes are compared with the one
        // that this table is based on.
        self.check_layout();
        self.is_allowed_stale = false;

        let members = self.gossip.parts.trust.locked_members().cloned();
        let allowed = members.as_ref().map(|members| self.derive_allowed(members));
        if let Some(names) = &mut self.gossip.parts.names
            && let Some((members, allowed)) = members.zip(allowed.clone())
        {
            names
                .channel()
                .set_authority(NameAuthority { members, allowed });
        }

        if self.allowed.as_ref() != Some(&allowed) {
            if let Some(allowed) = &allowed {
                self.gossip.parts.policy.set_allowed(Arc::clone(allowed));
            }
            self.allowed = Some(allowed.clone());
            self.out.push(NodeOutput::AllowedAddresses(allowed));
        }
    }

    /// Cuts off the peers that are not members.
    fn evict(&mut self, time: Time) {
        let ours = self.gossip.parts.trust.credentials();
        let Some(ours) = ours.filter(|ours| ours.is_locked()).cloned() else {
            return;
        };

        let evicted = ours.roster.evicted();
        let mut new = &evicted - &self.effects.evicted;
        let expired = self.effects.follow_ephemeral(&ours.roster);
        if !new.is_empty() {
            self.effects.uninformed.clone_from(&self.effects.ephemeral);
        }
        new.extend(&expired);

        for (conn, name, why) in self.gossip.parts.trust.unwelcome() {
            tracing::info!(peer = %name, error = %why, "disconnecting");
            self.close(time, conn, ConnectionError::other(why));
            new.insert(name);
        }

        if self.effects.has_restored && !new.is_empty() {
            self.paths.distrust_inherited();
        }

        for name in new {
            let known = self.cut_off(time, name);
            let targets: Vec<_> = known
                .iter()
                .flat_map(|at| self.gossip.mesh.direct_at(*at))
                .map(str::to_owned)
                .collect();
            if !targets.is_empty() && (evicted.contains(&name) || expired.contains(&name)) {
                self.saving
                    .retarget(INTERNAL, TargetChange::Forget(targets));
            }
        }

        if evicted != self.effects.evicted || !expired.is_empty() {
            self.gossip
                .handle(time, mesh::MeshInput::ForgetAddresses(&evicted | &expired));
        }
        self.effects.evicted = evicted;
    }

    /// Ends the sessions of a former member, and removes its next hops, IPsec states and names.
    /// Returns its known addresses.
    pub(super) fn cut_off(&mut self, time: Time, name: PeerName) -> Vec<SocketAddr> {
        let remembered = self.gossip.mesh.remembered(name);
        let known = remembered
            .map(|peer| peer.addresses.clone())
            .unwrap_or_default();
        self.paths.evict(name, &known);
        self.gossip
            .names(time, |names, out| names.channel().mark_departed(out, name));
        known
    }

    /// Proves this host's key on a connection that was made with the password, unless that has been
    /// done.
    pub(super) fn prove_key(&mut self, time: Time, conn: ConnId) {
        let ours = self.gossip.parts.trust.credentials();
        if let Some(proof) = ours.and_then(|ours| self.keyring.take_key_proof(conn, &ours.key)) {
            self.gossip.send(time, conn, MeshMessage::Key(proof));
        }
    }

    pub(super) fn on_applicant(
        &mut self,
        time: Time,
        conn: ConnId,
        key: PublicKey,
        token: Fingerprint,
        host: Applicant,
    ) {
        let owners = self.allocator().map(|allocator| allocator.ring().owners());
        let trust = &mut self.gossip.parts.trust;
        match trust.redeem(time.unix_s(), key, token, host, &owners.unwrap_or_default()) {
            Ok(()) => self
                .effects
                .waiting
                .push(CredentialsWaiter::Applicant(conn)),
            Err(why) => self.connection(ConnectionCommand::Joined(conn, Err(why))),
        }
    }

    /// Answers a request once the credentials are saved.
    pub(super) fn answer_when_saved(&mut self, id: RequestId, reply: Reply) {
        self.effects
            .waiting
            .push(CredentialsWaiter::Request(id, reply));
    }

    pub(super) fn on_credentials_saved(
        &mut self,
        time: Time,
        waiting: Vec<CredentialsWaiter>,
        failure: Option<String>,
    ) {
        if !self.effects.has_failed
            && let Some(why) = failure.as_ref()
        {
            tracing::error!(error = %why, "cannot save the key and the roster");
        }

        self.effects.has_failed = failure.is_some();
        self.gossip.parts.trust.is_on_disk =
            failure.is_none() && !self.gossip.parts.trust.is_unsaved;
        if failure.is_none() && !self.gossip.parts.trust.is_key_saved {
            self.gossip.parts.trust.is_key_saved = true;
            self.gossip.trust(time, |trust, out| trust.enrol(out));
        }

        for client in waiting {
            self.out.push(match (client, &failure) {
                (CredentialsWaiter::Request(id, reply), None) => NodeOutput::Answer(id, Ok(reply)),
                (CredentialsWaiter::Request(id, _), Some(why)) => {
                    let why = format!("the change is in force, but this host cannot save it and may forget it in a restart: {why}");
                    NodeOutput::Answer(id, Err(RequestError::Internal(why)))
                }
                (CredentialsWaiter::Applicant(conn), _) => {
let trust = &self.gossip.parts.trust;
let ours = trust.credentials().filter(|_| failure.is_none());
let roster = ours.map(|ours| ours.roster.clone().into());
let roster = roster.ok_or(AdmissionRefusal::NotSaved);
                    NodeOutput::Connection(ConnectionCommand::Joined(conn, roster))
                }
            });
        }
    }

    pub(super) fn tick_roster(&mut self, time: Time) {
        self.gossip.parts.trust.is_unsaved |= self.effects.has_failed;
        self.gossip.trust(time, |trust, out| trust.enrol(out));

        let RosterEffects {
            uninformed,
            ephemeral,
            ..
        } = &mut self.effects;
        uninformed
            .retain(|name| ephemeral.contains(name) && self.gossip.mesh.peer(*name).is_none());

        let owners = self.gossip.owners();
        let abandoned = &owners & &self.effects.evicted;
        let is_heir = !abandoned.is_empty() && self.hold.is_none() && self.is_heir(&owners);
        self.effects.settled = if is_heir {
            self.effects.settled.saturating_add(1)
        } else {
            0
        };

        if self.effects.settled > SETTLED_TICKS
            && let Some(peer) = abandoned.first()
        {
            self.gossip.with_allocator(time, |allocator, out| {
                allocator.remove_peer(out, INTERNAL, &peer.to_string(), IfReachable::Refuse)
            });
        }
    }

    /// Returns whether this host should take over the addresses of revoked hosts. That is the job
    /// of the reachable admin with the lowest name. It waits until all other hosts are reachable,
    /// because a host that has not heard of the revocation could still get addresses from a revoked
    /// host. Ephemeral hosts come and go, so each need only have been reachable once since the
    /// revocation.
    fn is_heir(&self, owners: &BTreeSet<PeerName>) -> bool {
        let roster = self.gossip.parts.trust.locked();
        let members = roster.map(|roster| roster.names()).unwrap_or_default();
        let admins: BTreeSet<_> = roster
            .into_iter()
            .flat_map(Roster::admins)
            .map(|admin| admin.name)
            .collect();
        let members = &members - &self.effects.ephemeral;
        let owners = &(owners - &self.effects.ephemeral);

        let mesh = self.mesh();
        let mut others = members
            .union(owners)
            .filter(|peer| !self.effects.evicted.contains(peer));
        others.all(|peer| mesh.peer(*peer).is_some() || mesh.has_left(*peer))
            && self.effects.uninformed.is_empty()
            && admins.iter().find(|admin| mesh.peer(**admin).is_some()) == Some(&self.identity.name)
    }
}
