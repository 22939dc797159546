//! Admissions of ephemeral hosts, which leave the roster without a trace (wire.md 13.7).
//!
//! Each admin numbers the ephemeral admissions that it signs, and publishes an *expiry* record that
//! says which numbers have expired. Each expiry replaces the admin's previous one, and expired
//! admissions are dropped.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Applicant, Fingerprint, PublicKey, Roster, RosterHost, RosterStatement, SignedStatement,
};

/// Terms on which an ephemeral host is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// Sequence number among the ephemeral admissions that the same admin has signed.
    pub serial: u64,
    /// Number of seconds that the host can be silent before it is removed.
    pub absence: u32,
}

/// Admission of an ephemeral host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    pub terms: LeaseTerms,
    /// Admin that signed the admission and acts as the host's lease server.
    pub lease_server: PublicKey,
}

impl Lease {
    /// Returns how long the host can be silent before it is removed.
    #[must_use]
    pub fn absence(&self) -> Duration {
        Duration::from_secs(self.terms.absence.into())
    }
}

impl SignedStatement {
    pub(super) fn lease(&self) -> Option<Lease> {
        let RosterStatement::Admit {
            ephemeral,
            admin: false,
            ..
        } = self.statement
        else {
            return None;
        };

        Some(Lease {
            terms: ephemeral?,
            lease_server: self.by,
        })
    }

    /// Returns whether the record will eventually be dropped from the roster. Other records must
    /// not refer to such a record.
    pub(super) fn is_transient(&self) -> bool {
        self.lease().is_some() || matches!(self.statement, RosterStatement::Expire { .. })
    }

    /// Returns a value that is greater for a later expiry of the same admin; `None` for other
    /// records.
    fn expiry_rank(&self) -> Option<impl Ord + use<>> {
        let RosterStatement::Expire { below, except } = &self.statement else {
            return None;
        };
        Some((*below, Reverse(except.len()), self.digest))
    }
}

/// Latest expiry of each admin.
struct LatestExpiries<'a>(BTreeMap<PublicKey, &'a SignedStatement>);

impl<'a> LatestExpiries<'a> {
    fn among(records: impl Iterator<Item = &'a Arc<SignedStatement>>) -> Self {
        let mut latest = BTreeMap::<_, &SignedStatement>::new();
        for record in records.filter(|record| record.expiry_rank().is_some()) {
            let known = latest.entry(record.by).or_insert(record);
            if record.expiry_rank() > known.expiry_rank() {
                *known = record;
            }
        }

        Self(latest)
    }

    fn is_obsolete(&self, record: &SignedStatement) -> bool {
        let Some(latest) = self.0.get(&record.by) else {
            return false;
        };

        match (&latest.statement, record.lease()) {
            (RosterStatement::Expire { below, except }, Some(Lease { terms, .. })) => {
                terms.serial < *below && !except.contains(&terms.serial)
            }
            _ => record.expiry_rank().is_some() && record.digest != latest.digest,
        }
    }
}

/// Removes the admissions that have expired, and the expiries that later ones replace.
pub(super) fn drop_obsolete(records: &mut Vec<&Arc<SignedStatement>>) {
    let expiries = LatestExpiries::among(records.clone().into_iter());
    records.retain(|record| !expiries.is_obsolete(record));
}

impl Roster {
    /// Returns the ephemeral members that an admin has admitted.
    pub fn lessees(&self, admin: PublicKey) -> impl Iterator<Item = (PublicKey, Lease)> {
        let members = self.hosts.iter().filter(|(_, host)| host.is_member());
        let leases = members.filter_map(|(key, host)| Some((*key, host.lease?)));
        leases.filter(move |(_, lease)| lease.lease_server == admin)
    }

    /// Returns the lease server of an ephemeral host; `None` for a permanent host.
    #[must_use]
    pub fn lease_server_of(&self, host: &RosterHost) -> Option<&RosterHost> {
        self.hosts.get(&host.lease?.lease_server)
    }

    /// Returns the next unused sequence number for the ephemeral admissions of `admin`.
    #[must_use]
    pub fn next_serial(&self, admin: PublicKey) -> u64 {
        let signed = self.records.values().filter(|record| record.by == admin);
        let next = signed.filter_map(|record| match record.statement {
            RosterStatement::Expire { below, .. } => Some(below),
            _ => Some(record.lease()?.terms.serial.saturating_add(1)),
        });
        next.max().unwrap_or_default()
    }

    /// Returns the statement with which `admin` removes the ephemeral hosts that have the given
    /// `keys`.
    #[must_use]
    pub fn expiry(&self, admin: PublicKey, keys: &[PublicKey]) -> RosterStatement {
        let keys: BTreeSet<_> = keys.iter().collect();
        let leases = self
            .records
            .values()
            .filter(|record| record.by == admin)
            .filter(|record| match &record.statement {
                RosterStatement::Admit { key, .. } => !keys.contains(key),
                _ => false,
            })
            .filter_map(|record| record.lease());

        RosterStatement::Expire {
            below: self.next_serial(admin),
            except: leases.map(|lease| lease.terms.serial).collect(),
        }
    }

    /// Checks whether the admission that a host presents in `chain` has expired. If so, returns the
    /// key of its lease server, the ID of the token that it joined with, and its name and nickname.
    #[must_use]
    pub fn expired_admission(
        &self,
        host_key: PublicKey,
        chain: &[String],
    ) -> Option<(PublicKey, Fingerprint, Applicant)> {
        let expiries = LatestExpiries::among(self.records.values());

        // Decode only the first line, which is the host's own admission, to limit the work that a
        // stranger can cause.
        let record = SignedStatement::decode(chain.first()?)?;
        match &record.statement {
            RosterStatement::Admit {
                key, host, token, ..
            } if *key == host_key && expiries.is_obsolete(&record) => {
                Some((record.by, (*token)?, host.clone()))
            }
            _ => None,
        }
    }
}
