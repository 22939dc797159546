//! Other machines and unprivileged users cannot block the daemon with many connections or
//! incomplete messages.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use weave_mesh::handshake::{FLAG_PLAIN, HEADER, PeerFeatures};
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_types::name::PeerName;

/// Last bytes of the attacker's additional addresses.
const ADDRESSES: std::ops::Range<u8> = 100..118;
/// Announced length of a message, in bytes. Its last byte is never sent.
const MESSAGE: u32 = 10 * 1024 * 1024;

/// Opens `each` connections from each of the attacker's addresses.
fn connect_from_all(from: &Host, to: Ipv4Addr, each: usize) -> Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for last in ADDRESSES {
        let (destination, source) = (to.to_string(), format!("172.30.0.{last}"));
        // The route's `src` selects the source address of the following connections.
        from.exec(&[
            "ip",
            "route",
            "replace",
            &destination,
            "dev",
            "eth0",
            "src",
            &source,
        ])?
        .ok()?;
        connections.extend(netns::inside(from.netns(), || {
            (0..each)
                .map(|_| TcpStream::connect((to, 6783)).context("cannot connect to the daemon"))
                .collect::<Result<Vec<_>>>()
        })?);
    }
    Ok(connections)
}

/// Returns everything that a peer sends before its first message: header and features.
fn handshake_bytes(number: u64) -> Result<Vec<u8>> {
    let features = PeerFeatures {
        name: PeerName::from_u64(0x0300_0000_0000 + number).context("the peer name is invalid")?,
        nickname: "stranger".to_owned(),
        uid: number,
        conn_id: number,
        short_id: None,
        trusted: false,
        overlays: Some(vec!["fastdp".to_owned(), "sleeve".to_owned()]),
        extra: BTreeMap::new(),
    };

    let features = features.encode();
    let length = u32::try_from(features.len())?.to_be_bytes();
    Ok([HEADER.as_slice(), &[FLAG_PLAIN], &length, &features].concat())
}

/// Returns the resident memory of the daemon, in bytes.
fn memory(host: &Host) -> Result<usize> {
    let pid = host
        .daemon_pids()
        .first()
        .copied()
        .context("no daemon runs")?;

    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: usize = line
        .unwrap_or_default()
        .trim()
        .trim_end_matches(" kB")
        .parse()?;
    Ok(kib * 1024)
}

#[test]
#[ignore = "needs root"]
fn peers_can_connect_during_an_attack_from_another_machine() {
    check_attack(Options::new());
}

#[test]
#[ignore = "needs root"]
fn peers_with_a_password_can_connect_during_an_attack_from_another_machine() {
    check_attack(Options::new().password("correct horse battery staple"));
}

/// Returns the remote address and port of the connection to `peer`. A new connection would have
/// another port.
fn remote_address(host: &Host, peer: &Host) -> Result<Option<String>> {
    let line = host.wait_connection_to(peer, &["established"])?;
    Ok(line.split(' ').nth(1).map(str::to_owned))
}

