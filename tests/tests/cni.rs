//! The CNI plugin: results of each version, addresses, failures, a stopped daemon, GC, concurrent
//! calls.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::endpoints::both_families;
use weave_tests::lab::{Container, Lab, Plan, netns};
use weave_tests::pod_churn;
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::runtime::{Runtime, address, at_once, config};

const VERSIONS: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];

fn addresses_of(container: &Container, ifname: &str) -> Result<Vec<String>> {
    let text = container
        .exec(&["ip", "-4", "-o", "address", "show", "dev", ifname])?
        .ok()?;
    Ok(text
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3).map(str::to_owned))
        .collect())
}

#[test]
#[ignore = "needs root"]
fn results_have_the_form_of_their_version() {
    Plan::mesh(1)
        .dual_stack()
        .test("cni-versions", |lab: &Lab| {
            let host = lab.host(1)?;
            host.launch(&["--ipalloc-range", "10.40.0.0/16"])?;
            let runtime = Runtime::new(host)?;

            // VERSION lists all supported versions.
            let printed = runtime
                .run("weave-net", &[("CNI_COMMAND", "VERSION")], &json!({}))?
                .ok()?;
            ensure!(printed["supportedVersions"] == json!(VERSIONS), "{printed}");

            // ADD, CHECK and DEL work in each version. Results before 0.3.0 have `ip4` and `ip6`
            // instead of `ips`.
            let container = host.container("c")?;
            for version in VERSIONS {
                let mut config = config(version);
                let result = runtime.call("ADD", &container, "eth0", &config)?.ok()?;
                ensure!(result["cniVersion"] == version, "{result}");

                // The bridge has the first address.
                let (ip, gateway) = if version < "0.3.0" {
                    (&result["ip4"]["ip"], &result["ip4"]["gateway"])
                } else {
                    (&result["ips"][0]["address"], &result["ips"][0]["gateway"])
                };
                ensure!(ip == "10.40.0.2/16" && gateway == "10.40.0.1", "{result}");
                ensure!(addresses_of(&container, "eth0")? == ["10.40.0.2/16"]);
                let routes = container.exec(&["ip", "route"])?.ok()?;
                ensure!(
                    routes.contains("default via 10.40.0.1 dev eth0"),
                    "{routes}"
                );

                let ipv6 = if version < "0.3.0" {
                    &result["ip6"]["ip"]
                } else {
                    &result["ips"][1]["address"]
                };
                ensure!(ipv6 == "fd77:6561:7665::2/64", "{result}");
                let routes = container.exec(&["ip", "-6", "route"])?.ok()?;
                ensure!(
                    routes.contains("default via fd77:6561:7665::1 dev eth0"),
                    "{routes}"
                );

                if version > "0.3.0" {
                    // Interface 0 is the host's end of the veth pair, interface 1 the container's.
                    let inside = &result["interfaces"][1];
                    let link = container
                        .exec(&["ip", "-o", "link", "show", "eth0"])?
                        .ok()?;
                    let mac = inside["mac"].as_str().context("no MAC address")?;
                    ensure!(
                        inside["name"] == "eth0" && link.contains(mac),
                        "{result} {link}"
                    );
                    ensure!(result["ips"][0]["interface"] == 1, "{result}");
                }

                // CHECK exists since version 0.4.0. It detects a missing route and a missing
                // address.
                let check = runtime.call(
                    "CHECK",
                    &container,
                    "eth0",
                    &set_and_clone(&mut config, "prevResult", result),
                )?;
                if version < "0.4.0" {
                    check.error()?;
                } else {
                    check.ok()?;
                    container
                        .exec(&["ip", "route", "delete", "default"])?
                        .ok()?;
                    let (_, why) = runtime
                        .call("CHECK", &container, "eth0", &config)?
                        .error()?;
                    ensure!(why.contains("has lost its route to 0.0.0.0/0"), "{why}");
                    container
                        .exec(&["ip", "address", "flush", "dev", "eth0"])?
                        .ok()?;
                    let (_, why) = runtime
                        .call("CHECK", &container, "eth0", &config)?
                        .error()?;
                    ensure!(why.contains("has lost its address 10.40.0.2/16"), "{why}");
                }

                runtime.call("DEL", &container, "eth0", &config)?.ok()?;
                ensure!(runtime.ports()? == 0, "the interface is still there");
            }

            // An unknown version fails with CNI error 1, "incompatible CNI version".
            let (code, _) = runtime
                .call("ADD", &container, "eth0", &config("7.0.0"))?
                .error()?;
            ensure!(code == 1, "{code}");

            // STATUS answers "not available" if the daemon needs more than a second, so the call is
            // repeated.
            wait_for("the status", LIMIT, || {
                let status =
                    runtime.run("weave-net", &[("CNI_COMMAND", "STATUS")], &config("1.1.0"))?;
                status.ok().map(|_| Some(()))
            })
        });
}

