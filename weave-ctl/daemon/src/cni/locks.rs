//! Serialises requests for the same attachment. A runtime that gives up on ADD sends DEL, or ADD again, while the first
//! request may still be running.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};
use weave_cni::attachment::Attachment;

/// Locks of the attachments for which requests are running.
#[derive(Default)]
pub(super) struct AttachmentLocks(Mutex<BTreeMap<String, Weak<Mutex<()>>>>);

impl AttachmentLocks {
    /// Waits until earlier requests for the attachment have finished. Later requests wait until the returned guard is
    /// dropped.
    pub(super) async fn wait(&self, attachment: &Attachment) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let entry = locks.entry(attachment.to_string()).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        drop(locks);
        lock.lock_owned().await
    }
}
