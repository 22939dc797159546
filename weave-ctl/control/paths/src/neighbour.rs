//! State of one neighbour: its overlays, its underlay route, and the packet sizes that follow from them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::{Heartbeat, OVERHEAD, OVERHEAD_IPV6};
use weave_mesh::channel::FEATURE_IMPLEMENTATION;
use weave_mesh::handshake::Dialect;
use weave_types::Now;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::fallback::Fallback;
use weave_types::name::PeerName;
use weave_types::socket_address::is_link_local;

use crate::forwarding::{FastPath, Overlay};
use crate::heartbeat::Path;
use crate::indirect::gatherer::ReflexiveAddress;
use crate::mtu::{ESP_OVERHEAD, MIN_MTU, WEAVE_NET_MTU};
use crate::sleeve::forwarder::Forwarder;
use crate::sleeve::headers::Headers;
use crate::sleeve::{Limits, PathState, SLEEVE, Transport};
use crate::switch::{FASTDP, NoCommonOverlay, Switch, SwitchConfig};
use crate::{Config, NewConnection, NewPath, UnderlayRoute, esp, feature};

/// Maximum length of a packet on a TCP stream, in bytes. The receiver can decrypt only whole packets.
const STREAM_PAYLOAD: u16 = 16 << 10;

/// Result of [`Neighbour::vxlan_limit`].
pub(crate) struct VxlanLimit {
    pub(crate) bytes: u32,
    may_fragment: bool,
}

/// No overlay can be used on a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("the peer runs Weave Net 2, which needs IPv4: connect to its IPv4 address")]
    WeaveNetOverIpv6,
    #[error(transparent)]
    NoCommonOverlay(#[from] NoCommonOverlay),
}

impl From<Unusable> for ConnectionError {
    fn from(error: Unusable) -> Self {
        match error {
            Unusable::WeaveNetOverIpv6 => Self::other(error),
            Unusable::NoCommonOverlay(_) => Self::new(ErrorKind::NoCommonOverlay, error),
        }
    }
}

/// Directly connected peer.
pub(crate) struct Neighbour {
    pub(crate) remote: PeerName,
    /// State of both overlays and the choice between them.
    pub(crate) switch: Switch,
    /// Path that the host has been told to set up. Its port is that of VXLAN in both directions (wire.md 8.2).
    pub(crate) path: NewPath,
    /// Address that this host has dialled.
    pub(crate) dialled: Option<SocketAddr>,
    /// The neighbour's observation of this host.
    pub(crate) reflexive: ReflexiveAddress,
    /// Overlay MTU of the neighbour, in bytes.
    pub(crate) remote_mtu: Option<u32>,
    /// Prefix of the IPv6 addresses of the neighbour's containers.
    ipv6_prefix: Option<String>,
    /// Program and version; `None` for Weave Net 2.
    implementation: Option<String>,
    /// Time and result of the latest [`Self::validated_length`].
    validated: Option<(Now, u32)>,
    /// Whether the overlays are encrypted; `None` without a password.
    sealed: Option<bool>,
    /// Underlay route, once known.
    pub(crate) route: Option<UnderlayRoute>,
    /// Reason why heartbeats cannot be sent or no route is known.
    pub(crate) problem: Option<Fallback>,
    /// Time of the latest notification that frames are being sent to the neighbour.
    pub(crate) traffic_at: Option<Now>,
    /// Time under which the neighbour is listed in the queue of timers.
    pub(crate) deadline: Now,
    /// Time at which the current overlay was chosen.
    since: Now,
    /// Overlay that was logged last.
    logged: Option<Overlay>,
}

/// Path to a neighbour, for the report.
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
    /// Whether frames pass only while the daemon runs: by sleeve, or with NAT-T.
    pub needs_daemon: bool,
    /// Whether frames skip this host's stack; `None` unless the fast path is in use.
    pub bypasses_stack: Option<bool>,
    /// Reason why frames take this host's stack, unless that is usual for this connection.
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

