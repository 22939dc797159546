//! The encrypted fast path (docs/reference/encryption.md), watched by an eavesdropper on the
//! underlay. Where the kernel has no ESP, these tests run in a virtual machine: `cargo xtask test
//! --kernel 6.1 esp`.
//!
//! Most tests start a `Wiretap`, keep pings with a known text running while they disturb the hosts,
//! and finally check that the capture contains nothing in clear.

use std::fs;
use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};
use weave_overlay::fastdp::maps::FastPathMaps;
use weave_tests::endpoints::{
    Endpoint, attach_all, bulk_tcp_both_ways, check_no_loss, first_and_last, implied_ipv6,
    wait_answers, wait_broadcast_answers, wait_large_ping,
};
use weave_tests::lab::firewall::VXLAN_PORT;
use weave_tests::lab::{Host, HostPlacement, Lab, Options, Plan, Underlay, netns};
use weave_tests::packets::{self, FrameSender};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;
use weave_tests::wiretap::{SECRET, Wiretap, secret_pings};

const PASSWORD: &str = "correct horse battery staple";
/// Texts in `status connections` for the encrypted fast path (`ESP`) and for its fallback
/// (`SLEEVE`).
const ESP: &str = "established encrypted fastdp";
const SLEEVE: &str = "established encrypted sleeve";
/// Number of IPsec states of one tunnel: four parallel ones (lanes) in each direction.
const STATES: usize = 8;

fn with_password() -> Options {
    Options::new().password(PASSWORD)
}

/// Starts to capture the last host's packets.
fn start_wiretap(lab: &Lab) -> Result<Wiretap> {
    let last = lab.host(lab.hosts().len())?;
    Wiretap::start(lab, last)
}

fn wait_both(first: &Host, second: &Host, state: &str) -> Result<()> {
    first.wait_connection_to(second, &[state])?;
    second.wait_connection_to(first, &[state]).map(drop)
}

/// Launches all hosts, waits until the last two use ESP, and starts pings from the first container
/// to the last.
fn launch(lab: &Lab) -> Result<(Endpoint, Endpoint, BackgroundProcess)> {
    lab.launch_all(&[])?;
    let (ends, count) = (attach_all(lab)?, lab.hosts().len());
    let (near, far) = first_and_last(&ends)?;
    near.container.wait_ping(far.ip)?;
    wait_both(lab.host(count - 1)?, lab.host(count)?, ESP)?;

    let pings = secret_pings(&near.container, far.ip)?;
    wait_answers(&pings, 5)?;
    Ok((near.clone(), far.clone(), pings))
}

fn wait_until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(what, LIMIT, || Ok(holds()?.then_some(())))
}

/// Returns the SPIs (security parameter indexes) of a host's IPsec states, each as `0x` and eight
/// hexadecimal digits.
fn spis(host: &Host) -> Result<Vec<String>> {
    let listed = host.exec(&["ip", "xfrm", "state"])?.ok()?;
    Ok(listed
        .split(" spi ")
        .skip(1)
        .map(|rest| rest.chars().take(10).collect())
        .collect())
}

fn short_id(host: &Host) -> Result<u32> {
    Ok(FastPathMaps::open(host.bpf_dir())?.config()?.short_id)
}

/// Returns whether the kernel's next hop towards a host selects a tunnel with NAT-T.
fn sends_nat_t(from: &Host, to: &Host) -> Result<bool> {
    let hops = FastPathMaps::open(from.bpf_dir())?.peers()?;
    let hop = hops.get(&short_id(to)?).context("no next hop")?;
    let selector = format!(
        "udp sport {} ",
        weave_common::esp::source_port(hop.tunnel, 0)
    );
    let states = from.sh("ip -o xfrm state")?;
    Ok(states
        .lines()
        .any(|state| state.contains(&selector) && state.contains("espinudp")))
}

