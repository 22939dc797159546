//! Describes a peer's paths for the report and the log.
//!
//! The methods here build a `PathStatus` and the rows of the path table. Most of them work out an
//! explanation for the user, such as the `Fallback` that says why the fast path is not in use.

use std::time::Duration;

use weave_types::Now;
use weave_types::fallback::{Fallback, HeartbeatProblem};
use weave_types::path_table::{PathEntry, PathHealth};

use super::WeavePeer;
use super::selection::is_too_narrow;
use super::tunnels::SessionTunnels;
use crate::esp::Encapsulation;
use crate::forwarding::Overlay;
use crate::host::{LocalHostState, PathContext};
use crate::prober::{PathId, ProbedPath};
use crate::sleeve::SLEEVE;
use crate::{FASTDP, PathStatus, StackBypass};

/// If no path answers for this long, plus two round trips, the peer is reported as failing.
const SILENCE: Duration = Duration::from_secs(2);

fn problem(path: Option<&ProbedPath>) -> HeartbeatProblem {
    match path.map(|path| path.health) {
        Some(PathHealth::Failed) => HeartbeatProblem::Ceased,
        _ => HeartbeatProblem::Unacknowledged,
    }
}

impl WeavePeer {
    /// Explains why the fast path is not in use.
    fn fallback(&self, now: Now, host: &LocalHostState) -> Fallback {
        if self.selected() == Some(PathId::Tcp) {
            return Fallback::UdpBlocked;
        }
        if let Some(reason) = self.relay_reason(now, host) {
            return Fallback::Relayed { reason };
        }
        if let Some(obstacle) = self.fast_path_obstacle(host) {
            return obstacle;
        }
        if let Some(error) = self.tunnels().and_then(SessionTunnels::refusal) {
            return Fallback::CannotEncrypt {
                error: error.to_owned(),
            };
        }
        if let Some(problem) = self
            .underlay()
            .and_then(|underlay| underlay.problem.clone())
        {
            return problem;
        }
        if self.short_id.is_none() {
            return Fallback::NoShortId;
        }

        let mut kernel = self
            .prober
            .iter()
            .filter(|(id, _)| id.is_kernel() && *id != PathId::Bypass);
        let Some((_, path)) = kernel.find(|(_, path)| path.is_working()) else {
            return self.blockage();
        };
        match path.mtu.found() {
            None => Fallback::MeasuringMtu {
                symptom: self.blockage().into(),
            },
            Some(mtu) if path.mtu.is_useless() || is_too_narrow(&self.prober, path) => {
                Fallback::TooNarrow { mtu: mtu.into() }
            }
            Some(_) => Fallback::Outranked,
        }
    }

    /// Names the transport of the fast path whose probes are not answered.
    fn blockage(&self) -> Fallback {
        let native = self.prober.get(PathId::Esp(Encapsulation::Native));
        let udp = self.prober.get(PathId::Esp(Encapsulation::Udp));
        if !self.is_encrypted {
            Fallback::VxlanBlocked {
                heartbeats: problem(self.prober.get(PathId::Vxlan)),
            }
        } else if udp.is_some_and(ProbedPath::is_down) {
            Fallback::EspBlocked {
                heartbeats: problem(udp),
            }
        } else if native.is_some_and(ProbedPath::is_down) {
            Fallback::NativeEspBlocked {
                heartbeats: problem(native),
                tries_udp: self.tunnels().is_some_and(SessionTunnels::allows_udp),
            }
        } else {
            Fallback::AwaitingKeys
        }
    }

