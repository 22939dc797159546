//! Errors have a clear message and the right exit status, and leave neither a daemon nor a bridge behind.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{LIMIT, Output, run};

/// Checks that a command failed with a message that contains all `parts`, and that neither a daemon nor a bridge
/// exists.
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
fn launch_fails_if_a_port_is_in_use() {
    Plan::mesh(1).test("port", |lab: &Lab| {
        let host = lab.host(1)?;
        // These are the ports for peers and for the HTTP API. `::1` is a peer name in short form, not an IPv6 address.
        for (bind, port) in [("0.0.0.0:6783", "6783"), ("127.0.0.1:6784", "6784")] {
            let taken = netns::inside(host.netns(), || Ok(TcpListener::bind(bind)?))?;
            check_refused(host, host.weave(&["launch", "--name", "::1"])?, &[port])?;
            drop(taken);
        }
        host.launch(&[])
    });
}

/// Another name server uses port 53, as on many hosts. The launch fails only if `--dns-listen-address` was given.
#[test]
fn launch_succeeds_beside_another_name_server() {
    Plan::mesh(1).test("dnsport", |lab: &Lab| {
        let host = lab.host(1)?;
        let taken = netns::inside(host.netns(), || Ok(TcpListener::bind("0.0.0.0:53")?))?;

        // An explicit listen address that is in use fails the launch.
        let chosen = ["launch", "--name", "::1", "--dns-listen-address", "127.0.0.1:53"];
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
fn launch_refuses_invalid_options() {
    Plan::mesh(1).test("options", |lab: &Lab| {
        let host = lab.host(1)?;
        let cases: [(&[&str], &str); 7] = [
            (&["--nonsense"], "flag provided but not defined: --nonsense"),
            (&["--port"], "flag needs an argument: --port"),
            (&["--port", "many"], "invalid value \"many\" for flag --port"),
            (&["--name", "nobody"], "invalid peer name format: \"nobody\""),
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
fn launch_refuses_a_default_range_that_overlaps_a_route() {
    Plan::mesh(1).test("overlap", |lab: &Lab| {
        let host = lab.host(1)?;
        netns::ip(&["-n", host.netns(), "route", "add", "10.33.0.0/16", "dev", "eth0"])?;
        let output = host.weave(&["launch", "--name", "::1"])?;
        check_refused(
            host,
            output,
            &["ERROR: Default --ipalloc-range 10.32.0.0/12 overlaps with existing route on host."],
        )?;

        // An explicitly given range is used despite the overlap, with a warning.
        let output = host.weave(&["launch", "--name", "::1", "--ipalloc-range", "10.32.0.0/12"])?;
        ensure!(output.success() && output.stderr.contains("WARNING:"), "{output}");
        Ok(())
    });
}

#[test]
fn launch_requires_root() {
    Plan::mesh(1).test("not-root", |lab: &Lab| {
        let host = lab.host(1)?;
        // The program is copied, because other users cannot read the build folder.
        let folder = host.run_dir().join("../bin");
        std::fs::create_dir_all(&folder)?;
        let copy = folder.join("weave-ctl");
        std::fs::copy(host.binary(), &copy)?;
        for path in [&folder, &copy] {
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
            ensure!(!output.success() && !output.stderr.trim().is_empty(), "{output}");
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
fn invalid_commands_print_the_usage() {
    Plan::mesh(1).test("usage", |lab: &Lab| {
        let host = lab.host(1)?;
        let message = host.weave(&["frobnicate"])?.fails_with(1)?;
        ensure!(
            message.starts_with("Unknown weave command 'frobnicate'"),
            "{message}"
        );
        ensure!(message.contains("Usage:"), "{message}");
        host.weave(&[])?.fails_with(1)?;

        // `help` prints the usage to standard error, and succeeds.
        let help = host.weave(&["help"])?;
        ensure!(help.success() && help.stderr.contains("Usage:"), "{help}");

        // A missing argument and an unknown status page are errors.
        host.weave(&["attach"])?.fails_with(1)?;
        host.weave(&["status", "weather"])?.fails_with(1)?;

        // A command that Weave Net has removed gets an explanation.
        let removed = host.weave(&["start", "image"])?.fails_with(1)?;
        ensure!(
            removed.contains("The 'weave start' command has been removed as of Weave Net version 2.0"),
            "{removed}"
        );
        Ok(())
    });
}
