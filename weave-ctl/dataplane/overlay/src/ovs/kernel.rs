//! Keeps the kernel's Open vSwitch flows in sync with the flow table, and forwards the frames that
//! matched no flow.
//!
//! `KernelFlows` combines the table with the netlink client. It writes changes as they happen, and
//! reads all flows back periodically to collect their counters and to repair differences.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use weave_common::{Heartbeat, host_ip};
use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_netlink::openvswitch::{FlowKeys, OvsClient};
use weave_types::Now;

use super::OvsDatapathStatus;
use super::encoding::{FlowId, MatchPart, actions, flow_id, read_key};
use super::flows::OvsFlowTable;
use super::rules::{IngressPort, OuterHeaders, OvsFlowKey};
use crate::sleeve::packet::ETH_LEN;

/// Rate limit for heartbeats that are passed to the daemon's loop. It applies to each neighbour
/// separately, and to all unknown hosts together.
const HEARTBEAT_RATE: RefillRate = RefillRate {
    burst: 100,
    every: Duration::from_millis(10),
};

/// State that the daemon's loop shares with the thread for upcalls.
pub(super) struct KernelFlows {
    /// Netlink client of the datapath.
    pub client: OvsClient,
    /// Flows that the daemon keeps in the datapath.
    pub flows: OvsFlowTable,
    /// State for reports, with the latest failure.
    pub status: OvsDatapathStatus,
    /// Whether flows that could not be deleted may still forward frames.
    pub has_stale_flows: bool,
    /// Flows that were written to the kernel.
    written: HashMap<FlowId, OvsFlowKey>,
    /// Netlink address of the socket for heartbeats.
    heartbeats: u32,
    /// Limits of heartbeats, by short ID of the neighbour.
    senders: HashMap<Option<u32>, TokenBucket>,
    start: Instant,
}

impl KernelFlows {
    pub(super) fn new(client: OvsClient, heartbeats: u32) -> Self {
        Self {
            client,
            flows: OvsFlowTable::default(),
            status: OvsDatapathStatus::default(),
            written: HashMap::new(),
            heartbeats,
            senders: HashMap::new(),
            has_stale_flows: false,
            start: Instant::now(),
        }
    }

    pub(super) fn now(&self) -> Now {
        self.start.elapsed()
    }

    /// Writes the flow table's pending changes to the kernel. [`KernelFlows::read_back`] retries
    /// any that fail.
    pub(super) fn write(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        for key in std::mem::take(&mut self.flows.changed) {
            let id = flow_id(&key);
            let Some(decision) = self.flows.get(&key) else {
                self.written.remove(&id);
                result = result.and(self.delete(&id, &[]));
                continue;
            };

            self.written.insert(id, key);
            let actions = actions(&key, decision, self.heartbeats);
            let values = MatchPart::Values.encode(&key);
            let mask = MatchPart::Mask.encode(&key);

            let put = self.client.put_flow(&id, &values, &mask, &actions);
            if put.is_err() {
                // The update failed, so delete the flow instead of leaving its old actions in
                // effect.
                let _first_error_counts = self.delete(&id, &[]);
            }
            result = result.and(put);
        }

        self.status.flows = self.written.len();
        match result {
            // The datapath was deleted. The daemon creates it again.
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
            result => result,
        }
    }

    fn delete(&mut self, id: &[u8], key: &[u8]) -> io::Result<()> {
        let result = self.client.delete_flow(id, key);
        self.has_stale_flows |= result
            .as_ref()
            .is_err_and(|error| error.raw_os_error() != Some(libc::ENODEV));
        result
    }

