//! A peer's mesh connection. It contributes an address, a quick route for messages, and the means
//! to open a TCP stream for frames (wire.md 14.1).
//!
//! `PeerMeshConnection` stores what is known about it. The methods of `WeavePeer` here report the
//! connection as established once a direct path works, close it if none does for too long, and fall
//! back to a TCP stream where UDP is blocked.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_mesh::ConnId;
use weave_mesh::channel::FEATURE_IMPLEMENTATION;
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::socket_address::{is_link_local, zone};

use super::WeavePeer;
use super::kernel::UnderlayState;
use crate::host::{LocalHostState, PathContext};
use crate::key_exchange::SessionParameters;
use crate::message::{self, PathMessage};
use crate::mtu::MIN_MTU;
use crate::prober::PathId;
use crate::sleeve::SLEEVE;
use crate::{
    FASTDP, KernelCommand, NewConnection, NewPath, PathOutput, SessionId, SleeveCommand,
    VxlanProtection, feature,
};

/// Time without a direct path after which the connection is closed and dialled again.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time without any reply after which the connection is closed in a partial mesh. It is shorter,
/// because other hosts depend on this neighbour for gossip and floods.
const PARTIAL_MESH_TIMEOUT: Duration = Duration::from_secs(10);
/// Age of a connection at which all unicasts sent before it was opened must have arrived.
const SETTLED: Duration = Duration::from_secs(5);
/// The connection counts as dead if the peer's messages arrive only through other peers for this
/// long, plus two round trips.
const BYPASSED: Duration = Duration::from_millis(600);
/// Interval between attempts to open a stream.
const STREAM_RETRY: Duration = Duration::from_secs(3);

/// Progress of counting the routers on the way to a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HopCount {
    Due,
    Running,
    Done,
}

/// Mesh connection to a peer.
pub(super) struct PeerMeshConnection {
    pub(super) id: ConnId,
    pub(super) local: IpAddr,
    pub(super) remote: SocketAddr,
    pub(super) is_outbound: bool,
    pub(super) is_over_udp: bool,
    /// Route to the remote address, using the port of unencrypted VXLAN.
    pub(super) underlay: UnderlayState,
    pub(super) implementation: Option<String>,
    pub(super) ipv6_prefix: Option<String>,
    /// Number of routers between the two hosts, if it is small enough to be measured.
    pub(super) routers: Option<u8>,
    pub(super) hop_count: HopCount,
    /// Whether the peer has asked for a stream, and so has given up UDP.
    is_stream_requested: bool,
    next_stream_attempt: Now,
    since: Now,
    is_established: bool,
    pathless_since: Option<Now>,
    /// Time of the peer's first unicast after its latest message on the connection.
    bypassed_since: Option<Now>,
}

impl PeerMeshConnection {
    /// Returns whether either address is link-local. Such an address is only valid with a
    /// particular interface, which the VXLAN device cannot select.
    pub(super) fn is_link_local(&self) -> bool {
        is_link_local(self.local) || is_link_local(self.remote.ip())
    }
}

/// Returns what a peer has announced in the mesh's handshake.
pub(crate) fn announced(host: &LocalHostState, new: &NewConnection<'_>) -> SessionParameters {
    let overlays = new.features.overlays.as_deref().unwrap_or_default();
    let mtu = new
        .features
        .extra
        .get(feature::MTU)
        .and_then(|mtu| mtu.parse::<u16>().ok());

    SessionParameters {
        uid: new.features.uid,
        aes: false,
        mtu: mtu
            .filter(|mtu| u32::from(*mtu) >= MIN_MTU)
            .unwrap_or(host.mtu()),
        // Both ends of unencrypted VXLAN use the port of the host that was dialled (wire.md 8.2).
        port: if new.outbound {
            new.remote.port()
        } else {
            host.config.port
        },
        has_fast_path: overlays.iter().any(|name| name == FASTDP),
        has_sleeve: overlays.iter().any(|name| name == SLEEVE),
    }
}

