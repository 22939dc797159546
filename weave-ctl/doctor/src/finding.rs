//! Result of a check: a problem, a warning or a note.

use serde::Serialize;

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Problem,
    /// Something works, but not as well as it could, or not for long.
    Warning,
    /// Information; nothing needs to be done.
    Note,
}

/// Repair that `doctor --fix` can apply without risk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "action")]
pub enum Fix {
    /// Replace this host's address ring by that of another peer.
    Adopt { peer: String },
    /// Forget a target, as it was given to `launch` or `connect`.
    Forget { target: String },
    /// Retry a target that the daemon has given up on, as it was given to `launch` or `connect`.
    Reconnect { target: String },
    /// Remove an interface from the bridge and add it again, which makes the daemon attach its BPF program.
    Replug { port: String },
    /// Remove a file that a daemon has left behind.
    Remove { path: String },
}

/// Problem, warning or note, with the reason why it matters and the steps to solve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Identifier for scripts, which never changes.
    pub id: &'static str,
    pub(crate) severity: Severity,
    /// Description with names and numbers.
    pub(crate) what: String,
    /// Consequence or reason.
    pub(crate) why: &'static str,
    /// Commands or steps that solve the problem.
    pub(crate) run: Vec<String>,
    /// Repairs that `--fix` applies.
    pub safe_fix: Vec<Fix>,
    /// The finding may be temporary, so it is reported only if a second check confirms it.
    #[serde(skip)]
    pub temporary: bool,
}

impl Finding {
    fn new(severity: Severity, id: &'static str, what: String) -> Self {
        Self {
            id,
            severity,
            what,
            why: "",
            run: Vec::new(),
            safe_fix: Vec::new(),
            temporary: false,
        }
    }

    pub(super) fn problem(id: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Problem, id, what.into())
    }

    pub(super) fn warning(id: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Warning, id, what.into())
    }

    pub(super) fn note(id: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Note, id, what.into())
    }

    pub(super) fn why(self, why: &'static str) -> Self {
        Self { why, ..self }
    }

    pub(super) fn run(mut self, step: impl Into<String>) -> Self {
        self.run.push(step.into());
        self
    }

    pub(super) fn fix(mut self, fix: Fix) -> Self {
        self.safe_fix.push(fix);
        self
    }

    /// Returns whether an earlier check has found the same. Texts have times and counts, so the steps are compared.
    #[must_use]
    pub fn confirms(&self, earlier: &Self) -> bool {
        self.id == earlier.id
            && (self.run.is_empty() || self.run.iter().any(|step| earlier.run.contains(step)))
    }

    pub(super) fn temporary(mut self) -> Self {
        self.temporary = true;
        self
    }
}
