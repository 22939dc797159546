//! What the daemon saves about a container, from its first inspection until its removal.
//!
//! While Docker is starting up and restarting its containers, its API does not answer. It does
//! write each container's description to that container's directory, but without the image's
//! settings. The daemon therefore saves the directory and the image's settings from an earlier
//! answer of the API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Time beyond its own stop timeout after which a container has evidently ignored its stop signal.
const STOP_MARGIN: Duration = Duration::from_secs(120);

/// SIGINT, SIGKILL and SIGTERM, which stop a container whatever its own stop signal is.
///
/// Docker's event for `docker stop --signal` is the same as for `docker kill --signal`, so only the
/// signal reveals the intent. SIGQUIT is left out, because Java treats it as a request for a thread
/// dump.
const TERMINATION_SIGNALS: [i32; 3] = [2, 9, 15];

/// Settings that an image passes on to its containers, in the format of `GET /images/ID/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    pub labels: Option<BTreeMap<String, String>>,
    /// Environment variables, as `NAME=VALUE`.
    pub env: Option<Vec<String>>,
}

/// How `docker stop` ends a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StopSettings {
    /// Number of the first signal.
    pub stop_signal: i32,
    /// Seconds until SIGKILL follows.
    pub stop_timeout: u64,
}

/// Saved facts about one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedContainer {
    /// The engine's directory for this container.
    pub directory: Option<PathBuf>,
    /// `None` if the image doesn't matter, or was deleted before the container's first start.
    pub image: Option<ImageConfig>,
    /// Main process of the latest run.
    pub(crate) pid: Option<u32>,
    /// PID of the latest run in which all of the container's interfaces were closed; `None` once
    /// the container has been reconnected.
    pub(crate) restricted_pid: Option<u32>,
    #[serde(flatten)]
    pub(crate) stop: StopSettings,
    /// Time at which the process `pid` got its stop signal, in Unix seconds.
    pub(crate) signalled: Option<u64>,
}

impl StopSettings {
    /// Returns whether a signal is meant to stop the container, as opposed to, for example,
    /// reloading it.
    pub(crate) fn is_stopped_by(self, signal: i32) -> bool {
        signal == self.stop_signal || TERMINATION_SIGNALS.contains(&signal)
    }
}

impl SavedContainer {
    /// Returns how much longer the container counts as stopping; `None` if it got no stop signal,
    /// or has ignored it.
    pub(crate) fn remaining_stop_time(&self, unix_seconds: u64) -> Option<Duration> {
        let elapsed = Duration::from_secs(unix_seconds.abs_diff(self.signalled?));
        let limit = Duration::from_secs(self.stop.stop_timeout).saturating_add(STOP_MARGIN);

        limit
            .checked_sub(elapsed)
            .filter(|remaining| !remaining.is_zero())
    }

    /// Returns whether the run with this `pid` inherits a restriction: an earlier run was cut off
    /// until it ended, and this run has not been handled yet.
    pub(crate) fn passes_restriction_to(&self, pid: u32) -> bool {
        self.restricted_pid
            .is_some_and(|restricted| restricted != pid)
    }
}

/// Returns the engine's data directory, given the directory of a container.
pub(crate) fn data_root(directory: &Path) -> Option<&Path> {
    directory.parent()?.parent()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn termination_signals_count_as_a_stop_but_reloads_do_not() {
        const SIGHUP: i32 = 1;
        const SIGTERM: i32 = 15;
        const SIGWINCH: i32 = 28;

        let settings = StopSettings {
            stop_signal: SIGWINCH,
            stop_timeout: 0,
        };

        assert!(settings.is_stopped_by(SIGWINCH));
        assert!(settings.is_stopped_by(SIGTERM));
        assert!(!settings.is_stopped_by(SIGHUP));
    }

    #[test]
    fn a_stop_signal_counts_for_a_limited_time() {
        let saved = SavedContainer {
            signalled: Some(1000),
            ..SavedContainer::default()
        };

        assert_eq!(
            saved.remaining_stop_time(1020),
            Some(Duration::from_secs(100))
        );
        assert_eq!(saved.remaining_stop_time(1120), None);
    }
}
