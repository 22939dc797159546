//! Parser for DNS messages (RFC 1035, 4; RFC 6891), limited to the parts that a forwarding server
//! needs.
//!
//! Messages are parsed in place and forwarded byte by byte, so that unknown record types, options
//! and flags arrive unchanged. Malformed input never causes a panic.

use std::net::IpAddr;

use weave_names::zone::{MAX_LABEL, MAX_NAME};

/// Size of UDP messages that needs no fragments on common paths, in bytes (RFC 9715).
pub(crate) const COMMON_UDP_SIZE: u16 = 1232;

/// Length of the header in bytes; the first question follows.
pub(crate) const HEADER: usize = 12;

/// Record type A.
pub(crate) const A: u16 = 1;
/// Record type SOA.
pub(crate) const SOA: u16 = 6;
/// Record type AAAA.
pub(crate) const AAAA: u16 = 28;
/// Record type SRV.
const SRV: u16 = 33;
/// Record type PTR.
pub(crate) const PTR: u16 = 12;
/// Record type OPT (EDNS), which extends the header.
pub(crate) const OPT: u16 = 41;
/// Length of an OPT record without options, in bytes.
const OPT_LENGTH: usize = 11;
// Parts of an OPT record's TTL: the mask of the version, the flag that a response copies, and the
// extended code for an unknown version.
const EDNS_VERSION: u32 = 0x00ff_0000;
const DNSSEC_OK: u32 = 0x8000;
const BADVERS: u32 = 0x0100_0000;
/// Class IN.
pub(crate) const IN: u16 = 1;

/// Flag of a response.
pub(crate) const QR: u16 = 0x8000;
/// Mask of the operation code.
pub(crate) const OPCODE: u16 = 0x7800;
/// Flag of an authoritative answer.
pub(crate) const AA: u16 = 0x0400;
/// Flag of a truncated message.
pub(crate) const TC: u16 = 0x0200;
/// Flag "recursion desired".
pub(crate) const RD: u16 = 0x0100;
/// Flag "recursion available".
pub(crate) const RA: u16 = 0x0080;
/// Flag "checking disabled" (DNSSEC).
pub(crate) const CD: u16 = 0x0010;
/// Mask of the response code.
pub(crate) const RCODE: u16 = 0x000f;

/// Response codes (RFC 1035, 4.1.1).
pub(crate) mod rcode {
    /// No error.
    pub(crate) const OK: u16 = 0;
    /// The server could not parse the message.
    pub(crate) const FORMERR: u16 = 1;
    /// The server failed to process the query.
    pub(crate) const SERVFAIL: u16 = 2;
    /// The name does not exist.
    pub(crate) const NXDOMAIN: u16 = 3;
    /// The server does not support this kind of query.
    pub(crate) const NOTIMP: u16 = 4;
    /// The server refuses to answer this client.
    pub(crate) const REFUSED: u16 = 5;
}

/// Protocol over which a query has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// Length-prefixed messages on a connection.
    Tcp,
    /// One datagram for each message.
    Udp,
}

/// Header of a message: the first twelve bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DnsHeader {
    /// ID chosen by the client and repeated in the response.
    pub(crate) id: u16,
    /// Flags and codes, see the constants above.
    pub(crate) flags: u16,
    /// Number of questions, and of records in the sections answer, authority and additional.
    pub(crate) counts: [u16; 4],
}

/// First question of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Question<'a> {
    /// Name in wire format, in its original letter case.
    pub(crate) name: &'a [u8],
    /// Type of the requested records.
    pub(crate) kind: u16,
    /// Bytes of the whole question.
    pub(crate) bytes: &'a [u8],
}

/// Resource record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResourceRecord<'a> {
    /// Record type.
    pub(crate) kind: u16,
    /// Record class; for OPT, the maximum size of UDP messages that the sender accepts, in bytes.
    pub(crate) class: u16,
    /// Time for which the record may be cached, in seconds.
    pub(crate) ttl: u32,
    /// Offset of the TTL in the message.
    pub(crate) ttl_at: usize,
    /// Record data; names inside may be compressed.
    pub(crate) data: &'a [u8],
}

