//! `cargo xtask bench docker`: compares weave with a Docker bridge and with Swarm's attachable
//! overlay.
//!
//! Each kind of network has two hosts of its own, and one more host is the upstream name server of
//! all. The speed of a machine drifts, so each figure is measured on one network right after the
//! other, and only ratios within a round are compared.

mod figure;
pub(super) mod network;
mod table;

use anyhow::{Context, Result};
use weave_tests::lab::{Lab, Plan};

use self::figure::Figure;
use self::network::{BenchNetwork, BenchNetworkKind};
use self::table::Table;
use super::{dns, machine, paths};
use crate::released::ensure_release_build_as_root;
use crate::setup;
use crate::shell::heading;

/// Domain in which the upstream server resolves every name.
const OUTSIDE_DOMAIN: &str = "example.test";
const HOSTS: u8 = 2 * BenchNetworkKind::ALL.len() as u8 + 1;

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of rounds over all networks; a round takes about half a minute
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    #[arg(long, hide = true)]
    built: bool,
}

/// Runs the measurements and prints a Markdown table.
pub fn run(arguments: &Arguments) -> Result<()> {
    setup::check_bench_programs()?;
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let lab = paths::for_benchmark(Plan::mesh(HOSTS)).build("bench-docker")?;
    compare(&lab, arguments.rounds.into())?;
    lab.remove()
}

fn compare(lab: &Lab, rounds: usize) -> Result<()> {
    let outside = lab.host(HOSTS.into())?;
    let records = format!("--address=/{OUTSIDE_DOMAIN}/198.51.100.7");
    let options = ["--address=/#/", &records, "--local-ttl=300"];
    let _upstream = dns::dnsmasq(outside, &outside.address().to_string(), &options)?;

    let mut networks = Vec::new();
    let (pairs, _) = lab.hosts().as_chunks();
    for (kind, hosts) in BenchNetworkKind::ALL.into_iter().zip(pairs) {
        heading(kind.name());
        networks.push(BenchNetwork::create(kind, hosts, outside.address())?);
    }
    let descriptions = networks
        .iter()
        .map(BenchNetwork::describe)
        .collect::<Result<Vec<_>>>()?;

    let mut table = Table::default();
    for round in 1..=rounds {
        heading(&format!("Round {round} of {rounds}"));
        for figure in Figure::ALL {
            for network in &mut networks {
                let kind = network.kind;
                let value = figure.measure(network);
                let value = value.with_context(|| format!("{}: {}", kind.name(), figure.name()))?;
                table.add(figure, kind, value);
            }
        }
        networks.rotate_left(1);
    }

    heading("Result");
    println!("{table}");
    println!(
        "- Medians of {rounds} rounds. In parentheses: the median ratio to the bridge, and to Swarm."
    );
    println!("- Only weave has sandboxes, so they are compared with plain containers.");
    println!("- {}\n- {}", descriptions.join("\n- "), machine()?);
    Ok(())
}
