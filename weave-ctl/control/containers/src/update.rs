//! The steps of an update, and the plan for a running container (control.md 4.3, 4.7, 4.9).
//!
//! An update begins by inspecting the container, which yields a `RunningContainer`.
//! `ContainerAssessment` decides from that whether the container must be cut off or stopped, and
//! returns the `UpdateStep`s that bring its interfaces and names up to date.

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
    Inspect {
        saved: Option<SavedContainer>,
        /// Settings of the container's image, if known. They never change, but the engine forgets them
        /// when the image is rebuilt.
        image: Option<ImageConfig>,
    },
    /// Reports the container's status to the node, which releases its addresses and names if it has
    /// ended.
    Report(ContainerStatus),
    /// Makes WeaveDNS forget the container as a DNS client.
    EndRun,
    /// Deletes the record of a container that Docker has removed.
    Forget,

    /// Closes all interfaces of a container that has no interface of weave.
    CloseInterfaces,
    /// Writes this text to the log, and if possible to the container's standard error. Never fails.
    Explain(String),
    /// Tells WeaveDNS the container's project and networks, which determine the answers that it
    /// gets.
    DescribeDnsClient,
    /// Sets the container's restart policy to `no`.
    DisableRestarts,
    /// Creates or updates the interface of a container of the API proxy or of `weave attach`.
    Attach,
    /// Redirects the DNS queries of a sandbox that was attached by the API proxy or by `weave
    /// attach`. Docker's own DNS server would let it bypass its rules.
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
    /// Checks that the engine's files agree with its API, because weave relies on them to identify
    /// starting containers.
    VerifyFiles {
        endpoint: EndpointId,
        data_roots: BTreeSet<PathBuf>,
    },

    /// After a failure, checks whether the inspected container has exited in the meantime.
    ///
    /// The outcome is [`UpdateOutcome::Stopped`] if it has, and [`UpdateOutcome::Done`] if it is
    /// still running.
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
    /// The container is a sandbox on no weave network, and Docker is about to restart it, which
    /// would let it run without its rules.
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
    /// Docker does not answer, as happens during a slow container start or during its own shutdown.
    EngineSilent,
    /// The container waits for an interface that it cannot get.
    Stranded,
    Other,
}

/// Running container, as an inspection has found it.
#[derive(Clone, Debug, Default)]
pub struct RunningContainer {
    pub name: String,
    /// PID of the main process, which distinguishes one run of the container from the next.
    pub pid: u32,
    /// The engine's directory for this container.
    pub directory: Option<PathBuf>,
    pub image: Option<ImageConfig>,
    /// Whether its labels grant nothing, because the engine has not described its image.
    pub lacks_image: bool,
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
    /// The container's endpoints that have a weave interface, and those that are listed in
    /// `unadopted`.
    pub endpoints: Vec<EndpointId>,
    /// The container's endpoints on named networks whose veths were never moved from Docker's
    /// bridge to weave's, for example because the daemon crashed.
    pub unadopted: Vec<EndpointId>,
    /// Whether Docker lists an endpoint on a network of weave whose interface is gone.
    pub has_lost_endpoint: bool,
    /// Whether it is connected to any Docker network but `none`.
    pub has_docker_network: bool,
    /// Whether the API proxy or `weave attach` has attached it, in this run or an earlier one.
    pub has_attachment: bool,
    /// Whether the container still has the nftables table that blocks unfiltered interfaces, but no
    /// weave interface.
    pub has_abandoned_guard: bool,
    /// Whether the container has the label `weave.egress`, but not the nftables table that blocks
    /// unfiltered interfaces.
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
        // A container with rules must not escape them by being disconnected from weave and
        // restarted. Docker doesn't call weave for such a start, so detect it here.
        let runs_without_weave =
            network.endpoints.is_empty() && !network.has_attachment && !container.waits_for_weave;
        let has_left = runs_without_weave && saved.passes_restriction_to(container.pid);

        // Also close a sandbox that has no network at all, so that any interface that Docker adds
        // later is blocked from the start.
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

    /// Returns whether the container needs network rules, but has no weave interface on which to
    /// enforce them.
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
        } else if network.has_lost_endpoint {
            Some(RuleProblem::InterfaceLost(name))
        } else if self.is_cut_off() && !container.is_sandbox {
            Some(RuleProblem::CutOff(name))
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

        // Skip this step if the API is unavailable, so that it doesn't delay the kill. If Docker
        // then restarts the container, it is inspected and killed again.
        if self.container.has_restart_policy && engine.is_connected {
            plan.push(UpdateStep::DisableRestarts);
        }

        plan.push(UpdateStep::Explain(obstacle.to_string()));
        plan.push(UpdateStep::Kill {
            prevents_restart: false,
        });
        plan
    }

    /// Returns whether a sandbox could escape its rules just by exiting, because Docker would
    /// restart it on its other networks without calling weave.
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

        // Skip the steps that need the API while it is unavailable. Every container is updated
        // again once it answers.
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
