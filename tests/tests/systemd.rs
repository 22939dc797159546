//! The service units in contrib/systemd with a real systemd and Docker: readiness, permissions,
//! restart after a crash, stop, and reset.

use anyhow::{Context, Result, ensure};
use weave_tests::engine::need;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, Output, wait_for};
use weave_tests::systemd::Systemd;

/// Option that connects the Docker client to the API proxy.
const PROXY: &str = "--host=unix:///var/run/weave/weave.sock";
/// Drop-in file in which `weave launch` saves the options of the service.
const OPTIONS: &str = "/etc/systemd/system/weave.service.d/weave-launch.conf";
const SLEEP: [&str; 3] = ["box", "sleep", "100000"];

fn docker(systemd: &Systemd<'_>, args: &[&str]) -> Result<Output> {
    systemd.run(&[&["docker"], args].concat())
}

/// Lets the service start a cluster without `weave init`.
fn configure(systemd: &Systemd<'_>) -> Result<()> {
    systemd
        .sh("echo WEAVE_ARGS=--no-password > /etc/default/weave")
        .map(drop)
}

fn service_state(systemd: &Systemd<'_>) -> Result<String> {
    systemd.property("weave", "ActiveState")
}

/// Waits until `target` answers a ping from a container.
fn wait_ping(systemd: &Systemd<'_>, container: &str, target: &str) -> Result<()> {
    wait_for(&format!("{container} to reach {target}"), LIMIT, || {
        let pinged = docker(
            systemd,
            &["exec", container, "ping", "-c", "1", "-W", "1", target],
        )?;
        pinged.ok().map(Some)
    })
    .map(drop)
}

/// Waits for Docker's network `weave`. The service reports readiness without it if Docker needs
/// more than a second.
fn wait_network(systemd: &Systemd<'_>) -> Result<()> {
    wait_for("the Docker network weave", LIMIT, || {
        docker(systemd, &["network", "inspect", "weave"])?
            .ok()
            .map(Some)
    })
    .map(drop)
}

/// Checks that all features work within the restrictions of the service.
fn check_features(systemd: &Systemd<'_>) -> Result<()> {
    // The Docker API proxy attaches a container and rewrites its `/etc/hosts`.
    let show = [
        "box",
        "sh",
        "-c",
        "ip -4 -o address show dev ethwe; busybox cat /etc/hosts",
    ];
    let run = [&[PROXY, "run", "--rm", "--network", "none"], &show[..]].concat();
    let shown = docker(systemd, &run)?.ok()?;
    ensure!(
        shown.contains(" inet 10.32.") && shown.contains("# created by Weave - BEGIN"),
        "{shown}"
    );

    // Containers attached by the proxy (`held`), the plugin (`networked`) and `weave attach`
    // (`plain`) can communicate.
    let held = [
        PROXY,
        "run",
        "--detach",
        "--network",
        "none",
        "--name",
        "held",
    ];
    docker(systemd, &[&held[..], &SLEEP].concat())?.ok()?;
    let plain = ["run", "--detach", "--network", "none", "--name", "plain"];
    docker(systemd, &[&plain[..], &SLEEP].concat())?.ok()?;

    wait_network(systemd)?;
    let networked = [
        "run",
        "--detach",
        "--network",
        "weave",
        "--name",
        "networked",
    ];
    docker(systemd, &[&networked[..], &SLEEP].concat())?.ok()?;

    let address = systemd
        .weave(&["attach", "--rewrite-hosts", "plain"])?
        .ok()?;
    for from in ["held", "networked"] {
        wait_ping(systemd, from, address.trim())?;
    }

    // `expose` makes the host reachable and adds its masquerading rule.
    let address = systemd.weave(&["expose"])?.ok()?;
    wait_ping(systemd, "held", address.trim())?;
    let rules = systemd
        .run(&["nft", "list", "table", "ip", "weave"])?
        .ok()?;
    ensure!(rules.contains("masquerade"), "{rules}");

    // The service can attach a named network namespace, and has loaded its BPF program.
    systemd.run(&["ip", "netns", "add", "plain"])?.ok()?;
    systemd.weave(&["attach", "netns:plain"])?.ok()?;
    let status = systemd.weave(&["status"])?.ok()?;
    ensure!(status.contains("Program: loaded"), "{status}");

    // The log contains no refused operation. First letters are omitted to match both upper and
    // lower case.
    let log = systemd.log()?;
    ensure!(log.contains("Our name is"), "{log}");
    for refusal in [
        "WARN",
        "not permitted",
        "ermission denied",
        "ead-only file system",
    ] {
        ensure!(!log.contains(refusal), "{log}");
    }

    // A container that cannot be attached (its address lacks a prefix length) is killed. `docker
    // run` exits with 125 for errors of the Docker daemon.
    let bad = [
        PROXY,
        "run",
        "--rm",
        "--network",
        "none",
        "--env",
        "WEAVE_CIDR=10.1.1.1",
    ];
    let message = docker(systemd, &[&bad[..], &SLEEP].concat())?.fails_with(125)?;
    ensure!(
        message.contains("invalid CIDR address: 10.1.1.1"),
        "{message}"
    );
    Ok(())
}

