//! Attack on a cluster without a password, by a machine on the same network. It opens silent
//! connections, sends forged topology and address data with the highest possible versions, modifies
//! and returns received messages, and sends random packets. Traffic has to continue during the
//! attack, and no forged data may remain.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use weave_ipam::message::IpamStateMessage;
use weave_mesh::handshake::{HEADER, PeerFeatures};
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_mesh::summary::{ConnectionSummary, PeerSummary, encode_topology};
use weave_transport as transport;
use weave_types::name::{PeerName, ShortId};

use crate::lab::firewall::{SLEEVE_PORT, VXLAN_PORT};
use crate::lab::{Container, Host, Lab, Plan, netns};
use crate::process::wait_for;
use crate::random::Random;
use crate::soak::sample;
use crate::traffic::NumberedTcpStream;

/// Number of hosts in the cluster. The attacker is one more.
const MEMBERS: u8 = 3;
/// TCP port of the mesh.
const PORT: u16 = 6783;
/// Number of additional addresses of the attacker. Their last bytes are 100, 101, …
const ATTACKER_ADDRESSES: u8 = 16;
/// Number of silent connections from each address.
const SILENT_CONNECTIONS: usize = 16;
/// Maximum memory usage of a daemon during the attack, in MB.
const MEMORY_LIMIT: f64 = 400.0;
/// Number of forged messages that an attack must exceed.
const MIN_MESSAGES: u64 = 20;
/// Number of random packets that an attack must exceed.
const MIN_DATAGRAMS: u64 = 1000;
const LIMIT: Duration = Duration::from_secs(180);

/// Configuration of a test run.
#[derive(Debug, Clone, Copy)]
pub struct Hostile {
    /// Seed of the attack's random choices.
    pub seed: u64,
    /// Duration of the attack.
    pub time: Duration,
}

/// Result of a successful test run.
#[derive(Debug)]
pub struct AttackSummary {
    seed: u64,
    messages: u64,
    datagrams: u64,
    memory: f64,
}

impl fmt::Display for AttackSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "hostile, seed {}: {} false messages and {} random packets; largest daemon {:.0} MB; no traffic was lost, and no false data remained",
            self.seed, self.messages, self.datagrams, self.memory
        )
    }
}

impl Hostile {
    /// Returns the lab's configuration. No daemon runs on the last host.
    #[must_use]
    pub fn plan() -> Plan {
        Plan::mesh(MEMBERS + 1).without_keys().dual_stack()
    }

    /// Runs the test in a new lab of [`Hostile::plan`].
    ///
    /// # Errors
    /// If traffic stops, a daemon ends or needs too much memory, or forged data remains.
    pub fn run(&self, lab: &Lab) -> Result<AttackSummary> {
        let (members, attacker) = (1..=MEMBERS, lab.host(usize::from(MEMBERS) + 1)?);
        let members: Vec<&Host> = members.map(|n| lab.host(n.into())).collect::<Result<_>>()?;
        let [first, others @ ..] = &members[..] else {
            return Err(anyhow!("the lab has no hosts"));
        };

        first.launch(&[])?;
        let target = first.address().to_string();
        others.iter().try_for_each(|host| host.launch(&[&target]))?;

        let containers: Vec<(Container, Ipv4Addr)> = members
            .iter()
            .map(|host| host.attached("c"))
            .collect::<Result<_>>()?;
        let [(server, address), .., (last, _)] = &containers[..] else {
            return Err(anyhow!("no containers were attached"));
        };
        first
            .weave(&["dns-add", &server.id(), "-h", "web.weave.local"])?
            .ok()?;
        last.wait_ping(*address)?;

        let daemons: Vec<Vec<i32>> = members.iter().map(|host| host.daemon_pids()).collect();
        let stream = NumberedTcpStream::start(last.netns(), server.netns(), *address)?;
        let (messages, datagrams) = self.attack(&members, attacker)?;
        stream
            .wait_more(10)
            .context("traffic stopped during the attack")?;
        stream.finish()?;

        let mut memory: f64 = 0.0;
        for (host, before) in members.iter().zip(&daemons) {
            let now = host.daemon_pids();
            ensure!(
                now == *before,
                "the daemon of {} has restarted",
                host.name()
            );
            for pid in now {
                memory = memory.max(sample(pid)?.memory);
            }
        }
        ensure!(memory < MEMORY_LIMIT, "a daemon uses {memory} MB");

        check_recovery(&members, &containers)?;
        Ok(AttackSummary {
            seed: self.seed,
            messages,
            datagrams,
            memory,
        })
    }

