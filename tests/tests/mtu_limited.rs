//! A path MTU applies only to its pair of hosts. It changes no container's interface, and only
//! probes determine it.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Protocol, Socket, Type};
use weave_tests::endpoints::{
    Endpoint, attach_all, both_families, first_and_last, implied_ipv6, keep_busy, ping_size,
    wait_all_pings,
};
use weave_tests::lab::{
    Container, Host, Lab, MtuLimit, Options, Plan, SiteLink, Underlay, Wiring, netns,
};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;

const FAST: &str = "established unencrypted fastdp";

fn mtu_of(container: &Container) -> Result<u32> {
    let link = container
        .exec(&["ip", "-o", "link", "show", "ethwe"])?
        .ok()?;
    let mtu = link
        .split(" mtu ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    Ok(mtu.context("ethwe has no MTU")?.parse()?)
}

/// Checks that IPv6 packets of 1280 bytes, TCP of both families, and multicast of full size arrive.
fn check_traffic(from: &Endpoint, to: &Endpoint) -> Result<()> {
    let (source, target) = (from.container.netns(), to.container.netns());
    let ping = format!("ping -n -c 1 -W 1 -M do -s 1232 {}", implied_ipv6(to.ip));
    wait_for("a response to a ping of 1280 bytes", LIMIT, || {
        from.container.exec(&["sh", "-c", &ping])?.ok().map(Some)
    })?;

    for address in both_families(to.ip) {
        bulk_tcp(source, target, address, 1 << 20)?;
    }

    let full = usize::try_from(mtu_of(&from.container)?)?;
    for (any, group, headers) in [("0.0.0.0:0", "224.0.0.1", 28), ("[::]:0", "ff02::1", 48)] {
        let receiver = netns::inside(target, || Ok(UdpSocket::bind(any)?))?;
        receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
        let sender = netns::inside(source, || Ok(UdpSocket::bind(any)?))?;
        let sender = Socket::from(sender);
        netns::inside(source, || Ok(sender.bind_device(Some(b"ethwe"))?))?;

        let group = SocketAddr::new(group.parse()?, receiver.local_addr()?.port());
        let (sent, mut received) = (vec![7; full - headers], vec![0; full]);
        wait_for(&format!("multicast of full size to {group}"), LIMIT, || {
            sender.send_to(&sent, &group.into())?;
            let length = receiver.recv(&mut received)?;
            Ok((received.get(..length) == Some(&sent)).then_some(()))
        })?;
    }

    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_peer_behind_an_mtu_limited_vpn_changes_no_container() {
    Plan::mesh(3)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv4)
        .test("vpn", |lab: &Lab| {
            let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
            let seed = format!("--ipalloc-init=seed={}", first.peer_name());
            first.launch(&[&seed])?;
            second.launch(&[&seed, &first.address().to_string()])?;
            let (near, neighbour) = (first.endpoint("c")?, second.endpoint("c")?);

            let _site = lab.site(&[third], Wiring::default().link(SiteLink::Tun).mtu(1280))?;
            for host in [first, second] {
                host.sh(&format!(
                    "ip route add {} dev eth0 mtu 1280",
                    third.address()
                ))?;
            }
            third.launch(&[&seed, &first.address().to_string()])?;
            let behind_vpn = third.endpoint("c")?;

            first.wait_connection_to(third, &[FAST, "mtu-limited="])?;
            ensure!(
                mtu_of(&near.container)? == 1408,
                "a running container was changed"
            );
            first.wait_connection_to(third, &[FAST, "mtu=1230"])?;
            first.wait_connection_to(second, &[FAST, "mtu=1408"])?;

            check_traffic(&near, &behind_vpn)?;
            check_traffic(&behind_vpn, &near)?;
            check_traffic(&neighbour, &near)?;
            ensure!(mtu_of(&first.endpoint("new")?.container)? == 1408);

            // The host itself is told that its packets are too long, although they take the bridge.
            first.weave(&["expose"])?.ok()?;
            bulk_tcp(
                first.netns(),
                behind_vpn.container.netns(),
                behind_vpn.ip,
                1 << 20,
            )
        });
}

/// Runs traffic over a path of 1300 bytes that sends no ICMP errors and drops fragments.
fn silent_path(name: &str, plan: Plan, state: &[&str]) {
    let plan = plan.dual_stack().underlay(Underlay::Ipv4);
    plan.test(name, |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let _site = lab.site(
            &[second],
            Wiring::default().mtu_limit(MtuLimit::Silent(1300)),
        )?;
        let _block = lab.drop_fragments()?;

        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        first.wait_connection_to(second, state)?;
        second.wait_connection_to(first, state)?;

        let (near, far) = first_and_last(&ends)?;
        check_traffic(near, far)
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_passes_a_silent_mtu_limited_path_on_the_fast_path() {
    silent_path("silent", Plan::mesh(2).trusted(), &[FAST, "mtu=1250"]);
}

#[test]
#[ignore = "needs root"]
fn ipv6_passes_a_silent_mtu_limited_path_on_sleeve() {
    let plan = Plan::mesh(2).options(Options::new().no_fastdp());
    silent_path("silent-sleeve", plan, &["sleeve", "mtu=1214"]);
}

#[test]
#[ignore = "needs root"]
fn a_path_that_sends_icmp_errors_is_followed() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv4)
        .test("told", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let mut site = lab.site(&[second], Wiring::default())?;
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;

            let (near, far) = first_and_last(&ends)?;
            let _traffic = keep_busy(near, far)?;
            first.wait_connection_to(second, &[FAST, "mtu=1408"])?;

            site.rewire(site.wiring().mtu_limit(MtuLimit::WithIcmp(1300)))?;
            first.wait_connection_to(second, &[FAST, "mtu=1250"])?;
            second.wait_connection_to(first, &[FAST, "mtu=1250"])?;
            ensure!(
                mtu_of(&near.container)? == 1408,
                "a running container was changed"
            );
            check_traffic(near, far)
        });
}

