//! Automatic restart of a daemon that has crashed, until `stop` or `reset`.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result, ensure};
use weave_tests::compose::in_parallel;
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{LIMIT, signal, wait_for, wait_for_without_backoff};

const SUPERVISOR: &str = "weave-supervise.pid";

/// Returns the ID of the process that restarts the daemon.
fn supervisor(host: &Host) -> Option<i32> {
    let pid = fs::read_to_string(host.run_dir().join(SUPERVISOR)).ok()?;
    let pid = pid.trim().parse().ok()?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    (name.trim() == "weave-supervise").then_some(pid)
}

/// Returns the daemon's process ID, as the daemon reports it.
fn daemon_pid(host: &Host) -> Result<i32> {
    let pid = host.weave(&["report", "-f", "{{.Process.PID}}"])?.ok()?;
    pid.trim()
        .parse()
        .with_context(|| format!("{pid:?} is not a process ID"))
}

/// Kills the daemon and waits until it has been restarted.
fn crash_daemon(host: &Host) -> Result<()> {
    let before = daemon_pid(host)?;
    signal(before, libc::SIGKILL);
    wait_for("the daemon to be restarted", LIMIT, || {
        let now = daemon_pid(host)?;
        Ok((now != before).then_some(()))
    })
}

/// Checks that no supervisor or daemon is left.
fn check_stopped(host: &Host) -> Result<()> {
    ensure!(supervisor(host).is_none(), "the supervisor still runs");
    ensure!(host.daemon_pids().is_empty(), "a daemon still runs");
    Ok(())
}

/// Counts how many of the daemon's three TCP ports and its UDP port another program can bind.
fn count_free_ports(host: &Host) -> Result<usize> {
    netns::inside(host.netns(), || {
        let tcp = [6782, 6783, 6784]
            .into_iter()
            .filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        Ok(tcp.count() + usize::from(UdpSocket::bind("127.0.0.1:6783").is_ok()))
    })
}

/// Binds the daemon's TCP port, so that the daemon cannot start.
fn take_mesh_port(host: &Host) -> Result<TcpListener> {
    netns::inside(host.netns(), || Ok(TcpListener::bind("0.0.0.0:6783")?))
}

