//! Traffic through sleeve: with and without a password, in meshes and lines, mixed with the fast
//! path, and without BPF.

use std::net::UdpSocket;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{
    attach_all, bulk_tcp_both_ways, check_no_loss, first_and_last, flush_neighbour_table,
    wait_all_pings, wait_answers, wait_broadcast_answers, wait_large_ping,
};
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};
use weave_tests::sleeve::{ENCRYPTED, OPEN, PASSWORD, UNENCRYPTED, cases, next_sender_id};
use weave_tests::wiretap::secret_pings;

/// Bytes that each TCP test sends.
const TCP_BYTES: usize = 16 << 20;

fn on_sleeve() -> Options {
    Options::new().no_fastdp()
}

fn with_password() -> Options {
    on_sleeve().password(PASSWORD)
}

#[test]
#[ignore = "needs root"]
fn containers_reach_each_other_through_sleeve() {
    for (name, options, state) in [
        ("sleeve", on_sleeve(), OPEN),
        ("sealed", with_password(), ENCRYPTED),
    ] {
        Plan::mesh(2)
            .without_keys()
            .options(options)
            .test(name, |lab: &Lab| {
                lab.launch_all(&[])?;
                let ends = attach_all(lab)?;
                wait_all_pings(&ends)?;
                for host in lab.hosts() {
                    host.wait_connections(1, state)?;
                }

                let (first, second) = first_and_last(&ends)?;
                bulk_tcp_both_ways(first, second, TCP_BYTES)?;
                wait_large_ping(&first.container, second.ip)?;
                wait_large_ping(&second.container, first.ip)
            });
    }
}

/// Waits until a process has printed `text`.
fn wait_printed(process: &BackgroundProcess, text: &str) -> Result<()> {
    wait_for(text, LIMIT, || {
        Ok(process.printed()?.contains(text).then_some(()))
    })
}

/// Captures packets on the underlay while one container sends another pings that contain
/// [`PAYLOAD`]. Returns the output of tcpdump.
fn capture_pings(lab: &Lab, state: &str) -> Result<String> {
    lab.launch_all(&[])?;
    let ends = attach_all(lab)?;
    wait_all_pings(&ends)?;
    lab.host(1)?.wait_connections(1, state)?;
    lab.host(2)?.wait_connections(1, state)?;

    #[rustfmt::skip]
    let words = ["tcpdump", "-i", "eth0", "-n", "-A", "-s", "0", "-c", "40", "udp"];
    let capture = lab.host(1)?.spawn(&words)?;
    wait_for("tcpdump to listen", LIMIT, || {
        Ok(capture.printed()?.contains("listening on").then_some(()))
    })?;

    let (sender, receiver) = first_and_last(&ends)?;
    let pattern: String = PAYLOAD.bytes().map(|byte| format!("{byte:02x}")).collect();
    let address = receiver.ip.to_string();
    #[rustfmt::skip]
    let words = ["ping", "-n", "-i", "0.02", "-s", "200", "-p", &pattern, &address];

    // Ping until tcpdump has its 40 packets. A fixed number of pings might be too few, because a
    // stalled daemon combines many pings into one packet.
    let ping = sender.container.spawn(&words)?;
    let seen = capture.finish(LIMIT)?.ok()?;
    wait_answers(&ping, 1)?;
    Ok(seen)
}

/// Checks that a new session replaces the current one, and that this costs no packet.
fn check_key_renewal(first: &Host, second: &Host) -> Result<()> {
    let sender = first.endpoint("renewal")?;
    let receiver = second.endpoint("renewal")?;
    sender.container.wait_ping(receiver.ip)?;
    let pings = secret_pings(&sender.container, receiver.ip)?;

    for host in [first, second] {
        let old = next_sender_id(host)?;
        wait_for("a new session ID", LIMIT, || {
            Ok((next_sender_id(host)? != old).then_some(()))
        })?;
    }

    wait_answers(&pings, 25)?;
    check_no_loss(pings)
}

/// Text in the payload of captured pings.
const PAYLOAD: &str = "weave-in-clear";

