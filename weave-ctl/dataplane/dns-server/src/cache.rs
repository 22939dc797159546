//! Cache of responses from upstream DNS servers, kept as long as their TTLs allow.
//!
//! The key is the whole query without its ID and the letter case of the name, so all clients that
//! share a response have sent the same flags, size and options. The response is returned unchanged
//! except for the client's ID and letter case and the remaining TTLs.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::wire::{self, DnsMessageReader, HEADER, OPT, Query, SOA, Transport, rcode};

/// Maximum size of the cache, in bytes.
const MAX_BYTES: usize = 4 << 20;
/// Maximum time in the cache, in seconds, whatever the TTL: some records change earlier than their
/// TTL says.
const MAX_TTL: u32 = 3600;
/// Maximum time of negative responses in the cache, in seconds (RFC 2308, 5, allows more).
const MAX_NEGATIVE_TTL: u32 = 300;
/// Approximate memory of an entry beside its key and response, in bytes.
const OVERHEAD: usize = 160;

/// Key of a response in the cache.
pub(crate) type Key = Box<[u8]>;

/// Writes the key of a query to `out`, replacing its content. Returns false if the query has no
/// question.
pub(crate) fn put_key(request: &[u8], transport: Transport, out: &mut Vec<u8>) -> bool {
    out.clear();
    let Some(question) =
        DnsMessageReader::new(request.get(HEADER..).unwrap_or_default()).question()
    else {
        return false;
    };

    out.push(u8::from(transport == Transport::Tcp));
    out.extend(request.get(2..).unwrap_or_default());
    // The key has one byte for the transport in place of the two bytes of the ID, so the name
    // starts a byte earlier.
    let name = HEADER - 1..HEADER - 1 + question.name.len();
    if let Some(name) = out.get_mut(name) {
        name.make_ascii_lowercase();
    }

    true
}

struct CachedResponse {
    answer: Arc<[u8]>,
    /// Time of insertion, in seconds of the cache's clock.
    since: u64,
    until: u64,
    number: u64,
}

/// Cache of responses. Times are whole seconds of a monotonic clock.
#[derive(Default)]
pub(crate) struct ResponseCache {
    entries: HashMap<Key, CachedResponse>,
    /// Keys in order of insertion, each with the serial number of its entry. The number reveals
    /// keys whose entry has since been removed or replaced.
    order: VecDeque<(Key, u64)>,
    bytes: usize,
    number: u64,
}