/// Waits until the daemon responds, and checks that `target` is the only peer that it dials.
fn check_only_target(host: &Host, target: &str, when: &str) -> Result<()> {
    wait_for("the daemon to respond", LIMIT, || {
        Ok(host.weave(&["status"])?.success().then_some(()))
    })?;

    let targets = host.weave(&["status", "targets"])?.ok()?;
    ensure!(targets.trim() == target, "{when}: {targets}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_crashed_daemon_is_restarted_until_stop() {
    Plan::mesh(2).without_keys().test("restart", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let passwords = ["old", "new"].map(|name| first.run_dir().join(format!("../{name}")));
        for (file, text) in passwords.iter().zip([
            "correct horse battery staple",
            "staple battery horse correct",
        ]) {
            fs::write(file, text)?;
            fs::set_permissions(file, fs::Permissions::from_mode(0o600))?;
        }
        let [old, new] = passwords.map(|file| file.display().to_string());

        second.launch(&["--password-file", &old])?;
        let name = first.peer_name();
        let launch = [
            "launch",
            "--name",
            &name,
            "--nickname",
            "h1",
            "--password-file",
            &old,
            "--ipalloc-range",
            "10.32.0.0/12",
        ];

        // `launch` prints the daemon's process ID and nothing else.
        let launched = first.weave(&launch)?;
        ensure!(
            launched.success() && launched.stderr.is_empty(),
            "{launched}"
        );
        ensure!(
            launched.stdout.trim() == daemon_pid(first)?.to_string(),
            "{launched}"
        );

        // This peer is not on the command line. It must be known after a restart nevertheless.
        first
            .weave(&["connect", &second.address().to_string()])?
            .ok()?;
        first.wait_connections(1, "established")?;

        let ((container, own), (_, far)) = (first.attached("c1")?, second.attached("c2")?);
        first
            .weave(&["dns-add", &container.id(), "-h", "one.weave.local"])?
            .ok()?;
        container.wait_ping(far)?;

        // After a crash, the connection, the container's address and its DNS name are restored. The
        // second round changes the password first, so the restarted daemon must use the new one.
        for file in [&old, &new] {
            if file == &new {
                for host in [first, second] {
                    host.weave(&["password", "change", "--password-file", file])?
                        .ok()?;
                }
                for host in [first, second] {
                    wait_for("all peers to have the new password", LIMIT, || {
                        Ok(host.weave(&["password", "status"])?.success().then_some(()))
                    })?;
                    host.weave(&["password", "finish"])?.ok()?;
                }
            }

            crash_daemon(first)?;
            first.wait_connections(1, "established")?;
            container.wait_ping(far)?;
            ensure!(
                first.attach(&container, &[])? == [own],
                "the container has another address after the crash"
            );
            let found = first.weave(&["dns-lookup", "one"])?.ok()?;
            ensure!(found.trim().parse::<Ipv4Addr>()? == own, "{found}");
        }

        // Both restarts are reported.
        let status = first.weave(&["status"])?.ok()?;
        ensure!(status.contains("Restarts: 2 times"), "{status}");
        let doctor = first.weave(&["doctor"])?.stdout;
        ensure!(doctor.contains("started again 2 times"), "{doctor}");
        // Exit status 3 means that weave is already running.
        first.weave(&["launch"])?.fails_with(3)?;

        // `stop` also works immediately after a crash.
        signal(daemon_pid(first)?, libc::SIGKILL);
        first.weave(&["stop"])?.ok()?;
        check_stopped(first)?;

        // `--no-restart` starts no supervisor.
        first
            .weave(&["launch", "--no-restart", "--password-file", &new])?
            .ok()?;
        ensure!(
            supervisor(first).is_none(),
            "a supervisor runs despite --no-restart"
        );
        first.weave(&["stop"])?.ok()?;

        // `reset` ends the supervisor, too.
        first.weave(&["launch", "--password-file", &new])?.ok()?;
        ensure!(supervisor(first).is_some(), "no supervisor runs");
        first.weave(&["reset"])?.ok()?;
        check_stopped(first)
    });
}

#[test]
#[ignore = "needs root"]
fn simultaneous_launches_that_lose_change_nothing() {
    Plan::mesh(1).without_keys().test("launches", |lab: &Lab| {
        let host = lab.host(1)?;
        let passwords = (0..6).map(|number| format!("correct horse battery staple {number}"));
        let launches = in_parallel(passwords, |password| {
            let output = host.weave(&["launch", "--name", "::1", "--password", &password])?;
            Ok((password, output))
        })?;

        let mut winners = Vec::new();
        for (password, output) in launches {
            if output.success() {
                winners.push(password);
            } else {
                let message = output.fails_with(3)?;
                ensure!(!message.contains("has died"), "{message}");
            }
        }

        let saved = fs::read_to_string(host.run_dir().join(weave_types::file_names::PASSWORD))?;
        ensure!(
            winners == [saved.trim()],
            "{winners:?} won, but {saved} was saved"
        );
        ensure!(
            supervisor(host).is_some(),
            "the supervisor is not on record"
        );

        host.weave(&["stop"])?.ok()?;
        check_stopped(host)
    });
}

