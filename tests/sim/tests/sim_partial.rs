//! Partial mesh of whole control planes: few neighbours, pruning, needed connections, and failures.

use weave_mesh::neighbours::{MAX_NEIGHBOURS, MIN_NEIGHBOURS};
use weave_sim::{Daemon, Nat, Process, Scale, Stall, World, name};

const LIMIT: usize = 12;

fn scale(seed: u64, hosts: usize) -> Scale {
    Scale {
        seed,
        hosts,
        containers: hosts,
        authentication: weave_sim::Authentication::None,
        full_mesh_limit: LIMIT,
        partition: 300,
        verbose: false,
    }
}

/// Launches hosts with host 0 as their target, five a second.
fn launch(world: &mut World<Daemon>, nodes: std::ops::Range<usize>) {
    for node in nodes {
        world.launch(node, (node != 0).then_some(0).as_slice());
        world.run_for(std::time::Duration::from_millis(200));
    }
}

/// Checks that the mesh has converged, and that each host has few neighbours.
fn is_sparse(world: &mut World<Daemon>) -> Result<(), String> {
    for node in world.running_nodes() {
        let count = world.neighbours(node).len();
        // A host keeps neighbours that have too few others.
        if !(MIN_NEIGHBOURS..=MAX_NEIGHBOURS + 3).contains(&count)
            || !world.nodes[node].mesh().is_partial()
        {
            return Err(format!("peer {node} has {count} neighbours"));
        }
    }

    world.converged()
}

fn sparse_cluster(seed: u64, hosts: usize) -> World<Daemon> {
    let mut world = scale(seed, hosts).world();
    launch(&mut world, 0..hosts);
    world.run(60);
    world.run_until("a sparse mesh", 120, is_sparse);
    world
}

/// Returns each host's own entry in the topology.
fn topology(world: &World<Daemon>) -> Vec<Option<weave_mesh::summary::PeerSummary>> {
    world
        .nodes
        .iter()
        .map(|host| host.mesh().own().cloned())
        .collect()
}

/// Requires that no connection begins or ends for some seconds.
fn stays_calm(world: &mut World<Daemon>, seconds: u64) {
    let before = topology(world);
    world.run(seconds);
    assert!(before == topology(world), "the topology has changed");
}

#[test]
fn the_costs_of_a_host_do_not_grow_with_the_cluster() {
    let [small, large] = [20, 50].map(|hosts| scale(1, hosts).measure());
    assert!(
        large.idle_bytes < small.idle_bytes * 3 / 2,
        "{small:?} {large:?}"
    );
    assert!(large.most_neighbours <= MAX_NEIGHBOURS + 1, "{large:?}");
    assert!(large.new_name.as_secs() < 2, "{large:?}");
    for recovery in [large.restart, large.partition, large.deaths] {
        assert!(recovery.time.as_secs() <= 30, "{large:?}");
    }
}

#[test]
fn a_partial_mesh_with_host_keys_recovers_within_a_minute() {
    let figures = Scale {
        authentication: weave_sim::Authentication::HostKeys,
        ..scale(1, 24)
    }
    .measure();

    let recoveries = [
        figures.joining,
        figures.restart,
        figures.partition,
        figures.deaths,
    ];
    for recovery in recoveries.into_iter().chain(figures.revocation) {
        assert!(recovery.time.as_secs() < 60, "{figures:?}");
    }
}

#[test]
fn the_other_side_of_a_partition_does_not_return_by_gossip() {
    const HOSTS: usize = 100;
    let mut world = sparse_cluster(1, HOSTS);
    world.partition(|node| node % 2);

    let mut known = [HOSTS; HOSTS];
    let mut returns = 0;
    for _ in 0..500 {
        world.run_for(std::time::Duration::from_millis(100));
        for (host, known) in world.nodes.iter().zip(&mut known) {
            let before = std::mem::replace(known, host.mesh().peer_count());
            returns += usize::from(*known > before);
        }
    }

    assert_eq!(known, [HOSTS / 2; HOSTS]);
    assert!(returns < HOSTS, "removed peers came back {returns} times");
}

