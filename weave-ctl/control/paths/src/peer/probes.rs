//! Sends and receives probes. A probe and its reply both use the transport that is being tested
//! (wire.md 14.4).
//!
//! The prober decides when to probe; this module sends the probes and handles those that arrive.
//! Each carries a token made from the session's secret and a small payload, by which the receiver
//! recognises the session and the sender recognises its reply.

use std::net::SocketAddr;

use weave_common::{Heartbeat, ip_addr};

use super::WeavePeer;
use super::connection::HopCount;
use super::session::PeerSession;
use crate::esp::Encapsulation;
use crate::gatherer::LOW_TTLS;
use crate::host::{LocalHostState, PathContext};
use crate::message::PathMessage;
use crate::prober::{NONCE_BITS, PathId, ProbedPath};
use crate::sleeve::{Probe, SleeveRoute};
use crate::{KernelCommand, PathCommand, PathOutput, SleeveCommand, heartbeat};

/// Token bit that marks a reply on the fast path, whose heartbeats have no field for that.
const REPLY: u32 = 1 << NONCE_BITS;
/// Token bit that is set on the fast path if the request used stack bypass or NAT-T.
const VARIANT: u32 = REPLY << 1;
/// Token bit that marks a hop-count probe in sleeve. The remaining bits are the TTL of the request.
const HOP_COUNT: u32 = VARIANT;
/// Number of payload bits in a token. The remaining bits must match the session's secret.
const PAYLOAD_BITS: u32 = NONCE_BITS + 2;

impl PeerSession {
    fn token(&self, payload: u32) -> u64 {
        self.secret ^ u64::from(payload)
    }

    /// Returns the payload of a token, if that belongs to this session.
    fn payload(&self, token: u64) -> Option<u32> {
        u32::try_from(self.secret ^ token)
            .ok()
            .filter(|payload| payload >> PAYLOAD_BITS == 0)
    }
}

impl WeavePeer {
    pub(super) fn send_due_probes(&mut self, cx: &mut PathContext<'_>) {
        for request in self.prober.poll(&mut cx.clock, &mut cx.host.secrets) {
            let is_unvalidated = self
                .prober
                .get(request.path)
                .is_some_and(|path| path.is_guess && !path.is_working());
            if let PathId::Udp(address) = request.path
                && is_unvalidated
                && !cx.host.count_unvalidated(cx.clock.now, address.ip())
            {
                continue;
            }

            if self
                .prober
                .get(request.path)
                .is_some_and(ProbedPath::is_suspect)
            {
                cx.host.suspect_relays.extend(request.path.relay());
            }

            if request.path.is_kernel() {
                let is_variant = matches!(
                    request.path,
                    PathId::Bypass | PathId::Esp(Encapsulation::Udp)
                );
                let variant = if is_variant { VARIANT } else { 0 };
                self.send_heartbeat(cx, request.path, request.nonce | variant, request.size);
            } else if let Some(session) = &self.sessions.current {
                let probe = Probe {
                    token: session.token(request.nonce),
                    mtu: request.size,
                    ..Probe::default()
                };
                self.send_probe(cx.host, request.path, probe, None);
            }
        }
    }

    /// Sends a probe that passes only `ttl` - 1 routers.
    pub(super) fn send_with_ttl(&self, host: &mut LocalHostState, to: SocketAddr, ttl: u8) {
        if let Some(session) = &self.sessions.current {
            let probe = Probe {
                token: session.token(HOP_COUNT | u32::from(ttl)),
                ..Probe::default()
            };
            self.send_probe(host, PathId::Udp(to), probe, Some(ttl));
        }
    }

