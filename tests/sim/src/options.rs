//! Options of a simulator run, and the command that repeats it.

use std::fmt;

/// Scenario of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Joining, leaving, partitions, blocked paths, broken disks, wrong clocks and faults. After
    /// each of them, all peers must agree.
    Big,
    /// Joining, and then no changes, to measure idle traffic.
    Idle,
}

/// Options of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of peers.
    pub peers: usize,
    /// Maximum number of connections of a peer; 0 for no limit.
    pub conn_limit: usize,
    /// Percentage of peers that behave like Weave Net 2.
    pub weave_net_percent: u32,
    /// Scenario of the run.
    pub scenario: Scenario,
    /// Whether to print what happens.
    pub verbose: bool,
}

impl Options {
    /// Returns options for `peers` peers, with the daemon's default connection limit and 20 % Weave
    /// Net peers.
    #[must_use]
    pub fn new(seed: u64, peers: usize) -> Self {
        Self {
            seed,
            peers,
            conn_limit: 200,
            weave_net_percent: 20,
            scenario: Scenario::Big,
            verbose: false,
        }
    }

    /// Returns options for a small cluster. Its size, connection limit and share of Weave Net peers
    /// depend on the seed.
    #[must_use]
    pub fn small(seed: u64) -> Self {
        Self {
            conn_limit: if seed % 4 == 3 { 6 } else { 0 },
            weave_net_percent: [0, 20, 50, 100]
                .get(seed as usize % 4)
                .copied()
                .unwrap_or(0),
            ..Self::new(seed, 8 + (seed as usize * 5) % 7)
        }
    }
}

impl fmt::Display for Options {
    /// Prints the command that repeats the run.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scenario = match self.scenario {
            Scenario::Big => "big",
            Scenario::Idle => "idle",
        };
        write!(
            f,
            "cargo xtask sim --seed {} --peers {} --conn-limit {} --originals {} --scenario {scenario}",
            self.seed, self.peers, self.conn_limit, self.weave_net_percent
        )
    }
}
