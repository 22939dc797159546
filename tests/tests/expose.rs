//! Tests of `expose` and `hide`: reachability of containers, firewall rules, and behaviour after
//! restarts and `reset`.

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{both_families, in_family_of};
use weave_tests::lab::{Container, Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};

/// Returns a plan with two hosts that have IPv4 and IPv6.
fn dual_stack() -> Plan {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
}

/// Forwards connections to `from` to another address, in an nftables table as an administrator
/// would add it.
fn forward_port(host: &Host, from: SocketAddr, to: SocketAddr) -> Result<()> {
    let (ip, address, port) = (
        if from.is_ipv4() { "ip" } else { "ip6" },
        from.ip(),
        from.port(),
    );
    let table = format!(
        "table {ip} foreign {{ chain prerouting {{ type nat hook prerouting priority -100; policy accept;
            {ip} daddr {address} tcp dport {port} dnat to {to}; }}; }}"
    );
    load(host, &table)
}

/// Forwards a port of `host` to a container, and connects to it from `client`, over IPv4 and over
/// IPv6. Returns the client's addresses as the container sees them.
fn connect_through(
    host: &Host,
    client: &Host,
    container: &Container,
    address: Ipv4Addr,
) -> Result<Vec<IpAddr>> {
    let mut seen = Vec::new();
    for outside in host.both_families()? {
        let target = (outside, 2211).into();
        forward_port(host, target, (in_family_of(outside, address), 4422).into())?;
        seen.push(client_address(
            client.netns(),
            target,
            container.netns(),
            4422,
        )?);
    }
    Ok(seen)
}

fn expose(host: &Host, args: &[&str]) -> Result<Vec<Ipv4Addr>> {
    run_command(host, "expose", args)
}

fn hide(host: &Host, args: &[&str]) -> Result<Vec<Ipv4Addr>> {
    run_command(host, "hide", args)
}

/// Runs `expose` or `hide`, and returns the addresses that it prints on one line.
fn run_command(host: &Host, command: &str, args: &[&str]) -> Result<Vec<Ipv4Addr>> {
    let mut all = vec![command];
    all.extend(args);
    let line = host.weave(&all)?.ok()?;
    ensure!(
        line.ends_with('\n') && line.lines().count() == 1,
        "the command printed {line:?}"
    );

    line.split_whitespace()
        .map(|word| {
            word.parse()
                .with_context(|| format!("the command printed {line:?}"))
        })
        .collect()
}

fn single_address(addresses: &[Ipv4Addr]) -> Result<Ipv4Addr> {
    match addresses {
        [address] => Ok(*address),
        other => anyhow::bail!("expected one address, got {other:?}"),
    }
}

/// Waits until `target` answers a ping from the host.
fn wait_ping(host: &Host, target: Ipv4Addr) -> Result<()> {
    let target = target.to_string();
    wait_for(&format!("a ping response from {target}"), LIMIT, || {
        host.exec(&["ping", "-n", "-c", "1", "-W", "1", &target])?
            .ok()
            .map(Some)
    })
    .map(drop)
}

fn no_ping(host: &Host, target: Ipv4Addr) -> Result<()> {
    let target = target.to_string();
    let output = host.exec(&["ping", "-n", "-c", "2", "-i", "0.2", "-W", "1", &target])?;
    ensure!(!output.success(), "unexpected ping response: {output}");
    Ok(())
}

fn attach_in_subnet(host: &Host, name: &str, subnet: &str) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let addresses = host.attach(&container, &[subnet])?;
    Ok((container, single_address(&addresses)?))
}

/// Returns all nftables rules for IPv4. This includes those for exposed addresses.
fn ruleset(host: &Host) -> Result<String> {
    host.exec(&["nft", "--stateless", "list", "ruleset", "ip"])?
        .ok()
}

/// Adds nftables rules to the host.
fn load(host: &Host, rules: &str) -> Result<()> {
    host.exec(&["sh", "-c", "printf '%s\\n' \"$1\" | nft -f -", "sh", rules])?
        .ok()
        .map(drop)
}