#[test]
fn a_growing_cluster_prunes_its_full_mesh_without_a_failure() {
    let mut world = scale(2, 30).world();
    launch(&mut world, 0..LIMIT);
    world.run_until("a full mesh", 60, World::full_mesh);
    assert!(!world.nodes[0].mesh().is_partial());

    // Just beyond the limit, connections stay.
    launch(&mut world, LIMIT..LIMIT + 2);
    world.run(30);
    assert!(
        world
            .nodes
            .iter()
            .take(LIMIT + 2)
            .all(|host| host.mesh().is_partial())
    );
    assert!((0..LIMIT).all(|node| world.neighbours(node).len() >= LIMIT - 1));

    launch(&mut world, LIMIT + 2..30);
    world.run_until("all hosts", 9, World::knows_all_hosts);

    let failures = |world: &World<Daemon>| -> Vec<_> {
        world
            .nodes
            .iter()
            .map(|host| host.mesh().termination_count())
            .collect()
    };
    let before = failures(&world);
    for _ in 0..60 {
        world.run(1);
        for host in &world.nodes {
            assert_eq!(host.mesh().peer_count(), 30);
            let status = host.mesh().connections_status(world.now);
            assert!(status.iter().all(|line| line.error.is_none()), "{status:?}");
        }
    }
    assert_eq!(failures(&world), before);

    is_sparse(&mut world).unwrap();
    stays_calm(&mut world, 200);

    for node in LIMIT..30 {
        world.crash(node);
    }
    world.run_until("a full mesh again", 60, World::full_mesh);
}

#[test]
fn the_highest_limit_applies_and_weave_net_has_none() {
    for is_weave_net in [false, true] {
        let mut world = scale(3, 19).world();
        launch(&mut world, 0..18);
        world.run_until("a sparse mesh", 120, is_sparse);

        world.nodes[18].is_weave_net = is_weave_net;
        world.full_mesh_limit = if is_weave_net { LIMIT } else { 19 };
        world.launch(18, &[5]);
        world.run_until("a full mesh", 120, World::full_mesh);
        assert!(world.nodes.iter().all(|host| !host.mesh().is_partial()));

        world.crash(18);
        world.run_until("a sparse mesh again", 120, is_sparse);
    }
}

#[test]
fn a_restarted_host_gets_few_connections_although_all_hosts_are_its_targets() {
    let mut world = scale(4, 40).world();
    let all: Vec<_> = (0..40).collect();
    for node in 0..40 {
        world.launch(node, &all);
    }
    world.run_until("a sparse mesh", 180, is_sparse);
    world.run(60);

    world.kill(7);
    world.run(5);
    world.launch(7, &all);
    for _ in 0..15 {
        world.run(1);
        let most = (0..40)
            .map(|node| world.neighbours(node).len())
            .max()
            .unwrap();
        assert!(most <= 2 * MAX_NEIGHBOURS, "{:?}", world.neighbours(7));
    }
    world.run_until("a sparse mesh after the restart", 60, is_sparse);
}

#[test]
fn a_creator_with_a_low_connection_limit_admits_all_hosts() {
    for limit in [4, 10] {
        let mut world = scale(5, 30).world();
        world.settings.conn_limit = limit;
        launch(&mut world, 0..30);
        world.run_until("a cluster", 120, World::converged);

        world.crash(0);
        world.partition(|node| node % 2);
        world.run(200);
        world.partition(|_| 0);
        world.run_until("a cluster after a partition", 30, World::knows_all_hosts);
    }
}

#[test]
fn hosts_without_discovery_keep_the_connections_that_they_were_given() {
    let mut world = scale(6, 24).world();
    launch(&mut world, 0..23);

    world.settings.discovery = false;
    let targets: Vec<_> = (0..12).collect();
    world.launch(23, &targets);
    world.run(90);
    world.run_until("a converged mesh", 60, World::converged);

    let neighbours = world.neighbours(23);
    assert!(
        targets.iter().all(|node| neighbours.contains(node)),
        "{neighbours:?}"
    );
    stays_calm(&mut world, 130);
}

#[test]
fn hosts_behind_nat_find_the_few_public_ones() {
    let mut world = scale(7, 30).world();
    for node in 0..30 {
        match node {
            0..3 => world.underlay.make_public(node),
            _ => world.underlay.add_site(Nat::PortChanging, &[node]),
        }
    }

    launch(&mut world, 0..30);
    world.run(60);
    world.run_until("a converged mesh", 60, World::converged);
    assert!((3..30).all(|node| world.neighbours(node) == [0, 1, 2]));

    world.crash(0);
    world.run_until("a mesh without the creator", 10, World::converged);
}

#[test]
fn a_host_that_loses_all_its_neighbours_finds_others() {
    let mut world = sparse_cluster(8, 40);

    for node in world.neighbours(39) {
        world.crash(node);
    }
    if world.nodes[0].up {
        world.crash(0);
    }

    world.run(4);
    world.run_until("one cluster", 20, World::knows_all_hosts);
    assert!(world.nodes[39].mesh().peer(name(0)).is_none());
    assert!(world.spread_name(39, "back").as_secs() < 2);
}

#[test]
fn no_route_leads_through_a_frozen_host_long_before_tcp_gives_up() {
    let mut world = sparse_cluster(3, 18);
    world.stall(5, Stall::Paused);
    world.run(42);

    let routed: Vec<_> = world.nodes[0]
        .mesh()
        .unicast_routes()
        .map(|(peer, _)| peer)
        .collect();
    assert!(
        routed.len() == 17 && !routed.contains(&name(5)),
        "{routed:?}"
    );
}
