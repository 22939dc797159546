//! Orders writes to disk, and the replies that depend on them.
//!
//! `SaveQueue` tracks each `Save` in progress and the action to take when it ends. Output that
//! depends on an allocator change is delayed until that change is on disk. All other output is sent
//! without waiting for the disk.
//!
//! # States
//! The disk is *working* or *failing*. While it fails, the failed writes are retried at intervals,
//! and requests that need the disk are refused.
//!
//! # Invariants
//! - Saves end in the order in which they started.
//! - At most one save delays output at a time. Further allocator changes wait for it, and are
//!   then saved together.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use weave_ipam::persist::{IpamChanges, PersistedIpam};
use weave_membership::passwords::Passwords;
use weave_membership::roster::Credentials;
use weave_mesh::ConnId;
use weave_types::Now;
use weave_types::name::PeerName;

use crate::node::CredentialsWaiter;
use crate::request::Answer;
use crate::{PeerIdentity, PeersToDial, Reply, RequestError, RequestId};

/// Key of the addresses of other peers.
pub const KNOWN_PEERS_KEY: &str = "remembered-peers";
/// Key of the addresses at which peers have had connections over UDP.
pub const UDP_ADDRESSES_KEY: &str = "udp-addresses";
/// Interval between attempts to save after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between log lines about an unstable disk.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// New values by key; `None` removes the key.
pub type Updates = BTreeMap<String, Option<Value>>;

/// One atomic write.
#[derive(Debug, Clone)]
pub enum Save {
    /// Allocator changes that clients and other peers will rely on. If the write fails, all of them
    /// are discarded.
    Addresses(IpamChanges),
    /// Changes of the allocator that came from other peers while the disk failed. They are saved
    /// when it works again.
    LearntAddresses(IpamChanges),
    /// Names, policies and other values. After a failure they are saved when the disk works again.
    Updates(Updates),
    /// Peers to dial, as the user wrote them. If the write fails, the previous list is kept.
    Targets(Vec<String>),
    Passwords(Passwords),
    Credentials(Arc<Credentials>),
    /// Marker, kept outside the store, which records that the host with this name has had an
    /// address ring. It reveals when the store has been lost.
    Membership(PeerName),
    /// Retries the writes that have failed so far.
    Retry,
}

/// A [`Save`] has failed.
#[derive(Debug, Clone)]
pub struct SaveFailure {
    /// Error message, including the remedy.
    pub why: String,
    /// State of the allocator on the disk, after [`Save::Addresses`].
    pub addresses: Option<PersistedIpam>,
}

/// State that an earlier node has saved.
#[derive(Debug, Clone)]
pub struct SavedNodeState {
    pub identity: PeerIdentity,
    /// Result of all [`Save::Addresses`].
    pub addresses: Option<PersistedIpam>,
    /// Result of all [`Save::Updates`].
    pub values: BTreeMap<String, Value>,
}

/// A saved value has the wrong form.
#[derive(Debug, thiserror::Error)]
#[error("value '{key}': {error}")]
pub struct InvalidValue {
    key: String,
    error: serde_json::Error,
}

impl SavedNodeState {
    /// Returns the values of all keys with the prefix, by the rest of the key.
    pub(crate) fn prefixed<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<BTreeMap<String, T>, InvalidValue> {
        let from = self.values.range(prefix.to_owned()..);
        let found = from.map_while(|(key, value)| Some((key, key.strip_prefix(prefix)?, value)));
        found
            .map(|(key, rest, value)| match T::deserialize(value) {
                Ok(value) => Ok((rest.to_owned(), value)),
                Err(error) => Err(InvalidValue {
                    key: key.clone(),
                    error,
                }),
            })
            .collect()
    }
}

/// Answers and messages that depend on unsaved changes of the allocator.
#[derive(Default)]
pub(crate) struct DeferredOutput {
    pub(crate) answers: Vec<Answer>,
    pub(crate) messages: Vec<(ConnId, Vec<u8>)>,
}

/// Change of the peers to dial.
pub(crate) enum TargetChange {
    Connect(PeersToDial),
    Forget(Vec<String>),
}

/// Action at the end of a save.
pub(crate) enum AfterSaveAction {
    /// Sends the delayed output if the save succeeded, and rolls the allocator back otherwise.
    Release(DeferredOutput),
    /// Answers requests that have waited for updates.
    Updated(Vec<RequestId>),
    /// Answers requests that have waited for another attempt.
    Retried(Vec<RequestId>),
    /// Changes the peers to dial, and answers the request for that change.
    Retarget(RequestId, TargetChange),
    /// Answers a request about the password.
    Tell(RequestId, Reply),
    /// Notifies everything that waits for the changed credentials to be saved.
    Credentials(Vec<CredentialsWaiter>),
    /// Notes whether [`Save::Membership`] has to be repeated.
    Member,
    Nothing,
}

/// The content of the next `Save::Updates`.
#[derive(Default)]
struct PendingUpdates {
    values: Updates,
    /// Requests to answer once the values are saved.
    waiting: Vec<RequestId>,
}