/// Returns whether the service is active with another main process than `old_pid`.
fn has_restarted(systemd: &Systemd<'_>, old_pid: &str) -> Result<bool> {
    let pid = systemd.property("weave", "MainPID")?;
    Ok(pid != "0" && pid != old_pid && service_state(systemd)? == "active")
}

/// Returns the addresses of `held` in the output of `weave ps`, whose columns are short ID, MAC
/// address, addresses.
fn addresses_of_held(systemd: &Systemd<'_>, summary: &str) -> Result<Vec<String>> {
    let id = docker(systemd, &["inspect", "--format", "{{.Id}}", "held"])?.ok()?;
    let line = summary
        .lines()
        .find(|line| id.starts_with(line.split(' ').next().unwrap_or("-")))
        .with_context(|| format!("the container held is missing in {summary}"))?;
    Ok(line.split(' ').skip(2).map(str::to_owned).collect())
}

/// Checks that a killed or hung daemon is restarted, and that containers keep their addresses.
fn check_restart(systemd: &Systemd<'_>) -> Result<()> {
    let before = systemd.weave(&["ps"])?.ok()?;
    for signal in ["-KILL", "-TERM", "-STOP"] {
        let pid = systemd.property("weave", "MainPID")?;
        systemd.run(&["kill", signal, &pid])?.ok()?;
        wait_for("the daemon to be restarted", LIMIT, || {
            Ok(has_restarted(systemd, &pid)?.then_some(()))
        })?;
    }

    // systemd keeps the sockets even if both processes are killed together.
    let inode = || systemd.sh("ss -Hltne sport = 6784 | grep -o 'ino:[0-9]*'");
    let socket = inode()?;
    let pid = systemd.property("weave", "MainPID")?;
    systemd.sh("kill -KILL $(cat /run/weave/weave.lock /run/weave/weave-standby.pid)")?;
    wait_for("both processes to be restarted", LIMIT, || {
        Ok(has_restarted(systemd, &pid)?.then_some(()))
    })?;
    ensure!(inode()? == socket, "the control port was closed");
    let after = systemd.weave(&["ps"])?.ok()?;
    ensure!(after == before, "{after} after the crash, {before} before");

    // The new daemon attaches a restarted container with the same addresses.
    docker(systemd, &["restart", "--time", "0", "held"])?.ok()?;
    let had = addresses_of_held(systemd, &before)?;
    wait_for("the container held to be attached again", LIMIT, || {
        Ok((addresses_of_held(systemd, &systemd.weave(&["ps"])?.ok()?)? == had).then_some(()))
    })
}

/// Checks that the daemon keeps working when only the standby process is replaced, as after an
/// upgrade. They share their sockets, and with them the flag `O_NONBLOCK`, which systemd sets or
/// clears when it starts a process.
fn check_standby_restart(systemd: &Systemd<'_>) -> Result<()> {
    let daemon = systemd.property("weave", "MainPID")?;
    let standby = systemd.property("weave-standby", "MainPID")?;
    systemd.run(&["kill", "-KILL", &standby])?.ok()?;
    wait_for(
        "another standby process with the daemon's sockets",
        LIMIT,
        || {
            let pid = systemd.property("weave-standby", "MainPID")?;
            // Only its channel to the daemon has this type.
            let channels = systemd.sh("ss -Hp --query=unix_seqpacket")?;
            let is_connected = channels.contains(&format!("pid={pid},"));
            let is_ready = systemd.property("weave-standby", "ActiveState")? == "active";
            Ok((pid != standby && is_ready && is_connected).then_some(()))
        },
    )?;

    let listening = systemd.sh("ss -Hlnp --tcp --udp --unix")?;
    let of_daemon = format!("pid={daemon},fd=");
    let shared: Vec<_> = listening
        .lines()
        .filter(|line| line.contains(&of_daemon) && line.contains("weave-standby"))
        .collect();
    ensure!(
        shared
            .iter()
            .any(|line| line.contains("plugins/weave.sock")),
        "the plugin's socket is not shared: {listening}"
    );

    for line in shared {
        let (_, rest) = line.split_once(&of_daemon).unwrap_or_default();
        let descriptor = rest.split(')').next().unwrap_or_default();
        let flags = systemd.sh(&format!(
            "sed -n 's/^flags://p' /proc/{daemon}/fdinfo/{descriptor}"
        ))?;
        let flags = i32::from_str_radix(flags.trim(), 8)?;
        ensure!(
            flags & libc::O_NONBLOCK != 0,
            "a shared socket blocks: {line}"
        );
    }

    systemd.sh("docker run --rm --network weave box true")?;
    ensure!(
        systemd.property("weave", "MainPID")? == daemon,
        "{}",
        systemd.log()?
    );
    Ok(())
}

