//! The tier of each test. These tables alone decide which command runs a test; the clock and the machine don't.

use std::fmt;

use anyhow::{Result, ensure};

use super::binaries::{END_TO_END, Test};

/// Set of tests that one command runs. Each command also runs the tiers before its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Tier {
    /// Unit and BPF tests, a few simulations, and the claims of README and the tutorial: `cargo xtask test`
    First,
    /// All other tests that are run before a change goes in: `.ci/run`
    Second,
    /// The long tests that are run before a release: `cargo xtask qualify`
    Third,
}

/// Tiers by the name of a test, module, test program or crate. The last line that matches a test counts, and a test without
/// any is in the first tier.
const DECLARATIONS: &[(&str, Tier)] = &[(END_TO_END, Tier::Second)];

impl Tier {
    /// Returns the tier of a test.
    pub fn of(test: &Test) -> Self {
        let declaration = DECLARATIONS.iter().rfind(|(name, _)| test.matches(name));
        declaration.map_or(Self::First, |(_, tier)| *tier)
    }

    /// Returns the command that runs this tier, and what it runs besides the tier's tests.
    pub fn advice(self) -> &'static str {
        match self {
            Self::First => "`cargo xtask test` runs them",
            Self::Second => {
                "`.ci/run` runs them, with the lints, Docker 28, and ESP, netkit and Open vSwitch in virtual machines"
            }
            Self::Third => {
                "`cargo xtask qualify` runs them, with each kernel and engine, fuzzing and soak tests"
            }
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::First => "first",
            Self::Second => "second",
            Self::Third => "third",
        })
    }
}

/// Checks the declarations against all tests of the workspace, so that a renamed test doesn't change its tier unnoticed.
///
/// # Errors
/// If a declaration matches no test.
pub fn check_declarations(tests: &[Test]) -> Result<()> {
    for (name, _) in DECLARATIONS {
        ensure!(
            tests.iter().any(|test| test.matches(name)),
            "no test is called {name}; correct its line in {}",
            file!()
        );
    }
    Ok(())
}
