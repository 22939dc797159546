//! Hosts behind NAT: hole punching, restarts, and the loss of the hub.

use std::time::Duration;

use weave_sim::{FramePath, Interface, Nat, Protocol};

use super::net::{A, B, ESP, HUB, NAT_T, PingNetwork, RELAY, SLEEVE, Security};

#[test]
fn each_pair_of_routers_gets_its_best_path_without_loss() {
    let all = [
        Nat::Filtering,
        Nat::Masquerade,
        Nat::PortChanging,
        Nat::OneToOne,
    ];
    let pairs = all.into_iter().flat_map(|a| all.map(|b| [a, b]));

    for (seed, nats) in (0..).zip(pairs) {
        let is_relayed = nats.contains(&Nat::PortChanging) && !nats.contains(&Nat::OneToOne);
        let mut net = PingNetwork::behind(seed, 3, nats);
        net.start();
        net.always("no loss", 10, |echo| echo.is_some());
        net.assert_path(if is_relayed { RELAY } else { NAT_T }, 40);
    }
}

#[test]
fn a_punched_pair_uses_native_esp_if_its_routers_pass_it() {
    let mut net = PingNetwork::leading_to(0, NAT_T);
    net.world.underlay.router(A).passes_esp = true;
    net.world.underlay.router(B).passes_esp = true;
    net.start();
    net.reach(ESP, 10);
    net.assert_path(ESP, 30);
}

#[test]
fn two_hosts_behind_one_router_both_get_the_fast_path() {
    let mut net = PingNetwork::new(0, 4, Security::Password);
    net.world.underlay.add_site(Nat::Masquerade, &[A, 3]);
    net.world.underlay.router(A).passes_esp = true;
    net.start();
    net.send(10);

    let numbers = [A, 3].map(|node| (node, net.world.ping(node, B, 84)));
    net.world.run(1);

    for (node, number) in numbers {
        let echo = net.world.echo(node, number);
        if !echo.is_some_and(|echo| matches!(echo.paths, [ESP | NAT_T, ESP | NAT_T])) {
            net.fail(&format!("host {node} has {echo:?}"));
        }
    }
}

#[test]
fn an_idle_pair_keeps_short_lived_mappings() {
    for path in [NAT_T, SLEEVE] {
        let mut net = PingNetwork::on(0, path);
        for node in [A, B] {
            net.world.underlay.router(node).timeout = Duration::from_secs(30);
        }
        for _ in 0..3 {
            net.world.run(310);
            net.assert_path(path, 1);
        }
    }
}

#[test]
fn traffic_returns_within_two_seconds_of_a_restart_behind_nat() {
    for path in [SLEEVE, RELAY, NAT_T] {
        let mut net = PingNetwork::on(1, path);
        for node in [A, B] {
            net.world.kill(node);
            net.launch(node);
            net.send(2);
            net.always("no loss from 2 s after the restart", 45, |echo| {
                echo.is_some()
            });
            net.assert_path(path, 1);
        }
    }
}

#[test]
fn a_restart_loses_nothing_on_esp() {
    for path in [ESP, NAT_T] {
        let mut net = PingNetwork::on(2, path);
        net.interval = Duration::from_millis(20);
        for node in [A, B, HUB] {
            net.world.kill(node);
            net.assert_path(path, 1);
            net.launch(node);
            // Inherited next hops have expired by the end.
            net.assert_path(path, 80);
        }
    }
}

#[test]
fn a_public_host_follows_a_new_nat_port() {
    let mut net = PingNetwork::new(3, 2, Security::Password);
    net.world.underlay.add_site(Nat::PortChanging, &[A]);
    net.start();
    net.reach(NAT_T, 5);

    net.world.underlay.router(A).rebind();
    net.recover(4);
    net.reach(NAT_T, 10);
    net.assert_path(NAT_T, 30);
}

#[test]
fn a_punched_pair_follows_a_new_nat_port() {
    for path in [NAT_T, SLEEVE] {
        for node in [A, B] {
            let mut net = PingNetwork::on(3, path);
            net.note(&format!("new NAT port for {node}"));
            net.world.underlay.router(node).rebind();
            net.recover(10);
            net.reach(path, 60);
            net.assert_path(path, 60);
        }
    }
}

fn outlive_the_hub(mut net: PingNetwork, path: FramePath) {
    net.start();
    // The pair has had no traffic yet.
    net.world.run(60);

    net.note("the hub dies");
    net.world.power_off(HUB);
    net.assert_path(path, 150);

    for rebooted in [&[A][..], &[B], &[A, B]] {
        for node in rebooted {
            net.world.power_off(*node);
        }
        net.world.run(150);
        for node in rebooted {
            net.launch(*node);
        }

        net.reach(path, 60);
        // If both ends have dialled, one connection replaces the other.
        net.send(1);
        net.assert_path(path, 30);
        net.world
            .run_until("a mesh without the hub", 10, |world| world.full_mesh());
    }
}

#[test]
fn hosts_on_one_lan_need_no_hub() {
    let mut net = PingNetwork::new(4, 3, Security::Password);
    net.world.underlay.add_site(Nat::Filtering, &[A, B]);
    outlive_the_hub(net, ESP);
}

#[test]
fn a_punched_pair_needs_no_hub() {
    for path in [NAT_T, SLEEVE] {
        outlive_the_hub(PingNetwork::leading_to(4, path), path);
    }
}

#[test]
fn a_long_partition_heals_within_ten_seconds() {
    for path in [ESP, NAT_T, RELAY] {
        for node in [A, B] {
            let mut net = PingNetwork::on(5, path);
            for other in [A + B - node, HUB] {
                net.shape([node, other], Interface::Primary, |link| {
                    link.blocked = Protocol::ALL.to_vec()
                });
            }
            net.interval = Duration::from_secs(1);
            net.always("no echo", 3600, |echo| echo.is_none());

            net.world.underlay.repair();
            net.recover(10);
            net.reach(path, 60);
        }
    }
}

#[test]
fn a_long_partition_heals_without_the_hub() {
    for seconds in [200, 225, 250, 275] {
        let mut net = PingNetwork::on(5, SLEEVE);
        net.world.power_off(HUB);
        net.block(&Protocol::ALL);
        net.world.run(seconds);
        net.block(&[]);
        net.recover(10);
    }
}

#[test]
fn a_long_partition_heals_without_the_hub_although_a_host_has_restarted() {
    for seconds in [400, 425, 450, 475] {
        let mut net = PingNetwork::on(5, SLEEVE);
        net.world.power_off(HUB);
        net.block(&Protocol::ALL);
        net.world.run(60);

        net.world.power_off(A);
        net.launch(A);
        net.world.run(seconds);

        net.block(&[]);
        net.recover(10);
    }
}
