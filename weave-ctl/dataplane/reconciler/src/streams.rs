//! TCP streams that carry sleeve's packets where UDP does not pass (wire.md 14.1).
//!
//! States of a peer's stream: *opening* until both ends have sent an empty packet, *open*, and
//! *ended* after the first error.
//!
//! Invariants: a peer has at most one stream, and a ticket is redeemed at most once.

use std::collections::BTreeMap;
use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use weave_node::NodeInput;
use weave_node_handle::NodeHandle;
use weave_overlay::sleeve::stream::StreamQueue;
use weave_paths::PathInput;
use weave_transport::Stream;
use weave_types::name::PeerName;

use crate::overlays::SharedSleeve;

/// Length of the buffer for received packets, in bytes. It exceeds that of the longest packet.
const BUFFER_LEN: usize = 128 << 10;

/// Streams of all peers.
#[derive(Default)]
pub(crate) struct Streams {
    /// For each neighbour, the one-time ticket with which it may open a stream to this host.
    pub(crate) tickets: BTreeMap<PeerName, u64>,
    /// The task that serves each peer's stream. Dropping it closes the stream.
    tasks: BTreeMap<PeerName, JoinSet<()>>,
}

impl Streams {
    /// Uses up a ticket, and returns its peer.
    pub(crate) fn redeem(&mut self, ticket: u64) -> Option<PeerName> {
        let (&peer, _) = self.tickets.iter().find(|(_, known)| **known == ticket)?;
        self.tickets.remove(&peer);
        Some(peer)
    }

    /// Replaces the stream of a peer. The node is notified when it opens and when it ends.
    pub(crate) fn start(
        &mut self,
        peer: PeerName,
        sleeve: SharedSleeve,
        node: NodeHandle,
        stream: impl Future<Output = io::Result<Stream>> + Send + 'static,
    ) {
        let mut task = JoinSet::new();
        task.spawn(async move {
            let tell = |input| node.tell(NodeInput::Path(input));
            let state = sleeve.engine().peer(peer);
            let carry = async {
                let mut stream = stream.await?;

                // Each end begins with an empty packet, so the dialling end learns that its ticket
                // was accepted.
                stream.writer.write_u16(0).await?;
                stream.reader.read_u16().await?;

                // Discard the packets that were queued for an earlier stream.
                state.stream.clear();
                tell(PathInput::Stream {
                    peer,
                    is_open: true,
                })
                .await;
                carry(peer, &sleeve, &state.stream, stream).await
            };

            if let Err(error) = carry.await {
                tracing::info!(%error, "a TCP stream for frames has ended");
            }
            tell(PathInput::Stream {
                peer,
                is_open: false,
            })
            .await;
        });

        self.tasks.insert(peer, task);
    }

    pub(crate) fn remove(&mut self, peer: PeerName) {
        self.tickets.remove(&peer);
        self.tasks.remove(&peer);
    }
}

/// Moves packets in both directions until the stream fails.
async fn carry(
    peer: PeerName,
    sleeve: &SharedSleeve,
    queue: &StreamQueue,
    mut stream: Stream,
) -> io::Result<()> {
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
            let used = sleeve.engine().receive(peer, &mut buffer);
            buffer.drain(..used);
            // Yield, so that a busy stream starves neither the other direction nor the gossip
            // tasks.
            tokio::task::yield_now().await;
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    };

    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}
