//! Simulation of a small cluster in which one disk is out of order for a long time.

use weave_ipam::mode::InitMode;
use weave_sim::{ClientRequest, Daemon, DiskHealth, LaunchOptions, Process, Settings, World, name};

const PEERS: usize = 4;
const SEEDS: u64 = 4;

/// Returns a full mesh in which the disk of peer 0 has broken before a request for an address.
fn cluster(seed: u64, health: DiskHealth) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: PEERS,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| LaunchOptions {
        range: "10.32.0.0/24".parse().unwrap(),
        init: InitMode::Seed((0..PEERS).map(name).collect()),
        has_password: seed % 2 == 1,
        has_fast_path: true,
    });

    for node in 0..PEERS {
        world.launch(node, &(0..node).collect::<Vec<_>>());
        world.send_request(node, ClientRequest::Allocate("first".to_owned()));
    }
    wait_agreement(&mut world);

    world.set_disk(0, health);
    world.send_request(0, ClientRequest::Allocate("unsaved".to_owned()));
    world.run(1);
    assert_eq!(addresses(&world), 1);
    world
}

/// Returns the number of addresses that the clients of peer 0 have got.
fn addresses(world: &World<Daemon>) -> usize {
    world.ledger.addresses_owned_at(0).count()
}

/// Returns the connections of peer 0 to the other peers.
fn connections(world: &World<Daemon>) -> [Option<weave_mesh::ConnId>; 3] {
    [1, 2, 3].map(|node| world.nodes[0].mesh().connection_to(name(node)))
}

fn wait_agreement(world: &mut World<Daemon>) {
    world.run_until("an agreement", 60, |world| {
        world.ledger.all_answered()?;
        world.rings_agree()?;
        world.full_mesh()
    });
}

/// Changes the ring at the healthy peers for some minutes. Peer 0 has to tell its neighbours of
/// each change.
fn change_the_ring(world: &mut World<Daemon>) {
    for round in 0..150 {
        for node in 1..PEERS {
            let request = [ClientRequest::Allocate, ClientRequest::Release][round % 2];
            world.send_request(node, request("busy".to_owned()));
        }
        world.run(5);
    }
}

#[test]
fn gossip_goes_on_however_long_a_disk_is_broken() {
    for seed in 0..SEEDS {
        let mut world = cluster(
            seed,
            [DiskHealth::Hangs, DiskHealth::Fails][seed as usize / 2],
        );
        change_the_ring(&mut world);

        world.send_request(0, ClientRequest::Document("news".to_owned(), Some(1)));
        world.run_until(
            "a document from the peer with the broken disk",
            2,
            |world| {
                let lacks = (0..PEERS).find(|node| !world.enforces(*node, "news", Some(1)));
                lacks.map_or(Ok(()), |node| Err(format!("peer {node} lacks it")))
            },
        );

        world.set_disk(0, DiskHealth::Works);
        wait_agreement(&mut world);
    }
}

#[test]
fn a_peer_whose_disk_hangs_makes_new_connections() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, DiskHealth::Hangs);
        for node in 1..PEERS {
            world.crash(node);
            world.run(4);
            world.launch(node, &[0]);
            world.run_until("a full mesh", 20, World::full_mesh);
        }

        world.run(20);
        let before = connections(&world);
        world.run(90);
        assert_eq!(connections(&world), before);

        world.set_disk(0, DiskHealth::Works);
        wait_agreement(&mut world);
    }
}

#[test]
fn allocation_resumes_by_itself_when_the_disk_works_again() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, DiskHealth::Fails);
        world.ledger.all_answered().unwrap();

        world.run(10);
        world.set_disk(0, DiskHealth::Works);
        world.run(3);

        world.send_request(0, ClientRequest::Allocate("later".to_owned()));
        wait_agreement(&mut world);
        assert_eq!(addresses(&world), 2);
    }
}

#[test]
fn a_stopping_daemon_waits_for_its_saves_and_answers_all_requests() {
    for seed in 0..SEEDS {
        let mut world = cluster(seed, DiskHealth::Hangs);
        world.send_request(0, ClientRequest::Allocate("second".to_owned()));
        world.send_request(
            0,
            ClientRequest::Name {
                name: "last".to_owned(),
                exists: true,
            },
        );
        world.send_request(0, ClientRequest::Document("last".to_owned(), Some(1)));

        world.stop(0);
        world.run(5);
        assert!(world.nodes[0].up);

        world.set_disk(0, DiskHealth::Works);
        world.run(3);
        assert!(!world.nodes[0].up);
        world.ledger.all_answered().unwrap();
        assert_eq!(addresses(&world), 3);

        // A daemon that is still starting has delayed its requests.
        world.launch(0, &[1]);
        world.send_request(0, ClientRequest::Allocate("delayed".to_owned()));
        world.stop(0);
        world.run(3);
        world.ledger.all_answered().unwrap();
    }
}
