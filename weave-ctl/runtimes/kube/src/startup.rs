//! Decides how the daemon of a node starts: which peers it connects to, whether its saved data is
//! still valid, and whether it may create an IPAM ring.
//!
//! `prepare` returns the answers as a `KubeStartPlan`. They prevent a second ring in a cluster that
//! is scaled to zero nodes and back.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::time::Instant;
use weave_mesh::crypto::Password;

use crate::api::{KubeApi, NODES, cause};
use crate::nodes::ClusterNodes;
use crate::peer_list::PeerList;
use crate::secret::{ClusterSecret, SECRET, SecretState};
use crate::settings::KubeSettings;

/// Time after which a node with running pods starts without the API server.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between two attempts.
const RETRY: Duration = Duration::from_secs(1);

/// State that an earlier daemon has left on this node.
#[derive(Debug, Clone, Copy)]
pub struct LocalState {
    /// Whether the data directory has files of weave or Weave Net.
    pub has_data: bool,
    /// Whether containers are attached to the bridge.
    pub has_pods: bool,
}

/// Start mode of the daemon.
#[derive(Debug, PartialEq, Eq)]
pub struct KubeStartPlan {
    /// Whether the saved data must be removed first, because the cluster has reclaimed the
    /// addresses in them.
    pub discard: bool,
    /// Options of `weave launch`.
    pub flags: Vec<String>,
    /// Addresses of the first peers.
    pub peers: Vec<String>,
    /// Content of the cluster's Secret, if there is one and the API server has answered.
    pub shared: Option<ClusterSecret>,
}

/// Origin of the password.
#[derive(Debug, Clone)]
pub enum KubePasswordSource {
    /// The password comes from the options of `weave launch`, and the Secret is left alone.
    Options,
    /// `WEAVE_PASSWORD`, which replaces the password in the Secret.
    Given(Password),
    /// The Secret, which a new cluster fills.
    Secret {
        /// Content of the Secret when this node last ran.
        saved: Option<ClusterSecret>,
    },
}

/// Asks the API server how to start. A node without pods waits until the server responds. `warn`
/// receives each error.
pub async fn prepare(
    api: &KubeApi,
    settings: &KubeSettings,
    local: LocalState,
    password: &KubePasswordSource,
    warn: impl Fn(&str),
) -> KubeStartPlan {
    let until = Instant::now() + API_SERVER_TIMEOUT;

    loop {
        match attempt(api, settings, local, password).await {
            Ok(start) => return start,
            Err(error) => warn(&format!("Waiting for Kubernetes: {}", cause(&error))),
        }

        if local.has_pods && Instant::now() >= until {
            warn("Starting with the peers and addresses of the last run");
            return KubeStartPlan {
                discard: false,
                flags: vec![
                    init_flag(settings, "observer"),
                    format!("--resume={}", settings.peers.is_none()),
                ],
                peers: settings.peers.clone().unwrap_or_default(),
                shared: None,
            };
        }

        tokio::time::sleep(RETRY).await;
    }
}

async fn attempt(
    api: &KubeApi,
    settings: &KubeSettings,
    local: LocalState,
    password: &KubePasswordSource,
) -> Result<KubeStartPlan> {
    // The peer list is read before the nodes, so a listed peer's node is missing only if it was
    // really deleted.
    let before = api.peer_list().await?;
    let nodes = ClusterNodes::new(&api.list(NODES, "").await?.0);
    let own = &settings.node;
    ensure!(
        nodes.contains(own),
        "there is no node {own}; HOSTNAME must be the name of this node"
    );

    let shared = share_password(api, password, &before, local).await?;

    let mut list = before.clone();
    let start = decide(&mut list, &nodes, settings, local);
    if list != before {
        api.save(&list).await?;
    }

    Ok(KubeStartPlan { shared, ..start })
}

/// Writes the password to the Secret if this node is responsible for that, and returns the Secret's
/// content.
async fn share_password(
    api: &KubeApi,
    source: &KubePasswordSource,
    list: &PeerList,
    local: LocalState,
) -> Result<Option<ClusterSecret>> {
    // A node fills the Secret before it joins the peer list. So if there are peers and the Secret
    // is empty, the cluster has no password.
    let is_new = list.is_new() && !local.has_data && !local.has_pods;

    let found = match source {
        KubePasswordSource::Options => return Ok(None),
        KubePasswordSource::Given(password) => {
            let given = ClusterSecret {
                password: password.clone(),
                encrypts: true,
            };
            api.share(|_| Some(given)).await?
        }
        KubePasswordSource::Secret { saved } => {
            api.share(|found| match found {
                None if is_new => Some(ClusterSecret::generate()),
                // Secret and peer list are both empty, so the manifest was deleted and applied
                // again. Restore the password that this node last used.
                None if list.is_new() => saved.clone(),
                _ => None,
            })
            .await?
        }
    };

    match found {
        SecretState::Filled(shared) => Ok(Some(shared)),
        SecretState::Empty => Ok(None),
        SecretState::Forbidden if !is_new => Ok(None),
        SecretState::Forbidden | SecretState::Missing
            if matches!(source, KubePasswordSource::Secret { saved: None }) =>
        {
            bail!(
                "cannot read the Secret {SECRET}, without which the cluster would be open: apply weave's manifest or chart"
            )
        }
        SecretState::Forbidden | SecretState::Missing => Ok(None),
    }
}

