//! Tests of the lab itself: reachability between hosts, firewalls, impaired links, and removal.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::impair::{Impairments, Relay};
use weave_tests::lab::firewall::{SLEEVE_PORT, VXLAN_PORT};
use weave_tests::lab::{Host, Lab, MtuLimit, Nat, Plan, SiteLink, Underlay, Wiring, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::traffic::{NumberedTcpStream, bulk_tcp};

fn reaches(from: &Host, address: IpAddr) -> Result<bool> {
    Ok(from
        .exec(&["ping", "-n", "-c", "1", "-W", "1", &address.to_string()])?
        .success())
}

/// Waits until one ping is answered. On a busy machine, the first response may be late.
fn wait_reaches(from: &Host, address: IpAddr) -> Result<()> {
    wait_for(&format!("a ping response from {address}"), LIMIT, || {
        Ok(reaches(from, address)?.then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn hosts_on_one_segment_reach_each_other() {
    Plan::mesh(3)
        .without_firewall()
        .test("lab-mesh", |lab: &Lab| {
            wait_reaches(lab.host(1)?, lab.host(3)?.address())?;
            ensure!(lab.host(4).is_err(), "the lab has a fourth host");
            bulk_tcp(
                lab.host(1)?.netns(),
                lab.host(2)?.netns(),
                lab.host(2)?.address(),
                8 << 20,
            )
        });
}

#[test]
#[ignore = "needs root"]
fn hosts_in_a_line_reach_their_neighbours_only() {
    Plan::line(3)
        .without_firewall()
        .test("lab-line", |lab: &Lab| {
            let (first, middle, last) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
            wait_reaches(first, middle.address_towards(first)?)?;
            wait_reaches(last, middle.address_towards(last)?)?;
            ensure!(
                first.address_towards(last).is_err(),
                "h1 and h3 share a segment"
            );

            // Routes at both ends must not help, because the host between them does not forward
            // packets.
            first
                .exec(&["ip", "route", "add", "172.30.1.0/24", "via", "172.30.0.2"])?
                .ok()?;
            last.exec(&["ip", "route", "add", "172.30.0.0/24", "via", "172.30.1.2"])?
                .ok()?;
            ensure!(!reaches(first, last.address())?, "h2 forwards packets");
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_link_that_is_down_carries_no_packets() {
    Plan::mesh(2).test("lab-link", |lab: &Lab| {
        lab.link(lab.host(2)?, false)?;
        ensure!(
            !reaches(lab.host(1)?, lab.host(2)?.address())?,
            "the link still carries packets"
        );
        lab.link(lab.host(2)?, true)?;
        wait_reaches(lab.host(1)?, lab.host(2)?.address())
    });
}

#[test]
#[ignore = "needs root"]
fn removing_a_lab_kills_its_processes() {
    Plan::mesh(1).test("lab-outer", |_| {
        let inner = Plan::mesh(1).build("lab-inner")?;
        let host = inner.host(1)?.clone();

        // The process leaves its session, as daemons do.
        host.exec(&["sh", "-c", "setsid sleep 1000 & echo started"])?
            .ok()?;
        let pids = netns::pids(host.netns());
        ensure!(pids.len() == 1, "running: {pids:?}");

        drop(inner);
        ensure!(
            !netns::path(host.netns()).exists() && !host.run_dir().exists(),
            "the removed lab left a namespace or directory"
        );
        // The process is gone, or is a zombie (state `Z`) that its parent has not reaped yet.
        // A dying process leaves its namespace before it becomes a zombie.
        wait_for("the process to end", LIMIT, || {
            let state =
                std::fs::read_to_string(format!("/proc/{}/stat", pids.first().unwrap_or(&0)));
            Ok((state.is_err() || state.is_ok_and(|s| s.contains(") Z "))).then_some(()))
        })
    });
}

/// Returns whether a UDP packet of `length` bytes arrives at `port`. It is sent up to five times.
fn udp_reaches(from: &Host, to: &Host, port: u16, length: usize) -> Result<bool> {
    let receiver = netns::inside(to.netns(), || Ok(UdpSocket::bind((to.address(), port))?))?;
    receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
    let sender = netns::inside(from.netns(), || Ok(UdpSocket::bind((from.address(), 0))?))?;

    let mut buffer = [0; 65536];
    for _ in 0..5 {
        sender.send_to(&vec![0; length], SocketAddr::from((to.address(), port)))?;
        if receiver
            .recv(&mut buffer)
            .is_ok_and(|received| received == length)
        {
            return Ok(true);
        }
    }

    Ok(false)
}

#[test]
#[ignore = "needs root"]
fn blocks_drop_only_matching_packets_until_they_are_lifted() {
    Plan::mesh(3)
        .without_firewall()
        .test("lab-firewall", |lab: &Lab| {
            let [first, second, third] = lab.hosts() else {
                anyhow::bail!("the lab does not have three hosts")
            };
            wait_reaches(first, second.address())?;

            // A block drops one port between two hosts, in both directions.
            let block = lab.block_vxlan(first, second)?;
            ensure!(
                !udp_reaches(first, second, VXLAN_PORT, 10)?,
                "VXLAN from h1 to h2 is not blocked"
            );
            ensure!(
                !udp_reaches(second, first, VXLAN_PORT, 10)?,
                "VXLAN from h2 to h1 is not blocked"
            );
            ensure!(
                udp_reaches(first, third, VXLAN_PORT, 10)?,
                "VXLAN to another host is blocked"
            );
            ensure!(
                udp_reaches(first, second, SLEEVE_PORT, 10)?,
                "another port is blocked"
            );
            ensure!(
                block.dropped()? == 10,
                "{} packets were dropped",
                block.dropped()?
            );

            // Blocks are independent of each other.
            let also = lab.block_sleeve(second, first)?;
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 10)?,
                "sleeve is not blocked by a second block"
            );
            block.unblock()?;
            ensure!(
                udp_reaches(first, second, VXLAN_PORT, 10)?,
                "VXLAN is still blocked"
            );
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 10)?,
                "lifting one block has lifted the other"
            );
            drop(also);

            // A one-way block lets the other direction pass.
            let one_way = lab.block_one_way(first, second, SLEEVE_PORT)?;
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 10)?,
                "sleeve from h1 to h2 is not blocked"
            );
            ensure!(
                udp_reaches(second, first, SLEEVE_PORT, 10)?,
                "sleeve from h2 to h1 is blocked"
            );
            drop(one_way);

            // A complete block also drops pings.
            let all = lab.block_all(first, third)?;
            ensure!(!reaches(first, third.address())?, "h1 still reaches h3");
            drop(all);
            wait_reaches(first, third.address())
        });
}

#[test]
#[ignore = "needs root"]
fn size_limits_of_paths() {
    Plan::mesh(2)
        .without_firewall()
        .test("lab-lowmtu", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            wait_reaches(first, second.address())?;

            // The limit applies to the IP packet, which is 28 bytes longer than the UDP payload.
            let block = lab.drop_longer_than(700)?;
            ensure!(
                udp_reaches(first, second, SLEEVE_PORT, 672)?,
                "a packet of 700 bytes was dropped"
            );
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 673)?,
                "a packet of 701 bytes arrived"
            );
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 5000)?,
                "a fragmented packet arrived"
            );
            // The limit applies only to UDP, so TCP still works.
            bulk_tcp(first.netns(), second.netns(), second.address(), 1 << 20)?;
            block.unblock()?;

            // Only fragments are dropped. 1472 bytes are the largest UDP payload at an MTU of 1500.
            let fragments = lab.drop_fragments()?;
            ensure!(
                !udp_reaches(first, second, SLEEVE_PORT, 1473)?,
                "a packet of two fragments arrived"
            );
            ensure!(
                udp_reaches(first, second, SLEEVE_PORT, 1472)?,
                "a packet without fragments was dropped"
            );
            drop(fragments);
            ensure!(
                udp_reaches(first, second, SLEEVE_PORT, 60000)?,
                "fragments are still dropped"
            );
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_relay_loses_reorders_and_duplicates_packets() {
    Plan::mesh(2)
        .without_firewall()
        .test("lab-relay", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let impairments = Impairments {
                loss: 5,
                reorder: 10,
                duplicate: 5,
                seed: 7,
            };
            let relay = Relay::start(lab, first, impairments)?;
            wait_reaches(first, second.address())?;

            let receiver = netns::inside(second.netns(), || {
                Ok(UdpSocket::bind((second.address(), SLEEVE_PORT))?)
            })?;
            receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
            let sender =
                netns::inside(first.netns(), || Ok(UdpSocket::bind((first.address(), 0))?))?;

            let target = SocketAddr::from((second.address(), SLEEVE_PORT));
            let mut numbers = Vec::new();
            let mut buffer = [0; 4];
            // The packets are sent in groups that fit into the receiver's buffer.
            for part in 0..20u32 {
                for number in part * 100..(part + 1) * 100 {
                    sender.send_to(&number.to_be_bytes(), target)?;
                }
                // A marker ends each group, because silence may also mean that the relay is
                // stalled.
                let marker = 2000 + part;
                wait_for("the end of a group of packets", LIMIT, || {
                    sender.send_to(&marker.to_be_bytes(), target)?;
                    while receiver.recv(&mut buffer).is_ok() {
                        match u32::from_be_bytes(buffer) {
                            number if number == marker => return Ok(Some(())),
                            number @ ..2000 => numbers.push(number),
                            _ => {}
                        }
                    }
                    Ok(None)
                })?;
            }

            // Of 2,000 packets, about 5 % are lost, 5 % duplicated and 10 % reordered. The ranges
            // allow for chance.
            let mut distinct = numbers.clone();
            distinct.sort_unstable();
            distinct.dedup();
            let (lost, doubled) = (2000 - distinct.len(), numbers.len() - distinct.len());
            let late = numbers
                .windows(2)
                .filter(|pair| pair.first() > pair.get(1))
                .count();

            let printed = format!(
                "{lost} lost, {doubled} duplicated, {late} reordered: {:?}",
                relay.counts()
            );
            ensure!((40..200).contains(&lost), "{printed}");
            ensure!((40..200).contains(&doubled), "{printed}");
            ensure!((50..400).contains(&late), "{printed}");

            // TCP repairs these errors. The data is larger than all buffers on the path.
            bulk_tcp(first.netns(), second.netns(), second.address(), 4 << 20)?;
            bulk_tcp(second.netns(), first.netns(), first.address(), 4 << 20)?;
            drop(relay);
            wait_reaches(first, second.address())
        });
}

