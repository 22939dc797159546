//! Tests with real sockets that network policy passes replies, and drops packets that only look
//! like replies.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::policy::{self, App, apply, check_dropped, network_policy, only_between};
use weave_tests::process::{LIMIT, wait_for};

/// Exposes a host, and returns its address on the weave network.
fn expose(host: &Host) -> Result<IpAddr> {
    Ok(host.weave(&["expose", "--route"])?.ok()?.trim().parse()?)
}

/// Runs all scenarios with a client that may only reach port 80 of a server, and an outsider on the
/// client's host.
fn check_replies(lab: &Lab) -> Result<()> {
    let [client, outsider, server] = App::launch_trio(lab)?;
    let host = lab.host(2)?;
    apply(lab.admin()?, &only_between("client", "server", 80))?;

    // While nothing listens, the client gets the server's TCP reset and its ICMP "port
    // unreachable".
    let refused =
        client.inside(|| Ok(TcpStream::connect_timeout(&(server.ip, 80).into(), LIMIT)))?;
    ensure!(refused.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));

    let connected = client.udp(0)?;
    connected.connect((server.ip, 80))?;
    connected.send(b"x")?;
    ensure!(
        policy::receive_sender_address(&connected)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    );

    // TCP connections work with SYN cookies forced (2), where the SYN-ACK has no socket, and with
    // the default (1).
    let listener = server.listen(80)?;
    for cookies in ["net.ipv4.tcp_syncookies=2", "net.ipv4.tcp_syncookies=1"] {
        server.container.exec(&["sysctl", "-qwe", cookies])?.ok()?;
        client.connect(&listener)?;
    }
    outsider.cannot_connect(&listener)?;

    // UDP replies pass to connected and unconnected sockets, and in fragments (9000 bytes).
    let (echo, mut buffer) = (server.udp(80)?, [0; 9000]);
    for (socket, size) in [
        (&connected, 1),
        (&client.udp(0)?, 1),
        (&client.udp(0)?, 9000),
    ] {
        socket.set_read_timeout(Some(LIMIT / 60))?;
        echo.set_read_timeout(Some(LIMIT / 60))?;
        wait_for("an echo", LIMIT, || {
            socket.send_to(&buffer[..size], (server.ip, 80))?;
            let (len, from) = echo.recv_from(&mut buffer)?;
            echo.send_to(&buffer[..len], from)?;
            Ok((socket.recv(&mut buffer)? == size).then_some(()))
        })?;
    }

    // The server cannot fake a reply by connecting its socket to the client, which has sent no
    // request.
    let victim = client.udp(5000)?;
    victim.connect((server.ip, 80))?;
    echo.connect((client.ip, 5000))?;
    check_dropped(lab, &victim, || echo.send(b"x"))?;
    drop(echo);

    // The outsider's packet is not a reply either, although the server's socket is connected to the
    // outsider.
    let (waiting, forger) = (server.udp(80)?, outsider.udp(80)?);
    waiting.connect((outsider.ip, 80))?;
    check_dropped(lab, &waiting, || forger.send_to(b"x", (server.ip, 80)))?;
    drop(waiting);

    // A host reaches its own container, but not the other way round; packets from another host are
    // dropped.
    let (own, other) = (expose(host)?, expose(lab.host(1)?)?);
    let to = listener.local_addr()?;
    netns::inside(host.netns(), || Ok(TcpStream::connect_timeout(&to, LIMIT)?))?;

    host.open_port("tcp", 7000)?;
    server.cannot_connect(&netns::inside(host.netns(), || {
        Ok(TcpListener::bind((own, 7000))?)
    })?)?;

    let (echo, far) = (
        server.udp(80)?,
        netns::inside(lab.host(1)?.netns(), || Ok(UdpSocket::bind((other, 0))?))?,
    );
    check_dropped(lab, &echo, || far.send_to(b"x", to))?;

    // The firewall of an exposed host reassembles and refragments IPv6 packets. They must not then
    // count as sent by the host, which would be allowed. ff02::1 is the all-nodes group, and 3000
    // bytes need fragments.
    let bind = |app: &App| app.inside(|| Ok(UdpSocket::bind("[::]:6000")?));
    let (all_nodes, caller) = (bind(&server)?, bind(&outsider)?);
    check_dropped(lab, &all_nodes, || {
        caller.send_to(&[0; 3000], "[ff02::1]:6000")
    })?;

    // Forging the client's source address does not give the outsider the client's permissions.
    outsider
        .container
        .exec(&["sysctl", "-qw", "net.ipv4.ip_nonlocal_bind=1"])?
        .ok()?;
    outsider
        .container
        .exec(&[
            "ip",
            "route",
            "add",
            "local",
            &client.ip.to_string(),
            "dev",
            "lo",
        ])?
        .ok()?;

    let spoofed = outsider.inside(|| Ok(UdpSocket::bind((client.ip, 0))?))?;
    // The second, unforged packet provides the denial to wait for, even if the forged one is
    // dropped without a count.
    check_dropped(lab, &echo, || {
        spoofed.send_to(b"x", to).and(forger.send_to(b"x", to))
    })?;

    // A server that is isolated for ingress only receives replies to its own pings, but cannot be
    // pinged.
    apply(
        lab.admin()?,
        &[network_policy("server", "server", json!({}))],
    )?;
    server.container.wait_ping(outsider.ip)?;
    outsider.container.no_ping(server.ip)
}

#[test]
#[ignore = "needs root"]
fn replies_pass_on_the_fast_path() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-reply", check_replies);
}

#[test]
#[ignore = "needs root"]
fn replies_pass_without_the_fast_path() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(Options::new().no_fastdp())
        .test("pol-reply2", check_replies);
}

/// Opens 3000 TCP connections while they and UDP flows overrun tables of only 16 entries.
#[test]
#[ignore = "needs root"]
fn a_full_table_of_flows_neither_refuses_new_tcp_connections_nor_breaks_an_open_one() {
    let plan = Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(Options::new().arg("--max-flows=16"));
    plan.test("pol-many", |lab| policy::many_connections(lab, 3000));
}
