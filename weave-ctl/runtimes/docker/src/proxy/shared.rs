//! Byte stream shared by hyper and the Docker API proxy. While hyper waits for a response, the
//! proxy can detect that the other side has stopped sending; after hyper is done, the proxy
//! continues with the same stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::body::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use weave_os::stream::Stream;

/// Number of bytes to read ahead while waiting for the end of the stream.
const READ_AHEAD: usize = 4096;

/// Shared byte stream. Only one task may read at a time.
#[derive(Clone)]
pub(super) struct SharedStream(Arc<Mutex<SharedStreamState>>);

struct SharedStreamState {
    stream: Box<dyn Stream>,
    /// Data that was read ahead.
    ahead: Bytes,
    ended: bool,
    flushed: Option<Arc<Notify>>,
}

impl SharedStream {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self(Arc::new(Mutex::new(SharedStreamState {
            stream,
            ahead: Bytes::new(),
            ended: false,
            flushed: None,
        })))
    }

    /// Puts data back in front of the data to be read next.
    pub(super) fn unread(&self, bytes: Bytes) {
        let mut inner = self.0.lock();
        inner.ahead = if inner.ahead.is_empty() {
            bytes
        } else {
            [bytes, inner.ahead.clone()].concat().into()
        };
    }

    /// Signals `notify` after the next flush, when everything in hyper's buffers has been written.
    pub(super) fn when_flushed(&self, notify: Arc<Notify>) {
        self.0.lock().flushed = Some(notify);
    }

    /// Waits until the other side has stopped sending and all its data was read. No other task may
    /// read meanwhile.
    pub(super) async fn wait_for_end(&self) {
        std::future::poll_fn(|cx| self.0.lock().poll_ended(cx)).await;
    }

    /// Closes the sending direction.
    pub(super) async fn close_write(&self) {
        let done =
            std::future::poll_fn(|cx| Pin::new(&mut self.0.lock().stream).poll_shutdown(cx)).await;
        if let Err(error) = done {
            tracing::debug!(%error, "half-closing a connection");
        }
    }
}

impl SharedStreamState {
    fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.ended && self.ahead.is_empty() {
            let mut bytes = [0; READ_AHEAD];
            let mut buffer = ReadBuf::new(&mut bytes);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a read error counts as the end"
            )]
            let _ = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
            self.ahead = Bytes::copy_from_slice(buffer.filled());
            self.ended = self.ahead.is_empty();
        }

        // No waker is registered while data is buffered: the task that reads the data polls this
        // function again.
        if self.ahead.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if !inner.ahead.is_empty() {
            let count = inner.ahead.len().min(buf.remaining());
            let taken = inner.ahead.split_to(count);
            buf.put_slice(taken.chunk());
            return Poll::Ready(Ok(()));
        }

        if inner.ended {
            return Poll::Ready(Ok(()));
        }

        Pin::new(&mut inner.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(Pin::new(&mut inner.stream).poll_flush(cx))?;

        if let Some(notify) = inner.flushed.take() {
            notify.notify_one();
        }

        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn no_data_is_lost_while_waiting_for_the_end() {
        let (mut far, near) = tokio::io::duplex(64);
        let mut shared = SharedStream::new(Box::new(near));
        let other = shared.clone();
        let mut ended = Box::pin(other.wait_for_end());
        assert!(futures_util::poll!(ended.as_mut()).is_pending());

        far.write_all(b"hello").await.unwrap();
        assert!(futures_util::poll!(ended.as_mut()).is_pending());
        far.shutdown().await.unwrap();
        assert!(
            futures_util::poll!(ended.as_mut()).is_pending(),
            "it is not taken"
        );

        shared.unread(Bytes::from_static(b"oh, "));
        let mut three = [0; 3];
        shared.read_exact(&mut three).await.unwrap();
        assert_eq!(&three, b"oh,");
        let mut rest = String::new();
        shared.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, " hello");
        ended.await;

        // The sending direction is still open.
        shared.write_all(b"bye").await.unwrap();
        shared.close_write().await;
        let mut received = String::new();
        far.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "bye");
    }
}
