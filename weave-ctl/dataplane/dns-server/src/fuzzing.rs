//! Bodies of the fuzz targets for DNS in `tests/fuzz/`. They take any bytes, and must not panic.

use std::sync::Arc;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use weave_mesh::fuzzing::{FuzzingContext, channel};
use weave_mesh::reconcile::Reconcile as _;
use weave_types::name::PeerName;

use crate::answer::{ClientAccess, LocalDomain, QueryClient, QueryVerdict, ResponseBuilder};
use crate::cache::{ResponseCache, put_answer, put_key};
use crate::shadowing::OutsideNames;
use crate::wire::{Query, Transport};
use weave_names::containers::DnsClient;
use weave_names::entry::{EntryTags, NameScope};
use weave_names::names::Names;
use weave_names::zone::{Zone, ZoneAnswer};

const DOMAIN: &str = "weave.local.";
const NAME: &str = "web.weave.local.";

/// Treats `data` as the query of a client, and as the response of another server.
pub fn message(data: &[u8]) {
    let Ok(local) = LocalDomain::new(DOMAIN, 1) else {
        return;
    };

    let mut zone = Zone::default();
    let mut out = Vec::new();
    let addr = Some([10, 32, 0, 1].into());
    let ipv6 = Some(1.into());
    zone.set(
        NAME,
        vec![ZoneAnswer {
            addr,
            ipv6,
            origin: PeerName::MIN,
            local: true,
            reachable: true,
            tags: EntryTags::default(),
            scope: NameScope::of("shop"),
        }],
    );
    zone.set_reverse(
        [10, 32, 0, 1].into(),
        Some((NAME, NameScope::of("shop"), EntryTags::default())),
    );

    for (local, access) in [
        (local.clone().beside_docker(), ClientAccess::Full),
        (local, ClientAccess::Local),
    ] {
        let client = QueryClient {
            transport: Transport::Udp,
            subnet: None,
            access,
            querier: DnsClient::Address([10, 32, 0, 1].into()),
        };
        let verdict = ResponseBuilder::new(local, SmallRng::seed_from_u64(1)).answer(
            data,
            &zone,
            &OutsideNames::default(),
            client,
            &mut out,
        );

        if !matches!(verdict, QueryVerdict::Forward | QueryVerdict::Ignore) {
            assert!(
                Query::read(&out).is_ok() && out[..2] == data[..2],
                "a response is valid, and has the query's ID"
            );
        }
    }

    let mut key = Vec::new();
    put_key(data, Transport::Udp, &mut key);
    ResponseCache::default().put(key.into(), &Arc::from(data), 0);
    put_answer(data, data, 5, &mut out);
}

/// Returns valid inputs for [`message`]: queries for a name and an address, and a response.
#[must_use]
pub fn messages() -> Vec<Vec<u8>> {
    let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0";
    let name = b"\x03web\x05weave\x05local\0\0\x01\0\x01";
    let reverse = b"\x011\x010\x0232\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01";
    let response = b"\0\x01\x81\x80\0\x01\0\x01\0\0\0\0";
    let record = b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\x20\0\x01";

    vec![
        [&query[..], name].concat(),
        [&query[..], reverse].concat(),
        [&response[..], name, record].concat(),
    ]
}

/// Treats `data` as gossip about names, and as their records in the reconcile protocol.
pub fn names(data: &[u8]) {
    channel(&mut Names::new(PeerName::MIN, DOMAIN), data);
}

/// Returns valid records for [`names`].
#[must_use]
pub fn records() -> Vec<u8> {
    let mut names = Names::new(PeerName::MIN, DOMAIN);
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = names.register(&mut FuzzingContext, "c1", [10, 32, 0, 1].into(), NAME);
    names.records(&mut names.versions(), usize::MAX)
}
