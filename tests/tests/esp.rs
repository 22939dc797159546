//! The encrypted fast path (docs/encryption.md), watched by an eavesdropper on the underlay. Where the kernel has no
//! ESP, these tests run in a virtual machine: `cargo xtask test --kernel 6.1 esp`.

use std::fs;
use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};
use weave_overlay::fastdp::maps::Maps;
use weave_tests::case::Unsupported;
use weave_tests::endpoints::{
    End, attach_all, bulk_tcp_both_ways, check_no_loss, first_and_last, implied_ipv6, wait_answers,
    wait_broadcast_answers, wait_large_ping,
};
use weave_tests::lab::firewall::VXLAN_PORT;
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay, netns};
use weave_tests::packets::{self, Sender};
use weave_tests::process::{Background, LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;
use weave_tests::wiretap::{SECRET, Wiretap, secret_pings};

const PASSWORD: &str = "correct horse battery staple";
const ESP: &str = "established encrypted fastdp";
const SLEEVE: &str = "established encrypted sleeve";
/// Number of IPsec states for one neighbour: four parallel ones (lanes) in each direction.
const STATES: usize = 8;

fn with_password() -> Options {
    Options::new().password(PASSWORD)
}

/// Skips the test without ESP, and otherwise starts to capture the last host's packets.
fn start_wiretap(lab: &Lab) -> Result<Wiretap> {
    let last = lab.host(lab.hosts().len())?;
    ensure!(
        last.has_esp()?,
        Unsupported::new("needs ESP: cargo xtask test --kernel 6.1 esp")
    );
    Wiretap::start(lab, last)
}

fn wait_both(first: &Host, second: &Host, state: &str) -> Result<()> {
    first.wait_connection_to(second, &[state])?;
    second.wait_connection_to(first, &[state]).map(drop)
}

/// Launches all hosts, waits until the last two use ESP, and starts pings from the first container to the last.
fn launch(lab: &Lab) -> Result<(End, End, Background)> {
    lab.launch_all(&[])?;
    let (ends, count) = (attach_all(lab)?, lab.hosts().len());
    let (one, two) = first_and_last(&ends)?;
    one.0.wait_ping(two.1)?;
    wait_both(lab.host(count - 1)?, lab.host(count)?, ESP)?;
    let pings = secret_pings(&one.0, two.1)?;
    wait_answers(&pings, 5)?;
    Ok((one.clone(), two.clone(), pings))
}

fn wait_until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(what, LIMIT, || Ok(holds()?.then_some(())))
}

/// Returns the SPIs of all states of a host.
fn spis(host: &Host) -> Result<Vec<String>> {
    let listed = host.exec(&["ip", "xfrm", "state"])?.ok()?;
    Ok(listed
        .split(" spi ")
        .skip(1)
        .map(|rest| rest.chars().take(10).collect())
        .collect())
}

/// Sends secrets in 200 UDP flows, which need no answer.
fn send_flows(from: &End, to: &End) -> Result<()> {
    netns::inside(from.0.netns(), || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        (9000..9200).try_for_each(|port| Ok(socket.send_to(SECRET.as_bytes(), (to.1, port)).map(drop)?))
    })
}

fn check_traffic(lab: &Lab) -> Result<()> {
    let tap = start_wiretap(lab)?;
    let (one, two, pings) = launch(lab)?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    // Without sleeve, only ESP can carry the following.
    let _block = lab.block_sleeve(first, second)?;
    bulk_tcp_both_ways(&one, &two, 300_000)?;
    wait_large_ping(&one.0, two.1)?;
    wait_broadcast_answers(&[one.clone(), two.clone()], 0)?;
    bulk_tcp(one.0.netns(), two.0.netns(), implied_ipv6(two.1), 100_000)?;
    send_flows(&one, &two)?;
    send_flows(&two, &one)?;
    wait_until("packets in all lanes", || Ok(tap.summary()?.spis.len() == STATES))?;
    check_no_loss(pings)?;

    // The outer packet keeps the user ID of a local sender, and must pass although that user is not root.
    first.weave(&["expose"])?.ok()?;
    first.ping_as_nobody(two.1)?;
    tap.check_encrypted()
}

#[test]
fn traffic_is_esp_in_all_lanes() {
    Plan::mesh(2).options(with_password()).test("esp", check_traffic);
}

#[test]
fn traffic_is_esp_over_ipv6() {
    Plan::mesh(2)
        .underlay(Underlay::Ipv6)
        .options(with_password())
        .test("esp6", check_traffic);
}

