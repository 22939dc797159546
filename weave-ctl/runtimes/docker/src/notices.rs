//! Faults that Docker has no way to show to its user: its plugins cannot warn, and nobody waits for a container that it
//! restarts by itself. They are kept for the report, from which `status` and `doctor` show them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use weave_api_types::Notice;

/// Maximum number of notices.
const MAX_NOTICES: usize = 100;

/// Notices by the ID or name of what they are about.
static NOTICES: Mutex<BTreeMap<String, Notice>> = Mutex::new(BTreeMap::new());

fn notices() -> MutexGuard<'static, BTreeMap<String, Notice>> {
    NOTICES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces or removes the notice about a container or network.
pub(crate) fn set(subject: &str, notice: Option<Notice>) {
    let mut all = notices();
    all.remove(subject);
    if let Some(notice) = notice
        && all.len() < MAX_NOTICES
    {
        all.insert(subject.to_owned(), notice);
    }
}

/// Returns all notices.
pub(crate) fn all() -> Vec<Notice> {
    notices().values().cloned().collect()
}
