//! Tasks of the daemon on a Kubernetes node: sets up the bridge, and watches nodes and network
//! policies (control.md 5.6).

mod bridge;
mod health;
mod lost_addresses;
mod password;
mod readiness;
mod weave_net;

use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use nix::sys::signal::{Signal, raise};
use tokio::sync::{mpsc, watch};
use weave_api::http::Readiness;
use weave_compat::http::StatusSource;
use weave_endpoints::Endpoints;
use weave_kube::agent::{self, RingIsLost};
use weave_kube::api::KubeApi;
use weave_kube::settings::KubeSettings;
use weave_mesh::crypto::Password;
use weave_node::NodeInput;
use weave_node::policy::PolicyInput;
use weave_node_handle::NodeHandle;
use weave_policy::kubernetes::ClusterUpdate;
use weave_reconciler::HostHandle;

use self::bridge::NodeBridge;
use self::lost_addresses::LostAddresses;
use self::readiness::{Condition, NodeReadiness};
use self::weave_net::NpcTakeover;

/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The parts of the daemon that the Kubernetes tasks use.
pub(super) struct KubeTaskContext {
    pub(super) settings: KubeSettings,
    pub(super) node: NodeHandle,
    pub(super) host: HostHandle,
    pub(super) endpoints: Endpoints,
    pub(super) status: StatusSource,
    pub(super) readiness: watch::Sender<Readiness>,
    /// Set if the password comes from the cluster's Secret. Contains the current password, and a
    /// queue that restarts the daemon when it receives its first password.
    pub(super) secret: Option<(Option<Password>, mpsc::Sender<Password>)>,
}

/// Runs until the daemon stops.
pub(super) async fn run(parts: KubeTaskContext) {
    let KubeTaskContext {
        settings,
        node,
        host,
        endpoints,
        status,
        readiness,
        secret,
    } = parts;
    if node.started().await.is_err() {
        return;
    }

    let api = retry("create a Kubernetes API client", KubeApi::new).await;
    let readiness = NodeReadiness::new(readiness);
    let bridge = NodeBridge {
        words: &settings.expose,
        endpoints: &endpoints,
        addresses: watch::Sender::default(),
    };
    let (is_listed, mut listed) = watch::channel(false);

    let network = async {
        retry("give the bridge an address", || bridge.expose()).await;
        readiness.set(Condition::BridgeAddress, Ok(()));

        let takeover = NpcTakeover {
            node: &node,
            host: &host,
            status: &status,
            readiness: &readiness,
            enforces_policies: settings.policies,
        };
        let probe = async {
            // The frozen rules of `weave-npc` would drop the probe, as they do a new pod's packets.
            if takeover.run().await.is_ok() {
                health::probe_bridge(&host, &readiness).await;
            }
        };
        let lost = LostAddresses {
            api: &api,
            node: &settings.node,
            endpoints: &endpoints,
            bridge: &bridge,
            readiness: &readiness,
        };
        // A deleted node returns with an outdated ring, so check its addresses once it has heard
        // from another node.
        let join = async {
            while listed.wait_for(|is_listed| *is_listed).await.is_ok() {
                readiness.set(Condition::InPeerList, Ok(()));
                health::wait_joined(&api, &settings.node, &status, &readiness).await;
                if lost.check().await.is_err() {
                    return;
                }
                readiness.set(Condition::Joined, Ok(()));

                let _stopping = listed.changed().await;
                readiness.reset(Condition::InPeerList);
                readiness.reset(Condition::Joined);
            }
        };
        tokio::join!(join, probe, lost.follow());
    };

    let membership = async {
        let local = agent::LocalNode {
            daemon: node.clone(),
            port: host.config().options.port,
            bridge: bridge.addresses.subscribe(),
            is_listed,
        };
        let RingIsLost = agent::run(api.clone(), &settings, local).await;
        tracing::warn!(
            "no node with the address ring is left: exiting, to create a new ring after the restart"
        );
        if let Err(error) = raise(Signal::SIGTERM) {
            tracing::warn!(%error, "cannot stop the daemon");
        }
    };

    let policies = watch_policies(&api, &settings, &node);
    let own_secret = secret.as_ref().and(settings.password_secret.as_ref());
    let publishing = OptionFuture::from(own_secret.map(|name| password::publish(&api, name)));
    let following = secret
        .as_ref()
        .map(|(current, restart)| password::follow(&api, &node, current.clone(), restart));
    let refilling = secret.is_some().then(|| password::keep_filled(&api));
    let events = health::report_events(&api, &settings.node, &status, &readiness);
    let limits = retry("limit the bandwidth of inherited pods", || {
        weave_net::limit_inherited_pods(&api, &settings.node, &endpoints)
    });

    tokio::join!(
        network,
        limits,
        membership,
        policies,
        publishing,
        OptionFuture::from(following),
        OptionFuture::from(refilling),
        events
    );
}

/// Passes changes to the objects that network policy depends on to the node, if policies are
/// enabled.
async fn watch_policies(api: &KubeApi, settings: &KubeSettings, node: &NodeHandle) {
    let mut changes = weave_kube::policy::changes(api);
    while settings.policies
        && let Some((kind, change)) = changes.next().await
    {
        let update = tokio::task::block_in_place(|| ClusterUpdate::new(kind, &change));
        node.tell(NodeInput::Policy(PolicyInput::Cluster(update)))
            .await;
    }
}

/// Repeats a step until it succeeds.
async fn retry<T, F: Future<Output = Result<T>>>(action: &str, step: impl Fn() -> F) -> T {
    loop {
        match step().await {
            Ok(value) => return value,
            Err(error) => tracing::warn!(
                error = %format_args!("{error:#}"),
                action,
                "a step has failed, trying again"
            ),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
