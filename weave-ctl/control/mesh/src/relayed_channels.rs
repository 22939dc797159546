//! Relaying of gossip on channels that this peer does not know (wire.md 4.1). The payloads cannot
//! be decoded, so recent ones are remembered in order to forward each only once.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use weave_types::Now;

/// Time for which payloads and idle channels are remembered: one gossip interval.
pub(crate) const RETENTION: Duration = Duration::from_secs(30);
/// Maximum number of relayed channels.
pub(crate) const MAX_CHANNELS: usize = 64;
/// Maximum length of a relayed channel's name, in bytes.
pub(crate) const MAX_NAME: usize = 256;
/// Maximum number of remembered payloads, over all channels.
pub(crate) const MAX_REMEMBERED: usize = 4096;
/// Maximum size of the remembered payloads, in bytes; the newest one is remembered whatever its
/// size.
pub(crate) const MAX_REMEMBERED_BYTES: usize = 32 << 20;

type Seen = (Arc<str>, Arc<[u8]>);

/// Relayed channels and recently seen payloads.
#[derive(Debug, Default)]
pub(crate) struct RelayedChannels {
    channels: BTreeMap<Arc<str>, Now>,
    seen: HashSet<Seen>,
    order: VecDeque<(Now, Seen)>,
    bytes: usize,
}

impl RelayedChannels {
    /// Returns the shared name of a channel if it may be relayed; `None` if a limit is exceeded.
    pub(crate) fn channel(&mut self, now: Now, name: &str) -> Option<Arc<str>> {
        if let Some((name, _)) = self.channels.remove_entry(name) {
            self.channels.insert(Arc::clone(&name), now);
            return Some(name);
        }

        self.channels
            .retain(|_, used| now.saturating_sub(*used) <= RETENTION);
        if self.channels.len() >= MAX_CHANNELS || name.len() > MAX_NAME {
            return None;
        }

        let name: Arc<str> = name.into();
        self.channels.insert(Arc::clone(&name), now);
        Some(name)
    }

    /// Returns the payload to forward, or `None` if it was seen recently.
    pub(crate) fn insert_if_new(
        &mut self,
        now: Now,
        channel: &Arc<str>,
        payload: &[u8],
    ) -> Option<Arc<[u8]>> {
        let seen: Seen = (Arc::clone(channel), payload.into());
        if self.seen.contains(&seen) {
            return None;
        }

        while let Some((at, _)) = self.order.front() {
            let full = self.order.len() >= MAX_REMEMBERED
                || self.bytes + payload.len() > MAX_REMEMBERED_BYTES;
            if !full && now.saturating_sub(*at) <= RETENTION {
                break;
            }
            if let Some((_, oldest)) = self.order.pop_front() {
                self.bytes -= oldest.1.len();
                self.seen.remove(&oldest);
            }
        }

        self.bytes += payload.len();
        self.seen.insert(seen.clone());
        self.order.push_back((now, seen.clone()));
        Some(seen.1)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Duration::from_secs(seconds)
    }

    #[test]
    fn remembers_for_one_gossip_interval() {
        let mut table = RelayedChannels::default();
        let x = table.channel(at(0), "x").unwrap();
        let y = table.channel(at(0), "y").unwrap();

        assert_eq!(
            table.insert_if_new(at(0), &x, b"1").as_deref(),
            Some(&b"1"[..])
        );
        assert!(
            table.insert_if_new(at(0), &y, b"1").is_some(),
            "another channel"
        );
        assert!(table.insert_if_new(at(30), &x, b"1").is_none());
        assert!(
            table.insert_if_new(at(31), &x, b"1").is_none(),
            "nothing stored meanwhile"
        );

        assert!(table.insert_if_new(at(31), &x, b"2").is_some());
        assert!(
            table.insert_if_new(at(31), &x, b"1").is_some(),
            "forgotten when 2 was stored"
        );
    }

    #[test]
    fn memory_is_limited() {
        let mut table = RelayedChannels::default();
        assert!(table.channel(at(0), &"n".repeat(257)).is_none());
        let relayed = |table: &mut RelayedChannels, now| {
            (0..100)
                .filter(|n| table.channel(now, &format!("{now:?} {n}")).is_some())
                .count()
        };
        assert_eq!(relayed(&mut table, at(0)), MAX_CHANNELS);
        assert_eq!(relayed(&mut table, at(30)), 0);
        assert_eq!(relayed(&mut table, at(31)), MAX_CHANNELS);

        let x = table.channel(at(100), "x").unwrap();
        for n in 0..10_000_u32 {
            assert!(table.insert_if_new(at(100), &x, &n.to_be_bytes()).is_some());
        }
        assert_eq!(
            (table.order.len(), table.seen.len()),
            (MAX_REMEMBERED, MAX_REMEMBERED)
        );

        for n in 0..4 {
            assert!(
                table
                    .insert_if_new(at(100), &x, &vec![n; 10 << 20])
                    .is_some()
            );
        }
        assert!(table.bytes <= MAX_REMEMBERED_BYTES);
        assert_eq!(
            table.bytes,
            table.order.iter().map(|(_, s)| s.1.len()).sum::<usize>()
        );
    }
}
