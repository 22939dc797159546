//! The ESP tunnels of a session (wire.md 14.6). `SessionTunnels` tracks one tunnel for native ESP
//! and one for NAT-T.
//!
//! # States
//! The *leader*, the end with the lower name, picks a validated path as the *anchor*, whose
//! addresses the tunnels use. Each end prepares to decrypt, and announces that in its probes on the
//! anchor. Once both have done so, the tunnel is activated and enters the table of paths. NAT-T is
//! only tried if native ESP fails, because its socket slows sleeve down.
//!
//! # Invariants
//! - A session has one anchor, and opens each tunnel at most once, so no key is ever installed
//!   twice.

use std::net::SocketAddr;

use weave_mesh::crypto::SessionKey;
use weave_types::Now;
use weave_types::name::ShortId;
use weave_types::path_table::PathHealth;

use super::WeavePeer;
use super::kernel::UnderlayState;
use crate::esp::{Encapsulation, EspTunnel, TunnelEvent, TunnelId};
use crate::host::{LocalHostState, PathContext};
use crate::prober::{PathId, ProbedPath};
use crate::{KernelCommand, NewPath, VxlanProtection};

const BOTH: [Encapsulation; 2] = [Encapsulation::Native, Encapsulation::Udp];

/// Returns the bit of [`crate::sleeve::Probe::tunnels`] that says "I can decrypt".
fn decrypting_bit(encapsulation: Encapsulation) -> u8 {
    match encapsulation {
        Encapsulation::Native => 1,
        Encapsulation::Udp => 2,
    }
}

/// Returns the bit that says "I cannot use this tunnel".
fn refusing_bit(encapsulation: Encapsulation) -> u8 {
    decrypting_bit(encapsulation) << 2
}

