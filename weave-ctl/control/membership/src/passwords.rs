//! Change of the cluster's password: hosts accept the new and the previous password, and tell their
//! neighbours which one they use.
//!
//! Existing connections keep their keys. Each end of an encrypted connection sends a proof whenever
//! its password changes, so that each host knows which neighbours have the new password.

use ring::hmac;
use serde::{Deserialize, Serialize};

use super::roster::{Hex, PublicKey, SecretKey, SignaturePurpose};
use weave_mesh::crypto::{Password, SessionKey};
use weave_mesh::message::PasswordProof;
use weave_mesh::secrets::with_wiped_stack;

/// Passwords with which a host accepts connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Passwords {
    /// Password that the host itself uses.
    pub current: Password,
    /// Previous password during a change: accepted from others, and tried if the current one is
    /// refused.
    pub previous: Option<Password>,
}

impl Passwords {
    /// Returns the passwords after a change to `new`. A second change before the first has finished
    /// is treated as a correction: the original password, which all hosts still share, stays the
    /// previous one. If `new` is that original password, the two passwords swap places.
    #[must_use]
    pub fn change_to(&self, new: Password) -> Self {
        let shared = self.previous.as_ref().filter(|previous| **previous != new);
        Self {
            previous: Some(shared.unwrap_or(&self.current).clone()),
            current: new,
        }
    }

    /// Returns the passwords after the end of a change.
    #[must_use]
    pub fn finish_change(&self) -> Self {
        Self {
            current: self.current.clone(),
            previous: None,
        }
    }
}

fn proof_of(password: &Password, session: &SessionKey, by_dialler: bool) -> PasswordProof {
    let parts = [
        b"weave password\0",
        session.as_bytes().as_slice(),
        end(by_dialler),
    ];
    PasswordProof::from_bytes(with_wiped_stack(|| {
        hmac_sha256(password.as_bytes(), &parts)
    }))
}

/// Returns the proof that one end of a key exchange knows `password`. `binding` is keying material
/// exported from TLS, which ties the proof to that exchange (wire.md 14.2).
#[must_use]
pub fn exchange_proof(password: &Password, binding: &[u8; 32]) -> Hex<32> {
    let parts: [&[u8]; 2] = [b"weave session\0", binding];
    Hex(with_wiped_stack(|| {
        hmac_sha256(password.as_bytes(), &parts)
    }))
}

fn end(is_dialler: bool) -> &'static [u8] {
    if is_dialler { b"dialler" } else { b"dialled" }
}

/// Value that identifies one end of one connection. That end signs it to prove its host key
/// (wire.md 13.5).
#[derive(PartialEq, Serialize, Deserialize)]
struct ConnectionEnd {
    connection: Hex<32>,
}

/// Password proofs of both ends of an encrypted connection.
#[derive(Debug)]
pub struct PasswordProofs {
    session: SessionKey,
    outbound: bool,
    ours: PasswordProof,
    theirs: PasswordProof,
}

impl PasswordProofs {
    /// Creates the proofs of a new connection, for which both ends have used `password`.
    /// `outbound`: this peer dialled.
    #[must_use]
    pub fn new(session: &SessionKey, outbound: bool, password: &Password) -> Self {
        Self {
            ours: proof_of(password, session, outbound),
            theirs: proof_of(password, session, !outbound),
            session: session.clone(),
            outbound,
        }
    }

    /// Returns the proof to send after the local password has changed to `password`; `None` if the
    /// remote already knows that this host uses that password.
    pub fn update(&mut self, password: &Password) -> Option<PasswordProof> {
        let proof = proof_of(password, &self.session, self.outbound);
        (std::mem::replace(&mut self.ours, proof) != proof).then_some(proof)
    }

    /// Stores the remote's proof without checking it, because this host may not have that password
    /// yet.
    pub fn receive(&mut self, proof: PasswordProof) {
        self.theirs = proof;
    }

    /// Returns whether the remote uses this password.
    #[must_use]
    pub fn remote_has(&self, password: &Password) -> bool {
        self.theirs == proof_of(password, &self.session, !self.outbound)
    }

    fn end(&self, is_dialler: bool) -> ConnectionEnd {
        ConnectionEnd {
            connection: Hex(with_wiped_stack(|| {
                hmac_sha256(self.session.as_bytes(), &[b"weave key\0", end(is_dialler)])
            })),
        }
    }

    /// Returns the proof that this end has a host key.
    #[must_use]
    pub fn prove_key(&self, key: &SecretKey) -> String {
        key.sign(SignaturePurpose::Connection, &self.end(self.outbound))
    }

