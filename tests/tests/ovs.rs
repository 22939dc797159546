//! The fast path with Open vSwitch (docs/reference/ovs.md). Where the kernel lacks it, these tests
//! run in a virtual machine: `cargo xtask test --kernel 6.1 ovs`.

use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};
use weave_api_types::FastDatapath;
use weave_api_types::fastdp::{OpenVswitch, UNCHECKED};
use weave_tests::endpoints::{
    Endpoint, attach_all, bulk_tcp_both_ways, check_no_loss, first_and_last, implied_ipv6,
    ping_size, wait_all_pings, wait_answers, wait_broadcast_answers, wait_large_ping,
};
use weave_tests::lab::firewall::VXLAN_PORT;
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay, netns};
use weave_tests::packets::{self, FrameSender, SERVICE_TAG, TAG};
use weave_tests::policy::{self, App};
use weave_tests::process::{LIMIT, signal, wait_for};
use weave_tests::wiretap::{Wiretap, secret_pings};

/// Returns options with which Open vSwitch forwards packets, while BPF programs still check them.
fn explicit_ovs() -> Options {
    Options::new().arg("--datapath=ovs")
}

/// Returns options with which the system call `bpf` fails, so that the daemon falls back to Open
/// vSwitch.
fn bpf_forbidden() -> Options {
    Options::new().without_bpf()
}

/// Returns whether the kernel has the generic netlink family of Open vSwitch.
fn has_open_vswitch(host: &Host) -> bool {
    host.sh("genl ctrl get name ovs_datapath").is_ok()
}

/// Launches all hosts, waits until each has a fast path to the next, and returns a container on
/// each.
fn launch(lab: &Lab) -> Result<Vec<Endpoint>> {
    lab.launch_all(&[])?;
    attach_on_fast_path(lab)
}

/// Attaches a container on each host, and waits until all reach each other on the fast path.
fn attach_on_fast_path(lab: &Lab) -> Result<Vec<Endpoint>> {
    let ends = attach_all(lab)?;
    for pair in lab.hosts().windows(2) {
        wait_overlay(&pair[0], &pair[1], "fastdp")?;
    }
    wait_all_pings(&ends)?;
    Ok(ends)
}

/// Waits until both hosts use `overlay` (`fastdp` or `sleeve`) for their connection to each other.
fn wait_overlay(first: &Host, second: &Host, overlay: &str) -> Result<()> {
    // The overlay's name alone could match the reason for a fallback, so the pattern includes the
    // next column: the peer name, which starts with `7a:` in a lab.
    let parts = ["established", &format!("{overlay} 7a:")];
    first.wait_connection_to(second, &parts)?;
    second.wait_connection_to(first, &parts).map(drop)
}

/// Waits until Open vSwitch works and the daemon's report satisfies `holds`.
fn wait_report(
    host: &Host,
    what: &str,
    holds: impl Fn(&FastDatapath, &OpenVswitch) -> bool,
) -> Result<()> {
    // This text is part of the errors "cannot write ..." and "cannot update ...", which must never
    // have occurred.
    let log = host.log();
    ensure!(!log.contains("the flows of Open vSwitch"), "{log}");

    wait_for(what, LIMIT, || {
        let fast = host.report()?.fast_datapath.unwrap_or_default();
        let ovs = fast
            .open_vswitch
            .as_ref()
            .filter(|ovs| ovs.problem.is_none());
        ensure!(ovs.is_some_and(|ovs| holds(&fast, ovs)), "{fast:?}");
        Ok(Some(()))
    })
}

/// Waits until the fast path's packet counter with the name `verdict` is above zero.
fn wait_counted(host: &Host, verdict: &str) -> Result<()> {
    wait_report(host, verdict, |fast, _| fast.counters[verdict] > 0)
}

/// Runs `ovs-dpctl`: the installed one, or the one that `cargo xtask test --kernel` has unpacked.
fn dpctl(host: &Host, arguments: &str) -> Result<String> {
    let usr = weave_tests::lab::target_dir().join("kernels/openvswitch/usr");
    let program = format!(
        "PATH=$PATH:'{0}/bin' LD_LIBRARY_PATH='{0}'/lib/$(uname -m)-linux-gnu ovs-dpctl",
        usr.display()
    );

    ensure!(
        host.sh(&format!("{program} --version")).is_ok(),
        "needs ovs-dpctl"
    );
    host.sh(&format!("{program} {arguments}"))
}

