//! Neighbours of this host: heartbeats, choice of the overlay, and underlay routes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use weave_common::{OVERHEAD, OVERHEAD_IPV6};
use weave_mesh::ConnId;
pub(crate) use weave_mesh::channel::FEATURE_IMPLEMENTATION;
use weave_mesh::handshake::Features;
use weave_net::underlay;
use weave_net::{Mac, NetError, Netlink};
use weave_overlay::fastdp::sender::Sender;
use weave_overlay::forwarding::{FastPath, Overlay, SleevePath};
use weave_overlay::sleeve::packet::Headers;
use weave_overlay::sleeve::{Limits, PathEvent, PathState};
use weave_paths::heartbeat::{self, ReceivedHeartbeat};
use weave_paths::sleeve::SLEEVE;
use weave_paths::sleeve::forwarder::Forwarder;
use weave_paths::switch::{Action, CONTROL_MTU, FASTDP, Switch, SwitchConfig};
use weave_types::Now;
use weave_types::name::{PeerName, ShortId};
use weave_types::socket_address::{is_link_local, zone};

use super::esp::{ESP_LANES, FEATURE_ESP, cannot_encrypt};
use super::mtu::MIN_MTU;

/// Feature key: overlay MTU in bytes.
pub(crate) const FEATURE_MTU: &str = "MTU";
/// Feature key: prefix of the IPv6 addresses of the peer's containers.
pub(crate) const FEATURE_IPV6: &str = "IPv6Prefix";
/// Feature key: heartbeat rate. If both ends send `quick`, a failed path in use is detected within two seconds, and
/// both ends report whether they receive heartbeats and use the path.
pub(crate) const FEATURE_HEARTBEAT_RATE: &str = "Pace";
/// Value of [`FEATURE_HEARTBEAT_RATE`] for fast heartbeats.
pub(crate) const HEARTBEAT_RATE_QUICK: &str = "quick";
/// Feature key: cipher that sleeve uses if both peers announce it (wire.md 6.3).
pub(crate) const FEATURE_CIPHER: &str = "SleeveCipher";
/// Value of [`FEATURE_CIPHER`] on processors with instructions for AES.
pub(crate) const CIPHER_AES: &str = "aes-gcm";

/// Maximum overhead of ESP for a packet that needs no padding, in bytes (wire.md 8.10).
const ESP_OVERHEAD: u32 = 34;

/// Underlay route to a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnderlayRoute {
    pub(crate) ifindex: u32,
    /// Name of the underlay interface.
    pub(crate) device: String,
    /// Path MTU as the kernel knows it, in bytes.
    pub(crate) mtu: u32,
    next_hop: IpAddr,
    src_mac: Option<Mac>,
    dst_mac: Option<Mac>,
}

/// Directly connected peer.
#[derive(Debug)]
pub(crate) struct Neighbour {
    pub(crate) remote: PeerName,
    /// State of both overlays and the choice between them.
    pub(crate) switch: Switch,
    /// UDP port of VXLAN in both directions (wire.md 8.2).
    pub(crate) port: u16,
    /// Local and remote address of the TCP connection.
    pub(crate) addrs: (IpAddr, IpAddr),
    /// Index of the interface, if the remote address is link-local.
    zone: Option<u32>,
    /// Overlay MTU that the neighbour announced last, in bytes.
    pub(crate) remote_mtu: Option<u32>,
    /// Prefix of the IPv6 addresses of the neighbour's containers.
    pub(crate) ipv6_prefix: Option<String>,
    /// Whether the neighbour runs Weave Net 2.
    pub is_weave_net: bool,
    /// Program and version, if announced.
    pub(crate) implementation: Option<String>,
    /// Whether the overlays are encrypted; `None` without a password.
    pub(crate) sealed: Option<bool>,
    /// Underlay route, once known.
    pub(crate) route: Option<UnderlayRoute>,
    /// Reason why heartbeats cannot be sent or no route is known.
    pub(crate) problem: Option<String>,
    /// Time at which the current overlay was chosen.
    pub(crate) since: Now,
    /// Overlay that was logged last.
    logged: Option<Overlay>,
}

