//! Network policy stays enforced while documents, containers, the daemon and the kernel's state
//! change.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use socket2::{Domain, Socket, Type};
use weave_tests::lab::{Host, Options, Plan, netns};
use weave_tests::policy::{self, App, apply, network_policy, only_between};
use weave_tests::process::{LIMIT, signal, wait_for};

/// Checks that both ends of a connection were reset.
fn check_reset(ends: [TcpStream; 2]) -> Result<()> {
    for mut end in ends {
        let result = end.read_exact(&mut [0]).map_err(|error| error.kind());
        ensure!(
            matches!(
                result,
                Err(ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset)
            ),
            "{result:?}"
        );
    }
    Ok(())
}

/// Returns the bridge port of the only container of a host.
fn port(host: &Host) -> Result<String> {
    let links = host.exec(&["ip", "-br", "link"])?.ok()?;
    links
        .lines()
        .filter_map(|line| line.split('@').next())
        .find(|name| name.starts_with("vethwepl"))
        .map(str::to_owned)
        .context("no port")
}

#[test]
#[ignore = "needs root"]
fn a_change_resets_the_connections_that_it_forbids_and_no_others() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-reset", |lab| {
            let ([client, outsider, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
            let (listener, high, far) = (
                server.listen(80)?,
                server.listen(50051)?,
                outsider.listen(40000)?,
            );
            let (allowed, forbidden) = (client.connect(&listener)?, outsider.connect(&listener)?);
            // The listeners on ports 90 and 81 are dropped at once, so only the established
            // connections remain.
            let (outgoing, other_port) = (
                server.connect(&outsider.listen(90)?)?,
                client.connect(&server.listen(81)?)?,
            );

            // The port numbers of the next two connections suggest the wrong direction: an incoming
            // connection to a port in the ephemeral range, and an outgoing one from a privileged
            // port.
            let high_port = client.connect(&high)?;
            drop(high);
            let low_port = server.inside(|| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
                socket.bind(&SocketAddr::new(server.ip, 900).into())?;
                socket.connect_timeout(&far.local_addr()?.into(), LIMIT)?;
                Ok([socket.into(), far.accept()?.0])
            })?;

            // An ingress policy resets the incoming connections that it forbids, and leaves
            // outgoing ones alone.
            let [_, mut ingress] = only_between("client", "server", 80);
            ingress["spec"]["policyTypes"] = json!(["Ingress"]);
            apply(host, &[ingress])?;
            check_reset(forbidden)?;
            check_reset(other_port)?;
            check_reset(high_port)?;
            policy::exchange(&low_port)?;
            policy::exchange(&outgoing)?;

            // Restricting egress as well resets the server's outgoing connection.
            apply(host, &only_between("client", "server", 80))?;
            check_reset(outgoing)?;
            policy::exchange(&allowed)?;

            // Attaching the client again keeps its connection, unless it loses the label that the
            // policy allows.
            host.attach(&client.container, &[])?;
            policy::exchange(&allowed)?;
            host.attach(&client.container, &["--label=app=other"])?;
            check_reset(allowed)
        });
}

