//! Host keys: this host's credentials, the gossip channel `weave-roster`, and the keys that
//! neighbours have proved (wire.md 13).
//!
//! The roster is the signed list of the cluster's members and their keys. `HostTrust` stores and
//! gossips it, and uses it to decide which peers may stay connected.
//!
//! # States
//! A host has *no roster*, an *unlocked* roster while its cluster migrates from the password to
//! host keys, or a *locked* roster. Once the roster is locked, the password is no longer accepted.
//!
//! # Invariants
//! - A host asks for admission only after its key is on disk.
//! - With a locked roster, a neighbour stays connected only if it has proved a member's key and
//!   uses the name bound to that key.

mod commands;
mod confirmations;
pub(crate) mod grants;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

pub use commands::TrustRequest;
pub(crate) use commands::{TrustContext, report_name};
pub use confirmations::RosterChange;
use weave_membership::lease;
use weave_membership::members::Members;
use weave_membership::roster::{
    AdmissionRefusal, Applicant, Credentials, Fingerprint, LeaseTerms, PublicKey, Roster,
    RosterStatement, SecretKey, SignaturePurpose,
};
use weave_mesh::ConnId;
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::{Checksum, Reconcile as _, Version};
use weave_mesh::record_set::{Keys, RecordSet};
use weave_mesh::records::ChannelLimits;
use weave_mesh::signing::MemberKeys as _;
use weave_types::name::PeerName;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-roster";
/// A message takes no further records once it has reached this size, in bytes. The largest possible
/// roster is smaller than this.
const MAX_MESSAGE: usize = 9 << 20;
/// Maximum number of received lease messages to queue until the node next processes them.
const MAX_LEASE_MESSAGES: usize = 4096;

/// Key with which a host starts.
#[derive(Debug, Clone, Default)]
pub enum HostKey {
    /// The host has no key and will not adopt one, because it has no password, is a Kubernetes
    /// node, or has host keys disabled.
    #[default]
    None,
    /// A new key, which the host adopts if its cluster migrates from the password to host keys.
    Spare(SecretKey),
    Saved(Arc<Credentials>),
}

impl HostKey {
    /// Returns whether the host is an ordinary member (not an admin) of a locked cluster.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self, Self::Saved(ours) if ours.is_locked() && !ours.roster.is_admin(ours.key.public()))
    }

    /// Returns whether the host was admitted as an ephemeral one.
    #[must_use]
    pub fn is_ephemeral(&self) -> bool {
        matches!(self, Self::Saved(ours) if ours.own().is_some_and(|own| own.lease.is_some()))
    }
}

/// State of the host keys on one host.
pub(crate) struct HostTrust {
    own: Applicant,
    key: HostKey,
    /// Peer name of each connection, with the key that the peer has proved.
    neighbours: BTreeMap<ConnId, (PeerName, Option<PublicKey>)>,
    /// Index of the roster, as of [`Self::take_changed`].
    members: Option<Arc<Members>>,
    /// Checksum of the roster; empty after each change.
    checksum: OnceLock<Checksum>,
    /// Keys for [`RecordSet::unannounced`].
    unannounced: Keys,
    /// Records that this host has signed or learnt outside gossip, and has not broadcast yet.
    unsent: Keys,
    /// Whether the roster has changed since [`Self::take_changed`].
    is_changed: bool,
    /// Whether the credentials have changed since their last save began.
    pub(crate) is_unsaved: bool,
    /// Whether the current credentials have been saved.
    pub(crate) is_on_disk: bool,
    /// Whether this host's key is on the disk. It asks for no admission before that.
    pub(crate) is_key_saved: bool,
    /// Whether an older process with this host's key is running.
    pub(crate) is_clone: bool,
    /// Whether the roster was restored from a backup, so that recent revocations may be missing
    /// from it.
    pub(crate) is_on_hold: bool,
    /// Peers that have asked to enrol with a different key from the one bound to their name.
    mismatched: BTreeSet<PeerName>,
    /// Received messages about leases, with their signers.
    lease_messages: Vec<(PublicKey, lease::LeaseMessage)>,
    confirmations: confirmations::RecordConfirmations,
}

impl HostTrust {
    pub(crate) fn new(own: Applicant, key: HostKey) -> Self {
        let is_saved = matches!(key, HostKey::Saved(_));
        Self {
            own,
            key,
            neighbours: BTreeMap::new(),
            members: None,
            checksum: OnceLock::new(),
            unannounced: Keys::new(),
            unsent: Keys::new(),
            is_changed: is_saved,
            // Saved credentials are written again at the start, because one of their copies may be
            // missing.
            is_unsaved: is_saved,
            is_on_disk: is_saved,
            is_key_saved: is_saved,
            is_clone: false,
            is_on_hold: false,
            mismatched: BTreeSet::new(),
            lease_messages: Vec::new(),
            confirmations: confirmations::RecordConfirmations::default(),
        }
    }

