//! Short chaos test: random actions on a cluster, then checks that it recovers. `cargo xtask soak
//! --only chaos` and `--only packaged` run the long versions.

use std::io::Write as _;
use std::time::Duration;

use weave_tests::chaos::Chaos;
use weave_tests::chaos::installed;
use weave_tests::chaos::packaged::PackagedChaos;

/// Default seed: it leads to 28 actions of 20 kinds.
const DEFAULT_SEED: u64 = 61392;

/// The environment variable `WEAVE_CHAOS_SEED` selects another seed.
fn seed() -> u64 {
    let chosen = std::env::var("WEAVE_CHAOS_SEED").ok();
    chosen
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(DEFAULT_SEED)
}

#[test]
#[ignore = "needs root, dpkg"]
fn clients_live_through_the_faults_of_a_packaged_daemon() {
    let seed = seed();
    let chaos = PackagedChaos {
        seed,
        time: Duration::ZERO,
        strict: false,
        replay: format!("WEAVE_CHAOS_SEED={seed} cargo xtask test chaos"),
    };

    installed::plan().test("packaged", |lab| {
        let events = chaos.run(lab)?;
        let _ignored = write!(std::io::stderr(), "{events}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn cluster_recovers_from_random_actions() {
    let seed = seed();
    let chaos = Chaos {
        seed,
        hosts: 5,
        time: Duration::from_secs(27),
        replay: format!("WEAVE_CHAOS_SEED={seed} cargo xtask test chaos"),
    };

    chaos.plan().test("chaos", |lab| {
        let summary = chaos.run(lab)?;
        // `eprintln!` cannot be used, because the test harness hides its output.
        let _ignored = writeln!(std::io::stderr(), "{summary}");
        Ok(())
    });
}
