//! Exchange of gossip records between two neighbours that support reconciliation.
//!
//! Neighbours compare digests, list the versions in the buckets that differ, and then send or
//! request the missing records. `PendingRequests` tracks each request, so that another neighbour
//! can be asked after a timeout.

mod received;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;

use super::pending::{BucketListing, DigestSize, MAX_KEYS, PendingMessages};
use super::wire::{ReconcileBody, ReconcilePacket, VersionList};
use super::{Version, Versions, buckets_for, differing_buckets, digest, in_buckets, topology};
use crate::ConnId;
use crate::channel::{Channels, GossipData};
use crate::core::{Mesh, MeshCall};
use crate::gossip::TOPOLOGY;
use crate::message::MeshMessage;
use crate::queue::{QueueItem, QueueSlot};

/// Timeout of a request, after which another neighbour is asked for the same record.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of pending requests to all neighbours.
pub(crate) const MAX_REQUESTS: usize = 32 * 1024;
/// Approximate maximum size of one message with records, in bytes.
const MAX_RECORDS_BYTES: usize = 256 << 10;

/// Pending request for a record.
#[derive(Debug)]
pub(crate) struct RecordRequest {
    version: Version,
    until: Now,
    /// Connection on which the record was requested.
    asked: ConnId,
    /// Originator of the broadcast tree along which the record is forwarded.
    origin: Option<PeerName>,
    /// Another neighbour that has the record.
    other: Option<ConnId>,
}

/// Pending requests by channel and key.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    table: BTreeMap<(Arc<str>, u64), RecordRequest>,
    /// Channels whose full state was requested because of a broadcast, with the originator of that
    /// broadcast: new data in the state is forwarded along the originator's tree.
    full_states: BTreeMap<Arc<str>, PeerName>,
    /// Time of the next check for timeouts.
    pub(crate) check: Option<Now>,
}

impl PendingRequests {
    /// Tracks a request for the record `entry`, replacing any earlier request for it.
    fn track(&mut self, now: Now, entry: (Arc<str>, u64), mut request: RecordRequest) {
        // Keep the deadline of an earlier request. Otherwise a neighbour that announces ever higher
        // versions, but sends none, could forever postpone the request to another neighbour.
        let earlier = self.table.remove(&entry);
        if let Some(earlier) = earlier.filter(|earlier| earlier.until > now) {
            let mut others = earlier.other.into_iter().chain([earlier.asked]);
            request.other = others.find(|other| *other != request.asked);
            request.until = earlier.until;
        }

        // If the table is full, the request is still sent, just untracked, so that a neighbour
        // cannot block requests by filling the table. At worst the record arrives twice.
        if self.table.len() < MAX_REQUESTS {
            self.table.insert(entry, request);
        }
    }
}

/// Reconciliation settings of a channel, copied from its `Reconcile` implementation.
#[derive(Clone, Copy)]
struct ChannelRules {
    scope: u32,
    atomic: bool,
    forwards_by_gossip: bool,
    max_version: u64,
}

/// Rules for the topology channel. Also used to request the full state of a channel that cannot
/// reconcile.
const PLAIN: ChannelRules = ChannelRules {
    scope: 0,
    atomic: false,
    forwards_by_gossip: true,
    max_version: u64::MAX,
};

/// Neighbour with which a channel is being reconciled, and that channel.
#[derive(Clone, Copy)]
struct ReconcileExchange<'a> {
    conn: ConnId,
    neighbour: PeerName,
    channel: &'a Arc<str>,
    rules: ChannelRules,
}

/// Tells a channel that this neighbour has no newer records.
fn notify_up_to_date(call: &mut MeshCall<'_>, channel: &str, neighbour: PeerName) {
    if let Some(records) = call.channels.get(channel).and_then(|c| c.reconcile()) {
        records.up_to_date(neighbour);
    }
}

/// Returns the rules of a channel; `None` if the channel is unknown or cannot reconcile now.
fn rules(channels: &mut dyn Channels, channel: &str) -> Option<ChannelRules> {
    if channel == TOPOLOGY {
        return Some(PLAIN);
    }

    let records = channels.get(channel)?.reconcile()?;
    Some(ChannelRules {
        scope: records.scope(),
        atomic: records.atomic(),
        forwards_by_gossip: records.forwards_by_gossip(),
        max_version: records.max_version(),
    })
}

