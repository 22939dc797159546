//! Answers to DNS queries from the local zone; decides which queries go to upstream servers
//! (control.md 2.4).
//!
//! A `ResponseBuilder` writes the response straight into a buffer, without I/O. Its
//! `QueryVerdict` tells the server whether the query is answered, must be forwarded, or must
//! wait.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rand::Rng;
use rand::seq::SliceRandom as _;

use super::shadowing::OutsideNames;
use super::wire::{self, DnsHeader, Query, Question, Transport, rcode};
use weave_names::containers::DnsClient;
use weave_names::gaps::ZoneGaps;
use weave_names::resolve::{LookupOutcome, OutsideRival, WantedName};
use weave_names::search::OutsideName;
use weave_names::zone::{MAX_NAME, Zone, ZoneAnswer, wire as wire_name};
use weave_types::address::IpNetwork;

/// Maximum size of a UDP response to a client without EDNS (RFC 1035, 2.3.4), in bytes.
const PLAIN_UDP: usize = 512;
/// Maximum size of any UDP response, in bytes: limits the amplification of queries with a forged
/// source address.
const MAX_UDP: usize = 4096;
/// Maximum size of a TCP message, in bytes.
const MAX_TCP: usize = u16::MAX as usize;
/// Length of a record's fixed part if its owner is the question's name: pointer, type, class, TTL,
/// length.
const RECORD_HEAD: usize = 12;
/// Domains of reverse lookups.
const REVERSE: &[u8] = b"\x07in-addr\x04arpa\0";
const REVERSE_IPV6: &[u8] = b"\x03ip6\x04arpa\0";

/// Domain and TTL of the local names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalDomain {
    pub(crate) domain: Box<[u8]>,
    ttl: u32,
    /// Whether the server runs inside a container that also uses Docker's embedded DNS server.
    beside_docker: bool,
}

/// Error for a domain that is empty, or has an empty or too long label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid DNS domain \"{0}\"")]
pub struct InvalidDomain(pub String);

impl LocalDomain {
    /// Creates a local domain. `domain` may end in a dot and is case-insensitive; `ttl` is in
    /// seconds.
    ///
    /// # Errors
    /// If `domain` is the root, or is not a valid DNS name.
    pub fn new(domain: &str, ttl: u32) -> Result<Self, InvalidDomain> {
        let name = wire_name(domain).filter(|name| name.len() > 1);
        let mut name = name.ok_or_else(|| InvalidDomain(domain.to_owned()))?;
        name.make_ascii_lowercase();
        Ok(Self {
            domain: name,
            ttl,
            beside_docker: false,
        })
    }

    /// Returns the settings for a server inside a container that also has Docker's DNS server.
    /// Docker allows dots in the names of containers, so every name is tried in the local domain:
    /// `db.example.com` also matches `db.example.com.weave.local`. Unknown names are forwarded
    /// to Docker's server.
    #[must_use]
    pub(crate) fn beside_docker(self) -> Self {
        Self {
            beside_docker: true,
            ..self
        }
    }
}

/// Client of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueryClient {
    /// Protocol over which the query has arrived.
    pub(crate) transport: Transport,
    /// Subnet of the weave bridge that contains the client, if any.
    pub(crate) subnet: Option<IpNetwork>,
    pub(crate) access: ClientAccess,
    pub(crate) querier: DnsClient,
}

/// Names that a client may resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientAccess {
    /// All names, including those of upstream servers: for containers and this host.
    Full,
    /// Only names of this cluster.
    Local,
    /// No names.
    Denied,
}

impl QueryClient {
    fn shares_subnet_with(&self, addr: Option<Ipv4Addr>) -> bool {
        self.subnet
            .zip(addr)
            .is_some_and(|(subnet, addr)| subnet.contains(addr.into()))
    }

    /// Returns the maximum size of a response, in bytes.
    fn limit(&self, query: &Query<'_>) -> usize {
        match query.udp_size {
            _ if self.transport == Transport::Tcp => MAX_TCP,
            Some(size) => usize::from(size).clamp(PLAIN_UDP, MAX_UDP),
            None => PLAIN_UDP,
        }
    }
}

