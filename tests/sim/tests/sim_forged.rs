//! A stranger forges records on every gossip channel, and leaves. The cluster must recover by
//! itself, and the operator must be able to change policies. Each new channel adds itself to
//! [`Host`] and to [`forgeries`]; that of multicast, which needs routes, is attacked in
//! `sim_multicast.rs`, and that of networks in `sim_networks.rs`.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use weave_ipam::allocator::{self, Allocator, Config};
use weave_ipam::message::IpamStateMessage;
use weave_ipam::mode::InitMode;
use weave_ipam::takeover_channel::{self, TakeoverChannel, TakeoverMessage};
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_mesh::core::MeshInput;
use weave_mesh::gossip::TOPOLOGY;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_mesh::records::{OriginStanding, highest_timestamp};
use weave_mesh::summary::encode_topology;
use weave_names::names::{self, Names};
use weave_policy::document::Document;
use weave_policy::gossip::{self as policy, PolicyChannel};
use weave_policy::records::{Endpoint, PolicyRecords};
use weave_sim::{Application, MeshWorld, Settings, name};

const MEMBERS: [usize; 3] = [0, 1, 2];
const STRANGER: usize = 3;
const DOMAIN: &str = "weave.local.";

/// Peer with all channels of the daemon.
struct Host {
    node: usize,
    ipam: Allocator,
    takeovers: TakeoverChannel,
    names: Names,
    policy: PolicyChannel,
}

impl Host {
    fn new(node: usize) -> Self {
        let range = "10.32.0.0/12".parse().unwrap();
        let config = Config {
            name: name(node),
            nickname: format!("host{node}"),
            uid: node as u64 + 1,
            allocation_range: range,
            default_subnet: range,
            mode: InitMode::Seed(MEMBERS.map(name).into()),
            disconnects_refused: false,
            seed: 1,
        };
        Self {
            node,
            ipam: Allocator::new(config, None),
            takeovers: TakeoverChannel::default(),
            names: Names::new(name(node), DOMAIN),
            policy: PolicyChannel::new(PolicyRecords::restore(name(node), 0, std::iter::empty())),
        }
    }
}

impl Channels for Host {
    fn names(&self) -> Vec<&'static str> {
        vec![
            allocator::CHANNEL,
            takeover_channel::CHANNEL,
            names::CHANNEL,
            policy::CHANNEL,
        ]
    }

    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        match name {
            _ if self.node == STRANGER => None,
            allocator::CHANNEL => Some(&mut self.ipam),
            takeover_channel::CHANNEL => Some(&mut self.takeovers),
            names::CHANNEL => Some(&mut self.names),
            policy::CHANNEL => Some(&mut self.policy),
            _ => None,
        }
    }
}

impl Application for Host {
    const CHANNEL: &'static str = policy::CHANNEL;
    const TICK_INTERVAL: Option<Duration> = Some(Duration::from_secs(1));

    /// Does for network policy what the daemon does.
    fn on_tick(&mut self, out: &mut dyn ChannelContext) {
        if self.node == STRANGER {
            return;
        }

        let records = &mut self.policy.records;
        let now = now_ms(out);
        for (_, message) in self.takeovers.take_received() {
            if let TakeoverMessage::Left { peer } = message {
                records.forget_host(now, peer).unwrap();
            }
        }

        records.review(|host| standing(out, host));
        records
            .set_endpoints(now, [(0, endpoint(self.node, "real", 1))].into_iter())
            .unwrap();
        records.set_directory(now, &[].into()).unwrap();
        self.policy.send_changes(out);
    }
}

fn now_ms(out: &dyn ChannelContext) -> u64 {
    out.unix_now().unsigned_abs() * 1000
}

fn standing(out: &dyn ChannelContext, host: weave_types::name::PeerName) -> OriginStanding {
    if out.is_known(host) {
        OriginStanding::Present
    } else {
        OriginStanding::Stranger
    }
}

fn endpoint(node: usize, name: &str, since: u64) -> Endpoint {
    Endpoint {
        since,
        addresses: vec![[10, 32, 0, node as u8].into()],
        ..Endpoint::of_pod("default", name, "")
    }
}

fn source(name: &str) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": {"podSelector": {}}})
}

fn document(name: &str) -> Document {
    weave_policy::yaml::parse("f", &source(name).to_string())
        .unwrap()
        .remove(0)
}

fn full_state(channel: &mut dyn Channel, out: &mut dyn ChannelContext) -> Vec<u8> {
    let state = channel.full_state(out).unwrap();
    channel.encode(out.unix_now(), &state)
}

