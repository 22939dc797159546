//! Token bucket that limits how often an action may happen.

use std::time::Duration;

use weave_types::Now;

/// Refill rate of a [`TokenBucket`].
#[derive(Debug, Clone, Copy)]
pub struct RefillRate {
    /// Number of tokens in a full bucket.
    pub burst: u32,
    /// Time after which one token is added.
    pub every: Duration,
}

/// Limit of messages relayed for one neighbour (wire.md 12.13).
///
/// Gossip has no hop limit. If topologies disagree, a message may circulate, and only this limit
/// keeps it from filling every connection.
pub(crate) const RELAY_RATE: RefillRate = RefillRate {
    burst: 2000,
    every: Duration::from_millis(5),
};

/// Limit of relayed unicasts about paths, per neighbour. It allows five probes and five replies per
/// second for each of 200 peers, plus their key exchanges.
pub(crate) const PATHS_RELAY_RATE: RefillRate = RefillRate {
    burst: 2000,
    every: Duration::from_micros(400),
};

/// Token bucket, represented by the time at which it will be full. The default is a full one.
#[derive(Debug, Clone, Copy, Default)]
pub struct TokenBucket {
    full_at: Now,
}

impl TokenBucket {
    /// Creates a full bucket.
    #[must_use]
    pub fn new(now: Now) -> Self {
        Self { full_at: now }
    }

    /// Takes a token; returns false if the bucket is empty. All calls must use the same rate.
    pub fn take(&mut self, now: Now, rate: RefillRate) -> bool {
        let full_at = self.full_at.max(now) + rate.every;
        let taken = full_at <= now + rate.every * rate.burst;
        if taken {
            self.full_at = full_at;
        }
        taken
    }

    /// Puts a token back into the bucket.
    pub(crate) fn give_back(&mut self, rate: RefillRate) {
        self.full_at = self.full_at.saturating_sub(rate.every);
    }

    /// Returns whether the bucket is full.
    #[must_use]
    pub fn is_full(&self, now: Now) -> bool {
        self.full_at <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_then_a_rate() {
        let mut limit = TokenBucket::new(Now::ZERO);

        let taken = |limit: &mut TokenBucket, at: u64| {
            let now = Now::from_millis(at);
            let mut count = 0;
            for _ in 0..10_000 {
                count += usize::from(limit.take(now, RELAY_RATE));
            }
            count
        };

        assert_eq!(taken(&mut limit, 0), 2000);
        assert_eq!(taken(&mut limit, 4), 0);
        assert_eq!(
            taken(&mut limit, 7),
            1,
            "what is left of an interval counts later"
        );
        assert_eq!(taken(&mut limit, 10), 1);
        assert_eq!(taken(&mut limit, 1010), 200);
        assert_eq!(taken(&mut limit, 3_600_000), 2000);
    }
}
