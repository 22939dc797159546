//! The task that moves aggregates from the kernel into the [`AggregateHistory`], and gives them
//! their names on the way.
//!
//! The kernel counts by address and port. The `Recorder` reads these counts whenever there is new
//! traffic or a query, names both ends from the current containers and their DNS lookups, and keeps
//! the result for an hour. Counts of a container whose labels are not known yet are held back for a
//! few seconds.

mod naming;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weave_common::aggregates::{AggregateCounts, AggregateKey};
use weave_common::host_ip;
use weave_dns_server::lookups::{RecentLookups, UnreportedQueries};
use weave_dns_server::server::PORT;
use weave_node::policy::PolicyView;
use weave_overlay::aggregates::AggregateMaps;
use weave_policy::domains::NameResolution;
use weave_policy::explain::ForwardedConnection;
use weave_policy::workload::Port;
use weave_policy::world::World;

use crate::history::{AggregateHistory, KEPT};
use crate::inspector::InspectorState;
use crate::messages::{End, Host, Kind, Wanted};
use naming::NamingContext;

/// Interval of the readings while there are aggregates. A busy host waits longer, to keep them at a
/// hundredth of its time.
const INTERVAL: Duration = Duration::from_secs(5);
/// Shortest pause between readings.
const PAUSE: Duration = Duration::from_millis(50);
/// Time for which bytes are counted after a question with [`Wanted::watch`].
const WATCH: Duration = Duration::from_secs(15);
/// Time for which counts wait for the labels of a container, which Docker tells only after its
/// start, and their maximum number.
const UNNAMED: (Duration, usize) = (Duration::from_secs(8), 4096);

pub(crate) enum RecorderQuery {
    /// Completes the description of this host with its aggregates.
    Aggregates(Wanted, Box<Host>, oneshot::Sender<Host>),
    /// `weave ping` has connected to an address and port.
    Probed(ProbeSender, IpAddr, Port),
}

/// Origin of a probe.
#[derive(Clone, Copy)]
pub(crate) enum ProbeSender {
    /// The container behind the port with this interface index.
    Port(u32),
    /// This host, from one of its addresses.
    Host(IpAddr),
}

/// Counts without names.
struct UnnamedCounts {
    key: AggregateKey,
    counts: AggregateCounts,
    /// Sender, if `weave ping` has made the connection.
    probe: Option<ProbeSender>,
    /// Whether the remote end is the target of a `weave service`, which the port has not judged.
    is_forwarded: bool,
    /// Whether it consists of DNS queries that this host would send if the container had egress
    /// rules.
    is_forwarded_query: bool,
    /// Lookups that have led the container to the remote end.
    names: Vec<NameResolution>,
    at: Instant,
}

impl UnnamedCounts {
    fn new(key: AggregateKey, counts: AggregateCounts) -> Self {
        Self {
            key,
            counts,
            probe: None,
            is_forwarded: false,
            is_forwarded_query: false,
            names: Vec::new(),
            at: Instant::now(),
        }
    }
}

