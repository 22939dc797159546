//! Kubernetes agent, which keeps weave's peers in sync with the cluster's nodes (control.md 5.6).
//!
//! The `Agent` admits and connects to the nodes, publishes this peer's key, and adds it to the peer
//! list (a ConfigMap). It also reports the node's network as available, and takes over the
//! addresses of deleted nodes.
//!
//! It first waits until the API server has delivered the peer list and its own node, and then until
//! the daemon has the IPAM ring. From then on it is a *member*. Only a member whose node exists
//! writes the peer list. It reclaims a peer's addresses only while it can reach a majority of the
//! members, and after it has saved a lock on that peer in the list.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weave_node::{NodeIdentity, ReportDetail};
use weave_node_handle::{ExistingTargets, NodeHandle, RemovalMode};
use weave_policy::kubernetes::WatchChange;

use crate::api::{CONFLICT, KubeApi, NODES, cause, status};
use crate::nodes::ClusterNodes;
use crate::peer_list::{CONFIG_MAP, PeerList, PeerListEntry};
use crate::settings::KubeSettings;
use crate::watch::WatchedResource;

/// Time for which changes are collected before the agent acts on them.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Range of the delay before unfinished work is retried, in seconds. The delay is random so that
/// nodes rarely compete to update the peer list.
const RETRY_S: std::ops::Range<f64> = 1.0..3.0;

/// Reason why the daemon must restart: it waits for the IPAM ring, but all nodes that had the ring
/// were deleted.
#[derive(Debug)]
pub struct RingIsLost;

/// The agent's connection to the rest of its daemon.
pub struct LocalNode {
    pub daemon: NodeHandle,
    /// Default port of peers.
    pub port: u16,
    /// Addresses of the bridge; empty until pods can use the network.
    pub bridge: watch::Receiver<Vec<IpAddr>>,
    /// Whether the peer list has this peer, as that of an existing node.
    pub is_listed: watch::Sender<bool>,
}

/// Runs the agent until the ring is lost; errors are retried.
pub async fn run(api: KubeApi, settings: &KubeSettings, local: LocalNode) -> RingIsLost {
    let (sender, view) = watch::channel(NodesView::default());
    let daemon = local.daemon.clone();

    tokio::select! {
        never = follow_nodes(&api, settings, &daemon, sender) => match never {},
        lost = keep_in_sync(api.clone(), settings, local, view) => lost,
    }
}

/// Latest state of the nodes.
#[derive(Clone, Default)]
struct NodesView {
    nodes: ClusterNodes,
    /// Identity that this node has to publish.
    own: Option<NodeIdentity>,
}

/// Keeps the daemon informed of which peers are nodes. This runs apart from the agent's requests to
/// the API server, so that a slow request cannot delay the effect of a node's deletion.
async fn follow_nodes(
    api: &KubeApi,
    settings: &KubeSettings,
    daemon: &NodeHandle,
    view: watch::Sender<NodesView>,
) -> Infallible {
    let mut changes = api.watch(WatchedResource::at(NODES));
    while let Some(change) = changes.next().await {
        view.send_if_modified(|view| {
            view.nodes.apply(change);
            false
        });

        let members = view.borrow().nodes.members(&settings.external_peers);
        // This fails only if the daemon stops.
        let own = daemon.set_nodes(members).await.ok();
        view.send_modify(|view| view.own = own);
    }

    std::future::pending().await
}

async fn keep_in_sync(
    api: KubeApi,
    settings: &KubeSettings,
    local: LocalNode,
    mut view: watch::Receiver<NodesView>,
) -> RingIsLost {
    let mut list_changes = api.watch(WatchedResource {
        fields: format!("metadata.name={CONFIG_MAP}"),
        ..WatchedResource::at(&api.config_maps())
    });

    let mut agent = Agent {
        api,
        settings,
        local,
        nodes: ClusterNodes::default(),
        targets: None,
        peer: None,
        candidate: None,
    };

    let mut list = None;
    let mut due = None;
    loop {
        tokio::select! {
            Ok(()) = view.changed() => {}
            Some(change) = list_changes.next() => {
                list = Some(PeerList::new(match change {
                    WatchChange::ReplaceAll(mut objects) => objects.pop(),
                    WatchChange::Upsert(object) => Some(object),
                    WatchChange::Delete(_) => None,
                }));
            }
            Ok(()) = agent.local.bridge.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let NodesView { nodes, own } = view.borrow().clone();
                agent.nodes = nodes;
                let progress = agent.step(own, list.clone()).await.unwrap_or_else(|error| {
                    if status(&error) != Some(CONFLICT) {
                        tracing::warn!(
                            error = %cause(&error),
                            "cannot update the peers of the cluster, trying again"
                        );
                    }
                    AgentProgress::Unfinished
                });
                due = match progress {
                    AgentProgress::Done => None,
                    AgentProgress::Unfinished => Some(Instant::now() + Duration::from_secs_f64(rand::random_range(RETRY_S))),
                    AgentProgress::RingIsLost => return RingIsLost,
                };
                continue;
            }
        }

        due.get_or_insert_with(|| Instant::now() + BATCH_DELAY);
    }
}