/// Connects from the network namespace `client` to `target`, which firewall rules forward to `port`
/// in the namespace `service`. Returns the client's address as the service sees it.
fn client_address(client: &str, target: SocketAddr, service: &str, port: u16) -> Result<IpAddr> {
    let listener = netns::inside(service, || Ok(TcpListener::bind(("::", port))?))?;
    listener.set_nonblocking(true)?;

    let mut stream = netns::inside(client, || {
        TcpStream::connect_timeout(&target, LIMIT)
            .with_context(|| format!("cannot connect to {target}"))
    })?;
    let (served, from) = wait_for("the connection", LIMIT, || match listener.accept() {
        Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => Ok(None),
        accepted => Ok(Some(accepted?)),
    })?;
    drop(served);

    // A normal end of the stream shows that packets from the service reach the client, too.
    stream.set_read_timeout(Some(LIMIT))?;
    ensure!(stream.read(&mut [0])? == 0);
    Ok(from.ip().to_canonical())
}

#[test]
#[ignore = "needs root"]
fn expose_connects_hosts_to_subnets_and_keeps_subnets_separate() {
    dual_stack().test("expose", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (red, blue) = ("net:10.32.1.0/24", "net:10.32.2.0/24");
        let (red1, red1_at) = attach_in_subnet(first, "red", red)?;
        let (blue1, blue1_at) = attach_in_subnet(first, "blue", blue)?;
        let (_, red2_at) = attach_in_subnet(second, "red", red)?;
        no_ping(first, red1_at)?;

        // `expose` connects the host to the containers of one subnet, on all hosts, and may be
        // repeated.
        let exposed = single_address(&expose(first, &[red])?)?;
        ensure!(
            expose(first, &[red])? == [exposed],
            "the second expose returned another address"
        );
        for target in [red1_at, red2_at] {
            wait_ping(first, target)?;
        }
        red1.wait_ping(exposed)?;
        no_ping(first, blue1_at)?;

        let ps = first.weave(&["ps", "weave:expose"])?.ok()?;
        // `fd77:` starts the IPv6 address that the exposed address implies.
        ensure!(ps.contains(&format!(" {exposed}/24 fd77:")), "{ps}");

        // The other host reaches this host's exposed address from its own.
        let other = single_address(&expose(second, &[red])?)?;
        wait_ping(second, exposed)?;
        ensure!(hide(second, &[red])? == [other]);

        // The host is connected to both subnets, but containers in different subnets still cannot
        // reach each other.
        expose(first, &[blue])?;
        wait_ping(first, blue1_at)?;
        red1.no_ping(blue1_at)?;
        blue1.no_ping(red1_at)?;
        docker_bridge_cannot_reach(first, red1_at)?;

        // Connections that the host forwards to a container are masqueraded with the exposed
        // address.
        first.enable_forwarding()?;
        let seen = connect_through(first, second, &red1, red1_at)?;
        ensure!(seen == both_families(exposed), "the service sees {seen:?}");

        // Connections that it forwards from a container to another host are masqueraded with its
        // own address.
        second.open_port("tcp", 2211)?;
        for (own, service) in first
            .both_families()?
            .into_iter()
            .zip(second.both_families()?)
        {
            let target = (in_family_of(own, exposed), 3322).into();
            forward_port(first, target, (service, 2211).into())?;
            let seen = client_address(red1.netns(), target, second.netns(), 2211)?;
            ensure!(seen == own, "the service sees the address {seen}");
        }

        // `hide` removes only the given subnet, and may be repeated.
        let before = ruleset(first)?;
        ensure!(hide(first, &[red])? == [exposed]);
        ensure!(
            hide(first, &[red])?.is_empty(),
            "the second hide returned an address"
        );
        no_ping(first, red1_at)?;
        wait_ping(first, blue1_at)?;

        let after = ruleset(first)?;
        ensure!(
            before.contains("10.32.1.0/24") && !after.contains("10.32.1.0/24"),
            "{after}"
        );
        ensure!(
            after.contains("10.32.2.0/24") && after.contains("table ip foreign"),
            "{after}"
        );
        Ok(())
    });
}