impl Neighbour {
    /// Explains why the fast path is not in use; `None` while it is.
    #[must_use]
    pub(crate) fn reason(&self) -> Option<String> {
        let reason = self.switch.reason()?;
        if self.switch.fastdp().is_none() {
            return Some(reason);
        }
        if self.problem.is_some() {
            return self.problem.clone();
        }
        if self.switch.sleeve().is_some_and(Forwarder::is_searching) {
            return Some(format!("{reason}; the path's MTU is being measured"));
        }
        let path = self.switch.path_mtu().map(u32::from);
        Some(
            match path.filter(|mtu| self.route.as_ref().is_some_and(|route| *mtu < route.mtu)) {
                Some(mtu)
                    if self.is_weave_net && mtu < weave_net::bridge::WEAVE_NET_MTU + self.overhead() =>
                {
                    format!("{reason}; the path's MTU of {mtu} is less than Weave Net 2 needs")
                }
                // The neighbour may still be measuring.
                Some(mtu) => format!("{reason}; the path carries packets of {mtu} bytes only"),
                None => reason,
            },
        )
    }

    /// Returns the address family and encryption that determine the length of sleeve's headers.
    fn headers(&self, sealed: bool) -> Headers {
        let ipv6 = self.addrs.1.is_ipv6();
        Headers { ipv6, sealed }
    }

    /// Returns whether the overlays are encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.sealed == Some(true)
    }

    /// Returns the neighbour's address in the TCP connection, with the port of VXLAN.
    pub(crate) fn vxlan_address(&self) -> SocketAddr {
        SocketAddr::new(self.addrs.1, self.port)
    }

    /// Returns the length of the headers that VXLAN and ESP add to a packet, in bytes.
    fn overhead(&self) -> u32 {
        let esp = if self.is_encrypted() { ESP_OVERHEAD } else { 0 };
        match self.addrs.1 {
            IpAddr::V4(_) => OVERHEAD + esp,
            IpAddr::V6(_) => OVERHEAD_IPV6 + esp,
        }
    }

    /// Returns the maximum inner packet size for an outer one, in bytes. ESP pads packets to a multiple of four.
    fn inner_mtu(&self, outer: u32) -> u32 {
        let inner = outer.saturating_sub(self.overhead());
        if self.is_encrypted() { inner & !3 } else { inner }
    }

    /// Maximum inner packet size according to the kernel's path MTU, in bytes.
    fn known_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.route.as_ref()?.mtu))
    }

    /// Maximum inner packet size according to probes, in bytes; `None` if no probes were needed.
    fn path_mtu(&self) -> Option<u32> {
        Some(self.inner_mtu(self.switch.path_mtu()?.into()))
    }

    /// Returns the maximum inner packet size on the fast path, in bytes. `local_mtu` is this host's overlay MTU.
    #[must_use]
    pub(crate) fn mtu(&self, local_mtu: u32) -> u32 {
        let limits = [self.remote_mtu, self.known_mtu(), self.path_mtu()];
        limits.into_iter().flatten().fold(local_mtu, u32::min)
    }

    /// Returns the maximum inner packet size that VXLAN can carry, in bytes, and whether the kernel knows that limit.
    /// If it does not, the kernel must not fragment longer packets.
    #[must_use]
    pub(crate) fn vxlan_limit(&self, local_mtu: u32) -> (u32, bool) {
        let (mtu, known) = (self.mtu(local_mtu), self.known_mtu().unwrap_or(local_mtu));
        if mtu < local_mtu.min(known) {
            (mtu, false)
        } else {
            (known, true)
        }
    }

    /// Explains why the fast path carries less than `local_mtu`, this host's overlay MTU.
    #[must_use]
    pub(crate) fn mtu_limit_reason(&self, local_mtu: u32) -> Option<String> {
        let mtu = self.mtu(local_mtu);
        if mtu >= local_mtu {
            None
        } else if self.remote_mtu == Some(mtu) {
            Some(format!("the peer's overlay MTU is {mtu}"))
        } else {
            Some(format!("the path's MTU is {}", mtu + self.overhead()))
        }
    }

    /// Returns the size limits of sleeve, from its probes. Probes take half a minute if the neighbour's MTU is much
    /// smaller, so the announced MTU is used as well. `local_mtu` is this host's overlay MTU.
    #[must_use]
    pub(crate) fn sleeve_limits(&self, local_mtu: u32) -> Option<Limits> {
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

    /// Returns the state that the worker threads of sleeve need.
    #[must_use]
    pub(crate) fn sleeve_state(&self, local_mtu: u32) -> Option<PathState> {
        let sleeve = self.switch.sleeve()?;
        Some(PathState {
            local: self.addrs.0,
            remote: sleeve.remote(),
            limits: self.sleeve_limits(local_mtu)?,
        })
    }
}

