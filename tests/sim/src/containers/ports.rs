//! Model of the reconciler around the real [`PortOwner`]. Each of its actions is a step of its own,
//! which changes one piece of the kernel's state, and may fail or be cut short by a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt as _;
use weave_ports::{
    AttemptId, AttemptOutcome, ClosedPortReason, Occupant, PortAction, PortId, PortObservation,
    PortOwner, PortRequest, RuleStep, StepResult,
};

use super::daemon::StepWork;
use super::engine::{Container, Port};
use super::{Host, ScheduledEvent};

/// Interval at which the reconciler looks at all ports.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);

/// The owner of the ports, and the requests that wait for it.
#[derive(Default)]
pub(super) struct Admissions {
    owner: PortOwner,
    /// Attempt for which each step waits, by the step's number.
    awaited: BTreeMap<u64, AttemptId>,
    /// Attempts that bring a container's labels.
    with_labels: BTreeSet<AttemptId>,
    outcomes: BTreeMap<AttemptId, AttemptOutcome>,
    /// Why all ports must be down, as of the last review.
    barrier: Option<ClosedPortReason>,
    /// Attempts that were allowed to open their port, and have yet to do it.
    opening: BTreeSet<AttemptId>,
}

/// Change of the kernel that the owner has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) enum PortChange {
    Enforce(RuleStep),
    LiftGuard,
    Open,
}

fn observe(port: &Port, barrier: Option<ClosedPortReason>) -> PortObservation {
    PortObservation {
        is_up: port.is_up,
        has_fault: !port.is_up,
        is_unfinished: port.is_unfinished,
        barrier,
    }
}

impl Admissions {
    /// Returns whether the step with this number has made its request.
    pub(super) fn is_awaited_by(&self, step: u64) -> bool {
        self.awaited.contains_key(&step)
    }
}

impl Host {
    fn admissions(&mut self) -> &mut Admissions {
        &mut self.daemon().admissions
    }

    /// Returns the index of the container behind a port of the weave bridge.
    pub(super) fn index_behind(&self, id: PortId) -> Option<usize> {
        self.containers.iter().position(|container| {
            container
                .port()
                .is_some_and(|port| port.id == id && port.is_on_weave())
        })
    }

    /// Returns whether the running daemon knows that the host has no lease.
    pub(super) fn must_ports_be_closed(&self) -> bool {
        self.daemon
            .as_ref()
            .is_some_and(|daemon| daemon.admissions.barrier.is_some())
    }

    /// Tells the owner the state of all ports, as the reconciler does from its start on.
    pub(super) fn review_ports(&mut self) {
        // The reconciler opens a port in the same turn in which it is told to.
        if !self.admissions().opening.is_empty() {
            return self.schedule(
                Duration::from_millis(1),
                ScheduledEvent::Review(self.daemon_number),
            );
        }

        let barrier = (!self.has_lease).then_some(ClosedPortReason::NoLease);
        self.admissions().barrier = barrier;

        let ports: BTreeMap<_, _> = self
            .containers
            .iter()
            .filter_map(Container::port)
            .filter(|port| port.is_on_weave())
            .map(|port| (port.id, observe(port, barrier)))
            .collect();

        let owner = &mut self.admissions().owner;
        owner.retain(|port| ports.contains_key(&port));
        for (port, observation) in ports {
            owner.observe(port, observation);
        }
        owner.set_ready();

        self.begin_port_actions();
        self.schedule(REVIEW_INTERVAL, ScheduledEvent::Review(self.daemon_number));
    }

    /// Asks for the ports whose attachment the previous daemon has not finished, as
    /// `weave-endpoints` does.
    pub(super) fn recover_ports(&mut self) {
        let unfinished: Vec<_> = self
            .containers
            .iter()
            .filter_map(Container::port)
            .filter(|port| port.is_unfinished)
            .map(|port| port.id)
            .collect();

        for port in unfinished {
            self.begin(StepWork::RecoverPort(port));
        }
    }

