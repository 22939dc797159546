//! Exemption from network policy for the TCP resets with which the daemon ends forbidden connections.

use std::net::SocketAddr;
use std::path::Path;

use weave_common::host_ip;
use weave_common::policy::{Direction, Flow, FlowState, TCP};

use super::banks::monotonic_s;
use super::pins;
use crate::fastdp::maps::MapsError;
use crate::fastdp::table::Hash;

/// Time for which a reset may pass, in seconds.
const LIFETIME_S: u32 = 10;

/// Lets the reset of a connection leave the port `ifindex`. The socket is gone by the time its reset gets there, so the
/// programs could not tell that packet from a forged one.
///
/// # Errors
/// Fails if the table of flows cannot be written.
pub fn permit_reset(
    bpf_dir: &Path,
    ifindex: u32,
    local: SocketAddr,
    remote: SocketAddr,
) -> Result<(), MapsError> {
    let flow = Flow {
        local: host_ip(local.ip()),
        remote: host_ip(remote.ip()),
        ifindex,
        local_port: local.port().to_be(),
        remote_port: remote.port().to_be(),
        protocol: TCP.into(),
        packet_id: 0,
    };
    let state = FlowState {
        expires_s: monotonic_s() + LIFETIME_S,
        direction: Direction::Egress as u32,
        owner: 0,
    };
    Hash::open(bpf_dir, pins::FLOWS)?.set(flow, Some(state))
}
