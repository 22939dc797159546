//! The steps of an update, and the plan for a running container (control.md 4.3, 4.7, 4.9).

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::engine::EngineState;
use crate::{EndpointId, ImageConfig, RuleProblem, SandboxObstacle, SavedContainer, StopSettings};

/// What a sandbox is told when its interfaces are closed.
const CUT_OFF: &str = "this container has the label weave.egress, but is on no weave network, so all its traffic is blocked: \
                       create it with --net=weave, or in Compose on a network from 'weave compose setup'";

/// Step of an update. Unless noted otherwise, its outcome is [`UpdateOutcome::Done`] or
/// [`UpdateOutcome::Failed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Describes the container. With `saved`, the engine's files are tried before its API.
    ///
    /// Has the outcome [`UpdateOutcome::Running`], [`UpdateOutcome::Stopped`],
    /// [`UpdateOutcome::Escaping`] or [`UpdateOutcome::Missing`].
    Inspect { saved: Option<SavedContainer> },
    /// Tells the node, which releases the addresses and names of a container that has ended.
    Report(ContainerStatus),
    /// Makes WeaveDNS forget the container's latest run as a client.
    EndRun,
    /// Deletes the record of a container that Docker has removed.
    Forget,

    /// Closes all interfaces of a container that has no interface of weave.
    CloseInterfaces,
    /// Writes this text to the log, and if possible to the container's standard error. Never fails.
    Explain(String),
    /// Tells WeaveDNS the container's project and networks, by which its queries are answered.
    DescribeDnsClient,
    /// Sets the container's restart policy to `no`.
    DisableRestarts,
    /// Creates or updates the interface of a container of the API proxy or of `weave attach`.
    Attach,
    /// Redirects the DNS queries of a sandbox with such an interface, because it must not reach
    /// Docker's server.
    ServeSandboxDns,
    /// Moves a veth that is still on Docker's bridge for a named network to the weave bridge.
    Adopt(EndpointId),
    /// Completes the container's hosts file.
    Configure,
    /// Redirects the container's DNS queries for as long as an endpoint exists, and lets WeaveDNS
    /// answer them.
    ServeDns(EndpointId),
    /// Gives the record of an endpoint its container's names, labels and limits.
    DescribeEndpoint(EndpointId),
    /// Confines the container to the addresses that Docker has recorded for it on
    /// `docker_gwbridge`.
    ConfineOnGatewayBridge,
    /// Checks that the engine's files say the same as its API, because starts depend on them.
    VerifyFiles {
        endpoint: EndpointId,
        data_roots: BTreeSet<PathBuf>,
    },

    /// After a failure, finds out whether the run that was inspected has ended.
    ///
    /// Has the outcome [`UpdateOutcome::Stopped`] if so, and [`UpdateOutcome::Done`] if it goes on.
    CheckRun,
    /// Kills the container. With `prevents_restart` its restart policy does not start it again.
    Kill { prevents_restart: bool },
}

/// State of a container, as far as addresses and names depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerStatus {
    Running,
    Stopped,
    Removed,
}

/// Result of an [`UpdateStep`].
#[derive(Clone, Debug)]
pub enum UpdateOutcome {
    Done,
    Failed(UpdateFailure),
    Running(Box<RunningContainer>),
    Stopped,
    /// The container is a sandbox on no network of weave, and Docker is about to restart it.
    Escaping,
    Missing,
}

/// Failure of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateFailure {
    pub kind: FailureKind,
    /// Text for the user.
    pub reason: String,
}

/// Cause of a [`UpdateFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Docker describes no container during a slow start, or during its own shutdown.
    EngineSilent,
    /// The container waits for an interface that it cannot get.
    Stranded,
    Other,
}

/// Running container, as an inspection has found it.
#[derive(Clone, Debug, Default)]
pub struct RunningContainer {
    pub name: String,
    /// Main process. It tells one run from the next.
    pub pid: u32,
    /// The engine's directory for this container.
    pub directory: Option<PathBuf>,
    pub image: Option<ImageConfig>,
    pub stop: StopSettings,
    /// Whether it is paused, or has a health check that it has not passed.
    pub is_unready: bool,
    /// Whether it has the label `weave.egress`.
    pub is_sandbox: bool,
    /// Why it must not run, if it is a sandbox.
    pub obstacle: Option<SandboxObstacle>,
    /// Whether it was created through the API proxy, so that its command waits for an interface.
    pub waits_for_weave: bool,
    /// Whether Docker may restart it when it exits.
    pub has_restart_policy: bool,
    /// `None` if the process has just ended, or runs on another host.
    pub network: Option<ContainerNetwork>,
}

/// Network of a running container.
#[derive(Clone, Debug, Default)]
pub struct ContainerNetwork {
    /// Its endpoints that have an interface of weave, or are in `unadopted`.
    pub endpoints: Vec<EndpointId>,
    /// Its endpoints on named networks whose veths are still on Docker's bridge, as after a crash
    /// of the daemon.
    pub unadopted: Vec<EndpointId>,
    /// Whether Docker lists an endpoint on a network of weave whose interface is gone.
    pub has_lost_endpoint: bool,
    /// Whether it is connected to any Docker network but `none`.
    pub has_docker_network: bool,
    /// Whether the API proxy or `weave attach` has attached it, in this run or an earlier one.
    pub has_attachment: bool,
    /// Whether it has a guard, but no interface of weave any more.
    pub has_abandoned_guard: bool,
    /// Whether it is a sandbox without a guard.
    pub is_unguarded_sandbox: bool,
}