impl Mesh {
    fn versions(&self, channels: &mut dyn Channels, channel: &str) -> Versions {
        if channel == TOPOLOGY {
            return topology::versions(&self.peers);
        }
        let records = channels.get(channel).and_then(|c| c.reconcile());
        records.map(|r| r.versions()).unwrap_or_default()
    }

    fn checksum_of(&self, channels: &mut dyn Channels, channel: &str) -> u64 {
        if channel == TOPOLOGY {
            return self.peers.checksum().0;
        }
        let records = channels.get(channel).and_then(|c| c.reconcile());
        records.map_or(0, |r| r.checksum().0)
    }

    fn record_version(
        &self,
        channels: &mut dyn Channels,
        channel: &str,
        key: u64,
    ) -> Option<Version> {
        if channel == TOPOLOGY {
            return topology::record_version(self.peers.get(PeerName::from_u64(key)?)?);
        }
        channels.get(channel)?.reconcile()?.record_version(key)
    }

    fn records(
        &self,
        channels: &mut dyn Channels,
        channel: &str,
        wanted: &mut Versions,
        limit: usize,
    ) -> Vec<u8> {
        if channel == TOPOLOGY {
            return topology::records(&self.peers, wanted, limit);
        }
        let records = channels.get(channel).and_then(|c| c.reconcile());
        records
            .map(|r| r.records(wanted, limit))
            .unwrap_or_default()
    }

    /// Wraps data of a local channel, with the keys of the changed records if the channel
    /// reconciles.
    pub(crate) fn make_item(
        &self,
        call: &mut MeshCall<'_>,
        channel: &str,
        data: GossipData,
    ) -> QueueItem {
        match call.channels.get(channel).and_then(|c| c.reconcile()) {
            Some(records) => QueueItem::Changes(data, records.changed()),
            None => QueueItem::Data(data),
        }
    }

    /// Converts an item for a neighbour that reconciles: a full state becomes a digest, and changes
    /// become an announcement. Other items are returned unchanged.
    pub(crate) fn translate(
        &self,
        call: &mut MeshCall<'_>,
        channel: &str,
        slot: QueueSlot,
        item: QueueItem,
    ) -> QueueItem {
        let reconciles = rules(call.channels, channel).is_some();
        let origin = match slot {
            QueueSlot::Broadcast(origin) => Some(origin),
            _ => None,
        };

        let mut pending = PendingMessages::default();
        match item {
            QueueItem::AllPeers if origin.is_none() => pending.digest = Some(DigestSize::Short),
            QueueItem::Peers(names) if origin.is_none() => {
                pending.announce = names.iter().map(|name| (name.as_u64(), None)).collect()
            }
            QueueItem::Changes(_, keys) if reconciles => {
                pending.announce = keys.iter().map(|key| (*key, origin)).collect()
            }
            QueueItem::Data(_) if reconciles && origin.is_none() => {
                pending.digest = Some(DigestSize::Short)
            }
            other => return other,
        }

        QueueItem::PendingMessages(pending)
    }

    /// Queues reconcile messages for a neighbour.
    pub(crate) fn queue_reconcile(
        &mut self,
        conn: ConnId,
        channel: &Arc<str>,
        add: impl FnOnce(&mut PendingMessages),
    ) {
        let mut pending = PendingMessages::default();
        add(&mut pending);
        if !pending.is_empty() {
            let key = (Arc::clone(channel), QueueSlot::Reconcile);
            self.put_item(conn, key, QueueItem::PendingMessages(pending), None);
        }
    }

