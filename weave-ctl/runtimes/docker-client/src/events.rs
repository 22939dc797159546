//! Stream of container events from the Docker engine (control.md 1.12).
//!
//! Docker may be absent, start late or restart. Each connection therefore starts with a list of the
//! running containers, so that no change between two connections is missed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use http_body_util::BodyExt;
use memchr::memmem;
use serde::Deserialize;
use tokio::sync::Notify;
use weave_containers::{ContainerChange, ContainerId};

use crate::EngineUrl;
use crate::containers::{self, Selection};
use crate::request::{filters_query, follow};

/// Events to follow.
const ACTIONS: [&str; 13] = [
    "create",
    "start",
    "die",
    "destroy",
    // Podman's word for it.
    "remove",
    "rename",
    "prune",
    "connect",
    "disconnect",
    "health_status",
    "pause",
    "unpause",
    "kill",
];
/// Drivers of Docker's own networks.
const BUILT_IN: [&str; 3] = ["bridge", "host", "null"];
/// Maximum number of bytes of an event that are kept. Events include the container's labels, which
/// its image can make arbitrarily large.
const MAX_EVENT: usize = 256 << 10;
/// Usual pause before the second attempt to connect.
pub const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(20);

/// An event from the Docker engine, or a change of the connection to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineEvent {
    /// A connection has been established. `running` lists the IDs of the running containers.
    Connected {
        running: Vec<ContainerId>,
        is_first: bool,
    },
    Container {
        id: ContainerId,
        change: ContainerChange,
    },
    /// A network was created.
    NetworkCreated,
    /// A network was removed, to which stopped containers may still refer.
    NetworkRemoved,
    /// All networks without a container were removed.
    NetworksPruned,
    /// The connection has ended. The next event is the list of the running containers.
    Disconnected,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawEvent {
    r#type: String,
    action: String,
    actor: EventActor,
}

#[derive(Deserialize)]
struct EventActor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes", default)]
    attributes: BTreeMap<String, String>,
}

