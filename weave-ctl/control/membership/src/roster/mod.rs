//! The roster of a cluster with host keys: the signed records that admit and revoke hosts, and who
//! is a member because of them (wire.md 13). The result depends on the set of records alone, not on
//! their order or on any clock.
//!
//! A `RosterStatement` is the content of one record. `Roster` stores the records and the resulting
//! `RosterHost` of each key, and `Credentials` adds this host's own key and invitations.

mod ephemeral;
mod evaluation;
mod grants;
mod key;
mod refusal;
pub mod revocation;
pub mod setting;
#[cfg(test)]
mod tests;
pub mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use ephemeral::{Lease, LeaseTerms};
pub use grants::Grants;
pub use key::{Digest, Fingerprint, Hex, PublicKey, SecretKey, SignaturePurpose};
use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

pub use refusal::AdmissionRefusal;
use weave_mesh::peers::MAX_NICKNAME;
use weave_mesh::record_set::Keys;

/// Size limit of the roster, in bytes: about 20,000 admissions. Only records signed by the recovery
/// key may exceed it. Once a quarter of it is used, records that have no effect are dropped.
const ROOM: usize = 8 << 20;
/// Size threshold, in bytes. Once the roster is this large, admins stop confirming each other's
/// records. A single admin whose records exceed it is treated as flooding the roster.
const PLENTY: usize = ROOM / 8;
/// Maximum size of the revocations that a handshake presents, in bytes.
const MAX_ROOT_REVOCATIONS: usize = 32 << 10;
/// Maximum length of the chain of admissions that leads from the recovery key to a host.
pub const MAX_CHAIN: usize = 64;

/// Name and nickname with which a host asks to be admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    pub name: PeerName,
    pub nickname: String,
}

/// Content of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum RosterStatement {
    /// Creates a cluster. The signer of this record is the cluster's recovery key.
    #[serde(rename = "found")]
    Create,
    /// Makes a key a member, and binds a peer name to it.
    Admit {
        key: PublicKey,
        host: Applicant,
        admin: bool,
        /// Fingerprint of the secret of the token that the host has used.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<Fingerprint>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ephemeral: Option<LeaseTerms>,
        #[serde(default, skip_serializing_if = "Grants::is_default")]
        grants: Grants,
    },
    /// Changes the scope and the grants of a host. Changes apply in the order of their `serial`.
    Grant {
        key: PublicKey,
        serial: u64,
        change: grants::GrantsChange,
    },
    /// Removes the signer's admissions of ephemeral hosts with numbers below `below`, unless they
    /// are in `except`.
    Expire { below: u64, except: BTreeSet<u64> },
    /// Confirms records of other admins. These records stay valid if the signer later revokes their
    /// author, so a compromised admin cannot undo records that it accepted earlier.
    Seen { lines: BTreeSet<Digest> },
    /// Revokes a key. Of the records signed with that key, only those listed in `keeps` stay valid.
    Revoke {
        key: PublicKey,
        keeps: BTreeSet<Digest>,
    },
    /// Disables the password, so that hosts authenticate by key only. `keeps` lists the existing
    /// network policy records, which stay valid although no admin has signed them.
    Lock { keeps: BTreeSet<Digest> },
}

impl RosterStatement {
    fn gives_rights(&self) -> bool {
        match self {
            Self::Admit { .. } => true,
            Self::Grant { change, .. } => change.gives_rights(),
            _ => false,
        }
    }

    /// Returns whether the signed JSON `line` contains exactly this statement, with no unknown
    /// fields.
    fn is_all_of(&self, line: &str) -> bool {
        #[expect(
            clippy::disallowed_methods,
            reason = "a line that is no JSON object equals no statement"
        )]
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(line).unwrap_or_default();
        fields.remove("by");
        fields.remove("signature");
        serde_json::json!(self).as_object() == Some(&fields)
    }

    /// Returns the admission of a member, without a token.
    #[must_use]
    pub fn admit_member(key: PublicKey, host: Applicant) -> Self {
        Self::Admit {
            key,
            host,
            admin: false,
            token: None,
            ephemeral: None,
            grants: Grants::default(),
        }
    }

    /// Returns the admission of an admin, without a token.
    #[must_use]
    pub fn admit_admin(key: PublicKey, host: Applicant) -> Self {
        Self::Admit {
            key,
            host,
            admin: true,
            token: None,
            ephemeral: None,
            grants: Grants::default(),
        }
    }
}