#[test]
#[ignore = "needs root"]
fn sigterm_restarts_the_daemon_and_a_launch_after_stop_dials_only_its_peers() {
    Plan::mesh(2)
        .without_keys()
        .test("restart-term", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            // Only the first host dials. With a key, it would also remember the members of its
            // cluster.
            second.launch(&["--no-discovery"])?;
            let launch = ["launch", "--name", &first.peer_name()];
            first.weave(&launch)?.ok()?;
            first
                .weave(&["connect", &second.address().to_string()])?
                .ok()?;
            first.wait_connections(1, "established")?;

            let before = daemon_pid(first)?;
            signal(before, libc::SIGTERM);
            wait_for("the daemon to be restarted", LIMIT, || {
                Ok((daemon_pid(first)? != before).then_some(()))
            })?;
            first.wait_connections(1, "established")?;

            first.weave(&["stop"])?.ok()?;
            first.weave(&["launch", "--resume"])?.ok()?;
            first.wait_connections(1, "established")?;

            // A launch returns after the first attempts, and attempts are listed as connections.
            first.weave(&["stop"])?.ok()?;
            first.weave(&launch)?.ok()?;
            let connections = first.weave(&["status", "connections"])?.ok()?;
            ensure!(connections.is_empty(), "{connections}");

            // A shutdown sends the signal to all processes.
            for pid in [
                daemon_pid(first)?,
                supervisor(first).context("no supervisor")?,
            ] {
                signal(pid, libc::SIGTERM);
            }
            wait_for("both processes to end", LIMIT, || {
                check_stopped(first).map(Some)
            })
        });
}

