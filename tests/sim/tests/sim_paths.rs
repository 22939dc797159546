//! Simulation of the paths between two hosts, judged by the pings that arrive and by the packets
//! that have carried them.

mod nat;
mod net;
mod on_demand;
mod sessions;

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use weave_sim::{FramePath, Interface, Nat, Protocol, Stall};

use net::{A, B, BYPASS, ESP, HUB, NAT_T, PingNetwork, RELAY, SLEEVE, Security, TCP, VXLAN};

/// Blocks one transport after another, and opens them again in reverse.
fn fall_back_and_return(mut net: PingNetwork, order: &[FramePath]) {
    let protocols: Vec<_> = order
        .iter()
        .filter_map(|path| match path {
            FramePath::Direct(protocol) => Some(*protocol),
            FramePath::Relay(_) => None,
        })
        .collect();
    net.start();
    net.reach(order[0], 2);

    for (count, path) in order.iter().enumerate().skip(1) {
        net.block(&protocols[..count]);
        // A stream has to be dialled first, and gets more time before it is given up.
        net.recover(if matches!(*path, TCP | RELAY) { 6 } else { 3 });
        net.reach(*path, 20);
        net.assert_path(*path, 3);
    }

    for (count, path) in order.iter().enumerate().rev().skip(1) {
        net.block(&protocols[..count]);
        net.always("no loss on the way back", 60, |echo| echo.is_some());
        net.assert_path(*path, 3);
    }
}

#[test]
fn an_unencrypted_pair_falls_back_in_order_and_returns() {
    fall_back_and_return(
        PingNetwork::new(0, 2, Security::Open),
        &[BYPASS, VXLAN, SLEEVE, TCP],
    );
}

#[test]
fn an_encrypted_pair_falls_back_in_order_and_returns() {
    let mut net = PingNetwork::new(0, 3, Security::Password);
    net.set_delay([A, HUB], 100);
    fall_back_and_return(net, &[ESP, NAT_T, SLEEVE, TCP, RELAY]);
}

#[test]
fn a_path_that_is_blocked_in_one_direction_is_left() {
    for path in [BYPASS, ESP, NAT_T] {
        for (from, to) in [(A, B), (B, A)] {
            let mut net = PingNetwork::on(1, path);
            net.note(&format!("fast path blocked from {from} to {to}"));
            net.world.underlay.block(from, to, &Protocol::FAST_PATH);
            net.recover(2);
            net.always("no further loss", 10, |echo| echo.is_some());

            net.block(&[]);
            net.reach(path, 12);
        }
    }
}

#[test]
fn a_slow_vpn_gives_way_to_a_quick_path() {
    for path in [ESP, NAT_T] {
        let mut net = PingNetwork::leading_to(2, path);
        for node in [A, B, HUB] {
            net.world.underlay.join_vpn(node);
        }
        for hosts in [[A, B], [A, HUB], [B, HUB]] {
            net.shape(hosts, Interface::Vpn, |link| {
                link.delay = Duration::from_millis(80)
            });
        }
        net.start();

        let quick = Duration::from_millis(30);
        net.until("the fast path outside the VPN", 60, |echo| {
            echo.round_trip < quick && echo.paths == [path; 2]
        });
        net.always("short round trips", 60, |echo| {
            echo.is_some_and(|echo| echo.round_trip < quick)
        });
    }
}

#[test]
fn an_untried_address_takes_over_from_a_dead_link() {
    let mut net = PingNetwork::new(2, 2, Security::Password);
    net.set_delay([A, B], 1);
    for node in [A, B] {
        net.world.underlay.join_vpn(node);
    }
    net.start();
    net.reach(ESP, 2);

    net.block(&Protocol::ALL);
    net.recover(4);
}

#[test]
fn a_connection_that_only_one_end_has_lost_delays_no_session() {
    let mut net = PingNetwork::on(2, ESP);
    net.block(&Protocol::ALL);
    net.world.power_off(A);
    net.launch(A);
    net.recover(6);
}

#[test]
fn a_lossy_path_gives_way_to_a_relay() {
    let mut net = PingNetwork::on(3, NAT_T);
    net.shape([A, B], Interface::Primary, |link| link.loss_percent = 30);
    net.send(90);
    net.assert_path(RELAY, 60);
    net.shape([A, B], Interface::Primary, |link| link.loss_percent = 0);
    net.reach(NAT_T, 300);
}

#[test]
fn the_nearer_of_two_relays_is_used_until_it_dies() {
    for (near, far) in [(2, 3), (3, 2)] {
        let mut net = PingNetwork::behind(4, 4, [Nat::PortChanging; 2]);
        // Only a measurement from end to end shows this to the other host.
        net.set_delay([B, far], 80);
        net.start();
        net.reach(FramePath::Relay(near), 30);
        net.assert_path(FramePath::Relay(near), 30);

        net.world.power_off(near);
        net.reach(FramePath::Relay(far), 4);
    }
}

#[test]
fn jitter_moves_no_traffic() {
    for path in [BYPASS, ESP, NAT_T, SLEEVE] {
        let mut net = PingNetwork::on(5, path);
        for hosts in [[A, B], [A, HUB], [B, HUB]] {
            net.shape(hosts, Interface::Primary, |link| {
                link.jitter = Duration::from_millis(40)
            });
        }
        net.assert_path(path, 300);
    }
}

