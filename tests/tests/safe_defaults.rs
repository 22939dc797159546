//! Without options, a command opens only what it names, and reports success only for what is done.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Plan};
use weave_tests::policy::{apply, network_policy, run_with_file};
use weave_tests::process::{LIMIT, Output, wait_for};

/// Exit status if a change has not reached all hosts.
const UNCONFIRMED: i32 = 2;

/// Waits until `weave doctor` prints a text.
fn wait_finding(host: &Host, text: &str) -> Result<()> {
    wait_for(&format!("'{text}' on {}", host.name()), LIMIT, || {
        let doctor = host.weave(&["doctor"])?;
        ensure!(doctor.stdout.contains(text), "{doctor}");
        Ok(Some(()))
    })
}

/// Returns the line of `weave options` about one option.
fn option(host: &Host, name: &str) -> Result<String> {
    host.sh(&format!("weave-ctl options | grep '^{name} '"))
}

#[test]
#[ignore = "needs root"]
fn a_host_without_a_password_refuses_strangers_unless_it_is_opened() {
    Plan::mesh(2)
        .without_keys()
        .without_firewall()
        .test("strangers", |lab| {
            let (host, stranger) = (lab.host(1)?, lab.host(2)?);
            host.sh("ip address add 198.51.100.1/24 dev eth0")?;
            stranger.sh("ip address add 198.51.100.2/24 dev eth0")?;

            host.launch(&[])?;
            stranger.launch(&["198.51.100.1"])?;
            wait_finding(host, "weave connect 198.51.100.2")?;
            wait_finding(
                stranger,
                "198.51.100.1:6783 refuses this host: 198.51.100.2 is a public address",
            )?;
            ensure!(host.report()?.router.peers.len() == 1);

            host.weave(&["connect", "198.51.100.2"])?.ok()?;
            host.wait_connections(1, "established")?;
            host.sh("! weave-ctl status connections | grep 'public address'")?;

            // The option lasts through a restart.
            for host in [stranger, host] {
                host.weave(&["reset"])?.ok()?;
            }
            host.launch(&["--no-password"])?;
            host.weave(&["restart"])?.ok()?;
            stranger.launch(&["198.51.100.1"])?;
            host.wait_connections(1, "established")?;

            host.weave(&["options", "unset", "no-password"])?.ok()?;
            host.sh("! weave-ctl options | grep '^no-password .*true'")
                .map(drop)
        });
}

#[test]
#[ignore = "needs root"]
fn a_change_of_the_whole_cluster_names_the_hosts_that_lack_it() {
    Plan::members(2).test("unconfirmed", |lab| {
        let (admin, member, absent) = (lab.admin()?, lab.host(1)?, lab.host(2)?);
        member.launch(&[])?;
        absent.launch(&[])?;
        let member = member.name();
        admin.wait_connections(2, "established")?;

        let closed = network_policy("closed", "db", json!({"ingress": []})).to_string();
        let commands: [&dyn Fn() -> Result<Output>; 5] = [
            &|| run_with_file(admin, &["apply"], &closed),
            &|| admin.weave(&["policy", "delete", "closed"]),
            &|| admin.weave(&["scope", &member, "shop"]),
            &|| admin.weave(&["scope", &member, "--all"]),
            &|| {
                admin.exec(&[
                    "sh",
                    "-c",
                    "weave-ctl network create spare && weave-ctl network rm spare",
                ])
            },
        ];
        let check_unconfirmed = |command: &dyn Fn() -> Result<Output>| {
            let output = command()?;
            ensure!(
                output.code == UNCONFIRMED && output.to_string().contains(&absent.name()),
                "{output}"
            );
            Ok(())
        };
        commands
            .iter()
            .try_for_each(|command| command()?.ok().map(drop))?;

        // At first the host still counts as connected.
        for command in commands.into_iter().step_by(2) {
            lab.link(absent, false)?;
            check_unconfirmed(command)?;

            lab.link(absent, true)?;
            absent.weave(&["restart"])?.ok()?;
            admin.wait_connections(2, "established")?;
        }

        absent.weave(&["stop"])?.ok()?;
        wait_for("the host to be missed", LIMIT, || {
            Ok((admin.report()?.unreachable_hosts() == [absent.name()]).then_some(()))
        })?;
        commands.into_iter().try_for_each(check_unconfirmed)
    });
}

