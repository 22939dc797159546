//! The recorded sample of the protocol between hosts (docs/reference/versions.md).

use std::fs;
use std::path::Path;

use data_encoding::BASE64;
use serde_json::{Value, json};
use weave_membership::members::Members;
use weave_membership::roster::setting::Setting;
use weave_membership::roster::token::Token;
use weave_membership::roster::{Credentials, Hex, Purpose};
use weave_mesh::core::Input;
use weave_mesh::handshake::DIALECT;
use weave_mesh::host_records;
use weave_mesh::message::{Envelope, Message};
use weave_mesh::signing::Subject;
use weave_networks::Request;
use weave_node::{Output, Save};
use weave_sim::{ClientRequest, Daemon, Process as _, World, name};
use weave_types::network::{Holder, NetworkSpec};

/// Returns a cluster in which only the admin runs, and host 1 has nothing but its key and the first roster.
fn cluster() -> World<Daemon> {
    let mut world = World::with_members(1, (3, 0), 32);
    let credentials = world.nodes[1].saved_credentials().unwrap();
    world.crash(1);
    world.crash(2);
    world.erase(1);
    world.nodes[1].set_credentials(Credentials::clone(&credentials));
    world
}

fn token() -> Token {
    Token {
        cluster: Hex([1; 16]),
        issuer: Hex([2; 16]),
        secret: Hex([3; 16]),
        addresses: vec!["192.0.2.1:7000".to_owned()],
        settings: vec![Setting::Port(7000)],
    }
}

/// Records what the admin tells host 1.
fn record() -> Value {
    let mut world = cluster();
    let network = NetworkSpec {
        name: "shop".parse().unwrap(),
        subnet: None,
        internal: None,
    };
    let address = world.start_container(0, "web");
    for request in [
        ClientRequest::Trust(json!({"revoke": {"host": "host2"}}).to_string()),
        ClientRequest::Trust(json!({"grant": {"host": "host1", "projects": ["shop"]}}).to_string()),
        ClientRequest::NameAddress("web".to_owned(), address),
        ClientRequest::Document("guard".to_owned(), Some(80)),
        ClientRequest::Network(Request::Hold(network, Holder::User, Vec::new())),
    ] {
        world.send_request(0, request);
        world.run(20);
    }
    world.nodes[0].transcript = Some(vec![world.nodes[0].features().encode()]);
    world.launch(1, &[0]);
    world.run(10);
    let transcript = world.nodes[0].transcript.iter().flatten();
    let transcript = Vec::from_iter(transcript.map(|body| BASE64.encode(body)));
    json!({"time": world.unix_time(0), "token": token().encode(), "transcript": transcript})
}

#[test]
fn the_recorded_sample_of_this_protocol_version_is_understood() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../data/protocol-{}.json", DIALECT.1));
    if !path.exists() {
        assert!(
            std::env::var_os("RECORD_SAMPLES").is_some(),
            "see tests/data/README.md"
        );
        fs::write(&path, format!("{:#}\n", record())).unwrap();
    }
    let sample: Value = fs::read_to_string(path).unwrap().parse().unwrap();
    assert_eq!(sample["token"], token().encode());
    let transcript = sample["transcript"].as_array().unwrap().iter();
    let transcript =
        Vec::from_iter(transcript.map(|body| BASE64.decode(body.as_str().unwrap().as_bytes()).unwrap()));
    let (node, outputs) = cluster().replay(&transcript, sample["time"].as_u64().unwrap());

    assert!(node.mesh().peer(name(0)).unwrap().version > 0);
    let credentials = node.handshake_config().credentials.unwrap();
    assert_eq!(credentials.roster.evicted(), [name(2)].into());
    assert!(credentials.own().unwrap().grants.projects.contains("shop"));
    assert!(node.allocator().unwrap().ring().owners().contains(&name(1)));
    assert!(node.networks().named("shop").is_some());
    let saved = String::from_iter(outputs.iter().filter_map(|output| match output {
        Output::Save(Save::Updates(updates)) => Some(json!(updates).to_string()),
        _ => None,
    }));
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
        let line = admin.key.sign(Purpose::Roster, record);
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

#[test]
fn every_channel_of_json_records_relays_the_fields_of_later_versions() {
    let mut world = World::with_members(1, (4, 0), 32);
    world.run(30);
    let ours = world.nodes[0].saved_credentials().unwrap();
    let members = Members::new(ours.clone());
    let later = |mut record: Value| {
        record["later"] = json!({"field": 1});
        record
    };
    let of_host = |subject, record| host_records::encode(&later(record), subject, Some(&members));
    let signed = |purpose, record| ours.key.sign(purpose, &later(record));
    let (peer, version) = (name(0), 1_u64 << 60);
    let range = world.nodes[0].node().allocator().unwrap().managed()[0].range();
    let revoked = world.nodes[3].saved_credentials().unwrap().key.public();

    let networks = json!({"peer": peer, "version": version, "nickname": "", "uses": [], "occupied": []});
    let multicast = json!({"peer": peer, "version": version, "uid": 1, "groups": []});
    let endpoints = json!({"endpoints": {"bucket": 0, "endpoints": [], "run": 1}});
    let policy = json!({"origin": peer, "version": version, "content": endpoints});
    let delegation =
        json!({"of": range, "kind": "delegation", "assignments": [[range.start + 9, 1, name(2), 7, null]]});
    let revocation = json!({"kind": "revoke", "key": revoked, "keeps": []});
    for (channel, line) in [
        (weave_networks::CHANNEL, of_host(Subject::Networks, networks)),
        (
            weave_node::multicast::CHANNEL,
            of_host(Subject::Multicast, multicast),
        ),
        (weave_policy::gossip::CHANNEL, signed(Purpose::Policy, policy)),
        (
            weave_ipam::delegations::CHANNEL,
            signed(Purpose::Addresses, delegation),
        ),
        (weave_node::trust::CHANNEL, signed(Purpose::Roster, revocation)),
    ] {
        world.nodes[1].transcript = Some(Vec::new());
        let message = Message::Gossip(Envelope {
            channel: channel.to_owned(),
            source: peer,
            payload: line.clone().into_bytes(),
        });
        let conn = world.nodes[1].node().mesh().connection_to(peer).unwrap();
        world.input(1, Input::Received { conn, message });
        world.run(5);
        let mut sent = world.nodes[1].transcript.iter().flatten();
        assert!(
            sent.any(|body| String::from_utf8_lossy(body).contains(&line)),
            "{channel}"
        );
    }
}
