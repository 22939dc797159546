//! Connections that a host forwards, translates, reassembles or relays are judged by their real
//! ends. The last host of each lab is a machine on the LAN that runs no weave.

use std::io::{Error, ErrorKind};
use std::net::{SocketAddr, UdpSocket};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::echo::{Client, Server, check_closed, reach};
use weave_tests::endpoints::{bridge_address, port_at, route_to_containers, set_gateway};
use weave_tests::lab::{Host, Plan, Underlay, netns};
use weave_tests::policy::{App, apply, deny_egress, network_policy};
use weave_tests::process::{LIMIT, wait_for};

fn dual_stack(hosts: u8) -> Plan {
    Plan::mesh(hosts)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall()
}

fn on_lan(host: &Host, port: u16) -> Result<[SocketAddr; 2]> {
    Ok(host.both_families()?.map(|ip| (ip, port).into()))
}

/// Returns a policy by which the app `db` accepts port 5432 from all addresses but those of
/// `machine`.
fn all_but(machine: &Host) -> Result<Value> {
    let [ipv4, ipv6] = machine.both_families()?;
    let from = json!([
        {"ipBlock": {"cidr": "0.0.0.0/0", "except": [format!("{ipv4}/32")]}},
        {"ipBlock": {"cidr": "::/0", "except": [format!("{ipv6}/128")]}},
    ]);
    let ports = json!([{"port": 5432}, {"port": 5432, "protocol": "UDP"}]);
    Ok(network_policy(
        "db",
        "db",
        json!({"ingress": [{"from": from, "ports": ports}]}),
    ))
}

/// Waits until connections that were open have ended: those of TCP by a reset, not by a timeout.
fn wait_ended(open: &[Client]) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = open
            .iter()
            .map(|client| scope.spawn(move || wait_end_of(client)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap())
    })
}

fn wait_end_of(client: &Client) -> Result<()> {
    let error = wait_for(&format!("the end of {client:?}"), LIMIT, || {
        Ok(client.request().err())
    })?;

    let is_timeout = error
        .downcast_ref::<Error>()
        .is_some_and(|error| error.kind() == ErrorKind::WouldBlock);
    ensure!(
        matches!(client, Client::Udp(_)) || !is_timeout,
        "{client:?} was not reset"
    );
    Ok(())
}

