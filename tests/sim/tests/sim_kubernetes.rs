//! Simulation of a Kubernetes cluster, whose members are its Node objects (control.md 5.6).

use weave_ipam::mode::InitMode;
use weave_membership::roster::PublicKey;
use weave_node::NodeList;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, World, address, name};

const ALL: [usize; 4] = [0, 1, 2, 3];
/// Node that is deleted, and the others.
const DELETED: usize = 3;
const OTHERS: [usize; 3] = [0, 1, 2];

/// Launches the nodes, which have no list yet.
fn launch(seed: u64, has_password: bool) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: ALL.len(),
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| LaunchOptions {
        range: "10.32.0.0/24".parse().unwrap(),
        init: InitMode::Seed(vec![name(0)]),
        has_password,
        has_fast_path: true,
    });

    for node in ALL {
        world.nodes[node].is_node = true;
        world.launch(node, &ALL);
    }
    world
}

fn cluster(seed: u64, has_password: bool) -> World<Daemon> {
    let mut world = launch(seed, has_password);
    let all = list(&world, &ALL);
    tell(&mut world, &ALL, &all);
    wait_connected(&mut world);
    world
}

fn list(world: &World<Daemon>, nodes: &[usize]) -> NodeList {
    NodeList {
        identities: nodes
            .iter()
            .map(|node| world.nodes[*node].node_identity())
            .collect(),
        ..NodeList::default()
    }
}

fn tell(world: &mut World<Daemon>, nodes: &[usize], list: &NodeList) {
    for node in nodes {
        world.send_request(*node, ClientRequest::Nodes(list.clone()));
    }
}

fn wait_connected(world: &mut World<Daemon>) {
    world.run_until("a full mesh", 400, |world| world.full_mesh());
    world.run(10);
    assert!(answers(world, 0, DELETED), "{}", world.replay);
}

fn answers(world: &mut World<Daemon>, from: usize, to: usize) -> bool {
    let number = world.ping(from, to, 84);
    world.run(1);
    world.echo(from, number).is_some()
}

/// Checks that these nodes have nothing to do with the deleted one.
fn check_out(world: &mut World<Daemon>, nodes: &[usize]) {
    for &node in nodes {
        let is_known = world.nodes[node]
            .node()
            .mesh()
            .peer(name(DELETED))
            .is_some();
        assert!(
            !is_known && world.sessions(node, DELETED).is_empty(),
            "{}",
            world.replay
        );
        assert!(!world.forwards(node, DELETED), "{}", world.replay);
        assert!(!answers(world, DELETED, node), "{}", world.replay);
    }

    assert!(answers(world, 0, 1), "{}", world.replay);
}

fn restart(world: &mut World<Daemon>, node: usize) {
    world.crash(node);
    world.launch(node, &ALL);
}

#[test]
fn a_deleted_node_is_out_at_once_and_stays_out() {
    for (seed, has_password) in [(0, true), (1, true), (2, false)] {
        let mut world = cluster(seed, has_password);
        let remaining = list(&world, &OTHERS);

        // The deleted node hears nothing. At first node 2 does not either, and relays for it.
        tell(&mut world, &[0, 1], &remaining);
        world.run(2);
        check_out(&mut world, &[0, 1]);

        restart(&mut world, 0);
        world.run(40);
        check_out(&mut world, &[0, 1]);

        tell(&mut world, &[2], &remaining);
        restart(&mut world, DELETED);
        world.run(40);
        check_out(&mut world, &OTHERS);

        // The Node object is created again.
        let all = list(&world, &ALL);
        tell(&mut world, &OTHERS, &all);
        wait_connected(&mut world);
    }
}

#[test]
fn the_password_does_not_give_a_peer_the_name_of_a_node() {
    let mut world = cluster(0, true);
    // The name now belongs to a node with another key. An address that needs no key does not help.
    let mut nodes = list(&world, &OTHERS);
    let mut successor = world.nodes[DELETED].node_identity();
    successor.key = PublicKey::from_bytes(successor.key.as_bytes().map(|byte| !byte));
    nodes.identities.insert(successor);
    nodes.keyless.insert(address(DELETED).ip().into());

    tell(&mut world, &OTHERS, &nodes);
    world.run(40);
    check_out(&mut world, &OTHERS);

    world.nodes[DELETED].is_weave_net = true;
    restart(&mut world, DELETED);
    world.run(40);
    check_out(&mut world, &OTHERS);
}

#[test]
fn an_outage_of_the_api_server_excludes_nobody() {
    let mut world = cluster(0, true);
    for node in ALL {
        restart(&mut world, node);
    }
    wait_connected(&mut world);
}

#[test]
fn a_new_node_admits_nobody_before_its_first_list() {
    let mut world = launch(0, true);
    let all = list(&world, &ALL);
    tell(&mut world, &OTHERS, &all);
    world.run(20);
    check_out(&mut world, &OTHERS);
    tell(&mut world, &[DELETED], &all);
    wait_connected(&mut world);
}

#[test]
fn a_peer_without_a_key_is_a_member_while_its_address_is_listed() {
    let mut world = cluster(0, true);
    let remaining = list(&world, &OTHERS);
    let mut mixed = remaining.clone();
    mixed.keyless.insert(address(DELETED).ip().into());

    world.crash(DELETED);
    world.run(5);
    tell(&mut world, &OTHERS, &mixed);
    world.nodes[DELETED].is_node = false;
    world.nodes[DELETED].is_weave_net = true;
    world.launch(DELETED, &ALL);
    wait_connected(&mut world);

    tell(&mut world, &OTHERS, &remaining);
    world.run(2);
    check_out(&mut world, &OTHERS);
}

#[test]
fn a_node_without_its_daemon_is_forwarded_to_until_it_is_deleted_or_loses_its_addresses() {
    for (has_password, is_deleted) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut world = cluster(0, has_password);
        world.start_container(DELETED, "web");
        world.run(10);

        world.crash(DELETED);
        world.run(600);
        restart(&mut world, 1);
        world.run(600);
        for node in OTHERS {
            assert!(world.floods(node, DELETED), "{node}: {}", world.replay);
        }

        if is_deleted {
            let remaining = list(&world, &OTHERS);
            tell(&mut world, &OTHERS, &remaining);
            world.run(1);
        } else {
            world.send_request(0, ClientRequest::Remove(DELETED));
            world.run(70);
        }
        for node in OTHERS {
            assert!(!world.floods(node, DELETED), "{node}: {}", world.replay);
        }
    }
}
