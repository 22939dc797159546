//! A host stays protected when a launch omits options, or finds files missing (control.md 8.3).

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::lab::{Host, Plan};
use weave_tests::policy::{self, App, network_policy, only_between};
use weave_tests::process::{LIMIT, wait_for};

const PASSWORD: &str = "correct horse battery staple";

/// Stops the daemon, calls `between`, launches with these arguments, and returns the status.
fn relaunch(host: &Host, between: impl FnOnce() -> Result<()>, args: &[&str]) -> Result<String> {
    host.weave(&["stop"])?.ok()?;
    between()?;
    host.weave(&[&["launch"], args].concat())?.ok()?;
    host.weave(&["status"])?.ok()
}

fn wait_doctor(host: &Host, text: &str) -> Result<()> {
    wait_for(text, LIMIT, || {
        let output = host.weave(&["doctor"])?;
        ensure!(output.stdout.contains(text), "{output}");
        Ok(Some(()))
    })
}

fn check_encrypted(status: String, nickname: &str) -> Result<()> {
    ensure!(
        status.contains("Encryption: enabled") && status.contains(nickname),
        "{status}"
    );
    Ok(())
}

fn check_open(status: String) -> Result<()> {
    ensure!(status.contains("Encryption: disabled"), "{status}");
    Ok(())
}

/// Checks that each kind of launch fails, and that its message names `evidence` of a former
/// password.
fn check_launch_refused(host: &Host, evidence: &str) -> Result<()> {
    for args in [
        &["launch"][..],
        &["launch", "--resume"],
        &["launch", "--foreground"],
    ] {
        let refusal = host.weave(args)?.fails_with(1)?;
        ensure!(
            refusal.contains(evidence) && refusal.contains("--no-password"),
            "{refusal}"
        );
    }
    Ok(())
}

/// Attaches a container again with the address that it has.
fn reattach(host: &Host, app: &App, label: &[&str]) -> Result<String> {
    let (address, id) = (format!("{}/12", app.ip), app.container.id());
    host.weave(&[&["attach"], label, &[&address, &id]].concat())?
        .ok()
}

