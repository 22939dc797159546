//! The cluster's password: its change while it is in use, and what a stranger learns about it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use anyhow::{Result, ensure};
use weave_tests::endpoints::{attach_all, check_no_loss};
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};

const OLD_PASSWORD: &str = "correct horse battery staple";
const NEW_PASSWORD: &str = "Jx0bVb0fRGDhT7q1y9Z5nG0c8mWkqvuE";
/// Part of the line in `status connections` of an encrypted connection.
const ENCRYPTED: &str = "established encrypted";

/// Waits until `weave password status` ends with this exit status and prints all `expected` texts.
fn wait_status(host: &Host, code: i32, expected: &[&str]) -> Result<()> {
    let what = format!(
        "exit status {code} of 'password status' with {expected:?} on {}",
        host.name()
    );
    wait_for(&what, LIMIT, || {
        let output = host.weave(&["password", "status"])?;
        let all = expected.iter().all(|name| output.stdout.contains(name));
        ensure!(output.code == code && all, "{output}");
        Ok(Some(()))
    })
}

/// Three peers change the password one after another, while a container pings containers on the
/// other two hosts.
#[test]
#[ignore = "needs root"]
fn a_password_change_loses_no_packets() {
    let plan = Plan::mesh(3)
        .without_keys()
        .options(Options::new().password(OLD_PASSWORD));
    plan.test("password", |lab: &Lab| {
        let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let file = first.run_dir().join("../new-password");
        fs::write(&file, format!("{NEW_PASSWORD}\n"))?;
        let file = file.to_string_lossy();
        let change = |host: &Host| {
            host.weave(&["password", "change", "--password-file", &file])?
                .ok()
        };

        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        for (from, to) in [(first, second), (first, third), (second, third)] {
            from.wait_connection_to(to, &[ENCRYPTED])?;
        }

        let pings = |to: usize| {
            let (from, to) = (&ends[0].container, ends[to].ip);
            from.wait_ping(to)?;
            from.spawn(&["ping", "-n", "-i", "0.02", &to.to_string()])
        };
        let to_second = pings(1)?;
        wait_status(first, 0, &["No password change"])?;

        // After the first peer has changed, it names the peers that have not, and refuses to finish
        // the change.
        let reported = change(first)?;
        ensure!(
            reported.contains("(h2)") && reported.contains("(h3)"),
            "{reported}"
        );
        wait_status(second, 1, &["new password already", "(h1)"])?;
        let refused = first.weave(&["password", "finish"])?.fails_with(1)?;
        ensure!(
            refused.contains("(h2)") && refused.contains("(h3)"),
            "{refused}"
        );
        change(second)?;

        // A peer that restarts with the old password during the change is still accepted, and shown
        // in the status.
        third.weave(&["stop"])?.ok()?;
        third.launch(&[&first.address().to_string()])?;
        for host in [first, second] {
            host.wait_connection_to(third, &[ENCRYPTED, "password=\"previous\""])?;
            wait_status(host, 1, &["previous password", "(h3)"])?;
        }

        let summary = first.weave(&["status"])?.ok()?;
        ensure!(summary.contains("Password: being changed"), "{summary}");
        change(third)?;

        // Once all peers have the new password, each can finish the change. The connections stay
        // encrypted.
        let to_third = pings(2)?;
        for host in lab.hosts() {
            wait_status(host, 0, &["all its neighbours have the new password"])?;
        }
        for host in lab.hosts() {
            host.weave(&["password", "finish"])?.ok()?;
        }
        for host in lab.hosts() {
            wait_status(host, 0, &["No password change"])?;
            host.wait_connections(2, ENCRYPTED)?;
            ensure!(
                !host.log().contains(NEW_PASSWORD),
                "the log contains the password"
            );
        }

        check_no_loss(to_second)?;
        check_no_loss(to_third)?;

        // A host that is launched with the replaced password uses the new one.
        third.weave(&["stop"])?.ok()?;
        third.launch(&[&first.address().to_string()])?;
        first.wait_connection_to(third, &[ENCRYPTED])?;

        // A host that knows only the old password is refused.
        third.weave(&["reset"])?.ok()?;
        third.launch(&[&first.address().to_string()])?;
        wait_for("the old password to be refused", LIMIT, || {
            let page = third.weave(&["status", "connections"])?.ok()?;
            ensure!(page.contains("has another password"), "{page}");
            ensure!(!page.contains("established"), "{page}");
            Ok(Some(()))
        })?;

        third.weave(&["stop"])?.ok()?;
        third.launch(&["--password-file", &file, &first.address().to_string()])?;
        second.wait_connection_to(third, &[ENCRYPTED]).map(drop)
    });
}

/// Any encrypted message would let the stranger test passwords offline.
#[test]
#[ignore = "needs root"]
fn a_stranger_receives_nothing_encrypted() {
    let plan = Plan::mesh(2)
        .without_keys()
        .options(Options::new().password(OLD_PASSWORD));
    plan.test("guess", |lab: &Lab| {
        let (host, stranger) = (lab.host(1)?, lab.host(2)?);
        host.launch(&[])?;

        let hello = [b"weave\x02\x02\x01".as_slice(), &[9; 32]].concat();
        let guess = [[0, 0, 0, 40].as_slice(), &[7; 40]].concat();
        for (message, answer) in [(&[][..], &b""[..]), (&guess, b"\0\0\0\x0ewrong password")] {
            let received = netns::inside(stranger.netns(), || {
                let mut stream = TcpStream::connect((host.address(), 6783))?;
                stream.set_read_timeout(Some(LIMIT))?;
                stream.write_all(&[&hello, message].concat())?;
                stream.read_exact(&mut vec![0; hello.len()])?;

                // The stream stays open until the daemon has answered: closing it may cause a
                // reset.
                let mut received = vec![0; answer.len()];
                stream.read_exact(&mut received)?;
                let _may_be_reset = stream.shutdown(Shutdown::Write);
                let _may_be_reset = stream.read_to_end(&mut received);
                Ok(received)
            })?;
            ensure!(received == answer, "{received:?}");
        }
        Ok(())
    });
}
