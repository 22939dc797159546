//! Wire format of topology records between weave peers. There is one record per peer. It is sent
//! either complete, or as a delta that lists only the changed connections; `PeerUpdate` is the
//! decoded form of both.
//!
//! ```text
//! flags (1): 1 has a short ID, 2 incomplete, 4 has addresses, 8 has a limit, 16 signed
//! name (6) | nickname | UID (8) | version | [signature (64)]
//! [short ID (2)] | [full mesh limit] | [number of addresses | for each: length of the IP address | IP address | port (2)]
//! [base version | hash of the resulting connections (8) | names of removed connections], if incomplete
//! connections: name (6) | flags (1): 1 dialled, 2 established, 4 IPv4, 8 IPv6, 12 text, 16 on demand | address
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV4, SocketAddrV6};

use weave_types::name::{PeerName, ShortId};

use super::wire::{Reader, WireError, Writer};
use super::{Version, Versions, hash, mix};
use crate::candidates::MAX_ANNOUNCED;
use crate::peers::{MAX_NICKNAME, TopologyTable};
use crate::sanitize::printable;
use crate::signing::Signature;
use crate::summary::{ConnectionSummary, PeerSummary};

const SHORT_ID: u8 = 1;
const CHANGES: u8 = 2;
const ADDRESSES: u8 = 4;
const LIMIT: u8 = 8;
const SIGNED: u8 = 16;
const OUTBOUND: u8 = 1;
const ESTABLISHED: u8 = 2;
const IPV4: u8 = 4;
const IPV6: u8 = 8;
const TEXT: u8 = 12;
const ON_DEMAND: u8 = 16;
/// Minimum size of an encoded connection, in bytes.
const MIN_CONNECTION_SIZE: usize = 7;

/// Decoded record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerUpdate {
    /// Complete record, or a record that contains only the changed connections.
    pub(crate) peer: PeerSummary,
    /// Data needed to complete the record; `None` if it is complete.
    pub(crate) changes: Option<ConnectionChanges>,
}

/// Description of the changes in an incomplete [`PeerUpdate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectionChanges {
    /// Oldest version to which the changes can be applied.
    pub(crate) base: u64,
    /// Hash of the resulting connections.
    pub(crate) hash: u64,
    /// Removed connections.
    pub(crate) gone: Vec<PeerName>,
}

/// Returns the version (number and tag) of a record; `None` for a placeholder, which the peer has
/// not published itself.
#[must_use]
pub(crate) fn record_version(peer: &PeerSummary) -> Option<Version> {
    let flags =
        u64::from(peer.short_id.is_some()) | u64::from(peer.full_mesh_limit.is_some()) << 32;
    let tag = mix(peer.uid.wrapping_mul(2) ^ (peer.uid >> 63) ^ flags);
    let is_published = peer.uid != 0 && (peer.version != 0 || !peer.connections.is_empty());

    is_published.then_some(Version {
        number: peer.version,
        tag: tag as u32,
    })
}

/// Returns the versions of all peers.
#[must_use]
pub(crate) fn versions(peers: &TopologyTable) -> Versions {
    peers
        .iter()
        .filter_map(|p| Some((p.name.as_u64(), record_version(p)?)))
        .collect()
}

/// Encodes the `wanted` topology records, up to about `limit` bytes. A record is sent as a delta if
/// the neighbour's version is recent enough. See [`super::Reconcile::records`].
#[must_use]
pub(crate) fn records(peers: &TopologyTable, wanted: &mut Versions, limit: usize) -> Vec<u8> {
    let mut out = Writer::default();
    while out.0.len() < limit
        && let Some((key, has)) = wanted.pop_first()
    {
        let Some(peer) = PeerName::from_u64(key).and_then(|name| peers.get(name)) else {
            continue;
        };
        let Some(ours) = record_version(peer) else {
            continue;
        };

        let can_send_changes = has.tag == ours.tag && has.number != 0 && has.number < ours.number;
        let changed = if can_send_changes {
            peers
                .history(peer.name)
                .and_then(|h| h.since(peer.uid, has.number))
        } else {
            None
        };
        match changed {
            None => put(&mut out, peer, peer.connections.iter(), None),
            Some(changed) => {
                let links: BTreeMap<PeerName, &ConnectionSummary> =
                    peer.connections.iter().map(|l| (l.name, l)).collect();
                let given = changed.iter().filter_map(|name| links.get(name).copied());
                let gone = changed.iter().filter(|name| !links.contains_key(name));
                let changes = ConnectionChanges {
                    base: has.number,
                    hash: hash_links(&peer.connections),
                    gone: gone.copied().collect(),
                };
                put(&mut out, peer, given, Some(&changes));
            }
        }
    }

    out.0
}

