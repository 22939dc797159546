//! Proofs of revocations, for the revoked host and for hosts that gossip does not reach (wire.md
//! 13.8).

use data_encoding::BASE64URL_NOPAD;

use super::{Digest, PublicKey, Roster, RosterStatement, SignedStatement};

/// Beginning of a [`RevocationProof`] as text.
const PREFIX: &str = "WEAVE-REVOCATION-";

/// A revocation together with the admissions that lead from the recovery key to its signer. It
/// contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationProof {
    /// Signed lines, as they are in the roster.
    pub lines: Vec<String>,
    /// Key that is revoked.
    pub key: PublicKey,
    /// Digest of the last line, which is the revocation.
    pub digest: Digest,
}

/// Error for a string that is not a [`RevocationProof`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a complete revocation: copy all of it from 'weave revoke', starting at {PREFIX}"
)]
pub struct DamagedProof;

impl RevocationProof {
    /// Encodes the proof as a single word without spaces.
    #[must_use]
    pub fn encode(&self) -> String {
        PREFIX.to_owned() + &BASE64URL_NOPAD.encode(self.lines.join("\n").as_bytes())
    }

    /// Parses the result of [`Self::encode`]. This does not check that the signer may revoke hosts,
    /// which requires a roster.
    ///
    /// # Errors
    /// If the text is damaged, or does not end in a signed revocation.
    pub fn decode(text: &str) -> Result<Self, DamagedProof> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(DamagedProof)?;
        let bytes = BASE64URL_NOPAD
            .decode(encoded.as_bytes())
            .map_err(|_| DamagedProof)?;
        let text = String::from_utf8(bytes).map_err(|_| DamagedProof)?;

        let last = text
            .lines()
            .last()
            .and_then(SignedStatement::decode)
            .ok_or(DamagedProof)?;
        let RosterStatement::Revoke { key, .. } = last.statement else {
            return Err(DamagedProof);
        };

        Ok(Self {
            lines: text.lines().map(str::to_owned).collect(),
            key,
            digest: last.digest,
        })
    }
}

impl Roster {
    /// Returns the proof that a key is revoked. A revocation by the recovery key is preferred, as
    /// no admin can counter it.
    #[must_use]
    pub fn proof_of_revocation(&self, key: PublicKey) -> Option<RevocationProof> {
        let all = self.revocations.of.get(&key)?;
        let record = all.iter().min_by_key(|record| record.by != self.root)?;
        let mut lines = self.chain(record.by);
        lines.push(record.line.clone());
        let digest = record.digest;
        Some(RevocationProof { lines, key, digest })
    }

    /// Returns whether the revocation with this digest is in force.
    #[must_use]
    pub fn enforces(&self, revocation: Digest) -> bool {
        let mut in_force = self.revocations.of.values().flatten();
        in_force.any(|record| record.digest == revocation)
    }
}
