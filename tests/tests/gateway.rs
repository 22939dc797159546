//! An address of the bridge admits only the traffic that it was assigned for (control.md 7.4).
//!
//! In most tests the last host is a machine on the LAN that does not run weave, and has a route to
//! the containers through the first host.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, ensure};
use socket2::{Domain, Socket, Type};
use weave_tests::echo::{Client, Protocol, Server, check_closed, reach};
use weave_tests::endpoints::{
    bridge_address, flush_neighbour_table, port_at, route_to_containers, set_gateway,
};
use weave_tests::lab::{Container, Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::runtime::{Runtime, address, config};

/// Port of all servers. The lab's firewall leaves it open on the hosts.
const PORT: u16 = 22;

/// Returns a port at the addresses of a host's `eth0`.
fn on_lan(host: &Host, port: u16) -> Result<[SocketAddr; 2]> {
    Ok(host.both_families()?.map(|ip| (ip, port).into()))
}

/// Starts servers on the first host and on the LAN machine, and returns both machines.
fn set_up(lab: &Lab) -> Result<(&Host, &Host, [Server; 2])> {
    let (host, lan) = (lab.host(1)?, lab.host(lab.hosts().len())?);
    host.enable_forwarding()?;
    host.launch(&[])?;
    route_to_containers(lan, host)?;

    let servers = [
        Server::start(host.netns(), PORT, "host")?,
        Server::start(lan.netns(), PORT, "lan")?,
    ];
    Ok((host, lan, servers))
}

fn serve(
    host: &Host,
    name: &'static str,
    addresses: &[&str],
) -> Result<(Container, Ipv4Addr, Server)> {
    let container = host.container(name)?;
    let ip = host.attach(&container, addresses)?[0];
    let server = Server::start(container.netns(), PORT, name)?;
    Ok((container, ip, server))
}

fn check_status(host: &Host, part: &str) -> Result<()> {
    let status = host.weave(&["status"])?.ok()?;
    ensure!(status.contains(part), "{status}");
    Ok(())
}

fn dual_stack(hosts: u8) -> Plan {
    Plan::mesh(hosts)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall()
}

#[test]
#[ignore = "needs root"]
fn a_host_without_an_address_is_closed_also_without_its_daemon() {
    dual_stack(1).test("gw-closed", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let _server = Server::start(host.netns(), PORT, "host")?;
        let (guest, _) = host.attached("guest")?;

        // With this route and neighbour entry, only the firewall stands between the container and
        // the host's address on the LAN.
        let (own, mac) = (host.ipv4()?, host.reported_name()?);
        let inside = format!("ip -n {}", guest.netns());
        let routes = format!(
            "{inside} route add {own} dev ethwe && {inside} neighbour add {own} lladdr {mac} dev ethwe"
        );
        host.sh(&format!("{routes} && ip route add 10.32.0.0/12 dev weave"))?;
        let target = [SocketAddr::from((own, PORT))];
        check_closed(&[(guest.netns(), &target)])?;

        host.sh("nft flush ruleset; tc qdisc delete dev weave clsact")?;
        wait_for("the rules and the filter to return", LIMIT, || {
            host.sh("nft list table ip weave; tc filter show dev weave ingress | grep bpf")
                .map(Some)
        })?;

        host.kill_daemon()?;
        check_closed(&[(guest.netns(), &target)])?;
        host.sh("nft flush ruleset")?;
        check_closed(&[(guest.netns(), &target)])?;

        host.sh("tc qdisc delete dev weave clsact")?;
        reach(guest.netns(), &target, "host").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_flush_of_the_firewall_leaves_open_only_what_is_exposed() {
    dual_stack(1).test("gw-flush", |lab| {
        let host = lab.host(1)?;
        host.launch(&["--ipalloc-default-subnet=10.32.0.0/24"])?;
        let _server = Server::start(host.netns(), PORT, "host")?;

        let (web, web_ip, _web) = serve(host, "web", &[])?;
        host.sh(&format!("weave-ctl service export eth0:8080 {web_ip}:{PORT}"))?;
        let for_service = port_at(bridge_address(host)?, PORT);
        let (guest, _, _guest) = serve(host, "guest", &["net:10.33.0.0/24"])?;
        let exposed = host.sh("weave-ctl expose --route net:10.33.0.0/24")?.trim().parse()?;
        reach(host.netns(), &on_lan(host, 8080)?, "web")?;

        // The firewall's own mark neither breaks the service nor counts as weave's.
        let firewall = "add table bridge own; add chain bridge own c { type filter hook prerouting priority 0; }; add rule bridge own c meta mark set 1";
        host.sh(&format!("nft '{firewall}'"))?;
        reach(host.netns(), &on_lan(host, 8080)?, "web")?;

        host.kill_daemon()?;
        // One address family is flushed: first with the firewall's mark, then without.
        for command in ["nft flush ruleset ip", "nft delete table bridge own"] {
            host.sh(command)?;
            reach(guest.netns(), &port_at(exposed, PORT)[..1], "host")?;
            check_closed(&[(web.netns(), &for_service)])?;
        }

        // Only the rules of the bridge family are left.
        for command in ["nft 'flush ruleset ip6; flush ruleset inet'", &format!("nft '{firewall}'")] {
            host.sh(command)?;
            reach(guest.netns(), &port_at(exposed, PORT), "host")?;
            check_closed(&[(web.netns(), &for_service)])?;
        }

        host.sh(&format!("nft 'flush ruleset; {firewall}'"))?;
        reach(guest.netns(), &port_at(exposed, PORT), "host")?;
        check_closed(&[(web.netns(), &for_service)])?;
        host.sh("tc qdisc delete dev weave clsact")?;
        reach(web.netns(), &for_service, "host").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn an_exported_port_opens_nothing_else() {
    dual_stack(3).test("gw-export", |lab| {
        let ((host, lan, _servers), other) = (set_up(lab)?, lab.host(2)?);
        other.launch(&[&host.address().to_string()])?;
        let ((web, web_ip, _web), (_db, db_ip, _db_server)) =
            (serve(host, "web", &[])?, serve(other, "db", &[])?);
        reach(web.netns(), &port_at(db_ip, PORT), "db")?;

        let export = format!("weave-ctl service export eth0:8080 {web_ip}:{PORT}");
        host.sh(&export)?;
        let bridge = bridge_address(host)?;
        set_gateway(&web, bridge)?;
        let containers = [port_at(web_ip, PORT), port_at(db_ip, PORT)].concat();

        let check_only_the_port = || {
            for client in [lan.netns(), host.netns(), web.netns()] {
                reach(client, &on_lan(host, 8080)?, "web")?;
            }
            check_status(host, "Admits: only clients of this host's services")?;
            check_closed(&[
                (lan.netns(), &containers),
                (lan.netns(), &port_at(bridge, PORT)),
                (host.netns(), &containers),
                (web.netns(), &port_at(bridge, PORT)),
                (web.netns(), &on_lan(host, PORT)?),
                (web.netns(), &on_lan(lan, PORT)?),
            ])
        };
        check_only_the_port()?;

        // `expose` opens the subnet, and `hide` leaves what the service needs.
        host.weave(&["expose", "--route"])?.ok()?;
        reach(lan.netns(), &port_at(db_ip, PORT), "db")?;
        reach(web.netns(), &on_lan(lan, PORT)?, "lan")?;
        check_status(host, "every machine with a route")?;
        let flow = Client::reach(host.netns(), Protocol::Udp, port_at(db_ip, PORT)[0], "db")?;
        host.weave(&["hide"])?.ok()?;
        ensure!(
            flow.request().is_err(),
            "an established flow of the host goes on"
        );
        check_only_the_port()?;

        // Removing the last service also removes the address.
        host.sh(&format!(
            "weave-ctl service import 3322 127.0.0.1:{PORT} && weave-ctl service remove 8080"
        ))?;
        flush_neighbour_table(&web)?;
        host.sh("ip neighbour flush dev weave")?;
        reach(web.netns(), &port_at(bridge, 3322), "host")?;
        host.sh("weave-ctl service remove 3322")?;
        let left = host.sh("ip address show weave scope global; nft list table ip weave")?;
        ensure!(!left.contains(" 10."), "{left}");

        // The address does not turn into an exposed one when the data directory is lost.
        host.sh(&export)?;
        host.kill_daemon()?;
        std::fs::remove_file(host.data_dir().join("weave.redb"))?;
        host.launch(&[&other.address().to_string()])?;
        check_status(host, "(service)")?;
        check_closed(&[(lan.netns(), &containers)])
    });
}

/// The hosts have the firewall of Docker and ufw, whose rules weave must not open either.
#[test]
#[ignore = "needs root"]
fn a_gateway_admits_outgoing_traffic_the_host_and_published_ports() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .test("gw-cni", |lab| {
            let (host, lan, _servers) = set_up(lab)?;
            lan.open_port("udp", PORT)?;

            let pod = host.container("pod")?;
            let ip = address(
                &Runtime::new(host)?
                    .call("ADD", &pod, "eth0", &config("1.0.0"))?
                    .ok()?,
            )?;
            let _server = Server::start(pod.netns(), PORT, "pod")?;

            host.sh(&format!(
                "iptables -t nat -A PREROUTING -p tcp --dport 8080 -j DNAT --to {ip}:{PORT}"
            ))?;
            host.sh(&format!(
                "iptables -t nat -A PREROUTING -p udp --dport 8080 -j DNAT --to {ip}:{PORT}"
            ))?;
            check_status(host, "(gateway)")?;

            // Each of weave's two rule sets keeps the machine out by itself.
            for change in [
                "true",
                "iptables -P FORWARD ACCEPT && ip6tables -P FORWARD ACCEPT",
            ] {
                host.sh(change)?;
                reach(pod.netns(), &on_lan(lan, PORT)?, "lan")?;
                reach(host.netns(), &port_at(ip, PORT), "pod")?;
                reach(lan.netns(), &on_lan(host, 8080)?[..1], "pod")?;
                check_closed(&[(lan.netns(), &port_at(ip, PORT))])?;
            }

            let accepted = host.sh("iptables -S WEAVE-EXPOSE")?;
            ensure!(accepted.contains("--ctstate DNAT -j ACCEPT"), "{accepted}");

            // The pod keeps sending to its gateway after `hide`, so no other container may get that
            // address.
            let (gateway, other) = (host.weave(&["hide"])?.ok()?, host.container("other")?);
            host.weave(&["attach", &format!("{}/12", gateway.trim()), &other.id()])?
                .fails_with(1)?;
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn expose_opens_the_network_to_others_only_on_request_or_without_keys() {
    for (plan, has_keys) in [(dual_stack(2), true), (dual_stack(2).without_keys(), false)] {
        plan.test("gw-route", |lab| {
            let (host, lan, _servers) = set_up(lab)?;
            let (_db, ip, _server) = serve(host, "db", &[])?;
            let (neighbour, _) = bridged(host, "br-0123456789ab", 18)?;
            let db = port_at(ip, PORT);

            for (command, is_open) in [
                ("expose", !has_keys),
                ("expose --route", true),
                ("restart", true),
                ("expose --without-masquerade; weave-ctl expose", !has_keys),
                ("restart", !has_keys),
            ] {
                host.sh(&format!("weave-ctl {command}"))?;
                reach(host.netns(), &db, "db")?;
                for outsider in [lan.netns(), neighbour.netns()] {
                    if is_open {
                        reach(outsider, &db, "db")?;
                    } else {
                        check_closed(&[(outsider, &db)])?;
                    }
                }
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn no_host_routes_between_subnets() {
    dual_stack(2).test("gw-subnets", |lab| {
        let (host, lan, _servers) = set_up(lab)?;

        let mut members = Vec::new();
        for (name, subnet) in [("shop", "net:10.32.1.0/24"), ("wiki", "net:10.32.2.0/24")] {
            let (container, ip, server) = serve(host, name, &[subnet])?;
            set_gateway(
                &container,
                host.weave(&["expose", "--route", subnet])?
                    .ok()?
                    .trim()
                    .parse()?,
            )?;
            reach(container.netns(), &on_lan(lan, PORT)?, "lan")?;
            reach(lan.netns(), &port_at(ip, PORT), name)?;
            members.push((container, port_at(ip, PORT), server));
        }

        // Check twice, because an ICMP redirect would let the second round bypass the host.
        for _ in 0..2 {
            check_closed(&[
                (members[0].0.netns(), &members[1].1),
                (members[1].0.netns(), &members[0].1),
            ])?;
        }
        Ok(())
    });
}

/// Gives a host a bridge with the subnets of this number, and a container whose default route leads
/// through it, as Docker does. Returns the container, and the addresses of its server.
fn bridged(host: &Host, bridge: &str, number: u8) -> Result<(Container, [SocketAddr; 2])> {
    let container = host.container(&format!("c{number}"))?;
    let netns = container.netns();
    let ipv4 = format!("172.{number}.0.");
    let ipv6 = format!("fd00:{number}::");

    host.sh(&format!(
        "ip link add {bridge} up type bridge
         ip address add {ipv4}1/24 dev {bridge}
         ip address add {ipv6}1/64 dev {bridge} nodad
         ip link add veth{number} up master {bridge} type veth peer name eth0 netns {netns}
         ip -n {netns} link set eth0 up
         ip -n {netns} address add {ipv4}2/24 dev eth0
         ip -n {netns} address add {ipv6}2/64 dev eth0 nodad
         ip -n {netns} route add default via {ipv4}1
         ip -n {netns} route add default via {ipv6}1"
    ))?;

    let addresses = [
        format!("{ipv4}2:{PORT}").parse()?,
        format!("[{ipv6}2]:{PORT}").parse()?,
    ];
    Ok((container, addresses))
}

#[test]
#[ignore = "needs root"]
fn no_other_interface_of_a_container_leads_into_another_network() {
    dual_stack(1).test("gw-bridges", |lab| {
        let host = lab.host(1)?;
        host.enable_forwarding()?;
        host.launch(&["--ipalloc-default-subnet=10.32.0.0/13"])?;
        host.sh("weave-ctl network create shop")?;

        let (db, db_ip, _db) = serve(host, "db", &[])?;
        let at_db = port_at(db_ip, PORT);
        set_gateway(&db, host.sh("weave-ctl expose --route")?.trim().parse()?)?;
        let (plugged, at_plugged) = bridged(host, "docker_gwbridge", 18)?;
        let (web, at_web) = bridged(host, "br-app", 19)?;
        let _plugged = Server::start(plugged.netns(), PORT, "plugged")?;
        let _web = Server::start(web.netns(), PORT, "web")?;

        // A bridge without an attached container is like any other network behind the host.
        reach(web.netns(), &at_db, "db")?;
        reach(db.netns(), &at_web, "web")?;
        check_closed(&[(plugged.netns(), &at_db), (db.netns(), &at_plugged)])?;

        host.attach(&web, &["network:shop"])?;
        wait_for("the bridge to be closed", LIMIT, || {
            check_closed(&[(web.netns(), &at_db), (db.netns(), &at_web)]).map(Some)
        })?;

        // Published ports stay open, in both directions.
        let own = host.ipv4()?;
        let publish =
            |port, to| format!("ip daddr {own} meta l4proto {{ tcp, udp }} th dport {port} dnat to {to}");
        let rules = [publish(8001, at_db[0]), publish(8002, at_web[0])].join("; ");
        host.sh(&format!(
            "nft 'table ip published {{ chain in {{ type nat hook prerouting priority -100; {rules}; }}; }}'"
        ))?;
        reach(plugged.netns(), &[(own, 8001).into()], "db")?;
        reach(db.netns(), &[(own, 8002).into()], "web")?;

        host.detach(&web, &["network:shop"])?;
        reach(web.netns(), &at_db, "db").map(drop)
    });
}

/// The exporting host is in the middle of a line, with a machine at each of its two interfaces.
#[test]
#[ignore = "needs root"]
fn an_export_serves_only_its_interface_and_only_through_root() {
    Plan::line(3)
        .underlay(Underlay::Both)
        .test("gw-named", |lab| {
            let [near, host, far] = lab.hosts() else {
                unreachable!()
            };
            host.sh("sysctl -qw net.ipv4.ip_forward=0")?;
            host.weave(&["init", "--no-restart"])?.ok()?;

            let (_web, ip, _server) = serve(host, "web", &[])?;
            host.sh(&format!("weave-ctl service export eth0:443 {ip}:{PORT}"))?;
            let exported = [SocketAddr::new(host.ipv4()?.into(), 443)];

            let towards_far =
                host.sh("ip -4 -o address show eth1 | awk '{ sub(\"/.*\", \"\", $4); print $4 }'")?;
            far.sh(&format!("ip route add {} via {towards_far}", host.ipv4()?))?;
            let _control = Server::start(host.netns(), PORT, "host")?;
            Client::reach(
                far.netns(),
                Protocol::Tcp,
                (host.ipv4()?, PORT).into(),
                "host",
            )?;

            reach(near.netns(), &exported, "web")?;
            check_closed(&[(far.netns(), &exported)])?;

            // The rules still lead to the relay's port when the daemon is gone.
            host.kill_daemon()?;
            let _impostor = wait_for("the relay's port", LIMIT, || {
                as_nobody(host, || Ok(Some(TcpListener::bind("0.0.0.0:61443")?)))
            })?;
            ensure!(Client::connect(near.netns(), Protocol::Tcp, exported[0]).is_err());
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_local_user_cannot_send_from_the_address_of_a_container() {
    dual_stack(1).test("gw-freebind", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (_web, ip, _server) = serve(host, "web", &[])?;
        host.weave(&["expose", "--route"])?.ok()?;

        let send = |from: SocketAddr| {
            as_nobody(host, || {
                let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
                weave_os::sockopt::set(&socket, libc::IPPROTO_IP, libc::IP_FREEBIND, 1)?;
                socket.bind(&from.into())?;
                Ok(socket
                    .send_to(b"x", &port_at(ip, PORT)[1].into())
                    .map_err(|error| error.kind()))
            })
        };

        ensure!(send(port_at(bridge_address(host)?, 0)[1])? == Ok(1));
        ensure!(
            send(port_at(Ipv4Addr::new(10, 32, 9, 9), 0)[1])? == Err(ErrorKind::PermissionDenied)
        );
        Ok(())
    });
}

/// Calls a function on a host, in a thread whose sockets belong to the user `nobody`.
fn as_nobody<T: Send>(host: &Host, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    netns::inside(host.netns(), || {
        // SAFETY: the call has no pointers, and changes only this thread, which ends afterwards.
        unsafe { libc::setfsuid(65534) };
        work()
    })
}

#[test]
#[ignore = "needs root"]
fn a_services_address_does_not_open_the_host_after_data_and_rules_are_lost() {
    Plan::mesh(1).test("lost-uses", |lab| {
        let host = lab.host(1)?;
        host.sh("weave-ctl init --no-restart")?;
        let (_web, address) = host.attached("web")?;
        host.sh(&format!("weave-ctl service export 8080 {address}:80"))?;

        let addresses = || host.sh("ip -4 -o address show dev weave");
        wait_for("the service's address", LIMIT, || {
            Ok((!addresses()?.is_empty()).then_some(()))
        })?;

        host.sh(
            "weave-ctl stop; nft flush ruleset; rm $WEAVE_DATA_DIR/weave.redb; weave-ctl launch --resume",
        )?;
        ensure!(addresses()?.is_empty(), "{}", addresses()?);
        Ok(())
    });
}