/// Returns forged payloads, each with its channel.
fn forgeries(world: &mut MeshWorld<Host>) -> Vec<(&'static str, Vec<u8>)> {
    let mut all = vec![("unknown", vec![7; 1 << 20])];

    let mut summary = world.nodes[1].mesh.own().unwrap().clone();
    summary.nickname = "forged".to_owned();
    summary.version += 1 << 62;
    all.push((TOPOLOGY, encode_topology(&[summary])));

    let mut state =
        IpamStateMessage::decode(&world.act(0, |host, out| full_state(&mut host.ipam, out)))
            .unwrap();
    for entry in &mut state.ring.as_mut().unwrap().entries {
        entry.peer = name(STRANGER);
        entry.version += 1 << 30;
    }
    all.push((allocator::CHANNEL, state.encode(world.unix_time(0))));

    for victim in MEMBERS {
        all.push((
            takeover_channel::CHANNEL,
            TakeoverMessage::Left { peer: name(victim) }.encode(),
        ));
        let forged = world.act(STRANGER, |_, out| {
            let mut names = Names::new(name(victim), DOMAIN);
            names
                .register(out, "c", [10, 32, 0, 9].into(), "forged")
                .unwrap();
            full_state(&mut names, out)
        });
        all.push((names::CHANNEL, forged));
    }

    let now = world.unix_time(0).unsigned_abs() * 1000;
    let mut record = |origin: usize, version: u64, content: Value| {
        let line = json!({"origin": name(origin), "version": version, "content": content});
        all.push((policy::CHANNEL, line.to_string().into_bytes()));
    };
    let containers =
        |bucket: usize, endpoint| json!({"endpoints": {"bucket": bucket, "endpoints": [endpoint]}});
    let filed = |name, file| json!({"document": {"id": document(name).id, "file": file, "source": source(name)}});

    // Claims to an address in the name of its owner, of the stranger, and of a host that does not
    // exist.
    for (origin, version) in [(1, highest_timestamp(now)), (STRANGER, now), (9, now)] {
        record(
            origin,
            version,
            containers(0, endpoint(1, "forged", u64::MAX)),
        );
    }

    // A file that its host does not have, and versions of one document that would beat each other
    // in a circle.
    record(1, now, filed("unfiled", "f"));
    for (origin, version) in [
        (10, highest_timestamp(now)),
        (11, u64::MAX / 2 + now),
        (12, u64::MAX / 8 * 7),
    ] {
        record(origin, version, filed("circle", "f"));
    }

    // More than there is room for, in ever smaller pieces.
    let sizes = [2_000_000; 38]
        .into_iter()
        .chain([60_000; 40])
        .chain([1; 200]);
    for (number, size) in sizes.enumerate() {
        record(
            20 + number / 16,
            now,
            containers(number % 16, endpoint(9, &"x".repeat(size), 0)),
        );
    }

    all
}

/// Checks that all members have the real records of all members, and exactly these documents.
fn check(world: &mut MeshWorld<Host>, documents: &[&str]) -> Result<(), String> {
    for node in MEMBERS {
        let mesh = &world.nodes[node].mesh;
        let host = &world.nodes[node].app;
        let records = &host.policy.records;
        let standing = |host| {
            mesh.peer(host)
                .map_or(OriginStanding::Stranger, |_| OriginStanding::Present)
        };
        let endpoints = records.credible_endpoints(0, standing, |_| None, None, |_| true);
        let live = host.names.entries().filter(|(_, state)| state.is_live());
        let in_force = records
            .documents()
            .map(|published| published.document.id.name.as_str());

        let checks = [
            (TOPOLOGY, mesh.peers().all(|peer| peer.nickname != "forged")),
            (
                "ring",
                host.ipam.ring().owners() == BTreeSet::from(MEMBERS.map(name)),
            ),
            (
                "names",
                live.map(|(id, _)| id.hostname())
                    .eq(["real.weave.local."; 3]),
            ),
            (
                "containers",
                endpoints
                    .iter()
                    .map(|endpoint| &endpoint.workload.name)
                    .eq(["real"; 2]),
            ),
            ("documents", in_force.eq(documents.iter().copied())),
        ];

        if let Some((what, _)) = checks.iter().find(|(_, is_right)| !is_right) {
            return Err(format!("peer {node} has wrong {what}"));
        }
    }

    Ok(())
}

#[test]
fn every_channel_recovers_from_forged_records() {
    let settings = Settings {
        seed: 1,
        peers: 4,
        discovery: true,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world = MeshWorld::new(settings, Host::new);

    for node in MEMBERS {
        world.connect(node + 1, &[0]);
        world.act(node, |host, out| {
            host.ipam.prime(out, 0);
            host.names
                .register(out, "c", [10, 32, 0, node as u8].into(), "real")
                .unwrap();
        });
    }
    world.run(90);
    check(&mut world, &[]).unwrap();

    let all = forgeries(&mut world);
    let attacked: BTreeSet<&str> = all.iter().map(|(channel, _)| *channel).collect();
    assert!(
        world.nodes[0]
            .app
            .names()
            .iter()
            .all(|channel| attacked.contains(channel))
    );

    let conn = world.nodes[0].mesh.connection_to(name(STRANGER)).unwrap();
    for (channel, payload) in all {
        let envelope = GossipEnvelope {
            channel: channel.to_owned(),
            source: name(STRANGER),
            payload,
        };
        let message = match channel {
            takeover_channel::CHANNEL => MeshMessage::Broadcast(envelope),
            _ => MeshMessage::Gossip(envelope),
        };
        world.input(0, MeshInput::Received { conn, message });
    }
    assert!(check(&mut world, &[]).is_err(), "the attack had no effect");

    world.crash(STRANGER);
    world.run_until("the recovery", 300, |world| check(world, &["circle"]));

    world.act(2, |host, out| {
        host.policy
            .records
            .apply(now_ms(out), vec![document("new")])
            .unwrap();
        host.policy
            .records
            .delete(now_ms(out), vec![document("circle").id])
            .unwrap();
    });
    world.run_until("the operator's changes", 300, |world| {
        check(world, &["new"])
    });
}