/// Returns the bytes that a record's signature covers: its complete encoding without the signature.
/// The nickname is sanitised and truncated first, because receivers store it that way.
pub(crate) fn signed_bytes(peer: &PeerSummary) -> Vec<u8> {
    let nickname = printable(peer.nickname.as_bytes());
    let unsigned = PeerSummary {
        nickname: nickname[..nickname.floor_char_boundary(MAX_NICKNAME)].to_owned(),
        connections: Vec::new(),
        addresses: peer.addresses.clone(),
        signature: None,
        ..*peer
    };

    let mut out = Writer::default();
    put(&mut out, &unsigned, peer.connections.iter(), None);
    out.0
}

fn put<'a>(
    out: &mut Writer,
    peer: &PeerSummary,
    links: impl Iterator<Item = &'a ConnectionSummary>,
    changes: Option<&ConnectionChanges>,
) {
    let short = if peer.short_id.is_some() { SHORT_ID } else { 0 };
    let addresses = if peer.addresses.is_empty() {
        0
    } else {
        ADDRESSES
    };
    let limit = if peer.full_mesh_limit.is_some() {
        LIMIT
    } else {
        0
    };
    let signed = if peer.signature.is_some() { SIGNED } else { 0 };
    let partial = if changes.is_some() { CHANGES } else { 0 };
    out.0.push(short | addresses | limit | signed | partial);

    out.0.extend(peer.name.to_bytes());
    out.bytes(peer.nickname.as_bytes());
    out.0.extend(peer.uid.to_be_bytes());
    out.uint(peer.version);
    out.0
        .extend(peer.signature.iter().flat_map(|signature| signature.0));

    if let Some(id) = peer.short_id {
        out.0.extend(id.get().to_be_bytes());
    }
    if let Some(limit) = peer.full_mesh_limit {
        out.uint(limit.into());
    }
    if !peer.addresses.is_empty() {
        put_addresses(out, &peer.addresses);
    }

    if let Some(changes) = changes {
        out.uint(changes.base);
        out.0.extend(changes.hash.to_be_bytes());
        out.uint(changes.gone.len() as u64);
        for name in &changes.gone {
            out.0.extend(name.to_bytes());
        }
    }

    let links: Vec<_> = links.collect();
    out.uint(links.len() as u64);
    for link in links {
        put_link(out, link);
    }
}

fn put_addresses(out: &mut Writer, addresses: &[SocketAddr]) {
    out.uint(addresses.len() as u64);
    for address in addresses {
        match address.ip() {
            IpAddr::V4(ip) => out.bytes(&ip.octets()),
            IpAddr::V6(ip) => out.bytes(&ip.octets()),
        }
        out.0.extend(address.port().to_be_bytes());
    }
}

fn read_addresses(input: &mut Reader<'_>) -> Result<Vec<SocketAddr>, WireError> {
    let count = input.count(1)?;
    if count > MAX_ANNOUNCED {
        return Err(WireError::OutOfRange("number of addresses"));
    }

    let mut addresses = Vec::new();
    for _ in 0..count {
        let ip = match input.byte()? {
            4 => IpAddr::from(input.array::<4>()?),
            16 => IpAddr::from(input.array::<16>()?),
            _ => return Err(WireError::OutOfRange("length of an address")),
        };
        addresses.push(SocketAddr::new(ip, u16::from_be_bytes(input.array()?)));
    }

    Ok(addresses)
}