/// Checks the verdict of `policy check`.
fn check_verdict(host: &Host, from: &str, to: SocketAddr, is_allowed: bool) -> Result<()> {
    let output = host.weave(&["policy", "check", from, &to.to_string()])?;
    ensure!(
        output
            .stdout
            .starts_with(if is_allowed { "allowed" } else { "denied" }),
        "{output}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_policy_with_thousands_of_blocks_and_ports_has_few_rules_which_a_replica_leaves_alone() {
    dual_stack(3).test("pol-large", |lab| {
        let (host, friend, stranger) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        host.enable_forwarding()?;
        host.launch(&[])?;
        let db = App::attach(host, "db1")?;
        let _server = Server::start(db.container.netns(), 5432, "db")?;
        let export = format!(
            "weave-ctl service export --masquerade eth0:1 {}:5432",
            db.ip
        );
        host.sh(&export)?;

        let others = (0..3000).map(|n| format!("198.18.{}.{}", n / 128, n % 128 * 2));
        let allowed = others.chain([friend.ipv4()?.to_string()]);
        let from: Vec<_> = allowed
            .map(|ip| json!({"ipBlock": {"cidr": format!("{ip}/32")}}))
            .collect();
        let ports = (1..=3000).map(|n| 2 * n).flat_map(|port| {
            ["TCP", "UDP"].map(|protocol| json!({"port": port, "protocol": protocol}))
        });
        let rule = json!({"from": from, "ports": ports.collect::<Vec<_>>()});
        let host_itself = json!({"from": [{"ipBlock": {"cidr": "10.32.0.0/12"}}]});
        apply(
            host,
            &[network_policy(
                "db",
                "db",
                json!({"ingress": [rule, host_itself]}),
            )],
        )?;

        let exported = [(host.ipv4()?, 1).into()];
        reach(friend.netns(), &exported, "db")?;
        check_closed(&[(stranger.netns(), &exported)])?;

        let rules = || host.sh("nft -ats list table inet weave-policy");
        let before = rules()?;
        let replica = App::attach(host, "db2")?;
        let elements = host.sh("nft list table inet weave-policy")?;
        ensure!(elements.contains(&format!("{} : jump", replica.ip)));
        ensure!(
            before.lines().count() < 100 && rules()? == before,
            "{before}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn services_and_masquerading_do_not_hide_the_client() {
    dual_stack(3).test("pol-real", |lab| {
        let [host, other, lan] = lab.hosts() else {
            unreachable!()
        };

        host.enable_forwarding()?;
        host.launch(&[])?;
        other.launch(&[&host.address().to_string()])?;
        route_to_containers(lan, host)?;

        let (near, far, evil) = (
            App::attach(host, "db1")?,
            App::attach(other, "db2")?,
            App::attach(host, "evil")?,
        );
        let _servers = [&near, &far].map(|db| Server::start(db.container.netns(), 5432, "db").unwrap());

        // The kernel forwards IPv4 to these targets, and the daemon relays IPv6 and the clients on
        // this host.
        host.sh(&format!(
            "weave-ctl expose --route && weave-ctl service export --masquerade eth0:1 {}:5432 && \
             weave-ctl service export eth0:2 {}:5432",
            near.ip, far.ip
        ))?;
        set_gateway(&evil.container, bridge_address(host)?)?;

        let exported = [on_lan(host, 1)?, on_lan(host, 2)?].concat();
        let all = [
            &exported[..],
            &port_at(near.ipv4()?, 5432),
            &port_at(far.ipv4()?, 5432),
        ]
        .concat();
        let mut open = reach(lan.netns(), &all, "db")?;
        open.extend(reach(evil.container.netns(), &exported, "db")?);

        // The policy admits the host's own address, behind which both clients are.
        apply(host, &[all_but(lan)?, deny_egress("evil", "db")])?;
        let check_denied = || check_closed(&[(lan.netns(), &all), (evil.container.netns(), &exported)]);
        check_denied()?;
        wait_ended(&open)?;
        reach(other.netns(), &exported, "db")?;

        for to in [exported[0], exported[2]] {
            check_verdict(host, &lan.ipv4()?.to_string(), to, false)?;
            check_verdict(host, &evil.ip.to_string(), to, false)?;
            check_verdict(host, &other.ipv4()?.to_string(), to, true)?;
        }

        // The rules return after a reload of the firewall.
        host.sh("nft delete table inet weave-policy")?;
        wait_for("the rules", LIMIT, || {
            host.sh("nft list table inet weave-policy").map(Some)
        })?;
        check_denied()?;

        // A rule for the client is enough on its target's host, whether the kernel or the daemon
        // passes it on.
        let client = lan
            .both_families()?
            .map(|ip| json!({"ipBlock": {"cidr": format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 })}}));
        apply(
            host,
            &[network_policy("db", "db", json!({"ingress": [{"from": client}]}))],
        )?;
        reach(
            lan.netns(),
            &[&exported[..2], &port_at(near.ipv4()?, 5432)].concat(),
            "db",
        )?;
        check_verdict(host, &lan.ipv4()?.to_string(), exported[2], false)?;
        check_closed(&[(lan.netns(), &exported[2..]), (other.netns(), &exported)])
    });
}

#[test]
#[ignore = "needs root"]
fn reassembled_fragments_do_not_count_as_sent_by_the_host() {
    dual_stack(2).test("pol-frag", |lab| {
        let (host, lan) = (lab.host(1)?, lab.host(2)?);
        host.enable_forwarding()?;
        host.launch(&[])?;
        route_to_containers(lan, host)?;
        let db = App::attach(host, "db")?;
        host.weave(&["expose", "--route"])?.ok()?;

        let bind =
            |namespace, port| netns::inside(namespace, || Ok(UdpSocket::bind(("::", port))?));
        let (receiver, outside, local) = (
            bind(db.container.netns(), 53)?,
            bind(lan.netns(), 0)?,
            bind(host.netns(), 0)?,
        );
        receiver.set_read_timeout(Some(LIMIT / 100))?;
        let to = port_at(db.ipv4()?, 53);

        // Sends large datagrams until one with the number `awaited` arrives, and checks that none
        // has the number 3.
        let send_until = |senders: &[(&UdpSocket, u8)], awaited: u8| -> Result<()> {
            for to in to {
                let mut seen = Vec::new();
                wait_for("a datagram", LIMIT, || {
                    for (socket, number) in senders {
                        socket.send_to(&[*number; 3000], to)?;
                    }
                    let mut buffer = [0];
                    while receiver.recv(&mut buffer).is_ok() {
                        seen.push(buffer[0]);
                    }
                    Ok(seen.contains(&awaited).then_some(()))
                })?;
                ensure!(
                    !seen.contains(&3),
                    "a datagram from the LAN has arrived at {to}"
                );
            }
            Ok(())
        };

        send_until(&[(&outside, 1)], 1)?;
        apply(host, &[network_policy("db", "db", json!({}))])?;
        send_until(&[(&outside, 3), (&local, 2)], 2)?;

        // The BPF programs need no help from the rules for routed connections, which a Kubernetes
        // node does not have.
        host.kill_daemon()?;
        host.sh("nft delete table inet weave-policy")?;
        send_until(&[(&outside, 3), (&local, 4)], 4)
    });
}

#[test]
#[ignore = "needs root"]
fn egress_rules_hold_behind_imports_and_published_ports() {
    dual_stack(2).test("pol-import", |lab| {
        let (host, lan) = (lab.host(1)?, lab.host(2)?);
        host.enable_forwarding()?;
        host.launch(&[])?;
        let (client, db) = (App::attach(host, "client")?, App::attach(host, "db")?);

        let _servers = [
            Server::start(lan.netns(), 80, "lan")?,
            Server::start(host.netns(), 80, "host")?,
            Server::start(db.container.netns(), 80, "db")?,
        ];

        host.sh(&format!("weave-ctl expose --route && weave-ctl service import 3322 {}:80", lan.ipv4()?))?;
        let bridge = bridge_address(host)?;
        set_gateway(&client.container, bridge)?;

        // As the CNI plugin `portmap` publishes a port.
        host.sh(&format!(
            "nft 'table ip published {{ chain a {{ type nat hook prerouting priority -100; th dport 8080 meta l4proto {{ tcp, udp }} dnat to {}:80; }}; \
             chain b {{ type nat hook postrouting priority 90; ct status dnat masquerade; }}; }}'",
            db.ip
        ))?;

        let (from, published) = (client.container.netns(), &port_at(bridge, 8080)[..1]);
        let outside = [port_at(bridge, 3322), on_lan(lan, 80)?].concat();
        let mut open = reach(from, &outside, "lan")?;
        open.extend(reach(from, published, "db")?);

        let own_host = port_at(bridge, 80).map(|at| json!({"ipBlock": {"cidr": format!("{}/{}", at.ip(), if at.is_ipv4() { 32 } else { 128 })}}));
        apply(host, &[network_policy("client", "client", json!({"egress": [{"to": own_host}]}))])?;
        reach(from, &port_at(bridge, 80), "host")?;
        check_closed(&[(from, &outside), (from, published)])?;
        check_verdict(host, &client.ip.to_string(), outside[0], false)?;
        wait_ended(&open)
    });
}
