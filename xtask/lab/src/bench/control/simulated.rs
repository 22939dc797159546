//! Measures the gossip of clusters that are too large for one machine, with the daemon's protocol
//! code on a virtual network.

use anyhow::{Context, Result};
use weave_sim::{Options, Scenario, run};

use super::table::Row;

/// Maximum number of connections per simulated peer, as in the daemon's defaults.
const CONN_LIMIT: usize = 200;

/// Simulates the given number of peers, each of them new and with one address, until the cluster is
/// at rest.
pub fn rows(peers: usize) -> Result<Vec<Row>> {
    let statistics = run(&Options {
        seed: 1,
        peers,
        conn_limit: CONN_LIMIT,
        weave_net_percent: 0,
        scenario: Scenario::Idle,
        verbose: false,
    });
    println!("{statistics}");

    let rest = statistics.phases.last().context("nothing was simulated")?;
    let each = |bytes: u64| bytes as f64 / peers as f64;
    let minutes = rest.time.as_secs_f64() / 60.0;
    let sent = each(rest.traffic.total().bytes) / 1024.0 / minutes;

    let what = |text: &str| format!("{peers} simulated peers: {text}");
    Ok(vec![
        Row::without_baseline(&what("gossip a peer at rest, KB a minute"), sent),
        Row::without_baseline(
            &what("memory a peer, MB"),
            each(statistics.memory) / f64::from(1 << 20),
        ),
    ])
}
