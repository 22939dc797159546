//! Encoding of the datagrams that carry reliable streams over UDP (wire.md 14.8).

/// First bytes of each datagram, which distinguish it from the other packets on sleeve's port.
/// Those begin with a peer name, which is never a multicast address as this is; or a session ID,
/// whose first bit is clear; or a NAT-T SPI, whose first twelve bits are set.
pub const PREFIX: [u8; 6] = *b"\xf7weave";
/// Maximum length of a TCP segment with its header, in bytes. Its datagram fits any path that
/// carries IPv6.
pub(super) const MAX_SEGMENT: usize = 1176;

/// Content of a datagram, after the prefix and the stream ID.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DatagramBody {
    /// Request for a cookie, padded to the length of the reply.
    Hello,
    Cookie(u64),
    /// The cookie and a TCP segment. The dialling end sends these until it receives its first
    /// segment.
    Open(u64, Vec<u8>),
    Segment(Vec<u8>),
    Reset,
    Ping,
    Pong,
}

impl DatagramBody {
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let (kind, cookie, segment): (u8, &[u8], &[u8]) = match self {
            Self::Hello => (1, &[0; 8], &[]),
            Self::Cookie(cookie) => (2, &cookie.to_be_bytes(), &[]),
            Self::Open(cookie, segment) => (3, &cookie.to_be_bytes(), segment),
            Self::Segment(segment) => (4, &[], segment),
            Self::Reset => (5, &[], &[]),
            Self::Ping => (6, &[], &[]),
            Self::Pong => (7, &[], &[]),
        };

        [&PREFIX[..], &id.to_be_bytes(), &[kind], cookie, segment].concat()
    }

    /// Returns the stream ID and the body; `None` if the datagram is malformed.
    pub(super) fn decode(datagram: &[u8]) -> Option<(u64, Self)> {
        let (id, rest) = split_number(datagram.strip_prefix(&PREFIX)?)?;
        let (kind, rest) = rest.split_first()?;
        if rest.len() > MAX_SEGMENT {
            return None;
        }

        let body = match (kind, split_number(rest)) {
            (1, Some(_)) => Self::Hello,
            (2, Some((cookie, _))) => Self::Cookie(cookie),
            (3, Some((cookie, segment))) => Self::Open(cookie, segment.to_vec()),
            (4, _) => Self::Segment(rest.to_vec()),
            (5, _) => Self::Reset,
            (6, _) => Self::Ping,
            (7, _) => Self::Pong,
            _ => return None,
        };
        Some((id, body))
    }
}

fn split_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), rest))
}

#[cfg(test)]
mod tests {
    use weave_mesh::handshake::DIALECT;
    use weave_testkit::sample::Sample;

    use super::DatagramBody;

    #[test]
    fn the_recorded_sample_of_connections_over_udp_is_unchanged() {
        let mut sample = Sample::open(&format!("protocol-{}/udp-connections", DIALECT.1));
        for (name, body) in [
            ("hello", DatagramBody::Hello),
            ("cookie", DatagramBody::Cookie(2)),
            ("open", DatagramBody::Open(2, vec![3, 4])),
            ("segment", DatagramBody::Segment(vec![3, 4])),
            ("reset", DatagramBody::Reset),
            ("ping", DatagramBody::Ping),
            ("pong", DatagramBody::Pong),
        ] {
            let datagram = body.encode(1);
            sample.check_bytes(name, &datagram);
            assert_eq!(DatagramBody::decode(&datagram), Some((1, body)));
        }
    }
}
