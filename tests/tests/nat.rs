//! Hosts behind NAT, and without UDP (docs/reference/nat.md).

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use weave_tests::endpoints::{
    Endpoint, answered, attach_all, bulk_tcp_both_ways, check_no_loss, longest_ping_gap, ping_size,
    wait_all_pings, wait_answers,
};
use weave_tests::lab::{Host, HostPlacement, Lab, Options, Plan, netns};
use weave_tests::process::{LIMIT, wait_for, wait_for_without_backoff};
use weave_tests::wiretap::{SECRET, secret_pings};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const DIRECT: &str = "path=direct";
const OVER_TCP: &str = "frames go over TCP";

/// Returns the number of frames and fragments that a host's sleeve has passed on.
fn relayed(host: &Host) -> Result<u64> {
    let sleeve = host.report()?.sleeve.context("no sleeve")?;
    sleeve
        .counters
        .get("relayed")
        .copied()
        .context("no counter")
}

fn open_socket(end: &Endpoint) -> Result<UdpSocket> {
    netns::inside(end.container.netns(), || {
        Ok(UdpSocket::bind("0.0.0.0:9000")?)
    })
}

/// Waits until a datagram with [`SECRET`] from one container arrives in another, at its address or
/// a group's.
fn wait_datagram(from: &Endpoint, to: &Endpoint, address: Ipv4Addr) -> Result<()> {
    let (sender, receiver) = (open_socket(from)?, open_socket(to)?);
    receiver.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
    receiver.set_read_timeout(Some(Duration::from_millis(50)))?;

    wait_for_without_backoff(
        &format!("a datagram from {} to {address} at {}", from.ip, to.ip),
        LIMIT,
        || {
            sender.send_to(SECRET.repeat(100).as_bytes(), (address, 9000))?;
            Ok(receiver.recv(&mut [0]).ok().map(drop))
        },
    )
}

fn check_traffic(near: &Endpoint, far: &Endpoint) -> Result<()> {
    bulk_tcp_both_ways(near, far, 1 << 20)?;
    for (from, to) in [(near, far), (far, near)] {
        wait_datagram(from, to, to.ip)?;
        wait_datagram(from, to, GROUP)?;
    }

    wait_for("a ping of full size", LIMIT, || {
        ping_size(&near.container, far.ip, 1408, "do")?
            .ok()
            .map(|_| Some(()))
    })
}