/// Returns the flags of a connection, without the format of its address.
fn link_flags(link: &ConnectionSummary) -> u8 {
    let outbound = if link.outbound { OUTBOUND } else { 0 };
    let established = if link.established { ESTABLISHED } else { 0 };
    let on_demand = if link.on_demand { ON_DEMAND } else { 0 };
    outbound | established | on_demand
}

fn put_link(out: &mut Writer, link: &ConnectionSummary) {
    let flags = link_flags(link);
    out.0.extend(link.name.to_bytes());

    let text = link.remote_addr.as_str();
    // Use the compact binary form only if it converts back to exactly the same text, because Weave
    // Net peers must receive the text unchanged.
    let address = text.parse::<SocketAddr>().ok();
    match address.filter(|addr| addr.to_string() == text) {
        Some(SocketAddr::V4(addr)) => {
            out.0.push(flags | IPV4);
            out.0.extend(addr.ip().octets());
            out.0.extend(addr.port().to_be_bytes());
        }
        Some(SocketAddr::V6(addr)) if addr.scope_id() == 0 => {
            out.0.push(flags | IPV6);
            out.0.extend(addr.ip().octets());
            out.0.extend(addr.port().to_be_bytes());
        }
        _ if text.is_empty() => out.0.push(flags),
        _ => {
            out.0.push(flags | TEXT);
            out.bytes(text.as_bytes());
        }
    }
}

/// Decodes the output of [`records`]; skips peers with an invalid name.
pub(crate) fn decode(payload: &[u8]) -> Result<Vec<PeerUpdate>, WireError> {
    let mut input = Reader(payload);
    let mut records = Vec::new();
    while !input.0.is_empty() {
        let flags = input.byte()?;
        let name = PeerName::from_bytes(input.take(6)?);
        let nickname = printable(input.bytes()?).into_owned();
        let uid = u64::from_be_bytes(input.array()?);
        let version = input.uint()?;

        let signature = match flags & SIGNED {
            0 => None,
            _ => Some(Signature(input.array()?)),
        };
        let short_id = match flags & SHORT_ID {
            0 => None,
            _ => ShortId::new(u16::from_be_bytes(input.array()?).into()),
        };
        let full_mesh_limit = match flags & LIMIT {
            0 => None,
            _ => Some(u32::try_from(input.uint()?).unwrap_or(u32::MAX)),
        };
        let addresses = match flags & ADDRESSES {
            0 => Vec::new(),
            _ => read_addresses(&mut input)?,
        };
        let changes = match flags & CHANGES {
            0 => None,
            _ => Some(read_changes(&mut input)?),
        };

        let connections = (0..input.count(MIN_CONNECTION_SIZE)?)
            .filter_map(|_| read_link(&mut input).transpose())
            .collect::<Result<_, _>>()?;

        records.extend(name.map(|name| PeerUpdate {
            peer: PeerSummary {
                name,
                nickname,
                uid,
                version,
                short_id,
                connections,
                addresses,
                full_mesh_limit,
                signature,
            },
            changes,
        }));
    }

    Ok(records)
}

fn read_changes(input: &mut Reader<'_>) -> Result<ConnectionChanges, WireError> {
    let base = input.uint()?;
    let hash = u64::from_be_bytes(input.array()?);
    let gone = (0..input.count(6)?)
        .filter_map(|_| input.take(6).map(PeerName::from_bytes).transpose())
        .collect::<Result<_, _>>()?;
    Ok(ConnectionChanges { base, hash, gone })
}

fn read_link(input: &mut Reader<'_>) -> Result<Option<ConnectionSummary>, WireError> {
    let name = PeerName::from_bytes(input.take(6)?);
    let flags = input.byte()?;
    let remote_addr = match flags & TEXT {
        IPV4 => {
            let ip: [u8; 4] = input.array()?;
            SocketAddrV4::new(ip.into(), u16::from_be_bytes(input.array()?)).to_string()
        }
        IPV6 => {
            let ip: [u8; 16] = input.array()?;
            SocketAddrV6::new(ip.into(), u16::from_be_bytes(input.array()?), 0, 0).to_string()
        }
        TEXT => printable(input.bytes()?).into_owned(),
        _ => String::new(),
    };

    Ok(name.map(|name| ConnectionSummary {
        name,
        remote_addr,
        outbound: flags & OUTBOUND != 0,
        established: flags & ESTABLISHED != 0,
        on_demand: flags & ON_DEMAND != 0,
    }))
}

