//! Tests of `weave service` with real TCP and UDP servers. All hosts have Docker's rules and a
//! default-drop firewall.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use socket2::SockRef;
use weave_tests::echo::{Client, Protocol, Server, check_closed, reach};
use weave_tests::engine::{self, Engine};
use weave_tests::lab::{Container, Host, Lab, Plan, Underlay, host_firewall, netns};
use weave_tests::process::{LIMIT, wait_for};

/// Runs `weave` with the space-separated arguments in `line`, and returns its output.
fn weave(host: &Host, line: &str) -> Result<String> {
    host.weave(&line.split(' ').collect::<Vec<_>>())?.ok()
}

/// Checks that a `weave` command fails with a message that contains `part`.
fn check_refused(host: &Host, line: &str, part: &str) -> Result<()> {
    let message = host
        .weave(&line.split(' ').collect::<Vec<_>>())?
        .fails_with(1)?;
    ensure!(message.contains(part), "{line}: {message}");
    Ok(())
}

/// Opens a TCP connection from one host to a port of another.
fn connect_tcp(from: &Host, to: &Host, port: u16) -> Result<TcpStream> {
    netns::inside(from.netns(), || {
        Ok(TcpStream::connect_timeout(
            &(to.address(), port).into(),
            LIMIT,
        )?)
    })
}

/// Replaces all rules of the host, as a restart of its firewall does.
fn reload_firewall(host: &Host) -> Result<()> {
    host.exec(&["nft", "flush", "ruleset"])?.ok()?;
    host_firewall::load(host.netns())
}

/// Returns `port` at the IPv4 and the IPv6 address of the host's `eth0`.
fn underlay_addresses(host: &Host, port: u16) -> Result<[SocketAddr; 2]> {
    Ok([(host.ipv4()?, port).into(), (host.ipv6()?, port).into()])
}

/// Returns `port` at the IPv4 and the IPv6 address of a container, or of `weave:expose`.
fn overlay_addresses(host: &Host, container: &str, port: u16) -> Result<[SocketAddr; 2]> {
    let line = weave(host, &format!("ps {container}"))?;
    let ips = line
        .split(' ')
        .filter_map(|word| word.split_once('/')?.0.parse::<IpAddr>().ok());
    let all: Vec<SocketAddr> = ips.map(|ip| (ip, port).into()).collect();
    all.try_into().ok().context(line)
}

/// Waits until the output of a `weave` command contains `part`.
fn wait_output(host: &Host, command: &str, part: &str) -> Result<()> {
    wait_for(&format!("{part:?} in {command}"), LIMIT, || {
        let text = weave(host, command)?;
        ensure!(text.contains(part), "{text}");
        Ok(Some(()))
    })
}

/// Attaches a container with a server at port 4422, and names it `web.weave.local`.
fn start_web(host: &Host, name: &'static str, addresses: &[&str]) -> Result<(Container, Server)> {
    let container = host.container(name)?;
    let server = Server::start(container.netns(), 4422, name)?;
    host.attach(&container, addresses)?;
    weave(
        host,
        &format!("dns-add {} -h web.weave.local", container.id()),
    )?;
    Ok((container, server))
}

/// Launches weave on the second and third host of a line, and returns them. The other hosts are
/// outside machines.
fn launch_middle(lab: &Lab) -> Result<(&Host, &Host)> {
    let (near, far) = (lab.host(2)?, lab.host(3)?);
    near.enable_forwarding()?;
    far.launch(&[])?;
    near.launch(&[&far.address().to_string()])?;
    near.wait_connections(1, "established unencrypted fastdp")?;
    Ok((near, far))
}

