//! The recorded sample of the protocol between hosts (docs/reference/versions.md).

use std::fs;
use std::path::Path;

use data_encoding::BASE64;
use serde_json::{Value, json};
use weave_membership::roster::setting::Setting;
use weave_membership::roster::token::Token;
use weave_membership::roster::{Credentials, Hex, Purpose};
use weave_mesh::handshake::DIALECT;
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