impl Neighbour {
    /// Chooses the overlays that a new connection tries.
    pub(crate) fn new(now: Now, config: &Config, new: &NewConnection<'_>) -> Result<Self, Unusable> {
        let extra = &new.features.extra;
        let local = new.local;
        let remote = new.remote;
        let implementation = extra.get(FEATURE_IMPLEMENTATION).cloned();
        let is_weave_net = new.features.dialect() == Dialect::WeaveNet;
        if is_weave_net && remote.is_ipv6() {
            return Err(Unusable::WeaveNetOverIpv6);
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
            sleeve: Ok(new.outbound.then_some(remote)),
            headers: Headers {
                ipv6: remote.is_ipv6(),
                sealed: new.key.is_some(),
            },
            quick: !is_weave_net,
        };
        let tcp_port = if new.outbound { remote.port() } else { config.port };
        let remote_mtu = extra.get(feature::MTU).and_then(|mtu| mtu.parse().ok());
        let assumed = is_weave_net.then(|| config.mtu.of_weave_net());
        let mut switch = Switch::new(now, switch)?;
        if !is_weave_net {
            switch.enable_transports(new.outbound);
        }
        Ok(Self {
            remote: new.features.name,
            path: NewPath {
                peer: new.features.name,
                local,
                remote: SocketAddr::new(remote.ip(), tcp_port.wrapping_add(1)),
                outer: None,
                zone: weave_types::socket_address::zone(remote),
                has_fast_path: switch.fastdp().is_some(),
                key: new.key.clone(),
                is_weave_net,
            },
            switch,
            dialled: new.outbound.then_some(remote),
            reflexive: ReflexiveAddress {
                local,
                mapped: None,
                routers: None,
            },
            remote_mtu: remote_mtu.filter(|mtu| *mtu >= MIN_MTU).or(assumed),
            ipv6_prefix: extra.get(feature::IPV6_PREFIX).cloned(),
            implementation,

            sealed: config.is_encrypted.then_some(new.key.is_some()),
            validated: None,
            route: None,
            problem: None,
            traffic_at: None,
            deadline: now,
            since: now,
            logged: None,
        })
    }

    /// Returns whether the neighbour runs Weave Net 2.
    pub(crate) fn is_weave_net(&self) -> bool {
        self.path.is_weave_net
    }

    /// Explains why the fast path is not in use; `None` while it is.
    fn reason(&self) -> Option<Fallback> {
        let reason = self.switch.reason()?;
        if self.switch.is_over_tcp() {
            return Some(Fallback::UdpBlocked);
        }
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
        let path = self.switch.path_mtu().map(u32::from);
        Some(
            match path.filter(|mtu| self.route.as_ref().is_some_and(|route| *mtu < route.mtu)) {
                Some(mtu) if self.is_weave_net() && mtu < WEAVE_NET_MTU + self.overhead() => {
                    Fallback::MtuBelowWeaveNet {
                        symptom: reason.into(),
                        mtu,
                    }
                }
                // The neighbour may still be measuring.
                Some(mtu) => Fallback::MtuLimited {
                    symptom: reason.into(),
                    mtu,
                },
                None => reason,
            },
        )
    }

    /// Returns the address family and encryption that determine the length of sleeve's headers.
    pub(crate) fn headers(&self, sealed: bool) -> Headers {
        let ipv6 = self.path.remote.ip().is_ipv6();
        Headers { ipv6, sealed }
    }