enum AgentProgress {
    Done,
    Unfinished,
    RingIsLost,
}

struct Agent<'a> {
    api: KubeApi,
    settings: &'a KubeSettings,
    local: LocalNode,
    nodes: ClusterNodes,
    /// Addresses that the daemon was last told to connect to.
    targets: Option<Vec<String>>,
    /// Name of this peer, once it has the IPAM ring.
    peer: Option<String>,
    /// Peer that the previous step found eligible for having its addresses reclaimed.
    candidate: Option<PeerListEntry>,
}

impl Agent<'_> {
    /// Does the work that the current state needs. `own` and `list` are `None` until they have been
    /// received.
    async fn step(
        &mut self,
        own: Option<NodeIdentity>,
        list: Option<PeerList>,
    ) -> Result<AgentProgress> {
        let node = &self.settings.node;
        let Some((identity, mut list)) = own.zip(list) else {
            return Ok(AgentProgress::Done);
        };

        // A deleted node must not change the peer list.
        if !self.nodes.contains(node) {
            self.set_listed(false);
            return Ok(AgentProgress::Done);
        }

        if self.nodes.identity(node) != Some(identity) {
            self.api.set_identity(node, identity).await?;
            // The other nodes have refused this one so far. Forget the targets, so that the step
            // after the watch reports the new identity dials them again.
            self.targets = None;
            return Ok(AgentProgress::Done);
        }

        let targets = self.nodes.peers_of(node);
        if self.settings.peers.is_none() && self.targets.as_ref() != Some(&targets) {
            self.local
                .daemon
                .connect(&targets, ExistingTargets::Replace, self.local.port)
                .await?;
            self.targets = Some(targets);
        }

        if self.peer.is_none() {
            let report = self
                .local
                .daemon
                .report(ReportDetail::Metrics)
                .await?
                .report;
            if let Some(ipam) = report.ipam.filter(|ipam| ipam.entries.is_empty()) {
                let waits =
                    self.settings.init.is_none() && ipam.paxos.is_some_and(|paxos| !paxos.elector);
                let is_lost = waits && list.members(&self.nodes).all(|entry| entry.node == *node);
                return if is_lost {
                    Ok(AgentProgress::RingIsLost)
                } else {
                    Ok(AgentProgress::Unfinished)
                };
            }
            self.peer = Some(report.router.name);
        }

        let own = PeerListEntry {
            peer: self.peer.clone().unwrap_or_default(),
            node: node.clone(),
        };
        if list.register(&own) {
            self.set_listed(false);
            list = self.api.save(&list).await?;
        }
        self.set_listed(true);

        let bridge = self.local.bridge.borrow().clone();
        let bridge: Vec<_> = bridge.iter().map(IpAddr::to_string).collect();
        let annotation = bridge.join(",");
        if !bridge.is_empty() && self.nodes.network(node) != Some(&annotation) {
            self.api.set_network_available(node, &annotation).await?;
        }

        if list.orphans(&self.nodes).next().is_none() {
            self.candidate = None;
            return Ok(AgentProgress::Done);
        }

        self.reclaim(list, &own.peer).await?;
        Ok(AgentProgress::Unfinished)
    }

    fn set_listed(&self, is_listed: bool) {
        let listed = &self.local.is_listed;
        listed.send_if_modified(|known| std::mem::replace(known, is_listed) != is_listed);
    }

    /// Takes over the addresses of one peer whose node was deleted, if that is safe.
    async fn reclaim(&mut self, mut list: PeerList, own: &str) -> Result<()> {
        let peers = self
            .local
            .daemon
            .report(ReportDetail::Metrics)
            .await?
            .report
            .router
            .peers;
        let reachable = peers.into_iter().map(|peer| peer.name).collect();
        let found = list.reclaimable(own, &self.nodes, &reachable);

        // Act only if the previous step also found a candidate. The delay lets the latest changes
        // to the ring arrive, including those from new connections.
        let waited = std::mem::replace(&mut self.candidate, found.clone()).is_some();
        if !waited {
            return Ok(());
        }
        let Some(PeerListEntry { peer, node }) = found else {
            return Ok(());
        };

        // Confirm with the API server that the node is gone. It could be so new that the peer list
        // has it, but the watch of nodes hasn't delivered it yet.
        if !node.is_empty() && self.api.get(NODES, &node).await?.is_some() {
            return Ok(());
        }

        list.lock(&peer, own);
        self.api.save(&list).await?;

        let count = self
            .local
            .daemon
            .remove_peer(&peer, RemovalMode::Checked)
            .await?
            .unwrap_or(0);
        tracing::info!(
            count,
            %peer,
            %node,
            "reclaimed the addresses of a peer whose node was deleted or reinstalled"
        );

        let mut list = self.api.peer_list().await?;
        list.remove(&peer);
        self.api.save(&list).await.map(drop)
    }
}
