//! The paths from this host to each peer (docs/reference/monitoring.md).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::path_table::{PathHealth, PathTransport};

use super::{Access, Route};
use crate::operation;

/// Lists the paths to each peer.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ListPaths;
operation!(ListPaths => PathList, Route::get("/v1/paths", Access::Reader));

/// Path tables of this host, sorted by nickname. Peers that run Weave Net have none.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PathList {
    pub hosts: Vec<PathTable>,
}

/// All paths to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathTable {
    /// Nickname.
    pub name: String,
    /// Peer name.
    pub peer: String,
    pub paths: Vec<PathRow>,
}

/// One path, and what probes have shown about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathRow {
    /// `bypass`, `vxlan`, `esp`, `nat-t`, `sleeve`, `sleeve-in-tcp` or `relay`.
    #[schema(value_type = String)]
    pub transport: PathTransport,
    /// Address and port of the peer, unless the path is relayed. `esp` has no use for the port.
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
    /// Nickname of the relay.
    pub via: Option<String>,
    /// `validating`, `working`, `blocked` (it has never worked) or `failed`.
    #[schema(value_type = String)]
    pub health: PathHealth,
    /// Whether frames take this path.
    pub selected: bool,
    /// Shortest recent round trip between the daemons, in microseconds.
    pub round_trip_micros: Option<u64>,
    /// Share of the recent probes that were lost, in per cent.
    pub loss_percent: u8,
    /// Largest inner packet that has arrived, in bytes.
    pub mtu: Option<u16>,
}
