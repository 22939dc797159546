//! Runs one end-to-end test in a new lab, and prints the state of the hosts if it fails.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};

use crate::lab::{Lab, Plan};
use crate::process::{PANIC, USE_BACKOFF};

impl Plan {
    /// Runs `body` in a new lab.
    ///
    /// # Panics
    /// If the lab cannot be created, `body` fails, or a daemon has panicked. The state of all hosts
    /// is printed first.
    pub fn test(self, name: &str, body: impl FnOnce(&Lab) -> Result<()>) {
        USE_BACKOFF.store(true, Ordering::Relaxed);
        let lab = self
            .build(name)
            .unwrap_or_else(|error| panic!("{name}: {error:?}"));

        let outcome = catch_unwind(AssertUnwindSafe(|| {
            body(&lab)?;
            check_no_panic(&lab)
        }));
        if !matches!(outcome, Ok(Ok(()))) {
            eprintln!("{}", lab.diagnose());
        }
        drop(lab);

        match outcome {
            Ok(Ok(())) => {}
            Ok(Err(error)) => panic!("{name}: {error:?}"),
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// A daemon survives the panic of a task, and is restarted after others, so a test would not notice
/// by itself.
fn check_no_panic(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let log = host.log();
        ensure!(
            !log.contains(PANIC),
            "the daemon of {} has panicked:\n{log}",
            host.name()
        );
    }
    Ok(())
}