    /// Returns whether the overlays are encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.sealed == Some(true)
    }

    /// Returns the length of the headers that VXLAN and ESP add to a packet, in bytes.
    fn overhead(&self) -> u32 {
        let esp = u32::from(self.is_encrypted()) * ESP_OVERHEAD
            + self.switch.esp_outer().map_or(0, |_| esp::UDP_OVERHEAD);
        match self.path.remote.ip() {
            IpAddr::V4(_) => OVERHEAD + esp,
            IpAddr::V6(_) => OVERHEAD_IPV6 + esp,
        }
    }

    /// Returns the maximum inner packet size for an outer one, in bytes. ESP pads packets to a multiple of four.
    fn inner_mtu(&self, outer: u32) -> u32 {
        let inner = outer.saturating_sub(self.overhead());
        if self.is_encrypted() { inner & !3 } else { inner }
    }

    /// Maximum inner packet size according to the route, in bytes.
    fn known_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.route.as_ref()?.mtu))
    }

    /// Maximum inner packet size according to probes, in bytes; `None` if no probes were needed.
    fn path_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.switch.path_mtu()?.into()))
    }

    /// Returns the maximum inner packet size on the fast path, in bytes. `local_mtu` is this host's overlay MTU.
    pub(crate) fn mtu(&self, local_mtu: u32) -> u32 {
        let limits = [self.remote_mtu, self.known_mtu(), self.path_mtu()];
        limits.into_iter().flatten().fold(local_mtu, u32::min)
    }

    /// Returns the maximum inner packet size that VXLAN can carry, in bytes, and whether the kernel may fragment longer
    /// packets. It may not if containers of this host send such packets, because no probe shows that the fragments arrive.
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
        } else if self.remote_mtu == Some(mtu) {
            Some(format!("the peer's overlay MTU is {mtu}"))
        } else {
            let udp = self
                .switch
                .esp_outer()
                .map_or("", |_| ", and NAT-T has longer headers");
            Some(format!("the path's MTU is {}{udp}", mtu + self.overhead()))
        }
    }

    /// Returns the size limits of sleeve in UDP, from its probes. Probes take half a minute if the neighbour's MTU is much
    /// smaller, so the announced MTU is used as well. `local_mtu` is this host's overlay MTU.
    pub(crate) fn udp_limits(&self, local_mtu: u32) -> Option<Limits> {
        let found = self.switch.sleeve()?.limits();
        let announced = self.remote_mtu.filter(|mtu| *mtu < local_mtu);
        let Some(announced) = announced.and_then(|mtu| u16::try_from(mtu).ok()) else {
            return Some(found);
        };
        let headers = self.headers(self.is_encrypted());
        let packet = announced.saturating_add(headers.mtu_overhead() - headers.ip_udp());
        Some(Limits {
            mtu: found.mtu.min(announced),
            max_payload: found.max_payload.min(packet),
            ..found
        })
    }

    /// Returns the size limits of sleeve on its present transport.
    pub(crate) fn sleeve_limits(&self, local_mtu: u32) -> Option<Limits> {
        if !self.switch.is_over_tcp() {
            return self.udp_limits(local_mtu);
        }
        let mtu = u16::try_from(self.remote_mtu.unwrap_or(local_mtu).min(local_mtu)).unwrap_or(u16::MAX);
        let max_payload = mtu
            .saturating_add(self.headers(true).mtu_overhead())
            .max(STREAM_PAYLOAD);
        Some(Limits {
            mtu,
            max_payload,
            fragmentation: false,
        })
    }

    /// Returns the state that the worker threads of sleeve need.
    pub(crate) fn sleeve_state(&self, local_mtu: u32) -> Option<PathState> {
        let sleeve = self.switch.sleeve()?;
        Some(PathState {
            local: self.path.local,
            remote: sleeve.remote(),
            limits: self.sleeve_limits(local_mtu)?,
            transport: if self.switch.is_over_tcp() {
                Transport::Tcp
            } else {
                Transport::Udp
            },
        })
    }

    /// Returns the length of the IP packet whose arrival a control message confirms, if the host has to know it: the VXLAN
    /// device believes every ICMP error, so a forged one may be what stops the fast path.
    pub(crate) fn validated_length(&mut self, now: Now, message: (u8, u8), data: &[u8]) -> Option<u32> {
        /// Interval at which the same length is told again.
        const INTERVAL: Duration = Duration::from_secs(2);
        let mtu = self.switch.acknowledged_mtu(message, data)?;
        self.switch.fastdp().filter(|path| !path.usable())?;
        let bytes = u32::from(mtu) + u32::from(self.headers(self.is_encrypted()).mtu_overhead());
        let is_new = self
            .validated
            .is_none_or(|(at, told)| at + INTERVAL <= now || told < bytes);
        if !is_new {
            return None;
        }
        self.validated = Some((now, bytes));
        Some(bytes)
    }

    /// Returns whether the host's owner allows stack bypass.
    fn may_skip_stack(&self) -> bool {
        !self.is_encrypted()
            && self
                .route
                .as_ref()
                .is_some_and(|route| route.needs_stack.is_none())
    }

    /// Returns whether frames skip this host's stack. If a neighbour cannot validate stack bypass, it is used without validation.
    fn bypasses_on_send(&self) -> bool {
        self.may_skip_stack()
            && (self.is_weave_net() || self.switch.fastdp().and_then(Path::bypass) == Some(true))
    }

    /// Returns the kinds of the heartbeats that are due together (see [`Heartbeat::kind`]).
    pub(crate) fn heartbeat_kinds(&self) -> &'static [u16] {
        if self.may_skip_stack()
            && !self.is_weave_net()
            && self.switch.fastdp().is_some_and(Path::tests_bypass)
        {
            &[Heartbeat::BYPASS, Heartbeat::PAIRED]
        } else {
            &[0]
        }
    }

    /// Explains why the fast path takes this host's stack, or UDP.
    fn detour(&self) -> Option<String> {
        if self.switch.esp_outer().is_some() {
            return Some(
                "ESP uses NAT-T, because native ESP (IP protocol 50) is blocked for this host".to_owned(),
            );
        }
        let has_failed = self.switch.fastdp()?.bypass() == Some(false);
        let failed = has_failed.then_some("packets that skip it do not reach the peer");
        let why = self.route.as_ref()?.needs_stack.as_deref().or(failed);
        why.filter(|why| !why.is_empty() && !self.is_encrypted())
            .map(|why| format!("through the host's stack: {why}"))
    }

    /// Returns the fast path for the forwarding tables. Without a route it is not usable, but the neighbour may already
    /// send on it. `local_mtu` is this host's overlay MTU.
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
            // The VXLAN device does not fragment IPv6 packets.
            mtu_limited: self.switch.sleeve().is_some()
                && (path.remote().is_ipv6() || !self.vxlan_limit(local_mtu).may_fragment),
            encrypted: self.is_encrypted(),
            bypasses_on_receive: self.may_skip_stack(),
            bypasses_on_send: self.bypasses_on_send(),
            macs: route.and_then(|route| route.dst_mac.zip(route.src_mac)),
            // The switch may keep a path that has been silent for a moment.
            usable: devices.is_some() && self.switch.overlay() == Some(Overlay::Fastdp),
        })
    }

    /// Logs the overlay in use if it has changed.
    pub(crate) fn log_overlay_change(&mut self, now: Now) {
        let active = self.switch.overlay();
        if active == self.logged {
            return;
        }
        self.since = now;
        let _span = tracing::info_span!("path", peer = %self.remote).entered();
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
            bypasses_stack: is_in_use.then(|| self.bypasses_on_send()),
            is_over_tcp: self.switch.is_over_tcp() && !is_in_use,
            needs_daemon: overlay == Some(Overlay::Sleeve) || self.switch.esp_outer().is_some(),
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
            remote_mtu: self.remote_mtu,
            path_mtu: known
                .into_iter()
                .chain(self.switch.path_mtu().map(u32::from))
                .min(),
            sealed: self.sealed,
            ipv6_prefix: self.ipv6_prefix.clone(),
            implementation: self.implementation.clone(),
        }
    }
}
