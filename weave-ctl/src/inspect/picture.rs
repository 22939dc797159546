//! Polls the cluster and computes what changed between queries, for `flows -f`, `top` and `map`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_inspect::merge::{FlowAggregateKey, summed};
use weave_inspect::messages::{ClusterView, End, FlowAggregate, Wanted};

use crate::Failure;
use crate::client::DaemonClient;

/// Interval between queries.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct ClusterWatcher {
    client: DaemonClient,
    wanted: Wanted,
    /// Time and aggregates of the previous cluster query.
    earlier: Option<(Instant, BTreeMap<FlowAggregateKey, FlowAggregate>)>,
}

pub(super) struct ClusterSnapshot {
    pub(super) view: ClusterView,
    /// Aggregates that have grown, with the counts since the previous cluster query.
    pub(super) new: Vec<FlowAggregate>,
    /// Flows between services, with the replicas of each service combined.
    pub(super) services: Vec<ServiceFlow>,
    /// Whether there was a previous query. Otherwise the rates are unknown.
    has_rates: bool,
}

/// Traffic between two services, with its rates since the previous cluster query.
pub(super) struct ServiceFlow {
    pub(super) aggregate: FlowAggregate,
    pub(super) connections_per_second: f64,
    pub(super) bytes_per_second: f64,
}

impl ClusterWatcher {
    pub(super) fn new(client: DaemonClient) -> Self {
        Self {
            client,
            wanted: Wanted {
                watch: true,
                ..Wanted::flows(u64::MAX)
            },
            earlier: None,
        }
    }

    /// Also asks which containers are stopped, paused or unhealthy.
    pub(super) fn with_states(mut self) -> Self {
        self.wanted.states = true;
        self
    }

    pub(super) async fn next(&mut self) -> Result<ClusterSnapshot, Failure> {
        let view = super::query_cluster(&self.client, self.wanted).await?;
        let now = Instant::now();
        let aggregates = summed(view.aggregates(), End::clone);
        let earlier = self.earlier.replace((now, aggregates.clone()));
        let has_rates = earlier.is_some();
        let (then, earlier) = earlier.unwrap_or_else(|| (now, aggregates.clone()));

        let growth = aggregates.iter().map(|(key, aggregate)| {
            let [connections, bytes] = counts(earlier.get(key));
            FlowAggregate {
                connections: aggregate.connections.saturating_sub(connections),
                bytes: aggregate.bytes.saturating_sub(bytes),
                ..aggregate.clone()
            }
        });

        // When a silent host answers again, its old aggregates look like growth. So count only
        // aggregates that were active since the previous query as new.
        let seconds = (now - then).as_secs_f64().max(0.1);
        let new: Vec<_> = growth
            .filter(|aggregate| {
                (aggregate.connections > 0 || aggregate.bytes > 0)
                    && aggregate.idle_seconds as f64 <= seconds + 1.0
            })
            .collect();

        let rates = view.folded(new.clone());
        let services = view
            .folded(aggregates.into_values())
            .into_iter()
            .map(|(key, aggregate)| {
                let [connections, bytes] = counts(rates.get(&key));
                ServiceFlow {
                    aggregate,
                    connections_per_second: connections as f64 / seconds,
                    bytes_per_second: bytes as f64 / seconds,
                }
            })
            .collect();

        Ok(ClusterSnapshot {
            view,
            new,
            services,
            has_rates,
        })
    }

    /// Queries the cluster and waits for one interval, so that the next snapshot has rates.
    pub(super) async fn start_measuring(&mut self) -> Result<(), Failure> {
        self.next().await?;
        tokio::time::sleep(INTERVAL).await;
        Ok(())
    }
}

/// Returns the numbers of connections and bytes of an aggregate, which are zero without one.
fn counts(aggregate: Option<&FlowAggregate>) -> [u64; 2] {
    aggregate.map_or([0; 2], |aggregate| [aggregate.connections, aggregate.bytes])
}

impl ClusterSnapshot {
    /// Returns the data of the map's page, and of `--json`.
    pub(super) fn to_json(&self) -> Value {
        let flows = self.services.iter().map(|flow| {
            let mut value = json!(flow.aggregate);
            value["port"] = flow.aggregate.port.to_string().into();
            value["connections_per_second"] =
                json!(self.has_rates.then_some(flow.connections_per_second));
            value["bytes_per_second"] = json!(self.has_rates.then_some(flow.bytes_per_second));
            value
        });

        let view = &self.view;
        let hosts = view.hosts.iter().map(|host| {
            json!({"name": host.name, "peer": host.peer, "share": host.share, "links": host.links, "has_idle_peers": host.has_idle_peers, "relays": host.relays, "findings": host.findings})
        });

        json!({
            "time": std::time::UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO).as_secs(),
            "hosts": hosts.collect::<Vec<_>>(),
            "silent": view.silent,
            "containers": view.containers().collect::<Vec<_>>(),
            "flows": flows.collect::<Vec<_>>(),
            "gaps": view.gaps(),
        })
    }
}
