//! Revocation of members and admins.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::wait_for;

use super::{
    FILE, UNCONFIRMED, apply, check_no_loss, init, invite, join, join_with, joined_with_same_token,
    refused, revoke_host, tamper, wait_output, wait_roles,
};

const ALL_CONFIRMED: &str = "All remaining hosts have confirmed";

#[test]
#[ignore = "needs root"]
fn a_revoked_host_passes_no_packet_and_the_others_lose_none() {
    // Unencrypted packets take the fast path on every kernel. The fast path keeps forwarding
    // without a daemon.
    Plan::mesh(4).test("revoke", |lab: &Lab| {
        revoke(lab, &["--trusted-subnets", "0.0.0.0/0,::/0"])
    });
}

#[test]
#[ignore = "needs root"]
fn a_revoked_host_loses_its_keys_for_encrypted_traffic() {
    Plan::mesh(4).test("revokesealed", |lab: &Lab| revoke(lab, &[]));
}

fn revoke(lab: &Lab, options: &[&str]) -> Result<()> {
    let [admin, member, late, victim] = lab.hosts() else {
        unreachable!()
    };
    init(admin, options)?;
    [member, late, victim]
        .iter()
        .try_for_each(|host| join(host, admin, &[]))?;

    let ends = lab
        .hosts()
        .iter()
        .map(|host| host.endpoint(&format!("c{}", host.name())))
        .collect::<Result<Vec<_>>>()?;
    victim
        .weave(&["dns-add", &ends[3].container.id(), "-h", "spy.weave.local"])?
        .ok()?;
    wait_output(member, "weave-ctl status dns", &["spy"])?;

    ends[..3]
        .iter()
        .try_for_each(|end| ends[3].container.wait_ping(end.ip))?;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.wait_connections(3, "established"))?;
    ends[0].container.wait_ping(ends[1].ip)?;

    let backup = fs::read(victim.data_dir().join(FILE))?;
    let pings = ends[0]
        .container
        .spawn(&["ping", "-n", "-i", "0.02", &ends[1].ip.to_string()])?;

    // One host is down, and its kernel goes on forwarding. The victim's daemon is dead, so it
    // cannot comply.
    late.kill_daemon()?;
    victim.kill_daemon()?;
    let printed = revoke_without_h3(admin, "h4")?;
    ensure!(joined_with_same_token(&printed).is_empty(), "{printed}");
    late.weave(&["launch", "--resume"])?.ok()?;

    for (host, end) in lab.hosts().iter().zip(&ends).take(3) {
        wait_roles(host, "h1:admin h2:member h3:member h4:revoked")?;
        // Next hops that are not removed last for a minute, and IPsec states for ten seconds more.
        wait_for(
            "the next hop and the IPsec states to go",
            Duration::from_secs(30),
            || {
                let states = host.sh("ip xfrm state")?;
                let is_gone = !ends[3]
                    .container
                    .exec(&["ping", "-c1", "-W1", &end.ip.to_string()])?
                    .success();
                Ok((is_gone && !states.contains(&format!("{} ", victim.address()))).then_some(()))
            },
        )?;
        end.container.no_ping(ends[3].ip)?;
    }

    wait_output(
        member,
        "echo $(weave-ctl status dns | grep -c spy) names",
        &["0 names"],
    )?;

    // The victim stays revoked, even with credentials that were saved before the revocation.
    victim.weave(&["launch", "--resume"])?.ok()?;
    wait_output(victim, "weave-ctl hosts", &["this host was revoked"])?;
    let refusal = victim
        .weave(&["join", "--token-file=/nonexistent"])?
        .fails_with(1)?;
    ensure!(refusal.contains("was revoked"), "{refusal}");

    tamper(victim, |credentials| {
        *credentials = serde_json::from_slice(&backup)?;
        Ok(())
    })?;
    wait_output(victim, "weave-ctl doctor", &["this host was revoked"])?;
    ends[3].container.no_ping(ends[1].ip)?;

    wait_output(
        member,
        "echo $(weave-ctl status ipam | grep -c h4) ranges",
        &["0 ranges"],
    )?;
    check_no_loss(pings)?;

    victim.weave(&["reset"])?.ok()?;
    join(victim, admin, &[])?;
    victim.endpoint("again")?.container.wait_ping(ends[1].ip)
}