fn says(host: &Host, command: &[&str], part: &str) -> Result<()> {
    wait_for(part, LIMIT, || {
        let output = host.weave(command)?;
        let text = output
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(text.contains(part), "{output}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn every_pair_passes_traffic_and_is_direct_where_that_is_possible() {
    use HostPlacement::{Bare, Filtering, NoUdp, PortChanging, Public, TwoRouters};
    let places = [
        Public,
        Filtering,
        Bare,
        TwoRouters,
        PortChanging,
        PortChanging,
        NoUdp,
    ];
    Plan::mesh(7).test("nat-all", |lab: &Lab| {
        lab.internet(&places)?.launch_all(&[])?;
        let (ends, hosts) = (attach_all(lab)?, lab.hosts());
        wait_all_pings(&ends)?;

        let all = || hosts.iter().zip(&ends).zip(places);
        for (at, ((host, near), here)) in all().enumerate() {
            for ((other, far), there) in all().skip(at + 1) {
                let _pings = secret_pings(&near.container, far.ip)?;
                let expected = match (here, there) {
                    (Public, NoUdp) => OVER_TCP,
                    (Public, _) => "established encrypted",
                    (_, NoUdp) => "UDP is blocked between the peer and",
                    (PortChanging, PortChanging) => "both hosts are behind port-changing NAT",
                    (_, PortChanging) => "the peer is behind port-changing NAT",
                    _ => DIRECT,
                };
                host.wait_connection_to(other, &[expected])?;
                bulk_tcp_both_ways(near, far, 1 << 18)
                    .and_then(|()| wait_datagram(near, far, GROUP))
                    .and_then(|()| wait_datagram(far, near, near.ip))
                    .with_context(|| format!("{here:?} and {there:?}"))?;
            }
        }

        says(
            &hosts[1],
            &["doctor"],
            "behind NAT: its neighbours see it at 198.51.2.2:6783",
        )?;
        says(&hosts[6], &["doctor"], "so traffic goes over TCP")?;
        says(&hosts[6], &["doctor"], "same ports as TCP: 198.51.1.2:6783")?;
        says(
            &hosts[4],
            &["status", "paths", "h6"],
            "h6 * relay via h1 working",
        )?;
        let target = format!("{}", ends[5].ip);
        says(
            &hosts[4],
            &["ping", &ends[4].ip.to_string(), &target],
            "relayed, encrypted from end to end: both hosts are behind port-changing NAT",
        )
    });
}

#[test]
#[ignore = "needs root"]
fn traffic_leaves_the_relay_without_a_loss_and_survives_a_new_address() {
    Plan::mesh(3).test("nat-move", |lab: &Lab| {
        let internet = lab.internet(&[
            HostPlacement::Public,
            HostPlacement::Filtering,
            HostPlacement::Filtering,
        ])?;
        let [relay, left, right] = lab.hosts() else {
            unreachable!()
        };

        // Only the relay is reachable at first.
        let closed = "nft add rule inet nat passing ip daddr != 198.51.1.2 oifname wan drop";
        internet.at_router(left, closed)?;
        internet.launch_all(&[])?;

        let (near, far) = (left.endpoint("c")?, right.endpoint("c")?);
        near.container.wait_ping(far.ip)?;
        left.wait_connection_to(right, &["relayed", "no UDP passes the NAT"])?;
        check_traffic(&near, &far)?;

        // A new address also ends the pause after the search that has failed.
        let pings = secret_pings(&near.container, far.ip)?;
        wait_answers(&pings, 5)?;
        internet.at_router(left, "nft flush chain inet nat passing")?;
        internet.renumber(left, 3)?;
        right.wait_connection_to(left, &["198.51.2.3:6783", DIRECT])?;
        left.wait_connection_to(right, &[DIRECT])?;
        wait_answers(&pings, 5)?;

        println!(
            "a new address has cost {} pings, 20 ms apart",
            longest_ping_gap(&pings.printed()?)
        );

        wait_for("the relay's counter to stand still", LIMIT, || {
            let before = relayed(relay)?;
            wait_answers(&pings, 25)?;
            Ok((before > 0 && relayed(relay)? == before).then_some(()))
        })?;
        check_traffic(&near, &far)?;

        // The path is lost, and the relay takes over.
        internet.at_router(left, closed)?;
        left.wait_connection_to(right, &["relayed"])?;
        wait_answers(&pings, 5)?;

        // Whoever stops the relay is warned, and the others do not blame each other.
        let stopped = relay.weave(&["stop", "--keep-traffic"])?;
        ensure!(
            stopped.stderr.contains("this host relays for others"),
            "{stopped}"
        );
        says(
            left,
            &["doctor"],
            "this host has no connection, and so reaches none of",
        )
    });
}

#[test]
#[ignore = "needs root"]
fn the_first_packets_are_relayed_and_none_is_lost_by_the_move() {
    // Hosts with room for another connection would punch through the NAT before the first packet.
    let limited = || Options::new().arg("--conn-limit=1");
    let plan = Plan::mesh(3)
        .host_options(2, limited())
        .host_options(3, limited());
    plan.test("nat-first", |lab: &Lab| {
        let internet = lab.internet(&[
            HostPlacement::Public,
            HostPlacement::Bare,
            HostPlacement::Bare,
        ])?;
        let [_, left, right] = lab.hosts() else {
            unreachable!()
        };

        internet.at_router(left, "ip route add 198.51.3.2 via 198.51.2.1 mtu lock 1400")?;
        internet.launch_all(&[])?;
        let (near, far) = (left.endpoint("c")?, right.endpoint("c")?);

        for (host, other) in [(left, right), (right, left)] {
            wait_for("a session", LIMIT, || {
                Ok(host
                    .report()?
                    .router
                    .indirect_peers
                    .iter()
                    .filter(|peer| peer.nick_name == other.name())
                    .find_map(|peer| peer.mtu))
            })?;
        }

        let (pings, start) = (secret_pings(&near.container, far.ip)?, Instant::now());
        left.wait_connection_to(right, &[DIRECT])?;
        right.wait_connection_to(left, &[DIRECT])?;
        println!(
            "direct after {:?}, and {} pings",
            start.elapsed(),
            answered(&pings.printed()?).len()
        );

        wait_answers(&pings, 25)?;
        check_no_loss(pings)?;
        // Full-size packets pass the MTU-limited path in fragments.
        check_traffic(&near, &far)
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_on_one_lan_and_beyond_the_limit_of_connections_use_their_own_addresses() {
    let limited = || Options::new().arg("--conn-limit=1");
    Plan::mesh(4)
        .host_options(2, limited())
        .host_options(3, limited())
        .test("nat-lan", |lab: &Lab| {
            lab.internet(&[
                HostPlacement::Public,
                HostPlacement::Filtering,
                HostPlacement::SameLan,
                HostPlacement::Public,
            ])?
            .launch_all(&[])?;
            let (ends, hosts) = (attach_all(lab)?, lab.hosts());
            for (other, address) in [(2, "192.168.2.4:6783"), (3, "198.51.4.2:6783")] {
                let _pings = secret_pings(&ends[1].container, ends[other].ip)?;
                hosts[1].wait_connection_to(&hosts[other], &[address, DIRECT])?;
                check_traffic(&ends[1], &ends[other])?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn another_relay_stands_in_for_one_that_hangs() {
    Plan::mesh(4).test("nat-hang", |lab: &Lab| {
        lab.internet(&[
            HostPlacement::Public,
            HostPlacement::PortChanging,
            HostPlacement::PortChanging,
            HostPlacement::Public,
        ])?
        .launch_all(&[])?;
        let [first, left, right, second] = lab.hosts() else {
            unreachable!()
        };

        let (near, far) = (left.endpoint("c")?, right.endpoint("c")?);
        for host in [left, right] {
            host.wait_connection_to(second, &["established"])?;
        }
        let pings = secret_pings(&near.container, far.ip)?;
        wait_answers(&pings, 25)?;

        // Either relay may have the shorter round trip.
        let mut relays = [first, second];
        if left
            .wait_connection_to(right, &["relayed"])?
            .contains("via h4")
        {
            relays.reverse();
        }
        let [first, second] = relays;

        let before = relayed(second)?;
        first
            .daemon_pids()
            .into_iter()
            .for_each(|pid| weave_tests::process::signal(pid, libc::SIGSTOP));

        wait_for("the second relay", LIMIT, || {
            Ok((relayed(second)? > before + 50).then_some(()))
        })?;
        left.wait_connection_to(right, &[&format!("via {}", second.name())])?;
        ensure!(
            left.connection_to(first)?.is_some(),
            "the mesh has noticed first"
        );
        wait_answers(&pings, 5)
    });
}

/// Anything that the relay had decrypted recently would still be in its memory. The cluster has
/// host keys.
#[test]
#[ignore = "needs root"]
fn a_relay_never_has_the_plain_text() {
    Plan::mesh(3).test("nat-blind", |lab: &Lab| {
        lab.internet(&[
            HostPlacement::Public,
            HostPlacement::PortChanging,
            HostPlacement::PortChanging,
        ])?;
        let [relay, left, right] = lab.hosts() else {
            unreachable!()
        };

        relay
            .weave(&["init", "--no-restart", "--nickname", &relay.name()])?
            .ok()?;
        for host in [left, right] {
            let token = relay.weave(&["invite", "--token-only"])?.ok()?;
            host.weave(&[
                "join",
                "--no-restart",
                "--nickname",
                &host.name(),
                token.trim(),
            ])?
            .ok()?;
            host.wait_connection_to(relay, &["established"])?;
        }

        let (near, far) = (left.endpoint("c")?, right.endpoint("c")?);
        let pings = secret_pings(&near.container, far.ip)?;
        wait_answers(&pings, 50)?;
        wait_datagram(&near, &far, GROUP)?;
        ensure!(relayed(relay)? > 100, "nothing was relayed");
        ensure!(!has_in_memory(relay)?, "the relay has decrypted a frame");
        ensure!(has_in_memory(right)?, "the search is blind");

        relay.weave(&["revoke", &left.name()])?.ok()?;
        wait_for("the end of the session", LIMIT, || {
            Ok(right
                .report()?
                .router
                .indirect_peers
                .is_empty()
                .then_some(()))
        })?;
        near.container.no_ping(far.ip)
    });
}

fn contains_secret(bytes: &[u8]) -> bool {
    // SAFETY: both pointers are valid for their lengths.
    let found = unsafe {
        libc::memmem(
            bytes.as_ptr().cast(),
            bytes.len(),
            SECRET.as_ptr().cast(),
            SECRET.len(),
        )
    };
    !found.is_null()
}

/// Returns whether the writable memory of a host's daemon contains [`SECRET`].
fn has_in_memory(host: &Host) -> Result<bool> {
    use std::os::unix::fs::FileExt as _;
    let pid = *host.daemon_pids().first().context("no daemon")?;
    let (maps, memory) = (
        std::fs::read_to_string(format!("/proc/{pid}/maps"))?,
        std::fs::File::open(format!("/proc/{pid}/mem"))?,
    );

    for line in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let (start, end) = line
            .split(' ')
            .next()
            .and_then(|range| range.split_once('-'))
            .context("no range")?;
        let (start, end) = (
            u64::from_str_radix(start, 16)?,
            u64::from_str_radix(end, 16)?,
        );
        let mut bytes = vec![0; usize::try_from(end - start)?];
        if memory.read_exact_at(&mut bytes, start).is_ok() && contains_secret(&bytes) {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Waits until a host has exactly one connection, which works, and uses TCP or UDP as expected.
fn wait_transport(host: &Host, is_over_tcp: bool) -> Result<()> {
    wait_for(&format!("over TCP: {is_over_tcp}"), LIMIT, || {
        let states: Vec<_> = host
            .report()?
            .router
            .connections
            .into_iter()
            .filter_map(|connection| connection.remote)
            .map(|remote| (remote.is_over_tcp, remote.failure))
            .collect();
        Ok(states.eq(&[(is_over_tcp, None)]).then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn frames_go_over_tcp_while_udp_is_blocked() {
    for (name, plan, options) in [
        (
            "nat-tcp-open",
            Plan::mesh(2).without_keys(),
            &["--no-password"][..],
        ),
        ("nat-tcp", Plan::mesh(2), &[]),
    ] {
        plan.test(name, |lab: &Lab| {
            let internet = lab.internet(&[HostPlacement::Public, HostPlacement::NoUdp])?;
            let [public, hidden] = lab.hosts() else { unreachable!() };

            // Only port 443 leaves the site.
            public.sh("nft 'table ip web { chain in { type nat hook prerouting priority -100; tcp dport 443 redirect to 6783; udp dport 443 redirect to 6783; }; }'")?;
            internet.at_router(hidden, "nft add rule inet nat passing oifname wan tcp dport != 443 drop")?;
            public.launch(options)?;
            hidden.launch(&[&format!("{}:443", internet.address(public))])?;

            let (near, far) = (public.endpoint("c")?, hidden.endpoint("c")?);
            near.container.wait_ping(far.ip)?;
            check_traffic(&near, &far)?;
            let pings = secret_pings(&near.container, far.ip)?;
            let wait_both = |is_over_tcp| {
                for host in [public, hidden] {
                    wait_transport(host, is_over_tcp)?;
                }
                wait_answers(&pings, 5)
            };

            wait_both(true)?;
            internet.at_router(hidden, "nft flush chain inet nat passing")?;
            wait_both(false)?;
            internet.at_router(hidden, "nft add rule inet nat passing meta l4proto udp drop")?;
            wait_both(true)?;

            // A stream that is cut is opened again.
            hidden.sh("ss -HKnt dport = :443 | grep :443")?;
            wait_answers(&pings, 50)
        });
    }
}