#[test]
#[ignore = "needs root"]
fn a_host_keeps_its_password_and_its_options() {
    Plan::mesh(1).without_keys().test("saved", |lab| {
        let host = lab.host(1)?;
        let (data, run) = (host.data_dir(), host.run_dir());
        let file = run.with_file_name("password");
        fs::write(&file, PASSWORD)?;
        let option = format!("--password-file={}", file.display());
        host.launch(&[&option, "--nickname=first", "--allow-mcast=false"])?;

        for name in ["weave-password", "weave-options.json"] {
            for directory in [&data, &run] {
                ensure!(fs::metadata(directory.join(name))?.permissions().mode() & 0o777 == 0o600);
            }
        }

        // `--resume` uses the saved options, and saves those given with it. One copy is enough.
        check_encrypted(relaunch(host, || Ok(()), &["--resume"])?, "(first)")?;
        check_encrypted(
            relaunch(
                host,
                || Ok(fs::remove_file(&file)?),
                &["--resume", "--nickname=second"],
            )?,
            "(second)",
        )?;
        check_encrypted(
            relaunch(host, || Ok(fs::remove_dir_all(&run)?), &["--resume"])?,
            "(second)",
        )?;
        check_encrypted(
            relaunch(host, || Ok(fs::remove_dir_all(&data)?), &["--resume"])?,
            "(second)",
        )?;

        let shown = host.sh("weave-ctl options | tr -s ' '")?;
        ensure!(
            shown.contains("weave-password saved on this host"),
            "{shown}"
        );
        ensure!(!shown.contains(PASSWORD));

        // Any other launch keeps the options that protect the host.
        check_encrypted(relaunch(host, || Ok(()), &["--nickname=third"])?, "(third)")?;
        let saved = fs::read_to_string(data.join("weave-options.json"))?;
        ensure!(
            saved.contains("allow-mcast") && !saved.contains("no-restart"),
            "{saved}"
        );

        // An empty password file shows that the host had a password, and so does the mark on the
        // bridge.
        host.weave(&["stop"])?.ok()?;
        for directory in [&data, &run] {
            fs::write(directory.join("weave-password"), "")?;
        }
        check_launch_refused(host, "weave-password exists")?;
        for directory in [&data, &run] {
            fs::remove_dir_all(directory)?;
        }
        check_launch_refused(host, "the bridge weave is marked")?;

        // `--no-password` and `reset` remove the password for good.
        check_open(relaunch(host, || Ok(()), &["--no-password", "--name=::1"])?)?;
        check_open(relaunch(host, || Ok(()), &["--resume"])?)?;
        check_encrypted(
            relaunch(host, || Ok(()), &["--resume", "--password", PASSWORD])?,
            "",
        )?;
        host.weave(&["reset"])?.ok()?;
        check_open(relaunch(host, || Ok(()), &["--name=::1"])?)?;

        // Without its saved options, nothing shows that the cluster was open.
        host.weave(&["stop"])?.ok()?;
        for directory in [&data, &run] {
            fs::remove_file(directory.join("weave-options.json"))?;
        }

        host.weave(&["launch", "--resume"])?.fails_with(78)?;
        let refusal = host
            .weave(&["launch", "--resume", "--no-password"])?
            .fails_with(1)?;
        ensure!(refusal.contains("Give them once more"), "{refusal}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn lost_policies_and_labels_open_nothing() {
    Plan::mesh(2).test("lost-policy", |lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        lab.launch_all(&[])?;
        let app = |name| App::attach(host, name);
        let (client, outsider, server) = (app("client")?, app("stranger")?, app("server")?);
        // The other host only keeps the address ring, without which no container can be attached
        // again.
        other.attached("c")?;
        other.weave(&["stop"])?.ok()?;

        let documents = only_between("client", "server", 80);
        let apply_alone =
            || policy::run_with_file(host, &["apply"], &policy::list(&documents))?.fails_with(2);
        apply_alone()?;
        let listener = server.listen(80)?;
        wait_for("the marks of three ports", LIMIT, || {
            Ok((host.sh("ip link")?.matches("weave-labelled").count() == 3).then_some(()))
        })?;

        // Without its documents, the daemon leaves the kernel's rules alone, also after another
        // restart.
        relaunch(
            host,
            || Ok(fs::remove_dir_all(host.data_dir())?),
            &["--resume"],
        )?;
        wait_doctor(host, "the saved policies are lost")?;

        let directory = host.run_dir().with_file_name("policies");
        fs::create_dir(&directory)?;
        fs::write(
            directory.join("a.json"),
            network_policy("filed", "nobody", json!({})).to_string(),
        )?;
        relaunch(
            host,
            || Ok(()),
            &["--resume", &format!("--policy-dir={}", directory.display())],
        )?;
        wait_doctor(host, "the saved policies are lost")?;
        client.connect(&listener)?;
        outsider.cannot_connect(&listener)?;

        // With the documents back, containers are blocked until they get their labels again.
        apply_alone()?;
        wait_doctor(host, "lost with the data directory")?;
        other.launch(&[&host.address().to_string()])?;
        reattach(host, &outsider, &["--label=app=stranger"])?;
        reattach(host, &server, &[])?;
        outsider.cannot_connect(&listener)?;
        reattach(host, &client, &["--label=app=client"])?;
        reattach(host, &server, &["--label=app=server"])?;
        client.connect(&listener)?;
        outsider.cannot_connect(&listener)?;

        // If the policy directory disappears, its policies stay in force.
        fs::remove_dir_all(&directory)?;
        wait_doctor(host, "its documents stay in force")?;
        ensure!(policy::report(host)?.documents == 3);
        Ok(())
    });
}