/// Sends an ICMP error from `forger`, which says that sleeve's packets from `victim` to `peer` must
/// not exceed 1300 bytes. Newer kernels accept no value below 1280.
fn forge_too_big(forger: &Host, victim: Ipv4Addr, peer: Ipv4Addr) -> Result<()> {
    let mut icmp = vec![3, 4, 0, 0, 0, 0];
    icmp.extend(1300u16.to_be_bytes());
    icmp.write_all(&[0x45, 0, 5, 220, 0, 0, 0x40, 0, 64, 17, 0, 0])?;
    icmp.extend([victim.octets(), peer.octets()].concat());
    icmp.extend([6783u16, 6783, 1480, 0].map(u16::to_be_bytes).concat());

    let words = icmp
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from(u16::from_be_bytes(*word)));
    let checksum = u16::try_from(0xffff - words.sum::<u32>() % 0xffff)?;
    icmp.splice(2..4, checksum.to_be_bytes());

    netns::inside(forger.netns(), || {
        let socket = Socket::new(
            Domain::IPV4,
            Type::from(libc::SOCK_RAW),
            Some(Protocol::ICMPV4),
        )?;
        socket.send_to(&icmp, &SocketAddr::new(IpAddr::V4(victim), 0).into())?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_forged_icmp_error_changes_no_mtu() {
    for (name, options, state) in [
        ("forged", Options::new(), [FAST, "mtu=1408"]),
        (
            "forged-sleeve",
            Options::new().no_fastdp(),
            ["sleeve", "mtu=1408"],
        ),
    ] {
        let plan = Plan::mesh(2)
            .trusted()
            .dual_stack()
            .underlay(Underlay::Ipv4)
            .options(options);
        plan.without_firewall().test(name, |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;
            first.wait_connection_to(second, &state)?;

            wait_for("the kernel to believe the error", LIMIT, || {
                forge_too_big(second, first.ipv4()?, second.ipv4()?)?;
                let route = first.sh(&format!("ip route get {}", second.address()))?;
                Ok(route.contains("mtu 1300").then_some(()))
            })?;

            let (near, far) = first_and_last(&ends)?;
            let check = || {
                first.wait_connection_to(second, &state)?;
                wait_for("a response to a ping of full size", LIMIT, || {
                    ping_size(&near.container, far.ip, 1408, "do")?
                        .ok()
                        .map(Some)
                })
            };

            bulk_tcp(
                near.container.netns(),
                far.container.netns(),
                far.ip,
                1 << 20,
            )?;
            check()?;

            // A new connection starts while the kernel still believes it.
            first.kill_daemon()?;
            first.launch(&[&second.address().to_string()])?;
            check().map(drop)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn running_containers_keep_their_mtu_until_the_operator_sets_one() {
    Plan::mesh(1).dual_stack().test("kept", |lab: &Lab| {
        let host = lab.host(1)?;
        let _site = lab.site(&[host], Wiring::default().bridged().mtu(9000))?;
        host.launch(&[])?;
        let old = host.endpoint("old")?.container;
        ensure!(
            mtu_of(&old)? == 8908,
            "the bridge over the card was not noticed"
        );

        host.sh("ip link set eth1 mtu 1500")?;
        host.kill_daemon()?;
        host.launch(&[])?;
        let new = host.endpoint("new")?.container;
        ensure!([mtu_of(&old)?, mtu_of(&new)?] == [8908; 2]);
        let status = host.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("kept for running containers, instead of 1408"),
            "{status}"
        );

        host.kill_daemon()?;
        host.launch(&["--mtu=1400"])?;
        wait_for("the MTU of the option", LIMIT, || {
            Ok(([mtu_of(&old)?, mtu_of(&new)?] == [1400; 2]).then_some(()))
        })
    });
}
