//! The line in the project's `.env` that makes Compose load weave's file, or refuse to run.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::read_project_file;

/// Trailing comments that identify the line that weave has added.
const MARKER: &str = " # Added by 'weave compose setup'.";
const REFUSAL_MARKER: &str = " # Added by 'weave compose up'.";

/// A setting that Compose checks before it does anything, with any options, and quotes if it is no
/// number. Other programs that read the file pass it by.
pub(crate) const REFUSAL_SETTING: &str = "COMPOSE_PARALLEL_LIMIT";

fn is_ours(line: &str) -> bool {
    [MARKER, REFUSAL_MARKER]
        .iter()
        .any(|marker| line.trim_end().ends_with(marker))
}

/// Returns the text of an env file without the line that weave has added.
pub(crate) fn without_our_line(text: &str) -> String {
    text.split_inclusive('\n')
        .filter(|line| !is_ours(line))
        .collect()
}

/// Who chose the path of an env file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnvFileOrigin {
    /// The user has named the file with `--env-file`.
    User,
    /// The file is the project's own `.env`. The project may be untrusted, so it must not be able
    /// to redirect weave's writes with a symbolic link.
    Project,
}

/// Fails if the project's `.env` is a symbolic link, unless it points to an existing file in the
/// same directory. Even a subdirectory is unsafe, because it could be `.git`.
pub(crate) fn check_link(path: &Path, origin: EnvFileOrigin) -> io::Result<()> {
    if origin == EnvFileOrigin::User || !path.is_symlink() {
        return Ok(());
    }

    let path = std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(&path).canonicalize()?;
    if path
        .canonicalize()
        .is_ok_and(|target| target.parent() == Some(&directory))
    {
        return Ok(());
    }

    Err(io::Error::other(
        "it is a link to no file in the same directory. If you trust where it leads, repeat this command with '--env-file .env'",
    ))
}

/// Sets `COMPOSE_FILE` to `list` in a line at the end of the env file, or removes that line if
/// `list` is `None`. Returns whether the file has changed.
pub(crate) fn set_files(
    path: &Path,
    origin: EnvFileOrigin,
    list: Option<&str>,
) -> io::Result<bool> {
    set_line(
        path,
        origin,
        list.map(|list| format!("COMPOSE_FILE=\"{list}\"{MARKER}\n")),
    )
}

/// Makes each Compose command that reads the env file fail with this text. Returns whether the file has changed.
pub(crate) fn set_refusal(path: &Path, text: &str) -> io::Result<bool> {
    set_line(
        path,
        EnvFileOrigin::Project,
        Some(format!("{REFUSAL_SETTING}=\"{text}\"{REFUSAL_MARKER}\n")),
    )
}

fn set_line(path: &Path, origin: EnvFileOrigin, line: Option<String>) -> io::Result<bool> {
    let old = match read_project_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result?),
    };

    let mut new = without_our_line(old.as_deref().unwrap_or_default());
    if let Some(line) = line {
        // End the user's text with a newline. An existing empty file gets a blank line this way,
        // which stops it from being deleted later together with weave's line.
        if old.as_ref().is_some_and(|old| !old.ends_with('\n')) {
            new.push('\n');
        }
        new += &line;
    }

    if new == old.unwrap_or_default() {
        return Ok(false);
    }

    check_link(path, origin)?;
    if new.is_empty() {
        return fs::remove_file(path).map(|()| true);
    }

    // The file may contain secrets and may be a link, so overwrite it in place to keep its owner
    // and mode. Truncate it only afterwards, so that it is never empty.
    let file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all_at(new.as_bytes(), 0)?;
    file.set_len(new.len() as u64)?;

    Ok(true)
}