#[test]
#[ignore = "needs root"]
fn what_a_revoked_admin_has_done_in_a_partition_is_undone() {
    Plan::mesh(4).test("backdate", |lab: &Lab| {
        let [admin, rogue, member, friend] = lab.hosts() else {
            unreachable!()
        };
        let recovery = init(admin, &[])?;
        join(rogue, admin, &["--admin"])?;
        join(member, rogue, &[])?;

        rogue.sh(&apply("honest"))?;
        wait_output(admin, "weave-ctl policy list", &["honest"])?;
        let ends = [admin.endpoint("a")?, rogue.endpoint("b")?];
        ends[1].container.wait_ping(ends[0].ip)?;

        let partition = lab.partition(&[true, false, false, false])?;
        revoke_without_h3(admin, "h2")?;

        join(friend, rogue, &["--admin"])?;
        for command in [
            apply("backdated"),
            "weave-ctl policy delete honest".to_owned(),
        ] {
            rogue
                .exec(&["sh", "-c", &command])?
                .fails_with(UNCONFIRMED)?;
        }
        wait_output(member, "weave-ctl policy list", &["backdated"])?;
        wait_roles(member, "h1:admin h2:admin h3:member h4:admin")?;

        partition.unblock()?;
        member
            .weave(&["connect", &admin.address().to_string()])?
            .ok()?;

        for host in [admin, member] {
            wait_roles(host, "h1:admin h2:revoked h3:member h4:void")?;
            wait_output(
                host,
                "weave-ctl policy list; echo $(weave-ctl policy list | grep -c backdated) late",
                &["honest", "0 late"],
            )?;
            host.wait_connections(1, "established")?;
        }
        ends[1].container.no_ping(ends[0].ip)?;

        let recover =
            |key: &str| member.exec(&["sh", "-c", &format!("echo {key} | weave-ctl recover")]);
        refused(
            recover(&format!("WEAVE-RECOVERY-{}", "0".repeat(64)))?,
            "not the recovery key",
        )?;
        recover(&recovery)?.ok()?;
        revoke_host(member, "h1")?;
        wait_roles(member, "h1:revoked h2:revoked h3:admin h4:void")
    });
}