/// Sets a key in `config` itself, and returns a copy of the changed configuration.
fn set_and_clone(config: &mut Value, key: &str, value: Value) -> Value {
    config[key] = value;
    config.clone()
}

/// Opens a non-blocking UDP socket at port 7 of a container, for both address families.
fn open_socket(container: &Container) -> Result<UdpSocket> {
    netns::inside(container.netns(), || {
        let socket = UdpSocket::bind(("::", 7))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    })
}

/// A single UDP datagram, sent as soon as ADD returns and never repeated, must arrive and be
/// answered.
#[test]
#[ignore = "needs root"]
fn the_first_packet_reaches_another_host() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("cni-first-packet", |lab: &Lab| {
            lab.launch_all(&[])?;
            let (here, there) = (Runtime::new(lab.host(1)?)?, Runtime::new(lab.host(2)?)?);
            let (target, target_address) = there.attached("target")?;
            let (first, _) = here.attached("first")?;
            first.wait_ping(target_address)?;
            for host in lab.hosts() {
                host.wait_connections(1, "established unencrypted fastdp")?;
            }

            let server = open_socket(&target)?;
            // Each container reuses the addresses of the previous one with a new MAC address, so
            // the target's neighbour cache is stale.
            for (n, to) in both_families(target_address)
                .repeat(4)
                .into_iter()
                .enumerate()
            {
                let container = lab.host(1)?.container(&format!("c{n}"))?;
                let client = open_socket(&container)?;
                here.call("ADD", &container, "eth0", &config("1.0.0"))?
                    .ok()?;
                client.send_to(b"first", (to, 7))?;

                let receive = |socket: &UdpSocket, what: &str| {
                    wait_for(&format!("{what} between c{n} and {to}"), LIMIT, || {
                        Ok(Some(socket.recv_from(&mut [0; 8])?.1))
                    })
                };
                server.send_to(b"answer", receive(&server, "the first packet")?)?;
                receive(&client, "the first answer")?;
                here.call("DEL", &container, "eth0", &config("1.0.0"))?
                    .ok()?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_configuration_selects_addresses_subnets_and_interfaces() {
    Plan::mesh(1).test("cni-choice", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[
            "--ipalloc-range",
            "10.40.0.0/16",
            "--ipalloc-default-subnet",
            "10.40.1.0/24",
        ])?;
        let runtime = Runtime::new(host)?;
        let container = host.container("c")?;

        // The runtime can choose the IP address and the MAC address.
        let mut chosen = config("1.0.0");
        chosen["runtimeConfig"] = json!({"ips": ["10.40.1.77"], "mac": "02:00:00:00:00:77"});
        let result = runtime.call("ADD", &container, "eth0", &chosen)?.ok()?;
        ensure!(result["ips"][0]["address"] == "10.40.1.77/24", "{result}");
        ensure!(
            result["interfaces"][1]["mac"] == "02:00:00:00:00:77",
            "{result}"
        );

        // No other container gets this address.
        let other = host.container("d")?;
        let (_, why) = runtime.call("ADD", &other, "eth0", &chosen)?.error()?;
        ensure!(why.contains("already owned"), "{why}");

        // A second interface can have another subnet and its own routes. Deleting it leaves the
        // first one intact.
        let mut second = config("1.0.0");
        second["name"] = "red".into();
        second["ipam"] = json!({
            "subnet": "10.40.2.0/24",
            "gateway": "10.40.2.9",
            "routes": [{"dst": "10.50.0.0/16"}, {"dst": "10.60.0.0/16", "gw": "10.40.2.8"}],
        });
        let result = runtime.call("ADD", &container, "net1", &second)?.ok()?;
        ensure!(result["ips"][0]["address"] == "10.40.2.1/24", "{result}");
        let routes = container.exec(&["ip", "route"])?.ok()?;
        for expected in [
            "default via 10.40.1.1 dev eth0",
            "10.50.0.0/16 via 10.40.2.9 dev net1",
            "10.60.0.0/16 via 10.40.2.8 dev net1",
        ] {
            ensure!(routes.contains(expected), "no {expected} in {routes}");
        }
        runtime.call("DEL", &container, "net1", &second)?.ok()?;
        ensure!(addresses_of(&container, "eth0")? == ["10.40.1.77/24"]);

        // `weave-ipam` only allocates an address, for a third-party plugin. It does not open the
        // network namespace.
        let variables = [
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "x"),
            ("CNI_NETNS", "/run/netns/none"),
            ("CNI_IFNAME", "eth0"),
        ];
        let result = runtime
            .run("weave-ipam", &variables, &config("1.0.0"))?
            .ok()?;
        ensure!(
            result["ips"][0]["address"] == "10.40.1.2/24" && result["interfaces"] == Value::Null,
            "{result}"
        );
        let variables =
            variables.map(|(name, value)| (name, if value == "ADD" { "DEL" } else { value }));
        runtime
            .run("weave-ipam", &variables, &config("1.0.0"))?
            .ok()?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn failures_leave_nothing_behind() {
    Plan::mesh(1).test("cni-failures", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let runtime = Runtime::new(host)?;
        let (first, first_address) = runtime.attached("first")?;
        let container = host.container("c")?;

        // An ADD that fails in its last step removes the interface again. The kernel refuses the
        // route, because its gateway is unreachable.
        let mut late = config("1.0.0");
        late["ipam"] = json!({"routes": [{"dst": "10.99.0.0/16", "gw": "192.0.2.1"}]});
        let (_, why) = runtime.call("ADD", &container, "eth0", &late)?.error()?;
        ensure!(why.contains("10.99.0.0/16"), "{why}");
        ensure!(
            runtime.ports()? == 1 && !container.exec(&["ip", "link", "show", "eth0"])?.success()
        );

        // The address of the failed ADD was released, so the next ADD gets it.
        let result = runtime
            .call("ADD", &container, "eth0", &config("1.0.0"))?
            .ok()?;
        let next = Ipv4Addr::from(u32::from(first_address) + 1);
        ensure!(
            address(&result)? == next,
            "{result}: the address of the failed request is lost"
        );

        // A repeated ADD fails and leaves the interface unchanged.
        let (_, why) = runtime
            .call("ADD", &container, "eth0", &config("1.0.0"))?
            .error()?;
        ensure!(why.contains("already has the interface eth0"), "{why}");
        ensure!(
            addresses_of(&container, "eth0")?.len() == 1,
            "the second request has changed the interface"
        );

        // ADD fails if another program has created an interface with that name.
        first
            .exec(&[
                "ip", "link", "add", "net1", "type", "veth", "peer", "name", "net2",
            ])?
            .ok()?;
        runtime
            .call("ADD", &first, "net1", &config("1.0.0"))?
            .error()?;

        // DEL releases the address after the network namespace is gone, and may be repeated.
        netns::ip(&["netns", "delete", container.netns()])?;
        for _ in 0..2 {
            runtime
                .call("DEL", &container, "eth0", &config("1.0.0"))?
                .ok()?;
        }
        let (_, again) = runtime.attached("again")?;
        ensure!(again == next, "{again}");

        // ADD refuses the host's own network namespace.
        let host_namespace = [
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "x"),
            ("CNI_NETNS", "/proc/self/ns/net"),
            ("CNI_IFNAME", "eth0"),
        ];
        let (_, why) = runtime
            .run("weave-net", &host_namespace, &config("1.0.0"))?
            .error()?;
        ensure!(
            why.contains("can not specify host network namespace"),
            "{why}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn cni_requests_are_refused_or_saved_without_a_daemon() {
    Plan::mesh(1).test("cni-away", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let runtime = Runtime::new(host)?;
        let (gone, gone_address) = runtime.attached("gone")?;
        let (stays, stays_address) = runtime.attached("stays")?;
        host.kill_daemon()?;

        // STATUS fails with CNI error 50, "not available", and ADD with error 11, "try again
        // later".
        let (code, _) = runtime
            .run("weave-net", &[("CNI_COMMAND", "STATUS")], &config("1.1.0"))?
            .error()?;
        ensure!(code == 50, "{code}");
        let new = host.container("new")?;
        let (code, _) = runtime
            .call("ADD", &new, "eth0", &config("1.0.0"))?
            .error()?;
        ensure!(code == 11, "{code}");

        // DEL succeeds and is saved for the next daemon, only once even if it is repeated.
        netns::ip(&["netns", "delete", gone.netns()])?;
        for _ in 0..2 {
            runtime.call("DEL", &gone, "eth0", &config("1.0.0"))?.ok()?;
        }
        ensure!(
            runtime.saved_requests()?.len() == 1,
            "{:?}",
            runtime.saved_requests()?
        );

        // The next daemon processes the saved DEL, so the address is free again.
        host.launch(&[])?;
        let result = runtime.call("ADD", &new, "eth0", &config("1.0.0"))?.ok()?;
        ensure!(
            address(&result)? == gone_address,
            "{result}: {gone_address} was not released"
        );
        ensure!(
            runtime.saved_requests()?.is_empty(),
            "{:?}",
            runtime.saved_requests()?
        );
        stays.wait_ping(gone_address)?;
        new.wait_ping(stays_address)
    });
}

#[test]
#[ignore = "needs root"]
fn garbage_is_collected_in_its_own_network_only() {
    Plan::mesh(1).test("cni-gc", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let runtime = Runtime::new(host)?;
        let (keep, _) = runtime.attached("keep")?;
        let (lost, lost_address) = runtime.attached("lost")?;
        let mut other = config("1.1.0");
        other["name"] = "other".into();
        let container = host.container("other")?;
        runtime.call("ADD", &container, "eth0", &other)?.ok()?;
        let (attached, _) = host.attached("by-hand")?;

        let collect = |config: &Value| runtime.run("weave-net", &[("CNI_COMMAND", "GC")], config);

        // Without a list of valid attachments, GC releases only containers whose interface has
        // vanished. `keep`, `lost` and `other` remain.
        let (vanished, _) = runtime.attached("vanished")?;
        netns::destroy(vanished.netns())?;
        wait_for("the interface to vanish", LIMIT, || {
            Ok((runtime.ports()? == 4).then_some(()))
        })?;
        collect(&config("1.1.0"))?.ok()?;
        ensure!(runtime.attachments()? == 3);

        // With a list, GC removes the unlisted attachments of this network, but not those of
        // another network or of `weave attach`.
        let mut valid = config("1.1.0");
        valid["cni.dev/valid-attachments"] =
            json!([{"containerID": keep.netns(), "ifname": "eth0"}]);
        // libcni sends the list under both of its names.
        valid["cni.dev/attachments"] = valid["cni.dev/valid-attachments"].clone();
        collect(&valid)?.ok()?;
        ensure!(
            !lost.exec(&["ip", "link", "show", "eth0"])?.success(),
            "the interface is still there"
        );
        for (container, ifname) in [(&keep, "eth0"), (&container, "eth0"), (&attached, "ethwe")] {
            ensure!(
                addresses_of(container, ifname)?.len() == 1,
                "{}",
                container.netns()
            );
        }
        let (_, next) = runtime.attached("next")?;
        ensure!(next == lost_address, "{next}");

        // Go writes an empty list as `null`. GC then removes all attachments of this network; only
        // `other` remains.
        collect(&set_and_clone(
            &mut config("1.1.0"),
            "cni.dev/valid-attachments",
            Value::Null,
        ))?
        .ok()?;
        ensure!(runtime.attachments()? == 1);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn killing_the_daemon_while_containers_start_leaks_nothing() {
    Plan::mesh(1).test("cni-killed", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let runtime = Runtime::new(host)?;
        let containers = pod_churn::create(host, 30)?;
        let call = |command, container: &Container| {
            runtime.call(command, container, "eth0", &config("1.0.0"))
        };
        let daemon = *host.daemon_pids().first().context("no daemon")?;

        // The daemon is killed as soon as the first of 30 concurrent ADD calls returns.
        let answers = at_once(&containers, |container| {
            let answer = call("ADD", container);
            weave_tests::process::signal(daemon, libc::SIGKILL);
            answer
        })?;
        wait_for("the end of the daemon", LIMIT, || {
            Ok(host.daemon_pids().is_empty().then_some(()))
        })?;

        // A runtime sends DEL after a failed ADD, and tries again later.
        let failed = containers
            .iter()
            .zip(answers)
            .filter(|(_, answer)| !answer.success);
        let failed: Vec<Container> = failed.map(|(container, _)| container.clone()).collect();
        at_once(&failed, |container| call("DEL", container)?.ok())?;
        host.launch(&[])?;
        at_once(&failed, |container| call("ADD", container)?.ok())?;

        // Each container has an address of its own, and nothing remains after DEL.
        let addresses: BTreeSet<_> =
            at_once(&containers, |container| addresses_of(container, "eth0"))?
                .into_iter()
                .flatten()
                .collect();
        ensure!(
            addresses.len() == 30 && runtime.attachments()? == 30,
            "{addresses:?}"
        );
        at_once(&containers, |container| call("DEL", container)?.ok())?;
        runtime.check_empty()
    });
}

#[test]
#[ignore = "needs root"]
fn fifty_containers_at_once_leave_nothing_behind() {
    Plan::mesh(1).test("cni-fifty", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        // `cargo xtask bench cni` does the same with 500.
        pod_churn::check_leaks(&Runtime::new(host)?, 1).map(drop)
    });
}
