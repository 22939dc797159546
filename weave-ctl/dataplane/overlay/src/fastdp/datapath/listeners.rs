//! Multicast filtering, which delivers a group's frames only to the containers and hosts that have
//! joined it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nix::time::ClockId;
use weave_common::host_ip;
use weave_common::multicast::{GroupListenerKey, MAX_LISTENERS};

use super::{Datapath, DatapathError};
use crate::fastdp::attach::{self, Hook};

/// Time for which the multicast filters stay in force after [`Datapath::confirm_listeners`].
const LISTENERS_LEASE: Duration = Duration::from_millis(1500);

impl Datapath {
    /// Sets the multicast groups that each port (by interface index) and each neighbour (by short
    /// ID) has joined. A port or neighbour that is not listed, or does not fit into the map, gets
    /// all groups.
    ///
    /// # Errors
    /// If a BPF map cannot be updated, or the filter cannot be attached to a port.
    pub fn set_listeners(
        &mut self,
        ports: &BTreeMap<u32, BTreeSet<IpAddr>>,
        neighbours: &BTreeMap<u32, BTreeSet<IpAddr>>,
    ) -> Result<(), DatapathError> {
        let mut wanted = BTreeMap::new();
        for (kind, lists) in [(GroupListenerKey::PORT, ports), (0, neighbours)] {
            // Ports and neighbours each get half of the map. Old and new entries coexist during an
            // update, so each may only fill a quarter. Add the short lists first, so that as many
            // as possible fit.
            let mut lists: Vec<_> = lists.iter().collect();
            let end = wanted.len() + MAX_LISTENERS as usize / 4;
            lists.sort_by_key(|(_, groups)| groups.len());

            for (id, groups) in lists {
                if wanted.len() + groups.len() < end {
                    let behind = kind | u64::from(*id);
                    let groups = groups
                        .iter()
                        .copied()
                        .map(host_ip)
                        .chain([GroupListenerKey::COMPLETE]);
                    wanted.extend(groups.map(|group| (GroupListenerKey { group, behind }, 1)));
                }
            }
        }

        self.has_listeners = false;
        self.maps.sync_listeners(&wanted)?;
        self.has_listeners = true;

        ports
            .keys()
            .try_for_each(|ifindex| self.filter_port(*ifindex))?;
        self.confirm_listeners()
    }

    /// Attaches [`Hook::ToPort`] to a port. A failure is ignored: either the container has ended,
    /// or it receives all multicast groups until a later call succeeds.
    pub(super) fn filter_port(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        if !self.filtered.contains(&ifindex)
            && let Some(name) = self.ports.get(&ifindex).cloned()
            && attach::attach_filter(self.program(Hook::ToPort)?, Hook::ToPort, &name).is_ok()
        {
            self.filtered.insert(ifindex);
        }
        Ok(())
    }

    /// Keeps the multicast filters in force. Must be called every second.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn confirm_listeners(&mut self) -> Result<(), DatapathError> {
        let now = if self.has_listeners {
            ClockId::CLOCK_MONOTONIC.now().ok()
        } else {
            None
        };

        let until = now.map(|now| Duration::from(now) + LISTENERS_LEASE);
        self.config.listeners_until_ns = until.unwrap_or_default().as_nanos() as u64;
        self.write_config()
    }
}