    /// Encodes the next of the pending messages; the others stay in the queue.
    pub(crate) fn encode_reconcile(
        &mut self,
        conn: ConnId,
        unix_now: i64,
        channels: &mut dyn Channels,
        channel: &Arc<str>,
        mut pending: PendingMessages,
    ) -> Option<Vec<u8>> {
        let ChannelRules { scope, atomic, .. } =
            rules(channels, channel).or(pending.full.then_some(PLAIN))?;

        let body = loop {
            if pending.is_empty() {
                return None;
            }
            if let Some(body) = self.next_part(unix_now, channels, channel, atomic, &mut pending) {
                break body;
            }
        };
        self.queue_reconcile(conn, channel, |queued| *queued = pending);

        let packet = ReconcilePacket {
            channel: channel.to_string(),
            scope,
            body,
        };
        let bytes = packet.encode();

        self.statistics
            .traffic
            .reconcile(channel, &packet.body, bytes.len());
        Some(MeshMessage::Reconcile(bytes).encode())
    }

    fn next_part(
        &self,
        clock: i64,
        channels: &mut dyn Channels,
        channel: &str,
        atomic: bool,
        pending: &mut PendingMessages,
    ) -> Option<ReconcileBody> {
        if std::mem::take(&mut pending.full) {
            return Some(ReconcileBody::Full);
        }

        if !pending.request.is_empty() {
            return Some(ReconcileBody::Request(std::mem::take(&mut pending.request)));
        }

        if let Some(BucketListing {
            buckets,
            mask,
            reply,
        }) = pending.list.take()
        {
            let versions = self.versions(channels, channel);
            return Some(ReconcileBody::List(VersionList {
                buckets,
                hashes: atomic.then(|| digest(&versions, buckets)),
                mask,
                reply,
                versions: in_buckets(&versions, buckets, mask),
            }));
        }

        if let Some((_, &origin)) = pending.announce.first_key_value() {
            let keys = pending.announce.extract_if(.., |_, other| *other == origin);
            let versions: Versions = keys
                .filter_map(|(key, _)| Some((key, self.record_version(channels, channel, key)?)))
                .collect();
            return (!versions.is_empty()).then_some(ReconcileBody::Announce { origin, versions });
        }

        if let Some(size) = pending.digest.take() {
            let hashes = match size {
                DigestSize::Short => vec![self.checksum_of(channels, channel)],
                DigestSize::Long => {
                    let versions = self.versions(channels, channel);
                    digest(&versions, buckets_for(versions.len()))
                }
            };
            return Some(ReconcileBody::Digest { clock, hashes });
        }

        let payload = self.records(channels, channel, &mut pending.records, MAX_RECORDS_BYTES);
        (!payload.is_empty()).then_some(ReconcileBody::Records(payload))
    }

    /// Handles a reconcile message (tag 17). Invalid messages are counted and do not close the
    /// connection.
    pub(crate) fn on_reconcile(&mut self, call: &mut MeshCall<'_>, conn: ConnId, payload: &[u8]) {
        let connection = self.connections.get(conn).filter(|c| c.reconciles);
        let Some(from) = connection.map(|c| c.remote) else {
            self.statistics.counters.reconcile_skipped += 1;
            return;
        };

        let packet = match ReconcilePacket::decode(payload) {
            Ok(packet) => packet,
            Err(error) => {
                tracing::debug!(%conn, %error, "skipping a reconcile message");
                self.statistics.counters.reconcile_skipped += 1;
                return;
            }
        };

        self.statistics
            .traffic
            .received(&packet.channel, payload.len());

        let channel: Arc<str> = packet.channel.as_str().into();
        if packet.body == ReconcileBody::Full {
            self.send_full(call, conn, &channel);
            return;
        }

        let Some(rules) = rules(call.channels, &channel).filter(|m| m.scope == packet.scope) else {
            self.request_full_state(call, conn, &channel, &packet.body);
            return;
        };

        let exchange = ReconcileExchange {
            conn,
            neighbour: from,
            channel: &channel,
            rules,
        };
        match packet.body {
            ReconcileBody::Digest { clock, hashes } => {
                if let Some(records) = call.channels.get(&channel).and_then(|c| c.reconcile()) {
                    records.on_digest(from, self.peers.nickname(from), (clock, call.unix_now));
                }
                self.on_digest(call, exchange, &hashes);
            }
            ReconcileBody::List(list) => self.on_list(call, exchange, list),
            ReconcileBody::Request(wanted) => self.on_record_request(call, exchange, wanted),
            ReconcileBody::Announce { origin, versions } => {
                let origin = origin.filter(|o| *o != self.config.name);
                if *channel == *TOPOLOGY {
                    self.return_superseding_records(conn, &versions);
                }
                self.request_newer(call, exchange, origin, versions);
            }
            ReconcileBody::Records(payload) => self.on_records(call, exchange, &payload),
            ReconcileBody::Full => {}
        }
    }

