//! Scenarios of the simulator.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::cluster::Cluster;
use super::ledger::ClientRequest;
use super::options::{Options, Scenario};
use super::statistics::RunStatistics;
use super::{DiskHealth, outages};

/// Time in seconds in which all peers join.
const JOIN_TIME: u64 = 20;
/// Time in seconds for which traffic is measured without any changes.
const IDLE_TIME: u64 = 120;
/// Maximum error of a clock, in seconds.
const MAX_SKEW: i64 = 3600;

/// Runs a scenario. If a check fails, the process panics with the command that repeats the run.
#[must_use]
pub fn run(options: &Options) -> RunStatistics {
    let mut cluster = Cluster::new(options);
    join(&mut cluster);

    if options.scenario == Scenario::Big {
        cluster.apply_lasting_document();
        leave_and_return(&mut cluster);
        partition(&mut cluster, 2);
        partition(&mut cluster, 3);
        outages::block_fast_path(&mut cluster);
        outages::break_disks(&mut cluster);
        lose_power(&mut cluster);
        skew_clocks(&mut cluster);
    }

    cluster.world.run(IDLE_TIME);
    cluster.wait_agreement("at rest");
    cluster.statistics()
}

/// Connects the peers one after the other, while clients already send requests.
fn join(cluster: &mut Cluster) {
    cluster.set_faults(true);
    let mut order: Vec<usize> = (0..cluster.world.nodes.len()).collect();
    order.shuffle(&mut cluster.world.rng);
    let pause = Duration::from_secs(JOIN_TIME) / order.len() as u32;

    for node in order {
        let targets = cluster.targets[node].clone();
        cluster
            .world
            .send_request(node, ClientRequest::Connect(targets));
        cluster.world.run_for(pause);
    }
    cluster.log("all peers have started");

    cluster.run_with_clients(20);
    cluster.wait_agreement("joined");
}

/// Makes 30 % of the peers leave and return. Half of them crash, some of these between two outputs
/// of their nodes. The others either stop, or transfer their addresses and return with empty disks.
fn leave_and_return(cluster: &mut Cluster) {
    cluster.set_faults(true);
    // Requests are open when the peers leave.
    cluster.run_with_clients(2);

    let peers = cluster.world.nodes.len();
    let mut victims: Vec<usize> = (0..peers).collect();
    victims.shuffle(&mut cluster.world.rng);
    victims.truncate((peers * 3).div_ceil(10));
    let (crashing, leaving) = victims.split_at(victims.len() / 2);

    let mut reset = Vec::new();
    for &node in leaving {
        cluster.leaving[node] = true;
        // The peers that created the first address ring keep their data, because with empty disks
        // they would create a second ring.
        if node >= cluster.voters && cluster.world.rng.random() {
            cluster.world.send_request(node, ClientRequest::Depart);
            reset.push(node);
        } else {
            cluster.world.stop(node);
        }
    }
    cluster.log(&format!(
        "{} transfer their addresses, {} stop",
        reset.len(),
        leaving.len() - reset.len()
    ));
    cluster.run_with_clients(5);

    for &node in &reset {
        cluster.world.stop(node);
    }
    for &node in crashing {
        let outputs = cluster.world.rng.random_range(0..40);
        cluster.world.crash_after_outputs(node, outputs);
    }
    cluster.log(&format!("{} crash", crashing.len()));

    let away = cluster.world.rng.random_range(20..90);
    cluster.run_with_clients(away);

    let mut back = victims.clone();
    back.shuffle(&mut cluster.world.rng);
    for node in back {
        if reset.contains(&node) {
            cluster.start_erased(node);
        } else {
            cluster.start(node);
        }
        cluster.world.run_for(Duration::from_millis(300));
    }
    cluster.log("all peers have returned");

    cluster.run_with_clients(10);
    cluster.wait_agreement("left, back");
}

/// Partitions the network into `parts` groups for a while. Some peers restart and some connections
/// break at the same time.
fn partition(cluster: &mut Cluster, parts: usize) {
    cluster.set_faults(true);
    let peers = cluster.world.nodes.len();
    let sides: Vec<usize> = (0..peers)
        .map(|_| cluster.world.rng.random_range(0..parts))
        .collect();
    cluster.world.partition(|node| sides[node]);
    cluster.log(&format!("network partitioned into {parts} groups"));

    for _ in 0..1 + peers / 20 {
        let node = cluster.random_peer();
        cluster.world.crash(node);
        cluster.run_with_clients(2);
        cluster.start(node);
    }
    cluster.world.lose_connections(20);

    let apart = cluster.world.rng.random_range(30..90);
    cluster.run_with_clients(apart);

    cluster.world.partition(|_| 0);
    cluster.log("partition ended");
    cluster.run_with_clients(10);
    cluster.wait_agreement(if parts == 2 { "2 parts" } else { "3 parts" });
}

/// Ends all processes at once, so that only the disks know what clients were told. Some have hung
/// for a while.
fn lose_power(cluster: &mut Cluster) {
    cluster.set_faults(true);
    let peers = cluster.world.nodes.len();
    cluster.run_with_clients(3);

    for node in (0..peers).step_by(2) {
        cluster.world.set_disk(node, DiskHealth::Hangs);
    }
    cluster.run_with_clients(3);

    for node in 0..peers {
        cluster.world.crash(node);
    }
    cluster.log("all peers have crashed");

    for node in 0..peers {
        cluster.world.set_disk(node, DiskHealth::Works);
        cluster.start(node);
        cluster.world.run_for(Duration::from_millis(100));
    }

    cluster.run_with_clients(5);
    cluster.wait_agreement("power lost");
}

/// Gives each clock a random error of up to an hour.
fn skew_clocks(cluster: &mut Cluster) {
    cluster.set_faults(true);
    for node in 0..cluster.world.nodes.len() {
        cluster.world.nodes[node].skew = cluster.world.rng.random_range(-MAX_SKEW..=MAX_SKEW);
    }

    cluster.world.lose_connections(10);
    cluster.run_with_clients(40);
    cluster.wait_agreement("clocks skewed");
}
