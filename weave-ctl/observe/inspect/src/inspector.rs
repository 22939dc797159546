//! Cluster queries: sends questions to all hosts, and answers theirs (control.md 9.1).
//!
//! The `Inspector` sends a request to the other hosts as a unicast message of the mesh, waits a
//! limited time for their answers, and combines them into a `ClusterView`. It also answers the
//! requests of other hosts, as far as their scope and this host's settings allow. Texts from other
//! hosts are stripped of control characters before a command prints them.

mod check;
mod lookup;
#[cfg(test)]
mod sample_tests;

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weave_api_types::Report;
use weave_dns_server::server::DnsServerHandle as Dns;
use weave_node::unicast::MAX_MESSAGE;
use weave_node::{NodeInput, ReportDetail, RequestError};
use weave_node_handle::NodeHandle;
use weave_os::channel::QueueOrDiscard as _;
use weave_os::channel::SendOrDiscard as _;
use weave_paths::PathInput;
use weave_policy::explain::ForwardedConnection;
use weave_policy::world::World;
use weave_reconciler::HostHandle;
use weave_types::name::PeerName;

use crate::messages::{
    ClusterView, Container, Finding, Host, InspectRequest, Outcome, Probe, RunProbe, Silence,
    Silent, Test, Wanted,
};
use crate::recorder::{ProbeSender, Recorder, RecorderQuery};
use crate::scope::HostScope;
use crate::{Attachment, describe, probe};

/// Time limit for the answer of another host.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the answer of a host that has to run a probe or `weave doctor` first.
const SLOW_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of hosts that are asked at once, so that their answers fit into the queues on the way.
const WINDOW: usize = 48;
/// Time after which a host that has not answered stops counting towards `WINDOW`, so that the next
/// host can be asked.
const WINDOW_TIME: Duration = Duration::from_millis(200);
/// Maximum number of other hosts' questions that are answered at once.
const MAX_ANSWERING: usize = 8;
/// Maximum length of a text from another host, in characters.
const MAX_TEXT: usize = 1000;
const NOT_ALLOWED: &str = "it answers this only in a cluster with a password, or after 'weave options set --allow-inspection' there";
const OUT_OF_SCOPE: &str = "it tells this host only of the projects in its scope";

/// Source of the daemon's report.
pub type Reporter =
    Arc<dyn Fn(ReportDetail) -> BoxFuture<'static, Result<Report, RequestError>> + Send + Sync>;

/// Source of what the container runtimes know. It must answer well within the three seconds of a
/// cluster query.
pub type Attachments = Box<dyn Fn(Wanted) -> BoxFuture<'static, Vec<Attachment>> + Send + Sync>;

/// Source of the connections that this host forwards for `weave service`.
pub type Forwarding = Box<dyn Fn() -> Vec<ForwardedConnection> + Send + Sync>;

/// Settings of an [`Inspector`].
pub struct InspectorSettings {
    /// Nickname of this host.
    pub name: String,
    /// Whether other hosts may ask for flows and probes.
    pub is_open: bool,
    pub attachments: Attachments,
    pub forwarded: Forwarding,
    /// `None` if WeaveDNS is off.
    pub dns: Option<Dns>,
}

/// Origin of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    ThisHost,
    OtherHost(PeerName),
}

impl RequestOrigin {
    /// Returns the projects to which the requester is limited.
    fn scope(self, report: &Report) -> Option<HostScope<'_>> {
        match self {
            Self::ThisHost => None,
            Self::OtherHost(peer) => HostScope::all(report).remove(peer.to_string().as_str()),
        }
    }
}

/// Message between the inspectors of two hosts. A question has a random number, which the answer
/// repeats.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum InspectorMessage {
    Question(u64, InspectRequest),
    Answer(u64, Value),
}

/// Handle for commands. Cheap to clone.
#[derive(Clone)]
pub struct Inspector(Arc<InspectorState>);

pub(crate) struct InspectorState {
    pub(crate) node: NodeHandle,
    pub(crate) host: HostHandle,
    pub(crate) forwarded: Forwarding,
    pub(crate) dns: Option<Dns>,
    report: Reporter,
    attachments: Attachments,
    /// Whether other hosts get flows, probes and the complete `doctor`.
    is_open: bool,
    recorder: mpsc::Sender<RecorderQuery>,
    waiting: Mutex<HashMap<(PeerName, u64), oneshot::Sender<Value>>>,
}

