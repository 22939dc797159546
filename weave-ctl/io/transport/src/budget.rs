//! Memory budget for messages that are incomplete, or complete but not handled yet. All connections
//! share it, so that unauthenticated peers cannot exhaust the host's memory with large messages
//! that they never finish.
//!
//! Each connection has a `MessageMemory`, which reserves space from a `MemoryBudget` before a large
//! message is read. The complete message carries a `Reservation` that frees the space on drop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Messages up to this size, in bytes, don't count against the budget. Nearly all are smaller.
const UNCOUNTED_SIZE: usize = 32 * 1024;
/// Age after which an incomplete message may be aborted to free memory for a waiting message.
const MAX_AGE: Duration = Duration::from_secs(10);
/// Interval at which a message that is waiting for memory checks the budget again.
const POLL: Duration = Duration::from_millis(500);
/// Budget for unauthenticated connections: room for six messages of the maximum size
/// ([`MAX_BODY`](weave_mesh::message::MAX_BODY)).
static UNAUTHENTICATED: MemoryBudget = MemoryBudget::new(64 * 1024 * 1024);
/// Budget for connections whose remote knows the password, or that carry data frames.
static AUTHENTICATED: MemoryBudget = MemoryBudget::new(128 * 1024 * 1024);

/// Error: the memory of an incomplete message was reclaimed for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too much memory is taken by unfinished messages")]
pub(crate) struct OutOfMemory;

/// Limited number of bytes, shared by several messages.
#[derive(Debug)]
struct MemoryBudget {
    capacity: usize,
    state: Mutex<BudgetState>,
    freed: Notify,
}

#[derive(Debug)]
struct BudgetState {
    reserved: usize,
    unfinished: BTreeMap<u64, PartialMessage>,
    latest: u64,
}

#[derive(Debug)]
struct PartialMessage {
    bytes: usize,
    since: Instant,
    /// Notifies the reader that the memory was reclaimed.
    reclaimed: Arc<Notify>,
}

impl PartialMessage {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum GrowthOutcome {
    Granted,
    /// The budget is exhausted. The message must wait until other messages are handled or aborted.
    Wait,
    Reclaimed,
}

impl MemoryBudget {
    const fn new(capacity: usize) -> Self {
        Self {
            capacity,
            state: Mutex::new(BudgetState {
                reserved: 0,
                unfinished: BTreeMap::new(),
                latest: 0,
            }),
            freed: Notify::const_new(),
        }
    }

    fn begin(&self, since: Instant, reclaimed: Arc<Notify>) -> u64 {
        let mut state = self.state.lock();
        state.latest += 1;
        let number = state.latest;

        let message = PartialMessage {
            bytes: 0,
            since,
            reclaimed,
        };
        state.unfinished.insert(number, message);
        number
    }

    /// Increases the memory of an incomplete message to `bytes`. If the budget is exhausted, aborts
    /// messages older than `MAX_AGE` to make room, starting with the largest product of size and
    /// age.
    fn grow(&self, now: Instant, number: u64, bytes: usize) -> GrowthOutcome {
        let mut state = self.state.lock();
        let BudgetState {
            reserved,
            unfinished,
            ..
        } = &mut *state;

        loop {
            let Some(message) = unfinished.get_mut(&number) else {
                return GrowthOutcome::Reclaimed;
            };

            let more = bytes.saturating_sub(message.bytes);
            if *reserved + more <= self.capacity {
                *reserved += more;
                if message.bytes == 0 {
                    message.since = now;
                }
                message.bytes = bytes;
                return GrowthOutcome::Granted;
            }

            let heaviest = unfinished
                .iter()
                .filter(|(_, message)| message.bytes > 0 && message.age(now) >= MAX_AGE)
                .max_by_key(|(_, message)| message.age(now).as_millis() * message.bytes as u128);
            let Some(number) = heaviest.map(|(number, _)| *number) else {
                return GrowthOutcome::Wait;
            };
            if let Some(given_up) = unfinished.remove(&number) {
                *reserved = reserved.saturating_sub(given_up.bytes);
                given_up.reclaimed.notify_one();
            }
        }
    }