/// Sends `SECRET`, which the wiretap looks for, in 200 UDP flows, enough to use every lane. No
/// answer is needed.
fn send_flows(from: &Endpoint, to: &Endpoint) -> Result<()> {
    netns::inside(from.container.netns(), || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        (9000..9200)
            .try_for_each(|port| Ok(socket.send_to(SECRET.as_bytes(), (to.ip, port)).map(drop)?))
    })
}

/// Returns the number of packets that the hosts' underlay interfaces have dropped on sending.
fn dropped_on_sending(lab: &Lab) -> Result<u64> {
    lab.hosts()
        .iter()
        .map(|host| netns::counter(host.netns(), "eth0", netns::DeviceCounter::DroppedOnSending))
        .sum()
}

/// Checks that the kernel has loaded the offloads of ESP, if it has any, and drops no GSO packet.
/// TCP alone would not show that, as it sends the segments again one by one.
fn check_offloads(lab: &Lab, near: &Endpoint, far: &Endpoint) -> Result<()> {
    let first = lab.host(1)?;
    let module = format!(
        "esp{}_offload",
        if first.address().is_ipv4() { 4 } else { 6 }
    );
    first.sh(&format!(
        "test -d /sys/module/{module} || {{ command -v modprobe && ! modprobe -nb {module}; }}"
    ))?;

    let before = dropped_on_sending(lab)?;
    bulk_tcp_both_ways(near, far, 300_000)?;
    ensure!(
        dropped_on_sending(lab)? == before,
        "an interface has dropped packets"
    );
    Ok(())
}

/// Checks that TCP, large pings, broadcasts, IPv6 and the host's own packets are all encrypted, and
/// that all lanes are used.
fn check_traffic(lab: &Lab) -> Result<()> {
    let tap = start_wiretap(lab)?;
    let (near, far, pings) = launch(lab)?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);

    // Sleeve is blocked, so only ESP can carry the following traffic.
    let _block = lab.block_sleeve(first, second)?;
    bulk_tcp_both_ways(&near, &far, 300_000)?;
    wait_large_ping(&near.container, far.ip)?;
    wait_broadcast_answers(&[near.clone(), far.clone()], 0)?;
    bulk_tcp(
        near.container.netns(),
        far.container.netns(),
        implied_ipv6(far.ip),
        100_000,
    )?;

    send_flows(&near, &far)?;
    send_flows(&far, &near)?;
    wait_until("packets in all lanes", || {
        Ok(tap.summary()?.spis.len() >= STATES)
    })?;
    check_no_loss(pings)?;

    check_offloads(lab, &near, &far)?;

    // With GRO, the kernel decrypts packets before the BPF programs see them.
    lab.segment_on_the_link()?;
    bulk_tcp_both_ways(&near, &far, 300_000)?;

    // The outer packet keeps the user ID of a local sender, and must pass although that user is not
    // root.
    first.weave(&["expose"])?.ok()?;
    first.ping_as_nobody(far.ip)?;
    tap.check_encrypted()
}

#[test]
#[ignore = "needs root, ESP"]
fn traffic_is_esp_in_all_lanes() {
    Plan::mesh(2).dual_stack().test("esp", check_traffic);
}

#[test]
#[ignore = "needs root, ESP"]
fn traffic_is_esp_over_ipv6() {
    Plan::mesh(2)
        .dual_stack()
        .underlay(Underlay::Ipv6)
        .test("esp6", check_traffic);
}

/// Host 2 has the highest short ID for which some kernels drop GSO packets, as Weave Net may. Host
/// 1 has the lowest of the others.
fn check_low_short_id(lab: &Lab) -> Result<()> {
    let tap = start_wiretap(lab)?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    first.preset_short_id(0x500)?;
    second.preset_short_id(0x4ff)?;

    let (near, far, _pings) = launch(lab)?;
    wait_until("segments towards the low ID", || first.refuses_gso())?;
    check_offloads(lab, &near, &far)?;
    ensure!(!second.refuses_gso()?, "host 2 does without GSO");
    tap.check_encrypted()?;

    second.weave(&["stop"])?.ok()?;
    // The next hop of a vanished peer is retained for a minute.
    wait_for("GSO without that host", 2 * LIMIT, || {
        Ok((!first.refuses_gso()?).then_some(()))
    })
}

