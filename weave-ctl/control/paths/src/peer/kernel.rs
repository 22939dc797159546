//! The paths of a peer on which the kernel forwards: their routes, their headers, and their next
//! hops.
//!
//! These are VXLAN, stack bypass and the ESP tunnels. `UnderlayState` tracks the route that they
//! share, and `TunnelHandover` keeps the tunnel of a replaced session in use until the new one is
//! validated.

use std::net::SocketAddr;
use std::time::Duration;

use weave_common::{OVERHEAD, OVERHEAD_IPV6};
use weave_types::Now;
use weave_types::fallback::Fallback;

use super::WeavePeer;
use super::connection::PeerMeshConnection;
use crate::esp::{self, Encapsulation};
use crate::forwarding::FastPath;
use crate::host::{LocalHostState, PathContext};
use crate::mtu::ESP_OVERHEAD;
use crate::prober::PathId;
use crate::sleeve::headers::SleeveHeaders;
use crate::{KernelCommand, SendError, SessionId, UnderlayRoute};

const KERNEL_PATHS: [PathId; 4] = [
    PathId::Bypass,
    PathId::Vxlan,
    PathId::Esp(Encapsulation::Native),
    PathId::Esp(Encapsulation::Udp),
];
/// Longest time for which the tunnel of a replaced session stays in use.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Shortest interval between corrections of the kernel's path MTU.
const CORRECTION_INTERVAL: Duration = Duration::from_secs(2);

/// The underlay route to one address of the peer, which the host watches for changes.
pub(super) struct UnderlayState {
    pub(super) id: SessionId,
    /// The peer's address, with its VXLAN port.
    pub(super) remote: SocketAddr,
    pub(super) route: Option<UnderlayRoute>,
    /// Reason why there is no route, or why probes cannot be sent.
    pub(super) problem: Option<Fallback>,
    next_correction: Now,
}

impl UnderlayState {
    pub(super) fn new(id: SessionId, remote: SocketAddr) -> Self {
        Self {
            id,
            remote,
            route: None,
            problem: None,
            next_correction: Now::ZERO,
        }
    }
}

/// Tunnel of a replaced session, which carries the frames until its successor is validated.
pub(super) struct TunnelHandover {
    pub(super) id: PathId,
    pub(super) path: FastPath,
    until: Now,
}

/// The properties of a route that affect probing. If they change, all paths are probed again.
#[derive(PartialEq, Eq)]
struct RouteKey {
    ifindex: u32,
    vxlan_ifindex: Option<u32>,
    may_bypass: bool,
}

fn route_key(route: &UnderlayRoute) -> RouteKey {
    RouteKey {
        ifindex: route.ifindex,
        vxlan_ifindex: route.vxlan_ifindex,
        may_bypass: route.bypass.is_allowed(),
    }
}

impl WeavePeer {
    /// Returns why the fast path is not even tried.
    pub(super) fn fast_path_obstacle(&self, host: &LocalHostState) -> Option<Fallback> {
        if self.tcp().is_some_and(PeerMeshConnection::is_link_local) {
            return Some(Fallback::LinkLocal);
        }
        if self.is_encrypted && host.checks_on_sleeve() {
            return Some(Fallback::CannotCheckAddresses);
        }

        let is_offered = self
            .sessions
            .current
            .as_ref()
            .is_none_or(|session| session.theirs.has_fast_path);
        host.config
            .no_fastdp
            .clone()
            .or((!is_offered).then_some(Fallback::NotOffered))
    }

    /// Returns the route of the fast path.
    pub(super) fn underlay(&self) -> Option<&UnderlayState> {
        if self.is_encrypted {
            Some(&self.tunnels()?.anchor.as_ref()?.underlay)
        } else {
            Some(&self.connection.as_ref()?.underlay)
        }
    }