/// Returns the address from which a UDP packet of `from` arrives at `address` of `to`.
fn seen_source(from: &Host, to: &Host, address: IpAddr) -> Result<IpAddr> {
    let receiver = netns::inside(to.netns(), || Ok(UdpSocket::bind((address, 0))?))?;
    receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let sender = netns::inside(from.netns(), || Ok(UdpSocket::bind(any)?))?;
    wait_for("a UDP packet", LIMIT, || {
        sender.send_to(b"x", receiver.local_addr()?)?;
        Ok(Some(receiver.recv_from(&mut [0])?.1.ip()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_site_is_rewired_under_traffic() {
    let plan = Plan::mesh(2).underlay(Underlay::Both).without_firewall();
    plan.test("lab-site", |lab: &Lab| {
        let (outside, inside) = (lab.host(1)?, lab.host(2)?);
        let stream = NumberedTcpStream::start(outside.netns(), inside.netns(), inside.address())?;
        let plain = Wiring::default();
        let mut site = lab.site(&[inside], plain)?;

        for wiring in [
            plain.link(SiteLink::Tun).two_uplinks(),
            plain.link(SiteLink::Tap).bridged(),
            plain.bridged().two_uplinks(),
        ] {
            site.rewire(wiring)?;
            for (near, far) in inside
                .both_families()?
                .into_iter()
                .zip(outside.both_families()?)
            {
                wait_reaches(outside, near)?;
                let source = seen_source(inside, outside, far)?;
                ensure!(
                    (source != near) == wiring.two_uplinks,
                    "{wiring:?}: {source}"
                );
            }
            stream.wait_more(10)?;
        }

        site.remove()?;
        stream.wait_more(10)?;
        stream.finish()
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_behind_nat_share_an_address() {
    let plan = Plan::mesh(3)
        .dual_stack()
        .underlay(Underlay::Both)
        .without_firewall();
    plan.test("lab-nat", |lab: &Lab| {
        let (outside, first, second) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let site = lab.site(&[first, second], Wiring::default().nat(Nat::ForwardsPorts))?;
        let public = site.public_address(first);
        for host in [first, second] {
            ensure!(seen_source(host, outside, outside.address())? == public);
            ensure!(seen_source(host, outside, outside.ipv6()?)? != host.ipv6()?);
        }

        ensure!(
            !reaches(outside, first.address())?,
            "a private address is reachable"
        );

        let _listener = netns::inside(first.netns(), || {
            Ok(std::net::TcpListener::bind("0.0.0.0:6783")?)
        })?;
        netns::inside(outside.netns(), || {
            Ok(std::net::TcpStream::connect((public, 6783))?)
        })
        .map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_site_has_an_mtu_limited_path_and_its_host_a_firewall() {
    let plan = Plan::mesh(2).underlay(Underlay::Both).without_firewall();
    plan.test("lab-lowmtu", |lab: &Lab| {
        let (outside, inside) = (lab.host(1)?, lab.host(2)?);
        let mut site = lab.site(&[inside], Wiring::default())?;
        for mtu_limit in [MtuLimit::Silent(1300), MtuLimit::WithIcmp(1300)] {
            site.rewire(site.wiring().mtu_limit(mtu_limit))?;
            for to in outside.both_families()? {
                let fits = if to.is_ipv4() { 1272 } else { 1252 };
                let ping =
                    |size: u32| inside.sh(&format!("ping -n -c 1 -W 0.5 -M do -s {size} {to}"));
                wait_for("a ping that fits", LIMIT, || ping(fits).map(Some))?;
                wait_for("the kernel to know as much as it was told", LIMIT, || {
                    ensure!(ping(fits + 1).is_err(), "a longer ping was answered");
                    let knows = inside
                        .sh(&format!("ip route get {to}"))?
                        .contains("mtu 1300");
                    Ok((knows == (mtu_limit == MtuLimit::WithIcmp(1300))).then_some(()))
                })?;
            }
        }

        for block in [Host::drop_incoming, Host::drop_outgoing] {
            let block = block(inside, "ip protocol icmp")?;
            ensure!(!reaches(outside, inside.address())?, "the firewall is open");
            wait_for("a dropped packet", LIMIT, || {
                Ok((block.dropped()? > 0).then_some(()))
            })?;
        }

        wait_reaches(outside, inside.address())
    });
}
