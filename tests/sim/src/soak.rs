//! Long test that simulates clusters with many seeds.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::options::Options;
use super::scenarios::run;

/// Peers in every tenth cluster, which are too many for a full mesh. One run of `cargo xtask sim
/// --peers 100` takes longer than the whole soak.
const LARGE_CLUSTER: usize = 40;

/// Simulates clusters for the given time, starting with the seed `first`. Every tenth cluster is
/// larger. Returns a summary. The error contains the command that repeats the failed run; the
/// reason is printed to stderr.
///
/// # Errors
/// Fails at the first run that panics.
pub fn soak(time: Duration, first: u64) -> Result<String> {
    let begin = Instant::now();
    let mut seed = first;

    while begin.elapsed() < time {
        let options = match seed % 10 {
            0 => Options {
                conn_limit: 30,
                ..Options::new(seed, LARGE_CLUSTER)
            },
            _ => Options::small(seed),
        };

        let repeat = options.to_string();
        std::thread::spawn(move || run(&options))
            .join()
            .map_err(|_| anyhow!("a simulated cluster failed; to repeat: {repeat}"))?;
        seed += 1;
    }

    Ok(format!(
        "simulated clusters: {} succeeded, seeds {first} to {}",
        seed - first,
        seed - 1
    ))
}
