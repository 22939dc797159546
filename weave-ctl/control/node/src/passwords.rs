//! Password of the cluster, and its change without interrupting connections (see
//! `weave_membership::passwords`).
//!
//! # States
//! A host has *no password*, *one password*, or is *changing* it and accepts the previous one too,
//! until the user finishes the change.
//!
//! # Invariants
//! - No change begins without a password, or while a neighbour runs Weave Net.
//! - A change finishes only when it is complete, or by force, which disconnects the neighbours that
//!   don't have the new password.

use std::collections::BTreeMap;

use weave_api_types::password::{PasswordChange, PasswordMatch};
use weave_api_types::v1::cluster::PasswordFinished;
use weave_membership::passwords::{PasswordProofs, Passwords};
use weave_membership::roster::{PublicKey, SecretKey};
use weave_mesh::ConnId;
use weave_mesh::crypto::Password;
use weave_mesh::handshake::Dialect;
use weave_mesh::handshake::PeerFeatures;
use weave_mesh::message::PasswordProof;

use crate::RequestError;

/// Reason why a connection with the previous password is closed.
pub(crate) const REVOKED: &str = "its password is no longer accepted";

/// Other end of an encrypted connection.
struct KeyringPeer {
    /// Name of the peer for messages to the user, as `NAME(NICKNAME)`.
    label: String,
    is_weave_net: bool,
    proofs: PasswordProofs,
    /// Whether the peer has been sent the proof of this host's key.
    knows_key: bool,
}

/// Passwords of this host, and what is known about those of its neighbours.
pub(crate) struct Keyring {
    /// Accepted passwords, none of them empty; `None` without encryption.
    passwords: Option<Passwords>,
    remotes: BTreeMap<ConnId, KeyringPeer>,
}

impl Keyring {
    pub(crate) fn new(passwords: Option<Passwords>) -> Self {
        Self {
            passwords,
            remotes: BTreeMap::new(),
        }
    }

    pub(crate) fn passwords(&self) -> Option<&Passwords> {
        self.passwords.as_ref()
    }

    /// Adds a connection. Returns `false` if its password was revoked during the handshake.
    pub(crate) fn admit(
        &mut self,
        conn: ConnId,
        features: &PeerFeatures,
        proofs: Option<PasswordProofs>,
    ) -> bool {
        let Some(proofs) = proofs else { return true };
        let remote = KeyringPeer {
            label: format!("{}({})", features.name, features.nickname),
            is_weave_net: features.dialect() == Dialect::WeaveNet,
            proofs,
            knows_key: false,
        };

        let is_accepted = self.compare(&remote) != PasswordMatch::Different;
        self.remotes.extend(is_accepted.then_some((conn, remote)));
        is_accepted
    }

    pub(crate) fn remove(&mut self, conn: ConnId) {
        self.remotes.remove(&conn);
    }

    /// Handles a neighbour's proof of its current password.
    pub(crate) fn receive(&mut self, conn: ConnId, proof: PasswordProof) {
        self.remotes
            .entry(conn)
            .and_modify(|remote| remote.proofs.receive(proof));
    }

    /// Returns the proof of the current password for a neighbour, unless it has one already.
    pub(crate) fn take_proof(&mut self, conn: ConnId) -> Option<PasswordProof> {
        let remote = self
            .remotes
            .get_mut(&conn)
            .filter(|remote| !remote.is_weave_net)?;
        remote.proofs.update(&self.passwords.as_ref()?.current)
    }

    /// Returns the proof of this host's key for a neighbour, unless it has one already.
    pub(crate) fn take_key_proof(&mut self, conn: ConnId, key: &SecretKey) -> Option<String> {
        let remote = self
            .remotes
            .get_mut(&conn)
            .filter(|remote| !remote.is_weave_net)?;
        (!std::mem::replace(&mut remote.knows_key, true)).then(|| remote.proofs.prove_key(key))
    }

    /// Returns the host key that a neighbour has proved.
    pub(crate) fn proved_key(&self, conn: ConnId, proof: &str) -> Option<PublicKey> {
        self.remotes.get(&conn)?.proofs.proved_key(proof)
    }

    fn compare(&self, remote: &KeyringPeer) -> PasswordMatch {
        match &self.passwords {
            Some(passwords) if remote.proofs.remote_has(&passwords.current) => PasswordMatch::Same,
            Some(passwords)
                if passwords
                    .previous
                    .as_ref()
                    .is_some_and(|previous| remote.proofs.remote_has(previous)) =>
            {
                PasswordMatch::Previous
            }
            _ => PasswordMatch::Different,
        }
    }

