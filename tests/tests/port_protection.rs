//! Protection of the ports for peers, and of services that listen on 127.0.0.1, against containers,
//! local users and other hosts.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, run, wait_for};

/// Ports for peers: mesh and VXLAN.
const PORTS: [u16; 2] = [6783, 6784];
/// Port without protection.
const OPEN: u16 = 9999;
/// Time limit for connections that must not succeed.
const BLOCKED_LIMIT: Duration = Duration::from_millis(500);
/// Firewall rules of a host that translates the source addresses of all networks behind it to its
/// own.
const NAT: &str =
    "table inet foreign { chain c { type nat hook postrouting priority 100; policy accept;
    oifname \"eth0\" masquerade; }; }";

/// Servers on another host that show which packets and connections arrive there.
struct PortListeners {
    /// UDP sockets on the ports for peers, which must receive nothing.
    closed: Vec<UdpSocket>,
    /// UDP socket on the unprotected port.
    open: UdpSocket,
    _listeners: Vec<TcpListener>,
}

impl PortListeners {
    fn new(host: &Host) -> Result<Self> {
        netns::inside(host.netns(), || {
            let udp =
                |port| -> Result<UdpSocket> { Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?) };
            let closed = PORTS.map(udp).into_iter().collect::<Result<Vec<_>>>()?;
            for socket in &closed {
                socket.set_nonblocking(true)?;
            }

            let open = udp(OPEN)?;
            open.set_read_timeout(Some(LIMIT))?;
            let tcp = |port| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
            Ok(Self {
                closed,
                open,
                _listeners: vec![tcp(PORTS[0])?, tcp(OPEN)?],
            })
        })
    }

    /// Checks that `sender` can send packets and open connections to the unprotected port of
    /// `target`, but not to those for peers. `run` executes a shell script where the sender runs.
    fn check_blocked(
        &self,
        sender: &str,
        target: &str,
        run: &dyn Fn(&str) -> Result<bool>,
    ) -> Result<()> {
        let [mesh, vxlan] = PORTS;
        // The unprotected port comes last: once its packet has arrived, the other two would have
        // arrived as well.
        let script =
            format!("for p in {mesh} {vxlan} {OPEN}; do echo x >/dev/udp/{target}/$p; done; true");
        ensure!(run(&script)?, "{sender} cannot send");
        self.open
            .recv(&mut [0; 9])
            .with_context(|| format!("no packet from {sender} to {target}"))?;

        for socket in &self.closed {
            let received = socket.recv(&mut [0; 9]);
            let nothing = received
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            ensure!(
                nothing,
                "{sender} reaches {:?} of {target}: {received:?}",
                socket.local_addr()
            );
        }

        ensure!(
            run(&connect(target, OPEN, LIMIT))?,
            "{sender} cannot connect to the unprotected port"
        );
        ensure!(
            !run(&connect(target, mesh, BLOCKED_LIMIT))?,
            "{sender} connects to the protected port {mesh} of {target}"
        );
        Ok(())
    }
}

/// Returns a shell command that succeeds if a TCP connection is established within `limit` (with
/// bash's `/dev/tcp`).
fn connect(target: &str, port: u16, limit: Duration) -> String {
    format!(
        "timeout {} bash -c '</dev/tcp/{target}/{port}'",
        limit.as_secs_f32()
    )
}

/// Runs `ip` in a network namespace. `args` are separated by spaces.
fn ip(netns: &str, args: &str) -> Result<()> {
    let mut all = vec!["-n", netns];
    all.extend(args.split(' '));
    netns::ip(&all).map(drop)
}

/// Creates a container whose default gateway is the host. `device` is the host's end of the veth
/// pair, connected to `bridge` if given. `subnet` is the first three octets of a /24, in which the
/// host is `.1` and the container `.2`.
fn container_behind(
    host: &Host,
    device: &str,
    bridge: Option<&str>,
    subnet: &str,
) -> Result<Container> {
    let container = host.container(device)?;
    let (name, here) = (container.netns(), host.netns());
    ip(
        here,
        &format!("link add {device} type veth peer name eth0 netns {name}"),
    )?;

    if let Some(bridge) = bridge {
        ip(here, &format!("link add {bridge} type bridge"))?;
        ip(here, &format!("link set {device} master {bridge} up"))?;
    }

    let gateway = bridge.unwrap_or(device);
    ip(here, &format!("address add {subnet}.1/24 dev {gateway}"))?;
    ip(here, &format!("link set {gateway} up"))?;
    ip(name, &format!("address add {subnet}.2/24 dev eth0"))?;
    ip(name, "link set eth0 up")?;
    ip(name, &format!("route add default via {subnet}.1"))?;
    Ok(container)
}

