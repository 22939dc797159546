//! Keeps systemd-resolved asking WeaveDNS for the names of containers, while an address is exposed
//! with `--with-dns`.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use tokio::sync::Mutex;
use weave_host_net::resolved;
use weave_netlink::Netlink;

use crate::exposure::Exposure;

/// Settings that this daemon has given systemd-resolved, which keeps them through its own restarts.
#[derive(Default)]
pub(crate) struct HostResolver(Mutex<Option<ResolverRoute>>);

#[derive(Clone, Copy, PartialEq, Eq)]
struct ResolverRoute {
    /// Interface index of the bridge.
    bridge: u32,
    server: Ipv4Addr,
}

impl HostResolver {
    /// Makes the settings follow the exposed addresses.
    pub(crate) async fn update(
        &self,
        nl: &Netlink,
        options: &weave_config::Config,
        exposure: &Exposure,
    ) -> Result<()> {
        let mut applied = self.0.lock().await;

        let wanted = match exposure.dns_address() {
            Some(server) => Some(ResolverRoute {
                bridge: nl.link(&options.weave_bridge).await?.index,
                server,
            }),
            None => None,
        };
        if wanted == *applied {
            return Ok(());
        }

        let changed = match wanted {
            Some(route) => {
                resolved::route_domain(&options.weave_bridge, &options.dns_domain, route.server)
                    .await
            }
            None => resolved::revert(&options.weave_bridge).await,
        };
        changed.context("cannot configure systemd-resolved with resolvectl")?;

        *applied = wanted;
        Ok(())
    }
}