    /// Handles a message for a channel whose individual records this peer cannot use, by requesting
    /// the neighbour's full state instead. This also applies to an unknown channel, because a full
    /// state can be relayed without decoding it.
    fn request_full_state(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        channel: &Arc<str>,
        body: &ReconcileBody,
    ) {
        let is_local = **channel == *TOPOLOGY || call.channels.get(channel).is_some();
        let is_wanted = is_local || self.relayed_channel_name(call.now, channel).is_some();
        let is_state = matches!(
            body,
            ReconcileBody::Digest { .. } | ReconcileBody::List(_) | ReconcileBody::Announce { .. }
        );
        if !is_wanted || !is_state {
            return;
        }

        if let ReconcileBody::Announce {
            origin: Some(origin),
            ..
        } = body
            && self.requests.full_states.len() < MAX_KEYS
        {
            self.requests
                .full_states
                .insert(Arc::clone(channel), *origin);
        }
        self.queue_reconcile(conn, channel, |pending| pending.full = true);
    }

    /// Queues the `wanted` records for which this peer has a newer version than the neighbour.
    fn on_record_request(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        wanted: Versions,
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let max_version = exchange.rules.max_version;

        let records = wanted
            .into_iter()
            .filter(|(key, has)| {
                let ours = self.record_version(call.channels, channel, *key);
                ours.is_some_and(|ours| ours.is_newer_than(Some(*has), max_version))
            })
            .collect();
        self.queue_reconcile(conn, channel, |pending| pending.records = records);
    }

    fn on_digest(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        theirs: &[u64],
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        if theirs == [self.checksum_of(call.channels, channel)] {
            return notify_up_to_date(call, channel, exchange.neighbour);
        }

        let versions = self.versions(call.channels, channel);
        let buckets = theirs.len();
        let mask = differing_buckets(theirs, &digest(&versions, buckets));
        if mask == 0 {
            notify_up_to_date(call, channel, exchange.neighbour);
        } else if buckets == 1 && buckets_for(versions.len()) > 1 {
            self.queue_reconcile(conn, channel, |pending| {
                pending.digest = Some(DigestSize::Long)
            });
        } else {
            self.queue_list(
                exchange,
                BucketListing {
                    buckets,
                    mask,
                    reply: false,
                },
            );
        }
    }

    /// Queues the list of the versions in some buckets; see [`BucketListing`].
    fn queue_list(&mut self, exchange: ReconcileExchange<'_>, listing: BucketListing) {
        let list = Some(listing);
        self.queue_reconcile(exchange.conn, exchange.channel, |pending| {
            pending.list = list
        });
    }

    /// Compares a neighbour's list of versions with the local ones. Sends the records that the
    /// neighbour is missing, and requests those that this peer is missing.
    fn on_list(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        list: VersionList,
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let rules = exchange.rules;
        let ours = self.versions(call.channels, channel);
        let buckets = list.buckets;
        let mut mask = list.mask;

        if rules.atomic {
            // An atomic channel must send all missing records in one message, so also include the
            // buckets that have changed since the digest.
            let Some(hashes) = &list.hashes else { return };
            mask |= differing_buckets(hashes, &digest(&ours, buckets));
        }

        let mut records = Versions::new();
        for (key, version) in in_buckets(&ours, buckets, mask) {
            let has = list.versions.get(&key).copied();
            if version.is_newer_than(has, rules.max_version) {
                records.insert(key, has.unwrap_or_default());
            }
        }

        let has_newer = list
            .versions
            .iter()
            .any(|(key, version)| version.is_newer_than(ours.get(key).copied(), rules.max_version));
        if !has_newer {
            notify_up_to_date(call, channel, exchange.neighbour);
        }

        if !rules.atomic {
            self.queue_reconcile(conn, channel, |pending| pending.records = records);
            return self.request_newer(call, exchange, None, list.versions);
        }

        if !records.is_empty() {
            self.send_atomic_records(call, exchange, records);
        }

        if !list.reply && (has_newer || mask != list.mask) {
            self.queue_list(
                exchange,
                BucketListing {
                    buckets,
                    mask,
                    reply: true,
                },
            );
        }
    }

