//! A program that hangs delays only what needs it, and `weave status` names it.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use weave_tests::engine::{self, Engine};
use weave_tests::lab::{Lab, Options, Plan};
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, run, wait_for};

/// Stands in for a program while the file `hang` exists beside it, and notes its process ID in
/// `hanging`. While `refuse` exists, it refuses the rules of WeaveDNS, and creates `refused`. While
/// `fail` exists, `nft` refuses everything.
const WRAPPER: &str = r#"#!/bin/sh
dir=${0%/*}
if [ -e "$dir/hang" ]; then echo $$ >>"$dir/hanging"; sleep 300; fi
if [ -e "$dir/fail" ] && [ "${0##*/}" = nft ]; then exit 1; fi
if [ -e "$dir/refuse" ]; then
    input=$(cat)
    case $input in *weave-dns*) touch "$dir/refused"; exit 1;; esac
    printf '%s\n' "$input" | PATH=${PATH#*:} "${0##*/}" "$@"
    exit
fi
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

#[test]
#[ignore = "needs root"]
fn the_daemon_works_while_firewall_programs_hang() -> Result<()> {
    with_wrappers("hanging", hang)
}

#[test]
#[ignore = "needs root"]
fn the_watchdog_spares_a_start_that_waits_for_a_hanging_program() -> Result<()> {
    with_wrappers("slow-start", |lab, dir| {
        let host = lab.host(1)?;
        host.launch(&["--no-restart=false"])?;

        fs::write(dir.join("hang"), "")?;
        host.sh("kill -KILL $(cat $WEAVE_RUN_DIR/weave.lock)")?;
        wait_for("the new daemon to give up on the program", LIMIT, || {
            Ok(host
                .log()
                .contains("has not answered within 30 s")
                .then_some(()))
        })?;

        fs::remove_file(dir.join("hang"))?;
        wait_for("the new daemon to answer", LIMIT, || {
            host.report().map(Some)
        })?;
        ensure!(
            !host.log().contains("the watchdog killed"),
            "{}",
            host.log()
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_failed_installation_of_firewall_rules_is_retried() -> Result<()> {
    with_wrappers("retry", |lab, dir| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        fs::write(dir.join("refuse"), "")?;
        host.sh("nft delete table ip weave-dns")?;
        wait_for("the repair to fail", LIMIT, || {
            Ok(fs::exists(dir.join("refused"))?.then_some(()))
        })?;

        fs::remove_file(dir.join("refuse"))?;
        wait_for("the rules", LIMIT, || {
            host.sh("nft list table ip weave-dns").map(Some)
        })?;
        Ok(())
    })
}

/// On a named network, weave learns of the container only after its last chance to refuse it.
#[test]
#[ignore = "needs root"]
fn a_container_that_starts_while_its_rules_fail_is_connected_once_they_work() -> Result<()> {
    with_wrappers("late-rules", |lab, dir| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        engine.run("client", "shop")?;
        let open = serde_json::json!({"ingress": [{}]});
        apply(host, &[network_policy("web", "web", open)])?;

        fs::write(dir.join("fail"), "")?;
        engine.run_with("box", &["--net=shop", "--name=web", "--label=app=web"])?;
        wait_for("the failure in the report", LIMIT, || {
            let findings = host.weave(&["doctor"])?.stdout;
            Ok(findings.contains("policy-failing").then_some(()))
        })?;
        let ports = host.sh("ip -brief link show master weave up | grep -c ^vethwln")?;
        ensure!(ports.trim() == "1", "{ports} ports are up");

        fs::remove_file(dir.join("fail"))?;
        engine.wait_ping("client", "web")
    })
}

/// strace holds one system call of a repair: the removal of the old device's pinned link.
#[test]
#[ignore = "needs root"]
fn the_daemon_works_while_the_kernel_is_slow() {
    Plan::mesh(1).test("slow-kernel", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        let script =
            "exec strace -f -p $(cat $WEAVE_RUN_DIR/weave.lock) -e trace=/unlink -e inject=/unlink:delay_enter=600s";
        // Whether a blocked task stops the others depends on the thread that runs it.
        for _ in 0..8 {
            let strace = host.spawn(&["sh", "-c", script])?;
            wait_for("the repair to block", LIMIT, || {
                host.sh("ip link delete vxlan-6784 || true")?;
                Ok(strace.printed()?.contains("/links/vxlan").then_some(()))
            })?;
            host.weave(&["forget", "127.0.0.9"])?.ok()?;
        }
        Ok(())
    });
}

/// The multicast filter is the last step before the interface comes up, so a hanging `nft` stops
/// the attachment there.
#[test]
#[ignore = "needs root"]
fn an_attachment_that_a_crash_interrupts_is_not_left_half_done() -> Result<()> {
    with_wrappers("halfway", |lab, dir| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let ((near, _), late) = (host.attached("near")?, host.container("late")?);

        fs::write(dir.join("hang"), "")?;
        let _attaching = host.spawn(&["weave-ctl", "attach", "10.32.0.77/12", &late.id()])?;
        wait_for("the port", LIMIT, || {
            host.sh("ip link | grep 10.32.0.77").map(Some)
        })?;

        // Requests are saved in order, so the record is on the disk after this one.
        host.weave(&["connect", "127.0.0.9"])?.ok()?;
        host.kill_daemon()?;
        fs::remove_file(dir.join("hang"))?;

        host.launch(&[])?;
        near.wait_ping(Ipv4Addr::new(10, 32, 0, 77))
    })
}

#[test]
#[ignore = "needs root"]
fn the_status_names_a_docker_that_hangs() {
    Plan::mesh(1).test("hung-docker", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;

        let signal = |name| {
            let pid = fs::read_to_string(engine::directory(host)?.join("pid"))?;
            run(engine.command("kill")?.args([name, pid.trim()]), LIMIT)?.ok()
        };
        let wait_status = |is_named| {
            wait_for("the status", LIMIT, || {
                Ok(
                    (host.page("/status")?.contains("Docker has not answered") == is_named)
                        .then_some(()),
                )
            })
        };

        wait_for("the daemon follows Docker", LIMIT, || {
            Ok(host
                .log()
                .contains("running containers of Docker count=0")
                .then_some(()))
        })?;

        signal("-STOP")?;
        let named = wait_status(true);
        signal("-CONT")?;
        named.and_then(|()| wait_status(false))
    });
}

