//! Ed25519 keys (RFC 8032), and JSON objects that are signed with them (wire.md 13.1).
//!
//! `SecretKey::sign` turns a value into a *line*: one line of JSON that includes the signer's
//! public key and the signature. `SignaturePurpose::signer` verifies such a line.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};
use weave_mesh::signing::Signature;
use zeroize::Zeroizing;

/// Bytes that are written as lower-case hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hex<const N: usize>(pub [u8; N]);

/// Public key of a host, or of a cluster's recovery key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKey(Hex<32>);

/// SHA-256 hash of a signed line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Digest(Hex<32>);

/// First half of the SHA-256 hash of a public key or of a token's secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fingerprint(Hex<16>);

/// Implements the conversions to and from bytes and text for a newtype of [`Hex`].
macro_rules! impl_hex_newtype {
    ($name:ident, $length:literal) => {
        impl $name {
            /// Creates the value from its bytes.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; $length]) -> Self {
                Self(Hex(bytes))
            }

            /// Returns the bytes of the value.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; $length] {
                let Self(Hex(bytes)) = self;
                bytes
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = NotHex;

            fn from_str(text: &str) -> Result<Self, NotHex> {
                text.parse().map(Self)
            }
        }
    };
}

impl_hex_newtype!(PublicKey, 32);
impl_hex_newtype!(Digest, 32);
impl_hex_newtype!(Fingerprint, 16);

impl Digest {
    /// Returns the SHA-256 hash of `bytes`.
    #[must_use]
    pub fn hash_of(bytes: &[u8]) -> Self {
        Self::from_bytes(Sha256::digest(bytes).into())
    }

    /// Returns the first `N` bytes of the hash. More than 32 do not compile.
    #[must_use]
    pub fn prefix<const N: usize>(&self) -> [u8; N] {
        const { assert!(N <= 32, "a SHA-256 hash has 32 bytes") };
        std::array::from_fn(|index| self.as_bytes()[index])
    }
}

/// Error for a string that is not the expected number of hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected {0} hexadecimal digits")]
pub struct NotHex(usize);

impl<const N: usize> Hex<N> {
    /// Returns the first `N` bytes, at most 32, of the SHA-256 hash of `bytes`.
    #[must_use]
    pub fn hash_of(bytes: &[u8]) -> Self {
        Self(Digest::hash_of(bytes).prefix())
    }

    /// Returns the hash of the bytes.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint(Hex::hash_of(&self.0))
    }
}

impl<const N: usize> fmt::Display for Hex<N> {
    /// Honours the format precision, so `{:.8}` prints only the first eight digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&HEXLOWER.encode(&self.0))
    }
}

impl<const N: usize> fmt::Debug for Hex<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:.8}…")
    }
}

impl<const N: usize> FromStr for Hex<N> {
    type Err = NotHex;

    fn from_str(text: &str) -> Result<Self, NotHex> {
        let bytes = HEXLOWER
            .decode(text.as_bytes())
            .map_err(|_| NotHex(2 * N))?;
        bytes.try_into().map(Self).map_err(|_| NotHex(2 * N))
    }
}

impl<const N: usize> Serialize for Hex<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, const N: usize> Deserialize<'de> for Hex<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Purpose of a signature. It is part of the signed message, so that a signature cannot be reused
/// for another purpose.
#[derive(Debug, Clone, Copy)]
pub enum SignaturePurpose {
    /// Record of the roster.
    Roster,
    /// Record of network policy.
    Policy,
    /// Request to be admitted while a cluster moves from a password to keys.
    Enrolment,
    /// Proof of a host's key on a connection that was made with a password.
    Connection,
    /// Message between an ephemeral host and its lease server.
    Lease,
    /// Question whether a revocation is in force, or its answer.
    Confirmation,
    /// Record about the allocation range: a delegation, or a host's count of used addresses.
    Addresses,
}

impl SignaturePurpose {
    fn message(self, signed: &str) -> String {
        let name = match self {
            Self::Roster => "roster",
            Self::Policy => "policy",
            Self::Enrolment => "enrolment",
            Self::Connection => "connection",
            Self::Lease => "lease",
            Self::Confirmation => "confirmation",
            Self::Addresses => "addresses",
        };

        format!("weave {name}\n{signed}")
    }

