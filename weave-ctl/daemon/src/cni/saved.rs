//! Replays the detach requests that the plugin saved while the daemon could not execute them (control.md 5.2).

use std::path::{Path, PathBuf};

use futures_util::StreamExt as _;
use weave_cni::error::Code;

use crate::handle::Handle;

/// File extension of the requests that the plugin saved while the daemon was not running.
const PENDING_EXTENSION: &str = "detach";
/// Number of saved requests that are executed at the same time, so that they share writes to the disk.
const MAX_CONCURRENT: usize = 64;

impl Handle {
    /// Executes the saved requests. All other requests wait for them, as the same container may be attached again.
    pub(crate) async fn detach_pending(&self) {
        let _replaying = self.cni.replaying.lock().await;
        let entries = std::fs::read_dir(&self.cni.saved_dir)
            .into_iter()
            .flatten()
            .flatten();
        let is_request = |file: &PathBuf| {
            file.extension()
                .is_some_and(|extension| extension == PENDING_EXTENSION)
        };
        let files: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_request).collect();
        if !files.is_empty() && self.started().await.is_ok() {
            futures_util::stream::iter(files)
                .for_each_concurrent(MAX_CONCURRENT, |file| self.execute_saved(file))
                .await;
        }
    }

    /// Executes a saved request and removes its file, unless a later attempt may succeed.
    async fn execute_saved(&self, file: PathBuf) {
        let Ok(body) = std::fs::read(&file) else { return };
        if let Err(error) = self.execute(&body, Path::new("/")).await {
            let error: serde_json::Value = serde_json::from_str(&error).unwrap_or_default();
            tracing::warn!(
                "cannot release a container that ended while weave was not running ({}): {error}",
                file.display()
            );
            if error["code"] == Code::TryAgain as u32 {
                return;
            }
        }
        let _ = std::fs::remove_file(file);
    }
}
