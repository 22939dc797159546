//! Simulation of the sessions between peers that have no connection.

use std::time::Duration;

use serde_json::json;
use weave_ipam::mode::InitMode;
use weave_membership::roster::{Hex, Purpose};
use weave_mesh::core::Input;
use weave_mesh::message::{Envelope, Message};
use weave_node::TrustRequest;
use weave_sim::{ClientRequest, Daemon, Launch, Settings, World, name};

/// Returns hosts with a password, of which 0, 1 and 2 are running in a line.
fn line(seed: u64) -> World<Daemon> {
    let settings = Settings {
        seed,
        peers: 4,
        discovery: false,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = World::with_daemons(settings, |_| Launch {
        range: "10.32.0.0/24".parse().unwrap(),
        init: InitMode::Seed(vec![name(0)]),
        has_password: true,
        has_fast_path: true,
    });
    for node in 0..3 {
        world.launch(node, &Vec::from_iter(node.checked_sub(1)));
    }
    wait_session(&mut world, Some(true));
    world
}

fn wait_session(world: &mut World<Daemon>, expected: Option<bool>) {
    world.run_until("the session between the ends", 60, |world| {
        let found = [world.shares_session(0, 2), world.shares_session(2, 0)];
        (found == [expected; 2] && (expected.is_none() || world.forwards(0, 2)))
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
}

#[test]
fn a_session_returns_after_each_restart() {
    for seed in 0..6 {
        let mut world = line(seed);
        for node in [0, 1, 2, 1_usize] {
            world.crash(node);
            world.run_for(Duration::from_secs(seed * 8));
            world.launch(node, &[(node + 1) % 2]);
            world.run(15);
            wait_session(&mut world, Some(true));
        }
    }
}

#[test]
fn relays_decrypt_only_while_an_older_host_is_there() {
    let mut world = line(0);
    world.nodes[3].is_weave_net = true;
    world.launch(3, &[2]);
    wait_session(&mut world, None);
    world.run(60);
    assert!(world.shares_session(0, 2).is_none() && world.shares_session(0, 3).is_none());
    world.crash(3);
    wait_session(&mut world, Some(true));
}

#[test]
fn with_host_keys_a_relay_cannot_swap_keys() {
    for is_locked in [false, true] {
        let mut world = line(0);
        for request in [TrustRequest::Create(Hex([7; 32]).into())]
            .into_iter()
            .chain(is_locked.then_some(TrustRequest::Lock { force: false }))
        {
            world.send_request(0, ClientRequest::Trust(serde_json::to_string(&request).unwrap()));
            world.run(40);
        }
        wait_session(&mut world, Some(true));
        let offer = json!({"from": name(2), "to": name(0), "message": {"offer": {"key": Hex([9; 32]), "uid": 1, "aes": true, "mtu": 1400}}});
        let payload = world.nodes[1]
            .saved_credentials()
            .unwrap()
            .key
            .sign(Purpose::Indirect, &offer)
            .into();
        let envelope = Envelope {
            channel: "weave-distant".to_owned(),
            source: name(2),
            payload,
        };
        let conn = world.nodes[0].node().mesh().connection_to(name(1)).unwrap();
        let before = world.sessions(0);
        world.input(
            0,
            Input::Received {
                conn,
                message: Message::Unicast {
                    to: name(0),
                    envelope,
                    raw: None,
                },
            },
        );
        world.run_for(Duration::from_millis(50));
        assert_eq!(world.sessions(0) > before, !is_locked);
    }
}