/// Outcome of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryVerdict {
    /// Answered: the name exists in this cluster, but perhaps without records of the requested
    /// type.
    Local,
    /// Answered: the name does not exist in this cluster.
    Missing,
    /// Answered: reverse lookup of an address in this cluster.
    Reverse,
    /// Answered: the query is malformed or unsupported.
    Malformed,
    /// Answered: the client may not resolve this name.
    Refused,
    /// Not answered: upstream servers must be asked.
    Forward,
    /// Not answered: the daemon or a container has just started, and the answer is not known yet.
    Delay,
    /// Not answered: the message is not a query.
    Ignore,
    /// Another server has answered the query, after the verdict `Forward`.
    Forwarded,
    /// The cache had the answer, after the verdict `Forward`.
    Cached,
    /// No other server has answered, after the verdict `Forward`. This variant must stay the last.
    Failed,
}

/// Source of the answer for a name.
enum AnswerSource {
    Zone,
    OtherServer,
    /// The querier is only on internal networks, and may not ask other servers.
    Nobody,
    /// Not known yet, because the zone is still incomplete or an upstream lookup is needed first.
    Undecided,
}

/// Generator of responses; reuses its buffers.
#[derive(Debug)]
pub(crate) struct ResponseBuilder<R> {
    local: LocalDomain,
    rng: R,
    chosen: Vec<ZoneAnswer>,
    /// Whether the last query should go directly to the upstream servers. Docker's server would
    /// either just forward it, or wrongly answer with a container of another project.
    pub(crate) bypasses_docker: bool,
    /// Addresses whose reverse names lie below the last query's name, if that was forwarded.
    pub(crate) reverse_zone: Option<IpNetwork>,
    /// External names that must be looked up upstream before the last query can be answered.
    pub(crate) unchecked: Vec<OutsideName>,
    /// Egress rules of the client, if it has any.
    pub(crate) rules: Option<std::sync::Arc<weave_policy::domains::NameRules>>,
}

impl<R: Rng> ResponseBuilder<R> {
    /// Creates a generator. `rng` only shuffles addresses and need not be secure.
    pub(crate) fn new(local: LocalDomain, rng: R) -> Self {
        Self {
            local,
            rng,
            chosen: Vec::new(),
            bypasses_docker: false,
            reverse_zone: None,
            unchecked: Vec::new(),
            rules: None,
        }
    }

    /// Writes the response to `out`, replacing its content. `out` stays empty for `Forward`,
    /// `Delay` and `Ignore`.
    pub(crate) fn answer(
        &mut self,
        request: &[u8],
        zone: &Zone,
        outside: &OutsideNames,
        client: QueryClient,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        out.clear();
        self.unchecked.clear();
        self.chosen.clear();
        self.bypasses_docker = false;
        self.reverse_zone = None;

        let query = match Query::read(request) {
            Ok(query) if query.header.flags & wire::QR == 0 => query,
            Err(Some(header))
                if header.flags & wire::QR == 0 && client.access != ClientAccess::Denied =>
            {
                put_head(out, header, None, rcode::FORMERR);
                return QueryVerdict::Malformed;
            }
            _ => return QueryVerdict::Ignore,
        };

        let verdict = self.answer_query(&query, zone, outside, client, out);
        query.put_opt(out);
        verdict
    }

    fn answer_query(
        &mut self,
        query: &Query<'_>,
        zone: &Zone,
        outside: &OutsideNames,
        client: QueryClient,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        let verdict = match client.access {
            // For a client without full access, `Forward` is turned into a refusal below.
            ClientAccess::Denied => QueryVerdict::Forward,
            ClientAccess::Full | ClientAccess::Local => {
                self.answer_locally(query, zone, outside, client, out)
            }
        };
        if verdict != QueryVerdict::Forward || client.access == ClientAccess::Full {
            return verdict;
        }

        // Right after startup the clients' subnets are unknown too, so wait instead of refusing.
        if matches!(zone.gaps, ZoneGaps::Everything) {
            return QueryVerdict::Delay;
        }
        put_head(out, query.header, query.question, rcode::REFUSED);
        QueryVerdict::Refused
    }