#[test]
#[ignore = "needs root"]
fn a_hung_daemon_is_replaced() {
    Plan::mesh(1).test("restart-hung", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--no-restart=false"])?;

        let hung = daemon_pid(host)?;
        signal(hung, libc::SIGSTOP);
        host.sh("kill -KILL $(cat $WEAVE_RUN_DIR/weave-standby.pid)")?;
        wait_for("the watchdog to replace the daemon", LIMIT, || {
            Ok((daemon_pid(host)? != hung).then_some(()))
        })?;
        ensure!(
            host.log().contains("the watchdog killed the daemon"),
            "{}",
            host.log()
        );

        signal(
            supervisor(host).context("no supervisor runs")?,
            libc::SIGKILL,
        );
        wait_for("doctor to miss the supervisor", LIMIT, || {
            let findings = host.weave(&["doctor"])?.stdout;
            Ok(findings.contains("weave-supervise has ended").then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn ports_stay_reserved_between_two_daemons_and_are_free_after_stop() {
    Plan::mesh(1).test("restart-ports", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        host.weave(&["stop", "--keep-traffic"])?.ok()?;
        ensure!(count_free_ports(host)? == 0);

        // A reserved port doesn't stand in the way of other options.
        host.launch(&["--status-addr=0.0.0.0:6782"])?;
        host.sh("ss -Hltn | grep 0.0.0.0:6782")?;
        host.weave(&["stop"])?.ok()?;
        ensure!(count_free_ports(host)? == 4);
        Ok(())
    });
}

/// If the first start fails, the error is reported and there is no retry. After a crash of a
/// running daemon, however, failed restarts are retried until one succeeds.
#[test]
#[ignore = "needs root"]
fn a_failed_first_start_is_not_retried() {
    Plan::mesh(1).test("restart-fails", |lab: &Lab| {
        let host = lab.host(1)?;
        // The first start fails because the port is in use, and leaves nothing running.
        let taken = take_mesh_port(host)?;
        host.weave(&["launch", "--name", "::1"])?.fails_with(1)?;
        check_stopped(host)?;
        drop(taken);

        // Take the port between a crash and the restart. The supervisor keeps trying, and commands
        // report this.
        host.weave(&["launch", "--name", "::1"])?.ok()?;
        // The supervisor is paused meanwhile, or its next daemon could get the port first.
        let paused = supervisor(host).context("no supervisor runs")?;
        let daemon = daemon_pid(host)?;
        signal(paused, libc::SIGSTOP);
        // The port becomes free only if the standby process is lost too.
        signal(daemon, libc::SIGSTOP);
        host.sh("kill -KILL $(cat $WEAVE_RUN_DIR/weave-standby.pid)")?;
        signal(daemon, libc::SIGKILL);
        let taken = wait_for_without_backoff("the port of the killed daemon", LIMIT, || {
            Ok(take_mesh_port(host).ok())
        })?;
        signal(paused, libc::SIGCONT);

        wait_for_without_backoff("a failed restart", LIMIT, || {
            let log = host.log();
            Ok((log.matches("the daemon has ended unexpectedly").count() >= 2).then_some(()))
        })?;

        // Each attempt holds the daemon's lock for a moment, in which the commands report a running
        // daemon.
        wait_for("status to report the restarts", LIMIT, || {
            let message = host.weave(&["status"])?;
            ensure!(
                !message.success() && message.stderr.contains("weave container is restarting."),
                "{message}"
            );
            Ok(Some(()))
        })?;
        wait_for("launch to report the restarts", LIMIT, || {
            let message = host.weave(&["launch"])?.fails_with(1)?;
            ensure!(
                message.contains("created, paused, or restarting"),
                "{message}"
            );
            Ok(Some(()))
        })?;
        wait_for("doctor to report the restarts", LIMIT, || {
            let doctor = host.weave(&["doctor"])?.stdout;
            ensure!(
                doctor.contains("restarting") && doctor.contains("6783"),
                "{doctor}"
            );
            Ok(Some(()))
        })?;

        // The restart succeeds once the port is free.
        drop(taken);
        wait_for("the daemon to be restarted", LIMIT, || {
            Ok(host.weave(&["status"])?.success().then_some(()))
        })?;
        host.weave(&["stop"])?.ok()?;
        check_stopped(host)
    });
}

/// A restarted daemon keeps its peers, including changes by `connect` and `forget`, and those
/// restored by `--resume`.
#[test]
#[ignore = "needs root"]
fn peers_survive_restarts_and_resume() {
    Plan::mesh(3).test("restart-resume", |lab: &Lab| {
        let [host, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        let (name, two, three) = (
            host.peer_name(),
            second.address().to_string(),
            third.address().to_string(),
        );
        let launch = ["launch", "--name", &name];

        // Launch with the second host as the target, then replace it by the third.
        host.weave(&[&launch[..], &[&two]].concat())?.ok()?;
        host.weave(&["connect", &three])?.ok()?;
        host.weave(&["forget", &two])?.ok()?;
        host.weave(&["stop"])?.ok()?;
        host.weave(&[&launch[..], &["--resume"]].concat())?.ok()?;
        check_only_target(host, &three, "after launch --resume")?;
        crash_daemon(host)?;
        check_only_target(host, &three, "after a crash")?;

        // The daemon ends without `weave stop`, as at a shutdown.
        signal(daemon_pid(host)?, libc::SIGINT);
        wait_for("the daemon to end", LIMIT, || check_stopped(host).map(Some))?;

        // A service manager always uses the command line of the first launch, which names a
        // forgotten peer.
        let service =
            host.spawn(&["weave-ctl", "launch", "--foreground", "--name", &name, &two])?;
        check_only_target(host, &three, "after a start by a service manager")?;
        drop(service);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn options_that_contradict_the_saved_addresses_are_refused() {
    Plan::mesh(1).test("contradiction", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (container, address) = host.attached("c1")?;
        host.weave(&["stop"])?.ok()?;

        for option in ["--ipalloc-range=10.50.0.0/16", "--name=02:00:00:00:00:77"] {
            for mode in ["--no-restart", "--foreground"] {
                let refused = host.weave(&["launch", mode, option])?;
                // A launch in the background notices first that the host's key has another name.
                let reasons = ["Nothing was changed", "leave --name out"];
                let has_reason = reasons.iter().any(|reason| refused.stderr.contains(reason));
                ensure!(!refused.success() && has_reason, "{refused}");
            }
        }

        host.launch(&[])?;
        ensure!(host.attach(&container, &[])? == [address]);

        host.weave(&["stop"])?.ok()?;
        host.weave(&["reset", "--force"])?.ok()?;
        host.launch(&["--ipalloc-range=10.50.0.0/16"])
    });
}