    fn send_probe(
        &self,
        host: &mut LocalHostState,
        path: PathId,
        mut probe: Probe,
        ttl: Option<u8>,
    ) {
        let Some(session) = &self.sessions.current else {
            return;
        };

        probe.tunnels = self.tunnels().map_or(0, |tunnels| tunnels.bits(path));
        let route = match path {
            PathId::Udp(address) => SleeveRoute::Udp(address),
            PathId::Tcp => SleeveRoute::Tcp,
            PathId::Relay(relay) => SleeveRoute::Relay(relay),
            _ => return self.send(host, PathMessage::Probe(probe)),
        };

        let local = path.udp_address().map(|address| self.local_for(address));
        host.sleeve(SleeveCommand::Probe {
            session: session.id,
            route,
            local: local.filter(|local| !local.is_unspecified()),
            ttl,
            probe,
        });
    }

    fn send_heartbeat(
        &self,
        cx: &mut PathContext<'_>,
        id: PathId,
        payload: u32,
        size: u16,
    ) -> Option<()> {
        let session = self.sessions.current.as_ref()?;
        let dst = self.short_id?;
        let src = cx.mesh.short_id_of(cx.host.config.name)?;
        let mut path = self
            .fast_path(cx.host, id)
            .filter(|path| path.vxlan_ifindex != 0)?;
        if u32::from(size) > path.mtu {
            // The next hop in the kernel's map would reject a probe of this size, so mark this next
            // hop as a separate one under test.
            path.usable = false;
            path.mtu = size.into();
        }

        let kind = if id == PathId::Bypass {
            Heartbeat::BYPASS
        } else {
            0
        };
        cx.host
            .out
            .push(PathOutput::Command(PathCommand::Heartbeat {
                session: session.id,
                hop: path.next_hop(dst),
                packet: heartbeat::packet(
                    dst.get(),
                    src.get(),
                    session.token(payload),
                    size.into(),
                    kind,
                ),
            }));
        Some(())
    }

    fn payload_of(&self, token: u64) -> Option<u32> {
        self.sessions.current.as_ref()?.payload(token)
    }

    /// Handles a probe or a reply that has arrived by sleeve or through the mesh.
    pub(crate) fn on_probe(&mut self, cx: &mut PathContext<'_>, path: PathId, probe: Probe) {
        self.confirm_pending(cx, |session| session.payload(probe.token).is_some());
        let Some(payload) = self.payload_of(probe.token) else {
            if path == PathId::Mesh {
                self.on_unknown_session(cx);
            }
            return;
        };

        if let PathId::Udp(address) = path {
            if cx.host.gatherer.is_hidden && self.connection.is_none() {
                return;
            }
            self.learn_address(cx, address);
            if !self.is_encrypted {
                // Make sleeve accept this source address before replying, because the reply causes
                // the peer to send the frames that it has buffered.
                self.update_sleeve(cx.host);
            }
        }

        if let Some(tunnels) = self.tunnels_mut() {
            tunnels.on_bits(path, probe.tunnels);
        }

        if !probe.is_reply {
            let reply = Probe {
                token: probe.token,
                is_reply: true,
                observed: path.udp_address(),
                ..Probe::default()
            };
            self.send_probe(cx.host, path, reply, None);
            return self.prober.on_request(cx.now(), path);
        }

        match path {
            PathId::Udp(address) if payload & HOP_COUNT != 0 => {
                self.on_hop_count(address, payload as u8)
            }
            PathId::Udp(address) => self.on_udp_reply(cx, address, payload, probe.observed),
            // A reply may return through a different relay from its probe, so offer it to all relay
            // paths. Only the path that sent this nonce accepts it.
            PathId::Relay(_) => {
                let relays: Vec<_> = self
                    .prober
                    .iter()
                    .filter_map(|(id, _)| id.relay())
                    .collect();
                for relay in relays {
                    self.prober
                        .on_reply(cx.now(), PathId::Relay(relay), payload);
                }
            }
            _ => {
                self.prober.on_reply(cx.now(), path, payload);
            }
        }
    }

