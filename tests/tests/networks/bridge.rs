//! Compares a named network with an ordinary bridge on the same engine (control.md 4.12).
//!
//! Each observation is a text in which the addresses and IDs are replaced by their roles, so both
//! networks must give the same.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_host_net::weave_link::UNFINISHED_GROUP;
use weave_tests::echo::{Client, Protocol, Server, check_closed};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};

/// Port of the servers in the containers, on the host and outside.
const PORT: u16 = 80;
const DISCOVERY_PORT: u16 = 5353;
/// Group of mDNS, which is never routed.
const LOCAL_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
/// Group of SSDP.
const SITE_GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);

/// Docker network under test, with the containers `NAME-web` and `NAME-peer`.
struct NetworkUnderTest<'a> {
    engine: &'a Engine<'a>,
    outside: &'a Host,
    name: &'static str,
    /// Port of the host at which `web` is published, for TCP and UDP.
    published: u16,
}

/// Running container of a [`NetworkUnderTest`].
struct ObservedContainer {
    name: String,
    netns: String,
    address: Ipv4Addr,
    /// `None` on an internal network.
    gateway: Option<Ipv4Addr>,
    details: Value,
    _server: Server,
}

impl NetworkUnderTest<'_> {
    fn run(&self, role: &str, options: &str) -> Result<ObservedContainer> {
        let network = self.name;
        self.engine.sh(&format!(
            "docker run -d --name {network}-{role} --hostname {role} --net {network} --stop-signal KILL {options} box sleep 9999"
        ))?;

        self.find(role)
    }

    fn find(&self, role: &str) -> Result<ObservedContainer> {
        let name = format!("{}-{role}", self.name);
        let printed = self.engine.sh(&format!(
            "docker inspect --format '{{{{json .NetworkSettings}}}}' {name}"
        ))?;
        let details: Value = serde_json::from_str(&printed)?;

        let endpoint = &details["Networks"][self.name];
        let netns = self.engine.netns_of(&name)?;

        Ok(ObservedContainer {
            address: endpoint["IPAddress"]
                .as_str()
                .context("no address")?
                .parse()?,
            gateway: endpoint["Gateway"]
                .as_str()
                .and_then(|text| text.parse().ok()),
            _server: Server::start(&netns, PORT, "container")?,
            name,
            netns,
            details,
        })
    }

    fn frontend(&self) -> Result<SocketAddr> {
        Ok((self.engine.host().ipv4()?, self.published).into())
    }

    /// Makes all observations. Whatever a user can rely on with a bridge fails at once.
    fn observe(&self) -> Result<Vec<String>> {
        let port = self.published;
        let web = self.run("web", &format!("-p {port}:{PORT} -p {port}:{PORT}/udp"))?;
        let peer = self.run("peer", "")?;

        let mut facts = self.describe(&web)?;
        facts.extend(self.clients_of(&web, &peer)?);

        check_discovery(&web, &peer).context("discovery")?;
        self.check_host_firewall(&web)
            .context("the host's firewall")?;
        self.check_own_firewall(&web)
            .context("the container's firewall")?;
        self.check_udp_after_restart(web).context("a restart")?;
        self.check_macvlan().context("macvlan")?;

        Ok(facts)
    }

    /// Returns what a container sees of itself, and what Docker says about it.
    fn describe(&self, member: &ObservedContainer) -> Result<Vec<String>> {
        let name = &member.name;
        let script = format!(
            "docker exec {name} sh -c 'ip -4 -o address | busybox cut -d\" \" -f2-7; ip route; busybox cat /etc/hosts'; docker port {name}"
        );
        let mut lines: Vec<String> = self
            .engine
            .sh(&script)?
            .lines()
            .map(str::to_owned)
            .collect();

        let endpoint = member.details["Networks"][self.name]
            .as_object()
            .context("no endpoint")?;
        lines.extend(
            endpoint
                .iter()
                .map(|(key, value)| format!("{key} is set: {}", is_set(value))),
        );

        let gateway = member.gateway.context("no gateway")?;
        let subnet = Ipv4Addr::from_bits(gateway.to_bits() - 1);
        let roles = [
            (member.address.to_string(), "OWN"),
            (gateway.to_string(), "GATEWAY"),
            (subnet.to_string(), "SUBNET"),
            (self.published.to_string(), "PUBLISHED"),
        ];

        Ok(lines.iter().map(|line| with_roles(line, &roles)).collect())
    }

    /// Returns the address that each server sees, for the ways between a container, its host and
    /// the outside.
    fn clients_of(&self, web: &ObservedContainer, peer: &ObservedContainer) -> Result<Vec<String>> {
        let host = self.engine.host();
        let gateway = web.gateway.context("no gateway")?;
        let direct = SocketAddr::from((web.address, PORT));
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, self.published));

        let ways = [
            ("neighbour", peer.netns.as_str(), direct, "container"),
            ("host", host.netns(), direct, "container"),
            ("host by loopback", host.netns(), loopback, "container"),
            (
                "outside",
                self.outside.netns(),
                self.frontend()?,
                "container",
            ),
            ("hairpin", &peer.netns, self.frontend()?, "container"),
            ("own hairpin", &web.netns, self.frontend()?, "container"),
            ("gateway", &web.netns, (gateway, PORT).into(), "host"),
            (
                "outbound",
                &web.netns,
                (self.outside.ipv4()?, PORT).into(),
                "outside",
            ),
        ];
        let roles = [
            (web.address.to_string(), "WEB"),
            (peer.address.to_string(), "PEER"),
            (gateway.to_string(), "GATEWAY"),
        ];

        let mut facts = Vec::new();
        for (way, from, to, server) in ways {
            let client = Client::reach(from, Protocol::Tcp, to, server).context(way)?;
            facts.push(with_roles(
                &format!("{way}: {}", client.request()?.client),
                &roles,
            ));
        }

        Ok(facts)
    }

    fn check_host_firewall(&self, web: &ObservedContainer) -> Result<()> {
        let outside = SocketAddr::from((self.outside.ipv4()?, PORT));
        let address = web.address;

        self.engine.sh(&format!(
            "iptables -I DOCKER-USER -s {address} -m conntrack --ctstate NEW -j DROP
             iptables -I DOCKER-USER -d {address} -m conntrack --ctstate NEW -j DROP"
        ))?;
        check_closed(&[
            (&web.netns, &[outside]),
            (self.outside.netns(), &[self.frontend()?]),
        ])?;

        self.engine
            .sh("iptables -D DOCKER-USER 1; iptables -D DOCKER-USER 1")?;
        Ok(())
    }

    /// VPN clients accept only what arrives at `eth0` for the address that they find there.
    fn check_own_firewall(&self, web: &ObservedContainer) -> Result<()> {
        let script = format!(
            "iptables -A INPUT -i eth0 -d {} -j ACCEPT; iptables -P INPUT DROP",
            web.address
        );
        netns::run_in(&web.netns, &["sh", "-ec", &script])?.ok()?;

        Client::reach(
            self.outside.netns(),
            Protocol::Tcp,
            self.frontend()?,
            "container",
        )
        .map(drop)
    }

    /// A client that keeps its source port has an entry in the host's connection table, which
    /// Docker has to remove.
    fn check_udp_after_restart(&self, web: ObservedContainer) -> Result<()> {
        let client = Client::reach(
            self.outside.netns(),
            Protocol::Udp,
            self.frontend()?,
            "container",
        )?;
        let name = web.name.clone();
        drop(web);

        // Another container takes the address, if the allocator hands that out again.
        self.engine.sh(&format!("docker stop {name}"))?;
        let _other = self.run("other", "")?;
        self.engine.sh(&format!("docker start {name}"))?;

        let _web = self.find("web")?;
        client.wait_answer("container").map(drop)
    }

    /// A container that is also on the LAN must send its searches there.
    fn check_macvlan(&self) -> Result<()> {
        let name = format!("{}-peer", self.name);
        self.engine.sh(&format!(
            "docker network connect lan {name}; docker restart {name}"
        ))?;

        let route = self
            .engine
            .sh(&format!("docker exec {name} ip route get {SITE_GROUP}"))?;
        ensure!(route.contains("src 198.18.7."), "{route}");

        Ok(())
    }
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != "" && *value != 0
}