impl WeavePeer {
    pub(crate) fn connect(&mut self, cx: &mut PathContext<'_>, new: &NewConnection<'_>) {
        self.disconnect(cx.host);

        let now = cx.now();
        let theirs = announced(cx.host, new);
        let id = SessionId::Connection(new.conn);
        let vxlan = SocketAddr::new(new.remote.ip(), theirs.port.wrapping_add(1));
        cx.host.owners.insert(id, self.name);
        self.connection = Some(PeerMeshConnection {
            id: new.conn,
            local: new.local,
            remote: new.remote,
            is_outbound: new.outbound,
            is_over_udp: new.is_over_udp,
            underlay: UnderlayState::new(id, vxlan),
            implementation: new.features.extra.get(FEATURE_IMPLEMENTATION).cloned(),
            ipv6_prefix: new.features.extra.get(feature::IPV6_PREFIX).cloned(),
            routers: None,
            hop_count: HopCount::Due,
            is_stream_requested: false,
            next_stream_attempt: now,
            since: now,
            is_established: false,
            pathless_since: None,
            bypassed_since: None,
        });

        self.set_reachable(now);
        if !self.is_encrypted {
            self.open_plain_session(cx, new, theirs);
        }
        cx.host.connected.insert(self.name);
        cx.host.is_stale = true;

        // Only the dialling end knows the peer's UDP port. The end that accepted a TCP connection
        // waits, and learns the port from the first probe.
        if (new.outbound || new.is_over_udp) && theirs.has_sleeve {
            self.try_address(cx, new.remote);
        }
        self.prober.check_all(now);
    }

    /// Asks for the route of a new connection.
    ///
    /// Call this only after sending the tables that make the kernel accept the peer's frames. Once
    /// there is a route, this host answers heartbeats, and the peer starts sending frames.
    pub(crate) fn request_route(&self, host: &mut LocalHostState) {
        let Some(connection) = self.tcp() else { return };

        let path = NewPath {
            peer: self.name,
            local: connection.local,
            remote: connection.underlay.remote,
            zone: zone(connection.remote),
            has_fast_path: !self.is_encrypted && self.fast_path_obstacle(host).is_none(),
            protection: if self.is_encrypted {
                VxlanProtection::Tunnels
            } else {
                VxlanProtection::None
            },
        };
        host.kernel(KernelCommand::Open(connection.underlay.id, path));
    }

    pub(crate) fn disconnect(&mut self, host: &mut LocalHostState) {
        let Some(connection) = self.connection.take() else {
            return;
        };

        let id = SessionId::Connection(connection.id);
        host.owners.remove(&id);
        if !connection.is_over_udp {
            host.kernel(KernelCommand::Close(id));
            host.sleeve(SleeveCommand::CloseStream(self.name));
        }

        self.prober.remove_if(|id, _| id == PathId::Tcp);
        if host.gatherer.is_hidden {
            self.end_sessions(host);
            self.prober.remove_if(|id, _| id.is_direct());
        }
    }

    /// Returns the connection if it runs over TCP.
    pub(super) fn tcp(&self) -> Option<&PeerMeshConnection> {
        self.connection
            .as_ref()
            .filter(|connection| !connection.is_over_udp)
    }

    /// Returns the TCP connection, if it leads to this address.
    pub(super) fn tcp_at(&self, address: SocketAddr) -> Option<&PeerMeshConnection> {
        self.tcp()
            .filter(|connection| connection.remote.ip() == address.ip())
    }

    pub(super) fn send(&self, host: &mut LocalHostState, message: PathMessage) {
        let (index, tag) = message::CONTROL;
        host.out.push(match &self.connection {
            Some(connection) => PathOutput::Control {
                conn: connection.id,
                index,
                tag,
                data: message.encode(),
            },
            None => PathOutput::Unicast(self.name, message),
        });
    }

    /// Handles a message that has arrived on the connection.
    pub(crate) fn on_control(&mut self, cx: &mut PathContext<'_>, message: PathMessage) {
        if let Some(connection) = &mut self.connection {
            connection.bypassed_since = None;
        }
        self.on_message(cx, message);
    }

    /// Handles a message that was relayed by other peers.
    ///
    /// If there is a connection, this suggests that the peer has lost it, for example by changing
    /// its address. This host would keep replying on the dead connection until TCP times out, so it
    /// closes the connection. It probes the connection first, because a relay could be replaying
    /// old messages.
    pub(crate) fn on_unicast(&mut self, cx: &mut PathContext<'_>, message: PathMessage) {
        let now = cx.now();
        if let Some(connection) = self
            .connection
            .as_mut()
            .filter(|connection| connection.since + SETTLED <= now)
        {
            let round_trip = self
                .prober
                .iter()
                .filter_map(|(_, path)| path.quality.recent())
                .max();
            match connection.bypassed_since {
                None => {
                    connection.bypassed_since = Some(now);
                    self.prober.check(now, PathId::Mesh);
                }
                Some(since) if since + BYPASSED + 2 * round_trip.unwrap_or_default() <= now => {
                    let error = ConnectionError::other("the peer has lost this connection");
                    cx.host.out.push(PathOutput::Close(connection.id, error));
                }
                Some(_) => {}
            }
        }

        self.on_message(cx, message);
    }