#[test]
#[ignore = "needs root"]
fn export_balances_connections_and_avoids_targets_that_are_down() {
    Plan::line(3)
        .trusted()
        .admin(3)
        .dual_stack()
        .underlay(Underlay::Both)
        .test("export", |lab: &Lab| {
            let (client, (host, other)) = (lab.host(1)?, launch_middle(lab)?);
            let (local, local_server) = start_web(host, "local", &[])?;
            weave(host, "service export eth0:2211 web:4422")?;
            let _remote = start_web(other, "remote", &[])?;
            let exported = underlay_addresses(host, 2211)?;

            // Both targets get connections. The local one sees the client's address, the remote one
            // the address of the exporting host's bridge.
            for (name, expected_sources) in [
                ("local", underlay_addresses(client, 0)?),
                ("remote", overlay_addresses(host, "weave:expose", 0)?),
            ] {
                // After a delayed health probe, the daemon may briefly proxy connections, which
                // hides the client's address.
                wait_for("the expected client addresses", LIMIT, || {
                    for connection in reach(client.netns(), &exported, name)? {
                        let answer = connection.wait_answer(name)?;
                        ensure!(
                            expected_sources.contains(&(answer.client, 0).into()),
                            "{answer:?} on {connection:?}"
                        );
                    }
                    Ok(Some(()))
                })?;
                reach(host.netns(), &exported, name)?;
            }
            wait_output(
                host,
                "service list",
                "up, sees the client's address (tcp, udp)",
            )?;

            // The listed rules must load again, because administrators save them with `nft list`.
            host.exec(&[
                "sh",
                "-c",
                "nft list table inet weave-services | nft --check -f -",
            ])?
            .ok()?;

            // The kernel serves old and new clients without the daemon.
            let open = Client::reach(client.netns(), Protocol::Tcp, exported[0], "remote")?;
            host.kill_daemon()?;
            reach(client.netns(), &exported, "local")?;
            host.launch(&["--resume"])?;
            open.request()?;

            // The daemon restores its rules after a firewall reload.
            reload_firewall(host)?;
            reach(client.netns(), &exported, "remote")?;

            // A target that stops is reported as down, and its UDP flow moves to the other target.
            let flow = Client::reach(client.netns(), Protocol::Udp, exported[0], "local")?;
            drop(local_server);
            let down = overlay_addresses(host, &local.id(), 0)?[0].ip();
            wait_output(
                host,
                "status",
                &format!("export eth0:2211: web:4422 ({down}) is down: connection refused"),
            )?;
            flow.wait_answer("remote")?;

            // `reset` removes the service, its nftables rules, and the routing rule for replies in
            // the container.
            weave(host, "reset")?;
            let left = host.exec(&["nft", "list", "ruleset"])?.ok()?
                + &local.exec(&["ip", "rule"])?.ok()?;
            ensure!(
                !left.to_lowercase().contains("weave") && !left.contains("4422"),
                "{left}"
            );
            host.launch(&[])?;
            ensure!(weave(host, "service list")?.is_empty());
            Ok(())
        });
}