/// Replaces the words of a line that have a role.
fn with_roles(line: &str, roles: &[(String, &str)]) -> String {
    line.split([' ', '\t', '/', ':'])
        .filter(|word| !word.is_empty())
        .map(|word| match roles.iter().find(|(text, _)| text == word) {
            Some((_, role)) => *role,
            None => word,
        })
        .collect::<Vec<_>>()
        .join(" ")
}

/// Checks that a socket without options for its interface reaches a neighbour by broadcast and by
/// multicast.
fn check_discovery(listener: &ObservedContainer, sender: &ObservedContainer) -> Result<()> {
    let receiving = netns::inside(&listener.netns, || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DISCOVERY_PORT))?;
        socket.join_multicast_v4(&LOCAL_GROUP, &Ipv4Addr::UNSPECIFIED)?;
        socket.join_multicast_v4(&SITE_GROUP, &Ipv4Addr::UNSPECIFIED)?;
        Ok(socket)
    })?;
    receiving.set_read_timeout(Some(Duration::from_millis(200)))?;

    let sending = netns::inside(&sender.netns, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    sending.set_broadcast(true)?;

    for destination in [Ipv4Addr::BROADCAST, LOCAL_GROUP, SITE_GROUP] {
        wait_for(&format!("a datagram to {destination}"), LIMIT, || {
            sending.send_to(&destination.octets(), (destination, DISCOVERY_PORT))?;

            let mut payload = [0; 4];
            let (_, source) = receiving.recv_from(&mut payload)?;
            Ok((payload == destination.octets() && source.ip() == sender.address).then_some(()))
        })?;
    }

    Ok(())
}

