//! Flow table: the flows that the kernel should have. A frame that matches no flow (a *miss*) adds
//! one, and its source MAC address is learnt. Changed rules replace or delete flows. Flows and
//! addresses expire unless the kernel's counters show traffic. No I/O.
//!
//! The table only records which keys have changed; the module `kernel` writes them out. It also
//! keeps the packet statistics, which include those of deleted flows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weave_common::{MAX_MACS, MacEntry, NeighbourTraffic};
use weave_netlink::Mac;
use weave_paths::TrafficSource;
use weave_types::Now;
use weave_types::name::ShortId;

use super::quota::FlowQuota;
use super::rules::{FlowDecision, ForwardingRules, LearntLocation, OvsFlowKey};
use crate::forwarding::ForwardingTables;
use crate::traffic::tally::{Tallies, Tally};

/// Maximum number of flows that are rewritten when an address moves. Further ones are deleted, so
/// that a sender who moves an address back and forth has to cause a miss for each of them again.
pub(super) const MAX_REWRITES: usize = 64;
/// Time after which unused flows and MAC addresses are deleted (wire.md 6.9).
pub(super) const MAX_IDLE: Duration = Duration::from_secs(MacEntry::MAX_AGE_S as u64);
/// Shorter timeout for flows that drop, and for flows and addresses whose quota is nearly full.
pub(super) const SHORT_IDLE: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct OvsFlow {
    decision: FlowDecision,
    /// Packets and bytes according to the kernel, as last read.
    used: [u64; 2],
    last_used: Now,
}

/// Statistics of all flows, including deleted ones.
#[derive(Debug, Default)]
pub(super) struct FlowStatistics {
    /// Numbers of packets by verdict.
    pub verdicts: BTreeMap<&'static str, u64>,
    /// Traffic by short ID of the neighbour.
    pub traffic: BTreeMap<u32, NeighbourTraffic>,
    /// Shares `tallies` with the traffic sampler, so that it can read them without taking the lock
    /// that is held during netlink calls.
    pub meter: Arc<Tallies>,
    tallies: BTreeMap<ShortId, Arc<Tally>>,
}

impl FlowStatistics {
    pub(super) fn count(&mut self, verdict: &'static str, packets: u64) {
        *self.verdicts.entry(verdict).or_default() += packets;
    }

    /// Returns whether the traffic sampler is currently measuring any neighbour.
    pub(super) fn is_sampled(&self) -> bool {
        self.tallies.values().any(|tally| tally.is_awake())
    }

    fn tally(&mut self, neighbour: u32) -> Option<&Arc<Tally>> {
        let id = ShortId::new(neighbour.into())?;
        Some(
            self.tallies
                .entry(id)
                .or_insert_with(|| self.meter.add(TrafficSource::Kernel(id))),
        )
    }

    fn record(&mut self, decision: &FlowDecision, [packets, bytes]: [u64; 2]) {
        // Heartbeats are counted when they reach the daemon.
        if decision.to_daemon {
            return;
        }

        self.count(decision.verdict, packets);
        if let Some(from) = decision.from {
            let traffic = self.traffic.entry(from).or_default();
            traffic.packets_in += packets;
            traffic.bytes_in += bytes;
            if let Some(tally) = self.tally(from) {
                tally.count_received(packets);
            }
        }

        for tunnel in &decision.tunnels {
            let traffic = self.traffic.entry(tunnel.via).or_default();
            traffic.packets_out += packets;
            traffic.bytes_out += bytes;
            if let Some(tally) = self.tally(tunnel.via) {
                tally.count_sent(packets, bytes);
            }
        }
    }
}

/// The flows that the kernel should have, and the forwarding rules from which they are derived.
#[derive(Debug, Default)]
pub(super) struct OvsFlowTable {
    rules: ForwardingRules,
    flows: BTreeMap<OvsFlowKey, OvsFlow>,
    /// Index of the flows by MAC address. Each flow appears under its source and its destination.
    by_mac: BTreeSet<(Mac, OvsFlowKey)>,
    quota: FlowQuota,
    /// Flows that have to be written to the kernel, or deleted there.
    pub changed: BTreeSet<OvsFlowKey>,
    /// Statistics of the flow table.
    pub statistics: FlowStatistics,
}