/// Statement with a valid signature.
#[derive(Debug, PartialEq, Eq)]
struct SignedStatement {
    line: String,
    digest: Digest,
    by: PublicKey,
    statement: RosterStatement,
}

impl SignedStatement {
    fn decode(line: &str) -> Option<Self> {
        let by = SignaturePurpose::Roster.signer(line)?;
        let statement: RosterStatement = serde_json::from_str(line).ok()?;

        // Reject a record that grants rights if it has unknown fields. A newer version may have
        // added them as restrictions, and ignoring them would allow more than the signer intended.
        if statement.gives_rights() && !statement.is_all_of(line) {
            return None;
        }

        if line.contains('\n')
            || matches!(&statement, RosterStatement::Admit { host, .. } if is_unprintable(&host.nickname))
        {
            return None;
        }

        Some(Self {
            line: line.to_owned(),
            digest: Digest::hash_of(line.as_bytes()),
            by,
            statement,
        })
    }

    /// Returns whether this record admits `wanted`, and does so as an admin if `as_admin` is set.
    fn admits(&self, wanted: PublicKey, as_admin: bool) -> bool {
        matches!(self.statement, RosterStatement::Admit { key, admin, .. } if key == wanted && (admin || !as_admin))
    }

    /// Returns whether this is a revocation that lets `line` stay in force.
    fn keeps(&self, line: Digest) -> bool {
        matches!(&self.statement, RosterStatement::Revoke { keeps, .. } if keeps.contains(&line))
    }

    fn admits_admin(&self) -> Option<PublicKey> {
        match self.statement {
            RosterStatement::Admit {
                key, admin: true, ..
            } => Some(key),
            _ => None,
        }
    }
}

fn is_unprintable(text: &str) -> bool {
    text.len() > MAX_NICKNAME || text.contains(char::is_control)
}

/// Returns the length of records, in bytes.
fn size<'a>(records: impl IntoIterator<Item = &'a Arc<SignedStatement>>) -> usize {
    records.into_iter().map(|record| record.line.len()).sum()
}

/// Returns the key of a record in the gossip channel.
fn gossip_key(line: Digest) -> u64 {
    u64::from_be_bytes(line.prefix())
}

/// Role of a host that was admitted at some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostRole {
    /// The host's admission is invalid, because the admin who signed it was revoked.
    Void,
    Member,
    /// Member that may invite, revoke and change policies.
    Admin,
    Revoked,
}

/// Host that was admitted at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterHost {
    pub name: PeerName,
    pub nickname: String,
    pub role: HostRole,
    /// `None` for a permanent host.
    pub lease: Option<Lease>,
    pub grants: Grants,
}

impl RosterHost {
    /// Returns whether the host belongs to the cluster, as a member or an admin.
    #[must_use]
    pub fn is_member(&self) -> bool {
        matches!(self.role, HostRole::Member | HostRole::Admin)
    }
}

/// Set of revocations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Revocations {
    /// Records by the key that they exclude.
    of: BTreeMap<PublicKey, Vec<Arc<SignedStatement>>>,
    /// Admins, with the records that they have confirmed.
    seen: BTreeSet<(PublicKey, Digest)>,
}

impl Revocations {
    fn among<'a>(records: impl IntoIterator<Item = &'a Arc<SignedStatement>>) -> Self {
        let mut all = Self::default();
        for record in records {
            match &record.statement {
                RosterStatement::Revoke { key, .. } => {
                    all.of.entry(*key).or_default().push(Arc::clone(record))
                }
                RosterStatement::Seen { lines } => {
                    all.seen.extend(lines.iter().map(|line| (record.by, *line)))
                }
                _ => {}
            }
        }

        all
    }

    /// Returns whether the record with the digest `line` stays valid despite all revocations of
    /// `signer`.
    fn spare(&self, signer: PublicKey, line: Digest) -> bool {
        let mut revocations = self.of.get(&signer).into_iter().flatten();
        revocations
            .all(|revocation| revocation.keeps(line) || self.seen.contains(&(revocation.by, line)))
    }
}

