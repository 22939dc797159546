//! The task that moves traffic counts from the kernel into the `AggregateHistory`, and replaces
//! their addresses with names on the way.
//!
//! The kernel counts by address and port. The `Recorder` reads these counts whenever there is new
//! traffic or a query, names both ends from the current containers and their DNS lookups, and keeps
//! the result for an hour. Counts of a container whose labels are not known yet are delayed for a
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
use weave_os::channel::SendOrDiscard as _;
use weave_overlay::aggregates::AggregateMaps;
use weave_policy::domains::NameResolution;
use weave_policy::explain::ForwardedConnection;
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_types::address::Range;

use crate::history::{AggregateHistory, KEPT};
use crate::inspector::InspectorState;
use crate::messages::{End, Host, Kind, Wanted};
use naming::NamingContext;

/// Interval at which the counts are read while there is traffic. A busy host waits longer, so that
/// reading takes about 1 % of its time.
const INTERVAL: Duration = Duration::from_secs(5);
/// Shortest pause between readings.
const PAUSE: Duration = Duration::from_millis(50);
/// Time for which bytes are counted after a question with [`Wanted::watch`].
const WATCH: Duration = Duration::from_secs(15);
/// Maximum time for which counts are delayed while their container's labels are unknown. Docker
/// only reveals the labels after the container has started.
const MAX_UNNAMED_TIME: Duration = Duration::from_secs(8);
/// Maximum number of counts that are delayed in this way.
const MAX_UNNAMED: usize = 4096;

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

/// Counts from the kernel, whose ends are still identified by address only.
struct UnnamedCounts {
    key: AggregateKey,
    counts: AggregateCounts,
    /// Sender, if `weave ping` has made the connection.
    probe: Option<ProbeSender>,
    /// Whether the remote end is the target behind a `weave service`. The policy filter at the
    /// container's port hasn't checked that part of the connection.
    is_forwarded: bool,
    /// Whether these are DNS queries that WeaveDNS would forward on the container's behalf if the
    /// container had egress rules.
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

    /// Returns the record of a probe that `weave ping` has sent. It has no counts of its own.
    fn of_probe(sender: ProbeSender, to: IpAddr, port: Port) -> Self {
        let ifindex = match sender {
            ProbeSender::Port(ifindex) => ifindex,
            ProbeSender::Host(_) => 0,
        };
        let key = AggregateKey {
            remote: host_ip(to),
            ifindex,
            port: port.number,
            protocol: port.protocol,
            flags: AggregateKey::OUTBOUND,
        };
        Self {
            probe: Some(sender),
            ..Self::new(key, AggregateCounts::default())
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
    /// The containers as of the previous reading, which is needed to name those that have just
    /// stopped.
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
                    answer.send_or_discard(*host);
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
        let new_traffic = weave_os::descriptors::watch_readable(aggregates.news()?)?;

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
                        ready = new_traffic.readable() => ready?.clear_ready(),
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
                Some(RecorderQuery::Probed(sender, to, port)) => {
                    self.unnamed.push(UnnamedCounts::of_probe(sender, to, port));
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
                answer.send_or_discard(*host);
            }
        }
    }

    /// Reads the kernel's counts and WeaveDNS's queries, and adds them to the history.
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
        // WeaveDNS only records lookups of outside names. To explain a denied connection to a
        // container, also fetch the resolved names that the kernel knows.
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

        // On external networks that this host hasn't joined, treat only the contacted addresses as
        // outside ones. The other containers there may still explain a denial at a published port.
        let contacted: BTreeSet<_> = all.iter().map(UnnamedCounts::remote).collect();
        for snapshot in [&mut world, &mut earlier] {
            snapshot.exclude_unjoined(|address| contacted.contains(&address));
        }

        block_in_place(|| self.add_lookups(&mut all, &mut world, &earlier));
        self.lookups_read = latest_lookup;

        self.record([&world, &earlier], all, &queries, at);
        for (ifindex, count) in reading.lost {
            self.history
                .add_lost(now, container_name(&world, ifindex), count);
        }

        self.earlier = Some((at, world));
        Ok(())
    }

    /// Names the counts and queries that were read at the time `at`, and adds them to the history.
    /// Counts that may soon get a better name are kept for the next reading instead.
    fn record(
        &mut self,
        worlds: [&World; 2],
        all: Vec<UnnamedCounts>,
        queries: &[UnreportedQueries],
        at: Instant,
    ) {
        let now = (at - self.started).as_secs();
        let naming = NamingContext {
            worlds,
            host: &self.name,
        };
        for queries in queries {
            self.history.add(now, naming.queries(queries), 0);
        }

        let range = self.daemon.host.config().range.map(|range| range.range());
        block_in_place(|| {
            for counted in all {
                let named = naming.aggregates(&counted);
                let is_incomplete = named.iter().any(|aggregate| {
                    may_be_new_container(&aggregate.from, range)
                        || may_be_new_container(&aggregate.to, range)
                });

                if is_incomplete
                    && at < counted.at + MAX_UNNAMED_TIME
                    && self.unnamed.len() < MAX_UNNAMED
                {
                    self.unnamed.push(counted);
                } else {
                    for aggregate in named {
                        self.history.add(now, aggregate, counted.counts.samples);
                    }
                }
            }
        });
    }

    fn lookups(&self) -> Option<&'a RecentLookups> {
        Some(self.daemon.dns.as_ref()?.lookups())
    }

    /// For each connection to an outside server, finds the DNS lookups that returned its address.
    /// They are added to the counts, and to `world` so that rules for those names can be evaluated.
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

/// Returns whether an end may be a container whose labels haven't arrived yet. `range` is the
/// allocation range.
fn may_be_new_container(end: &End, range: Option<Range>) -> bool {
    match (end.kind, end.address) {
        (Kind::Container, _) => end.namespace.is_empty(),
        (Kind::Outside, Some(IpAddr::V4(address))) => {
            range.is_some_and(|range| range.contains(address.into()))
        }
        (Kind::Outside, Some(IpAddr::V6(address))) => address.is_unique_local(),
        _ => false,
    }
}

/// Returns the name of the container behind a port, for a message.
fn container_name(world: &World, ifindex: u32) -> String {
    let workload = world
        .ports
        .get(&ifindex)
        .and_then(|port| port.workload.as_deref());
    workload.map_or_else(
        || "a container".to_owned(),
        |workload| End::of(workload).to_string(),
    )
}

/// Returns whether the container with this address has egress rules for its lookups.
fn has_name_rules(world: &World, address: IpAddr) -> bool {
    world
        .workload(address)
        .and_then(|workload| world.name_rules(workload))
        .is_some()
}

/// Returns the view's containers, plus the stopped containers that still appear in counts or
/// queries.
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

/// If `counted` is a client's traffic to `service`, returns a copy that is addressed to the
/// service's target. Policy must allow both the connection to the service and the one to its
/// target.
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
