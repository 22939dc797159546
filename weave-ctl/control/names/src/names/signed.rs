//! DNS entries in a cluster with host keys. This module signs and verifies entries (wire.md 13.10),
//! and applies the `NameAuthority` that decides which of them may answer queries (control.md 2.10).
//! A cluster is *locked* once it requires host keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weave_membership::members::Members;
use weave_mesh::channel::ChannelContext;
use weave_mesh::signing::{MemberKeys as _, Signature, SignedSubject};
use weave_types::Now;
use weave_types::name::PeerName;

use super::{Ids, Names, ReceivedDnsEntry, is_internal};
use crate::authority::{NameAuthority, NameRefusal};
use crate::entry::{DnsEntryId, DnsEntryState, MAX_VERSION};
use crate::versions::signed_bytes;

/// Keys of a locked cluster, and the signatures of the stored entries.
#[derive(Debug)]
pub(super) struct EntrySignatures {
    members: Arc<Members>,
    /// Signature of each entry's current state. This host's own entries are signed when they are
    /// first sent.
    signatures: BTreeMap<Arc<DnsEntryId>, Signature>,
}

impl Names {
    /// Sets the members of a locked cluster. Returns true if entries were dropped, which neighbours
    /// have to send again.
    pub fn set_members(&mut self, out: &mut dyn ChannelContext, members: Arc<Members>) -> bool {
        if let Some(signed) = &mut self.signed {
            signed.members = members;
            return false;
        }

        let signatures = BTreeMap::new();
        self.signed = Some(EntrySignatures {
            members,
            signatures,
        });
        self.pending.clear();

        let others: Vec<_> = self
            .by_origin
            .keys()
            .copied()
            .filter(|peer| *peer != self.local_peer)
            .collect();
        for peer in &others {
            self.forget(out.now(), *peer);
        }

        let own: Ids = self.own().cloned().collect();
        let state = self.first_state(out);
        for id in &own {
            self.set(id, state, Now::ZERO);
        }
        self.announce(out, own);

        !others.is_empty()
    }

    /// Returns whether only signed entries are accepted.
    pub(crate) fn is_locked(&self) -> bool {
        self.signed.is_some()
    }

    /// Returns the state of a new entry. With host keys, the version starts at the current time in
    /// milliseconds, so that it beats any old tombstone for the same entry that another peer may
    /// have kept.
    pub(super) fn first_state(&self, out: &dyn ChannelContext) -> DnsEntryState {
        let milliseconds = out.unix_now().unsigned_abs().saturating_mul(1000);
        DnsEntryState {
            version: if self.is_locked() {
                milliseconds & MAX_VERSION
            } else {
                0
            },
            tombstone: 0,
        }
    }

    /// Returns whether a received entry may be merged. The signature is verified only if the entry
    /// would change something.
    pub(super) fn is_acceptable(&self, received: &ReceivedDnsEntry) -> bool {
        let ReceivedDnsEntry {
            id,
            state,
            signature,
            ..
        } = received;
        let Some(EntrySignatures { members, .. }) = &self.signed else {
            return true;
        };

        let is_old = self
            .state(id)
            .is_some_and(|known| known == *state || known.is_later_than(*state));
        is_old
            || members.accepts(
                id.origin(),
                SignedSubject::Name,
                &signed_bytes(id, *state),
                signature.as_ref(),
            )
    }

    /// Notes the signature of a stored entry's current state.
    pub(super) fn keep_signature(&mut self, id: &Arc<DnsEntryId>, signature: Option<Signature>) {
        if let Some((signed, signature)) = self.signed.as_mut().zip(signature) {
            signed.signatures.insert(Arc::clone(id), signature);
        }
    }

    pub(super) fn drop_signature(&mut self, id: &DnsEntryId) {
        if let Some(signed) = &mut self.signed {
            signed.signatures.remove(id);
        }
    }

    /// Returns the signature of a stored entry; `None` unless the cluster is locked.
    pub(crate) fn signature(
        &mut self,
        id: &Arc<DnsEntryId>,
        state: DnsEntryState,
    ) -> Option<Signature> {
        let EntrySignatures {
            members,
            signatures,
        } = self.signed.as_mut()?;

        if id.origin() == self.local_peer && !signatures.contains_key(id) {
            signatures.insert(
                Arc::clone(id),
                members.sign(SignedSubject::Name, &signed_bytes(id, state)),
            );
        }

        signatures.get(id).copied()
    }

    /// Sets the rules for which names each host may register, and marks the affected answers as
    /// changed.
    pub fn set_authority(&mut self, authority: NameAuthority) {
        let changed = match &self.authority {
            Some(earlier) => authority.changed_since(earlier),
            None => {
                let retained = self.retained.keys().map(|id| id.origin());
                self.by_origin
                    .keys()
                    .copied()
                    .chain(retained)
                    .collect::<BTreeSet<_>>()
            }
        };
        self.authority = Some(authority);

        let current = changed
            .iter()
            .filter_map(|origin| self.by_origin.get(origin))
            .flatten();
        let retained = self
            .retained
            .keys()
            .filter(|id| changed.contains(&id.origin()));
        let affected: Vec<_> = current.chain(retained).cloned().collect();
        for id in affected {
            self.mark_answer_changed(&id);
        }
    }

    /// Returns the rules for which names each host may register; `None` if there are no
    /// restrictions.
    #[must_use]
    pub fn authority(&self) -> Option<&NameAuthority> {
        self.authority.as_ref()
    }

    /// Returns whether an entry may be used to answer queries. This host's own entries always may.
    pub(super) fn counts(&self, id: &DnsEntryId) -> bool {
        id.origin() == self.local_peer
            || is_internal(id)
            || self
                .authority
                .as_ref()
                .is_none_or(|authority| authority.check(id, &self.domain).is_ok())
    }

    /// Returns whether an entry may also resolve to `address`, an IPv6 address derived from its
    /// IPv4 address.
    #[must_use]
    pub fn may_lead_to(&self, id: &DnsEntryId, address: IpAddr) -> bool {
        id.origin() == self.local_peer
            || self
                .authority
                .as_ref()
                .is_none_or(|authority| authority.check_address(id.origin(), address).is_ok())
    }

    /// Returns the names of a host that `authority` refuses, with the reasons.
    pub fn refused<'a>(
        &'a self,
        authority: &'a NameAuthority,
        host: PeerName,
    ) -> impl Iterator<Item = (&'a DnsEntryId, NameRefusal)> {
        self.of_origin(host)
            .filter(|(id, state)| state.is_live() && !is_internal(id))
            .filter_map(|(id, _)| Some((&**id, authority.check(id, &self.domain).err()?)))
    }
}