    fn answer_locally(
        &mut self,
        query: &Query<'_>,
        zone: &Zone,
        outside: &OutsideNames,
        client: QueryClient,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        if query.has_unknown_edns() {
            // The OPT record has the error.
            put_head(out, query.header, query.question, rcode::OK);
            return QueryVerdict::Malformed;
        }
        if query.header.flags & wire::OPCODE != 0 {
            put_head(out, query.header, query.question, rcode::NOTIMP);
            return QueryVerdict::Malformed;
        }
        let Some(question) = query.question else {
            put_head(out, query.header, None, rcode::FORMERR);
            return QueryVerdict::Malformed;
        };

        let mut buffer = [0; MAX_NAME];
        for (to, from) in buffer.iter_mut().zip(question.name) {
            *to = from.to_ascii_lowercase();
        }
        let name = buffer.get(..question.name.len()).unwrap_or_default();

        if ends_with(name, REVERSE) || ends_with(name, REVERSE_IPV6) {
            return self.answer_reverse(query, question, name, zone, client.querier, out);
        }
        match self.find(name, zone, outside, client.querier) {
            // NXDOMAIN would deny the names below this one too (RFC 8020).
            AnswerSource::Zone
                if self.chosen.is_empty() && zone.has_names_below(name, &self.local.domain) =>
            {
                return put_no_data(query, out);
            }
            AnswerSource::Zone => return self.answer_local_name(query, question, client, out),
            AnswerSource::Nobody => return put_no_exit(query, out),
            AnswerSource::Undecided => return QueryVerdict::Delay,
            AnswerSource::OtherServer => {}
        }

        QueryVerdict::Forward
    }

    /// Decides who answers for a lower-cased name, and collects the zone's matching records in
    /// `self.chosen` (control.md 2.9).
    fn find(
        &mut self,
        name: &[u8],
        zone: &Zone,
        outside: &OutsideNames,
        querier: DnsClient,
    ) -> AnswerSource {
        let domain = &self.local.domain;
        let beside_docker = self.local.beside_docker;
        let is_inside = ends_with(name, domain);
        let end: &[u8] = if is_inside { domain } else { b"\0" };
        let mut wanted = WantedName {
            head: name.strip_suffix(end).unwrap_or_default(),
            domain,
            is_inside,
            beside_docker,
            rival: OutsideRival::None,
        };

        let rules = self.rules.as_deref();
        if wanted.is_outside() && rules.is_some_and(|rules| rules.has(&wire::text(name))) {
            wanted.rival = OutsideRival::InRule;
        }

        let mut outcome = zone.resolve(wanted, querier, &mut self.chosen);

        let rivals = outside.rivals(zone, wanted, querier, rules, &self.chosen);
        if !rivals.unchecked.is_empty() {
            // If a container on this host has the name, Docker's server would answer with that
            // container. Ask the upstream servers directly whether the name also exists outside the
            // cluster.
            self.bypasses_docker = zone.containers.has_name(wanted.head);
            self.unchecked = rivals.unchecked;
            return AnswerSource::Undecided;
        }

        if rivals.exists {
            wanted.rival = OutsideRival::Exists;
            outcome = zone.resolve(wanted, querier, &mut self.chosen);
        }

        let is_ours = is_inside || (!wanted.is_outside() && !beside_docker);
        match outcome {
            LookupOutcome::Undecided => AnswerSource::Undecided,
            LookupOutcome::Foreign if wanted.is_outside() => {
                self.bypasses_docker = true;
                AnswerSource::OtherServer
            }
            LookupOutcome::Missing if !is_ours => {
                let forwarders = zone.forwarders_of_docker(wanted, querier);
                self.bypasses_docker =
                    forwarders.is_some_and(|servers| outside.servers().eq(servers.iter().copied()));
                AnswerSource::OtherServer
            }
            LookupOutcome::NoExit if !is_ours => AnswerSource::Nobody,
            LookupOutcome::Found
            | LookupOutcome::Foreign
            | LookupOutcome::Missing
            | LookupOutcome::NoExit => AnswerSource::Zone,
        }
    }

