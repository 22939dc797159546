//! Memory quota for outgoing gossip to unproven peers, meaning peers without a working overlay path
//! yet.
//!
//! Each new connection is sent the whole topology, so many connections that never read could
//! exhaust memory. Once the quota is used up, further messages wait, and connections that have
//! stopped reading are closed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use weave_mesh::ConnId;
use weave_types::Now;

/// Limit for the total size of unsent messages to unproven peers, in bytes. A message is accepted
/// as long as the total is below the limit, so the last one may exceed it.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// Maximum time for one message to be sent while other connections wait.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Unsent messages to unproven peers, by connection.
#[derive(Debug, Default)]
pub(crate) struct SendQuota {
    unsent: BTreeMap<ConnId, UnsentMessages>,
    bytes: usize,
    waiting: BTreeSet<ConnId>,
}

#[derive(Debug)]
struct UnsentMessages {
    sizes: VecDeque<usize>,
    since: Now,
}

impl SendQuota {
    /// Returns whether another message may be queued for the connection. If not, the connection is
    /// returned by the next [`Self::take_waiting`].
    pub(crate) fn has_room(&mut self, conn: ConnId) -> bool {
        let room = self.bytes < MAX_BYTES;
        if !room {
            self.waiting.insert(conn);
        }
        room
    }

    /// Counts a queued message against the quota.
    pub(crate) fn add(&mut self, now: Now, conn: ConnId, size: usize) {
        let unsent = self.unsent.entry(conn).or_insert_with(|| UnsentMessages {
            sizes: VecDeque::new(),
            since: now,
        });
        unsent.sizes.push_back(size);
        self.bytes += size;
    }

    /// Releases the quota of the message that a connection has just sent.
    pub(crate) fn sent(&mut self, now: Now, conn: ConnId) {
        let Some(unsent) = self.unsent.get_mut(&conn) else {
            return;
        };
        self.bytes -= unsent.sizes.pop_front().unwrap_or_default();
        unsent.since = now;
        if unsent.sizes.is_empty() {
            self.unsent.remove(&conn);
        }
    }

    /// Releases the quota of a closed connection.
    pub(crate) fn remove(&mut self, conn: ConnId) {
        let gone = self.unsent.remove(&conn);
        self.bytes -= gone.map_or(0, |unsent| unsent.sizes.iter().sum());
        self.waiting.remove(&conn);
    }

    /// Returns the connections that were refused a message since the last call.
    pub(crate) fn take_waiting(&mut self) -> BTreeSet<ConnId> {
        std::mem::take(&mut self.waiting)
    }

    /// Returns the connections to close because they block others: no message was sent for
    /// [`SEND_TIMEOUT`].
    pub(crate) fn stuck(&self, now: Now) -> Vec<ConnId> {
        if self.waiting.is_empty() {
            return Vec::new();
        }

        self.unsent
            .iter()
            .filter(|(_, unsent)| unsent.since + SEND_TIMEOUT <= now)
            .map(|(conn, _)| *conn)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_do_not_read_are_closed_when_others_wait() {
        let mut quota = SendQuota::default();
        let size = 10 << 20;
        let mut begun = 0;
        for conn in (0..200).map(ConnId) {
            if quota.has_room(conn) {
                quota.add(Now::ZERO, conn, size);
                begun += 1;
            }
        }
        assert_eq!(begun, 7);
        assert!(quota.stuck(Duration::from_secs(9)).is_empty());

        quota.sent(Duration::from_secs(9), ConnId(3));
        let stuck = quota.stuck(SEND_TIMEOUT);
        assert_eq!(stuck, [0, 1, 2, 4, 5, 6].map(ConnId));

        for conn in stuck {
            quota.remove(conn);
        }
        assert_eq!((quota.bytes, quota.take_waiting().len()), (0, 193));

        quota.add(Now::ZERO, ConnId(7), size);
        assert!(quota.stuck(SEND_TIMEOUT).is_empty(), "no connection waits");
    }
}
