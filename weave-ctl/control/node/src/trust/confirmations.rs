//! Signed confirmations that other hosts enforce a change of the roster (wire.md 13.8).
//!
//! # Invariants
//! - A host confirms only a record that is in force on that host and saved to its disk.
//! - A confirmation is attributed to the key that signed it, not to the host that delivered it.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use weave_membership::roster::{Digest, PublicKey, SignaturePurpose};
use weave_mesh::channel::ChannelContext;

use super::HostTrust;

/// Number of records whose confirmations are kept.
const MAX_RECORDS: usize = 16;

/// Message about the record with this digest, which need not be a revocation. The sender signs it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub(super) enum ConfirmationMessage {
    Ask { revocation: Digest },
    Confirm { revocation: Digest },
}

/// The records that this host has most recently asked about, oldest first, each with the keys
/// that have confirmed it.
#[derive(Default)]
pub(super) struct RecordConfirmations(VecDeque<(Digest, BTreeSet<PublicKey>)>);

impl RecordConfirmations {
    fn of(&mut self, record: Digest) -> Option<&mut BTreeSet<PublicKey>> {
        let found = self.0.iter_mut().find(|(digest, _)| *digest == record);
        found.map(|(_, keys)| keys)
    }

    /// Returns the keys that have confirmed a record, and accepts further confirmations of it from
    /// now on.
    fn collect(&mut self, record: Digest) -> BTreeSet<PublicKey> {
        if let Some(keys) = self.of(record) {
            return keys.clone();
        }

        if self.0.len() == MAX_RECORDS {
            self.0.pop_front();
        }
        self.0.push_back((record, BTreeSet::new()));
        BTreeSet::new()
    }
}

/// Change of the roster that a command has made.
#[derive(Debug, Clone, Copy)]
pub enum RosterChange {
    Revocation(PublicKey),
    /// The latest change of the scope or grants of a host.
    Grant(PublicKey),
    Lock,
}

impl HostTrust {
    /// Sends a confirmation request to each member that has not yet confirmed a change. Returns
    /// their nicknames, or `None` if the change is not in force.
    pub(crate) fn ask_for_confirmations(
        &mut self,
        out: &mut dyn ChannelContext,
        change: RosterChange,
    ) -> Option<Vec<String>> {
        let ours = self.credentials()?.clone();
        let revocation = match change {
            RosterChange::Revocation(key) => ours.roster.proof_of_revocation(key)?.digest,
            RosterChange::Grant(key) => ours.roster.latest_grant(key)?,
            RosterChange::Lock => ours.roster.lock_record()?,
        };
        let confirmed = self.confirmations.collect(revocation);
        let question = ours.key.sign(
            SignaturePurpose::Confirmation,
            &ConfirmationMessage::Ask { revocation },
        );

        let mut unconfirmed = Vec::new();
        for (key, host) in ours.roster.hosts() {
            if host.is_member() && *key != ours.key.public() && !confirmed.contains(key) {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the next call asks that host again"
                )]
                let _ = out.unicast(host.name, question.clone().into());
                unconfirmed.push(host.nickname.clone());
            }
        }

        unconfirmed.sort();
        Some(unconfirmed)
    }

    pub(super) fn on_confirmation_message(
        &mut self,
        out: &mut dyn ChannelContext,
        signer: PublicKey,
        message: ConfirmationMessage,
    ) {
        let Some(ours) = self.credentials().cloned() else {
            return;
        };
        let Some(sender) = ours.roster.member(signer) else {
            return;
        };

        match message {
            ConfirmationMessage::Ask { revocation } => {
                if self.is_on_disk && ours.roster.is_in_force(revocation) {
                    let answer = ours.key.sign(
                        SignaturePurpose::Confirmation,
                        &ConfirmationMessage::Confirm { revocation },
                    );
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "without an answer, the host asks again"
                    )]
                    let _ = out.unicast(sender.name, answer.into());
                }
            }
            ConfirmationMessage::Confirm { revocation } => {
                if let Some(keys) = self.confirmations.of(revocation) {
                    keys.insert(signer);
                }
            }
        }
    }
}
