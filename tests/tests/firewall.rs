//! Containers behind typical firewalls: unicast, multicast, broadcast and DNS work on one host and
//! between two, also after the rules were flushed or reloaded.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{both_families, implied_ipv6};
use weave_tests::engine::{Engine, GATEWAY, need};
use weave_tests::lab::firewalld::Firewalld;
use weave_tests::lab::{Container, Host, Lab, Options, Plan, Underlay, host_firewall, netns};
use weave_tests::process::{LIMIT, run, wait_for};

const PORT: u16 = 5997;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 9, 9, 9);
/// Broadcast address of the default subnet.
const BROADCAST: Ipv4Addr = Ipv4Addr::new(10, 47, 255, 255);
const NAME: &str = "a.weave.local";

/// Returns all firewall rules of the host, without packet counts.
fn rules(host: &Host) -> Result<String> {
    let legacy = "for p in iptables-legacy ip6tables-legacy; do $p -S; done";
    host.sh(&format!("nft -s list ruleset; {legacy}"))
}

/// Container that receives UDP packets.
struct UdpReceiver {
    container: Container,
    address: Ipv4Addr,
    socket: UdpSocket,
}

impl UdpReceiver {
    fn new(host: &Host, name: &str) -> Result<Self> {
        let (container, address) = host.attached(name)?;
        let socket = netns::inside(container.netns(), || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
            socket.join_multicast_v4(&GROUP, &address)?;
            socket.set_broadcast(true)?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            Ok(socket)
        })?;

        Ok(Self {
            container,
            address,
            socket,
        })
    }

    /// Sends UDP packets to `target` until each receiver in `by` has received one.
    fn wait_received(&self, target: Ipv4Addr, by: &[&Self], text: &str) -> Result<()> {
        for receiver in by {
            wait_for(
                &format!("{text} to {target} at {}", receiver.address),
                LIMIT,
                || {
                    self.socket.send_to(text.as_bytes(), (target, PORT))?;
                    let mut received = [0; 100];
                    let received = receiver
                        .socket
                        .recv(&mut received)
                        .map(|len| received.get(..len) == Some(text.as_bytes()));
                    Ok(received.unwrap_or_default().then_some(()))
                },
            )?;
        }

        Ok(())
    }
}

/// Two containers on the first host and one on the second, all attached to weave. Another container
/// on the first host is connected only to Docker's bridge.
struct FirewalledContainers {
    receivers: [UdpReceiver; 3],
    /// Address of the first host in the weave network.
    exposed: String,
    docker: Container,
}

impl FirewalledContainers {
    fn launch(lab: &Lab) -> Result<Self> {
        need("dig")?;
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        Engine::make_bridge(host)?;

        let docker = host.container("d")?;
        let (here, there) = (host.netns(), docker.netns());
        for (netns, words) in [
            (
                here,
                format!("link add vethd type veth peer name eth0 netns {there}"),
            ),
            (here, "link set vethd master docker0 up".to_owned()),
            (there, "address add 172.17.0.2/16 dev eth0".to_owned()),
            (there, "link set eth0 up".to_owned()),
        ] {
            let words = words.split(' ');
            netns::ip(&["-n", netns].into_iter().chain(words).collect::<Vec<_>>())?;
        }

        host.launch(&[])?;
        other.launch(&[&host.address().to_string()])?;
        let receivers = [
            UdpReceiver::new(host, "a")?,
            UdpReceiver::new(host, "b")?,
            UdpReceiver::new(other, "c")?,
        ];

        host.weave(&["dns-add", &receivers[0].container.id(), "-h", NAME])?
            .ok()?;
        let exposed = host.weave(&["expose", "--route"])?.ok()?.trim().to_owned();

        Ok(Self {
            receivers,
            exposed,
            docker,
        })
    }

    /// Checks that containers reach each other by unicast, multicast and broadcast, and can resolve
    /// names.
    fn check(&self, when: &str) -> Result<()> {
        self.check_delivery(when)
            .and_then(|()| self.check_dns())
            .with_context(|| when.to_owned())
    }

    fn check_delivery(&self, text: &str) -> Result<()> {
        let [sender, near, far] = &self.receivers;
        for receiver in [near, far] {
            // Without a neighbour entry, the first packet passes the bridge instead of the fast
            // path.
            netns::ip(&[
                "-n",
                sender.container.netns(),
                "neighbour",
                "flush",
                "dev",
                "ethwe",
            ])?;
            sender.container.wait_ping(receiver.address)?;
            sender.container.wait_ping(implied_ipv6(receiver.address))?;
            sender.wait_received(receiver.address, &[receiver], text)?;
        }

        sender.wait_received(GROUP, &[near, far], text)?;
        sender.wait_received(BROADCAST, &[near, far], text)
    }

