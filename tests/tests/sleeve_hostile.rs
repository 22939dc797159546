//! Sleeve receives random and forged UDP packets.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use weave_tests::endpoints::{Endpoint, connection_address};
use weave_tests::lab::firewall::SLEEVE_PORT;
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::packets;
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::random::Random;
use weave_tests::sleeve::{ENCRYPTED, OPEN, PASSWORD, next_sender_id};
use weave_tests::traffic::{NumberedTcpStream, bulk_tcp};
use weave_tests::wiretap::secret_pings;

/// Returns the bytes of the host's peer name, as in packets of sleeve.
fn peer_bytes(host: &Host) -> Result<Vec<u8>> {
    let name = host.peer_name();
    name.split(':')
        .map(|part| u8::from_str_radix(part, 16).context("the peer name has an unexpected format"))
        .collect()
}

/// Returns fewer than `limit` random bytes.
fn random_bytes(random: &mut Random, limit: u64) -> Vec<u8> {
    let length = random.below(limit) as usize;
    random.bytes(length)
}

/// Returns a record between two peers, in a random direction: source peer, destination peer,
/// claimed length of the frame, frame.
fn record(random: &mut Random, from: &[u8], to: &[u8], claimed: u64, body: &[u8]) -> Vec<u8> {
    let (source, target) = if random.chance(50) {
        (from, to)
    } else {
        (to, from)
    };

    let mut bytes = [source, target].concat();
    bytes.extend((claimed as u16).to_be_bytes());
    bytes.extend(body);
    bytes
}

/// Returns a random packet. Most results begin like a valid packet from the peer `from` to the peer
/// `to`.
fn random_packet(random: &mut Random, from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut packet = from.to_vec();
    match random.below(8) {
        0 => return random_bytes(random, 16),
        1 => return random_bytes(random, 1472),
        // The maximum length of a UDP payload.
        2 => return random_bytes(random, 65_507),
        // Random content after a valid session ID, as in an encrypted packet.
        3 => packet.extend(random_bytes(random, 200)),
        // Special frame of various lengths, for example a heartbeat of an unknown connection or an
        // unexpected MTU probe.
        4 => {
            let length = [14, 21, 22, 23, 700, 1438]
                .get(random.below(6) as usize)
                .copied();
            let body = vec![0; length.unwrap_or(22)];
            packet.extend(record(random, from, to, body.len() as u64, &body));
        }
        // A length field that does not match the content.
        5 => {
            let (claimed, body) = (random.below(65_536), random_bytes(random, 100));
            packet.extend(record(random, from, to, claimed, &body));
        }
        // A packet that is truncated at a random position.
        6 => {
            let body = random.bytes(60);
            packet.extend(record(random, from, to, 60, &body));
            packet.truncate(random.below(80) as usize);
        }
        // Many records, the last of which is truncated.
        _ => {
            for _ in 0..random.below(40) {
                let length = random.below(13);
                let body = random.bytes(length as usize);
                packet.extend(record(random, from, to, length, &body));
            }
            packet.extend(random_bytes(random, 13));
        }
    }
    packet
}

