//! Routes that decide what Docker accepts: it skips a pool that overlaps a route of the host, and fails to connect a
//! container that has one of the new routes already.

use std::collections::BTreeMap;
use std::path::Path;

use tokio::sync::Mutex;
use weave_linux::Netns;
use weave_linux::netns::HOST_ROOT;
use weave_types::address::Cidr;

/// 224.0.0.0/4.
const MULTICAST: Cidr = Cidr {
    addr: 0xe000_0000,
    prefix_len: 4,
};

/// Returns the IPv4 subnets that the calling thread reaches without a gateway.
pub(super) fn on_link() -> Vec<Cidr> {
    let mut all = weave_types::routes::read().unwrap_or_default();
    all.retain(|route| route.is_on_link);
    all.iter().map(|route| route.destination).collect()
}

/// Endpoint that has the multicast route, by the path of its container's network namespace.
#[derive(Default)]
pub(crate) struct MulticastRoutes(Mutex<BTreeMap<String, String>>);

impl MulticastRoutes {
    /// Gives the route to an endpoint. Returns false if its container has one already.
    pub(super) async fn assign(&self, endpoint: &str, sandbox: &str) -> bool {
        // A running container may have it from an earlier daemon, or from `weave attach`.
        if let Ok(ns) = Netns::open_below(Path::new(HOST_ROOT), sandbox)
            && ns
                .run(on_link)
                .await
                .is_ok_and(|routes| routes.contains(&MULTICAST))
        {
            return false;
        }
        let mut all = self.0.lock().await;
        let owner = all
            .entry(sandbox.to_owned())
            .or_insert_with(|| endpoint.to_owned());
        owner.as_str() == endpoint
    }

    /// Forgets a deleted endpoint.
    pub(super) async fn remove(&self, endpoint: &str) {
        self.0.lock().await.retain(|_, owner| owner.as_str() != endpoint);
    }
}
