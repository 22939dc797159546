//! Decides when containers are confined on `docker_gwbridge`; see [`gwbridge`].
//!
//! Docker adds that interface after `Join`, and doesn't call the plugin again, so it is polled for. Once Docker's API
//! answers, the watcher replaces what was read in the container with Docker's own record.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;
use tokio::sync::Mutex;
use weave_linux::netns::HOST_ROOT;
use weave_linux::{NetError, Netns, gwbridge, parse_mac};
use weave_types::address::network;

use super::container_dns::{MAX_POLLS, POLL_INTERVAL};
use crate::client;

/// Endpoints whose containers are yet to be confined, with the paths of their network namespaces.
#[derive(Clone, Default)]
pub(crate) struct Unconfined(Arc<Mutex<BTreeMap<String, String>>>);

impl Unconfined {
    /// Confines the container of an endpoint as soon as Docker has set it up.
    pub(super) async fn add(&self, endpoint: &str, sandbox: &str) {
        if !Path::new(sandbox).is_absolute() {
            return;
        }
        let endpoint = endpoint.to_owned();
        self.0.lock().await.insert(endpoint.clone(), sandbox.to_owned());
        let this = self.clone();
        tokio::spawn(async move {
            for _ in 0..MAX_POLLS {
                tokio::time::sleep(POLL_INTERVAL).await;
                if this.try_confine(&endpoint).await {
                    break;
                }
            }
            this.remove(&endpoint).await;
        });
    }

    pub(super) async fn remove(&self, endpoint: &str) {
        self.0.lock().await.remove(endpoint);
    }

    /// Confines the container of an endpoint. Returns `false` if it is too early.
    async fn try_confine(&self, endpoint: &str) -> bool {
        let Some(sandbox) = self.0.lock().await.get(endpoint).cloned() else {
            return true;
        };
        let Ok(ns) = Netns::open_below(Path::new(HOST_ROOT), &sandbox) else {
            return false;
        };
        match gwbridge::confine_starting(&ns).await {
            Ok(is_done) => is_done,
            Err(error) => {
                tracing::info!(%error, endpoint, "cannot confine a starting container on docker_gwbridge");
                true
            }
        }
    }
}

/// Confines the container with the full ID `id` to the addresses that the engine at `docker` has recorded for it.
pub(crate) async fn confirm(docker: &str, id: &str, ns: &Netns) -> Result<(), NetError> {
    let Some(port) = gwbridge::Port::find(ns).await? else {
        return Ok(());
    };
    let described = client::get::<Value>(docker, &format!("/networks/{}", gwbridge::NAME)).await;
    let described = described.map_err(|error| {
        NetError::kernel(
            "inspect docker_gwbridge",
            std::io::Error::other(error.to_string()),
        )
    })?;
    let field = |name: &str| described["Containers"][id][name].as_str();
    let Some(mac) = field("MacAddress").and_then(parse_mac) else {
        // The container has left meanwhile.
        return Ok(());
    };
    let addresses = [field("IPv4Address"), field("IPv6Address")];
    let addresses = Vec::from_iter(addresses.into_iter().flatten().filter_map(network));
    port.confine(mac, &addresses).await
}
