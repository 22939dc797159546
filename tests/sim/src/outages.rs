//! Phases in which a path or a disk is out of order, and everything else must go on.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use weave_paths::forwarding::Overlay;

use super::cluster::Cluster;
use super::{ClientRequest, Daemon, DiskHealth, Process, Protocol, World, name};

/// Time limit in seconds for both ends to leave a blocked fast path that is in use.
const FAIL_OVER_LIMIT: u64 = 2;
/// Time limit in seconds for the return to the fast path.
const RETURN_LIMIT: u64 = 12;
/// Time in seconds after which a path without traffic has rare probes.
const SLOW_DOWN_TIME: u64 = 15;
/// Time in seconds for which disks stay broken. It exceeds the minute after which silent
/// connections are closed.
const BROKEN_TIME: u64 = 70;

/// Returns random neighbours that run weave and have the fast path, if there are any.
fn choose_pair(world: &mut World<Daemon>) -> Option<[usize; 2]> {
    let mut hosts = world.policy_hosts();
    hosts.retain(|node| world.nodes[*node].launch.has_fast_path);
    let a = *hosts.choose(&mut world.rng)?;
    hosts.retain(|b| world.nodes[a].mesh().connection_to(name(*b)).is_some());
    Some([a, *hosts.choose(&mut world.rng)?])
}

fn wait_overlay(world: &mut World<Daemon>, [a, b]: [usize; 2], overlay: Overlay, limit: u64) {
    world.run_until(
        &format!("{overlay:?} between peers {a} and {b}"),
        limit,
        |world| match [world.overlay(a, b), world.overlay(b, a)] {
            both if both == [Some(overlay); 2] => Ok(()),
            both => Err(format!("they use {both:?}")),
        },
    );
}

/// Blocks the fast path under traffic, in one direction or in both, and opens it again. The
/// connection must last.
fn fail_over(world: &mut World<Daemon>, [a, b]: [usize; 2]) {
    let conn = world.nodes[a].mesh().connection_to(name(b));
    let (from, to) = if world.rng.random() { (a, b) } else { (b, a) };
    wait_overlay(world, [a, b], Overlay::Fastdp, 0);

    world.set_flow(from, to, true);
    let lead = world.rng.random_range(0..6000);
    world.run_for(Duration::from_millis(lead));

    let directions = [(a, b), (b, a)];
    let blocked = *[&directions[..1], &directions[1..], &directions]
        .choose(&mut world.rng)
        .unwrap();
    for &(from, to) in blocked {
        world.underlay.block(from, to, &Protocol::FAST_PATH);
    }
    wait_overlay(world, [a, b], Overlay::Sleeve, FAIL_OVER_LIMIT);

    let outage = world.rng.random_range(0..20);
    world.run(outage);
    wait_overlay(world, [a, b], Overlay::Sleeve, 0);

    world.underlay.repair();
    wait_overlay(world, [a, b], Overlay::Fastdp, RETURN_LIMIT);
    world.set_flow(from, to, false);

    if world.nodes[a].mesh().connection_to(name(b)) != conn {
        world.fail(&format!(
            "the connection between peers {a} and {b} has not survived a fail-over"
        ));
    }
}

/// Returns the number of probes and replies that two peers have exchanged on the fast path.
fn count_fast_probes(world: &World<Daemon>, [a, b]: [usize; 2]) -> u64 {
    let is_fast = |_, protocol| Protocol::FAST_PATH.contains(&protocol);
    world.probes(a, b, is_fast).messages + world.probes(b, a, is_fast).messages
}

/// Blocks the fast path between two peers. Afterwards their idle path must have rare probes, and
/// need no sleeve.
pub(crate) fn block_fast_path(cluster: &mut Cluster) {
    let world = &mut cluster.world;
    let Some([a, b]) = choose_pair(world) else {
        return;
    };
    fail_over(world, [a, b]);

    world.run(SLOW_DOWN_TIME);
    let before = count_fast_probes(world, [a, b]);
    world.run(30);
    let sent = count_fast_probes(world, [a, b]) - before;

    world.underlay.block(a, b, &[Protocol::Udp]);
    world.underlay.block(b, a, &[Protocol::Udp]);
    world.run(30);
    wait_overlay(world, [a, b], Overlay::Fastdp, 0);
    world.underlay.repair();

    // Each end sends up to two small probes and a full one, and the other answers.
    if !(2..=12).contains(&sent) {
        world.fail(&format!(
            "peers {a} and {b} have sent {sent} probes and replies in 30 s on their idle fast path"
        ));
    }

    cluster.wait_agreement("path blocked");
}

/// Makes some disks fail or hang while clients are active. The checks of each answer and of the
/// ring notice if anything unsaved gets out.
pub(crate) fn break_disks(cluster: &mut Cluster) {
    let pair = choose_pair(&mut cluster.world);
    let mut broken: Vec<_> = pair.map(|[node, _]| node).into_iter().collect();
    // Peer 7 is short of addresses, so it changes the ring most often.
    broken.extend([
        cluster.random_peer(),
        cluster.random_peer(),
        7 % cluster.world.nodes.len(),
    ]);
    broken.retain(|node| pair.is_none_or(|[_, healthy]| *node != healthy));

    for &node in &broken {
        let health = if cluster.world.rng.random() {
            DiskHealth::Fails
        } else {
            DiskHealth::Hangs
        };
        cluster.world.set_disk(node, health);
        cluster.log(&format!("disk of peer {node}: {health:?}"));
    }

    cluster.run_with_clients(BROKEN_TIME);
    if let Err(why) = cluster.world.converged() {
        cluster
            .world
            .fail(&format!("broken disks have disturbed the mesh: {why}"));
    }
    if let Some(pair) = pair {
        gossip_goes_on(&mut cluster.world, pair);
        fail_over(&mut cluster.world, pair);
    }

    // Disks recover and fail again while saves are in progress, and some daemons do not live to see
    // it.
    cluster.set_faults(true);
    for _ in 0..8 {
        for &node in &broken {
            let all = [DiskHealth::Works, DiskHealth::Fails, DiskHealth::Hangs];
            let health = *all.choose(&mut cluster.world.rng).unwrap();
            cluster.world.set_disk(node, health);
        }
        cluster.run_with_clients(2);
    }

    for &node in &broken {
        if cluster.world.rng.random_ratio(1, 3) {
            cluster.start(node);
        }
        cluster.world.set_disk(node, DiskHealth::Works);
    }

    cluster.run_with_clients(5);
    cluster.wait_agreement("disks broken");
}

/// Checks that a peer with a broken disk still learns names, and spreads a document.
fn gossip_goes_on(world: &mut World<Daemon>, [broken, healthy]: [usize; 2]) {
    world.send_request(
        healthy,
        ClientRequest::Name {
            name: "news".to_owned(),
            exists: true,
        },
    );
    world.send_request(broken, ClientRequest::Document("news".to_owned(), Some(1)));

    world.run_until("gossip despite a broken disk", 3, |world| {
        match [
            world.resolves(broken, "news"),
            world.enforces(healthy, "news", Some(1)),
        ] {
            [true, true] => Ok(()),
            arrived => Err(format!(
                "name and document between peers {broken} and {healthy}: {arrived:?}"
            )),
        }
    });
}