/// The signed records of a cluster, and the membership derived from them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Roster {
    /// Public half of the recovery key, from which all authority comes.
    root: PublicKey,
    /// Records whose signer is or has been an admin, by their key in the gossip channel.
    records: BTreeMap<u64, Arc<SignedStatement>>,
    revocations: Revocations,
    /// Keys that are excluded only because admins have revoked each other.
    contested: BTreeSet<PublicKey>,
    /// Valid records, each placed after the admission of its signer.
    valid: Vec<Arc<SignedStatement>>,
    /// Keys with a valid admission as an admin, including admins that were revoked later.
    admins: BTreeSet<PublicKey>,
    hosts: BTreeMap<PublicKey, RosterHost>,
    is_locked: bool,
    /// Network policy records from before the password was disabled. They need no admin's
    /// signature.
    kept_at_lock: BTreeSet<Digest>,
}

impl From<Roster> for Vec<String> {
    fn from(roster: Roster) -> Self {
        roster
            .records
            .values()
            .map(|record| record.line.clone())
            .collect()
    }
}

impl TryFrom<Vec<String>> for Roster {
    type Error = &'static str;

    fn try_from(lines: Vec<String>) -> Result<Self, Self::Error> {
        Self::decode(lines.iter().map(String::as_str))
            .ok_or("the cluster's creation record is missing")
    }
}

impl Roster {
    /// Creates the roster of a cluster that accepts no password, with one admin: `host`, which has
    /// `key`. Returns `None` if the admin's nickname is invalid.
    #[must_use]
    pub fn create(recovery: &SecretKey, key: PublicKey, host: Applicant) -> Option<Self> {
        let keeps = BTreeSet::new();
        Self::create_with(recovery, key, host, Some(RosterStatement::Lock { keeps }))
    }

    /// Like [`Self::create`], for a running cluster whose other hosts have no keys yet.
    #[must_use]
    pub fn create_unlocked(recovery: &SecretKey, key: PublicKey, host: Applicant) -> Option<Self> {
        Self::create_with(recovery, key, host, None)
    }

    fn create_with(
        recovery: &SecretKey,
        key: PublicKey,
        host: Applicant,
        lock: Option<RosterStatement>,
    ) -> Option<Self> {
        let mut statements = vec![
            RosterStatement::Create,
            RosterStatement::admit_admin(key, host),
        ];
        statements.extend(lock);
        let lines: Vec<_> = statements
            .iter()
            .map(|statement| recovery.sign(SignaturePurpose::Roster, statement))
            .collect();

        Self::try_from(lines)
            .ok()
            .filter(|roster| roster.is_admin(key))
    }