fn check_attack(options: Options) {
    Plan::mesh(4)
        .without_keys()
        .options(options)
        .test("strangers", |lab: &Lab| {
            let (first, second, third, attacker) =
                (lab.host(1)?, lab.host(2)?, lab.host(3)?, lab.host(4)?);
            let to = first.ipv4()?;
            for last in ADDRESSES {
                let address = format!("172.30.0.{last}/24");
                attacker
                    .exec(&["ip", "address", "add", &address, "dev", "eth0"])?
                    .ok()?;
            }

            first.launch(&["--conn-limit", "30"])?;
            second.launch(&[&to.to_string()])?;
            let known = remote_address(first, second)?;
            let before = memory(first)?;

            // Memory stays bounded when the attacker opens more connections than the limit for
            // peers, and sends an incomplete large message on each.
            let mut streams = connect_from_all(attacker, to, 2)?;
            // 4 is the tag of a gossip message.
            let message = vec![4; MESSAGE as usize - 1];
            for (number, stream) in (1..).zip(&mut streams) {
                // The daemon may close the connection or stop reading at any time.
                stream.set_write_timeout(Some(Duration::from_millis(200)))?;
                let _refused = stream
                    .write_all(&handshake_bytes(number)?)
                    .and_then(|()| stream.write_all(&MESSAGE.to_be_bytes()))
                    .and_then(|()| stream.write_all(&message));
            }

            let more = memory(first)?.saturating_sub(before) >> 20;
            ensure!(
                more < 200,
                "{} connections used {more} MiB of memory",
                streams.len()
            );

            // Real peers can connect and reconnect while the attacker repeatedly opens more
            // connections than the limit for handshakes. One in eight completes the handshake and
            // counts as a peer; the others stall after the header.
            let done = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let attack = scope.spawn(|| -> Result<()> {
                    let mut last = Vec::new();
                    for round in 1.. {
                        let mut next = connect_from_all(attacker, to, 16)?;
                        for (number, stream) in (0..).zip(&mut next) {
                            let whole = handshake_bytes(1000 * round + number)?;
                            let bytes = if number % 8 == 0 { &whole[..] } else { &HEADER };
                            let _refused = stream.write_all(bytes);
                        }

                        // Keep the connections of the last 20 rounds open.
                        last.push(next);
                        if last.len() > 20 {
                            last.remove(0);
                        }
                        if done.load(Ordering::Relaxed) {
                            break;
                        }
                    }
                    Ok(())
                });

                let connect_peers = || -> Result<()> {
                    third.launch(&[&to.to_string()])?;
                    first.wait_connection_to(third, &["established"])?;
                    ensure!(
                        remote_address(first, second)? == known,
                        "the attack has disconnected a known peer"
                    );
                    second.weave(&["stop"])?.ok()?;
                    second.launch(&[&to.to_string()])?;
                    first.wait_connection_to(second, &["established"])?;
                    Ok(())
                };
                let connected = connect_peers();
                done.store(true, Ordering::Relaxed);
                attack
                    .join()
                    .map_err(|_| anyhow!("the attacking thread panicked"))??;
                connected
            })
        });
}

/// Sends a request to the daemon's HTTP API as the given user, and returns the response.
fn request_as(host: &Host, user: &str, request: &str) -> Result<String> {
    // Bash's `/dev/tcp` serves as the HTTP client.
    let script = format!(
        "exec 3<>/dev/tcp/127.0.0.1/6784; printf '{request} HTTP/1.0\\r\\nHost: localhost\\r\\n\\r\\n' >&3; cat <&3"
    );
    let user = format!("--reuid={user}");
    let as_user = ["setpriv", &user, "--regid=65534", "--clear-groups"];
    host.exec(&[&as_user[..], &["bash", "-c", &script]].concat())?
        .ok()
}

/// Connects to the HTTP API and sends only the first line of a request.
fn begin_request() -> Result<TcpStream> {
    let mut stream = TcpStream::connect("127.0.0.1:6784")?;
    stream.write_all(b"GET /status HTTP/1.1\r\n")?;
    Ok(stream)
}

#[test]
#[ignore = "needs root"]
fn nobody_can_change_anything_over_tcp() {
    Plan::mesh(1).test("users", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let connect = "POST /connect?peer=172.30.0.77";

        // Even root only reads, because a container with the host's network is root there too.
        for (user, request, status) in [
            ("65534", "GET /status", "200"),
            ("65534", "GET /status/dns", "200"),
            ("65534", "GET /report?format=x", "403"),
            ("0", "GET /report?format=x", "403"),
            ("0", "GET /status", "200"),
            ("65534", connect, "403"),
            ("65534", "GET /ring", "403"),
            ("0", connect, "403"),
            ("0", "POST /v1/policies/delete", "403"),
            ("0", "GET /v1/policies", "403"),
        ] {
            let answer = request_as(host, user, request)?;
            ensure!(
                answer.starts_with(&format!("HTTP/1.0 {status}")),
                "{user} {request}: {answer}"
            );
        }

        // The refusal explains how to get access.
        let refused = request_as(host, "65534", "DELETE /peer")?;
        ensure!(
            refused.contains("sudo") && refused.contains("--unix-socket"),
            "{refused}"
        );

        // The API still responds while more connections than its limit are open with incomplete
        // requests.
        let idle = netns::inside(host.netns(), || {
            (0..1100)
                .map(|_| begin_request())
                .collect::<Result<Vec<_>>>()
        })?;
        host.weave(&["status"])?.ok()?;
        let response = request_as(host, "65534", "GET /status")?;
        ensure!(response.starts_with("HTTP/1.0 200"), "{response}");
        drop(idle);
        Ok(())
    });
}

