//! Overlay MTU. The initial value is lowered while a neighbour or its path needs less, and restored with a delay, so
//! that the MTU does not change back and forth.

use std::time::Duration;

use weave_common::OVERHEAD;
use weave_types::Now;

use crate::neighbour::Neighbour;
use crate::sleeve::headers::Headers;

/// Overlay MTU of Weave Net 2, in bytes.
pub const WEAVE_NET_MTU: u32 = 1376;
/// Maximum overhead of ESP for a packet that needs no padding, in bytes (wire.md 8.10).
pub(crate) const ESP_OVERHEAD: u32 = 34;
/// Minimum MTU, in bytes: every IPv4 host accepts packets of 576 bytes (RFC 791).
pub(crate) const MIN_MTU: u32 = 576;
/// Delay before the MTU is raised after the last neighbour that needed a lower one is gone.
const RAISE_DELAY: Duration = Duration::from_secs(30);

/// Overlay MTU with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mtu {
    /// MTU in bytes.
    bytes: u32,
    /// Explanation for status and log.
    reason: String,
    auto: bool,
    /// Whether sleeve encrypts packets, which makes its headers longer.
    sealed: bool,
    /// MTU without restrictions by neighbours, in bytes, with its reason.
    unrestricted: (u32, String),
    /// Time since which no neighbour has needed the current value.
    unneeded_since: Option<Now>,
}

impl Mtu {
    /// Returns the MTU set with `--mtu`.
    #[must_use]
    pub fn fixed(bytes: u32) -> Self {
        Self::new(bytes, "set with --mtu".to_owned(), false, false)
    }

    fn new(bytes: u32, reason: String, auto: bool, sealed: bool) -> Self {
        Self {
            bytes,
            reason: reason.clone(),
            auto,
            sealed,
            unrestricted: (bytes, reason),
            unneeded_since: None,
        }
    }

    /// Returns the MTU for a host that knows no path yet. `narrowest` is its underlay interface with the lowest MTU: that
    /// MTU in bytes, and its name.
    #[must_use]
    pub fn auto(narrowest: Option<(u32, &str)>, headers: Headers) -> Self {
        let (bytes, from) = match narrowest {
            Some((mtu, name)) => (overlay_mtu(mtu, headers), underlay_text(mtu, name, headers)),
            None => (overlay_mtu(1500, headers), "no underlay yet".to_owned()),
        };
        Self::new(bytes.max(MIN_MTU), format!("auto: {from}"), true, headers.sealed)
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

    /// Returns the time at which [`Self::adapt`] raises the MTU, unless a neighbour needs the current one by then.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        Some(self.unneeded_since? + RAISE_DELAY)
    }

    /// Adapts the MTU to what all paths carry on either overlay. Returns whether it has changed.
    pub(crate) fn adapt<'a>(
        &mut self,
        now: Now,
        neighbours: impl Iterator<Item = &'a Neighbour> + Clone,
    ) -> bool {
        let weave_net = neighbours.clone().find(|neighbour| neighbour.is_weave_net());
        let weave_net = weave_net.map(|peer| (WEAVE_NET_MTU, format!("{} runs Weave Net 2", peer.remote)));
        let routes = neighbours.filter_map(|n| Some((n.route.as_ref()?, n.headers(self.sealed))));
        let narrowest =
            routes.min_by_key(|(route, headers)| (overlay_mtu(route.mtu, *headers), &route.device));
        let narrowest = narrowest.map(|(route, headers)| {
            (
                overlay_mtu(route.mtu, headers),
                underlay_text(route.mtu, &route.device, headers),
            )
        });
        self.auto && self.apply(now, narrowest.into_iter().chain(weave_net).min())
    }

    /// Applies `needed`, the lowest MTU that a neighbour needs, in bytes, with its reason. A lower MTU takes effect at
    /// once, a higher one after [`RAISE_DELAY`]. Returns whether the MTU has changed.
    fn apply(&mut self, now: Now, needed: Option<(u32, String)>) -> bool {
        let needed = needed.map(|(bytes, from)| (bytes.max(MIN_MTU), format!("auto: {from}")));
        let (bytes, reason) = match needed.filter(|(bytes, _)| *bytes < self.unrestricted.0) {
            Some(needed) => needed,
            None => self.unrestricted.clone(),
        };
        self.unneeded_since = (bytes > self.bytes).then(|| self.unneeded_since.unwrap_or(now));
        if bytes == self.bytes || self.next_deadline().is_some_and(|at| now < at) {
            return false;
        }
        (self.bytes, self.reason, self.unneeded_since) = (bytes, reason, None);
        true
    }
}