    fn attack(&self, members: &[&Host], attacker: &Host) -> Result<(u64, u64)> {
        let [a, b, c, _] = attacker.ipv4()?.octets();
        let attacker_addresses: Vec<Ipv4Addr> = (0..ATTACKER_ADDRESSES)
            .map(|n| Ipv4Addr::from([a, b, c, 100 + n]))
            .collect();
        for address in &attacker_addresses {
            let address = format!("{address}/24");
            attacker
                .exec(&["ip", "addr", "add", &address, "dev", "eth0"])?
                .ok()?;
        }

        let victims: Vec<(Ipv4Addr, PeerName)> = members
            .iter()
            .map(|host| Ok((host.ipv4()?, host.peer_name().parse()?)))
            .collect::<Result<_>>()?;

        let end = Instant::now() + self.time;
        let attacks = std::thread::scope(|scope| {
            let forging = scope.spawn(|| {
                netns::inside(attacker.netns(), || {
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()?;
                    runtime.block_on(send_forged_messages(
                        self.seed,
                        &victims,
                        &attacker_addresses,
                        end,
                    ))
                })
            });
            let flooding = scope.spawn(|| {
                netns::inside(attacker.netns(), || {
                    send_random_packets(self.seed, &victims, end)
                })
            });
            (forging.join(), flooding.join())
        });

        let panicked = |_| anyhow!("an attacking thread panicked");
        let (messages, datagrams) = (attacks.0.map_err(panicked)??, attacks.1.map_err(panicked)??);
        ensure!(
            messages > MIN_MESSAGES && datagrams > MIN_DATAGRAMS,
            "the attack was too weak: {messages} messages, {datagrams} packets"
        );
        Ok((messages, datagrams))
    }
}

/// Checks that connections, addresses and DNS names are as before the attack.
fn check_recovery(members: &[&Host], containers: &[(Container, Ipv4Addr)]) -> Result<()> {
    for host in members {
        host.wait_connections(members.len() - 1, "established fastdp")?;
        wait_for("the DNS name of a container", LIMIT, || {
            let found = host.weave(&["dns-lookup", "web"])?.stdout;
            let own = containers.first().map(|(_, address)| address.to_string());
            Ok((Some(found.trim()) == own.as_deref()).then_some(()))
        })?;
    }

    let mut addresses: Vec<Ipv4Addr> = containers.iter().map(|(_, address)| *address).collect();
    for host in members {
        let (container, address) = host.attached("later")?;
        ensure!(
            !addresses.contains(&address),
            "{address} was allocated twice"
        );
        for known in &addresses {
            container.wait_ping(*known)?;
        }
        addresses.push(address);
    }

    Ok(())
}

/// Returns whether an attack continues: until `end`, and on a busy machine until it has sent
/// enough.
fn goes_on(end: Instant, has_sent_enough: bool) -> bool {
    Instant::now() < if has_sent_enough { end } else { end + LIMIT }
}

fn name(number: u64) -> Result<PeerName> {
    PeerName::from_u64(number).context("the peer name is invalid")
}

/// Connects as forged peers and sends forged messages. Returns the number of messages.
async fn send_forged_messages(
    seed: u64,
    victims: &[(Ipv4Addr, PeerName)],
    attacker_addresses: &[Ipv4Addr],
    end: Instant,
) -> Result<u64> {
    let mut random = Random::new(seed);
    let mut silent = Vec::new();
    let mut sent = 0;

    while goes_on(end, sent > MIN_MESSAGES) {
        let (victim, _) = victims[random.below(victims.len() as u64) as usize];
        let from = attacker_addresses[random.below(attacker_addresses.len() as u64) as usize];
        let to = SocketAddr::from((victim, PORT));

        // These connections send a part of the handshake and then nothing.
        for _ in 0..SILENT_CONNECTIONS {
            if let Ok(stream) = transport::dial(to, Some(IpAddr::V4(from))).await {
                let _refused = stream.try_write(&HEADER[..5]);
                silent.push(stream);
            }
        }
        let most = SILENT_CONNECTIONS * attacker_addresses.len();
        silent.drain(..silent.len().saturating_sub(most));

        let features = PeerFeatures {
            name: name(0x0200_0000_0000 + random.below(1 << 16) + 1)?,
            nickname: "evil\u{1b}[31m\r\nline".to_owned(),
            uid: random.below(1 << 30) + 1,
            conn_id: random.below(1 << 30),
            short_id: ShortId::new(random.below(4096)),
            trusted: false,
            overlays: Some(vec!["fastdp".to_owned(), "sleeve".to_owned()]),
            extra: [("MTU".to_owned(), "576".to_owned())].into(),
        };

        let Ok(stream) = transport::dial(to, Some(IpAddr::V4(from))).await else {
            continue;
        };
        let limit = Duration::from_secs(3);
        let handshake = tokio::time::timeout(
            limit,
            transport::perform_handshake(stream, &features, None, transport::Direction::Outbound),
        )
        .await;
        let Ok(Ok((mut connected, _))) = handshake else {
            continue;
        };

        // Received messages are modified at random and sent back.
        let until = Instant::now() + Duration::from_millis(300);
        let mut messages = vec![forged_topology(&features, victims, &mut random)];
        while let Ok(Ok(message)) = tokio::time::timeout(
            until.saturating_duration_since(Instant::now()),
            connected.reader.next(),
        )
        .await
        {
            messages.extend(forged_address_ring(&message, features.name));
            let mut bytes = message.encode();
            for _ in 0..random.below(4) {
                let at = random.below(bytes.len() as u64) as usize;
                bytes[at] = random.below(256) as u8;
            }
            messages.push(bytes);
        }

        for body in messages {
            if connected.writer.send(&body).await.is_err() {
                break;
            }
            sent += 1;
        }
    }

    Ok(sent)
}