/// Saves in progress, and the state of the disk.
#[derive(Default)]
pub(crate) struct SaveQueue {
    /// Saves that the node has not output yet.
    new: Vec<Save>,
    /// Action at the end of each save in progress, oldest first.
    started: VecDeque<AfterSaveAction>,
    /// Updates for the next [`Save::Updates`], and the requests that wait for it.
    updates: PendingUpdates,
    /// Queued changes to the peers to dial. They are saved one at a time, because each builds on
    /// the result of the previous one.
    retargets: VecDeque<(RequestId, TargetChange)>,
    /// Reason why nothing can be saved, and the time of the next attempt.
    failure: Option<(String, Now)>,
    /// Time of the last log line about a failure.
    logged_at: Option<Now>,
    /// Whether the current failure has been logged, in which case the recovery is logged too.
    is_failure_logged: bool,
}

impl SaveQueue {
    pub(crate) fn start(&mut self, save: Save, then: AfterSaveAction) {
        self.new.push(save);
        self.started.push_back(then);
    }

    /// Returns the action for the oldest save, which has ended.
    pub(crate) fn finish(&mut self) -> AfterSaveAction {
        self.started.pop_front().unwrap_or(AfterSaveAction::Nothing)
    }

    /// Returns whether allocator changes are being saved. If so, further changes wait, and are
    /// later saved together.
    pub(crate) fn defers_output(&self) -> bool {
        self.started
            .iter()
            .any(|then| matches!(then, AfterSaveAction::Release(_)))
    }

    pub(crate) fn saves_credentials(&self) -> bool {
        self.started
            .iter()
            .any(|then| matches!(then, AfterSaveAction::Credentials(_)))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.started.is_empty()
    }

    /// Queues values for the next [`Save::Updates`].
    pub(crate) fn update(&mut self, updates: impl IntoIterator<Item = (String, Option<Value>)>) {
        self.updates.values.extend(updates);
    }

    /// Answers a request when all updates so far are saved.
    pub(crate) fn answer_when_updated(&mut self, request: RequestId) {
        self.updates.waiting.push(request);
    }

    pub(crate) fn retarget(&mut self, request: RequestId, change: TargetChange) {
        self.retargets.push_back((request, change));
    }

    /// Starts another attempt to save, unless one is in progress. `request` is answered with its
    /// result.
    pub(crate) fn retry(&mut self, request: Option<RequestId>) {
        match self.started.back_mut() {
            Some(AfterSaveAction::Retried(waiting)) => waiting.extend(request),
            _ => self.start(
                Save::Retry,
                AfterSaveAction::Retried(request.into_iter().collect()),
            ),
        }
    }

    /// Returns the reason why nothing can be saved.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_ref().map(|(why, _)| why.as_str())
    }

    /// Fails while nothing can be saved.
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        self.failure()
            .map_or(Ok(()), |why| Err(RequestError::NotSaved(why.to_owned())))
    }

    /// Records why nothing can be saved, or that the disk works again.
    pub(crate) fn set_failure(&mut self, now: Now, failure: Option<String>) {
        match (&self.failure, &failure) {
            (None, Some(why)) if self.logged_at.is_none_or(|at| at + LOG_INTERVAL <= now) => {
                self.logged_at = Some(now);
                self.is_failure_logged = true;
                tracing::error!(
                    error = %why,
                    "nothing can be saved, so requests that change state are refused until the disk works again"
                );
            }
            (Some(_), None) if self.is_failure_logged => {
                self.is_failure_logged = false;
                tracing::info!("changes can be saved again");
            }
            _ => {}
        }

        self.failure = failure.map(|why| (why, now + RETRY_INTERVAL));
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.failure.as_ref().map(|(_, retry_at)| *retry_at)
    }

    /// Returns the saves to start. `targets` are the peers that are dialled now.
    pub(crate) fn take_saves<'a>(
        &mut self,
        now: Now,
        targets: impl Iterator<Item = &'a str>,
    ) -> Vec<Save> {
        if let Some((_, retry_at)) = self.failure.as_mut().filter(|(_, at)| *at <= now) {
            *retry_at = now + RETRY_INTERVAL;
            self.retry(None);
        }

        let has_updates = !self.updates.values.is_empty() || !self.updates.waiting.is_empty();
        let is_updating = self
            .started
            .iter()
            .any(|then| matches!(then, AfterSaveAction::Updated(_)));
        if has_updates && !is_updating {
            let PendingUpdates { values, waiting } = std::mem::take(&mut self.updates);
            self.start(Save::Updates(values), AfterSaveAction::Updated(waiting));
        }

        let is_retargeting = self
            .started
            .iter()
            .any(|then| matches!(then, AfterSaveAction::Retarget(..)));
        if !is_retargeting && let Some((request, change)) = self.retargets.pop_front() {
            let targets = targets.map(str::to_owned);
            let targets = match &change {
                TargetChange::Forget(gone) => targets.filter(|text| !gone.contains(text)).collect(),
                TargetChange::Connect(new) => {
                    let kept =
                        targets.filter(|text| !new.replace && new.texts().all(|new| new != text));
                    kept.chain(new.texts().cloned()).collect()
                }
            };
            self.start(
                Save::Targets(targets),
                AfterSaveAction::Retarget(request, change),
            );
        }

        std::mem::take(&mut self.new)
    }
}
