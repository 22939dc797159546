//! The basic functions in every combination: IPv4 and IPv6 in containers, over IPv4 and IPv6
//! between the hosts, on the fast path, on sleeve, and with a password. Migration and Docker are in
//! `migrate.rs` and `ipv6.rs`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{Endpoint, both_families, wait_large_ping};
use weave_tests::engine::need;
use weave_tests::lab::{Container, Host, Lab, Options, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;

const RED: &str = "net:10.32.1.0/24";
const BLUE: &str = "net:10.32.2.0/24";
const FAST: &str = "established unencrypted fastdp";
const SLEEVE: &str = "established unencrypted sleeve";
const ENCRYPTED: &str = "established encrypted";

/// Returns three hosts in a line, so that the second one relays.
fn line(underlay: Underlay, options: Options) -> Plan {
    let options = options
        .arg("--dns-listen-address=127.0.0.1:53")
        .arg("--resolv-conf=/dev/null");
    Plan::line(3)
        .dual_stack()
        .underlay(underlay)
        .options(options)
}

#[test]
#[ignore = "needs root"]
fn fast_path_over_ipv4() {
    check(
        "fast4",
        line(Underlay::Ipv4, Options::new()).trusted(),
        FAST,
    );
}

#[test]
#[ignore = "needs root"]
fn fast_path_over_ipv6() {
    check(
        "fast6",
        line(Underlay::Ipv6, Options::new()).trusted(),
        FAST,
    );
}

#[test]
#[ignore = "needs root"]
fn sleeve_over_ipv4() {
    check(
        "sleeve4",
        line(Underlay::Ipv4, Options::new().no_fastdp()).trusted(),
        SLEEVE,
    );
}

#[test]
#[ignore = "needs root"]
fn sleeve_over_ipv6() {
    check(
        "sleeve6",
        line(Underlay::Ipv6, Options::new().no_fastdp()).trusted(),
        SLEEVE,
    );
}

#[test]
#[ignore = "needs root"]
fn encryption_over_ipv4() {
    check("sealed4", line(Underlay::Ipv4, Options::new()), ENCRYPTED);
}

#[test]
#[ignore = "needs root"]
fn encryption_over_ipv6() {
    check("sealed6", line(Underlay::Ipv6, Options::new()), ENCRYPTED);
}

/// Runs all checks in a [`line`]. `state` is expected in `status connections`.
fn check(name: &str, plan: Plan, state: &str) {
    plan.test(name, |lab: &Lab| {
        need("dig")?;
        lab.launch_all(&[])?;
        let (first, middle, last) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let dialled = SocketAddr::new(first.address(), 6783).to_string();
        middle.wait_connection_to(first, &[&dialled])?;
        middle.wait_connections(2, state)?;

        // Ping, TCP and fragments reach containers on the neighbour and behind the relay.
        let here = attach(first, "red", RED)?.container;
        let (near, far) = (attach(middle, "red", RED)?, attach(last, "red", RED)?);
        check_traffic(&here, &near).context("to the neighbour")?;
        check_traffic(&here, &far).context("through the relay")?;
        for address in both_families(far.ip) {
            wait_large_ping(&here, address)?;
        }

        // A name that is added on the last host resolves on the first.
        last.weave(&["dns-add", &far.container.id(), "-h", "far.weave.local"])?
            .ok()?;
        check_name(first, "far.weave.local.", far.ip)?;

        // A container in another subnet receives nothing.
        check_isolation(&here, &far.container, &attach(last, "blue", BLUE)?)?;

        // Containers reach a host that is exposed in their subnet.
        let exposed = first.weave(&["expose", RED])?.ok()?.trim().parse()?;
        for address in both_families(exposed) {
            far.container.wait_ping(address)?;
        }

        // The fast path keeps working while a daemon is dead. On every path, traffic resumes after
        // the restart.
        first.wait_connections(1, state)?;
        middle.wait_connections(2, state)?;
        middle.kill_daemon()?;
        if state == FAST {
            check_traffic(&here, &near).context("without a daemon")?;
        }
        middle.launch(&["--resume"])?;
        middle.wait_connections(2, state)?;
        check_traffic(&here, &far).context("after the restart")
    });
}

fn attach(host: &Host, name: &str, subnet: &str) -> Result<Endpoint> {
    let container = host.container(name)?;
    let addresses = host.attach(&container, &[subnet])?;
    let ip = *addresses.first().context("attach printed no address")?;
    Ok(Endpoint { container, ip })
}

/// Checks ping and TCP in both families.
fn check_traffic(from: &Container, target: &Endpoint) -> Result<()> {
    let (to, address) = (&target.container, &target.ip);
    for address in both_families(*address) {
        from.wait_ping(address)?;
        bulk_tcp(from.netns(), to.netns(), address, 1 << 20)?;
    }
    Ok(())
}

/// Checks that a name resolves to the addresses of both families, and each address back to the
/// name.
fn check_name(host: &Host, name: &str, address: Ipv4Addr) -> Result<()> {
    let [ipv4, ipv6] = both_families(address).map(|address| address.to_string());
    wait_for("the name and its addresses", LIMIT, || {
        let dig = [
            "dig",
            "@127.0.0.1",
            "+short",
            name,
            "A",
            name,
            "AAAA",
            "-x",
            &ipv4,
            "-x",
            &ipv6,
        ];
        let answers = host.exec(&dig)?.ok()?;
        ensure!(answers.lines().eq([&ipv4, &ipv6, name, name]), "{answers}");
        Ok(Some(()))
    })
}

/// Opens a UDP socket in a container, with a short timeout for receiving.
fn open_socket(container: &Container, address: &str, port: u16) -> Result<UdpSocket> {
    netns::inside(container.netns(), || {
        let socket = UdpSocket::bind((address, port))?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        Ok(socket)
    })
}

/// Checks that multicast of `sender` reaches `member`, which is in the same subnet, and that
/// neither multicast nor unicast reaches `outsider`, which is on the host of `member` in another
/// subnet.
fn check_isolation(sender: &Container, member: &Container, outsider: &Endpoint) -> Result<()> {
    let Endpoint {
        container: outsider,
        ip: address,
    } = outsider;
    const PORT: u16 = 5997;

    for address in both_families(*address) {
        // Every interface is a member of these groups.
        let (any, all_nodes) = match address {
            IpAddr::V4(_) => ("0.0.0.0", "224.0.0.1"),
            IpAddr::V6(_) => ("::", "ff02::1"),
        };

        // Each family has its own port, because a socket on `::` also occupies the IPv4 port.
        let port = PORT + u16::from(address.is_ipv6());
        let sender = open_socket(sender, any, port)?;
        let member = open_socket(member, any, port)?;
        let outsider = open_socket(outsider, any, port)?;

        ensure!(
            sender.send_to(b"unicast", (address, port)).is_err(),
            "there is a route to {address}"
        );

        wait_for(&format!("multicast to {all_nodes}"), LIMIT, || {
            sender.send_to(b"multicast", (all_nodes, port))?;
            Ok(member.recv(&mut [0; 16]).ok())
        })?;
        ensure!(
            outsider.recv(&mut [0; 16]).is_err(),
            "multicast to {all_nodes} reaches another subnet"
        );
    }
    Ok(())
}