#[test]
#[ignore = "needs root"]
fn revoke_names_the_hosts_that_have_not_confirmed_and_its_record_tells_them() {
    Plan::mesh(3).test("confirm", |lab: &Lab| {
        let [admin, rogue, member] = lab.hosts() else {
            unreachable!()
        };
        init(admin, &[])?;
        let token = invite(admin, &["--uses", "2"])?;
        join_with(rogue, admin, &[&token])?;
        join_with(member, admin, &[&token])?;

        let ends = [rogue.endpoint("a")?, member.endpoint("b")?];
        ends[0].container.wait_ping(ends[1].ip)?;

        let partition = lab.partition(&[true, false, false])?;
        let printed = revoke_without_h3(admin, "h2")?;
        let mut words = printed
            .split_whitespace()
            .skip_while(|word| *word != "--apply");
        let record = words.nth(1).context(printed.clone())?;
        ends[0].container.wait_ping(ends[1].ip)?;

        let truncated = &record[..record.len() - 8];
        refused(
            member.weave(&["revoke", "--apply", truncated])?,
            "not a complete revocation",
        )?;

        ensure!(
            member
                .weave(&["revoke", "--apply", record])?
                .ok()?
                .contains("h2 is revoked here now")
        );
        wait_roles(member, "h1:admin h2:revoked h3:member")?;
        ends[0].container.no_ping(ends[1].ip)?;

        partition.unblock()?;
        member
            .weave(&["connect", &admin.address().to_string()])?
            .ok()?;
        wait_output(admin, "weave-ctl revoke h2", &[ALL_CONFIRMED])?;
        ensure!(joined_with_same_token(&printed) == ["h3"], "{printed}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_confirmations_of_an_earlier_namesake_do_not_count_for_a_later_one() {
    Plan::mesh(3).test("namesake", |lab: &Lab| {
        let [admin, rogue, member] = lab.hosts() else {
            unreachable!()
        };
        init(admin, &[])?;
        join(rogue, admin, &[])?;
        join(member, admin, &[])?;

        revoke_host(admin, "h2")?;
        rogue.weave(&["reset", "--force"])?.ok()?;
        join(rogue, admin, &[])?;

        let partition = lab.partition(&[true, false, false])?;
        let printed = revoke_without_h3(admin, "h2")?;
        let mut advice = printed
            .lines()
            .skip_while(|line| !line.contains("confirmed since"));
        let recheck = advice.nth(1).context(printed.clone())?;
        let key = recheck.trim().trim_start_matches("weave revoke ");

        refused(
            admin.weave(&["revoke", "h2"])?,
            "several hosts are called h2",
        )?;
        revoke_without_h3(admin, key)?;

        partition.unblock()?;
        member
            .weave(&["connect", &admin.address().to_string()])?
            .ok()?;
        wait_output(admin, &format!("weave-ctl revoke {key}"), &[ALL_CONFIRMED])
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_that_returns_before_its_addresses_are_reclaimed_needs_no_grant() {
    Plan::mesh(3).test("return", |lab: &Lab| {
        let [admin, returning, absent] = lab.hosts() else {
            unreachable!()
        };
        let engine = Engine::start(returning)?;
        let enter_cluster = || {
            let token = invite(admin, &[])?;
            engine
                .weave(&["join", "--no-restart", "--nickname=h2", &token])?
                .ok()?;
            returning.wait_connection_to(admin, &["established"])
        };
        init(admin, &[])?;
        enter_cluster()?;
        join(absent, admin, &[])?;

        let target = admin.endpoint("a")?.ip;
        for name in ["restarted", "untouched"] {
            engine.run_with("box", &["--net=weave", "--name", name])?;
            engine.wait_ping(name, target)?;
        }

        // An admin reclaims nothing while a permanent host is down.
        absent.weave(&["stop"])?.ok()?;
        revoke_without_h3(admin, "h2")?;
        engine.weave(&["reset", "--force"])?.ok()?;
        enter_cluster()?;

        let advice = ["no-grant", "run: restart the containers that ran before"];
        wait_output(returning, "weave-ctl doctor", &advice)?;
        engine.docker(&["restart", "restarted"])?.ok()?;
        engine.wait_ping("restarted", target)?;

        absent.weave(&["launch", "--resume"])?.ok()?;
        engine.wait_ping("untouched", target)
    });
}

#[test]
#[ignore = "needs root"]
fn the_recovery_key_frees_a_host_that_a_revoked_admin_has_captured() {
    Plan::mesh(3).test("capture", |lab: &Lab| {
        let [admin, rogue, member] = lab.hosts() else {
            unreachable!()
        };
        let recovery = init(admin, &[])?;
        join(rogue, admin, &["--admin"])?;
        join(member, rogue, &[])?;
        wait_roles(admin, "h1:admin h2:admin h3:member")?;

        let partition = lab.partition(&[true, false, false])?;
        let command = format!("echo {recovery} | weave-ctl revoke --recovery-key-file - h2");
        admin
            .exec(&["sh", "-c", &command])?
            .fails_with(UNCONFIRMED)?;

        // The old connections would deliver the revocation once the partition has healed.
        revoke_host(rogue, "h1")?;
        wait_roles(member, "h1:revoked h2:admin h3:member")?;

        partition.unblock()?;
        admin
            .weave(&["connect", &member.address().to_string()])?
            .ok()?;
        wait_roles(member, "h1:admin h2:revoked h3:member")?;
        member.wait_connection_to(admin, &["established"])?;

        // A member finds the others again without being told, and a token is never taken for a
        // peer.
        for host in [admin, member] {
            host.weave(&["stop"])?.ok()?;
        }
        refused(member.weave(&["launch", "WEAVE1-secret"])?, "weave join")?;
        for host in [admin, member] {
            host.weave(&["launch", "--no-restart", "--nickname", &host.name()])?
                .ok()?;
        }
        member.wait_connection_to(admin, &["established"]).map(drop)
    });
}

/// Revokes a host while h3 cannot hear of it. Returns what the command prints.
fn revoke_without_h3(admin: &Host, name: &str) -> Result<String> {
    let output = admin.weave(&["revoke", name])?;
    let names_h3 = output
        .stdout
        .lines()
        .any(|line| line.contains("have not confirmed") && line.ends_with(" h3"));
    ensure!(output.code == UNCONFIRMED && names_h3, "{output}");
    Ok(output.stdout)
}
