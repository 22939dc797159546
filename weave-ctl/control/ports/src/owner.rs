//! The state machine.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    AttemptId, AttemptOutcome, ClosedPortReason, Occupant, PortAction, PortId, PortObservation,
    PortRequest, RuleStep, RulesInForce, StepResult,
};

/// Rules of a port of the weave bridge. Policy comes last, because it needs to know all of the
/// container's ports.
const RULES: [RuleStep; 5] = [
    RuleStep::Bandwidth,
    RuleStep::Sources,
    RuleStep::Isolation,
    RuleStep::SecondaryPorts,
    RuleStep::Policy,
];

/// Entry in the plan of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Enforce(RuleStep),
    LiftGuard,
    Open,
}

/// Attempt to enforce the rules of a port, and to open it. A port may have several at a time, so
/// that new labels never wait for an attempt without them.
struct Attempt {
    port: PortId,
    occupant: Occupant,
    /// Stage in progress; `None` while the host is not ready.
    current: Option<Stage>,
    plan: VecDeque<Stage>,
}

/// State of a port of the weave bridge.
#[derive(Clone, Copy, Default)]
struct PortState {
    observation: PortObservation,
    /// Whether this daemon has enforced the labels of the port's container.
    is_described: bool,
}

/// Owner of the ports of one host's containers.
#[derive(Default)]
pub struct PortOwner {
    is_ready: bool,
    ports: BTreeMap<PortId, PortState>,
    attempts: BTreeMap<AttemptId, Attempt>,
    attempts_begun: u64,
    actions: VecDeque<PortAction>,
}

impl PortOwner {
    /// Returns the next thing to do.
    pub fn next_action(&mut self) -> Option<PortAction> {
        self.actions.pop_front()
    }

    /// Returns whether [`Self::set_ready`] has been called.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Lets the attempts begin. Call this once the host knows its networks and its lease, and has
    /// observed all ports with that knowledge.
    pub fn set_ready(&mut self) {
        if std::mem::replace(&mut self.is_ready, true) {
            return;
        }

        let waiting: Vec<_> = self.attempts.keys().copied().collect();
        for id in waiting {
            self.advance(id);
        }
    }

    /// Handles the state of a port. Returns the attempt that repairs it, if it needs a new one.
    pub fn observe(&mut self, port: PortId, observation: PortObservation) -> Option<AttemptId> {
        self.record(port, observation);

        // An unfinished port has never had its rules, and only its runtime knows them.
        let needs_repair = observation.has_fault
            && !observation.is_unfinished
            && observation.barrier.is_none()
            && self.attempts.values().all(|attempt| attempt.port != port);

        needs_repair.then(|| self.begin(port, Occupant::Unknown, &RULES, false))
    }

    /// Begins an attempt for a port of the weave bridge.
    pub fn request(&mut self, request: PortRequest) -> AttemptId {
        let PortRequest { port, occupant, .. } = request;

        self.record(port, request.observation);
        self.begin(port, occupant, &RULES, request.may_have_guard)
    }

    /// Begins an attempt for a port of `docker_gwbridge`. Docker has opened that port already, so a
    /// failure closes it.
    pub fn confine(&mut self, port: PortId) -> AttemptId {
        self.begin(port, Occupant::Unknown, &[RuleStep::Confinement], false)
    }

    /// Handles the result of an attempt's latest action.
    pub fn step_finished(&mut self, id: AttemptId, result: StepResult) {
        let Some(attempt) = self.attempts.get(&id) else {
            return;
        };
        let (port, occupant) = (attempt.port, attempt.occupant);

        match (attempt.current, result) {
            (None, _) => {}
            (Some(Stage::Enforce(RuleStep::Confinement)), StepResult::Failed) => {
                let close = PortAction::Close(port, ClosedPortReason::NoFilters);
                self.actions.push_back(close);
                self.end(id, AttemptOutcome::Failed);
            }
            // A guard that stays only blocks more than it has to.
            (Some(Stage::LiftGuard), _) => self.advance(id),
            (Some(_), StepResult::Failed) => self.end(id, AttemptOutcome::Failed),

            (Some(Stage::Enforce(step)), StepResult::Done) => {
                if let (RuleStep::Policy, Some(state)) = (step, self.ports.get_mut(&port)) {
                    state.is_described |= occupant == Occupant::Described;
                }
                self.advance(id);
            }
            (Some(Stage::Open), StepResult::Done) => self.end(id, AttemptOutcome::Open),
        }
    }

    /// Forgets the ports that no longer exist, and ends their attempts.
    pub fn retain(&mut self, exists: impl Fn(PortId) -> bool) {
        self.ports.retain(|port, _| exists(*port));

        for (id, _) in self
            .attempts
            .extract_if(.., |_, attempt| !exists(attempt.port))
        {
            self.actions
                .push_back(PortAction::End(id, AttemptOutcome::Gone));
        }
    }

    fn record(&mut self, port: PortId, observation: PortObservation) {
        self.ports.entry(port).or_default().observation = observation;

        if let Some(reason) = observation.barrier
            && observation.is_up
        {
            self.actions.push_back(PortAction::Close(port, reason));
        }
    }

    fn begin(
        &mut self,
        port: PortId,
        occupant: Occupant,
        rules: &[RuleStep],
        may_have_guard: bool,
    ) -> AttemptId {
        // The guard goes first, so that it drops none of the container's first packets.
        let mut plan: VecDeque<_> = rules.iter().copied().map(Stage::Enforce).collect();
        plan.extend(may_have_guard.then_some(Stage::LiftGuard));
        plan.push_back(Stage::Open);

        self.attempts_begun += 1;
        let id = AttemptId(self.attempts_begun);
        let attempt = Attempt {
            port,
            occupant,
            current: None,
            plan,
        };
        self.attempts.insert(id, attempt);

        if self.is_ready {
            self.advance(id);
        }
        id
    }

    /// Begins the next stage of an attempt whose earlier stages have succeeded.
    fn advance(&mut self, id: AttemptId) {
        let Some(attempt) = self.attempts.get_mut(&id) else {
            return;
        };
        attempt.current = attempt.plan.pop_front();

        let port = attempt.port;
        let state = self.ports.get(&port).copied().unwrap_or_default();
        let lacks_labels = state.observation.is_unfinished
            && !state.is_described
            && attempt.occupant != Occupant::Expected;

        let action = match (attempt.current, state.observation.barrier) {
            (None, _) => return,
            (Some(Stage::Enforce(step)), _) => PortAction::Enforce {
                attempt: id,
                port,
                step,
            },
            (Some(Stage::LiftGuard), _) if !state.is_described => return self.advance(id),
            (Some(Stage::LiftGuard), _) => PortAction::LiftGuard(RulesInForce::new(port, id)),
            (Some(Stage::Open), _) if lacks_labels => {
                return self.end(id, AttemptOutcome::Undescribed);
            }
            (Some(Stage::Open), Some(reason)) => {
                return self.end(id, AttemptOutcome::Barred(reason));
            }
            (Some(Stage::Open), None) => PortAction::Open(RulesInForce::new(port, id)),
        };

        self.actions.push_back(action);
    }

    fn end(&mut self, id: AttemptId, outcome: AttemptOutcome) {
        self.attempts.remove(&id);
        self.actions.push_back(PortAction::End(id, outcome));
    }
}