/// Sequential reader of a message. Its methods return `None` at the end of the message or if the
/// bytes are malformed.
#[derive(Clone, Debug)]
pub(crate) struct DnsMessageReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> DnsMessageReader<'a> {
    /// Starts at the first byte.
    #[must_use]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let taken = self.bytes.get(self.at..)?.get(..count)?;
        self.at += count;
        Some(taken)
    }

    fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.take(2)?.try_into().ok()?))
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    /// Reads the header.
    pub(crate) fn header(&mut self) -> Option<DnsHeader> {
        let id = self.u16()?;
        let flags = self.u16()?;
        let counts = [self.u16()?, self.u16()?, self.u16()?, self.u16()?];
        Some(DnsHeader { id, flags, counts })
    }

    /// Skips a name, which may end in a compression pointer.
    fn skip_name(&mut self) -> Option<()> {
        loop {
            match usize::from(*self.take(1)?.first()?) {
                0 => return Some(()),
                length @ 1..=MAX_LABEL => self.take(length)?,
                0xc0.. => return self.take(1).map(drop),
                _ => return None,
            };
        }
    }

    /// Reads the first question. Its name must not be compressed, as nothing precedes it.
    pub(crate) fn question(&mut self) -> Option<Question<'a>> {
        let start = self.at;
        self.skip_name()?;
        let name = self.bytes.get(start..self.at)?;
        if name.len() > MAX_NAME || labels(name).is_none() {
            return None;
        }

        let kind = self.u16()?;
        self.u16()?;
        let bytes = self.bytes.get(start..self.at)?;
        Some(Question { name, kind, bytes })
    }

    /// Skips a further question; only the first one is answered.
    pub(crate) fn skip_question(&mut self) -> Option<()> {
        self.skip_name()?;
        self.take(4).map(drop)
    }

    /// Reads a record of any section.
    pub(crate) fn record(&mut self) -> Option<ResourceRecord<'a>> {
        self.skip_name()?;
        let kind = self.u16()?;
        let class = self.u16()?;
        let ttl_at = self.at;
        let ttl = self.u32()?;
        let length = self.u16()?;
        let data = self.take(length.into())?;

        Some(ResourceRecord {
            kind,
            class,
            ttl,
            ttl_at,
            data,
        })
    }
}

/// Returns the offsets of an uncompressed name's labels, starting with 0. Returns `None` if the
/// name is malformed.
pub(crate) fn labels(name: &[u8]) -> Option<impl Iterator<Item = usize> + '_> {
    let mut at = 0;
    loop {
        match usize::from(*name.get(at)?) {
            0 if at + 1 == name.len() => break,
            length @ 1..=MAX_LABEL => at += length + 1,
            _ => return None,
        }
    }

    let mut at = 0;
    Some(std::iter::from_fn(move || {
        let length = usize::from(*name.get(at)?);
        let start = at;
        at += length + 1;
        (length != 0).then_some(start)
    }))
}

/// Parsed query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    pub(crate) header: DnsHeader,
    /// First question; `None` if the query has none.
    pub(crate) question: Option<Question<'a>>,
    /// Maximum size of a UDP response that the client accepts according to its OPT record, in
    /// bytes.
    pub(crate) udp_size: Option<u16>,
    /// Field TTL of that record, which has the version of EDNS and its flags.
    pub(crate) edns_flags: u32,
}

impl<'a> Query<'a> {
    /// Parses a query. The error contains the header if that much was readable.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, Option<DnsHeader>> {
        let mut reader = DnsMessageReader::new(bytes);
        let header = reader.header().ok_or(None)?;
        Self::body(header, &mut reader).ok_or(Some(header))
    }

    fn body(header: DnsHeader, reader: &mut DnsMessageReader<'a>) -> Option<Self> {
        let [questions, records @ ..] = header.counts;
        let question = match questions {
            0 => None,
            _ => Some(reader.question()?),
        };
        for _ in 1..questions {
            reader.skip_question()?;
        }

        let (mut udp_size, mut edns_flags) = (None, 0);
        for _ in 0..records.iter().map(|count| u32::from(*count)).sum() {
            let record = reader.record()?;
            if record.kind == OPT {
                // A second OPT record makes the query malformed (RFC 6891, 6.1.1).
                if udp_size.replace(record.class).is_some() {
                    return None;
                }
                edns_flags = record.ttl;
            }
        }

        Some(Self {
            header,
            question,
            udp_size,
            edns_flags,
        })
    }

    /// Returns whether the query uses a later version of EDNS than 0, the only one there is.
    pub(crate) fn has_unknown_edns(&self) -> bool {
        self.edns_flags & EDNS_VERSION != 0
    }

    /// Returns the length of what [`Self::put_opt`] adds, in bytes.
    pub(crate) fn opt_length(&self) -> usize {
        self.udp_size.map_or(0, |_| OPT_LENGTH)
    }

    /// Ends the response `out` with an OPT record, if this query has one (RFC 6891, 7).
    pub(crate) fn put_opt(&self, out: &mut Vec<u8>) {
        let (Some(_), Some(additional)) = (self.udp_size, out.get_mut(HEADER - 1)) else {
            return;
        };
        *additional += 1;

        let code = if self.has_unknown_edns() { BADVERS } else { 0 };
        out.push(0);
        out.extend([OPT, COMMON_UDP_SIZE].map(u16::to_be_bytes).as_flattened());
        out.extend((code | (self.edns_flags & DNSSEC_OK)).to_be_bytes());
        out.extend([0, 0]);
    }
}

