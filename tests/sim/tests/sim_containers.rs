//! The life cycle of Docker's containers, under lost events, a silent API, failed steps and
//! crashes.

use weave_sim::containers;

/// `WEAVE_SIM_SEED` repeats one run, and prints all that happens in it.
#[test]
fn containers_are_safe_from_their_first_packet_until_their_removal() {
    if let Ok(seed) = std::env::var("WEAVE_SIM_SEED") {
        containers::run(seed.parse().unwrap(), true).unwrap();
        return;
    }

    for seed in 0..10_000 {
        if let Err(error) = containers::run(seed, false) {
            panic!("{error:#}; to repeat: WEAVE_SIM_SEED={seed} cargo xtask test sim_containers");
        }
    }
}

#[test]
fn no_port_opens_without_its_rules_wherever_the_daemon_crashes() {
    for seed in 0..10 {
        for step in 0..400 {
            if let Err(error) = containers::run_with_crash(seed, step) {
                panic!("seed {seed}, crash at step {step}: {error:#}");
            }
        }
    }
}
