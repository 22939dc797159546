//! Migration from Weave Net, with its bridge still in place. The state file was written by Weave
//! Net 2.8.1; its interfaces are created by the test (wire.md 9.1, 9.2).

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::implied_ipv6;
use weave_tests::engine::Engine;
use weave_tests::lab::{Container, Host, Plan, Underlay, netns};
use weave_tests::mesh_peer::MeshPeer;
use weave_tests::policy::{self, App};
use weave_tests::process::{self, LIMIT, wait_for};
use weave_tests::runtime::Runtime;
use weave_tests::weave_net;

/// Lowest allocated address in the state file. It belongs to a container.
const OLD_ADDRESS: &str = "10.32.0.1";
/// Report of Weave Net that contains a DNS name for this address.
const REPORT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/testkit/fixtures/golden/06-connect-unreachable.h1.report.json"
);

/// Creates the interfaces that exist after `weave stop` of Weave Net: the bridge, the veth pair for
/// packet capture, and an attached container.
fn create_weave_net_interfaces(host: &Host, container: &str) -> Result<()> {
    let here = host.netns();
    for command in [
        "link add weave type bridge",
        "link set weave address 7a:00:00:00:00:01 up",
        "link add vethwe-bridge type veth peer name vethwe-pcap",
        "link set vethwe-bridge master weave up",
        "link set vethwe-pcap up",
        &format!(
            "link add vethwepl77 mtu 65535 type veth peer name ethwe mtu 65535 netns {container}"
        ),
        "link set vethwepl77 master weave up",
        "link set vethwepl77 type bridge_slave hairpin on",
        "link set weave mtu 65535",
    ] {
        let mut args = vec!["-n", here];
        args.extend(command.split(' '));
        netns::ip(&args)?;
    }

    let address = format!("{OLD_ADDRESS}/12");
    netns::ip(&["-n", container, "address", "add", &address, "dev", "ethwe"])?;
    netns::ip(&["-n", container, "link", "set", "ethwe", "up"])?;
    Ok(())
}