/// Runs `ip` in a network namespace. The arguments are separated by spaces.
fn ip_in(namespace: &str, args: &str) -> Result<()> {
    let mut all = vec!["-n", namespace];
    all.extend(args.split(' '));
    netns::ip(&all).map(drop)
}

/// Checks that a container on Docker's bridge, whose default gateway is the host, cannot reach a
/// container attached to weave.
fn docker_bridge_cannot_reach(host: &Host, target: Ipv4Addr) -> Result<()> {
    let docker = host.container("docker")?;
    let name = docker.netns();

    ip_in(host.netns(), "link add docker0 type bridge")?;
    ip_in(host.netns(), "address add 172.17.0.1/16 dev docker0")?;
    ip_in(host.netns(), "link set docker0 up")?;
    ip_in(
        host.netns(),
        &format!("link add vethd master docker0 type veth peer name eth0 netns {name}"),
    )?;
    ip_in(host.netns(), "link set vethd up")?;

    for args in [
        "address add 172.17.0.2/16 dev eth0",
        "link set eth0 up",
        "route add default via 172.17.0.1",
    ] {
        ip_in(name, args)?;
    }

    host.enable_forwarding()?;
    docker.wait_ping(Ipv4Addr::new(172, 17, 0, 1))?;
    docker.no_ping(target)
}

