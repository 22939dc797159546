//! Endless stream of the changes to Kubernetes objects of one kind. After any error the stream
//! continues where it stopped, or with a new list
//! (<https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes>).
//!
//! A `ResourceWatch` starts with a complete list, which gives it a position (a resource version),
//! and then streams changes from there. After a broken connection it resumes from its position.
//! After an error status from the server it drops the position and lists again, so the consumer
//! never applies changes across a gap.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use kube::api::{WatchEvent, WatchParams};
use kube::core::Request;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weave_policy::kubernetes::WatchChange;

use crate::api::{FORBIDDEN, KubeApi, NOT_FOUND, cause, metadata, prune, status};

/// Time after which the server ends a watch, in seconds.
const LIFETIME_S: u32 = 60;
/// Silence after which the connection counts as dead, because the server would have ended the
/// watch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(LIFETIME_S as u64 + 15);
/// Minimum interval between two watch requests, and first delay after an error.
const MIN_DELAY: Duration = Duration::from_millis(500);
/// Longest delay after an error, and interval between checks whether an optional kind has been
/// defined.
const MAX_DELAY: Duration = Duration::from_secs(8);
/// HTTP status for a resource version that the server has forgotten.
const GONE: u16 = 410;

/// Objects to watch.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchedResource {
    /// Paths of the collection in different API versions; the first one that the server knows is
    /// used.
    pub(crate) paths: Vec<String>,
    /// Field selector; empty for all objects.
    pub(crate) fields: String,
    /// Whether to treat a kind that the server doesn't know as having no objects, instead of as an
    /// error.
    pub(crate) optional: bool,
    /// Whether to also treat the kind as empty if weave isn't allowed to read it, as with an older
    /// manifest.
    pub(crate) may_be_forbidden: bool,
}

impl WatchedResource {
    /// Selects all objects at a path.
    pub(crate) fn at(path: &str) -> Self {
        Self {
            paths: vec![path.to_owned()],
            ..Self::default()
        }
    }
}

impl KubeApi {
    /// Returns the changes to a resource. The stream never ends; errors are logged.
    pub(crate) fn watch(&self, resource: WatchedResource) -> BoxStream<'static, WatchChange> {
        let watch = ResourceWatch {
            api: self.clone(),
            resource,
            position: None,
            events: None,
            next_request: Instant::now(),
            has_listed: false,
        };

        stream::unfold(watch, |mut watch| async {
            Some((watch.next().await, watch))
        })
        .boxed()
    }
}

struct ResourceWatch {
    api: KubeApi,
    resource: WatchedResource,
    /// Where to resume the watch; `None` if a new list is needed.
    position: Option<WatchPosition>,
    events: Option<BoxStream<'static, kube::Result<WatchEvent<Value>>>>,
    next_request: Instant,
    has_listed: bool,
}

/// Point from which a watch continues.
struct WatchPosition {
    /// Path of the collection, in the API version that the server supports.
    path: String,
    /// Last resource version seen.
    version: String,
}

/// Moves the position of a watch to the resource version of an object, and returns the object
/// without its unused fields.
fn advance_to(object: Value, version: &mut String) -> Value {
    metadata(&object, "resourceVersion").clone_into(version);
    prune(object)
}

impl ResourceWatch {
    async fn next(&mut self) -> WatchChange {
        let mut delay = MIN_DELAY;

        loop {
            let error = match self.step().await {
                Ok(Some(change)) => return change,
                Ok(None) => {
                    delay = MIN_DELAY;
                    continue;
                }
                Err(error) => error,
            };

            self.events = None;
            if status(&error).is_some() {
                self.position = None;
            }

            if status(&error) != Some(GONE) {
                let paths = self.resource.paths.join(" or ");
                tracing::warn!(error = %cause(&error), %paths, "cannot watch a resource, trying again");
            }

            // Add jitter, so that the nodes don't all retry at the same moment.
            sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
            delay = MAX_DELAY.min(2 * delay);
        }
    }

    async fn step(&mut self) -> Result<Option<WatchChange>> {
        let silent = "the API server does not respond";
        let Some(WatchPosition { path, version }) = &mut self.position else {
            let objects = self.list().await?;
            self.has_listed = true;
            return Ok(Some(WatchChange::ReplaceAll(objects)));
        };

        let events = match &mut self.events {
            Some(events) => events,
            None => {
                sleep_until(self.next_request).await;
                self.next_request = Instant::now() + MIN_DELAY;

                let params = WatchParams::default()
                    .fields(&self.resource.fields)
                    .timeout(LIFETIME_S);
                let request = Request::new(path.as_str()).watch(&params, version)?;
                let events = timeout(IDLE_TIMEOUT, self.api.0.request_events(request)).await;
                self.events.insert(events.context(silent)??.boxed())
            }
        };

        let Some(event) = timeout(IDLE_TIMEOUT, events.next()).await.context(silent)? else {
            self.events = None;
            return Ok(None);
        };

        match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                Ok(Some(WatchChange::Upsert(advance_to(object, version))))
            }
            WatchEvent::Deleted(object) => {
                Ok(Some(WatchChange::Delete(advance_to(object, version))))
            }
            WatchEvent::Bookmark(bookmark) => {
                *version = bookmark.metadata.resource_version;
                Ok(None)
            }
            WatchEvent::Error(status) => Err(kube::Error::Api(status).into()),
        }
    }

    async fn list(&mut self) -> Result<Vec<Value>> {
        let mut is_confirmed =
            self.resource.optional && !self.has_listed && self.api.has_started().await;

        loop {
            for path in &self.resource.paths {
                match self.api.list(path, &self.resource.fields).await {
                    Err(error) if status(&error) == Some(NOT_FOUND) => {}
                    Err(error)
                        if status(&error) == Some(FORBIDDEN) && self.resource.may_be_forbidden => {}
                    listed => {
                        let (objects, version) = listed?;
                        self.position = Some(WatchPosition {
                            path: path.clone(),
                            version,
                        });
                        return Ok(objects);
                    }
                }
            }

            anyhow::ensure!(
                self.resource.optional,
                "the API server does not know this kind"
            );

            // A starting API server briefly answers 404 for custom kinds. To avoid dropping objects
            // by mistake, treat a kind as missing only after a second 404. The very first list
            // needs no second attempt if the server reports that it is ready.
            if is_confirmed {
                return Ok(Vec::new());
            }

            is_confirmed = true;
            sleep(MAX_DELAY).await;
        }
    }
}
