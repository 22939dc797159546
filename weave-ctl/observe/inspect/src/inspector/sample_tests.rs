//! Recorded sample of the questions that hosts ask each other, and of their answers
//! (tests/data/README.md). The sample of the API guards the parts that both share, such as the
//! verdict on a connection.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use weave_mesh::handshake::DIALECT;
use weave_testkit::sample::Sample;

use super::InspectorMessage;
use crate::history::tests::aggregate;
use crate::messages::{
    Container, Finding, Found, Host, InspectRequest, Link, Membership, Outcome, Probe, Test, Wanted,
};

#[test]
fn the_recorded_sample_of_queries_is_only_extended() {
    let mut sample = Sample::open(&format!("protocol-{}/queries", DIALECT.1));
    let address = IpAddr::from([10, 32, 0, 1]);
    let peer = "7a:00:00:00:00:01";
    let flow = aggregate("web", "db", 5432);
    let text = || "db".to_owned();

    sample.check_json(
        "query",
        &InspectorMessage::Question(1, InspectRequest::ClusterQuery(Wanted::flows(60))),
    );
    sample.check_json("answer", &InspectorMessage::Answer(1, "content".into()));

    let tests = [
        Test::Resolve(text()),
        Test::DryRunLookup(text()),
        Test::Route(address),
        Test::Send {
            to: address,
            port: flow.port,
        },
        Test::SendLarge(address),
        Test::Listeners(6),
        Test::OpenPath(peer.parse().unwrap()),
    ];
    sample.check_json(
        "probes",
        &tests.map(|test| InspectRequest::Probe(peer.to_owned(), Probe { address, test })),
    );

    let outcomes = [
        Outcome::Route {
            source: address,
            device: text(),
            gateway: Some(address),
            is_weave: true,
        },
        Outcome::Answered {
            micros: 1,
            bytes: 2,
        },
        Outcome::Refused,
        Outcome::Silence { bytes: 2 },
        Outcome::Unreachable(text()),
        Outcome::Listeners(vec![(address, 5432).into()]),
        Outcome::Resolved(vec![address]),
        Outcome::Found(Found {
            name: Some(text()),
            addresses: vec![address],
        }),
        Outcome::Opening,
        Outcome::Failed(text()),
    ];
    sample.check_json("outcomes", &outcomes);

    let container = Container {
        addresses: vec![address],
        networks: vec![Membership::default()],
        ..Container::default()
    };
    let host = Host {
        containers: vec![container],
        links: [(peer.to_owned(), Link::default())].into(),
        findings: vec![Finding::default()],
        aggregates: vec![flow],
        ..Host::default()
    };
    sample.check_json("host", &host);
}
