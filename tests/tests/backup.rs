//! `weave backup` and `weave restore` (control.md 8.8).

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_membership::roster::Hex;
use weave_store::VERSION;
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Exit status of `restore` while the host is on hold.
const ON_HOLD: i32 = 2;
/// Stops weave, and deletes all its files. Containers stay attached.
const LOSE_DATA: &str = "weave-ctl stop; rm -f $WEAVE_DATA_DIR/weave* $WEAVE_RUN_DIR/weave-*.json $WEAVE_RUN_DIR/weave-password*";

fn back_up(host: &Host, directory: &Path) -> Result<String> {
    let file = directory.join(host.name()).display().to_string();
    host.weave(&["backup", &file])?.ok()?;
    Ok(file)
}

fn refused(host: &Host, args: &[&str], text: &str) -> Result<()> {
    let refusal = host.weave(args)?.fails_with(1)?;
    ensure!(refusal.contains(text), "expected {text:?}: {refusal}");
    Ok(())
}

/// Restores a host that may still be on hold when the command ends.
fn restore(host: &Host, file: &str) -> Result<()> {
    let output = host.weave(&["restore", file])?;
    ensure!([0, ON_HOLD].contains(&output.code), "{output}");
    Ok(())
}

fn wait_success(host: &Host, script: &str) -> Result<()> {
    wait_for(script, LIMIT, || host.sh(script).map(|_| Some(())))
}

/// Returns the JSON in a backup.
pub(crate) fn content(backup: &str) -> Result<Value> {
    Ok(backup.split_once('\n').context("no header")?.1.parse()?)
}

/// Returns a backup with a valid checksum.
fn forge(version: u32, content: &Value) -> String {
    let body = content.to_string();
    format!(
        "weave-backup {version} {}\n{body}",
        Hex::<32>::hash_of(body.as_bytes())
    )
}

#[test]
#[ignore = "needs root"]
fn a_restored_admin_revives_no_host_or_token_and_reuses_no_address() {
    Plan::mesh(3).test("restore", |lab: &Lab| {
        let (admin, member, revoked) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let directory = tempfile::tempdir()?;
        lab.launch_all(&[])?;
        let (_kept, kept) = admin.attached("kept")?;
        let (ended, reused) = admin.attached("ended")?;
        let (client, _) = member.attached("client")?;
        let (intruder, _) = revoked.attached("intruder")?;
        intruder.wait_ping(kept)?;

        admin.sh("weave-ctl invite; weave-ctl dns-add 192.0.2.7 -h printer.weave.local")?;
        let exposed = admin.sh("weave-ctl expose")?.trim().parse()?;
        let file = back_up(admin, directory.path())?;
        let revoked_file = back_up(revoked, directory.path())?;
        refused(admin, &["restore", &file], "weave stop")?;
        admin.sh("weave-ctl backup $WEAVE_DATA_DIR/weave-credentials.json 2>&1 | grep 'not a backup'")?;

        admin.detach(&ended, &[])?;
        let successor = admin.container("successor")?;
        admin.attach(&successor, &[&format!("{reused}/12")])?;
        let (_later, later) = admin.attached("later")?;
        revoked.sh("weave-ctl stop")?;
        refused(revoked, &["restore", &file], "another host")?;
        admin.sh("weave-ctl revoke h3")?;
        member.sh("weave-ctl stop")?;
        admin.sh(LOSE_DATA)?;

        // Only the revoked host, which has not heard of that, is there.
        revoked.sh("weave-ctl launch --resume")?;
        let held = admin
            .weave(&["restore", &file, "--confirm"])?
            .fails_with(ON_HOLD)?;
        ensure!(held.contains("hosts answer: h2"), "{held}");
        admin.wait_connection_to(revoked, &["established"])?;
        intruder.no_ping(kept)?;
        intruder.no_ping(exposed)?;
        refused(admin, &["invite"], "on hold")?;
        admin
            .sh("weave-ctl doctor --json | grep restore-on-hold; weave-ctl status | grep 'from a backup'")?;

        ensure!(!admin.sh("weave-ctl status")?.contains("Restarts"));

        member.sh("weave-ctl launch --resume")?;
        admin.sh("weave-ctl restore --confirm")?;
        let mut used = BTreeSet::from([kept, reused, later, exposed]);
        for address in &used {
            client.wait_ping(*address)?;
        }
        intruder.no_ping(kept)?;

        let owners = admin.page("/ip")?;
        ensure!(
            owners.contains("successor") && !owners.contains("ended"),
            "{owners}"
        );
        for name in ["new1", "new2"] {
            ensure!(used.insert(admin.attached(name)?.1));
        }
        wait_success(member, "weave-ctl dns-lookup printer | grep 192.0.2.7")?;
        let tokens = admin.sh("weave-ctl invite --list --json")?;
        ensure!(!tokens.contains("uses"), "{tokens}");

        wait_success(revoked, "weave-ctl status | grep 'was revoked'")?;
        revoked.sh("weave-ctl stop")?;
        refused(revoked, &["restore", &revoked_file], "was revoked")
    });
}

