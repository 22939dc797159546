//! Summary of the paths to one peer, for the forwarding tables and the report. It is the same for
//! weave and Weave Net peers.

use weave_types::Now;
use weave_types::fallback::Fallback;
use weave_types::name::PeerName;

use crate::SessionId;
use crate::forwarding::{FastPath, Overlay, SleevePath};

/// The paths that a peer's frames take.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Adjacency {
    /// Overlay in use; `None` until one has worked.
    pub(crate) overlay: Option<Overlay>,
    pub(crate) tries_fast_path: bool,
    /// The fast path. It is set even while unusable, because the peer may already send on it.
    pub(crate) fast_path: Option<FastPath>,
    /// Maximum inner packet size of the VXLAN packets that sleeve's threads write, in bytes.
    pub(crate) vxlan_limit: u32,
    pub(crate) sleeve: Option<(SessionId, SleevePath)>,
    /// Peer to send fragments to: the destination itself, or a relay. `None` for Weave Net peers,
    /// which don't support these fragments.
    pub(crate) first_hop: Option<PeerName>,
}

/// Path to a peer, for the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStatus {
    /// Overlay in use; `None` while none works.
    pub overlay: Option<Overlay>,
    /// Name of the overlay in use, or of the one that is tried first.
    pub name: &'static str,
    /// Time at which the overlay was chosen.
    pub since: Now,
    /// Whether the connection tries the fast path.
    pub has_fast_path: bool,
    /// Reason why the fast path is not in use.
    pub fallback: Option<Fallback>,
    /// Whether sleeve is in use, and its frames go over TCP.
    pub is_over_tcp: bool,
    /// Whether frames pass only while the daemon runs.
    pub needs_daemon: bool,
    /// Whether frames bypass this host's network stack; `None` unless the fast path is in use.
    pub bypasses_stack: Option<bool>,
    /// Reason why frames go through this host's network stack, if that is unusual for this
    /// connection.
    pub detour: Option<String>,
    /// Reason why no overlay works any more.
    pub failure: Option<String>,
    /// Largest inner packet on the overlay called `name`, in bytes.
    pub mtu: u32,
    /// Reason why the fast path carries less than this host's overlay MTU.
    pub mtu_limited: Option<String>,
    /// Overlay MTU of the neighbour, in bytes.
    pub remote_mtu: Option<u32>,
    /// MTU of the underlay path, in bytes.
    pub path_mtu: Option<u32>,
    /// Whether the overlays are encrypted; `None` without a password.
    pub sealed: Option<bool>,
    /// Prefix of the IPv6 addresses of the neighbour's containers.
    pub ipv6_prefix: Option<String>,
    /// Program and version; `None` for Weave Net 2.
    pub implementation: Option<String>,
}