    /// Returns the host key that the remote has proved; `None` if the proof is invalid, or for
    /// another connection.
    #[must_use]
    pub fn proved_key(&self, proof: &str) -> Option<PublicKey> {
        let is_theirs = serde_json::from_str(proof)
            .is_ok_and(|end: ConnectionEnd| end == self.end(!self.outbound));
        if is_theirs {
            SignaturePurpose::Connection.signer(proof)
        } else {
            None
        }
    }
}

/// Computes HMAC-SHA256 (RFC 2104) of the concatenated parts.
fn hmac_sha256(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    for part in parts.iter() {
        context.update(part);
    }

    context
        .sign()
        .as_ref()
        .try_into()
        .unwrap_or_else(|_| unreachable!("SHA-256 has 32 bytes"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::unhex;

    use super::*;

    fn password(text: &str) -> Password {
        text.parse().unwrap()
    }

    fn passwords(current: &str, previous: Option<&str>) -> Passwords {
        Passwords {
            current: password(current),
            previous: previous.map(password),
        }
    }

    /// RFC 4231, test cases 2, 3 and 6.
    #[test]
    fn hmac() {
        for (key, parts, code) in [
            (
                b"Jefe".to_vec(),
                [b"what do ya want ".to_vec(), b"for nothing?".to_vec()],
                "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843",
            ),
            (
                vec![0xaa; 20],
                [vec![0xdd; 50], Vec::new()],
                "773ea91e36800e46854db8ebd09181a72959098b3ef8c122d9635514ced565fe",
            ),
            (
                vec![0xaa; 131],
                [
                    b"Test Using Larger Than Block-Size Key - Hash Key First".to_vec(),
                    Vec::new(),
                ],
                "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54",
            ),
        ] {
            let parts = parts.each_ref().map(Vec::as_slice);
            assert_eq!(hmac_sha256(&key, &parts).to_vec(), unhex(code));
        }
    }

    #[test]
    fn changes() {
        let started = passwords("old", None).change_to(password("typo"));
        assert_eq!(started, passwords("typo", Some("old")));

        let corrected = started.change_to(password("new"));
        assert_eq!(corrected, passwords("new", Some("old")));
        assert_eq!(corrected.finish_change(), passwords("new", None));

        // Hosts that were launched with the new password are still admitted.
        let taken_back = corrected.change_to(password("old"));
        assert_eq!(taken_back, passwords("old", Some("new")));
    }

    #[test]
    fn each_end_learns_which_password_the_other_has() {
        let old = password("old");
        let new = password("new");
        let session = SessionKey::new([7; 32]);
        let ends = || [true, false].map(|outbound| PasswordProofs::new(&session, outbound, &old));
        let [mut a, mut b] = ends();

        assert!(a.remote_has(&old) && b.remote_has(&old) && !a.remote_has(&new));
        assert_eq!(a.update(&old), None, "the connection itself says so");

        let proof = a.update(&new).unwrap();
        assert_eq!(a.update(&new), None, "once is enough");
        b.receive(proof);
        assert!(b.remote_has(&new) && !b.remote_has(&old));
        assert!(a.remote_has(&old));

        // An attacker without the new password gains nothing by reflecting the proof or replaying
        // it elsewhere.
        a.receive(proof);
        assert!(!a.remote_has(&new));
        let mut elsewhere = PasswordProofs::new(&SessionKey::new([8; 32]), false, &old);
        elsewhere.receive(proof);
        assert!(!elsewhere.remote_has(&new));

        a.receive(b.update(&new).unwrap());
        assert!(a.remote_has(&new));
        assert_eq!(format!("{proof:?}"), "Proof(..)");
    }

    /// Checks the proofs against the test vectors in wire.md B.6, which use the session key from
    /// B.1.
    #[test]
    fn vectors_of_the_specification() {
        let session = unhex("571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114");
        let session = SessionKey::new(session.try_into().unwrap());
        for (by_dialler, proof) in [
            (
                true,
                "b207e45be1e08852e80e5361653f7472c50f5b17abf195098c047f5be92885c2",
            ),
            (
                false,
                "552d01dfab82db1e3976b36895cd947bce919a3212d9eb89d1845c2c2d142b1d",
            ),
        ] {
            let made = proof_of(&password("wombat"), &session, by_dialler);
            assert_eq!(made.as_bytes().to_vec(), unhex(proof));
        }
    }
}