#[test]
fn loss_on_all_paths_causes_no_flapping() {
    for path in [BYPASS, ESP, NAT_T, SLEEVE] {
        let mut net = PingNetwork::on(6, path);
        for hosts in [[A, B], [A, HUB], [B, HUB]] {
            net.shape(hosts, Interface::Primary, |link| link.loss_percent = 10);
        }

        let sent = net.send(300);
        let mut taken: Vec<_> = sent
            .iter()
            .filter_map(|(at, number)| Some((*at, net.world.echo(A, *number)?.paths)))
            .collect();
        let answered = taken.len();
        taken.dedup_by_key(|(_, paths)| *paths);

        // Losses in a row do happen, so each end may leave and return once. The links pass 81 % of
        // the pings.
        if taken.len() > 5 || answered < sent.len() * 3 / 4 {
            net.fail(&format!(
                "{answered} of {} pings were answered, by {taken:?}",
                sent.len()
            ));
        }
    }
}

#[test]
fn a_stalled_daemon_causes_no_fallback() {
    for (path, stall) in [
        (BYPASS, Stall::Paused),
        (ESP, Stall::Paused),
        (NAT_T, Stall::Paused),
        (SLEEVE, Stall::Busy),
    ] {
        let mut net = PingNetwork::on(7, path);
        for (node, seconds) in [(A, 1), (B, 1), (A, 20), (B, 20)] {
            net.note(&format!("host {node} is {stall:?}"));
            net.world.stall(node, stall);
            net.assert_path(path, seconds);
            net.note("resumed");
            net.world.resume(node);
            net.assert_path(path, 5);
        }
    }
}

#[test]
fn an_mtu_black_hole_is_found_and_its_end_too() {
    for path in [BYPASS, ESP, NAT_T, SLEEVE] {
        let mut net = PingNetwork::on(8, path);
        net.len = 1400;
        net.until("long packets", 10, |echo| echo.len == 1400);

        net.shape([A, B], Interface::Primary, |link| link.mtu = 1400);
        net.recover(20);
        net.until("packets that just fit", 30, |echo| {
            echo.len >= 1280 && echo.paths == [path; 2]
        });
        net.assert_path(path, 30);

        net.shape([A, B], Interface::Primary, |link| link.mtu = 1500);
        net.until("long packets again", 180, |echo| {
            echo.len == 1400 && echo.paths == [path; 2]
        });
    }
}

#[test]
fn probes_of_an_idle_pair_are_cheap() {
    for path in [BYPASS, ESP, NAT_T, SLEEVE] {
        let mut net = PingNetwork::on(9, path);
        net.world.run(600);
        net.limit_probes(27, |net| net.world.run(1200));
        net.assert_path(path, 1);
    }
}

#[test]
fn probes_beside_one_ping_a_second_are_cheap() {
    for path in [BYPASS, ESP, NAT_T, SLEEVE, RELAY] {
        let mut net = PingNetwork::on(10, path);
        net.interval = Duration::from_secs(1);
        net.send(300);
        net.limit_probes(150, |net| net.assert_path(path, 600));
    }
}

/// Returns the number of probes and replies that host A has sent to host B on the fast path.
fn fast_path_probes(net: &PingNetwork) -> u64 {
    net.world
        .probes(A, B, |_, protocol| Protocol::FAST_PATH.contains(&protocol))
        .messages
}

#[test]
fn blocked_paths_back_off_but_are_not_given_up() {
    for path in [BYPASS, ESP] {
        let mut net = PingNetwork::on(11, path);
        net.block(&Protocol::FAST_PATH);
        net.reach(SLEEVE, 5);
        net.world.run(600);

        let before = fast_path_probes(&net);
        net.world.run(1200);
        let count = fast_path_probes(&net) - before;
        if count > 40 {
            net.fail(&format!(
                "{count} probes on two blocked paths in 20 minutes"
            ));
        }

        net.block(&[]);
        net.reach(path, 120);
    }
}

/// Does one random harm to a cluster of four hosts.
fn disturb(net: &mut PingNetwork) {
    let rng = &mut net.world.rng;
    let node = rng.random_range(0..4_usize);
    let other = (node + rng.random_range(1..4_usize)) % 4;
    let seconds = rng.random_range(0..15);

    match rng.random_range(0..7) {
        0 => {
            net.note(&format!("crash of {node}"));
            net.world.crash(node);
        }
        1 => {
            net.note(&format!("power cut at {node}"));
            net.world.power_off(node);
        }
        2 => {
            net.note(&format!("pause of {node}"));
            net.world.stall(node, Stall::Paused);
        }
        3 => {
            net.note(&format!("new NAT ports for {}", node % 2));
            net.world.underlay.router(node % 2).rebind();
        }
        4 => net.shape([node, other], Interface::Primary, |link| {
            link.loss_percent = 40
        }),
        _ => {
            let count = rng.random_range(1..=Protocol::ALL.len());
            let blocked = &Protocol::ALL[..count];
            net.note(&format!("{blocked:?} blocked from {node} to {other}"));
            net.world.underlay.block(node, other, blocked);
        }
    }

    net.send(seconds);
    if net.world.nodes[node].up {
        net.world.resume(node);
    } else {
        net.launch(node);
    }
}

#[test]
fn paths_converge_after_random_faults() {
    for seed in 0..8 {
        let mut net = PingNetwork::new(seed, 4, Security::Password);
        for node in [A, B] {
            let nat = *[Nat::Filtering, Nat::Masquerade, Nat::OneToOne]
                .choose(&mut net.world.rng)
                .unwrap();
            net.note(&format!("host {node} is behind {nat:?}"));
            net.world.underlay.add_site(nat, &[node]);
            net.world.nodes[node].rekey_after = Duration::from_secs(100);
        }

        net.start();
        for _ in 0..12 {
            disturb(&mut net);
        }

        net.note("all links repaired");
        net.world.underlay.repair();
        net.recover(60);
        net.reach(NAT_T, 600);
        net.send(60);
        net.assert_path(NAT_T, 60);
        net.world
            .run_until("a common topology", 60, |world| world.converged());
    }
}
