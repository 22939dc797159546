//! The task that moves aggregates from the kernel into the [`History`], and gives them their names on the way.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weave_common::aggregates::{AggregateCounts, AggregateKey};
use weave_common::{host_ip, ip_addr};
use weave_node_handle::NodeHandle;
use weave_overlay::aggregates::Aggregates;
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{Direction, explain};
use weave_reconciler::Config;

use crate::history::{History, KEPT};
use crate::messages::{End, FlowAggregate, Host, Kind, Wanted};

/// Interval of the readings while there are aggregates. A busy host waits longer, to keep them at a hundredth of its time.
const INTERVAL: Duration = Duration::from_secs(5);
/// Shortest pause between readings.
const PAUSE: Duration = Duration::from_millis(50);
/// Time for which bytes are counted after a question with [`Wanted::watch`].
const WATCH: Duration = Duration::from_secs(15);
/// Time for which counts wait for the labels of a container, which Docker tells only after its start, and their maximum number.
const UNNAMED: (Duration, usize) = (Duration::from_secs(8), 4096);
const NO_RULE: &str = "no rule denies it now; the policy has changed, or one end had just started and its labels were not known yet";

pub(crate) enum Query {
    /// Completes the description of this host with its aggregates.
    Aggregates(Wanted, Box<Host>, oneshot::Sender<Host>),
    /// `weave ping` has connected from the port with this interface index.
    Probed(u32, IpAddr, Port),
}

/// Counts without names.
struct Counted {
    key: AggregateKey,
    counts: AggregateCounts,
    is_probe: bool,
    at: Instant,
}

