//! The overlay MTU, which is the MTU of this host's containers. It is chosen at startup, and does
//! not change with neighbours or paths.

use weave_common::{IPV6_MIN_MTU, OVERHEAD, OVERHEAD_IPV6};

use crate::esp::UDP_OVERHEAD;
use crate::sleeve::headers::SleeveHeaders;

/// Overlay MTU of Weave Net 2, in bytes.
pub(crate) const WEAVE_NET_MTU: u32 = 1376;
/// Maximum overhead of ESP for a packet that needs no padding, in bytes (wire.md 8.10).
pub(crate) const ESP_OVERHEAD: u32 = 34;
/// Minimum MTU, in bytes: every IPv4 host accepts packets of 576 bytes (RFC 791).
pub(crate) const MIN_MTU: u32 = 576;
/// MTU that Weave Net 2 may leave on the bridge when its fast path is off, in bytes. The value
/// means "no limit".
const UNLIMITED: u32 = 65535;

/// The overlay MTU, and the reason why it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mtu {
    /// MTU in bytes.
    bytes: u32,
    /// Explanation for status and log.
    reason: String,
    auto: bool,
}

impl Mtu {
    /// Returns the MTU set with `--mtu`.
    #[must_use]
    pub fn fixed(bytes: u32) -> Self {
        Self {
            bytes,
            reason: "set with --mtu".to_owned(),
            auto: false,
        }
    }

    /// Returns the overlay MTU that fits an underlay interface, given as its MTU in bytes and its
    /// name. The result is never below the minimum for IPv6.
    #[must_use]
    pub fn auto(underlay: Option<(u32, &str)>, headers: SleeveHeaders) -> Self {
        let (bytes, from) = match underlay {
            Some((mtu, name)) => (overlay_mtu(mtu, headers), underlay_text(mtu, name, headers)),
            None => (overlay_mtu(1500, headers), "no underlay yet".to_owned()),
        };
        Self {
            bytes: bytes.max(IPV6_MIN_MTU),
            reason: format!("auto: {from}"),
            auto: true,
        }
    }

    /// Replaces an automatic MTU with `in_use`, the MTU of the running containers in bytes. Ignores
    /// a value that is too small for IPv6 or that means "no limit".
    pub fn keep(&mut self, in_use: u32) {
        if self.auto && in_use != self.bytes && (IPV6_MIN_MTU..UNLIMITED).contains(&in_use) {
            self.reason = format!(
                "auto: kept for running containers, instead of {}",
                self.bytes
            );
            self.bytes = in_use;
        }
    }

    /// Returns the MTU to assume for Weave Net 2 peers, which don't announce theirs. Weave Net
    /// requires the same `--mtu` on all hosts, so a fixed MTU applies to them too.
    pub(crate) fn of_weave_net(&self) -> u32 {
        if self.auto { WEAVE_NET_MTU } else { self.bytes }
    }

    /// Returns the MTU in bytes.
    #[must_use]
    pub fn bytes(&self) -> u32 {
        self.bytes
    }

    /// Returns the explanation for status and log.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

/// Returns the overlay MTU for an underlay MTU, both in bytes. It leaves room for the longest
/// headers, those of ESP through NAT, and is a multiple of four, so that ESP needs no padding.
///
/// Without encryption that room suffices for IPv6 too. A larger MTU would even be slower: with 1408,
/// a write of 64 KiB is one GSO packet of 48 segments and a remainder that waits for the next write.
/// With 1416 the remainder fills a segment, which is sent alone and halves the speed of `sendfile`.
fn overlay_mtu(underlay: u32, headers: SleeveHeaders) -> u32 {
    let vxlan = if headers.sealed && headers.ipv6 {
        OVERHEAD_IPV6
    } else {
        OVERHEAD
    };
    let overhead = vxlan + ESP_OVERHEAD + UDP_OVERHEAD;
    underlay.saturating_sub(overhead) & !3
}

/// Describes the interface that determines the overlay MTU.
fn underlay_text(mtu: u32, device: &str, headers: SleeveHeaders) -> String {
    let ipv6_matters = headers.sealed && headers.ipv6;
    format!(
        "underlay {mtu} on {device}{}",
        if ipv6_matters { " with IPv6" } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auto(underlay: u32) -> Mtu {
        Mtu::auto(Some((underlay, "eth0")), SleeveHeaders::default())
    }

    fn mtu(underlay: u32, ipv6: bool, sealed: bool) -> u32 {
        overlay_mtu(underlay, SleeveHeaders { ipv6, sealed })
    }

    #[test]
    fn an_automatic_mtu_allows_ipv6_and_yields_to_running_containers() {
        assert_eq!(auto(1280).bytes(), IPV6_MIN_MTU);

        for (mut mtu, in_use, chosen) in [
            (auto(9000), 1376, 1376),
            (auto(1400), 1416, 1416),
            (auto(1500), 1196, 1408),
            (auto(1500), UNLIMITED, 1408),
            (Mtu::fixed(1300), 1416, 1300),
        ] {
            mtu.keep(in_use);
            assert_eq!(mtu.bytes(), chosen);
        }

        assert_eq!(auto(9000).of_weave_net(), WEAVE_NET_MTU);
        assert_eq!(Mtu::fixed(8916).of_weave_net(), 8916);
    }

    #[test]
    fn the_overlay_mtu_leaves_room_for_the_outer_headers() {
        assert_eq!(mtu(1500, false, false), 1408);
        assert_eq!(mtu(9000, false, false), 8908);
        assert_eq!(mtu(0, false, false), 0);
        assert_eq!(mtu(1500, false, true), 1408, "ESP through NAT");
        assert_eq!(mtu(1500, true, true), 1388);

        assert_eq!(mtu(1500, true, false), 1408, "the same over IPv6");
        assert!(mtu(1500, true, false) + OVERHEAD_IPV6 <= 1500);
        for sealed in [false, true] {
            let headers = SleeveHeaders { ipv6: true, sealed };
            assert!(mtu(1500, true, sealed) + u32::from(headers.mtu_overhead()) <= 1500);
        }
    }
}
