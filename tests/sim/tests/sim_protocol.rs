//! The recorded sample of the protocol between hosts (docs/reference/versions.md).

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use data_encoding::BASE64;
use serde_json::{Value, json};
use weave_membership::members::Members;
use weave_membership::roster::setting::ClusterSetting;
use weave_membership::roster::token::JoinToken;
use weave_membership::roster::{Credentials, Fingerprint, Hex, SignaturePurpose};
use weave_mesh::core::MeshInput;
use weave_mesh::handshake::DIALECT;
use weave_mesh::host_records;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_mesh::signing::SignedSubject;
use weave_networks::NetworkRequest;
use weave_node::{NodeOutput, Save};
use weave_sim::{ClientRequest, Daemon, Process as _, World, name};
use weave_types::network::{NetworkReference, NetworkSpec};

/// Returns a cluster in which only the admin runs, and host 1 has nothing but its key and the first
/// roster.
fn cluster() -> World<Daemon> {
    let mut world = World::with_members(1, 3, 0, 32);
    let credentials = world.nodes[1].saved_credentials().unwrap();
    world.crash(1);
    world.crash(2);
    world.erase(1);
    world.nodes[1].set_credentials(Credentials::clone(&credentials));
    world
}

fn token() -> JoinToken {
    JoinToken {
        cluster: Fingerprint::from_bytes([1; 16]),
        issuer: Fingerprint::from_bytes([2; 16]),
        secret: Hex([3; 16]),
        addresses: vec!["192.0.2.1:7000".to_owned()],
        settings: vec![ClusterSetting::Port(7000)],
    }
}

/// Records what the admin tells host 1.
fn record() -> Value {
    let mut world = cluster();
    let network = NetworkSpec {
        name: "shop".parse().unwrap(),
        subnet: None,
        internal: None,
        gateway: weave_types::network::GatewayChoice::NoneIfNew,
    };
    let address = world.start_container(0, "web");

    for request in [
        ClientRequest::Trust(json!({"revoke": {"host": "host2"}}).to_string()),
        ClientRequest::Trust(json!({"grant": {"host": "host1", "projects": ["shop"]}}).to_string()),
        ClientRequest::NameAddress("web".to_owned(), address),
        ClientRequest::Document("guard".to_owned(), Some(80)),
        ClientRequest::Network(NetworkRequest::Acquire(
            network,
            NetworkReference::User,
            Vec::new(),
        )),
    ] {
        world.send_request(0, request);
        world.run(20);
    }

    world.nodes[0].transcript = Some(vec![world.nodes[0].features().encode()]);
    world.launch(1, &[0]);
    world.run(10);

    let transcript = world.nodes[0].transcript.iter().flatten();
    let transcript: Vec<_> = transcript.map(|body| BASE64.encode(body)).collect();
    json!({"time": world.unix_time(0), "token": token().encode(), "transcript": transcript})
}

#[test]
fn the_recorded_sample_of_this_protocol_version_is_understood() {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../data/protocol-{}.json", DIALECT.1));
    if !path.exists() {
        assert!(
            std::env::var_os("RECORD_SAMPLES").is_some(),
            "see tests/data/README.md"
        );
        fs::write(&path, format!("{:#}\n", record())).unwrap();
    }

    let sample: Value = fs::read_to_string(path).unwrap().parse().unwrap();
    assert_eq!(sample["token"], token().encode());

    let transcript: Vec<_> = sample["transcript"]
        .as_array()
        .unwrap()
        .iter()
        .map(|body| BASE64.decode(body.as_str().unwrap().as_bytes()).unwrap())
        .collect();
    let (node, outputs) = cluster().replay(&transcript, sample["time"].as_u64().unwrap());

    assert!(node.mesh().peer(name(0)).unwrap().version > 0);
    let credentials = node.handshake_config().credentials.unwrap();
    assert_eq!(credentials.roster.evicted(), [name(2)].into());
    assert!(credentials.own().unwrap().grants.projects.contains("shop"));
    assert!(node.allocator().unwrap().ring().owners().contains(&name(1)));
    assert!(node.networks().named("shop").is_some());

    let saved: String = outputs
        .iter()
        .filter_map(|output| match output {
            NodeOutput::Save(Save::Updates(updates)) => Some(json!(updates).to_string()),
            _ => None,
        })
        .collect();
    for text in ["web.weave.local", "guard", "lasting"] {
        assert!(saved.contains(text), "{text} is not in {saved}");
    }
}

#[test]
fn an_unknown_field_voids_only_a_record_that_gives_rights() {
    let world = cluster();
    let admin = world.nodes[0].saved_credentials().unwrap();
    let key = world.nodes[1].saved_credentials().unwrap().key.public();
    let counts = |record: &Value| {
        let line = admin.key.sign(SignaturePurpose::Roster, record);
        admin.roster.with(std::iter::once(line.as_str())).is_some()
    };

    let host = json!({"name": name(1), "nickname": "host1"});
    let grant = |change| json!({"kind": "grant", "key": key, "serial": 1, "change": change});
    for (mut record, is_tolerated) in [
        (
            json!({"kind": "admit", "key": key, "host": host, "admin": true}),
            false,
        ),
        (grant(json!({"add": {"domains": ["example.com"]}})), false),
        (grant(json!({"remove": {"domains": ["example.com"]}})), true),
        (json!({"kind": "revoke", "key": key, "keeps": []}), true),
    ] {
        assert!(counts(&record), "{record}");
        record["until"] = json!(1);
        assert_eq!(counts(&record), is_tolerated, "{record}");
    }
}

