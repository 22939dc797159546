//! Short attack on a cluster without a password, by a machine that is not a peer. `cargo xtask soak --hostile` runs the
//! long version.

use std::io::Write as _;
use std::time::Duration;

use weave_tests::hostile::Hostile;

#[test]
fn cluster_recovers_from_an_attack() {
    let hostile = Hostile {
        seed: 1,
        time: Duration::from_secs(10),
    };
    Hostile::plan().test("stranger", |lab| {
        let summary = hostile.run(lab)?;
        // `eprintln!` cannot be used, because the test harness hides its output.
        let _ignored = writeln!(std::io::stderr(), "{summary}");
        Ok(())
    });
}
