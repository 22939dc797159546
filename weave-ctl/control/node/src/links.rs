//! State of TCP connections that the mesh does not track: their addresses and keys, and their flow
//! control.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_types::Now;

use crate::send_quota::SendQuota;

/// Maximum number of messages being written to one connection. Further gossip stays queued in the
/// mesh, where it can still be merged.
const WINDOW: usize = 3;
/// Maximum number of messages to one peer that are delayed until a save completes.
const MAX_DELAYED: usize = 64;

/// One connection.
struct ControlLink {
    local: IpAddr,
    remote: SocketAddr,
    /// Key of the overlays, until they are started; `None` if they are not encrypted.
    key: Option<SessionKey>,
    /// Whether frames have flowed over an overlay of the connection.
    is_proven: bool,
    /// Number of messages that are being written.
    unsent: usize,
    /// Number of messages that wait for the disk.
    delayed: usize,
}

/// Addresses and key with which the overlays of a connection are started.
pub(crate) struct OverlayParameters {
    pub(crate) local: IpAddr,
    pub(crate) remote: SocketAddr,
    /// `None` if the overlays are not encrypted.
    pub(crate) key: Option<SessionKey>,
}

/// All connections whose handshake has succeeded.
#[derive(Default)]
pub(crate) struct ControlLinks {
    by_conn: BTreeMap<ConnId, ControlLink>,
    /// Connections that may have something to send and room for it.
    writable: BTreeSet<ConnId>,
    quota: SendQuota,
}

impl ControlLinks {
    pub(crate) fn add(
        &mut self,
        conn: ConnId,
        local: IpAddr,
        remote: SocketAddr,
        key: Option<SessionKey>,
    ) {
        let link = ControlLink {
            local,
            remote,
            key,
            is_proven: false,
            unsent: 0,
            delayed: 0,
        };
        self.by_conn.insert(conn, link);
    }

    /// Returns what is needed to start the overlays of a connection. The key is handed out only
    /// once.
    pub(crate) fn start(&mut self, conn: ConnId) -> Option<OverlayParameters> {
        let link = self.by_conn.get_mut(&conn)?;
        Some(OverlayParameters {
            local: link.local,
            remote: link.remote,
            key: link.key.take(),
        })
    }

    /// Forgets a connection. Returns whether it was known.
    pub(crate) fn remove(&mut self, conn: ConnId) -> bool {
        self.quota.remove(conn);
        self.by_conn.remove(&conn).is_some()
    }

    pub(crate) fn mark_proven(&mut self, conn: ConnId) {
        self.by_conn
            .entry(conn)
            .and_modify(|link| link.is_proven = true);
    }

    /// Notes that the mesh has something to send.
    pub(crate) fn mark_ready(&mut self, conn: ConnId) {
        self.writable.insert(conn);
    }

    /// Returns the connections for which the mesh should be polled for messages to send.
    pub(crate) fn take_writable(&mut self) -> BTreeSet<ConnId> {
        self.writable.append(&mut self.quota.take_waiting());
        std::mem::take(&mut self.writable)
    }

    /// Returns whether another message may be taken from the mesh, given that `taken` messages have
    /// been taken but not yet sent or delayed. If not, the connection becomes writable again later.
    pub(crate) fn has_room(&mut self, conn: ConnId, taken: usize) -> bool {
        self.by_conn.get(&conn).is_some_and(|link| {
            link.unsent + taken < WINDOW && (link.is_proven || self.quota.has_room(conn))
        })
    }

    /// Returns whether too many messages of a connection wait for the disk.
    pub(crate) fn has_too_many_delayed(&self, conn: ConnId) -> bool {
        self.by_conn
            .get(&conn)
            .is_some_and(|link| link.delayed > MAX_DELAYED)
    }

    /// Counts a message that has been taken from the mesh, and may have to wait for the disk.
    pub(crate) fn enqueue(&mut self, now: Now, conn: ConnId, size: usize) {
        if let Some(link) = self.by_conn.get_mut(&conn) {
            link.delayed += 1;
            if !link.is_proven {
                self.quota.add(now, conn, size);
            }
        }
    }

    /// Counts a queued message as being written. Returns `false` if the connection has ended.
    pub(crate) fn release(&mut self, conn: ConnId) -> bool {
        let Some(link) = self.by_conn.get_mut(&conn) else {
            return false;
        };

        link.delayed = link.delayed.saturating_sub(1);
        link.unsent += 1;
        true
    }

    /// Forgets a queued message that will not be sent.
    pub(crate) fn discard(&mut self, now: Now, conn: ConnId) {
        if self.release(conn) {
            self.sent(now, conn);
        }
    }

    /// Counts a released message as written or discarded.
    pub(crate) fn sent(&mut self, now: Now, conn: ConnId) {
        self.by_conn
            .entry(conn)
            .and_modify(|link| link.unsent = link.unsent.saturating_sub(1));
        self.quota.sent(now, conn);
        self.writable.insert(conn);
    }

    /// Returns the connections that keep others from sending, because their peers do not read.
    pub(crate) fn stuck(&self, now: Now) -> Vec<ConnId> {
        self.quota.stuck(now)
    }

    /// Returns the local address of each connection.
    pub(crate) fn local_addresses(&self) -> impl Iterator<Item = (ConnId, IpAddr)> {
        self.by_conn.iter().map(|(conn, link)| (*conn, link.local))
    }
}
