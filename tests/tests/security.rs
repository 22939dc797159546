//! Statements of SECURITY.md that belong to no other subject: who is trusted, and with what.

use std::fs;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weave_tests::engine::need;
use weave_tests::hostile::stranger_features;
use weave_tests::lab::{Lab, Options, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::proxied::World;
use weave_transport as transport;

/// The second host is a stranger without a password, or anybody who knows it.
#[test]
#[ignore = "needs root"]
fn whoever_can_join_can_claim_names_and_addresses_and_read_their_traffic() {
    for options in [
        Options::new(),
        Options::new().password("correct horse battery staple"),
    ] {
        Plan::mesh(2)
            .without_keys()
            .options(options)
            .test("claims", |lab: &Lab| {
                let (host, stranger) = (lab.host(1)?, lab.host(2)?);
                host.launch(&[])?;
                let (client, _) = host.attached("client")?;
                stranger.launch(&[&host.address().to_string()])?;
                let (thief, address) = (stranger.container("thief")?, Ipv4Addr::new(10, 32, 0, 99));
                stranger.attach(&thief, &[&format!("{address}/12")])?;
                stranger
                    .weave(&["dns-add", &thief.id(), "-h", "db.weave.local"])?
                    .ok()?;
                wait_for("the stranger's name", LIMIT, || {
                    let found = host.weave(&["dns-lookup", "db"])?.ok()?;
                    Ok((found.trim() == address.to_string()).then_some(()))
                })?;
                client.wait_ping(address)
            });
    }
}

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
fn a_host_without_its_files_and_its_bridge_has_no_password() {
    Plan::mesh(1).without_keys().test("traceless", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--password", "correct horse battery staple"])?;
        host.weave(&["stop"])?.ok()?;
        host.sh("find \"$WEAVE_DATA_DIR\" \"$WEAVE_RUN_DIR\" -mindepth 1 -delete; ip link delete weave")?;
        host.launch(&[])?;
        let status = host.weave(&["status"])?.ok()?;
        ensure!(status.contains("Encryption: disabled"), "{status}");
        Ok(())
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

#[test]
#[ignore = "needs root"]
fn a_client_of_the_proxy_controls_the_daemon_through_a_container_in_the_network_of_the_host() {
    Plan::mesh(1).test("nethost", |lab: &Lab| {
        let world = World::start(lab.host(1)?)?;
        world.launch(&[])?;
        let connect = [
            "busybox",
            "wget",
            "-O-",
            "--post-data=peer=192.0.2.1",
            "http://127.0.0.1:6784/connect",
        ];
        world.run(&["--network=host"], &connect)?;
        ensure!(world.engine.weave(&["status", "targets"])?.ok()? == "192.0.2.1\n");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_on_the_network_of_the_hosts_is_another_machine() {
    Plan::mesh(2)
        .trusted()
        .underlay(Underlay::Ipv4)
        .test("macvlan", |lab: &Lab| {
            lab.launch_all(&[])?;
            let (host, other) = (lab.host(1)?, lab.host(2)?);
            let container = host.container("direct")?;
            host.sh(&format!(
                "ip link add link eth0 name direct netns {} type macvlan",
                container.netns()
            ))?;
            let set_up = "ip address add 172.30.0.99/24 dev direct; ip link set direct up";
            container.exec(&["sh", "-ec", set_up])?.ok()?;
            let connect = || {
                Ok(TcpStream::connect_timeout(
                    &(other.address(), 6783).into(),
                    LIMIT,
                )?)
            };
            netns::inside(container.netns(), connect).map(drop)
        });
}

#[test]
#[ignore = "needs root"]
fn queries_of_a_container_for_local_names_are_not_limited() {
    Plan::mesh(1).test("queries", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let server: Ipv4Addr = host
            .weave(&["expose", "-h", "h.weave.local"])?
            .ok()?
            .trim()
            .parse()?;
        let (container, _) = host.attached("c")?;
        wait_for("WeaveDNS at the exposed address", LIMIT, || {
            netns::inside(container.netns(), || Ok(Some(TcpStream::connect((server, 53))?)))
        })?;
        let socket = netns::inside(container.netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.set_read_timeout(Some(LIMIT))?;
        // A header with one question, and the question for the address of `h` (RFC 1035, section 4.1).
        let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x01h\0\0\x01\0\x01";
        let mut response = [0; 512];
        for number in 0..2000 {
            socket.send_to(query, (server, 53))?;
            let length = socket
                .recv(&mut response)
                .with_context(|| format!("query {number}"))?;
            ensure!(response[..length].windows(4).any(|part| part == server.octets()));
        }
        Ok(())
    });
}
