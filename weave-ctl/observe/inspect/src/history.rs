//! The last hour of traffic on this host. An *aggregate* sums up all connections from one client to
//! one port of a server. `AggregateHistory` stores them by minute, under the names that the two
//! ends had at the time. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use weave_policy::workload::Port;

use crate::messages::{End, FlowAggregate, Kind};

/// Time for which aggregates are kept, in seconds.
pub const KEPT: u64 = 3600;
/// Maximum number of aggregates of one client.
const MAX_PER_CLIENT: usize = 1024;
/// Maximum number of aggregates of all clients together.
const MAX_AGGREGATES: usize = 8192;
/// Maximum number of containers for which discarded connections are counted separately.
const MAX_LOST_NAMES: usize = 64;

/// Identity of an aggregate: client, server, port, verdict, and which end counted it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct HistoryKey {
    from: End,
    to: End,
    port: Port,
    denied: bool,
    at_client: bool,
}

#[derive(Default)]
struct FlowHistory {
    probes: u64,
    answered: bool,
    is_counted_by_pods: bool,
    /// Counts for each minute that had traffic, oldest first.
    minutes: VecDeque<MinuteCounts>,
    /// Time of the last packet, in seconds.
    seen: u64,
    rule: Option<String>,
    is_audit: bool,
    near_miss: Option<String>,
}

/// Traffic of one aggregate during one minute.
struct MinuteCounts {
    minute: u32,
    connections: u32,
    bytes: u64,
}

/// Connections of one container that were discarded for lack of room.
#[derive(Default)]
struct LostConnections {
    count: u64,
    /// Time of the latest loss, in seconds.
    at: u64,
}

/// Recent aggregates, grouped by client, so that a client with too many only displaces its own. All
/// addresses outside the cluster count as one client.
#[derive(Default)]
pub(crate) struct AggregateHistory {
    /// Keys and values are boxed to save memory: most clients have one or two aggregates, but a
    /// `BTreeMap` node always allocates room for eleven.
    clients: BTreeMap<Option<End>, BTreeMap<Box<HistoryKey>, Box<FlowHistory>>>,
    len: usize,
    /// Discarded connections, by container name.
    lost: BTreeMap<String, LostConnections>,
}

impl AggregateHistory {
    /// Adds the counts of `aggregate` at the time `now`, in seconds. `samples` is the number of the
    /// client's packets that were sampled after the start of a flow.
    pub(crate) fn add(&mut self, now: u64, aggregate: FlowAggregate, samples: u32) {
        let client = Some(aggregate.from.clone()).filter(|end| end.kind != Kind::Outside);
        let key = HistoryKey {
            from: aggregate.from,
            to: aggregate.to,
            port: aggregate.port,
            denied: aggregate.denied,
            at_client: aggregate.at_client,
        };

        let own = self.clients.get(&client);
        if !own.is_some_and(|own| own.contains_key(&key)) {
            let is_full = own.is_some_and(|own| own.len() >= MAX_PER_CLIENT);
            if is_full || self.len >= MAX_AGGREGATES {
                let victim = if is_full {
                    client.clone()
                } else {
                    self.largest_client()
                };
                self.evict(now, &victim);
            }
            self.len += 1;
        }

        let record = self
            .clients
            .entry(client)
            .or_default()
            .entry(Box::new(key))
            .or_default();
        record.seen = now;
        record.answered |= aggregate.answered;
        record.is_counted_by_pods = aggregate.is_counted_by_pods;
        record.probes = if samples > 0 {
            0
        } else {
            record.probes + aggregate.probes
        };
        if aggregate.connections > 0 || aggregate.rule.is_some() {
            record.rule = aggregate.rule;
            record.is_audit = aggregate.is_audit;
            record.near_miss = aggregate.near_miss;
        }

        let minute = (now / 60) as u32;
        let connections = u32::try_from(aggregate.connections).unwrap_or(u32::MAX);
        match record
            .minutes
            .back_mut()
            .filter(|last| last.minute == minute)
        {
            Some(last) => {
                last.connections = last.connections.saturating_add(connections);
                last.bytes += aggregate.bytes;
            }
            None => record.minutes.push_back(MinuteCounts {
                minute,
                connections,
                bytes: aggregate.bytes,
            }),
        }
    }

    /// Returns the client with the most aggregates. `None` means the addresses outside the cluster.
    fn largest_client(&self) -> Option<End> {
        let (client, _) = self.clients.iter().max_by_key(|(_, all)| all.len())?;
        client.clone()
    }

    /// Removes a client's least used aggregate, and counts its connections as lost.
    fn evict(&mut self, now: u64, client: &Option<End>) {
        let Some(all) = self.clients.get_mut(client) else {
            return;
        };

        let least = all
            .iter()
            .min_by_key(|(_, record)| (record.minutes.len(), record.seen))
            .map(|(key, _)| key.clone());
        if let Some((key, record)) = least.and_then(|key| all.remove_entry(&key)) {
            self.len -= 1;
            let name = client
                .as_ref()
                .map_or_else(|| key.to.to_string(), End::to_string);
            let connections = record
                .minutes
                .iter()
                .map(|counts| u64::from(counts.connections));
            self.add_lost(now, name, connections.sum());
        }
    }