impl OvsFlowTable {
    pub(super) fn rules(&self) -> &ForwardingRules {
        &self.rules
    }

    pub(super) fn get(&self, key: &OvsFlowKey) -> Option<&FlowDecision> {
        self.flows.get(key).map(|flow| &flow.decision)
    }

    /// Handles a frame of `bytes` bytes that has matched no flow, and returns the decision for it.
    pub(super) fn on_miss(&mut self, now: Now, key: OvsFlowKey, bytes: usize) -> FlowDecision {
        let decision = self.add(now, key, [0; 2]);
        self.statistics.record(&decision, [1, bytes as u64]);
        decision
    }

    /// Learns the source address of a key, and adds its flow if there is room. `used` are the
    /// packets and bytes that the flow had under an earlier daemon.
    pub(super) fn add(&mut self, now: Now, key: OvsFlowKey, used: [u64; 2]) -> FlowDecision {
        let key = self.rules.widen(key);
        if let Some((mac, peer)) = self.rules.decide(&key).source {
            self.learn(now, mac, peer);
        }

        // Decide again, because the address that was just learnt may also be the destination.
        let decision = self.rules.decide(&key);

        // Install no flow for heartbeats from unknown hosts, so that they cannot reach the daemon's
        // heartbeat socket.
        let is_from_unknown_host = decision.to_daemon && decision.from.is_none();
        if self.flows.contains_key(&key) {
            // A miss for a known flow means that another program may have deleted it, so write it
            // again.
            self.changed.insert(key);
        } else if !is_from_unknown_host {
            let flow = OvsFlow {
                decision: decision.clone(),
                used,
                last_used: now,
            };
            self.insert(key, flow);
        }

        decision
    }

    /// Adds a flow if there is room.
    fn insert(&mut self, key: OvsFlowKey, flow: OvsFlow) {
        if !self.quota.take(&key, &flow.decision) {
            return;
        }

        self.by_mac
            .extend(key.macs.into_iter().flatten().map(|mac| (mac, key)));
        self.flows.insert(key, flow);
        self.changed.insert(key);
    }

    fn remove(&mut self, key: OvsFlowKey) -> Option<OvsFlow> {
        let flow = self.flows.remove(&key)?;
        self.quota.release(&key, &flow.decision);
        for mac in key.macs.into_iter().flatten() {
            self.by_mac.remove(&(mac, key));
        }

        self.changed.insert(key);
        Some(flow)
    }

    /// Records which peer a MAC address is behind. If the address has moved, the new location
    /// applies at once (wire.md 12.8).
    fn learn(&mut self, now: Now, mac: Mac, peer: Option<u32>) {
        let macs = &mut self.rules.macs;
        if macs.len() >= MAX_MACS as usize && !macs.contains_key(&mac) {
            return self.statistics.count("macs_full", 1);
        }

        let location = LearntLocation {
            peer,
            last_seen: now,
        };
        match macs.insert(mac, location) {
            Some(known) if known.peer == peer => return,
            Some(_) => self.statistics.count("moved", 1),
            None => self.statistics.count("learnt", 1),
        }

        self.revalidate_address(mac);
    }

    fn revalidate_address(&mut self, mac: Mac) {
        let flows = self.by_mac.range((mac, OvsFlowKey::default())..);
        let keys = flows.map_while(|(other, key)| (*other == mac).then_some(*key));
        self.revalidate(keys.collect(), MAX_REWRITES);
    }

