//! The transports to a neighbour (docs/reference/underlays.md): each is used only while heartbeats
//! validate it, and never against the rules of the host's owner.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use weave_tests::endpoints::{Endpoint, attach_all, first_and_last, wait_answers};
use weave_tests::lab::{Host, HostPlacement, Lab, MtuLimit, Nat, Options, Plan, SiteLink, Wiring};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};
use weave_tests::wiretap::{Wiretap, secret_pings};

const BROKEN: &str = "no overlay works";

/// Launches the hosts, and starts pings from the first container to the last.
fn launch(lab: &Lab) -> Result<(Endpoint, Endpoint, BackgroundProcess)> {
    lab.launch_all(&[])?;
    let ends = attach_all(lab)?;
    let (near, far) = first_and_last(&ends)?;
    near.container.wait_ping(far.ip)?;
    Ok((
        near.clone(),
        far.clone(),
        secret_pings(&near.container, far.ip)?,
    ))
}

/// Waits until a host sends its frames by this transport of the fast path.
fn wait_transport(host: &Host, transport: &str) -> Result<()> {
    wait_for(
        &format!("the transport {transport} on {}", host.name()),
        LIMIT,
        || {
            let connections = host.report()?.router.connections;
            let mut transports = connections
                .iter()
                .filter_map(|connection| connection.attrs.as_ref()?.get("transport"));
            ensure!(
                transports.any(|found| found == transport),
                "{connections:?}"
            );
            Ok(Some(()))
        },
    )
}

fn wait_doctor(host: &Host, part: &str) -> Result<()> {
    wait_for(part, LIMIT, || {
        let doctor = host.weave(&["doctor"])?;
        let text = doctor
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(text.contains(part), "{doctor}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn the_firewall_of_either_host_is_obeyed() {
    Plan::mesh(2).trusted().test("own-firewall", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let incoming = second.drop_incoming("udp dport 6784")?;
        let (_near, _far, pings) = launch(lab)?;
        first.wait_connection_to(second, &["established unencrypted sleeve"])?;

        incoming.unblock()?;
        wait_transport(first, "bypass")?;

        let _outgoing = first.drop_outgoing("udp dport 6784")?;
        second.wait_connection_to(first, &["established unencrypted sleeve"])?;
        wait_answers(&pings, 5)?;

        let _streams = lab.block_streams()?;
        let sleeve = second.drop_incoming("udp dport 6783")?;
        first.wait_connection_to(second, &["pending", BROKEN])?;
        wait_doctor(first, BROKEN)?;
        sleeve.unblock()?;
        first.wait_connection_to(second, &["established unencrypted sleeve"])?;
        wait_answers(&pings, 5)
    });
}

#[test]
#[ignore = "needs root"]
fn rules_for_the_source_address_select_the_uplink() {
    Plan::mesh(2).trusted().test("uplinks", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let _site = lab.site(&[first], Wiring::default().two_uplinks())?;
        let (_near, _far, pings) = launch(lab)?;
        wait_transport(first, "bypass")?;
        wait_answers(&pings, 5)?;

        let local = first.address();
        first.sh(
            "ip rule add pref 7 not fwmark 1/1 lookup 2; ip rule add pref 8 fwmark 2/2 lookup main",
        )?;
        first.wait_connection_to(
            second,
            &["established unencrypted fastdp", "fwmark 0x3 by eth2"],
        )?;

        first.sh(
            "ip rule del pref 8; ip rule del pref 7; ip rule add pref 8 tos 0x10 lookup main",
        )?;
        first.wait_connection_to(
            second,
            &["established unencrypted fastdp", "tos 0x10 by eth2"],
        )?;

        first.sh("ip rule del pref 8; ip rule add pref 9 fwmark 7 lookup main")?;
        first.wait_connection_to(
            second,
            &["established unencrypted fastdp", "fwmark 0x7 by eth2"],
        )?;
        wait_answers(&pings, 5)?;

        first.sh(&format!(
            "ip rule del pref 9; ip rule add pref 9 from {local} fwmark 7 lookup 2"
        ))?;
        wait_transport(first, "bypass")
    });
}

#[test]
#[ignore = "needs root"]
fn the_stack_is_used_if_only_its_packets_arrive() {
    Plan::mesh(2).trusted().dual_stack().test("translated", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (_near, _far, pings) = launch(lab)?;
        wait_transport(first, "bypass")?;

        // The network admits only packets that the first host's firewall has marked.
        let (ip, address) = (if first.address().is_ipv4() { "ip" } else { "ip6" }, first.address());
        first.sh(&format!(
            "nft 'table inet own {{ chain out {{ type filter hook output priority 0; udp dport 6784 {ip} dscp set cs1; }}; }}'"
        ))?;
        wait_doctor(first, "skip the firewall's chain 'inet own out'")?;

        second.sh(&format!(
            "nft 'table netdev net {{ chain in {{ type filter hook ingress device eth0 priority 0;
                 {ip} saddr {address} udp dport 6784 {ip} dscp != cs1 drop; }}; }}'"
        ))?;
        first.wait_connection_to(second, &["established unencrypted fastdp", "do not reach the peer"])?;
        wait_answers(&pings, 5)?;
        wait_transport(second, "bypass")?;

        second.sh("nft delete table netdev net")?;
        wait_transport(first, "bypass")?;

        first.weave(&["options", "set", "--no-stack-bypass"])?.ok()?;
        first.wait_connection_to(second, &["established unencrypted fastdp", "--no-stack-bypass"])?;
        wait_answers(&pings, 5)
    });
}

