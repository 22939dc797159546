//! The project's `.env`, and the line in it that makes Compose load weave's file.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::read_project_file;

/// End of weave's line.
const MARKER: &str = " # Added by 'weave compose setup'.";

fn is_ours(line: &str) -> bool {
    line.trim_end().ends_with(MARKER)
}

/// Returns the user's part of a file with variables.
pub(crate) fn without_our_line(text: &str) -> String {
    text.split_inclusive('\n')
        .filter(|line| !is_ours(line))
        .collect()
}

/// Like [`without_our_line`], for any file of a project.
pub(crate) fn users_part(content: Vec<u8>) -> Vec<u8> {
    match std::str::from_utf8(&content) {
        Ok(text) if text.contains(MARKER) => without_our_line(text).into_bytes(),
        _ => content,
    }
}

/// Returns the last value of a variable. The user's own lines take precedence over weave's, which
/// is derived from them.
pub(crate) fn value(text: &str, name: &str) -> Option<String> {
    let line = text
        .lines()
        .filter(|line| is_assignment_to(line, name))
        .max_by_key(|line| !is_ours(line))?;
    let (_, value) = line.split_once('=')?;
    let value = value.split(" #").next()?;

    Some(value.trim().trim_matches(['"', '\'']).to_owned())
}

fn is_assignment_to(line: &str, name: &str) -> bool {
    line.split_once('=')
        .is_some_and(|(key, _)| key.trim().trim_start_matches("export ") == name)
}

/// Source of the path of a file with variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnvFileOrigin {
    /// The user has named the file with `--env-file`.
    User,
    /// The project has come with the file as `.env`. Its author must not decide where weave writes.
    Project,
}

/// Refuses a project's symbolic link, unless it leads to an existing file beside it. Even a
/// subdirectory is unsafe, because it could be `.git`.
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

/// Makes weave's line the last one, with this value of `COMPOSE_FILE`, or removes it. Returns
/// whether the file has changed.
pub(crate) fn set_files(
    path: &Path,
    origin: EnvFileOrigin,
    list: Option<&str>,
) -> io::Result<bool> {
    let old = match read_project_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result?),
    };

    let mut new = without_our_line(old.as_deref().unwrap_or_default());
    if let Some(list) = list {
        // An empty file of the user gets a blank line, so that it is not removed with weave's line.
        if old.as_ref().is_some_and(|old| !old.ends_with('\n')) {
            new.push('\n');
        }
        new += &format!("COMPOSE_FILE=\"{list}\"{MARKER}\n");
    }

    if new == old.unwrap_or_default() {
        return Ok(false);
    }

    check_link(path, origin)?;
    if new.is_empty() {
        return fs::remove_file(path).map(|()| true);
    }

    // The file has secrets, and may be a link. Writing in place keeps its owner and mode, and it is
    // never empty meanwhile.
    let file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all_at(new.as_bytes(), 0)?;
    file.set_len(new.len() as u64)?;

    Ok(true)
}
