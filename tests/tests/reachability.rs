//! Short reachability test: random configurations, compared with a reference model. `cargo xtask
//! soak --only reachability` runs the long version.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::{Result, ensure};
use weave_tests::reachability::Feature::{
    self, Cni, Docker0, Export, Import, Member, Migrated, NoFastPath, Password, PluginBesideExpose,
    Policy, Route, Sandbox, ScopeBlocks, ScopeRefuses, TrustedFastPath,
};
use weave_tests::reachability::{self, ReachabilitySummary};

/// A seed, and the features for which it was chosen.
struct ChosenSeed {
    seed: u64,
    features: &'static [Feature],
}

const MEMBER: ChosenSeed = ChosenSeed {
    seed: 1796,
    features: &[
        Member,
        Migrated,
        TrustedFastPath,
        PluginBesideExpose,
        Docker0,
        Sandbox,
        Policy,
        Export,
    ],
};
const SCOPED_MEMBER: ChosenSeed = ChosenSeed {
    seed: 791,
    features: &[ScopeBlocks, ScopeRefuses, Cni, Export, Import],
};
const PASSWORD: ChosenSeed = ChosenSeed {
    seed: 1030,
    features: &[Password, Migrated, NoFastPath, Cni, Docker0, Policy, Route],
};

fn run(seed: u64) {
    let mut summary = ReachabilitySummary::default();
    let name = format!("reach{seed}");
    reachability::plan().test(&name, |lab| reachability::run(lab, seed, &mut summary));
    // `eprintln!` cannot be used, because the test harness hides its output.
    let _ignored = writeln!(std::io::stderr(), "seed {seed}: {summary}");
}

/// The environment variable `WEAVE_REACHABILITY_SEEDS` gives this test other seeds, separated by
/// commas.
#[test]
#[ignore = "needs root"]
fn a_member_with_dockers_plugin_and_expose_follows_the_model() -> Result<()> {
    let seeds =
        std::env::var("WEAVE_REACHABILITY_SEEDS").unwrap_or_else(|_| MEMBER.seed.to_string());
    for seed in seeds.split(',') {
        run(seed.parse()?);
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_member_with_a_scope_follows_the_model() {
    run(SCOPED_MEMBER.seed);
}

#[test]
#[ignore = "needs root"]
fn a_cluster_with_a_password_follows_the_model() {
    run(PASSWORD.seed);
}

mod tests {
    use super::*;

    #[test]
    fn the_seeds_draw_what_they_were_chosen_for() -> Result<()> {
        for ChosenSeed { seed, features } in [MEMBER, SCOPED_MEMBER, PASSWORD] {
            let wanted: BTreeSet<_> = features.iter().copied().collect();
            let drawn = reachability::coverage(seed)?;
            let missing: Vec<_> = wanted.difference(&drawn).collect();
            ensure!(
                missing.is_empty(),
                "seed {seed} no longer draws {missing:?}: look for another with `reachability::coverage`"
            );
        }
        Ok(())
    }
}
