//! Short reachability test: random configurations, compared with a reference model. `cargo xtask soak --only
//! reachability` runs the long version.

use std::io::Write as _;

use weave_tests::reachability::{self, Summary};

/// The first has CNI, a route, host keys and a host without the fast path; the second has Docker and a password.
const DEFAULT_SEEDS: &str = "1,16";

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