/// The first host masquerades forwarded packets, so without protection they would appear to come
/// from the peer itself.
#[test]
#[ignore = "needs root"]
fn containers_and_users_cannot_use_the_ports_for_peers() {
    // The host has no other firewall that could block the packets.
    let plan = Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall();
    plan.test("fence", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        host.launch(&[])?;
        let receiver = PortListeners::new(other)?;
        host.enable_forwarding()?;
        host.exec(&["nft", NAT])?.ok()?;

        // These interfaces are created while the daemon runs.
        let bridged = container_behind(host, "vethx", Some("anyname"), "172.17.0")?;
        let routed = container_behind(host, "cali1", None, "172.18.0")?;
        let network = container_behind(host, "eth9", None, "172.19.0")?;
        ip(host.netns(), "address add fd17::1/64 dev anyname nodad")?;
        ip(bridged.netns(), "address add fd17::2/64 dev eth0 nodad")?;
        ip(bridged.netns(), "route add default via fd17::1")?;

        // Wait for the rules for the new network card, or their installation would reset the
        // counters for `doctor`.
        wait_for("eth9 in the daemon's rules", LIMIT, || {
            let rules = host
                .exec(&["nft", "list", "table", "inet", "weave"])?
                .ok()?;
            Ok(rules.contains("\"eth9\"").then_some(()))
        })?;

        // No forwarded packet reaches the other host's ports for peers. Containers cannot reach
        // their own host's either.
        let target = other.address().to_string();
        let (own, gateway) = (host.address().to_string(), "172.17.0.1".to_owned());
        for (container, sender) in [
            (&bridged, "a container on a bridge"),
            (&routed, "a container on a veth pair"),
            (&network, "a network behind the host"),
        ] {
            container.wait_ping(other.ipv4()?)?;
            let shell = |script: &str| Ok(container.exec(&["bash", "-c", script])?.success());
            receiver.check_blocked(sender, &target, &shell)?;
            if sender.starts_with("a container") {
                for own in [&own, &gateway] {
                    ensure!(
                        !shell(&connect(own, PORTS[0], BLOCKED_LIMIT))?,
                        "{sender} connects to its own host, {own}"
                    );
                }
            }
        }

        let shell = |script: &str| Ok(bridged.exec(&["bash", "-c", script])?.success());
        receiver.check_blocked("a container by IPv6", &other.ipv6()?.to_string(), &shell)?;

        // The same holds for an unprivileged user of the host (65534 is `nobody`).
        let nobody = [
            "setpriv",
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
            "bash",
            "-c",
        ];
        let shell = |script: &str| Ok(host.exec(&[&nobody[..], &[script]].concat())?.success());
        receiver.check_blocked("a user", &target, &shell)?;
        receiver.check_blocked("a user by IPv6", &other.ipv6()?.to_string(), &shell)?;
        ensure!(
            !shell(&connect("127.0.0.1", PORTS[0], BLOCKED_LIMIT))?,
            "a user connects to the daemon"
        );

        // Peers can still connect, and `doctor` explains how to allow networks behind the host.
        netns::inside(other.netns(), || {
            Ok(TcpStream::connect((host.address(), PORTS[0]))?)
        })?;
        let doctor = host.weave(&["doctor"])?.stdout;
        ensure!(doctor.contains("--peers-behind"), "{doctor}");

        // The protection remains after the daemon has stopped.
        host.weave(&["stop"])?.ok()?;
        let shell = |script: &str| Ok(bridged.exec(&["bash", "-c", script])?.success());
        receiver.check_blocked(
            "a container, after the daemon was stopped,",
            &target,
            &shell,
        )
    });
}

#[test]
#[ignore = "needs root"]
fn peers_behind_allows_a_peer_in_a_virtual_machine() {
    check_peers_behind(Underlay::Ipv4, 32);
    check_peers_behind(Underlay::Ipv6, 128);
}