#[test]
fn keys_and_the_password_change_without_a_lost_packet() {
    let plan = Plan::mesh(2)
        .host_options(1, with_password().arg("--rekey-after=4s"))
        .host_options(2, with_password().arg("--rekey-packets=100"));
    plan.test("esp-keys", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (_, _, pings) = launch(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let earlier = spis(first)?;
        let file = first.run_dir().with_file_name("password");
        fs::write(&file, "Jx0bVb0fRGDhT7q1y9Z5nG0c8mWkqvuE")?;
        for host in lab.hosts() {
            host.weave(&["password", "change", "--password-file", &file.to_string_lossy()])?
                .ok()?;
        }
        for host in lab.hosts() {
            wait_until("the end of the change", || {
                Ok(host.weave(&["password", "finish"])?.success())
            })?;
        }
        for host in lab.hosts() {
            wait_until("the deletion of all earlier keys", || {
                wait_answers(&pings, 50)?;
                Ok(spis(host)?.iter().all(|spi| !earlier.contains(spi)))
            })?;
        }
        wait_both(first, second, ESP)?;
        check_no_loss(pings)?;
        tap.check_encrypted()
    });
}

#[test]
fn a_crash_and_an_upgrade_lose_no_packet_and_leave_no_state() {
    Plan::mesh(2)
        .options(with_password())
        .test("esp-crash", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let (_, _, pings) = launch(lab)?;
            let earlier = spis(first)?;
            first.kill_daemon()?;
            wait_answers(&pings, 10)?;
            first.launch(&[&second.address().to_string()])?;
            wait_both(first, second, ESP)?;
            second.weave(&["stop", "--keep-traffic"])?.ok()?;
            wait_answers(&pings, 10)?;
            second.launch(&[&first.address().to_string()])?;
            wait_both(first, second, ESP)?;
            for host in lab.hosts() {
                wait_until("the deletion of the earlier daemons' states", || {
                    wait_answers(&pings, 50)?;
                    let now = spis(host)?;
                    Ok(now.len() == STATES && now.iter().all(|spi| !earlier.contains(spi)))
                })?;
            }
            check_no_loss(pings)?;
            tap.check_encrypted()
        });
}

#[test]
fn nothing_is_in_clear_from_launch_to_reset() {
    let plan = Plan::mesh(2).options(with_password().arg("--rekey-after=4s"));
    plan.test("esp-life", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let foreign = "ip xfrm policy add dst 192.0.2.1 dir out mark 0x20000 tmpl proto esp reqid 7";
        let list = "ip xfrm state; ip xfrm policy";
        let before = first.sh(&format!("{foreign}; {list}"))?;
        let (one, two, pings) = launch(lab)?;
        let _back = secret_pings(&two.0, one.1)?;

        // The smoke group has no other test of ESP, so this one also checks a key change.
        let installed = spis(first)?;
        wait_until("packets with new keys", || {
            wait_answers(&pings, 25)?;
            Ok(tap
                .summary()?
                .spis
                .iter()
                .any(|spi| !installed.contains(&format!("{spi:#010x}"))))
        })?;
        bulk_tcp_both_ways(&one, &two, 100_000)?;
        check_no_loss(pings)?;
        let pings = secret_pings(&one.0, two.1)?;

        let block = lab.block_esp()?;
        first.wait_connection_to(second, &[SLEEVE, "ESP (IP protocol 50)"])?;
        wait_answers(&pings, 10)?;
        block.unblock()?;
        wait_both(first, second, ESP)?;

        first.kill_daemon()?;
        send_flows(&one, &two)?;
        first.weave(&["reset", "--force"])?.ok()?;
        second.weave(&["stop"])?.ok()?;
        send_flows(&two, &one)?;
        let left = first.sh(list)? + &second.sh(list)?;
        ensure!(left == before, "left in the kernel: {left}");
        tap.check_encrypted()
    });
}

#[test]
fn other_programs_cannot_turn_the_encryption_off() {
    // The first host trusts the second, but not the other way round.
    let trusting = with_password().trusted_subnets("172.30.0.0/16");
    Plan::mesh(2)
        .options(with_password())
        .host_options(1, trusting)
        .test("esp-flush", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let (one, two, pings) = launch(lab)?;
            for (host, damage) in [
                (first, "ip xfrm policy flush"),
                (second, "ip xfrm policy flush; ip xfrm state flush"),
                (first, "ip xfrm state flush"),
                (first, "iptables -t mangle -A OUTPUT -j MARK --set-mark 5"),
                (first, "nft flush ruleset"),
                (first, "nft flush ruleset; ip xfrm policy flush"),
            ] {
                host.sh(damage)?;
                send_flows(&one, &two)?;
                send_flows(&two, &one)?;
                wait_until(&format!("the repair after {damage}"), || {
                    let policies = host.sh("nft list table inet weave; ip xfrm policy")?;
                    Ok(
                        policies.matches("proto esp spi").count() == STATES / 2
                            && spis(host)?.len() >= STATES,
                    )
                })?;
                wait_both(first, second, ESP)?;
                wait_answers(&pings, 10)?;
                ensure!(tap.summary()?.clear == 0, "packets in clear after {damage}");
            }
            // The kernel now answers with ICMP errors, which quote the decrypted packet.
            second.kill_daemon()?;
            second.sh("ip link delete vxlan-6784")?;
            send_flows(&one, &two)?;
            one.0.no_ping(two.1)?;
            tap.check_encrypted()
        });
}