    fn answer_local_name(
        &mut self,
        query: &Query<'_>,
        question: Question<'_>,
        client: QueryClient,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        if self.chosen.is_empty() || query.header.counts[0] != 1 {
            return put_nxdomain(query, question, out);
        }

        put_head(out, query.header, Some(question), rcode::OK);
        let mut flags = wire::AA;
        let (length, has_type): (_, fn(&ZoneAnswer) -> bool) = match question.kind {
            wire::A => (4, |answer| answer.addr.is_some()),
            wire::AAAA => (16, |answer| answer.ipv6.is_some()),
            _ => (0, |_| false),
        };
        self.choose(client, has_type);

        let room = client
            .limit(query)
            .saturating_sub(out.len() + query.opt_length());
        let fit = (room / (RECORD_HEAD + length))
            .max(1)
            .min(self.chosen.len());
        if fit < self.chosen.len() {
            flags |= wire::TC;
        }

        for answer in self.chosen.iter().take(fit) {
            match (question.kind, answer.addr, answer.ipv6) {
                (wire::A, Some(addr), _) => {
                    put_record(out, wire::A, self.local.ttl, &addr.octets())
                }
                (_, _, Some(addr)) => put_record(out, wire::AAAA, self.local.ttl, &addr.octets()),
                _ => {}
            }
        }

        finish_header(out, flags, fit);
        QueryVerdict::Local
    }

    /// Selects the reachable addresses of one type, or all if none is reachable. The order is
    /// random for each query. On the default network, addresses in the client's subnet come first,
    /// then those of this host.
    fn choose(&mut self, client: QueryClient, has_type: fn(&ZoneAnswer) -> bool) {
        let some_reachable = self.chosen.iter().any(|a| has_type(a) && a.reachable);
        self.chosen
            .retain(|a| has_type(a) && (a.reachable || !some_reachable));
        self.chosen.shuffle(&mut self.rng);
        if self.chosen.iter().all(|a| a.tags.network.is_none()) {
            self.chosen
                .sort_by_key(|a| (!client.shares_subnet_with(a.addr), !a.local));
        }
    }

    fn answer_reverse(
        &mut self,
        query: &Query<'_>,
        question: Question<'_>,
        name: &[u8],
        zone: &Zone,
        querier: DnsClient,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        // The LAN may have records anywhere in these domains, so only whole addresses are ours.
        let address = match reverse_zone(name) {
            _ if query.header.counts[0] != 1 => return put_nxdomain(query, question, out),
            Some(single) if single.prefix() == IpNetwork::from(single.ip()).prefix() => single.ip(),
            _ if !zone.has_exit(querier) => return put_no_exit(query, out),
            below => {
                self.reverse_zone = below;
                return QueryVerdict::Forward;
            }
        };

        let hostname = match zone.name_of(address, querier, &self.local.domain) {
            Ok(hostname) => hostname,
            Err(LookupOutcome::Undecided) => return QueryVerdict::Delay,
            Err(LookupOutcome::NoExit) => return put_no_exit(query, out),
            Err(_) => return QueryVerdict::Forward,
        };

        if question.kind != wire::PTR {
            return put_no_data(query, out);
        }

        put_head(out, query.header, Some(question), rcode::OK);
        put_record(out, wire::PTR, self.local.ttl, &hostname);
        finish_header(out, wire::AA, 1);
        QueryVerdict::Reverse
    }
}

/// Writes SERVFAIL for an external name that a container on internal networks only has asked for.
/// Docker responds in the same way.
fn put_no_exit(query: &Query<'_>, out: &mut Vec<u8>) -> QueryVerdict {
    put_head(out, query.header, query.question, rcode::SERVFAIL);
    QueryVerdict::Refused
}

/// Writes the response that a name exists, but has no records of the requested type.
fn put_no_data(query: &Query<'_>, out: &mut Vec<u8>) -> QueryVerdict {
    put_head(out, query.header, query.question, rcode::OK);
    finish_header(out, wire::AA, 0);
    QueryVerdict::Local
}

