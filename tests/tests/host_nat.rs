//! Hosts that translate connections between containers, as kube-proxy does, and the bridge that
//! those connections cross.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Socket, Type};
use weave_tests::lab::{Container, Lab, Options, Plan, netns};
use weave_tests::policy::{App, exchange};
use weave_tests::process::{LIMIT, wait_for};

const SERVICE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 96, 0, 9));

/// Returns a socket that is connected from the port `from`, even if other sockets use that port.
fn connect(client: &App, kind: Type, from: u16, to: SocketAddr) -> Result<Socket> {
    client.inside(|| {
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        socket.set_reuse_address(true)?;
        socket.set_read_timeout(Some(LIMIT))?;
        socket.bind(&SocketAddr::new(client.ip, from).into())?;
        socket.connect_timeout(&to.into(), LIMIT)?;
        Ok(socket)
    })
}

fn direct_frames(lab: &Lab) -> Result<u64> {
    let counters = lab
        .host(1)?
        .report()?
        .fast_datapath
        .context("no fast path")?
        .counters;
    Ok(["local", "encap"]
        .iter()
        .filter_map(|name| counters.get(*name))
        .sum())
}

#[test]
#[ignore = "needs root"]
fn direct_and_translated_connections_may_have_one_source_port() {
    Plan::mesh(2)
        .dual_stack()
        .without_keys()
        .options(Options::new().kubernetes())
        .test("collision", |lab: &Lab| {
            lab.launch_all(&[])?;
            lab.hosts().iter().try_for_each(|host| host.prepare_node())?;

            let first = lab.host(1)?;
            let client = App::attach(first, "client")?;
            weave_tests::endpoints::set_gateway(
                &client.container,
                weave_tests::endpoints::bridge_address(first)?,
            )?;

            for (port, host) in (80..).zip(lab.hosts()) {
                let server = App::attach(host, "server")?;
                client.container.wait_ping(server.ip)?;
                first.sh(&format!(
                    "nft 'table ip services {{ chain in {{ type nat hook prerouting priority -100;
                     ip daddr {SERVICE} meta l4proto {{ tcp, udp }} th dport {port} dnat to {}:8080; }}; }}'",
                    server.ip
                ))?;

                let (listener, udp) = (server.listen(8080)?, server.udp(8080)?);
                let (direct, service) = (SocketAddr::new(server.ip, 8080), SocketAddr::new(SERVICE, port));
                for (from, targets) in [
                    (40_000 + port, [direct, service]),
                    (41_000 + port, [service, direct]),
                ] {
                    let (mut streams, mut flows) = (Vec::new(), Vec::new());
                    for to in targets {
                        let stream = TcpStream::from(connect(&client, Type::STREAM, from, to)?);
                        streams.push([stream, listener.accept()?.0]);
                        flows.push(connect(&client, Type::DGRAM, from, to)?);
                        // Each flow gets the time to leave the bridge, and must keep its own
                        // answers.
                        for _ in 0..5 {
                            streams
                                .iter()
                                .try_for_each(exchange)
                                .with_context(|| format!("TCP to {targets:?}"))?;
                            for (number, mut flow) in (0..).zip(&flows) {
                                let mut data = [9];
                                flow.write_all(&[number])?;
                                let (_, seen) = udp.recv_from(&mut data)?;
                                udp.send_to(&data, seen)?;
                                flow.read_exact(&mut data)
                                    .with_context(|| format!("UDP to {targets:?}"))?;
                                ensure!(data == [number]);
                            }
                        }
                    }
                }

                let (stream, before) = (client.connect(&listener)?, direct_frames(lab)?);
                wait_for("a direct connection to skip the bridge", LIMIT, || {
                    (0..50).try_for_each(|_| exchange(&stream))?;
                    Ok((direct_frames(lab)? > before + 200).then_some(()))
                })?;
            }
            Ok(())
        });
}

fn received_bytes(container: &Container) -> Result<u64> {
    netns::counter(
        container.netns(),
        "ethwe",
        netns::DeviceCounter::ReceivedBytes,
    )
}

#[test]
#[ignore = "needs root"]
fn the_bridge_floods_no_unicast_to_containers_with_known_addresses() {
    Plan::mesh(1).dual_stack().test("no-flood", |lab: &Lab| {
        const SENT: u64 = 100_000;
        let host = lab.host(1)?;
        host.launch(&[])?;
        host.weave(&["expose", "--route"])?.ok()?;

        let (server, sniffer, router) = (
            App::attach(host, "server")?,
            App::attach(host, "sniffer")?,
            host.container("router")?,
        );
        host.attach(&router, &["--allow-source", "any"])?;

        let socket = server.udp(53)?;
        let send = |to: &str| {
            let sender =
                netns::inside(host.netns(), || Ok(std::net::UdpSocket::bind("0.0.0.0:0")?))?;
            anyhow::Ok((0..100).try_for_each(|_| {
                sender
                    .send_to(&[0; SENT as usize / 100], (to, 53))
                    .map(drop)
            })?)
        };

        // The bridge forgets at once what it has learnt.
        host.sh("ip link set weave type bridge ageing_time 0
                 ip neighbour add 10.47.0.1 lladdr 02:00:00:00:00:99 dev weave")?;
        host.sh(&format!("ping -c1 -w60 {}", server.ip))?;

        let (sniffed, routed) = (
            received_bytes(&sniffer.container)?,
            received_bytes(&router)?,
        );
        send(&server.ip.to_string())?;
        socket.recv(&mut [0])?;
        ensure!(
            received_bytes(&router)? < routed + SENT / 2,
            "frames for a known container were flooded"
        );

        send("10.47.0.1")?;
        wait_for(
            "the flood at a container that may have any address",
            LIMIT,
            || Ok((received_bytes(&router)? >= routed + SENT).then_some(())),
        )?;
        ensure!(
            received_bytes(&sniffer.container)? < sniffed + SENT / 2,
            "a container has got frames for others"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn no_translation_leads_to_the_ports_of_weave_or_away_from_them() {
    Plan::mesh(2).dual_stack().without_keys().underlay(weave_tests::lab::Underlay::Ipv4).options(Options::new().kubernetes()).test("own-ports", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);

        // These are the rules that kube-proxy would create for a tenant's `externalIPs` and
        // NodePorts.
        let (first_ip, second_ip) = (first.address(), second.address());
        let away = format!("ip daddr {{ {first_ip}, {second_ip} }} meta l4proto {{ tcp, udp }} th dport 6783-6784 dnat to 192.0.2.1");
        for host in [first, second] {
            host.open_port("tcp", 30000)?;
            host.sh(&format!(
                "nft 'table ip tenant {{ chain out {{ type nat hook output priority -110; {away}; }};
                     chain in {{ type nat hook prerouting priority -110; {away}; tcp dport 30000 dnat to {second_ip}:6783; }}; }}'"
            ))?;
        }

        let [client, _, server] = App::launch_trio(lab)?;
        first.wait_connection_to(second, &["established fastdp"])?;

        let dropped = || second.sh("nft list chain inet weave to_host | grep 'status dnat'");
        let attempt = netns::inside(first.netns(), || weave_tests::policy::begin_connection(first_ip, (second_ip, 30000).into()))?;
        wait_for("the translated attempt to be dropped", LIMIT, || Ok((!dropped()?.contains("packets 0")).then_some(())))?;
        ensure!(attempt.peer_addr().is_err(), "a NodePort leads to the mesh");
        client.container.wait_ping(server.ip)
    });
}
