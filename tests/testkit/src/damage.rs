//! Deterministic fuzzing: feeds randomly damaged inputs to a parser, which must not panic.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const ROUNDS: usize = 4000;

/// Calls `target` with each sample, then with damaged copies. The damage is the same in each run.
pub fn run(target: fn(&[u8]), samples: &[Vec<u8>]) {
    assert!(!samples.is_empty());
    samples.iter().for_each(|sample| target(sample));

    let mut rng = SmallRng::seed_from_u64(6783);
    for round in 0..ROUNDS {
        let mut data = samples[round % samples.len()].clone();
        for _ in 0..rng.random_range(1..4) {
            damage(&mut data, &mut rng);
        }
        target(&data);
    }
}

/// Changes, inserts, repeats or truncates bytes at a random position.
pub fn damage(data: &mut Vec<u8>, rng: &mut SmallRng) {
    if data.is_empty() {
        return data.push(rng.random());
    }

    let at = rng.random_range(0..data.len());
    match rng.random_range(0..6) {
        0 => data[at] = rng.random(),
        1 => data[at] ^= 1 << rng.random_range(0..8),
        2 => data[at] = [0, 1, 0x7f, 0x80, 0xf8, 0xff][rng.random_range(0..6)],
        3 => data.truncate(at),
        4 => data.insert(at, rng.random()),
        _ => {
            let end = rng.random_range(at..data.len());
            let piece = data[at..end].to_vec();
            let to = rng.random_range(0..data.len());
            data.splice(to..to, piece);
        }
    }
}
