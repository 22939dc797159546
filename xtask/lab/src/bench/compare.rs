//! `cargo xtask bench compare`: measures given builds of weave in the same rounds. Figures of
//! different runs vary too much to show a change of a few percent.

use std::path::PathBuf;

use anyhow::{Context, Result};
use weave_tests::lab::{Lab, Options, Plan};

use super::measure::MeasurementTimes;
use super::report::table;
use super::{PASSWORD, machine, measure_in_turns, paths};
use crate::shell::rerun_as_root;

#[derive(clap::Args)]
pub struct Arguments {
    /// Measure the unencrypted fast path of each `weave-ctl`; development builds have the same BPF
    /// programs as releases
    #[arg(long, value_name = "PATH", num_args = 1.., required_unless_present = "sleeve")]
    fastdp: Vec<PathBuf>,
    /// Measure encrypted sleeve of each `weave-ctl`, which should be a release
    #[arg(long, value_name = "PATH", num_args = 1..)]
    sleeve: Vec<PathBuf>,
    /// Number of rounds over all paths
    #[arg(long, default_value_t = 20)]
    rounds: usize,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if rerun_as_root(&args)? {
        return Ok(());
    }

    let plan = paths::for_benchmark(Plan::mesh(2));
    let plain = plan.clone().build("bench-plain")?;
    let mut paths = vec![paths::native("native", &plain)?];
    let mut labs = vec![plain];

    let sleeve = Options::new().no_fastdp().password(PASSWORD);
    for (overlay, options, binaries) in [
        ("fastdp", Options::new(), &arguments.fastdp),
        ("encrypted sleeve", sleeve, &arguments.sleeve),
    ] {
        for binary in binaries {
            let name = format!("{overlay}, {}", binary.display());
            let binary = binary.canonicalize().with_context(|| name.clone())?;
            let plan = plan.clone().options(options.clone()).binary(binary);
            let lab = plan.build(&format!("bench{}", labs.len()))?;
            paths.push(paths::weave(
                name.leak(),
                &lab,
                &format!("established {overlay}"),
            )?);
            labs.push(lab);
        }
    }

    let series = measure_in_turns(&paths, arguments.rounds.max(1), MeasurementTimes::PUBLISHED)?;
    println!("\n{}\n\n{}", machine()?, table(&series));

    drop(paths);
    labs.into_iter().try_for_each(Lab::remove)
}