impl PeerUpdate {
    /// Returns the complete record, given the known record of the peer; `None` if the changes do
    /// not fit.
    #[must_use]
    pub(crate) fn complete(self, known: Option<&PeerSummary>) -> Option<PeerSummary> {
        let Some(changes) = self.changes else {
            return Some(self.peer);
        };

        let known = known.filter(|k| k.uid == self.peer.uid && k.version >= changes.base)?;
        let mut links: BTreeMap<PeerName, ConnectionSummary> = known
            .connections
            .iter()
            .map(|l| (l.name, l.clone()))
            .collect();
        links.extend(self.peer.connections.into_iter().map(|l| (l.name, l)));
        for name in &changes.gone {
            links.remove(name);
        }

        let connections: Vec<ConnectionSummary> = links.into_values().collect();
        (hash_links(&connections) == changes.hash).then_some(PeerSummary {
            connections,
            ..self.peer
        })
    }
}

fn hash_links(links: &[ConnectionSummary]) -> u64 {
    links.iter().fold(0, |sum: u64, link| {
        let flags = u64::from(link_flags(link));
        let address = hash(link.remote_addr.as_bytes());
        mix(mix(mix(sum ^ link.name.as_u64()) ^ address).wrapping_add(flags))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(n: u64) -> PeerName {
        PeerName::from_u64(n).unwrap()
    }

    fn link() -> impl Strategy<Value = ConnectionSummary> {
        let address = prop_oneof![
            any::<([u8; 4], u16)>().prop_map(|a| SocketAddr::from(a).to_string()),
            any::<([u16; 8], u16)>().prop_map(|a| SocketAddr::from(a).to_string()),
            Just(String::new()),
            Just("10.0.0.01:80".to_owned()),
            Just("[fe80::1%3]:6783".to_owned()),
            "[^\\pC\\p{Zl}\\p{Zp}]{0,15}",
        ];
        (2..9_u64, address, any::<[bool; 3]>()).prop_map(
            |(to, remote_addr, [outbound, established, on_demand])| ConnectionSummary {
                name: name(to),
                remote_addr,
                outbound,
                established,
                on_demand,
            },
        )
    }

    fn states() -> impl Strategy<Value = Vec<PeerSummary>> {
        let links = prop::collection::vec(link(), 0..6);
        let step = (links, 0..2_u64, 1..4_u64, any::<bool>());
        prop::collection::vec(step, 1..12).prop_map(|steps| {
            let mut uid = 1;
            let mut version = 0;
            let state = |(mut connections, restart, grows, short): (
                Vec<ConnectionSummary>,
                u64,
                u64,
                bool,
            )| {
                connections.sort_by_key(|l| l.name);
                connections.dedup_by_key(|l| l.name);
                uid += u64::from(restart == 1 && version % 3 == 0);
                version += grows;
                PeerSummary {
                    name: name(1),
                    nickname: "one".to_owned(),
                    uid,
                    version,
                    short_id: if short { ShortId::new(5) } else { None },
                    connections,
                    addresses: Vec::new(),
                    full_mesh_limit: Some(300),
                    signature: None,
                }
            };
            steps.into_iter().map(state).collect()
        })
    }

    fn table() -> TopologyTable {
        TopologyTable::new(PeerSummary {
            name: name(99),
            nickname: String::new(),
            uid: 99,
            version: 0,
            short_id: None,
            connections: Vec::new(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        })
    }

    proptest! {
            /// The requester may have seen any part of the history, and may learn more before the
            /// answer arrives.
            #[test]
            fn requested_records_arrive_unchanged(states in states(), seen in any::<[prop::sample::Index; 2]>()) {
                let mut sender = table();
                for state in &states {
                    drop(sender.apply(vec![state.clone()]));
                }
                let last = states.last().unwrap();
                prop_assert_eq!(sender.get(name(1)), Some(last));

                let mut seen = seen.map(|s| s.index(states.len()));
                seen.sort_unstable();
                let mut requester = table();
                requester.apply(vec![states[seen[0]].clone()]);
                let has = record_version(requester.get(name(1)).unwrap()).unwrap();
                let payload = records(&sender, &mut Versions::from([(1, has)]), 1000);
                requester.apply(vec![states[seen[1]].clone()]);

                let mut decoded = decode(&payload).unwrap();
                let record = decoded.pop().unwrap();
                if let Some(whole) = record.complete(requester.get(name(1))) {
                    prop_assert_eq!(&whole, last);
                } else {
                    // Happens only if the requester has seen another process of the peer meanwhile.
                    prop_assert!(states[seen[0]].uid != states[seen[1]].uid);
                }

                let payload = records(&sender, &mut Versions::from([(1, Version::default())]), 1000);
                prop_assert_eq!(decode(&payload).unwrap(), [PeerUpdate { peer: last.clone(), changes: None }]);
            }

            #[test]
            fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..200), states in states(),
                         at in any::<prop::sample::Index>(), byte: u8) {
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = decode(&bytes);

                let mut sender = table();
                for state in states {
                    drop(sender.apply(vec![state]));
                }
                bytes = records(&sender, &mut Versions::from([(1, Version::default())]), 1000);
                let at = at.index(bytes.len());
                bytes[at] = byte;
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = decode(&bytes);
            }
        }

    #[test]
    fn only_changed_connections_are_sent() {
        let link = |to: u64| ConnectionSummary {
            name: name(to),
            remote_addr: format!("10.0.0.{to}:6783"),
            outbound: true,
            established: true,
            on_demand: false,
        };
        let mut record = PeerSummary {
            name: name(1),
            nickname: "one".to_owned(),
            uid: 11,
            version: 1,
            short_id: None,
            connections: (2..100).map(link).collect(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        };

        let mut peers = table();
        peers.apply(vec![record.clone()]);
        let before = record_version(&record).unwrap();

        record.version = 2;
        record.connections.remove(7);
        record.connections.push(link(100));
        peers.apply(vec![record.clone()]);

        let mut whole = Versions::from([(1, Version::default())]);
        let mut changes = Versions::from([(1, before)]);
        let sizes = [&mut whole, &mut changes].map(|wanted| records(&peers, wanted, 1 << 20).len());
        assert!(sizes[0] > 1000 && sizes[1] < 100, "{sizes:?}");
    }

    /// Checks the encoding against the test vectors in wire.md B.7.
    #[test]
    fn vectors_of_the_specification() {
        let link = |to: u64| ConnectionSummary {
            name: name(0x0200_0000_0000 + to),
            remote_addr: format!("10.0.0.{to}:6783"),
            outbound: true,
            established: true,
            on_demand: false,
        };
        let peer = |version, links: &[u64]| PeerSummary {
            name: name(0x0200_0000_0001),
            nickname: "host1".to_owned(),
            uid: 0x1122_3344_5566_7788,
            version,
            short_id: ShortId::new(0x123),
            connections: links.iter().copied().map(link).collect(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        };
        let hex = |peers: &TopologyTable, has| {
            let mut wanted = Versions::from([(0x0200_0000_0001, has)]);
            let bytes = records(peers, &mut wanted, 1000);
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };

        let before = record_version(&peer(7, &[2])).unwrap();
        assert_eq!(before.tag, 0xe243_f502);

        let mut peers = table();
        peers.apply(vec![peer(7, &[2])]);
        assert_eq!(
            hex(&peers, Version::default()),
            "0102000000000105686f737431112233445566778807012301020000000002070a0000021a7f"
        );

        let mut peers = table();
        peers.apply(vec![peer(7, &[2, 3])]);
        peers.apply(vec![peer(8, &[2])]);
        assert_eq!(
            hex(&peers, before),
            "0302000000000105686f73743111223344556677880801230760d0b53d3b64fb890102000000000300"
        );
    }
}
