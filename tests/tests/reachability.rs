//! Short reachability test: random configurations, compared with a reference model. `cargo xtask soak --only
//! reachability` runs the long version.

use std::io::Write as _;

use weave_tests::reachability::{self, Summary};

/// The first has CNI, host keys, a host without the fast path, and masqueraded connections to a container's `eth0`. The second has
/// Docker, a password, routes and a sandbox.
const DEFAULT_SEEDS: &str = "17,16";

/// The environment variable `WEAVE_REACHABILITY_SEEDS` selects other seeds, separated by commas.
#[test]
#[ignore = "needs root"]
fn only_what_the_model_allows_is_reachable() {
    let seeds = std::env::var("WEAVE_REACHABILITY_SEEDS").unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    let mut summary = Summary::default();
    for seed in seeds.split(',') {
        reachability::plan().test("reach", |lab| reachability::run(lab, seed.parse()?, &mut summary));
    }
    // `eprintln!` cannot be used, because the test harness hides its output.
    let _ignored = writeln!(std::io::stderr(), "{summary}");
}
