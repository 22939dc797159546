//! Carries out what the [`PortOwner`] decides about containers' ports.
//!
//! `Admissions` tells the owner of requests and of the state of each port, and runs its actions
//! against the kernel. The steps that wait for network policy run in tasks of their own, so that
//! the worker never waits for the node.

mod open;
pub(crate) mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use weave_container_net::container_guard;
use weave_container_net::gwbridge::Confinement;
use weave_host_net::bridge::is_port;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::{bandwidth, bridge_check};
use weave_netlink::NetError;
use weave_netlink::link::Link;
use weave_node::RequestError;
use weave_os::channel::SendOrDiscard as _;
use weave_ports::{
    AttemptId, AttemptOutcome, ClosedPortReason, PortAction, PortId, PortObservation, PortOwner,
    PortRequest, RuleStep, RulesInForce, StepResult,
};
use weave_process::problems::ContainerFeature;

use self::open::PortHome;
use self::request::{Admission, AdmissionError, AdmissionResult};
use crate::overlays::Overlays;
use crate::ports::Ports;
use crate::repairs::Repairs;
use crate::secondary::SecondaryPorts;
use crate::shared::SharedHost;

const UNDESCRIBED: &str = "the container's labels are unknown, so its new interface stays down";

const CONNECTION: ContainerFeature = ContainerFeature {
    effect: "the container is disconnected, because weave cannot tell which rules apply to it",
    advice: "check that Docker answers, or attach the container again with its --label",
};

/// The parts of the worker that the steps change.
pub(crate) struct AdmissionContext<'a> {
    pub(crate) host: &'a Arc<SharedHost>,
    pub(crate) overlays: &'a mut Overlays,
    pub(crate) ports: &'a mut Ports,
    pub(crate) secondary: &'a mut SecondaryPorts,
}

/// Input and results of one attempt.
#[derive(Default)]
struct AttemptJob {
    admission: Admission,
    /// `None` unless the port is one of `docker_gwbridge`.
    confinement: Option<Confinement>,
    /// `None` for a repair, for which nobody waits.
    answer: Option<oneshot::Sender<AdmissionResult>>,
    /// Fault of the port, if the attempt repairs a change by another program.
    fault: Option<String>,
    warnings: Vec<String>,
    error: Option<AdmissionError>,
}

/// Step that has ended in a task of its own.
pub(crate) struct FinishedStep(AttemptId, AdmissionResult);

/// The owner of the ports, with its attempts in progress.
#[derive(Default)]
pub(crate) struct Admissions {
    owner: PortOwner,
    jobs: BTreeMap<AttemptId, AttemptJob>,
    tasks: JoinSet<FinishedStep>,
    /// Ports that weave itself has disconnected, so that opening them is no repair.
    closed: BTreeSet<u32>,
    /// Finished repairs. Those that overlap are recorded together.
    repairs: Repairs,
}

impl AdmissionContext<'_> {
    fn observe(&mut self, port: &Link, has_fault: bool) -> PortObservation {
        PortObservation {
            is_up: port.up,
            has_fault,
            is_unfinished: port.is_unfinished(),
            barrier: self.ports.barrier(self.overlays, port),
        }
    }

    /// Reads a port from the kernel, because an attempt may have waited since its request.
    async fn link(&self, port: PortId) -> Result<Link, NetError> {
        let found = self.host.nl.link_by_index(port.0).await?;
        found.ok_or(NetError::NotAttached)
    }
}

impl Admissions {
    /// Takes over the ports that `weave reset` has left without a bridge.
    pub(crate) fn inherit(&mut self, links: &[Link]) {
        let unplugged = links
            .iter()
            .filter(|link| is_port(&link.name) && link.master.is_none());
        self.closed.extend(unplugged.map(|link| link.index));
    }

    /// Handles a request for a port of the weave bridge.
    pub(crate) async fn admit(
        &mut self,
        context: &mut AdmissionContext<'_>,
        admission: Admission,
        answer: oneshot::Sender<AdmissionResult>,
    ) -> Result<(), NetError> {
        let port = PortId(admission.port);
        let link = match context.link(port).await {
            Ok(link) => link,
            Err(error) => {
                answer.send_or_discard(Err(error.into()));
                return Ok(());
            }
        };

        let attempt = self.owner.request(PortRequest {
            port,
            observation: context.observe(&link, !link.up),
            occupant: admission.occupant(),
            may_have_guard: !admission.namespaces.is_empty(),
        });
        let job = AttemptJob {
            admission,
            answer: Some(answer),
            ..AttemptJob::default()
        };
        self.jobs.insert(attempt, job);

        self.run(context).await
    }