/// Runs `weave reset`, and checks that it leaves none of weave's interfaces, and no runtime file
/// named after them.
fn check_reset(host: &Host) -> Result<()> {
    host.weave(&["reset", "--force"])?.ok()?;
    let left = host.sh("ip -o link | cut -d ' ' -f 2; ls $WEAVE_RUN_DIR")?;
    ensure!(!left.contains("weave") && !left.contains("vxlan"), "{left}");
    Ok(())
}

/// Opens a non-blocking UDP socket on port 9000 in the container.
fn listen(end: &Endpoint) -> Result<UdpSocket> {
    let socket = netns::inside(end.container.netns(), || {
        Ok(UdpSocket::bind("0.0.0.0:9000")?)
    })?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Checks that frames with VLAN tags arrive. The receiver's kernel ignores tags with the ID 0.
fn check_tagged(from: &Endpoint, to: &Endpoint) -> Result<()> {
    let (sender, mac) = (
        FrameSender::open(from.container.netns(), "ethwe")?,
        packets::mac(to.container.netns(), "ethwe")?,
    );

    for tags in [&[TAG][..], &[SERVICE_TAG, TAG]] {
        let (socket, packet) = (listen(to)?, packets::udp(from.ip, to.ip, 9000, "tagged"));
        // The first frame may match no flow, so that the daemon forwards it and adds the flow for
        // the second.
        for way in [
            "a tagged frame through the daemon",
            "a tagged frame through its flow",
        ] {
            sender.send(mac, &packets::tagged(tags, 0x0800, &packet))?;
            wait_for(way, LIMIT, || Ok(Some(socket.recv(&mut [0; 16])?)))?;
        }
    }

    Ok(())
}

/// Forges a VXLAN packet with the outer source address `source` and a frame from container `near`
/// to `far`. Checks that the second host drops it, and counts it as `verdict`.
fn check_refused(
    lab: &Lab,
    near: &Endpoint,
    far: &Endpoint,
    source: [u8; 4],
    verdict: &str,
) -> Result<()> {
    let (second, socket) = (lab.host(2)?, listen(far)?);
    let peers = second.report()?.router.peers;
    let id = |nick| {
        peers
            .iter()
            .find(|peer| peer.nick_name == nick)
            .map(|peer| u32::from(peer.short_id))
    };
    let (dst, src) = id("h2").zip(id("h1")).context("a peer is missing")?;

    let vxlan = [
        // VXLAN header: I flag; VNI = destination and source short IDs, 12 bits each. The inner
        // frame follows.
        &(8 << 56 | u64::from(dst << 12 | src) << 8).to_be_bytes()[..],
        &packets::mac(far.container.netns(), "ethwe")?,
        &packets::mac(near.container.netns(), "ethwe")?,
        &packets::tagged(&[], 0x0800, &packets::udp(near.ip, far.ip, 9000, "forged")),
    ];
    let forged = packets::udp(source.into(), second.ipv4()?, VXLAN_PORT, vxlan.concat());

    // `s0` is the bridge that connects the hosts.
    let (attacker, to) = (
        FrameSender::open(&lab.underlay(), "s0")?,
        packets::mac(second.netns(), "eth0")?,
    );

    // Remove the nftables and IPsec filters so that only the flows can drop the packet; freeze the
    // daemon so that it cannot restore them.
    while_frozen(second, || {
        second.sh("nft delete table inet weave; ip xfrm policy deleteall dir in")?;
        attacker.send(to, &packets::tagged(&[], 0x0800, &forged))
    })?;

    wait_counted(second, verdict)?;
    ensure!(
        socket.recv(&mut [0; 16]).is_err(),
        "a forged packet has arrived"
    );
    Ok(())
}

/// Calls `work` while the daemon is stopped by SIGSTOP.
fn while_frozen(host: &Host, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let pids = host.daemon_pids();
    pids.iter().for_each(|pid| signal(*pid, libc::SIGSTOP));
    let result = work();
    pids.iter().for_each(|pid| signal(*pid, libc::SIGCONT));
    result
}

#[test]
#[ignore = "needs root"]
fn a_launch_fails_if_the_host_lacks_the_datapath_that_it_names() {
    Plan::mesh(1)
        .dual_stack()
        .options(bpf_forbidden())
        .test("ovs-lacking", |lab: &Lab| {
            let host = lab.host(1)?;
            // The error says what the host lacks. `--datapath=ovs` is tried only on kernels without
            // Open vSwitch.
            let no_ovs =
                (!has_open_vswitch(host)).then_some(("--datapath=ovs", "modprobe openvswitch"));
            for (flag, advice) in no_ovs.into_iter().chain([("--datapath=bpf", "CAP_BPF")]) {
                let error = host
                    .launch(&[flag])
                    .err()
                    .context("the launch has succeeded")?;
                ensure!(error.to_string().contains(advice), "{error}");
            }

            // Weave Net's device name is accepted and ignored.
            host.launch(&["--datapath=datapath"])
        });
}

/// Only the first host forbids BPF, so the two back ends must work with each other.
#[test]
#[ignore = "needs root, Open vSwitch"]
fn a_host_without_bpf_uses_open_vswitch() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .host_options(1, bpf_forbidden())
        .test("ovs", |lab: &Lab| {
            let (ends, first) = (launch(lab)?, lab.host(1)?);
            let (near, far) = first_and_last(&ends)?;

            // The status names the back end, and warns that source validation and network policy
            // are missing.
            let status = first.weave(&["status"])?.ok()?;
            ensure!(
                status.contains("Datapath: Open vSwitch") && status.contains(UNCHECKED),
                "{status}"
            );

            // Traffic passes, and most packets match a flow in the kernel instead of going through
            // the daemon.
            bulk_tcp_both_ways(near, far, 200_000)?;
            // After a late heartbeat, the TCP stream may have used sleeve. Continuous pings ensure
            // that flows are used.
            let _pings = near.container.spawn(&["ping", "-n", &far.ip.to_string()])?;
            wait_report(first, "packets in flows", |fast, ovs| {
                fast.counters["bridge_out"] > 0 && ovs.hit > ovs.missed
            })?;

            check_reset(first)
        });
}