/// The line is: outside client, router, importer, outside database. Only the two in the middle run
/// weave.
#[test]
#[ignore = "needs root"]
fn import_bind_and_route_join_networks_that_cannot_see_each_other() {
    Plan::line(4)
        .trusted()
        .admin(3)
        .dual_stack()
        .underlay(Underlay::Both)
        .test("import", |lab: &Lab| {
            let (client, (router, importer), database) =
                (lab.host(1)?, launch_middle(lab)?, lab.host(4)?);
            importer.enable_forwarding()?;

            let mut servers = Vec::new();
            for (port, name) in [(2211, "old"), (2212, "new")] {
                servers.push(Server::start(database.netns(), port, name)?);
                database.open_port("tcp", port)?;
                database.open_port("udp", port)?;
            }
            let [ipv4, ipv6] = underlay_addresses(database, 2211)?;

            // The imported port is reachable for containers on both hosts and for the importer
            // itself. The outside client reaches it through the router.
            ensure!(
                weave(importer, &format!("service import 3322 {ipv4} {ipv6}"))?
                    == "h3.weave.local:3322\n"
            );
            weave(router, "service route eth0:4433 h3:3322")?;
            let (imported, routed) = (
                overlay_addresses(importer, "weave:expose", 3322)?,
                underlay_addresses(router, 4433)?,
            );
            let (near, far) = (
                importer.endpoint("near")?.container,
                router.endpoint("far")?.container,
            );
            let reach_all = |name| -> Result<Vec<Client>> {
                let mut all = reach(client.netns(), &routed, name)?;
                for from in [near.netns(), far.netns(), importer.netns()] {
                    all.extend(reach(from, &imported, name)?);
                }
                Ok(all)
            };
            let open = reach_all("old")?;

            // After `bind`, open TCP connections stay with the old target; UDP flows and new
            // connections go to the new one. It has no IPv6 address, so the daemon proxies for IPv6
            // clients.
            weave(importer, &format!("service bind 3322 {}:2212", ipv4.ip()))?;
            for connection in open {
                connection.wait_answer(if matches!(connection, Client::Tcp(_)) {
                    "old"
                } else {
                    "new"
                })?;
            }
            reach_all("new")?;

            // Services survive a restart of the daemons and a firewall reload.
            for host in [importer, router] {
                weave(host, "stop")?;
                reload_firewall(host)?;
                host.launch(&["--resume"])?;
            }
            reach_all("new")?;

            // An outside machine with a route to the weave network cannot use the import.
            let through = importer.address_towards(database)?.to_string();
            database
                .exec(&["ip", "route", "add", "10.32.0.0/12", "via", &through])?
                .ok()?;
            ensure!(Client::connect(database.netns(), Protocol::Tcp, imported[0]).is_err());

            // Removing a service also ends its existing UDP flows.
            let flow = Client::reach(client.netns(), Protocol::Udp, routed[0], "new")?;
            weave(router, "service remove 4433")?;
            ensure!(flow.request().is_err(), "a removed service still answers");
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn names_outside_the_network_are_looked_up_again() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .test("lookup", |lab: &Lab| {
            let (host, other) = (lab.host(1)?, lab.host(2)?);
            let hosts = tempfile::NamedTempFile::new()?;
            fs::write(&hosts, "127.0.0.1 db.example.com\n")?;
            let container = host.container("c")?;

            // The daemon gets a private `/etc/hosts`, in which the target's name first points to
            // its own host.
            host.launch_with_hosts_file(hosts.path(), &[])?;
            host.attach(&container, &[])?;
            let _servers = [
                Server::start(host.netns(), 22, "own")?,
                Server::start(other.netns(), 22, "other")?,
            ];
            other.open_port("udp", 22)?;

            weave(host, "service import 3322 db.example.com:22")?;
            let imported = overlay_addresses(host, "weave:expose", 3322)?;
            reach(container.netns(), &imported, "own")?;

            // When the name resolves to another address, the service follows.
            fs::write(&hosts, format!("{} db.example.com\n", other.ipv6()?))?;
            reach(container.netns(), &imported, "other").map(drop)
        });
}

#[test]
#[ignore = "needs root"]
fn exported_ports_and_flows_follow_an_address_to_another_host() {
    Plan::line(3)
        .trusted()
        .admin(3)
        .dual_stack()
        .underlay(Underlay::Both)
        .test("follow", |lab: &Lab| {
            let (client, (host, other)) = (lab.host(1)?, launch_middle(lab)?);
            let address = ["10.40.7.7/12"];
            let (container, _server) = start_web(host, "mover", &address)?;
            let neighbour = host.attached("neighbour")?.0;
            weave(host, "service export eth0:2211 web:4422")?;
            weave(host, "service export --masquerade eth0:2212 10.40.7.7:4422")?;

            let exported = underlay_addresses(host, 2211)?;
            let mut open = reach(
                neighbour.netns(),
                &overlay_addresses(host, &container.id(), 4422)?,
                "mover",
            )?;
            open.extend(reach(
                client.netns(),
                &underlay_addresses(host, 2212)?,
                "mover",
            )?);
            open.push(Client::reach(
                client.netns(),
                Protocol::Udp,
                exported[0],
                "mover",
            )?);

            // Open connections survive a move to the other host and back.
            // The namespace keeps its sockets, like a container that is restored from a checkpoint.
            for (from, to) in [(host, other), (other, host)] {
                from.detach(&container, &[])?;
                to.attach(&container, &address)?;
                weave(
                    to,
                    &format!("dns-add {} -h web.weave.local", container.id()),
                )?;
                for connection in &open {
                    connection.wait_answer("mover")?;
                }
                reach(client.netns(), &exported, "mover")?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn more_exports_add_no_rules_and_more_addresses_no_sockets() {
    Plan::mesh(2).test("many-exports", |lab: &Lab| {
        let (host, client) = (lab.host(1)?, lab.host(2)?);
        host.enable_forwarding()?;
        host.launch(&[])?;
        let _web = start_web(host, "web", &[])?;

        let rules = || host.sh("nft -a list table inet weave-services | grep -c 'daddr.*handle'");
        let relays = || host.sh("ss -Hlntu 'sport >= :61000' | wc -l");
        weave(host, "service export 8000 web:4422")?;
        let first_rules = rules()?;
        for port in (8002..8040).step_by(2) {
            weave(host, &format!("service export {port} web:4422"))?;
        }
        ensure!(rules()? == first_rules);

        let first_relays = relays()?;
        host.sh("ip address add 172.30.0.99/24 dev eth0")?;
        for port in [8000, 8038] {
            let addresses = [host.address(), "172.30.0.99".parse()?].map(|ip| (ip, port).into());
            reach(client.netns(), &addresses, "web")?;
            reach(host.netns(), &addresses, "web")?;
        }
        ensure!(relays()? == first_relays);

        weave(host, "service remove 8038")?;
        check_closed(&[(client.netns(), &[(host.address(), 8038).into()])])?;
        reach(client.netns(), &[(host.address(), 8036).into()], "web").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_relay_serves_only_the_addresses_of_its_service_even_without_rules() {
    Plan::mesh(2)
        .without_firewall()
        .test("relay-scope", |lab: &Lab| {
            let (host, client) = (lab.host(1)?, lab.host(2)?);
            host.launch(&[])?;
            let _web = start_web(host, "web", &[])?;
            weave(host, "service export 127.0.0.1:8000 web:4422")?;
            reach(host.netns(), &["127.0.0.1:8000".parse()?], "web")?;

            // The daemon would restore flushed rules at once, so make them miss these packets instead.
            host.sh("nft 'table inet other { \
            chain in { type filter hook prerouting priority raw; th dport 61000 notrack; }; \
            chain out { type filter hook output priority raw; th dport 61000 notrack; }; }'")?;
            reach(host.netns(), &["127.0.0.1:61000".parse()?], "web")?;

            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let relay = (host.address(), 61000).into();
                let answer =
                    Client::connect(client.netns(), protocol, relay).and_then(|one| one.request());
                ensure!(answer.is_err(), "{answer:?}");
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn mistakes_are_explained_and_forwarding_is_optional() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .test("relay", |lab: &Lab| {
            let (host, client) = (lab.host(1)?, lab.host(2)?);
            host.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=0"])?
                .ok()?;
            host.launch(&[])?;
            let _ssh = Server::start(host.netns(), 22, "ssh")?;

            // Invalid commands are refused with an explanation and change nothing.
            check_refused(
                host,
                "service export eth0:22 web:22",
                "would lose its clients",
            )?;
            check_refused(
                host,
                "service export eth9:80 web:80",
                "no address for eth9:80",
            )?;
            check_refused(host, "service export 80 web", "invalid target")?;
            check_refused(host, "service import 80 127.0.0.1:6784", "belongs to weave")?;
            check_refused(host, "service import eth0:80 db:80", "give only the port")?;
            check_refused(host, "service bind 80 web:80", "no service 80")?;
            ensure!(
                !weave(host, "ps weave:expose")?.contains('/'),
                "a refused command has exposed the host"
            );

            // Repeating an export is accepted, but a conflicting export of the same port is
            // refused.
            let (container, _server) = start_web(host, "web", &["net:10.32.5.0/24"])?;
            for _ in 0..2 {
                weave(
                    host,
                    &format!("service export 2211 {}:4422", container.id()),
                )?;
            }
            check_refused(
                host,
                "service export eth0:2211/udp web:1",
                "weave service bind *:2211",
            )?;

            // The service works without IP forwarding, and `service list` suggests turning it on.
            reach(client.netns(), &underlay_addresses(host, 2211)?, "web")?;
            reach(
                host.netns(),
                &["127.0.0.1:2211".parse()?, "[::1]:2211".parse()?],
                "web",
            )?;
            wait_output(host, "service list", "sysctl net.ipv4.ip_forward=1")?;

            // The port is also exported on an address that the host gets later.
            host.exec(&["ip", "address", "add", "172.30.0.99/24", "dev", "eth0"])?
                .ok()?;
            reach(client.netns(), &["172.30.0.99:2211".parse()?], "web")?;

            // A target whose name does not resolve is accepted and reported as down, and
            // connections to it fail.
            let warned = host.weave(&["service", "bind", "2211", "nobody:1"])?;
            ensure!(warned.success(), "{warned}");
            wait_output(host, "status", "nobody:1 is down: no such name")?;
            ensure!(
                Client::connect(
                    client.netns(),
                    Protocol::Tcp,
                    underlay_addresses(host, 2211)?[0]
                )
                .is_err()
            );
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn docker_containers_are_exported_by_name_and_see_their_clients() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .test("exportdocker", |lab: &Lab| {
            let (host, client) = (lab.host(1)?, lab.host(2)?);
            host.enable_forwarding()?;
            let engine = Engine::start(host)?;
            engine.launch(&[])?;

            // The container's default route uses Docker's bridge, so strict rp_filter would drop
            // outside clients' packets arriving on ethwe.
            let run =
                "run -d --name web --sysctl net.ipv4.conf.all.rp_filter=1 box busybox httpd -f -v -p 4422";
            engine.docker(&run.split(' ').collect::<Vec<_>>())?.ok()?;
            engine.attach("web")?;
            engine
                .weave(&["service", "export", "eth0:2211", "web:4422"])?
                .ok()?;

            let url = format!("http://{}:2211/etc/hostname", host.ipv4()?);
            let fetch = ["timeout", "5", "busybox", "wget", "-qO-", &url];
            wait_for("the client's address in the server's log", LIMIT, || {
                client.exec(&fetch)?.ok()?;
                let log = engine.docker(&["logs", "web"])?.to_string();
                ensure!(log.contains(&client.ipv4()?.to_string()), "{log}");
                Ok(Some(()))
            })?;

            // The container can reach itself through the exported port. `fetch[2..]` leaves out the
            // time limit.
            let own_port = [&["exec", "web"], &fetch[2..]].concat();
            wait_for("the container to reach its own port", LIMIT, || {
                engine.docker(&own_port)?.ok().map(Some)
            })
            .map(drop)
        });
}

#[test]
#[ignore = "needs root"]
fn idle_connections_of_one_client_do_not_shut_a_relayed_service() {
    Plan::mesh(3)
        .trusted()
        .dual_stack()
        .test("relayshare", |lab: &Lab| {
            let (host, greedy, other) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
            host.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=0"])?
                .ok()?;
            host.launch(&[])?;

            // The kernel completes connections to this listener, and nobody has to accept them.
            let (container, _server) = start_web(host, "web", &[])?;
            let sink = netns::inside(container.netns(), || Ok(TcpListener::bind("[::]:4423")?))?;
            SockRef::from(&sink).listen(8192)?;
            weave(host, "service export eth0:2211 web:4422")?;
            weave(host, "service export eth0:2212/tcp web:4423")?;
            let exported = SocketAddr::new(host.address(), 2211);
            let open = reach(other.netns(), &[exported], "web")?;

            // The daemon relays 4096 connections at a time, and ends the oldest of the greedy
            // client.
            let (kept, first) = (
                connect_tcp(other, host, 2212)?,
                connect_tcp(greedy, host, 2212)?,
            );

            let hoard = "import resource, signal, socket, sys\n\
            resource.setrlimit(resource.RLIMIT_NOFILE, (5000, 5000))\n\
            held = [socket.create_connection((sys.argv[1], 2212)) for _ in range(4200)]\n\
            signal.pause()";
            engine::need("python3")?;
            let _hoarding = greedy.spawn(&["python3", "-c", hoard, &host.address().to_string()])?;
            wait_for("the reset of the oldest connection", LIMIT, || {
                Ok(first.take_error()?)
            })?;

            ensure!(
                kept.take_error()?.is_none(),
                "the other client has lost its connection"
            );
            reach(other.netns(), &[exported], "web")?;
            open[0].request().map(drop)
        });
}
