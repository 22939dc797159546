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
pub(crate) fn set(subject: &str, mut notice: Option<Notice>) {
    if let Some(Notice::FaultyNetwork(text) | Notice::NotAttached(text)) = &mut notice {
        *text = one_line(text);
    }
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

/// Joins the lines of a refusal, as a finding has only one. A semicolon ends each indented line, which is one to copy.
fn one_line(text: &str) -> String {
    let mut joined = String::new();
    let mut separator = "";
    for line in text.lines() {
        joined.push_str(separator);
        joined.push_str(line.trim());
        separator = if line.starts_with(' ') { "; " } else { " " };
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_a_refusal_stay_apart() {
        let notice = |text: &str| Notice::FaultyNetwork(text.to_owned());
        set("lines", Some(notice("run\n  this\nor write:\n  a: b\n  c: d\n")));
        assert!(all().contains(&notice("run this; or write: a: b; c: d")));
        set("lines", None);
    }
}
