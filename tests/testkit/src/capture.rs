//! Packet captures of TCP connections between Weave Net peers, with the key logs that decrypt them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::unhex;

/// Two peers without a password.
pub const PLAIN: &[u8] = include_bytes!("../fixtures/pcap/01-plain-tcp.pcap");
/// Three peers that allocate addresses, captured at the first one.
pub const IPAM: &[u8] = include_bytes!("../fixtures/pcap/04-ipam-h1view-tcp.pcap");

/// Two peers with a password.
pub const ENCRYPTED: &[u8] = include_bytes!("../fixtures/pcap/02-encrypted-tcp.pcap");
/// Key logs of both ends of [`ENCRYPTED`].
pub const ENCRYPTED_KEYS: &str = concat!(
    include_str!("../fixtures/pcap/02-encrypted.h1.keylog"),
    include_str!("../fixtures/pcap/02-encrypted.h2.keylog")
);
/// Two peers with different passwords.
pub const WRONG_PASSWORD: &[u8] = include_bytes!("../fixtures/pcap/07-wrong-password-tcp.pcap");
/// Key log of the accepting end of [`WRONG_PASSWORD`].
pub const WRONG_PASSWORD_KEYS: &str = include_str!("../fixtures/pcap/07-wrong-password.h1.keylog");
/// A peer with a password connects to a peer without one.
pub const PASSWORD_OR_NONE: &[u8] =
    include_bytes!("../fixtures/pcap/08-encrypted-vs-plain-tcp.pcap");
/// Three peers in a line with a password, captured at the middle one.
pub const RELAY: &[u8] = include_bytes!("../fixtures/pcap/11-relay-encrypted-tcp.pcap");
/// Key log of the middle peer of [`RELAY`] for both connections.
pub const RELAY_KEYS: &str = include_str!("../fixtures/pcap/11-relay-encrypted.h2.keylog");
/// Two peers with a password and protocol version 1.
pub const VERSION_1: &[u8] = include_bytes!("../fixtures/pcap/12-protocolv1-encrypted-tcp.pcap");
/// Key logs of both ends of [`VERSION_1`].
pub const VERSION_1_KEYS: &str = concat!(
    include_str!("../fixtures/pcap/12-protocolv1-encrypted.h1.keylog"),
    include_str!("../fixtures/pcap/12-protocolv1-encrypted.h2.keylog")
);

/// Keys of one end of an encrypted connection, from one line of a key log.
#[derive(Clone)]
pub struct KeyLogEntry {
    pub local: SocketAddrV4,
    pub remote: SocketAddrV4,
    /// Whether the local end opened the connection.
    pub outbound: bool,
    pub password: String,
    pub local_private: [u8; 32],
    pub remote_public: [u8; 32],
    pub session_key: [u8; 32],
}

/// Parses a key log.
pub fn secrets(keylog: &str) -> Vec<KeyLogEntry> {
    keylog.lines().map(parse_secret).collect()
}

fn parse_secret(line: &str) -> KeyLogEntry {
    KeyLogEntry {
        local: field(line, "local").parse().unwrap(),
        remote: field(line, "remote").parse().unwrap(),
        outbound: field(line, "outbound") == "true",
        password: field(line, "password").to_owned(),
        local_private: key_field(line, "localpriv"),
        remote_public: key_field(line, "remotepub"),
        session_key: key_field(line, "sessionkey"),
    }
}

/// Returns the value of `name=value` in a line of a key log.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    let mut fields = line.split(' ').filter_map(|field| field.split_once('='));
    fields.find(|(key, _)| *key == name).unwrap().1
}

fn key_field(line: &str, name: &str) -> [u8; 32] {
    <[u8; 32]>::try_from(unhex(field(line, name))).unwrap()
}

fn be16(bytes: &[u8]) -> u16 {
    u16::from_be_bytes([bytes[0], bytes[1]])
}

fn be32(bytes: &[u8]) -> u32 {
    u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

/// Direction of a TCP connection: source and destination.
pub type Flow = (SocketAddrV4, SocketAddrV4);

/// Reassembles the TCP streams of a capture (little-endian pcap, Ethernet, IPv4), one for each
/// direction.
pub fn streams(pcap: &[u8]) -> BTreeMap<Flow, Vec<u8>> {
    let mut flows: BTreeMap<Flow, (u32, Vec<u8>)> = BTreeMap::new();
    let mut rest = &pcap[24..];
    while !rest.is_empty() {
        let size = u32::from_le_bytes([rest[8], rest[9], rest[10], rest[11]]) as usize;
        let ip = &rest[16 + 14..16 + size];
        rest = &rest[16 + size..];

        let ip = &ip[..usize::from(be16(&ip[2..]))];
        let tcp = &ip[usize::from(ip[0] & 15) * 4..];
        let address = |at: usize| Ipv4Addr::from(be32(&ip[at..]));
        let flow = (
            SocketAddrV4::new(address(12), be16(tcp)),
            SocketAddrV4::new(address(16), be16(&tcp[2..])),
        );
        let (sequence, syn) = (be32(&tcp[4..]), tcp[13] & 2 != 0);
        let data = &tcp[usize::from(tcp[12] >> 4) * 4..];

        if syn {
            flows.insert(flow, (sequence.wrapping_add(1), Vec::new()));
        } else if let Some((start, stream)) = flows.get_mut(&flow) {
            let at = sequence.wrapping_sub(*start) as usize;
            // A retransmission may overlap with earlier data. A missing segment is a fault of the
            // capture.
            if !data.is_empty() && at + data.len() > stream.len() {
                assert!(at <= stream.len(), "segment missing");
                stream.truncate(at);
                stream.extend_from_slice(data);
            }
        }
    }

    flows
        .into_iter()
        .map(|(flow, (_, stream))| (flow, stream))
        .collect()
}

/// Splits one direction of an unencrypted connection into the protocol header, the encryption flag
/// and the messages. The flag is 0xff if the stream ends after the header.
pub fn parts(stream: &[u8]) -> (&[u8], u8, Vec<&[u8]>) {
    let (header, rest) = stream.split_at(7);
    let (flag, mut rest) = rest.split_first().unwrap_or((&0xff, &[]));

    let mut bodies = Vec::new();
    while let Some((size, tail)) = rest.split_first_chunk::<4>() {
        let Some((body, tail)) = tail.split_at_checked(u32::from_be_bytes(*size) as usize) else {
            break;
        };
        bodies.push(body);
        rest = tail;
    }

    assert!(rest.is_empty(), "incomplete message");
    (header, *flag, bodies)
}
