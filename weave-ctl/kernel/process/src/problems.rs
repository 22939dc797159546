//! A process-wide registry of problems that cannot be returned to a caller as an error. The daemon
//! includes them in its report, so `weave status` and `weave doctor` show each one until it ends.
//!
//! | Problem | Recorded with | Ends |
//! |---|---|---|
//! | a container or network is faulty, and Docker can't tell the user | [`set_notice`] | when the code that set the notice removes it |
//! | a container runs without a [`ContainerFeature`] | [`ContainerFeature::record`] | when a later attempt succeeds, or the container's port is gone |
//! | an operation that is repeated has failed | [`record_failure`] | when a later attempt succeeds, or with [`end_failure`] |
//! | another program doesn't answer | [`crate::time_limit::within`] | when it answers, or after five minutes |

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use parking_lot::{Mutex, MutexGuard};
use weave_api_types::Notice;

use crate::time_limit::TimedOut;

/// Maximum number of notices in the registry. Notices about further subjects are discarded.
const MAX_NOTICES: usize = 100;
/// Time after which a timeout or a passing notice is no longer reported, unless it recurs.
const FORGET_AFTER: Duration = Duration::from_secs(300);

static REGISTRY: Mutex<BTreeMap<ProblemSubject, Problem>> = Mutex::new(BTreeMap::new());

/// What a problem is about. A new problem replaces the earlier one with the same subject.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemSubject {
    /// ID or name of a container or network.
    Named(String),
    /// A feature of the container whose port has this interface index. The index makes a good key
    /// because the kernel doesn't reuse it, unlike names and namespace IDs.
    Feature(ContainerFeature, u32),
    /// Subject of a passing notice.
    Event(String),
    /// What a failed operation leaves undone.
    Operation(String),
    /// Name of an external program that has timed out.
    Program(String),
}

/// A problem that is reported to the user until it ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// A message for the user about a container or network.
    Notice(Notice),
    /// A message about something that has happened at this time, and may not happen again.
    Passing(Notice, Instant),
    /// A container is running without one of weave's features.
    Degraded {
        /// The feature that could not be provided.
        feature: ContainerFeature,
        /// Interface index of the container's port.
        port: u32,
        /// Error message of the latest attempt to provide the feature.
        reason: String,
    },
    /// An operation has failed, and is tried again. The text says which, and why.
    Failure(String),
    /// Another program did not answer in time.
    Timeout {
        /// The error, which names the program and the time limit.
        error: TimedOut,
        /// When the call timed out.
        time: Instant,
    },
}

impl Problem {
    fn has_ended(&self) -> bool {
        match self {
            Self::Notice(_) | Self::Failure(_) => false,
            Self::Degraded { port, .. } => is_gone(*port),
            Self::Passing(_, time) | Self::Timeout { time, .. } => time.elapsed() >= FORGET_AFTER,
        }
    }
}

/// A feature that weave provides to containers, and that a container can run without. The module
/// that implements a feature defines it as a constant of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerFeature {
    /// Tells the user what happens to a container that runs without the feature.
    pub effect: &'static str,
    /// Tells the user how to fix the problem.
    pub advice: &'static str,
}

impl ContainerFeature {
    /// Records the outcome of an attempt to provide this feature to a container. A failure adds a
    /// problem, and a success clears it. `port` names the host's end of the container's interface.
    pub fn record(self, port: &str, outcome: Result<(), impl Display>) {
        if outcome.is_ok() && REGISTRY.lock().is_empty() {
            return;
        }

        if let Ok(index) = if_nametoindex(port) {
            self.record_at(index, outcome);
        }
    }

    /// Like [`Self::record`], but identifies the port by its interface index.
    pub fn record_at(self, port: u32, outcome: Result<(), impl Display>) {
        let subject = ProblemSubject::Feature(self, port);

        let Err(error) = outcome else {
            REGISTRY.lock().remove(&subject);
            return;
        };

        // If the container has ended, the failure is expected and not worth reporting.
        if is_gone(port) {
            return;
        }

        let problem = Problem::Degraded {
            feature: self,
            port,
            reason: error.to_string(),
        };
        let is_new = insert(subject, problem);
        if is_new {
            tracing::warn!(%error, port, effect = self.effect, "a container lacks a function; see 'weave doctor'");
        }
    }
}

/// Sets the notice about a container or network, or removes it if `notice` is `None`. Returns true
/// if a notice was stored that differs from the previous one.
pub fn set_notice(subject: &str, notice: Option<Notice>) -> bool {
    let subject = ProblemSubject::Named(subject.to_owned());

    let Some(mut notice) = notice else {
        REGISTRY.lock().remove(&subject);
        return false;
    };

    if let Notice::FaultyNetwork(text) | Notice::NotAttached(text) = &mut notice {
        *text = one_line(text);
    }

    let others = REGISTRY
        .lock()
        .keys()
        .filter(|other| matches!(other, ProblemSubject::Named(_)) && **other != subject)
        .count();
    others < MAX_NOTICES && insert(subject, Problem::Notice(notice))
}

