//! Features that weave peers announce in the handshake, about their overlays (wire.md 2.7).

/// Key of the overlay MTU, in bytes.
pub(crate) const MTU: &str = "MTU";
/// Key of the prefix of the IPv6 addresses of the peer's containers.
pub const IPV6_PREFIX: &str = "IPv6Prefix";
