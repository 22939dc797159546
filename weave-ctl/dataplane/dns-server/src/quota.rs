//! Quota of a scarce resource, divided among clients so that no client can exhaust it.
//!
//! A client gets another slot only while more slots are free than it already has. So a single
//! client gets at most half of the slots, two equally busy clients get a third each, and a new
//! client is refused only if no slot is free.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Fixed number of slots.
#[derive(Debug)]
pub(crate) struct Quota {
    limit: usize,
    used: Mutex<QuotaUsage>,
}

#[derive(Debug, Default)]
struct QuotaUsage {
    total: usize,
    by_client: HashMap<Ipv4Addr, usize>,
}

/// Slot of a [`Quota`], released when dropped.
#[derive(Debug)]
pub(crate) struct QuotaSlot {
    quota: Arc<Quota>,
    client: Ipv4Addr,
}

impl Quota {
    /// Creates a quota with `limit` free slots.
    #[must_use]
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let used = Mutex::default();
        Arc::new(Self { limit, used })
    }

    /// Takes a slot for a client. Returns `None` if the client has its share already.
    #[must_use]
    pub(crate) fn acquire(self: &Arc<Self>, client: Ipv4Addr) -> Option<QuotaSlot> {
        let mut used = self.used.lock();
        let free = self.limit.saturating_sub(used.total);
        let own = used.by_client.get(&client).copied().unwrap_or_default();
        if own >= free {
            return None;
        }

        used.total += 1;
        used.by_client.insert(client, own + 1);
        let quota = Arc::clone(self);
        Some(QuotaSlot { quota, client })
    }
}

impl Drop for QuotaSlot {
    fn drop(&mut self) {
        let mut used = self.quota.used.lock();
        used.total = used.total.saturating_sub(1);
        if let Some(own) = used.by_client.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                used.by_client.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_slots() {
        let quota = Quota::new(100);
        let take_all = |client: u8| -> Vec<QuotaSlot> {
            std::iter::from_fn(|| quota.acquire([10, 0, 0, client].into())).collect()
        };

        let greedy = take_all(1);
        assert_eq!(greedy.len(), 50);
        let second = take_all(2);
        assert_eq!(second.len(), 25);

        let others: Vec<Vec<QuotaSlot>> = (3..7).map(take_all).collect();
        assert!(others.iter().all(|slots| !slots.is_empty()), "{others:?}");

        drop((greedy, second, others));
        assert_eq!(take_all(8).len(), 50, "dropped slots must be free again");
        assert!(quota.used.lock().by_client.is_empty());
    }
}
