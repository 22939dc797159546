//! Names of the overlay-related features that weave peers announce in the handshake (wire.md 2.7).

/// Feature that contains the overlay MTU, in bytes.
pub(crate) const MTU: &str = "MTU";
/// Feature that contains the IPv6 prefix of the peer's containers.
pub const IPV6_PREFIX: &str = "IPv6Prefix";