    /// Returns the key that has signed a line for this purpose; `None` if it has no valid
    /// signature.
    #[must_use]
    pub fn signer(self, line: &str) -> Option<PublicKey> {
        let (signed, signature) = line.strip_suffix("\"}")?.rsplit_once(SIGNATURE)?;
        let key: PublicKey = signed
            .strip_suffix('"')?
            .rsplit_once(SIGNER)?
            .1
            .parse()
            .ok()?;
        let Hex(signature) = signature.parse().ok()?;

        key.verifies(self.message(signed).as_bytes(), &Signature(signature))
            .then_some(key)
    }
}

impl PublicKey {
    /// Returns the fingerprint of the key.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.0.fingerprint()
    }

    pub(crate) fn verifies(&self, message: &[u8], signature: &Signature) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.as_bytes());
        let verify = || key.verify(message, &signature.0).is_ok();

        #[cfg(feature = "testing")]
        let verify = || crate::verified::once(&[self.as_bytes(), &signature.0, message], verify);
        verify()
    }
}

/// Text that starts each of the last two fields of a signed JSON object.
const SIGNER: &str = ",\"by\":\"";
const SIGNATURE: &str = ",\"signature\":\"";

/// Private key of a host, or a recovery key. It is never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Hex<32>", into = "Hex<32>")]
pub struct SecretKey {
    seed: Zeroizing<[u8; 32]>,
    public: PublicKey,
}

fn key_pair(seed: &[u8; 32]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed)
        .unwrap_or_else(|_| unreachable!("any 32 bytes are a seed"))
}

/// Derives a key from a seed of 32 random bytes.
impl From<Hex<32>> for SecretKey {
    fn from(Hex(seed): Hex<32>) -> Self {
        let mut public = [0; 32];
        public.copy_from_slice(key_pair(&seed).public_key().as_ref());

        Self {
            seed: Zeroizing::new(seed),
            public: PublicKey::from_bytes(public),
        }
    }
}

impl From<SecretKey> for Hex<32> {
    fn from(key: SecretKey) -> Self {
        Self(*key.seed)
    }
}

impl SecretKey {
    /// Returns a new key from the operating system's entropy.
    #[must_use]
    pub fn generate() -> Self {
        Hex(weave_mesh::secrets::fresh()).into()
    }

    /// Returns the key that verifies this key's signatures.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Encodes a value as one line of JSON, with the additional fields `by` and `signature`. The
    /// value must be a structure with at least one field.
    ///
    /// # Panics
    /// If JSON cannot represent the type of `value`, such as a map whose keys are tuples.
    ///
    /// # Examples
    /// ```
    /// use weave_membership::roster::{SecretKey, SignaturePurpose};
    ///
    /// let key = SecretKey::generate();
    /// let line = key.sign(SignaturePurpose::Policy, &serde_json::json!({ "name": "web" }));
    /// assert_eq!(SignaturePurpose::Policy.signer(&line), Some(key.public()));
    ///
    /// // The signature is invalid for another purpose, and for a changed line.
    /// assert_eq!(SignaturePurpose::Roster.signer(&line), None);
    /// assert_eq!(SignaturePurpose::Policy.signer(&line.replace("web", "db")), None);
    /// ```
    #[must_use]
    pub fn sign(&self, purpose: SignaturePurpose, value: &impl Serialize) -> String {
        let mut signed = serde_json::to_string(value)
            .unwrap_or_else(|error| unreachable!("signed types have a JSON form: {error}"));
        signed.pop();
        signed += &format!("{SIGNER}{}\"", self.public);
        let signature = Hex(self.sign_bytes(purpose.message(&signed).as_bytes()).0);
        format!("{signed}{SIGNATURE}{signature}\"}}")
    }

    pub(crate) fn sign_bytes(&self, message: &[u8]) -> Signature {
        let mut signature = [0; Signature::SIZE];
        signature.copy_from_slice(key_pair(&self.seed).sign(message).as_ref());
        Signature(signature)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}
