//! State of one Weave Net neighbour. `WeaveNetNeighbour` combines the overlay switch with the
//! underlay route, and derives packet size limits, forwarding entries and the status from them.

use std::net::SocketAddr;
use std::time::Duration;

use weave_common::OVERHEAD;
use weave_mesh::core::Mesh;
use weave_types::Now;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::fallback::Fallback;
use weave_types::name::PeerName;
use weave_types::socket_address::is_link_local;

use super::forwarder::Forwarder;
use super::switch::{NoCommonOverlay, OverlaySwitch, SwitchConfig};
use crate::adjacency::{Adjacency, PathStatus};
use crate::forwarding::{FastPath, Overlay, SleevePath};
use crate::mtu::{ESP_OVERHEAD, WEAVE_NET_MTU};
use crate::sleeve::headers::SleeveHeaders;
use crate::sleeve::{PathState, SLEEVE, SleeveLimits, SleeveTransport};
use crate::{
    Config, FASTDP, NewConnection, NewPath, SessionId, StackBypass, UnderlayRoute, VxlanProtection,
};

/// Result of [`WeaveNetNeighbour::vxlan_limit`].
pub(crate) struct VxlanLimit {
    pub(crate) bytes: u32,
    may_fragment: bool,
}

/// No overlay can be used on a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoUsableOverlay {
    #[error("the peer runs Weave Net 2, which needs IPv4: connect to its IPv4 address")]
    WeaveNetOverIpv6,
    #[error(transparent)]
    NoCommonOverlay(#[from] NoCommonOverlay),
}

impl From<NoUsableOverlay> for ConnectionError {
    fn from(error: NoUsableOverlay) -> Self {
        match error {
            NoUsableOverlay::WeaveNetOverIpv6 => Self::other(error),
            NoUsableOverlay::NoCommonOverlay(_) => Self::new(ErrorKind::NoCommonOverlay, error),
        }
    }
}

/// Directly connected peer that runs Weave Net.
pub(crate) struct WeaveNetNeighbour {
    pub(crate) remote: PeerName,
    /// State of both overlays and the choice between them.
    pub(crate) switch: OverlaySwitch,
    /// The path that the data plane was asked to set up. Both directions use its port for VXLAN
    /// (wire.md 8.2).
    pub(crate) path: NewPath,
    /// Overlay MTU that the neighbour is assumed to have, in bytes.
    remote_mtu: u32,
    /// Time and result of the latest [`Self::validated_length`].
    validated: Option<(Now, u32)>,
    /// Whether the overlays are encrypted; `None` without a password.
    sealed: Option<bool>,
    /// Underlay route, once known.
    pub(crate) route: Option<UnderlayRoute>,
    /// Reason why heartbeats cannot be sent or no route is known.
    pub(crate) problem: Option<Fallback>,
    /// Deadline under which the neighbour is currently listed in the timer queue.
    pub(crate) deadline: Now,
    /// Time at which the current overlay was chosen.
    since: Now,
    /// Overlay that was logged last.
    logged: Option<Overlay>,
}

impl WeaveNetNeighbour {
    /// Chooses the overlays that a new connection tries.
    pub(crate) fn new(
        now: Now,
        config: &Config,
        new: &NewConnection<'_>,
    ) -> Result<Self, NoUsableOverlay> {
        let local = new.local;
        let remote = new.remote;
        if remote.is_ipv6() {
            return Err(NoUsableOverlay::WeaveNetOverIpv6);
        }

        let fastdp = match &config.no_fastdp {
            // A link-local address needs its interface, which the VXLAN device cannot select.
            _ if is_link_local(local) || is_link_local(remote.ip()) => Err(Fallback::LinkLocal),
            Some(why) => Err(why.clone()),
            None => Ok(remote.ip()),
        };
        let switch = SwitchConfig {
            conn_uid: new.conn_uid,
            ours: &config.overlays(),
            theirs: new.features.overlays.as_deref().unwrap_or_default(),
            fastdp,
            // The accepting side learns the address from the first heartbeat (wire.md 6.5).
            sleeve: new.outbound.then_some(remote),
            headers: SleeveHeaders {
                ipv6: false,
                sealed: new.key.is_some(),
            },
        };

        let tcp_port = if new.outbound {
            remote.port()
        } else {
            config.port
        };
        let switch = OverlaySwitch::new(now, switch)?;

        Ok(Self {
            remote: new.features.name,
            path: NewPath {
                peer: new.features.name,
                local,
                remote: SocketAddr::new(remote.ip(), tcp_port.wrapping_add(1)),
                zone: None,
                has_fast_path: switch.fastdp().is_some(),
                protection: new
                    .key
                    .clone()
                    .map_or(VxlanProtection::None, VxlanProtection::WeaveNet),
            },
            switch,
            remote_mtu: config.mtu.of_weave_net(),
            sealed: config.is_encrypted.then_some(new.key.is_some()),
            validated: None,
            route: None,
            problem: None,
            deadline: now,
            since: now,
            logged: None,
        })
    }