#[test]
#[ignore = "needs root"]
fn the_hold_outlasts_the_data_file_and_needs_force_if_no_host_answers() {
    Plan::mesh(1).test("lone", |lab: &Lab| {
        let host = lab.host(1)?;
        let directory = tempfile::tempdir()?;
        lab.launch_all(&[])?;
        let file = back_up(host, directory.path())?;
        host.sh(LOSE_DATA)?;

        let held = host
            .weave(&["restore", &file, "--confirm"])?
            .fails_with(ON_HOLD)?;
        ensure!(held.contains("joined since the backup"), "{held}");

        host.sh("weave-ctl stop; rm $WEAVE_DATA_DIR/weave.redb; weave-ctl launch --resume")?;
        refused(host, &["invite"], "on hold")?;
        host.sh("weave-ctl restore --confirm --force")?;
        wait_success(
            host,
            "! grep -q is_restored $WEAVE_DATA_DIR/weave-credentials.json",
        )?;
        host.sh("weave-ctl restart; weave-ctl invite").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_moves_to_a_new_machine_only_when_the_original_is_gone() {
    Plan::mesh(4).test("relocated", |lab: &Lab| {
        let (admin, original, machine) = (lab.host(1)?, lab.host(3)?, lab.host(4)?);
        let directory = tempfile::tempdir()?;
        fs::write(original.config_file(), "dns-ttl = 7\n")?;
        admin.launch(&[])?;
        for host in [lab.host(2)?, original] {
            host.launch(&[&admin.address().to_string()])?;
        }
        original.wait_connections(2, "established")?;

        let (client, _) = admin.attached("client")?;
        let (_server, server) = original.attached("server")?;
        let file = back_up(original, directory.path())?;

        ensure!(!machine.weave(&["restore", &file, "--confirm"])?.success());
        wait_success(machine, "weave-ctl status | grep 'is a clone'")?;
        refused(machine, &["restore", "--confirm", "--force"], "is a clone")?;
        machine.sh("weave-ctl reset")?;
        client.wait_ping(server)?;

        original.sh("weave-ctl stop")?;
        lab.link(original, false)?;
        restore(machine, &file)?;
        client.wait_ping(machine.attached("moved")?.1)?;
        let report = machine.report()?;
        ensure!(
            report.router.nick_name == "h3",
            "the host is now called {}",
            report.router.nick_name
        );
        ensure!(report.dns.context("no DNS")?.ttl == 7);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn bad_backups_change_nothing_and_a_replaced_password_stays_replaced() {
    Plan::mesh(2).without_keys().test("badbackup", |lab: &Lab| {
        let host = lab.host(1)?;
        let directory = tempfile::tempdir()?;
        let policies = directory.path().join("policy");
        fs::create_dir(&policies)?;
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "guard"},
            "spec": {"podSelector": {"matchLabels": {"app": "none"}}}});
        fs::write(policies.join("guard.json"), policy.to_string())?;

        host.launch(&["--password=first", &format!("--policy-dir={}", policies.display())])?;
        lab.host(2)?.launch(&["--password=first", &host.address().to_string()])?;
        host.wait_connections(1, "established")?;
        host.attached("first")?;

        // Each backup is checked as it is made, here while the daemon writes.
        let busy = host.spawn(&["sh", "-c", "for n in $(seq 200); do weave-ctl dns-add 192.0.2.$n -h n$n.weave.local; done"])?;
        host.sh("for n in $(seq 10); do weave-ctl backup - >/dev/null; done")?;
        drop(busy);

        host.sh("weave-ctl stop")?;
        let file = back_up(host, directory.path())?;
        ensure!(host.sh(&format!("stat -c %a {file}"))? == "600\n");
        check_bad_files(host, &file)?;

        // A password that cannot be read may be newer than the backup's.
        host.sh(LOSE_DATA)?;
        fs::remove_file(policies.join("guard.json"))?;
        host.sh("mkdir $WEAVE_DATA_DIR/weave-password")?;
        refused(host, &["restore", &file], "Nothing was changed")?;

        // A directory in the place of a temporary file ends the restore halfway, as a crash would.
        host.sh("cd $WEAVE_DATA_DIR && mv weave-password weave-password.weave-new")?;
        refused(host, &["restore", &file], "incomplete")?;
        for start in ["launch", "init"] {
            refused(host, &[start], "was interrupted")?;
        }

        host.sh("rmdir $WEAVE_DATA_DIR/weave-password.weave-new")?;
        host.sh(&format!("weave-ctl restore - <{file} || test $? = {ON_HOLD}"))?;
        host.sh("weave-ctl restore --confirm")?;
        host.sh("weave-ctl policy list | grep guard")?;
        ensure!(host.config_file().with_file_name("policy.restored/guard.json").exists());

        for host in lab.hosts() {
            host.sh("weave-ctl stop; WEAVE_PASSWORD=second weave-ctl launch --resume")?;
        }

        let (_later, later) = host.attached("later")?;
        host.sh("weave-ctl stop")?;
        restore(host, &file)?;
        host.sh("weave-ctl restore --confirm")?;
        lab.host(2)?.attached("client")?.0.wait_ping(later)
    });
}

fn check_bad_files(host: &Host, file: &str) -> Result<()> {
    let good = fs::read_to_string(file)?;
    let original = content(&good)?;
    let with = |pointer: &str, key: &str, value: Value| {
        let mut changed = original.clone();
        changed.pointer_mut(pointer).context("no such part")?[key] = value;
        anyhow::Ok(forge(VERSION, &changed))
    };
    let option = json!({"value": true, "source": "command-line"});

    let state = || host.sh("find $WEAVE_DATA_DIR -type f | sort | xargs sha256sum");
    let before = state()?;
    let bad = format!("{file}.bad");

    for (text, why) in [
        (String::new(), "not a file from"),
        (good[..good.len() / 2].to_owned(), "damaged"),
        (good.replace("guard", "guarb"), "damaged"),
        (
            forge(VERSION + 1, &original),
            "install the weave that wrote it",
        ),
        (with("/policies", "../escape.yaml", json!(""))?, "damaged"),
        (with("/passwords", "../escape", json!([]))?, "damaged"),
        (with("/store", "ipam:head", json!(7))?, "damaged"),
        (
            with("/options/given", "later-limit", option)?,
            "later-limit",
        ),
    ] {
        fs::write(&bad, text)?;
        refused(host, &["restore", &bad], why)?;
    }

    host.sh(&format!(
        "cat {file} /dev/zero | weave-ctl restore - 2>&1 | grep 'larger than'"
    ))?;
    ensure!(state()? == before);
    Ok(())
}
