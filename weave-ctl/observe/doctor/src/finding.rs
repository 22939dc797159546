//! Result of a check: a problem, a warning or a note.

use serde::Serialize;

use crate::FindingCode;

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
    /// Remove an interface from the bridge and add it again, which makes the daemon attach its BPF
    /// program.
    Replug { port: String },
    /// Remove a file that a daemon has left behind.
    Remove { path: String },
}

/// Problem, warning or note, with the reason why it matters and the steps to solve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Identifier for scripts, which never changes.
    pub id: FindingCode,
    pub(crate) severity: Severity,
    /// Description with names and numbers.
    pub(crate) what: String,
    /// Consequence or reason.
    pub(crate) why: &'static str,
    /// Commands or steps that solve the problem.
    pub(crate) run: Vec<String>,
    /// Peer names, addresses or interfaces that the finding is about; empty if it is about this
    /// host.
    pub(crate) subjects: Vec<String>,
    /// Identifies a cause that several hosts may report about different subjects. Usually empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) shared_cause: String,
    /// Findings that explain this one, and have to be fixed first.
    pub(crate) follows_from: Vec<FindingCode>,
    /// Repairs that `--fix` applies.
    pub safe_fix: Vec<Fix>,
    /// The finding may be temporary, so it is reported only if a second check confirms it.
    #[serde(skip)]
    pub temporary: bool,
}

impl Finding {
    pub(super) fn new(severity: Severity, id: FindingCode, what: String) -> Self {
        Self {
            id,
            severity,
            what,
            why: "",
            run: Vec::new(),
            subjects: Vec::new(),
            shared_cause: String::new(),
            follows_from: Vec::new(),
            safe_fix: Vec::new(),
            temporary: false,
        }
    }

    pub(super) fn problem(id: FindingCode, what: impl Into<String>) -> Self {
        Self::new(Severity::Problem, id, what.into())
    }

    pub(super) fn warning(id: FindingCode, what: impl Into<String>) -> Self {
        Self::new(Severity::Warning, id, what.into())
    }

    pub(super) fn note(id: FindingCode, what: impl Into<String>) -> Self {
        Self::new(Severity::Note, id, what.into())
    }

    pub(super) fn why(self, why: &'static str) -> Self {
        Self { why, ..self }
    }

    pub(super) fn shared_cause(self, shared_cause: String) -> Self {
        Self {
            shared_cause,
            ..self
        }
    }

    pub(super) fn about(mut self, subjects: impl IntoIterator<Item: ToString>) -> Self {
        self.subjects
            .extend(subjects.into_iter().map(|subject| subject.to_string()));
        self
    }

    pub(super) fn run(mut self, step: impl Into<String>) -> Self {
        self.run.push(step.into());
        self
    }

    pub(super) fn fix(mut self, fix: Fix) -> Self {
        self.safe_fix.push(fix);
        self
    }

    /// Returns whether this finding confirms one from an earlier run of the checks.
    #[must_use]
    pub fn confirms(&self, earlier: &Self) -> bool {
        self.id == earlier.id
            && (self.subjects.is_empty()
                || self
                    .subjects
                    .iter()
                    .any(|subject| earlier.subjects.contains(subject)))
    }

    /// Returns the codes of the findings in `all` that explain this one. A cause must be at least
    /// as severe as this finding, and the causes together must cover all of its subjects.
    fn causes(&self, all: &[Self]) -> Vec<FindingCode> {
        let causes: Vec<_> = all
            .iter()
            .filter(|other| self.id.causes().contains(&other.id) && other.severity <= self.severity)
            .collect();
        let is_explained = self.subjects.iter().all(|subject| {
            causes
                .iter()
                .any(|cause| cause.subjects.is_empty() || cause.subjects.contains(subject))
        });
        if !is_explained {
            return Vec::new();
        }

        let mut codes: Vec<_> = causes.iter().map(|cause| cause.id).collect();
        codes.sort_unstable();
        codes.dedup();
        codes
    }

    pub(super) fn temporary(mut self) -> Self {
        self.temporary = true;
        self
    }
}

/// Sets each finding's `follows_from` to the findings that cause it. Call this again after removing
/// findings.
pub fn link_causes(findings: &mut [Finding]) {
    let causes: Vec<_> = findings
        .iter()
        .map(|finding| finding.causes(findings))
        .collect();
    for (finding, causes) in findings.iter_mut().zip(causes) {
        finding.follows_from = causes;
    }
}

/// Returns whether two findings may be about the same thing. A finding without subjects is about
/// the whole host.
#[must_use]
pub fn subjects_overlap(first: &[String], second: &[String]) -> bool {
    first.is_empty() || second.is_empty() || first.iter().any(|subject| second.contains(subject))
}
