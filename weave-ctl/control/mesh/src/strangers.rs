//! Admission by address, for a peer that has neither a password nor a key (wire.md 2.7).
//!
//! Such a peer can judge others only by their addresses. A *stranger* connects from a public
//! address that neither the user nor another peer has named.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_types::Now;
use weave_types::connection::{ConnectionError, ConnectionState, ErrorKind};
use weave_types::name::PeerName;
use weave_types::socket_address::{is_link_local, is_private};

use super::core::{CompletedHandshake, Mesh, MeshOutput};
use super::message::MeshMessage;
use super::status::ConnectionStatus;

/// Number of refused strangers that the status shows.
const MAX_SHOWN: usize = 8;
/// Time for which it shows one. That exceeds the longest interval between a peer's attempts.
const SHOWN_FOR: Duration = Duration::from_mins(10);

/// Whether strangers are refused, and the latest that were.
#[derive(Debug, Default)]
pub(super) struct Strangers {
    are_refused: bool,
    /// Oldest first, each with the time of its last attempt.
    latest: VecDeque<(SocketAddr, Now)>,
}

impl Strangers {
    pub(super) fn forget(&mut self, ip: IpAddr) {
        self.latest.retain(|(address, _)| address.ip() != ip);
    }

    /// Returns a failed inbound connection for each recent stranger.
    pub(super) fn status(&self, now: Now) -> impl Iterator<Item = ConnectionStatus> {
        let recent = self
            .latest
            .iter()
            .filter(move |(_, at)| now < *at + SHOWN_FOR);
        recent.map(|(address, _)| ConnectionStatus {
            address: *address,
            outbound: false,
            state: ConnectionState::Failed,
            error: Some(refusal(address.ip())),
            retry: None,
            remote: None,
            conn: None,
            is_over_udp: false,
        })
    }
}

/// Returns the error that both ends show for a stranger at this address.
pub(super) fn refusal(ip: IpAddr) -> ConnectionError {
    let text = format!("{ip} is a public address that nobody has named, and there is no password");
    ConnectionError::new(ErrorKind::Stranger, text)
}

/// Returns whether an address can only belong to this host or to a private network.
fn is_local(ip: IpAddr) -> bool {
    is_private(ip)
        || ip.is_loopback()
        || is_link_local(ip)
        || matches!(ip, IpAddr::V4(ip) if ip.is_link_local())
}

impl Mesh {
    /// Refuses strangers from now on.
    pub fn refuse_strangers(&mut self) {
        self.strangers.are_refused = true;
    }

    /// Closes a stranger's connection, and tells it why. Returns whether it has done so.
    pub(super) fn refuse_if_stranger(&mut self, now: Now, handshake: &CompletedHandshake) -> bool {
        let remote = super::targets::canonical(handshake.remote);
        let ip = remote.ip();
        self.strangers.forget(ip);
        if !self.strangers.are_refused
            || handshake.outbound
            || is_local(ip)
            || self.is_named(handshake.features.name, ip)
        {
            return false;
        }

        let latest = &mut self.strangers.latest;
        latest.push_back((remote, now));
        latest.drain(..latest.len().saturating_sub(MAX_SHOWN));

        tracing::warn!(target: crate::sanitize::STRANGER, refusal = %refusal(ip), "connection refused");
        self.out.push(MeshOutput::SendAndClose {
            conn: handshake.conn,
            body: MeshMessage::Stranger(ip).encode(),
        });
        true
    }

    /// Returns whether the user or a peer has named this address, for the peer that uses it now.
    fn is_named(&self, name: PeerName, ip: IpAddr) -> bool {
        let reported = self
            .peers
            .iter()
            .flat_map(|peer| &peer.connections)
            .filter(|link| link.name == name)
            .filter_map(|link| link.remote_addr.parse().ok());
        let announced = self
            .peers
            .get(name)
            .into_iter()
            .flat_map(|peer| &peer.addresses);
        let remembered = self.address_book.get(name).into_iter();
        let remembered = remembered.flat_map(|peer| peer.addresses.iter().chain(&peer.announced));

        self.targets
            .direct_addresses()
            .chain(reported)
            .chain(announced.chain(remembered).copied())
            .any(|address| address.ip().to_canonical() == ip)
    }
}
