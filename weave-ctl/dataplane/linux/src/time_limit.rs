//! Time limits for calls to other programs. The process remembers which limits were reached, for `weave status`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Time after which a limit is no longer reported, if the program has not been called again.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// Limit and time of the latest call that has reached its limit, by program.
static REACHED: Mutex<BTreeMap<String, (Duration, Instant)>> = Mutex::new(BTreeMap::new());

/// A program has not answered in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{program} has not answered within {} s", limit.as_secs())]
pub struct TimedOut {
    program: String,
    limit: Duration,
}

fn lock() -> MutexGuard<'static, BTreeMap<String, (Duration, Instant)>> {
    REACHED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits for a call to another program. `program` is the subject of the error's text, such as `nft` or `Docker`; it
/// must come from a fixed set.
///
/// # Errors
/// Fails after `limit`. [`reached`] then lists the program, until one of its calls ends in time.
pub async fn within<T>(limit: Duration, program: &str, call: impl Future<Output = T>) -> Result<T, TimedOut> {
    if let Ok(answer) = tokio::time::timeout(limit, call).await {
        lock().remove(program);
        return Ok(answer);
    }
    let program = program.to_owned();
    lock().insert(program.clone(), (limit, Instant::now()));
    Err(TimedOut { program, limit })
}

/// Returns the programs whose latest call has reached its time limit.
#[must_use]
pub fn reached() -> Vec<TimedOut> {
    let mut reached = lock();
    reached.retain(|_, (_, at)| at.elapsed() < FORGET_AFTER);
    let describe = |(program, (limit, _)): (&String, &(Duration, _))| TimedOut {
        program: program.clone(),
        limit: *limit,
    };
    reached.iter().map(describe).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_is_listed_until_it_answers_again() {
        let is_listed = || reached().iter().any(|late| late.program == "sloth");
        let error = within(Duration::ZERO, "sloth", std::future::pending::<()>())
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "sloth has not answered within 0 s");
        assert!(is_listed());
        within(Duration::from_secs(60), "sloth", async {}).await.unwrap();
        assert!(!is_listed());
    }
}