/// Returns the MAC address of a container's interface.
fn mac(container: &Container) -> Result<String> {
    let link = show_link(container)?;
    let mac = link
        .split("link/ether ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    mac.map(str::to_owned).context("ethwe has no MAC address")
}

/// Returns the MTU in the output of `ip link show`.
fn mtu(link: &str) -> Option<u32> {
    let words: Vec<&str> = link.split_whitespace().collect();
    let at = words.iter().position(|word| *word == "mtu")?;
    words.get(at + 1)?.parse().ok()
}

fn show_link(container: &Container) -> Result<String> {
    container.exec(&["ip", "-o", "link", "show", "ethwe"])?.ok()
}

fn has_interface(container: &Container) -> Result<bool> {
    Ok(container.exec(&["ip", "link", "show", "ethwe"])?.success())
}

/// Returns the forwarding table of the bridge `weave`.
fn forwarding_table(host: &Host) -> Result<String> {
    host.exec(&["bridge", "fdb", "show", "br", "weave"])?.ok()
}

/// Adds outdated entries to the bridge's forwarding table, as learnt while Weave Net ran: the MAC
/// address of a container on another host is behind local ports. The old container's neighbour
/// table contains this MAC address, too.
fn add_outdated_entries(host: &Host, old: &Container, far: &Container, there: &str) -> Result<()> {
    let mac = mac(far)?;
    let neighbour = format!("neigh replace {there} lladdr {mac} dev ethwe nud permanent");
    old.exec(&[&["ip"][..], &neighbour.split(' ').collect::<Vec<_>>()].concat())?
        .ok()?;

    for (mac, port) in [
        (mac.as_str(), "vethwe-bridge"),
        ("02:00:00:00:77:77", "vethwepl77"),
    ] {
        host.exec(&[
            "bridge", "fdb", "replace", mac, "dev", port, "master", "dynamic",
        ])?
        .ok()?;
        ensure!(
            forwarding_table(host)?.contains(&format!("{mac} dev {port}")),
            "the forwarding table does not contain the new entry"
        );
    }

    Ok(())
}

#[test]
#[ignore = "needs root"]
fn launch_takes_over_from_weave_net() {
    check_takeover(Underlay::Ipv4);
}

#[test]
#[ignore = "needs root"]
fn launch_takes_over_from_weave_net_and_connects_over_ipv6() {
    check_takeover(Underlay::Ipv6);
}

/// Launches the first host on the interfaces, state file and report of Weave Net. The second host
/// already runs weave.
fn check_takeover(underlay: Underlay) {
    let name = format!("migrate-{underlay:?}");
    Plan::mesh(2).without_keys().dual_stack().underlay(underlay).test(&name, |lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };

        let seed = format!("seed={},{}", first.peer_name(), second.peer_name());
        // The lab's IPv6 addresses are public.
        second.launch(&["--no-password", "--ipalloc-init", &seed])?;
        let (far, there) = second.attached("far")?;
        // Unsolicited IPv6 packets from the container would correct the forwarding table.
        far.exec(&["sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1"])?.ok()?;

        let old = first.container("old")?;
        create_weave_net_interfaces(first, old.netns())?;
        add_outdated_entries(first, &old, &far, &there.to_string())?;

        let source =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../weave-ctl/compat/src/data/testdata/weavedata.db");
        let file = first.data_dir().join("weavedata.db");
        fs::copy(&source, &file)?;
        fs::copy(REPORT, first.data_dir().join("weave-report.json"))?;

        // The peer name is taken from the bridge. The path in `--resolv-conf` existed only in the
        // container of Weave Net.
        let peer = second.address().to_string();
        let resolv = "/var/run/weave/etc/resolv.conf";
        #[rustfmt::skip]
        let launch = ["launch", "--ipv6", "--nickname", "h1", "--ipalloc-init", "consensus=2", "--resolv-conf", resolv, &peer];
        let launched = first.weave(&launch)?;
        ensure!(launched.success() && launched.stderr.contains(resolv), "{launched}");
        first.wait_connection_to(second, &["established fastdp"])?;

        // Outdated entries of the forwarding table are removed, so that the first frame finds its
        // target.
        let known = forwarding_table(first)?;
        ensure!(!known.contains("vethwe-bridge") && !known.contains("02:00:00:00:77:77"), "{known}");
        old.wait_ping(there)?;

        // Weave Net recorded the container with another ID. This must not be reported as a
        // conflict.
        ensure!(!first.log().contains("already owned"), "{}", first.log());

        // DNS names are imported from the report.
        let found = first.weave(&["dns-lookup", "one"])?.ok()?;
        ensure!(found.trim() == OLD_ADDRESS, "{found}");

        // The address ring and the allocated addresses are known.
        let page = first.weave(&["status", "ipam"])?.ok()?;
        let own = page.lines().next().unwrap_or_default();
        ensure!(
            own.starts_with("7a:00:00:00:00:01(h1)") && own.contains("(50.0% of total) (5 active)"),
            "{page}"
        );

        let (fresh, address) = first.attached("new")?;
        ensure!(
            address.to_string() == "10.32.0.4",
            "the lowest free address is 10.32.0.4, not {address}"
        );

        // The old container keeps its address, and is reachable from all containers.
        let old_address = OLD_ADDRESS.parse()?;
        for (from, to) in [
            (&old, address),
            (&old, there),
            (&fresh, old_address),
            (&far, old_address),
        ] {
            from.wait_ping(to)?;
        }

        // The old container also gets an IPv6 address.
        fresh.wait_ping(implied_ipv6(old_address))?;
        second.attached("six")?.0.wait_ping(implied_ipv6(old_address))?;

        // The old container's MTU falls from 65535 to that of new containers.
        wait_for("the new MTU in the old container", LIMIT, || {
            let (old, new) = (show_link(&old)?, show_link(&fresh)?);
            ensure!(
                mtu(&old).context("ethwe has no MTU")? == mtu(&new).context("ethwe has no MTU")?,
                "{old}{new}"
            );
            Ok(Some(()))
        })?;

        // A launch does not change the state file, and reads it only once: a later launch ignores
        // its content.
        ensure!(fs::read(&file)? == fs::read(&source)?, "the state file was changed");
        first.weave(&["stop"])?.ok()?;
        fs::write(&file, b"nobody reads this any more")?;
        first.weave(&launch)?.ok()?;
        let page = first.weave(&["status", "ipam"])?.ok()?;
        // Five imported addresses, and that of the new container.
        ensure!(page.contains("(6 active)"), "{page}");

        // Weave Net has run on this host again. Its newer state is used if the state file was
        // copied to the host.
        for has_newer_state in [false, true] {
            first.weave(&["stop", "--for-weave-net"])?.ok()?;
            if has_newer_state {
                fs::copy(&source, &file)?;
            }
            first.weave(&launch)?.ok()?;
            ensure!(first.log().contains("Weave Net was here") == has_newer_state, "{}", first.log());
            old.wait_ping(there)?;
        }

        // `reset` deletes the state file; otherwise the next launch would import it again.
        first.weave(&["reset"])?.ok()?;
        ensure!(!file.exists(), "reset did not delete the state file");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn launch_refuses_an_unusable_state_file_of_weave_net() {
    Plan::mesh(1)
        .without_keys()
        .dual_stack()
        .test("migrate-not", |lab| {
            let host = lab.host(1)?;
            let file = host.data_dir().join("weavedata.db");
            let source = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../weave-ctl/compat/src/data/testdata/weavedata.db");
            fs::copy(&source, &file)?;

            // A state file of another peer is refused, and the error names that peer.
            let other = host.weave(&["launch", "--name", "::9"])?.fails_with(1)?;
            ensure!(
                other.contains("launch with --name 7a:00:00:00:00:01"),
                "{other}"
            );

            // A damaged state file is refused.
            fs::write(&file, b"half of it")?;
            let damaged = host.weave(&["launch", "--name", "::9"])?.fails_with(1)?;
            ensure!(
                damaged.contains("weavedata.db") && damaged.contains("not a BoltDB file"),
                "{damaged}"
            );

            // After the file is moved away, as the message suggests, the daemon starts without it.
            fs::rename(&file, host.data_dir().join("old.db"))?;
            host.weave(&["launch", "--name", "::9"])?.ok().map(drop)
        });
}

/// Runs `stop --for-weave-net`, and checks that the host is ready for Weave Net and that both
/// containers stay connected.
fn stop_for_weave_net(
    host: &Host,
    [(first, here), (second, there)]: [(&Container, Ipv4Addr); 2],
) -> Result<()> {
    // `WEAVE_NO_FASTDP` says that Weave Net will run without its fast datapath.
    let mut stop = host.command("weave-ctl")?;
    stop.env("WEAVE_NO_FASTDP", "1")
        .args(["stop", "--for-weave-net"]);
    let done = process::run(&mut stop, LIMIT)?;
    ensure!(done.success(), "{done}");

    // Without Docker, the state is left in the data directory.
    let file = host.data_dir().join("weavedata.db");
    ensure!(
        done.stderr.contains(&file.display().to_string()) && done.stderr.contains("Ready"),
        "{done}"
    );
    ensure!(
        String::from_utf8_lossy(&fs::read(file)?).contains(&second.id()),
        "{} is missing",
        second.id()
    );

    // The UDP port is free, no BPF programs are attached, and Weave Net's veth pair for packet
    // capture exists.
    let links = host.exec(&["ip", "-o", "link"])?.ok()?;
    ensure!(
        !links.contains("vxlan") && !links.contains("vethwe-sleeve"),
        "{links}"
    );
    ensure!(links.contains("vethwe-bridge"), "{links}");
    ensure!(
        !host.bpf_dir().exists(),
        "the directory of BPF pins still exists"
    );
    let rules = host.exec(&["nft", "list", "ruleset"])?.ok()?;
    ensure!(
        !rules.contains("table inet weave") && !rules.contains("table ip weave"),
        "{rules}"
    );
    netns::inside(host.netns(), || {
        Ok(UdpSocket::bind("0.0.0.0:6784").map(drop)?)
    })?;

    // Containers keep their addresses and reach each other. The host reaches them, too.
    first.wait_ping(there)?;
    second.wait_ping(here)?;
    host.exec(&["ping", "-c1", "-W5", &here.to_string()])?
        .ok()
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn stop_for_weave_net_prepares_the_host_for_weave_net() {
    // With a firewall that drops packets, containers would be disconnected until Weave Net adds its
    // own rules.
    Plan::mesh(1)
        .without_keys()
        .dual_stack()
        .without_firewall()
        .test("migrate-back", |lab| {
            let host = lab.host(1)?;
            host.launch(&[])?;
            let (first, here) = host.attached("one")?;
            let (second, there) = host.attached("two")?;
            host.weave(&["expose"])?.ok()?;
            first.wait_ping(there)?;

            let containers = [(&first, here), (&second, there)];
            stop_for_weave_net(host, containers)?;
            // The command also works without a daemon.
            stop_for_weave_net(host, containers)?;

            // Another launch takes the host over again, and can be handed back again.
            host.launch(&[])?;
            let links = host.exec(&["ip", "-o", "link"])?.ok()?;
            ensure!(
                links.contains("vxlan-6784") && !links.contains("vethwe-bridge"),
                "{links}"
            );
            first.wait_ping(there)?;
            stop_for_weave_net(host, containers)
        });
}

#[test]
#[ignore = "needs root"]
fn migrate_keeps_the_options_and_leaves_nothing_behind() {
    let plan = Plan::mesh(1).without_keys().underlay(Underlay::Ipv4);
    plan.test("migrate-all", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;

        // An administrator's rule that resembles those of Weave Net.
        host.sh("iptables -A INPUT -d 172.17.0.1 -i docker0 -p tcp --dport 22 -j DROP")?;
        let rules = || host.sh("iptables-save | grep -e '^-A' -e WEAVE | sort");
        let before = rules()?;
        let migrate = weave_net::leave_behind(host, Some(&engine))?;

        // As after `weave expose --without-masquerade`.
        host.sh("iptables -t nat -F WEAVE; docker rm weave")?;
        let address = host.address().to_string();
        weave_net::create_container(
            &engine,
            &[
                "--host",
                &address,
                "--awsvpc",
                "--token=x",
                "--bufsz=4",
                "--password=",
            ],
        )?;

        let refused = engine.weave(&["migrate"])?.fails_with(1)?;
        ensure!(
            ["--awsvpc", "--token", "--bufsz"]
                .iter()
                .all(|flag| refused.contains(flag)),
            "{refused}"
        );

        let migrate = format!("{migrate} --awsvpc=false --token=");
        let planned = engine.sh(&format!("{migrate} --dry-run"))?;
        ensure!(
            planned.contains(&address) && planned.contains("Password: yes"),
            "{planned}"
        );
        ensure!(
            !planned.contains(weave_net::PASSWORD) && !planned.contains("dns-listen"),
            "{planned}"
        );
        ensure!(host.daemon_pids().is_empty() && !host.data_dir().join("weavedata.db").exists());

        engine.sh(&migrate)?;
        // As after an interruption before the last step.
        weave_net::create_container(&engine, &[])?;
        engine.sh(&migrate)?;

        let listeners = host.sh("ss -Hltn sport = 6783")?;
        ensure!(listeners.contains(&format!("{address}:6783")), "{listeners}");
        let gateway = host.sh("nft list table ip weave")?;
        ensure!(gateway.contains("10.32.0.1/12 expose"), "{gateway}");
        ensure!(!gateway.contains("224.0.0.0/4"), "{gateway}");

        // As in Weave Net, a network needs no subnet, and a restart adds no DNS entry.
        engine.sh("weave-ctl hide
             docker network create --driver weavemesh --ipam-driver weavemesh plain
             docker network rm plain
             docker run --detach --name web --hostname web.weave.local --stop-signal KILL box sleep 1000
             weave-ctl attach web; docker restart web; weave-ctl attach web")?;
        let entries = host.report()?.dns.context("no DNS")?.entries;
        ensure!(entries.len() == 1, "{entries:?}");

        engine.sh("docker rm --force web; weave-ctl reset")?;
        let after = rules()?;
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        let left = engine.sh("docker ps --all --quiet; docker network ls --quiet --filter name=weave")?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    });
}

/// Returns the ranges of the address ring with their owners.
fn ring(host: &Host) -> Result<Vec<(String, String)>> {
    let entries = host.report()?.ipam.context("no ring")?.entries;
    Ok(entries
        .into_iter()
        .map(|entry| (entry.token, entry.peer))
        .collect())
}

#[test]
#[ignore = "needs root"]
fn going_back_puts_the_current_state_into_weavedb() {
    Plan::mesh(2)
        .without_keys()
        .dual_stack()
        .test("migrate-db", |lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let engine = Engine::start(first)?;
            first.launch(&[])?;
            second.launch(&[&first.address().to_string()])?;
            first.wait_connections(1, "established")?;

            let ((kept, _), (ended, _)) = (first.attached("kept")?, first.attached("ended")?);
            first
                .weave(&["dns-add", &ended.id(), "-h", "ended.weave.local"])?
                .ok()?;
            first.weave(&["expose"])?.ok()?;
            let (pod, _) = Runtime::new(first)?.attached("pod")?;

            // The first host gives a part of its share away.
            second.attach(&second.container("far")?, &["net:10.32.5.0/24"])?;
            let divided = ring(first)?;
            ensure!(divided.len() > 2, "{divided:?}");

            // Without a place for the state the command fails, and leaves the daemon running.
            let refused = first.weave(&["stop", "--for-weave-net"])?.fails_with(1)?;
            ensure!(
                refused.contains("docker create") && !refused.contains("Ready"),
                "{refused}"
            );
            first.weave(&["status"])?.ok()?;

            engine
                .docker(&[
                    "create", "--name", "weavedb", "-v", "/weavedb", "box", "true",
                ])?
                .ok()?;

            let (file, inside) = (
                first.data_dir().join("weavedata.db"),
                "weavedb:/weavedb/weavedata.db",
            );
            let path = file.display().to_string();
            let stop_and_fetch = || -> Result<Vec<u8>> {
                let done = first.weave(&["stop", "--for-weave-net"])?;
                ensure!(done.success() && done.stderr.contains("Ready"), "{done}");
                engine.docker(&["cp", inside, &path])?.ok()?;
                Ok(fs::read(&file)?)
            };

            let written = stop_and_fetch()?;
            let text = String::from_utf8_lossy(&written);
            // Weave Net's CNI plugin releases addresses by the container's ID.
            ensure!(
                text.contains(&kept.id()) && text.contains(pod.netns()) && !text.contains("cni:")
            );

            // Weave Net runs: it changes its file, detaches a container, and hides the host.
            // Another `stop` keeps its file.
            let newer = [written, vec![0; 4096]].concat();
            fs::write(&file, &newer)?;
            engine.docker(&["cp", &path, inside])?.ok()?;
            ended.exec(&["ip", "link", "delete", "ethwe"])?.ok()?;
            first
                .exec(&["ip", "address", "flush", "dev", "weave"])?
                .ok()?;
            ensure!(
                stop_and_fetch()? == newer,
                "the newer state of Weave Net was overwritten"
            );

            // The next migration reads the ring from that file, and restores nothing that has
            // ended.
            second.weave(&["stop"])?.ok()?;
            first.launch(&[])?;
            ensure!(
                first.log().contains("Weave Net was here") && ring(first)? == divided,
                "{}",
                first.log()
            );

            ensure!(
                first
                    .page("/ip")?
                    .contains(&format!("cni:weave:{}:eth0", pod.netns()))
            );

            kept.exec(&["ip", "link", "delete", "ethwe"])?.ok()?;
            wait_for("the repair of a recorded interface", LIMIT, || {
                has_interface(&kept).map(|has| has.then_some(()))
            })?;
            ensure!(
                !has_interface(&ended)?,
                "a detached container was attached again"
            );

            ensure!(first.weave(&["dns-lookup", "ended"])?.ok()?.is_empty());
            let addresses = first
                .exec(&["ip", "-4", "address", "show", "weave"])?
                .ok()?;
            ensure!(!addresses.contains("inet"), "{addresses}");
            Ok(())
        });
}

/// Waits until `policy check` gives the expected verdict on a connection from the client with this
/// number to the server.
fn wait_verdict(host: &Host, server: &App, number: u8, is_allowed: bool) -> Result<()> {
    wait_for(
        &format!("client {number} to be allowed: {is_allowed}"),
        LIMIT,
        || {
            let check = host.weave(&[
                "policy",
                "check",
                &format!("10.2.0.{number}"),
                &format!("{}:80", server.ip),
            ])?;
            ensure!(
                check
                    .stdout
                    .starts_with(if is_allowed { "allowed" } else { "denied" }),
                "{check}"
            );
            Ok(Some(()))
        },
    )
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn labels_end_when_their_host_runs_weave_net_again_or_leaves() {
    Plan::mesh(4)
        .without_keys()
        .dual_stack()
        .test("migrate-labels", |lab| {
            let (first, mut clients) = (lab.host(1)?, Vec::new());
            let (returning, leaving, removed) = (lab.host(2)?, lab.host(3)?, lab.host(4)?);
            let peer = first.address().to_string();
            first.launch(&[])?;
            let server = App::attach(first, "server")?;

            // Hosts without address space leave no trace in the ring.
            for (number, host) in (1..).zip([returning, leaving, removed]) {
                host.launch(&["--ipalloc-range=", &peer])?;
                let client = host.container("client")?;
                host.attach(
                    &client,
                    &["--label=app=client", &format!("10.2.0.{number}/24")],
                )?;
                clients.push(client);
            }

            // A host can go back only while no rules restrict its own containers.
            let [_, of_server] = policy::only_between("client", "server", 80);
            policy::apply(first, &[of_server])?;
            (1..=3).try_for_each(|number| wait_verdict(first, &server, number, true))?;

            removed.weave(&["stop"])?.ok()?;
            leaving.weave(&["reset"])?.ok()?;
            wait_verdict(first, &server, 2, false)?;

            returning.weave(&["stop", "--for-weave-net"])?.ok()?;
            let _weave_net = MeshPeer::start(returning, &[&peer])?;
            wait_verdict(first, &server, 1, false)?;

            // Only the host with Weave Net is missed.
            let [other, _] = policy::only_between("other", "another", 80);
            let missed =
                policy::run_with_file(first, &["apply"], &other.to_string())?.fails_with(2)?;
            ensure!(
                missed.lines().count() == 1 && missed.contains("runs Weave Net"),
                "{missed}"
            );

            // The containers of a host that is only stopped keep their rights.
            wait_verdict(first, &server, 3, true)?;
            first.weave(&["rmpeer", &removed.name()])?.ok()?;
            wait_verdict(first, &server, 3, false)
        });
}
