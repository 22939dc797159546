//! Reports a node's state to Kubernetes, through the readiness of the weave pod and through Events.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_api_types::State;
use weave_api_types::policy::TOO_LARGE;
use weave_compat::http::StatusSource;
use weave_container_net::bridge_probe::BridgeProbe;
use weave_kube::api::{KubeApi, KubeEventSubject, cause};
use weave_netlink::NetError;
use weave_node::ReportDetail;
use weave_process::ticks;
use weave_reconciler::HostHandle;
use weave_types::address::Cidr;

use super::readiness::{Condition, NodeReadiness};

/// Interval of the checks until the node has joined.
const JOIN_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two probes of the bridge.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which problems are looked for.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Time for which a finding must persist before it is reported. Brief findings are normal during
/// rollouts and password changes.
const LASTING: Duration = Duration::from_secs(40);
/// Findings that are not reported, because their advice is wrong in Kubernetes: it knows which
/// nodes are down, and their addresses are reclaimed automatically.
const NOT_FOR_NODES: [&str; 3] = ["owner-unreachable", "target-unreachable", "peers-lost"];
/// ID of the finding that the node is not ready. `kubectl weave migrate` looks for its Event.
const NOT_READY: &str = "not-ready";
/// Interval at which an Event is repeated. Kubernetes forgets it after an hour.
const REPEAT: Duration = Duration::from_secs(30 * 60);
/// Maximum number of Events in one check.
const MAX_EVENTS: usize = 20;

/// Waits until this node is connected to another node, or no other node is up. The check runs only
/// when the node enters the peer list. Otherwise two nodes that have lost their connection would
/// keep taking turns at being ready.
pub(super) async fn wait_joined(
    api: &KubeApi,
    node: &str,
    status: &StatusSource,
    readiness: &NodeReadiness,
) {
    for round in 0u32.. {
        let report = (status.report)(ReportDetail::Metrics).await;
        let mut connections = report.iter().flat_map(|report| &report.router.connections);
        if connections.any(|connection| connection.state == State::Established) {
            return;
        }

        if round % 8 == 0 {
            let why = match api.other_ready_node(node).await {
                Ok(None) => return,
                Ok(Some(other)) => {
                    format!(
                        "this node reaches no other, although {other} is up: see 'weave doctor'"
                    )
                }
                Err(error) => format!("this node reaches no other: {}", cause(&error)),
            };
            readiness.set(Condition::Joined, Err(why));
        }
        sleep(JOIN_INTERVAL).await;
    }
}

/// Keeps sending probes the way that a pod's packets take through the node's firewall. The way to
/// other nodes has probes of its own. Runs forever.
pub(super) async fn probe_bridge(host: &HostHandle, readiness: &NodeReadiness) {
    // Without address allocation, the pods' addresses are unknown.
    let Some(range) = host.config().range else {
        return readiness.set(Condition::ProbePasses, Ok(()));
    };

    let mut probe = None;
    loop {
        let passed = send_probe(host, range, &mut probe).await;
        let passed = passed.map_err(|error| {
            format!(
                "a probe between two pods of this node fails ({error}): look for rules that drop \
                 forwarded packets with 'weave doctor' and 'nft list ruleset'"
            )
        });

        readiness.set(Condition::ProbePasses, passed);
        ticks::wait(PROBE_INTERVAL).await;
    }
}

async fn send_probe(
    host: &HostHandle,
    range: Cidr,
    probe: &mut Option<BridgeProbe>,
) -> Result<(), NetError> {
    if let Some(probe) = probe
        && probe.exchange().await.is_ok()
    {
        return Ok(());
    }

    // Try new interfaces before blaming the firewall, because the bridge may have been replaced.
    let bridge = &host.config().options.weave_bridge;
    let connected = BridgeProbe::connect(host.netlink(), bridge, range).await?;
    probe.insert(connected).exchange().await
}

/// Reports the problems and warnings of `weave doctor`, and the reason why the node is not ready, as
/// Events on the node. A pod that is blocked because its rules are too large gets an Event of its
/// own. Runs forever.
pub(super) async fn report_events(
    api: &KubeApi,
    node: &str,
    status: &StatusSource,
    readiness: &NodeReadiness,
) {
    let mut sent = BTreeMap::<_, Instant>::new();
    let mut since = BTreeMap::<_, Instant>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Ok(report) = (status.report)(ReportDetail::All).await else {
            continue;
        };

        let mut events: BTreeMap<_, _> = report
            .policy
            .iter()
            .flat_map(|policy| &policy.closed)
            .filter_map(|pod| {
                let subject = KubeEventSubject::Pod([
                    pod.namespace.clone(),
                    pod.name.clone(),
                    pod.pod.clone()?,
                ]);
                Some(((subject, "policy-too-large"), TOO_LARGE.to_owned()))
            })
            .collect();

        let earlier = std::mem::take(&mut since);
        let facts = weave_doctor::HostFacts {
            no_portmap: weave_cni::directories::missing_portmap(),
            ..Default::default()
        };
        let not_ready = readiness.obstacle().map(|why| (NOT_READY, why));
        for (id, text) in not_ready
            .into_iter()
            .chain(weave_doctor::lasting(&report, facts))
        {
            let first = *since
                .entry(id)
                .or_insert(earlier.get(id).copied().unwrap_or_else(Instant::now));
            if first.elapsed() >= LASTING && !NOT_FOR_NODES.contains(&id) {
                events.entry((KubeEventSubject::Node, id)).or_insert(text);
            }
        }

        sent.retain(|key, at| events.contains_key(key) && at.elapsed() < REPEAT);
        events.retain(|key, _| !sent.contains_key(key));
        for ((subject, id), text) in events.into_iter().take(MAX_EVENTS) {
            match api.warn(node, &subject, id, &text).await {
                Ok(()) => drop(sent.insert((subject, id), Instant::now())),
                Err(error) => {
                    tracing::debug!(error = %cause(&error), "cannot create an Event");
                    break;
                }
            }
        }
    }
}
