//! Runs one end-to-end test in a new lab, and prints the state of the hosts if it fails.

use std::fmt;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;

use anyhow::Result;

use crate::lab::{Lab, Plan};
use crate::process::USE_BACKOFF;

/// Requirement of a test that this machine does not meet. Tests are skipped for no other reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsupported {
    what: String,
}

impl Unsupported {
    /// Creates the error; `what` completes the sentence "this machine …".
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into() }
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for Unsupported {}

impl Plan {
    /// Runs `body` in a new lab. The test is skipped, with a message, if the result is [`Unsupported`].
    ///
    /// # Panics
    /// If `body` fails. The state of all hosts is printed first.
    pub fn test(self, name: &str, body: impl FnOnce(&Lab) -> Result<()>) {
        USE_BACKOFF.store(true, Ordering::Relaxed);
        let lab = match self.build(name) {
            Ok(lab) => lab,
            Err(error) => return report_result(name, Err(error)),
        };
        match catch_unwind(AssertUnwindSafe(|| body(&lab))) {
            Ok(result) => {
                if result.is_err() {
                    eprintln!("{}", lab.diagnose());
                }
                drop(lab);
                report_result(name, result);
            }
            Err(panic) => {
                eprintln!("{}", lab.diagnose());
                drop(lab);
                resume_unwind(panic);
            }
        }
    }
}

fn report_result(name: &str, result: Result<()>) {
    let Err(error) = result else { return };
    let Some(unsupported) = error.downcast_ref::<Unsupported>() else {
        panic!("{name}: {error:?}");
    };
    skip(name, unsupported);
}

/// Prints that a test is skipped. `cargo xtask test` searches the output for this line.
pub fn skip(name: &str, reason: &Unsupported) {
    // `eprintln!` cannot be used, because the test harness hides its output.
    let _nobody_listens = writeln!(std::io::stderr(), "SKIPPED {name}: {reason}");
}