fn compare(name: &str, engine_options: &[&str], weave_options: &[&str]) {
    let plan = Plan::members(2).without_firewall().underlay(Underlay::Ipv4);

    plan.test(name, |lab| {
        let (host, outside) = (lab.host(1)?, lab.host(2)?);
        let _servers = [
            Server::start(host.netns(), PORT, "host")?,
            Server::start(outside.netns(), PORT, "outside")?,
        ];

        let engine = Engine::start_with_args(host, engine_options)?;
        engine.launch(weave_options)?;
        engine.sh(
            "docker network create --subnet 172.22.1.0/24 plain
             weave-ctl network create --subnet 172.22.2.0/24 shop
             docker network create --driver macvlan --opt parent=eth0 --subnet 198.18.7.0/24 --gateway 198.18.7.1 lan",
        )?;

        let mut observed = Vec::new();
        for (name, published) in [("plain", 8081), ("shop", 8082)] {
            let subject = NetworkUnderTest {
                engine: &engine,
                outside,
                name,
                published,
            };
            let mut facts = subject.observe().context(name)?;

            // Without its proxy, Docker lets the server see a neighbour's own address, and weave
            // that of the gateway.
            facts.retain(|fact| engine_options.is_empty() || !fact.starts_with("hairpin"));
            observed.push(facts.join("\n"));
        }

        ensure!(
            observed[0] == observed[1],
            "on a bridge:\n{}\n\non weave:\n{}",
            observed[0],
            observed[1]
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_named_network_behaves_as_a_bridge() {
    compare("netbridge", &[], &[]);
}

#[test]
#[ignore = "needs root"]
fn a_named_network_behaves_as_a_bridge_without_dockers_proxy() {
    compare("netnoproxy", &["--userland-proxy=false"], &[]);
}

#[test]
#[ignore = "needs root"]
fn a_named_network_behaves_as_a_bridge_without_the_fast_path() {
    compare("netsleeve", &[], &["--no-fastdp"]);
}

/// Starts the container `NAME-web` on a network, with a server that is published at `port`.
fn publish<'a>(engine: &'a Engine<'a>, name: &'static str, port: u16) -> Result<ObservedContainer> {
    let subject = NetworkUnderTest {
        engine,
        outside: engine.host(),
        name,
        published: port,
    };

    subject.run("web", &format!("-p {port}:{PORT}"))
}

#[test]
#[ignore = "needs root"]
fn docker_shares_a_named_network_with_the_host_and_other_runtimes() {
    Plan::mesh(1).dual_stack().test("netshared", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh(
            "weave-ctl network create shop; weave-ctl expose --network shop
             weave-ctl network create --internal back; weave-ctl expose --network back",
        )?;

        let inside = publish(&engine, "back", 8081)?;
        Client::reach(
            host.netns(),
            Protocol::Tcp,
            (inside.address, PORT).into(),
            "container",
        )
        .context("an exposed internal network")?;

        let web = publish(&engine, "shop", 8082)?;
        let neighbour = host.container("neighbour")?;
        let exposed = engine.sh("weave-ctl expose --network shop")?;
        let exposed: Ipv4Addr = exposed
            .split_whitespace()
            .next()
            .context("no address")?
            .parse()?;
        engine.sh(&format!(
            "weave-ctl attach --network shop {}",
            neighbour.id()
        ))?;
        Client::reach(
            neighbour.netns(),
            Protocol::Tcp,
            (exposed, 8082).into(),
            "container",
        )
        .context("a neighbour's published port")?;

        let refusal = engine.sh(&format!(
            "! docker run --net shop --ip6 {} box true 2>&1",
            web.details["Networks"]["shop"]["GlobalIPv6Address"]
        ))?;
        ensure!(refusal.contains("omit --ip6"), "{refusal}");

        engine.sh("docker rm -f shop-web back-web")?;
        wait_for(
            "the end of the containers' addresses and routes",
            LIMIT,
            || {
                let routes = host.sh("ip route show proto 119")?;
                let is_clean =
                    !routes.contains("dev br-") && engine.owned()?.matches("/22").count() == 3;

                Ok(is_clean.then_some(()))
            },
        )
    });
}

#[test]
#[ignore = "needs root"]
fn the_next_daemon_opens_a_veth_whose_move_was_interrupted() {
    Plan::mesh(1).test("netmoved", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        engine.run("web", "shop")?;
        engine.run("client", "shop")?;
        engine.wait_ping("client", "web")?;

        // Between its move to the weave bridge and its rules, a port is down and unfinished.
        host.kill_daemon()?;
        host.sh(&format!(
            "for port in $(ip -brief link | grep -o '^vethwln[0-9a-f]*'); do
                 ip link set $port down group {UNFINISHED_GROUP}
             done"
        ))?;

        engine.launch(&[])?;
        engine.wait_ping("client", "web")
    });
}

#[test]
#[ignore = "needs root"]
fn dockers_bridge_is_not_taken_for_a_foreign_network() {
    Plan::mesh(1).test("netown", |lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.sh("weave-ctl init --no-restart
             weave-ctl network create shop
             docker network create --ipam-driver weave --subnet 10.41.0.0/24 own")?;

        wait_for("both networks", LIMIT, || {
            Ok((engine.host().report()?.networks.len() == 2).then_some(()))
        })?;
        let findings = engine.weave(&["doctor"])?.findings()?;
        ensure!(!findings.contains("route-overlap"), "{findings}");

        engine.sh("weave-ctl network rm own; weave-ctl reset; weave-ctl init --no-restart")?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn an_option_of_the_bridge_has_its_effect_or_is_refused() {
    Plan::members(1).test("netoptions", |lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&[])?;
        let create = "docker network create --ipam-driver=weave -o com.docker.network.bridge";

        engine.sh(&format!(
            "{create}.name=own0 --subnet=172.22.1.0/24 renamed
             docker run --rm --net=renamed box true"
        ))?;

        let refusal = engine.sh(&format!(
            "{create}.enable_icc=false --subnet=172.22.2.0/24 closed
             ! docker run --rm --net=closed box true 2>&1"
        ))?;
        ensure!(refusal.contains("enable_icc"), "{refusal}");

        wait_for("the finding", LIMIT, || {
            let findings = engine.weave(&["doctor"])?.stdout;
            Ok(findings.contains("enable_icc").then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_without_ipv6_has_its_name_in_the_hosts_file() {
    Plan::members(1).test("nethosts", |lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        for network in ["shop", "weave"] {
            let options = "--sysctl=net.ipv6.conf.all.disable_ipv6=1 --hostname=me.example";
            engine.sh(&format!("docker run -d --name={network} --net={network} --stop-signal=KILL {options} box sleep 9999"))?;

            wait_for("the container's line", LIMIT, || {
                let hosts = engine.sh(&format!("docker exec {network} busybox cat /etc/hosts"))?;
                let mut own = hosts.lines().filter(|line| line.ends_with("\tme.example me"));
                ensure!(own.next().is_some_and(|line| line.starts_with("10.")) && own.next().is_none(), "{hosts}");
                Ok(Some(()))
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root, Docker 28"]
fn an_engine_with_mounts_of_its_own_starts_a_sandbox_on_a_named_network() {
    Plan::members(1).test("netmounts", |lab| {
        let mut engine = Engine::start(lab.host(1)?)?;
        engine.stop_dockerd()?;
        engine.start_dockerd_through("unshare --mount", &[])?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        let sandbox = "--net=shop --cap-drop=NET_RAW --label=weave.egress=none";
        engine
            .sh(&format!("docker run --rm {sandbox} box true"))
            .map(drop)
    });
}

/// A container that routes for an inner network forwards that network's segment size, as this one
/// announces it.
#[test]
#[ignore = "needs root"]
fn the_outside_sends_no_segment_above_the_networks_mtu() {
    let plan = Plan::members(2).without_firewall().underlay(Underlay::Ipv4);

    plan.test("netsegments", |lab| {
        let (host, outside) = (lab.host(1)?, lab.host(2)?);
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        let web = publish(&engine, "shop", 8082)?;
        let gateway = web.gateway.context("the network has no gateway")?;
        let route = format!(
            "-n {} route replace default via {gateway} advmss 1460",
            web.netns
        );
        netns::ip(&route.split(' ').collect::<Vec<_>>())?;

        let published = SocketAddr::from((host.address(), 8082));
        let segment_size = netns::inside(outside.netns(), || {
            let stream = TcpStream::connect_timeout(&published, LIMIT)?;
            Ok(socket2::SockRef::from(&stream).tcp_mss()?)
        })?;

        let mtu: u32 = host
            .sh("ip -o link show weave | sed 's/.* mtu //; s/ .*//'")?
            .trim()
            .parse()?;
        ensure!(
            segment_size <= mtu - 40,
            "{segment_size} with an MTU of {mtu}"
        );
        Ok(())
    });
}

/// The segment size must fit without the help of ICMP, which the inner network may drop.
#[test]
#[ignore = "needs root"]
fn a_routing_container_passes_on_no_segment_size_above_the_networks_mtu() {
    Plan::members(1).test("netinner", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop
                   docker run -d --name inner --net none --stop-signal KILL box sleep 9999")?;
        let shop = NetworkUnderTest { engine: &engine, outside: host, name: "shop", published: 0 };

        let router = shop.run("router", "--cap-add NET_ADMIN --sysctl net.ipv4.ip_forward=1")?.netns;
        let inner = engine.netns_of("inner")?;
        let web = shop.run("web", "")?;

        let run = |netns: &str, script: &str| netns::run_in(netns, &["sh", "-ec", script])?.ok();
        run(&router, &format!(
            "ip link add inner type veth peer name eth0 netns {inner}
             ip address add 172.30.0.1/24 dev inner
             ip link set inner up
             nft 'table ip inner {{ chain out {{ type nat hook postrouting priority 100; masquerade; }}; }}'"
        ))?;
        run(&inner, "ip address add 172.30.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 172.30.0.1")?;

        // `web` announces the size of an inner network, as if it were a router too.
        run(&web.netns, "ip route change $(ip route show scope link) advmss 1460")?;

        let mtu: u32 = host.sh("ip -o link show weave | sed 's/.* mtu //; s/ .*//'")?.trim().parse()?;

        wait_for("a segment size that fits", LIMIT, || {
            let segment_size = netns::inside(&inner, || {
                let stream = TcpStream::connect_timeout(&(web.address, PORT).into(), LIMIT)?;
                Ok(socket2::SockRef::from(&stream).tcp_mss()?)
            })?;

            ensure!(segment_size <= mtu - 40, "{segment_size} with an MTU of {mtu}");
            Ok(Some(()))
        })
    });
}
