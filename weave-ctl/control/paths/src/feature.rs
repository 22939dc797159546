//! Features that weave peers announce in the handshake, about their overlays (wire.md 2.7).

use std::collections::BTreeMap;

/// Key of the overlay MTU, in bytes.
pub(crate) const MTU: &str = "MTU";
/// Key of the prefix of the IPv6 addresses of the peer's containers.
pub const IPV6_PREFIX: &str = "IPv6Prefix";
/// Sleeve uses AES-GCM if both ends announce this, which processors with instructions for AES do (wire.md 6.3).
pub(crate) const AES: (&str, &str) = ("SleeveCipher", "aes-gcm");

/// Returns whether a peer has announced a key with this value.
pub(crate) fn has(announced: &BTreeMap<String, String>, (key, value): (&str, &str)) -> bool {
    announced.get(key).is_some_and(|theirs| theirs == value)
}