    /// Explains why the fast path is not in use; `None` while it is.
    fn reason(&self) -> Option<Fallback> {
        let reason = self.switch.reason()?;
        if self.switch.fastdp().is_none() {
            return Some(reason);
        }
        if self.problem.is_some() {
            return self.problem.clone();
        }
        if self.switch.sleeve().is_some_and(Forwarder::is_searching) {
            return Some(Fallback::MeasuringMtu {
                symptom: reason.into(),
            });
        }

        let path_mtu = self
            .switch
            .path_mtu()
            .map(u32::from)
            .filter(|mtu| self.route.as_ref().is_some_and(|route| *mtu < route.mtu));
        Some(match path_mtu {
            Some(mtu) if mtu < WEAVE_NET_MTU + self.overhead() => Fallback::MtuBelowWeaveNet {
                symptom: reason.into(),
                mtu,
            },
            // The path is wide enough for Weave Net's default MTU, but the neighbour may still be
            // measuring it.
            Some(mtu) => Fallback::MtuLimited {
                symptom: reason.into(),
                mtu,
            },
            None => reason,
        })
    }

    /// Returns the kind of sleeve's headers.
    fn headers(&self) -> SleeveHeaders {
        SleeveHeaders {
            ipv6: false,
            sealed: self.is_encrypted(),
        }
    }

