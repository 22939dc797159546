//! Multicast reaches the hosts and containers that listen, and no others
//! (docs/reference/traffic.md).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{Endpoint, attach_all, wait_all_pings};
use weave_tests::lab::{Container, Host, Lab, Options, Plan, netns};
use weave_tests::packets::{self, FrameSender};
use weave_tests::policy;
use weave_tests::process::{LIMIT, wait_for, wait_for_without_backoff};

/// Groups of both families. The first has the MAC address of the link-local group 224.0.0.1.
const GROUPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(239, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, 7)),
];
const OTHER_GROUP: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 9, 9, 9));
const LINK_LOCAL: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(224, 0, 0, 251)),
    IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb)),
];
const PORT: u16 = 9000;
const DATAGRAM: [u8; 777] = [0; 777];
/// Number of datagrams by which the path of a group is found.
const BURST: u64 = 20;

fn open(namespace: &str, group: IpAddr, port: u16) -> Result<UdpSocket> {
    let any = match group {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = netns::inside(namespace, || Ok(UdpSocket::bind((any, port))?))?;
    socket.set_read_timeout(Some(Duration::from_millis(50)))?;
    Ok(socket)
}

/// Returns a socket that listens to a group until it is dropped.
fn join(container: &Container, group: IpAddr) -> Result<UdpSocket> {
    let socket = open(container.netns(), group, PORT)?;
    match group {
        IpAddr::V4(group) => socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?,
        IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
    }
    Ok(socket)
}

fn wait_stream(from: &Container, group: IpAddr, listener: &UdpSocket) -> Result<()> {
    let sender = open(from.netns(), group, 0)?;
    wait_for_without_backoff(&format!("a datagram for {group}"), LIMIT, || {
        sender.send_to(&DATAGRAM, (group, PORT))?;
        Ok(listener.recv(&mut [0]).ok().map(drop))
    })
}

fn received_bytes(container: &Container) -> Result<u64> {
    netns::counter(
        container.netns(),
        "ethwe",
        netns::DeviceCounter::ReceivedBytes,
    )
}

/// Returns `x` if a whole burst has arrived, `-` if next to nothing has, and `?` otherwise.
fn delivery_sign(datagrams: u64) -> char {
    match datagrams {
        0..5 => '-',
        BURST.. => 'x',
        _ => '?',
    }
}

/// Waits until the datagrams of the first container for a group take exactly the links between
/// successive hosts, and reach exactly the other containers, for which `links` and `containers`
/// have an `x`.
fn wait_spread(
    lab: &Lab,
    ends: &[Endpoint],
    group: IpAddr,
    links: &str,
    containers: &str,
) -> Result<()> {
    let (first, others) = ends.split_first().context("no container")?;
    let sender = open(first.container.netns(), group, 0)?;
    let counters = lab
        .hosts()
        .windows(2)
        .map(|link| lab.change_packets(&link[0], &link[1], "meta length 800-1000"))
        .collect::<Result<Vec<_>>>()?;

    let datagrams = || -> Result<Vec<u64>> {
        let at_ports = others
            .iter()
            .map(|end| Ok(received_bytes(&end.container)? / DATAGRAM.len() as u64));
        counters
            .iter()
            .map(|counter| counter.dropped())
            .chain(at_ports)
            .collect()
    };

    wait_for(
        &format!("{group} to spread as {links} {containers}"),
        LIMIT,
        || {
            let before = datagrams()?;
            for _ in 0..BURST {
                sender.send_to(&DATAGRAM, (group, PORT))?;
            }

            // The pings follow the datagrams, so those have arrived once the pings are answered.
            others
                .iter()
                .try_for_each(|end| first.container.wait_ping(end.ip))?;
            let seen: String = datagrams()?
                .into_iter()
                .zip(before)
                .map(|(now, before)| delivery_sign(now - before))
                .collect();
            ensure!(
                seen == format!("{links}{containers}"),
                "it spreads as {seen}"
            );
            Ok(Some(()))
        },
    )
}

/// Returns a container on each host, and a second one on the last.
fn launch(lab: &Lab) -> Result<Vec<Endpoint>> {
    // Sleeve's batches become single packets, which can be counted.
    lab.disable_offloads()?;
    lab.launch_all(&[])?;
    let mut ends = attach_all(lab)?;
    ends.push(lab.host(lab.hosts().len())?.endpoint("second")?);
    wait_all_pings(&ends)?;
    Ok(ends)
}

/// Follows listeners in a line of three hosts of an open cluster, whose relay sees the groups that
/// it passes on. `reached` are the containers that get a group to which the first one on the last
/// host listens: without BPF, all those of a host through which it passes.
fn check_line(lab: &Lab, reached: &str) -> Result<()> {
    let ends = launch(lab)?;
    for (group, link_local) in GROUPS.into_iter().zip(LINK_LOCAL) {
        wait_spread(lab, &ends, group, "--", "---")?;
        wait_spread(lab, &ends, link_local, "xx", "xxx")?;

        let mut fastest = Duration::MAX;
        for (listener, links, containers) in [(2, "xx", reached), (1, "x-", "x--")] {
            let (socket, joined) = (join(&ends[listener].container, group)?, Instant::now());
            wait_stream(&ends[0].container, group, &socket)?;
            fastest = fastest.min(joined.elapsed());
            wait_spread(lab, &ends, group, links, containers)?;
        }

        // Without IGMP or MLD it would take up to a minute. The machine may be busy, so one of the
        // two is enough.
        ensure!(
            fastest < Duration::from_secs(5),
            "the first datagram for {group} took {fastest:?}"
        );
    }

    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_fast_path_carries_a_group_only_to_its_listeners() {
    Plan::line(3)
        .without_keys()
        .dual_stack()
        .test("groups-fast", |lab| check_line(lab, "-x-"));
}

#[test]
#[ignore = "needs root"]
fn sleeve_carries_a_group_only_to_its_listeners() {
    let options = Options::new().no_fastdp();
    Plan::line(3)
        .without_keys()
        .dual_stack()
        .options(options)
        .test("groups-sleeve", |lab| check_line(lab, "xxx"));
}

#[test]
#[ignore = "needs root"]
fn a_relay_between_the_overlays_carries_a_group_only_to_its_listeners() {
    let plan = Plan::line(3)
        .without_keys()
        .dual_stack()
        .host_options(3, Options::new().no_fastdp());
    plan.test("groups-mixed", |lab| check_line(lab, "-xx"));
}

/// Sends datagrams until `done` is set, each of which must arrive.
fn stream_without_loss(from: &Container, listener: &UdpSocket, done: &AtomicBool) -> Result<()> {
    let sender = open(from.netns(), GROUPS[0], 0)?;
    for number in (0u32..).take_while(|_| !done.load(Ordering::Relaxed)) {
        sender.send_to(&number.to_be_bytes(), (GROUPS[0], PORT))?;
        let mut arrived = [0xff; 4];
        wait_for_without_backoff(&format!("datagram {number}"), LIMIT, || {
            while arrived != number.to_be_bytes() {
                listener.recv(&mut arrived)?;
            }
            Ok(Some(()))
        })?;
        // This sets the rate of the stream.
        std::thread::sleep(Duration::from_millis(2));
    }

    Ok(())
}

/// Kills and relaunches each daemon in turn, and checks that a listener who joins in between gets
/// its group.
fn restart_each_daemon(lab: &Lab, ends: &[Endpoint]) -> Result<()> {
    for host in lab.hosts() {
        wait_spread(lab, ends, GROUPS[1], "-", "--")?;
        host.kill_daemon()?;
        let newcomer = join(&ends[2].container, GROUPS[1])?;
        wait_stream(&ends[0].container, GROUPS[1], &newcomer)?;

        host.launch(&["--resume"])?;
        // The new daemon has seen no report of either listener.
        wait_spread(lab, ends, OTHER_GROUP, "-", "--")?;
        wait_spread(lab, ends, GROUPS[1], "x", "-x")?;
    }

    Ok(())
}

#[test]
#[ignore = "needs root"]
fn listeners_lose_nothing_while_a_daemon_is_away() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("groups-restart", |lab| {
            let (ends, done) = (launch(lab)?, AtomicBool::new(false));
            let sender = &ends[0].container;
            let listener = join(&ends[1].container, GROUPS[0])?;
            wait_stream(sender, GROUPS[0], &listener)?;

            std::thread::scope(|scope| {
                let stream = scope.spawn(|| stream_without_loss(sender, &listener, &done));
                let restarted = restart_each_daemon(lab, &ends);
                done.store(true, Ordering::Relaxed);
                stream
                    .join()
                    .ok()
                    .context("the stream has panicked")?
                    .and(restarted)
            })
        });
}

/// Returns a socket that has joined 100 IPv6 groups. `high` selects the groups.
fn join_many(container: &Container, high: u16) -> Result<UdpSocket> {
    let socket = open(container.netns(), GROUPS[1], 0)?;
    for low in 0..100 {
        socket.join_multicast_v6(&Ipv6Addr::new(0xff05, 0, 0, 0, 0, 1, high, low), 0)?;
    }
    Ok(socket)
}

#[test]
#[ignore = "needs root"]
fn hosts_routers_and_greedy_containers_get_their_groups() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("groups-special", |lab| {
            let (mut ends, host) = (launch(lab)?, lab.host(2)?);
            let (sender, container) = (ends[0].container.clone(), ends[1].container.clone());
            let wait_nothing = |ends: &[Endpoint]| wait_spread(lab, ends, OTHER_GROUP, "-", "--");

            // The host itself.
            let exposed: Ipv4Addr = host
                .weave(&["expose"])?
                .ok()?
                .split_whitespace()
                .next()
                .unwrap_or_default()
                .parse()?;
            let socket = open(host.netns(), OTHER_GROUP, PORT)?;
            wait_nothing(&ends)?;
            socket.join_multicast_v4(&OTHER_GROUP.to_string().parse()?, &exposed)?;
            wait_spread(lab, &ends, OTHER_GROUP, "x", "--")?;
            drop(socket);
            wait_nothing(&ends)?;

            // Version 2 of IGMP sends its reports to the group itself.
            let old = "echo 2 > /proc/sys/net/ipv4/conf/ethwe/force_igmp_version";
            container.exec(&["sh", "-ec", old])?.ok()?;
            wait_stream(&sender, OTHER_GROUP, &join(&container, OTHER_GROUP)?)?;
            wait_nothing(&ends)?;

            // A container with too many groups gets all, and its neighbour still gets none.
            let sockets = (0..3)
                .map(|high| join_many(&container, high))
                .collect::<Result<Vec<_>>>()?;
            wait_spread(lab, &ends, OTHER_GROUP, "x", "x-")?;
            drop(sockets);
            wait_nothing(&ends)?;

            // A container that may send for others also listens for them.
            let router = host.container("router")?;
            let addresses = host.attach(&router, &["--allow-source=any"])?;
            ends.push((router, addresses[0]).into());
            wait_spread(lab, &ends, OTHER_GROUP, "x", "--x")
        });
}