    /// Handles a request for a port of `docker_gwbridge`.
    pub(crate) async fn confine(
        &mut self,
        context: &mut AdmissionContext<'_>,
        confinement: Confinement,
        answer: oneshot::Sender<AdmissionResult>,
    ) -> Result<(), NetError> {
        let port = confinement.port().index;
        let job = AttemptJob {
            admission: Admission::of(port),
            confinement: Some(confinement),
            answer: Some(answer),
            ..AttemptJob::default()
        };
        self.jobs.insert(self.owner.confine(PortId(port)), job);

        self.run(context).await
    }

    /// Returns whether the attempts wait for a [`Self::review`] that could now let them begin.
    pub(crate) fn awaits_review(&self, ports: &Ports) -> bool {
        !self.owner.is_ready() && ports.knows_barriers()
    }

    /// Tells the owner the state of all ports, which closes some and begins to repair others.
    /// `links` are all interfaces of the host. Without a bridge, nothing is repaired.
    pub(crate) async fn review(
        &mut self,
        context: &mut AdmissionContext<'_>,
        bridge: Option<&Link>,
        links: &[Link],
    ) -> Result<(), NetError> {
        let alive: BTreeSet<u32> = links.iter().map(|link| link.index).collect();
        self.owner.retain(|port| alive.contains(&port.0));
        self.closed.retain(|port| alive.contains(port));

        for link in links {
            if !context.ports.includes(link, bridge) {
                continue;
            }

            let fault =
                bridge.and_then(|bridge| bridge_check::port_fault(Some(link), bridge, None));
            let observation = context.observe(link, fault.is_some());
            if observation.barrier.is_some() {
                self.closed.insert(link.index);
            }

            if let Some(attempt) = self.owner.observe(PortId(link.index), observation) {
                let job = AttemptJob {
                    admission: Admission::of(link.index),
                    fault: fault.map(|fault| format!("{} {fault}", link.name)),
                    ..AttemptJob::default()
                };
                self.jobs.insert(attempt, job);
            }
        }

        if context.ports.knows_barriers() {
            self.owner.set_ready();
        }
        self.run(context).await
    }

    /// Handles the deletion of any interface.
    pub(crate) async fn on_deleted(
        &mut self,
        context: &mut AdmissionContext<'_>,
        ifindex: u32,
    ) -> Result<(), NetError> {
        self.owner.retain(|port| port.0 != ifindex);
        self.run(context).await
    }

    /// Waits until a step ends in its task; `None` if there is none. Cancel-safe.
    pub(crate) async fn next_finished(&mut self) -> Option<FinishedStep> {
        match self.tasks.join_next().await? {
            Ok(finished) => Some(finished),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime shuts down.
            Err(_) => None,
        }
    }

    /// Continues the attempt of a step from [`Self::next_finished`].
    pub(crate) async fn on_finished(
        &mut self,
        context: &mut AdmissionContext<'_>,
        FinishedStep(attempt, result): FinishedStep,
    ) -> Result<(), NetError> {
        self.finish_step(attempt, result);
        self.run(context).await
    }

    /// Carries out the owner's actions until all attempts wait. Fails if a port could not be closed.
    async fn run(&mut self, context: &mut AdmissionContext<'_>) -> Result<(), NetError> {
        let mut closed = Ok(());

        while let Some(action) = self.owner.next_action() {
            tracing::trace!(?action, "admission of a port");

            match action {
                PortAction::Enforce {
                    attempt,
                    port,
                    step,
                } => {
                    let result = self.enforce(context, attempt, port, step).await;
                    if let Some(result) = result.transpose() {
                        self.finish_step(attempt, result);
                    }
                }
                PortAction::LiftGuard(proof) => self.lift_guard(context.host, proof),
                PortAction::Open(proof) => {
                    let attempt = proof.attempt();
                    let result = self.open(context, proof).await;
                    self.finish_step(attempt, result);
                }
                PortAction::Close(port, reason) => {
                    closed = closed.and(close(context.host, port, reason).await);
                }
                PortAction::End(attempt, outcome) => self.end(attempt, outcome),
            }
        }

        if !self.repairs.is_empty() && self.jobs.values().all(|job| job.fault.is_none()) {
            let repairs = std::mem::take(&mut self.repairs);
            context.host.repairs.record(&repairs);
        }
        closed
    }

