//! Errors have a clear message and the right exit status, and leave neither a daemon nor a bridge
//! behind.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{LIMIT, Output, run};

/// Checks that a command failed with a message that contains all `parts`, and that neither a daemon
/// nor a bridge exists.
fn check_refused(host: &Host, output: Output, parts: &[&str]) -> Result<()> {
    ensure!(!output.success(), "the command succeeded: {output}");
    for part in parts {
        ensure!(
            output.stderr.contains(part),
            "{part:?} is missing in the message: {output}"
        );
    }

    ensure!(host.daemon_pids().is_empty(), "a daemon still runs");
    ensure!(
        !host.exec(&["ip", "link", "show", "weave"])?.success(),
        "a bridge still exists"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_second_launch_is_refused() {
    Plan::mesh(1).test("twice", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let message = host.weave(&["launch"])?.fails_with(3)?;
        ensure!(
            message.contains("weave is already running; you can stop it with 'weave stop'."),
            "{message}"
        );
        host.weave(&["status"])?.ok()?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn launch_fails_if_a_port_is_in_use() {
    Plan::mesh(1).dual_stack().test("port", |lab: &Lab| {
        let host = lab.host(1)?;
        // These are the ports for peers and for the HTTP API. `::1` is a peer name in short form,
        // not an IPv6 address.
        for (bind, port) in [("0.0.0.0:6783", "6783"), ("127.0.0.1:6784", "6784")] {
            let taken = netns::inside(host.netns(), || Ok(TcpListener::bind(bind)?))?;
            check_refused(host, host.weave(&["launch", "--name", "::1"])?, &[port])?;
            drop(taken);
        }
        host.launch(&[])
    });
}

/// Another name server uses port 53, as on many hosts. The launch fails only if
/// `--dns-listen-address` was given. Only a cluster that was launched like one of Weave Net wants
/// port 53.
#[test]
#[ignore = "needs root"]
fn launch_succeeds_beside_another_name_server() {
    Plan::mesh(1).without_keys().test("dnsport", |lab: &Lab| {
        let host = lab.host(1)?;
        let taken = netns::inside(host.netns(), || Ok(TcpListener::bind("0.0.0.0:53")?))?;

        // An explicit listen address that is in use fails the launch.
        let chosen = [
            "launch",
            "--name",
            "::1",
            "--dns-listen-address",
            "127.0.0.1:53",
        ];
        check_refused(host, host.weave(&chosen)?, &["127.0.0.1:53"])?;

        // Without the option, the launch succeeds and the log suggests it.
        host.launch(&[])?;
        let log = host.log();
        ensure!(
            log.contains("--dns-listen-address"),
            "the log does not mention --dns-listen-address: {log}"
        );
        let status = host.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("Service: dns"),
            "the DNS service is missing in the status: {status}"
        );
        drop(taken);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn launch_refuses_invalid_options() {
    Plan::mesh(1).test("options", |lab: &Lab| {
        let host = lab.host(1)?;
        let cases: [(&[&str], &str); 7] = [
            (&["--nonsense"], "flag provided but not defined: --nonsense"),
            (&["--port"], "flag needs an argument: --port"),
            (
                &["--port", "many"],
                "invalid value \"many\" for flag --port",
            ),
            (
                &["--name", "nobody"],
                "invalid peer name format: \"nobody\"",
            ),
            (
                &["--ipalloc-range", "10.32.0.1/12"],
                "bits after network prefix are not all zero",
            ),
            (&["--ipalloc-init", "guess"], "unknown mode: guess"),
            (&["--xdp=perhaps"], "perhaps"),
        ];

        for (args, message) in cases {
            let mut all = vec!["launch"];
            all.extend(args);
            check_refused(host, host.weave(&all)?, &[message])?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn launch_fails_if_the_password_file_is_missing_or_empty() {
    Plan::mesh(1).test("password", |lab: &Lab| {
        let host = lab.host(1)?;
        let empty = host.run_dir().join("../empty");
        std::fs::write(&empty, "")?;
        for path in ["/nowhere/password", &empty.to_string_lossy()] {
            check_refused(
                host,
                host.weave(&["launch", "--name", "::1", "--password-file", path])?,
                &["password", path],
            )?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn launch_refuses_a_default_range_that_overlaps_a_route() {
    Plan::mesh(1).test("overlap", |lab: &Lab| {
        let host = lab.host(1)?;
        netns::ip(&[
            "-n",
            host.netns(),
            "route",
            "add",
            "10.33.0.0/16",
            "dev",
            "eth0",
        ])?;

        let output = host.weave(&["launch", "--name", "::1"])?;
        check_refused(
            host,
            output,
            &["ERROR: Default --ipalloc-range 10.32.0.0/12 overlaps with existing route on host."],
        )?;

        // An explicitly given range is used despite the overlap, with a warning.
        let output = host.weave(&["launch", "--name", "::1", "--ipalloc-range", "10.32.0.0/12"])?;
        ensure!(
            output.success() && output.stderr.contains("WARNING:"),
            "{output}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn checks_for_newcomers_do_not_stop_a_member() {
    Plan::mesh(1).test("member", |lab: &Lab| {
        let host = lab.host(1)?;
        let clash = ["includes 10.40.0.9, the address of a host"];
        check_refused(host, host.weave(&["launch", "10.40.0.9"])?, &clash)?;

        host.sh("ip address add 10.40.0.9/32 dev lo")?;
        check_refused(
            host,
            host.weave(&["init", "--ipalloc-range=10.40.0.0/16"])?,
            &clash,
        )?;
        host.sh("ip address del 10.40.0.9/32 dev lo")?;

        host.weave(&["init", "--no-restart"])?.ok()?;
        host.sh("ip route add 10.42.0.0/16 dev eth0")?;
        let output = host.weave(&["restart"])?;
        ensure!(
            output.success() && output.stderr.contains("WARNING: Network"),
            "{output}"
        );
        // There is no Docker for the proxy.
        host.sh("weave-ctl stop && weave-ctl launch --resume --proxy && weave-ctl restart")?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn no_command_cuts_a_host_off_from_its_peers() {
    Plan::mesh(2).test("cutoff", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        lab.launch_all(&[])?;
        host.endpoint("a")?
            .container
            .wait_ping(other.endpoint("b")?.ip)?;

        host.weave(&["connect", "10.40.0.9"])?.ok()?;
        let status = host.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("includes addresses of hosts: 10.40.0.9"),
            "{status}"
        );

        let length = if other.address().to_string().contains(':') {
            128
        } else {
            32
        };
        let taken = format!("{}/{length}", other.address());
        for command in [
            &["expose"][..],
            &["expose", &taken],
            &["service", "import", "80", "192.0.2.1:80"],
        ] {
            let refusal = host.weave(command)?.fails_with(1)?;
            ensure!(refusal.contains("would cut this host off"), "{refusal}");
        }

        // A narrower route keeps the peer reachable.
        host.sh("ip route add 10.40.0.9/32 dev eth0 && weave-ctl expose")?;

        let refusal = host
            .weave(&["options", "set", "--host=127.0.0.1"])?
            .fails_with(1)?;
        ensure!(refusal.contains("this host loses the peer"), "{refusal}");
        host.wait_connection_to(other, &["established"]).map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn too_few_open_files_are_refused_and_the_minimum_is_enough_for_a_policy() {
    Plan::mesh(1).test("few-files", |lab: &Lab| {
        let host = lab.host(1)?;
        let limited = |limit: u32, command: &str| {
            host.exec(&["sh", "-c", &format!("ulimit -n {limit}; weave-ctl {command}")])
        };

        for command in ["launch --name ::1", "launch --name ::1 --foreground", "init"] {
            check_refused(host, limited(1023, command)?, &["only 1023 files", "ulimit -n"])?;
        }
        limited(1024, "launch --name ::1")?.ok()?;

        let daemon = host.daemon_pids();
        for command in ["restart", "options set --conn-limit=77"] {
            let message = limited(1023, command)?.fails_with(1)?;
            let is_clear = message.matches("only 1023 files").count() == 1 && message.contains("keeps running");
            ensure!(is_clear && host.daemon_pids() == daemon, "{command}: {message}");
        }
        ensure!(!host.sh("weave-ctl options | grep conn-limit")?.contains("77"), "a refused option was saved");

        let (client, server) = (host.endpoint("c1")?, host.endpoint("c2")?);
        client.container.wait_ping(server.ip)?;
        host.sh(
            "echo '{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: none}, spec: {podSelector: {}}}' \
             | weave-ctl policy apply -f -",
        )?;
        client.container.no_ping(server.ip)
    });
}

#[test]
#[ignore = "needs root"]
fn launch_requires_root() {
    Plan::mesh(1).test("not-root", |lab: &Lab| {
        let host = lab.host(1)?;
        // The program is copied, because other users cannot read the build directory.
        let directory = host.run_dir().join("../bin");
        std::fs::create_dir_all(&directory)?;
        let copy = directory.join("weave-ctl");
        std::fs::copy(host.binary(), &copy)?;
        for path in [&directory, &copy] {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
        }

        // 65534 is the ID of the user `nobody` and of its group.
        let mut command = host.command("setpriv")?;
        command
            .args(["--reuid=65534", "--regid=65534", "--clear-groups", "--"])
            .arg(&copy)
            .args(["launch", "--name", "::1"]);
        check_refused(host, run(&mut command, LIMIT)?, &["root"])
    });
}

#[test]
#[ignore = "needs root"]
fn commands_fail_without_a_daemon() {
    Plan::mesh(1).test("no-daemon", |lab: &Lab| {
        let host = lab.host(1)?;
        for args in [
            &["status"][..],
            &["status", "peers"],
            &["report"],
            &["prime"],
            &["connect", "172.30.0.9"],
        ] {
            let output = host.weave(args)?;
            ensure!(
                !output.success() && !output.stderr.trim().is_empty(),
                "{output}"
            );
            ensure!(
                output.stdout.trim().is_empty(),
                "the command printed something to standard output, which scripts read: {output}"
            );
        }

        // `stop` succeeds if no daemon runs.
        host.weave(&["stop"])?.ok()?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn invalid_commands_point_to_the_help() {
    Plan::mesh(1).test("usage", |lab: &Lab| {
        let host = lab.host(1)?;
        let message = host.weave(&["frobnicate"])?.fails_with(1)?;
        ensure!(
            message.starts_with("Unknown weave command 'frobnicate'"),
            "{message}"
        );
        ensure!(
            message.contains("weave help") && message.lines().count() < 5,
            "{message}"
        );
        host.weave(&[])?.fails_with(1)?;

        // `help` prints the usage for a pager, and succeeds.
        let help = host.weave(&["help"])?;
        ensure!(help.success() && help.stdout.contains("Usage:"), "{help}");

        // A missing argument and an unknown status page are errors.
        host.weave(&["attach"])?.fails_with(1)?;
        host.weave(&["status", "weather"])?.fails_with(1)?;

        // A command that Weave Net has removed gets an explanation.
        let removed = host.weave(&["start", "image"])?.fails_with(1)?;
        ensure!(
            removed
                .contains("The 'weave start' command has been removed as of Weave Net version 2.0"),
            "{removed}"
        );
        Ok(())
    });
}

/// Checks that each command line fails, and gives the reason.
fn check_unusable(host: &Host, lines: &[impl AsRef<str>]) -> Result<()> {
    for line in lines.iter().map(AsRef::as_ref) {
        let output = host.weave(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(
            !output.success() && output.stderr.contains("cannot be used: "),
            "{line}: {output}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn values_without_a_meaning_are_refused_with_the_reason() {
    Plan::mesh(1).test("values", |lab: &Lab| {
        weave_tests::engine::need("curl")?;
        let host = lab.host(1)?;

        let options = [
            "--ipalloc-default-subnet=0.0.0.0/0",
            "--ipalloc-range6=ff00::/64",
            "--host=224.0.0.1",
            "--dns-listen-address=:0",
            "--status-addr=127.0.0.1:0",
            "--metrics-addr=255.255.255.255:80",
            "--trusted-subnets=224.0.0.0/4",
            "--rekey-after=0",
        ];
        check_unusable(host, &options.map(|option| format!("launch {option}")))?;
        check_unusable(
            host,
            &[
                "launch --ipalloc-range=127.0.0.0/8",
                "launch --name=::1 224.0.0.1",
            ],
        )?;

        host.launch(&[])?;
        check_unusable(host, &options.map(|option| format!("options set {option}")))?;

        let (container, _) = host.attached("c")?;
        let (id, owned) = (container.id(), host.page("/ip")?);
        for address in [
            "0.0.0.0/0",
            "127.0.0.2/8",
            "224.0.0.1/24",
            "fd00:9::/64",
            "10.9.0.255/24",
            "ff02::1/64",
        ] {
            let of_container = ["attach", "detach"].map(|verb| format!("{verb} {address} {id}"));
            check_unusable(host, &of_container)?;
            check_unusable(
                host,
                &["expose", "hide"].map(|verb| format!("{verb} {address}")),
            )?;
        }

        check_unusable(
            host,
            &[
                &format!("attach 10.32.7.7/12 net:0.0.0.0/0 {id}"),
                "expose net:0.0.0.0/0",
                "connect 0.0.0.0",
                "connect [ff02::1]:6783",
                "dns-add 10.0.0.1 0.0.0.0 -h a.weave.local",
                "service import 80 255.255.255.255:80",
            ],
        )?;

        for request in [
            "PUT ip/x/127.0.0.1/8",
            "POST ip/x/0.0.0.0/0",
            "POST expose/224.0.0.1/4",
            "PUT name/x/0.0.0.0",
        ] {
            let answer = host.sh(&format!(
                "curl -sS --unix-socket $WEAVE_RUN_DIR/control.sock -X {}",
                request.replace(' ', " weave/")
            ))?;
            ensure!(answer.contains("cannot be used: "), "{request}: {answer}");
        }
        ensure!(host.page("/ip")? == owned && host.weave(&["status", "dns"])?.ok()?.is_empty());

        // What has a meaning still works.
        host.attach(
            &container,
            &[
                "10.9.0.0/31",
                "10.9.1.0/32",
                "10.32.1.255/12",
                "10.32.0.0/12",
            ],
        )?;
        host.weave(&["dns-add", "127.0.0.1", "239.1.1.1", "-h", "a.weave.local"])?
            .ok()?;

        Ok(())
    });
}
