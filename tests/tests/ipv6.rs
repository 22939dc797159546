//! IPv6 addresses of containers: those derived from IPv4 addresses, and those given explicitly.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::implied_ipv6;
use weave_tests::engine::{Engine, need};
use weave_tests::lab::{Container, Host, Lab, Options, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::proxied::ProxiedEngine;
use weave_tests::traffic::{NumberedTcpStream, bulk_tcp};

/// DNS address for the hosts' own programs.
const DNS: &str = "--dns-listen-address=127.0.0.1:53";

fn plan() -> Plan {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(Options::new().arg(DNS))
}

fn weave(host: &Host, args: &str) -> Result<String> {
    let words: Vec<&str> = args.split(' ').collect();
    host.weave(&words)?.ok()
}

/// Returns all addresses of a container in the output of `ps`.
fn listed(host: &Host, container: &Container) -> Result<Vec<String>> {
    let line = host.weave(&["ps", &container.id()])?.ok()?;
    Ok(line.split_whitespace().skip(2).map(str::to_owned).collect())
}

/// Waits until the host answers a DNS query with exactly these lines.
fn wait_answer(host: &Host, question: &str, expected: &[&str]) -> Result<()> {
    wait_for(&format!("{expected:?} for {question}"), LIMIT, || {
        let mut args = vec!["dig", "@127.0.0.1", "+short"];
        args.extend(question.split(' '));
        let text = host.exec(&args)?.ok()?;
        let mut found: Vec<&str> = text.lines().collect();
        found.sort_unstable();
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn containers_have_both_families() {
    plan().test("six", |lab: &Lab| {
        need("dig")?;
        lab.launch_all(&["--resolv-conf=/dev/null"])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (a, a4) = first.attached("a")?;
        let (b, b4) = second.attached("b")?;
        let (a6, b6) = (implied_ipv6(a4), implied_ipv6(b4));

        // Each container has a derived IPv6 address, which carries pings, fragments and TCP.
        ensure!(
            listed(first, &a)? == [format!("{a4}/12"), format!("{a6}/64")],
            "{:?}",
            listed(first, &a)?
        );
        a.wait_ping(b6)?;
        b.wait_ping(a6)?;

        let large = [
            "ping",
            "-n",
            "-c",
            "2",
            "-W",
            "5",
            "-s",
            "20000",
            &b6.to_string(),
        ];
        // A new connection may still use sleeve, which refuses long packets until it has measured
        // the path.
        wait_for("an answer to a fragmented ping", LIMIT, || {
            a.exec(&large)?.ok().map(Some)
        })?;
        bulk_tcp(a.netns(), b.netns(), b6, 20_000_000)?;
        bulk_tcp(a.netns(), b.netns(), b4, 20_000_000)?;

        // The name resolves to both addresses, and reverse lookups find the name.
        weave(first, &format!("dns-add {} -h a.weave.local", a.id()))?;
        let (text4, text6) = (a4.to_string(), a6.to_string());
        for host in [first, second] {
            wait_answer(host, "a.weave.local", &[&text4])?;
            wait_answer(host, "a.weave.local AAAA", &[&text6])?;
            wait_answer(host, &format!("-x {a6}"), &["a.weave.local."])?;
        }
        ensure!(weave(second, "dns-lookup a")? == format!("{a4}\n"));

        // Killing and restarting the daemon changes nothing.
        let stream = NumberedTcpStream::start(a.netns(), b.netns(), b6)?;
        stream.wait_more(50)?;
        second.kill_daemon()?;
        stream.wait_more(50)?;
        second.launch(&["--resume", "--resolv-conf=/dev/null"])?;
        stream.wait_more(50)?;
        stream.finish()?;
        ensure!(listed(second, &b)? == [format!("{b4}/12"), format!("{b6}/64")]);
        wait_answer(second, "a.weave.local AAAA", &[&text6])?;

        // Detaching the IPv4 address also removes the IPv6 address derived from it.
        first.detach(&a, &[])?;
        ensure!(!a.exec(&["ip", "link", "show", "ethwe"])?.success());
        wait_answer(second, "a.weave.local AAAA", &[])?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_is_off_until_it_is_asked_for_and_then_stays() {
    Plan::mesh(1)
        .options(Options::new().arg(DNS))
        .test("sixoptin", |lab: &Lab| {
            let host = lab.host(1)?;
            host.launch(&[])?;
            let (a, a4) = host.attached("a")?;
            weave(host, &format!("dns-add {} -h a.weave.local", a.id()))?;
            let a6 = implied_ipv6(a4).to_string();

            let expect = |ipv6: &[&str]| {
                wait_answer(host, "a.weave.local", &[&a4.to_string()])?;
                wait_answer(host, "a.weave.local AAAA", ipv6)?;
                wait_for("the addresses", LIMIT, || {
                    Ok((listed(host, &a)?.len() == 1 + ipv6.len()).then_some(()))
                })
            };
            let relaunch = |args: &[&str]| weave(host, "stop").and_then(|_| host.launch(args));

            expect(&[])?;
            weave(host, "options set --ipv6")?;
            expect(&[&a6])?;
            relaunch(&[])?;
            expect(&[&a6])?;

            // If the saved options are lost, the bridge tells the prefix.
            host.sh("rm $WEAVE_RUN_DIR/weave-options.json $WEAVE_DATA_DIR/weave-options.json")?;
            relaunch(&[])?;
            expect(&[&a6])?;

            relaunch(&["--ipv6=false"])?;
            expect(&[])?;
            relaunch(&[])?;
            expect(&[])
        });
}

#[test]
#[ignore = "needs root"]
fn a_name_has_an_aaaa_record_only_while_its_container_has_the_address() {
    plan().test("sixtrue", |lab: &Lab| {
        lab.launch_all(&["--resolv-conf=/dev/null"])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);

        let (a, a4) = first.attached("a")?;
        let a6 = implied_ipv6(a4).to_string();
        weave(first, &format!("dns-add {} -h a.weave.local", a.id()))?;
        weave(first, "dns-add 10.32.7.7 -h elsewhere.weave.local")?;

        wait_answer(second, "elsewhere.weave.local", &["10.32.7.7"])?;
        wait_answer(second, "elsewhere.weave.local AAAA", &[])?;
        for (change, expected) in [("del", &[][..]), ("add", &[a6.as_str()])] {
            a.exec(&["ip", "address", change, &format!("{a6}/64"), "dev", "ethwe"])?
                .ok()?;
            for host in [first, second] {
                wait_answer(host, "a.weave.local AAAA", expected)?;
                wait_answer(host, &format!("-x {a4}"), &["a.weave.local."])?;
            }
        }

        let page = weave(second, "status dns")?;
        ensure!(page.lines().count() == 2, "{page}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_prefix_that_overlaps_a_route_is_reported() {
    Plan::mesh(1).dual_stack().test("sixroute", |lab: &Lab| {
        let host = lab.host(1)?;
        host.exec(&["ip", "route", "add", "fd77:6561:7665::/120", "dev", "eth0"])?
            .ok()?;

        let launched = host.weave(&["launch", "--no-restart", "--ipv6"])?;
        ensure!(launched.success(), "{launched}");
        for text in [launched.stderr, host.weave(&["doctor"])?.stdout] {
            ensure!(
                text.contains("fd77:6561:7665::/120") && text.contains("--ipalloc-range6"),
                "{text}"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_get_ipv6_when_the_mtu_allows_it() {
    Plan::mesh(1).dual_stack().test("sixmtu", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--mtu=1200"])?;
        // IPv6 needs an MTU of at least 1280, so these containers get their IPv6 addresses only
        // after the restart.
        let ((a, _), (_, b4)) = (host.attached("a")?, host.attached("b")?);
        weave(host, "stop")?;
        host.launch(&["--mtu=1400"])?;
        a.wait_ping(implied_ipv6(b4))
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_reach_containers_of_both_families() {
    plan().test("sixhost", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (a, a4) = second.attached("a")?;

        // `expose` also gives the host the derived IPv6 address, and adds a masquerading rule for
        // the prefix.
        let exposed: Ipv4Addr = weave(first, "expose")?.trim().parse()?;
        a.wait_ping(implied_ipv6(exposed))?;
        first
            .exec(&[
                "ping",
                "-n",
                "-c",
                "1",
                "-W",
                "60",
                &implied_ipv6(a4).to_string(),
            ])?
            .ok()?;

        let rules = first
            .exec(&["nft", "list", "table", "ip6", "weave"])?
            .ok()?;
        ensure!(
            rules.contains("fd77:6561:7665::/64") && rules.contains("masquerade"),
            "{rules}"
        );

        let listed = weave(first, "ps weave:expose")?;
        ensure!(
            listed
                .trim_end()
                .ends_with(&format!("{exposed}/12 {}/64", implied_ipv6(exposed))),
            "{listed}"
        );

        // The daemon restores the address after its deletion.
        let cidr = format!("{}/64", implied_ipv6(exposed));
        netns::ip(&["-n", first.netns(), "address", "del", &cidr, "dev", "weave"])?;
        wait_for("the address of the bridge", LIMIT, || {
            Ok(weave(first, "ps weave:expose")?
                .contains(&cidr)
                .then_some(()))
        })?;
        a.wait_ping(implied_ipv6(exposed))?;

        // An explicit IPv6 address can be exposed, too. `hide` removes the addresses and their
        // rules.
        weave(first, "expose fd00:9::1/64")?;
        ensure!(weave(first, "ps weave:expose")?.contains("fd00:9::1/64"));
        weave(first, "hide fd00:9::1/64")?;
        weave(first, "hide")?;
        let listed = weave(first, "ps weave:expose")?;
        ensure!(!listed.contains("::"), "{listed}");
        let rules = first.sh("nft list table ip6 weave")?;
        ensure!(
            !rules.contains("fd77") && rules.contains("iifname \"weave\" drop"),
            "{rules}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_can_have_explicit_ipv6_addresses() {
    plan().test("sixhand", |lab: &Lab| {
        need("dig")?;
        lab.launch_all(&["--resolv-conf=/dev/null"])?;
        lab.grant_all("fd00:1::/64")?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (a, b) = (first.container("a")?, second.container("b")?);

        // Containers reach each other at explicit addresses, with or without an IPv4 address beside
        // them.
        let printed = weave(
            first,
            &format!("attach 10.2.1.1/24 fd00:1::5/64 {}", a.id()),
        )?;
        ensure!(printed == "10.2.1.1 fd00:1::5\n", "{printed}");
        weave(second, &format!("attach ip:fd00:1::6/64 {}", b.id()))?;
        ensure!(listed(first, &a)? == ["10.2.1.1/24", "fd00:1::5/64"]);
        let (a6, b6): (Ipv6Addr, Ipv6Addr) = ("fd00:1::5".parse()?, "fd00:1::6".parse()?);
        a.wait_ping(b6)?;
        b.wait_ping(a6)?;

        // Names with such addresses are known on all hosts.
        weave(
            first,
            &format!("dns-add fd00:1::5 {} -h a.weave.local", a.id()),
        )?;
        for host in [first, second] {
            wait_answer(host, "a.weave.local AAAA", &["fd00:1::5"])?;
            wait_answer(host, "a.weave.local", &[])?;
            wait_answer(host, "-x fd00:1::5", &["a.weave.local."])?;
        }

        ensure!(weave(second, "dns-lookup a")? == "fd00:1::5\n");
        weave(first, &format!("dns-remove fd00:1::5 {}", a.id()))?;
        wait_answer(second, "a.weave.local AAAA", &[])?;

        // An address derived from an IPv4 address is refused, because it may belong to another
        // container.
        let refused = first
            .weave(&["attach", "fd77:6561:7665::5/64", &a.id()])?
            .fails_with(1)?;
        ensure!(
            refused.contains("belongs to the IPv4 address 10.32.0.5"),
            "{refused}"
        );

        // Addresses are detached one by one. The interface is deleted with the last.
        let detached = weave(first, &format!("detach fd00:1::5/64 {}", a.id()))?;
        ensure!(detached == "fd00:1::5\n" && listed(first, &a)? == ["10.2.1.1/24"]);
        weave(first, &format!("detach 10.2.1.1/24 {}", a.id()))?;
        ensure!(!a.exec(&["ip", "link", "show", "ethwe"])?.success());
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_new_ipv6_prefix_applies_to_attached_containers() {
    Plan::mesh(1).dual_stack().test("sixprefix", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--ipalloc-range6=none"])?;
        let (a, address) = host.attached("a")?;
        ensure!(listed(host, &a)? == [format!("{address}/12")]);

        // Each launch with another prefix replaces the container's IPv6 address; `none` removes it.
        for (prefix, expected) in [
            (
                "--ipalloc-range6=fd00:7::/64",
                format!(" fd00:7::{}/64", address.octets()[3]),
            ),
            (
                "--ipalloc-range6=fd00:8::/80",
                format!(" fd00:8::{}/80", address.octets()[3]),
            ),
            ("--ipalloc-range6=none", String::new()),
        ] {
            weave(host, "stop")?;
            host.launch(&[prefix])?;
            let expected = format!("{address}/12{expected}");
            wait_for(&expected, LIMIT, || {
                let found = listed(host, &a)?.join(" ");
                ensure!(found == expected, "{found}");
                Ok(Some(()))
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn docker_containers_have_both_families() {
    Plan::mesh(1).dual_stack().test("sixdocker", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        world.launch(&["--rewrite-inspect"])?;

        // A container that is started through the proxy gets a derived IPv6 address.
        let shown = world.run(&[], &["ip", "-6", "-o", "address", "show", "dev", "ethwe"])?;
        ensure!(shown.contains("fd77:6561:7665::"), "{shown}");

        // `WEAVE_CIDR` may mix both families. IPv6 addresses appear in `ps`, `docker inspect` and
        // /etc/hosts.
        world.run_detached(
            "c1",
            &["--env=WEAVE_CIDR=10.2.1.3/24 fd00:1::3/64 net:default"],
        )?;
        let line = world.engine.weave(&["ps", "c1"])?.ok()?;
        ensure!(
            line.contains(" fd00:1::3/64") && line.contains(" fd77:6561:7665::"),
            "{line}"
        );
        let output = world.inspect("c1", "{{.NetworkSettings.GlobalIPv6Address}}")?;
        ensure!(line.contains(&format!(" {output}/64")), "{output}: {line}");

        let hosts = world
            .docker(&["exec", "c1", "busybox", "cat", "/etc/hosts"])?
            .ok()?;
        ensure!(hosts.contains("fd00:1::3"), "{hosts}");

        // The explicit address survives a restart of the container.
        world.docker(&["restart", "--time", "0", "c1"])?.ok()?;
        let again = world.engine.weave(&["ps", "c1"])?.ok()?;
        ensure!(again.contains(" fd00:1::3/64"), "{again}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_that_has_turned_ipv6_off_gets_none() {
    Plan::mesh(1).dual_stack().test("sixnone", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        for network in ["shop", "weave", "bridge"] {
            let name = format!("on-{network}");
            let off = "--sysctl=net.ipv6.conf.all.disable_ipv6=1";
            let hostname = format!("--hostname={name}.weave.local");
            engine.run_with("box", &["--net", network, "--name", &name, &hostname, off])?;
            if network == "bridge" {
                engine.attach(&name)?;
            }

            // The name is the last thing that a container gets.
            wait_for(&format!("{name} without an AAAA record"), LIMIT, || {
                let page = weave(engine.host(), "status dns")?;
                ensure!(page.contains(&name) && !page.contains("fd77"), "{page}");
                Ok(Some(()))
            })?;
            let addresses = engine.sh(&format!("docker exec {name} ip -o address"))?;
            ensure!(!addresses.contains("inet6"), "{addresses}");
        }

        // A new range renumbers the running containers before the daemon is ready.
        engine.run("ordinary", "weave")?;
        engine.sh("weave-ctl options set --ipv6=false && weave-ctl options set --ipv6=true")?;
        for name in ["ordinary", "on-shop", "on-weave", "on-bridge"] {
            let addresses = engine.sh(&format!("docker exec {name} ip -o address"))?;
            let has_ipv6 = addresses.contains("inet6 fd");
            ensure!(has_ipv6 == (name == "ordinary"), "{name}: {addresses}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn docker_containers_lose_their_aaaa_records_with_their_addresses() {
    Plan::mesh(1).dual_stack().test("sixoff", |lab: &Lab| {
        let (host, world) = (lab.host(1)?, ProxiedEngine::start(lab.host(1)?)?);
        world.launch(&[])?;
        world.run_detached("proxied", &[])?;
        world
            .engine
            .run_with("box", &["--net=weave", "--name=networked"])?;

        let names = || {
            let page = weave(host, "status dns")?;
            ensure!(
                page.contains("proxied") && page.contains("networked"),
                "{page}"
            );
            Ok(Some(page))
        };
        wait_for("both names", LIMIT, names)?;

        world
            .engine
            .weave(&["options", "set", "--ipv6=false"])?
            .ok()?;
        // Containers that ran before are set up first, so their names are complete when a new one
        // has its own.
        world
            .engine
            .run_with("box", &["--net=weave", "--name=later"])?;

        let page = wait_for("all names", LIMIT, || {
            Ok(names()?.filter(|page| page.contains("later")))
        })?;
        ensure!(!page.contains("fd77"), "{page}");
        Ok(())
    });
}

/// Returns the IPv6 address that Docker reports for a container in a network.
fn ipv6_address(engine: &Engine, name: &str, network: &str) -> Result<Ipv6Addr> {
    let format =
        format!("{{{{(index .NetworkSettings.Networks \"{network}\").GlobalIPv6Address}}}}");
    let output = engine
        .docker(&["inspect", "--format", &format, name])?
        .ok()?;
    output
        .trim()
        .parse()
        .with_context(|| format!("inspect printed {output:?}"))
}

#[test]
#[ignore = "needs root"]
fn docker_networks_have_both_families() {
    plan().underlay(Underlay::Both).test("sixplugin", |lab: &Lab| {
        let (engine1, engine2) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        engine1.launch(&["--no-discovery"])?;
        engine2.launch(&[&lab.host(1)?.address().to_string()])?;

        // Containers in the default network reach each other over IPv6.
        engine1.run_with("box", &["--net=weave", "--name=first"])?;
        engine2.run_with("box", &["--net=weave", "--name=second"])?;
        engine1.wait_ping("first", ipv6_address(&engine2, "second", "weave")?)?;

        // A network with IPv6 addresses of its own, on both hosts.
        lab.grant_all("fd00:2::/64")?;
        for engine in [&engine1, &engine2] {
            let create = "network create --driver weavemesh --ipam-driver weavemesh --subnet 10.32.0.0/12 \
                 --ipv6 --subnet fd00:2::/64 six";
            engine.docker(&create.split(' ').collect::<Vec<_>>())?.ok()?;
        }

        engine1.run_with("box", &["--net=six", "--name=third"])?;
        engine2.run_with("box", &["--net=six", "--name=fourth", "--ip6=fd00:2::77"])?;
        let (c, d) = (ipv6_address(&engine1, "third", "six")?, ipv6_address(&engine2, "fourth", "six")?);
        ensure!(d == "fd00:2::77".parse::<Ipv6Addr>()?, "{d}");
        ensure!(c.segments()[..2] == [0xfd00, 2], "{c}");
        engine1.wait_ping("third", d)?;
        engine2.wait_ping("fourth", c)?;

        // The same containers, with IPv6 between the hosts.
        engine2.weave(&["stop"])?.ok()?;
        engine2.launch(&["--no-discovery", &lab.host(1)?.ipv6()?.to_string()])?;
        lab.host(1)?
            .wait_connection_to(lab.host(2)?, &["[2001:db8::2]", "established"])?;
        engine1.wait_ping("third", d)?;
        let format = "{{.NetworkSettings.Networks.weave.IPAddress}}";
        let ipv4 = engine2.docker(&["inspect", "--format", format, "second"])?.ok()?;
        engine1.wait_ping("first", ipv4.trim().parse::<Ipv4Addr>()?)
    });
}