/// Properties of a new connection.
#[derive(Debug, Clone)]
pub(crate) struct NewConnection<'a> {
    pub(crate) conn: ConnId,
    pub(crate) remote: PeerName,
    pub(crate) conn_uid: u64,
    /// Features that the peer announced.
    pub(crate) features: &'a Features,
    /// Whether this host dialled.
    pub(crate) outbound: bool,
    /// Local and remote TCP address.
    pub(crate) addrs: (SocketAddr, SocketAddr),
    /// TCP port of this host's mesh.
    pub(crate) our_port: u16,
    /// Whether the overlays are encrypted; `None` without a password.
    pub(crate) sealed: Option<bool>,
    /// Reason why this host has no fast path.
    pub(crate) no_fastdp: Option<&'a str>,
    /// Reason why this host has no sleeve.
    pub(crate) no_sleeve: Option<&'a str>,
}

/// All neighbours, by connection.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    by_conn: BTreeMap<ConnId, Neighbour>,
    sender: Sender,
}

/// Requested actions, with the connection of each.
pub(crate) type Actions = Vec<(ConnId, Action)>;

fn with_conn(conn: ConnId, actions: Vec<Action>) -> Actions {
    actions.into_iter().map(|action| (conn, action)).collect()
}

impl Neighbours {
    /// Adds the neighbour of a new connection.
    pub(crate) fn add(&mut self, now: Now, new: NewConnection<'_>) -> Result<&Neighbour, String> {
        let theirs = new.features.overlays.as_deref().unwrap_or_default();
        let (local, remote) = new.addrs;
        let is_weave_net = !new.features.extra.contains_key(FEATURE_IMPLEMENTATION);
        if is_weave_net && remote.is_ipv6() {
            return Err(
                "the peer runs Weave Net 2, which needs IPv4: connect to its IPv4 address".to_owned(),
            );
        }
        let knows_esp = is_weave_net
            || new
                .features
                .extra
                .get(FEATURE_ESP)
                .is_some_and(|esp| esp == ESP_LANES);
        let refused = |why: Option<&str>| why.map_or(Ok(()), |why| Err(why.to_owned()));
        let fastdp = refused(new.no_fastdp).and_then(|()| match new.sealed {
            Some(true) if !knows_esp => Err(cannot_encrypt("the peer's version does not support ESP")),
            _ => Ok(remote.ip()),
        });
        // The accepting side learns the address from the first heartbeat (wire.md 6.5).
        let sleeve = refused(new.no_sleeve).map(|()| new.outbound.then_some(remote));
        // A link-local address needs its interface, which the VXLAN device cannot select.
        let fastdp = match is_link_local(local.ip()) || is_link_local(remote.ip()) {
            true => Err("fastdp cannot use link-local addresses".to_owned()),
            false => fastdp,
        };
        let extra = &new.features.extra;
        let offered = [(FASTDP, new.no_fastdp), (SLEEVE, new.no_sleeve)];
        let ours: Vec<&str> = offered
            .iter()
            .filter(|(_, no)| no.is_none())
            .map(|(name, _)| *name)
            .collect();
        let switch = Switch::new(
            now,
            SwitchConfig {
                conn_uid: new.conn_uid,
                ours: &ours,
                theirs,
                fastdp,
                sleeve,
                headers: Headers {
                    ipv6: remote.is_ipv6(),
                    sealed: new.sealed == Some(true),
                },
                quick: extra
                    .get(FEATURE_HEARTBEAT_RATE)
                    .is_some_and(|pace| pace == HEARTBEAT_RATE_QUICK),
            },
        )
        .map_err(|error| error.to_string())?;
        let tcp_port = if new.outbound {
            new.addrs.1.port()
        } else {
            new.our_port
        };
        let neighbour = Neighbour {
            remote: new.remote,
            switch,
            port: tcp_port.wrapping_add(1),
            addrs: (local.ip(), remote.ip()),
            zone: zone(remote),
            remote_mtu: extra
                .get(FEATURE_MTU)
                .and_then(|mtu| mtu.parse().ok())
                .filter(|mtu| *mtu >= MIN_MTU),
            ipv6_prefix: extra.get(FEATURE_IPV6).cloned(),
            is_weave_net,
            implementation: extra.get(FEATURE_IMPLEMENTATION).cloned(),
            since: now,
            sealed: new.sealed,
            route: None,
            problem: None,
            logged: None,
        };
        Ok(self.by_conn.entry(new.conn).insert_entry(neighbour).into_mut())
    }

