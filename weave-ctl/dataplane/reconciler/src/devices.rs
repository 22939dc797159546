//! The bridge, its MTU, and the kind of interface that new containers get.

use std::time::Duration;

use weave_container_net::ps;
use weave_host_net::bridge::{self, BridgeConfig};
use weave_host_net::marks::DeviceMark;
use weave_host_net::ovs_devices::DATAPATH;
use weave_host_net::{bridge_check, pair};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_types::Now;

use crate::overlays::Overlays;
use crate::shared::SharedHost;
use crate::{Config, Repairs};

/// Interval at which the bridge's kernel settings are written again. The kernel does not report
/// changes of them.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the desired configuration of the bridge, with the given MTU in bytes.
pub(crate) fn bridge_config(config: &Config, mtu: u32) -> BridgeConfig {
    BridgeConfig {
        name: config.options.weave_bridge.clone(),
        mac: config.name.to_bytes(),
        mtu,
        ipv6: config.ipv6,
    }
}

/// Sets the MTU of the interfaces inside all attached containers, in bytes, in the background.
pub(crate) fn set_guest_mtu(nl: &Netlink, bridge: &str, bytes: u32) {
    let nl = nl.clone();
    let bridge = bridge.to_owned();
    tokio::spawn(async move {
        if let Err(error) = ps::set_guest_mtu(&nl, &bridge, bytes).await {
            tracing::warn!(%error, mtu = bytes, "cannot set the MTU of all containers");
        }
    });
}

/// State of the bridge.
#[derive(Default)]
pub(crate) struct BridgeState {
    /// Interface index of the bridge, once known.
    bridge: Option<u32>,
    /// Overlay MTU, in bytes.
    mtu: u32,
    /// Whether the kernel has netkit; `None` until probed.
    has_netkit: Option<bool>,
    settings_due: Now,
}

/// Records on the bridge whether this host encrypts its traffic. A later launch that finds none of
/// weave's files learns from this mark whether the host had a password.
pub(crate) async fn mark_encryption(
    nl: &Netlink,
    bridge: &Link,
    config: &Config,
) -> Result<(), NetError> {
    DeviceMark::Encrypted
        .set(nl, bridge, config.is_encrypted)
        .await
}

impl BridgeState {
    pub(crate) fn new(mtu: u32) -> Self {
        Self {
            mtu,
            ..Self::default()
        }
    }

    /// Returns the interface index of the bridge, once known.
    pub(crate) fn bridge(&self) -> Option<u32> {
        self.bridge
    }

    /// Returns whether an interface is the bridge or an overlay's port.
    pub(crate) fn is_ours(
        &self,
        host: &SharedHost,
        overlays: &Overlays,
        index: u32,
        name: &str,
    ) -> bool {
        self.bridge == Some(index)
            || name == host.config.options.weave_bridge
            || name == DATAPATH
            || overlays.has_device(index)
    }

    /// Restores the bridge and its settings.
    pub(crate) async fn repair_bridge(
        &mut self,
        host: &SharedHost,
        now: Now,
        repairs: &mut Repairs,
    ) -> Result<Link, NetError> {
        let nl = &host.nl;
        let config = bridge_config(&host.config, self.mtu);

        let mut found = nl.find_link(&config.name).await?;
        if found.is_none()
            && let Some(index) = self.bridge
            && let Some(renamed) = nl.link_by_index(index).await?
        {
            // Another program has renamed the bridge. Rename it back, because a new bridge would
            // duplicate its addresses.
            bridge::rename(nl, &renamed, &config.name).await?;
            found = nl.find_link(&config.name).await?;
        }

        if let Some(fault) = bridge_check::bridge_fault(&config, found.as_ref()) {
            let result = bridge::ensure(nl, &config).await;
            found = result.as_ref().ok().cloned().or(found);
            let what = format!("the bridge {} {fault}", config.name);
            repairs.add("bridge", what, result.map(drop));
        } else if self.settings_due <= now {
            self.settings_due = now + SETTINGS_INTERVAL;
            bridge::apply_sysctls(nl, &config.name).await?;
        }

        let bridge = found.ok_or(NetError::NoBridge(config.name))?;
        self.bridge = Some(bridge.index);

        // A new bridge has no marks.
        mark_encryption(nl, &bridge, &host.config).await?;
        Ok(bridge)
    }

    /// Chooses the kind of interface that new containers get.
    pub(crate) async fn choose_pairs(
        &mut self,
        host: &SharedHost,
        overlays: &Overlays,
        bridge: &Link,
    ) -> Result<(), NetError> {
        if self.has_netkit.is_none() && self.reason_for_veth(&host.config, overlays).is_none() {
            self.has_netkit = Some(pair::has_netkit(&host.nl).await);
        }

        let netkit = self.reason_for_veth(&host.config, overlays).is_none();
        pair::choose(&host.nl, bridge, netkit).await
    }

    /// Returns the reason why new containers get veth pairs; `None` if they get netkit pairs.
    pub(crate) fn reason_for_veth(
        &self,
        config: &Config,
        overlays: &Overlays,
    ) -> Option<&'static str> {
        if config.options.no_netkit {
            Some("--no-netkit")
        } else if !overlays.is_bpf() {
            Some("netkit is faster only with BPF")
        } else if config.is_encrypted && config.options.trusted_subnets.texts().next().is_none() {
            Some("netkit is not faster with encryption")
        } else {
            (self.has_netkit == Some(false)).then_some("netkit needs Linux 6.10 with CONFIG_NETKIT")
        }
    }
}
