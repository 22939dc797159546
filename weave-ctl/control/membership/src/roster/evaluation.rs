//! Decides which signed statements are valid (*count*), and from that, who is a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{
    Applicant, Digest, HostRole, PublicKey, Revocations, Roster, RosterHost, RosterStatement,
    SignedStatement, ephemeral, gossip_key,
};

/// Maximum number of rounds for resolving revocations whose signers were themselves revoked.
/// Revocations that are still undecided after that are applied.
const MAX_ROUNDS: usize = 16;

impl Roster {
    /// Returns the records that are valid, assuming that `revocations` are. Each record comes after
    /// the admission of its signer.
    pub(super) fn counting<'a>(
        root: PublicKey,
        records: &'a [Arc<SignedStatement>],
        revocations: &Revocations,
    ) -> Vec<&'a Arc<SignedStatement>> {
        let mut by_signer = BTreeMap::<_, Vec<_>>::new();
        for record in records
            .iter()
            .filter(|record| record.by == root || revocations.spare(record.by, record.digest))
        {
            by_signer.entry(record.by).or_default().push(record);
        }

        let mut found = by_signer.remove(&root).unwrap_or_default();
        let mut next = 0;
        while let Some(admin) = found.get(next).map(|record| record.admits_admin()) {
            if let Some(key) = admin {
                found.extend(by_signer.remove(&key).unwrap_or_default());
            }
            next += 1;
        }

        found
    }

    /// Returns the revocations that remain valid, assuming that `others` are valid.
    fn revocations_left_by(
        root: PublicKey,
        records: &[Arc<SignedStatement>],
        others: &Revocations,
    ) -> Revocations {
        Revocations::among(Self::counting(root, records, others))
    }

    /// Returns the revocations that are certainly valid, and those that are possibly valid. The two
    /// sets differ if admins have revoked each other. This is the alternating fixpoint of Van
    /// Gelder (1989).
    pub(super) fn resolve(
        root: PublicKey,
        records: &[Arc<SignedStatement>],
    ) -> (Revocations, Revocations) {
        let mut sure = Revocations::default();
        for _ in 0..MAX_ROUNDS {
            let possible = Self::revocations_left_by(root, records, &sure);
            let next = Self::revocations_left_by(root, records, &possible);
            let is_stable = next == sure;
            sure = next;
            if is_stable {
                break;
            }
        }

        let possible = Self::revocations_left_by(root, records, &sure);
        (sure, possible)
    }

    /// Builds the roster that follows from `records` in the cluster whose recovery key is `root`.
    pub(super) fn evaluate(root: PublicKey, records: &[Arc<SignedStatement>]) -> Self {
        let mut rooted = Self::counting(root, records, &Revocations::default());
        ephemeral::drop_obsolete(&mut rooted);
        let records: BTreeMap<_, _> = rooted
            .into_iter()
            .filter(|record| record.statement != RosterStatement::Create || record.by == root)
            .map(|record| (gossip_key(record.digest), Arc::clone(record)))
            .collect();
        let sorted: Vec<_> = records.values().cloned().collect();

        // Apply every possibly valid revocation, so that admins who have revoked each other are all
        // excluded.
        let (sure, revocations) = Self::resolve(root, &sorted);
        let valid: Vec<_> = Self::counting(root, &sorted, &revocations)
            .into_iter()
            .cloned()
            .collect();

        let StatementEffects {
            hosts,
            is_locked,
            kept_at_lock,
        } = StatementEffects::of(&valid, &sorted, &revocations);

        let contested = revocations
            .of
            .keys()
            .filter(|key| !sure.of.contains_key(key));
        Self {
            root,
            records,
            contested: contested.copied().collect(),
            revocations,
            admins: valid
                .iter()
                .filter_map(|record| record.admits_admin())
                .collect(),
            valid,
            hosts,
            is_locked,
            kept_at_lock,
        }
    }
}

/// The hosts and the lock state that result from applying a roster's statements.
struct StatementEffects {
    hosts: BTreeMap<PublicKey, RosterHost>,
    is_locked: bool,
    kept_at_lock: BTreeSet<Digest>,
}

impl StatementEffects {
    /// Applies the `valid` records. Then goes through `all` records, so that hosts whose admission
    /// is invalid are listed too.
    fn of(
        valid: &[Arc<SignedStatement>],
        all: &[Arc<SignedStatement>],
        revocations: &Revocations,
    ) -> Self {
        let mut hosts: BTreeMap<PublicKey, RosterHost> = BTreeMap::new();
        let mut is_locked = false;
        let mut kept_at_lock: BTreeSet<Digest> = BTreeSet::new();
        let mut changes = BTreeMap::new();

        for (position, record) in valid.iter().chain(all.iter()).enumerate() {
            let counts = position < valid.len();
            match &record.statement {
                RosterStatement::Admit {
                    key,
                    host,
                    admin,
                    grants,
                    ..
                } => {
                    let role = match (counts, admin) {
                        _ if revocations.of.contains_key(key) => HostRole::Revoked,
                        (true, true) => HostRole::Admin,
                        (true, false) => HostRole::Member,
                        (false, _) => HostRole::Void,
                    };
                    let Applicant { name, nickname } = host.clone();
                    let lease = record.lease();
                    let host = hosts.entry(*key).or_insert(RosterHost {
                        name,
                        nickname,
                        role,
                        lease,
                        grants: grants.clone(),
                    });
                    host.lease = host.lease.max(lease);
                    host.role = host.role.max(role);
                }
                // A lock applies even if its signer was revoked, so that a revocation can never
                // re-enable the password.
                RosterStatement::Lock { keeps } => {
                    is_locked = true;
                    if counts {
                        kept_at_lock.extend(keeps.iter());
                    }
                }
                RosterStatement::Grant {
                    key,
                    serial,
                    change,
                } if counts => {
                    changes.insert((*key, *serial, record.digest), change);
                }
                RosterStatement::Create
                | RosterStatement::Grant { .. }
                | RosterStatement::Expire { .. }
                | RosterStatement::Revoke { .. }
                | RosterStatement::Seen { .. } => {}
            }
        }

        for ((key, ..), change) in changes {
            if let Some(host) = hosts.get_mut(&key) {
                host.grants.apply(change);
            }
        }

        Self {
            hosts,
            is_locked,
            kept_at_lock,
        }
    }
}