    /// Reads all records of a cluster. Returns `None` if its creation record is missing.
    pub fn decode<'a>(lines: impl Iterator<Item = &'a str>) -> Option<Self> {
        let records: Vec<_> = lines
            .filter_map(SignedStatement::decode)
            .map(Arc::new)
            .collect();
        let root = records
            .iter()
            .find(|record| record.statement == RosterStatement::Create)?
            .by;
        Some(Self::evaluate(root, &records))
    }

    /// Returns a copy of the roster with `lines` added; `None` if none of them was added. A record
    /// is added only if it is new, is signed by a current or former admin, and fits within the size
    /// limit.
    pub fn with<'a>(&self, lines: impl Iterator<Item = &'a str>) -> Option<Self> {
        let is_known = |line| self.records.contains_key(&gossip_key(line));
        let new: Vec<_> = lines
            .filter(|line| !is_known(Digest::hash_of(line.as_bytes())))
            .filter_map(SignedStatement::decode)
            .map(Arc::new)
            .collect();

        // Reject records of unknown signers first, so that a stranger cannot trigger the costly
        // evaluation below.
        let has_known_signer = new
            .iter()
            .any(|record| record.by == self.root || self.hosts.contains_key(&record.by));
        if !has_known_signer {
            return None;
        }

        let mut all: Vec<_> = self.records.values().chain(&new).cloned().collect();
        if size(&all) > ROOM / 4 {
            let (sure, _) = Self::resolve(self.root, &all);
            let effective: Vec<_> = Self::counting(self.root, &all, &sure)
                .into_iter()
                .cloned()
                .collect();
            // Measure only the valid records, so that a revocation which voids a flood of
            // records still fits.
            if size(&effective) > ROOM {
                all.retain(|record| record.by == self.root || is_known(record.digest));
            } else {
                all = effective;
            }
        }

        Some(Self::evaluate(self.root, &all)).filter(|next| {
            next.records
                .keys()
                .any(|key| !self.records.contains_key(key))
        })
    }

    /// Checks that `key` belongs to a member, using the `chain` of admissions that its host
    /// presents. Returns the extended roster if the chain was needed, or `None` if the host was
    /// already a member. Other kinds of record in the chain are ignored, because the host is not
    /// trusted yet.
    ///
    /// # Errors
    /// Fails if the key is not that of a member.
    pub fn check(
        &self,
        key: PublicKey,
        chain: &[String],
    ) -> Result<Option<Self>, AdmissionRefusal> {
        match self.hosts.get(&key).map(|host| host.role) {
            Some(HostRole::Member | HostRole::Admin) => return Ok(None),
            Some(HostRole::Revoked) => return Err(AdmissionRefusal::Revoked),
            Some(HostRole::Void) | None => {}
        }

        let presented = chain.iter().take(MAX_CHAIN).map(String::as_str);
        let next = self.with(presented.filter(|line| {
            matches!(
                serde_json::from_str(line),
                Ok(RosterStatement::Admit { .. })
            )
        }));
        next.filter(|next| next.member(key).is_some())
            .map(Some)
            .ok_or_else(|| match self.expired_admission(key, chain) {
                Some(_) => AdmissionRefusal::Expired,
                None => AdmissionRefusal::NotMember,
            })
    }

    /// Returns the admissions that lead from the recovery key to a host.
    #[must_use]
    pub fn chain(&self, mut key: PublicKey) -> Vec<String> {
        let mut chain = Vec::new();
        while key != self.root
            && chain.len() < MAX_CHAIN
            && let Some(record) = self
                .valid
                .iter()
                .chain(self.records.values())
                .find(|record| record.admits(key, !chain.is_empty()))
        {
            chain.push(record.line.clone());
            key = record.by;
        }

        chain
    }

    /// Returns the revocations that the recovery key has signed, as many as fit into a handshake.
    #[must_use]
    pub fn root_revocations(&self) -> Vec<String> {
        let mut room = MAX_ROOT_REVOCATIONS;
        let mut lines = Vec::new();
        for record in self.revocations.of.values().flatten() {
            if record.by == self.root && record.line.len() <= room {
                room -= record.line.len();
                lines.push(record.line.clone());
            }
        }

        lines
    }

    /// Returns the statement that revokes `key`. The valid records signed with that key stay in
    /// force, as do those in `keeps`. If the key has flooded the roster, only one admission and one
    /// revocation are kept per host, and only for hosts that another admin has admitted or for
    /// which `is_met` returns true.
    #[must_use]
    pub fn revocation(
        &self,
        key: PublicKey,
        mut keeps: BTreeSet<Digest>,
        is_met: impl Fn(PeerName) -> bool,
    ) -> RosterStatement {
        let counting = self
            .valid
            .iter()
            .chain(self.revocations.of.values().flatten());
        let mut signed: Vec<_> = counting
            .filter(|record| record.by == key && !record.is_transient())
            .collect();

        if size(signed.iter().copied()) > PLENTY {
            let by_others: BTreeSet<_> = self
                .valid
                .iter()
                .filter_map(|record| match record.statement {
                    RosterStatement::Admit { key: admitted, .. } if record.by != key => {
                        Some(admitted)
                    }
                    _ => None,
                })
                .collect();

            let mut kept = BTreeSet::new();
            for record in std::mem::take(&mut signed) {
                let (RosterStatement::Admit { key, .. } | RosterStatement::Revoke { key, .. }) =
                    &record.statement
                else {
                    continue;
                };
                let Some(host) = self.hosts.get(key) else {
                    continue;
                };

                let is_known = by_others.contains(key) || is_met(host.name);
                if !is_known || record.line.len() >= MAX_ROOT_REVOCATIONS {
                    continue;
                }

                let is_admission = matches!(record.statement, RosterStatement::Admit { .. });
                if kept.insert((host.name, is_admission)) {
                    signed.push(record);
                }
            }
        }

        keeps.extend(signed.iter().map(|record| record.digest));
        RosterStatement::Revoke { key, keeps }
    }

    /// Returns an admin's confirmation of the records of other admins that it has not confirmed
    /// yet.
    #[must_use]
    pub fn confirmation(&self, admin: PublicKey) -> Option<RosterStatement> {
        let lines: BTreeSet<_> = self
            .valid
            .iter()
            .filter(|record| {
                ![admin, self.root].contains(&record.by)
                    && !matches!(record.statement, RosterStatement::Seen { .. })
                    && !record.is_transient()
                    && !self.revocations.seen.contains(&(admin, record.digest))
            })
            .map(|record| record.digest)
            .collect();

        (self.is_admin(admin) && !lines.is_empty() && size(self.records.values()) < PLENTY)
            .then_some(RosterStatement::Seen { lines })
    }

    /// Returns the hosts that were admitted with a token.
    pub fn admitted_with(
        &self,
        id: Fingerprint,
    ) -> impl Iterator<Item = (&PublicKey, &RosterHost)> {
        self.records
            .values()
            .filter_map(move |record| match &record.statement {
                RosterStatement::Admit { key, token, .. } if *token == Some(id) => {
                    self.hosts.get_key_value(key)
                }
                _ => None,
            })
    }

    /// Returns the other members that were admitted with the same token as a host.
    #[must_use]
    pub fn sharing_token_with(&self, host: PublicKey) -> BTreeMap<&PublicKey, &RosterHost> {
        let tokens = self
            .records
            .values()
            .filter_map(|record| match record.statement {
                RosterStatement::Admit { key, token, .. } if key == host => token,
                _ => None,
            });
        let all = tokens.flat_map(|id| self.admitted_with(id));
        all.filter(|(key, other)| **key != host && other.is_member())
            .collect()
    }

    /// Returns whether `key` is excluded only because admins have revoked each other. In that case
    /// either side could be the attacker.
    #[must_use]
    pub fn is_contested(&self, key: PublicKey) -> bool {
        self.contested.contains(&key)
    }

    /// Returns the hosts that are still members only because the admin who revoked them was itself
    /// revoked.
    pub fn spared(&self) -> impl Iterator<Item = &RosterHost> {
        let all = Revocations::among(self.records.values()).of.into_keys();
        all.filter_map(|key| self.member(key))
    }

    /// Returns whether a record was signed by a current admin, or by a revoked admin before its
    /// revocation.
    #[must_use]
    pub fn is_by_admin(&self, signer: PublicKey, line: Digest) -> bool {
        self.admins.contains(&signer) && self.revocations.spare(signer, line)
    }

    /// Returns whether a record was signed by a current member or admin, or by a revoked one before
    /// its revocation.
    #[must_use]
    pub fn is_by_member(&self, signer: PublicKey, line: Digest) -> bool {
        let is_admitted = self
            .hosts
            .get(&signer)
            .is_some_and(|host| host.role != HostRole::Void);
        is_admitted && self.revocations.spare(signer, line)
    }

    /// Returns whether a record of network policy was in force when the cluster was locked.
    #[must_use]
    pub fn was_kept_at_lock(&self, line: Digest) -> bool {
        self.kept_at_lock.contains(&line)
    }

    /// Public half of the recovery key.
    #[must_use]
    pub fn root(&self) -> PublicKey {
        self.root
    }

    /// All hosts that were ever admitted, except for ephemeral ones that have expired.
    #[must_use]
    pub fn hosts(&self) -> &BTreeMap<PublicKey, RosterHost> {
        &self.hosts
    }

    /// Returns the host with this key, if it is a member or an admin.
    #[must_use]
    pub fn member(&self, key: PublicKey) -> Option<&RosterHost> {
        self.hosts.get(&key).filter(|host| host.is_member())
    }

    /// Returns whether the key is that of an admin.
    #[must_use]
    pub fn is_admin(&self, key: PublicKey) -> bool {
        self.hosts
            .get(&key)
            .is_some_and(|host| host.role == HostRole::Admin)
    }

    /// Returns the members that are admins now.
    pub fn admins(&self) -> impl Iterator<Item = &RosterHost> {
        self.hosts
            .values()
            .filter(|host| host.role == HostRole::Admin)
    }

    /// Returns the peer names of the members.
    #[must_use]
    pub fn names(&self) -> BTreeSet<PeerName> {
        let members = self.hosts.values().filter(|host| host.is_member());
        members.map(|host| host.name).collect()
    }

    /// Returns whether the record with this digest is in force.
    #[must_use]
    pub fn is_in_force(&self, digest: Digest) -> bool {
        self.enforces(digest) || self.valid.iter().any(|record| record.digest == digest)
    }

    /// Returns the digest of the record that has last set the scope and the grants of a host.
    #[must_use]
    pub fn latest_grant(&self, host: PublicKey) -> Option<Digest> {
        let records = self
            .valid
            .iter()
            .filter_map(|record| match record.statement {
                RosterStatement::Admit { key, .. } if key == host => Some((0, record.digest)),
                RosterStatement::Grant { key, serial, .. } if key == host => {
                    Some((serial, record.digest))
                }
                _ => None,
            });
        records.max().map(|(_, digest)| digest)
    }

    /// Returns the digest of a record that disables the password.
    #[must_use]
    pub fn lock_record(&self) -> Option<Digest> {
        let mut records = self.records.values();
        let lock = records.find(|record| {
            matches!(record.statement, RosterStatement::Lock { .. })
                && self.is_in_force(record.digest)
        });
        lock.map(|record| record.digest)
    }

    /// Returns whether a member has this nickname. As in DNS, case and a final dot don't matter.
    #[must_use]
    pub fn has_nickname(&self, nickname: &str) -> bool {
        let canonical = |name: &str| name.trim_end_matches('.').to_lowercase();
        let mut members = self.hosts.values().filter(|host| host.is_member());
        members.any(|host| canonical(&host.nickname) == canonical(nickname))
    }

    /// Returns the peer names of former members, except for names that a current member uses.
    #[must_use]
    pub fn evicted(&self) -> BTreeSet<PeerName> {
        &self.hosts.values().map(|host| host.name).collect() - &self.names()
    }

    /// Returns the keys of all records in the gossip channel.
    #[must_use]
    pub fn keys(&self) -> Keys {
        self.records.keys().copied().collect()
    }

    /// Returns the signed record that has the given key in the gossip channel.
    #[must_use]
    pub fn line(&self, key: u64) -> Option<&str> {
        self.records.get(&key).map(|record| record.line.as_str())
    }
}

/// A host's persistent membership state: its own key, the roster, and the invitations it has
/// issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// Key of this host.
    pub key: SecretKey,
    pub roster: Roster,
    /// Tokens that this host has issued.
    pub invitations: Vec<token::Invitation>,
    /// Whether the roster comes from a backup, and may therefore be missing revocations (control.md
    /// 8.8).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
}

impl Credentials {
    /// Creates credentials without invitations.
    #[must_use]
    pub fn new(key: SecretKey, roster: Roster) -> Self {
        Self {
            key,
            roster,
            invitations: Vec::new(),
            is_restored: false,
        }
    }

    /// Returns this host's entry in the roster; `None` while it waits to be enrolled.
    #[must_use]
    pub fn own(&self) -> Option<&RosterHost> {
        self.roster.hosts.get(&self.key.public())
    }

    /// Returns whether this host authenticates peers by key only, with the password disabled. A
    /// host that is not in the roster keeps using its password.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.roster.is_locked && self.own().is_some()
    }
}
