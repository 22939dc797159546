//! `cargo xtask sim`: simulation of many peers, with their real protocol code on a virtual network.

use anyhow::{Context, Result, ensure};
use weave_sim::{Options, Scenario, run as simulate};

use crate::released::build_and_rerun;
use crate::shell::heading;

#[derive(clap::Args)]
pub struct Args {
    /// Seed of the random numbers
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run several seeds, given as FIRST..LAST
    #[arg(long, conflicts_with = "seed", value_parser = range)]
    seeds: Option<(u64, u64)>,
    /// Number of peers
    #[arg(long, default_value_t = 60)]
    peers: usize,
    /// Maximum number of connections per peer; 0 for no limit
    #[arg(long, default_value_t = 200)]
    conn_limit: usize,
    /// Percentage of peers that gossip like Weave Net
    #[arg(long, default_value_t = 20)]
    originals: u32,
    #[arg(long, value_enum, default_value_t = Kind::Big)]
    scenario: Kind,
    /// Run again with Weave Net's gossip only, to compare the number of bytes
    #[arg(long)]
    compare: bool,
    /// Print all events
    #[arg(long)]
    verbose: bool,
    #[arg(long, hide = true)]
    built: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Kind {
    /// Joining, leaving, partitions, wrong clocks, faults
    Big,
    /// Joining, then no changes
    Idle,
}

fn range(text: &str) -> Result<(u64, u64)> {
    let (first, last) = text.split_once("..").context("not FIRST..LAST")?;
    Ok((first.parse()?, last.parse()?))
}

/// Runs all seeds in turn until one fails.
pub fn run(args: &Args) -> Result<()> {
    ensure!((2..=4000).contains(&args.peers), "between 2 and 4000 peers");
    if !args.built {
        return build_and_rerun();
    }

    let (first, last) = args.seeds.unwrap_or((args.seed, args.seed));
    for seed in first..=last {
        let options = Options {
            seed,
            peers: args.peers,
            conn_limit: args.conn_limit,
            weave_net_percent: args.originals,
            scenario: match args.scenario {
                Kind::Big => Scenario::Big,
                Kind::Idle => Scenario::Idle,
            },
            verbose: args.verbose,
        };

        heading(&options.to_string());
        let statistics = simulate(&options);
        println!("{statistics}");

        if args.compare {
            let weave_net = simulate(&Options {
                weave_net_percent: 100,
                ..options
            });
            println!("\nWith Weave Net peers only:\n{weave_net}");
            println!(
                "\nBytes per peer: {} with Weave Net peers only, {} as above: {:.1} times as many",
                weave_net.bytes_per_peer(),
                statistics.bytes_per_peer(),
                weave_net.bytes_per_peer() as f64 / statistics.bytes_per_peer() as f64
            );
        }
    }

    Ok(())
}