/// Returns the overlay MTU for an underlay MTU, both in bytes. The result leaves room for VXLAN with ESP, or for
/// encrypted sleeve, and is a multiple of four, so that ESP needs no padding. Without encryption, the room for ESP is
/// enough for the longer headers of IPv6, so that the MTU does not depend on the family.
fn overlay_mtu(underlay: u32, headers: Headers) -> u32 {
    let overhead = if headers.sealed {
        headers.mtu_overhead().into()
    } else {
        OVERHEAD + ESP_OVERHEAD
    };
    underlay.saturating_sub(overhead) & !3
}

/// Describes the interface that determines the overlay MTU.
fn underlay_text(mtu: u32, device: &str, headers: Headers) -> String {
    let ipv6_matters = headers.sealed && headers.ipv6;
    format!(
        "underlay {mtu} on {device}{}",
        if ipv6_matters { " with IPv6" } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use weave_common::OVERHEAD_IPV6;

    use super::*;

    #[test]
    fn the_mtu_is_raised_after_a_delay() {
        let mut mtu = Mtu::new(1416, "auto: underlay 1500 on eth0".to_owned(), true, false);
        let second = Duration::from_secs;
        let weave_net_mtu = || Some((WEAVE_NET_MTU, "a peer runs Weave Net 2".to_owned()));
        assert!(!mtu.apply(second(0), None));
        assert!(mtu.apply(second(1), weave_net_mtu()));
        assert_eq!(mtu.bytes, WEAVE_NET_MTU);
        assert!(mtu.apply(second(2), Some((0, "nonsense".to_owned()))));
        assert_eq!(mtu.bytes, MIN_MTU);
        // The MTU is raised after a delay.
        assert!(!mtu.apply(second(10), None));
        assert!(!mtu.apply(second(30), Some((0, "nonsense".to_owned()))));
        assert!(!mtu.apply(second(50), weave_net_mtu()));
        assert!(mtu.apply(second(80), weave_net_mtu()));
        assert_eq!(mtu.bytes, WEAVE_NET_MTU);
        assert!(!mtu.apply(second(100), None));
        assert!(mtu.apply(second(130), None));
        assert_eq!(
            (mtu.bytes, mtu.reason.as_str()),
            (1416, "auto: underlay 1500 on eth0")
        );
        assert!(!Mtu::fixed(1400).adapt(second(1), std::iter::empty()));
    }

    #[test]
    fn the_overlay_mtu_leaves_room_for_the_outer_headers() {
        let mtu = |underlay, ipv6, sealed| overlay_mtu(underlay, Headers { ipv6, sealed });
        assert_eq!(mtu(1500, false, false), 1416);
        assert_eq!(mtu(1460, false, false), 1376, "Weave Net's default");
        assert_eq!(mtu(9000, false, false), 8916);
        assert_eq!(mtu(0, false, false), 0);
        assert!(mtu(1500, false, true) <= 1414, "wire.md 6.3");
        assert_eq!(mtu(1500, true, false), 1416, "the same over IPv6");
        assert!(mtu(1500, true, false) + OVERHEAD_IPV6 <= 1500);
        for sealed in [false, true] {
            let headers = Headers { ipv6: true, sealed };
            assert!(mtu(1500, true, sealed) + u32::from(headers.mtu_overhead()) <= 1500);
        }
    }
}
