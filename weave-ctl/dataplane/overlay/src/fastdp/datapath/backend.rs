//! The BPF programs as a back end of the fast path.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_common::{Config, Counters, MAX_PORTS, NeighbourTraffic, NextHop};
use weave_netlink::Mac;

use super::{Datapath, DatapathError, is_local};
use crate::backend::{Backend, LearntMac};
use crate::fastdp::attach::Hook;
use crate::forwarding::ForwardingTables;

impl Backend for Datapath {
    fn add_vxlan(&mut self, name: &str, ifindex: u32, port: u16) -> anyhow::Result<()> {
        if self.vxlans.get(&port) == Some(&ifindex) {
            return Ok(());
        }
        if self.vxlans.len() >= MAX_PORTS && !self.vxlans.contains_key(&port) {
            return Err(DatapathError::TooManyPorts(port).into());
        }

        self.attach(Hook::VxlanIn, name, ifindex)?;
        self.attach(Hook::VxlanOut, name, ifindex)?;

        let replaced = self.vxlans.insert(port, ifindex);
        if self.vxlans.len() == 1 || replaced == Some(self.config.vxlan_ifindex) {
            self.config.vxlan_ifindex = ifindex;
        }
        Ok(self.set_vxlan_ports(self.vxlans.keys().copied().collect())?)
    }

    fn vxlans(&self) -> &BTreeMap<u16, u32> {
        &self.vxlans
    }

    /// Sets the TAP through which frames of peers on sleeve are exchanged with userspace. Call this
    /// before adding the TAP to the bridge, because userspace expects the prefix that the program
    /// adds to each frame.
    fn set_sleeve(&mut self, name: &str, ifindex: u32) -> anyhow::Result<()> {
        let wanted = Some((name.to_owned(), ifindex));
        if self.sleeve == wanted {
            return Ok(());
        }

        self.clear_sleeve()?;
        self.attach(Hook::SleeveIn, name, ifindex)?;
        self.attach(Hook::SleeveOut, name, ifindex)?;

        self.sleeve = wanted;
        self.config.sleeve_ifindex = ifindex;
        Ok(self.write_config()?)
    }

    fn set_short_id(&mut self, id: u16) -> anyhow::Result<()> {
        self.config.short_id = id.into();
        Ok(self.write_config()?)
    }

    /// Does nothing, because [`Datapath::set_source`] already gives these addresses to the BPF
    /// programs.
    fn set_container_macs(&mut self, _: &BTreeSet<Mac>) {}

    fn inherited_next_hops(&self) -> anyhow::Result<BTreeMap<u32, NextHop>> {
        if self.config.flags & Config::ENABLED == 0 {
            return Ok(BTreeMap::new());
        }
        Ok(self.maps.peers()?)
    }

    /// Writes next hops, broadcast trees and permitted senders. If a peer has a new short ID, its
    /// MAC addresses move to that ID. The addresses of removed peers are removed. The traffic
    /// counters of all these short IDs are reset.
    fn apply(&mut self, tables: &ForwardingTables) -> anyhow::Result<()> {
        if let Some(name) = tables.own_name {
            self.config.bridge_mac = name.to_bytes();
            self.set_flag(Config::SHARES_TREE, tables.shares_tree)?;
        }

        // Remove the former peer's addresses from a short ID before the ID is routed to another
        // peer. An error is reported only at the end, so that the next hops are written in any
        // case.
        self.allowed.set_hosts(tables);
        let allowed = self.write_allowed();

        if !tables.renumbered.is_empty() {
            self.move_macs(&tables.renumbered)?;
        }

        self.maps.sync_senders(&tables.senders)?;
        let removed = self.maps.sync_peers(&tables.peers)?;
        self.maps.sync_floods(&tables.floods)?;

        let renumbered = tables.renumbered.iter().flat_map(|(old, new)| [*old, *new]);
        for id in removed.iter().copied().chain(renumbered) {
            self.maps.reset_neighbour(id)?;
            self.maps.forget_unallowed(id)?;
        }
        if !removed.is_empty() {
            self.maps
                .remove_macs(|_, entry| !is_local(entry) && removed.contains(&entry.peer.into()))?;
        }

        Ok(allowed?)
    }

    fn stop(&mut self) -> anyhow::Result<()> {
        self.set_enabled(false)?;
        self.apply(&ForwardingTables::default())
    }

    fn next_hops(&self) -> anyhow::Result<BTreeMap<u32, NextHop>> {
        Ok(self.maps.peers()?)
    }

    fn learnt_macs(&self) -> anyhow::Result<Vec<LearntMac>> {
        let macs = self.maps.macs()?.into_iter().map(|(key, entry)| LearntMac {
            mac: key.mac,
            peer: (!is_local(&entry)).then_some(entry.peer.into()),
            age: Duration::from_secs(self.clock_s().wrapping_sub(entry.last_seen_s).into()),
        });
        Ok(macs.collect())
    }

    fn traffic(&self, short_id: u16) -> anyhow::Result<NeighbourTraffic> {
        Ok(self.maps.neighbour(short_id.into())?)
    }

    fn verdicts(&self) -> anyhow::Result<BTreeMap<&'static str, u64>> {
        let values = self.maps.counters()?.values();
        Ok(Counters::NAMES.into_iter().zip(values).collect())
    }
}
