//! The daemon's latest error or panic, kept in the run directory for `weave doctor`. It does not
//! depend on where the log goes, or on its format.

use std::fs;
use std::path::Path;

const FILE: &str = "weave-last-error";
/// Maximum length of the text, in characters.
const MAX_LENGTH: usize = 400;

/// Replaces the recorded error. A failure is ignored, because there is nowhere left to report it.
pub fn record(run_dir: &Path, text: &str) {
    let line: String = text
        .trim()
        .replace(char::is_control, " ")
        .chars()
        .take(MAX_LENGTH)
        .collect();
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the caller also reports the error itself"
    )]
    let _ = weave_os::file::replace_private(&run_dir.join(FILE), line.as_bytes());
}

/// Returns the recorded error, which only root can read.
#[must_use]
pub fn read(run_dir: &Path) -> Option<String> {
    fs::read_to_string(run_dir.join(FILE)).ok()
}

/// Forgets the error after a clean exit.
pub(crate) fn clear(run_dir: &Path) {
    if let Err(error) = weave_os::file::remove(&run_dir.join(FILE)) {
        tracing::warn!(%error, "a stale file remains");
    }
}

/// Records each panic of this process, in addition to printing it.
pub(crate) fn record_panics(run_dir: &Path) {
    let run_dir = run_dir.to_owned();
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        record(&run_dir, &panic.to_string());
    }));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_error_is_kept_on_one_line_until_a_clean_exit() {
        let dir = tempfile::tempdir().unwrap();
        record(dir.path(), "one");
        record(dir.path(), "two\nlines\n");
        assert_eq!(read(dir.path()).unwrap(), "two lines");

        clear(dir.path());
        assert_eq!(read(dir.path()), None);
    }
}