#[test]
#[ignore = "needs root, ESP"]
fn no_gso_packet_is_dropped_on_the_way_to_a_low_short_id() {
    Plan::mesh(2)
        .dual_stack()
        .test("esp-low-id", check_low_short_id);
}

/// Host 1 changes the keys every few seconds. The password is changed while pings run.
#[test]
#[ignore = "needs root, ESP"]
fn keys_and_the_password_change_without_a_lost_packet() {
    let plan = Plan::mesh(2)
        .without_keys()
        .dual_stack()
        .host_options(1, with_password().arg("--rekey-after=4s"))
        .host_options(2, with_password());
    plan.test("esp-keys", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (_, _, pings) = launch(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);

        let earlier = spis(first)?;
        let file = first.run_dir().with_file_name("password");
        fs::write(&file, "Jx0bVb0fRGDhT7q1y9Z5nG0c8mWkqvuE")?;
        for host in lab.hosts() {
            host.weave(&[
                "password",
                "change",
                "--password-file",
                &file.to_string_lossy(),
            ])?
            .ok()?;
        }

        for host in lab.hosts() {
            wait_until("the end of the change", || {
                Ok(host
                    .report()?
                    .router
                    .password_change
                    .is_none_or(|change| change.is_complete()))
            })?;
            host.weave(&["password", "finish"])?.ok()?;
        }

        // All IPsec states from before the change are replaced.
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
#[ignore = "needs root, ESP"]
fn a_crash_and_an_upgrade_lose_no_packet_and_leave_no_state() {
    Plan::mesh(2).dual_stack().test("esp-crash", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (_, _, pings) = launch(lab)?;
        let earlier = spis(first)?;

        // Crash: pings continue without a daemon, and the next daemon uses ESP again.
        first.kill_daemon()?;
        wait_answers(&pings, 10)?;
        first.launch(&[&second.address().to_string()])?;
        wait_both(first, second, ESP)?;

        // Upgrade: the same holds for `stop --keep-traffic` and a new launch.
        second.weave(&["stop", "--keep-traffic"])?.ok()?;
        wait_answers(&pings, 10)?;
        second.launch(&[&first.address().to_string()])?;
        wait_both(first, second, ESP)?;

        // The new daemons delete the IPsec states of their predecessors.
        for host in lab.hosts() {
            wait_until("the deletion of the earlier daemons' states", || {
                wait_answers(&pings, 50)?;
                let now = spis(host)?;
                Ok((STATES..=2 * STATES).contains(&now.len())
                    && now.iter().all(|spi| !earlier.contains(spi)))
            })?;
        }
        check_no_loss(pings)?;
        tap.check_encrypted()
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn nothing_is_in_clear_from_launch_to_reset() {
    let plan = Plan::mesh(2)
        .without_keys()
        .dual_stack()
        .options(with_password().arg("--rekey-after=4s"));
    plan.test("esp-life", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);

        // Another program's IPsec policy must survive, although it has the mark that weave uses
        // (`DECRYPTED_MARK`).
        let foreign =
            "ip xfrm policy add dst 192.0.2.1 dir out mark 0x20000 tmpl proto esp reqid 7";
        let list = "ip xfrm state; ip xfrm policy; ip -o link | grep weave-esp || true";
        let before = first.sh(&format!("{foreign}; {list}"))?;
        let (near, far, pings) = launch(lab)?;
        let _back = secret_pings(&far.container, near.ip)?;

        // Keys change without a lost packet. This is checked here, too, because this is the only
        // ESP test that `cargo xtask test --kernel smoke` runs.
        let installed = spis(first)?;
        wait_until("packets with new keys", || {
            wait_answers(&pings, 25)?;
            Ok(tap
                .summary()?
                .spis
                .iter()
                .any(|spi| !installed.contains(&format!("{spi:#010x}"))))
        })?;

        bulk_tcp_both_ways(&near, &far, 100_000)?;
        check_no_loss(pings)?;
        let pings = secret_pings(&near.container, far.ip)?;

        // While native ESP is blocked, NAT-T takes over.
        let block = lab.block_esp()?;
        wait_until("NAT-T", || sends_nat_t(first, second))?;
        wait_answers(&pings, 10)?;
        block.unblock()?;
        wait_both(first, second, ESP)?;

        // Nothing is sent in clear after a crash or a stop. `reset` and `stop` leave only the other
        // program's policy.
        first.kill_daemon()?;
        send_flows(&near, &far)?;
        first.weave(&["reset", "--force"])?.ok()?;
        second.weave(&["stop"])?.ok()?;
        send_flows(&far, &near)?;
        let left = first.sh(list)? + &second.sh(list)?;
        ensure!(left == before, "left in the kernel: {left}");
        tap.check_encrypted()
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn other_programs_cannot_turn_the_encryption_off() {
    // The first host trusts the second, but not the other way round.
    let trusting = Options::new().trusted_subnets("172.30.0.0/16");
    Plan::mesh(2)
        .dual_stack()
        .host_options(1, trusting)
        .test("esp-flush", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let (near, far, pings) = launch(lab)?;

            // After each kind of damage, nothing is sent in clear and the daemon restores the
            // encryption.
            for (host, damage) in [
                (first, "ip xfrm policy flush"),
                (second, "ip xfrm policy flush; ip xfrm state flush"),
                (first, "ip xfrm state flush"),
                (first, "ip link delete weave-esp"),
                (first, "iptables -t mangle -A OUTPUT -j MARK --set-mark 5"),
                (first, "nft flush ruleset"),
                (first, "nft flush ruleset; ip xfrm policy flush"),
            ] {
                host.sh(damage)?;
                send_flows(&near, &far)?;
                send_flows(&far, &near)?;
                wait_until(&format!("the repair after {damage}"), || {
                    // The command fails until the nftables table is restored. Each outgoing lane
                    // has a policy with an SPI.
                    let policies = host
                        .sh("nft list table inet weave; ip link show weave-esp; ip xfrm policy")?;
                    Ok(policies.matches("proto esp spi").count() >= STATES / 2
                        && spis(host)?.len() >= STATES)
                })?;
                wait_both(first, second, ESP)?;
                wait_answers(&pings, 10)?;
                ensure!(tap.summary()?.clear == 0, "packets in clear after {damage}");
            }

            // Without the devices, no ICMP error may quote a decrypted packet. The daemon is killed
            // so that it cannot restore them.
            second.kill_daemon()?;
            second.sh("ip link delete vxlan-6784; ip link delete weave-esp")?;
            send_flows(&near, &far)?;
            near.container.no_ping(far.ip)?;
            tap.check_encrypted()
        });
}

#[test]
#[ignore = "needs root, ESP"]
fn deleted_states_are_replaced_while_an_ike_daemon_listens() {
    Plan::mesh(2).dual_stack().test("esp-ike", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        // `ip xfrm monitor` stands in for an IKE daemon. While it listens, the kernel creates a
        // placeholder for each missing state. The long expiry time makes the placeholders outlast
        // the test.
        let _listener = first.spawn(&["ip", "xfrm", "monitor", "acquire"])?;
        first.sh("echo 3600 > /proc/sys/net/core/xfrm_acq_expires")?;
        let (near, far, pings) = launch(lab)?;
        let _block = lab.block_sleeve(first, second)?;

        // The outgoing states are deleted. Sleeve is blocked, so pings resume only if the daemon
        // replaces them.
        first.sh(&format!("ip xfrm state deleteall dst {}", second.address()))?;
        send_flows(&near, &far)?;
        wait_answers(&pings, 10)?;
        wait_both(first, second, ESP)?;
        wait_until("a warning", || {
            Ok(first.log().contains("has deleted the IPsec states"))
        })?;
        tap.check_encrypted()
    });
}

/// Returns a VXLAN packet with `text` for UDP port 9000 of a container. Its header has the I flag
/// (8), and as VNI the short IDs of destination and source, 12 bits each. An Ethernet frame with
/// IPv4 (0x0800) follows.
fn vxlan(from: (&Host, &Endpoint), to: (&Host, &Endpoint), text: &str) -> Result<Vec<u8>> {
    let vni = short_id(to.0)? << 12 | short_id(from.0)?;
    let parts = [
        &[8, 0, 0, 0][..],
        &(vni << 8).to_be_bytes(),
        &packets::mac(to.1.container.netns(), "ethwe")?,
        &packets::mac(from.1.container.netns(), "ethwe")?,
        &packets::tagged(&[], 0x0800, &packets::udp(from.1.ip, to.1.ip, 9000, text)),
    ];
    Ok(parts.concat())
}

#[test]
#[ignore = "needs root, ESP"]
fn unencrypted_packets_from_the_address_of_a_neighbour_are_refused() {
    let plan = Plan::mesh(2).dual_stack().underlay(Underlay::Ipv4);
    plan.test("esp-forged", |lab: &Lab| {
        let tap = start_wiretap(lab)?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        // Dropping the third value stops the background pings, whose answers would distort the
        // packet counts below.
        let (near, far, _) = launch(lab)?;
        let maps = FastPathMaps::open(second.bpf_dir())?;

        // The attacker forges a VXLAN packet in clear from host 1 to host 2.
        let vxlan = vxlan((first, &near), (second, &far), "forged")?;
        let forged = packets::udp(first.ipv4()?, second.ipv4()?, VXLAN_PORT, vxlan);
        // `s0` is the bridge of the underlay segment.
        let (attacker, to) = (FrameSender::open(&lab.underlay(), "s0")?, packets::mac(second.netns(), "eth0")?);
        let attack = || attacker.send(to, &packets::tagged(&[], 0x0800, &forged));
        let socket = netns::inside(far.container.netns(), || Ok(UdpSocket::bind("0.0.0.0:9000")?))?;
        socket.set_nonblocking(true)?;

        // The daemon is killed so that it cannot restore the filters that are removed below.
        second.kill_daemon()?;
        // The packet is refused at the network card or, once the filters there are removed, at the
        // VXLAN device.
        let links = second.bpf_dir().join("links");
        let remove = format!(
            "nft flush ruleset; ip xfrm policy flush; rm -f {}/*underlay*; tc qdisc del dev eth0 clsact || true",
            links.display()
        );
        // `true` is the shell's no-op: the first round has all filters in place.
        for damage in ["true", &remove] {
            second.sh(damage)?;
            let before = maps.counters()?.drop_unencrypted;
            attack()?;
            wait_until("the refusal", || Ok(maps.counters()?.drop_unencrypted > before))?;
            ensure!(socket.recv(&mut [0; 16]).is_err(), "a forged packet has arrived");
        }

        // The wiretap must have seen both forged packets, which proves that it detects packets in
        // clear.
        wait_until("the forged packets in the capture", || Ok(tap.summary()?.clear >= 2))
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn packets_that_the_replay_window_drops_are_reported() {
    Plan::mesh(2).test("esp-replay", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let _pings = launch(lab)?;
        let counter = r#"weave_ipsec_drops_total{reason="XfrmInStateSeqError"} "#;
        ensure!(second.page("/metrics")?.contains(&format!("{counter}0\n")));

        first.sh(&format!(
            "nft 'table ip twice {{ chain out {{ type filter hook postrouting priority 0; meta l4proto esp dup to {}; }}; }}'",
            second.ipv4()?
        ))?;

        crate::sources::wait_doctor(second, &["IPsec keeps dropping", "replay window"])?;
        ensure!(!second.page("/metrics")?.contains(&format!("{counter}0\n")));
        Ok(())
    });
}

/// Makes a host's firewall drop all that arrives, except for `open`, answers to its TCP
/// connections, and ICMPv6.
fn admit_only(host: &Host, open: &str) -> Result<()> {
    let rules =
        format!("iif lo accept; meta l4proto icmpv6 accept; tcp sport 6783 accept; {open} accept");
    let chain =
        format!("chain input {{ type filter hook input priority 0; policy drop; {rules}; }}");
    host.sh(&format!("nft 'table inet strict {{ {chain}; }}'"))
        .map(drop)
}

/// Waits until two hosts use ESP with NAT-T in both directions.
fn wait_for_nat_t(first: &Host, second: &Host) -> Result<()> {
    for (from, to) in [(first, second), (second, first)] {
        from.wait_connection_to(to, &[ESP])?;
        wait_until("NAT-T", || sends_nat_t(from, to))?;
    }
    Ok(())
}

/// Checks that two hosts without TCP between them get the kernel's path, and keep it while their
/// supervised daemons restart.
fn check_punched_pair([first, second]: [&Host; 2], [near, far]: [&Endpoint; 2]) -> Result<()> {
    near.container.wait_ping(far.ip)?;
    // Traffic starts the hole punching.
    let traffic = secret_pings(&near.container, far.ip)?;
    wait_for_nat_t(first, second)?;
    drop(traffic);
    bulk_tcp_both_ways(near, far, 100_000)?;
    wait_large_ping(&near.container, far.ip)?;

    let pings = secret_pings(&near.container, far.ip)?;
    wait_answers(&pings, 5)?;
    first.weave(&["restart"])?.ok()?;
    wait_for_nat_t(first, second)?;

    let killed = second.reported_pid()?;
    second.sh(&format!("kill -KILL {killed}"))?;
    wait_until("the next daemon", || Ok(second.reported_pid()? != killed))?;
    wait_for_nat_t(first, second)?;
    wait_answers(&pings, 10)?;
    check_no_loss(pings)
}

#[test]
#[ignore = "needs root, ESP"]
fn esp_passes_nat_for_hosts_behind_one_address_and_for_a_punched_pair() {
    // The second host punches no holes, so that its only tunnel is that to the public host.
    let plan = Plan::mesh(4).host_options(2, Options::new().arg("--no-discovery"));
    plan.test("esp-nat", |lab: &Lab| {
        let [public, left, right, far] = lab.hosts() else {
            unreachable!()
        };

        let internet = lab.internet(&[
            HostPlacement::Public,
            HostPlacement::Filtering,
            HostPlacement::SameLan,
            HostPlacement::Filtering,
        ])?;
        let address = internet.address(public);

        admit_only(
            public,
            "meta l4proto 50 accept; meta l4proto { tcp, udp } th dport 6783",
        )?;
        admit_only(left, "meta l4proto 50 accept; udp dport 6783")?;
        admit_only(right, "udp dport 6783")?;
        admit_only(far, "udp dport 6783")?;

        public.launch(&[])?;
        left.launch(&[&address])?;
        let mut ends = vec![public.endpoint("c1")?, left.endpoint("c2")?];
        wait_both(public, left, ESP)?;
        ends[1].container.wait_ping(ends[0].ip)?;

        // The router passes native ESP for one host, which a second one does not disturb.
        let pings = secret_pings(&ends[1].container, ends[0].ip)?;
        right.launch(&["--no-restart=false", &address])?;
        ends.push(right.endpoint("c3")?);
        ends[2].container.wait_ping(ends[0].ip)?;
        wait_until("NAT-T to the second host", || sends_nat_t(public, right))?;
        wait_answers(&pings, 10)?;
        check_no_loss(pings)?;

        // A router that no longer passes native ESP moves the first host into UDP, too.
        let traffic = secret_pings(&ends[1].container, ends[0].ip)?;
        internet.at_router(
            left,
            "nft insert rule inet nat passing meta l4proto 50 drop",
        )?;
        wait_until("NAT-T for the first host", || {
            Ok(sends_nat_t(public, left)? && sends_nat_t(left, public)?)
        })?;
        drop(traffic);

        let captured =
            || anyhow::Ok(public.report()?.sleeve.context("no sleeve")?.counters["captured"]);
        let before = captured()?;
        for end in &ends[1..] {
            bulk_tcp_both_ways(&ends[0], end, 200_000)?;
        }
        ensure!(captured()? < before + 10, "the traffic has gone by sleeve");

        far.launch(&["--no-restart=false", &address])?;
        check_punched_pair([right, far], [&ends[2], &far.endpoint("c4")?])
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn esp_passes_stateful_firewalls_over_ipv6() {
    let plan = Plan::mesh(3).underlay(Underlay::Ipv6);
    plan.test("esp-punch6", |lab: &Lab| {
        let [public, left, right] = lab.hosts() else {
            unreachable!()
        };

        public.launch(&[])?;
        for host in [left, right] {
            admit_only(host, "udp dport 6783 ct state established")?;
            host.launch(&["--no-restart=false", &public.address().to_string()])?;
        }

        check_punched_pair(
            [left, right],
            [&left.endpoint("c2")?, &right.endpoint("c3")?],
        )
    });
}

/// Host 2 relays between hosts 1 and 3. The first hop is either trusted and unencrypted, or uses
/// sleeve. The second hop is outside the trusted subnet and must be encrypted.
#[test]
#[ignore = "needs root, ESP"]
fn relayed_packets_are_encrypted() {
    let trusting = Options::new().trusted_subnets("172.30.0.0/24");
    for (first, state) in [
        (trusting.clone(), "unencrypted fastdp"),
        (Options::new().arg("--no-esp"), SLEEVE),
    ] {
        let plan = Plan::line(3)
            .dual_stack()
            .underlay(Underlay::Ipv4)
            .options(trusting.clone());
        plan.host_options(1, first).test("esp-relay", |lab: &Lab| {
            let tap = start_wiretap(lab)?;
            let (near, far, pings) = launch(lab)?;
            wait_both(lab.host(1)?, lab.host(2)?, state)?;
            wait_answers(&pings, 10)?;
            bulk_tcp_both_ways(&near, &far, 100_000)?;
            wait_large_ping(&near.container, far.ip)?;
            tap.check_encrypted()
        });
    }
}

/// Restarts a host's daemon with these options and with `other` as its peer, while traffic
/// continues.
fn relaunch(host: &Host, other: &Host, options: &[&str]) -> Result<()> {
    host.weave(&["stop", "--keep-traffic"])?.ok()?;
    host.launch(&[options, &[&other.address().to_string()]].concat())
}

#[test]
#[ignore = "needs root"]
fn a_launch_with_a_password_ends_unencrypted_traffic() {
    Plan::mesh(2)
        .without_keys()
        .dual_stack()
        .test("esp-new-password", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);

            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            let (near, far) = first_and_last(&ends)?;
            near.container.wait_ping(far.ip)?;
            wait_both(first, second, "established fastdp")?;

            // Once one host has a password, the unencrypted path that its previous daemon left must
            // stop working.
            relaunch(first, second, &["--password", PASSWORD])?;
            near.container
                .no_ping(far.ip)
                .context("the next hop of the earlier daemon is still in use")?;

            // With the password on both hosts, traffic resumes over ESP, or over sleeve if the
            // kernel lacks ESP.
            relaunch(second, first, &["--password", PASSWORD])?;
            let fallback_reason =
                "reason=\"fastdp cannot encrypt: the kernel of this host lacks ESP";
            wait_both(
                first,
                second,
                if first.has_esp()? {
                    ESP
                } else {
                    fallback_reason
                },
            )?;
            near.container.wait_ping(far.ip)?;

            // Without a password, both hosts return to the unencrypted fast path.
            relaunch(first, second, &["--no-password"])?;
            relaunch(second, first, &["--no-password"])?;
            wait_both(first, second, "established fastdp")?;
            near.container.wait_ping(far.ip)
        });
}