impl Inspector {
    /// Returns the handle, and the task that records aggregates and answers other hosts.
    pub fn new(
        node: &NodeHandle,
        host: &HostHandle,
        report: Reporter,
        InspectorSettings {
            name,
            is_open,
            attachments,
            forwarded,
            dns,
        }: InspectorSettings,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (recorder, queries) = mpsc::channel(MAX_ANSWERING);
        let node = node.clone();
        let host = host.clone();
        let waiting = Mutex::default();
        let inspector = Self(Arc::new(InspectorState {
            node,
            host,
            forwarded,
            dns,
            report,
            attachments,
            is_open,
            recorder,
            waiting,
        }));

        let own = inspector.clone();
        let task = async move {
            let recording = Recorder::new(&own.0, name).run(queries);
            tokio::join!(recording, own.receive());
        };

        (inspector, task)
    }

    /// Asks all hosts.
    ///
    /// # Errors
    /// If the daemon is stopping.
    pub async fn query_cluster(&self, wanted: Wanted) -> Result<ClusterView, RequestError> {
        serde_json::from_value(self.run(InspectRequest::ClusterQuery(wanted)).await?)
            .map_err(RequestError::internal)
    }

    /// Runs a probe on this host or another one.
    ///
    /// # Errors
    /// If the daemon is stopping, or the peer name is invalid.
    pub async fn run_probe(
        &self,
        RunProbe { peer, probe }: RunProbe,
    ) -> Result<Outcome, RequestError> {
        serde_json::from_value(self.run(InspectRequest::Probe(peer, probe)).await?)
            .map_err(RequestError::internal)
    }

    /// Returns the reply as a JSON value, in which all texts of other hosts have been made safe to
    /// print.
    async fn run(&self, request: InspectRequest) -> Result<Value, RequestError> {
        let reply =
            match &request {
                InspectRequest::ClusterQuery(wanted) => {
                    serde_json::to_value(self.gather_answers(*wanted).await?)
                }
                InspectRequest::Probe(peer, _) => match peer.parse().map_err(RequestError::bad)? {
                    own if own == self.0.host.config().name => {
                        return self.answer(request, RequestOrigin::ThisHost).await;
                    }
                    peer => {
                        let outcome = self.ask(peer, &request, SLOW_TIMEOUT).await;
                        serde_json::to_value(outcome.unwrap_or_else(|| {
                            Outcome::Failed(format!("it {}", Silence::NoAnswer))
                        }))
                    }
                },
            };

        let mut reply = reply.map_err(RequestError::internal)?;
        defuse(&mut reply);
        Ok(reply)
    }

    async fn gather_answers(&self, wanted: Wanted) -> Result<ClusterView, RequestError> {
        let (report, world) = self.state().await?;
        let own = describe::host(&report, &world);
        let mut silent = describe::others(&report, &own);

        let request = InspectRequest::ClusterQuery(wanted);
        let deadline = if wanted.doctor { SLOW_TIMEOUT } else { TIMEOUT };
        let reachable = silent.iter().filter(|host| host.why == Silence::NoAnswer);
        let window = Semaphore::new(WINDOW);
        let asked = reachable.map(async |other| {
            let answer = self.ask(other.peer.parse().ok()?, &request, deadline);
            let host: Host = in_window(&window, answer).await?;
            let peer = other.peer.clone();
            let name = other.name.clone();
            Some(Host { peer, name, ..host })
        });
        let (own, others) = tokio::join!(
            self.complete(own, &report, wanted, RequestOrigin::ThisHost),
            join_all(asked)
        );

        let mut hosts: Vec<_> = others.into_iter().flatten().collect();
        let scopes = HostScope::all(&report);
        for host in &mut hosts {
            if let Some(scope) = scopes.get(host.peer.as_str()) {
                scope.restrict(host);
            }
        }
        hosts.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        hosts.insert(0, own?);

        silent.retain(|other| hosts.iter().all(|host| host.peer != other.peer));
        for other in &mut silent {
            let mut links = hosts.iter().filter_map(|host| host.links.get(&other.peer));
            if links.any(|link| link.is_weave_net) {
                other.why = Silence::WeaveNet;
            }
        }

        disambiguate_names(&mut hosts, &mut silent);

        let mut elsewhere = describe::elsewhere(&report, &world, &silent);
        self.add_networks(&mut elsewhere);
        Ok(ClusterView {
            elsewhere,
            domain: report.dns.map(|dns| dns.domain).unwrap_or_default(),
            hosts,
            silent,
            kubernetes: self
                .0
                .host
                .config()
                .is_kubernetes
                .then_some(world.directory),
        })
    }

