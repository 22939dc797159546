//! Topology records, and their encoding in Weave Net's gob format (wire.md 3.5.3).
//!
//! Each peer publishes a `PeerSummary` about itself, with a `ConnectionSummary` for each of its
//! connections. Together, these records are the topology.

use std::net::SocketAddr;

use weave_types::name::{PeerName, ShortId};

use super::gob::{Decoder, Encoder, GobError, GobType, GobValue, StructEncoder, put_uint};
use super::ipv6_address;
use super::signing::Signature;

/// Record of one peer as carried by gossip, with its complete list of connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerSummary {
    pub name: PeerName,
    pub nickname: String,
    /// Identifier of the peer's process; 0 for a placeholder record, which contains only the name.
    pub uid: u64,
    /// Version, incremented by the peer on each change.
    pub version: u64,
    /// Short ID; `None` if absent or out of range (wire.md 12.12).
    pub short_id: Option<ShortId>,
    /// Connections as reported by this peer; sorted by name in records stored by the mesh.
    pub connections: Vec<ConnectionSummary>,
    /// Addresses at which the peer says that it listens. Weave Net's format has no field for them.
    pub addresses: Vec<SocketAddr>,
    /// Largest number of peers with which the peer wants a full mesh; `None` for any number, as in
    /// Weave Net's format.
    pub full_mesh_limit: Option<u32>,
    /// Signature made with the peer's host key. Weave Net's format has no field for it.
    pub signature: Option<Signature>,
}

impl PeerSummary {
    /// Returns a record that its peer has not published yet, which has version 0 and no
    /// connections.
    pub(crate) fn unpublished(
        name: PeerName,
        nickname: &str,
        uid: u64,
        short_id: Option<ShortId>,
    ) -> Self {
        Self {
            name,
            nickname: nickname.to_owned(),
            uid,
            version: 0,
            short_id,
            connections: Vec::new(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        }
    }

    /// Restores from an earlier version the fields that a record loses when a Weave Net peer relays
    /// it.
    pub(crate) fn restore_from(&mut self, earlier: &Self) {
        if self.addresses.is_empty() {
            self.addresses.clone_from(&earlier.addresses);
        }
        if self.full_mesh_limit.is_none() {
            self.full_mesh_limit = earlier.full_mesh_limit;
            for link in &mut self.connections {
                link.on_demand = earlier
                    .connection_with(link.name)
                    .is_some_and(|old| old.on_demand && old.remote_addr == link.remote_addr);
            }
        }
    }

    /// Returns whether this peer reports an established connection with `other`. Requires sorted
    /// connections.
    #[must_use]
    pub fn is_established_with(&self, other: PeerName) -> bool {
        self.connection_with(other)
            .is_some_and(|link| link.established)
    }

    /// Returns this peer's connection with `other`. Requires sorted connections.
    #[must_use]
    pub(crate) fn connection_with(&self, other: PeerName) -> Option<&ConnectionSummary> {
        let found = self
            .connections
            .binary_search_by_key(&other, |link| link.name);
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
    /// True if the reporting peer opened the connection for its traffic in a partial mesh. Weave
    /// Net's format has no field for this flag.
    pub on_demand: bool,
}

const PEER_FIELDS: [(&str, GobType); 6] = [
    ("NameByte", GobType::Bytes),
    ("NickName", GobType::String),
    ("UID", GobType::Uint),
    ("Version", GobType::Uint),
    ("ShortID", GobType::Uint),
    ("HasShortID", GobType::Bool),
];

const CONNECTION_FIELDS: [(&str, GobType); 4] = [
    ("NameByte", GobType::Bytes),
    ("RemoteTCPAddr", GobType::String),
    ("Outbound", GobType::Bool),
    ("Established", GobType::Bool),
];

static PEER: GobType = GobType::Struct("peerSummary", &PEER_FIELDS);
static CONNECTIONS: GobType =
    GobType::Slice(&GobType::Struct("connectionSummary", &CONNECTION_FIELDS));

/// Encodes the payload of a topology message.
#[must_use]
pub fn encode_topology<'a>(peers: impl IntoIterator<Item = &'a PeerSummary>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for peer in peers {
        encoder.encode_with(&PEER, |out| {
            StructEncoder::new(out)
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
                StructEncoder::new(out)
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

/// Decodes the payload of a topology message (wire.md 4.2.3 step 1).
///
/// Peers and connections whose name is zero or not six bytes long are skipped and counted in
/// `skipped`: Weave Net relays them, so they must not end the connection. If the payload ends
/// before a peer's list of connections, that peer is ignored. Any other deviation is an error.
pub(crate) fn decode_topology(
    payload: &[u8],
    skipped: &mut u64,
) -> Result<Vec<PeerSummary>, GobError> {
    let mut decoder = Decoder::new(payload);
    let mut peers = Vec::new();
    while let Some(peer) = decoder.next_value()?
        && let Some(list) = decoder.next_value()?
    {
        let list = list.as_slice("connections")?;
        let connections: Vec<_> = list
            .iter()
            .filter_map(|connection| decode_connection(connection).transpose())
            .collect::<Result<_, _>>()?;
        *skipped += (list.len() - connections.len()) as u64;

        let Some(name) = PeerName::from_bytes(peer.bytes("NameByte")?) else {
            *skipped += 1;
            continue;
        };
        let short_id = ShortId::new(peer.uint("ShortID")?);
        peers.push(PeerSummary {
            name,
            nickname: peer.str("NickName")?.to_owned(),
            uid: peer.uint("UID")?,
            version: peer.uint("Version")?,
            short_id: if peer.bool("HasShortID") == Ok(true) {
                short_id
            } else {
                None
            },
            connections,
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        });
    }

    Ok(peers)
}

/// Returns `None` if the name is invalid.
fn decode_connection(value: &GobValue<'_>) -> Result<Option<ConnectionSummary>, GobError> {
    let Some(name) = PeerName::from_bytes(value.bytes("NameByte")?) else {
        return Ok(None);
    };

    let text = value.str("RemoteTCPAddr")?;
    let outbound = value.bool("Outbound")?;
    let ipv6 = if outbound {
        None
    } else {
        ipv6_address::decode(text)
    };
    let (remote_addr, outbound) = ipv6.unwrap_or_else(|| (text.to_owned(), outbound));

    Ok(Some(ConnectionSummary {
        name,
        remote_addr,
        outbound,
        established: value.bool("Established")?,
        on_demand: false,
    }))
}

#[cfg(test)]
#[path = "summary_tests.rs"]
mod tests;
