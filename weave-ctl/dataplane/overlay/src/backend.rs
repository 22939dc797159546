//! Interface of the fast path's two back ends: BPF programs ([`crate::fastdp`]) and Open vSwitch
//! ([`crate::ovs`]). Both forward according to the tables of [`crate::forwarding`], and look the
//! same to other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use weave_common::{NeighbourTraffic, NextHop};
use weave_netlink::Mac;

use crate::forwarding::ForwardingTables;

/// MAC address that the fast path has learnt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LearntMac {
    /// Ethernet address.
    pub mac: Mac,
    /// Short ID of its peer; `None` for this host.
    pub peer: Option<u32>,
    /// Time since the address was last seen.
    pub age: Duration,
}

/// Kernel datapath that exchanges VXLAN packets with other hosts. Its state outlives the daemon.
pub trait Backend: Send + Sync {
    /// Adds the VXLAN device for a UDP port, or replaces it. The first device is the main one.
    ///
    /// # Errors
    /// If the backend has no room for another port, or the kernel refuses to connect the device.
    fn add_vxlan(&mut self, name: &str, ifindex: u32, port: u16) -> Result<()>;

    /// Returns the interface indices of all VXLAN devices, by UDP port.
    fn vxlans(&self) -> &BTreeMap<u16, u32>;

    /// Sets the TAP through which frames are exchanged with sleeve.
    ///
    /// # Errors
    /// If the kernel refuses to connect the device to the datapath.
    fn set_sleeve(&mut self, name: &str, ifindex: u32) -> Result<()>;

    /// Sets the short ID of this host.
    ///
    /// # Errors
    /// If the BPF maps or the Open vSwitch flows cannot be updated.
    fn set_short_id(&mut self, id: u16) -> Result<()>;

    /// Sets the MAC addresses of this host's containers, which no other peer may claim.
    fn set_container_macs(&mut self, macs: &BTreeSet<Mac>);

    /// Returns the next hops that an earlier daemon has left and that still carry traffic, by short
    /// ID.
    ///
    /// # Errors
    /// If the backend keeps them in a BPF map that cannot be read.
    fn inherited_next_hops(&self) -> Result<BTreeMap<u32, NextHop>>;

    /// Makes the kernel forward by these tables.
    ///
    /// # Errors
    /// If the BPF maps or the Open vSwitch flows cannot be updated.
    fn apply(&mut self, tables: &ForwardingTables) -> Result<()>;

    /// Ends the exchange of frames with other hosts.
    ///
    /// # Errors
    /// If the BPF maps or the Open vSwitch flows cannot be updated.
    fn stop(&mut self) -> Result<()>;

    /// Returns the next hops in use, by short ID.
    ///
    /// # Errors
    /// If the backend keeps them in a BPF map that cannot be read.
    fn next_hops(&self) -> Result<BTreeMap<u32, NextHop>>;

    /// Returns all known MAC addresses.
    ///
    /// # Errors
    /// If the backend keeps them in a BPF map that cannot be read.
    fn learnt_macs(&self) -> Result<Vec<LearntMac>>;

    /// Returns a neighbour's traffic counters, counted since the neighbour got this short ID.
    ///
    /// # Errors
    /// If the backend keeps them in a BPF map that cannot be read.
    fn traffic(&self, short_id: u16) -> Result<NeighbourTraffic>;

    /// Returns the numbers of packets by verdict, with the names of [`weave_common::Counters`].
    ///
    /// # Errors
    /// If the backend keeps them in a BPF map that cannot be read.
    fn verdicts(&self) -> Result<BTreeMap<&'static str, u64>>;
}