pub(crate) struct Recorder<'a> {
    daemon: &'a InspectorState,
    /// Number of the latest lookup as of the previous reading.
    lookups_read: u64,
    /// Nickname of this host.
    name: String,
    started: Instant,
    history: AggregateHistory,
    unnamed: Vec<UnnamedCounts>,
    /// Containers as of the previous reading, for those that have just ended.
    earlier: Option<(Instant, World)>,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(daemon: &'a InspectorState, name: String) -> Self {
        Self {
            daemon,
            lookups_read: 0,
            name,
            started: Instant::now(),
            history: AggregateHistory::default(),
            unnamed: Vec::new(),
            earlier: None,
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(mut self, mut queries: mpsc::Receiver<RecorderQuery>) {
        loop {
            let Err(error) = self.follow(&mut queries).await;

            // The BPF programs may be loaded later, so try again after a pause, and meanwhile
            // answer queries with the error.
            let until = Instant::now() + 2 * INTERVAL;
            while let Ok(Some(query)) = timeout_at(until, queries.recv()).await {
                if let RecorderQuery::Aggregates(_, mut host, answer) = query {
                    host.gaps.push(format!("nothing is counted: {error:#}"));
                    let _ = answer.send(*host);
                }
            }
            sleep_until(until).await;
        }
    }

    async fn follow(
        &mut self,
        queries: &mut mpsc::Receiver<RecorderQuery>,
    ) -> anyhow::Result<Infallible> {
        let mut aggregates = AggregateMaps::open(&self.daemon.host.config().paths.bpf_dir)?;
        let news = weave_os::descriptors::watch_readable(aggregates.news()?)?;

        // Discard what was counted before the start, as it is no longer known who had those
        // addresses.
        block_in_place(|| aggregates.read(false))?;

        let mut watched_until = Instant::now();
        let mut cost = Duration::ZERO;
        loop {
            let woken = async {
                sleep((100 * cost).clamp(PAUSE, INTERVAL)).await;
                if self.unnamed.is_empty() {
                    let queries =
                        OptionFuture::from(self.lookups().map(RecentLookups::wait_for_queries));
                    tokio::select! {
                        ready = news.readable() => ready?.clear_ready(),
                        Some(()) = queries => {}
                    }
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
                Some(RecorderQuery::Aggregates(Wanted { watch: true, .. }, ..)) => {
                    watched_until = at + WATCH
                }
                Some(RecorderQuery::Probed(sender, to, Port { protocol, number })) => {
                    let ifindex = match sender {
                        ProbeSender::Port(ifindex) => ifindex,
                        ProbeSender::Host(_) => 0,
                    };
                    let key = AggregateKey {
                        remote: host_ip(to),
                        ifindex,
                        port: number,
                        protocol,
                        flags: AggregateKey::OUTBOUND,
                    };
                    self.unnamed.push(UnnamedCounts {
                        probe: Some(sender),
                        ..UnnamedCounts::new(key, AggregateCounts::default())
                    });
                }
                _ => {}
            }

            self.read(&mut aggregates, watched_until).await?;
            cost = at.elapsed();

            if let Some(RecorderQuery::Aggregates(wanted, mut host, answer)) = query {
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

    async fn read(
        &mut self,
        aggregates: &mut AggregateMaps,
        watched_until: Instant,
    ) -> anyhow::Result<()> {
        let is_watched = Instant::now() < watched_until;
        let latest_lookup = self.lookups().map_or(0, RecentLookups::serial);
        let reading = block_in_place(|| aggregates.read(is_watched))?;
        let queries = self
            .lookups()
            .map(RecentLookups::take_queries)
            .unwrap_or_default();

        let at = Instant::now();
        let now = (at - self.started).as_secs();
        let mut all = std::mem::take(&mut self.unnamed);
        self.history.expire(now);

        let forwarded = (self.daemon.forwarded)();
        for (key, counts) in reading.counted {
            let counted = UnnamedCounts::new(key, counts);
            all.extend(
                forwarded
                    .iter()
                    .filter_map(|service| behind(service, &counted)),
            );
            all.push(counted);
        }

        if all.is_empty() && reading.lost.is_empty() && queries.is_empty() {
            return Ok(());
        }

        let mut world = with_ended(*self.daemon.node.policy_view().await?, &all, &queries);
        // The recorded lookups have only outside names, so a denied connection to a container needs
        // the kernel's resolutions.
        if all.iter().any(|counted| {
            counted.is_at_client()
                && counted.is_denied()
                && world.workload(counted.remote()).is_some()
        }) {
            self.daemon.host.policy().add_resolutions(&mut world).await;
        }

        let mut earlier = match self.earlier.take() {
            Some((then, earlier)) if at < then + 2 * INTERVAL => earlier,
            _ => World::default(),
        };

        // Exclude only the contacted addresses on unjoined networks. The others may be the reason
        // for a denial at a published port.
        let contacted: BTreeSet<_> = all.iter().map(UnnamedCounts::remote).collect();
        for snapshot in [&mut world, &mut earlier] {
            snapshot.exclude_unjoined(|address| contacted.contains(&address));
        }

        block_in_place(|| self.add_lookups(&mut all, &mut world, &earlier));
        self.lookups_read = latest_lookup;

        let naming = NamingContext {
            worlds: [&world, &earlier],
            host: &self.name,
        };
        for queries in &queries {
            self.history.add(now, naming.queries(queries), 0);
        }

        let range = self.daemon.host.config().range.map(|range| range.range());
        block_in_place(|| {
            for counted in all {
                let named = naming.aggregates(&counted);
                let is_new = |end: &End| match (end.kind, end.address) {
                    (Kind::Container, _) => end.namespace.is_empty(),
                    (Kind::Outside, Some(IpAddr::V4(address))) => {
                        range.is_some_and(|range| range.contains(address.into()))
                    }
                    (Kind::Outside, Some(IpAddr::V6(address))) => address.is_unique_local(),
                    _ => false,
                };
                if named
                    .iter()
                    .any(|aggregate| is_new(&aggregate.from) || is_new(&aggregate.to))
                    && at < counted.at + UNNAMED.0
                    && self.unnamed.len() < UNNAMED.1
                {
                    self.unnamed.push(counted);
                } else {
                    for aggregate in named {
                        self.history.add(now, aggregate, counted.counts.samples);
                    }
                }
            }
        });

        for (ifindex, count) in reading.lost {
            let workload = world
                .ports
                .get(&ifindex)
                .and_then(|port| port.workload.as_deref());
            let name = workload.map_or_else(
                || "a container".to_owned(),
                |workload| End::of(workload).to_string(),
            );
            self.history.add_lost(now, name, count);
        }

        self.earlier = Some((at, world));
        Ok(())
    }

    fn lookups(&self) -> Option<&'a RecentLookups> {
        Some(self.daemon.dns.as_ref()?.lookups())
    }

    /// Adds the lookups that have led to outside servers to the counts, and to the snapshot that
    /// explains their verdicts.
    fn add_lookups(&self, all: &mut [UnnamedCounts], world: &mut World, earlier: &World) {
        let Some(dns) = &self.daemon.dns else { return };
        for counted in all.iter_mut().filter(|counted| counted.is_at_client()) {
            if world.workload(counted.remote()).is_some() {
                continue;
            }

            let mut own: Vec<_> = [&*world, earlier]
                .into_iter()
                .flat_map(|world| world.ports_beside(counted.key.ifindex))
                .flat_map(|(_, port)| port.addresses.clone())
                .collect();
            own.sort_unstable();
            own.dedup();

            let server = (counted.remote(), counted.key.port).into();
            counted.is_forwarded_query = counted.key.port == PORT
                && own
                    .iter()
                    .all(|own| dns.would_forward(*own, server) && !has_name_rules(world, *own));

            if counted.names.is_empty() {
                counted.names = dns
                    .lookups()
                    .names_of(&own, counted.remote(), self.lookups_read);
            }
            for resolution in &counted.names {
                for address in &own {
                    world.add_resolution(*address, resolution.clone());
                }
            }
        }
    }
}

/// Returns whether the container with this address has egress rules for its lookups.
fn has_name_rules(world: &World, address: IpAddr) -> bool {
    world
        .workload(address)
        .and_then(|workload| world.name_rules(workload))
        .is_some()
}

/// Returns the snapshot of a view, with those ended containers that have left counts or queries.
fn with_ended(
    PolicyView {
        mut world, ended, ..
    }: PolicyView,
    all: &[UnnamedCounts],
    queries: &[UnreportedQueries],
) -> World {
    let mut ports: BTreeSet<_> = all.iter().map(|counted| counted.key.ifindex).collect();
    let primaries: Vec<_> = ports
        .iter()
        .filter_map(|ifindex| ended.get(ifindex)?.secondary.as_ref()?.primary)
        .collect();
    ports.extend(primaries);

    let clients: BTreeSet<_> = queries.iter().map(|queries| queries.client).collect();
    for (ifindex, port) in ended.iter().rev() {
        if ports.contains(ifindex) || port.addresses.iter().any(|own| clients.contains(own)) {
            world.add_ended(*ifindex, port);
        }
    }

    world
}

/// Returns the same counts for the target of a service, if they are those of its client. Both steps
/// need a rule.
fn behind(service: &ForwardedConnection, counted: &UnnamedCounts) -> Option<UnnamedCounts> {
    let is_meant = service.frontend == (counted.remote(), counted.key.port).into()
        && service.protocol == counted.key.protocol;
    let key = AggregateKey {
        remote: host_ip(service.target.ip()),
        port: service.target.port(),
        ..counted.key
    };

    (is_meant && counted.is_at_client() && !counted.is_denied()).then(|| UnnamedCounts {
        is_forwarded: true,
        ..UnnamedCounts::new(key, counted.counts)
    })
}