    /// Has the port of a container opened for the running step, and then finishes it. Returns
    /// whether that has succeeded; `None` while the step has to wait.
    pub(super) fn admit(&mut self, index: usize, occupant: Occupant) -> Option<bool> {
        let step = self.running_step;

        let Some(&attempt) = self.admissions().awaited.get(&step) else {
            let barrier = self.admissions().barrier;
            let port = self.containers[index].port()?;
            let request = PortRequest {
                port: port.id,
                observation: observe(port, barrier),
                occupant,
                may_have_guard: true,
            };

            let admissions = self.admissions();
            let attempt = admissions.owner.request(request);
            admissions.awaited.insert(step, attempt);
            if occupant == Occupant::Described {
                admissions.with_labels.insert(attempt);
            }

            self.begin_port_actions();
            return None;
        };

        let is_open = self.admissions().outcomes.remove(&attempt)? == AttemptOutcome::Open;
        self.containers[index].port_mut()?.is_unfinished &= !is_open;
        Some(is_open)
    }

    fn begin_port_actions(&mut self) {
        while let Some(action) = self.admissions().owner.next_action() {
            self.log(format_args!("  -> {action:?}"));

            let (attempt, port, change) = match action {
                PortAction::Enforce {
                    attempt,
                    port,
                    step,
                } => (attempt, port, PortChange::Enforce(step)),
                PortAction::LiftGuard(proof) => {
                    (proof.attempt(), proof.port(), PortChange::LiftGuard)
                }
                PortAction::Open(proof) => {
                    self.admissions().opening.insert(proof.attempt());
                    (proof.attempt(), proof.port(), PortChange::Open)
                }
                PortAction::Close(port, _) => {
                    let index = self.index_behind(port).unwrap();
                    self.containers[index].port_mut().unwrap().is_up = false;
                    continue;
                }
                PortAction::End(attempt, outcome) => {
                    self.admissions().outcomes.insert(attempt, outcome);
                    continue;
                }
            };

            self.begin(StepWork::Port(attempt, port, change));
        }
    }

    /// Makes one change of the kernel, unless it fails.
    pub(super) fn change_port(
        &mut self,
        attempt: AttemptId,
        port: PortId,
        change: PortChange,
    ) -> StepResult {
        // An attempt has many steps, and some have to get through.
        let fails = self.rng.random_bool(self.faults.failed_step / 4.0);
        let Some(index) = self.index_behind(port).filter(|_| !fails) else {
            return StepResult::Failed;
        };

        let has_labels = self.admissions().with_labels.contains(&attempt);
        let port = self.containers[index].port_mut().unwrap();

        match change {
            PortChange::Enforce(RuleStep::Sources) => port.has_source_check = true,
            PortChange::Enforce(RuleStep::Isolation) => port.has_isolation = true,
            PortChange::Enforce(RuleStep::Bandwidth) => port.has_bandwidth_limit = true,
            PortChange::Enforce(RuleStep::Policy) => {
                port.is_labelled |= has_labels;
                self.attach_filters();

                let has_rules = self.has_rules();
                let run = self.containers[index].run.as_mut().unwrap();
                run.is_other_filtered |= has_rules && run.has_other_interface;
            }
            PortChange::Enforce(RuleStep::SecondaryPorts | RuleStep::Confinement) => {}
            PortChange::LiftGuard => self.lift_guard(index),
            PortChange::Open => port.is_up = true,
        }

        StepResult::Done
    }

    pub(super) fn on_port_changed(&mut self, attempt: AttemptId, result: StepResult) {
        self.admissions().opening.remove(&attempt);
        self.admissions().owner.step_finished(attempt, result);
        self.begin_port_actions();
    }

    /// Gives a policy filter to each port that network policy has been told of, if there are rules.
    pub(super) fn attach_filters(&mut self) {
        let has_rules = self.has_rules();

        for port in self.containers.iter_mut().filter_map(Container::port_mut) {
            port.has_filter |= has_rules && port.has_source_check;
        }
    }

    /// Removes a container's guard unless the rules restrict it, as far as they know its labels.
    fn lift_guard(&mut self, index: usize) {
        let container = &self.containers[index];
        let is_restricted = if container.is_labelled() {
            container.is_sandbox || (container.is_selected && self.has_policy)
        } else {
            self.has_rules()
        };

        let run = self.containers[index].run.as_mut().unwrap();
        run.has_guard &= is_restricted;
        run.needs_protection &= is_restricted;
    }
}
