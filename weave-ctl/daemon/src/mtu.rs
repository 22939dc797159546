//! Overlay MTU. The initial value is lowered while a neighbour or its path needs less, and restored with a delay, so
//! that the MTU does not change back and forth.

use std::time::Duration;

use weave_net::bridge::WEAVE_NET_MTU;
use weave_net::{NetError, Netlink, underlay};
use weave_overlay::sleeve::packet::Headers;
use weave_types::Now;

use super::neighbours::{Neighbours, overlay_mtu, underlay_text};

/// Minimum MTU, in bytes: every IPv4 host accepts packets of 576 bytes (RFC 791).
pub(super) const MIN_MTU: u32 = 576;
/// Delay before the MTU is raised after the last neighbour that needed a lower one is gone.
const RAISE_DELAY: Duration = Duration::from_secs(30);

/// Overlay MTU with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mtu {
    /// MTU in bytes.
    pub(crate) bytes: u32,
    /// Explanation for status and log.
    pub(crate) reason: String,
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
    pub(crate) fn fixed(bytes: u32) -> Self {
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

    /// Determines the MTU from this host's interfaces, as no path is known yet. `sealed`: sleeve encrypts packets.
    pub(crate) async fn auto(nl: &Netlink, bridge: &str, sealed: bool) -> Result<Self, NetError> {
        let mut narrowest: Option<(u32, String)> = None;
        let (mut has_ipv4, mut has_ipv6) = (false, false);
        let addresses = underlay::addresses(nl).await?;
        for link in nl.links().await? {
            let ours = link.name == bridge || link.master.is_some() || link.vxlan.is_some();
            let container_side = link.kind.as_deref() == Some("bridge");
            if !link.up || link.mac.is_none() || link.name == "lo" || ours || container_side {
                continue;
            }
            let has = |ipv4: bool| {
                let mut addresses = addresses.iter();
                addresses.any(|(index, address)| *index == link.index && address.is_ipv4() == ipv4)
            };
            let (ipv4, ipv6) = (has(true), has(false));
            if !ipv4 && !ipv6 {
                continue;
            }
            has_ipv4 |= ipv4;
            has_ipv6 |= ipv6;
            let candidate = (link.mtu, link.name);
            narrowest = Some(narrowest.map_or(candidate.clone(), |known| known.min(candidate)));
        }
        // With both families, IPv4 is assumed until a neighbour needs the longer headers of IPv6.
        let ipv6 = has_ipv6 && !has_ipv4;
        let headers = Headers { ipv6, sealed };
        let (bytes, from) = match narrowest {
            Some((mtu, name)) => (overlay_mtu(mtu, headers), underlay_text(mtu, &name, headers)),
            None => (overlay_mtu(1500, headers), "no underlay yet".to_owned()),
        };
        Ok(Self::new(
            bytes.max(MIN_MTU),
            format!("auto: {from}"),
            true,
            sealed,
        ))
    }

    /// Adapts the MTU to the neighbours. Returns whether it has changed.
    pub(crate) fn adapt(&mut self, now: Now, neighbours: &Neighbours) -> bool {
        if !self.auto {
            return false;
        }
        let sealed = self.sealed;
        let weave_net_mtu = neighbours
            .find_weave_net()
            .map(|peer| (WEAVE_NET_MTU, format!("{peer} runs Weave Net 2")));
        let needed = neighbours
            .narrowest(sealed)
            .into_iter()
            .chain(weave_net_mtu)
            .min();
        self.apply(now, needed)
    }

    /// Applies `needed`, the lowest MTU that a neighbour needs, in bytes, with its reason. A lower MTU takes effect at
    /// once, a higher one after [`RAISE_DELAY`]. Returns whether the MTU has changed.
    fn apply(&mut self, now: Now, needed: Option<(u32, String)>) -> bool {
        let needed = needed.map(|(bytes, from)| (bytes.max(MIN_MTU), format!("auto: {from}")));
        let (bytes, reason) = match needed.filter(|(bytes, _)| *bytes < self.unrestricted.0) {
            Some(needed) => needed,
            None => self.unrestricted.clone(),
        };
        if bytes <= self.bytes {
            self.unneeded_since = None;
        }
        let unneeded = now.saturating_sub(*self.unneeded_since.get_or_insert(now));
        if bytes == self.bytes || (bytes > self.bytes && unneeded < RAISE_DELAY) {
            return false;
        }
        (self.bytes, self.reason, self.unneeded_since) = (bytes, reason, None);
        true
    }
}

#[cfg(test)]
mod tests {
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
        assert!(!Mtu::fixed(1400).adapt(second(1), &Neighbours::default()));
    }
}
