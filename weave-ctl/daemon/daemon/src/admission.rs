//! Admission control for incoming handshakes. A handshake uses memory before the peer is
//! identified, so the number of concurrent handshakes is limited (wire.md 12.6). When all slots are
//! taken, a new handshake replaces the oldest one from the busiest network, so that silent
//! connections cannot lock others out. Known peers have separate slots.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_types::Now;

/// Limits for one class of sources.
struct HandshakeQuota {
    /// Maximum number of concurrent handshakes. Each may buffer a features message of the maximum
    /// size.
    total: usize,
    /// Maximum number of concurrent handshakes from one source.
    per_source: usize,
    /// Rate limit for new handshakes from one source.
    rate: RefillRate,
}

/// Limits for unknown sources. Each source may start as many handshakes as Weave Net allows for all
/// sources together (wire.md 2.1).
const UNKNOWN: HandshakeQuota = HandshakeQuota {
    total: 256,
    per_source: 16,
    rate: RefillRate {
        burst: 20,
        every: Duration::from_millis(50),
    },
};
/// Limits for known peers, which may share their address (NAT) with unknown hosts.
const KNOWN: HandshakeQuota = HandshakeQuota {
    total: 256,
    per_source: 64,
    rate: RefillRate {
        burst: 100,
        every: Duration::from_millis(10),
    },
};
/// Maximum number of sources whose rate is tracked.
const MAX_SOURCES: usize = 4096;

/// Class of a source. Each class has its own slots and rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SourceClass {
    /// Address of a current or former peer.
    Known,
    Unknown,
}

/// Sequence number of a handshake.
pub(crate) type Ticket = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ActiveHandshake {
    source: IpAddr,
    class: SourceClass,
}

/// Permission to begin a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HandshakePermit {
    pub(crate) ticket: Ticket,
    /// Handshake to abort in exchange.
    pub(crate) evicted: Option<Ticket>,
}

/// Handshakes in progress and rate limits by source.
#[derive(Debug, Default)]
pub(crate) struct HandshakeAdmission {
    active: BTreeMap<Ticket, ActiveHandshake>,
    rates: HashMap<(IpAddr, SourceClass), TokenBucket>,
    last_ticket: Ticket,
    rejected: u64,
}

impl HandshakeAdmission {
    /// Admits a handshake, or returns `None` if the source has exceeded its rate. [`Self::done`]
    /// must be called at the end, unless the handshake is evicted.
    pub(crate) fn admit(
        &mut self,
        now: Now,
        source: IpAddr,
        class: SourceClass,
    ) -> Option<HandshakePermit> {
        let new = ActiveHandshake {
            source: source_of(source),
            class,
        };
        let quota = match class {
            SourceClass::Known => &KNOWN,
            SourceClass::Unknown => &UNKNOWN,
        };
        if !self.is_within_rate(now, new, quota) {
            self.rejected += 1;
            return None;
        }

        let evicted = self.choose_eviction(new, quota);
        if let Some(ticket) = evicted {
            self.active.remove(&ticket);
            self.rejected += 1;
        }

        self.last_ticket += 1;
        self.active.insert(self.last_ticket, new);
        Some(HandshakePermit {
            ticket: self.last_ticket,
            evicted,
        })
    }

    fn is_within_rate(&mut self, now: Now, new: ActiveHandshake, quota: &HandshakeQuota) -> bool {
        let key = (new.source, new.class);
        if self.rates.len() >= MAX_SOURCES && !self.rates.contains_key(&key) {
            self.rates.retain(|_, bucket| !bucket.is_full(now));
            if self.rates.len() >= MAX_SOURCES && new.class == SourceClass::Unknown {
                return false;
            }
        }

        let bucket = self
            .rates
            .entry(key)
            .or_insert_with(|| TokenBucket::new(now));
        bucket.take(now, quota.rate)
    }

    /// Returns the handshake to evict for a new one, if no slot is free.
    fn choose_eviction(&self, new: ActiveHandshake, quota: &HandshakeQuota) -> Option<Ticket> {
        if self.active.len() < quota.per_source {
            return None;
        }

        let mut networks = HashMap::new();
        let mut sources = HashMap::new();
        for (_, handshake) in self.of_class(new.class) {
            *networks
                .entry(network_of(handshake.source))
                .or_insert(0_usize) += 1;
            *sources.entry(handshake.source).or_insert(0_usize) += 1;
        }

        if sources
            .get(&new.source)
            .is_some_and(|n| *n >= quota.per_source)
        {
            let (ticket, _) = self
                .of_class(new.class)
                .find(|(_, handshake)| handshake.source == new.source)?;
            return Some(*ticket);
        }
        if self.of_class(new.class).count() < quota.total {
            return None;
        }

        // Iterate in reverse so that the oldest handshake wins a tie, because `max_by_key` returns
        // the last of equal elements.
        let (ticket, _) = self
            .of_class(new.class)
            .rev()
            .max_by_key(|(_, handshake)| {
                (
                    networks.get(&network_of(handshake.source)),
                    sources.get(&handshake.source),
                )
            })?;
        Some(*ticket)
    }

    /// Returns the active handshakes of one class, oldest first.
    fn of_class(
        &self,
        class: SourceClass,
    ) -> impl DoubleEndedIterator<Item = (&Ticket, &ActiveHandshake)> {
        self.active
            .iter()
            .filter(move |(_, handshake)| handshake.class == class)
    }

    /// Frees the slot of a finished handshake.
    pub(crate) fn done(&mut self, ticket: Ticket) {
        self.active.remove(&ticket);
    }