/// `bits` is the length of the underlay's addresses.
fn check_peers_behind(underlay: Underlay, bits: u8) {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(underlay)
        .test("behind", |lab: &Lab| {
            let (host, machine) = (lab.host(1)?, lab.host(2)?);

            // Move the first host's link into a bridge, so that the second host looks like a
            // virtual machine on it.
            for args in [
                "link add virbr0 type bridge".to_owned(),
                "link set eth0 down".to_owned(),
                "address flush dev eth0".to_owned(),
                "link set eth0 name vnet0 master virbr0".to_owned(),
                "link set vnet0 up".to_owned(),
                format!(
                    "address add {}/{} dev virbr0 nodad",
                    host.address(),
                    bits - 8
                ),
                "link set virbr0 up".to_owned(),
            ] {
                ip(host.netns(), &args)?;
            }

            // By default, the virtual machine is treated like a container and cannot connect.
            host.launch(&[])?;
            machine.launch(&[&host.address().to_string()])?;
            let dial = || {
                netns::inside(machine.netns(), || {
                    let address = (host.address(), PORTS[0]).into();
                    Ok(TcpStream::connect_timeout(
                        &address,
                        Duration::from_secs(1),
                    )?)
                })
            };
            ensure!(
                dial().is_err(),
                "the virtual machine connects without --peers-behind"
            );

            // With its address in `--peers-behind`, it becomes a peer and containers reach each
            // other.
            host.weave(&["stop"])?.ok()?;
            let allowed = format!("{}/{bits}", machine.address());
            host.launch(&["--peers-behind", &allowed])?;
            machine
                .weave(&["connect", &host.address().to_string()])?
                .ok()?;
            machine.wait_connection_to(host, &["established"])?;

            let (container, _) = host.attached("c1")?;
            let (_, address) = machine.attached("c2")?;
            container.wait_ping(address)?;

            let status = host.weave(&["status"])?.ok()?;
            ensure!(
                status.contains(&format!("PeersBehind: {allowed}")),
                "{status}"
            );
            Ok(())
        });
}

/// Makes the host send packets for 127.0.0.1 to another host.
fn route_loopback_to(host: &Host, to: Ipv4Addr) -> Result<()> {
    accept_remote_loopback(host)?;
    // The `local` table normally comes first (preference 0). Move it behind a rule that routes
    // 127.0.0.1 to `to`.
    for args in [
        "address del 127.0.0.1/8 dev lo".to_owned(),
        "rule add pref 1 to 127.0.0.1 lookup 99".to_owned(),
        "rule add pref 100 lookup local".to_owned(),
        "rule del pref 0".to_owned(),
        format!(
            "route add 127.0.0.1/32 via {to} dev eth0 table 99 src {}",
            host.address()
        ),
    ] {
        ip(host.netns(), &args)?;
    }
    Ok(())
}

/// Makes the host accept packets for 127.0.0.1 from other hosts, as kube-proxy does.
fn accept_remote_loopback(host: &Host) -> Result<()> {
    let settings = ["all", "eth0"].map(|device| format!("net.ipv4.conf.{device}.route_localnet=1"));
    host.exec(&["sysctl", "-qw", &settings[0], &settings[1]])?
        .ok()
        .map(drop)
}

/// Requests the daemon's status at 127.0.0.1 and returns the response.
fn status(host: &Host) -> Result<String> {
    netns::inside(host.netns(), || {
        let address = (Ipv4Addr::LOCALHOST, 6784).into();
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(b"GET /status HTTP/1.1\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })
}

/// The host has `route_localnet` enabled, and a neighbour routes its packets for 127.0.0.1 to that
/// host.
#[test]
#[ignore = "needs root"]
fn services_on_127_0_0_1_are_protected_against_other_hosts() {
    // IPv6 has no setting like `route_localnet`.
    let plan = Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv4)
        .without_firewall();
    plan.test("localnet", |lab: &Lab| {
        let (host, attacker) = (lab.host(1)?, lab.host(2)?);
        accept_remote_loopback(host)?;
        route_loopback_to(attacker, host.ipv4()?)?;

        // Without `nft` in its PATH, the daemon has no firewall rules and must itself refuse
        // requests from other hosts.
        let mut command = host.command("weave-ctl")?;
        command
            .env("PATH", "/nowhere")
            .args(["launch", "--name", &host.peer_name()]);
        run(&mut command, LIMIT)?.ok()?;
        let refused = status(attacker)?;
        ensure!(refused.contains(" 403 "), "{refused}");
        ensure!(
            status(host)?.contains(" 200 "),
            "the daemon refuses requests from its own host"
        );

        let log = host.log();
        ensure!(
            log.matches("the program nft is missing").count() == 1,
            "{log}"
        );

        let doctor = host.weave(&["doctor"])?.stdout;
        ensure!(
            doctor.contains("no firewall rules") && doctor.contains("nftables"),
            "{doctor}"
        );

        // With nftables, the packets are dropped before they reach the daemon, and the rule's
        // counter shows it.
        host.weave(&["stop"])?.ok()?;
        host.launch(&["--resume"])?;
        ensure!(
            status(attacker).is_err(),
            "another host can connect to 127.0.0.1"
        );
        ensure!(
            status(host)?.contains(" 200 "),
            "the daemon refuses requests from its own host"
        );

        wait_for("the firewall to drop a packet", LIMIT, || {
            let rules = host
                .exec(&["nft", "list", "chain", "inet", "weave", "prerouting"])?
                .ok()?;
            Ok((!rules.contains("packets 0 ")).then_some(()))
        })
    });
}
