//! Runs an asynchronous task on a thread of its own, where it may block.
//!
//! One blocked task can stop a whole Tokio runtime, however many threads that has: no other thread
//! takes over the polling of timers and sockets, or the task that the blocked one has just woken
//! (Tokio's issues 4730 and 4941).

use anyhow::Context as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Starts `task`, which uses the timers and sockets of the current runtime. Returns the receiver of
/// its result.
///
/// Dropping the receiver cancels the task at its next `await`. If the task panics, the receiver
/// gets an error.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    task: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<oneshot::Receiver<T>> {
    let (mut sender, receiver) = oneshot::channel();
    let task = Box::pin(task);
    let cancellable = async move {
        tokio::select! {
            // Check for cancellation first. The runtime may have shut down since then, and
            // polling the task would make its timers panic.
            biased;
            () = sender.closed() => {}
            result = task => drop(sender.send(result)),
        }
    };

    let runtime = Handle::current();
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || runtime.block_on(cancellable))
        .context("cannot start a thread")?;

    Ok(receiver)
}
