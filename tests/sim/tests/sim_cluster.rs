//! Simulation of the control planes of many peers on an unreliable network, with a few seeds.
//! `cargo xtask sim` runs larger simulations, and `cargo xtask soak` further seeds.

use weave_sim::{Options, run};

#[test]
fn all_peers_agree_in_the_end() {
    for seed in 0..2 {
        println!("{}", run(&Options::small(seed)));
    }
}

#[test]
fn runs_with_the_same_seed_are_identical() {
    let options = Options {
        peers: 6,
        ..Options::small(9)
    };
    assert_eq!(run(&options), run(&options));
}
