//! Docker network plugins (cli.md 8.6): networks across hosts, DNS names, subnets and addresses,
//! and Docker's behaviour while the daemon does not run.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{self, LIMIT, wait_for};

/// Returns the IPv4 address that Docker reports for a container on `network`.
fn address(engine: &Engine, container: &str, network: &str) -> Result<Ipv4Addr> {
    let format = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
    let printed = engine
        .docker(&["inspect", "--format", &format, container])?
        .ok()?;
    printed
        .trim()
        .parse()
        .with_context(|| format!("inspect printed {printed:?}"))
}

/// Waits until WeaveDNS on the host resolves `name` to exactly these addresses.
fn wait_resolved(host: &Host, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
    let mut expected: Vec<String> = addresses.iter().map(Ipv4Addr::to_string).collect();
    expected.sort_unstable();
    wait_for(&format!("{name} at {expected:?}"), LIMIT, || {
        let printed = host.weave(&["dns-lookup", name])?.ok()?;
        let mut found: Vec<&str> = printed.lines().collect();
        found.sort_unstable();
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

/// Launches a daemon beside each engine. All join the first, and IPAM expects as many peers as
/// there are engines.
fn launch(engines: &[&Engine], args: &[&str]) -> Result<()> {
    let majority = format!("--ipalloc-init=consensus={}", engines.len());
    let first = engines
        .first()
        .context("no engine was given")?
        .host()
        .address()
        .to_string();

    for (index, engine) in engines.iter().enumerate() {
        let peer = (index > 0).then_some(first.as_str());
        let args: Vec<&str> = [majority.as_str()]
            .into_iter()
            .chain(args.iter().copied())
            .chain(peer)
            .collect();
        engine.launch(&args)?;
    }
    Ok(())
}

/// Corresponds to the tests 800_plugin_cross_hosts_2 and 810_plugin_router_restart of Weave Net.
#[test]
#[ignore = "needs root"]
fn a_docker_network_connects_two_hosts_and_survives_a_restart() {
    Plan::mesh(2).trusted().test("plugin2", |lab: &Lab| {
        let (engine1, engine2) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        launch(&[&engine1, &engine2], &[])?;
        let status = lab.host(1)?.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("Service: plugin (legacy)\n     DriverName: weave\n"),
            "{status}"
        );

        // Containers on different hosts reach each other, and resolve by host name, container name
        // and alias.
        let id = engine1.run_with(
            "box",
            &[
                "--net=weave",
                "--name=first",
                "--hostname=first.weave.local",
            ],
        )?;
        engine2.run_with(
            "box",
            &["--net=weave", "--name=second", "--network-alias=db"],
        )?;

        let (first, second) = (
            address(&engine1, "first", "weave")?,
            address(&engine2, "second", "weave")?,
        );
        engine1.wait_ping("first", second)?;
        engine2.wait_ping("second", first)?;
        wait_resolved(lab.host(2)?, "first", &[first])?;
        for name in ["second", "db"] {
            wait_resolved(lab.host(1)?, name, &[second])?;
        }

        // The plugin adds the multicast route and shortens the lifetime of ARP entries to 5 s.
        let routes = engine1.docker(&["exec", "first", "ip", "route"])?.ok()?;
        ensure!(
            routes.contains("224.0.0.0/4 dev ethwe0"),
            "the multicast route is missing: {routes}"
        );

        let sysctl = "/proc/sys/net/ipv4/neigh/ethwe0/base_reachable_time_ms";
        wait_for("the ARP settings of the container", LIMIT, || {
            let set = engine1
                .docker(&["exec", "first", "busybox", "cat", sysctl])?
                .ok()?;
            Ok((set == "5000\n").then_some(()))
        })?;

        // `doctor` would report a bridge port without BPF programs. The plugin's ports are named
        // `vethwl…`.
        let doctor = engine1.weave(&["doctor"])?.findings()?;
        ensure!(!doctor.contains("vethwl"), "{doctor}");

        // `stop` does not affect attached containers. It keeps the network as long as containers
        // use it, and prints their IDs for scripts and their names for people.
        let stopped = engine1.weave(&["stop"])?;
        let short = id.get(..12).context("docker run printed no ID")?;
        let output = format!("{}{}", stopped.stdout, stopped.stderr);
        ensure!(
            output.contains("still attached to network \"weave\"") && output.contains(short),
            "stop printed {output:?}"
        );

        // The next daemon restores the DNS name and the address (/12 is the default range) of the
        // running container.
        engine1.launch(&[&engine2.host().address().to_string()])?;
        wait_resolved(lab.host(2)?, "first", &[first])?;
        let listed = engine1.weave(&["ps"])?.ok()?;
        ensure!(
            listed.contains(&format!("{first}/12")),
            "ps printed {listed}"
        );
        engine2.wait_ping("second", first)?;

        // The address of a running container is not allocated to another one.
        engine1.run_with("box", &["--net=weave", "--name=third"])?;
        ensure!(
            address(&engine1, "third", "weave")? != first,
            "the address was allocated twice"
        );

        let shown = process::run_at_terminal(engine2.command("script")?, "weave-ctl stop")?.ok()?;
        ensure!(shown.contains("  second"), "{shown}");
        engine2.launch(&[&engine1.host().address().to_string()])?;
        wait_resolved(lab.host(2)?, "first", &[first])?;

        // DNS names and addresses are released when containers are removed.
        for name in ["first", "third"] {
            engine1.docker(&["rm", "--force", name])?.ok()?;
        }
        wait_resolved(lab.host(2)?, "first", &[])?;
        wait_for("the release of the addresses", LIMIT, || {
            let owned = engine1.owned()?;
            ensure!(!owned.contains("/12"), "{owned}");
            Ok(Some(()))
        })?;

        // Without attached containers, `stop` removes the network and the plugins' sockets.
        engine1.weave(&["stop"])?.ok()?;
        let networks = engine1.docker(&["network", "ls"])?.ok()?;
        ensure!(!networks.contains("weave"), "{networks}");
        let left = std::fs::read_dir(directory(lab.host(1)?)?.join("plugins"))?.count();
        ensure!(left == 0, "sockets of the plugins still exist");

        // After a reset, the host can start as a new one, even if containers still run.
        engine2.weave(&["reset"])?.ok()?;
        engine2.weave(&["init", "--no-restart"])?.ok()?;
        wait_for("the port of the running container", LIMIT, || {
            engine2
                .host()
                .sh("ip link show master weave | grep vethwl")
                .map(Some)
        })?;

        engine2.host().attached("new")?;
        let log = engine2.host().log();
        ensure!(!log.contains("another program"), "{log}");
        Ok(())
    });
}

/// Corresponds to the test 820_plugin_subnet of Weave Net, and also checks the options of networks.
#[test]
#[ignore = "needs root"]
fn docker_networks_have_subnets_and_options() {
    Plan::mesh(1).test("plugin1", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        launch(&[&engine], &[])?;

        let create = |args: &[&str]| engine.docker(&[&["network", "create"], args].concat());
        create(&[
            "--driver=weavemesh",
            "--ipam-driver=weavemesh",
            "--subnet=10.40.1.0/24",
            "mesh",
        ])?
        .ok()?;
        create(&[
            "--driver=weave",
            "--subnet=10.40.2.0/24",
            "--opt=works.weave.multicast=true",
            "plain",
        ])?
        .ok()?;

        // An invalid value of an option is refused.
        let refused = create(&[
            "--driver=weavemesh",
            "--opt=works.weave.multicast=maybe",
            "bad",
        ])?
        .fails_with(1)?;
        ensure!(
            refused.contains("unrecognized value \"maybe\""),
            "{refused}"
        );

        // A container gets the address that it requests, or else the next free one of the subnet.
        for (name, network, ip, expected) in [
            ("mesh-given", "mesh", "--ip=10.40.1.1", "10.40.1.1"),
            ("mesh-next", "mesh", "", "10.40.1.2"),
            ("plain-given", "plain", "--ip=10.40.2.7", "10.40.2.7"),
        ] {
            let (net, name_arg) = (format!("--net={network}"), format!("--name={name}"));
            let options: Vec<&str> = [net.as_str(), name_arg.as_str(), ip]
                .into_iter()
                .filter(|option| !option.is_empty())
                .collect();
            engine.run_with("box", &options)?;
            let got = address(&engine, name, network)?;
            ensure!(got.to_string() == expected, "{name} has {got}");
        }
        engine.wait_ping("mesh-next", "10.40.1.1")?;

        // Only the network with the multicast option has a multicast route.
        let routes = |name: &str| engine.docker(&["exec", name, "ip", "route"])?.ok();
        ensure!(
            !routes("mesh-given")?.contains("224.0.0.0/4"),
            "the network has a multicast route without the option for it"
        );
        ensure!(
            routes("plain-given")?.contains("224.0.0.0/4 dev ethwe0"),
            "the network has no multicast route despite the option for it"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn stopped_containers_start_whatever_happens_to_the_network() {
    Plan::mesh(1).test("pluginkept", |lab: &Lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        let network = |field: &str| host.sh(&format!("docker network inspect --format '{{{{{field}}}}}' weave"));
        let relaunch = |args: &[&str]| {
            engine.weave(&["stop"])?.ok()?;
            engine.launch(args)
        };
        let start = || {
            host.sh("docker start db")?;
            wait_resolved(host, "alias", &[Ipv4Addr::new(10, 32, 0, 77)])
        };

        engine.launch(&[])?;
        let first = wait_for("the network", LIMIT, || network(".Id").map(Some))?;
        host.sh("docker create --net=weave --name=db --ip=10.32.0.77 --network-alias=alias --stop-signal=KILL box sleep 100000")?;

        for state in ["created", "stopped"] {
            relaunch(&[])?;
            ensure!(network(".Id")? == first, "a {state} container has lost its network");
            host.sh("docker start db; docker stop db")?;
        }

        ensure!(host.sh("docker network prune --force")?.contains("weave"));
        // Docker tells the daemon only afterwards, so the repair takes a moment.
        let pruned = first.trim();
        wait_for("db to be on the new network", LIMIT, || {
            let id = host.sh("docker inspect --format '{{.NetworkSettings.Networks.weave.NetworkID}}' db")?;
            Ok((id.trim() != pruned).then_some(()))
        })?;
        start()?;

        // Another default subnet applies once no container runs, or has a fixed address outside it.
        let wait_kept = || {
            wait_for("the finding", LIMIT, || Ok(engine.weave(&["doctor"])?.findings()?.contains("docker-network").then_some(())))
        };

        relaunch(&["--ipalloc-default-subnet=10.32.0.0/24"])?;
        wait_kept()?;
        host.sh("docker stop db")?;
        relaunch(&["--ipalloc-default-subnet=10.33.0.0/24"])?;
        wait_kept()?;
        relaunch(&["--ipalloc-default-subnet=10.32.0.0/24"])?;
        wait_for("the new subnet", LIMIT, || Ok(network(".IPAM.Config")?.contains("10.32.0.0/24").then_some(())))?;
        start()?;

        // Docker would wait at each start for a plugin that is gone for good.
        for command in [&["stop", "--for-uninstall"][..], &["reset"]] {
            host.sh("docker stop db")?;
            engine.weave(command)?.ok()?;
            ensure!(network(".Id").is_err(), "{command:?} has left the network");
            engine.launch(&[])?;
            start()?;
        }

        // A running container keeps the network through a reset, so Docker still needs answers.
        host.sh("docker network create --driver=weavemesh own")?;
        engine.weave(&["reset"])?.ok()?;
        let refused = engine.docker(&["run", "--rm", "--net=weave", "box", "true"])?.fails_with(125)?;
        ensure!(refused.contains("weave is not running"), "{refused}");

        let removed = engine.weave(&["stop", "--for-uninstall"])?.ok()?;
        ensure!(removed.contains("the container db"), "{removed}");
        ensure!(!host.sh("docker network ls")?.contains("weave"), "{removed}");
        Ok(())
    });
}

const DAEMON: &str = "$(cat $WEAVE_RUN_DIR/weave.lock)";
const STANDBY: &str = "$(cat $WEAVE_RUN_DIR/weave-standby.pid)";
/// Response codes of DNS.
const FOUND: u8 = 0;
const SERVFAIL: u8 = 2;

/// Resolver in a container that uses one socket for all queries, as nginx does. It never repeats a
/// query.
struct KeptResolver(UdpSocket);

impl KeptResolver {
    fn open(engine: &Engine, container: &str) -> Result<Self> {
        let socket = netns::inside(&engine.netns_of(container)?, || {
            Ok(UdpSocket::bind("127.0.0.1:0")?)
        })?;
        socket.connect("127.0.0.11:53")?;
        socket.set_read_timeout(Some(LIMIT))?;
        Ok(Self(socket))
    }

    fn send(&self, label: &str) -> Result<()> {
        let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, label.len().try_into()?];
        self.0
            .send(&[&header, label.as_bytes(), &[0, 0, 1, 0, 1]].concat())?;
        Ok(())
    }

    fn receive(&self) -> Result<u8> {
        let mut response = [0; 512];
        self.0.recv(&mut response).context("no response from DNS")?;
        Ok(response[3] & 15)
    }

    fn ask(&self, label: &str) -> Result<u8> {
        self.send(label)?;
        self.receive()
    }

    /// Waits until the name resolves. Until then, only temporary failures are acceptable.
    fn wait_found(&self, label: &str) -> Result<()> {
        let outcome = wait_for(label, LIMIT, || match self.ask(label) {
            Ok(SERVFAIL) => Ok(None),
            outcome => Ok(Some(outcome)),
        })?;
        ensure!(matches!(outcome, Ok(FOUND)), "{label}: {outcome:?}");
        Ok(())
    }
}

/// Waits until WeaveDNS answers a new socket in the container `app`.
fn wait_served(engine: &Engine) -> Result<()> {
    wait_for("WeaveDNS in the container", LIMIT, || {
        Ok((KeptResolver::open(engine, "app")?.ask("far")? == FOUND).then_some(()))
    })
}

/// Only weave knows the name `far`; Docker also knows `app` (control.md 8.7).
#[test]
#[ignore = "needs root"]
fn a_resolver_that_keeps_its_socket_outlives_every_daemon() {
    Plan::members(1).test("pluginkept", |lab: &Lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        launch(&[&engine], &[])?;
        engine.run("app", "weave")?;

        engine
            .weave(&["dns-add", "10.32.7.7", "-h", "far.weave.local"])?
            .ok()?;
        wait_served(&engine)?;
        let resolver = KeptResolver::open(&engine, "app")?;
        resolver.wait_found("far")?;

        // A query between two daemons is answered.
        engine.weave(&["stop", "--keep-traffic"])?.ok()?;
        resolver.send("app")?;
        launch(&[&engine], &[])?;
        ensure!(resolver.receive()? == FOUND);
        resolver.wait_found("far")?;

        // Without a daemon, Docker's names still resolve.
        host.kill_daemon()?;
        ensure!(resolver.ask("app")? == FOUND);
        launch(&[&engine], &[])?;
        resolver.wait_found("far")?;

        // If both processes are lost, the next daemon leads the socket to its new port.
        engine.sh(&format!(
            "kill -STOP {DAEMON}; kill -KILL {STANDBY} {DAEMON}"
        ))?;
        launch(&[&engine], &[])?;
        wait_served(&engine)?;
        resolver.wait_found("far")?;

        // When weave is gone, the socket reaches Docker's server again.
        engine.weave(&["stop"])?.ok()?;
        ensure!(resolver.ask("app")? == FOUND);

        engine.sh(&format!("kill {STANDBY}"))?;
        wait_for("the standby process to end", LIMIT, || {
            Ok((!host.run_dir().join("weave-standby.pid").exists()).then_some(()))
        })?;
        ensure!(resolver.ask("app")? == FOUND);
        Ok(())
    });
}

/// Nobody restarts this daemon, so Docker's commands return only if the standby process answers.
#[test]
#[ignore = "needs root"]
fn docker_is_answered_while_the_daemon_hangs_and_the_daemon_catches_up() {
    Plan::members(1).test("pluginhung", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        launch(&[&engine], &[])?;
        engine.run_with("box", &["--net=weave", "--name=gone", "--ip=10.32.9.9"])?;
        engine.run_with("box", &["--net=weave", "--name=always", "--restart=always"])?;
        engine.run("manual", "weave")?;

        // The daemon replaces a standby process that has crashed, and gives it the sockets.
        let first = engine.sh(&format!("echo {STANDBY}; kill -KILL {STANDBY}"))?;
        wait_for(
            "another standby process with the plugin's socket",
            LIMIT,
            || {
                ensure!(engine.sh(&format!("echo {STANDBY}"))? != first);
                engine
                    .sh("ss -Hxlp | grep weavemesh.sock | grep weave-standby")
                    .map(Some)
            },
        )?;

        engine.sh(&format!("kill -STOP {DAEMON}"))?;
        engine.docker(&["rm", "--force", "gone"])?.ok()?;
        for name in ["always", "manual"] {
            let refused = engine
                .docker(&["restart", "--time=0", name])?
                .fails_with(1)?;
            ensure!(refused.contains("weave doctor"), "{refused}");
        }

        engine.sh(&format!("kill -CONT {DAEMON}"))?;
        wait_for("the daemon to catch up", LIMIT, || {
            let owned = engine.owned()?;
            ensure!(!owned.contains("10.32.9.9/"), "{owned}");
            let running = engine.docker(&["ps", "--format={{.Names}}"])?.ok()?;
            ensure!(running == "always\n", "{running}");
            Ok(Some(()))
        })
    });
}

/// Without systemd, a stand-in process answers Docker's requests while the daemon does not run.
#[test]
#[ignore = "needs root"]
fn docker_does_not_block_while_no_daemon_runs() {
    Plan::mesh(1).test("pluginstandby", |lab: &Lab| {
        let host = lab.host(1)?;
        let mut engine = Engine::start(host)?;
        launch(&[&engine], &[])?;
        for name in ["first", "second"] {
            engine.run(name, "weave")?;
        }

        let first = address(&engine, "first", "weave")?;
        host.kill_daemon()?;

        // Containers can be removed, and new ones are refused with an error. No command blocks.
        engine.docker(&["network", "inspect", "weave"])?.ok()?;
        engine.docker(&["rm", "--force", "first"])?.ok()?;
        let refused = engine
            .docker(&["run", "--rm", "--net=weave", "box", "true"])?
            .fails_with(125)?;
        ensure!(
            refused.contains("weave is not running on this host"),
            "{refused}"
        );

        // Docker can restart, because the stand-in also answers its requests at start-up.
        engine.stop_dockerd()?;
        engine.start_dockerd()?;
        let log = engine.log()?;
        ensure!(!log.contains("Unable to connect to plugin"), "{log}");

        // The next daemon releases addresses of containers that were removed in the meantime.
        launch(&[&engine], &[])?;
        ensure!(
            !engine.owned()?.contains(&format!("{first}/")),
            "{}",
            engine.owned()?
        );

        // The same holds after `stop`: no address of the default range (/12) stays allocated.
        engine.docker(&["start", "second"])?.ok()?;
        engine.weave(&["stop"])?.ok()?;
        engine.docker(&["rm", "--force", "second"])?.ok()?;
        launch(&[&engine], &[])?;
        ensure!(!engine.owned()?.contains("/12"), "{}", engine.owned()?);

        // Without containers, `stop` leaves no socket behind.
        engine.weave(&["stop"])?.ok()?;
        let left = std::fs::read_dir(directory(host)?.join("plugins"))?.count();
        ensure!(left == 0, "sockets of the plugins still exist");
        Ok(())
    });
}

/// Counts the entries of a process's directory in /proc. The process ID is valid only in Docker's
/// PID namespace.
fn count_in_proc(engine: &Engine, pid: &str, directory: &str) -> Result<usize> {
    let mut list = engine.command("ls")?;
    list.arg(format!("/proc/{}/{directory}", pid.trim()));
    let listed = process::run(&mut list, LIMIT)?.ok()?;
    Ok(listed.lines().count())
}

/// The daemon answers DNS queries inside each container's network namespace, but needs no thread
/// for each container.
#[test]
#[ignore = "needs root"]
fn the_number_of_threads_does_not_grow_with_containers() {
    const COUNT: usize = 50;
    Plan::mesh(1).test("plugin-many", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        launch(&[&engine], &[])?;
        engine.run_with("box", &["--net=weave", "--name=first"])?;

        let pid = engine.weave(&["report", "-f", "{{.Process.PID}}"])?.ok()?;
        let threads = count_in_proc(&engine, &pid, "task")?;
        let descriptors = count_in_proc(&engine, &pid, "fd")?;

        let names: Vec<String> = (0..COUNT).map(|number| format!("c{number}")).collect();
        for name in &names {
            engine.run_with("box", &["--net=weave", "--name", name])?;
        }

        // Checking the first and the last container is enough to show that all can resolve names.
        for name in [&names[0], &names[COUNT - 1]] {
            engine.wait_ping(name, address(&engine, "first", "weave")?)?;
            engine.wait_ping(name, "first.weave.local")?;
        }

        // The margin of 10 allows for threads that briefly work in a container's namespace or wait
        // for a file.
        wait_for("threads to end", LIMIT, || {
            let now = count_in_proc(&engine, &pid, "task")?;
            ensure!(now < threads + 10, "{now} threads, {threads} before");
            Ok(Some(()))
        })?;

        // Each container costs a UDP socket, a TCP socket and the redirection of its queries, each
        // with one copy.
        wait_for("file descriptors to be closed", LIMIT, || {
            let now = count_in_proc(&engine, &pid, "fd")?;
            ensure!(
                now < descriptors + 6 * COUNT + 20,
                "{now} file descriptors, {descriptors} before"
            );
            Ok(Some(()))
        })?;

        // The DNS servers in containers are logged at debug level only, so the log does not grow
        // with their number.
        let log = engine.host().log();
        ensure!(
            log.matches("Listening for DNS queries").count() <= 3,
            "{log}"
        );
        Ok(())
    });
}
