//! Allowed addresses: with host keys, a member neither uses nor diverts the addresses of other
//! hosts.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Options, Plan, netns};
use weave_tests::packets::{self, FrameSender, TAG};
use weave_tests::process::{LIMIT, wait_for};

use crate::on_demand::{star, wait_idle};
use crate::sources::wait_doctor;

const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
const PORT: u16 = 9000;

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn wait_refused(host: &Host) -> Result<()> {
    wait_for("the refusal", LIMIT, || {
        let report = host.report()?;
        let by_bpf = report.fast_datapath.map(|fast| fast.counters);
        let mut all = by_bpf
            .into_iter()
            .chain(report.sleeve.map(|sleeve| sleeve.counters));
        Ok(all
            .any(|counters| counters.get("drop_unallowed_source") > Some(&0))
            .then_some(()))
    })
}

/// Sends `text` to the server at the address `to`, and returns whether it is the next datagram that
/// arrives there.
fn delivers(client: &UdpSocket, server: &UdpSocket, to: Ipv4Addr, text: &str) -> Result<bool> {
    client.send_to(text.as_bytes(), (to, PORT))?;
    let mut buffer = [0; 64];
    let len = server.recv(&mut buffer)?;
    Ok(buffer[..len] == *text.as_bytes())
}

/// Has root on the third host attack the containers of the other two, whose connection must show
/// `state`.
fn check_attacks(lab: &Lab, state: &[&str]) -> Result<()> {
    lab.launch_all(&[])?;
    let (first, second, hostile) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
    let (db, db_ip) = first.attached("db")?;
    let (web, web_ip) = second.attached("web")?;
    let spy = hostile.container("spy")?;
    let spy_ip = hostile
        .attach(&spy, &["--allow-source=any"])?
        .pop()
        .context("no address")?;

    for (from, to) in [(&web, db_ip), (&spy, db_ip), (&spy, web_ip)] {
        from.wait_ping(to)?;
    }
    for other in [second, hostile] {
        first.wait_connection_to(other, state)?;
        other.wait_connection_to(first, state)?;
    }

    let db_mac = packets::mac(db.netns(), "ethwe")?;
    let web_mac = packets::mac(web.netns(), "ethwe")?;
    let mut raw = FrameSender::open(spy.netns(), "ethwe")?;
    let server = netns::inside(db.netns(), || Ok(UdpSocket::bind((db_ip, PORT))?))?;
    server.set_read_timeout(Some(Duration::from_secs(1)))?;
    let client = netns::inside(web.netns(), || Ok(UdpSocket::bind((web_ip, PORT))?))?;

    for tags in [&[][..], &[TAG, TAG]] {
        let forged = packets::udp(web_ip, db_ip, PORT, "forged");
        raw.send(db_mac, &packets::tagged(tags, IPV4, &forged))?;
        let poison = packets::arp_request(raw.mac, db_ip, web_ip);
        for to in [web_mac, [0xff; 6]] {
            raw.send(to, &packets::tagged(tags, ARP, &poison))?;
        }
    }

    wait_refused(first)?;
    wait_refused(second)?;
    let neighbour = web
        .exec(&["ip", "neighbour", "show", &db_ip.to_string()])?
        .ok()?;
    ensure!(!neighbour.contains(&mac_text(raw.mac)), "{neighbour}");
    ensure!(
        delivers(&client, &server, db_ip, "genuine")?,
        "a forged packet has arrived"
    );
    wait_doctor(
        second,
        &[
            &format!("h3 may not use the address {db_ip}"),
            "belongs to h1",
        ],
    )?;

    // The member may use any MAC address with its own IP address.
    raw.mac = db_mac;
    let theft = packets::udp(spy_ip, Ipv4Addr::BROADCAST, 9, "theft");
    wait_for("the theft", LIMIT, || {
        raw.send([0xff; 6], &packets::tagged(&[], IPV4, &theft))?;
        let macs = second.report()?.router.macs;
        Ok(macs
            .iter()
            .any(|entry| entry.mac == mac_text(db_mac) && entry.nick_name == "h3")
            .then_some(()))
    })?;
    wait_for("the packet for a stolen MAC address", LIMIT, || {
        Ok(delivers(&client, &server, db_ip, "stolen")?.then_some(()))
    })?;

    // The same happens if a container has moved, and its announcement was faster than the news of
    // its address.
    let stale = format!("ip neighbour replace {db_ip} lladdr 02:00:00:00:00:07 dev ethwe");
    web.exec(&["sh", "-c", &stale])?.ok()?;
    wait_for("the packet for a stale MAC address", LIMIT, || {
        Ok(delivers(&client, &server, db_ip, "stale")?.then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_member_neither_forges_nor_diverts_packets_with_bpf() {
    let plan = Plan::mesh(3).options(Options::new().arg("--no-esp"));
    plan.test("allowed-bpf", |lab| {
        check_attacks(lab, &["established", "sleeve"])
    });
}

#[test]
#[ignore = "needs root"]
fn a_member_neither_forges_nor_diverts_packets_without_bpf() {
    let plan = Plan::mesh(3).options(Options::new().no_fastdp());
    plan.test("allowed-user", |lab| {
        check_attacks(lab, &["established", "sleeve"])
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn a_member_neither_forges_nor_diverts_packets_over_esp() {
    Plan::mesh(3).test("allowed-esp", |lab| {
        check_attacks(lab, &["established", "fastdp"])
    });
}

#[test]
#[ignore = "needs root, Open vSwitch"]
fn a_member_neither_forges_nor_diverts_packets_with_open_vswitch() {
    let plan = Plan::mesh(3).options(Options::new().arg("--datapath=ovs"));
    plan.test("allowed-ovs", |lab| {
        check_attacks(lab, &["sleeve", "cannot check addresses"])
    });
}

#[test]
#[ignore = "needs root"]
fn a_router_works_while_its_host_has_a_grant() {
    const BEHIND: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);
    let plan = Plan::mesh(2).host_options(2, Options::new().no_fastdp());
    plan.test("allowed-router", |lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (client, _) = first.attached("client")?;
        let (router, via) = second.attached("router")?;
        router
            .exec(&["ip", "address", "add", &BEHIND.to_string(), "dev", "ethwe"])?
            .ok()?;
        client
            .exec(&[
                "ip",
                "route",
                "add",
                "192.168.7.0/24",
                "via",
                &via.to_string(),
            ])?
            .ok()?;
        client.wait_ping(via)?;
        client.no_ping(BEHIND)?;
        wait_doctor(first, &[&format!("weave grant h2 --address {BEHIND}/32")])?;

        lab.grant(second, "192.168.7.0/24")?;
        client.wait_ping(BEHIND)?;
        ensure!(first.report()?.unallowed.is_empty());

        first
            .weave(&["grant", "h2", "--address", "192.168.7.0/24", "--remove"])?
            .ok()?;
        wait_for("the end of the grant", LIMIT, || {
            Ok(client.no_ping(BEHIND).ok())
        })
    });
}

/// Waits until the neighbour cache of `client` has the MAC address of `holder`. Nothing is sent, so
/// only an announcement can bring that about.
fn wait_announced(client: &Container, address: Ipv4Addr, holder: &Container) -> Result<()> {
    let mac = mac_text(packets::mac(holder.netns(), "ethwe")?);
    wait_for("the announcement", LIMIT, || {
        let entry = client
            .exec(&["ip", "neighbour", "show", &address.to_string()])?
            .ok()?;
        ensure!(entry.contains(&mac), "{entry}");
        Ok(Some(()))
    })
}

/// Gives `client` a wrong MAC address for an address, which it does not verify before it sends a
/// packet.
fn make_stale(client: &Container, address: Ipv4Addr) -> Result<()> {
    let line =
        format!("ip neighbour replace {address} lladdr 02:00:00:00:00:07 nud stale dev ethwe");
    client.exec(&["sh", "-c", &line])?.ok().map(drop)
}

/// Checks that the outer hosts of a [`star`] resolve each other's addresses without the hub, which
/// could otherwise forge or drop their messages.
fn check_resolution(lab: &Lab, state: &str) -> Result<()> {
    const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 35, 0, 100);
    lab.launch_all(&["--full-mesh-limit=2", "--ipv6"])?;
    let (first, hub, last) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
    for host in [hub, last] {
        lab.grant(host, &format!("{FLOATING}/32"))?;
    }

    let (client, _) = first.attached("client")?;
    let (witness, _) = hub.attached("witness")?;
    let master = last.container("master")?;
    last.attach(&master, &[&format!("--allow-source={FLOATING}")])?;
    let (server, address) = last.attached("server")?;
    wait_idle(lab)?;

    // A failover reaches a client whose host has had no path to the new master.
    make_stale(&client, FLOATING)?;
    master
        .exec(&[
            "ip",
            "address",
            "add",
            &FLOATING.to_string(),
            "dev",
            "ethwe",
        ])?
        .ok()?;

    let raw = FrameSender::open(master.netns(), "ethwe")?;
    let gratuitous = packets::arp_request(raw.mac, FLOATING, FLOATING);
    raw.send([0xff; 6], &packets::tagged(&[], ARP, &gratuitous))?;
    wait_announced(&client, FLOATING, &master)?;

    let _pings = client.spawn(&["ping", "-qi", "0.2", &FLOATING.to_string()])?;
    for (from, to) in [(first, last), (last, first)] {
        from.wait_connection_to(to, &["path=direct", &format!("{state} {}", to.peer_name())])?;
    }

    let ipv6 = "ip -6 -o address show dev ethwe scope global | awk -F '[ /]+' '{print $4}'";
    let ipv6: IpAddr = server.exec(&["sh", "-c", ipv6])?.ok()?.trim().parse()?;
    client
        .exec(&["ip", "neighbour", "flush", "dev", "ethwe"])?
        .ok()?;
    for target in [address.into(), ipv6, FLOATING.into()] {
        client.wait_ping(target)?;
    }

    // No host answers a probe from its own table. One that went through the hub would arrive there
    // before the marker.
    let wiretap = FrameSender::open(witness.netns(), "ethwe")?;
    let requester = FrameSender::open(client.netns(), "ethwe")?;
    let [probe, marker] = [address, FLOATING].map(|target| {
        let request = packets::arp_request(requester.mac, Ipv4Addr::UNSPECIFIED, target);
        packets::tagged(&[], ARP, &request)
    });

    requester.send([0xff; 6], &probe)?;
    requester.send([0xff; 6], &marker)?;
    let arrived = wait_for("a probe at the hub", LIMIT, || {
        let frame = wiretap.receive()?;
        Ok([&probe, &marker]
            .into_iter()
            .find(|sent| frame.ends_with(sent)))
    })?;
    ensure!(
        *arrived == marker,
        "the hub has got a request for an address of another host"
    );

    last.detach(&server, &[])?;
    make_stale(&client, address)?;
    let recreated = last.container("recreated")?;
    last.attach(&recreated, &[&format!("{address}/12")])?;
    wait_announced(&client, address, &recreated)?;
    client.wait_ping(address)?;

    // The address moves to another host.
    last.detach(&recreated, &[])?;
    let moved = hub.container("moved")?;
    hub.attach(&moved, &[&format!("{address}/12")])?;
    client.wait_ping(address)
}

#[test]
#[ignore = "needs root"]
fn addresses_resolve_without_the_tree_with_bpf() {
    let plan = star(|| Options::new().arg("--no-esp"));
    plan.dual_stack()
        .test("resolve-bpf", |lab| check_resolution(lab, "sleeve"));
}

#[test]
#[ignore = "needs root"]
fn addresses_resolve_without_the_tree_without_bpf() {
    let plan = star(|| Options::new().no_fastdp());
    plan.dual_stack()
        .test("resolve-user", |lab| check_resolution(lab, "sleeve"));
}

#[test]
#[ignore = "needs root, ESP"]
fn addresses_resolve_without_the_tree_over_esp() {
    let plan = star(Options::new);
    plan.dual_stack()
        .test("resolve-esp", |lab| check_resolution(lab, "fastdp"));
}