/// What follows from the inspection of a running container.
pub(crate) struct ContainerAssessment<'a> {
    container: &'a RunningContainer,
    network: &'a ContainerNetwork,
    /// Whether the interfaces of this run have yet to be closed.
    pub(crate) needs_closing: bool,
}

impl<'a> ContainerAssessment<'a> {
    /// `saved` describes the container before this inspection.
    pub(crate) fn new(
        container: &'a RunningContainer,
        network: &'a ContainerNetwork,
        saved: &SavedContainer,
    ) -> Self {
        // Docker doesn't call weave when it starts a container that is only on other networks. A
        // container with rules must not get out by being disconnected and started again.
        let runs_without_weave =
            network.endpoints.is_empty() && !network.has_attachment && !container.waits_for_weave;
        let has_left = runs_without_weave && saved.passes_restriction_to(container.pid);

        // That includes a sandbox without any network, so that an interface which Docker adds later
        // is closed from the start.
        let is_open_sandbox = network.is_unguarded_sandbox && network.endpoints.is_empty();
        let needs_closing = container.obstacle.is_none() && (has_left || is_open_sandbox);

        Self {
            container,
            network,
            needs_closing,
        }
    }

    fn has_endpoints(&self) -> bool {
        !self.network.endpoints.is_empty()
    }

    /// Returns whether the container has to have rules, but has no interface of weave.
    pub(crate) fn is_cut_off(&self) -> bool {
        let Self {
            container, network, ..
        } = self;

        if self.has_endpoints() {
            return false;
        }

        let gets_attached = network.has_attachment || container.waits_for_weave;
        if container.is_sandbox {
            return !gets_attached && network.has_docker_network;
        }

        self.needs_closing || network.has_abandoned_guard
    }

    /// Returns what `weave doctor` has to say about the container's rules.
    pub(crate) fn problem(&self) -> Option<RuleProblem> {
        let Self {
            container, network, ..
        } = self;
        let name = container.name.clone();

        if let Some(obstacle) = container.obstacle.clone() {
            Some(RuleProblem::SandboxStopped(name, obstacle))
        } else if self.is_cut_off() && !container.is_sandbox {
            Some(RuleProblem::CutOff(name))
        } else if network.has_lost_endpoint {
            Some(RuleProblem::InterfaceLost(name))
        } else if self.is_cut_off() {
            Some(RuleProblem::SandboxCutOff(name))
        } else {
            None
        }
    }

    /// Returns the steps that bring the container up to date.
    pub(crate) fn plan(&self, engine: &EngineState) -> Vec<UpdateStep> {
        let Self {
            container, network, ..
        } = self;

        if let Some(obstacle) = &container.obstacle {
            return self.plan_to_stop(obstacle, engine);
        }

        let mut plan = Vec::new();

        if self.needs_closing {
            plan.push(UpdateStep::CloseInterfaces);
        }

        if self.needs_closing && matches!(self.problem(), Some(RuleProblem::SandboxCutOff(_))) {
            plan.push(UpdateStep::Explain(CUT_OFF.to_owned()));
        }

        plan.push(UpdateStep::Report(ContainerStatus::Running));
        plan.push(UpdateStep::DescribeDnsClient);

        if self.could_escape_by_restart() {
            plan.push(UpdateStep::DisableRestarts);
        }

        if container.waits_for_weave || network.has_attachment {
            plan.push(UpdateStep::Attach);

            if container.is_sandbox && !self.has_endpoints() {
                plan.push(UpdateStep::ServeSandboxDns);
            }
        }

        plan.extend(self.plan_for_endpoints(engine));
        plan
    }

    fn plan_to_stop(&self, obstacle: &SandboxObstacle, engine: &EngineState) -> Vec<UpdateStep> {
        let mut plan = Vec::new();

        // The kill must not wait for a silent API. The next run is then inspected again.
        if self.container.has_restart_policy && engine.is_connected {
            plan.push(UpdateStep::DisableRestarts);
        }

        plan.push(UpdateStep::Explain(obstacle.to_string()));
        plan.push(UpdateStep::Kill {
            prevents_restart: false,
        });
        plan
    }

    /// Returns whether a sandbox could get a start on its other networks, without weave, just by
    /// exiting.
    fn could_escape_by_restart(&self) -> bool {
        let Self {
            container, network, ..
        } = self;

        container.is_sandbox
            && !self.has_endpoints()
            && !network.has_lost_endpoint
            && container.has_restart_policy
            && network.has_docker_network
            && !container.waits_for_weave
    }

    fn plan_for_endpoints(&self, engine: &EngineState) -> Vec<UpdateStep> {
        let Some(first) = self.network.endpoints.first() else {
            return Vec::new();
        };
        let mut plan: Vec<UpdateStep> = self
            .network
            .unadopted
            .iter()
            .cloned()
            .map(UpdateStep::Adopt)
            .collect();

        // The steps that need the API are left out while it is silent. Each container is updated
        // again when it answers.
        if engine.is_connected {
            plan.push(UpdateStep::Configure);
        }

        for endpoint in &self.network.endpoints {
            plan.push(UpdateStep::ServeDns(endpoint.clone()));
            plan.push(UpdateStep::DescribeEndpoint(endpoint.clone()));
        }

        if engine.is_connected {
            plan.push(UpdateStep::ConfineOnGatewayBridge);
        }

        if engine.is_connected && !engine.is_verified {
            plan.push(UpdateStep::VerifyFiles {
                endpoint: first.clone(),
                data_roots: engine.data_roots.clone(),
            });
        }

        plan
    }
}