    fn on_udp_reply(
        &mut self,
        cx: &mut PathContext<'_>,
        address: SocketAddr,
        nonce: u32,
        observed: Option<SocketAddr>,
    ) {
        let id = PathId::Udp(address);
        let was_working = self.prober.is_working(id);
        let Some(size) = self.prober.on_reply(cx.now(), id, nonce) else {
            return;
        };

        if !was_working {
            cx.host.mark_validated(address.ip());
            self.surveys.bring_forward();
            // Check the paths in use, because the peer may have moved from its old address to this
            // one.
            self.prober.check_in_use(cx.now());
        }
        if size > 0 {
            self.correct_path_mtu(cx, address, size);
        }

        let Some(path) = self.prober.get_mut(id) else {
            return;
        };
        let has_changed = std::mem::replace(&mut path.observed, observed) != observed;
        let is_awaiting_reply = path.is_awaiting_reply();
        if !self.is_encrypted || self.tcp_at(address).is_none() {
            return;
        }

        let Some(connection) = &mut self.connection else {
            return;
        };
        let is_translated = observed.is_some_and(|seen| seen.ip() != connection.local);
        if is_translated && (has_changed || connection.hop_count == HopCount::Due) {
            connection.hop_count = HopCount::Running;
            // Send probes with low TTLs. The replies show how many routers lie between this host
            // and a host outside its NAT.
            for ttl in LOW_TTLS {
                self.send_with_ttl(cx.host, address, ttl);
            }
            // All of those probes may be dropped, so follow them with a normal one. Its reply ends
            // the count.
            self.prober.check(cx.now(), id);
        } else if !is_translated || !is_awaiting_reply {
            connection.hop_count = HopCount::Done;
        }
    }

    fn on_hop_count(&mut self, address: SocketAddr, ttl: u8) {
        if let Some(connection) = &mut self.connection
            && connection.remote.ip() == address.ip()
        {
            let routers = ttl.saturating_sub(1);
            connection.routers = Some(
                connection
                    .routers
                    .map_or(routers, |known| known.min(routers)),
            );
        }
    }

    /// Handles a probe or a reply that has arrived on the fast path.
    pub(crate) fn on_heartbeat(&mut self, cx: &mut PathContext<'_>, heartbeat: &Heartbeat) {
        let Some(payload) = self.payload_of(heartbeat.conn_uid) else {
            return;
        };

        let is_damaged = heartbeat.frame_len as u16 != heartbeat.claimed_len;
        if is_damaged {
            return;
        }
        if !self.is_encrypted && !self.follow_vxlan_source(cx.host, heartbeat) {
            return;
        }

        let id = match (self.is_encrypted, payload & VARIANT != 0) {
            (true, false) => PathId::Esp(Encapsulation::Native),
            (true, true) => PathId::Esp(Encapsulation::Udp),
            (false, false) => PathId::Vxlan,
            (false, true) => PathId::Bypass,
        };

        if payload & REPLY != 0 {
            self.prober.on_reply(cx.now(), id, payload & (REPLY - 1));
        } else {
            // Reply with plain VXLAN even to a bypass probe, because each end decides on stack
            // bypass for its own direction.
            let back = if id == PathId::Bypass {
                PathId::Vxlan
            } else {
                id
            };
            self.send_heartbeat(cx, back, payload | REPLY, 0);
            self.prober.on_request(cx.now(), id);
        }
    }

    /// Adopts the source address of an unencrypted heartbeat. Returns `false` if the fast path
    /// cannot use that address.
    fn follow_vxlan_source(&mut self, host: &mut LocalHostState, heartbeat: &Heartbeat) -> bool {
        let Some(connection) = &mut self.connection else {
            return false;
        };

        let underlay = &mut connection.underlay;
        let source = ip_addr(heartbeat.outer_src);
        if source == underlay.remote.ip() {
            return true;
        }
        // Only one address is tracked per peer, so ignore a different source on a bypass probe. If
        // the peer's stack translates its address, stack bypass is unusable anyway.
        if heartbeat.kind == Heartbeat::BYPASS || source.is_ipv4() != underlay.remote.is_ipv4() {
            return false;
        }

        tracing::info!(address = %source, "peer IP address changed");
        underlay.remote.set_ip(source);
        host.kernel(KernelCommand::Reroute(underlay.id, source));
        true
    }
}