/// Returns the commands with which `host` requires ESP from and to `other`, for these packets.
fn policies(host: &Host, other: &Host, packets: &str) -> String {
    let (own, other) = (host.address(), other.address());
    let policy = |from, to, direction| {
        format!(
            "ip xfrm policy add src {from} dst {to} {packets} dir {direction} tmpl proto esp reqid 7 mode transport\n"
        )
    };
    policy(own, other, "out") + &policy(other, own, "in")
}

/// Returns the number of frames that the host's BPF program has decapsulated.
fn decapsulated_frames(host: &Host) -> Result<u64> {
    let counters = host
        .report()?
        .fast_datapath
        .context("no fast path")?
        .counters;
    counters
        .get("decap")
        .copied()
        .context("no counter of received frames")
}

/// Without a security association, the kernel drops all packets that an IPsec policy covers, so
/// this test needs no ESP.
#[test]
#[ignore = "needs root"]
fn packets_that_an_ipsec_policy_covers_never_skip_the_stack() {
    Plan::mesh(2).trusted().test("policy", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (_near, _far, pings) = launch(lab)?;
        second.sh(&policies(second, first, "proto udp dport 53"))?;
        wait_transport(first, "bypass")?;
        wait_transport(second, "bypass")?;

        // A policy for marked packets may or may not apply.
        second.sh(&policies(second, first, "mark 9"))?;
        second.wait_connection_to(first, &["established unencrypted fastdp", "IPsec policy"])?;
        wait_for("frames to arrive only through the stack", LIMIT, || {
            let before = decapsulated_frames(second)?;
            wait_answers(&pings, 5)?;
            Ok((decapsulated_frames(second)? == before).then_some(()))
        })?;

        second.sh(&policies(second, first, "proto udp dport 6784"))?;
        first.wait_connection_to(second, &["established unencrypted sleeve"])?;
        second.sh("ip xfrm policy flush")?;
        wait_transport(second, "bypass")
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn the_ipsec_of_the_hosts_protects_containers() {
    Plan::mesh(2).trusted().without_firewall().test("own-ipsec", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        for (host, other) in [(first, second), (second, first)] {
            for (from, to, spi) in [(first.address(), second.address(), 257), (second.address(), first.address(), 258)] {
                let key = "k".repeat(20);
                host.sh(&format!("ip xfrm state add src {from} dst {to} proto esp spi {spi} reqid 7 aead 'rfc4106(gcm(aes))' {key} 128"))?;
            }
            host.sh(&policies(host, other, ""))?;
        }

        let wiretap = Wiretap::start(lab, second)?;
        let (_near, _far, pings) = launch(lab)?;
        for (host, other) in [(first, second), (second, first)] {
            host.wait_connection_to(other, &["established unencrypted fastdp", "IPsec policy"])?;
        }
        wait_answers(&pings, 20)?;
        wiretap.check_encrypted()
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_without_the_fast_path_notices_that_sleeve_fails() {
    Plan::mesh(2)
        .trusted()
        .options(Options::new().no_fastdp())
        .test("no-path", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let (_near, _far, pings) = launch(lab)?;

            let (_streams, block) = (
                lab.block_streams()?,
                lab.block_one_way(first, second, 6783)?,
            );
            first.wait_connection_to(second, &["pending", BROKEN])?;
            second
                .wait_connection_to(first, &["pending", BROKEN, "probes get through on no path"])?;

            block.unblock()?;
            second.wait_connection_to(first, &["established unencrypted sleeve"])?;
            first.wait_connection_to(second, &["established unencrypted sleeve"])?;
            wait_answers(&pings, 5)
        });
}

/// Returns whether a unicast and a multicast ping of the interface's full size are answered. ICMP
/// errors that lower the size for the next try are allowed.
fn reaches(from: &Endpoint, to: &Endpoint) -> Result<bool> {
    let script = format!(
        "size=$(($(ip -o link show ethwe | grep -o 'mtu [0-9]*' | cut -c5-) - 28))
         for target in {0} 224.0.0.1; do
             ping -n -L -I ethwe -c 1 -W 0.3 -M want -s $size $target | grep -q 'bytes from {0}' || exit
         done",
        to.ip
    );
    Ok(from.container.exec(&["sh", "-c", &script])?.success())
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns the seed, which `WEAVE_UNDERLAY_SEED` selects, and the time for a step. On a quiet
/// machine, `WEAVE_UNDERLAY_SECONDS=3` holds each step to that time.
fn seed_and_limit() -> (u64, Duration) {
    let limit = number_from_env("WEAVE_UNDERLAY_SECONDS").map_or(LIMIT, Duration::from_secs);
    (number_from_env("WEAVE_UNDERLAY_SEED").unwrap_or(35), limit)
}

fn answer_multicast(ends: [&Endpoint; 2]) -> Result<()> {
    let command = ["sysctl", "-qw", "net.ipv4.icmp_echo_ignore_broadcasts=0"];
    ends.iter()
        .try_for_each(|end| end.container.exec(&command)?.ok().map(drop))
}

fn wait_reached(what: &str, limit: Duration, near: &Endpoint, far: &Endpoint) -> Result<()> {
    let start = Instant::now();
    wait_for(what, limit, || {
        Ok((reaches(near, far)? && reaches(far, near)?).then_some(()))
    })?;
    println!("{what}: reached after {:.1?}", start.elapsed());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn containers_reach_each_other_on_every_underlay() {
    let (seed, limit) = seed_and_limit();
    Plan::mesh(2).trusted().test("underlays", |lab: &Lab| {
        let (outside, inside) = (lab.host(1)?, lab.host(2)?);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut site = lab.site(&[inside], Wiring::default())?;
        let (near, far, _pings) = launch(lab)?;
        answer_multicast([&near, &far])?;

        for step in 0..8 {
            let mtu_limit = [
                None,
                None,
                Some(MtuLimit::Silent(1400)),
                Some(MtuLimit::WithIcmp(1400)),
            ];
            let wiring = Wiring {
                link: *[SiteLink::Ethernet, SiteLink::Tun, SiteLink::Tap]
                    .choose(&mut rng)
                    .context("no link")?,
                bridged: rng.random_bool(0.3),
                two_uplinks: rng.random_bool(0.3),
                nat: rng.random_bool(0.2).then_some(Nat::ForwardsPorts),
                mtu_limit: *mtu_limit.choose(&mut rng).context("no limit")?,
                mtu: None,
            };
            let ports = *["9", "9", "6783", "6784", "6783-6784"]
                .choose(&mut rng)
                .context("no port")?;
            let (host, is_incoming) = (if rng.random() { inside } else { outside }, rng.random());
            let drop = if is_incoming {
                Host::drop_incoming
            } else {
                Host::drop_outgoing
            };

            site.rewire(wiring)?;
            let block = drop(host, &format!("udp dport {ports}"))?;
            let what = format!(
                "seed {seed}, step {step}: {wiring:?}, {} drops {ports}, incoming {is_incoming}",
                host.name()
            );
            wait_reached(&what, limit, &near, &far)?;
            block.unblock()?;
        }

        site.remove()?;
        near.container.wait_ping(far.ip)
    });
}

/// Both hosts are behind NAT, and a third relays. Each step gives one of them another kind of
/// router, with a new address.
#[test]
#[ignore = "needs root"]
fn containers_reach_each_other_on_every_underlay_with_nat() {
    use HostPlacement::{Bare, Filtering, NoUdp, PortChanging, Public, TwoRouters};
    let (seed, limit) = seed_and_limit();
    let plan = Plan::mesh(3);
    plan.test("underlays-nat", |lab: &Lab| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut places = [
            Public,
            Filtering,
            if rng.random() { TwoRouters } else { Bare },
        ];
        let internet = lab.internet(&places)?;
        internet.launch_all(&[])?;

        let (near, far) = (lab.host(2)?.endpoint("c")?, lab.host(3)?.endpoint("c")?);
        answer_multicast([&near, &far])?;
        let _pings = secret_pings(&near.container, far.ip)?;
        lab.host(2)?
            .wait_connection_to(lab.host(3)?, &["path=direct"])?;

        let mut kinds = [Filtering, Bare, PortChanging, NoUdp];
        kinds.shuffle(&mut rng);
        for (step, kind) in (0..).zip(kinds) {
            let number = rng.random_range(2..=3);
            let host = lab.host(number)?;
            places[number - 1] = kind;
            internet.replace_router(host, kind)?;
            internet.renumber(host, 3 + step)?;

            let what = format!(
                "seed {seed}, step {step}: {places:?}, a new address for {}",
                host.name()
            );
            wait_reached(&what, limit, &near, &far)?;
        }
        Ok(())
    });
}
