//! Attempts of containers to get around their egress rules, or to harm their neighbours. They need
//! no more than the capability NET_RAW, which Docker grants by default.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};
use weave_tests::lab::{Options, Plan, netns};
use weave_tests::packets::{self, FrameSender};
use weave_tests::policy::{self, App, apply, check_dropped, deny_egress, network_policy};
use weave_tests::process::{LIMIT, wait_for};

const IPV4: u16 = 0x0800;

fn no_egress(app: &str) -> Value {
    network_policy(app, app, json!({"policyTypes": ["Egress"]}))
}

/// Sends a UDP packet from a container to any pair of MAC and IP address.
fn send_frame(app: &App, mac: [u8; 6], to: Ipv4Addr, port: u16) -> Result<()> {
    let packet = packets::udp(app.ipv4()?, to, port, "x");
    FrameSender::open(app.container.netns(), "ethwe")?
        .send(mac, &packets::tagged(&[], IPV4, &packet))
}

/// Returns a UDP socket that receives at all addresses of a namespace.
fn receiver(namespace: &str, port: u16) -> Result<UdpSocket> {
    netns::inside(namespace, || Ok(UdpSocket::bind(("0.0.0.0", port))?))
}

/// Sends until a packet arrives, and leaves the socket at `port` closed, so that no late packet can
/// be mistaken.
fn check_arrives(namespace: &str, port: u16, send: impl Fn() -> Result<()>) -> Result<()> {
    let socket = receiver(namespace, port)?;
    socket.set_read_timeout(Some(LIMIT / 100))?;
    wait_for("a packet", LIMIT, || {
        Ok(Some(send().and(Ok(socket.recv(&mut [0])?))?))
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_forged_socket_does_not_make_a_packet_a_reply() {
    Plan::mesh(1).dual_stack().test("pol-forge", |lab| {
        let [evil, _, server] = App::launch_trio(lab)?;
        apply(lab.host(1)?, &[no_egress("client")])?;

        // The container connects to itself from the server's address, as it could with a SYN from a
        // raw socket.
        let route = |action| {
            evil.container
                .exec(&[
                    "ip",
                    "route",
                    action,
                    "local",
                    &server.ip.to_string(),
                    "dev",
                    "lo",
                ])?
                .ok()
        };

        route("add")?;
        let (listener, local, remote) = (
            evil.listen(40000)?,
            SocketAddr::new(evil.ip, 40000),
            SocketAddr::new(server.ip, 443),
        );
        let _other_end = evil.inside(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&remote.into())?;
            socket.connect(&local.into())?;
            Ok(socket)
        })?;
        let (forged, _) = listener.accept()?;
        route("del")?;

        let raw = server.inside(|| {
            Ok(Socket::new(
                Domain::IPV4,
                Type::from(libc::SOCK_RAW),
                Some(Protocol::TCP),
            )?)
        })?;
        check_dropped(lab, &raw.into(), || (&forged).write(b"secret"))
    });
}

#[test]
#[ignore = "needs root"]
fn a_server_goes_on_sending_under_its_first_egress_rule() {
    Plan::mesh(1).dual_stack().test("pol-adopt", |lab| {
        let [client, _, server] = App::launch_trio(lab)?;
        let [mut idle, mut accepted] = client.connect(&server.listen(80)?)?;

        apply(lab.host(1)?, &[no_egress("server")])?;
        accepted.write_all(b"x")?;
        idle.read_exact(&mut [0])?;
        ensure!(policy::denied(lab)? == 0);
        Ok(())
    });
}

/// The cluster is open, because host keys would stop these frames before any policy does.
#[test]
#[ignore = "needs root"]
fn an_address_of_this_host_does_not_open_another_host_that_has_it_too() {
    Plan::mesh(2).without_keys().dual_stack().without_firewall().test("pol-elsewhere", |lab| {
        let (own, other, shared) = (lab.host(1)?, lab.host(2)?, Ipv4Addr::new(172, 17, 0, 1));
        for host in [own, other] {
            host.sh("ip link add docker0 type bridge && ip address add 172.17.0.1/16 dev docker0 && ip link set docker0 up")?;
        }

        let [evil, ..] = App::launch_trio(lab)?;
        let send_to = |host: &weave_tests::lab::Host, port| send_frame(&evil, packets::mac(host.netns(), "weave")?, shared, port);
        for host in [own, other] {
            host.weave(&["expose", "--route"])?.ok()?;
            check_arrives(host.netns(), 1, || send_to(host, 1))?;
        }

        apply(own, &[no_egress("client")])?;
        check_dropped(lab, &receiver(own.netns(), 2)?, || send_to(own, 2))?;
        apply(own, &[network_policy("client", "client", json!({"egress": [{"to": [{"ipBlock": {"cidr": "172.17.0.1/32"}}]}]}))])?;
        check_arrives(own.netns(), 3, || send_to(own, 3))?;
        // The allowed frame fills the cache of verdicts for the same flow.
        check_dropped(lab, &receiver(other.netns(), 3)?, || send_to(own, 3).and(send_to(other, 3)))
    });
}

/// The cluster is open, because host keys would stop these frames before any policy does.
#[test]
#[ignore = "needs root"]
fn a_denial_holds_for_every_address_of_its_target() {
    Plan::mesh(2)
        .without_keys()
        .dual_stack()
        .test("pol-deny", |lab| {
            let [evil, _, server] = App::launch_trio(lab)?;
            let (namespace, second) = (server.container.netns(), Ipv4Addr::new(172, 17, 0, 2));
            server
                .container
                .exec(&["ip", "address", "add", "172.17.0.2/16", "dev", "lo"])?
                .ok()?;

            let (mac, group) = (
                packets::mac(namespace, "ethwe")?,
                Ipv4Addr::new(239, 1, 1, 1),
            );
            let member = receiver(namespace, 0)?;
            member.join_multicast_v4(&group, &server.ipv4()?)?;
            let destinations = [
                ([0xff; 6], Ipv4Addr::BROADCAST),
                ([0xff; 6], Ipv4Addr::new(10, 47, 255, 255)),
                ([0xff; 6], second),
                ([1, 0, 0x5e, 0, 0, 1], Ipv4Addr::new(224, 0, 0, 1)),
                ([1, 0, 0x5e, 1, 1, 1], group),
                (mac, Ipv4Addr::BROADCAST),
                (mac, second),
            ];

            for (port, (mac, ip)) in (100..).zip(destinations) {
                check_arrives(namespace, port, || send_frame(&evil, mac, ip, port))?;
            }

            apply(lab.host(1)?, &[deny_egress("client", "server")])?;
            for (port, (mac, ip)) in (200..).zip(destinations) {
                check_dropped(lab, &receiver(namespace, port)?, || {
                    send_frame(&evil, mac, ip, port)
                })?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_container_does_not_push_out_the_flows_of_its_neighbour() {
    let plan = Plan::mesh(1)
        .dual_stack()
        .options(Options::new().arg("--max-flows=64"));
    plan.test("pol-share", |lab| {
        let ([client, noisy, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
        apply(
            host,
            &["client", "stranger"].map(|app| network_policy(app, app, json!({}))),
        )?;

        let (asking, answering, flooding) = (client.udp(0)?, server.udp(53)?, noisy.udp(0)?);
        asking.send_to(b"?", (server.ip, 53))?;
        let from = policy::receive_sender_address(&answering)?;
        for port in 1000..21000 {
            flooding.send_to(b"", (server.ip, port))?;
        }

        answering.send_to(b"!", from)?;
        policy::receive_sender_address(&asking)?;
        let flows = policy::report(host)?.usage.flows;
        ensure!((64..128).contains(&flows), "{flows} flows");

        // The tables of a container go with it.
        host.detach(&noisy.container, &[])?;
        wait_for("the removal of the table", LIMIT, || {
            Ok((policy::report(host)?.usage.flows < 10).then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn udp_conversations_end_when_a_policy_forbids_them() {
    Plan::mesh(1).dual_stack().test("pol-udp", |lab| {
        let ([client, tracked, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
        // One client has rules before its conversations begin, the other gets its first ones later.
        apply(
            host,
            &[network_policy(
                "stranger",
                "stranger",
                json!({"ingress": [{}]}),
            )],
        )?;

        let mut conversations = Vec::new();
        for (app, port) in [
            (&client, 443),
            (&client, 51820),
            (&tracked, 444),
            (&tracked, 51821),
        ] {
            let (near, far) = (app.udp(0)?, server.udp(port)?);
            near.send_to(b"x", far.local_addr()?)?;
            policy::receive_sender_address(&far)?;
            conversations.push((near, far));
        }

        let open_ingress = json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{}]});
        apply(
            host,
            &[
                no_egress("client"),
                network_policy("stranger", "stranger", open_ingress),
            ],
        )?;

        for (near, far) in &conversations {
            // Between two high ports, only the first seconds could tell a keepalive from a new
            // request.
            if far.local_addr()?.port() == 51820 {
                near.send_to(b"x", far.local_addr()?)?;
            }
            far.send_to(b"keepalive", near.local_addr()?)?;
            policy::receive_sender_address(near)?;
        }

        for (near, far) in &conversations {
            check_dropped(lab, far, || near.send_to(b"x", far.local_addr()?))?;
        }

        // New requests are still answered.
        let (asking, answering) = (server.udp(0)?, client.udp(53)?);
        asking.send_to(b"?", answering.local_addr()?)?;
        answering.send_to(b"!", policy::receive_sender_address(&answering)?)?;
        Ok(policy::receive_sender_address(&asking).map(drop)?)
    });
}
