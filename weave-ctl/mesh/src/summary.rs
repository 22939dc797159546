//! Topology payload: peers and their connections (wire.md 3.5.3).

use weave_types::name::{PeerName, ShortId};

use super::gob::{Decoder, Encoder, Field, Fields, GobError, RecordReader, Type, put_uint};
use super::ipv6_address;
use super::sanitize::printable;

/// Record of one peer as carried by gossip, with its complete list of connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerSummary {
    pub name: PeerName,
    pub nickname: String,
    /// Identifier of the peer's process; 0 for a placeholder, of which only the name is known.
    pub uid: u64,
    /// Version, incremented by the peer on each change.
    pub version: u64,
    /// Short ID; `None` if absent or out of range (wire.md 12.12).
    pub short_id: Option<ShortId>,
    /// Connections as reported by this peer; sorted by name in records stored by the mesh.
    pub connections: Vec<ConnectionSummary>,
}

impl PeerSummary {
    /// Returns whether this peer reports an established connection with `other`. Requires sorted connections.
    #[must_use]
    pub fn is_established_with(&self, other: PeerName) -> bool {
        self.connection_with(other).is_some_and(|link| link.established)
    }

    /// Returns this peer's connection with `other`. Requires sorted connections.
    #[must_use]
    pub(crate) fn connection_with(&self, other: PeerName) -> Option<&ConnectionSummary> {
        let found = self.connections.binary_search_by_key(&other, |link| link.name);
        self.connections.get(found.ok()?)
    }
}

/// Directed connection as reported by the peer that owns the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionSummary {
    /// Name of the remote end.
    pub name: PeerName,
    /// `ip:port` of the remote end, as seen by the reporting peer.
    pub remote_addr: String,
    /// True if the reporting peer dialled.
    pub outbound: bool,
    /// True if the reporting peer has established the connection.
    pub established: bool,
}

const PEER_FIELDS: [(&str, Type); 6] = [
    ("NameByte", Type::Bytes),
    ("NickName", Type::String),
    ("UID", Type::Uint),
    ("Version", Type::Uint),
    ("ShortID", Type::Uint),
    ("HasShortID", Type::Bool),
];

const CONNECTION_FIELDS: [(&str, Type); 4] = [
    ("NameByte", Type::Bytes),
    ("RemoteTCPAddr", Type::String),
    ("Outbound", Type::Bool),
    ("Established", Type::Bool),
];

static PEER: Type = Type::Struct("peerSummary", &PEER_FIELDS);
static CONNECTIONS: Type = Type::Slice(&Type::Struct("connectionSummary", &CONNECTION_FIELDS));

/// Encodes the payload of a topology message.
#[must_use]
pub fn encode_topology<'a>(peers: impl IntoIterator<Item = &'a PeerSummary>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for peer in peers {
        encoder.encode_with(&PEER, |out| {
            Fields::new(out)
                .bytes(&peer.name.to_bytes())
                .bytes(peer.nickname.as_bytes())
                .uint(peer.uid)
                .uint(peer.version)
                .uint(peer.short_id.map_or(0, |id| id.get().into()))
                .bool(peer.short_id.is_some())
                .end();
        });
        encoder.encode_with(&CONNECTIONS, |out| {
            put_uint(out, peer.connections.len() as u64);
            for connection in &peer.connections {
                let ipv6 = ipv6_address::encode(connection);
                let address = ipv6.as_ref().unwrap_or(&connection.remote_addr);
                Fields::new(out)
                    .bytes(&connection.name.to_bytes())
                    .bytes(address.as_bytes())
                    .bool(connection.outbound && ipv6.is_none())
                    .bool(connection.established)
                    .end();
            }
        });
    }
    encoder.finish()
}

/// Decodes the payload of a topology message. See [`decode_topology_if`].
pub(crate) fn decode_topology(payload: &[u8]) -> Result<Vec<PeerSummary>, GobError> {
    decode_topology_if(payload, &mut 0, |_| true)
}

