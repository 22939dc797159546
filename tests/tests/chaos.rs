//! Short chaos test: random actions on a cluster, then checks that it recovers. `cargo xtask soak --only chaos` runs
//! the long version.

use std::io::Write as _;
use std::time::Duration;

use weave_tests::chaos::Chaos;

/// Default seed: it leads to 28 actions of 20 kinds.
const DEFAULT_SEED: u64 = 61392;

/// The environment variable `WEAVE_CHAOS_SEED` selects another seed.
#[test]
fn cluster_recovers_from_random_actions() {
    let chosen = std::env::var("WEAVE_CHAOS_SEED").ok();
    let seed = chosen.and_then(|seed| seed.parse().ok()).unwrap_or(DEFAULT_SEED);
    let chaos = Chaos {
        seed,
        hosts: 5,
        time: Duration::from_secs(27),
        // A busy machine loses pings without any fault, so losses do not fail the test.
        strict: false,
        replay: format!("WEAVE_CHAOS_SEED={seed} cargo xtask test chaos"),
    };
    chaos.plan().test("chaos", |lab| {
        let summary = chaos.run(lab)?;
        // `eprintln!` cannot be used, because the test harness hides its output.
        let _ignored = writeln!(std::io::stderr(), "{summary}");
        Ok(())
    });
}
