//! Random sequences.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::panic::catch_unwind;

use weave_deploy_sim::report::{Coverage, Trace};
use weave_deploy_sim::run;
use weave_deploy_sim::script::{Operation, calm};

const SEEDS_VARIABLE: &str = "WEAVE_DEPLOY_SEEDS";
const USUAL_SEEDS: RangeInclusive<u64> = 1..=1000;

/// What the usual seeds must come across, so that they don't pass for lack of trying.
const EXPECTED: &[(&str, &str)] = &[
    ("success", "Up Rollback Down Pull"),
    ("preview", "Up Rollback Down"),
    ("recovery", "Up Rollback Down Pull"),
    (
        "failure",
        "Unchanged Incomplete Stuck Ailing Undone NotUndone",
    ),
    (
        "refusal",
        "Behind IgnoredOverride LostSettings OtherProject SecondCopy NetworkChanged",
    ),
    (
        "refusal",
        "DroppedServer Partitioned OtherMachine DataOnAbsentServer OutdatedCopy",
    ),
    ("refusal", "DataLoss Downgrade Conflict UntrackedBesideData"),
    ("refusal", "ImageRemoved ShareLost NoEarlierRelease NotKept"),
    (
        "loss",
        "Elsewhere LeftBehind OnFormer Split Unmounted Unseen",
    ),
    (
        "incident",
        "CutSsh Interrupt CutPower FillDisk Prune Replace StepClock MoveTag Stop",
    ),
    (
        "incident",
        "LoseLedger LoseRecords RestoreRecords GoAway Partition Recover Revoke",
    ),
    ("incident", "Write Hotfix"),
    (
        "trouble",
        "Broken Disconnected DiskFull NoRoomForImage ImageMissing",
    ),
    (
        "step",
        "Supply WriteFiles Fence Drain StartBeside RemoveNetworks RemoveVolumes Forget",
    ),
    ("step", "Hold HandOver Inherit Unlist Pause"),
];

fn chosen_seeds() -> Option<RangeInclusive<u64>> {
    let text = std::env::var(SEEDS_VARIABLE).ok()?;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let parse = |number: &str| number.parse().expect("the seeds have the form A-B");

    Some(parse(first)..=parse(last))
}

#[test]
fn no_sequence_breaks_a_rule_of_deployment() {
    let mut coverage = Coverage::default();
    let mut failed = Vec::new();

    for seed in chosen_seeds().unwrap_or(USUAL_SEEDS) {
        let simulation = catch_unwind(|| run(seed, Trace::default()))
            .unwrap_or_else(|_| panic!("{SEEDS_VARIABLE}={seed} panics"));

        if let Some(violation) = simulation.oracle.violation() {
            println!("seed {seed}: {:?}: {}", violation.rule, violation.text);
            failed.push(seed);
        }
        coverage.add(simulation.coverage);
    }

    if let Some(seed) = failed.first() {
        let simulation = run(*seed, Trace::kept());
        panic!(
            "{} seeds fail. The first is {SEEDS_VARIABLE}={seed}:\n{}{:?}",
            failed.len(),
            simulation.trace,
            simulation.oracle.violation()
        );
    }

    println!("{:#?}", coverage.0);
    for (group, kinds) in EXPECTED.iter().filter(|_| chosen_seeds().is_none()) {
        for key in kinds
            .split_whitespace()
            .map(|kind| format!("{group} {kind}"))
        {
            assert!(coverage.0.contains_key(&key), "no seed has the {key}");
        }
    }
}

#[test]
fn deployments_with_the_same_seed_are_identical() {
    for seed in 1..=10 {
        let [one, other] = [(); 2].map(|()| run(seed, Trace::kept()));

        assert_eq!(one.trace, other.trace, "seed {seed}");
        assert_eq!(
            one.coverage,
            run(seed, Trace::default()).coverage,
            "seed {seed}"
        );
    }
}

#[test]
fn calm_scripts_are_repeatable_and_have_all_outcomes() {
    let mut outcomes = BTreeSet::new();

    for seed in 1..=30 {
        let script = calm(seed).unwrap();
        assert_eq!(script, calm(seed).unwrap());

        for operation in script {
            if let Operation::Command(command) = operation {
                outcomes.insert((command.arguments[0].clone(), command.succeeds));
            }
        }
    }

    // Only `down` never fails.
    assert_eq!(outcomes.len(), 5, "{outcomes:?}");
}

/// A change of the generator gives these seeds other sequences. Then run 100,000, and list those that fail.
#[test]
fn rare_sequences_keep_the_rules() {
    let seeds = [
        (
            21_660,
            "a service gains a replica in the middle of its move",
        ),
        (25_299, "a rollback follows an interrupted move"),
        (40_986, "a rollback borrows a share with other modes"),
        (52_929, "a rollback keeps an image, but not its data"),
        (53_081, "what ran before the first release is forgotten"),
        (54_624, "an anonymous volume loses its container"),
        (57_186, "a move fails after an interrupted one"),
        (62_835, "a service of unknown version has moved"),
        (67_936, "two shares differ only in their replicas"),
        (70_839, "a new replica fails under --keep"),
        (
            71_002,
            "a server goes away while a rollback moves a service from it",
        ),
        (
            74_619,
            "data is on a revoked server, and its service on an absent one",
        ),
        (
            75_216,
            "an undo removes a service that an interrupted command has started",
        ),
        (
            75_217,
            "an interrupted upgrade is followed by a broken release",
        ),
        (79_136, "a downgrade on another server is interrupted"),
        (
            81_334,
            "a tool upgrades a service in the middle of its move",
        ),
        (88_399, "a service of unknown version is down"),
        (
            89_612,
            "a builder is pruned while another builds without it",
        ),
        (94_162, "a share is lost while its containers change"),
        (96_714, "the only share has another number of replicas"),
        (97_720, "an old ledger is restored during a command"),
        (
            99_120,
            "each server gets a new service while the other is away",
        ),
    ];

    for (seed, situation) in seeds {
        let simulation = run(seed, Trace::kept());

        assert_eq!(
            simulation.oracle.violation(),
            None,
            "{situation}:\n{}",
            simulation.trace
        );
    }
}