    fn check_dns(&self) -> Result<()> {
        let [named, near, _] = &self.receivers;
        for (client, server) in [
            (&near.container, self.exposed.as_str()),
            (&self.docker, GATEWAY),
        ] {
            for protocol in ["+notcp", "+tcp"] {
                wait_for(&format!("names at {server} with {protocol}"), LIMIT, || {
                    let server = format!("@{server}");
                    let dig = [
                        "dig", &server, protocol, "+tries=1", "+time=1", "+short", NAME,
                    ];
                    let answer = client.exec(&dig)?;
                    ensure!(
                        answer.stdout.trim() == named.address.to_string(),
                        "{answer}"
                    );
                    Ok(Some(()))
                })?;
            }
        }

        Ok(())
    }

    /// Makes the host the router between the containers and a machine without weave.
    fn route_through(&self, lab: &Lab, host: &Host, machine: &Host) -> Result<()> {
        host.enable_forwarding()?;
        for address in machine.both_families()? {
            lab.grant(host, &address.to_string())?;
        }

        for (subnet, router) in ["10.32.0.0/12", "fd77:6561:7665::/64"]
            .iter()
            .zip(host.both_families()?)
        {
            machine.sh(&format!("ip route add {subnet} via {router}"))?;
        }

        for receiver in &self.receivers {
            for gateway in both_families(self.exposed.parse()?) {
                let route = ["ip", "route", "add", "default", "via", &gateway.to_string()];
                receiver.container.exec(&route)?.ok()?;
            }
        }

        Ok(())
    }

    /// Checks that the machine and the containers of both hosts reach each other.
    fn check_routed(&self, machine: &Host, when: &str) -> Result<()> {
        for receiver in &self.receivers {
            let inbound = both_families(receiver.address).map(|to| (machine.netns(), to));
            let outbound = machine
                .both_families()?
                .map(|to| (receiver.container.netns(), to));
            for (from, to) in inbound.into_iter().chain(outbound) {
                wait_for(&format!("a ping response from {to}, {when}"), LIMIT, || {
                    let ping = ["ping", "-n", "-c", "1", "-W", "1", &to.to_string()];
                    netns::run_in(from, &ping)?.ok().map(Some)
                })?;
            }
        }

        Ok(())
    }
}