    /// Sends a request to another host. Returns `None` if no valid answer arrives in time.
    async fn ask<T: DeserializeOwned>(
        &self,
        peer: PeerName,
        request: &InspectRequest,
        deadline: Duration,
    ) -> Option<T> {
        let number = rand::random();
        let (sender, answer) = oneshot::channel();
        {
            let mut waiting = self.0.waiting.lock();
            waiting.retain(|_, sender| !sender.is_closed());
            waiting.insert((peer, number), sender);
        }

        self.send(peer, &InspectorMessage::Question(number, request.clone()))
            .await;
        serde_json::from_value(timeout(deadline, answer).await.ok()?.ok()?).ok()
    }

    async fn send(&self, to: PeerName, message: &InspectorMessage) {
        let bytes = weave_types::to_json(message).into_bytes();
        self.0.node.tell(NodeInput::Unicast(to, bytes)).await;
    }

    async fn receive(&self) {
        let mut unicasts = self.0.node.unicasts().await;
        let mut answering = JoinSet::new();

        while let Some((from, bytes)) = unicasts.recv().await {
            while answering.try_join_next().is_some() {}
            match serde_json::from_slice(&bytes) {
                Ok(InspectorMessage::Answer(number, value)) => {
                    let mut waiting = self.0.waiting.lock();
                    if let Some(requester) = waiting.remove(&(from, number)) {
                        requester.send_or_discard(value);
                    }
                }
                Ok(InspectorMessage::Question(number, request))
                    if answering.len() < MAX_ANSWERING =>
                {
                    let own = self.clone();
                    answering.spawn(timeout(SLOW_TIMEOUT, async move {
                        if own.knows_members().await
                            && let Ok(value) =
                                own.answer(request, RequestOrigin::OtherHost(from)).await
                        {
                            own.send(from, &InspectorMessage::Answer(number, value))
                                .await;
                        }
                    }));
                }
                _ => {
                    tracing::debug!(peer = %from, "ignored a query that is invalid or over the limit")
                }
            }
        }
    }

    async fn answer(
        &self,
        request: InspectRequest,
        requester: RequestOrigin,
    ) -> Result<Value, RequestError> {
        let answer = match request {
            InspectRequest::ClusterQuery(wanted) => {
                serde_json::to_value(shortened(self.describe(wanted, requester).await?))
            }
            InspectRequest::Probe(..) if !self.allows(requester) => {
                serde_json::to_value(Outcome::Failed(NOT_ALLOWED.to_owned()))
            }
            InspectRequest::Probe(_, probe) if let Test::OpenPath(peer) = probe.test => {
                self.0
                    .node
                    .tell(NodeInput::Path(PathInput::Demand(peer)))
                    .await;
                serde_json::to_value(Outcome::Opening)
            }
            InspectRequest::Probe(_, probe) => {
                let world = world(&self.0.node).await?;
                if !self.is_in_scope(requester, &world, probe.address).await? {
                    return serde_json::to_value(Outcome::Failed(OUT_OF_SCOPE.to_owned()))
                        .map_err(RequestError::internal);
                }

                let outcome = self.probe_here(world, probe, requester).await;
                serde_json::to_value(
                    outcome.unwrap_or_else(|error| Outcome::Failed(format!("{error:#}"))),
                )
            }
        };

        answer.map_err(RequestError::internal)
    }

    async fn probe_here(
        &self,
        world: World,
        probe: Probe,
        requester: RequestOrigin,
    ) -> anyhow::Result<Outcome> {
        if let Test::DryRunLookup(name) = &probe.test {
            let Some(result) = self.dry_run_lookup(&world, probe.address, name).await else {
                anyhow::bail!("no process tells how {} looks names up", probe.address);
            };
            return Ok(result.map_or_else(
                |error| Outcome::Unreachable(error.to_string()),
                Outcome::Found,
            ));
        }

        if let Test::Check(mut request) = probe.test {
            // Use the probe's address as the source, because the requester's scope was checked for
            // that one.
            request.from = probe.address.to_string();
            return Ok(Outcome::Checked(Box::new(
                self.check_here(world, request).await?,
            )));
        }

        let outcome = probe::run(self.0.host.netlink(), &world, probe.clone(), requester).await;
        if let Some((to, port)) = probe::destination(&probe.test) {
            let sender = world
                .port_of(probe.address)
                .map_or(ProbeSender::Host(probe.address), ProbeSender::Port);
            self.0
                .recorder
                .send_or_discard(RecorderQuery::Probed(sender, to, port))
                .await;
        }

        outcome
    }

