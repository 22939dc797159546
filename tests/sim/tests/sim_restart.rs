//! Simulation of daemons that are restarted while their hosts are busy: the kernels must forward
//! all the time.

use std::time::Duration;

use weave_ipam::mode::InitMode;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, World, name};

const SEEDS: u64 = 40;
/// Interval at which the kernels' tables are checked.
const STEP: Duration = Duration::from_millis(1);
const DOMAIN: &str = "weave.local.";

#[test]
fn frames_are_forwarded_throughout_a_restart_however_slow_the_kernels_are() {
    for seed in 0..SEEDS {
        let settings = Settings {
            seed,
            peers: 2,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/24".parse().unwrap(),
            init: InitMode::Seed(vec![name(0)]),
            has_password: seed % 5 == 0,
            has_fast_path: true,
        });

        // Both dial, as hosts with keys do, so one connection may replace the other.
        world.launch(0, &[1]);
        world.launch(1, &[0]);
        world.run(10);

        world.delay_kernel(usize::from(seed % 4 < 2), Duration::from_millis(seed * 10));
        let restarted = usize::from(seed % 2 == 1);
        world.crash(restarted);
        world.run_for(Duration::from_millis(seed % 7 * 500));
        world.launch(restarted, &[1 - restarted]);
        if seed % 3 > 0 {
            world.connect(1 - restarted, &[restarted]);
        }

        for _ in 0..10_000 {
            world.run_for(STEP);
            if !(world.forwards(0, 1) && world.forwards(1, 0)) {
                world.fail("frames are lost");
            }
            if !(world.floods(0, 1) && world.floods(1, 0)) {
                world.fail("floods are lost");
            }
        }

        world.run_until("a connection", 0, |world| world.full_mesh());
    }
}

/// Launches a peer with peer 0 as its target.
fn launch(world: &mut World<Daemon>, node: usize) {
    world.launch(node, if node == 0 { &[] } else { &[0] });
}

/// Returns whether each address of the name `web` counts as reachable; `None` while the query is
/// held back.
fn answer(world: &World<Daemon>, node: usize) -> Option<Vec<bool>> {
    let zone = world.nodes[node].zone();
    let answers = zone.lookup("web", DOMAIN).unwrap();
    (!zone.expects("web", DOMAIN)).then(|| answers.iter().map(|answer| answer.reachable).collect())
}

/// Runs for some seconds, and requires that every answer has three reachable addresses.
fn watch(world: &mut World<Daemon>, seconds: u32) {
    for _ in 0..seconds * 200 {
        for node in world.running_nodes() {
            let answer = answer(world, node);
            assert!(
                answer.iter().all(|all| *all == [true; 3]),
                "peer {node}: {answer:?}"
            );
        }
        world.run_for(STEP * 5);
    }
}

/// Peer 0 is the relay of the other two, and cannot dial them.
#[test]
fn restarts_change_no_answer_and_the_names_of_dead_hosts_expire() {
    let settings = Settings {
        seed: 1,
        peers: 3,
        discovery: false,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| LaunchOptions {
        range: "10.32.0.0/24".parse().unwrap(),
        init: InitMode::Seed(vec![name(0)]),
        has_password: true,
        has_fast_path: true,
    });

    for node in 0..3 {
        launch(&mut world, node);
        world.send_request(
            node,
            ClientRequest::Name {
                name: "web".to_owned(),
                exists: true,
            },
        );
    }
    world.run(40);

    for restarted in [&[0][..], &[1], &[0, 2], &[0, 1, 2]] {
        for node in restarted {
            world.crash(*node);
        }
        for node in restarted {
            watch(&mut world, 2);
            launch(&mut world, *node);
        }

        watch(&mut world, 12);
        assert!((0..3).all(|node| answer(&world, node).is_some()));
        watch(&mut world, 70);
    }

    world.crash(1);
    world.crash(2);
    world.run(12);
    launch(&mut world, 1);
    world.run(30);
    assert_eq!(answer(&world, 0), Some(vec![true, true, false]));
    assert_eq!(answer(&world, 1), Some(vec![true; 2]));
    world.run(50);
    assert_eq!(answer(&world, 0), Some(vec![true; 2]));
}
