//! Changes of the password in the cluster's Secret.

use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::sleep;
use weave_api_types::v1::cluster::FinishPassword;
use weave_kube::api::KubeApi;
use weave_kube::secret::{ClusterSecret, SECRET, SecretState};
use weave_mesh::crypto::Password;
use weave_node_handle::NodeHandle;
use weave_os::channel::QueueOrDiscard as _;

use super::{RETRY_DELAY, retry};

/// Copies the password from the operator's own Secret to the cluster's Secret whenever it changes.
pub(super) async fn publish(api: &KubeApi, name: &str) {
    let mut states = api.watch_secret(name);
    while let Some(state) = states.next().await {
        let SecretState::Filled(ClusterSecret { password, .. }) = state else {
            tracing::warn!(
                secret = name,
                "the Secret has no password, so new pods of weave cannot start. Create it again"
            );
            continue;
        };

        let shared = ClusterSecret {
            password,
            encrypts: true,
        };
        retry("share the new password", || {
            api.share(|_| Some(shared.clone()))
        })
        .await;
    }
}

/// Puts the last content back into the Secret whenever it is emptied, as by `kubectl replace`, or
/// deleted and applied again. New nodes would otherwise start without a password.
pub(super) async fn keep_filled(api: &KubeApi) {
    let mut states = api.watch_secret(SECRET);
    let mut last = None;
    while let Some(state) = states.next().await {
        match (state, &last) {
            (SecretState::Filled(shared), _) => last = Some(shared),
            (SecretState::Empty, Some(last)) => {
                let refill = || api.share(|found| Some(found.unwrap_or(last).clone()));
                retry("put the password back into its Secret", refill).await;
            }
            (SecretState::Missing, Some(_)) => tracing::warn!(
                "the Secret {SECRET} was deleted: running nodes keep the password, but new ones cannot join. Apply weave's \
                 manifest or chart again"
            ),
            _ => {}
        }
    }
}

/// Switches to the password in the cluster's Secret whenever that differs from `current`. A daemon
/// that has no password yet must restart to use one, so the first password is sent to `restart`.
pub(super) async fn follow(
    api: &KubeApi,
    node: &NodeHandle,
    current: Option<Password>,
    restart: &mpsc::Sender<Password>,
) {
    let mut passwords = api.watch_secret(SECRET).filter_map(|state| {
        std::future::ready(match state {
            SecretState::Filled(shared) => Some(shared.password),
            _ => None,
        })
    });

    let Some(mut current) = current else {
        if let Some(first) = passwords.next().await {
            restart.send_or_discard(first).await;
        }
        return;
    };

    // An earlier daemon may have left a change unfinished.
    let mut is_changing = true;
    let mut wanted = current.clone();
    loop {
        if wanted != current {
            match node.change_password(wanted.clone()).await {
                Ok(_) => current = wanted.clone(),
                Err(why) => tracing::warn!(error = %why, "cannot change the password"),
            }
            is_changing = true;
        }

        tokio::select! {
            Some(new) = passwords.next() => {
                if new != wanted {
                    tracing::info!("the Secret {SECRET} has a new password");
                    wanted = new;
                }
            }
            // Keep trying to finish the change, which fails while any neighbour still uses the
            // previous password.
            () = sleep(RETRY_DELAY), if is_changing => {
                is_changing = node.finish_password(FinishPassword { force: false }).await.is_err();
            }
            else => return,
        }
    }
}
