//! Entries that tell other peers which IPv6 addresses this host's names have besides their IPv4
//! addresses (control.md 2.8).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_mesh::channel::ChannelContext;
use weave_types::address::{Cidr, Ipv6Network};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;

use super::{NameError, Names};
use crate::entry::DnsEntryId;

/// Hostname of the entries that contain a peer's IPv6 range. It is outside any local domain.
pub(super) const RANGE_NAME: &str = "ipalloc-range6.";

/// Hostname of the marker entries for containers that have an IPv4 address but not the IPv6 address
/// derived from it.
pub(super) const IPV4_ONLY_NAME: &str = "ipv4-only.";

/// Returns whether the entry describes IPv6 addresses (control.md 2.8) instead of naming a
/// container.
pub(super) fn is_internal(id: &DnsEntryId) -> bool {
    [RANGE_NAME, IPV4_ONLY_NAME].contains(&id.hostname())
}

/// Decodes the range that `Names::register_range` has stored in an entry.
fn parse_range(id: &DnsEntryId) -> Option<Ipv6Range> {
    let range: Cidr = id.container().parse().ok()?;
    let IpAddr::V6(prefix) = id.ip() else {
        return None;
    };
    let prefix = Ipv6Network::new(prefix, 96 + range.prefix_len).ok()?;
    Ipv6Range::new(range, &prefix.to_string()).ok()
}

impl Names {
    /// Tells all peers which IPv6 addresses the containers of this host have besides their IPv4
    /// addresses.
    ///
    /// # Errors
    /// If this host has too many names.
    pub fn register_range(
        &mut self,
        out: &mut dyn ChannelContext,
        range: Ipv6Range,
    ) -> Result<(), NameError> {
        let prefix = range.prefix().ip().into();
        self.insert(out, &range.range().to_string(), prefix, RANGE_NAME)
    }

    /// Tells all peers which of this host's named IPv4 addresses have no matching IPv6 address, so
    /// that no AAAA record is generated for them.
    pub fn mark_ipv4_only(
        &mut self,
        out: &mut dyn ChannelContext,
        lacks_ipv6: impl Fn(Ipv4Addr) -> bool,
    ) {
        let ipv4_only: BTreeSet<IpAddr> = self
            .own()
            .filter(|id| !is_internal(id))
            .map(|id| id.ip())
            .filter(|ip| matches!(ip, IpAddr::V4(ip) if lacks_ipv6(*ip)))
            .collect();

        self.delete_any_where(out, |id| {
            id.hostname() == IPV4_ONLY_NAME && !ipv4_only.contains(&id.ip())
        });

        for addr in ipv4_only {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "if the table is full, the next call tries again"
            )]
            let _ = self.insert(out, "", addr, IPV4_ONLY_NAME);
        }
    }

    /// Returns whether the origin of an entry has marked its address by [`Self::mark_ipv4_only`].
    #[must_use]
    pub fn is_ipv4_only(&self, named: &DnsEntryId) -> bool {
        let mut ids = self.by_addr.get(&named.ip()).into_iter().flatten();
        ids.any(|id| {
            id.hostname() == IPV4_ONLY_NAME && id.origin() == named.origin() && self.is_live(id)
        })
    }

    /// Returns the IPv6 addresses of the containers of each peer. Peers that run Weave Net are not
    /// among them.
    #[must_use]
    pub fn ipv6_ranges(&self) -> BTreeMap<PeerName, Ipv6Range> {
        self.answers(RANGE_NAME)
            .filter_map(|id| Some((id.origin(), parse_range(id)?)))
            .collect()
    }
}
