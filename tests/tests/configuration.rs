//! The configuration file, and the layers over it (docs/reference/configuration.md).

use std::fs;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use serde_json::Value;
use weave_tests::lab::{Host, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::systemd::Systemd;

/// Returns the value of an option and its source, as `VALUE SOURCE`.
fn option(host: &Host, key: &str) -> Result<String> {
    let all: Value = serde_json::from_str(&host.sh("weave-ctl options --json")?)?;
    Ok(format!("{} {}", all[key]["value"], all[key]["source"]).replace('"', ""))
}

fn ttl(host: &Host) -> Result<u32> {
    Ok(host.report()?.dns.unwrap_or_default().ttl)
}

/// Kills the daemon, and waits until its successor runs with the last valid configuration and
/// reports `problem`.
fn kill_and_wait_for_fallback(host: &Host, problem: &str) -> Result<()> {
    let pid = host.reported_pid()?;
    host.sh(&format!("kill -KILL {pid}"))?;

    wait_for(problem, LIMIT, || {
        let status = host.sh("weave-ctl status")?;
        ensure!(
            host.reported_pid()? != pid && ttl(host)? == 5 && status.contains(problem),
            "{status}"
        );
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn hosts_are_set_up_from_files_twice_with_the_same_result() {
    Plan::mesh(2).without_keys().test("from-files", |lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        fs::write(
            first.config_file(),
            "nickname = 'one'\nipalloc-range = '10.40.0.0/16'\ndns-domain = 'lab.'",
        )?;
        fs::write(
            second.config_file(),
            "nickname = 'two'\ntoken-file = 'token'",
        )?;

        let refusal = first
            .weave(&["launch", "--host-key=true"])?
            .fails_with(78)?;
        ensure!(refusal.contains("no key yet"), "{refusal}");

        first.sh("weave-ctl init")?;
        fs::write(
            second.config_file().with_file_name("token"),
            first.sh("weave-ctl invite --expires 7d")?,
        )?;
        let both = second.sh("weave-ctl join & weave-ctl join && wait $!")?;
        ensure!(both.matches("Nothing was changed").count() == 1, "{both}");

        ensure!(option(first, "host-key")? == "true saved");
        for host in [first, second] {
            ensure!(option(host, "ipalloc-default-subnet")? == "10.40.0.0/17 cluster");
        }
        ensure!(option(first, "ipv6")? == "false default");
        ensure!(option(first, "ipalloc-range")? == "10.40.0.0/16 file");
        ensure!(option(second, "ipalloc-range")? == "10.40.0.0/16 cluster");
        ensure!(second.report()?.dns.unwrap_or_default().domain == "lab.");

        for (host, command) in [(second, "join"), (first, "init")] {
            let state = || {
                host.sh(
                    "weave-ctl options; weave-ctl report -f '{{.Router.Name}} {{.Cluster.Key}}'",
                )
            };
            let before = (host.reported_pid()?, state()?);
            ensure!(
                host.weave(&[command])?
                    .ok()?
                    .contains("Nothing was changed")
            );
            ensure!(
                host.weave(&[command, "--dns-ttl=9"])?
                    .fails_with(3)?
                    .contains("dns-ttl=9")
            );
            ensure!((host.reported_pid()?, state()?) == before);

            host.sh(&format!("weave-ctl stop; weave-ctl {command}"))?;
            ensure!(state()? == before.1);
        }

        // A member needs no valid token: this one is used up, and split into words by the shell.
        let token = second.config_file().with_file_name("token");
        second.sh(&format!("weave-ctl join $(cat {})", token.display()))?;
        fs::remove_file(token)?;
        ensure!(second.sh("weave-ctl join")?.contains("Nothing was changed"));
        second.sh("weave-ctl stop; weave-ctl join")?;

        let (client, _) = first.attached("client")?;
        let (_server, address) = second.attached("server")?;
        client.wait_ping(address)
    });
}

#[test]
#[ignore = "needs root"]
fn a_mistake_in_the_file_leaves_the_daemon_alone_and_does_not_prevent_recovery() {
    Plan::mesh(1).without_keys().test("mistakes", |lab| {
        let host = lab.host(1)?;
        fs::write(host.config_file(), "dns-ttl = 5")?;
        host.sh("weave-ctl init")?;
        let pid = host.reported_pid()?;

        for mistake in [
            "nick-name = 'x'",
            "port = 0",
            "log-level = 'verbose'",
            "dns-domain = 'a b'",
            "trusted-subnets = 'lan'",
            "rekey-after = '0'",
            "ipalloc-range = '10.50.0.0/16'",
            "metrics-addr = '9100'",
            "weave-bridge = 'other'",
            "password-file = 'typo'",
            "mtu =",
        ] {
            fs::write(host.config_file(), format!("dns-ttl = 6\n{mistake}\n"))?;
            for command in [
                &["options", "check"][..],
                &["restart"],
                &["options", "set", "--no-dns"],
            ] {
                let refusal = host.weave(command)?.fails_with(1)?;
                ensure!(refusal.contains("config.toml:2: "), "{mistake}: {refusal}");
                ensure!(
                    !refusal.contains("logrus") && !refusal.contains("Unable to start"),
                    "{refusal}"
                );
            }
        }

        fs::write(
            host.config_file(),
            "docker-api = 'unix:///none'\ntls = true\ntlscert = 'none'",
        )?;
        for command in [&["options", "check"][..], &["restart"]] {
            ensure!(host.weave(command)?.fails_with(1)?.contains("tlscert"));
        }

        fs::write(host.config_file(), "dns-ttl = 6\nmtu =\n")?;
        ensure!(host.reported_pid()? == pid);

        kill_and_wait_for_fallback(host, "config.toml:2: ")?;
        fs::remove_file(host.config_file())?;
        kill_and_wait_for_fallback(host, "config.toml is missing")?;

        let _taken = netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:7782")?))?;
        fs::write(host.config_file(), "status-addr = '127.0.0.1:7782'")?;
        kill_and_wait_for_fallback(host, "it did not start with")?;

        // A restart tries the file again, and falls back in the same way.
        let failure = host.weave(&["restart"])?.fails_with(1)?;
        ensure!(
            failure.contains("falls back to its last valid content"),
            "{failure}"
        );
        wait_for("the last valid content", LIMIT, || {
            let status = host.sh("weave-ctl status")?;
            ensure!(
                ttl(host)? == 5 && status.contains("it did not start with"),
                "{status}"
            );
            Ok(Some(()))
        })?;

        host.sh("echo 'dns-ttl = 6' >$WEAVE_CONFIG; chmod o+w $WEAVE_CONFIG")?;
        ensure!(
            host.weave(&["restart"])?
                .fails_with(1)?
                .contains("chmod go-w")
        );
        host.sh("chmod go-w $WEAVE_CONFIG")?;

        let in_directory =
            |script: &str| host.sh(&format!("cd $(dirname $WEAVE_CONFIG); {script}"));
        in_directory(
            "mkdir -p outer/inner; mv config.toml outer/inner; ln -s outer/inner/config.toml",
        )?;
        for (change, culprit) in [
            ("chmod 777 outer/inner", "/inner,"),
            ("chmod 755 outer/inner; chmod 777 outer", "/outer,"),
            ("chmod 1777 outer; chown 1234 outer", "/outer,"),
        ] {
            in_directory(change)?;
            let refusal = host.weave(&["restart"])?.fails_with(1)?;
            ensure!(refusal.contains(culprit), "{change}: {refusal}");
        }

        in_directory("chown root outer")?;
        let output = host.sh("WEAVE_MTU=1300 weave-ctl restart 2>&1")?;
        ensure!(output.contains("weave options set --mtu=1300"), "{output}");
        ensure!(ttl(host)? == 6);

        host.sh("weave-ctl stop; echo 'data-dir = \"elsewhere\"' >$WEAVE_CONFIG")?;
        for command in [&["init"][..], &["launch", "--resume"]] {
            ensure!(
                host.weave(command)?
                    .fails_with(1)?
                    .contains("data-dir cannot be changed")
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn flags_override_variables_which_override_the_file() {
    Plan::mesh(1).without_keys().test("layers", |lab| {
        let host = lab.host(1)?;
        fs::write(
            host.config_file(),
            "dns-ttl = 5\nmtu = 1300\nport = 7000\nlog-format = 'json'",
        )?;
        host.sh("WEAVE_MTU=1310 WEAVE_PORT=7010 weave-ctl init --port=7020 --dns-ttl=6")?;
        ensure!(option(host, "mtu")? == "1310 variable");
        ensure!(host.report()?.router.port == 7020 && ttl(host)? == 6);

        ensure!(
            host.weave(&["options"])?
                .stderr
                .contains("config.toml:1 has no effect")
        );
        host.sh("weave-ctl options unset dns-ttl")?;
        ensure!(ttl(host)? == 5 && option(host, "port")? == "7020 command-line");

        host.sh("weave-ctl connect 127.0.0.1:1")?;
        wait_for("a failed dial in the log", LIMIT, || {
            let log = host.sh("weave-ctl logs")?;
            let events: Vec<Value> = log
                .lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?;
            Ok(events
                .iter()
                .any(|event| event["fields"]["target"] == "127.0.0.1:1")
                .then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn systemd_starts_a_host_from_the_file_and_reads_it_at_each_start() {
    Plan::mesh(1).without_keys().test("file-unit", |lab| {
        let systemd = Systemd::boot(lab.host(1)?)?;
        systemd
            .sh("umask 077; mkdir -p /etc/weave; echo kT3vX9qLm2ZpW7rB4yNc >/etc/weave/password")?;

        let start_with = |line: &str| {
            let file = format!("password-file = 'password'\npeers = ['192.0.2.7']\n{line}");
            systemd.sh(&format!(
                "echo \"{file}\" >/etc/weave/config.toml; systemctl restart weave"
            ))?;
            systemd.sh("weave-ctl status; weave-ctl status targets")
        };

        for (line, expected) in [
            ("dns-ttl = 5", "TTL: 5"),
            ("dns-ttl = 6", "TTL: 6"),
            ("ttl = 7", "TTL: 6"),
        ] {
            let status = start_with(line)?;
            for part in [expected, "Encryption: enabled", "192.0.2.7"] {
                ensure!(status.contains(part), "{status}");
            }
        }
        Ok(())
    });
}