    /// Returns whether the requester's scope, if it has one, includes the container with this
    /// address.
    async fn is_in_scope(
        &self,
        requester: RequestOrigin,
        world: &World,
        address: IpAddr,
    ) -> Result<bool, RequestError> {
        if requester == RequestOrigin::ThisHost {
            return Ok(true);
        }

        let report = (self.0.report)(ReportDetail::All).await?;
        Ok(requester.scope(&report).is_none_or(|scope| {
            world
                .workload(address)
                .is_some_and(|workload| scope.has(&workload.namespace))
        }))
    }

    /// Describes this host, as far as the requester may know it.
    async fn describe(
        &self,
        wanted: Wanted,
        requester: RequestOrigin,
    ) -> Result<Host, RequestError> {
        let (report, world) = self.state().await?;
        let own = describe::host(&report, &world);
        let Some(scope) = requester.scope(&report) else {
            return self.complete(own, &report, wanted, requester).await;
        };

        // A host with a limited scope gets no findings, as they may name any container.
        let mut own = self
            .complete(
                own,
                &report,
                Wanted {
                    doctor: false,
                    ..wanted
                },
                requester,
            )
            .await?;

        scope.restrict(&mut own);
        own.findings.clear();
        own.exported.clear();
        own.published.clear();
        own.gaps
            .extend(wanted.doctor.then(|| OUT_OF_SCOPE.to_owned()));
        Ok(own)
    }

    /// Returns whether this host's list of members is current. After a restore from a backup it may
    /// not be, and the host could mistake a revoked host for a member.
    async fn knows_members(&self) -> bool {
        let own = self.0.node.report(ReportDetail::Metrics).await;
        own.is_ok_and(|own| own.report.restore().is_none())
    }

    /// Returns whether the requester gets flows, probes and the complete `doctor`.
    fn allows(&self, requester: RequestOrigin) -> bool {
        requester == RequestOrigin::ThisHost || self.0.is_open
    }

    async fn state(&self) -> Result<(Report, World), RequestError> {
        Ok((
            (self.0.report)(ReportDetail::All).await?,
            world(&self.0.node).await?,
        ))
    }

    fn add_networks(&self, containers: &mut [Container]) {
        let table = self.0.node.networks();
        for container in containers {
            container.set_networks(&table);
        }
    }

    /// Adds the wanted parts to the description of this host.
    async fn complete(
        &self,
        mut host: Host,
        report: &Report,
        wanted: Wanted,
        requester: RequestOrigin,
    ) -> Result<Host, RequestError> {
        for attachment in (self.0.attachments)(wanted).await {
            describe::add_attachment(&mut host, attachment);
        }
        describe::mark_disconnected(&mut host, report);
        self.add_networks(&mut host.containers);

        if !self.allows(requester) {
            if wanted.doctor || wanted.flows.is_some() {
                host.gaps.push(NOT_ALLOWED.to_owned());
            }
            return Ok(host);
        }

        if wanted.doctor {
            match self.doctor().await {
                Ok(findings) => host.findings = findings,
                Err(error) => host.gaps.push(format!("{error:#}")),
            }
        }

        if wanted.flows.is_none() {
            return Ok(host);
        }
        if !matches!(&report.fast_datapath, Some(fast) if fast.program.loaded && fast.open_vswitch.is_none())
        {
            let why = "it counts nothing without the BPF programs of the fast path; other hosts count their ends";
            host.gaps.push(why.to_owned());
            return Ok(host);
        }

        let (answer, completed) = oneshot::channel();
        let query = RecorderQuery::Aggregates(wanted, Box::new(host), answer);
        self.0.recorder.send_or_discard(query).await;
        completed.await.map_err(|_| RequestError::Stopping)
    }

    /// Runs `weave doctor`, which looks at the host from outside the daemon.
    async fn doctor(&self) -> anyhow::Result<Vec<Finding>> {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .args(["--local", "doctor", "--json"])
            .kill_on_drop(true);
        let paths = &self.0.host.config().paths;
        command.envs([
            ("WEAVE_RUN_DIR", &paths.run_dir),
            ("WEAVE_DATA_DIR", &paths.data_dir),
            ("WEAVE_BPF_DIR", &paths.bpf_dir),
        ]);

        let output = timeout(SLOW_TIMEOUT - TIMEOUT, command.output()).await;
        let output = output.context("its 'weave doctor' hangs")??;
        let mut printed: Value =
            serde_json::from_slice(&output.stdout).context("its 'weave doctor' has failed")?;
        let findings = printed.get_mut("findings").map(Value::take);
        Ok(serde_json::from_value(findings.unwrap_or_default())?)
    }
}