#[test]
#[ignore = "needs root"]
fn exposed_addresses_survive_restarts_but_not_a_reset() {
    Plan::mesh(1).dual_stack().test("exposed", |lab: &Lab| {
        let host = lab.host(1)?;
        // This table of another program must survive the reset.
        load(host, "table ip foreign {\n\tchain c {\n\t}\n}")?;
        let before = ruleset(host)?;
        host.launch(&[])?;

        // Only a subnet that is exposed without `--without-masquerade` is masqueraded.
        let first = single_address(&expose(host, &["--without-masquerade"])?)?;
        let given = "10.99.0.1/24";
        ensure!(expose(host, &[given])? == [Ipv4Addr::new(10, 99, 0, 1)]);
        let rules = ruleset(host)?;
        ensure!(
            rules.contains("!= 10.99.0.0/24 masquerade")
                && !rules.contains("!= 10.32.0.0/12 masquerade"),
            "{rules}"
        );

        let (container, address) = host.attached("c")?;
        wait_ping(host, address)?;

        // A killed daemon leaves all rules and addresses in place, and its successor knows them.
        host.kill_daemon()?;
        wait_ping(host, address)?;
        host.launch(&["--resume"])?;
        ensure!(ruleset(host)? == rules, "{}", ruleset(host)?);
        wait_ping(host, address)?;

        // A reboot is simulated by deleting the bridge and the nftables table. The exposed address
        // is restored and not allocated to anything else.
        host.weave(&["stop"])?.ok()?;
        netns::ip(&["-n", host.netns(), "link", "del", "weave"])?;
        host.exec(&["nft", "delete", "table", "ip", "weave"])?
            .ok()?;
        host.launch(&["--resume"])?;
        ensure!(ruleset(host)? == rules, "{}", ruleset(host)?);
        let ps = host.weave(&["ps", "weave:expose"])?.ok()?;
        ensure!(
            ps.contains(&format!(" {first}/12")) && ps.contains(given),
            "{ps}"
        );

        let (_, next) = host.attached("d")?;
        ensure!(next != first && next != address, "{next} has two owners");
        wait_ping(host, next)?;
        ensure!(
            expose(host, &[])? == [first],
            "expose returned another address"
        );
        drop(container);

        // An exposed address is restored if it was removed from the bridge while no daemon ran.
        host.kill_daemon()?;
        netns::ip(&["-n", host.netns(), "address", "del", given, "dev", "weave"])?;
        host.launch(&["--resume"])?;
        let ps = host.weave(&["ps", "weave:expose"])?.ok()?;
        ensure!(
            ps.contains(&format!(" {first}/12")) && ps.contains(given),
            "{ps}"
        );

        // A hidden address can be allocated again.
        ensure!(hide(host, &[])? == [first]);
        let other = host.container("e")?;
        let wanted = format!("{first}/12");
        ensure!(host.attach(&other, &[&wanted])? == [first]);

        // Invalid arguments are refused.
        for (args, part) in [
            (&["expose", "nonsense"][..], "'nonsense' is not an address"),
            (
                &["expose", "-h", "a.weave.local", "-h", "b.weave.local"],
                "--help",
            ),
            (&["hide", "a.weave.local"], "is not an address"),
            (&["expose", "net:10.98.0.0/24"], "out of bounds"),
        ] {
            let message = host.weave(args)?.fails_with(1)?;
            ensure!(message.contains(part), "{args:?}: {message}");
        }

        // `reset` removes the bridge and all of weave's firewall rules.
        expose(host, &[])?;
        ensure!(ruleset(host)? != before, "expose added no firewall rules");
        host.weave(&["reset"])?.ok()?;
        ensure!(ruleset(host)? == before, "{}", ruleset(host)?);
        let links = netns::ip(&["-n", host.netns(), "link", "show"])?;
        ensure!(!links.contains("weave"), "{links}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn expose_works_with_a_firewall_that_drops_forwarded_packets() {
    dual_stack().test("firewall", |lab: &Lab| {
        let (host, client) = (lab.host(1)?, lab.host(2)?);
        weave_tests::engine::need("iptables")?;
        // Docker sets the same policy.
        host.exec(&["iptables", "-P", "FORWARD", "DROP"])?.ok()?;
        host.enable_forwarding()?;
        host.launch(&[])?;

        let (container, address) = host.attached("c")?;
        let exposed = single_address(&expose(host, &[])?)?;
        wait_ping(host, address)?;
        let seen = connect_through(host, client, &container, address)?;
        ensure!(seen == both_families(exposed), "the service sees {seen:?}");

        // `reset` removes weave's iptables chains and keeps the policy.
        host.weave(&["reset"])?.ok()?;
        let left = host.exec(&["iptables", "-S"])?.ok()?;
        ensure!(
            !left.contains("WEAVE") && left.contains("-P FORWARD DROP"),
            "{left}"
        );
        Ok(())
    });
}

/// The daemon is launched with a useless `PATH`, so it cannot find `nft`.
#[test]
#[ignore = "needs root"]
fn expose_names_a_missing_program() {
    Plan::mesh(1).dual_stack().test("nonft", |lab: &Lab| {
        let host = lab.host(1)?;
        let mut command = host.command("weave-ctl")?;
        command
            .env("PATH", "/nowhere")
            .args(["launch", "--name", &host.peer_name()]);
        weave_tests::process::run(&mut command, Duration::from_secs(120))?.ok()?;

        let message = host
            .weave(&[
                "expose",
                "net:default",
                "10.33.0.1/24",
                "-h",
                "host.weave.local",
            ])?
            .fails_with(1)?;
        ensure!(
            message.contains("unable to expose: the program nft is missing")
                && message.contains("nftables"),
            "{message}"
        );

        let ps = host.weave(&["ps", "weave:expose"])?.ok()?;
        ensure!(
            !ps.contains('/'),
            "an address is exposed although the command failed: {ps}"
        );
        let left = host.page("/ip")? + &host.weave(&["status", "dns"])?.ok()?;
        ensure!(!left.contains("10.3"), "{left}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_see_client_addresses_with_no_masq_local() {
    dual_stack().test("nomasq", |lab: &Lab| {
        let (host, client) = (lab.host(1)?, lab.host(2)?);
        host.enable_forwarding()?;
        host.launch(&["--no-masq-local"])?;
        let (container, address) = host.attached("c")?;
        let exposed = single_address(&expose(host, &[])?)?;

        // Without masquerading, the container needs a default route to answer clients outside the
        // overlay.
        for gateway in both_families(exposed) {
            container
                .exec(&["ip", "route", "add", "default", "via", &gateway.to_string()])?
                .ok()?;
        }

        wait_for("the service to see the client's address", LIMIT, || {
            let seen = connect_through(host, client, &container, address)?;
            ensure!(seen == client.both_families()?, "the service sees {seen:?}");
            Ok(Some(()))
        })
    });
}
