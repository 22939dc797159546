//! Search for a command's executable in `$PATH`. Errors have the texts of Go's `exec.LookPath`,
//! which users' scripts parse.

use std::ffi::{CString, OsStr};

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const NOT_FOUND: &str = "executable file not found in $PATH";

/// Returns the path of a program: the name itself if it contains a slash, else the first match in
/// `$PATH`.
pub(crate) fn find_program(name: &[u8]) -> Result<CString, String> {
    if name.contains(&b'/') {
        check(name).map_err(|error| match error {
            Some(error) => exec_error(
                name,
                &format!(
                    "stat {}: {}",
                    String::from_utf8_lossy(name),
                    format_error(&error)
                ),
            ),
            None => exec_error(name, "permission denied"),
        })?;
        return CString::new(name).map_err(|_| exec_error(name, NOT_FOUND));
    }

    let path = std::env::var_os("PATH").unwrap_or_default();

    // An empty `$PATH` has no directories; an empty entry in a list is the working directory.
    if path.is_empty() {
        return Err(exec_error(name, NOT_FOUND));
    }

    for directory in path.as_bytes().split(|b| *b == b':') {
        let directory = if directory.is_empty() {
            b"."
        } else {
            directory
        };

        let file = [directory, b"/", name].concat();
        if check(&file).is_ok()
            && let Ok(file) = CString::new(file)
        {
            return Ok(file);
        }
    }

    Err(exec_error(name, NOT_FOUND))
}

fn exec_error(name: &[u8], why: &str) -> String {
    format!("exec: {}: {why}", quote(name))
}

/// Checks that a file is executable. The error is `None` if the file exists but is not executable.
fn check(file: &[u8]) -> Result<(), Option<io::Error>> {
    let meta = std::fs::metadata(Path::new(OsStr::from_bytes(file))).map_err(Some)?;
    if !meta.is_dir() && meta.permissions().mode() & 0o111 != 0 {
        Ok(())
    } else {
        Err(None)
    }
}

/// Formats a system error as Go does.
pub(crate) fn format_error(error: &io::Error) -> String {
    let text = error.to_string();

    // Go omits the error number and starts with a lower-case letter.
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| {
        first.to_lowercase().chain(letters).collect()
    })
}

/// Quotes a name and escapes special characters.
fn quote(name: &[u8]) -> String {
    let mut quoted = "\"".to_owned();

    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => quoted.extend(['\\', c]),
                '\n' => quoted.push_str("\\n"),
                '\r' => quoted.push_str("\\r"),
                '\t' => quoted.push_str("\\t"),
                c if c.is_ascii_control() => {
                    quoted.push_str(&format!("\\x{:02x}", u32::from(c)));
                }
                c => quoted.push(c),
            }
        }

        for byte in chunk.invalid() {
            quoted.push_str(&format!("\\x{byte:02x}"));
        }
    }

    quoted.push('"');
    quoted
}
