//! Messages that nobody needs once their receiver has gone, such as the answer to a cancelled
//! request, or an event for a task that has ended with the daemon.
#![expect(
    clippy::let_underscore_must_use,
    reason = "each of these sends fails only if the receiver has gone"
)]

use tokio::sync::{mpsc, oneshot};

/// Sending end of a channel whose receiver may have gone.
pub trait SendOrDiscard<T> {
    /// Sends a message, or discards it if the receiver has gone.
    fn send_or_discard(self, message: T);
}

impl<T> SendOrDiscard<T> for oneshot::Sender<T> {
    fn send_or_discard(self, message: T) {
        let _ = self.send(message);
    }
}

impl<T> SendOrDiscard<T> for &mpsc::UnboundedSender<T> {
    fn send_or_discard(self, message: T) {
        let _ = self.send(message);
    }
}

impl<T> SendOrDiscard<T> for &std::sync::mpsc::Sender<T> {
    fn send_or_discard(self, message: T) {
        let _ = self.send(message);
    }
}

/// Like [`SendOrDiscard`], for a channel of limited capacity.
pub trait QueueOrDiscard<T> {
    /// Waits for room and sends a message, or discards it if the receiver has gone.
    fn send_or_discard(&self, message: T) -> impl Future<Output = ()> + Send;
}

impl<T: Send> QueueOrDiscard<T> for mpsc::Sender<T> {
    async fn send_or_discard(&self, message: T) {
        let _ = self.send(message).await;
    }
}