    /// Returns whether the host takes part in the channel.
    pub(crate) fn is_enabled(&self) -> bool {
        !matches!(self.key, HostKey::None)
    }

    pub(crate) fn credentials(&self) -> Option<&Arc<Credentials>> {
        match &self.key {
            HostKey::Saved(credentials) => Some(credentials),
            HostKey::None | HostKey::Spare(_) => None,
        }
    }

    pub(crate) fn roster(&self) -> Option<&Roster> {
        Some(&self.credentials()?.roster)
    }

    /// Returns the credentials for modification, and marks them as needing to be saved.
    fn change(&mut self) -> Option<&mut Credentials> {
        let HostKey::Saved(credentials) = &mut self.key else {
            return None;
        };
        self.is_unsaved = true;
        self.is_on_disk = false;
        self.checksum.take();
        Some(Arc::make_mut(credentials))
    }

    /// Returns the roster if the cluster is locked, meaning that only host keys authenticate peers.
    pub(crate) fn locked(&self) -> Option<&Roster> {
        let credentials = self
            .credentials()
            .filter(|credentials| credentials.is_locked());
        credentials.map(|credentials| &credentials.roster)
    }

    /// Returns the members, whether or not the cluster is locked.
    pub(crate) fn members(&self) -> Option<&Arc<Members>> {
        self.members.as_ref()
    }

    /// Returns the members if the cluster is locked.
    pub(crate) fn locked_members(&self) -> Option<&Arc<Members>> {
        self.members.as_ref().filter(|members| members.is_locked())
    }

    /// Replaces the roster with a newer one. Returns the keys of the added records.
    fn replace(&mut self, roster: Roster) -> Keys {
        // An ephemeral host ignores a roster that no longer lists it, because it needs its
        // admission record to join again. This is safe, as its lease has ended anyway.
        let is_listed = self
            .credentials()
            .is_some_and(|ours| roster.hosts().contains_key(&ours.key.public()));
        if self.key.is_ephemeral() && !is_listed {
            return Keys::new();
        }

        let new = &roster.keys() - &self.keys();
        if let HostKey::Spare(key) = &self.key {
            let fingerprint = roster.root().fingerprint();
            tracing::info!(%fingerprint, "the cluster moves to host keys");
            self.key = HostKey::Saved(Arc::new(Credentials::new(key.clone(), roster.clone())));
        }

        if let Some(credentials) = self.change() {
            credentials.roster = roster;
        }
        self.is_changed = true;
        new
    }

    /// Adds records that have not come by gossip, and broadcasts the new ones. Returns whether
    /// there were any.
    pub(crate) fn add(&mut self, lines: &[String]) -> bool {
        let lines = lines.iter().map(String::as_str);
        let next = self.roster().and_then(|roster| roster.with(lines));
        let Some(roster) = next else {
            return false;
        };
        let new = self.replace(roster);
        self.unsent.extend(&new);
        !new.is_empty()
    }

    /// Signs a statement with this host's key, and adds it to the roster. Returns whether the
    /// roster accepted it.
    fn sign(&mut self, statement: &RosterStatement) -> bool {
        let line = self
            .credentials()
            .map(|ours| ours.key.sign(SignaturePurpose::Roster, statement));
        self.add(line.as_slice())
    }

    /// Removes ephemeral hosts that this one has admitted.
    pub(crate) fn expire(&mut self, keys: &[PublicKey]) {
        let Some(ours) = self.credentials().cloned() else {
            return;
        };
        if self.sign(&ours.roster.expiry(ours.key.public(), keys)) {
            for host in keys.iter().filter_map(|key| ours.roster.member(*key)) {
                tracing::info!(host = %format_args!("{}({})", host.name, host.nickname), "removed an ephemeral host");
            }
        }
    }

    pub(crate) fn take_lease_messages(&mut self) -> Vec<(PublicKey, lease::LeaseMessage)> {
        std::mem::take(&mut self.lease_messages)
    }

    /// Finishes a change to the roster: broadcasts the unsent records, and returns the rebuilt
    /// index of members.
    pub(crate) fn take_changed(&mut self, out: &mut dyn ChannelContext) -> Option<Arc<Members>> {
        // A restored host signs no confirmation, because its backup may be missing a revocation. A
        // record that it confirmed would stay valid although its signer was revoked.
        if !self.is_on_hold
            && let Some(ours) = self.credentials()
            && let Some(seen) = ours.roster.confirmation(ours.key.public())
        {
            self.sign(&seen);
        }

        let unsent = std::mem::take(&mut self.unsent);
        self.broadcast(out, unsent);

        self.is_changed = false;
        self.members = self.credentials().cloned().map(Members::new).map(Arc::new);
        self.members.clone()
    }

