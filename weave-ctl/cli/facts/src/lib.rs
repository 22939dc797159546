//! The I/O behind `weave doctor` and `weave bugreport`.
//!
//! This crate gathers the daemon's report and the state of this host into `Observations`, passes
//! them to the checks in `weave-doctor`, and applies the repairs that those suggest. The
//! `bugreport` module collects an archive of diagnostic output.

#[macro_use]
extern crate weave_client;

pub mod bugreport;
pub mod build;
mod collect;
mod dns_conflicts;
mod docker;
pub mod fix;
mod listeners;
mod volumes;

use std::time::Duration;

pub use collect::Observations;
use weave_client::{Env, Failure};
use weave_doctor::Finding;
use weave_types::paths::Paths;

/// Delay before findings that may be temporary are checked again.
const RECHECK_DELAY: Duration = Duration::from_secs(3);
/// Interval between checks of whether repairs have taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of those checks.
const MAX_CHECKS: usize = 10;

async fn check(env: &Env) -> (Observations, Vec<Finding>) {
    let observations = collect::collect(env).await;
    let findings = weave_doctor::findings(observations.report.as_ref(), &observations.facts);
    (observations, findings)
}

/// Runs the checks. Findings that may be temporary are reported only if a second run finds them
/// again.
pub async fn checked_twice(env: &Env) -> (Observations, Vec<Finding>) {
    let (observations, findings) = check(env).await;
    confirm(observations, findings, env).await
}

/// Repeats the checks if any finding may be temporary, and keeps such findings only if both runs
/// report them.
async fn confirm(
    observations: Observations,
    findings: Vec<Finding>,
    env: &Env,
) -> (Observations, Vec<Finding>) {
    if findings.iter().all(|finding| !finding.temporary) {
        return (observations, findings);
    }

    tokio::time::sleep(RECHECK_DELAY).await;
    let (observations, mut again) = check(env).await;
    again.retain(|finding| {
        !finding.temporary || findings.iter().any(|first| finding.confirms(first))
    });
    weave_doctor::link_causes(&mut again);
    (observations, again)
}

/// Runs the checks until repairs have taken effect.
pub async fn after_repairs(env: &Env) -> (Observations, Vec<Finding>) {
    for _ in 0..MAX_CHECKS {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (observations, findings) = check(env).await;
        if findings.iter().all(|finding| finding.safe_fix.is_empty()) {
            return confirm(observations, findings, env).await;
        }
    }
    checked_twice(env).await
}