/// Sets a notice that ends by itself after a while. Such notices leave room for lasting ones.
pub fn set_passing_notice(subject: &str, notice: Notice) {
    let mut registry = current();
    let subject = ProblemSubject::Event(subject.to_owned());
    if registry.len() < MAX_NOTICES || registry.contains_key(&subject) {
        registry.insert(subject, Problem::Passing(notice, Instant::now()));
    }
}

/// Records the outcome of an operation that is repeated. `subject` tells the user what a failure
/// means, and identifies the operation. A failure is logged when it begins or changes.
pub fn record_failure(subject: &str, outcome: Result<(), impl Display>) {
    let Err(error) = outcome else {
        return end_failure(subject);
    };

    let failure = Problem::Failure(one_line(&format!("{subject}: {error}")));
    if insert(ProblemSubject::Operation(subject.to_owned()), failure) {
        tracing::warn!(%error, "{subject}");
    }
}

/// Forgets the failure of an operation.
pub fn end_failure(subject: &str) {
    REGISTRY
        .lock()
        .remove(&ProblemSubject::Operation(subject.to_owned()));
}

/// Records whether the latest call of a program has timed out.
pub(crate) fn set_timeout(program: &str, error: Option<TimedOut>) {
    let subject = ProblemSubject::Program(program.to_owned());

    match error {
        Some(error) => drop(insert(
            subject,
            Problem::Timeout {
                error,
                time: Instant::now(),
            },
        )),
        None => drop(REGISTRY.lock().remove(&subject)),
    }
}

/// Returns all current problems.
#[must_use]
pub fn all() -> Vec<Problem> {
    current().values().cloned().collect()
}

/// Stores a problem, and returns whether it differs from the one already stored for its subject.
fn insert(subject: ProblemSubject, problem: Problem) -> bool {
    current().insert(subject, problem.clone()) != Some(problem)
}

/// Locks the registry, and removes the problems that have ended.
fn current() -> MutexGuard<'static, BTreeMap<ProblemSubject, Problem>> {
    let mut registry = REGISTRY.lock();
    registry.retain(|_, problem| !problem.has_ended());

    registry
}

/// Returns whether the interface with this index no longer exists.
fn is_gone(index: u32) -> bool {
    let mut name = [0; libc::IF_NAMESIZE];
    // SAFETY: the buffer has the size that the function requires.
    let found = unsafe { libc::if_indextoname(index, name.as_mut_ptr()) };

    found.is_null() && matches!(Errno::last(), Errno::ENXIO | Errno::ENODEV)
}

/// Joins the lines of an error message, because `weave doctor` shows each problem on one line.
/// Indented lines are text for the user to copy, so a semicolon marks where each one ends.
fn one_line(text: &str) -> String {
    let mut joined = String::new();
    let mut separator = "";

    for line in text.lines() {
        joined.push_str(separator);
        joined.push_str(line.trim());
        separator = if line.starts_with(' ') { "; " } else { " " };
    }

    joined
}

#[cfg(test)]
mod tests {
    use weave_testkit::{in_new_netns, run};

    use super::*;

    fn has(text: &str) -> bool {
        format!("{:?}", all()).contains(text)
    }

    #[test]
    #[ignore = "needs root"]
    fn a_feature_is_missing_until_it_works_or_its_port_is_gone() {
        const NAMES: ContainerFeature = ContainerFeature {
            effect: "no names",
            advice: "",
        };

        in_new_netns(|| {
            run("ip", "link add one type veth peer name two");
            NAMES.record("one", Err("first"));
            NAMES.record("two", Err("second"));
            NAMES.record("one", Ok::<_, &str>(()));
            assert!(!has("first") && has("second"));

            run("ip", "link delete two");
            assert!(!has("second"));
        });
    }

    #[test]
    fn the_lines_of_a_refusal_stay_apart() {
        let notice = Notice::FaultyNetwork("run\n  this\nor write:\n  a: b\n  c: d\n".to_owned());

        assert!(set_notice("lines", Some(notice.clone())));
        assert!(!set_notice("lines", Some(notice)), "it is no longer new");
        assert!(has("run this; or write: a: b; c: d"));
    }

    #[tokio::test]
    async fn a_program_is_listed_until_it_answers_again() {
        use crate::time_limit::within;

        assert!(
            within(Duration::ZERO, "sloth", std::future::pending::<()>())
                .await
                .is_err()
        );
        assert!(has("sloth"));

        assert!(
            within(Duration::from_secs(60), "sloth", async {})
                .await
                .is_ok()
        );
        assert!(!has("sloth"));
    }
}
