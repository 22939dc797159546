//! Sequences that the simulation in `tests/sim` does not generate.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::{
    ContainerChange, ContainerId, ContainerNetwork, ContainerTracker, FailureKind,
    RunningContainer, TrackerAction, TrackerConfig, TrackerEvent, UpdateFailure, UpdateOutcome,
    UpdateStep,
};

/// Finishes each requested step with the outcome that `respond` gives, and returns those steps.
fn run_steps(
    tracker: &mut ContainerTracker,
    now: Duration,
    respond: impl Fn(&UpdateStep) -> UpdateOutcome,
) -> Vec<UpdateStep> {
    let mut steps = Vec::new();

    while let Some((container, step)) = tracker.take_actions().into_iter().find_map(as_update) {
        let outcome = respond(&step);
        tracker.handle(now, TrackerEvent::UpdateStepFinished { container, outcome });
        steps.push(step);
    }
    steps
}

fn as_update(action: TrackerAction) -> Option<(ContainerId, UpdateStep)> {
    match action {
        TrackerAction::Update { container, step } => Some((container, step)),
        _ => None,
    }
}

/// Returns a tracker that has just learnt of the start of a container, at time zero.
fn tracker_with_started_container() -> ContainerTracker {
    let config = TrackerConfig {
        follows_engine: true,
        epoch: Duration::ZERO,
    };
    let start = Duration::ZERO;
    let mut tracker = ContainerTracker::new(start, config, Default::default());
    let running = BTreeSet::new();
    tracker.handle(start, TrackerEvent::EngineConnected { running });

    let id = ContainerId::new("web");
    let change = ContainerChange::Started;
    tracker.handle(start, TrackerEvent::Container { id, change });
    tracker
}

#[test]
fn restarts_are_disabled_although_docker_refuses_while_the_sandbox_exits() {
    let start = Duration::ZERO;
    let mut tracker = tracker_with_started_container();
    run_steps(&mut tracker, start, |step| match step {
        UpdateStep::Inspect { .. } => UpdateOutcome::Escaping,
        UpdateStep::DisableRestarts => UpdateOutcome::Failed(UpdateFailure {
            kind: FailureKind::Other,
            reason: "cannot update a stopped container".to_owned(),
        }),
        UpdateStep::CheckRun => UpdateOutcome::Stopped,
        _ => UpdateOutcome::Done,
    });

    let later = Duration::from_secs(60);
    tracker.handle(later, TrackerEvent::Timeout);
    let steps = run_steps(&mut tracker, later, |step| match step {
        UpdateStep::Inspect { .. } => UpdateOutcome::Stopped,
        _ => UpdateOutcome::Done,
    });

    assert!(steps.contains(&UpdateStep::DisableRestarts), "{steps:?}");
}

#[test]
fn a_container_is_inspected_again_until_its_image_is_known() {
    let mut tracker = tracker_with_started_container();

    let mut inspections = Vec::new();
    for (minute, lacks_image) in [(0, true), (1, true), (2, false), (3, false)] {
        let now = Duration::from_mins(minute);
        tracker.handle(now, TrackerEvent::Timeout);

        let steps = run_steps(&mut tracker, now, |step| match step {
            UpdateStep::Inspect { .. } => UpdateOutcome::Running(Box::new(RunningContainer {
                lacks_image,
                network: Some(ContainerNetwork::default()),
                ..RunningContainer::default()
            })),
            _ => UpdateOutcome::Done,
        });
        inspections.push(matches!(steps.first(), Some(UpdateStep::Inspect { .. })));
    }

    assert_eq!(inspections, [true, true, true, false]);
}