fn put_nxdomain(query: &Query<'_>, question: Question<'_>, out: &mut Vec<u8>) -> QueryVerdict {
    put_head(out, query.header, Some(question), rcode::NXDOMAIN);
    QueryVerdict::Missing
}

/// Writes a SERVFAIL response.
pub(crate) fn put_servfail(request: &[u8], out: &mut Vec<u8>) {
    put_error(request, rcode::SERVFAIL, out);
}

/// Writes a response without records.
pub(crate) fn put_error(request: &[u8], code: u16, out: &mut Vec<u8>) {
    out.clear();
    if let Ok(query) = Query::read(request) {
        put_head(out, query.header, query.question, code);
        query.put_opt(out);
    }
}

/// Returns true if a lower-cased name is the domain or below it.
fn ends_with(name: &[u8], domain: &[u8]) -> bool {
    let Some(start) = name.len().checked_sub(domain.len()) else {
        return false;
    };
    // The domain must start at a label: its bytes may also occur inside one.
    name.get(start..) == Some(domain)
        && wire::labels(name).is_some_and(|mut starts| starts.any(|at| at == start))
}

/// Returns the addresses that a name in `in-addr.arpa` or `ip6.arpa` stands for. Its labels are the
/// first bytes or hexadecimal digits of an address, in reverse order.
fn reverse_zone(name: &[u8]) -> Option<IpNetwork> {
    let (labels, radix, bits, width) = match name.strip_suffix(REVERSE_IPV6) {
        Some(labels) => (labels, 16, 4, Ipv6Addr::BITS),
        None => (name.strip_suffix(REVERSE)?, 10, 8, Ipv4Addr::BITS),
    };

    let (mut address, mut length) = (0_u128, 0);
    for label in wire::text(labels).rsplit_terminator('.') {
        let value = u8::from_str_radix(label, radix).ok()?;
        let is_canonical = label == "0" || !label.starts_with('0');
        length += bits;
        if !is_canonical || u32::from(value) >> bits != 0 || length > width {
            return None;
        }
        address |= u128::from(value) << (width - length);
    }

    let address = match width {
        Ipv4Addr::BITS => IpAddr::V4(u32::try_from(address).ok()?.into()),
        _ => IpAddr::V6(address.into()),
    };
    IpNetwork::new(address, length.try_into().ok()?).ok()
}

/// Writes the header of a response without records, and the question.
fn put_head(
    out: &mut Vec<u8>,
    query_header: DnsHeader,
    question: Option<Question<'_>>,
    rcode: u16,
) {
    let copied = query_header.flags & (wire::OPCODE | wire::RD | wire::CD);
    let header = DnsHeader {
        id: query_header.id,
        flags: wire::QR | wire::RA | copied | rcode,
        counts: [question.is_some().into(), 0, 0, 0],
    };
    wire::put_header(out, header);
    out.extend(question.map_or(&[][..], |question| question.bytes));
}

/// Adds flags and the number of answers to a response.
fn finish_header(out: &mut [u8], flags: u16, answers: usize) {
    let [high, low] = flags.to_be_bytes();
    let answers = u16::try_from(answers).unwrap_or(u16::MAX).to_be_bytes();
    if let [_, _, first, second, _, _, count @ ..] = out {
        *first |= high;
        *second |= low;
        for (to, from) in count.iter_mut().zip(answers) {
            *to = from;
        }
    }
}

/// Writes a record whose owner is the question's name.
fn put_record(out: &mut Vec<u8>, kind: u16, ttl: u32, data: &[u8]) {
    /// Compression pointer to the question's name.
    const OWNER: [u8; 2] = [0xc0, wire::HEADER as u8];

    out.extend(OWNER);
    out.extend(kind.to_be_bytes());
    out.extend(wire::IN.to_be_bytes());
    out.extend(ttl.to_be_bytes());
    // Addresses and names are far shorter than 65,536 bytes.
    out.extend((data.len() as u16).to_be_bytes());
    out.extend(data);
}