    /// Runs one step, and returns its warnings; `None` if it goes on in a task.
    async fn enforce(
        &mut self,
        context: &mut AdmissionContext<'_>,
        attempt: AttemptId,
        port: PortId,
        step: RuleStep,
    ) -> Result<Option<Vec<String>>, AdmissionError> {
        let host = context.host;
        let job = self.jobs.get_mut(&attempt).ok_or(NetError::NotAttached)?;
        let admission = &mut job.admission;

        match step {
            RuleStep::Bandwidth => {
                if let Some(limits) = admission.limits {
                    bandwidth::set(&host.nl, &context.link(port).await?, limits).await?;
                }
            }
            RuleStep::Sources => {
                let link = context.link(port).await?;
                let checked = context.ports.update(host, context.overlays, &link).await;
                checked.map_err(|error| {
                    RequestError::Internal(format!(
                        "cannot check the container's source addresses: {error}"
                    ))
                })?;
            }
            RuleStep::Isolation => {
                let isolation = &mut context.ports.isolation;
                let isolated = isolation.confirm(host, context.overlays, port.0);
                isolated.map_err(|error| RequestError::BadRequest(format!("{error:#}")))?;
            }
            RuleStep::SecondaryPorts => {
                let link = context.link(port).await?;
                let pending = std::mem::take(&mut admission.pending);
                context
                    .secondary
                    .admit(host, context.overlays, &link, pending)
                    .await?;
            }
            RuleStep::Policy => {
                let (node, labelling) = (host.node.clone(), admission.labelling.take());
                self.tasks.spawn(async move {
                    let enforced = node.admit_port(port.0, labelling).await;
                    FinishedStep(attempt, enforced.map_err(Into::into))
                });
                return Ok(None);
            }
            RuleStep::Confinement => {
                let confinement = job.confinement.as_ref().ok_or(NetError::NotAttached)?;
                confinement.install().await?;
            }
        }

        Ok(Some(Vec::new()))
    }

    fn lift_guard(&mut self, host: &Arc<SharedHost>, proof: RulesInForce) {
        let Some(job) = self.jobs.get_mut(&proof.attempt()) else {
            return;
        };
        let (host, namespaces) = (Arc::clone(host), job.admission.namespaces.clone());

        self.tasks.spawn(async move {
            // The container works with its guard too, so a failure only goes to `doctor`.
            if let Err(error) = host.policy.lift_guard(&proof, &namespaces).await {
                container_guard::FEATURE.record_at(proof.port().0, Err(error));
            }
            FinishedStep(proof.attempt(), Ok(Vec::new()))
        });
    }

    async fn open(
        &mut self,
        context: &AdmissionContext<'_>,
        proof: RulesInForce,
    ) -> AdmissionResult {
        let port = proof.port().0;
        let job = self.jobs.get_mut(&proof.attempt());
        let job = job.ok_or(NetError::NotAttached)?;

        let home = match job.confinement {
            Some(_) => PortHome::Docker,
            None => PortHome::Weave {
                bridge: &context.host.config.options.weave_bridge,
                hairpin: context.ports.has_hairpin(port),
            },
        };
        let fault = open::open(&context.host.nl, proof, home).await?;

        if self.closed.remove(&port) || fault.is_none() {
            job.fault = None;
        }
        Ok(Vec::new())
    }

    fn finish_step(&mut self, attempt: AttemptId, result: AdmissionResult) {
        let Some(job) = self.jobs.get_mut(&attempt) else {
            return;
        };

        match result {
            Ok(warnings) => {
                job.warnings.extend(warnings);
                self.owner.step_finished(attempt, StepResult::Done);
            }
            Err(error) => {
                job.error = Some(error);
                self.owner.step_finished(attempt, StepResult::Failed);
            }
        }
    }

    fn end(&mut self, attempt: AttemptId, outcome: AttemptOutcome) {
        let Some(mut job) = self.jobs.remove(&attempt) else {
            return;
        };
        let port = job.admission.port;

        let result = match outcome {
            AttemptOutcome::Open => {
                CONNECTION.record_at(port, Ok::<_, NetError>(()));
                Ok(job.warnings)
            }
            AttemptOutcome::Barred(reason) => {
                self.closed.insert(port);
                job.fault = None;
                job.warnings
                    .push(format!("the container stays disconnected while {reason}"));
                Ok(job.warnings)
            }
            AttemptOutcome::Undescribed => {
                let error = RequestError::bad(UNDESCRIBED);
                CONNECTION.record_at(port, Err(&error));
                Err(error.into())
            }
            AttemptOutcome::Failed | AttemptOutcome::Gone => {
                Err(job.error.unwrap_or(NetError::NotAttached.into()))
            }
        };

        if let Some(fault) = job.fault
            && !result.as_ref().is_err_and(AdmissionError::is_gone)
        {
            self.repairs
                .add("container", fault, result.as_ref().map(drop));
        }
        if let Some(answer) = job.answer {
            answer.send_or_discard(result);
        }
    }
}

async fn close(host: &SharedHost, port: PortId, reason: ClosedPortReason) -> Result<(), NetError> {
    let Some(link) = host.nl.link_by_index(port.0).await? else {
        return Ok(());
    };

    tracing::warn!(port = %link.name, %reason, "closing a port");
    host.nl.set_down(&link).await
}