/// Returns an open cluster and one with a password: name of the lab, options, and state in `status
/// connections`.
fn cases(name: &str) -> [(String, Options, &'static str); 2] {
    let open = Options::new().no_fastdp();
    [
        (name.to_owned(), open.clone(), OPEN),
        (format!("{name}-sealed"), open.password(PASSWORD), ENCRYPTED),
    ]
}

#[test]
#[ignore = "needs root"]
fn sleeve_survives_random_packets() {
    for (name, options, state) in cases("hostile") {
        // The third host runs no daemon. Packets are sent from there and from the second host,
        // whose address the first one trusts.
        Plan::mesh(3)
            .without_keys()
            .options(options)
            .test(&name, |lab: &Lab| {
                let (first, second, attacker) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
                first.launch(&["--ipalloc-init=consensus=2"])?;
                second.launch(&["--ipalloc-init=consensus=2", &first.address().to_string()])?;
                let ((client, _), (server, address)) =
                    (first.attached("c1")?, second.attached("c2")?);
                client.wait_ping(address)?;
                first.wait_connection_to(second, &[state])?;

                let connection = connection_address(first, second)?;
                let daemons = (first.daemon_pids(), second.daemon_pids());
                let to = peer_bytes(first)?;
                let target = SocketAddr::from((first.address(), SLEEVE_PORT));

                // Container traffic continues while both hosts send random packets.
                let stop = AtomicBool::new(false);
                let stream = NumberedTcpStream::start(client.netns(), server.netns(), address)?;
                let from = next_sender_id(first)?;
                let sent = std::thread::scope(|scope| {
                    let attacks = [attacker, second].map(|host| {
                        let (stop, from, to) = (&stop, &from, &to);
                        scope.spawn(move || {
                            let socket =
                                netns::inside(host.netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
                            // The last byte of the host's address gives each thread its own
                            // reproducible seed.
                            let mut random = Random::new(u64::from(host.ipv4()?.octets()[3]));
                            let mut sent = 0u64;
                            while !stop.load(Ordering::SeqCst) {
                                let packet = random_packet(&mut random, from, to);
                                // Failures to send (packet too long, queue full) are acceptable.
                                sent += u64::from(socket.send_to(&packet, target).is_ok());
                            }
                            Ok::<_, anyhow::Error>(sent)
                        })
                    });

                    let traffic = stream
                        .wait_more(300)
                        .and_then(|()| bulk_tcp(client.netns(), server.netns(), address, 4 << 20))
                        .and_then(|()| stream.wait_more(300));
                    stop.store(true, Ordering::SeqCst);

                    let mut sent = 0;
                    for attack in attacks {
                        sent += attack
                            .join()
                            .map_err(|_| anyhow!("a sending thread panicked"))??;
                    }
                    traffic.map(|()| sent)
                })
                .context("traffic stopped during the attack")?;

                ensure!(sent > 1000, "only {sent} packets were sent");
                stream.finish()?;

                // The daemons and their connection have survived, and the log has stayed below 1
                // MiB.
                client.wait_ping(address)?;
                ensure!(
                    daemons == (first.daemon_pids(), second.daemon_pids()),
                    "a daemon has restarted"
                );

                let now = connection_address(first, second)?;
                ensure!(
                    now == connection,
                    "the connection was replaced: {connection} before, {now} after"
                );

                let log = first.log();
                ensure!(!log.contains("panicked"), "{log}");
                ensure!(
                    log.len() < 1 << 20,
                    "{} bytes were logged after {sent} packets",
                    log.len()
                );
                Ok(())
            });
    }
}

/// Returns an unencrypted packet of sleeve that contains a UDP packet for the container `to`, in a
/// broadcast frame.
fn forged_packet(
    sender: &[u8],
    neighbour: &[u8],
    to: &Endpoint,
    port: u16,
    text: &[u8],
) -> Vec<u8> {
    // Ethernet header: broadcast destination, arbitrary source, type IPv4.
    let mut frame = vec![0xff; 6];
    frame.extend([0x02, 0, 0, 0, 0x66, 0x66, 0x08, 0x00]);
    frame.extend(packets::udp([10, 47, 0, 1].into(), to.ip, port, text));

    // Sleeve packet: the sender's name, then one record with source peer, destination peer, length
    // and frame.
    let length = (frame.len() as u16).to_be_bytes();
    [sender, sender, neighbour, &length, &frame].concat()
}

#[test]
#[ignore = "needs root"]
fn forged_packets_do_not_reach_containers() {
    for (name, options, state) in cases("forged") {
        let is_encrypted = state == ENCRYPTED;
        Plan::mesh(3)
            .without_keys()
            .options(options)
            .test(&name, |lab: &Lab| {
                const PORT: u16 = 7777;
                let (first, second, outsider) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
                first.launch(&["--ipalloc-init=consensus=2"])?;
                second.launch(&["--ipalloc-init=consensus=2", &first.address().to_string()])?;
                let (victim, neighbour) = (first.endpoint("c1")?, second.endpoint("c2")?);
                victim.container.wait_ping(neighbour.ip)?;
                first.wait_connection_to(second, &[state])?;

                let receiver = netns::inside(victim.container.netns(), || {
                    Ok(UdpSocket::bind(("0.0.0.0", PORT))?)
                })?;
                receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
                let sender = netns::inside(neighbour.container.netns(), || {
                    Ok(UdpSocket::bind("0.0.0.0:0")?)
                })?;

                let mut packet = forged_packet(
                    &peer_bytes(second)?,
                    &peer_bytes(first)?,
                    &victim,
                    PORT,
                    b"forged",
                );
                // An eavesdropper knows the session ID.
                let _pings = secret_pings(&neighbour.container, victim.ip)?;
                packet.splice(..6, next_sender_id(first)?);
                let target = SocketAddr::from((first.address(), SLEEVE_PORT));

                let forge_on = |host: &Host| {
                    let socket = netns::inside(host.netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
                    socket.send_to(&packet, target)?;
                    Ok::<_, anyhow::Error>(())
                };
                let mut buffer = [0; 100];
                let mut received = 0;

                // With a password, a packet from the neighbour's address is refused, too. Without
                // one, the address is the only criterion.
                let attackers = if is_encrypted {
                    vec![outsider, second]
                } else {
                    vec![outsider]
                };

                // The genuine packets show that the receiver works. The result is false as soon as
                // a forged one arrives.
                wait_for("20 packets from the other container", LIMIT, || {
                    for host in &attackers {
                        forge_on(host)?;
                    }

                    sender.send_to(b"genuine", (victim.ip, PORT))?;
                    while let Ok(length) = receiver.recv(&mut buffer) {
                        let text = buffer.get(..length).unwrap_or_default();
                        if text == b"forged" {
                            return Ok(Some(false));
                        }
                        received += usize::from(text == b"genuine");
                    }
                    Ok((received >= 20).then_some(true))
                })?
                .then_some(())
                .context("a forged packet reached the container")?;

                if !is_encrypted {
                    // From the neighbour's address, the same packet is accepted. This shows that
                    // the forged packet is valid.
                    wait_for("the packet from the neighbour's address", LIMIT, || {
                        forge_on(second)?;
                        let length = receiver.recv(&mut buffer)?;
                        Ok((buffer.get(..length) == Some(b"forged")).then_some(()))
                    })?;
                }
                Ok(())
            });
    }
}
