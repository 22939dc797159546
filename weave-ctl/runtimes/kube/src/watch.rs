//! Endless stream of the changes to Kubernetes objects of one kind. After any error the stream
//! continues where it stopped, or with a new list
//! (<https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes>).
//!
//! A `ResourceWatch` starts with a complete list, which gives it a position (a resource version),
//! and then streams changes from there. If the server refuses it, it waits, and resumes from its
//! position, because lists are what overloads an API server.
//!
//! After a restore of etcd, the position belongs to another history, and the server accepts it without
//! a word. So the watch lists again whenever the server was away, which a restore requires.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use kube::api::{WatchEvent, WatchParams};
use kube::core::Request;
use kube::core::response::StatusDetails;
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
/// HTTP statuses of a load balancer without servers, and of a server that is starting.
const AWAY: [u16; 2] = [502, 503];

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
            has_heard: false,
            delay: MIN_DELAY,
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
    /// Whether the current request has delivered an event.
    has_heard: bool,
    /// Delay after the next error. It grows until a watch has worked; a list doesn't count.
    delay: Duration,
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

/// Returns the server's description of an error.
fn details(error: &anyhow::Error) -> Option<&StatusDetails> {
    match error.downcast_ref()? {
        kube::Error::Api(status) => status.details.as_ref(),
        _ => None,
    }
}

/// Returns whether an error means that a watch cannot resume from its position.
fn needs_list(error: &anyhow::Error) -> bool {
    let mut causes = details(error).into_iter().flat_map(|all| &all.causes);
    let is_too_new = causes.any(|cause| cause.reason == "ResourceVersionTooLarge");
    let was_away = status(error).is_none_or(|status| AWAY.contains(&status));

    // The kind may have been removed, and its objects with it.
    is_too_new || was_away || matches!(status(error), Some(GONE | NOT_FOUND))
}

/// Returns the time for which the server has asked to be left alone.
fn requested_delay(error: &anyhow::Error) -> Duration {
    let seconds = details(error).map_or(0, |details| details.retry_after_seconds);

    Duration::from_secs(seconds.into()).min(IDLE_TIMEOUT)
}

impl ResourceWatch {
    async fn next(&mut self) -> WatchChange {
        loop {
            let error = match self.step().await {
                Ok(Some(change)) => return change,
                Ok(None) => continue,
                Err(error) => error,
            };

            self.events = None;
            if needs_list(&error) {
                self.position = None;
            }

            if status(&error) != Some(GONE) {
                let paths = self.resource.paths.join(" or ");
                tracing::warn!(error = %cause(&error), %paths, "cannot watch a resource, trying again");
            }

            // Add jitter, so that the nodes don't all retry at the same moment.
            let jittered = self.delay.mul_f64(rand::random_range(0.5..1.0));
            sleep(requested_delay(&error) + jittered).await;
            self.delay = MAX_DELAY.min(2 * self.delay);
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
                self.has_heard = false;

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
            if !self.has_heard {
                // Only a list tells a quiet resource from a position in the server's future.
                self.api
                    .check_version(path, &self.resource.fields, version)
                    .await?;
            }
            return Ok(None);
        };

        self.has_heard = true;
        let event = event?;
        if !matches!(event, WatchEvent::Error(_)) {
            self.delay = MIN_DELAY;
        }

        match event {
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::Router;
    use axum::extract::RawQuery;
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;

    /// Watches at a server that ends each watch with this error, which a real one gives only under
    /// overload or after a compaction. Returns whether each of the first requests was a watch, and
    /// when it came.
    async fn requests_after(error: Value, count: usize) -> Vec<(bool, Instant)> {
        let (sender, mut received) = mpsc::unbounded_channel();
        let server = Router::new().fallback(async move |RawQuery(query): RawQuery| {
            let is_watch = query.unwrap().contains("watch=true");
            sender.send((is_watch, Instant::now())).unwrap();

            if is_watch {
                format!("{}\n", json!({"type": "ERROR", "object": error}))
            } else {
                json!({"metadata": {"resourceVersion": "7"}, "items": []}).to_string()
            }
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, server).into_future());

        let api = KubeApi(kube::Config::new(url.parse().unwrap()).try_into().unwrap());
        let changes = api.watch(WatchedResource::at("/api/v1/pods"));
        tokio::spawn(changes.for_each(async |_| ()));

        let mut requests = Vec::new();
        while requests.len() < count {
            requests.extend(received.recv().await);
        }
        requests
    }

    #[tokio::test]
    async fn an_overloaded_server_gets_no_new_list_and_its_pause() {
        let error = json!({"code": 429, "details": {"retryAfterSeconds": 1}});

        let requests = requests_after(error, 3).await;

        let kinds: Vec<_> = requests.iter().map(|(is_watch, _)| *is_watch).collect();
        assert_eq!(kinds, [false, true, true]);
        assert!(requests[2].1 - requests[1].1 >= Duration::from_secs(1));
    }

    #[tokio::test]
    async fn a_position_that_keeps_expiring_is_listed_again_ever_later() {
        let requests = requests_after(json!({"code": GONE}), 7).await;

        let kinds: Vec<_> = requests.iter().map(|(is_watch, _)| *is_watch).collect();
        assert_eq!(kinds, [false, true, false, true, false, true, false]);
        assert!(requests[6].1 - requests[5].1 >= 2 * MIN_DELAY);
    }
}
