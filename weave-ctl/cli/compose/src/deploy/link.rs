//! One end of the stream between the deploying machine and an agent.
//!
//! Both ends send heartbeats, so each notices within seconds that the other is gone. A thread of its own
//! does that, because reading or writing files can block the rest of the program for minutes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::frames::{DATA_SIZE, Frame};
use super::protocol::Report;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a byte after which the other end counts as gone.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of frames that may wait in each direction.
const QUEUE_LENGTH: usize = 4;

/// Dropping it closes the stream.
pub(super) struct Link {
    outgoing: mpsc::Sender<Frame>,
    incoming: mpsc::Receiver<Frame>,
    pub reporter: Reporter,
}

/// Sends reports without waiting. Each arrives before any frame that is sent after it.
#[derive(Clone)]
pub(super) struct Reporter(mpsc::UnboundedSender<Frame>);

impl Reporter {
    pub fn send(&self, report: &Report) {
        if let Ok(json) = serde_json::to_vec(report) {
            #[expect(clippy::let_underscore_must_use, reason = "nobody is left to read it")]
            let _ = self.0.send(Frame::Report(json));
        }
    }
}

impl Link {
    /// Starts the thread, on which `open` makes the two halves of the stream. The first frame that
    /// arrives is a heartbeat, which shows that this has worked.
    pub fn spawn<R, W>(
        open: impl AsyncFnOnce() -> io::Result<(R, W)> + Send + 'static,
    ) -> io::Result<Self>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let (outgoing, queued) = mpsc::channel(QUEUE_LENGTH);
        let (arrived, incoming) = mpsc::channel(QUEUE_LENGTH);
        let (reporter, reports) = mpsc::unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;

        std::thread::Builder::new().spawn(move || {
            runtime.block_on(async move {
                if let Ok((input, output)) = open().await {
                    tokio::select! {
                        () = read_frames(input, arrived) => {}
                        never = write_frames(reports, queued, output) => never,
                    }
                }
            });
            // Waiting would mean waiting for a read from a dead link.
            runtime.shutdown_background();
        })?;

        Ok(Self {
            outgoing,
            incoming,
            reporter: Reporter(reporter),
        })
    }

    /// Returns whether the stream is still open.
    pub async fn send(&self, frame: Frame) -> bool {
        self.outgoing.send(frame).await.is_ok()
    }

    /// Returns `None` once the stream has ended, or gone silent.
    pub async fn receive(&mut self) -> Option<Frame> {
        self.incoming.recv().await
    }

    /// Connects a stream to the one that the other end gives to this function, until both have ended.
    pub async fn carry(&mut self, stream: DuplexStream) {
        let (mut reader, mut writer) = tokio::io::split(stream);

        let sending = async {
            loop {
                let mut part = Vec::with_capacity(DATA_SIZE as usize);
                let is_open = reader
                    .read_buf(&mut part)
                    .await
                    .is_ok_and(|length| length > 0);
                let frame = if is_open {
                    Frame::Data(part)
                } else {
                    Frame::EndOfData
                };

                if self.outgoing.send(frame).await.is_err() || !is_open {
                    break;
                }
            }
        };
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a stream that is gone needs no more"
        )]
        let receiving = async {
            while let Some(Frame::Data(part)) = self.incoming.recv().await {
                let _ = writer.write_all(&part).await;
            }
            let _ = writer.shutdown().await;
        };
        tokio::join!(sending, receiving);
    }

    /// Returns a future that is ready once the stream has ended, or gone silent.
    pub fn closed(&self) -> impl Future<Output = ()> + use<> {
        let outgoing = self.outgoing.clone();

        async move { outgoing.closed().await }
    }
}

async fn read_frames(input: impl AsyncRead + Unpin, arrived: mpsc::Sender<Frame>) {
    let mut input = Watched {
        input,
        deadline: Box::pin(tokio::time::sleep(SILENCE_TIMEOUT)),
        is_waiting: false,
    };
    let mut next = Frame::Heartbeat;

    while arrived.send(next).await.is_ok() {
        next = loop {
            match Frame::read(&mut input).await {
                Ok(Frame::Heartbeat) => {}
                Ok(frame) => break frame,
                Err(_) => return,
            }
        };
    }
}

/// Writes the queued frames, and heartbeats in between. Never returns, so that the last frames of the
/// other end are still read.
async fn write_frames(
    mut reports: mpsc::UnboundedReceiver<Frame>,
    mut queued: mpsc::Receiver<Frame>,
    mut output: impl AsyncWrite + Unpin,
) {
    loop {
        let frame = tokio::select! {
            biased;
            Some(report) = reports.recv() => Some(report),
            frame = queued.recv() => frame,
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => Some(Frame::Heartbeat),
        };

        match frame {
            Some(frame) if frame.write(&mut output).await.is_ok() => {}
            _ => break,
        }
    }

    drop((queued, output));
    std::future::pending().await
}

/// A reader that fails if it has to wait too long for the next byte. A frame may take longer on a slow link.
struct Watched<R> {
    input: R,
    deadline: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl<R: AsyncRead + Unpin> AsyncRead for Watched<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(result) = Pin::new(&mut self.input).poll_read(context, buffer) {
            self.is_waiting = false;
            return Poll::Ready(result);
        }

        if !std::mem::replace(&mut self.is_waiting, true) {
            self.deadline
                .as_mut()
                .reset(Instant::now() + SILENCE_TIMEOUT);
        }
        ready!(self.deadline.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_frame_arrives_and_silence_ends_the_link() {
        let mut bytes = Vec::new();
        Frame::Data(b"slow".to_vec())
            .write(&mut bytes)
            .await
            .unwrap();

        let (mut far, near) = tokio::io::duplex(64);
        let (arrived, mut incoming) = mpsc::channel(QUEUE_LENGTH);
        let trickle = async {
            for byte in bytes {
                tokio::time::sleep(SILENCE_TIMEOUT / 2).await;
                far.write_u8(byte).await.unwrap();
            }
            Instant::now()
        };

        let (last_byte, ()) = tokio::join!(trickle, read_frames(near, arrived));
        assert_eq!(last_byte.elapsed(), SILENCE_TIMEOUT);
        assert_eq!(incoming.recv().await, Some(Frame::Heartbeat));
        assert_eq!(incoming.recv().await, Some(Frame::Data(b"slow".to_vec())));
    }
}