/// The first host has only IPv4 and the third only IPv6, so the second relays all their traffic.
#[test]
#[ignore = "needs root, Open vSwitch"]
fn the_kernel_floods_and_relays_between_ipv4_ipv6_and_sleeve() {
    let plan = Plan::line(3)
        .without_keys()
        .dual_stack()
        .options(bpf_forbidden())
        .underlay(Underlay::Both);
    let plan = plan
        .host_underlay(1, Underlay::Ipv4)
        .host_underlay(3, Underlay::Ipv6);
    plan.test("ovs-relay", |lab: &Lab| {
        // The lab's IPv6 addresses are public.
        lab.launch_all(&["--no-password"])?;
        let ends = attach_on_fast_path(lab)?;
        let (near, far) = first_and_last(&ends)?;
        let (first, middle) = (lab.host(1)?, lab.host(2)?);

        // Unicast, fragments, VLAN tags and broadcasts pass between the ends of the line.
        let check = || {
            bulk_tcp_both_ways(near, far, 300_000)?;
            wait_large_ping(&near.container, implied_ipv6(far.ip))?;
            check_tagged(near, far)?;
            check_tagged(far, near)?;
            wait_broadcast_answers(&ends, 0)?;
            wait_broadcast_answers(&ends, 2)
        };

        // While VXLAN is blocked on the first hop, the middle host relays between sleeve and the
        // fast path.
        let block = lab.block_vxlan(first, middle)?;
        wait_overlay(first, middle, "sleeve")?;
        check().context("with sleeve")?;
        wait_counted(middle, "relay_sleeve")?;

        // The same traffic passes with the fast path on both hops.
        block.unblock()?;
        wait_overlay(first, middle, "fastdp")?;
        check()?;

        // Packets from the host itself pass, also if their sender is not root.
        first.weave(&["expose"])?.ok()?;
        first.ping_as_nobody(far.ip)?;

        // A packet above the overlay MTU of 1408 is fragmented, or refused by ICMP if it has the DF
        // flag (`do`).
        near.container
            .exec(&["ip", "link", "set", "ethwe", "mtu", "3000"])?
            .ok()?;
        ping_size(&near.container, far.ip, 2000, "dont")?.ok()?;
        let refused = ping_size(&near.container, far.ip, 2000, "do")?;
        ensure!(refused.stdout.contains("Frag needed"), "{refused}");
        near.container
            .exec(&["ip", "link", "set", "ethwe", "mtu", "1408"])?
            .ok()?;

        // So far, no flow has needed a repair, and no packet was dropped because of a kernel error.
        for host in lab.hosts() {
            wait_report(host, "no refused flow", |fast, ovs| {
                ovs.repairs + fast.counters["drop_error"] == 0
            })?;
        }

        // The flows carry the same traffic without daemons. All daemons are frozen before the first
        // is killed, so that none changes its flows because a peer has died.
        let daemons: Vec<i32> = lab.hosts().iter().flat_map(Host::daemon_pids).collect();
        for number in [libc::SIGSTOP, libc::SIGKILL] {
            daemons.iter().for_each(|pid| signal(*pid, number));
        }
        check().context("without daemons")
    });
}

