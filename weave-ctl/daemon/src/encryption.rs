//! Holds the network password, and changes it without interrupting connections (see `weave_mesh::passwords`).

use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};

use weave_api::backend::BackendError;
use weave_mesh::ConnId;
use weave_mesh::core::Input;
use weave_mesh::crypto::Password;
use weave_mesh::passwords::{Passwords, Proofs};
use weave_report::password::{PasswordChange, PasswordMatch};
use weave_types::trusted::TrustedSubnets;

use super::core::Daemon;
use crate::options::LaunchOptions;
#[cfg(test)]
use crate::saved_password::SavedPassword;

/// Password and trusted subnets, which determine whether connections are encrypted.
#[derive(Debug, Default)]
pub(crate) struct Encryption {
    /// Accepted passwords, none of them empty; `None` without encryption. A handshake uses those that were valid when
    /// it began.
    passwords: RwLock<Option<Arc<Passwords>>>,
    /// Networks in which only the control connection is encrypted.
    pub(crate) trusted_subnets: TrustedSubnets,
}

impl Encryption {
    #[cfg(test)]
    pub(crate) fn new(password: Option<Password>, trusted_subnets: TrustedSubnets) -> Self {
        let passwords = password.map(|current| SavedPassword::default().starting_with(current));
        Self {
            passwords: RwLock::new(passwords.map(Arc::new)),
            trusted_subnets,
        }
    }

    /// Takes the password out of the options, and saves it for the next start. Without one, the saved password is
    /// removed: `launch` has made sure that the user wants this.
    pub(crate) fn start(options: &mut LaunchOptions) -> Self {
        let saved = &options.saved_password;
        let passwords = options
            .password
            .take()
            .map(|current| saved.starting_with(current));
        let result = match &passwords {
            Some(passwords) => saved.save(passwords),
            None => saved.forget(),
        };
        if let Err(error) = result {
            tracing::warn!("cannot update the saved password: {error}");
        }
        Self {
            passwords: RwLock::new(passwords.map(Arc::new)),
            trusted_subnets: options.trusted_subnets.clone(),
        }
    }

    /// Returns the accepted passwords; `None` if connections are not encrypted.
    #[must_use]
    pub(crate) fn passwords(&self) -> Option<Arc<Passwords>> {
        let passwords = self.passwords.read().unwrap_or_else(PoisonError::into_inner);
        passwords.clone()
    }

    /// Returns whether control connections are encrypted.
    #[must_use]
    pub(crate) fn has_password(&self) -> bool {
        self.passwords().is_some()
    }

    pub(super) fn replace(&self, passwords: Passwords) {
        let mut present = self.passwords.write().unwrap_or_else(PoisonError::into_inner);
        *present = Some(Arc::new(passwords));
    }

    /// Returns whether a connection was made with a password that is still accepted.
    pub(super) fn admits(&self, proofs: Option<&Proofs>) -> bool {
        let (Some(passwords), Some(proofs)) = (self.passwords(), proofs) else {
            return true;
        };
        proofs.remote_has(&passwords.current)
            || passwords.previous.as_ref().is_some_and(|p| proofs.remote_has(p))
    }
}

fn refused<T>(text: impl Into<String>) -> Result<T, BackendError> {
    Err(BackendError::BadRequest(text.into()))
}

impl Daemon {
    /// Starts a change of the password. Returns a text about the hosts that still have to be changed.
    pub(super) fn change_password(&mut self, new: Password) -> Result<String, BackendError> {
        let Some(passwords) = self.encryption.passwords() else {
            return refused(
                "this host was launched without a password: all hosts must be relaunched with one",
            );
        };
        if new.is_empty() {
            return refused("the new password is empty");
        }
        let runs_weave_net = |conn| self.neighbours.get(conn).is_some_and(|n| n.is_weave_net);
        let weave_net_peers: Vec<String> = self
            .neighbours_by_password()
            .filter(|(conn, ..)| runs_weave_net(*conn))
            .map(|(_, name, _)| name)
            .collect();
        if !weave_net_peers.is_empty() {
            return refused(format!(
                "these hosts run Weave Net, which accepts only one password and would be locked out: {}",
                weave_net_peers.join(", ")
            ));
        }
        if new != passwords.current {
            self.encryption.replace(passwords.change_to(new));
            tracing::info!("the password was changed; the previous one is still accepted");
            let all: Vec<ConnId> = self.neighbours.iter().map(|(conn, _)| conn).collect();
            for conn in all {
                self.send_password_proof(conn);
            }
        }
        self.save_passwords()?;
        Ok(PasswordChange::text(self.password_change().as_ref()))
    }

    /// Saves the passwords after a step of their change.
    fn save_passwords(&self) -> Result<(), BackendError> {
        let saved = self
            .encryption
            .passwords()
            .map(|passwords| self.options.saved_password.save(&passwords));
        saved.transpose().map(drop).map_err(|error| {
            BackendError::Internal(format!(
                "the change is in force but cannot be saved, so this host may accept the previous password after a \
                 restart; repeat the command once this is fixed: {error}"
            ))
        })
    }