/// Returns the bit that says "I can encrypt, so I can answer probes in this tunnel".
fn encrypting_bit(encapsulation: Encapsulation) -> u8 {
    decrypting_bit(encapsulation) << 4
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TunnelStage {
    Closed,
    Opening,
    Decrypting,
    Activating,
    Encrypting { slot: u16 },
    Unusable(String),
    Lost,
}

/// The path whose addresses the tunnels use. It is a UDP path, or [`PathId::Mesh`] for the
/// addresses of the TCP connection.
pub(super) struct TunnelAnchor {
    pub(super) path: PathId,
    pub(super) remote: SocketAddr,
    pub(super) underlay: UnderlayState,
    short_id: ShortId,
}

/// Both tunnels of a session.
pub(super) struct SessionTunnels {
    secret: SessionKey,
    pub(super) anchor: Option<TunnelAnchor>,
    native: TunnelStage,
    udp: TunnelStage,
    /// Tunnel status bits that the peer has sent in its probes.
    theirs: u8,
    /// Path on which the peer last sent status bits. If the peer is the leader, this is the anchor
    /// that it has chosen.
    proposed: Option<PathId>,
    /// Whether the kernel has been told that there will be no tunnel.
    is_abandoned: bool,
}

impl SessionTunnels {
    pub(super) fn new(secret: SessionKey) -> Self {
        Self {
            secret,
            anchor: None,
            native: TunnelStage::Closed,
            udp: TunnelStage::Closed,
            theirs: 0,
            proposed: None,
            is_abandoned: false,
        }
    }

    fn stage(&self, encapsulation: Encapsulation) -> &TunnelStage {
        match encapsulation {
            Encapsulation::Native => &self.native,
            Encapsulation::Udp => &self.udp,
        }
    }

    fn set_stage(&mut self, encapsulation: Encapsulation, stage: TunnelStage) {
        match encapsulation {
            Encapsulation::Native => self.native = stage,
            Encapsulation::Udp => self.udp = stage,
        }
    }

    pub(super) fn slot(&self, encapsulation: Encapsulation) -> Option<u16> {
        match self.stage(encapsulation) {
            TunnelStage::Encrypting { slot } => Some(*slot),
            _ => None,
        }
    }

    /// Returns whether both ends encrypt, so that a lost probe is the network's fault.
    pub(super) fn is_ready(&self, encapsulation: Encapsulation) -> bool {
        self.slot(encapsulation).is_some() && self.theirs & encrypting_bit(encapsulation) != 0
    }

    /// Returns the tunnel status bits to send in a probe on `path`. They are zero except on the
    /// anchor.
    pub(super) fn bits(&self, path: PathId) -> u8 {
        if self
            .anchor
            .as_ref()
            .is_none_or(|anchor| anchor.path != path)
        {
            return 0;
        }

        self.stage_bits(Encapsulation::Native) | self.stage_bits(Encapsulation::Udp)
    }

    /// Returns the bits that tell the peer the stage of one tunnel.
    fn stage_bits(&self, encapsulation: Encapsulation) -> u8 {
        match self.stage(encapsulation) {
            TunnelStage::Closed | TunnelStage::Opening | TunnelStage::Lost => 0,
            TunnelStage::Unusable(_) => refusing_bit(encapsulation),
            TunnelStage::Decrypting | TunnelStage::Activating => decrypting_bit(encapsulation),
            TunnelStage::Encrypting { .. } => {
                decrypting_bit(encapsulation) | encrypting_bit(encapsulation)
            }
        }
    }

    pub(super) fn on_bits(&mut self, path: PathId, bits: u8) {
        if bits != 0 {
            self.theirs |= bits;
            self.proposed = Some(path);
        }
    }

    /// Returns whether one end cannot have a tunnel.
    fn is_refused(&self, encapsulation: Encapsulation) -> bool {
        matches!(self.stage(encapsulation), TunnelStage::Unusable(_))
            || self.theirs & refusing_bit(encapsulation) != 0
    }

    /// Returns whether this session can have NAT-T.
    pub(super) fn allows_udp(&self) -> bool {
        let has_port = self
            .anchor
            .as_ref()
            .is_none_or(|anchor| anchor.path != PathId::Mesh);
        has_port && !self.is_refused(Encapsulation::Udp)
    }

    /// Returns why there will be no tunnel. This host's own reason comes first.
    pub(super) fn refusal(&self) -> Option<&str> {
        if self.allows_udp() || !self.is_refused(Encapsulation::Native) {
            return None;
        }
        match &self.native {
            TunnelStage::Unusable(why) => Some(why),
            TunnelStage::Closed | TunnelStage::Opening => None,
            _ => Some("the peer cannot use ESP; its status shows why"),
        }
    }
}

impl WeavePeer {
    pub(super) fn tunnels(&self) -> Option<&SessionTunnels> {
        self.sessions.current.as_ref()?.tunnels.as_ref()
    }

    pub(super) fn tunnels_mut(&mut self) -> Option<&mut SessionTunnels> {
        self.sessions.current.as_mut()?.tunnels.as_mut()
    }

    fn tunnel_path(&self, encapsulation: Encapsulation) -> Option<&ProbedPath> {
        self.prober.get(PathId::Esp(encapsulation))
    }

    fn is_tunnel_down(&self, encapsulation: Encapsulation) -> bool {
        self.tunnel_path(encapsulation)
            .is_some_and(ProbedPath::is_down)
    }

    /// Returns whether a tunnel may still come to work in this session, and none does so far.
    pub(super) fn awaits_tunnel(&self, host: &LocalHostState) -> bool {
        let Some(tunnels) = self.tunnels() else {
            return false;
        };

        let has_tunnel = BOTH
            .into_iter()
            .filter_map(|encapsulation| self.tunnel_path(encapsulation))
            .any(|path| path.is_working() && path.mtu.found().is_some());
        let has_address = self.prober.in_use.direct.is_some() || self.tcp().is_some();
        let native_may_work = !tunnels.is_refused(Encapsulation::Native)
            && !self.is_tunnel_down(Encapsulation::Native);
        let udp_may_work = tunnels.allows_udp() && !self.is_tunnel_down(Encapsulation::Udp);

        !has_tunnel
            && has_address
            && (native_may_work || udp_may_work)
            && self.fast_path_obstacle(host).is_none()
    }

    pub(super) fn maintain_tunnels(&mut self, cx: &mut PathContext<'_>) {
        if self.tunnels().is_none_or(|tunnels| tunnels.is_abandoned)
            || self.fast_path_obstacle(cx.host).is_some()
        {
            return;
        }

        self.choose_anchor(cx);
        self.open_tunnels(cx.host);
        if self.is_anchor_outdated(cx.host) {
            self.sessions.renew(cx.now());
        }
    }

    fn choose_anchor(&mut self, cx: &mut PathContext<'_>) -> Option<()> {
        let session = self.sessions.current.as_ref()?;
        let id = session.id;
        let since = session.since;
        let tunnels = self.tunnels().filter(|tunnels| tunnels.anchor.is_none())?;

        let path = if !self.is_leader {
            tunnels.proposed?
        } else if self.lacks_udp(cx.host) {
            PathId::Mesh
        } else {
            self.prober.in_use.direct?
        };
        let remote = match path {
            PathId::Udp(address)
                if self
                    .prober
                    .get(path)
                    .is_some_and(|path| path.is_working() && path.answered_at >= Some(since)) =>
            {
                address
            }
            PathId::Mesh => self.tcp()?.remote,
            _ => return None,
        };

        let short_id = self.short_id?;
        let vxlan = SocketAddr::new(remote.ip(), cx.host.config.port.wrapping_add(1));
        let new = NewPath {
            peer: self.name,
            local: self.local_for(remote),
            remote: vxlan,
            zone: None,
            has_fast_path: true,
            protection: VxlanProtection::Tunnels,
        };
        cx.host.kernel(KernelCommand::Open(id, new));

        self.tunnels_mut()?.anchor = Some(TunnelAnchor {
            path,
            remote,
            underlay: UnderlayState::new(id, vxlan),
            short_id,
        });
        Some(())
    }

    fn open_tunnels(&mut self, host: &mut LocalHostState) -> Option<()> {
        let is_native_down = self.is_tunnel_down(Encapsulation::Native);
        let session = self.sessions.current.as_mut()?;
        let tunnels = session.tunnels.as_mut()?;
        if tunnels.refusal().is_some() {
            tunnels.is_abandoned = true;
            host.kernel(KernelCommand::Close(session.id));
            return None;
        }

        let anchor = tunnels.anchor.as_ref()?;
        let is_anchor_sound = self
            .prober
            .get(anchor.path)
            .is_some_and(|path| path.is_working() && !path.is_suspect());
        let needs_udp = (is_native_down && is_anchor_sound)
            || tunnels.is_refused(Encapsulation::Native)
            || tunnels.theirs & decrypting_bit(Encapsulation::Udp) != 0;

        for encapsulation in BOTH {
            let id = TunnelId {
                session: session.id,
                encapsulation,
            };
            let is_wanted =
                encapsulation == Encapsulation::Native || (needs_udp && tunnels.allows_udp());
            match tunnels.stage(encapsulation) {
                TunnelStage::Closed if is_wanted => {
                    let anchor = tunnels.anchor.as_ref()?;
                    let tunnel = EspTunnel {
                        peer: self.name,
                        short_id: anchor.short_id,
                        local: anchor.underlay.route.as_ref()?.local,
                        remote: anchor.remote,
                        inbound_vxlan_port: session.theirs.port.wrapping_add(1),
                        secret: tunnels.secret.clone(),
                    };
                    host.kernel(KernelCommand::OpenTunnel(id, Box::new(tunnel)));
                    tunnels.set_stage(encapsulation, TunnelStage::Opening);
                }
                TunnelStage::Decrypting if tunnels.theirs & decrypting_bit(encapsulation) != 0 => {
                    host.kernel(KernelCommand::ActivateTunnel(id));
                    tunnels.set_stage(encapsulation, TunnelStage::Activating);
                }
                _ => {}
            }
        }
        Some(())
    }

    /// Returns whether a new session would get better tunnels. A tunnel's addresses are fixed, so
    /// moving it to a better path requires a new session.
    fn is_anchor_outdated(&self, host: &LocalHostState) -> bool {
        let Some(anchor) = self.tunnels().and_then(|tunnels| tunnels.anchor.as_ref()) else {
            return false;
        };

        let healths =
            BOTH.map(|encapsulation| self.tunnel_path(encapsulation).map(|path| path.health));
        let best = self.prober.in_use.direct.and_then(PathId::udp_address);
        let has_better_route =
            self.is_leader && best.is_some_and(|best| best.ip() != anchor.remote.ip());
        if has_better_route || self.short_id.is_some_and(|id| id != anchor.short_id) {
            return true;
        }
        if healths.contains(&Some(PathHealth::Working)) {
            return false;
        }

        let is_anchor_down = match anchor.path {
            PathId::Mesh => self.tcp_at(anchor.remote).is_none(),
            path => !self.prober.is_working(path),
        };
        let has_udp_now = self.is_leader && anchor.path == PathId::Mesh && best.is_some();
        let has_failed = healths.contains(&Some(PathHealth::Failed));
        is_anchor_down || ((has_udp_now || has_failed) && !self.awaits_tunnel(host))
    }

    pub(crate) fn on_tunnel(&mut self, now: Now, id: TunnelId, event: TunnelEvent) {
        if self
            .sessions
            .current
            .as_ref()
            .is_none_or(|session| session.id != id.session)
        {
            return;
        }

        let stage = match event {
            TunnelEvent::Worn => return self.sessions.renew(now),
            TunnelEvent::Decrypting => TunnelStage::Decrypting,
            TunnelEvent::Encrypting { slot } => TunnelStage::Encrypting { slot },
            TunnelEvent::Unusable(why) => TunnelStage::Unusable(why),
            TunnelEvent::Lost => {
                self.sessions.renew(now);
                self.handover = None;
                TunnelStage::Lost
            }
        };

        let Some(tunnels) = self.tunnels_mut() else {
            return;
        };
        tunnels.set_stage(id.encapsulation, stage);
        if let Some(anchor) = tunnels.anchor.as_ref().map(|anchor| anchor.path) {
            self.prober.check(now, anchor);
        }
    }
}
