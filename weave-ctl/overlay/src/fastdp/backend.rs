//! BPF programs as a back end of the fast path.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use weave_common::{Counters, NeighbourTraffic, NextHop};
use weave_net::Mac;

use super::datapath::{Datapath, is_local};
use crate::backend::{Backend, LearntMac};
use crate::forwarding::Tables;

impl Backend for Datapath {
    fn add_vxlan(&mut self, name: &str, ifindex: u32, port: u16) -> Result<()> {
        Ok(Self::add_vxlan(self, name, ifindex, port)?)
    }

    fn vxlans(&self) -> &BTreeMap<u16, u32> {
        Self::vxlans(self)
    }

    fn set_sleeve(&mut self, name: &str, ifindex: u32) -> Result<()> {
        Ok(Self::set_sleeve(self, name, ifindex)?)
    }

    fn set_short_id(&mut self, id: u16) -> Result<()> {
        Ok(Self::set_short_id(self, id)?)
    }

    /// The programs know these addresses from [`Datapath::set_source`].
    fn set_container_macs(&mut self, _: &BTreeSet<Mac>) {}

    fn inherited_next_hops(&self) -> Result<BTreeMap<u32, NextHop>> {
        Ok(Self::inherited_next_hops(self)?)
    }

    fn apply(&mut self, tables: &Tables) -> Result<()> {
        Ok(Self::apply(self, tables)?)
    }

    fn stop(&mut self) -> Result<()> {
        self.enable(false)?;
        Ok(Self::apply(self, &Tables::default())?)
    }

    fn next_hops(&self) -> Result<BTreeMap<u32, NextHop>> {
        Ok(Self::next_hops(self)?)
    }

    fn learnt_macs(&self) -> Result<Vec<LearntMac>> {
        let macs = self.macs()?.into_iter().map(|(key, entry)| LearntMac {
            mac: key.mac,
            peer: (!is_local(&entry)).then_some(entry.peer.into()),
            age: Duration::from_secs(self.clock_s().wrapping_sub(entry.last_seen_s).into()),
        });
        Ok(macs.collect())
    }

    fn take_sent_flag(&mut self, short_id: u16) -> Result<bool> {
        Ok(Self::take_sent_flag(self, short_id)?)
    }

    fn traffic(&self, short_id: u16) -> Result<NeighbourTraffic> {
        Ok(Self::traffic(self, short_id)?)
    }

    fn verdicts(&self) -> Result<BTreeMap<&'static str, u64>> {
        Ok(Counters::NAMES
            .into_iter()
            .zip(self.counters()?.values())
            .collect())
    }

    fn programs(&self) -> Result<&Datapath, &str> {
        Ok(self)
    }

    fn programs_mut(&mut self) -> Option<&mut Datapath> {
        Some(self)
    }
}