/// Runs all checks on two hosts with the typical firewall. `connection` is part of the expected
/// line in `status connections`.
fn check_typical_firewall(name: &str, options: Options, connection: &str) {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(options)
        .test(name, |lab: &Lab| {
            let host = lab.host(1)?;
            let before = rules(host)?;
            let site = FirewalledContainers::launch(lab)?;
            host.wait_connection_to(lab.host(2)?, &["established", connection])?;
            site.check("after launch")?;

            // The daemon restores its rules after a reload of the firewall.
            host_firewall::load(host.netns())?;
            site.check("after a reload of the firewall")?;

            // It also restores them after a complete flush. The loop retries because `-X` fails if
            // the daemon has restored a rule since `-F`.
            host.sh("until iptables -F && iptables -X; do :; done; nft flush ruleset")?;
            host_firewall::load(host.netns())?;
            site.check("after a flush")?;

            // `reset` leaves the rules as they were before the launch.
            host.weave(&["reset"])?.ok()?;
            let after = rules(host)?;
            ensure!(after == before, "before: {before}\nafter: {after}");
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn typical_firewall_with_the_fast_path() {
    check_typical_firewall("wallfast", Options::new(), "fastdp");
}

#[test]
#[ignore = "needs root"]
fn typical_firewall_with_sleeve() {
    check_typical_firewall("wallslow", Options::new().no_fastdp(), "sleeve");
}

#[test]
#[ignore = "needs root"]
fn typical_firewall_with_encryption() {
    check_typical_firewall(
        "wallseal",
        Options::new().password("a long and random one"),
        "encrypted",
    );
}

#[test]
#[ignore = "needs root"]
fn firewall_with_legacy_iptables() {
    Plan::mesh(2).trusted().dual_stack().without_firewall().test("walllegacy", |lab: &Lab| {
        let host = lab.host(1)?;
        need("iptables-legacy")?;
        let site = FirewalledContainers::launch(lab)?;

        // Docker starts after the daemon and sets the policy DROP. The daemon must notice this,
        // although the kernel does not report changes of legacy rules.
        let drop = "iptables-legacy -P FORWARD DROP; ip6tables-legacy -P FORWARD DROP; iptables-legacy -P INPUT DROP;
            iptables-legacy -A INPUT -i lo -j ACCEPT; iptables-legacy -A INPUT -i eth0 -j ACCEPT";
        host.sh(drop)?;
        site.check("after Docker's start")?;

        // The daemon restores its rules after a flush. `-X` fails if it has restored one since
        // `-F`, hence the loop.
        host.sh("until iptables-legacy -F && iptables-legacy -X; do :; done")?;
        host.sh("iptables-legacy -A INPUT -i lo -j ACCEPT")?;
        host.sh("iptables-legacy -A INPUT -i eth0 -j ACCEPT")?;
        site.check("after a flush")?;

        // `reset` removes weave's chains and keeps the administrator's policy.
        host.weave(&["reset"])?.ok()?;
        let left = rules(host)?;
        ensure!(!left.contains("WEAVE") && left.contains("-P FORWARD DROP"), "{left}");
        Ok(())
    });
}

/// The first host has its own nftables table, which drops weave's traffic. The third host does not
/// run weave, and reaches the containers through the first.
#[test]
#[ignore = "needs root"]
fn doctor_suggests_rules_for_nftables_tables_of_the_administrator() {
    const TABLE: &str = "table inet f {
        chain i { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept;
            tcp dport { 22, 6783 } accept; udp dport { 6783, 6784 } accept; meta l4proto { icmp, ipv6-icmp } accept; }
        chain f { type filter hook forward priority 0; ct state established accept; jump others; reject; }
        chain others { oifname \"eth1\" accept; }
    }";
    let plan = Plan::mesh(3)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall();
    plan.test("wallnative", |lab: &Lab| {
        let (host, machine) = (lab.host(1)?, lab.host(3)?);
        host.exec(&["nft", TABLE])?.ok()?;
        let before = rules(host)?;
        let site = FirewalledContainers::launch(lab)?;
        site.route_through(lab, host, machine)?;

        // `doctor` suggests a command for each kind of traffic that the table drops.
        let output = host.weave(&["doctor", "--json"])?;
        let output: serde_json::Value = serde_json::from_str(&output.stdout)?;
        let findings = output["findings"].as_array().into_iter().flatten();
        let drops = findings.filter(|finding| finding["id"] == "firewall-drops");
        let remedies: Vec<String> = drops
            .filter_map(|finding| Some(finding["run"][0].as_str()?.to_owned()))
            .collect();

        // One finding each: between containers, to WeaveDNS, and both directions between containers
        // and other machines in both families.
        ensure!(remedies.len() == 6, "{output}");

        // `launch` prints the same suggestions. Once they are applied, all traffic passes and the
        // findings disappear.
        host.weave(&["stop"])?.ok()?;
        let printed = host
            .weave(&["launch", "--resume", "--name", &host.peer_name()])?
            .stderr;
        for remedy in remedies {
            ensure!(printed.contains(&remedy), "{remedy} is missing: {printed}");
            host.sh(&remedy)?;
        }
        site.check("after the suggested changes")?;
        site.check_routed(machine, "after the suggested changes")?;
        let output = host.weave(&["doctor"])?.findings()?;
        ensure!(!output.contains("firewall's chain"), "{output}");

        // After `reset`, only the suggested rules (`iifname ...`) remain in addition to the
        // administrator's own.
        host.weave(&["reset"])?.ok()?;
        let after = rules(host)?;
        let others = after
            .lines()
            .filter(|line| !line.trim().starts_with("iifname "));
        ensure!(
            others.eq(before.lines()),
            "before: {before}\nafter: {after}"
        );
        Ok(())
    });
}

/// Settings for firewalld: the ports that README names, and Docker's bridge in a trusted zone, as
/// Docker configures it.
const OPEN: [&str; 4] = [
    "--add-port=6783/tcp",
    "--add-port=6783/udp",
    "--add-port=6784/udp",
    "--zone=trusted --add-interface=docker0",
];

fn open(firewalld: &Firewalld<'_>, options: &[&str]) -> Result<()> {
    for change in OPEN {
        let change: Vec<&str> = options.iter().copied().chain(change.split(' ')).collect();
        firewalld.run(&change)?.ok()?;
    }
    Ok(())
}

/// Two hosts run weave and firewalld. The third runs neither, and reaches the containers through
/// the first.
#[test]
#[ignore = "needs root"]
fn firewall_with_firewalld() {
    let plan = Plan::mesh(3)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall();
    plan.test("walld", |lab: &Lab| {
        let (host, other, machine) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let (first, second) = (Firewalld::start(host)?, Firewalld::start(other)?);
        open(&first, &["--permanent"])?;
        first.run(&["--reload"])?.ok()?;
        // These settings are not permanent. A reload of firewalld would discard them, so `launch`
        // must not cause one.
        open(&second, &[])?;
        let before = rules(host)?;

        let site = FirewalledContainers::launch(lab)?;
        let ports = second.run(&["--list-ports"])?.ok()?;
        ensure!(ports.contains("6784/udp"), "launch closed ports: {ports}");
        site.check("after launch")?;

        // Routed traffic passes without further settings, and `doctor` finds no chain that drops
        // it.
        site.route_through(lab, host, machine)?;
        site.check_routed(machine, "after expose")?;
        let output = host.weave(&["doctor"])?.findings()?;
        ensure!(!output.contains("firewall's chain"), "{output}");

        // All traffic still passes after a reload of firewalld.
        first.run(&["--reload"])?.ok()?;
        site.check_routed(machine, "after a reload")?;
        site.check("after a reload")?;

        // `reset` removes weave's rules, and its policies from firewalld's permanent configuration.
        // That takes a dozen runs of `firewall-cmd`, each with a second of processor time.
        run(host.command("weave-ctl")?.arg("reset"), 3 * LIMIT)?.ok()?;
        let after = rules(host)?;
        ensure!(after == before, "before: {before}\nafter: {after}");
        let left = first.run(&["--permanent", "--list-all-policies"])?.ok()?;
        ensure!(!left.contains("weave"), "{left}");
        Ok(())
    });
}