    fn underlay_mut(&mut self, id: SessionId) -> Option<&mut UnderlayState> {
        let underlay = match id {
            SessionId::Connection(_) => &mut self.connection.as_mut()?.underlay,
            SessionId::Exchange(_) => &mut self.tunnels_mut()?.anchor.as_mut()?.underlay,
        };
        (underlay.id == id).then_some(underlay)
    }

    pub(crate) fn on_route(
        &mut self,
        now: Now,
        id: SessionId,
        route: Result<UnderlayRoute, String>,
    ) {
        let Some(underlay) = self.underlay_mut(id) else {
            return;
        };

        let before = underlay.route.as_ref().map(route_key);
        let was_known = before.is_some() || underlay.problem.is_some();
        underlay.problem = route.clone().err().map(|error| Fallback::NoRoute { error });
        underlay.route = route.ok();

        if was_known && before != underlay.route.as_ref().map(route_key) {
            self.prober.check_all(now);
        }
    }

    pub(crate) fn on_heartbeat_sent(&mut self, id: SessionId, result: Result<(), SendError>) {
        let Some(underlay) = self
            .underlay_mut(id)
            .filter(|underlay| underlay.route.is_some())
        else {
            return;
        };

        underlay.problem = match result {
            // An oversized probe is not a fault. The MTU search notices that it gets no reply.
            Ok(()) | Err(SendError::TooBig) => None,
            Err(SendError::Other(error)) => Some(Fallback::SendFailed {
                address: underlay.remote.ip(),
                error,
            }),
        };
    }

    /// Returns the length of the headers that a path adds to a packet, in bytes.
    pub(super) fn overhead(&self, id: PathId) -> u32 {
        let ipv6 = self.address_of(id).is_some_and(|address| address.is_ipv6());
        let vxlan = if ipv6 { OVERHEAD_IPV6 } else { OVERHEAD };
        match id {
            PathId::Bypass | PathId::Vxlan => vxlan,
            PathId::Esp(Encapsulation::Native) => vxlan + ESP_OVERHEAD,
            PathId::Esp(Encapsulation::Udp) => vxlan + ESP_OVERHEAD + esp::UDP_OVERHEAD,
            _ => SleeveHeaders {
                ipv6,
                sealed: self.is_encrypted,
            }
            .mtu_overhead()
            .into(),
        }
    }

    /// Returns the underlay route of a path, if the host is watching that route.
    pub(super) fn route_of(&self, id: PathId) -> Option<&UnderlayRoute> {
        let underlay = if id.is_kernel() {
            self.underlay()?
        } else {
            &self.tcp_at(self.address_of(id)?)?.underlay
        };
        underlay.route.as_ref()
    }

    /// Returns the largest inner packet that the route of a path allows, in bytes.
    pub(super) fn route_limit(&self, id: PathId) -> Option<u32> {
        let inner = self.route_of(id)?.mtu.saturating_sub(self.overhead(id));
        // ESP pads packets to a multiple of four.
        Some(if matches!(id, PathId::Esp(_)) {
            inner & !3
        } else {
            inner
        })
    }

    /// Returns the largest inner packet that is worth trying on a path, in bytes.
    pub(super) fn ceiling(&self, host: &LocalHostState, id: PathId) -> u16 {
        let by_route = self
            .route_limit(id)
            .and_then(|limit| u16::try_from(limit).ok());
        self.pair_mtu(host).min(by_route.unwrap_or(u16::MAX))
    }

    /// Adds the kernel's paths to the table as they become possible, and removes them when they no
    /// longer are.
    pub(super) fn list_kernel_paths(&mut self, cx: &PathContext<'_>) {
        let route = self.underlay().and_then(|underlay| underlay.route.as_ref());
        let has_device = route.is_some_and(|route| route.vxlan_ifindex.is_some());
        let may_bypass = route.is_some_and(|route| route.bypass.is_allowed());
        let is_ready =
            has_device && self.short_id.is_some() && self.fast_path_obstacle(cx.host).is_none();

        for id in KERNEL_PATHS {
            let is_possible = match id {
                PathId::Esp(encapsulation) => self
                    .tunnels()
                    .is_some_and(|tunnels| tunnels.is_ready(encapsulation)),
                PathId::Bypass => !self.is_encrypted && may_bypass,
                _ => !self.is_encrypted,
            };
            if is_ready && is_possible {
                let ceiling = self.ceiling(cx.host, id);
                self.prober.insert(cx.now(), id).mtu.set_ceiling(ceiling);
            } else if self.prober.get(id).is_some() {
                self.prober.remove_if(|listed, _| listed == id);
            }
        }
    }

