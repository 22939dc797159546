//! Statements of SECURITY.md that belong to no other subject: who is trusted, and with what.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weave_tests::engine::need;
use weave_tests::hostile::stranger_features;
use weave_tests::lab::{Lab, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_transport as transport;

/// Returns the writable mappings of a process that contain these bytes.
fn mappings_with(pid: i32, bytes: &[u8]) -> Result<Vec<String>> {
    let memory = fs::File::open(format!("/proc/{pid}/mem"))?;
    let mut found = Vec::new();
    let mappings = fs::read_to_string(format!("/proc/{pid}/maps"))?;

    for line in mappings.lines() {
        let Some((range, _)) = line.split_once(" rw-p ") else {
            continue;
        };

        let (start, end) = range.split_once('-').context("no range")?;
        let start = u64::from_str_radix(start, 16)?;
        let mut content = vec![0; usize::try_from(u64::from_str_radix(end, 16)? - start)?];
        // A mapping may have gone meanwhile.
        let _ = memory.read_exact_at(&mut content, start);

        // SAFETY: both pointers are valid for their lengths.
        let at = unsafe {
            libc::memmem(
                content.as_ptr().cast(),
                content.len(),
                bytes.as_ptr().cast(),
                bytes.len(),
            )
        };
        if !at.is_null() {
            found.push(line.to_owned());
        }
    }

    Ok(found)
}

#[test]
#[ignore = "needs root"]
fn the_key_of_an_ended_connection_is_not_in_memory() {
    const PASSWORD: &str = "correct horse battery staple";
    Plan::mesh(2).without_keys().test("wiped", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--password", PASSWORD])?;
        let lock = fs::read_to_string(host.run_dir().join("weave.lock"))?;
        let pid = lock.lines().next().context("no PID")?.parse()?;

        let features = stranger_features()?;
        let visit = async || {
            let stream = transport::dial((host.address(), 6783).into(), None).await?;
            let password = PASSWORD.parse()?;
            let (mut link, _) = transport::perform_handshake(
                stream,
                &features,
                Some(&password),
                transport::Direction::Outbound,
            )
            .await?;
            link.reader.next().await?;
            let key = *link.session.as_ref().context("no key")?.as_bytes();
            ensure!(
                !mappings_with(pid, &key)?.is_empty(),
                "the key in use was not found"
            );
            Ok(key)
        };

        let key = netns::inside(lab.host(2)?.netns(), || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(visit())
        })?;

        wait_for("the key to be wiped", LIMIT, || {
            let found = mappings_with(pid, &key)?;
            ensure!(found.is_empty(), "{found:?}");
            Ok(Some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn members_of_the_group_weave_can_make_changes() {
    Plan::mesh(1).test("group", |lab: &Lab| {
        need("curl")?;
        let host = lab.host(1)?;
        host.install_key()?;

        // Only the daemon sees the group.
        let groups = host.run_dir().with_file_name("group");
        fs::write(&groups, "weave:x:4242:\n")?;
        let launch = "mount --bind \"$0\" /etc/group && weave-ctl launch --no-restart";
        host.exec(&["unshare", "--mount", "sh", "-c", launch, &groups.to_string_lossy()])?.ok()?;

        let invitation = json!({"id": "ab".repeat(16), "uses": 1, "seconds": 600, "is_admin": true});
        for (group, may_change) in [(4243, false), (4242, true)] {
            host.sh(&format!(
                "cd $WEAVE_RUN_DIR; setpriv --reuid=65534 --regid=65534 --groups={group} \
                 curl --silent --unix-socket control.sock --data peer=192.0.2.1 http://localhost/connect || true"
            ))?;
            let targets = host.weave(&["status", "targets"])?.ok()?;
            ensure!(targets.contains("192.0.2.1") == may_change, "group {group}: {targets}");

            // On an admin, the group controls the cluster: it can invite another admin.
            let answer = host.sh(&format!(
                "cd $WEAVE_RUN_DIR; setpriv --reuid=65534 --regid=65534 --groups={group} \
                 curl --silent --unix-socket control.sock --data '{invitation}' weave/v1/invitations/add || true"
            ))?;
            let listed = host.weave(&["invite", "--list"])?.ok()?;
            let is_invited = listed.lines().any(|line| line.contains("abababab") && line.contains("admin"));
            ensure!(is_invited == may_change, "group {group}: {answer}\n{listed}");
        }

        for (request, expected) in [
            ("127.0.0.1:6784/v1/services", r#"{"services":"#),
            ("127.0.0.1:6784/v1/policies", r#"{"code":"forbidden""#),
            ("-d{} 127.0.0.1:6784/v1/policies/denials", r#"{"code":"forbidden""#),
            ("127.0.0.1:6782/v1/policies", r#"{"code":"not_found""#),
            ("--unix-socket control.sock weave/v1/policies", r#"{"documents":"#),
            ("--unix-socket control.sock -d{} weave/v1/cni", r#"{"code":"forbidden""#),
        ] {
            let member = "setpriv --reuid=65534 --regid=65534 --groups=4242";
            let answer = host.sh(&format!("cd $WEAVE_RUN_DIR; {member} curl --silent {request}"))?;
            ensure!(answer.starts_with(expected), "{request}: {answer}");
        }
        Ok(())
    });
}