/// Returns the handshake features of an unknown peer that offers only sleeve.
///
/// # Errors
/// If its peer name is invalid.
pub fn stranger_features() -> Result<PeerFeatures> {
    Ok(PeerFeatures {
        name: name(0x0200_0000_9999)?,
        nickname: "stranger".to_owned(),
        uid: 7,
        conn_id: 7,
        short_id: None,
        trusted: false,
        overlays: Some(vec!["sleeve".to_owned()]),
        extra: [].into(),
    })
}

/// Connects from `attacker` to `victim` as a new peer, sends records of network policy, and leaves.
///
/// # Errors
/// If the victim refuses the connection.
pub fn send_policy_records(attacker: &Host, victim: &Host, records: &[Value]) -> Result<()> {
    let features = stranger_features()?;
    let attack = async || {
        let stream = transport::dial((victim.address(), PORT).into(), None).await?;
        let mut twin =
            tokio::net::TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        let (mut connected, _) =
            transport::perform_handshake(stream, &features, None, transport::Direction::Outbound)
                .await?;
        for record in records {
            let message = gossip(
                "weave-policy",
                features.name,
                record.to_string().into_bytes(),
            );
            connected.writer.send(&message).await?;
        }
        connected
            .send_and_close(&MeshMessage::Heartbeat.encode())
            .await;

        // Closing with unread gossip would reset the connection, and lose what the victim has yet to read.
        tokio::time::timeout(
            crate::process::LIMIT,
            tokio::io::copy(&mut twin, &mut tokio::io::sink()),
        )
        .await??;
        Ok(())
    };

    netns::inside(attacker.netns(), || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(attack())
    })
}

/// Returns a topology message in which all real peers have the highest version and no connections.
/// The message also lists the attacker.
fn forged_topology(
    attacker: &PeerFeatures,
    victims: &[(Ipv4Addr, PeerName)],
    random: &mut Random,
) -> Vec<u8> {
    let record = |name, version, connections| PeerSummary {
        name,
        nickname: "poisoned\u{7}".to_owned(),
        uid: u64::MAX,
        version,
        short_id: ShortId::new(random.clone().below(4096)),
        connections,
        addresses: Vec::new(),
        full_mesh_limit: None,
        signature: None,
    };

    let links = victims.iter().map(|(address, name)| ConnectionSummary {
        name: *name,
        remote_addr: format!("{address}:{PORT}"),
        outbound: true,
        established: true,
        on_demand: false,
    });

    let mut records = vec![record(attacker.name, 1, links.collect())];
    records.extend(
        victims
            .iter()
            .map(|(_, name)| record(*name, u64::MAX, Vec::new())),
    );
    gossip("topology", attacker.name, encode_topology(&records))
}

/// Returns a copy of a received address ring in which the attacker owns all addresses, at the
/// highest version.
fn forged_address_ring(received: &MeshMessage, attacker: PeerName) -> Option<Vec<u8>> {
    let (MeshMessage::Gossip(envelope) | MeshMessage::Broadcast(envelope)) = received else {
        return None;
    };
    if envelope.channel != "IPallocation" {
        return None;
    }

    let mut state = IpamStateMessage::decode(&envelope.payload).ok()?;
    let ring = state.ring.as_mut()?;
    for entry in &mut ring.entries {
        entry.peer = attacker;
        entry.version = u32::MAX;
    }
    ring.peer = attacker;

    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs().cast_signed());
    Some(gossip("IPallocation", attacker, state.encode(now)))
}

fn gossip(channel: &str, source: PeerName, payload: Vec<u8>) -> Vec<u8> {
    let channel = channel.to_owned();
    MeshMessage::Gossip(GossipEnvelope {
        channel,
        source,
        payload,
    })
    .encode()
}

/// Sends random packets to the ports of both overlays. Returns the number of packets.
fn send_random_packets(seed: u64, victims: &[(Ipv4Addr, PeerName)], end: Instant) -> Result<u64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let mut random = Random::new(seed + 1);
    let mut sent = 0;

    while goes_on(end, sent > MIN_DATAGRAMS) {
        let (victim, _) = victims[random.below(victims.len() as u64) as usize];
        let port = if random.chance(50) {
            SLEEVE_PORT
        } else {
            VXLAN_PORT
        };
        let length = random.below(1400) as usize;
        let packet = random.bytes(length);
        sent += u64::from(socket.send_to(&packet, (victim, port)).is_ok());

        // The rate is limited, because the daemons need the same processor cores.
        if sent % 64 == 0 {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    Ok(sent)
}
