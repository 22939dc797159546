//! Keeps systemd-resolved asking WeaveDNS for the names of containers, while an address is exposed
//! with `--with-dns`.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::Mutex;
use weave_host_net::resolved;

use crate::handle::SharedHost;

/// Interval at which the settings are checked, to notice a new bridge or retry a failed change.
const INTERVAL: Duration = Duration::from_secs(10);

/// Settings that this daemon has given systemd-resolved, which keeps them through its own restarts.
#[derive(Default)]
pub(crate) struct HostResolver(Mutex<Option<ResolverRoute>>);

#[derive(Clone, Copy, PartialEq, Eq)]
struct ResolverRoute {
    /// Interface index of the bridge.
    bridge: u32,
    server: Ipv4Addr,
}

/// Restores the settings after a reboot, and whenever the bridge is new. Runs until aborted.
pub(crate) async fn keep_updated(host: Arc<SharedHost>) {
    let mut has_warned = false;

    loop {
        let result = update(&host).await;
        if let Err(error) = &result
            && !has_warned
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "this host can't resolve the names of containers"
            );
        }
        has_warned = result.is_err();

        tokio::time::sleep(INTERVAL).await;
    }
}

/// Makes the settings follow the exposed addresses.
pub(crate) async fn update(host: &SharedHost) -> Result<()> {
    let mut applied = host.resolver.0.lock().await;
    let options = &host.config.options;

    let wanted = match host.exposure.dns_address() {
        Some(server) => Some(ResolverRoute {
            bridge: host.nl.link(&options.weave_bridge).await?.index,
            server,
        }),
        None => None,
    };
    if wanted == *applied {
        return Ok(());
    }

    let changed = match wanted {
        Some(route) => {
            resolved::route_domain(&options.weave_bridge, &options.dns_domain, route.server).await
        }
        None => resolved::revert(&options.weave_bridge).await,
    };
    changed.context("cannot configure systemd-resolved with resolvectl")?;

    *applied = wanted;
    Ok(())
}
