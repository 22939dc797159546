//! Applies the records that a neighbour has sent, and passes them on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_types::Now;
use weave_types::name::PeerName;

use super::{ChannelRules, ReconcileExchange, rules};
use crate::channel::GossipData;
use crate::core::{Mesh, MeshCall};
use crate::gossip::{RelayRule, TOPOLOGY};
use crate::queue::QueueItem;
use crate::reconcile::{Version, Versions, topology};

impl Mesh {
    pub(super) fn on_records(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        payload: &[u8],
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let from = exchange.neighbour;

        let changed: BTreeSet<u64> = if **channel == *TOPOLOGY {
            self.on_topology_records(call.now, exchange, payload)
        } else {
            let applied = self.with_channel(call, channel, |c, out| {
                c.reconcile().map(|r| r.apply(out, from, payload))
            });
            match applied.flatten() {
                Some(None) => {
                    return self.queue_reconcile(conn, channel, |pending| pending.full = true);
                }
                applied => applied.flatten().unwrap_or_default(),
            }
        };

        if self.is_flooding() {
            for key in &changed {
                self.requests.table.remove(&(Arc::clone(channel), *key));
            }
            return self.flood(channel, changed.into_iter(), Some(conn));
        }

        // Records received through a broadcast continue along its tree; others go to random
        // neighbours.
        let mut by_origin: BTreeMap<Option<PeerName>, BTreeSet<u64>> = BTreeMap::new();
        for key in changed {
            let request = self.requests.table.remove(&(Arc::clone(channel), key));
            let origin = request.and_then(|request| request.origin);
            by_origin.entry(origin).or_default().insert(key);
        }

        for (origin, keys) in by_origin {
            let relay = match origin {
                Some(origin) => RelayRule::Broadcast { origin },
                None => self.default_relay(exchange.rules, from),
            };
            if **channel == *TOPOLOGY {
                let names = keys.into_iter().filter_map(PeerName::from_u64).collect();
                self.relay(call, Arc::clone(channel), relay, QueueItem::Peers(names));
            } else if let Some(data) = self.gossip_for_records(call, channel, &keys) {
                self.relay(
                    call,
                    Arc::clone(channel),
                    relay,
                    QueueItem::Changes(data, keys),
                );
            }
        }
    }

    /// Forwarding rule for records that did not arrive through a broadcast: to random neighbours,
    /// which forward them in turn, or to all peers at once.
    fn default_relay(&self, rules: ChannelRules, from: PeerName) -> RelayRule {
        if rules.forwards_by_gossip {
            RelayRule::Gossip { except: from }
        } else {
            let origin = self.config.name;
            RelayRule::Broadcast { origin }
        }
    }

    /// Forwarding rule for the new data in a neighbour's full state.
    pub(crate) fn relay_for_full_state(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &str,
        from: PeerName,
    ) -> RelayRule {
        let origin = self.requests.full_states.remove(channel);
        match (origin, rules(call.channels, channel)) {
            (Some(origin), _) => RelayRule::Broadcast { origin },
            (None, Some(rules)) => self.default_relay(rules, from),
            (None, None) => RelayRule::Gossip { except: from },
        }
    }

    /// Encodes records for neighbours that run Weave Net.
    fn gossip_for_records(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &str,
        keys: &BTreeSet<u64>,
    ) -> Option<GossipData> {
        let records = call.channels.get(channel).and_then(|c| c.reconcile());
        let gossip = records.and_then(|r| r.gossip_for(keys));
        gossip.or_else(|| self.full_state(call, channel))
    }

    fn on_topology_records(
        &mut self,
        now: Now,
        exchange: ReconcileExchange<'_>,
        payload: &[u8],
    ) -> BTreeSet<u64> {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let records = match topology::decode(payload) {
            Ok(records) => records,
            Err(error) => {
                tracing::debug!(%conn, %error, "skipping records of the topology");
                self.statistics.counters.reconcile_skipped += 1;
                return BTreeSet::new();
            }
        };

        let mut update = Vec::new();
        let mut request = Versions::new();
        for record in records {
            let name = record.peer.name;
            self.requests
                .table
                .remove(&(Arc::clone(channel), name.as_u64()));
            if !self.peers.accepts(&record.peer) && name != self.config.name {
                continue;
            }

            match record.complete(self.peers.get(name)) {
                Some(peer) => update.push(peer),
                None if name != self.config.name => {
                    // The changes do not fit the known record: request the whole record.
                    request.insert(name.as_u64(), Version::default());
                }
                None => {}
            }
        }

        self.queue_reconcile(conn, channel, |pending| pending.request = request);
        if update.is_empty() {
            return BTreeSet::new();
        }

        let applied = self.merge_topology(now, update);
        applied.changed.iter().map(|name| name.as_u64()).collect()
    }
}