impl ResponseCache {
    /// Stores a response if it may be cached.
    pub(crate) fn put(&mut self, key: Key, answer: &Arc<[u8]>, now: u64) {
        /// Maximum length of a key, in bytes. Keys can stay in `order` after their entry is gone,
        /// where [`MAX_BYTES`] no longer accounts for them.
        const MAX_KEY: usize = 512;

        if key.len() > MAX_KEY {
            return;
        }
        let Some(ttl @ 1..) = lifetime(answer) else {
            return;
        };

        self.remove(&key);
        self.number += 1;
        self.bytes += size(&key, answer);
        let entry = CachedResponse {
            answer: answer.clone(),
            since: now,
            until: now + u64::from(ttl),
            number: self.number,
        };
        self.order.push_back((key.clone(), self.number));
        self.entries.insert(key, entry);

        // Evict the oldest entries while the cache is too large. Keys of removed entries stay in
        // `order` until they reach its front, so also limit its length.
        while self.bytes > MAX_BYTES || self.order.len() > 2 * self.entries.len() + 16 {
            let Some((key, number)) = self.order.pop_front() else {
                break;
            };
            if self
                .entries
                .get(&key)
                .is_some_and(|entry| entry.number == number)
            {
                self.remove(&key);
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= size(key, &entry.answer);
        }
    }

    /// Returns the response and its age in seconds.
    pub(crate) fn get(&mut self, key: &[u8], now: u64) -> Option<(Arc<[u8]>, u32)> {
        let entry = self.entries.get(key)?;
        if now >= entry.until {
            self.remove(key);
            return None;
        }

        let age = u32::try_from(now.saturating_sub(entry.since)).unwrap_or(u32::MAX);
        Some((entry.answer.clone(), age))
    }

    /// Removes all responses, for use after a change of the upstream servers.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

fn size(key: &[u8], answer: &[u8]) -> usize {
    2 * key.len() + answer.len() + OVERHEAD
}

/// Returns the time for which a response may be cached, in seconds; `None` or 0 if it may not.
fn lifetime(answer: &[u8]) -> Option<u32> {
    let mut reader = DnsMessageReader::new(answer);
    let header = reader.header()?;
    let code = header.flags & wire::RCODE;
    if header.flags & wire::TC != 0 || !matches!(code, rcode::OK | rcode::NXDOMAIN) {
        return None;
    }

    reader.question()?;
    let [1, answers, authorities, additionals] = header.counts else {
        return None;
    };

    let negative = answers == 0 || code == rcode::NXDOMAIN;
    let mut shortest = if negative { MAX_NEGATIVE_TTL } else { MAX_TTL };
    let mut has_soa = false;
    let all = u32::from(answers) + u32::from(authorities) + u32::from(additionals);
    for _ in 0..all {
        let record = reader.record()?;
        if record.kind == OPT {
            continue;
        }
        shortest = shortest.min(record.ttl);
        if record.kind == SOA {
            has_soa = true;
            shortest = shortest.min(u32::from_be_bytes(*record.data.last_chunk()?));
        }
    }

    // A negative response without an SOA record must not be cached (RFC 2308, 5).
    (!negative || has_soa).then_some(shortest)
}

/// Writes an upstream server's response to `out`, adapted to the client's `request`: its ID, its
/// letter case, and TTLs reduced by `age` seconds.
pub(crate) fn put_answer(answer: &[u8], request: &[u8], age: u32, out: &mut Vec<u8>) {
    out.clear();
    out.extend(answer);
    for (to, from) in out.iter_mut().zip(request.iter().take(2)) {
        *to = *from;
    }

    let mut reader = DnsMessageReader::new(answer);
    let Some(header) = reader.header() else {
        return;
    };

    let asked = Query::read(request).ok().and_then(|query| query.question);
    if let (1, Some(question), Some(asked)) = (header.counts[0], reader.question(), asked)
        && question.name.eq_ignore_ascii_case(asked.name)
        && let Some(name) = out.get_mut(HEADER..HEADER + asked.name.len())
    {
        name.copy_from_slice(asked.name);
    }

    if age == 0 {
        return;
    }

    while let Some(record) = reader.record() {
        let place = out.get_mut(record.ttl_at..record.ttl_at + 4);
        if let Some(place) = place
            && record.kind != OPT
        {
            place.copy_from_slice(&record.ttl.saturating_sub(age).to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use std::net::Ipv4Addr;

    use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn request(host: &str, id: u16) -> Vec<u8> {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name(host), RecordType::A));
        message.to_vec().unwrap()
    }

    fn response(host: &str, ttls: &[u32], change: impl FnOnce(&mut Message)) -> Arc<[u8]> {
        let mut message = Message::new(7, MessageType::Response, OpCode::Query);
        message.add_query(Query::query(name(host), RecordType::A));
        for ttl in ttls {
            let data = RData::A(A(Ipv4Addr::new(192, 0, 2, 1)));
            message.add_answer(Record::from_rdata(name(host), *ttl, data));
        }

        change(&mut message);
        message.to_vec().unwrap().into()
    }

    fn soa(ttl: u32, minimum: u32) -> Record {
        let data = SOA::new(
            name("ns.example."),
            name("root.example."),
            1,
            2,
            3,
            4,
            minimum,
        );
        Record::from_rdata(name("example."), ttl, RData::SOA(data))
    }

    #[test]
    fn lifetime_follows_ttls() {
        let missing = |m: &mut Message| m.metadata.response_code = ResponseCode::NXDomain;
        for (ttls, change, expected) in [
            (
                &[60, 30][..],
                &(|_: &mut Message| {}) as &dyn Fn(&mut Message),
                30,
            ),
            (&[100_000], &|_| {}, 3600),
            (&[0], &|_| {}, 0),
            (&[], &|_| {}, 0),
            (
                &[],
                &|m| {
                    let _ = m.add_authority(soa(500, 20));
                },
                20,
            ),
            (
                &[],
                &|m| {
                    let _ = m.add_authority(soa(10, 20));
                },
                10,
            ),
            (
                &[],
                &|m| {
                    let _ = m.add_authority(soa(5000, 5000));
                },
                300,
            ),
            (
                &[60],
                &|m| {
                    let _ = m.add_authority(soa(500, 20));
                },
                20,
            ),
            (
                &[60],
                &|m| {
                    let _ = m.set_edns(Edns::new());
                },
                60,
            ),
            (&[60], &|m| m.metadata.truncation = true, 0),
            (
                &[60],
                &|m| m.metadata.response_code = ResponseCode::ServFail,
                0,
            ),
            (&[], &missing, 0),
        ] {
            assert_eq!(
                lifetime(&response("a.example.", ttls, |m| change(m))).unwrap_or(0),
                expected,
                "{ttls:?}"
            );
        }

        let missing = response("a.example.", &[], |m| {
            missing(m);
            m.add_authority(soa(60, 60));
        });
        assert_eq!(lifetime(&missing), Some(60));
    }

    #[test]
    fn responses_get_the_clients_id_and_case_and_remaining_ttl() {
        let mut key = Vec::new();
        assert!(put_key(&request("A.Example.", 1), Transport::Udp, &mut key));

        let mut cache = ResponseCache::default();
        let answer = response("a.example.", &[60, 90], |m| {
            let _ = m.set_edns(Edns::new());
        });
        cache.put(key.as_slice().into(), &answer, 100);

        let asked = request("a.eXAMPLE.", 0x4321);
        let mut other = Vec::new();
        assert!(put_key(&asked, Transport::Udp, &mut other));
        assert_eq!(key, other, "ID and letter case do not matter");
        assert!(
            put_key(&asked, Transport::Tcp, &mut other) && key != other,
            "the transport matters"
        );

        let (entry, age) = cache.get(&key, 159).unwrap();
        let mut out = Vec::new();
        put_answer(&entry, &asked, age, &mut out);

        let message = Message::from_vec(&out).unwrap();
        assert_eq!(message.metadata.id, 0x4321);
        assert_eq!(message.queries[0].name.to_ascii(), "a.eXAMPLE.");
        let ttls: Vec<u32> = message.answers.iter().map(|record| record.ttl).collect();
        assert_eq!(ttls, [1, 31]);
        assert!(message.edns.is_some());

        assert!(cache.get(&key, 160).is_none() && cache.bytes == 0);
    }

    #[test]
    fn size_is_limited() {
        let mut cache = ResponseCache::default();
        let mut key = Vec::new();

        for i in 0..60_000 {
            let host = format!("n{}.example.", i % 50_000);
            assert!(put_key(&request(&host, 1), Transport::Udp, &mut key));
            cache.put(key.as_slice().into(), &response(&host, &[60; 4], |_| {}), 0);
            assert!(cache.bytes <= MAX_BYTES && cache.order.len() <= 2 * cache.entries.len() + 16);
        }

        assert!(cache.get(&key, 1).is_some() && cache.entries.len() > 1000);
        let bytes: usize = cache
            .entries
            .iter()
            .map(|(key, entry)| size(key, &entry.answer))
            .sum();
        assert_eq!(cache.bytes, bytes);

        cache.clear();
        assert!(cache.get(&key, 1).is_none());
    }
}