    /// Describes a path for the kernel. A path without a route is included as unusable, because the
    /// peer may already send on it.
    pub(super) fn fast_path(&self, host: &LocalHostState, id: PathId) -> Option<FastPath> {
        let underlay = self.underlay()?;
        let route = underlay.route.as_ref();
        let path = self.prober.get(id);
        let mtu = path.map_or_else(|| self.ceiling(host, id), |path| path.mtu.expected());

        Some(FastPath {
            remote: underlay.remote.ip(),
            local: route.map_or_else(|| self.local_for(underlay.remote), |route| route.local),
            port: underlay.remote.port(),
            ifindex: route.map_or(0, |route| route.ifindex),
            vxlan_ifindex: route
                .and_then(|route| route.vxlan_ifindex)
                .unwrap_or_default(),
            mtu: mtu.into(),
            // Leave oversized packets to sleeve. No probe checks that IP fragments arrive, and the
            // VXLAN device does not fragment IPv6.
            mtu_limited: host.config.has_sleeve && (underlay.remote.is_ipv6() || mtu < host.mtu()),
            encrypted: self.is_encrypted,
            tunnel: match id {
                PathId::Esp(encapsulation) => self.tunnels()?.slot(encapsulation)?,
                _ => 0,
            },
            bypasses_on_receive: self.prober.get(PathId::Bypass).is_some(),
            bypasses_on_send: id == PathId::Bypass,
            macs: route.and_then(|route| route.dst_mac.zip(route.src_mac)),
            usable: path.is_some() && self.prober.in_use.frames == Some(id),
        })
    }

    /// Keeps using the current tunnel for a while, although its session is about to be replaced.
    pub(super) fn start_handover(&mut self, cx: &PathContext<'_>) {
        if let Some(id @ PathId::Esp(_)) = self.prober.in_use.frames
            && self
                .prober
                .get(id)
                .is_some_and(|path| path.is_working() && !path.is_losing())
            && let Some(path) = self.fast_path(cx.host, id)
        {
            self.handover = Some(TunnelHandover {
                id,
                path,
                until: cx.now() + HANDOVER_TIMEOUT,
            });
        }
    }

    pub(super) fn finish_handover(&mut self, cx: &mut PathContext<'_>) {
        if let Some(handover) = &self.handover
            && (!self.awaits_tunnel(cx.host) || cx.clock.has_reached(handover.until))
        {
            self.handover = None;
        }
    }

    /// Corrects the kernel's path MTU after a large probe has got through over sleeve. The VXLAN
    /// device believes every ICMP error, so a forged error may be limiting the fast path.
    pub(super) fn correct_path_mtu(
        &mut self,
        cx: &mut PathContext<'_>,
        address: SocketAddr,
        size: u16,
    ) -> Option<()> {
        let bytes = u32::from(size) + self.overhead(PathId::Udp(address));
        let is_limited = self
            .prober
            .iter()
            .any(|(id, path)| id.is_kernel() && (path.mtu.is_suspect() || path.mtu.is_limited()));

        let id = self.underlay()?.id;
        let underlay = self.underlay_mut(id)?;
        if is_limited
            && underlay.remote.ip() == address.ip()
            && underlay.next_correction <= cx.now()
        {
            underlay.next_correction = cx.now() + CORRECTION_INTERVAL;
            cx.host.kernel(KernelCommand::Carries(id, bytes));
        }
        Some(())
    }
}
