//! Sessions: their renewal, their return after restarts, and what a hostile member can do.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;
use weave_membership::roster::Hex;
use weave_mesh::core::MeshInput;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_node::TrustRequest;
use weave_sim::{ClientRequest, Faults, name};

use super::net::{A, B, ESP, HUB, NAT_T, PingNetwork, RELAY, SLEEVE, Security, TCP};

/// Returns hosts without discovery, of which the pair and the hub are running.
fn line(seed: u64) -> PingNetwork {
    let mut net = PingNetwork::new(seed, 4, Security::Password);
    net.world.settings.discovery = false;
    for node in [HUB, A, B] {
        net.launch(node);
    }
    wait_session(&mut net, Some(true));
    net
}

fn wait_session(net: &mut PingNetwork, expected: Option<bool>) {
    net.world.run_until("the session of the pair", 60, |world| {
        let found = [world.shares_session(A, B), world.shares_session(B, A)];
        (found == [expected; 2])
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
    net.reach(RELAY, 5);
}

/// Passes a message to [`A`] that the hub says is from [`B`].
fn forge(net: &mut PingNetwork, message: &weave_paths::message::PathMessage) {
    let text = json!(message).to_string();
    let envelope = GossipEnvelope {
        channel: "weave-paths".to_owned(),
        source: name(B),
        payload: text.into(),
    };

    let conn = net.world.nodes[A]
        .node()
        .mesh()
        .connection_to(name(HUB))
        .unwrap();
    let message = MeshMessage::Unicast {
        to: name(A),
        envelope,
        raw: None,
    };
    net.world.input(A, MeshInput::Received { conn, message });
}

#[test]
fn keys_are_renewed_on_every_transport_without_loss() {
    for path in [ESP, NAT_T, SLEEVE, TCP, RELAY] {
        let mut net = PingNetwork::leading_to(0, path);
        for node in [A, B, HUB] {
            net.world.nodes[node].rekey_after = Duration::from_secs(40);
        }
        net.world.delay_kernel(B, Duration::from_millis(20));
        net.start();
        net.reach(path, 20);

        net.interval = Duration::from_millis(10);
        for _ in 0..2 {
            let old = net.world.sessions(A, B);
            net.assert_path(path, 70);
            if net.world.sessions(A, B).iter().any(|id| old.contains(id)) {
                net.fail(&format!("one of {old:?} is still there"));
            }
        }
    }
}

#[test]
fn the_key_of_a_replaced_session_is_dropped() {
    for flushed in [A, B] {
        let mut net = PingNetwork::on(0, ESP);
        let old = [net.world.sessions(A, B), net.world.sessions(B, A)];

        net.world.flush_tunnels(flushed);
        net.reach(ESP, 3);
        net.assert_path(ESP, 20);

        for node in [A, B] {
            let sessions = net.world.sessions(node, A + B - node);
            if sessions.len() != 1 || old[node].contains(&sessions[0]) {
                net.fail(&format!("expected one session in place of {old:?}"));
            }
        }
    }
}

#[test]
fn a_session_returns_after_each_restart_despite_faulty_gossip() {
    for seed in 0..6 {
        let mut net = line(seed);
        for node in [A, HUB, B, HUB] {
            if seed % 2 == 1 {
                net.world.faults = Faults {
                    lost: 100,
                    duplicated: 200,
                    delayed: 200,
                };
            }

            net.world.crash(node);
            net.world.run(seed * 8);
            net.launch(node);
            net.world.run(15);

            net.world.faults = Faults::default();
            wait_session(&mut net, Some(true));
        }
    }
}

#[test]
fn hosts_without_discovery_send_each_other_no_probes() {
    let mut net = line(0);
    net.assert_path(RELAY, 60);
    for (from, to) in [(A, B), (B, A)] {
        let address = net.world.underlay.target(from, to);
        if net.world.probes(from, to, |ip, _| ip == address).messages > 0 {
            net.fail(&format!("host {from} has probed {address}"));
        }
    }
}

#[test]
fn traffic_opens_a_path_beyond_the_connection_limit() {
    let mut net = PingNetwork::leading_to(0, NAT_T);
    net.launch(HUB);
    net.world.settings.conn_limit = 1;
    net.launch(A);
    net.launch(B);
    net.world.run(60);

    let address = net.world.underlay.target(A, B);
    if net.world.probes(A, B, |ip, _| ip == address).messages > 0 {
        net.fail("hole punching without traffic");
    }

    net.always("no loss", 5, |echo| echo.is_some());
    net.assert_path(NAT_T, 60);
}

#[test]
fn relays_decrypt_only_while_an_older_host_is_there() {
    let mut net = line(0);
    net.world.nodes[3].is_weave_net = true;
    net.world.launch(3, &[B]);
    wait_session(&mut net, None);
    net.assert_path(RELAY, 60);
    assert!(net.world.shares_session(A, B).is_none() && net.world.shares_session(A, 3).is_none());

    net.world.crash(3);
    wait_session(&mut net, Some(true));
}

/// The tests of the key exchange show that a flight which is heard needs the member's key too.
#[test]
fn with_host_keys_a_relay_cannot_swap_keys() {
    const FLIGHTS: u8 = 20;
    for is_locked in [false, true] {
        let mut net = line(0);
        let lock = is_locked.then_some(TrustRequest::Lock { force: false });
        for request in [TrustRequest::Create(Hex([7; 32]).into())]
            .into_iter()
            .chain(lock)
        {
            net.world.send_request(
                A,
                ClientRequest::Trust(serde_json::to_string(&request).unwrap()),
            );
            net.world.run(40);
        }
        wait_session(&mut net, Some(true));

        let sessions = net.world.sessions(A, B);
        let mut answered = 0;
        for attempt in 0..FLIGHTS {
            let before = net.world.nodes[A].sent;
            let flight = json!({"attempt": Hex([attempt; 8]), "kind": "proof", "records": ""});
            forge(
                &mut net,
                &weave_paths::message::PathMessage::Flight(serde_json::from_value(flight).unwrap()),
            );
            net.world.run_for(Duration::from_millis(10));
            answered += u8::from(net.world.nodes[A].sent > before);
            net.world.run(1);
        }

        // Other gossip may coincide with a few of them.
        assert_eq!(answered > FLIGHTS / 2, !is_locked, "{answered} answers");
        assert_eq!(net.world.sessions(A, B), sessions);
    }
}

#[test]
fn a_member_cannot_aim_many_probes_at_an_address() {
    let victim = IpAddr::from([203, 0, 113, 9]);
    let mut net = PingNetwork::on(0, RELAY);

    for round in 0..100 {
        let mut addresses = vec!["127.0.0.1:53".to_owned()];
        addresses.extend((1..20).map(|port| format!("{victim}:{}", round * 20 + port)));
        let message = json!({"candidates": ["go", {"addresses": addresses, "nat": "none"}]});
        forge(&mut net, &serde_json::from_value(message).unwrap());
        net.world.ping(A, B, 84);
        net.world.run_for(Duration::from_millis(100));
    }

    let sent = net.world.probes(A, B, |ip, _| ip == victim);
    let local = net.world.probes(A, B, |ip, _| ip.is_loopback());
    if !(1..20).contains(&sent.messages) || sent.bytes > 3000 || local.messages > 0 {
        net.fail(&format!(
            "{sent:?} to the victim, {local:?} to the host itself"
        ));
    }

    net.assert_path(RELAY, 5);
}