    fn free(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.reserved = state.reserved.saturating_sub(bytes);
        drop(state);
        self.freed.notify_waiters();
    }
}

/// Memory reserved for the current message of one connection.
#[derive(Debug)]
pub(crate) struct MessageMemory {
    /// Budgets for unauthenticated and for authenticated remotes.
    budgets: [&'static MemoryBudget; 2],
    is_authenticated: Arc<AtomicBool>,
    /// Budget and number of the current message, once it is counted.
    counted: Option<(&'static MemoryBudget, u64)>,
    bytes: usize,
    reclaimed: Arc<Notify>,
}

impl MessageMemory {
    pub(crate) fn new() -> Self {
        Self::with_budgets([&UNAUTHENTICATED, &AUTHENTICATED])
    }

    fn with_budgets(budgets: [&'static MemoryBudget; 2]) -> Self {
        Self {
            budgets,
            is_authenticated: Arc::default(),
            counted: None,
            bytes: UNCOUNTED_SIZE,
            reclaimed: Arc::default(),
        }
    }

    /// Returns the flag to set once the remote is authenticated. From the next message on, the
    /// larger budget then applies.
    pub(crate) fn is_authenticated(&self) -> &Arc<AtomicBool> {
        &self.is_authenticated
    }

    /// Reserves memory for a message of this size, waiting if necessary. Must be called before the
    /// message is read, so that a message once begun can be completed. Cancel safe.
    pub(crate) async fn reserve(&mut self, bytes: usize) -> Result<(), OutOfMemory> {
        if bytes <= self.bytes {
            return Ok(());
        }

        let (budget, number) = match self.counted {
            Some(counted) => counted,
            None => {
                // Use a new notifier, as the old one may still have a notification for an earlier
                // message.
                self.reclaimed = Arc::default();
                let budget = match (self.is_authenticated.load(Ordering::Relaxed), self.budgets) {
                    (false, [unauthenticated, _]) => unauthenticated,
                    (true, [_, authenticated]) => authenticated,
                };
                let number = budget.begin(Instant::now(), self.reclaimed.clone());
                *self.counted.insert((budget, number))
            }
        };

        loop {
            let mut freed = std::pin::pin!(budget.freed.notified());
            freed.as_mut().enable();
            match budget.grow(Instant::now(), number, bytes) {
                GrowthOutcome::Granted => break,
                GrowthOutcome::Reclaimed => return Err(OutOfMemory),
                GrowthOutcome::Wait => tokio::select! {
                    () = freed => {}
                    () = tokio::time::sleep(POLL) => {}
                    () = self.reclaimed.notified() => return Err(OutOfMemory),
                },
            }
        }

        self.bytes = bytes;
        Ok(())
    }

    /// Completes `read` unless the memory is reclaimed first.
    pub(crate) async fn unless_reclaimed<T>(
        &self,
        read: impl Future<Output = T>,
    ) -> Result<T, OutOfMemory> {
        if self.counted.is_none() {
            return Ok(read.await);
        }
        tokio::select! {
            biased;
            () = self.reclaimed.notified() => Err(OutOfMemory),
            read = read => Ok(read),
        }
    }

    /// Ends the current message. Its memory stays reserved until the result is dropped.
    pub(crate) fn finish(&mut self) -> Option<Reservation> {
        self.bytes = UNCOUNTED_SIZE;
        let (budget, number) = self.counted.take()?;
        let bytes = budget.state.lock().unfinished.remove(&number)?.bytes;
        Some(Reservation { budget, bytes })
    }
}

impl Drop for MessageMemory {
    fn drop(&mut self) {
        drop(self.finish());
    }
}

/// Memory of a complete message that has not been handled yet.
#[derive(Debug)]
pub struct Reservation {
    budget: &'static MemoryBudget,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.free(self.bytes);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn budgets() -> [&'static MemoryBudget; 2] {
        [32, 128].map(|capacity| &*Box::leak(Box::new(MemoryBudget::new(capacity * MIB))))
    }

    fn reserved(budgets: [&MemoryBudget; 2]) -> [usize; 2] {
        budgets.map(|budget| budget.state.lock().reserved)
    }

    #[test]
    fn unfinished_messages_lose_their_memory() {
        let [budget, _] = budgets();
        let started = Instant::now();
        let begin = || budget.begin(started, Arc::default());
        let silent: Vec<u64> = (0..208).map(|_| begin()).collect();
        let grow =
            |secs, number, bytes| budget.grow(started + Duration::from_secs(secs), number, bytes);

        let granted = silent
            .iter()
            .filter(|n| grow(0, **n, 10 * MIB) == GrowthOutcome::Granted);
        assert_eq!(granted.count(), 3);

        // An ordinary message still fits, and a large one fits once the silent ones are old enough.
        assert_eq!(grow(1, begin(), MIB), GrowthOutcome::Granted);
        let large = begin();
        assert_eq!(grow(9, large, 10 * MIB), GrowthOutcome::Wait);
        assert_eq!(grow(10, large, 10 * MIB), GrowthOutcome::Granted);
        assert_eq!(
            grow(11, silent[0], 10 * MIB),
            GrowthOutcome::Granted,
            "one after the other"
        );
        assert!(budget.state.lock().reserved <= 32 * MIB);
    }

    #[tokio::test]
    async fn unauthenticated_remotes_have_a_separate_budget() {
        let budgets = budgets();
        let mut silent = Vec::new();
        for _ in 0..3 {
            let mut memory = MessageMemory::with_budgets(budgets);
            memory.reserve(10 * MIB).await.unwrap();
            silent.push(memory);
        }

        let mut neighbour = MessageMemory::with_budgets(budgets);
        neighbour.is_authenticated().store(true, Ordering::Relaxed);
        neighbour.reserve(10 * MIB).await.unwrap();
        assert_eq!(neighbour.unless_reclaimed(async { 7 }).await, Ok(7));

        assert_eq!(reserved(budgets), [30 * MIB, 10 * MIB]);

        drop((silent, neighbour));
        assert_eq!(reserved(budgets), [0, 0]);
    }

    #[tokio::test]
    async fn complete_messages_count_until_they_are_handled() {
        let budgets = budgets();
        let mut whole = Vec::new();
        for _ in 0..4 {
            let mut memory = MessageMemory::with_budgets(budgets);
            memory.reserve(8 * MIB).await.unwrap();
            whole.push(memory.finish().unwrap());
        }

        let mut next = MessageMemory::with_budgets(budgets);
        let mut waiting = Box::pin(next.reserve(MIB));
        assert!(
            tokio::time::timeout(Duration::from_millis(20), &mut waiting)
                .await
                .is_err()
        );

        whole.pop();
        waiting.await.unwrap();
        assert!(next.finish().is_some() && next.finish().is_none());
    }

    #[tokio::test]
    async fn small_messages_do_not_count() {
        let budgets = budgets();
        let mut memory = MessageMemory::with_budgets(budgets);
        memory.reserve(UNCOUNTED_SIZE).await.unwrap();
        assert_eq!(
            (reserved(budgets), memory.finish().is_none()),
            ([0, 0], true)
        );
    }
}