    pub(crate) fn add_lost(&mut self, now: u64, mut name: String, connections: u64) {
        if self.lost.len() >= MAX_LOST_NAMES && !self.lost.contains_key(&name) {
            name = "other containers".to_owned();
        }
        let lost = self.lost.entry(name).or_default();
        lost.count += connections;
        lost.at = now;
    }

    /// Forgets what is older than [`KEPT`].
    pub(crate) fn expire(&mut self, now: u64) {
        for all in self.clients.values_mut() {
            all.retain(|_, record| {
                record
                    .minutes
                    .retain(|counts| (u64::from(counts.minute) + 1) * 60 + KEPT > now);
                !record.minutes.is_empty()
            });
        }

        self.clients.retain(|_, all| !all.is_empty());
        self.len = self.clients.values().map(BTreeMap::len).sum();
        self.lost.retain(|_, lost| lost.at + KEPT > now);
    }

    /// Returns the aggregates that had traffic in the last `seconds`, with their counts for that
    /// period (rounded out to whole minutes). Also returns a warning for each container whose
    /// connections were discarded.
    pub(crate) fn since(&self, now: u64, seconds: u64) -> (Vec<FlowAggregate>, Vec<String>) {
        let start = now.saturating_sub(seconds);

        let records = self
            .clients
            .values()
            .flatten()
            .filter(|(_, record)| record.seen >= start);
        let aggregates = records.map(|(key, record)| {
            let HistoryKey {
                from,
                to,
                port,
                denied,
                at_client,
            } = HistoryKey::clone(key);
            let minutes = record
                .minutes
                .iter()
                .filter(|counts| u64::from(counts.minute) >= start / 60);

            FlowAggregate {
                from,
                to,
                port,
                denied,
                at_client,
                probes: record.probes,
                answered: record.answered,
                is_counted_by_pods: record.is_counted_by_pods,
                connections: minutes
                    .clone()
                    .map(|counts| u64::from(counts.connections))
                    .sum(),
                bytes: minutes.map(|counts| counts.bytes).sum(),
                idle_seconds: now - record.seen,
                rule: record.rule.clone(),
                is_audit: record.is_audit,
                near_miss: record.near_miss.clone(),
            }
        });

        let lost = self.lost.iter().filter(|(_, lost)| lost.at >= start);
        let lost = lost.map(|(name, LostConnections { count, .. })| {
            format!(
                "{count} connections from or to {name} are left out: too many addresses or ports"
            )
        });

        (aggregates.collect(), lost.collect())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns one allowed TCP connection between two containers in the namespace `shop`. Each
    /// container's service is the part of its name before the first `-`.
    pub(crate) fn aggregate(from: &str, to: &str, number: u16) -> FlowAggregate {
        let end = |name: &str| {
            let service = name.split('-').next().unwrap_or(name).to_owned();
            let selector = [("app".to_owned(), service.clone())].into();
            End {
                kind: Kind::Container,
                namespace: "shop".to_owned(),
                name: name.to_owned(),
                service,
                selector,
                ..End::default()
            }
        };

        FlowAggregate {
            is_audit: false,
            from: end(from),
            to: end(to),
            port: Port {
                protocol: 6,
                number,
            },
            denied: false,
            at_client: false,
            probes: 0,
            answered: true,
            is_counted_by_pods: false,
            connections: 1,
            bytes: 0,
            idle_seconds: 0,
            rule: None,
            near_miss: None,
        }
    }

    #[test]
    fn an_hour_is_kept_by_the_minute() {
        let mut history = AggregateHistory::default();
        for now in [0, 30, 600, 3000] {
            history.add(now, aggregate("web", "db", 5432), 0);
        }

        let count = |history: &AggregateHistory, now, seconds| {
            history
                .since(now, seconds)
                .0
                .iter()
                .map(|aggregate| aggregate.connections)
                .sum::<u64>()
        };

        assert_eq!(
            [3600, 2500, 60, 5].map(|seconds| count(&history, 3010, seconds)),
            [4, 2, 1, 0]
        );

        history.expire(3700);
        assert_eq!(count(&history, 3700, u64::MAX), 2);

        history.expire(7000);
        assert!(history.clients.is_empty() && history.len == 0);
    }

    #[test]
    fn scanners_push_out_only_their_own_aggregates() {
        let mut history = AggregateHistory::default();
        history.add(0, aggregate("web", "db", 5432), 0);
        for (scanner, port) in (0..9).flat_map(|scanner| (1..1100).map(move |port| (scanner, port)))
        {
            history.add(1, aggregate(&format!("scanner-{scanner}"), "db", port), 0);
        }
        history.add(2, aggregate("late", "db", 5432), 0);

        let (aggregates, lost) = history.since(2, KEPT);
        assert_eq!((aggregates.len(), lost.len()), (MAX_AGGREGATES, 9));
        assert!(["web", "late"].iter().all(|name| {
            aggregates
                .iter()
                .any(|aggregate| aggregate.from.name == *name)
        }));
    }
}
