//! Log messages of the BPF programs: dropped and relayed frames, with the reason. Only the debug
//! build of the programs writes these messages.

use std::io;

use aya::Ebpf;
use aya_log::EbpfLogger;
use log::{Log, Metadata, Record};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;

/// Task that forwards the messages to `tracing`. Dropping this value ends the task.
#[derive(Debug)]
pub(crate) struct FrameLog(JoinHandle<()>);

impl FrameLog {
    /// Starts the task. Returns `None` if the programs write no messages.
    ///
    /// # Errors
    ///
    /// Returns an error if the messages cannot be read.
    pub fn start(ebpf: &mut Ebpf) -> anyhow::Result<Option<Self>> {
        let logger = match EbpfLogger::init_with_logger(ebpf, TracingAdapter) {
            Err(aya_log::Error::MapNotFound) => return Ok(None),
            logger => logger?,
        };

        // SAFETY: the logger owns its descriptor, and exists as long as the registration.
        let mut logger = unsafe { AsyncFd::register(logger) }.map_err(io::Error::from)?;
        Ok(Some(Self(tokio::spawn(async move {
            while let Ok(mut ready) = logger.readable_mut().await {
                ready.get_inner_mut().flush();
                ready.clear_ready();
            }
        }))))
    }
}

impl Drop for FrameLog {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Adapter from the `log` crate, which aya-log uses, to `tracing`.
struct TracingAdapter;

impl Log for TracingAdapter {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        // The programs pad texts with spaces.
        tracing::debug!("{}", record.args().to_string().trim_end());
    }

    fn flush(&self) {}
}