/// Checks that neither requests from Docker nor a reboot will start the service.
fn check_disabled(systemd: &Systemd<'_>) -> Result<()> {
    ensure!(
        service_state(systemd)? == "inactive",
        "{}",
        service_state(systemd)?
    );
    for unit in ["weave", "weave-plugin.socket"] {
        let enabled = systemd.run(&["systemctl", "is-enabled", unit])?;
        ensure!(!enabled.success(), "{unit}: {enabled}");
    }
    ensure!(systemd.property("weave-plugin.socket", "ActiveState")? == "inactive");
    let left = systemd.run(&["ls", OPTIONS])?;
    ensure!(!left.success(), "{left}");
    Ok(())
}

/// Checks that `stop` and `reset` work as expected, and that Docker is never blocked by the
/// plugin's sockets.
fn check_stop(systemd: &Systemd<'_>) -> Result<()> {
    systemd.systemctl(&["stop", "weave"])?;
    ensure!(service_state(systemd)? == "inactive");

    // Docker is answered, and doesn't start the daemon.
    docker(systemd, &["rm", "--force", "networked"])?.ok()?;
    ensure!(service_state(systemd)? == "inactive");
    systemd.systemctl(&["start", "weave"])?;

    // After `weave stop`, requests from Docker do not start the daemon, but still get a response.
    let networked = [
        "run",
        "--detach",
        "--network",
        "weave",
        "--name",
        "networked",
    ];
    docker(systemd, &[&networked[..], &SLEEP].concat())?.ok()?;
    systemd.systemctl(&["enable", "weave"])?;
    systemd.weave(&["stop"])?.ok()?;
    docker(systemd, &["rm", "--force", "networked"])?.ok()?;
    ensure!(service_state(systemd)? == "inactive");
    ensure!(systemd.property("weave", "UnitFileState")? == "disabled");
    // Docker still has the network, and will call after a reboot too.
    systemd.systemctl(&["is-enabled", "weave-plugin.socket"])?;

    // After a reset, the service starts with an empty state, and Docker finds the plugins.
    systemd.systemctl(&["start", "weave"])?;
    systemd.weave(&["reset"])?.ok()?;
    check_disabled(systemd)?;
    let links = systemd.run(&["ip", "-o", "link"])?.ok()?;
    for ours in [": weave:", ": vethwe", ": vxlan-6784:"] {
        ensure!(!links.contains(ours), "reset leaves {links}");
    }

    systemd.systemctl(&["start", "weave"])?;
    wait_network(systemd)?;
    let networked = [
        "run",
        "--rm",
        "--network",
        "weave",
        "box",
        "ip",
        "-4",
        "-o",
        "address",
    ];
    let shown = docker(systemd, &networked)?.ok()?;
    ensure!(shown.contains("ethwe0"), "{shown}");
    systemd.systemctl(&["stop", "weave-plugin.socket", "weave"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_systemd_service_starts_restarts_and_stops() {
    Plan::mesh(1).dual_stack().test("systemd", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        systemd.start_docker()?;
        configure(&systemd)?;

        // Unlike after a boot, Docker runs before the service and its sockets are started.
        systemd.systemctl(&["start", "weave-plugin.socket"])?;
        systemd.systemctl(&["start", "weave"])?;

        // All services are available as soon as systemd reports that the unit has started.
        let status = systemd.weave(&["status"])?.ok()?;
        if !status.contains("Service: proxy") {
            // The only exception is a slow Docker, for which the service does not wait.
            wait_for("the proxy after a slow answer of Docker", LIMIT, || {
                let (log, status) = (systemd.log()?, systemd.weave(&["status"])?.ok()?);
                ensure!(
                    log.contains("as soon as Docker answers: no answer")
                        && status.contains("Service: proxy"),
                    "{status}{log}"
                );
                Ok(Some(()))
            })?;
        }

        check_features(&systemd)?;
        check_restart(&systemd)?;
        check_standby_restart(&systemd)?;
        check_stop(&systemd)
    });
}

#[test]
#[ignore = "needs root"]
fn docker_starts_although_weave_cannot() {
    Plan::mesh(1).dual_stack().test("systemd-boot", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        systemd.start_docker()?;
        systemd.weave(&["init"])?.ok()?;
        wait_network(&systemd)?;

        for network in ["bridge", "weave"] {
            let run = [
                "run",
                "--detach",
                "--restart=always",
                "--stop-signal=KILL",
                "--net",
                network,
                "--name",
                network,
            ];
            docker(&systemd, &[&run[..], &SLEEP].concat())?.ok()?;
        }
        systemd.sh("docker run -d --restart=always --stop-signal=KILL --net=container:weave --name=sidecar box sleep 100000")?;
        for name in ["kept", "stopped", "retried"] {
            systemd.sh(&format!("docker run -d --restart=unless-stopped --stop-signal=KILL --net=weave --name={name} box sleep 100000"))?;
        }

        systemd.sh("docker stop stopped retried")?;
        let running = || systemd.sh("docker ps --format '{{.Names}}' | sort | xargs");

        // The units stop and start as in a reboot, in which the data files are damaged.
        systemd.systemctl(&["stop", "docker", "weave", "weave-standby", "weave-plugin.socket"])?;
        systemd.sh("cd /var/lib/weave; cp weave.redb backup; truncate -s 1000 weave.redb; test -e weave-networks.json; echo damaged >weave-networks.json")?;
        systemd.sh("systemctl start --no-block weave; systemctl start docker")?;
        ensure!(running()? == "bridge\n", "{}", running()?);

        // A refused start undoes `docker stop` for Docker 28, but not for 20.10. weave follows the
        // engine.
        ensure!(!docker(&systemd, &["start", "retried"])?.success());
        let record = systemd.sh("cat /var/lib/docker/containers/$(docker inspect --format '{{.Id}}' retried)/config.v2.json")?;
        let expected = if record.contains(r#""HasBeenManuallyStopped":true"#) {
            "bridge kept sidecar weave\n"
        } else {
            "bridge kept retried sidecar weave\n"
        };

        // Once weave runs, it starts the containers that Docker has given up on. A hung standby
        // process doesn't prevent that.
        systemd.sh("kill -STOP $(cat /run/weave/weave-standby.pid); cd /var/lib/weave; mv backup weave.redb")?;
        wait_for("all containers to run", LIMIT, || {
            let errors = "docker ps --all --quiet | xargs docker inspect --format '{{.Name}}: {{.State.Status}} {{.State.Error}}'";
            ensure!(running()? == expected, "{}", systemd.sh(errors)?);
            Ok(Some(()))
        })?;
        systemd.sh("docker rm --force kept stopped retried")?;

        // Without a daemon, systemd replaces a hung standby process.
        systemd.weave(&["stop"])?.ok()?;
        let hung = systemd.property("weave-standby", "MainPID")?;
        systemd.sh(&format!("kill -STOP {hung}; docker rm --force sidecar weave"))?;
        ensure!(systemd.property("weave-standby", "MainPID")? != hung);
        Ok(())
    });
}

/// Returns what must survive a restart: targets, name, encryption and containers.
fn summary(systemd: &Systemd<'_>) -> Result<String> {
    let targets = systemd.weave(&["status", "targets"])?.ok()?;
    let status = systemd.weave(&["status"])?.ok()?;
    let name = status.lines().find(|line| line.contains("Name:"));
    let encryption = status.lines().find(|line| line.contains("Encryption:"));
    let containers = systemd.weave(&["ps"])?.ok()?;

    Ok(format!("{targets}{name:?}{encryption:?}{containers}"))
}

/// Checks that `weave launch` on a host with systemd starts the service with the given options.
fn check_launch_command(systemd: &Systemd<'_>, container: &str) -> Result<()> {
    let secret = "correct horse battery staple";
    // With this option, the first allocation does not wait for peers, which do not exist here.
    let seed = ["launch", "--name=::1", "--ipalloc-init=seed=::1"];
    // `%` and `$` in the nickname are special in unit files and must be escaped.
    let launch = [
        &seed[..],
        &["--nickname", "100% $HOME", "--password", secret],
    ]
    .concat();

    let launched = systemd.weave(&[&launch[..], &["192.0.2.7"]].concat())?;
    ensure!(
        launched.success() && launched.stderr.is_empty(),
        "{launched}"
    );
    let pid = systemd.property("weave", "MainPID")?;
    ensure!(launched.stdout.trim() == pid, "{launched} but {pid}");
    systemd.systemctl(&["is-enabled", "weave"])?;

    // systemd warns about files that are private, executable or writable for all.
    let find = "find /etc/systemd/system/weave*.d -type f ! -perm 644";
    let files = systemd.run(&["sh", "-c", find])?.ok()?;
    ensure!(files.is_empty(), "these have the wrong mode: {files}");

    // The password appears in no unit file, property, command line or environment.
    for shown in [
        systemd.systemctl(&["cat", "weave", "weave-standby"])?,
        systemd.systemctl(&["show", "weave"])?,
        systemd
            .run(&[
                "cat",
                &format!("/proc/{pid}/cmdline"),
                &format!("/proc/{pid}/environ"),
            ])?
            .ok()?,
    ] {
        ensure!(!shown.contains(secret), "{shown}");
    }

    // Exit status 3 means that weave is already running.
    systemd.weave(&["launch"])?.fails_with(3)?;

    // Targets, name, encryption and containers survive a crash.
    systemd.run(&["ip", "netns", "add", container])?.ok()?;
    systemd
        .weave(&["attach", &format!("netns:{container}")])?
        .ok()?;
    systemd.weave(&["connect", "192.0.2.8"])?.ok()?;
    let before = summary(systemd)?;
    ensure!(
        before.contains("(100% $HOME)")
            && before.contains("enabled")
            && before.contains("192.0.2.8"),
        "{before}"
    );

    systemd.run(&["kill", "-KILL", &pid])?.ok()?;
    wait_for("the daemon to be restarted", LIMIT, || {
        Ok(has_restarted(systemd, &pid)?.then_some(()))
    })?;
    ensure!(
        summary(systemd)? == before,
        "{} after the crash, {before} before",
        summary(systemd)?
    );

    // They also survive a reboot, which is simulated by restarting the service.
    systemd.systemctl(&["stop", "weave"])?;
    systemd.systemctl(&["start", "weave"])?;
    ensure!(
        summary(systemd)? == before,
        "{} after a reboot, {before} before",
        summary(systemd)?
    );

    // `weave stop` disables the service.
    systemd.weave(&["stop"])?.ok()?;
    check_disabled(systemd)?;

    // The options of the new launch replace the previous ones.
    systemd.weave(&["launch", "192.0.2.7"])?.ok()?;
    let targets = systemd.weave(&["status", "targets"])?.ok()?;
    ensure!(targets.trim() == "192.0.2.7", "{targets}");
    systemd.weave(&["stop"])?.ok()?;

    // A launch that fails is reported and not repeated.
    let message = systemd.weave(&["launch", "--proxy"])?.fails_with(1)?;
    ensure!(
        message.contains("Could not start proxy: no Docker") && message.contains("weave logs"),
        "{message}"
    );
    check_disabled(systemd)
}

#[test]
#[ignore = "needs root"]
fn weave_launch_starts_the_systemd_service() {
    Plan::mesh(1).dual_stack().test("byhand", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        check_launch_command(&systemd, "c1")?;

        // `weave launch` also works on a host where the units are not installed, and leaves no unit
        // files behind.
        let units = "rm /etc/systemd/system/weave*; systemctl daemon-reload";
        systemd.run(&["sh", "-c", units])?.ok()?;
        check_launch_command(&systemd, "c2")?;
        let left = systemd.run(&[
            "sh",
            "-c",
            "ls -d /etc/systemd/system/*/weave* /etc/systemd/system/weave*",
        ])?;
        ensure!(left.stdout.is_empty(), "{left}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_service_resumes_a_member_and_opens_no_cluster() {
    Plan::mesh(1).dual_stack().test("unconfigured", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        let started = systemd.run(&["systemctl", "start", "weave"])?;
        ensure!(!started.success(), "{started}");
        wait_for("the advice", LIMIT, || {
            Ok(systemd.log()?.contains("'weave init'").then_some(()))
        })?;

        systemd.sh(
            "weave-ctl stop && weave-ctl init --nickname=kept && weave-ctl stop && systemctl start weave",
        )?;
        systemd.weave(&["options", "set", "--dns-ttl=7"])?.ok()?;
        let status = systemd.weave(&["status"])?.ok()?;
        for part in ["(kept)", "Encryption: enabled", "TTL: 7"] {
            ensure!(status.contains(part), "{status}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_first_container_can_follow_init_although_the_network_comes_late() {
    Plan::mesh(1).test("late-network", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        systemd.start_docker()?;

        // The daemon creates Docker's network only with this lock, which it gets after it has
        // reported readiness.
        let hold_lock = "mkdir -p /run/weave; exec 9>/run/weave/weave-network.lock; flock 9
            { timeout 120 sh -c 'until systemctl is-active weave; do sleep 0.1; done' & } >/dev/null 2>&1";
        systemd.sh(hold_lock)?;

        systemd
            .sh("weave-ctl init && docker run --rm --net=weave box sh -c :")
            .map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn the_journal_knows_which_lines_are_warnings() {
    Plan::mesh(1).test("priority", |lab: &Lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        systemd.sh("weave-ctl init && ip link set weave down")?;
        wait_for("a warning about the repair", LIMIT, || {
            let warnings = systemd.sh("journalctl --output=cat --unit=weave --priority=warning")?;
            ensure!(!warnings.contains("INFO: "), "{warnings}");
            let has_warning = warnings.lines().any(|line| line.starts_with("WARN: "));
            Ok(has_warning.then_some(()))
        })
    });
}

/// Programs that the daemon runs, directly or indirectly. Each must work within the restrictions of
/// the service. The last one allocates memory in the way that some versions of Python's FFI library
/// do for callbacks.
const PROGRAMS: [&str; 7] = [
    "nft add table ip probe",
    "nft delete table ip probe",
    "iptables-nft -w 5 -S",
    "ip6tables-nft -w 5 -S",
    "iptables-legacy -w 5 -S",
    "firewall-cmd --list-all-zones",
    "python3 -c \"import mmap; mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)\"",
];

/// Returns a service unit that runs these programs with the restrictions of `weave.service`.
fn probe_unit() -> Result<String> {
    let unit = std::fs::read_to_string(
        weave_tests::lab::repository().join("contrib/systemd/weave.service"),
    )?;
    let restrictions = unit
        .lines()
        .skip_while(|line| !line.starts_with("CapabilityBoundingSet="))
        .take_while(|line| *line != "[Install]");

    let mut text = "[Service]\nType=oneshot\n".to_owned();
    for program in PROGRAMS {
        text += &format!("ExecStart={program}\n");
    }
    Ok(restrictions.fold(text, |text, line| text + line + "\n"))
}

#[test]
#[ignore = "needs root"]
fn the_systemd_service_works_with_firewalld() {
    Plan::mesh(1)
        .dual_stack()
        .without_firewall()
        .test("systemd-fw", |lab: &Lab| {
            need("firewalld")?;
            let systemd = Systemd::boot(lab.host(1)?)?;
            systemd.systemctl(&["start", "firewalld"])?;

            // The programs that the daemon runs work within the restrictions of the service.
            let unit = "/etc/systemd/system/probe.service";
            systemd
                .run(&[
                    "sh",
                    "-c",
                    &format!("printf '%s' \"$1\" > {unit}"),
                    "sh",
                    &probe_unit()?,
                ])?
                .ok()?;
            systemd.systemctl(&["daemon-reload"])?;
            let probed = systemd.run(&["systemctl", "start", "probe"])?;
            let printed =
                systemd.run(&["journalctl", "--no-pager", "--output=cat", "--unit=probe"])?;
            ensure!(probed.success(), "{probed}\n{printed}");

            // The service puts the bridge into its own firewalld zone, without warnings.
            configure(&systemd)?;
            systemd.systemctl(&["start", "weave"])?;
            let zone = systemd
                .run(&["firewall-cmd", "--get-zone-of-interface=weave"])?
                .ok()?;
            ensure!(zone.trim() == "weave", "{zone}");
            let log = systemd.log()?;
            ensure!(!log.contains("WARN"), "{log}");
            Ok(())
        });
}
