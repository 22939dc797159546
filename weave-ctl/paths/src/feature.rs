//! Features that weave peers announce in the handshake, about their overlays (wire.md 2.7).

use std::collections::BTreeMap;

/// Key of the overlay MTU, in bytes.
pub(crate) const MTU: &str = "MTU";
/// Key of the prefix of the IPv6 addresses of the peer's containers.
pub const IPV6_PREFIX: &str = "IPv6Prefix";
/// If both ends announce this, a failed path in use is detected within two seconds, and both ends report whether they
/// receive heartbeats and use the path.
pub(crate) const QUICK_HEARTBEATS: (&str, &str) = ("Pace", "quick");
/// The peer reports whether heartbeats arrive that were sent by the direct way (wire.md 8.6).
pub(crate) const DIRECT_HEARTBEATS: (&str, &str) = ("Probes", "direct");
/// Sleeve uses AES-GCM if both ends announce this, which processors with instructions for AES do (wire.md 6.3).
pub(crate) const AES: (&str, &str) = ("SleeveCipher", "aes-gcm");
/// Sleeve passes marks of congestion on to the frames (wire.md 6.8).
pub(crate) const ECN: (&str, &str) = ("SleeveECN", "rfc6040");
/// The peer knows the control messages 0x43 to 0x45 (wire.md 8.9).
pub(crate) const ESP: (&str, &str) = ("ESP", "lanes");
/// The peer takes frames over TCP, reports the address at which it sees this host, and serves distant peers (wire.md 14).
pub(crate) const CARRIERS: (&str, &str) = ("SleeveCarriers", "tcp relay esp");

/// Returns whether a peer has announced a key with this value.
pub(crate) fn has(announced: &BTreeMap<String, String>, (key, value): (&str, &str)) -> bool {
    announced.get(key).is_some_and(|theirs| theirs == value)
}
