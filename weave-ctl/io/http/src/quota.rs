//! Per-caller limits on HTTP connections. When a caller reaches its limit, its oldest idle
//! connection is closed, so idle connections can't lock anyone out. Root has a separate quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;

use super::caller::Caller;

/// Maximum number of connections of one user, or of one remote address.
const MAX_PER_CALLER: usize = 32;
/// Maximum number of connections of all callers except root.
const MAX_OTHERS: usize = 256;
/// Maximum number of connections of root. Root may exceed it if none of its connections is idle.
const MAX_ROOT: usize = 512;

/// Open connection.
#[derive(Debug)]
struct TrackedConnection {
    caller: Caller,
    busy: Arc<AtomicBool>,
    task: AbortHandle,
}

/// Connections of one listener.
#[derive(Debug, Default)]
pub(crate) struct ConnectionQuota {
    /// Connections by their number, oldest first.
    connections: BTreeMap<u64, TrackedConnection>,
    last_number: u64,
}

impl ConnectionQuota {
    /// Makes room for another connection of a caller, if necessary by closing an idle one. Returns
    /// false if the caller has to be refused.
    pub(crate) fn make_room(&mut self, caller: Caller) -> bool {
        let is_own_quota = caller == Caller::Root
            || self.count(|connection| connection.caller == caller) >= MAX_PER_CALLER;
        let limit = match caller {
            Caller::Root => MAX_ROOT,
            _ if is_own_quota => MAX_PER_CALLER,
            _ => MAX_OTHERS,
        };
        let in_quota = |connection: &TrackedConnection| {
            if is_own_quota {
                connection.caller == caller
            } else {
                connection.caller != Caller::Root
            }
        };
        if self.count(in_quota) < limit {
            return true;
        }

        // Close the oldest idle connection of the caller with the most connections.
        let mut counts = BTreeMap::new();
        for connection in self.connections.values() {
            *counts.entry(connection.caller).or_insert(0_usize) += 1;
        }
        let victim = self
            .connections
            .iter()
            .filter(|(_, connection)| {
                in_quota(connection) && !connection.busy.load(Ordering::Relaxed)
            })
            .rev()
            .max_by_key(|(_, connection)| counts.get(&connection.caller))
            .map(|(number, _)| *number);

        let Some(number) = victim else {
            return caller == Caller::Root;
        };
        if let Some(connection) = self.connections.remove(&number) {
            connection.task.abort();
        }
        true
    }

    fn count(&self, which: impl Fn(&TrackedConnection) -> bool) -> usize {
        self.connections
            .values()
            .filter(|connection| which(connection))
            .count()
    }

    /// Adds a connection. `busy` is true while a request is pending.
    pub(crate) fn add(&mut self, caller: Caller, busy: Arc<AtomicBool>, task: AbortHandle) {
        self.last_number += 1;
        let connection = TrackedConnection { caller, busy, task };
        self.connections.insert(self.last_number, connection);
    }

    /// Removes connections that have ended.
    pub(crate) fn remove_ended(&mut self) {
        self.connections
            .retain(|_, connection| !connection.task.is_finished());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Listener {
        quota: ConnectionQuota,
        tasks: Vec<tokio::task::JoinHandle<()>>,
    }

    impl Listener {
        fn new() -> Self {
            Self {
                quota: ConnectionQuota::default(),
                tasks: Vec::new(),
            }
        }

        fn connect(&mut self, caller: Caller, busy: bool) -> bool {
            let accepted = self.quota.make_room(caller);
            if accepted {
                let task = tokio::spawn(std::future::pending());
                let busy = Arc::new(AtomicBool::new(busy));
                self.quota.add(caller, busy, task.abort_handle());
                self.tasks.push(task);
            }
            accepted
        }

        /// Waits until this number of connections were closed.
        async fn wait_for_closed(&self, count: usize) {
            while self.tasks.iter().filter(|task| task.is_finished()).count() < count {
                tokio::task::yield_now().await;
            }
        }

        fn count_of(&self, caller: Caller) -> usize {
            self.quota.count(|connection| connection.caller == caller)
        }
    }

    #[tokio::test]
    async fn idle_connections_lock_nobody_out() {
        let mut listener = Listener::new();
        for n in 0..2000 {
            assert!(listener.connect(Caller::User(n % 100), false));
            assert!(listener.connect(Caller::Root, false));
        }

        assert!(listener.connect(Caller::User(1000), false));
        assert_eq!(
            (
                listener.count_of(Caller::User(1000)),
                listener.count_of(Caller::Root)
            ),
            (1, MAX_ROOT)
        );
        assert_eq!(listener.quota.connections.len(), MAX_OTHERS + MAX_ROOT);
        listener.wait_for_closed(4001 - MAX_OTHERS - MAX_ROOT).await;
    }

    #[tokio::test]
    async fn busy_connections_of_others_never_lock_root_out() {
        let mut listener = Listener::new();
        for _ in 0..1000 {
            listener.connect(Caller::User(1), true);
        }
        assert_eq!(listener.tasks.len(), MAX_PER_CALLER);

        for user in 0..1000 {
            listener.connect(Caller::User(user), true);
        }
        assert_eq!(listener.tasks.len(), MAX_OTHERS);

        assert!((0..2 * MAX_ROOT).all(|_| listener.connect(Caller::Root, true)));

        for task in &listener.tasks {
            task.abort();
        }
        listener.wait_for_closed(listener.tasks.len()).await;
        listener.quota.remove_ended();
        assert!(listener.quota.connections.is_empty() && listener.connect(Caller::User(1), true));
    }
}
