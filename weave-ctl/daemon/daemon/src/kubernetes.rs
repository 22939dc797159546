//! Tasks of the daemon on a Kubernetes node: sets up the bridge, and watches nodes and network
//! policies (control.md 5.6).

mod bridge;
mod health;
mod password;
mod weave_net;

use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use nix::sys::signal::{Signal, raise};
use tokio::sync::{mpsc, oneshot, watch};
use weave_api::http::Readiness;
use weave_compat::http::StatusSource;
use weave_endpoints::Endpoints;
use weave_firewall::gateway::Use;
use weave_kube::agent::{self, RingIsLost};
use weave_kube::api::KubeApi;
use weave_kube::settings::KubeSettings;
use weave_mesh::crypto::Password;
use weave_node::NodeInput;
use weave_node::policy::PolicyInput;
use weave_node_handle::NodeHandle;
use weave_os::channel::SendOrDiscard as _;
use weave_policy::kubernetes::ClusterUpdate;
use weave_reconciler::HostHandle;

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
    let (set_ready, ready) = oneshot::channel();

    let bridge = async {
        let addresses = expose_bridge(&settings, &endpoints, &host, &readiness).await;
        set_ready.send_or_discard(addresses);

        let takeover = weave_net::NpcTakeover {
            node: &node,
            host: &host,
            status: &status,
            readiness: &readiness,
            enforces_policies: settings.policies,
        };
        finish_takeover(&api, &settings, &takeover).await;
    };

    let membership = async {
        #[expect(
            clippy::disallowed_methods,
            reason = "the sender goes only when the daemon stops"
        )]
        let addresses = async { ready.await.unwrap_or_default() };
        let port = host.config().options.port;
        let RingIsLost = agent::run(api.clone(), &settings, node.clone(), port, addresses).await;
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
    let events = health::report_events(&api, &settings.node, &status);
    let limits = retry("limit the bandwidth of inherited pods", || {
        weave_net::limit_inherited_pods(&api, &settings.node, &endpoints)
    });

    tokio::join!(
        bridge,
        limits,
        membership,
        policies,
        publishing,
        OptionFuture::from(following),
        OptionFuture::from(refilling),
        events
    );
}

/// Gives the bridge its addresses in the pod network, and returns them separated by commas. The
/// node is reported as not ready meanwhile.
async fn expose_bridge(
    settings: &KubeSettings,
    endpoints: &Endpoints,
    host: &HostHandle,
    readiness: &watch::Sender<Readiness>,
) -> String {
    readiness.send_modify(|state| {
        *state =
            Err("the node has no address in the pod network yet: see 'weave doctor'".to_owned())
    });
    retry("give the bridge an address", || {
        bridge::expose(&settings.expose, endpoints)
    })
    .await;

    let addresses: Vec<_> = host
        .addresses(Use::Expose)
        .iter()
        .map(|address| address.ip().to_string())
        .collect();
    addresses.join(",")
}

/// Removes Weave Net's firewall rules, and reports the node as ready once weave enforces the
/// policies and has joined the other nodes.
async fn finish_takeover(
    api: &KubeApi,
    settings: &KubeSettings,
    takeover: &weave_net::NpcTakeover<'_>,
) {
    let become_ready = async {
        if takeover.delay_readiness().await.is_ok() {
            health::wait_joined(api, &settings.node, takeover.status, takeover.readiness).await;
            takeover.readiness.send_modify(|state| *state = Ok(()));
        }
    };

    #[expect(
        clippy::let_underscore_must_use,
        reason = "both fail only when the daemon is stopping"
    )]
    let _ = tokio::join!(takeover.remove_old_rules(), become_ready);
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