/// Program of an unprivileged user. It occupies all of weave's ports and its lock file, poses as
/// the daemon, and prints whatever it is told.
const SQUATTER: &str = r#"
import fcntl, os, socket
lock = open(os.environ["WEAVE_RUN_DIR"] + "/weave.lock")
os.setuid(65534)
fcntl.lockf(lock, fcntl.LOCK_SH)
held = []
for kind, port in [(socket.SOCK_STREAM, 6782), (socket.SOCK_STREAM, 6783), (socket.SOCK_DGRAM, 6783), (socket.SOCK_DGRAM, 6784)]:
    held.append(socket.socket(socket.AF_INET, kind))
    held[-1].bind(("", port))
server = socket.create_server(("127.0.0.1", 6784))
print("ready", flush=True)
while True:
    with server.accept()[0] as client:
        if request := client.recv(9999):
            print(request, flush=True)
            client.sendall(b"HTTP/1.0 200 OK\r\n\r\nx; forged")
"#;

#[test]
#[ignore = "needs root"]
fn a_local_user_neither_poses_as_the_daemon_nor_keeps_it_from_starting() {
    Plan::mesh(2).trusted().test("squatter", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        weave_tests::engine::need("python3")?;
        fs::write(host.run_dir().join("weave.lock"), "")?;
        let squatter = host.spawn(&["python3", "-c", SQUATTER])?;
        wait_for("the user's program", LIMIT, || {
            let printed = squatter.printed()?;
            ensure!(printed.trim() == "ready", "{printed}");
            Ok(Some(()))
        })?;

        let refusal = host.weave(&["status"])?.fails_with(1)?;
        ensure!(refusal.contains("user 65534"), "{refusal}");
        for command in ["env", "config", "dns-args", "invite", "doctor", "lock"] {
            let output = host.weave(&[command])?;
            ensure!(!output.stdout.contains("forged"), "{output}");
        }

        // The daemon starts, carries traffic, and says what is wrong.
        other.launch(&[])?;
        host.launch(&[&other.address().to_string()])?;
        let (near, _) = host.attached("near")?;
        let (_far, address) = other.attached("far")?;
        near.wait_ping(address)?;
        let findings = host.weave(&["doctor"])?.stdout;
        for port in ["TCP 127.0.0.1:6784", "TCP [::]:6783", "UDP port 6783"] {
            ensure!(findings.contains(port), "{findings}");
        }
        ensure!(
            squatter.printed()?.trim() == "ready",
            "{}",
            squatter.printed()?
        );

        drop(squatter);
        wait_for("the daemon to get its ports", LIMIT, || {
            host.sh("ss -Hltn | grep :6783")?;
            host.page("/status").map(Some)
        })
        .map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn secrets_are_not_sent_over_tcp() {
    Plan::mesh(1)
        .without_keys()
        .test("secret-tcp", |lab: &Lab| {
            let host = lab.host(1)?;
            host.launch(&["--password=correct horse battery staple"])?;

            // With another run directory, commands don't find the socket, and use the port.
            let weave =
                "WEAVE_RUN_DIR=$WEAVE_RUN_DIR/other WEAVE_HTTP_ADDR=localhost:6784 weave-ctl";
            host.sh(&format!("{weave} status"))?;
            let refusal = host
                .exec(&["sh", "-c", &format!("{weave} invite --list")])?
                .fails_with(7)?;
            ensure!(refusal.contains("Unix socket"), "{refusal}");
            Ok(())
        });
}