#[test]
#[ignore = "needs root"]
fn no_report_suppresses_that_of_another_container() {
    Plan::mesh(1).dual_stack().test("suppression", |lab: &Lab| {
        let ends = launch(lab)?;
        let (first, second) = (&ends[0].container, &ends[1].container);
        let old = ["net.ipv4.conf.all.force_igmp_version=2", "net.ipv6.conf.all.force_mld_version=1"];
        first.exec(&["sysctl", "-qw", old[0], old[1]])?.ok()?;

        let count = "table netdev t { counter c { }; chain in { type filter hook ingress device ethwe priority 0;
                     igmp type membership-report-v2 counter name c; icmpv6 type mld-listener-report counter name c; }; }";
        second.exec(&["nft", count])?.ok()?;

        // Just after the start, a single report sometimes gets through. This checks only the
        // settled state.
        wait_for("reports that the second container does not hear", LIMIT, || {
            second.exec(&["nft", "reset counter netdev t c"])?.ok()?;
            for group in GROUPS {
                wait_stream(second, group, &join(first, group)?)?;
            }
            let heard = second.exec(&["nft", "list counter netdev t c"])?.ok()?;
            ensure!(heard.contains("packets 0"), "{heard}");
            Ok(Some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn a_datagram_of_the_host_arrives_once() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("host-sends", |lab: &Lab| {
            let (ends, host, group) = (launch(lab)?, lab.host(1)?, GROUPS[0]);
            host.weave(&["expose"])?.ok()?;
            host.sh("ip route add 224.0.0.0/4 dev weave")?;

            let (sender, listener) = (
                open(host.netns(), group, 0)?,
                join(&ends[1].container, group)?,
            );

            let mut seen = BTreeSet::new();
            let mut numbers = 0u64..;
            wait_for_without_backoff("twenty datagrams", LIMIT, || {
                sender.send_to(
                    &numbers.next().unwrap_or_default().to_be_bytes(),
                    (group, PORT),
                )?;
                let mut number = [0; 8];
                while listener.recv(&mut number).is_ok() {
                    if !seen.insert(number) {
                        return Ok(Some(Err(anyhow::anyhow!("a datagram has arrived twice"))));
                    }
                }
                Ok((seen.len() >= 20).then_some(Ok(())))
            })?
        });
}

/// Sends messages of IGMP and MLD to all hosts of the link. Each contains `TEXT:NUMBER;`. Returns
/// these marks.
fn send_group_messages(end: &Endpoint, text: &str) -> Result<BTreeSet<String>> {
    // Query, report and an unknown type; query, done and report.
    const IGMP_TYPES: [u8; 3] = [0x11, 0x22, 0x30];
    const MLD_TYPES: [u8; 3] = [130, 132, 143];

    let sender = FrameSender::open(end.container.netns(), "ethwe")?;
    let [a, b, c, d, e, f] = sender.mac;
    let link_local = Ipv6Addr::from([
        0xfe,
        0x80,
        0,
        0,
        0,
        0,
        0,
        0,
        a ^ 2,
        b,
        c,
        0xff,
        0xfe,
        d,
        e,
        f,
    ]);

    let mut marks = BTreeSet::new();
    let mut message = |kind: u8| {
        let mark = format!("{text}:{kind};");
        let message = [&[kind][..], &[0; 27], format!("{mark:32}").as_bytes()].concat();
        marks.insert(mark);
        message
    };

    for kind in IGMP_TYPES {
        let packet = packets::igmp(end.ip, Ipv4Addr::new(224, 0, 0, 1), &message(kind));
        // The kernel may report a drop.
        let _dropped = sender.send(
            [1, 0, 0x5e, 0, 0, 1],
            &packets::tagged(&[], libc::ETH_P_IP as u16, &packet),
        );
    }

    for kind in MLD_TYPES {
        let packet = packets::mld(
            link_local,
            Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1),
            &message(kind),
        );
        let _dropped = sender.send(
            [0x33, 0x33, 0, 0, 0, 1],
            &packets::tagged(&[], libc::ETH_P_IPV6 as u16, &packet),
        );
    }

    Ok(marks)
}

fn attach_sandbox(host: &Host, name: &str) -> Result<Endpoint> {
    let container = host.container(name)?;
    let ip = host.attach(&container, &["--label=weave.egress="])?.pop();
    Ok(Endpoint::from((container, ip.context("no address")?)))
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_joins_groups_but_no_container_hears_its_igmp_and_mld() {
    Plan::members(1)
        .trusted()
        .dual_stack()
        .test("mcsandbox", |lab: &Lab| {
            let host = lab.host(1)?;
            host.launch(&[])?;
            let sandbox = attach_sandbox(host, "box")?;
            let accomplice = attach_sandbox(host, "accomplice")?;
            let (ordinary, near, far) = (
                host.endpoint("ordinary")?,
                host.endpoint("near")?,
                lab.admin()?.endpoint("far")?,
            );
            far.container.wait_ping(near.ip)?;

            // If the daemon missed the reports, it would notice new groups once a minute: too late
            // for the second one.
            for group in GROUPS {
                let (listener, start) = (join(&sandbox.container, group)?, Instant::now());
                wait_stream(&far.container, group, &listener)?;
                ensure!(
                    start.elapsed() < Duration::from_secs(45),
                    "{group} has taken {:?}",
                    start.elapsed()
                );
            }

            let mut taps = Vec::new();
            for (end, is_ordinary) in [(&near, true), (&far, true), (&accomplice, false)] {
                taps.push((
                    end,
                    is_ordinary,
                    FrameSender::open(end.container.netns(), "ethwe")?,
                    String::new(),
                ));
            }

            let secrets = wait_for("the messages of an ordinary container", LIMIT, || {
                let secrets = send_group_messages(&sandbox, "secret")?;
                let sentinels = send_group_messages(&ordinary, "sentinel")?;
                for (end, is_ordinary, tap, heard) in &mut taps {
                    *heard += &String::from_utf8_lossy(&tap.drain()?.concat());
                    let missing: Vec<_> = sentinels
                        .iter()
                        .filter(|mark| !heard.contains(*mark))
                        .collect();
                    ensure!(
                        !*is_ordinary || missing.is_empty(),
                        "{} lacks {missing:?}",
                        end.container.id()
                    );
                }
                Ok(Some(secrets))
            })?;

            for (end, _, _, heard) in &taps {
                let leaked: Vec<_> = secrets
                    .iter()
                    .filter(|mark| heard.contains(*mark))
                    .collect();
                ensure!(
                    leaked.is_empty(),
                    "{} has heard {leaked:?}",
                    end.container.id()
                );
            }
            Ok(())
        });
}

/// Like [`wait_stream`], but fails if it takes half a minute. The daemon reads all groups once a
/// minute, so a test needs several rounds.
fn wait_briefly(from: &Container, group: IpAddr, listener: &UdpSocket) -> Result<()> {
    let start = Instant::now();
    wait_stream(from, group, listener)?;

    let waited = start.elapsed();
    ensure!(waited.as_secs() < 30, "{group} has taken {waited:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn reports_are_heard_on_a_host_that_has_an_address_for_services() {
    Plan::mesh(1).trusted().dual_stack().test("mcbar", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        host.weave(&["expose", "--for-services"])?.ok()?;
        let ends = [host.endpoint("sender")?, host.endpoint("server")?];
        let [sender, server] = ends.each_ref().map(|end| &end.container);

        for group in GROUPS.repeat(2) {
            wait_spread(lab, &ends, group, "", "-")?;
            wait_briefly(sender, group, &join(server, group)?)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_listener_whose_reports_are_lost_does_not_wait_a_minute() {
    Plan::mesh(1).trusted().test("mclost", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let ends = [host.endpoint("sender")?, host.endpoint("server")?];
        let [sender, server] = ends.each_ref().map(|end| &end.container);

        // A server restarts. Its kernel sends each report once, so that none is still to come.
        netns::run_in(server.netns(), &["sysctl", "net.ipv4.igmp_qrv=1"])?.ok()?;
        let lose = "table ip lossy { chain out { type filter hook output priority 0; ip protocol igmp drop; }; }";
        for group in [GROUPS[0], OTHER_GROUP] {
            wait_stream(sender, group, &join(server, group)?)?;
            wait_spread(lab, &ends, group, "", "-")?;

            netns::run_in(server.netns(), &["nft", lose])?.ok()?;
            wait_briefly(sender, group, &join(server, group)?)?;
            netns::run_in(server.netns(), &["nft", "delete table ip lossy"])?.ok()?;
        }

        // It becomes a sandbox, whose reports are denied. It has had rules, so its port stays as it is.
        host.attach(server, &["--label=app=server"])?;
        policy::apply(host, &[policy::network_policy("open", "server", serde_json::json!({"ingress": [{}]}))])?;
        wait_stream(sender, OTHER_GROUP, &join(server, OTHER_GROUP)?)?;
        wait_spread(lab, &ends, OTHER_GROUP, "", "-")?;
        host.attach(server, &["--label=app=server", "--label=weave.egress="])?;
        wait_briefly(sender, OTHER_GROUP, &join(server, OTHER_GROUP)?)
    });
}