#[test]
#[ignore = "needs root, Open vSwitch"]
fn a_broadcast_arrives_once_in_a_triangle() {
    Plan::mesh(3)
        .without_keys()
        .dual_stack()
        .options(bpf_forbidden())
        .test("ovs-triangle", |lab: &Lab| {
            let ends = launch(lab)?;
            wait_overlay(lab.host(1)?, lab.host(3)?, "fastdp")?;
            let sockets = ends.iter().map(listen).collect::<Result<Vec<_>>>()?;

            // The containers take turns to broadcast a number. A duplicate would be read in place
            // of the next number.
            for number in 0..12 {
                let sender = &sockets[usize::from(number) % sockets.len()];
                sender.set_broadcast(true)?;
                sender.send_to(&[number], "10.47.255.255:9000")?;
                for socket in &sockets {
                    let mut received = [0];
                    wait_for("a broadcast", LIMIT, || {
                        Ok(Some(socket.recv(&mut received)?))
                    })?;
                    ensure!(
                        received == [number],
                        "the broadcast {received:?} has arrived twice"
                    );
                }
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root, Open vSwitch"]
fn flows_outlive_the_daemon_and_are_repaired() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(bpf_forbidden())
        .test("ovs-repair", |lab: &Lab| {
            let ends = launch(lab)?;
            let ((near, far), first, second) = (first_and_last(&ends)?, lab.host(1)?, lab.host(2)?);

            // No ping is lost while the daemon is killed and restarted. The new daemon adopts the
            // existing flows.
            let pings = secret_pings(&near.container, far.ip)?;
            wait_answers(&pings, 5)?;
            first.kill_daemon()?;
            wait_answers(&pings, 20)?;
            first.launch(&[&second.address().to_string()])?;
            wait_overlay(first, second, "fastdp")?;
            wait_answers(&pings, 20)?;
            check_no_loss(pings)?;
            ensure!(first.log().contains("flows of an earlier daemon"));

            // The standard tool can list the flows, among them the one that tunnels to the second
            // host.
            let flows = dpctl(first, "dump-flows")?;
            ensure!(
                flows.contains(&format!("dst={},ttl=64,flags(df|key)", second.address())),
                "{flows}"
            );

            // The daemon deletes a flow that another program has added. Port 77 and the EtherType
            // are arbitrary.
            dpctl(
                first,
                "add-flow weave-ovs 'in_port(77),eth(),eth_type(0x1234)' 0",
            )?;
            wait_report(first, "the deletion of a foreign flow", |_, ovs| {
                ovs.repairs > 0
            })?;
            ensure!(!dpctl(first, "dump-flows")?.contains("in_port(77)"));

            // The daemon notices an overflow of its netlink socket, and restores deleted flows.
            // Without flows, all frames queue up for the frozen daemon. 0x88b5 is an EtherType for
            // experiments.
            let (sender, frame) = (
                FrameSender::open(near.container.netns(), "ethwe")?,
                packets::tagged(&[], 0x88b5, &[0; 1300]),
            );

            while_frozen(first, || {
                dpctl(first, "del-flows")?;
                // The kernel refuses a frame with ENOBUFS while its backlog queue is full.
                let send = || sender.send([2; 6], &frame).map(Some);
                (0..3000).try_for_each(|_| wait_for("room for a frame", LIMIT, send))
            })?;

            wait_report(first, "the repair after an overflow", |_, ovs| {
                ovs.overflows > 0 && ovs.lost > 0 && ovs.repairs > 1
            })?;

            // The daemon restores the datapath, its ports and the bridge after each kind of damage.
            for damage in [
                "del-dp weave-ovs",
                "del-if weave-ovs vethwe-sleeve",
                "ip link delete vxlan-6784",
                "ip link set weave-ovs nomaster down",
                "ip link delete weave",
            ] {
                let run = if damage.starts_with("ip ") {
                    Host::sh
                } else {
                    dpctl
                };
                run(first, damage)?;

                wait_for(&format!("the repair after {damage}"), LIMIT, || {
                    // The two ports are `vxlan-6784` and `vethwe-sleeve`.
                    Ok((first
                        .sh("ip -o link show master weave-ovs")?
                        .lines()
                        .count()
                        == 2)
                        .then_some(()))
                })?;
                wait_overlay(first, second, "fastdp").context(damage)?;
                near.container.wait_ping(far.ip).context(damage)?;
            }

            // Unlike a crash, `stop` deletes the flows.
            second.weave(&["stop"])?.ok()?;
            ensure!(dpctl(second, "dump-flows")?.is_empty(), "flows after stop");

            // `reset` cleans up even if the daemon and the datapath are already gone.
            first.kill_daemon()?;
            dpctl(first, "del-dp weave-ovs")?;
            check_reset(first)
        });
}

/// The first host has BPF and replaces its keys every few seconds; the second has no BPF. All
/// packets between them are captured, and examined at the end.
#[test]
#[ignore = "needs root, Open vSwitch, ESP"]
fn traffic_is_encrypted_and_never_in_clear() {
    let password = "correct horse battery staple";
    for underlay in [Underlay::Ipv4, Underlay::Ipv6] {
        let plan = Plan::mesh(2)
            .without_keys()
            .dual_stack()
            .underlay(underlay)
            .options(bpf_forbidden().password(password));
        // Over IPv6, the first host forwards with BPF, so that its tunnel has a slot and that of
        // its peer has none.
        let options = if matches!(underlay, Underlay::Ipv4) {
            explicit_ovs()
        } else {
            Options::new()
        };
        plan.host_options(1, options.password(password).arg("--rekey-after=4s"))
            .test("ovs-esp", |lab: &Lab| {
                let (first, second) = (lab.host(1)?, lab.host(2)?);
                let (tap, ends) = (Wiretap::start(lab, first)?, launch(lab)?);
                let (near, far) = first_and_last(&ends)?;

                // No ping is lost while keys are replaced, or while a daemon is killed and
                // restarted.
                let pings = secret_pings(&near.container, far.ip)?;
                bulk_tcp_both_ways(near, far, 200_000)?;
                // 1,000 pings take 20 s, which is long enough for the first keys to be deleted.
                wait_answers(&pings, 1000)?;
                second.kill_daemon()?;
                wait_answers(&pings, 10)?;
                second.launch(&[&first.address().to_string()])?;
                wait_overlay(first, second, "fastdp")?;
                check_no_loss(pings)?;

                // Pings run in both directions from here on, so that any leak appears in the
                // capture.
                let pings = [
                    secret_pings(&near.container, far.ip)?,
                    secret_pings(&far.container, near.ip)?,
                ];

                // Unencrypted VXLAN is dropped even if it has a peer's address. The test can forge
                // only IPv4 packets.
                if let Ok(neighbour) = first.ipv4() {
                    check_refused(lab, near, far, neighbour.octets(), "drop_unencrypted")?;
                }

                // Without IPsec policies, traffic stops instead of leaving unencrypted, until the
                // daemon restores them. Only the host with BPF also withstands the loss of its
                // nftables table (docs/reference/ovs.md).
                for (host, damage) in [
                    (first, "nft flush ruleset; ip xfrm policy flush"),
                    (second, "ip xfrm policy flush"),
                ] {
                    // The daemon must first restore its table, which `check_refused` may have
                    // deleted.
                    wait_for("the firewall rules", LIMIT, || {
                        host.sh("nft list table inet weave").map(Some)
                    })?;
                    while_frozen(host, || {
                        host.sh(damage).and_then(|_| near.container.no_ping(far.ip))
                    })?;
                    wait_answers(&pings[0], 10)?;
                    wait_overlay(first, second, "fastdp")?;
                }

                // Nothing leaves unencrypted during `reset` after a crash, or after `stop`.
                second.kill_daemon()?;
                check_reset(second)?;
                first.weave(&["stop"])?.ok()?;
                near.container.no_ping(far.ip)?;
                tap.check_encrypted()
            });
    }
}

/// Both hosts forward with Open vSwitch and permit BPF, which source validation and network policy
/// need.
#[test]
#[ignore = "needs root, Open vSwitch"]
fn source_validation_mac_moves_and_policy_work() {
    Plan::mesh(2).without_keys().dual_stack().underlay(Underlay::Ipv4).options(explicit_ovs()).test("ovs-checks", |lab: &Lab| {
        let ends = launch(lab)?;
        let ((near, far), first, second) = (first_and_last(&ends)?, lab.host(1)?, lab.host(2)?);

        // `doctor` does not report BPF programs or interfaces as no longer attached.
        let findings = first.weave(&["doctor"])?;
        ensure!(findings.success() && !findings.stdout.contains("attached"), "{findings}");

        // A container's packet with a source address that is not its own is dropped.
        let forged = packets::udp([10, 33, 0, 9].into(), far.ip, 9000, "forged");
        FrameSender::open(near.container.netns(), "ethwe")?.send([0xff; 6], &packets::tagged(&[], 0x0800, &forged))?;
        wait_counted(first, "drop_spoofed_ip")?;

        // VXLAN from an underlay address that belongs to no peer is dropped.
        check_refused(lab, near, far, [172, 30, 0, 99], "drop_unknown_sender")?;

        // The flows follow a MAC address that moves to the second host and back, like a migrating
        // virtual machine.
        let guest = first.container("guest")?;
        let plug = format!("ip link add guest up master weave type veth peer name eth0 netns {}", guest.netns());
        let set_up = "ip link set eth0 address 02:00:00:00:00:77 up; ip address add 10.33.0.7/12 dev eth0";

        for host in [first, second, first] {
            host.sh(&plug)?;
            guest.exec(&["sh", "-ec", set_up])?.ok()?;
            ends.iter().try_for_each(|end| guest.wait_ping(end.ip))?;
            host.sh("ip link delete guest")?;
        }

        // A policy that admits only `client` stays in force when the server's host changes its back
        // end.
        let (client, server) = (App::attach(first, "client")?, App::attach(second, "server")?);
        near.container.wait_ping(server.ip)?;
        let from = serde_json::json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}]});
        policy::apply(first, &[policy::network_policy("server", "server", from)])?;

        for datapath in ["ovs", "bpf", "ovs"] {
            second.kill_daemon()?;
            second.launch(&["--datapath", datapath, &first.address().to_string()])?;
            wait_overlay(first, second, "fastdp")?;
            ensure!(second.sh("ip link show weave-ovs").is_ok() == (datapath == "ovs"));
            client.container.wait_ping(server.ip).context(datapath)?;
            ends.iter().try_for_each(|end| end.container.no_ping(server.ip)).context(datapath)?;
        }

        // A launch with `--no-fastdp` deletes the datapath, and traffic continues on sleeve.
        second.kill_daemon()?;
        second.launch(&["--no-fastdp", &first.address().to_string()])?;
        ensure!(second.sh("ip link show weave-ovs").is_err());
        near.container.wait_ping(far.ip)
    });
}
