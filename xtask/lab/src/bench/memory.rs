//! Measures the memory of a path's daemons before and after the rounds.

use std::fmt;
use std::fs;

use anyhow::{Context, Result};
use serde::Serialize;
use weave_tests::soak::sample;

/// Memory of the largest daemon, in MB.
#[derive(Debug, Serialize)]
pub struct DaemonMemory {
    path: &'static str,
    /// Resident memory before the first round.
    before: f64,
    /// Resident memory after the last round.
    after: f64,
    /// Peak resident memory.
    peak: f64,
    #[serde(skip)]
    pids: Vec<i32>,
}

impl DaemonMemory {
    /// Measures the memory before the first round.
    pub fn measure(path: &'static str, pids: Vec<i32>) -> Result<Self> {
        let before = resident_memory(&pids)?;
        Ok(Self {
            path,
            before,
            after: before,
            peak: before,
            pids,
        })
    }

    /// Measures the memory after the last round.
    pub fn measure_again(&mut self) -> Result<()> {
        self.after = resident_memory(&self.pids)?;
        for pid in &self.pids {
            self.peak = self.peak.max(high_water(*pid)?);
        }
        Ok(())
    }
}

/// Row of a table with the columns path, before, after and peak.
impl fmt::Display for DaemonMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "| {} | {:.1} | {:.1} | {:.1} |",
            self.path, self.before, self.after, self.peak
        )
    }
}

fn resident_memory(pids: &[i32]) -> Result<f64> {
    let mut largest = 0.0;
    for pid in pids {
        largest = f64::max(largest, sample(*pid)?.memory);
    }
    Ok(largest)
}

fn high_water(pid: i32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .context("no VmHWM")?;
    let kilobytes: f64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kilobytes / 1024.0)
}