    /// Returns whether the overlays are encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.sealed == Some(true)
    }

    /// Returns the length of the headers that VXLAN and ESP add to a packet, in bytes.
    fn overhead(&self) -> u32 {
        OVERHEAD + u32::from(self.is_encrypted()) * ESP_OVERHEAD
    }

    /// Returns the maximum inner packet size for an outer one, in bytes. ESP pads packets to a
    /// multiple of four.
    fn inner_mtu(&self, outer: u32) -> u32 {
        let inner = outer.saturating_sub(self.overhead());
        if self.is_encrypted() {
            inner & !3
        } else {
            inner
        }
    }

    /// Maximum inner packet size according to the route, in bytes.
    fn known_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.route.as_ref()?.mtu))
    }

    /// Maximum inner packet size according to probes, in bytes; `None` if no probes were needed.
    fn path_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.switch.path_mtu()?.into()))
    }

    /// Returns the maximum inner packet size on the fast path, in bytes. `local_mtu` is this host's
    /// overlay MTU.
    pub(crate) fn mtu(&self, local_mtu: u32) -> u32 {
        let limits = [Some(self.remote_mtu), self.known_mtu(), self.path_mtu()];
        limits.into_iter().flatten().fold(local_mtu, u32::min)
    }

    /// Returns the maximum inner packet size that VXLAN can carry, in bytes, and whether the kernel
    /// may fragment longer packets. Fragmentation is disallowed if local containers can send such
    /// packets, because no probe checks that the fragments arrive.
    pub(crate) fn vxlan_limit(&self, local_mtu: u32) -> VxlanLimit {
        let mtu = self.mtu(local_mtu);
        let known = self.known_mtu().unwrap_or(local_mtu);
        if mtu < local_mtu {
            VxlanLimit {
                bytes: mtu,
                may_fragment: false,
            }
        } else {
            VxlanLimit {
                bytes: known,
                may_fragment: true,
            }
        }
    }

    /// Explains why the fast path carries less than `local_mtu`, this host's overlay MTU.
    pub(crate) fn mtu_limit_reason(&self, local_mtu: u32) -> Option<String> {
        let mtu = self.mtu(local_mtu);
        if mtu >= local_mtu {
            None
        } else if self.remote_mtu == mtu {
            Some(format!("the peer's overlay MTU is {mtu}"))
        } else {
            Some(format!("the path's MTU is {}", mtu + self.overhead()))
        }
    }

    /// Returns sleeve's size limits as measured by probes, capped by the neighbour's assumed MTU.
    /// The cap helps because probing takes half a minute if the neighbour's MTU is much smaller.
    /// `local_mtu` is this host's overlay MTU.
    pub(crate) fn sleeve_limits(&self, local_mtu: u32) -> Option<SleeveLimits> {
        let found = self.switch.sleeve()?.limits();
        let assumed = (self.remote_mtu < local_mtu).then_some(self.remote_mtu);
        let Some(assumed) = assumed.and_then(|mtu| u16::try_from(mtu).ok()) else {
            return Some(found);
        };

        let headers = self.headers();
        let packet = assumed.saturating_add(headers.mtu_overhead() - headers.ip_udp());
        Some(SleeveLimits {
            mtu: found.mtu.min(assumed),
            max_payload: found.max_payload.min(packet),
            ..found
        })
    }

    /// Returns the state that the worker threads of sleeve need.
    pub(crate) fn sleeve_state(&self, local_mtu: u32) -> Option<PathState> {
        let sleeve = self.switch.sleeve()?;
        Some(PathState {
            local: self.path.local,
            remote: sleeve.remote(),
            limits: self.sleeve_limits(local_mtu)?,
            transport: SleeveTransport::Udp,
        })
    }

    /// If a control message acknowledges an MTU test while the fast path is down, returns the
    /// length of the IP packet that got through.
    ///
    /// The caller uses this to correct the kernel's path MTU. The VXLAN device believes every ICMP
    /// error, so a forged error may be what blocks the fast path.
    pub(crate) fn validated_length(
        &mut self,
        now: Now,
        index: u8,
        tag: u8,
        data: &[u8],
    ) -> Option<u32> {
        /// Interval at which the same length is reported again.
        const INTERVAL: Duration = Duration::from_secs(2);

        let mtu = self.switch.acknowledged_mtu(index, tag, data)?;
        self.switch.fastdp().filter(|path| !path.usable())?;

        let bytes = u32::from(mtu) + u32::from(self.headers().mtu_overhead());
        let is_new = self
            .validated
            .is_none_or(|(at, told)| at + INTERVAL <= now || told < bytes);
        if !is_new {
            return None;
        }

        self.validated = Some((now, bytes));
        Some(bytes)
    }

    /// Returns whether to use stack bypass. Weave Net cannot validate a bypass, so it is used
    /// whenever the host's configuration allows it.
    fn may_skip_stack(&self) -> bool {
        !self.is_encrypted()
            && self
                .route
                .as_ref()
                .is_some_and(|route| route.bypass.is_allowed())
    }

    /// Explains why the fast path goes through this host's network stack.
    fn detour(&self) -> Option<String> {
        match &self.route.as_ref()?.bypass {
            StackBypass::Forbidden(why) if !self.is_encrypted() => {
                Some(format!("through the host's stack: {why}"))
            }
            _ => None,
        }
    }

    /// Returns the fast path for the forwarding tables. Without a route it is not usable, but the
    /// neighbour may already send on it. `local_mtu` is this host's overlay MTU.
    pub(crate) fn fast_path(&self, local_mtu: u32) -> Option<FastPath> {
        let path = self.switch.fastdp()?;
        let route = self.route.as_ref();
        let devices = route.and_then(|route| Some((route.ifindex, route.vxlan_ifindex?)));
        let (ifindex, vxlan_ifindex) = devices.unwrap_or_default();

        Some(FastPath {
            remote: path.remote(),
            local: self.path.local,
            port: self.path.remote.port(),
            ifindex,
            vxlan_ifindex,
            mtu: self.mtu(local_mtu),
            mtu_limited: self.switch.sleeve().is_some()
                && !self.vxlan_limit(local_mtu).may_fragment,
            tunnel: 0,
            encrypted: self.is_encrypted(),
            bypasses_on_receive: self.may_skip_stack(),
            bypasses_on_send: self.may_skip_stack(),
            macs: route.and_then(|route| route.dst_mac.zip(route.src_mac)),
            // Follow the switch's choice instead of the path's health, because the switch may keep
            // a briefly silent path selected.
            usable: devices.is_some() && self.switch.overlay() == Some(Overlay::Fastdp),
        })
    }

    /// Returns what the forwarding tables need.
    pub(crate) fn adjacency(&self, session: SessionId, config: &Config) -> Adjacency {
        let local_mtu = config.mtu.bytes();
        let sleeve = self.sleeve_limits(local_mtu).map(|limits| SleevePath {
            mtu: limits.mtu.into(),
            usable: self.switch.sleeve().is_some_and(Forwarder::usable),
        });

        Adjacency {
            overlay: self.switch.overlay(),
            tries_fast_path: self.switch.fastdp().is_some(),
            fast_path: self.fast_path(local_mtu),
            vxlan_limit: if config.is_open_vswitch {
                self.mtu(local_mtu)
            } else {
                self.vxlan_limit(local_mtu).bytes
            },
            sleeve: sleeve.map(|path| (session, path)),
            first_hop: None,
        }
    }

    /// Logs the overlay in use if it has changed.
    pub(crate) fn log_overlay_change(&mut self, now: Now, mesh: &Mesh) {
        let active = self.switch.overlay();
        if active == self.logged {
            return;
        }

        self.since = now;
        let _span = tracing::info_span!("path", peer = %mesh.full_name(self.remote)).entered();
        let before = std::mem::replace(&mut self.logged, active);
        let reason = self.reason().unwrap_or(Fallback::Unknown);

        match (before, active) {
            (_, None) => {}
            (_, Some(Overlay::Fastdp)) => tracing::info!("fastdp is in use"),
            (Some(Overlay::Fastdp), Some(Overlay::Sleeve)) => {
                tracing::warn!(error = %reason, "frames go by sleeve, because fastdp is not in use");
            }
            (_, Some(Overlay::Sleeve)) => tracing::info!(%reason, "sleeve is in use"),
        }
    }

    /// Describes the path. `local_mtu` is this host's overlay MTU.
    pub(crate) fn status(&self, local_mtu: u32) -> PathStatus {
        let overlay = self.switch.overlay();
        let has_fast_path = self.switch.fastdp().is_some();
        let is_fast = overlay.map_or(has_fast_path, |overlay| overlay == Overlay::Fastdp);
        let sleeve = if is_fast {
            None
        } else {
            self.sleeve_limits(local_mtu)
        };

        let known = self.route.as_ref().map(|route| route.mtu);
        let is_in_use = overlay == Some(Overlay::Fastdp);
        let failure = self.switch.failure().map(|sleeve| match self.reason() {
            Some(fastdp) if has_fast_path => format!("{sleeve}; fastdp: {fastdp}"),
            _ => sleeve.to_owned(),
        });

        PathStatus {
            overlay,
            bypasses_stack: is_in_use.then(|| self.may_skip_stack()),
            is_over_tcp: false,
            needs_daemon: overlay == Some(Overlay::Sleeve),
            detour: if is_in_use { self.detour() } else { None },
            failure,
            name: if is_fast { FASTDP } else { SLEEVE },
            since: self.since,
            has_fast_path,
            fallback: if is_in_use { None } else { self.reason() },
            mtu: sleeve.map_or_else(|| self.mtu(local_mtu), |limits| limits.mtu.into()),
            mtu_limited: if is_fast {
                self.mtu_limit_reason(local_mtu)
            } else {
                None
            },
            remote_mtu: Some(self.remote_mtu),
            path_mtu: known
                .into_iter()
                .chain(self.switch.path_mtu().map(u32::from))
                .min(),
            sealed: self.sealed,
            ipv6_prefix: None,
            implementation: None,
        }
    }
}
