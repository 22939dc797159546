use super::*;

const PORT: PortId = PortId(7);

const DOWN: PortObservation = PortObservation {
    is_up: false,
    has_fault: true,
    is_unfinished: false,
    barrier: None,
};
const NEW: PortObservation = PortObservation {
    is_unfinished: true,
    ..DOWN
};
const UP: PortObservation = PortObservation {
    is_up: true,
    has_fault: false,
    ..DOWN
};

/// An action without its attempt and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    Rule(RuleStep),
    LiftGuard,
    Open,
    Close(ClosedPortReason),
    End(AttemptOutcome),
}

const RULES: [Seen; 5] = [
    Seen::Rule(RuleStep::Bandwidth),
    Seen::Rule(RuleStep::Sources),
    Seen::Rule(RuleStep::Isolation),
    Seen::Rule(RuleStep::SecondaryPorts),
    Seen::Rule(RuleStep::Policy),
];
const OPENED: [Seen; 2] = [Seen::Open, Seen::End(AttemptOutcome::Open)];

fn ready() -> PortOwner {
    let mut owner = PortOwner::default();
    owner.set_ready();
    owner
}

fn request(owner: &mut PortOwner, observation: PortObservation, occupant: Occupant) -> AttemptId {
    owner.request(PortRequest {
        port: PORT,
        observation,
        occupant,
        may_have_guard: true,
    })
}

/// Carries out all actions, of which only `failing` fails.
fn run(owner: &mut PortOwner, failing: Option<Seen>) -> Vec<Seen> {
    let mut all = Vec::new();

    while let Some(action) = owner.next_action() {
        let (seen, attempt) = match action {
            PortAction::Enforce { attempt, step, .. } => (Seen::Rule(step), Some(attempt)),
            PortAction::LiftGuard(proof) => (Seen::LiftGuard, Some(proof.attempt())),
            PortAction::Open(proof) => (Seen::Open, Some(proof.attempt())),
            PortAction::Close(_, reason) => (Seen::Close(reason), None),
            PortAction::End(_, outcome) => (Seen::End(outcome), None),
        };
        all.push(seen);

        match attempt {
            Some(id) if failing == Some(seen) => owner.step_finished(id, StepResult::Failed),
            Some(id) => owner.step_finished(id, StepResult::Done),
            None => {}
        }
    }

    all
}

#[test]
fn a_port_opens_after_all_its_rules() {
    let mut owner = ready();
    request(&mut owner, NEW, Occupant::Described);

    let expected = [&RULES[..], &[Seen::LiftGuard], &OPENED].concat();
    assert_eq!(run(&mut owner, None), expected);
}

#[test]
fn the_failure_of_any_rule_keeps_the_port_down_and_the_guard_in_place() {
    for (position, rule) in RULES.into_iter().enumerate() {
        let expected = [&RULES[..=position], &[Seen::End(AttemptOutcome::Failed)]].concat();
        let mut owner = ready();

        request(&mut owner, NEW, Occupant::Described);
        assert_eq!(run(&mut owner, Some(rule)), expected, "request");

        owner.observe(PORT, DOWN);
        assert_eq!(run(&mut owner, Some(rule)), expected, "repair");
    }
}

#[test]
fn a_repair_takes_the_steps_of_a_request_once_the_host_is_ready() {
    let mut owner = PortOwner::default();
    assert_eq!(owner.observe(PORT, UP), None);
    assert!(owner.observe(PORT, DOWN).is_some());
    assert_eq!(owner.observe(PORT, DOWN), None, "one repair at a time");
    assert_eq!(run(&mut owner, None), []);

    owner.set_ready();
    assert_eq!(run(&mut owner, None), [&RULES[..], &OPENED].concat());
}

#[test]
fn an_unfinished_port_waits_for_its_labels() {
    let mut owner = ready();
    assert_eq!(owner.observe(PORT, NEW), None);

    // Labels count only once they are enforced.
    request(&mut owner, NEW, Occupant::Described);
    run(&mut owner, Some(Seen::Rule(RuleStep::Policy)));

    request(&mut owner, NEW, Occupant::Unknown);
    let expected = [&RULES[..], &[Seen::End(AttemptOutcome::Undescribed)]].concat();
    assert_eq!(run(&mut owner, None), expected);
}

#[test]
fn a_guard_stays_until_the_labels_are_known() {
    let mut owner = ready();
    let without_lift = [&RULES[..], &OPENED].concat();

    request(&mut owner, NEW, Occupant::Expected);
    assert_eq!(run(&mut owner, None), without_lift);
    request(&mut owner, UP, Occupant::Unknown);
    assert_eq!(run(&mut owner, None), without_lift);

    for occupant in [Occupant::Described, Occupant::Unknown] {
        request(&mut owner, UP, occupant);
        assert!(run(&mut owner, None).contains(&Seen::LiftGuard));
    }
}

#[test]
fn a_barrier_closes_a_port_and_overtakes_an_attempt() {
    let reason = ClosedPortReason::NoLease;
    let barred = |observation| PortObservation {
        barrier: Some(reason),
        ..observation
    };

    // Closing doesn't wait for the host.
    let mut owner = PortOwner::default();
    owner.observe(PORT, barred(UP));
    assert_eq!(run(&mut owner, None), [Seen::Close(reason)]);

    owner.set_ready();
    assert_eq!(owner.observe(PORT, barred(DOWN)), None);

    owner.observe(PORT, DOWN);
    owner.observe(PORT, barred(DOWN));
    let expected = [&RULES[..], &[Seen::End(AttemptOutcome::Barred(reason))]].concat();
    assert_eq!(run(&mut owner, None), expected);
}

#[test]
fn a_port_of_the_gateway_bridge_is_down_while_it_has_no_filters() {
    let confinement = Seen::Rule(RuleStep::Confinement);
    let mut owner = ready();

    owner.confine(PORT);
    let closed = [
        confinement,
        Seen::Close(ClosedPortReason::NoFilters),
        Seen::End(AttemptOutcome::Failed),
    ];
    assert_eq!(run(&mut owner, Some(confinement)), closed);

    owner.confine(PORT);
    assert_eq!(
        run(&mut owner, None),
        [&[confinement][..], &OPENED].concat()
    );
}

#[test]
fn the_deletion_of_a_port_ends_its_attempts() {
    let mut owner = ready();
    request(&mut owner, NEW, Occupant::Described);
    owner.retain(|_| false);

    assert_eq!(
        run(&mut owner, None),
        [RULES[0], Seen::End(AttemptOutcome::Gone)]
    );
}