/// Appends the peer name to each nickname that several hosts share, as cloned machines do, and
/// updates the host names in the containers to match.
fn disambiguate_names(hosts: &mut [Host], silent: &mut [Silent]) {
    let names: Vec<_> = hosts
        .iter()
        .map(|host| host.name.clone())
        .chain(silent.iter().map(|host| host.name.clone()))
        .collect();

    let answered = hosts.iter_mut().map(|host| (&mut host.name, &host.peer));
    for (name, peer) in answered.chain(silent.iter_mut().map(|host| (&mut host.name, &host.peer))) {
        if names.iter().filter(|other| *other == name).count() > 1 {
            *name = crate::resolve::with_peer(name, peer);
        }
    }

    for Host {
        name, containers, ..
    } in hosts
    {
        for container in containers {
            container.host.clone_from(name);
        }
    }
}

/// Runs `work` once `window` has a free permit. The permit is released after at most `WINDOW_TIME`,
/// so that slow hosts don't delay the others.
async fn in_window<T>(window: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let place = window.acquire().await;
    let early = timeout(WINDOW_TIME, &mut work).await;
    drop(place);

    match early {
        Ok(result) => result,
        Err(_) => work.await,
    }
}

/// Returns the containers and rules that network policy knows.
async fn world(node: &NodeHandle) -> Result<World, RequestError> {
    Ok(node.policy_view().await?.world)
}

/// Drops the least used aggregates until the description fits a message.
fn shortened(mut host: Host) -> Host {
    let all = host.aggregates.len();
    host.aggregates.sort_by_key(|aggregate| {
        std::cmp::Reverse(aggregate.connections.saturating_add(aggregate.bytes))
    });
    while !host.aggregates.is_empty()
        && serde_json::to_vec(&host).is_ok_and(|bytes| bytes.len() > MAX_MESSAGE - MAX_TEXT)
    {
        host.aggregates.truncate(host.aggregates.len() * 3 / 4);
    }

    let dropped = all - host.aggregates.len();
    let gap = format!("its {dropped} least used flows do not fit the answer: ask on that host");
    if dropped > 0 {
        host.gaps.push(gap);
    }
    host
}

/// Removes control characters and those that change the direction of text, and limits the length.
fn printable(text: &str) -> String {
    text.chars()
        .filter(|c| {
            !c.is_control() && !matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        })
        .take(MAX_TEXT)
        .collect()
}

/// Makes all strings in a JSON value safe to print on a terminal.
fn defuse(value: &mut Value) {
    match value {
        Value::String(text) => *text = printable(text),
        Value::Array(items) => items.iter_mut().for_each(defuse),
        Value::Object(fields) => {
            fields.retain(|key, _| *key == printable(key));
            fields.values_mut().for_each(defuse);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn answers_are_bounded_and_carry_no_escape_sequences() {
        let mut value = json!({"a": ["x\u{1b}[2J\n", {"\u{9b}": 1}], "b": "y".repeat(5000)});
        defuse(&mut value);
        assert_eq!(value, json!({"a": ["x[2J", {}], "b": "y".repeat(MAX_TEXT)}));

        let aggregates = (0..8000)
            .map(|port| crate::history::tests::aggregate("web", "db", port))
            .collect();
        let host = shortened(Host {
            aggregates,
            ..Host::default()
        });

        assert!(
            json!(host).to_string().len() < MAX_MESSAGE
                && host.aggregates.len() > 1000
                && host.gaps.len() == 1
        );
    }

    #[test]
    fn questions_and_answers_may_have_the_fields_of_later_versions() {
        let question = json!({"question": [1, {"cluster_query": {"doctor": true, "later": 1}}]});
        let question = serde_json::from_value(question);
        assert!(
            matches!(question, Ok(InspectorMessage::Question(1, InspectRequest::ClusterQuery(wanted))) if wanted.doctor)
        );

        let mut answer = json!(Host::default());
        answer["later"] = json!(1);
        assert!(serde_json::from_value::<Host>(answer).is_ok());
    }
}