    /// Takes over the flows of an earlier daemon, and the MAC addresses in them, and deletes all
    /// other flows. Returns the number of adopted flows.
    pub(super) fn adopt(&mut self) -> io::Result<usize> {
        let listed = self.client.flows(FlowKeys::Include)?;
        let mut ours: Vec<(OvsFlowKey, [u64; 2])> = Vec::new();
        for flow in listed {
            let key = read_key(&flow.key).map(|key| self.flows.rules().widen(key));
            match key.filter(|key| flow.id == flow_id(key)) {
                Some(key) => ours.push((key, flow.used)),
                None => self.client.delete_flow(&flow.id, &flow.key)?,
            }
        }

        // If an address is the source both here and at a peer, the peer's is forged. The flow that
        // is added last decides its location, so flows from the bridge come last.
        ours.sort_by_key(|(key, _)| key.ingress == IngressPort::Bridge);
        for (key, used) in &ours {
            self.flows.add(self.now(), *key, *used);
            self.flows.changed.insert(*key);
        }

        Ok(ours.len())
    }

    /// Reads all flows from the kernel and collects their counters. Restores missing flows, and
    /// deletes those that are unused or were added by another program.
    pub(super) fn read_back(&mut self) -> io::Result<()> {
        self.status.lookups = self.client.check()?;

        let mut missing = self.written.clone();
        let mut result = Ok(());
        let now = self.now();
        let listed = self.client.flows(FlowKeys::Omit)?;
        self.has_stale_flows = false;

        for flow in listed {
            if let Some(key) = missing.remove(flow.id.as_slice()) {
                self.flows.on_counters(now, &key, flow.used);
            } else {
                self.status.repairs += 1;
                result = result.and(self.delete(&flow.id, &flow.key));
            }
        }

        self.status.repairs += missing.len() as u64;
        self.flows.changed.extend(missing.into_values());
        self.flows.expire(now);
        result.and(self.write())
    }

    /// Handles a frame that the kernel has passed to userspace. `key` contains its netlink key
    /// attributes, and `is_miss` says that it matched no flow. A valid heartbeat is returned; other
    /// frames are forwarded or dropped according to the rules.
    pub(super) fn on_upcall(
        &mut self,
        key: &[u8],
        frame: &[u8],
        is_miss: bool,
    ) -> Option<Heartbeat> {
        let now = self.now();
        let Some(key) = read_key(key) else {
            self.flows.statistics.count("drop_malformed", 1);
            return None;
        };

        let decision = if is_miss {
            self.flows.on_miss(now, key, frame.len())
        } else {
            self.flows.rules().decide(&key)
        };
        let _repeated_later = self.write();

        if decision.to_daemon
            && let IngressPort::Vxlan(outer) = key.ingress
        {
            let limit = self
                .senders
                .entry(decision.from)
                .or_insert(TokenBucket::new(now));
            let (verdict, heartbeat) = match read_heartbeat(&outer, frame) {
                None => ("drop_malformed", None),
                heartbeat if limit.take(now, HEARTBEAT_RATE) => (decision.verdict, heartbeat),
                _ if decision.from.is_some() => ("drop_events_full", None),
                _ => ("drop_unknown_sender", None),
            };
            self.flows.statistics.count(verdict, 1);
            return heartbeat;
        }

        if !decision.is_drop() {
            let values = MatchPart::Values.encode(&key);
            let actions = actions(&key, &decision, self.heartbeats);
            if self.client.execute(frame, &values, &actions).is_err() {
                self.flows.statistics.count("drop_error", 1);
            }
        }

        None
    }
}

/// Reads a heartbeat (wire.md 8.6).
fn read_heartbeat(outer: &OuterHeaders, frame: &[u8]) -> Option<Heartbeat> {
    let (uid, rest) = frame.strip_prefix(&[0; ETH_LEN])?.split_first_chunk()?;
    Some(Heartbeat {
        conn_uid: u64::from_be_bytes(*uid),
        frame_len: frame.len() as u32,
        claimed_len: u16::from_be_bytes(*rest.first_chunk()?),
        kind: frame
            .get(Heartbeat::KIND_OFFSET)
            .copied()
            .unwrap_or(0)
            .into(),
        outer_src: host_ip(outer.remote),
        src: outer.peers.src,
        dst: outer.peers.dst,
    })
}