#[test]
fn deleted_states_are_replaced_while_an_ike_daemon_listens() {
    Plan::mesh(2)
        .options(with_password())
        .test("esp-ike", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            // With a listener, the kernel creates a placeholder for each missing state. These outlast the test.
            let _listener = first.spawn(&["ip", "xfrm", "monitor", "acquire"])?;
            first.sh("echo 3600 > /proc/sys/net/core/xfrm_acq_expires")?;
            let (one, two, pings) = launch(lab)?;
            let _block = lab.block_sleeve(first, second)?;
            first.sh(&format!("ip xfrm state deleteall dst {}", second.address()))?;
            send_flows(&one, &two)?;
            wait_answers(&pings, 10)?;
            wait_both(first, second, ESP)?;
            ensure!(
                first.log().contains("has deleted the IPsec states"),
                "{}",
                first.log()
            );
            tap.check_encrypted()
        });
}

#[test]
fn unencrypted_packets_from_the_address_of_a_neighbour_are_refused() {
    let plan = Plan::mesh(2).underlay(Underlay::Ipv4).options(with_password());
    plan.test("esp-forged", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        // The pings end here: their answers would be counted as well.
        let (one, two, _) = launch(lab)?;
        let maps = Maps::open(second.bpf_dir())?;
        let vni = maps.config()?.short_id << 12 | Maps::open(first.bpf_dir())?.config()?.short_id;
        let vxlan = [
            &[8, 0, 0, 0][..],
            &(vni << 8).to_be_bytes(),
            &packets::mac(two.0.netns(), "ethwe")?,
            &packets::mac(one.0.netns(), "ethwe")?,
            &packets::tagged(&[], 0x0800, &packets::udp(one.1, two.1, 9000, "forged")),
        ];
        let forged = packets::udp(first.ipv4()?, second.ipv4()?, VXLAN_PORT, vxlan.concat());
        let (attacker, to) = (Sender::open(&lab.underlay(), "s0")?, packets::mac(second.netns(), "eth0")?);
        let attack = || attacker.send(to, &packets::tagged(&[], 0x0800, &forged));
        let socket = netns::inside(two.0.netns(), || Ok(UdpSocket::bind("0.0.0.0:9000")?))?;
        socket.set_nonblocking(true)?;
        second.kill_daemon()?;
        // The packet is refused at the network card or, once the filters there are removed, at the VXLAN device.
        let links = second.bpf_dir().join("links");
        let remove = format!(
            "nft flush ruleset; ip xfrm policy flush; rm -f {}/*underlay*; tc qdisc del dev eth0 clsact || true",
            links.display()
        );
        for damage in ["true", &remove] {
            second.sh(damage)?;
            let before = maps.counters()?.drop_unencrypted;
            attack()?;
            wait_until("the refusal", || Ok(maps.counters()?.drop_unencrypted > before))?;
            ensure!(socket.recv(&mut [0; 16]).is_err(), "a forged packet has arrived");
        }
        wait_until("the forged packets in the capture", || Ok(tap.summary()?.clear >= 2))
    });
}

#[test]
fn relayed_packets_are_encrypted() {
    let trusting = with_password().trusted_subnets("172.30.0.0/24");
    for (first, state) in [
        (trusting.clone(), "unencrypted fastdp"),
        (with_password().arg("--no-esp"), SLEEVE),
    ] {
        let plan = Plan::line(3).underlay(Underlay::Ipv4).options(trusting.clone());
        plan.host_options(1, first).test("esp-relay", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (one, two, pings) = launch(lab)?;
            wait_both(lab.host(1)?, lab.host(2)?, state)?;
            wait_answers(&pings, 10)?;
            bulk_tcp_both_ways(&one, &two, 100_000)?;
            wait_large_ping(&one.0, two.1)?;
            tap.check_encrypted()
        });
    }
}

#[test]
fn a_launch_with_a_password_ends_unencrypted_traffic() {
    Plan::mesh(2).test("esp-new-password", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let relaunch = |host: &Host, other: &Host, options: &[&str]| {
            host.weave(&["stop", "--keep-traffic"])?.ok()?;
            host.launch(&[options, &[&other.address().to_string()]].concat())
        };
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        let (one, two) = first_and_last(&ends)?;
        one.0.wait_ping(two.1)?;
        wait_both(first, second, "established fastdp")?;
        relaunch(first, second, &["--password", PASSWORD])?;
        one.0
            .no_ping(two.1)
            .context("the next hop of the earlier daemon is still in use")?;

        relaunch(second, first, &["--password", PASSWORD])?;
        let fallback_reason = "reason=\"fastdp cannot encrypt: the kernel of this host lacks ESP";
        wait_both(
            first,
            second,
            if first.has_esp()? { ESP } else { fallback_reason },
        )?;
        one.0.wait_ping(two.1)?;

        relaunch(first, second, &[])?;
        relaunch(second, first, &[])?;
        wait_both(first, second, "established fastdp")?;
        one.0.wait_ping(two.1)
    });
}
