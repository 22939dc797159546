//! Messages for the user of a command.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use weave_mesh::sanitize::is_hidden;

/// Escape sequences for red, yellow and the default colour, the only ones that commands use.
const COLOURS: &[&str] = &["\x1b[31m", "\x1b[33m", "\x1b[0m"];

static IS_READ_BY_PERSON: AtomicBool = AtomicBool::new(false);
static IS_OWN_COMMAND: AtomicBool = AtomicBool::new(false);

/// Selects the interactive wording of messages if standard error is a terminal. Unit tests don't
/// call this, so their results don't depend on where they run.
pub fn detect_terminal() {
    IS_READ_BY_PERSON.store(io::stderr().is_terminal(), Ordering::Relaxed);
}

/// Chooses between two versions of a message on standard error. Scripts get Weave Net's text, which
/// they may match on, and people at a terminal get a more helpful one.
pub fn wording<T>(for_scripts: T, for_people: T) -> T {
    if IS_READ_BY_PERSON.load(Ordering::Relaxed) {
        for_people
    } else {
        for_scripts
    }
}

/// Records that the running command did not exist in Weave Net, so no existing script can depend on
/// the text of its messages.
pub fn mark_own_command() {
    IS_OWN_COMMAND.store(true, Ordering::Relaxed);
}

/// Like [`wording`], for an error that can occur in both old and new commands. Commands that Weave
/// Net did not have always use the new text, even in scripts.
pub fn shared_wording<T>(of_weave_net: T, ours: T) -> T {
    if IS_OWN_COMMAND.load(Ordering::Relaxed) {
        ours
    } else {
        wording(of_weave_net, ours)
    }
}

/// Escapes characters that could move the cursor, reorder a line or hide part of it, because some
/// output comes from untrusted containers, projects and peers. The escapes use JSON's notation, so
/// JSON output keeps its meaning. The escape sequences in `colours` are left alone.
fn escaped(text: &str, colours: &[&str]) -> String {
    let mut safe = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let is_safe = !is_hidden(c)
            || matches!(c, '\n' | '\t')
            || colours.iter().any(|code| text[at..].starts_with(code));
        if is_safe {
            safe.push(c);
            continue;
        }

        for unit in c.encode_utf16(&mut [0; 2]) {
            safe += &format!("\\u{unit:04x}");
        }
    }
    safe
}

/// Returns a line of another program's output without its colours and other control codes.
#[must_use]
pub fn plain(line: &[u8]) -> String {
    let line = String::from_utf8_lossy(line);

    let mut text = anstream::adapter::strip_str(&line).to_string();
    text.retain(|c| c == '\t' || !is_hidden(c));
    text
}

/// Clears the terminal. This takes effect when standard output is next flushed.
pub fn clear_screen() {
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the next output fails as well"
    )]
    let _ = io::stdout().write_all(b"\x1b[H\x1b[J");
}

/// Prints a line on standard error.
pub fn note(line: &str) {
    // In one piece, because other processes may share the stream.
    #[expect(
        clippy::let_underscore_must_use,
        reason = "there is nowhere else to report it"
    )]
    let _ = io::stderr().write_all(format!("{}\n", escaped(line, &[])).as_bytes());
}

/// Prints a line on standard error, but only for a person at a terminal.
pub fn progress(line: &str) {
    if IS_READ_BY_PERSON.load(Ordering::Relaxed) {
        note(line);
    }
}

/// Prints on standard output. A closed pipe is ignored.
pub fn out(text: &str) {
    #[expect(clippy::let_underscore_must_use, reason = "the reader has seen enough")]
    let _ = try_out(text);
}

/// Prints on standard output.
///
/// # Errors
/// If the pipe is closed.
pub fn try_out(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    let colours = if stdout.is_terminal() { COLOURS } else { &[] };
    stdout.write_all(escaped(text, colours).as_bytes())?;
    stdout.flush()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn control_codes_of_other_programs_leave_no_text() {
        let line = b"\x1b[2Kdb-1 | \x1b[32mINFO\x1b[0m\tready\x1b]0;title\x07\r";

        assert_eq!(plain(line), "db-1 | INFO\tready");
    }

    #[test]
    fn only_lines_and_our_colours_reach_a_terminal() {
        let ours = "Größe\t\x1b[31mred\x1b[0m\n";
        assert_eq!(escaped(ours, COLOURS), ours);

        let hostile = "\x1b]0;title\x07\r\u{9b}2J\u{202e}\u{e0041}";
        assert_eq!(
            escaped(hostile, COLOURS),
            r"\u001b]0;title\u0007\u000d\u009b2J\u202e\udb40\udc41"
        );

        let json = escaped(&serde_json::to_string(hostile).unwrap(), &[]);
        assert!(json.is_ascii());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), hostile);
    }
}