    /// Marks a restore from backup as complete, which lets this host sign roster records again.
    pub(crate) fn end_hold(&mut self) {
        self.is_on_hold = false;
        if let Some(credentials) = self.change() {
            credentials.is_restored = false;
        }
        self.is_changed |= self.credentials().is_some();
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Registers a new connection. `key` contains the key that the peer proved in the handshake,
    /// and the admission records that it presented.
    ///
    /// # Errors
    /// Returns the reason if the peer must be disconnected. This can happen despite a successful
    /// handshake, because the roster may have changed since.
    pub(crate) fn admit(
        &mut self,
        conn: ConnId,
        name: PeerName,
        key: Option<(PublicKey, Vec<String>)>,
    ) -> Result<(), &'static str> {
        if let Some(((key, chain), ours)) = key.as_ref().zip(self.credentials())
            && let Ok(Some(roster)) = ours.roster.check(*key, chain)
        {
            let new = self.replace(roster);
            self.unsent.extend(new);
        }

        let key = key.map(|(key, _)| key);
        match self.objection(name, key) {
            _ if self.is_clone => Err("this host is a clone of another one"),
            Some(why) if key.is_some() || self.locked().is_some() => Err(why),
            _ => {
                self.neighbours.insert(conn, (name, key));
                Ok(())
            }
        }
    }

    /// Returns the reason why a peer with this name and proved key is not a member.
    fn objection(&self, name: PeerName, key: Option<PublicKey>) -> Option<&'static str> {
        let Some((key, ours)) = key.zip(self.credentials()) else {
            return Some("the cluster is locked, and the peer has no key");
        };
        match ours.roster.member(key) {
            Some(host) if host.name == name => None,
            Some(_) => Some("the peer's name is not the one that belongs to its key"),
            None => Some("the peer is not a member any more"),
        }
    }

    /// Notes the key that a neighbour has proved on a connection that was made with the password.
    pub(crate) fn set_key(&mut self, conn: ConnId, key: PublicKey) {
        if let Some((_, proved)) = self.neighbours.get_mut(&conn) {
            proved.get_or_insert(key);
        }
    }

    pub(crate) fn remove(&mut self, conn: ConnId) {
        self.neighbours.remove(&conn);
    }

    pub(crate) fn connections(&self) -> Vec<ConnId> {
        self.neighbours.keys().copied().collect()
    }

    /// Returns the connections with peers that are not members, each with the reason.
    pub(crate) fn unwelcome(&self) -> Vec<(ConnId, PeerName, &'static str)> {
        if self.locked().is_none() {
            return Vec::new();
        }
        self.neighbours
            .iter()
            .filter_map(|(conn, (name, key))| Some((*conn, *name, self.objection(*name, *key)?)))
            .collect()
    }

    /// Asks the admins for an admission, if this host has none yet.
    pub(crate) fn enrol(&self, out: &mut dyn ChannelContext) {
        if let Some(ours) = self
            .credentials()
            .filter(|ours| self.is_key_saved && ours.own().is_none())
        {
            let request = ours.key.sign(SignaturePurpose::Enrolment, &self.own);
            for admin in ours.roster.admins() {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the request is repeated on each tick"
                )]
                let _ = out.unicast(admin.name, request.clone().into());
            }
        }
    }

    /// Admits the host with `key`, consuming one use of the invitation token `id`. `now` is in Unix
    /// seconds, and `owners` are the peers in the address ring. A member only learns whether it has the
    /// token's rights.
    pub(crate) fn redeem(
        &mut self,
        now: i64,
        key: PublicKey,
        id: Fingerprint,
        mut host: Applicant,
        owners: &BTreeSet<PeerName>,
    ) -> Result<(), AdmissionRefusal> {
        let ours = self.credentials().ok_or(AdmissionRefusal::UnknownToken)?;
        let invitation = ours
            .invitations
            .iter()
            .find(|invitation| invitation.id == id)
            .ok_or(AdmissionRefusal::UnknownToken)?;
        if let Some(member) = ours.roster.member(key) {
            return invitation
                .is_met_by(member)
                .then_some(())
                .ok_or(AdmissionRefusal::OtherRights);
        }
        if invitation.check(now, &ours.roster)? == 0 {
            return Err(AdmissionRefusal::NoFreeUse);
        }

        let admin = invitation.is_admin;
        let label = format!("{}({})", host.name, host.nickname);
        if self.is_clone || !ours.roster.is_admin(ours.key.public()) {
            return Err(AdmissionRefusal::NotAdmin);
        }
        if self.is_on_hold {
            return Err(AdmissionRefusal::NotSaved);
        }
        // Every host joins with a new key, so refuse a key that the roster already contains.
        if ours.roster.hosts().contains_key(&key) {
            return Err(AdmissionRefusal::Unacceptable);
        }
        if ours.roster.names().contains(&host.name) {
            return Err(AdmissionRefusal::NameTaken);
        }
        if owners.contains(&host.name) && !invitation.may_inherit(&ours.roster, host.name) {
            return Err(AdmissionRefusal::NameOwnsAddresses);
        }
        if !is_safe_in_shell(&host.nickname) {
            return Err(AdmissionRefusal::Nickname);
        }
        // Ephemeral hosts start from one image, and nobody is there to choose another name.
        if invitation.absence.is_some() && ours.roster.has_nickname(&host.nickname) {
            host.nickname = format!("{:.54}-{key:.8}", host.nickname);
        }
        if ours.roster.has_nickname(&host.nickname) {
            return Err(AdmissionRefusal::NicknameTaken);
        }

        let admission = RosterStatement::Admit {
            key,
            host,
            admin,
            token: Some(id),
            ephemeral: invitation.absence.map(|absence| LeaseTerms {
                // Use the clock as a lower bound, so that an admin restored from a backup does not
                // reuse a serial number.
                serial: ours
                    .roster
                    .next_serial(ours.key.public())
                    .max(now.unsigned_abs()),
                absence,
            }),
            grants: invitation.grants.clone(),
        };
        if !self.sign(&admission) {
            return Err(AdmissionRefusal::Unacceptable);
        }

        tracing::info!(host = %label, key = %format_args!("{key:.16}"), "a host has joined");
        Ok(())
    }
}