    /// Reports the connection as established once a direct path answers, and closes it if no direct
    /// path works for too long.
    pub(super) fn watch_connection(&mut self, cx: &mut PathContext<'_>) {
        let Some(connection) = &mut self.connection else {
            return;
        };

        let has_path = self.prober.in_use.frames.is_some()
            && self.prober.iter().any(|(id, path)| {
                id.is_direct() && path.is_working() && path.answered_at >= Some(connection.since)
            });
        if has_path {
            connection.pathless_since = self.prober.silent_since();
        } else {
            connection.pathless_since.get_or_insert(cx.now());
        }

        if has_path && !connection.is_established {
            connection.is_established = true;
            cx.host.out.push(PathOutput::Established(connection.id));
        }

        if connection
            .pathless_since
            .is_some_and(|since| cx.clock.has_reached(since + TIMEOUT))
        {
            let error = ConnectionError::other(format!("no working forwarders to {}", self.name));
            return cx.host.out.push(PathOutput::Close(connection.id, error));
        }

        // Close the connection to a frozen daemon. TCP would not notice, because the peer's kernel
        // keeps acknowledging.
        if cx.mesh.is_partial()
            && let Some(since) = self.prober.silent_since()
            && cx
                .clock
                .has_reached(since.max(connection.since) + PARTIAL_MESH_TIMEOUT)
        {
            let error = ConnectionError::other("the peer answers no probe");
            cx.host.out.push(PathOutput::Close(connection.id, error));
        }
    }

    /// Returns whether UDP is unavailable for a peer with a TCP connection: either there is no
    /// sleeve, or UDP has been tried and works at no address.
    pub(super) fn lacks_udp(&self, host: &LocalHostState) -> bool {
        let Some(connection) = self.tcp() else {
            return false;
        };

        let mut known = self
            .prober
            .iter()
            .filter(|(id, path)| id.udp_address().is_some() && !path.is_guess)
            .peekable();
        let is_tried = connection.is_stream_requested || known.peek().is_some();
        let has_failed = known.all(|(_, path)| path.is_down() || path.mtu.is_useless());

        !self.has_sleeve(host) || (self.prober.in_use.direct.is_none() && is_tried && has_failed)
    }

    /// Requests a TCP stream if sleeve is needed but UDP does not work. With encryption, sleeve is
    /// always needed, because it relays fragments for other hosts.
    pub(super) fn seek_stream(&mut self, cx: &mut PathContext<'_>) {
        let has_vxlan = self
            .prober
            .get(PathId::Vxlan)
            .is_some_and(|path| !path.is_down() && !path.mtu.is_useless());
        let is_open = self.prober.get(PathId::Tcp).is_some();
        if has_vxlan || is_open || !self.has_sleeve(cx.host) || !self.lacks_udp(cx.host) {
            return;
        }

        let Some(connection) = &mut self.connection else {
            return;
        };
        if !cx.clock.has_reached(connection.next_stream_attempt) {
            return;
        }

        connection.next_stream_attempt = cx.now() + STREAM_RETRY;
        cx.clock.wake_at(connection.next_stream_attempt);
        if connection.is_outbound {
            self.send(cx.host, PathMessage::StreamRequest);
        } else {
            let ticket = cx.host.secrets.number();
            cx.host.sleeve(SleeveCommand::Expect(self.name, ticket));
            self.send(cx.host, PathMessage::StreamTicket(ticket));
        }
    }

    pub(super) fn on_stream_request(&mut self, now: Now) {
        if let Some(connection) = &mut self.connection {
            connection.is_stream_requested = true;
            // Probe now instead of sending a ticket. This end offers one only after its own probes
            // have failed too.
            self.prober.check_in_use(now);
        }
    }

    pub(super) fn on_stream_ticket(&self, host: &mut LocalHostState, ticket: u64) {
        if let Some(connection) = self.tcp().filter(|connection| connection.is_outbound) {
            host.sleeve(SleeveCommand::Dial(
                self.name,
                connection.local,
                connection.remote,
                ticket,
            ));
        }
    }

    pub(crate) fn on_stream_opened(&mut self, now: Now) {
        if self.tcp().is_some() {
            self.prober.insert(now, PathId::Tcp);
            self.prober.check(now, PathId::Tcp);
        }
    }

    pub(crate) fn on_stream_ended(&mut self) {
        self.prober.remove_if(|id, _| id == PathId::Tcp);
    }
}
