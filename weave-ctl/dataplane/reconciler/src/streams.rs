//! TCP streams that carry sleeve's packets where UDP does not pass (wire.md 14.1).
//!
//! States of a connection's stream: *opening* until both ends have sent an empty packet, *open*, and *ended*
//! after the first error.
//!
//! Invariants: a connection has at most one stream, and a ticket is redeemed at most once.

use std::collections::BTreeMap;
use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use weave_mesh::ConnId;
use weave_node::Input;
use weave_node_handle::NodeHandle;
use weave_paths::PathInput;
use weave_paths::sleeve::PathEvent;
use weave_transport::Stream;

use crate::overlays::Sleeve;

/// Length of the buffer for received packets, in bytes. It exceeds that of the longest packet.
const BUFFER_LEN: usize = 128 << 10;

/// Streams of all connections.
#[derive(Default)]
pub(crate) struct Streams {
    /// Ticket with which the neighbour may open a stream, once.
    pub(crate) tickets: BTreeMap<ConnId, u64>,
    /// Dropping a task closes its stream.
    tasks: BTreeMap<ConnId, JoinSet<()>>,
}

impl Streams {
    /// Uses up a ticket, and returns its connection.
    pub(crate) fn redeem(&mut self, ticket: u64) -> Option<ConnId> {
        let (&conn, _) = self.tickets.iter().find(|(_, known)| **known == ticket)?;
        self.tickets.remove(&conn);
        Some(conn)
    }

    /// Replaces the stream of a connection. The node hears when it opens and when it ends.
    pub(crate) fn start(
        &mut self,
        conn: ConnId,
        sleeve: Sleeve,
        node: NodeHandle,
        stream: impl Future<Output = io::Result<Stream>> + Send + 'static,
    ) {
        let mut task = JoinSet::new();
        task.spawn(async move {
            let tell = |event| node.tell(Input::Path(PathInput::Sleeve(conn, event)));
            let carry = async {
                let mut stream = stream.await?;
                // Each end begins with an empty packet, so the one that has dialled knows that its ticket was good.
                stream.writer.write_u16(0).await?;
                stream.reader.read_u16().await?;
                tell(PathEvent::Stream(true)).await;
                carry(conn, &sleeve, stream).await
            };
            if let Err(error) = carry.await {
                tracing::info!(%error, "a TCP stream for frames has ended");
            }
            tell(PathEvent::Stream(false)).await;
        });
        self.tasks.insert(conn, task);
    }

    pub(crate) fn remove(&mut self, conn: ConnId) {
        self.tickets.remove(&conn);
        self.tasks.remove(&conn);
    }
}

/// Moves packets in both directions until the stream fails.
async fn carry(conn: ConnId, sleeve: &Sleeve, mut stream: Stream) -> io::Result<()> {
    let queue = sleeve
        .engine()
        .stream_queue(conn)
        .ok_or(io::ErrorKind::NotConnected)?;
    let send = async {
        let mut batch = Vec::new();
        loop {
            queue.take(&mut batch).await;
            stream.writer.write_all(&batch).await?;
        }
    };
    let receive = async {
        let mut buffer = Vec::with_capacity(BUFFER_LEN);
        while stream.reader.read_buf(&mut buffer).await? > 0 {
            let used = sleeve.engine().receive(conn, &mut buffer);
            buffer.drain(..used);
            // The other direction, and the tasks of gossip, get their turn.
            tokio::task::yield_now().await;
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    };
    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}
