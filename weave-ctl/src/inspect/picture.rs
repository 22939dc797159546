//! Repeated surveys with what has changed between them, for `flows -f`, `top` and `map`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_inspect::merge::{Key, summed};
use weave_inspect::messages::{Edge, End, Survey, Wanted};

use crate::Failure;
use crate::client::Client;

/// Interval between surveys.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Watcher {
    client: Client,
    /// Time and edges of the previous survey.
    earlier: Option<(Instant, BTreeMap<Key, Edge>)>,
}

pub(super) struct Picture {
    pub(super) survey: Survey,
    /// Edges that have grown, with the counts since the previous survey.
    pub(super) new: Vec<Edge>,
    /// Edges between services, each with its connections and bytes per second.
    pub(super) services: Vec<(Edge, [f64; 2])>,
}

impl Watcher {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            earlier: None,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Picture, Failure> {
        let wanted = Wanted {
            watch: true,
            ..Wanted::flows(u64::MAX)
        };
        let survey = super::survey(&self.client, wanted).await?;
        let now = Instant::now();
        let edges = summed(survey.edges(), End::clone);
        let earlier = self.earlier.replace((now, edges.clone()));
        let (then, earlier) = earlier.unwrap_or_else(|| (now, edges.clone()));
        let counts = |edge: Option<&Edge>| edge.map_or([0; 2], |edge| [edge.connections, edge.bytes]);
        let growth = edges.iter().map(|(key, edge)| {
            let [connections, bytes] = counts(earlier.get(key));
            Edge {
                connections: edge.connections.saturating_sub(connections),
                bytes: edge.bytes.saturating_sub(bytes),
                ..edge.clone()
            }
        });
        let seconds = (now - then).as_secs_f64().max(0.1);
        // A host that answers again brings old edges.
        let is_new = |edge: &Edge| {
            (edge.connections > 0 || edge.bytes > 0) && edge.idle_seconds as f64 <= seconds + 1.0
        };
        let new = Vec::from_iter(growth.filter(is_new));
        let rates = survey.folded(new.clone());
        let with_rate = |(key, edge)| (edge, counts(rates.get(&key)).map(|count| count as f64 / seconds));
        let services = survey.folded(edges.into_values());
        let services = services.into_iter().map(with_rate).collect();
        Ok(Picture {
            survey,
            new,
            services,
        })
    }

    /// Returns a picture that has rates.
    pub(super) async fn settled(&mut self) -> Result<Picture, Failure> {
        self.next().await?;
        tokio::time::sleep(INTERVAL).await;
        self.next().await
    }
}

impl Picture {
    /// Returns the data of the map's page, and of `--json`.
    pub(super) fn to_json(&self) -> Value {
        let edge = |(edge, [connections, bytes]): &(Edge, [f64; 2])| {
            let mut value = json!(edge);
            value["port"] = edge.port.to_string().into();
            value["connections_per_second"] = json!(connections);
            value["bytes_per_second"] = json!(bytes);
            value
        };
        let survey = &self.survey;
        let hosts = survey.hosts.iter().map(|host| {
            json!({"name": host.name, "peer": host.peer, "share": host.share, "links": host.links, "relays": host.relays, "findings": host.findings})
        });
        json!({
            "time": std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            "hosts": Vec::from_iter(hosts),
            "silent": survey.silent,
            "containers": Vec::from_iter(survey.containers()),
            "edges": Vec::from_iter(self.services.iter().map(edge)),
            "gaps": survey.gaps(),
        })
    }
}