#[test]
#[ignore = "needs root"]
fn changes_neither_drop_allowed_packets_nor_pass_forbidden_ones() {
    Plan::mesh(1).dual_stack().test("pol-atomic", |lab| {
        let ([client, outsider, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
        let by_label = only_between("client", "server", 80);
        // Two equivalent policies, by label and by address. Each switch between them renumbers
        // identities and rule sets.
        let mut by_address = by_label.clone();
        by_address[1]["spec"]["ingress"][0]["from"] =
            json!([{"ipBlock": {"cidr": "10.0.0.0/8", "except": [format!("{}/32", outsider.ip)]}}]);
        apply(host, &by_label)?;
        let (good, bad, echo) = (client.udp(0)?, outsider.udp(0)?, server.udp(80)?);

        // While one thread switches policies and restarts the daemon, every allowed packet must be
        // echoed. The forbidden packet is sent first, so the server would receive it first if it
        // passed.
        std::thread::scope(|scope| {
            let changing = scope.spawn(|| {
                (0..8).try_for_each(|_| {
                    apply(host, &by_address).and_then(|()| apply(host, &by_label))
                })?;
                host.kill_daemon()?;
                host.launch(&[])?;
                apply(host, &by_address)
            });
            while !changing.is_finished() {
                bad.send_to(b"x", (server.ip, 80))?;
                good.send_to(b"x", (server.ip, 80))?;
                let from = policy::receive_sender_address(&echo)?;
                ensure!(from.ip() == client.ip, "packet from {from}");
                echo.send_to(b"x", from)?;
                policy::receive_sender_address(&good)?;
            }
            changing.join().unwrap()
        })
    });
}

#[test]
#[ignore = "needs root"]
fn new_containers_neither_leak_nor_lose_their_first_packet() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-start", |lab| policy::many_starts(lab, 16));
}

#[test]
#[ignore = "needs root"]
fn a_reused_address_does_not_inherit_permissions() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-reuse", |lab| {
            let ([client, _, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
            apply(host, &only_between("client", "server", 80))?;

            let listener = server.listen(80)?;
            client.connect(&listener)?;
            host.detach(&client.container, &[])?;

            // The address goes first to the same network namespace, whose port gets the same name
            // again, then to a new container. Both are denied until they have the label.
            for container in [client.container, host.container("next")?] {
                let cidr = format!("{}/12", client.ip);
                let attached = host.weave(&["attach", &cidr, &container.id()])?;
                ensure!(attached.success(), "{attached}");

                let next = App {
                    container,
                    ip: client.ip,
                };
                next.cannot_connect(&listener)?;
                host.attach(&next.container, &["--label=app=client", &cidr])?;
                next.connect(&listener)?;
                host.detach(&next.container, &[])?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_policy_outlives_the_daemon_and_is_repaired() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-life", |lab| {
            let ([client, outsider, server], host) = (App::launch_trio(lab)?, lab.host(2)?);
            apply(lab.admin()?, &only_between("client", "server", 80))?;
            let mut listener = server.listen(80)?;
            let long_lived = client.connect(&listener)?;
            let check_enforced = |listener: &_| {
                client
                    .connect(listener)
                    .and_then(|_| outsider.cannot_connect(listener))
            };

            // The policy stays enforced without the daemon, and new containers are refused.
            lab.hosts()
                .iter()
                .try_for_each(|host| host.wait_connections(1, "established unencrypted fastdp"))?;
            host.kill_daemon()?;
            check_enforced(&listener)?;
            let refused = host
                .weave(&["attach", "10.40.9.9/12", &host.container("late")?.id()])?
                .fails_with(7)?;
            ensure!(refused.contains("Have you launched it?"), "{refused}");

            // A new daemon, now without the fast path, enforces the policy and keeps existing
            // connections.
            let peer = lab.host(1)?.address().to_string();
            host.launch(&["--no-fastdp", &peer])?;
            check_enforced(&listener)?;
            policy::exchange(&long_lived)?;
            drop(long_lived);

            // The daemon repairs each kind of damage: policy switched off, filters removed, bridge
            // port deleted. `policy check` exits with 2 for a denial.
            let [from, to] = [outsider.ip.to_string(), format!("{}:80", server.ip)];
            let is_denied =
                || Ok((host.weave(&["policy", "check", &from, &to])?.code == 2).then_some(()));
            let settings = weave_overlay::policy::pins::dir(host.bpf_dir()).join("POLICY");
            // Zero the `Settings` entry (generation and flags), which clears `ENABLED` and lets all
            // packets pass.
            let switch_off = format!(
                "bpftool map update pinned {} key 0 0 0 0 value 0 0 0 0 0 0 0 0",
                settings.display()
            );

            for damage in [
                switch_off,
                format!("tc qdisc del dev {} clsact", port(host)?),
                format!("ip link del {}", port(host)?),
            ] {
                wait_for("the rules", LIMIT, is_denied)?;
                host.exec(&["sh", "-c", &damage])?.ok()?;
                wait_for("the repair", LIMIT, || {
                    let filters = host
                        .exec(&["tc", "filter", "show", "dev", &port(host)?, "egress"])?
                        .ok()?;
                    Ok(is_denied()?.filter(|()| filters.contains("weave_pod_in")))
                })?;
                check_enforced(&listener)?;
            }

            // The stored policy is enforced after a reboot, even if no other host answers. Removing
            // the pinned BPF objects simulates the reboot.
            lab.host(1)?.kill_daemon()?;
            host.detach(&server.container, &[])?;
            host.kill_daemon()?;
            std::fs::remove_dir_all(host.bpf_dir())?;
            host.launch(&[])?;
            listener = App::attach(host, "server2")?.listen(80)?;
            App::attach(host, "client2")?.connect(&listener)?;
            App::attach(host, "stranger2")?.cannot_connect(&listener)?;

            // `reset` removes the pinned BPF objects.
            host.weave(&["reset", "--force"])?.ok()?;
            ensure!(!host.bpf_dir().exists());
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_host_without_bpf_refuses_containers_that_a_policy_selects() {
    Plan::mesh(1)
        .dual_stack()
        .options(Options::new().without_bpf())
        .test("pol-nobpf", |lab| {
            let host = lab.host(1)?;
            host.launch(&[])?;

            // The policy is accepted with a warning.
            let applied = policy::run_with_file(
                host,
                &["apply"],
                &network_policy("closed", "db", json!({})).to_string(),
            )?;
            ensure!(
                applied.code == 2 && applied.stderr.contains("cannot enforce"),
                "{applied}"
            );

            // A container that the policy selects is refused and gets no bridge port. Others can be
            // attached.
            let db = host.container("db")?;
            let refused = host
                .weave(&["attach", "--label=app=db", &db.id()])?
                .fails_with(1)?;
            ensure!(
                refused.contains("default/closed applies")
                    && refused.contains("BPF is not permitted"),
                "{refused}"
            );
            ensure!(port(host).is_err());
            App::attach(host, "web")?;

            // `status` and `doctor` report the problem.
            for command in ["status", "doctor"] {
                let text = host.weave(&[command])?.stdout;
                ensure!(
                    text.contains("NOT ENFORCED: BPF")
                        || text.contains("cannot enforce network policy"),
                    "{text}"
                );
            }

            // The daemon must not mistake a container for one whose interface needs repair.
            let log = host.log();
            ensure!(!log.contains("had lost its interface"), "{log}");
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_reused_address_is_in_quarantine_until_a_stalled_host_has_caught_up() {
    Plan::mesh(2).trusted().test("pol-reuse", |lab| {
        let ([client, twin, server], first) = (App::launch_trio(lab)?, lab.host(1)?);
        let bystander = App::attach(lab.host(2)?, "bystander")?;
        apply(first, &only_between("client", "server", 80))?;
        let (closed, open) = (server.listen(80)?, bystander.listen(80)?);
        client.connect(&closed)?;

        // Only the fast path forwards without the daemon.
        lab.hosts()
            .iter()
            .try_for_each(|host| host.wait_connections(1, "established unencrypted fastdp"))?;

        let daemon = lab.host(2)?.reported_pid()?.cast_signed();
        signal(daemon, libc::SIGSTOP);

        let during_stall = || {
            first.detach(&client.container, &[])?;
            let container = first.container("heir")?;
            first.attach(
                &container,
                &["--label=app=stranger", &format!("{}/12", client.ip)],
            )?;
            let heir = App {
                container,
                ip: client.ip,
            };

            heir.cannot_connect(&closed)?;
            let check = first.weave(&[
                "policy",
                "check",
                &heir.ip.to_string(),
                &open.local_addr()?.to_string(),
            ])?;
            ensure!(check.stdout.contains("quarantine"), "{check}");
            crate::sources::wait_doctor(first, &["is in quarantine: its traffic with h2"])?;
            // A container with the same labels is not affected.
            twin.connect(&open)?;
            heir.connect(&twin.listen(80)?)?;
            Ok(heir)
        };

        let heir = during_stall();
        signal(daemon, libc::SIGCONT);
        let heir = heir?;
        heir.container.wait_ping(bystander.ip)?;
        heir.cannot_connect(&closed)
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_without_its_daemon_admits_nobody_after_a_reboot_or_from_a_new_host() {
    Plan::members(3).trusted().test("pol-absent", |lab| {
        let (admin, first, absent, newcomer) =
            (lab.admin()?, lab.host(1)?, lab.host(2)?, lab.host(3)?);
        for host in [first, absent] {
            host.launch(&[])?;
        }
        first.wait_connection_to(absent, &["established", "fastdp"])?;

        let server = App::attach(absent, "server")?;
        apply(admin, &only_between("client", "server", 80))?;
        let clients = [
            App::attach(first, "client1")?,
            App::attach(first, "client2")?,
        ];
        let listener = server.listen(80)?;
        absent.kill_daemon()?;
        for client in &clients {
            client.connect(&listener)?;
        }

        let changed = policy::run_with_file(
            admin,
            &["apply"],
            &policy::list(&only_between("other", "server", 80)),
        )?;
        changed.fails_with(2)?;
        let check_heir = |host: &Host, client: &App| {
            let container = host.container("heir")?;
            host.attach(
                &container,
                &["--label=app=stranger", &format!("{}/12", client.ip)],
            )?;

            let target = listener.local_addr()?;
            let heir = App {
                container,
                ip: client.ip,
            };
            let connection =
                heir.inside(|| Ok(TcpStream::connect_timeout(&target, Duration::from_secs(3))))?;
            ensure!(
                connection.is_err(),
                "the heir on {} has connected",
                host.name()
            );
            Ok(())
        };

        // The clients' host loses all that isn't on its disk.
        first.kill_daemon()?;
        for client in &clients {
            netns::destroy(client.container.netns())?;
        }
        std::fs::remove_dir_all(first.bpf_dir())?;
        first.sh("ip link delete weave")?;
        first.launch(&[])?;
        first.detach(&clients[0].container, &[])?;
        check_heir(first, &clients[0])?;

        // Another machine takes its place, with its IP address and its containers' addresses.
        let address = first.ipv4()?;
        first.kill_daemon()?;
        lab.link(first, false)?;
        admin.weave(&["revoke", &first.name()])?.fails_with(2)?;
        admin.weave(&["rmpeer", "--force", &first.name()])?.ok()?;
        newcomer.sh(&format!(
            "ip address flush dev eth0 scope global; ip address add {address}/24 dev eth0"
        ))?;
        for host in [admin, absent] {
            host.sh("ip neighbour flush dev eth0")?;
        }
        newcomer.launch(&[])?;
        newcomer.wait_connection_to(admin, &["established"])?;
        let grant = [
            "grant",
            &newcomer.name(),
            "--address",
            &clients[1].ip.to_string(),
        ];
        admin.weave(&grant)?.fails_with(2)?;
        check_heir(newcomer, &clients[1])
    });
}
