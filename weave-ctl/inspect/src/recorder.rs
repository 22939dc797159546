//! The task that moves edges from the kernel into the [`History`], and gives them their names on the way.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, timeout_at};
use weave_common::edges::{EdgeCounts, EdgeKey};
use weave_common::ip_addr;
use weave_handle::NodeHandle;
use weave_node::policy::{PolicyRequest, PolicyView};
use weave_overlay::edges::Edges;
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_policy::{Direction, explain};

use crate::history::{History, KEPT};
use crate::messages::{Edge, End, Host, Kind, Wanted};

/// Interval of the readings while there are edges. A busy host waits longer, to keep them at a hundredth of its time.
const INTERVAL: Duration = Duration::from_secs(5);
/// Shortest pause between readings.
const PAUSE: Duration = Duration::from_millis(50);
/// Time for which bytes are counted after a question with [`Wanted::watch`].
const WATCH: Duration = Duration::from_secs(15);

/// Question for the edges, with the description that they complete.
pub(crate) type Query = (Wanted, Host, oneshot::Sender<Host>);

pub(crate) struct Recorder {
    node: NodeHandle,
    /// Nickname of this host.
    name: String,
    started: Instant,
    history: History,
    /// Containers as of the previous reading, for those that have ended since.
    earlier: Arc<World>,
}

impl Recorder {
    pub(crate) fn new(node: NodeHandle, name: String) -> Self {
        Self {
            node,
            name,
            started: Instant::now(),
            history: History::default(),
            earlier: Arc::default(),
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(mut self, bpf_dir: &std::path::Path, mut queries: mpsc::Receiver<Query>) {
        loop {
            let Err(error) = self.follow(bpf_dir, &mut queries).await;
            // The programs may be loaded later.
            let until = Instant::now() + 2 * INTERVAL;
            while let Ok(Some((_, mut host, answer))) = timeout_at(until, queries.recv()).await {
                if host.gaps.is_empty() {
                    host.gaps.push(format!("nothing is counted: {error:#}"));
                }
                let _ = answer.send(host);
            }
            tokio::time::sleep_until(until).await;
        }
    }

    async fn follow(
        &mut self,
        bpf_dir: &std::path::Path,
        queries: &mut mpsc::Receiver<Query>,
    ) -> anyhow::Result<Infallible> {
        let mut edges = Edges::open(bpf_dir)?;
        // SAFETY: the descriptor is owned, and lives as long as the registration.
        let news = unsafe { AsyncFd::register_with_interest(edges.news()?, Interest::READABLE) }
            .map_err(std::io::Error::from)?;
        let (mut watched_until, mut asked) = (Instant::now(), None::<Query>);
        loop {
            let began = Instant::now();
            if asked.as_ref().is_some_and(|(wanted, ..)| wanted.watch) {
                watched_until = began + WATCH;
            }
            self.read(&mut edges, began < watched_until).await?;
            if let Some((wanted, mut host, answer)) = asked.take() {
                let (now, seconds) = (
                    self.started.elapsed().as_secs(),
                    wanted.flows.unwrap_or(0).min(KEPT),
                );
                let (edges, lost) = self.history.since(now, seconds);
                (host.edges, host.watched_seconds) = (edges, seconds.min(now));
                host.gaps.extend(lost);
                let _ = answer.send(host);
            }
            let (cost, is_idle) = (began.elapsed(), edges.is_empty() && watched_until < began);
            let woken = async {
                sleep((50 * cost).clamp(PAUSE, INTERVAL)).await;
                news.readable().await.map(|mut ready| ready.clear_ready())
            };
            tokio::select! {
                Some(query) = queries.recv() => asked = Some(query),
                woken = woken => woken?,
                () = sleep((100 * cost).clamp(INTERVAL, 6 * INTERVAL)), if !is_idle => {}
            }
        }
    }

    async fn read(&mut self, edges: &mut Edges, is_watched: bool) -> anyhow::Result<()> {
        let (reading, now) = (
            block_in_place(|| edges.read(is_watched))?,
            self.started.elapsed().as_secs(),
        );
        self.history.expire(now);
        if reading.counted.is_empty() && reading.lost.is_empty() {
            return Ok(());
        }
        let world = Arc::new(
            self.node
                .policy::<Box<PolicyView>>(PolicyRequest::View)
                .await?
                .world,
        );
        let earlier = std::mem::replace(&mut self.earlier, Arc::clone(&world));
        let worlds = [&*world, &*earlier];
        block_in_place(|| {
            for (key, counts) in reading.counted {
                named(worlds, &self.name, &key, counts)
                    .into_iter()
                    .for_each(|edge| self.history.add(now, edge));
            }
        });
        for (ifindex, count) in reading.lost {
            self.history
                .add_lost(now, local_end(worlds, ifindex).to_string(), count);
        }
        Ok(())
    }
}

fn local_end(worlds: [&World; 2], ifindex: u32) -> End {
    let ports = || worlds.iter().filter_map(|world| world.ports.get(&ifindex));
    let address = || Some(ports().find_map(|port| port.addresses.first())?.to_string());
    match ports().find_map(|port| port.workload.as_deref()) {
        Some(workload) => End::of(workload),
        None => End::named(
            Kind::Container,
            &address().unwrap_or_else(|| "(ended)".to_owned()),
        ),
    }
}

/// Returns the edge of an entry; `None` if its target is a Kubernetes Service, whose pods count it themselves.
fn named(worlds: [&World; 2], host: &str, key: &EdgeKey, counts: EdgeCounts) -> Option<Edge> {
    let ([world, _], address) = (worlds, ip_addr(key.remote));
    let (at_client, denied) = (
        key.flags & EdgeKey::OUTBOUND != 0,
        key.flags & EdgeKey::DENIED != 0,
    );
    let port = Port {
        protocol: key.protocol,
        number: key.port,
    };
    if at_client && !denied && world.is_service_of_pods(address, port) {
        return None;
    }
    let remote = match worlds.iter().find_map(|world| world.workload(address)) {
        Some(workload) => End::of(workload),
        None if world.host.contains(&address) => End::named(Kind::Host, &host),
        None => End::named(Kind::Outside, &address),
    };
    let local = local_end(worlds, key.ifindex);
    let ((from, to), direction) = match at_client {
        true => ((local, remote), Direction::Egress),
        false => ((remote, local), Direction::Ingress),
    };
    let why = explain::objection(world, (key.ifindex, direction), address, port);
    let (rule, near_miss) = why.map_or((None, None), |(rule, near_miss)| (Some(rule), near_miss));
    Some(Edge {
        from,
        to,
        port,
        denied,
        at_client,
        address,
        connections: counts.connections,
        bytes: counts.bytes,
        idle_seconds: 0,
        rule: rule.filter(|rule| denied != rule.contains("audit only")),
        near_miss,
    })
}
