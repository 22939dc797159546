//! `cargo xtask bench scale`: simulates clusters of several sizes, and prints what they cost a
//! host.

use anyhow::{Result, ensure};
use weave_sim::{Authentication, Scale, ScaleFigures};

/// Options of `cargo xtask bench scale`.
#[derive(clap::Args)]
#[command(
    after_help = "Example:\n  cargo xtask bench scale --hosts 50,200 --containers 2 --verbose"
)]
pub struct Arguments {
    /// Sizes of the clusters
    #[arg(long, value_delimiter = ',', default_value = "10,32,50,100,200")]
    hosts: Vec<usize>,
    /// Containers of each host. With one, 1,000 hosts need 13 GB, as each host stores the whole
    /// cluster
    #[arg(long, default_value_t = 1)]
    containers: usize,
    /// Simulate clusters with a password instead of host keys
    #[arg(long)]
    password: bool,
    /// Simulate clusters with neither
    #[arg(long, conflicts_with = "password")]
    unencrypted: bool,
    /// Largest cluster that is a full mesh
    #[arg(long, default_value_t = 32)]
    full_mesh_limit: usize,
    /// Duration of the partition, in simulated seconds
    #[arg(long, default_value_t = 3600)]
    partition: u64,
    /// Seed of the random numbers
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print each step, with the real time and memory that it took
    #[arg(long)]
    verbose: bool,
}

/// Prints one line for each size. The figures are simulated, so they do not depend on the machine
/// or the build.
pub fn run(arguments: &Arguments) -> Result<()> {
    ensure!(
        arguments
            .hosts
            .iter()
            .all(|hosts| (4..=3000).contains(hosts)),
        "--hosts takes sizes from 4 to 3000"
    );

    let authentication = match arguments {
        Arguments { password: true, .. } => Authentication::Password,
        Arguments {
            unencrypted: true, ..
        } => Authentication::None,
        _ => Authentication::HostKeys,
    };

    println!("{}", ScaleFigures::HEADING);
    for &hosts in &arguments.hosts {
        let scale = Scale {
            seed: arguments.seed,
            hosts,
            containers: hosts * arguments.containers,
            authentication,
            full_mesh_limit: arguments.full_mesh_limit,
            partition: arguments.partition,
            verbose: arguments.verbose,
        };
        println!("{}", scale.measure());
    }
    Ok(())
}