    /// Explains why the selected path is not known to deliver frames.
    fn failure(&self, now: Now) -> Option<&'static str> {
        let path = self.prober.get(self.prober.in_use.frames?)?;
        let timeout = SILENCE + 2 * path.quality.recent().unwrap_or_default();
        if path.is_down() {
            Some("probes get through on no path, although the peer's daemon has answered")
        } else if path.mtu.is_useless() {
            Some("only very small packets reach the peer")
        } else if self
            .prober
            .silent_since()
            .is_some_and(|since| since + timeout <= now)
        {
            Some("the peer does not answer on any path")
        } else {
            None
        }
    }

    /// Explains why the fast path goes through this host's network stack, or uses NAT-T.
    fn detour(&self) -> Option<String> {
        match self.selected()? {
            PathId::Esp(Encapsulation::Udp) => Some(
                "ESP uses NAT-T, because native ESP (IP protocol 50) is blocked for this host"
                    .to_owned(),
            ),
            PathId::Vxlan => {
                let has_failed = self
                    .prober
                    .get(PathId::Bypass)
                    .is_some_and(ProbedPath::is_down);
                let why = match &self.route_of(PathId::Vxlan)?.bypass {
                    StackBypass::Forbidden(why) => why,
                    StackBypass::Allowed if has_failed => {
                        "packets that skip it do not reach the peer"
                    }
                    StackBypass::Allowed | StackBypass::Unsupported => return None,
                };
                Some(format!("through the host's stack: {why}"))
            }
            _ => None,
        }
    }

    /// Explains why the fast path carries `mtu` bytes, if that is less than this host's overlay
    /// MTU.
    fn mtu_limit_reason(&self, host: &LocalHostState, mtu: u32) -> Option<String> {
        let id = self.selected().filter(|id| id.is_kernel())?;
        if mtu >= host.mtu().into() {
            return None;
        }
        if mtu == u32::from(self.pair_mtu(host)) {
            return Some(format!("the peer's overlay MTU is {mtu}"));
        }

        let note = if id == PathId::Esp(Encapsulation::Udp) {
            ", and NAT-T has longer headers"
        } else {
            ""
        };
        Some(format!(
            "the path's MTU is {}{note}",
            mtu + self.overhead(id)
        ))
    }

    /// Returns the MTU of the underlay on the selected path, in bytes.
    fn path_mtu(&self) -> Option<u32> {
        let id = self.selected()?;
        match self.prober.get(id).filter(|path| path.mtu.is_limited()) {
            Some(path) => Some(u32::from(path.mtu.expected()) + self.overhead(id)),
            None => Some(self.route_of(id)?.mtu),
        }
    }

    pub(crate) fn status(&self, now: Now, host: &LocalHostState) -> Option<PathStatus> {
        let session = self.sessions.current.as_ref();
        let connection = self.connection.as_ref();
        if session.is_none() && connection.is_none() {
            return None;
        }

        let overlay = self.adjacency.overlay;
        let has_fast_path = self.adjacency.tries_fast_path;
        let is_fast = overlay == Some(Overlay::Fastdp);
        let mtu = match self.adjacency.fast_path {
            Some(path) if is_fast => path.mtu,
            _ => self.sleeve_state(host).limits.mtu.into(),
        };

        Some(PathStatus {
            overlay,
            name: if is_fast || (overlay.is_none() && has_fast_path) {
                FASTDP
            } else {
                SLEEVE
            },
            since: self.overlay_since,
            has_fast_path,
            fallback: (!is_fast).then(|| self.fallback(now, host)),
            is_over_tcp: self.selected() == Some(PathId::Tcp),
            needs_daemon: overlay == Some(Overlay::Sleeve),
            bypasses_stack: is_fast.then(|| self.selected() == Some(PathId::Bypass)),
            detour: self.detour(),
            failure: self.failure(now).map(str::to_owned),
            mtu,
            mtu_limited: self.mtu_limit_reason(host, mtu),
            remote_mtu: session.map(|session| session.theirs.mtu.into()),
            path_mtu: self.path_mtu(),
            sealed: host.config.is_encrypted.then_some(self.is_encrypted),
            ipv6_prefix: connection.and_then(|connection| connection.ipv6_prefix.clone()),
            implementation: connection.and_then(|connection| connection.implementation.clone()),
        })
    }

    pub(crate) fn table(&self) -> Vec<PathEntry> {
        // During a handover, the old tunnel has no row in the table. Mark the new tunnel as
        // selected instead, or else the UDP address that both tunnels use.
        let selected = self
            .selected()
            .filter(|id| self.prober.get(*id).is_some())
            .or(self.prober.in_use.frames);

        self.prober
            .iter()
            .filter_map(|(id, path)| {
                Some(PathEntry {
                    transport: id.transport()?,
                    address: self.address_of(id),
                    relay: id.relay(),
                    health: path.health,
                    is_selected: selected == Some(id),
                    round_trip: path.quality.shortest(),
                    loss_percent: path.quality.loss_percent() as u8,
                    mtu: path.mtu.found(),
                })
            })
            .collect()
    }

    pub(super) fn log_overlay_change(&self, cx: &PathContext<'_>, before: Option<Overlay>) {
        let _span = tracing::info_span!("path", peer = %cx.mesh.full_name(self.name)).entered();
        let reason = || self.fallback(cx.now(), cx.host);
        match (before, self.adjacency.overlay) {
            (_, None) => {}
            (_, Some(Overlay::Fastdp)) => tracing::info!("fastdp is in use"),
            (Some(Overlay::Fastdp), Some(Overlay::Sleeve)) => {
                tracing::warn!(error = %reason(), "frames go by sleeve, because fastdp is not in use");
            }
            (_, Some(Overlay::Sleeve)) => tracing::info!(reason = %reason(), "sleeve is in use"),
        }
    }
}