    /// Removes the neighbour of a closed connection.
    pub(crate) fn remove(&mut self, conn: ConnId) {
        self.by_conn.remove(&conn);
    }

    #[must_use]
    pub(crate) fn get(&self, conn: ConnId) -> Option<&Neighbour> {
        self.by_conn.get(&conn)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnId, &Neighbour)> {
        self.by_conn.iter().map(|(conn, neighbour)| (*conn, neighbour))
    }

    /// Returns the time at which [`Neighbours::tick`] has to be called.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.by_conn.values().map(|n| n.switch.next_deadline()).min()
    }

    /// Handles expired timers.
    pub(crate) fn tick(&mut self, now: Now) -> Actions {
        let mut actions = Vec::new();
        for (conn, neighbour) in &mut self.by_conn {
            if neighbour.switch.next_deadline() <= now {
                actions.extend(with_conn(*conn, neighbour.switch.tick(now)));
            }
        }
        actions
    }

    /// Handles a heartbeat that `remote` sent on the fast path.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Now,
        remote: PeerName,
        received: ReceivedHeartbeat,
    ) -> Actions {
        let Some((conn, neighbour)) = self.by_conn.iter_mut().find(|(_, n)| n.remote == remote) else {
            return Vec::new();
        };
        with_conn(*conn, neighbour.switch.on_heartbeat(now, received))
    }

    /// Handles the first frame to a neighbour on the fast path after an idle time.
    pub(crate) fn on_traffic(&mut self, now: Now, remote: PeerName) -> Actions {
        let Some((conn, neighbour)) = self.by_conn.iter_mut().find(|(_, n)| n.remote == remote) else {
            return Vec::new();
        };
        with_conn(*conn, neighbour.switch.on_traffic(now, true))
    }

    /// With `busy`, checks whether the fast paths with traffic have become idle; otherwise, whether the idle ones have
    /// traffic again. `used` returns whether frames were sent to a peer since it was last called for that peer.
    pub(crate) fn check_traffic<E>(
        &mut self,
        now: Now,
        busy: bool,
        mut used: impl FnMut(PeerName) -> Result<bool, E>,
    ) -> Result<Actions, E> {
        let mut actions = Vec::new();
        for (conn, neighbour) in &mut self.by_conn {
            let had_traffic = neighbour.switch.fastdp().and_then(heartbeat::Path::has_traffic);
            if had_traffic == Some(busy) && used(neighbour.remote)? != busy {
                actions.extend(with_conn(*conn, neighbour.switch.on_traffic(now, !busy)));
            }
        }
        Ok(actions)
    }

    /// Handles a control packet of sleeve.
    pub(crate) fn on_sleeve(&mut self, now: Now, conn: ConnId, arrived: PathEvent) -> Actions {
        self.with_switch(conn, |switch| switch.on_sleeve(now, arrived))
    }

    /// Passes an event to the overlay switch of a connection, if that still exists.
    pub(crate) fn with_switch(
        &mut self,
        conn: ConnId,
        event: impl FnOnce(&mut Switch) -> Vec<Action>,
    ) -> Actions {
        let neighbour = self.by_conn.get_mut(&conn);
        neighbour
            .map(|n| with_conn(conn, event(&mut n.switch)))
            .unwrap_or_default()
    }

    /// Handles a control message of an overlay that arrived over TCP.
    pub(crate) fn on_control(&mut self, now: Now, conn: ConnId, index: u8, tag: u8, data: &[u8]) -> Actions {
        let Some(neighbour) = self.by_conn.get_mut(&conn) else {
            return Vec::new();
        };
        if let (CONTROL_MTU, Some(bytes)) = (tag, data.first_chunk()) {
            neighbour.remote_mtu = Some(u32::from_be_bytes(*bytes)).filter(|mtu| *mtu >= MIN_MTU);
            return vec![(conn, Action::SleeveChanged)];
        }
        with_conn(conn, neighbour.switch.on_control(now, index, tag, data))
    }

    /// Returns the messages that announce this host's overlay MTU, in bytes, to one neighbour (`Some`) or to all.
    #[must_use]
    pub(crate) fn mtu_messages(&self, only: Option<ConnId>, mtu: u32) -> Actions {
        self.iter()
            .filter(|(conn, _)| only.is_none_or(|only| only == *conn))
            .filter_map(|(conn, neighbour)| Some((conn, neighbour.switch.mtu_announcement(mtu)?)))
            .collect()
    }

    /// Logs the overlay in use if it has changed.
    pub(crate) fn log_overlay_change(&mut self, now: Now, conn: ConnId) {
        let Some(neighbour) = self.by_conn.get_mut(&conn) else {
            return;
        };
        let active = neighbour.switch.overlay();
        if active == neighbour.logged {
            return;
        }
        neighbour.since = now;
        let (before, remote) = (std::mem::replace(&mut neighbour.logged, active), neighbour.remote);
        let reason = neighbour.reason().unwrap_or_default();
        match (before, active) {
            (_, None) => {}
            (_, Some(Overlay::Fastdp)) => tracing::info!("fastdp to {remote} is in use"),
            (Some(Overlay::Fastdp), Some(Overlay::Sleeve)) => {
                tracing::warn!("fastdp to {remote} is not in use: {reason}; frames go by sleeve");
            }
            (_, Some(Overlay::Sleeve)) => tracing::info!("sleeve to {remote} is in use: {reason}"),
        }
    }

    /// Sends a heartbeat on the fast path, of the maximum packet size. `local_mtu` is this host's overlay MTU in bytes.
    /// Returns whether the kernel has learnt that the path MTU is smaller than before.
    pub(crate) fn send_heartbeat(
        &mut self,
        conn: ConnId,
        dst: Option<ShortId>,
        src: ShortId,
        local_mtu: u32,
    ) -> bool {
        let Some(neighbour) = self.by_conn.get_mut(&conn) else {
            return false;
        };
        let Some(remote) = neighbour.switch.fastdp().map(heartbeat::Path::remote) else {
            return false;
        };
        let Some(dst) = dst else {
            neighbour.problem = Some("the peer has no short ID".to_owned());
            return false;
        };
        let mtu = neighbour.mtu(local_mtu);
        let packet = heartbeat::packet(dst.get(), src.get(), neighbour.switch.conn_uid(), mtu);
        match self
            .sender
            .send(neighbour.addrs.0, remote, neighbour.port, &packet)
        {
            Ok(()) => neighbour.problem = None,
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                let problem = format!("the path to {remote} is too narrow for an overlay MTU of {mtu}");
                return neighbour.problem.replace(problem.clone()) != Some(problem);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => neighbour.problem = Some(format!("cannot send heartbeats to {remote}: {error}")),
        }
        false
    }

    /// Looks up the underlay routes of one connection (`Some`) or of all. Returns the connections whose route has
    /// changed.
    pub(crate) async fn resolve(&mut self, nl: &Netlink, only: Option<ConnId>) -> Vec<ConnId> {
        let mut changed = Vec::new();
        for (conn, neighbour) in &mut self.by_conn {
            if only.is_some_and(|only| only != *conn) {
                continue;
            }
            let remote = neighbour
                .switch
                .fastdp()
                .map_or(neighbour.addrs.1, heartbeat::Path::remote);
            let route = match find_route(nl, remote, neighbour.zone).await {
                Ok(route) => Some(route),
                Err(error) => {
                    neighbour.problem = Some(error.to_string());
                    None
                }
            };
            if neighbour.route != route {
                neighbour.route = route;
                changed.push(*conn);
            }
        }
        changed
    }

    /// Updates routes after a change in the kernel's neighbour table. Returns whether any route has changed.
    pub(crate) fn on_neighbour(&mut self, ip: IpAddr, oif: u32, mac: Option<Mac>) -> bool {
        let mut changed = false;
        for route in self.by_conn.values_mut().filter_map(|n| n.route.as_mut()) {
            if route.next_hop == ip && route.ifindex == oif && route.dst_mac != mac {
                route.dst_mac = mac;
                changed = true;
            }
        }
        changed
    }

    /// Returns the fast paths with a known route, for the forwarding tables. `local_mtu` is this host's overlay MTU in
    /// bytes; `vxlan` returns the index of the VXLAN device for a UDP port.
    pub(crate) fn fast_paths(
        &self,
        local_mtu: u32,
        vxlan: impl Fn(u16) -> Option<u32>,
    ) -> BTreeMap<PeerName, FastPath> {
        self.by_conn
            .values()
            .filter_map(|n| {
                let (path, route) = (n.switch.fastdp()?, n.route.as_ref()?);
                let link = FastPath {
                    remote: path.remote(),
                    local: n.addrs.0,
                    port: n.port,
                    ifindex: route.ifindex,
                    vxlan_ifindex: vxlan(n.port)?,
                    mtu: n.mtu(local_mtu),
                    // The VXLAN device does not fragment IPv6 packets.
                    narrow: n.switch.sleeve().is_some()
                        && (path.remote().is_ipv6() || !n.vxlan_limit(local_mtu).1),
                    encrypted: n.is_encrypted(),
                    macs: route.dst_mac.zip(route.src_mac),
                    // The switch may keep a path that has been silent for a moment.
                    usable: n.switch.overlay() == Some(Overlay::Fastdp),
                };
                Some((n.remote, link))
            })
            .collect()
    }

    /// Returns the sleeve paths for the forwarding tables. `local_mtu` is this host's overlay MTU in bytes.
    #[must_use]
    pub(crate) fn sleeve_paths(&self, local_mtu: u32) -> BTreeMap<PeerName, SleevePath> {
        self.by_conn
            .values()
            .filter_map(|n| {
                let sleeve = n.switch.sleeve()?;
                let link = SleevePath {
                    mtu: n.sleeve_limits(local_mtu)?.mtu.into(),
                    usable: sleeve.usable(),
                };
                Some((n.remote, link))
            })
            .collect()
    }

    /// Returns the overlay in use for each neighbour that has a working one.
    #[must_use]
    pub(crate) fn active_overlays(&self) -> BTreeMap<PeerName, Overlay> {
        self.by_conn
            .values()
            .filter_map(|n| Some((n.remote, n.switch.overlay()?)))
            .collect()
    }

    /// Returns the local address of each connection.
    #[must_use]
    pub(crate) fn local_addresses(&self) -> Vec<(ConnId, IpAddr)> {
        self.by_conn.iter().map(|(conn, n)| (*conn, n.addrs.0)).collect()
    }

    /// Returns the underlay addresses of this host that are in use.
    #[must_use]
    pub(crate) fn local_ips(&self) -> Vec<IpAddr> {
        self.by_conn
            .values()
            .map(|n| n.addrs.0)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// Returns the maximum inner packet size that all paths carry on either overlay, in bytes, with a description of
    /// the interface that limits it. `sealed`: sleeve encrypts packets.
    #[must_use]
    pub(crate) fn narrowest(&self, sealed: bool) -> Option<(u32, String)> {
        self.by_conn
            .values()
            .filter_map(|n| Some((n.route.as_ref()?, n.headers(sealed))))
            .map(|(route, headers)| {
                (
                    overlay_mtu(route.mtu, headers),
                    underlay_text(route.mtu, &route.device, headers),
                )
            })
            .min()
    }

    /// Returns a neighbour that runs Weave Net 2, if any.
    #[must_use]
    pub(crate) fn find_weave_net(&self) -> Option<PeerName> {
        self.by_conn.values().find(|n| n.is_weave_net).map(|n| n.remote)
    }
}