    /// Returns the number of handshakes refused or evicted since the last call.
    pub(crate) fn take_rejected(&mut self) -> u64 {
        std::mem::take(&mut self.rejected)
    }
}

/// Returns the address that identifies a source: the IPv4 address, or the /64 network of an IPv6
/// host.
pub(super) fn source_of(source: IpAddr) -> IpAddr {
    masked(source.to_canonical(), 32, 64)
}

/// Returns the network (/24 or /48) that probably belongs to one operator.
fn network_of(source: IpAddr) -> IpAddr {
    masked(source, 24, 48)
}

fn masked(address: IpAddr, v4: u32, v6: u32) -> IpAddr {
    match address {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & (u32::MAX << (32 - v4))).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << (128 - v6))).into(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn host(n: u32) -> IpAddr {
        IpAddr::from((0x0a00_0000 + n).to_be_bytes())
    }

    fn network_of_ipv6(n: u128) -> IpAddr {
        IpAddr::from(((0x2001_0db8_0000_u128 << 80) + (n << 64)).to_be_bytes())
    }

    /// Starts a handshake from `source` and asserts that the handshakes from `flood` do not evict
    /// it.
    fn assert_admitted(
        admission: &mut HandshakeAdmission,
        flood: impl Iterator<Item = IpAddr>,
        source: IpAddr,
        class: SourceClass,
    ) {
        let now = Duration::from_secs(30);
        let ours = admission.admit(now, source, class).unwrap().ticket;
        for source in flood {
            admission.admit(now, source, SourceClass::Unknown);
        }
        assert!(admission.active.contains_key(&ours), "evicted");
        assert!(admission.active.len() <= UNKNOWN.total + KNOWN.total);
    }

    #[test]
    fn unknown_sources_cannot_occupy_all_slots() {
        // Sources: 18 addresses; one address; one /64 network per connection.
        let floods: [fn(u32) -> IpAddr; 3] = [
            |n| host(256 + n % 18),
            |_| host(256),
            |n| network_of_ipv6(u128::from(n)),
        ];

        for flood in floods {
            let mut admission = HandshakeAdmission::default();
            for n in 0..500 {
                admission.admit(Now::ZERO, flood(n), SourceClass::Unknown);
            }

            assert_admitted(
                &mut admission,
                (0..500).map(flood),
                host(1),
                SourceClass::Unknown,
            );
            assert_admitted(
                &mut admission,
                (0..500).map(flood),
                host(2),
                SourceClass::Known,
            );
        }
    }

    #[test]
    fn known_peers_have_separate_slots() {
        let mut admission = HandshakeAdmission::default();
        // More sources than slots, spread over the whole address space.
        let scattered = |n: u32| IpAddr::from((n << 12).to_be_bytes());
        assert_admitted(
            &mut admission,
            (1..2000).map(scattered),
            host(1),
            SourceClass::Known,
        );
        assert!(admission.take_rejected() > 1500);

        // An unknown host shares an address with a known peer.
        let now = Duration::from_secs(30);
        let admitted = (0..50)
            .filter_map(|_| admission.admit(now, host(1), SourceClass::Known))
            .count();
        assert_eq!(admitted, 50);
        assert_admitted(
            &mut admission,
            std::iter::empty(),
            host(1),
            SourceClass::Known,
        );
    }

    #[test]
    fn a_full_source_evicts_its_oldest_handshake() {
        let mut admission = HandshakeAdmission::default();
        let first = admission
            .admit(Now::ZERO, host(1), SourceClass::Unknown)
            .unwrap();
        assert_eq!(first.evicted, None);

        for _ in 1..UNKNOWN.per_source {
            assert_eq!(
                admission
                    .admit(Now::ZERO, host(1), SourceClass::Unknown)
                    .unwrap()
                    .evicted,
                None
            );
        }

        let next = admission
            .admit(Now::ZERO, host(1), SourceClass::Unknown)
            .unwrap();
        assert_eq!(next.evicted, Some(first.ticket));

        admission.done(next.ticket);
        assert_eq!(
            admission
                .admit(Now::ZERO, host(1), SourceClass::Unknown)
                .unwrap()
                .evicted,
            None
        );
    }

    #[test]
    fn the_rate_of_handshakes_is_limited() {
        let mut admission = HandshakeAdmission::default();
        let mut count = 0;
        for millis in 0..10_000 {
            if let Some(admitted) =
                admission.admit(Duration::from_millis(millis), host(1), SourceClass::Unknown)
            {
                admission.done(admitted.ticket);
                count += 1;
            }
        }

        let wanted = UNKNOWN.rate.burst + 10_000 / 50;
        assert!((wanted - 1..=wanted).contains(&count), "{count}");
    }

    #[test]
    fn the_number_of_tracked_sources_is_limited() {
        let mut admission = HandshakeAdmission::default();
        for n in 0..10_000 {
            if let Some(admitted) = admission.admit(
                Duration::from_micros(n.into()),
                host(n),
                SourceClass::Unknown,
            ) {
                admission.done(admitted.ticket);
            }
        }

        assert!(admission.rates.len() <= MAX_SOURCES && admission.active.is_empty());
    }

    #[test]
    fn ipv6_sources_are_grouped_by_network() {
        let source_of = |text: &str| source_of(text.parse().unwrap()).to_string();
        assert_eq!(source_of("::ffff:10.0.0.1"), "10.0.0.1");
        assert_eq!(source_of("fd00::1:2:3:4"), "fd00::");
        assert_eq!(source_of("fd00:0:0:1::4"), "fd00:0:0:1::");
    }
}