/// Decodes the payload of a topology message (wire.md 4.2.3 step 1).
///
/// Peers and connections whose name is zero or not six bytes long are skipped and counted in `skipped`: Weave Net
/// relays them, so they must not end the connection. If the payload ends before a peer's list of connections, that peer
/// is ignored. Any other deviation is an error.
///
/// Most records that arrive are known already. `accepts` therefore receives each record without its
/// connections; if it returns false, the connections are validated but not stored.
pub(crate) fn decode_topology_if(
    payload: &[u8],
    skipped: &mut u64,
    accepts: impl Fn(&PeerSummary) -> bool,
) -> Result<Vec<PeerSummary>, GobError> {
    let mut decoder = Decoder::new(payload);
    let mut peer_reader = RecordReader::new(PEER_FIELDS);
    let mut connection_reader = RecordReader::new(CONNECTION_FIELDS);
    let mut peers = Vec::new();
    while let Some(fields) = peer_reader.next(&mut decoder)? {
        let peer = decode_peer(fields);
        let wanted = matches!(&peer, Ok(Some(peer)) if accepts(peer));
        let mut connections = Vec::new();
        // Malformed data is reported before values of the wrong kind, and errors in the connections before
        // errors in the peer.
        let mut verdict = Ok(());
        let mut left_out = 0;
        let found = connection_reader.next_slice(&mut decoder, |fields| {
            if verdict.is_ok() {
                match decode_connection(fields, wanted) {
                    Ok(Some(connection)) => connections.extend(connection),
                    Ok(None) => left_out += 1,
                    Err(error) => verdict = Err(error),
                }
            }
        })?;
        match found {
            None => break,
            Some(false) => return Err(GobError::WrongType("connections")),
            Some(true) => *skipped += left_out,
        }
        verdict?;
        match peer? {
            Some(peer) => peers.push(PeerSummary { connections, ..peer }),
            None => *skipped += 1,
        }
    }
    Ok(peers)
}

/// Returns `Ok(None)` if the name is invalid, and `Ok(Some(None))` if the connection is valid but not wanted.
fn decode_connection(
    fields: [Field<'_>; 4],
    wanted: bool,
) -> Result<Option<Option<ConnectionSummary>>, GobError> {
    let [name, remote_addr, outbound, established] = fields;
    let Some(name) = PeerName::from_bytes(name.bytes("NameByte")?) else {
        return Ok(None);
    };
    let remote_addr = remote_addr.bytes("RemoteTCPAddr")?;
    let outbound = outbound.bool("Outbound")?;
    let established = established.bool("Established")?;
    Ok(Some(wanted.then(|| {
        let text = printable(remote_addr);
        let ipv6 = ipv6_address::decode(&text).filter(|_| !outbound);
        let (remote_addr, outbound) = ipv6.unwrap_or_else(|| (text.into_owned(), outbound));
        ConnectionSummary {
            name,
            remote_addr,
            outbound,
            established,
        }
    })))
}

/// Returns the record without connections; `None` if the name is invalid.
fn decode_peer(fields: [Field<'_>; 6]) -> Result<Option<PeerSummary>, GobError> {
    let [name, nickname, uid, version, short_id, has_short_id] = fields;
    let Some(name) = PeerName::from_bytes(name.bytes("NameByte")?) else {
        return Ok(None);
    };
    let short_id = ShortId::new(short_id.uint("ShortID")?);
    Ok(Some(PeerSummary {
        name,
        nickname: printable(nickname.bytes("NickName")?).into_owned(),
        uid: uid.uint("UID")?,
        version: version.uint("Version")?,
        short_id: short_id.filter(|_| has_short_id.bool("HasShortID") == Ok(true)),
        connections: Vec::new(),
    }))
}

#[cfg(test)]
#[path = "summary_tests.rs"]
pub(super) mod tests;