fn decide(
    list: &mut PeerList,
    nodes: &ClusterNodes,
    settings: &KubeSettings,
    local: LocalState,
) -> KubeStartPlan {
    let own = settings.node.as_str();

    // A node with running pods never counts as new. They keep their addresses in any case, and the
    // allocator claims those back if necessary.
    let has_valid_data = local.has_data && (list.has_node(own) || list.is_damaged);
    let is_new = !(local.has_pods || has_valid_data);
    let ring_exists = list.members(nodes).any(|entry| entry.node != own);
    if is_new {
        // Earlier peers of this node are obsolete. If this node creates a new ring, all other peers
        // are obsolete too, so that a deleted node which returns discards its old ring.
        list.make_orphans(|node| node == own || !ring_exists);
    }

    let mode = if ring_exists { "observer" } else { "consensus" };
    KubeStartPlan {
        discard: is_new && local.has_data,
        flags: vec![init_flag(settings, mode)],
        peers: settings
            .peers
            .clone()
            .unwrap_or_else(|| nodes.peers_of(own)),
        shared: None,
    }
}

/// Returns the `--ipalloc-init` option, which selects how the address range is first divided. For
/// `consensus`, the quorum is derived from the number of nodes.
fn init_flag(settings: &KubeSettings, default_mode: &str) -> String {
    format!(
        "--ipalloc-init={}",
        settings.init.as_deref().unwrap_or(default_mode)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::tests::nodes;
    use crate::peer_list::tests::list;
    use crate::settings::tests::settings;

    /// Returns whether `n1` discards its data, whether it may vote, and the nodes that remain
    /// listed.
    fn start(
        listed: &[u8],
        existing: &[u8],
        has_data: bool,
        has_pods: bool,
    ) -> (bool, bool, Vec<u8>) {
        let mut list = list(listed);
        let start = decide(
            &mut list,
            &nodes(existing),
            &settings(&[]),
            LocalState { has_data, has_pods },
        );

        let remaining = (1..9).filter(|n| list.has_node(&format!("n{n}"))).collect();
        (
            start.discard,
            start.flags == ["--ipalloc-init=consensus"],
            remaining,
        )
    }

    #[test]
    fn new_nodes_cannot_outvote_a_node_with_the_ring() {
        assert_eq!(start(&[], &[1, 2, 3], false, false), (false, true, vec![]));
        assert_eq!(
            start(&[3], &[1, 2, 3], false, false),
            (false, false, vec![3])
        );
    }

    #[test]
    fn a_new_ring_invalidates_the_data_of_deleted_nodes() {
        assert_eq!(start(&[2, 3], &[1], false, false), (false, true, vec![]));
        assert_eq!(start(&[2, 3], &[1], true, false), (true, true, vec![]));
        assert_eq!(start(&[1, 2], &[1], true, false), (false, true, vec![1, 2]));
    }

    #[test]
    fn reclaimed_data_are_discarded_unless_pods_run() {
        assert_eq!(start(&[2], &[1, 2], true, false), (true, false, vec![2]));
        assert_eq!(start(&[2], &[1, 2], true, true), (false, false, vec![2]));
    }

    #[test]
    fn a_reinstalled_node_does_not_count_as_having_the_ring() {
        assert_eq!(
            start(&[1, 2], &[1, 2], false, false),
            (false, false, vec![2])
        );
    }

    #[test]
    fn a_damaged_peer_list_discards_no_data() {
        for (text, discards) in [
            (r#"{"Peers":null}"#, true),
            (r#"{"Peers":[7]}"#, false),
            ("{", false),
        ] {
            let annotations = serde_json::json!({crate::peer_list::PEERS: text});
            let mut list = PeerList::new(Some(
                serde_json::json!({"metadata": {"annotations": annotations}}),
            ));
            let local = LocalState {
                has_data: true,
                has_pods: false,
            };

            let start = decide(&mut list, &nodes(&[1, 2]), &settings(&[]), local);
            assert_eq!(start.discard, discards, "{text}");
        }
    }
}
