//! Changes of the password in the cluster's Secret.

use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::sleep;
use weave_handle::NodeHandle;
use weave_kube::api::Api;
use weave_kube::secret::{SECRET, Shared};
use weave_mesh::crypto::Password;
use weave_node::Request;

use super::{RETRY_DELAY, retry};

/// Copies the password in the operator's own Secret to that of the cluster, whenever it changes.
pub(super) async fn publish(api: &Api, name: &str) {
    let mut passwords = api.passwords(name);
    while let Some(password) = passwords.next().await {
        let shared = Shared {
            password,
            encrypts: true,
        };
        retry("share the new password", || api.share(|_| Some(shared.clone()))).await;
    }
}

/// Uses the password of the cluster instead of `current`. A daemon without one has to start again, which `restart` asks for.
pub(super) async fn follow(
    api: &Api,
    node: &NodeHandle,
    current: Option<Password>,
    restart: &mpsc::Sender<Password>,
) {
    let mut passwords = api.passwords(SECRET);
    let Some(mut current) = current else {
        if let Some(first) = passwords.next().await {
            let _stops_anyway = restart.send(first).await;
        }
        return;
    };
    // An earlier daemon may have left a change unfinished.
    let mut is_changing = true;
    loop {
        tokio::select! {
            Some(new) = passwords.next() => {
                if new != current {
                    tracing::info!("the Secret {SECRET} has a new password");
                    if let Err(why) = node.ask::<String>(Request::ChangePassword(new.clone())).await {
                        tracing::warn!("{why}");
                    }
                    (current, is_changing) = (new, true);
                }
            }
            // This fails as long as a neighbour has the previous password.
            () = sleep(RETRY_DELAY), if is_changing => {
                is_changing = node.ask::<String>(Request::FinishPassword { force: false }).await.is_err();
            }
            else => return,
        }
    }
}