#[test]
#[ignore = "needs root"]
fn the_doctor_names_a_docker_that_has_left_its_containers_running() {
    Plan::mesh(1).test("gone-docker", |lab| {
        let host = lab.host(1)?;
        let mut engine = Engine::start_with_args(host, &["--live-restore"])?;
        engine.launch(&[])?;
        engine.run("web", "weave")?;

        let wait_doctor = |is_named| {
            wait_for("the findings", LIMIT, || {
                let findings = host.weave(&["doctor"])?.stdout;
                Ok((findings.contains("cannot ask Docker") == is_named).then_some(()))
            })
        };

        engine.stop_dockerd()?;
        wait_doctor(true)?;
        engine.start_dockerd_with(&["--live-restore"])?;
        wait_doctor(false)
    });
}

/// Runs a test on two hosts, of which the first has [`WRAPPER`]s in the given directory.
fn with_wrappers(name: &str, test: fn(&Lab, &Path) -> Result<()>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    for program in [
        "nft",
        "iptables",
        "iptables-save",
        "iptables-nft",
        "iptables-nft-save",
        "iptables-legacy",
    ] {
        fs::write(dir.path().join(program), WRAPPER)?;
        fs::set_permissions(dir.path().join(program), fs::Permissions::from_mode(0o755))?;
    }

    let path = format!("{}:/usr/sbin:/sbin:/usr/bin:/bin", dir.path().display());
    Plan::mesh(2)
        .host_options(1, Options::new().env("PATH", &path))
        .test(name, |lab| test(lab, dir.path()));
    Ok(())
}

fn hang(lab: &Lab, dir: &Path) -> Result<()> {
    let (host, other) = (lab.host(1)?, lab.host(2)?);
    host.launch(&[])?;

    fs::write(dir.join("hang"), "")?;
    host.sh("nft add chain inet weave provocation")?;
    let first: i32 = wait_for("a program hangs", LIMIT, || {
        let ids = fs::read_to_string(dir.join("hanging")).unwrap_or_default();
        Ok(ids.lines().next().and_then(|id| id.parse().ok()))
    })?;

    // The programs hang all the time, so each of these steps would wait for ever if it needed one.
    other.launch(&[&host.address().to_string()])?;
    let ((_near, address), (far, _)) = (host.attached("near")?, other.attached("far")?);
    far.wait_ping(address)?;
    host.weave(&["dns-add", "10.9.9.9", "-h", "outside.weave.local"])?
        .ok()?;
    wait_for("the name reaches the other host", LIMIT, || {
        Ok(other.page("/status/dns")?.contains("outside").then_some(()))
    })?;

    wait_for("the status names the program", LIMIT, || {
        let status = host.weave(&["status"])?.stdout;
        let mut problems = status.lines().filter(|line| line.contains("Problem: "));
        let is_named = problems.any(|line| line.ends_with("has not answered within 30 s"));
        ensure!(is_named, "{status}");
        Ok(Some(()))
    })?;

    let findings = host.sh(&format!("! PATH={}:$PATH weave-ctl doctor", dir.display()))?;
    ensure!(
        findings.contains("the firewall was not checked"),
        "{findings}"
    );
    let json = host.page("/status")?;
    ensure!(json.contains("has not answered within 30 s"), "{json}");

    wait_for("the program is killed", LIMIT, || {
        Ok((!fs::exists(format!("/proc/{first}"))?).then_some(()))
    })?;

    Ok(fs::remove_file(dir.join("hang"))?)
}
