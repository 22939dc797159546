//! Traffic moves from the fast path to sleeve when the fast path is blocked, and back. TCP
//! connections of containers survive this.

use std::io::Write as _;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_paths::heartbeat;
use weave_tests::endpoints::{
    attach_all, bulk_tcp_between, connection_address, first_and_last, keep_busy, longest_ping_gap,
    wait_all_pings,
};
use weave_tests::lab::firewall::VXLAN_PORT;
use weave_tests::lab::{Block, Host, Lab, Options, Plan, netns};
use weave_tests::process::{self, LIMIT};
use weave_tests::traffic::NumberedTcpStream;

const PING_INTERVAL: Duration = Duration::from_millis(20);
const FAST: &str = "established unencrypted fastdp";
const SLEEVE: &str = "established unencrypted sleeve";

/// Launches two hosts and calls `block` while a container on the first host sends pings and a TCP
/// stream to one on the second. Checks that traffic moves to sleeve, and back after the block is
/// lifted. If `both_switch` is set, the second host must change its overlay as well. `fast` and
/// `slow` are the states in `status connections`.
fn check_switch(
    lab: &Lab,
    fast: &str,
    slow: &str,
    both_switch: bool,
    block: impl FnOnce(&Host, &Host) -> Result<Block>,
) -> Result<()> {
    lab.launch_all(&[])?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    let pairs = [(first, second), (second, first)];
    // The packets of the first host are blocked, so it must switch in every case.
    let switching = if both_switch { &pairs[..] } else { &pairs[..1] };

    let ends = attach_all(lab)?;
    wait_all_pings(&ends)?;
    for (host, other) in pairs {
        let line = host.wait_connection_to(other, &[fast])?;
        ensure!(
            !line.contains("reason="),
            "the fast path is shown with a reason: {line}"
        );
    }

    let connection = connection_address(first, second)?;
    let (near, far) = first_and_last(&ends)?;
    let interval = PING_INTERVAL.as_secs_f64().to_string();
    let ping = near
        .container
        .spawn(&["ping", "-n", "-i", &interval, &far.ip.to_string()])?;
    let stream = NumberedTcpStream::start(near.container.netns(), far.container.netns(), far.ip)?;
    stream.wait_more(100)?;

    // Reading the gap resets it, so that the next reading covers only the switch.
    let _gap_before = stream.longest_gap();
    let logged: Vec<usize> = switching.iter().map(|(host, _)| host.log().len()).collect();
    // A late heartbeat may have moved a host to sleeve already, and then the block would cause no
    // change to log.
    for (host, other) in switching {
        host.wait_connection_to(other, &[fast])?;
    }

    // While the fast path is blocked, traffic moves to sleeve, and the status shows why.
    let block = block(first, second)?;
    for (host, other) in switching {
        host.wait_connection_to(other, &[slow, "reason="])?;
    }
    stream
        .wait_more(200)
        .context("traffic stopped after the change to sleeve")?;
    let gap_to_sleeve = stream.longest_gap();
    ensure!(block.dropped()? > 0, "the firewall dropped nothing");

    // Once the block is lifted, traffic returns to the fast path.
    block.unblock()?;
    for (host, other) in switching {
        let line = host.wait_connection_to(other, &[fast])?;
        ensure!(
            !line.contains("reason="),
            "the fast path is shown with a reason: {line}"
        );
    }
    stream
        .wait_more(200)
        .context("traffic stopped after the return to the fast path")?;
    let gap_to_fastdp = stream.longest_gap();

    stream.finish()?;
    let ping = ping.interrupt(LIMIT)?;
    let silence = PING_INTERVAL * longest_ping_gap(&ping.stdout);

    // The peers have kept their connection, and both switches are logged in order.
    let now = connection_address(first, second)?;
    ensure!(
        now == connection,
        "the connection was replaced: {connection} before, {now} after"
    );
    for ((host, other), before) in switching.iter().zip(logged) {
        let (log, name) = (host.log(), other.peer_name());
        let new_log = log.get(before..).context("the log was truncated")?;
        let mut peer_lines = new_log
            .lines()
            .filter(|line| line.contains("fastdp is ") && line.contains(&name));
        ensure!(
            peer_lines.any(|line| line.contains("is not in use: ")),
            "the log of {} does not mention the change to sleeve:\n{new_log}",
            host.name()
        );
        ensure!(
            peer_lines.any(|line| line.contains("is in use")),
            "the log of {} does not mention the return to the fast path:\n{new_log}",
            host.name()
        );
    }

    // `eprintln!` cannot be used, because the test harness hides its output.
    let _ignored = writeln!(
        std::io::stderr(),
        "longest interruptions: pings {silence:.2?}; TCP {gap_to_sleeve:.2?} on the change to sleeve, {gap_to_fastdp:.2?} on the return"
    );

    // A change takes seconds. Only one that has waited for the probes of an idle path takes this
    // long.
    let longest = silence.max(gap_to_sleeve).max(gap_to_fastdp);
    ensure!(
        longest < Duration::from_secs(25),
        "traffic has stopped for {longest:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn traffic_moves_to_sleeve_and_back() {
    Plan::mesh(2).trusted().test("blocked", |lab: &Lab| {
        check_switch(lab, FAST, SLEEVE, true, |a, b| lab.block_vxlan(a, b))
    });
}

#[test]
#[ignore = "needs root"]
fn traffic_moves_to_sleeve_if_one_direction_is_blocked() {
    Plan::mesh(2).trusted().test("blocked-there", |lab: &Lab| {
        check_switch(lab, FAST, SLEEVE, false, |a, b| {
            lab.block_one_way(a, b, VXLAN_PORT)
        })
    });
}

#[test]
#[ignore = "needs root"]
fn connections_are_encrypted_unless_both_peers_trust_the_subnet() {
    let with_password = Options::new().password("correct horse battery staple");
    let plan = Plan::mesh(2)
        .without_keys()
        .host_options(
            1,
            with_password
                .clone()
                .trusted_subnets("172.30.0.0/16,2001:db8::/32"),
        )
        .host_options(2, with_password);
    plan.test("one-trusts", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        for host in lab.hosts() {
            host.wait_connections(1, "established encrypted")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_tcp_transfer_survives_the_change_of_the_overlay() {
    Plan::mesh(2).trusted().test("blocked-bulk", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        first.wait_connection_to(second, &[FAST])?;
        second.wait_connection_to(first, &[FAST])?;
        let (near, far) = first_and_last(&ends)?;
        let _traffic = keep_busy(near, far)?;

        // VXLAN is blocked halfway through the first transfer.
        let mut block = None;
        bulk_tcp_between(near, far, 64 << 20, || {
            block = Some(lab.block_vxlan(first, second)?);
            Ok(())
        })
        .context("the transfer failed on the change to sleeve")?;
        first.wait_connection_to(second, &[SLEEVE])?;

        // The block is lifted halfway through the second transfer.
        let mut lifted = Ok(());
        bulk_tcp_between(near, far, 64 << 20, || {
            lifted = block.take().map_or(Ok(()), Block::unblock);
            Ok(())
        })
        .context("the transfer failed on the return to the fast path")?;
        lifted?;
        first.wait_connection_to(second, &[FAST])?;
        Ok(())
    });
}

fn signal_daemons(host: &Host, signal: i32) {
    for pid in host.daemon_pids() {
        process::signal(pid, signal);
    }
}

#[test]
#[ignore = "needs root"]
fn the_daemon_still_receives_heartbeats_after_a_burst() {
    Plan::mesh(2).trusted().test("deaf", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        second.wait_connection_to(first, &[FAST])?;

        // Heartbeats accumulate in the socket while the daemon is stopped by a signal.
        signal_daemons(second, libc::SIGSTOP);
        let to = (second.address(), VXLAN_PORT);
        let sent = netns::inside(first.netns(), || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            for uid in 0..2000 {
                // Arguments: destination and source short IDs, connection UID, MTU.
                socket.send_to(&heartbeat::packet(1, 2, uid, 100, 0), to)?;
            }
            Ok(())
        });
        signal_daemons(second, libc::SIGCONT);
        sent?;

        let near = first.endpoint("c")?;
        let far = second.endpoint("c")?;
        let _traffic = keep_busy(&near, &far)?;
        // Returning to the fast path after a block requires heartbeats, so it shows that the daemon
        // still reads them.
        let block = lab.block_vxlan(first, second)?;
        second.wait_connection_to(first, &[SLEEVE])?;
        block.unblock()?;
        second.wait_connection_to(first, &[FAST]).map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn the_connection_recovers_after_both_overlays_were_blocked() {
    Plan::mesh(2).trusted().test("blocked-both", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        let (near, far) = first_and_last(&ends)?;
        let _traffic = keep_busy(near, far)?;

        let blocks = [
            lab.block_vxlan(first, second)?,
            lab.block_sleeve(first, second)?,
        ];
        near.container.no_ping(far.ip)?;

        for block in blocks {
            block.unblock()?;
        }
        wait_all_pings(&ends)?;
        first.wait_connection_to(second, &[FAST])?;
        second.wait_connection_to(first, &[FAST])?;
        Ok(())
    });
}
