//! What weave records on network devices.
//!
//! The kernel keeps a device's alias, alternative names and link group for as long as the device
//! exists, so weave stores there whatever must outlive its processes and files. [`WeaveLink`] reads
//! those records from a [`Link`].

use std::collections::BTreeSet;

use weave_netlink::link::{Link, container_bridges};

use crate::bandwidth::{self, BandwidthLimits};
use crate::identity::PortIdentity;
use crate::marks::DeviceMark;
use crate::named_bridge;

/// Interface group of ports whose attachment is still in progress. A group is used because it can
/// be set in the request that creates a device, unlike an alias or an alternative name.
pub const UNFINISHED_GROUP: u32 = 0x7765;

/// Reads what weave has recorded on a device.
pub trait WeaveLink {
    /// Returns the source addresses that the container behind this port may use.
    fn identity(&self) -> Option<PortIdentity>;

    /// Returns the bandwidth limits of the container behind this port.
    fn bandwidth(&self) -> BandwidthLimits;

    /// Returns whether weave has put this mark on the device.
    fn has_mark(&self, mark: DeviceMark) -> bool;

    /// Returns whether the device is a port whose attachment is in progress, or was interrupted.
    fn is_unfinished(&self) -> bool;

    /// Returns whether the device is [Docker's bridge for a named network](crate::named_bridge).
    fn is_gateway(&self) -> bool;
}

impl WeaveLink for Link {
    fn identity(&self) -> Option<PortIdentity> {
        PortIdentity::stored_at(self)
    }

    fn bandwidth(&self) -> BandwidthLimits {
        bandwidth::stored(&self.alternative_names)
    }

    fn has_mark(&self, mark: DeviceMark) -> bool {
        self.alternative_names.contains(&mark.name(self.index))
    }

    fn is_unfinished(&self) -> bool {
        self.group == UNFINISHED_GROUP
    }

    fn is_gateway(&self) -> bool {
        self.group == named_bridge::GROUP
    }
}

/// Returns the names of the devices on which the host routes packets from secondary ports, the
/// container interfaces that other programs have created. That is the port's bridge, or the port
/// itself if it has no bridge.
///
/// A bridge that contains a network card is left out, because its containers count as machines on
/// that physical network. `links` must list all devices of the host, and `docker` is the name of
/// Docker's bridge.
#[must_use]
pub fn secondary_devices(links: &[Link], docker: &str) -> BTreeSet<String> {
    let bridges: Vec<_> = container_bridges(links, docker).collect();
    let mut names = BTreeSet::new();

    for port in links
        .iter()
        .filter(|link| link.has_mark(DeviceMark::Secondary))
    {
        let device = match port.master {
            Some(master) => bridges
                .iter()
                .copied()
                .find(|bridge| bridge.index == master),
            None => Some(port),
        };
        names.extend(device.map(|device| device.name.clone()));
    }

    names
}
