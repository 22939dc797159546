//! What the tracker knows about the engine as a whole, and the polling that makes up for missing
//! events.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_types::{Now, next_multiple};

use crate::saved::data_root;

/// Interval at which the list of containers is compared with the tracker's state, to find lost
/// events.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the engine's files are scanned while its API does not answer.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);

/// Recurring request, of which at most one is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnginePoll {
    DueAt(Now),
    InProgress,
}

impl EnginePoll {
    pub(crate) fn deadline(self) -> Option<Now> {
        match self {
            Self::DueAt(time) => Some(time),
            Self::InProgress => None,
        }
    }

    /// Marks the request as in progress if it is due. Returns whether the caller should send it
    /// now.
    pub(crate) fn begin_if_due(&mut self, now: Now) -> bool {
        let is_due = self.deadline().is_some_and(|time| time <= now);
        if is_due {
            *self = Self::InProgress;
        }

        is_due
    }
}

/// State of the engine.
pub(crate) struct EngineState {
    /// Whether the engine's event stream is connected. While Docker is starting up it sends no
    /// events, although it already starts containers.
    pub(crate) is_connected: bool,
    /// Whether the engine's files have been found to agree with its API since it connected.
    pub(crate) is_verified: bool,
    /// Whether a container has joined a network without being identified. If so, the next listing
    /// inspects all running containers.
    pub(crate) has_unidentified_start: bool,
    /// Data directories in which the engine has kept containers.
    pub(crate) data_roots: BTreeSet<PathBuf>,
    pub(crate) list: EnginePoll,
    pub(crate) scan: EnginePoll,
}

impl EngineState {
    pub(crate) fn new(now: Now) -> Self {
        Self {
            is_connected: false,
            is_verified: false,
            has_unidentified_start: false,
            data_roots: BTreeSet::new(),
            list: EnginePoll::DueAt(now),
            scan: EnginePoll::DueAt(now + SCAN_INTERVAL),
        }
    }

    pub(crate) fn on_connected(&mut self, now: Now) {
        self.is_connected = true;

        // List the containers right away, because some may have been removed while no events
        // arrived.
        if self.list != EnginePoll::InProgress {
            self.list = EnginePoll::DueAt(now);
        }
    }

    pub(crate) fn on_disconnected(&mut self) {
        self.is_connected = false;
        self.is_verified = false;
    }

    pub(crate) fn on_listed(&mut self, now: Now) {
        self.list = EnginePoll::DueAt(next_multiple(now, LIST_INTERVAL));
    }

    pub(crate) fn on_scanned(&mut self, now: Now) {
        self.scan = EnginePoll::DueAt(now + SCAN_INTERVAL);
    }

    /// Remembers the data directory that contains the directory of a container.
    pub(crate) fn note_directory(&mut self, directory: Option<&Path>) {
        if let Some(root) = directory.and_then(data_root)
            && !self.data_roots.contains(root)
        {
            self.data_roots.insert(root.to_owned());
        }
    }
}
