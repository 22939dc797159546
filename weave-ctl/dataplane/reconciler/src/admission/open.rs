//! The only function that lets a container's port pass packets.

use weave_host_net::{bridge, bridge_check};
use weave_netlink::{NetError, Netlink};
use weave_ports::RulesInForce;

/// Bridge in which a port belongs.
pub(super) enum PortHome<'a> {
    Weave {
        bridge: &'a str,
        hairpin: bool,
    },
    /// Docker has set the port up in a bridge of its own.
    Docker,
}

/// Brings a port up in its bridge. Returns what was wrong with the port, if anything was.
#[expect(clippy::disallowed_methods, reason = "this function has the proof")]
pub(super) async fn open(
    nl: &Netlink,
    proof: RulesInForce,
    home: PortHome<'_>,
) -> Result<Option<&'static str>, NetError> {
    let port = nl.link_by_index(proof.port().0).await?;
    let port = port.ok_or(NetError::NotAttached)?;

    let PortHome::Weave { bridge, hairpin } = home else {
        if !port.up {
            nl.set_up(&port).await?;
        }
        return Ok(None);
    };

    let bridge = bridge::find(nl, bridge).await?;
    let fault = bridge_check::port_fault(Some(&port), &bridge, None);
    if fault.is_none() {
        return Ok(None);
    }

    let is_only_down = !port.up && port.master == Some(bridge.index) && port.mtu >= bridge.mtu;
    if !is_only_down {
        bridge::replug_container_port(nl, &port, &bridge, hairpin).await?;
    }
    nl.set_up(&port).await?;

    Ok(fault)
}