/// Follows the engine at `host` (`unix://…` or `tcp://…`) forever, and calls `handle` for each
/// event. While `handle` is busy, events queue in the socket. The pause between connection attempts
/// grows from `first_pause`, and notifying `retry_now` cuts it short.
pub async fn watch<F: Future<Output = ()>>(
    host: &EngineUrl,
    retry_now: &Notify,
    first_pause: Duration,
    mut handle: impl FnMut(EngineEvent) -> F,
) {
    let mut first = true;
    let mut pause = first_pause;
    let mut logged = false;

    loop {
        let start = Instant::now();
        let EventStreamEnd { connected, reason } = follow_once(host, first, &mut handle).await;
        if connected {
            handle(EngineEvent::Disconnected).await;
            first = false;
            logged = false;
        }

        if !logged {
            tracing::info!(
                error = %reason,
                docker = host.as_str(),
                "Docker is not available, trying again from time to time"
            );
            logged = true;
        }

        if connected && start.elapsed() > LONGEST_PAUSE {
            pause = first_pause;
        }
        tokio::select! {
            () = retry_now.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
        pause = (pause * 3 / 2).min(LONGEST_PAUSE);
    }
}

/// End of one attempt to follow the engine.
struct EventStreamEnd {
    /// Whether the engine had listed its containers.
    connected: bool,
    reason: String,
}

impl EventStreamEnd {
    /// The attempt failed before the engine had listed its containers.
    fn failed(reason: String) -> Self {
        Self {
            connected: false,
            reason,
        }
    }

    /// An established connection has ended.
    fn lost(reason: String) -> Self {
        Self {
            connected: true,
            reason,
        }
    }
}

/// Follows one connection until it ends.
async fn follow_once<F: Future<Output = ()>>(
    host: &EngineUrl,
    first: bool,
    handle: &mut impl FnMut(EngineEvent) -> F,
) -> EventStreamEnd {
    let filters = serde_json::json!({"type": ["container", "network"], "event": ACTIONS});
    // The engine answers before it subscribes, and with `since` it repeats what happens in between.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO);
    let path = format!(
        "/events?since={}.{:09}&{}",
        now.as_secs(),
        now.subsec_nanos(),
        filters_query(&filters)
    );

    // Subscribe before listing, so that changes during the listing arrive as events.
    let (mut body, _connection) = match follow(host, &path).await {
        Ok(followed) => followed,
        Err(failure) => return EventStreamEnd::failed(failure.to_string()),
    };
    let ids = match containers::ids(host, Selection::Running).await {
        Ok(ids) => ids,
        Err(error) => return EventStreamEnd::failed(error.to_string()),
    };

    tracing::info!(
        count = ids.len(),
        docker = host.as_str(),
        "watching the running containers of Docker"
    );
    handle(EngineEvent::Connected {
        running: ids,
        is_first: first,
    })
    .await;

    let mut line = Vec::new();
    loop {
        let frame = match body.frame().await {
            None => return EventStreamEnd::lost("it has closed the connection".to_owned()),
            Some(Err(error)) => return EventStreamEnd::lost(error.to_string()),
            Some(Ok(frame)) => frame,
        };
        let Some(data) = frame.data_ref() else {
            continue;
        };

        match read_events(&mut line, data) {
            Ok(events) => {
                for event in events {
                    handle(event).await;
                }
            }
            Err(error) => return EventStreamEnd::lost(format!("invalid event: {error}")),
        }
    }
}

/// Parses the events that end within `data`. Each event is one line of JSON, and `line` buffers an
/// incomplete line between calls.
fn read_events(line: &mut Vec<u8>, data: &[u8]) -> Result<Vec<EngineEvent>, serde_json::Error> {
    let mut events = Vec::new();

    for piece in data.split_inclusive(|byte| *byte == b'\n') {
        line.extend(piece.iter().take(MAX_EVENT - line.len()));

        if piece.ends_with(b"\n") {
            events.extend(convert(parse_event(std::mem::take(line))?));
        }
    }

    Ok(events)
}

fn parse_event(mut line: Vec<u8>) -> Result<RawEvent, serde_json::Error> {
    // If the event was truncated, drop its attributes and close the JSON objects. The type, action
    // and ID come before the attributes, so they survive.
    if line.len() == MAX_EVENT
        && let Some(attributes) = memmem::find(&line, br#","Attributes":"#)
    {
        line.truncate(attributes);
        line.extend(b"}}");
    }

    serde_json::from_slice(&line)
}

fn convert(event: RawEvent) -> Option<EngineEvent> {
    let EventActor { id, mut attributes } = event.actor;
    let driver = attributes.get("type");
    let is_built_in = driver.is_some_and(|driver| BUILT_IN.contains(&driver.as_str()));
    // Some actions have details, as in `health_status: healthy`.
    let action = event.action.split(':').next()?;

    let change = match (event.r#type.as_str(), action) {
        ("container", "start") => ContainerChange::Started,
        ("container", "die") => ContainerChange::Died,
        ("container", "destroy" | "remove") => ContainerChange::Removed,
        ("container", "rename") => ContainerChange::Reconfigured,
        ("container", "health_status" | "pause" | "unpause") => ContainerChange::StatusChanged,
        ("container", "kill") => {
            ContainerChange::Signalled(attributes.get("signal")?.parse().ok()?)
        }
        ("network", "connect") if !is_built_in => ContainerChange::Reconfigured,
        ("network", "connect" | "disconnect") => ContainerChange::StatusChanged,
        ("network", "create") => return Some(EngineEvent::NetworkCreated),
        ("network", "destroy" | "remove") => return Some(EngineEvent::NetworkRemoved),
        ("network", "prune") => return Some(EngineEvent::NetworksPruned),
        _ => return None,
    };

    // In a network event the actor is the network, so take the container's ID from the attributes.
    let id = if event.r#type == "network" {
        attributes.remove("container")?
    } else {
        id
    };

    Some(EngineEvent::Container {
        id: ContainerId::new(id),
        change,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::body::Body;
    use axum::extract::RawQuery;
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;

    fn changed(id: &str, change: ContainerChange) -> EngineEvent {
        let id = ContainerId::new(id);

        EngineEvent::Container { id, change }
    }

    fn event_text(action: &str, id: &str) -> String {
        // This is the format that Docker 20.10 writes.
        format!(
            r#"{{"status":"{action}","id":"{id}","from":"box","Type":"container","Action":"{action}","Actor":{{"ID":"{id}","Attributes":{{"exitCode":"137","image":"box","name":"web"}}}},"scope":"local","time":1700000000,"timeNano":1700000000000000000}}"#
        ) + "\n"
    }

    #[test]
    fn events_are_parsed_from_pieces_of_any_size() {
        let text = event_text("start", "a")
            + &event_text("exec_create: sh", "a")
            + &event_text("die", "a")
            + &event_text("remove", "a")
            + &event_text("destroy", "b").replace("web", &"x".repeat(MAX_EVENT));
        let expected = [
            changed("a", ContainerChange::Started),
            changed("a", ContainerChange::Died),
            changed("a", ContainerChange::Removed),
            changed("b", ContainerChange::Removed),
        ];

        for size in [1, 7, 100, text.len()] {
            let (mut buffer, mut got) = (Vec::new(), Vec::new());
            for piece in text.as_bytes().chunks(size) {
                got.extend(read_events(&mut buffer, piece).unwrap());
            }
            assert_eq!(got, expected, "in pieces of {size}");
            assert!(buffer.len() <= 1, "left: {}", buffer.len());
        }

        for bad in ["<html>", r#"{"Action":1}"#, r#"{"message":"no"}"#] {
            assert!(
                read_events(&mut Vec::new(), format!("{bad}\n").as_bytes()).is_err(),
                "{bad}"
            );
        }
    }

    #[tokio::test]
    async fn reconnects_and_lists_again() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let host = EngineUrl::new(&format!("unix://{}", socket.display())).unwrap();
        let (sender, mut receiver) = mpsc::channel(16);
        let watching = tokio::spawn(async move {
            watch(&host, &Notify::new(), Duration::from_millis(1), |event| {
                let sender = sender.clone();
                async move { sender.send(event).await.unwrap() }
            })
            .await;
        });

        // Docker starts late, and closes each connection after one event.
        tokio::task::yield_now().await;
        let router = Router::new()
            .route("/_ping", get(([("Api-Version", "1.41")], "OK")))
            .route(
                "/v1.41/containers/json",
                get(Json(json!([crate::tests::listed_container()]))),
            )
            .route(
                "/v1.41/events",
                // The event has happened before the subscription.
                get(async |RawQuery(query): RawQuery| {
                    let repeats = query.unwrap().contains("since=");
                    Body::from(event_text("die", "a").repeat(repeats.into()))
                }),
            );
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let serving = tokio::spawn(async move { axum::serve(listener, router).await });

        for first in [true, false] {
            let ids = vec![ContainerId::new("a")];
            assert_eq!(
                receiver.recv().await,
                Some(EngineEvent::Connected {
                    running: ids,
                    is_first: first
                })
            );
            assert_eq!(
                receiver.recv().await,
                Some(changed("a", ContainerChange::Died))
            );
            assert_eq!(receiver.recv().await, Some(EngineEvent::Disconnected));
        }

        watching.abort();
        serving.abort();
    }
}
