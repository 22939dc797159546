//! Signed confirmations that other hosts enforce a revocation (wire.md 13.8).
//!
//! # Invariants
//! - A host confirms only a revocation that is in force on that host and saved to its disk.
//! - A confirmation is attributed to the key that signed it, not to the host that delivered it.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use weave_membership::roster::{Digest, PublicKey, SignaturePurpose};
use weave_mesh::channel::ChannelContext;

use super::HostTrust;

/// Number of revocations whose confirmations are kept.
const MAX_REVOCATIONS: usize = 16;

/// Message about the revocation with this digest. The sender signs it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub(super) enum ConfirmationMessage {
    Ask { revocation: Digest },
    Confirm { revocation: Digest },
}

/// The revocations that this host has most recently asked about, oldest first, each with the keys
/// that have confirmed it.
#[derive(Default)]
pub(super) struct RevocationConfirmations(VecDeque<(Digest, BTreeSet<PublicKey>)>);

impl RevocationConfirmations {
    fn of(&mut self, revocation: Digest) -> Option<&mut BTreeSet<PublicKey>> {
        let found = self.0.iter_mut().find(|(digest, _)| *digest == revocation);
        found.map(|(_, keys)| keys)
    }

    /// Returns the keys that have confirmed a revocation, and accepts further confirmations of it
    /// from now on.
    fn collect(&mut self, revocation: Digest) -> BTreeSet<PublicKey> {
        if let Some(keys) = self.of(revocation) {
            return keys.clone();
        }

        if self.0.len() == MAX_REVOCATIONS {
            self.0.pop_front();
        }
        self.0.push_back((revocation, BTreeSet::new()));
        BTreeSet::new()
    }
}

impl HostTrust {
    /// Sends a confirmation request to each member that has not yet confirmed the revocation of
    /// `key`. Returns their nicknames, or `None` if the key is not revoked.
    pub(crate) fn ask_for_confirmations(
        &mut self,
        out: &mut dyn ChannelContext,
        key: PublicKey,
    ) -> Option<Vec<String>> {
        let ours = self.credentials()?.clone();
        let revocation = ours.roster.proof_of_revocation(key)?.digest;
        let confirmed = self.confirmations.collect(revocation);
        let question = ours.key.sign(
            SignaturePurpose::Confirmation,
            &ConfirmationMessage::Ask { revocation },
        );

        let mut unconfirmed = Vec::new();
        for (key, host) in ours.roster.hosts() {
            if host.is_member() && *key != ours.key.public() && !confirmed.contains(key) {
                // Ignore a missing route. The next call asks that host again.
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
                if self.is_on_disk && ours.roster.enforces(revocation) {
                    let answer = ours.key.sign(
                        SignaturePurpose::Confirmation,
                        &ConfirmationMessage::Confirm { revocation },
                    );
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
