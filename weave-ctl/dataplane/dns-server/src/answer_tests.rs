//! Tests of the answers to DNS queries, without sockets. Another implementation (hickory) parses
//! the responses.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use weave_types::name::PeerName;

use super::answer::{
    ClientAccess, LocalDomain, QueryClient, QueryVerdict, ResponseBuilder, put_servfail,
};
use super::cache::put_answer;
use crate::shadowing::OutsideNames;
use crate::wire::Transport;
use weave_names::containers::{Container, DnsClient, NetworkMembership};
use weave_names::entry::{EntryTags, NameScope};
use weave_names::gaps::{ExpectedNames, ZoneGaps};
use weave_names::zone::{Zone, ZoneAnswer};

const UDP: QueryClient = QueryClient {
    transport: Transport::Udp,
    subnet: None,
    access: ClientAccess::Full,
    querier: DnsClient::Address(IpAddr::V4(Ipv4Addr::new(10, 32, 0, 99))),
};

fn answer_with(addr: [u8; 4]) -> ZoneAnswer {
    ZoneAnswer {
        addr: Some(addr.into()),
        ipv6: None,
        origin: PeerName::from_u64(1).unwrap(),
        scope: NameScope::Plain,
        local: false,
        reachable: true,
        tags: EntryTags::default(),
    }
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(0x1234, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn builder(seed: u64) -> ResponseBuilder<StdRng> {
    ResponseBuilder::new(
        LocalDomain::new("Weave.local", 1).unwrap(),
        StdRng::seed_from_u64(seed),
    )
}

fn zone() -> Zone {
    let mut zone = Zone::default();
    zone.set("seven.weave.local.", vec![answer_with([10, 32, 0, 7])]);
    zone.set("a.sub.weave.local.", vec![answer_with([10, 32, 0, 8])]);
    zone.set_reverse(
        [10, 32, 0, 7].into(),
        Some(("Seven.weave.local.", NameScope::Plain, EntryTags::default())),
    );
    let many = (0..50).map(|i| answer_with([10, 32, 1, i])).collect();
    zone.set("many.weave.local.", many);
    zone
}

/// Returns the response as parsed by hickory.
fn respond_to(request: &Message, client: QueryClient) -> (QueryVerdict, Message) {
    let mut out = Vec::new();
    let request = request.to_vec().unwrap();
    let verdict = builder(1).answer(
        &request,
        &zone(),
        &OutsideNames::default(),
        client,
        &mut out,
    );
    (verdict, Message::from_vec(&out).unwrap())
}

fn addresses(message: &Message) -> Vec<Ipv4Addr> {
    message
        .answers
        .iter()
        .map(|record| match &record.data {
            RData::A(a) => a.0,
            other => panic!("{other:?}"),
        })
        .collect()
}

#[test]
fn ipv6_addresses_of_names() {
    let mut zone = zone();
    let both = ZoneAnswer {
        ipv6: Some("fd77::7".parse().unwrap()),
        ..answer_with([10, 32, 0, 7])
    };
    let given = ZoneAnswer {
        addr: None,
        ipv6: Some("fd00:1::5".parse().unwrap()),
        ..answer_with([0; 4])
    };
    zone.set("both.weave.local.", vec![given.clone(), both]);
    zone.set("six.weave.local.", vec![given]);
    zone.set_reverse(
        "fd00:1::5".parse().unwrap(),
        Some(("Six.weave.local.", NameScope::Plain, EntryTags::default())),
    );

    let mut out = Vec::new();
    let mut resolve = |name: &str, kind| {
        let request = query(name, kind).to_vec().unwrap();
        let verdict = builder(1).answer(&request, &zone, &OutsideNames::default(), UDP, &mut out);
        if verdict == QueryVerdict::Forward {
            return None;
        }
        let message = Message::from_vec(&out).unwrap();
        let mut found: Vec<String> = message
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect();
        found.sort();
        Some((message.metadata.response_code, found.join(" ")))
    };

    use RecordType as T;
    use ResponseCode as R;
    let reverse = |digits: &str| format!("{digits}{}1.0.0.0.0.0.d.f.ip6.arpa.", "0.".repeat(20));

    for (name, kind, expected) in [
        ("both.weave.local.", T::A, Some((R::NoError, "10.32.0.7"))),
        (
            "both.weave.local.",
            T::AAAA,
            Some((R::NoError, "fd00:1::5 fd77::7")),
        ),
        ("six.weave.local.", T::A, Some((R::NoError, ""))),
        ("six.weave.local.", T::AAAA, Some((R::NoError, "fd00:1::5"))),
        ("seven.weave.local.", T::AAAA, Some((R::NoError, ""))),
        ("nobody.weave.local.", T::AAAA, Some((R::NXDomain, ""))),
        (
            &reverse("5.0.0.0."),
            T::PTR,
            Some((R::NoError, "Six.weave.local.")),
        ),
        (&reverse("6.0.0.0."), T::PTR, None),
        (&reverse("5.0.0."), T::PTR, None),
        ("ip6.arpa.", T::PTR, None),
    ] {
        let expected = expected.map(|(code, text)| (code, text.to_owned()));
        assert_eq!(resolve(name, kind), expected, "{name} {kind}");
    }
}

/// Inside a container, Docker's server knows names of any form.
#[test]
fn unknown_names_are_forwarded_beside_docker() {
    let local = LocalDomain::new("Weave.local", 1).unwrap().beside_docker();
    let mut builder = ResponseBuilder::new(local, StdRng::seed_from_u64(1));
    let longest = ["a"; 125].join(".");

    for (name, verdict) in [
        ("seven.", QueryVerdict::Local),
        ("A.Sub.", QueryVerdict::Local),
        ("seven.weave.local.", QueryVerdict::Local),
        ("eight.weave.local.", QueryVerdict::Missing),
        ("eight.", QueryVerdict::Forward),
        ("sub.", QueryVerdict::Forward),
        ("example.com.", QueryVerdict::Forward),
        (".", QueryVerdict::Forward),
        (&longest, QueryVerdict::Forward),
        ("7.0.32.10.in-addr.arpa.", QueryVerdict::Local),
    ] {
        let request = query(name, RecordType::A).to_vec().unwrap();
        let found = builder.answer(
            &request,
            &zone(),
            &OutsideNames::default(),
            UDP,
            &mut Vec::new(),
        );
        assert_eq!(found, verdict, "{name}");
    }
}

/// Parses an entry of the form `SCOPE LAST_BYTE`, in the notation of the test below.
fn scoped_answer(entry: &str) -> ZoneAnswer {
    let (scope, last) = entry.split_once(' ').unwrap();

    ZoneAnswer {
        scope: if scope == "old" {
            NameScope::WeaveNet
        } else {
            NameScope::of(scope.trim_end_matches('!'))
        },
        local: scope.ends_with('!'),
        ..answer_with([10, 32, 0, last.parse().unwrap()])
    }
}

/// Returns a container of a project, with a name and an address on one Docker network.
fn member(project: &str, network: &str, name: &str, last: u8) -> Container {
    Container {
        scope: NameScope::of(project),
        networks: vec![NetworkMembership {
            network: network.to_owned(),
            names: vec![name.to_owned()],
            addresses: vec![[172, 18, 0, last].into()],
            ..NetworkMembership::default()
        }],
        ..Container::default()
    }
}

/// The last byte of an address is its number here. `old` stands for Weave Net, and `!` for a
/// container of this host.
#[test]
fn each_querier_gets_the_names_of_one_scope() {
    let mut zone = Zone::default();
    for (name, entries) in [
        ("db", "shop 1, shop 2, blog! 3"),
        ("db.shop", "shop 1, shop 2, evil 4"),
        ("db.blog", "blog 3"),
        ("gone.shop", "evil 4"),
        ("web", "shop! 5"),
        ("api", "shop 6, default 7, blog 8"),
        ("half", "shop 9, blog 10, old 11"),
        ("half.shop", "shop 9"),
        ("both", "default 12, old 13"),
        ("www.example.com", "evil! 14"),
        ("cache", "blog! 15"),
    ] {
        zone.set(
            &format!("{name}.weave.local."),
            entries.split(", ").map(scoped_answer).collect(),
        );
    }

    for (number, project) in (100..).zip(["shop", "blog", "wiki", "evil", "default"]) {
        zone.containers
            .set(project, Some(member(project, project, "client", number)));
    }
    zone.containers
        .set("private", Some(member("shop", "shop", "Cache", 99)));

    let local = LocalDomain::new("weave.local", 1).unwrap().beside_docker();
    let mut builder = ResponseBuilder::new(local, StdRng::seed_from_u64(1));
    let mut ask = |zone: &Zone, querier: &str, name: &str| {
        let querier = if querier == "?" {
            DnsClient::Unknown
        } else {
            DnsClient::container(querier)
        };
        let request = query(&format!("{name}."), RecordType::A).to_vec().unwrap();
        let mut out = Vec::new();
        match builder.answer(
            &request,
            zone,
            &OutsideNames::default(),
            QueryClient { querier, ..UDP },
            &mut out,
        ) {
            QueryVerdict::Forward if builder.bypasses_docker => "the Internet".to_owned(),
            QueryVerdict::Delay => "later".to_owned(),
            QueryVerdict::Forward => "Docker".to_owned(),
            _ => {
                let found = addresses(&Message::from_vec(&out).unwrap());
                let found: BTreeSet<_> = found.iter().map(|ip| ip.octets()[3]).collect();
                found
                    .iter()
                    .map(u8::to_string)
                    .collect::<Vec<_>>()
                    .join(" ")
            }
        }
    };

    for (querier, name, expected) in [
        ("shop", "db", "1 2"),
        ("blog", "DB.weave.local", "3"),
        ("wiki", "db", ""),
        ("default", "db", ""),
        ("wiki", "web", ""),
        ("wiki", "web.weave", "the Internet"),
        ("shop", "web.weave", "5"),
        ("wiki", "api", "7"),
        ("blog", "api", "8"),
        ("?", "api", "later"),
        ("?", "web", "later"),
        ("blog", "db.Shop.weave.local", "1 2"),
        ("evil", "db.shop.weave.local", "1 2"),
        ("wiki", "gone.shop.weave.local", ""),
        ("shop", "db.shop", "Docker"),
        ("wiki", "db.blog", "Docker"),
        ("wiki", "www.example.com", "the Internet"),
        ("evil", "www.example.com", "14"),
        ("shop", "half", "9 11"),
        ("wiki", "half", "11"),
        ("shop", "half.shop.weave.local", "9 11"),
        ("blog", "half.shop.weave.local", "9"),
        ("shop", "both", "12 13"),
        ("shop", "cache", "99"),
        ("shop", "cache.weave.local", ""),
        ("wiki", "cache", ""),
    ] {
        assert_eq!(
            ask(&zone, querier, name),
            expected,
            "{querier} asks for {name}"
        );
    }

    zone.containers.set("private", None);
    assert_eq!(
        ask(&zone, "shop", "cache"),
        "",
        "a private name stays private"
    );
}

#[test]
fn names_and_types() {
    use RecordType as T;
    use ResponseCode as R;
    for (name, kind, verdict, code, count) in [
        (
            "seven.weave.local.",
            T::A,
            QueryVerdict::Local,
            R::NoError,
            1,
        ),
        (
            "sEVEN.WEAVE.locaL.",
            T::A,
            QueryVerdict::Local,
            R::NoError,
            1,
        ),
        ("seven.", T::A, QueryVerdict::Local, R::NoError, 1),
        (
            "a.sub.weave.local.",
            T::A,
            QueryVerdict::Local,
            R::NoError,
            1,
        ),
        (
            "seven.weave.local.",
            T::AAAA,
            QueryVerdict::Local,
            R::NoError,
            0,
        ),
        (
            "seven.weave.local.",
            T::SRV,
            QueryVerdict::Local,
            R::NoError,
            0,
        ),
        (
            "seven.weave.local.",
            T::MX,
            QueryVerdict::Local,
            R::NoError,
            0,
        ),
        (
            "seven.weave.local.",
            T::ANY,
            QueryVerdict::Local,
            R::NoError,
            0,
        ),
        (
            "eight.weave.local.",
            T::A,
            QueryVerdict::Missing,
            R::NXDomain,
            0,
        ),
        (
            "eight.weave.local.",
            T::AAAA,
            QueryVerdict::Missing,
            R::NXDomain,
            0,
        ),
        ("sub.weave.local.", T::A, QueryVerdict::Local, R::NoError, 0),
        ("weave.local.", T::A, QueryVerdict::Local, R::NoError, 0),
        ("eight.", T::A, QueryVerdict::Missing, R::NXDomain, 0),
        (
            "7.0.32.10.in-addr.arpa.",
            T::PTR,
            QueryVerdict::Reverse,
            R::NoError,
            1,
        ),
        (
            "7.0.32.10.IN-ADDR.ARPA.",
            T::PTR,
            QueryVerdict::Reverse,
            R::NoError,
            1,
        ),
        (
            "7.0.32.10.in-addr.arpa.",
            T::A,
            QueryVerdict::Local,
            R::NoError,
            0,
        ),
    ] {
        let asked = query(name, kind);
        let (got, message) = respond_to(&asked, UDP);

        let context = format!("{name} {kind}");
        assert_eq!(
            (got, message.metadata.response_code),
            (verdict, code),
            "{context}"
        );
        assert_eq!(message.answers.len(), count, "{context}");

        let meta = message.metadata;
        assert_eq!(
            (meta.id, meta.message_type),
            (0x1234, MessageType::Response),
            "{context}"
        );
        assert!(
            meta.recursion_desired && meta.recursion_available && !meta.truncation,
            "{context}"
        );
        assert_eq!(meta.authoritative, code == R::NoError, "{context}");
        assert_eq!(
            message.queries[0].name.to_ascii(),
            asked.queries[0].name.to_ascii(),
            "letter case is preserved: {context}"
        );

        for record in &message.answers {
            assert_eq!(
                (record.name.to_ascii(), record.ttl),
                (asked.queries[0].name.to_ascii(), 1)
            );
        }
        assert!(
            message.edns.is_none()
                && message.additionals.is_empty()
                && message.authorities.is_empty()
        );
    }
}

#[test]
fn a_reverse_answer_has_the_name_as_registered() {
    let (_, message) = respond_to(&query("7.0.32.10.in-addr.arpa.", RecordType::PTR), UDP);
    let RData::PTR(name) = &message.answers[0].data else {
        panic!("{:?}", message.answers)
    };
    assert_eq!(name.0.to_ascii(), "Seven.weave.local.");
}

#[test]
fn every_response_to_a_query_with_edns_has_an_opt_record() {
    for name in [
        "seven.weave.local.",
        "eight.weave.local.",
        "7.0.32.10.in-addr.arpa.",
    ] {
        for (version, is_known) in [(0, true), (1, false)] {
            let mut asked = query(name, RecordType::PTR);
            let mut edns = Edns::new();
            edns.set_version(version).set_dnssec_ok(true);
            asked.set_edns(edns);

            let mut failure = Vec::new();
            put_servfail(&asked.to_vec().unwrap(), &mut failure);
            assert!(Message::from_vec(&failure).unwrap().edns.is_some());

            let (_, message) = respond_to(&asked, UDP);
            let opt = message.edns.as_ref().unwrap();
            assert_eq!((opt.version(), opt.flags().dnssec_ok), (0, true), "{name}");
            assert_eq!(
                u16::from(message.metadata.response_code) != 16,
                is_known,
                "{name}"
            );
        }
    }
}

#[test]
fn other_names_are_forwarded() {
    for (name, kind) in [
        ("example.com.", RecordType::A),
        ("notweave.local.", RecordType::A),
        ("weave.local.example.com.", RecordType::A),
        (".", RecordType::NS),
        ("9.0.32.10.in-addr.arpa.", RecordType::PTR),
        ("9.0.32.10.in-addr.arpa.", RecordType::TXT),
        ("32.10.in-addr.arpa.", RecordType::SOA),
        ("07.0.32.10.in-addr.arpa.", RecordType::PTR),
        ("256.0.32.10.in-addr.arpa.", RecordType::PTR),
        ("1.7.0.32.10.in-addr.arpa.", RecordType::PTR),
        ("b._dns-sd._udp.0.2.0.192.in-addr.arpa.", RecordType::PTR),
    ] {
        let mut out = vec![1];
        let request = query(name, kind).to_vec().unwrap();
        let verdict = builder(1).answer(&request, &zone(), &OutsideNames::default(), UDP, &mut out);
        assert_eq!((verdict, out.len()), (QueryVerdict::Forward, 0), "{name}");
    }

    // The bytes of the domain start inside a label here.
    let mut request = query("a.x.", RecordType::A).to_vec().unwrap();
    request.splice(12..17, *b"\x01a\x07x\x05weave\x05local\0");
    assert_eq!(
        builder(1).answer(
            &request,
            &zone(),
            &OutsideNames::default(),
            UDP,
            &mut Vec::new()
        ),
        QueryVerdict::Forward
    );
}

#[test]
fn responses_fit_the_clients_limit() {
    let all: BTreeSet<Ipv4Addr> = (0..50).map(|i| [10, 32, 1, i].into()).collect();
    for (size, transport, limit) in [
        (None, Transport::Udp, 512),
        (Some(100), Transport::Udp, 512),
        (Some(700), Transport::Udp, 700),
        (Some(4096), Transport::Udp, 4096),
        (Some(65535), Transport::Udp, 4096),
        (None, Transport::Tcp, 65535),
    ] {
        let mut asked = query("many.weave.local.", RecordType::A);
        if let Some(size) = size {
            let mut edns = Edns::new();
            edns.set_max_payload(size);
            // hickory raises sizes below 512, so the size is written into the encoded query below.
            asked.set_edns(edns);
        }

        let mut bytes = asked.to_vec().unwrap();
        if let (Some(size), Some(place)) = (size, bytes.len().checked_sub(8)) {
            bytes[place..place + 2].copy_from_slice(&u16::to_be_bytes(size));
        }

        let mut out = Vec::new();
        builder(2).answer(
            &bytes,
            &zone(),
            &OutsideNames::default(),
            QueryClient { transport, ..UDP },
            &mut out,
        );
        let message = Message::from_vec(&out).unwrap();

        let whole = 12 + 22 + 50 * 16 + size.map_or(0, |_| 11);
        assert!(out.len() <= limit, "{size:?} {transport:?}");
        assert_eq!(
            message.metadata.truncation,
            whole > limit,
            "{size:?} {transport:?}"
        );
        assert!(
            out.len() + 16 > limit.min(whole),
            "as many as fit: {size:?} {transport:?}"
        );

        let got: BTreeSet<_> = addresses(&message).into_iter().collect();
        assert_eq!(got.len(), message.answers.len());
        assert!(got.is_subset(&all) && (message.metadata.truncation || got == all));
    }
}

#[test]
fn local_addresses_come_first_in_random_order() {
    let mut zone = Zone::default();
    let all: Vec<ZoneAnswer> = (0..6)
        .map(|i| ZoneAnswer {
            local: i < 2,
            ..answer_with([10, 32, 0, i])
        })
        .collect();
    zone.set("x.weave.local.", all.clone());

    let request = query("x.weave.local.", RecordType::A).to_vec().unwrap();
    let mut builder = builder(3);
    let mut out = Vec::new();
    let mut resolve = |zone: &Zone, client| {
        builder.answer(&request, zone, &OutsideNames::default(), client, &mut out);
        let octets = addresses(&Message::from_vec(&out).unwrap())
            .into_iter()
            .map(|a| a.octets()[3]);
        octets.collect::<Vec<u8>>()
    };

    let mut firsts = BTreeSet::new();
    let mut thirds = BTreeSet::new();
    for _ in 0..200 {
        let got = resolve(&zone, UDP);
        assert_eq!(got.len(), 6);
        firsts.insert(got[0]);
        thirds.insert(got[2]);
    }
    assert_eq!((firsts, thirds), ([0, 1].into(), [2, 3, 4, 5].into()));

    let tags = EntryTags::of("#ns=#net=back,10.32.0.0/22").unwrap();
    let on_network = |answer: &ZoneAnswer| ZoneAnswer {
        tags: tags.clone(),
        ..answer.clone()
    };
    let mut named = Zone::default();
    let address = [10, 32, 0, 9].into();
    named.set("x.weave.local.", all.iter().map(on_network).collect());
    named.set_reverse(
        address,
        Some(("client.weave.local.", NameScope::Plain, tags)),
    );

    let querier = DnsClient::Address(address);
    let firsts: BTreeSet<_> = (0..200)
        .map(|_| resolve(&named, QueryClient { querier, ..UDP })[0])
        .collect();
    assert_eq!(
        firsts.len(),
        6,
        "no replica is preferred on a named network"
    );

    let near = QueryClient {
        subnet: Some("10.32.0.5/31".parse().unwrap()),
        ..UDP
    };
    let got = resolve(&zone, near);
    assert_eq!(BTreeSet::from([got[0], got[1]]), [4, 5].into(), "{got:?}");

    let gone = |reachable: fn(u8) -> bool| {
        let set = |a: &ZoneAnswer| ZoneAnswer {
            reachable: reachable(a.addr.unwrap().octets()[3]),
            ..a.clone()
        };
        all.iter().map(set).collect()
    };
    zone.set("x.weave.local.", gone(|last| last == 3));
    assert_eq!(
        resolve(&zone, UDP),
        [3],
        "unreachable addresses are left out"
    );
    zone.set("x.weave.local.", gone(|_| false));
    assert_eq!(
        resolve(&zone, UDP).len(),
        6,
        "unreachable addresses are returned if there are no others"
    );
}

/// Returns the verdict on a query over UDP, and the response, both without parsing them.
fn answer_bytes(request: &[u8]) -> (QueryVerdict, Vec<u8>) {
    let mut out = Vec::new();
    let verdict = builder(1).answer(request, &zone(), &OutsideNames::default(), UDP, &mut out);

    (verdict, out)
}

#[test]
fn malformed_queries() {
    let good = query("seven.weave.local.", RecordType::A).to_vec().unwrap();
    let with = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut request = good.clone();
        change(&mut request);
        answer_bytes(&request)
    };

    assert_eq!(
        with(&|r| r[2] |= 0x80),
        (QueryVerdict::Ignore, vec![]),
        "a response"
    );
    assert_eq!(answer_bytes(&good[..11]), (QueryVerdict::Ignore, vec![]));

    for (request, what) in [
        (with(&|r| r[5] = 0), "no question"),
        (with(&|r| r[11] = 1), "a record that is missing"),
        (with(&|r| r[12] = 0xc0), "a compressed question"),
        (answer_bytes(&good[..good.len() - 1]), "cut off"),
    ] {
        let (verdict, out) = request;
        assert_eq!(
            (verdict, out.len()),
            (QueryVerdict::Malformed, 12),
            "{what}"
        );
        let message = Message::from_vec(&out).unwrap();
        assert_eq!(
            message.metadata.response_code,
            ResponseCode::FormErr,
            "{what}"
        );
    }

    let two = with(&|r| {
        let question = r[12..].to_vec();
        r.extend(question);
        r[5] = 2;
    });
    assert_eq!((two.0, two.1[3] & 15), (QueryVerdict::Missing, 3));
}

#[test]
fn only_queries_are_implemented() {
    for name in [
        "seven.weave.local.",
        "weave.local.",
        "7.0.32.10.in-addr.arpa.",
        "example.com.",
    ] {
        for operation in [OpCode::Update, OpCode::Notify, OpCode::Status] {
            let mut request = query(name, RecordType::A);
            request.metadata.op_code = operation;

            let (verdict, out) = answer_bytes(&request.to_vec().unwrap());
            let response = Message::from_vec(&out).unwrap().metadata;
            assert_eq!(
                (verdict, response.op_code, response.response_code),
                (QueryVerdict::Malformed, operation, ResponseCode::NotImp),
                "{name}"
            );
        }
    }
}

#[test]
fn local_domains() {
    for good in ["weave.local", "weave.local.", "WEAVE.local.", "corp."] {
        assert!(LocalDomain::new(good, 1).is_ok(), "{good}");
    }
    for bad in ["", ".", "a..b", &"x".repeat(64)] {
        assert!(LocalDomain::new(bad, 1).is_err(), "{bad}");
    }

    assert_eq!(
        LocalDomain::new("WEAVE.local", 1),
        LocalDomain::new("weave.local.", 1)
    );

    // The domain makes this bare name too long.
    let domain = format!("{0}.{0}.{0}", "d".repeat(63));
    let mut builder = ResponseBuilder::new(
        LocalDomain::new(&domain, 1).unwrap(),
        StdRng::seed_from_u64(1),
    );
    let request = query(&"x".repeat(63), RecordType::A).to_vec().unwrap();

    let verdict = builder.answer(
        &request,
        &zone(),
        &OutsideNames::default(),
        UDP,
        &mut Vec::new(),
    );
    assert_eq!(verdict, QueryVerdict::Missing);
}

#[test]
fn a_failure_repeats_the_question() {
    let mut out = Vec::new();
    put_servfail(
        &query("Example.com.", RecordType::A).to_vec().unwrap(),
        &mut out,
    );

    let message = Message::from_vec(&out).unwrap();
    assert_eq!(message.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(message.queries[0].name.to_ascii(), "Example.com.");
}

/// Generates queries with some bytes changed, removed or added.
fn mangled() -> impl Strategy<Value = Vec<u8>> {
    let names = [
        "seven.weave.local.",
        "many.",
        "7.0.32.10.in-addr.arpa.",
        "example.com.",
    ];
    let base = prop::sample::select(names.to_vec()).prop_map(|name| {
        let mut asked = query(name, RecordType::A);
        asked.set_edns(Edns::new());
        asked.to_vec().unwrap()
    });

    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6);
    let tail = prop::collection::vec(any::<u8>(), 0..40);
    (base, changes, tail, any::<prop::sample::Index>()).prop_map(
        |(mut bytes, changes, tail, cut)| {
            for (place, value) in changes {
                let place = place.index(bytes.len());
                bytes[place] = value;
            }
            bytes.extend(tail);
            bytes.truncate(12 + cut.index(bytes.len()));
            bytes
        },
    )
}

proptest! {
    /// Hostile input causes no panic, no answer to a response and no response larger than the
    /// client accepts. Each response has the client's ID; malformed queries get only a header.
    #[test]
    fn hostile_queries(request in prop_oneof![prop::collection::vec(any::<u8>(), 0..600), mangled()], tcp: bool) {
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        let mut out = Vec::new();
        let verdict = builder(1).answer(&request, &zone(), &OutsideNames::default(), QueryClient { transport, ..UDP }, &mut out);
        prop_assert_eq!(out.is_empty(), matches!(verdict, QueryVerdict::Forward | QueryVerdict::Ignore));
        if !out.is_empty() {
            prop_assert_eq!(&out[..2], &request[..2]);
            prop_assert!(request[2] & 0x80 == 0 && out[2] & 0x80 != 0);
            prop_assert!(tcp || out.len() <= 4096);
            prop_assert!(verdict != QueryVerdict::Malformed || out.len() <= request.len());
        }
        let mut out = Vec::new();
        put_servfail(&request, &mut out);
        put_answer(&request, &request, 5, &mut out);
        prop_assert_eq!(out.len(), request.len());
    }
}

#[test]
fn access_limits_the_names_a_client_may_resolve() {
    let ours = query("seven.weave.local.", RecordType::A);
    let others = query("www.example.", RecordType::A);
    for (access, of_ours, of_others) in [
        (
            ClientAccess::Full,
            QueryVerdict::Local,
            QueryVerdict::Forward,
        ),
        (
            ClientAccess::Local,
            QueryVerdict::Local,
            QueryVerdict::Refused,
        ),
        (
            ClientAccess::Denied,
            QueryVerdict::Refused,
            QueryVerdict::Refused,
        ),
    ] {
        for (query, expected) in [(&ours, of_ours), (&others, of_others)] {
            let bytes = query.to_vec().unwrap();
            let mut out = Vec::new();
            let verdict = builder(1).answer(
                &bytes,
                &zone(),
                &OutsideNames::default(),
                QueryClient { access, ..UDP },
                &mut out,
            );
            assert_eq!(verdict, expected);

            if verdict == QueryVerdict::Refused {
                let answer = Message::from_vec(&out).unwrap();
                assert_eq!(answer.metadata.response_code, ResponseCode::Refused);
                assert!(
                    out.len() <= bytes.len(),
                    "a refusal must not amplify queries with a forged source address"
                );
            }
        }
    }

    let client = QueryClient {
        access: ClientAccess::Denied,
        ..UDP
    };
    let mut out = Vec::new();
    assert_eq!(
        builder(1).answer(
            &[0xff; 40],
            &zone(),
            &OutsideNames::default(),
            client,
            &mut out
        ),
        QueryVerdict::Ignore
    );
    assert!(out.is_empty());
}

#[test]
fn only_queries_that_depend_on_missing_names_are_held() {
    let mut zone = zone();
    let subjects = [
        "many.weave.local.",
        "db.example.com.weave.local.",
        "192.0.2.1",
    ];
    let ranges = vec!["10.32.0.0/12".parse().unwrap()];
    zone.gaps = ZoneGaps::OtherPeers(ExpectedNames::new(subjects.into_iter(), ranges));

    let local = LocalDomain::new("weave.local", 1).unwrap().beside_docker();
    let mut builder = ResponseBuilder::new(local, StdRng::seed_from_u64(1));
    let mut verdict = |zone: &Zone, name: &str| {
        let kind = if name.ends_with(".arpa.") {
            RecordType::PTR
        } else {
            RecordType::A
        };
        builder.answer(
            &query(name, kind).to_vec().unwrap(),
            zone,
            &OutsideNames::default(),
            UDP,
            &mut Vec::new(),
        )
    };

    for (name, expected) in [
        ("seven.", QueryVerdict::Local),
        ("Many.", QueryVerdict::Delay),
        ("new.", QueryVerdict::Delay),
        ("new.weave.local.", QueryVerdict::Delay),
        ("db.example.com.", QueryVerdict::Delay),
        ("www.example.com.", QueryVerdict::Forward),
        ("7.0.32.10.in-addr.arpa.", QueryVerdict::Reverse),
        ("9.0.32.10.in-addr.arpa.", QueryVerdict::Delay),
        ("1.2.0.192.in-addr.arpa.", QueryVerdict::Delay),
        ("2.2.0.192.in-addr.arpa.", QueryVerdict::Forward),
    ] {
        assert_eq!(verdict(&zone, name), expected, "{name}");
    }

    zone.awaits_docker = true;
    assert_eq!(verdict(&zone, "seven."), QueryVerdict::Delay);
    assert_eq!(verdict(&zone, "www.example.com."), QueryVerdict::Forward);
}