pub(crate) struct Recorder<'a> {
    node: &'a NodeHandle,
    config: &'a Config,
    /// Nickname of this host.
    name: String,
    started: Instant,
    history: History,
    unnamed: Vec<Counted>,
    /// Containers as of the previous reading, for those that have just ended.
    earlier: Option<(Instant, World)>,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(node: &'a NodeHandle, config: &'a Config, name: String) -> Self {
        Self {
            node,
            config,
            name,
            started: Instant::now(),
            history: History::default(),
            unnamed: Vec::new(),
            earlier: None,
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(mut self, mut queries: mpsc::Receiver<Query>) {
        loop {
            let Err(error) = self.follow(&mut queries).await;
            // The programs may be loaded later.
            let until = Instant::now() + 2 * INTERVAL;
            while let Ok(Some(query)) = timeout_at(until, queries.recv()).await {
                if let Query::Aggregates(_, mut host, answer) = query {
                    host.gaps.push(format!("nothing is counted: {error:#}"));
                    let _ = answer.send(*host);
                }
            }
            sleep_until(until).await;
        }
    }

    async fn follow(&mut self, queries: &mut mpsc::Receiver<Query>) -> anyhow::Result<Infallible> {
        let mut aggregates = Aggregates::open(&self.config.paths.bpf_dir)?;
        // SAFETY: the descriptor is owned, and lives as long as the registration.
        let news = unsafe { AsyncFd::register_with_interest(aggregates.news()?, Interest::READABLE) }
            .map_err(std::io::Error::from)?;
        // Nobody knows any more who had the addresses of what was counted before the start.
        block_in_place(|| aggregates.read(false))?;
        let mut watched_until = Instant::now();
        let mut cost = Duration::ZERO;
        loop {
            let woken = async {
                sleep((100 * cost).clamp(PAUSE, INTERVAL)).await;
                if self.unnamed.is_empty() {
                    news.readable().await?.clear_ready();
                }
                std::io::Result::Ok(())
            };
            let is_idle = aggregates.is_empty() && watched_until + INTERVAL < Instant::now();
            let query = tokio::select! {
                Some(query) = queries.recv() => Some(query),
                woken = woken => woken.map(|()| None)?,
                () = sleep((100 * cost).clamp(INTERVAL, 6 * INTERVAL)), if !is_idle => None,
            };
            let at = Instant::now();
            match query {
                Some(Query::Aggregates(Wanted { watch: true, .. }, ..)) => watched_until = at + WATCH,
                Some(Query::Probed(ifindex, to, Port { protocol, number })) => {
                    let key = AggregateKey {
                        remote: host_ip(to),
                        ifindex,
                        port: number,
                        protocol,
                        flags: AggregateKey::OUTBOUND,
                    };
                    self.unnamed.push(Counted {
                        key,
                        counts: AggregateCounts::default(),
                        is_probe: true,
                        at,
                    });
                }
                _ => {}
            }
            self.read(&mut aggregates, watched_until).await?;
            cost = at.elapsed();
            if let Some(Query::Aggregates(wanted, mut host, answer)) = query {
                let now = self.started.elapsed().as_secs();
                let seconds = wanted.flows.unwrap_or(0).min(KEPT);
                let (aggregates, lost) = self.history.since(now, seconds);
                host.aggregates = aggregates;
                host.watched_seconds = Some(seconds.min(now));
                host.gaps.extend(lost);
                let _ = answer.send(*host);
            }
        }
    }

    async fn read(&mut self, aggregates: &mut Aggregates, watched_until: Instant) -> anyhow::Result<()> {
        let is_watched = Instant::now() < watched_until;
        let reading = block_in_place(|| aggregates.read(is_watched))?;
        let at = Instant::now();
        let now = (at - self.started).as_secs();
        let mut all = std::mem::take(&mut self.unnamed);
        self.history.expire(now);
        all.extend(reading.counted.into_iter().map(|(key, counts)| Counted {
            key,
            counts,
            is_probe: false,
            at,
        }));
        if all.is_empty() && reading.lost.is_empty() {
            return Ok(());
        }
        let world = crate::inspector::world(self.node).await?;
        let earlier = match self.earlier.take() {
            Some((then, earlier)) if at < then + 2 * INTERVAL => earlier,
            _ => World::default(),
        };
        let range = self.config.range.map(|range| range.range());
        block_in_place(|| {
            for one in all {
                let aggregate = self.named([&world, &earlier], &one);
                let is_new = |end: &End| match (end.kind, end.address) {
                    (Kind::Container, _) => end.namespace.is_empty(),
                    (Kind::Outside, Some(IpAddr::V4(address))) => {
                        range.is_some_and(|range| range.contains(address.into()))
                    }
                    (Kind::Outside, Some(IpAddr::V6(address))) => address.is_unique_local(),
                    _ => false,
                };
                if (is_new(&aggregate.from) || is_new(&aggregate.to))
                    && at < one.at + UNNAMED.0
                    && self.unnamed.len() < UNNAMED.1
                {
                    self.unnamed.push(one);
                } else {
                    self.history.add(now, aggregate, one.counts.samples);
                }
            }
        });
        for (ifindex, count) in reading.lost {
            let workload = world
                .ports
                .get(&ifindex)
                .and_then(|port| port.workload.as_deref());
            let name = workload.map_or_else(|| "a container".to_owned(), |one| End::of(one).to_string());
            self.history.add_lost(now, name, count);
        }
        self.earlier = Some((at, world));
        Ok(())
    }

    /// Returns the aggregate of an entry.
    fn named(&self, worlds: [&World; 2], counted: &Counted) -> FlowAggregate {
        let Counted { key, counts, .. } = counted;
        let [world, _] = worlds;
        let other = ip_addr(key.remote);
        let at_client = key.flags & AggregateKey::OUTBOUND != 0;
        let denied = key.flags & AggregateKey::DENIED != 0;
        let port = Port {
            protocol: key.protocol,
            number: key.port,
        };
        // The port counts before kube-proxy translates. Denied packets are counted afterwards.
        let service = world
            .services
            .get(&(other, port))
            .filter(|_| at_client && !denied);
        let ports = || worlds.iter().filter_map(|world| world.ports.get(&key.ifindex));
        let mut addresses = ports().flat_map(|port| &port.addresses).copied();
        let own = addresses.find(|own| own.is_ipv4() == other.is_ipv4());
        let local = match (ports().find_map(|port| port.workload.as_deref()), own) {
            (Some(workload), _) => End::of(workload),
            (None, Some(own)) => End::named(Kind::Container, &own),
            (None, None) => End::named(Kind::Container, &"(ended)"),
        };
        let remote = match (service, worlds.iter().find_map(|world| world.workload(other))) {
            (Some(service), _) => End {
                namespace: service.namespace.clone(),
                ..End::named(Kind::Service, &service.name)
            },
            (None, Some(workload)) => End::of(workload),
            (None, None) if world.host.contains(&other) => End::named(Kind::Host, &self.name),
            (None, None) => End::named(Kind::Outside, &other),
        };
        let [local, remote] = [(local, own), (remote, Some(other))].map(|(end, address)| End {
            address: if end.selector.is_empty() { address } else { None },
            ..end
        });
        let objection = |direction, ends| explain::objection(world, direction, ends, port);
        let is_fitting = |ruling: &explain::Ruling| denied != ruling.is_audit();
        let why = own.and_then(|own| {
            if let Some(service) = service {
                let mut backends = service.backends.iter();
                backends
                    .find_map(|(to, port)| explain::objection(world, Direction::Egress, [own, *to], *port))
            } else if at_client {
                // The server's objection counts if its host does not tell of the aggregate.
                objection(Direction::Egress, [own, other])
                    .filter(is_fitting)
                    .or_else(|| {
                        if denied {
                            None
                        } else {
                            objection(Direction::Ingress, [other, own])
                        }
                    })
            } else {
                objection(Direction::Ingress, [own, other]).filter(is_fitting)
            }
        });
        let is_audit = why.as_ref().is_some_and(explain::Ruling::is_audit);
        let (rule, near_miss) = match why {
            Some(ruling) => (Some(ruling.reason), ruling.near_miss),
            None => (denied.then(|| NO_RULE.to_owned()), None),
        };
        let (from, to) = if at_client {
            (local, remote)
        } else {
            (remote, local)
        };
        FlowAggregate {
            from,
            to,
            port,
            denied,
            at_client,
            connections: counts.connections,
            probes: counted.is_probe.into(),
            answered: counts.accepted > 0,
            is_counted_by_pods: service.is_some() && world.is_service_of_pods(other, port),
            bytes: counts.bytes,
            idle_seconds: 0,
            rule,
            is_audit,
            near_miss,
        }
    }
}
