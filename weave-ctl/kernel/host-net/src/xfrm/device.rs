//! The xfrm device, which receives the decrypted packets of all tunnels that have been assigned a
//! slot (see `EspState`). Nothing is sent through this device.

use netlink_packet_route::link::InfoKind;
use rtnetlink::{LinkMessageBuilder, LinkXfrm};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};

use super::REQUEST_ID;
use crate::bridge;

/// Name of the device.
pub const NAME: &str = "weave-esp";
/// Interface ID by which ESP states refer to the device. The ID is constant, so existing states
/// work again if the device is deleted and recreated.
pub(super) const INTERFACE_ID: u32 = REQUEST_ID;

/// Creates the device if it is missing, and sets it up.
///
/// # Errors
/// Fails if the kernel has no `xfrm_interface` module, or another device has the name.
pub async fn ensure(nl: &Netlink) -> Result<Link, NetError> {
    if nl.find_link(NAME).await?.is_none() {
        let message = LinkMessageBuilder::<LinkXfrm>::new(NAME)
            .if_id(INTERFACE_ID)
            .build();
        nl.create_link(&format!("create {NAME}"), message).await?;
    }

    let link = nl.link(NAME).await?;
    if !link.is(&InfoKind::Xfrm) {
        return Err(NetError::wrong_kind(&link, "xfrm"));
    }

    bridge::bring_up(nl, &link).await
}

/// Deletes the device, if it exists.
///
/// # Errors
/// Fails if the kernel refuses to look up or delete the device.
pub async fn remove(nl: &Netlink) -> Result<(), NetError> {
    match nl.find_link(NAME).await? {
        Some(link) if link.is(&InfoKind::Xfrm) => nl.delete(&link).await,
        _ => Ok(()),
    }
}