/// Addresses in a response.
pub(crate) struct DnsResponse {
    pub(crate) flags: u16,
    /// Addresses in the answer section, at the end of any chain of CNAME records.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the answer section has SRV records.
    pub(crate) has_services: bool,
    /// Longest TTL of the addresses, in seconds.
    pub(crate) ttl: u32,
}

impl DnsResponse {
    /// Parses a response, as far as its records are complete.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = DnsMessageReader::new(bytes);
        let header = reader.header()?;
        let [questions, answers, ..] = header.counts;
        for _ in 0..questions {
            reader.skip_question()?;
        }

        let mut response = Self {
            flags: header.flags,
            addresses: Vec::new(),
            has_services: false,
            ttl: 0,
        };
        for record in (0..answers).map_while(|_| reader.record()) {
            response.has_services |= record.kind == SRV;
            let address = match record.kind {
                A => <[u8; 4]>::try_from(record.data).ok().map(IpAddr::from),
                AAAA => <[u8; 16]>::try_from(record.data).ok().map(IpAddr::from),
                _ => continue,
            };
            response.addresses.extend(address);
            response.ttl = response.ttl.max(record.ttl);
        }

        Some(response)
    }
}

/// Returns a recursive query with the ID 0 for a name in wire format. With `udp_size` it has an OPT
/// record without options.
pub(crate) fn query(name: &[u8], kind: u16, udp_size: Option<u16>) -> Vec<u8> {
    let mut out = Vec::new();
    let counts = [1, 0, 0, udp_size.is_some().into()];
    put_header(
        &mut out,
        DnsHeader {
            id: 0,
            flags: RD,
            counts,
        },
    );

    out.extend(name);
    out.extend(kind.to_be_bytes());
    out.extend(IN.to_be_bytes());

    if let Some(size) = udp_size {
        out.push(0);
        out.extend([OPT, size, 0, 0, 0].map(u16::to_be_bytes).as_flattened());
    }
    out
}

/// Converts labels from wire format to lower-case text without a final dot. Bytes that are not
/// valid in a host name become `?`.
pub(crate) fn text(mut labels: &[u8]) -> String {
    let mut text = String::with_capacity(labels.len());
    while let [length @ 1..=u8::MAX, rest @ ..] = labels
        && let Some((label, rest)) = rest.split_at_checked(usize::from(*length))
    {
        for byte in label {
            let is_plain = byte.is_ascii_alphanumeric() || b"-_".contains(byte);
            text.push(if is_plain {
                byte.to_ascii_lowercase().into()
            } else {
                '?'
            });
        }
        text.push('.');
        labels = rest;
    }

    text.pop();
    text
}

/// Writes a header at the start of an empty message.
pub(crate) fn put_header(out: &mut Vec<u8>, header: DnsHeader) {
    for number in [header.id, header.flags].iter().chain(&header.counts) {
        out.extend(number.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn labels_of_a_name() {
        let starts = |name: &[u8]| labels(name).map(Iterator::collect::<Vec<_>>);
        assert_eq!(starts(b"\x01a\x02bc\0"), Some(vec![0, 2]));
        assert_eq!(starts(b"\0"), Some(vec![]));

        for bad in [
            &b""[..],
            b"\x01a",
            b"\x01a\0\0",
            b"\x02a\0",
            b"\xc0\x0c",
            b"\x41a\0",
        ] {
            assert_eq!(starts(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_question_is_not_compressed() {
        for (bytes, good) in [
            (&b"\x01a\0\0\x01\0\x01"[..], true),
            (b"\0\0\x01\0\x01", true),
            (b"\x01a\xc0\x0c\0\x01\0\x01", false),
            (b"\xc0\x0c\0\x01\0\x01", false),
            (b"\x01a\0\0\x01\0", false),
        ] {
            assert_eq!(
                DnsMessageReader::new(bytes).question().is_some(),
                good,
                "{bytes:?}"
            );
        }

        let long = [
            [b"\x3f".as_slice(), &[b'a'; 63]].concat().repeat(4),
            vec![0; 5],
        ]
        .concat();
        assert_eq!(DnsMessageReader::new(&long).question(), None, "257 bytes");
    }
}