#[test]
#[ignore = "needs root"]
fn an_audit_replaces_an_enforced_policy_only_on_request() {
    Plan::mesh(1).test("audit-over", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let closed = network_policy("closed", "db", json!({"ingress": []}));
        apply(host, std::slice::from_ref(&closed))?;

        let refusal =
            run_with_file(host, &["apply", "--audit"], &closed.to_string())?.fails_with(1)?;
        ensure!(refusal.contains("--stop-enforcing"), "{refusal}");
        host.sh("! weave-ctl policy list | grep -i audit")?;

        run_with_file(
            host,
            &["apply", "--audit", "--stop-enforcing"],
            &closed.to_string(),
        )?
        .ok()?;
        host.sh("weave-ctl policy list | grep -i audit").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_policy_without_a_namespace_is_refused_if_it_misses_its_containers() {
    Plan::mesh(1).test("no-namespace", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        host.attach(
            &host.container("db")?,
            &["--namespace=shop", "--label=app=db"],
        )?;

        let mut closed = network_policy("closed", "db", json!({"ingress": []}));
        let refusal = run_with_file(host, &["apply"], &closed.to_string())?.fails_with(1)?;
        ensure!(refusal.contains("would select some in: shop."), "{refusal}");
        host.sh("! weave-ctl policy list | grep closed")?;

        closed["metadata"]["namespace"] = json!("default");
        apply(host, &[closed, network_policy("later", "queue", json!({}))])
    });
}

#[test]
#[ignore = "needs root"]
fn a_member_cannot_join_again_with_a_token_for_other_rights() {
    Plan::mesh(2).test("join-again", |lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        admin.sh("weave-ctl init --no-restart --nickname admin")?;
        let invite = |options: &str| admin.sh(&format!("weave-ctl invite --token-only {options}"));
        let name = member.peer_name();
        let join =
            |token: &str| member.weave(&["join", "--no-restart", "--name", &name, token.trim()]);

        let first = invite("--project shop")?;
        join(&first)?.ok()?;
        for options in ["", "--project shop"] {
            join(&invite(options)?)?.ok()?;
        }

        for is_running in [true, false] {
            if !is_running {
                member.weave(&["stop"])?.ok()?;
            }
            for options in ["--admin", "--project blog", "--ephemeral"] {
                let refusal = join(&invite(options)?)?.fails_with(1)?;
                ensure!(refusal.contains("a member already"), "{options}: {refusal}");
            }
        }

        // Only another token than its own makes a member ask the issuer.
        join(&first)?.ok()?;
        admin.weave(&["stop"])?.ok()?;
        join(&first)?.ok().map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn each_member_has_a_name_of_its_own() {
    Plan::mesh(3).test("nicknames", |lab| {
        let (admin, second, worker) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        admin.sh("weave-ctl init --no-restart --nickname ubuntu")?;
        let join = |host: &Host, token: &str, nickname| {
            host.weave(&[
                "join",
                "--no-restart",
                "--name",
                &host.peer_name(),
                "--nickname",
                nickname,
                token.trim(),
            ])
        };

        // The refusal leaves the token valid.
        let token = admin.sh("weave-ctl invite --token-only")?;
        let refusal = join(second, &token, "Ubuntu")?.fails_with(1)?;
        ensure!(refusal.contains("--nickname"), "{refusal}");
        join(second, &token, "second")?.ok()?;

        let token = admin.sh("weave-ctl invite --token-only --ephemeral")?;
        let listed: Value = admin.sh("weave-ctl invite --list --json")?.parse()?;
        let limits = &listed["invitations"][0];
        ensure!(
            limits["uses"] == 10 && limits["seconds"].as_u64().context("no time")? <= 86_400,
            "{listed}"
        );

        join(worker, &token, "ubuntu")?.ok()?;
        let nickname = worker.report()?.router.nick_name;
        ensure!(nickname.starts_with("ubuntu-"), "{nickname}");
        ensure!(option(worker, "nickname")?.contains(&nickname));
        admin.weave(&["scope", "second", "--all"])?.ok().map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn only_a_file_loses_the_invisible_characters_of_its_password() {
    const PASSWORD: &str = "correct horse battery staple";

    Plan::mesh(2).without_keys().test("crlf-password", |lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let peer = first.address().to_string();
        let file = first.run_dir().with_file_name("password");
        fs::write(&file, format!("\u{feff}{PASSWORD}\r\n"))?;

        first.launch(&[&format!("--password-file={}", file.display())])?;
        second.launch(&[&format!("--password={PASSWORD}"), &peer])?;
        second.wait_connection_to(first, &["established"])?;

        // An argument counts byte for byte, also after it has passed through the saved copy.
        let exact = format!("--password=\u{feff}{PASSWORD}\r");
        for host in [first, second] {
            host.weave(&["stop"])?.ok()?;
        }
        first.launch(&[&exact, "--no-restart=false"])?;
        second.launch(&[&exact, &peer])?;
        first.weave(&["restart"])?.ok()?;
        first.wait_connection_to(second, &["established"]).map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn options_are_those_of_the_daemon_whatever_the_shell_has_set() {
    Plan::mesh(1).test("real-options", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start_with_tcp(host, "127.0.0.1:2375")?;
        engine.launch(&[])?;

        for (name, value) in [
            ("docker-api", "tcp://127.0.0.1:2375"),
            ("proxy-listen", "weave.sock"),
            ("allow-mcast", "false"),
        ] {
            let line = host.sh(&format!(
                "DOCKER_HOST=unix:///other weave-ctl options | grep '^{name} '"
            ))?;
            ensure!(line.contains(value), "{line}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_cluster_that_moves_to_host_keys_routes_only_on_request() {
    Plan::mesh(1).without_keys().test("expose-lock", |lab| {
        let host = lab.host(1)?;
        let rules = || host.sh("nft --stateless list table ip weave");
        host.launch(&["--password", "one-long-password"])?;
        host.sh("weave-ctl expose")?;
        let routed = rules()?;

        host.sh("weave-ctl init && weave-ctl lock")?;
        wait_for("the rules to change", LIMIT, || {
            Ok((rules()? != routed).then_some(()))
        })?;
        let closed = rules()?;
        host.sh("weave-ctl restart && weave-ctl expose")?;
        ensure!(rules()? == closed);

        host.sh("weave-ctl expose --route")?;
        ensure!(rules()? != closed);
        let again = host.weave(&["expose"])?;
        ensure!(
            again.stderr.contains("now admits this host, and clients"),
            "{again}"
        );
        ensure!(rules()? == closed);
        Ok(())
    });
}