/// Channels whose records hosts store and gossip.
const RECORD_CHANNELS: [&str; 5] = [
    weave_networks::CHANNEL,
    weave_node::multicast::CHANNEL,
    weave_policy::gossip::CHANNEL,
    weave_ipam::delegations::CHANNEL,
    weave_node::trust::CHANNEL,
];
/// Channels of messages to single hosts.
const MESSAGE_CHANNELS: [&str; 4] = [
    "weave-ask",
    "weave-paths",
    "weave-restore",
    "weave-takeover",
];

/// Adds a field of a later version to an object.
fn later(mut object: Value) -> Value {
    object["later"] = json!({"field": 1});
    object
}

/// Has host 1 receive a line from host 0, as gossip or as a unicast. Returns what host 1 sends
/// then.
fn reaction(world: &mut World<Daemon>, channel: &str, to: Option<usize>, line: &str) -> String {
    let envelope = GossipEnvelope {
        channel: channel.to_owned(),
        source: name(0),
        payload: line.into(),
    };
    let message = match to.map(name) {
        Some(to) => MeshMessage::Unicast {
            to,
            envelope,
            raw: None,
        },
        None => MeshMessage::Gossip(envelope),
    };

    world.nodes[1].transcript = Some(Vec::new());
    let conn = world.nodes[1].node().mesh().connection_to(name(0)).unwrap();
    world.input(1, MeshInput::Received { conn, message });
    world.run(5);

    let sent = world.nodes[1].transcript.take().unwrap().concat();
    String::from_utf8_lossy(&sent).into_owned()
}

#[test]
fn every_channel_is_tested_with_the_fields_of_later_versions() {
    let world = cluster();
    let counted = world.nodes[0].node().mesh().gossip_traffic();
    let mut channels: BTreeSet<_> = counted.map(|(channel, _)| channel).collect();
    // Weave Net's channels have fixed formats, and the last name counts unknown channels.
    channels
        .retain(|channel| !["topology", "IPallocation", "nameserver", "other"].contains(channel));
    let tested: BTreeSet<_> = RECORD_CHANNELS
        .into_iter()
        .chain(MESSAGE_CHANNELS)
        .collect();
    assert_eq!(channels, tested);
}

#[test]
fn every_channel_of_messages_tolerates_the_fields_of_later_versions() {
    let mut world = World::with_members(1, 3, 0, 32);
    world.run(30);
    let address = world.start_container(1, "web");
    let uid = world.nodes[0].node().mesh().own().unwrap().uid;

    for channel in MESSAGE_CHANNELS {
        let line = later(json!({})).to_string();
        assert!(
            reaction(&mut world, channel, Some(2), &line).contains(&line),
            "{channel} is not relayed"
        );

        let mut answer =
            |message: Value| reaction(&mut world, channel, Some(1), &message.to_string());
        let is_understood = match channel {
            // The node only carries these. weave-inspect reads them, and has the test.
            "weave-ask" => continue,
            "weave-paths" => [
                json!({"flight": later(json!({"attempt": Hex([1; 8]), "kind": "hello", "records": ""}))}),
                json!({"probe": later(json!(weave_paths::sleeve::Probe::default()))}),
                json!({"candidates": ["go", later(json!({"addresses": [], "nat": "none"}))]}),
            ]
            .into_iter()
            .all(|message| serde_json::from_value::<weave_paths::message::PathMessage>(message).is_ok()),
            "weave-restore" => {
                answer(later(json!({"kind": "ask", "uid": uid}))).contains(r#""kind":"answer""#)
            }
            "weave-takeover" => {
                let duplicate = json!({"addresses": [[Ipv4Addr::from(address), "other"]]});
                answer(json!({"InUse": later(duplicate)})).contains("InUse")
            }
            _ => panic!("add a case for {channel}"),
        };
        assert!(is_understood, "{channel}");
    }
}

#[test]
fn every_channel_of_json_records_relays_the_fields_of_later_versions() {
    let mut world = World::with_members(1, 4, 0, 32);
    world.run(30);
    let ours = world.nodes[0].saved_credentials().unwrap();
    let members = Members::new(ours.clone());
    let of_host = |subject, record| host_records::encode(&later(record), subject, Some(&members));
    let signed = |purpose, record| ours.key.sign(purpose, &later(record));
    let (peer, version) = (name(0), 1_u64 << 60);
    let range = world.nodes[0].node().allocator().unwrap().managed()[0].range();
    let revoked = world.nodes[3].saved_credentials().unwrap().key.public();

    let networks =
        json!({"peer": peer, "version": version, "nickname": "", "uses": [], "occupied": []});
    let multicast = json!({"peer": peer, "version": version, "uid": 1, "groups": []});
    let endpoints = json!({"endpoints": {"bucket": 0, "endpoints": [], "run": 1}});
    let policy = json!({"origin": peer, "version": version, "content": endpoints});
    let delegation = json!({"of": range, "kind": "delegation", "assignments": [[range.start + 9, 1, name(2), 7, null]]});
    let revocation = json!({"kind": "revoke", "key": revoked, "keeps": []});
    let lines: [String; RECORD_CHANNELS.len()] = [
        of_host(SignedSubject::Networks, networks),
        of_host(SignedSubject::Multicast, multicast),
        signed(SignaturePurpose::Policy, policy),
        signed(SignaturePurpose::Addresses, delegation),
        signed(SignaturePurpose::Roster, revocation),
    ];

    for (channel, line) in RECORD_CHANNELS.into_iter().zip(lines) {
        assert!(
            reaction(&mut world, channel, None, &line).contains(&line),
            "{channel}"
        );
    }
}