    /// Compares a neighbour's password with that of this host.
    pub(crate) fn password_of(&self, conn: ConnId) -> Option<PasswordMatch> {
        Some(self.compare(self.remotes.get(&conn)?))
    }

    /// Starts a change. Returns the connections that need a new proof.
    pub(crate) fn change(&mut self, new: Password) -> Result<Vec<ConnId>, RequestError> {
        let Some(passwords) = &mut self.passwords else {
            return Err(RequestError::bad(
                "this host was launched without a password: all hosts must be relaunched with one",
            ));
        };
        if new.is_empty() {
            return Err(RequestError::bad("the new password is empty"));
        }

        let weave_net: Vec<&str> = self
            .remotes
            .values()
            .filter(|remote| remote.is_weave_net)
            .map(|remote| remote.label.as_str())
            .collect();
        if !weave_net.is_empty() {
            return Err(RequestError::BadRequest(format!(
                "these hosts run Weave Net, which accepts only one password and would be locked out: {}",
                weave_net.join(", ")
            )));
        }

        if new != passwords.current {
            *passwords = passwords.change_to(new);
            tracing::info!("the password was changed; the previous one is still accepted");
        }
        Ok(self.remotes.keys().copied().collect())
    }

    /// Ends a change. Returns the outcome, and the connections to close: with `force`, those of
    /// neighbours that still have another password.
    pub(crate) fn finish(
        &mut self,
        force: bool,
    ) -> Result<(PasswordFinished, Vec<ConnId>), RequestError> {
        let Some(change) = self.progress().filter(|change| change.begun) else {
            return Ok((PasswordFinished { changed: false }, Vec::new()));
        };
        if !force && !change.is_complete() {
            let text = PasswordChange::text(Some(&change));
            return Err(RequestError::BadRequest(format!(
                "{text}'weave password finish --force' disconnects them."
            )));
        }

        let others = self
            .remotes
            .keys()
            .copied()
            .filter(|conn| self.password_of(*conn) != Some(PasswordMatch::Same))
            .collect();
        self.passwords = self.passwords.as_ref().map(Passwords::finish_change);
        tracing::info!("the previous password is no longer accepted");
        Ok((PasswordFinished { changed: true }, others))
    }

    /// Returns the progress of a change; `None` if none is in progress here or at a neighbour.
    pub(crate) fn progress(&self) -> Option<PasswordChange> {
        let change = PasswordChange {
            begun: self.passwords.as_ref()?.previous.is_some(),
            previous: self.labels_with(PasswordMatch::Previous),
            different: self.labels_with(PasswordMatch::Different),
        };
        (change.begun || !change.is_complete()).then_some(change)
    }

    /// Returns the sorted names of the neighbours for which comparing their password with this
    /// host's gives `wanted`.
    fn labels_with(&self, wanted: PasswordMatch) -> Vec<String> {
        let mut labels: Vec<String> = self
            .remotes
            .values()
            .filter(|remote| self.compare(remote) == wanted)
            .map(|remote| remote.label.clone())
            .collect();
        labels.sort();
        labels
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_mesh::crypto::SessionKey;
    use weave_types::name::PeerName;

    use super::*;

    /// A handshake may begin before a password is revoked and end after it.
    #[test]
    fn connections_with_a_revoked_password_are_rejected() {
        let [old, new] = ["old", "new"].map(|text| text.parse::<Password>().unwrap());
        let features = PeerFeatures {
            name: PeerName::from_u64(2).unwrap(),
            nickname: String::new(),
            uid: 2,
            conn_id: 0,
            short_id: None,
            trusted: false,
            overlays: None,
            extra: [(
                weave_mesh::channel::FEATURE_IMPLEMENTATION.to_owned(),
                String::new(),
            )]
            .into(),
        };

        let proofs = || Some(PasswordProofs::new(&SessionKey::new([7; 32]), true, &old));
        let mut keyring = Keyring::new(Some(Passwords {
            current: old.clone(),
            previous: None,
        }));

        assert!(keyring.admit(ConnId(1), &features, proofs()));
        keyring.change(new).unwrap();
        assert!(keyring.admit(ConnId(2), &features, proofs()));

        assert!(keyring.finish(false).is_err());
        assert_eq!(keyring.finish(true).unwrap().1, [1, 2].map(ConnId));
        assert!(!keyring.admit(ConnId(3), &features, proofs()));

        assert!(Keyring::new(None).admit(ConnId(4), &features, None));
    }
}
