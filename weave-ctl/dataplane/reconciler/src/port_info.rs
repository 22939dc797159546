//! Describes a port, and the source addresses of its container, from what the kernel has recorded
//! on the device.

use weave_common::PortSources;
use weave_host_net::identity::PortIdentity;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::Mac;
use weave_netlink::link::Link;
use weave_node::policy::{FreeSources, PortInfo, SenderAddresses};
use weave_overlay::fastdp::datapath;
use weave_overlay::policy::FilteredPort;
use weave_types::sources::Sources;

use crate::Config;

/// Returns a port as the node knows it.
pub(crate) fn info(link: &Link) -> PortInfo {
    let sender = link.identity().map(
        |PortIdentity {
             mac,
             substitute,
             addrs,
             sources,
         }| SenderAddresses {
            mac: substitute.unwrap_or(mac),
            chosen_mac: substitute.and(Some(mac)),
            addresses: addrs,
            sources,
        },
    );

    PortInfo {
        ifindex: link.index,
        name: link.name.clone(),
        netns_id: link.peer_nsid,
        sender,
        was_restricted: link.has_mark(DeviceMark::Restricted),
    }
}

/// Returns the addresses of a port's container; `None` if they are not checked.
pub(crate) fn checked<'a>(config: &Config, port: &'a PortInfo) -> Option<&'a SenderAddresses> {
    port.sender
        .as_ref()
        .filter(|sender| !config.options.no_spoof_check && sender.sources != Sources::Any)
}

/// Returns the MAC address of a port's container; `None` if it is not checked.
pub(crate) fn checked_mac(config: &Config, link: &Link) -> Option<Mac> {
    checked(config, &info(link)).map(|sender| sender.mac)
}

/// Returns the sources that a port's container may use; `None` for all.
pub(crate) fn source(config: &Config, port: &PortInfo, free: &FreeSources) -> Option<PortSources> {
    let sender = checked(config, port)?;
    let further = if sender.sources != Sources::None {
        free.get(&port.ifindex)
    } else {
        None
    };
    let further = further.map_or(&[][..], Vec::as_slice);

    let mut own = sender.addresses.clone();
    if let Some(chosen) = sender.chosen_mac {
        own.push(datapath::link_local(chosen).into());
    }

    Some(datapath::source(sender.mac, &own, further))
}

/// Returns a port as the filters of network policy need it.
pub(crate) fn filtered(config: &Config, port: &PortInfo, free: &FreeSources) -> FilteredPort {
    FilteredPort {
        name: port.name.clone(),
        source: source(config, port, free),
        mac: port.sender.as_ref().map(|sender| sender.mac),
    }
}