#[test]
#[ignore = "needs root"]
fn only_the_control_connection_is_encrypted_in_trusted_subnets() {
    Plan::mesh(2)
        .trusted()
        .options(on_sleeve())
        .test("trusted", |lab: &Lab| {
            let seen = capture_pings(lab, "established unencrypted")?;
            ensure!(
                seen.contains(PAYLOAD),
                "the payload was not captured: {seen}"
            );

            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let capture = first.spawn(&[
                "tcpdump",
                "-i",
                "eth0",
                "-nlA",
                "--immediate-mode",
                "tcp or icmp or icmp6",
            ])?;
            wait_printed(&capture, "listening on")?;

            first
                .weave(&[
                    "dns-add",
                    "192.0.2.1",
                    "-h",
                    &format!("{PAYLOAD}.weave.local"),
                ])?
                .ok()?;
            wait_for("the name on the other host", LIMIT, || {
                Ok(second.page("/status/dns")?.contains(PAYLOAD).then_some(()))
            })?;

            // Once this ping is in the capture, so is the gossip.
            first.exec(&["ping", "-c", "1", &second.address().to_string()])?;
            wait_printed(&capture, "echo request")?;
            let seen = capture.printed()?;
            ensure!(seen.contains(".6783") && !seen.contains(PAYLOAD), "{seen}");
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn packets_are_encrypted_with_a_password() {
    // The fast path stays enabled, but cannot encrypt with `--no-esp`, so the daemons must choose
    // sleeve themselves.
    let options = Options::new()
        .password(PASSWORD)
        .arg("--no-esp")
        .arg("--rekey-after=5s");
    Plan::mesh(2)
        .without_keys()
        .options(options)
        .test("overheard", |lab: &Lab| {
            let seen = capture_pings(lab, "established encrypted")?;
            ensure!(!seen.contains(PAYLOAD), "the payload is not encrypted");
            check_key_renewal(lab.host(1)?, lab.host(2)?)
        });

    // Without a password, the same capture must find the text.
    Plan::mesh(2)
        .without_keys()
        .options(on_sleeve())
        .test("in-clear", |lab: &Lab| {
            let seen = capture_pings(lab, OPEN)?;
            ensure!(
                seen.contains(PAYLOAD),
                "the payload was not captured: {seen}"
            );
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn both_peers_report_different_passwords() {
    let cases = [
        (
            "wrong-password",
            with_password(),
            on_sleeve().password("Tr0ub4dor&3"),
        ),
        ("no-password", with_password(), on_sleeve()),
    ];
    for (name, first_options, second_options) in cases {
        let plan = Plan::mesh(2)
            .without_keys()
            .host_options(1, first_options)
            .host_options(2, second_options);
        plan.test(name, |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            // Each host has the other as its target, because only the dialling host shows failed
            // attempts.
            first.launch(&[&second.address().to_string()])?;
            second.launch(&[&first.address().to_string()])?;

            for (host, other) in [(first, second), (second, first)] {
                let target = format!("-> {}:6783", other.address());
                wait_for(
                    "an error about the password in status connections",
                    LIMIT,
                    || {
                        let page = host.weave(&["status", "connections"])?.ok()?;
                        ensure!(
                            page.lines()
                                .any(|line| line.starts_with(&target) && line.contains("password")),
                            "{}: {page}",
                            host.name()
                        );
                        Ok(Some(()))
                    },
                )?;

                let log = host.log();
                ensure!(log.contains("password"), "{}'s log: {log}", host.name());
                let page = host.weave(&["status", "connections"])?.ok()?;
                ensure!(!page.contains("established"), "{page}");
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_relays_packets_along_a_line() {
    for (name, plan, state) in cases("sleeve-line", Plan::line(3)) {
        plan.test(&name, |lab: &Lab| {
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;
            for (number, count) in [(1, 1), (2, 2), (3, 1)] {
                lab.host(number)?.wait_connections(count, state)?;
            }

            let (first, last) = first_and_last(&ends)?;
            bulk_tcp_both_ways(first, last, TCP_BYTES)?;
            wait_large_ping(&first.container, last.ip)?;
            wait_broadcast_answers(&ends, 0)
        });
    }
}

/// The first link of the line uses the fast path. VXLAN is blocked on the second, which therefore
/// uses sleeve.
#[test]
#[ignore = "needs root"]
fn packets_are_relayed_between_the_fast_path_and_sleeve() {
    Plan::line(3).trusted().test("mixed-line", |lab: &Lab| {
        let (first, middle, last) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let block = lab.block_vxlan(middle, last)?;
        lab.launch_all(&[])?;
        first.wait_connection_to(middle, &["established unencrypted fastdp"])?;
        middle.wait_connection_to(last, &[UNENCRYPTED, "reason="])?;
        last.wait_connection_to(middle, &[UNENCRYPTED, "reason="])?;
        let ends = attach_all(lab)?;

        // The first packet is sent between the ends, before any host has learnt a MAC address.
        let (first_end, last_end) = first_and_last(&ends)?;
        first_end.container.wait_ping(last_end.ip)?;

        for container in ends.iter().map(|end| &end.container) {
            flush_neighbour_table(container)?;
        }
        last_end.container.wait_ping(first_end.ip)?;
        wait_all_pings(&ends)?;

        for from in 0..ends.len() {
            wait_broadcast_answers(&ends, from)?;
        }
        bulk_tcp_both_ways(first_end, last_end, TCP_BYTES)?;

        // The block was effective, and both links still use the same overlays.
        ensure!(
            block.dropped()? > 0,
            "the firewall dropped no VXLAN packets"
        );
        first.wait_connection_to(middle, &["established unencrypted fastdp"])?;
        middle.wait_connection_to(last, &[UNENCRYPTED])?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn one_host_without_the_fast_path_is_reached_through_sleeve() {
    let plan = Plan::mesh(3).trusted().host_options(3, on_sleeve());
    plan.test("mixed-mesh", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        first.wait_connection_to(second, &["established unencrypted fastdp"])?;
        for host in [first, second] {
            host.wait_connection_to(third, &[UNENCRYPTED])?;
        }

        let ends = attach_all(lab)?;
        // Before each ping, both containers forget the other's MAC address.
        for from in &ends {
            for to in ends.iter().filter(|to| to.ip != from.ip) {
                flush_neighbour_table(&from.container)?;
                flush_neighbour_table(&to.container)?;
                from.container.wait_ping(to.ip)?;
            }
        }

        for from in 0..ends.len() {
            wait_broadcast_answers(&ends, from)?;
        }

        let [first_end, second_end, third_end] = ends.as_slice() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        bulk_tcp_both_ways(first_end, second_end, TCP_BYTES)?;
        bulk_tcp_both_ways(first_end, third_end, TCP_BYTES)?;
        bulk_tcp_both_ways(second_end, third_end, TCP_BYTES)
    });
}

#[test]
#[ignore = "needs root"]
fn sleeve_is_used_without_permission_for_bpf() {
    let plan = Plan::mesh(2)
        .trusted()
        .host_options(1, Options::new().without_bpf());
    plan.test("no-rights", |lab: &Lab| {
        prevent_open_vswitch(lab.host(1)?)?;
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        for host in lab.hosts() {
            host.wait_connections(1, UNENCRYPTED)?;
        }

        let (local, remote) = first_and_last(&ends)?;
        bulk_tcp_both_ways(local, remote, TCP_BYTES)?;

        // A second container on the host without BPF has both local and remote connectivity.
        let host = lab.host(1)?;
        let (other, address) = host.attached("c2")?;
        local
            .container
            .wait_ping(address)
            .context("two containers on the host without BPF cannot reach each other")?;
        other.wait_ping(remote.ip)?;

        // The host reports why it uses sleeve, and has pinned nothing.
        check_reason(host)?;
        let doctor = host.weave(&["doctor"])?.stdout;
        ensure!(
            doctor.contains("can use each other's addresses"),
            "{doctor}"
        );
        ensure!(
            !host.bpf_dir().exists() || std::fs::read_dir(host.bpf_dir())?.next().is_none(),
            "the directory of BPF pins is not empty"
        );
        Ok(())
    });
}

/// Creates a device with the name of the Open vSwitch datapath, so that the daemon cannot fall back
/// to Open vSwitch.
fn prevent_open_vswitch(host: &Host) -> Result<()> {
    host.exec(&["ip", "link", "add", "weave-ovs", "type", "bridge"])?
        .ok()
        .map(drop)
}

fn count_bpf_lines(text: &str) -> usize {
    text.lines()
        .filter(|line| line.to_lowercase().contains("bpf") && !line.contains("Problem:"))
        .count()
}

/// Checks that one line of `status`, and one of the log, name BPF as the reason for using sleeve.
fn check_reason(host: &Host) -> Result<()> {
    let (status, log) = (host.weave(&["status"])?.ok()?, host.log());
    ensure!(
        count_bpf_lines(&status) == 1,
        "expected exactly one line about BPF in the status:\n{status}"
    );
    ensure!(
        count_bpf_lines(&log) == 1,
        "expected exactly one line about BPF in the log:\n{log}"
    );
    Ok(())
}

fn has_tap(host: &Host) -> Result<bool> {
    Ok(host
        .exec(&["ip", "link", "show", "vethwe-sleeve"])?
        .success())
}

fn port_is_free(host: &Host) -> Result<()> {
    netns::inside(host.netns(), || Ok(UdpSocket::bind("0.0.0.0:6783")?))
        .context("UDP port 6783 is still in use")
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn stop_and_reset_remove_the_tap_device_and_close_the_port() {
    Plan::mesh(2)
        .trusted()
        .options(on_sleeve())
        .test("sleeve-stop", |lab: &Lab| {
            let host = lab.host(1)?;
            for command in ["stop", "reset"] {
                lab.launch_all(&[])?;
                host.wait_connections(1, UNENCRYPTED)?;
                ensure!(
                    has_tap(host)?,
                    "the TAP device is missing while the daemon runs"
                );
                ensure!(
                    port_is_free(host).is_err(),
                    "UDP port 6783 is free while the daemon runs"
                );

                host.weave(&[command])?.ok()?;
                ensure!(!has_tap(host)?, "{command} did not remove the TAP device");
                port_is_free(host).with_context(|| format!("after {command}"))?;
                lab.host(2)?.weave(&[command])?.ok()?;
            }
            Ok(())
        });
}

/// Returns all files in `directory` and its subdirectories that contain `text`.
fn files_with(directory: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(files_with(&path, text));
        } else if std::fs::read(&path)
            .is_ok_and(|bytes| bytes.windows(text.len()).any(|w| w == text.as_bytes()))
        {
            found.push(path.display().to_string());
        }
    }
    found
}

/// Each host gets the password in a different way. Two of them log at debug level.
#[test]
#[ignore = "needs root"]
fn the_password_appears_in_no_output_file_or_command_line() {
    const SECRET: &str = "xyzzy-plugh-4711";
    let plan = Plan::mesh(3)
        .without_keys()
        .host_options(
            1,
            on_sleeve()
                .arg("--log-level=debug")
                .arg("--password")
                .arg(SECRET),
        )
        .host_options(2, on_sleeve().arg("--log-level=debug").password(SECRET));
    plan.test("secrets", |lab: &Lab| {
        let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let target = first.address().to_string();
        first.launch(&[])?;
        second.launch(&[&target])?;
        first.wait_connection_to(second, &[ENCRYPTED])?;

        // The third host reads the password from a file that ends with a newline.
        let file = third.run_dir().join("../password");
        std::fs::write(&file, format!("{SECRET}\n"))?;
        third.launch(&[
            "--no-fastdp",
            "--password-file",
            &file.to_string_lossy(),
            &target,
        ])?;
        first.wait_connection_to(third, &[ENCRYPTED])?;

        for host in lab.hosts() {
            for directory in [host.run_dir(), host.data_dir()] {
                // The saved password has mode 0600, as tests/tests/saved_options.rs checks.
                let mut found = files_with(&directory, SECRET);
                found.retain(|file| !file.ends_with("weave-password"));
                ensure!(found.is_empty(), "the password is in {found:?}");
            }

            for args in [
                &["report"][..],
                &["status"],
                &["status", "connections"],
                &["status", "targets"],
            ] {
                let output = host.weave(args)?;
                ensure!(output.success(), "{output}");
                ensure!(!output.to_string().contains(SECRET), "{}", output.command);
            }

            let daemons = host.daemon_pids();
            ensure!(!daemons.is_empty(), "no daemon runs");
            for pid in daemons {
                let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
                ensure!(
                    !line.contains(SECRET),
                    "the password is in the command line {line:?}"
                );
            }

            let log = host.log();
            // An empty log would make the search for the password meaningless.
            ensure!(log.contains("Our name is"), "the log is empty");
        }
        Ok(())
    });
}