/// Returns whether a nickname is harmless as a shell argument. Messages suggest commands with it,
/// which admins paste into a shell.
fn is_safe_in_shell(nickname: &str) -> bool {
    !nickname.starts_with('-')
        && nickname
            .chars()
            .all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

impl RecordSet for HostTrust {
    /// The roster enforces its own size limit, so the channel needs none for records.
    const LIMITS: ChannelLimits = ChannelLimits::NO_RECORDS;

    fn keys(&self) -> Keys {
        self.roster().map(Roster::keys).unwrap_or_default()
    }

    /// Returns version 1 for every known record, because records never change.
    fn version(&self, key: u64) -> Option<Version> {
        self.roster()?
            .line(key)
            .map(|_| Version { number: 1, tag: 0 })
    }

    fn sum(&self) -> Checksum {
        if self.roster().is_none() {
            return Checksum::default();
        }
        *self
            .checksum
            .get_or_init(|| self.versions().into_iter().collect())
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.unannounced
    }

    fn receive(&mut self, _: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        let lines = str::from_utf8(payload).unwrap_or("").lines();
        let next = match self.credentials() {
            Some(ours) => ours.roster.with(lines),
            None => Roster::decode(lines),
        };
        let Some(roster) = next else {
            return Default::default();
        };

        let new = self.replace(roster);
        (new.clone(), new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let mut lines = Vec::new();
        while lines.len() < MAX_MESSAGE
            && let Some((key, roster)) = keys.next().zip(self.roster())
        {
            if let Some(line) = roster.line(key) {
                lines.extend(line.bytes().chain(*b"\n"));
            }
        }
        lines
    }

    /// Handles a unicast message: a revocation confirmation, a lease message, or an enrolment
    /// request. Until the cluster is locked, an admin enrols any connected host, since that host
    /// has the password.
    fn on_message(&mut self, out: &mut dyn ChannelContext, from: PeerName, payload: &[u8]) {
        if let Ok(message) = serde_json::from_slice(payload)
            && let Some(signer) =
                SignaturePurpose::Confirmation.signer(&String::from_utf8_lossy(payload))
        {
            return self.on_confirmation_message(out, signer, message);
        }

        if self.lease_messages.len() < MAX_LEASE_MESSAGES
            && let Ok(message) = serde_json::from_slice(payload)
            && let Some(signer) = SignaturePurpose::Lease.signer(&String::from_utf8_lossy(payload))
        {
            return self.lease_messages.push((signer, message));
        }

        if let Some(ours) = self.credentials()
            && !ours.is_locked()
            && ours.roster.is_admin(ours.key.public())
            && let Ok(host) = serde_json::from_slice::<Applicant>(payload)
            && !self.is_on_hold
            && (host.name == from && out.is_known(from))
            && let Some(key) = SignaturePurpose::Enrolment.signer(&String::from_utf8_lossy(payload))
            && !ours.roster.hosts().contains_key(&key)
        {
            if ours.roster.names().contains(&from) {
                self.mismatched.insert(from);
            } else {
                self.sign(&RosterStatement::admit_member(key, host));
            }
        }
    }
}