    /// Ends the change: the previous password is no longer accepted. `force`: also disconnects neighbours that still
    /// use it.
    pub(super) fn finish_password(&mut self, force: bool) -> Result<String, BackendError> {
        let change = self.password_change().filter(|change| change.begun);
        let (Some(passwords), Some(change)) = (self.encryption.passwords(), change) else {
            self.save_passwords()?;
            return Ok("No change of the password is under way on this host.\n".to_owned());
        };
        if !force && !change.is_complete() {
            return refused(format!(
                "{}'weave password finish --force' disconnects them.",
                PasswordChange::text(Some(&change))
            ));
        }
        let others = self.neighbours_by_password();
        let others = others.filter(|(_, _, password_match)| *password_match != PasswordMatch::Same);
        let others: Vec<ConnId> = others.map(|(conn, ..)| conn).collect();
        self.encryption.replace(passwords.finish_change());
        tracing::info!("the previous password is no longer accepted");
        for conn in others {
            self.transport.connections.close(conn);
            let error = "its password is no longer accepted".to_owned();
            self.mesh_input(Input::Closed { conn, error });
        }
        self.save_passwords()?;
        Ok("The previous password is no longer accepted on this host.\n".to_owned())
    }

    /// Rejects a handshake that began before the previous password was revoked and ended after it.
    pub(super) fn reject_handshake(&mut self, dialled: Option<SocketAddr>, remote: SocketAddr) {
        let error = "its password is no longer accepted".to_owned();
        self.mesh_input(match dialled {
            None => Input::AcceptFailed { remote, error },
            Some(target) => Input::DialFailed {
                target,
                error,
                connected: true,
            },
        });
    }

    /// Sends a proof of the current password to a neighbour, unless already sent.
    pub(super) fn send_password_proof(&mut self, conn: ConnId) {
        let is_weave_net = self.neighbours.get(conn).is_none_or(|n| n.is_weave_net);
        let passwords = self.encryption.passwords().filter(|_| !is_weave_net);
        let proofs = self.transport.connections.proofs_mut(conn);
        if let Some((passwords, proofs)) = passwords.zip(proofs)
            && let Some(proof) = proofs.update(&passwords.current)
        {
            self.mesh_input(Input::Password { conn, proof });
        }
    }

    /// Returns each neighbour with its name and how its password compares with that of this host. Empty if this host
    /// has no password.
    fn neighbours_by_password(&self) -> impl Iterator<Item = (ConnId, String, PasswordMatch)> {
        let all = self.mesh.connections_status(self.now()).into_iter();
        all.filter_map(|status| {
            let (conn, (name, nickname)) = status.conn.zip(status.remote)?;
            Some((conn, format!("{name}({nickname})"), self.password_of(conn)?))
        })
    }

    /// Compares a neighbour's password with that of this host.
    pub(super) fn password_of(&self, conn: ConnId) -> Option<PasswordMatch> {
        let (passwords, proofs) = self
            .encryption
            .passwords()
            .zip(self.transport.connections.proofs(conn))?;
        let previous = passwords.previous.as_ref();
        Some(match proofs.remote_has(&passwords.current) {
            true => PasswordMatch::Same,
            false if previous.is_some_and(|password| proofs.remote_has(password)) => PasswordMatch::Previous,
            false => PasswordMatch::Different,
        })
    }

    /// Returns the progress of a password change; `None` if none is in progress here or at a neighbour.
    pub(super) fn password_change(&self) -> Option<PasswordChange> {
        let mut change = PasswordChange {
            begun: self.encryption.passwords()?.previous.is_some(),
            ..PasswordChange::default()
        };
        for (_, name, password_match) in self.neighbours_by_password() {
            match password_match {
                PasswordMatch::Same => {}
                PasswordMatch::Previous => change.previous.push(name),
                PasswordMatch::Different => change.different.push(name),
            }
        }
        (change.begun || !change.is_complete()).then_some(change)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_mesh::crypto::SessionKey;

    use super::*;

    /// A handshake may begin before a password is revoked and end after it.
    #[test]
    fn connections_with_a_revoked_password_are_rejected() {
        let [old, new] = ["old", "new"].map(|text| text.parse::<Password>().unwrap());
        let encryption = Encryption::new(Some(old.clone()), TrustedSubnets::default());
        let proofs = Proofs::new(&SessionKey::new([7; 32]), true, &old);
        assert!(encryption.admits(Some(&proofs)));
        encryption.replace(encryption.passwords().unwrap().change_to(new));
        assert!(encryption.admits(Some(&proofs)));
        encryption.replace(encryption.passwords().unwrap().finish_change());
        assert!(!encryption.admits(Some(&proofs)));
        assert!(Encryption::default().admits(None));
    }
}
