//! Messages for the user of a command.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

static IS_READ_BY_PERSON: AtomicBool = AtomicBool::new(false);
static IS_OWN_COMMAND: AtomicBool = AtomicBool::new(false);

/// Words all further messages for a person if standard error is a terminal. Unit tests don't call this, so their results
/// don't depend on where they run.
pub fn detect_terminal() {
    IS_READ_BY_PERSON.store(io::stderr().is_terminal(), Ordering::Relaxed);
}

/// Chooses between two wordings of a message on standard error: that of Weave Net, which scripts may look for, and one
/// for a person at a terminal.
pub fn wording<T>(for_scripts: T, for_people: T) -> T {
    if IS_READ_BY_PERSON.load(Ordering::Relaxed) {
        for_people
    } else {
        for_scripts
    }
}

/// Records that Weave Net doesn't have the running command, so that none of its scripts reads the messages.
pub fn mark_own_command() {
    IS_OWN_COMMAND.store(true, Ordering::Relaxed);
}

/// Like [`wording`], for an error that Weave Net's commands share with ours. Ours never use Weave Net's text.
pub fn shared_wording<T>(of_weave_net: T, ours: T) -> T {
    if IS_OWN_COMMAND.load(Ordering::Relaxed) {
        ours
    } else {
        wording(of_weave_net, ours)
    }
}

/// Prints a line on standard error.
pub fn note(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Prints a line on standard error, but only for a person at a terminal.
pub fn progress(line: &str) {
    if IS_READ_BY_PERSON.load(Ordering::Relaxed) {
        note(line);
    }
}

/// Prints on standard output. A closed pipe is ignored.
pub fn out(text: &str) {
    let _ = try_out(text);
}

/// Prints on standard output.
///
/// # Errors
/// If the pipe is closed.
pub fn try_out(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}