    /// Brings flows into line with the rules. Outdated flows are deleted unless they are among the
    /// first `max_rewrites`.
    fn revalidate(&mut self, keys: Vec<OvsFlowKey>, max_rewrites: usize) {
        for (index, key) in keys.into_iter().enumerate() {
            let decision = self.rules.decide(&key);
            // The flow of a source that has moved away is deleted, so that a miss shows when the
            // source comes back.
            let hides_move = decision
                .source
                .is_some_and(|(mac, peer)| self.rules.locate(mac) != Some(peer));
            if hides_move {
                self.remove(key);
            } else if self.get(&key) != Some(&decision)
                && let Some(flow) = self.remove(key)
                && index < max_rewrites
            {
                self.insert(key, OvsFlow { decision, ..flow });
            }
        }
    }

    /// Deletes all flows.
    pub(super) fn clear(&mut self) {
        while let Some((&key, _)) = self.flows.first_key_value() {
            self.remove(key);
        }
    }

    pub(super) fn set_short_id(&mut self, id: u32) {
        // Flow keys depend on this host's ID (see `ForwardingRules::widen`), so a new ID
        // invalidates all flows.
        if std::mem::replace(&mut self.rules.own_id, id) != id {
            self.clear();
        }
    }

    /// Replaces the forwarding tables. MAC addresses follow their peer to a new short ID, and are
    /// deleted if their peer is gone.
    pub(super) fn set_tables(&mut self, tables: &ForwardingTables) {
        if self.rules.tables == *tables {
            return;
        }

        let renumbered: BTreeMap<u32, u32> = tables.renumbered.iter().copied().collect();
        self.rules.macs.retain(|_, location| {
            location.peer = location.peer.map(|id| *renumbered.get(&id).unwrap_or(&id));
            location
                .peer
                .is_none_or(|id| tables.peers.contains_key(&id))
        });

        self.statistics
            .traffic
            .retain(|id, _| tables.peers.contains_key(id) && !renumbered.contains_key(id));

        self.rules.tables.clone_from(tables);
        self.revalidate(self.flows.keys().copied().collect(), usize::MAX);
    }

    pub(super) fn set_container_macs(&mut self, macs: &BTreeSet<Mac>) {
        let earlier = std::mem::replace(&mut self.rules.interfaces, macs.clone());
        for mac in earlier.symmetric_difference(macs) {
            let is_remote = self
                .rules
                .macs
                .get(mac)
                .is_some_and(|known| known.peer.is_some());
            if is_remote || !macs.contains(mac) {
                self.rules.macs.remove(mac);
            }
            self.revalidate_address(*mac);
        }
    }

    /// Handles the numbers of packets and bytes that the kernel has counted for a flow.
    pub(super) fn on_counters(&mut self, now: Now, key: &OvsFlowKey, used: [u64; 2]) {
        let Some(flow) = self.flows.get_mut(key) else {
            return;
        };

        let earlier = std::mem::replace(&mut flow.used, used);
        // If the counters have gone down, the flow was installed again and they restarted at zero.
        let added = [0, 1].map(|at| used[at].checked_sub(earlier[at]).unwrap_or(used[at]));
        if added[0] == 0 {
            return;
        }

        flow.last_used = now;
        self.statistics.record(&flow.decision, added);
        if let Some((mac, peer)) = flow.decision.source {
            self.learn(now, mac, peer);
        }
    }

    /// Deletes unused flows and addresses.
    pub(super) fn expire(&mut self, now: Now) {
        let idle = self.flows.iter().filter(|(key, flow)| {
            let is_short =
                self.quota.is_nearly_full(key, &flow.decision) || flow.decision.is_drop();
            now > flow.last_used + if is_short { SHORT_IDLE } else { MAX_IDLE }
        });
        for key in idle.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.remove(key);
        }

        let is_nearly_full = self.rules.macs.len() > MAX_MACS as usize * 3 / 4;
        let max_idle = if is_nearly_full { SHORT_IDLE } else { MAX_IDLE };
        let old = self
            .rules
            .macs
            .extract_if(|_, location| now > location.last_seen + max_idle);
        for (mac, _) in old.collect::<Vec<_>>() {
            self.revalidate_address(mac);
        }
    }
}