/// Returns the overlay MTU for an underlay MTU, both in bytes. The result leaves room for VXLAN with ESP, or for
/// encrypted sleeve, and is a multiple of four, so that ESP needs no padding. Without encryption, the room for ESP is
/// enough for the longer headers of IPv6, so that the MTU does not depend on the family.
#[must_use]
pub(crate) fn overlay_mtu(underlay: u32, headers: Headers) -> u32 {
    let overhead = if headers.sealed {
        headers.mtu_overhead().into()
    } else {
        OVERHEAD + ESP_OVERHEAD
    };
    underlay.saturating_sub(overhead) & !3
}

/// Describes the interface that determines the overlay MTU.
#[must_use]
pub(crate) fn underlay_text(mtu: u32, device: &str, headers: Headers) -> String {
    let ipv6_matters = headers.sealed && headers.ipv6;
    format!(
        "underlay {mtu} on {device}{}",
        if ipv6_matters { " with IPv6" } else { "" }
    )
}

async fn find_route(nl: &Netlink, remote: IpAddr, zone: Option<u32>) -> Result<UnderlayRoute, NetError> {
    let path = underlay::path_in_zone(nl, remote, zone).await?;
    let next_hop = path.next_hop(remote);
    let mut dst_mac = None;
    match underlay::neighbour(nl, path.oif, next_hop).await? {
        Some(neighbour) if neighbour.usable => dst_mac = neighbour.mac,
        // The resolved address arrives as a netlink notification.
        _ => underlay::solicit(nl, path.oif, next_hop)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!("{error}; the kernel resolves the address when it sends a packet");
            }),
    }
    Ok(UnderlayRoute {
        ifindex: path.oif,
        device: path.device,
        mtu: path.mtu,
        next_hop,
        src_mac: path.mac,
        dst_mac,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overlay_mtu_leaves_room_for_the_outer_headers() {
        let mtu = |underlay, ipv6, sealed| overlay_mtu(underlay, Headers { ipv6, sealed });
        assert_eq!(mtu(1500, false, false), 1416);
        assert_eq!(mtu(1460, false, false), 1376, "Weave Net's default");
        assert_eq!(mtu(9000, false, false), 8916);
        assert_eq!(mtu(0, false, false), 0);
        assert!(mtu(1500, false, true) <= 1414, "wire.md 6.3");
        assert_eq!(mtu(1500, true, false), 1416, "the same over IPv6");
        assert!(mtu(1500, true, false) + OVERHEAD_IPV6 <= 1500);
        for sealed in [false, true] {
            let headers = Headers { ipv6: true, sealed };
            assert!(mtu(1500, true, sealed) + u32::from(headers.mtu_overhead()) <= 1500);
        }
    }
}