    /// Sends `records` immediately and in a single message, as an atomic channel requires. Drops
    /// the message if the send queue is too full.
    fn send_atomic_records(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        mut records: Versions,
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let payload = self.records(call.channels, channel, &mut records, usize::MAX);
        let packet = ReconcilePacket {
            channel: channel.to_string(),
            scope: exchange.rules.scope,
            body: ReconcileBody::Records(payload),
        };

        let bytes = packet.encode();
        if self.connections.has_room_to_relay(conn, bytes.len()) {
            self.statistics
                .traffic
                .reconcile(channel, &packet.body, bytes.len());
            self.send(conn, MeshMessage::Reconcile(bytes).encode());
        } else {
            self.statistics.counters.relays_dropped += 1;
        }
    }

    /// Requests each record in `versions` that is newer than the local one, unless it has already
    /// been requested from another neighbour.
    fn request_newer(
        &mut self,
        call: &mut MeshCall<'_>,
        exchange: ReconcileExchange<'_>,
        origin: Option<PeerName>,
        versions: Versions,
    ) {
        let ReconcileExchange { conn, channel, .. } = exchange;
        let rules = exchange.rules;
        let mut wanted = BTreeMap::new();
        for (key, version) in versions {
            let known = self.record_version(call.channels, channel, key);
            if !version.is_newer_than(known, rules.max_version) {
                continue;
            }

            let entry = (Arc::clone(channel), key);
            if let Some(request) = self.requests.table.get_mut(&entry)
                && request.until > call.now
                && self.connections.contains(request.asked)
                && !version.is_newer_than(Some(request.version), rules.max_version)
            {
                if request.other.is_none_or(|other| other == request.asked) {
                    request.other = Some(conn);
                }
                continue;
            }

            if wanted.len() >= MAX_KEYS {
                self.statistics.counters.asks_refused += 1;
                continue;
            }

            let request = RecordRequest {
                version,
                until: call.now + REQUEST_TIMEOUT,
                asked: conn,
                origin,
                other: None,
            };
            self.requests.track(call.now, entry, request);
            wanted.insert(key, known.unwrap_or_default());
        }

        if wanted.is_empty() {
            return;
        }

        self.requests
            .check
            .get_or_insert(call.now + REQUEST_TIMEOUT);

        if rules.atomic {
            let buckets = buckets_for(self.versions(call.channels, channel).len());
            let bits = wanted.keys().map(|key| 1 << super::bucket(*key, buckets));
            let mask = bits.fold(0, |mask, bit| mask | bit);
            self.queue_list(
                exchange,
                BucketListing {
                    buckets,
                    mask,
                    reply: false,
                },
            );
        } else {
            self.queue_reconcile(conn, channel, |pending| pending.request = wanted);
        }
    }

    /// Repeats timed-out requests with other neighbours that have the records.
    pub(crate) fn retry_expired_requests(&mut self, call: &mut MeshCall<'_>) {
        self.requests.check = None;

        let overdue: Vec<_> = self
            .requests
            .table
            .extract_if(.., |_, request| request.until <= call.now)
            .collect();
        for ((channel, key), request) in overdue {
            if let Some(conn) = request.other
                && let Some(connection) = self.connections.get(conn)
                && let Some(rules) = rules(call.channels, &channel)
            {
                let exchange = ReconcileExchange {
                    conn,
                    neighbour: connection.remote,
                    channel: &channel,
                    rules,
                };
                self.request_newer(
                    call,
                    exchange,
                    request.origin,
                    [(key, request.version)].into(),
                );
            }
        }

        if let Some(next) = self.requests.table.values().map(|a| a.until).min() {
            self.requests.check = Some(next.max(call.now + REQUEST_TIMEOUT / 4));
        }
    }
}
