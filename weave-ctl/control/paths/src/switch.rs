//! Overlay switch of one neighbour (wire.md 7): runs the fast path and sleeve side by side, and selects the
//! preferred overlay that works. No I/O.
//!
//! # States
//! The selected overlay is *none* at first and after ESP restarts with NAT-T, otherwise *fastdp* or *sleeve*.
//! Sleeve's frames go over UDP, or over TCP while UDP fails and a stream is open.
//!
//! # Invariants
//! - A usable fast path is always selected.
//! - While no path works, the selection does not change.
//! - With a remote that sends frequent heartbeats, sleeve replaces the fast path only once the remote daemon
//!   shows that it is alive.
//! - The connection is reported as established at most once.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::Heartbeat;
use weave_types::Now;
use weave_types::fallback::Fallback;

use super::esp;
use super::forwarding::Overlay;
use super::heartbeat::{self, CONTROL_ACK, Path, ReceivedHeartbeat};
use super::heartbeat_timing::Intervals;
use super::sleeve::forwarder::{self, Forwarder};
use super::sleeve::headers::Headers;
use super::sleeve::liveness::LivenessCheck;
use super::sleeve::stream::{Step, Stream};
use super::sleeve::{PathEvent, SLEEVE, SpecialFrame};

/// Name of the fast path in the feature `Overlays` (wire.md 7.1).
pub const FASTDP: &str = "fastdp";
/// Tag of the control message that reports whether the other end's heartbeats arrive: one byte. Only for
/// peers that support it: Weave Net 2 would crash (wire.md 12.2).
pub(crate) const CONTROL_HEARTBEAT_STATUS: u8 = 0x40;
/// Tag of the control message that reports whether the sender has traffic on the path: one byte. Traffic is assumed
/// until the first report. Heartbeats are frequent while either end has traffic.
pub(crate) const CONTROL_TRAFFIC: u8 = 0x41;
/// Tag of the control message that reports whether the other end's heartbeats arrive by stack bypass: one byte. Only
/// a peer that sends such heartbeats gets it.
pub(crate) const CONTROL_BYPASS: u8 = 0x46;
/// Tag of the control message of sleeve that reports whether the sender's tests fail: one byte. The host whose firewall drops
/// them would not know otherwise. Only for peers that support [`CONTROL_HEARTBEAT_STATUS`].
const CONTROL_FAILING: u8 = 0x47;
/// Tag of the control message of sleeve that reports the source of the other end's heartbeats, as text (wire.md 14.4).
const CONTROL_REFLEXIVE: u8 = 0x48;
/// Tag of the control message of sleeve that has a ticket for a TCP stream, or asks for one (wire.md 14.1).
const CONTROL_STREAM: u8 = 0x49;
/// Time after the last frame for which sleeve counts as in use beside the fast path, as it carries the fragments of indirect peers.
const RELAYING: Duration = Duration::from_secs(30);
/// Time for which ESP must have failed while sleeve works, before it goes in UDP. Without UDP it outlives the daemon.
const ESP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time without a heartbeat on any path. Then the connection is closed, and dialled again.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Action that the caller must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a heartbeat on the fast path.
    FastdpHeartbeat,
    /// The remote's address on the fast path has changed.
    FastdpMoved,
    /// Handle a message about the keys of the fast path.
    Esp(esp::Message),
    /// Send a special frame on sleeve.
    Sleeve(SpecialFrame),
    /// Remote address or limits of sleeve have changed.
    SleeveChanged,
    /// Start the fast path anew with `Switch::restart_in_udp`, and tell the remote.
    StartNatT,
    /// Take a step towards a TCP stream.
    Stream(Step),
    /// The remote sees this host's packets come from this address.
    ReflexiveAddress(SocketAddr),
    /// Send a control message over TCP (wire.md 7.4).
    Control {
        /// Index of the overlay in the list of common overlays.
        index: u8,
        /// Message tag, defined by the overlay.
        tag: u8,
        /// Message data, defined by the overlay.
        data: Vec<u8>,
    },
    /// The first path works: the connection is established.
    Established,
    /// [`Switch::overlay`] or [`Switch::reason`] may have changed.
    Changed,
    /// No path works any more: close the TCP connection.
    Close,
}

/// Parameters of a new [`Switch`].
pub struct SwitchConfig<'a> {
    /// UID of the connection.
    pub conn_uid: u64,
    /// Overlays that this host offers, in any order: the order of preference is fixed (wire.md 7.2).
    pub ours: &'a [&'a str],
    /// Overlays that the remote offers.
    pub theirs: &'a [String],
    /// The remote's address on the fast path, or the reason why the fast path is not available.
    pub fastdp: Result<IpAddr, Fallback>,
    /// The remote's UDP address on sleeve if known, or the reason why sleeve is not available.
    pub sleeve: Result<Option<SocketAddr>, String>,
    /// Kind of the headers on sleeve. If sleeve is encrypted, so is the fast path.
    pub headers: Headers,
    /// The remote supports frequent heartbeats and `CONTROL_HEARTBEAT_STATUS`.
    pub quick: bool,
}

/// The two peers have no overlay in common.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no overlays in common with peer")]
pub struct NoCommonOverlay;

/// What is known about native ESP (IP protocol 50). It has no ports, so NAT can pass it for one host only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NativeEsp {
    /// Once it has passed, a failure is an outage, and no reason to give it up.
    Lasting,
    /// It passes NAT, whose router may give it to another host at any time.
    Translated,
    /// Another neighbour uses it from the same address, so it is not tried.
    Taken,
}

/// Both paths to one neighbour, and the choice between them.
#[derive(Debug)]
pub struct Switch {
    conn_uid: u64,
    fastdp: Option<(u8, Path)>,
    sleeve: Option<(u8, Forwarder)>,
    liveness: LivenessCheck,
    /// Latest [`CONTROL_FAILING`] that this host has sent.
    reported_failing: bool,
    /// Latest [`CONTROL_FAILING`] that this host has received.
    peer_is_failing: bool,
    /// Reason why the fast path is not available.
    fastdp_unavailable: Option<Fallback>,
    /// The fast path is protected by ESP.
    encrypted: bool,
    /// The fast path waits for the keys of the remote, and sends nothing.
    awaits_keys: bool,
    quick: bool,
    overlay: Option<Overlay>,
    established: bool,
    /// The remote has reported that this host's heartbeats do not arrive on the fast path.
    peer_misses_heartbeats: bool,
    /// Time at which the fast path stopped working.
    fastdp_down_since: Option<Now>,
    /// Time of the last heartbeat on any path.
    last_heartbeat: Now,
    /// MTU of the path as measured by sleeve, in bytes of IP packet; see [`Switch::path_mtu`].
    path_mtu: Option<u16>,
    /// `None` unless both ends can carry frames over TCP.
    stream: Option<Stream>,
    /// Whether sleeve's frames go over the stream.
    is_over_tcp: bool,
    /// Whether sleeve delivers, on either transport, as far as is known.
    has_sleeve: bool,
    /// Time of the latest report that sleeve has sent frames.
    sleeve_traffic_at: Option<Now>,
    /// Content of the latest [`CONTROL_REFLEXIVE`] that this host has sent.
    mapped: Option<SocketAddr>,
    /// Destination of NAT-T, once the fast path uses that.
    esp_outer: Option<SocketAddr>,
    /// Time since which only sleeve has worked, although there are keys for ESP.
    esp_fails_since: Option<Now>,
    native_esp: NativeEsp,
}

impl Switch {
    /// Creates the switch of a new connection. The common overlays are numbered in this host's order of
    /// preference, the fast path first (wire.md 7.2).
    ///
    /// # Errors
    ///
    /// Returns [`NoCommonOverlay`] if neither overlay is available.
    pub fn new(now: Now, config: SwitchConfig<'_>) -> Result<Self, NoCommonOverlay> {
        let common =
            |name: &str| config.ours.contains(&name) && config.theirs.iter().any(|theirs| theirs == name);
        let intervals = if config.quick {
            Intervals::QUICK
        } else {
            Intervals::WEAVE_NET
        };
        // An overlay that both peers offer keeps its index even if it cannot be used on this connection.
        let mut index = 0;
        let mut slot = |name: &str| {
            let at = common(name).then_some(index);
            index += u8::from(at.is_some());
            at
        };
        let fastdp_index = slot(FASTDP);
        let sleeve_index = slot(SLEEVE);
        let mut fastdp_unavailable = None;
        let fastdp = match (fastdp_index, config.fastdp) {
            (Some(at), Ok(remote)) => Some((at, Path::new(now, config.conn_uid, remote, intervals))),
            (_, Err(why)) => {
                fastdp_unavailable = Some(why);
                None
            }
            (None, Ok(_)) => {
                fastdp_unavailable = Some(Fallback::NotOffered);
                None
            }
        };
        let sleeve = match (sleeve_index, config.sleeve) {
            (Some(at), Ok(remote)) => {
                // Sleeve is the last resort, so a shorter timeout would gain nothing.
                let forwarder =
                    Forwarder::new(now, config.conn_uid, remote, config.headers, Intervals::WEAVE_NET);
                Some((at, forwarder))
            }
            _ => None,
        };
        if fastdp.is_none() && sleeve.is_none() {
            return Err(NoCommonOverlay);
        }
        Ok(Self {
            conn_uid: config.conn_uid,
            fastdp,
            sleeve,
            liveness: LivenessCheck::default(),
            reported_failing: false,
            peer_is_failing: false,
            fastdp_unavailable,
            encrypted: config.headers.sealed,
            awaits_keys: config.headers.sealed,
            quick: config.quick,
            overlay: None,
            established: false,
            peer_misses_heartbeats: false,
            fastdp_down_since: None,
            last_heartbeat: now,
            path_mtu: None,
            stream: None,
            is_over_tcp: false,
            has_sleeve: false,
            sleeve_traffic_at: None,
            mapped: None,
            esp_outer: None,
            esp_fails_since: None,
            native_esp: NativeEsp::Lasting,
        })
    }

    /// Enables what needs weave at both ends. `is_outbound`: this host has dialled.
    pub(crate) fn enable_transports(&mut self, is_outbound: bool) {
        self.stream = self.sleeve().map(|_| Stream::new(is_outbound));
    }

    /// Returns whether both ends have sleeve with all its transports.
    pub(crate) fn has_transports(&self) -> bool {
        self.stream.is_some()
    }

    /// Returns whether fragments that are sent to the remote can be expected to arrive.
    pub(crate) fn can_relay(&self) -> bool {
        self.has_sleeve
    }

    /// Returns the destination of ESP, if that goes in UDP.
    pub(crate) fn esp_outer(&self) -> Option<SocketAddr> {
        self.esp_outer
    }

    /// Records that native ESP is less reliable than assumed.
    pub(crate) fn downgrade_native_esp(&mut self, known: NativeEsp) {
        self.native_esp = self.native_esp.max(known);
    }

    /// Replaces the fast path by one whose ESP goes to sleeve's address (wire.md 14.6), if that is possible. It waits for keys.
    pub(crate) fn restart_in_udp(&mut self, now: Now, alias: IpAddr) -> Option<Vec<Action>> {
        let outer = self
            .sleeve()?
            .remote()
            .filter(|outer| outer.is_ipv4() && self.has_transports())?;
        self.fastdp.as_mut()?.1 = Path::new(now, self.conn_uid, alias, Intervals::QUICK).into_suspect();
        // The remote has just shown that it is alive, so frames go by sleeve meanwhile.
        self.esp_outer = Some(outer);
        self.esp_fails_since = None;
        self.awaits_keys = true;
        self.overlay = None;
        Some(self.apply(now, vec![heartbeat::Action::Changed], Vec::new()))
    }

    /// Asks for NAT-T if only sleeve's address works, or if NAT has changed that address.
    fn watch_esp(&mut self, now: Now, actions: &mut Vec<Action>) {
        let is_measured =
            |sleeve: &&Forwarder| sleeve.usable() && !sleeve.is_searching() && !self.is_over_tcp;
        let outer = self
            .sleeve()
            .filter(is_measured)
            .and_then(Forwarder::remote)
            .filter(SocketAddr::is_ipv4);
        let is_taken = self.esp_outer.is_none() && self.native_esp == NativeEsp::Taken;
        let has_failed = self.encrypted
            && (is_taken || !self.awaits_keys)
            && self.overlay == Some(Overlay::Sleeve)
            && self.fastdp.is_some();
        let has_passed = self.esp_outer.is_none()
            && self.native_esp == NativeEsp::Lasting
            && self.fastdp().is_some_and(Path::established);
        let is_untried =
            has_failed && !has_passed && self.has_transports() && outer.is_some() && outer != self.esp_outer;
        self.esp_fails_since = is_untried.then(|| self.esp_fails_since.unwrap_or(now));
        actions.extend(
            self.esp_fails_since
                .take_if(|since| is_taken || *since + ESP_TIMEOUT <= now)
                .map(|_| Action::StartNatT),
        );
    }

    /// Returns whether sleeve's frames go over TCP.
    pub(crate) fn is_over_tcp(&self) -> bool {
        self.is_over_tcp
    }

    /// Returns the action that sends a ticket for the stream, or without one asks for it.
    pub(crate) fn send_ticket(&self, ticket: Option<u64>) -> Vec<Action> {
        let data = Vec::from_iter(ticket.iter().flat_map(|ticket| ticket.to_be_bytes()));
        Vec::from_iter(self.sleeve.as_ref().map(|&(index, _)| Action::Control {
            index,
            tag: CONTROL_STREAM,
            data,
        }))
    }

    /// UID of the connection.
    #[must_use]
    pub fn conn_uid(&self) -> u64 {
        self.conn_uid
    }

    /// Fast path, if available.
    #[must_use]
    pub fn fastdp(&self) -> Option<&Path> {
        self.fastdp.as_ref().map(|(_, path)| path)
    }

    /// Sleeve, if available.
    #[must_use]
    pub fn sleeve(&self) -> Option<&Forwarder> {
        self.sleeve.as_ref().map(|(_, forwarder)| forwarder)
    }

    /// Overlay in use, or `None` before the first path has worked. Also `None` after the fast path was disabled, until
    /// sleeve works.
    #[must_use]
    pub fn overlay(&self) -> Option<Overlay> {
        self.overlay
    }

    /// Reason why the overlay in use is not known to deliver frames, although there is no better one.
    #[must_use]
    pub fn failure(&self) -> Option<&'static str> {
        match self.overlay? {
            Overlay::Fastdp if self.fastdp()?.usable() => None,
            Overlay::Fastdp => Some("the peer does not answer on sleeve"),
            Overlay::Sleeve if self.stream.as_ref().is_some_and(|stream| stream.is_open) => None,
            Overlay::Sleeve if self.liveness.has_failed() => {
                Some("full-size packets do not reach the peer by sleeve")
            }
            Overlay::Sleeve if self.peer_is_failing => {
                Some("the peer's full-size packets do not arrive by sleeve")
            }
            Overlay::Sleeve => self.sleeve()?.problem().map(|_| "no heartbeats arrive by sleeve"),
        }
    }

    /// Returns the overlay MTU, in bytes, if a control message acknowledges a test of it on sleeve.
    pub(crate) fn acknowledged_mtu(&self, (index, tag): (u8, u8), data: &[u8]) -> Option<u16> {
        self.sleeve
            .as_ref()
            .filter(|(at, _)| (*at, tag) == (index, forwarder::CONTROL_MTU))?;
        data.first_chunk().copied().map(u16::from_be_bytes)
    }

    /// Sets the length of the longest packet that containers send by sleeve, in bytes.
    pub fn set_sleeve_mtu(&mut self, mtu: u16) {
        self.liveness.mtu = mtu;
    }

    /// Reason why the fast path does not work, or `None` if it does.
    #[must_use]
    pub fn reason(&self) -> Option<Fallback> {
        let Some((_, path)) = &self.fastdp else {
            return self.fastdp_unavailable.clone();
        };
        if self.esp_outer.is_none() && self.native_esp == NativeEsp::Taken {
            return Some(Fallback::SharedAddress);
        }
        if self.awaits_keys {
            return Some(Fallback::AwaitingKeys);
        }
        let heartbeats = path.problem()?;
        if self.esp_outer.is_some() {
            Some(Fallback::EspBlocked { heartbeats })
        } else if self.encrypted {
            let tries_udp = self.esp_fails_since.is_some();
            Some(Fallback::NativeEspBlocked {
                heartbeats,
                tries_udp,
            })
        } else {
            Some(Fallback::VxlanBlocked { heartbeats })
        }
    }

    /// MTU of the path in bytes of IP packet, if sleeve had to measure it because the fast path did not work.
    /// Heartbeats and frames on the fast path must not be longer.
    #[must_use]
    pub fn path_mtu(&self) -> Option<u16> {
        self.path_mtu
    }

    /// Returns the action that sends a message about ESP, if there is a fast path.
    #[must_use]
    pub fn send_esp(&self, message: &esp::Message) -> Vec<Action> {
        let (tag, data) = message.encode();
        Vec::from_iter(
            self.fastdp
                .as_ref()
                .map(|&(index, _)| Action::Control { index, tag, data }),
        )
    }

    /// Starts the heartbeats of an encrypted fast path, after the remote's keys were installed.
    pub fn on_keys(&mut self) -> Vec<Action> {
        Vec::from_iter(std::mem::take(&mut self.awaits_keys).then_some(Action::FastdpHeartbeat))
    }

    /// Returns a heartbeat ahead of its time, if the fast path may send one.
    #[must_use]
    pub fn fastdp_heartbeat(&self) -> Vec<Action> {
        Vec::from_iter((!self.awaits_keys).then_some(Action::FastdpHeartbeat))
    }

    /// Gives up the fast path of this connection.
    pub fn disable_fastdp(&mut self, now: Now, why: Fallback) -> Vec<Action> {
        self.fastdp = None;
        self.fastdp_unavailable = Some(why);
        self.overlay = None;
        self.apply(now, vec![heartbeat::Action::Changed], Vec::new())
    }

    /// Time at which [`Switch::tick`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Now {
        let fastdp = self.fastdp().map(Path::next_deadline);
        let sleeve = self.sleeve().map(Forwarder::next_deadline);
        let dead = self.last_heartbeat + CONNECTION_TIMEOUT;
        fastdp
            .into_iter()
            .chain(sleeve)
            .chain(self.liveness.next_deadline())
            .chain(self.stream.as_ref().and_then(Stream::next_deadline))
            .min()
            .map_or(dead, |at| at.min(dead))
    }

    /// Handles the timers that have expired by `now`.
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        // TCP notices a dead peer by itself.
        if self.is_over_tcp {
            self.last_heartbeat = now;
        }
        if self.last_heartbeat + CONNECTION_TIMEOUT <= now {
            // Returned only once: the caller closes the connection.
            self.last_heartbeat = now;
            return vec![Action::Close];
        }
        let fastdp = self
            .fastdp
            .as_mut()
            .map(|(_, path)| path.tick(now))
            .unwrap_or_default();
        let mut sleeve = self.sleeve.as_mut().map(|(_, f)| f.tick(now)).unwrap_or_default();
        let is_tested = self.uses_sleeve(now) && self.sleeve().is_some_and(Forwarder::established);
        if self.liveness.tick(now, is_tested) {
            let heartbeat = SpecialFrame::Heartbeat {
                conn_uid: self.conn_uid,
            };
            sleeve.extend(
                (self.has_transports() && self.liveness.is_suspect())
                    .then_some(forwarder::Action::Send(heartbeat)),
            );
            sleeve.push(forwarder::Action::Send(SpecialFrame::MtuTest {
                mtu: self.liveness.mtu,
            }));
        }
        self.apply(now, fastdp, sleeve)
    }

    fn uses_sleeve(&self, now: Now) -> bool {
        self.overlay == Some(Overlay::Sleeve)
            || self.has_transports() && self.sleeve_traffic_at.is_some_and(|at| now < at + RELAYING)
    }

    /// Handles a heartbeat received on the fast path.
    pub fn on_heartbeat(&mut self, now: Now, received: ReceivedHeartbeat) -> Vec<Action> {
        let Some((_, path)) = &mut self.fastdp else {
            return Vec::new();
        };
        // ESP protects packets from and to one address only, so an encrypted path must never move.
        if self.encrypted && received.from != path.remote() {
            return Vec::new();
        }
        if received.conn_uid == self.conn_uid && received.kind != Heartbeat::BYPASS {
            self.last_heartbeat = now;
        }
        let fastdp = path.on_heartbeat(now, received);
        self.apply(now, fastdp, Vec::new())
    }

    /// Handles a change of traffic: frames use the fast path, or have not used it for some seconds.
    pub fn on_traffic(&mut self, now: Now, traffic: bool) -> Vec<Action> {
        let Some((_, path)) = &mut self.fastdp else {
            return Vec::new();
        };
        let actions = path.on_traffic(now, traffic);
        self.apply(now, actions, Vec::new())
    }

    /// Handles an event of sleeve.
    pub fn on_sleeve(&mut self, now: Now, event: PathEvent) -> Vec<Action> {
        let Some((index, forwarder)) = &mut self.sleeve else {
            return Vec::new();
        };
        let mut report = None;
        match (event, &mut self.stream) {
            (PathEvent::Heartbeat { conn_uid, from }, stream) if conn_uid == self.conn_uid => {
                self.last_heartbeat = now;
                let is_news = stream.is_some() && self.mapped.replace(from) != Some(from);
                report = is_news.then(|| Action::Control {
                    index: *index,
                    tag: CONTROL_REFLEXIVE,
                    data: from.to_string().into(),
                });
            }
            (PathEvent::Traffic, _) => {
                self.liveness.on_traffic(now);
                self.sleeve_traffic_at = Some(now);
            }
            (PathEvent::Stream(is_open), Some(stream)) => stream.is_open = is_open,
            _ => {}
        }
        let sleeve = forwarder.on_event(now, event);
        self.apply(now, Vec::new(), sleeve)
            .into_iter()
            .chain(report)
            .collect()
    }

    /// Handles a control message received over TCP. Unknown and malformed messages are ignored (wire.md
    /// 12.2).
    pub fn on_control(&mut self, now: Now, index: u8, tag: u8, data: &[u8]) -> Vec<Action> {
        if let Some((_, path)) = self.fastdp.as_mut().filter(|(at, _)| *at == index) {
            return match (tag, data.first()) {
                (CONTROL_ACK, _) => {
                    let actions = path.on_ack();
                    self.apply(now, actions, Vec::new())
                }
                (CONTROL_HEARTBEAT_STATUS, Some(receives)) if self.quick => {
                    self.on_reception_report(now, *receives != 0)
                }
                (CONTROL_BYPASS, Some(arrives)) => {
                    let actions = path.on_bypass_report(*arrives != 0);
                    self.apply(now, actions, Vec::new())
                }
                (CONTROL_TRAFFIC, Some(traffic)) => {
                    path.on_peer_traffic(now, *traffic != 0);
                    Vec::new()
                }
                _ if self.encrypted => Vec::from_iter(esp::Message::decode(tag, data).map(Action::Esp)),
                _ => Vec::new(),
            };
        }
        if let Some(mtu) = self.acknowledged_mtu((index, tag), data) {
            self.liveness.on_acknowledged(mtu);
        }
        if let Some((_, forwarder)) = self.sleeve.as_mut().filter(|(at, _)| *at == index) {
            if tag == CONTROL_FAILING {
                self.peer_is_failing = data == [1];
            }
            let own = self.stream.as_mut().and_then(|stream| match tag {
                CONTROL_STREAM => stream.on_message(now, data).map(Action::Stream),
                CONTROL_REFLEXIVE => str::from_utf8(data)
                    .ok()?
                    .parse()
                    .ok()
                    .map(Action::ReflexiveAddress),
                _ => None,
            });
            let actions = forwarder.on_control(now, tag, data);
            return self
                .apply(now, Vec::new(), actions)
                .into_iter()
                .chain(own)
                .collect();
        }
        Vec::new()
    }

    /// Handles the remote's report on whether heartbeats arrive there on the fast path. If they do not, this
    /// host sends a heartbeat on sleeve: the remote leaves the fast path only after that sign of life.
    fn on_reception_report(&mut self, now: Now, receives: bool) -> Vec<Action> {
        self.peer_misses_heartbeats = !receives;
        let actions = self
            .fastdp
            .as_mut()
            .map(|(_, path)| path.on_reception_report(receives));
        let mut actions = self.apply(now, actions.unwrap_or_default(), Vec::new());
        if !receives && self.sleeve().is_some_and(|sleeve| sleeve.remote().is_some()) {
            let conn_uid = self.conn_uid;
            actions.push(Action::Sleeve(SpecialFrame::Heartbeat { conn_uid }));
        }
        actions
    }

    /// Translates the actions of the two paths into actions of the switch, and selects the overlay.
    fn apply(
        &mut self,
        now: Now,
        fastdp: Vec<heartbeat::Action>,
        sleeve: Vec<forwarder::Action>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut changed = false;
        let mut established = false;
        let fastdp_index = self.fastdp.as_ref().map_or(0, |(at, _)| *at);
        let sleeve_index = self.sleeve.as_ref().map_or(0, |(at, _)| *at);
        let control = |index, tag, data| Action::Control { index, tag, data };
        for action in fastdp {
            match action {
                heartbeat::Action::SendHeartbeat if self.awaits_keys => {}
                heartbeat::Action::SendHeartbeat => actions.push(Action::FastdpHeartbeat),
                heartbeat::Action::SendAck => actions.push(control(fastdp_index, CONTROL_ACK, Vec::new())),
                heartbeat::Action::ReportReception(receives) => {
                    actions.push(control(
                        fastdp_index,
                        CONTROL_HEARTBEAT_STATUS,
                        vec![receives.into()],
                    ));
                }
                heartbeat::Action::ReportTraffic(traffic) => {
                    actions.push(control(fastdp_index, CONTROL_TRAFFIC, vec![traffic.into()]));
                }
                heartbeat::Action::ReportBypass(arrives) => {
                    actions.push(control(fastdp_index, CONTROL_BYPASS, vec![arrives.into()]));
                }
                heartbeat::Action::Established => established = true,
                heartbeat::Action::Changed => changed = true,
                heartbeat::Action::Moved => actions.push(Action::FastdpMoved),
            }
        }
        for action in sleeve {
            match action {
                forwarder::Action::Send(special) => actions.push(Action::Sleeve(special)),
                forwarder::Action::Control { tag, data } => actions.push(control(sleeve_index, tag, data)),
                forwarder::Action::ReportReception(_) => {}
                forwarder::Action::Established => established = true,
                forwarder::Action::Changed => changed = true,
                // The new address must be known before the next packet is sent.
                forwarder::Action::Moved | forwarder::Action::Limits => {
                    actions.insert(0, Action::SleeveChanged);
                    changed = true;
                }
            }
        }
        established |= self.stream.as_ref().is_some_and(|stream| stream.is_open) && !self.established;
        if established && !std::mem::replace(&mut self.established, true) {
            actions.push(Action::Established);
        }
        if changed || established {
            actions.push(Action::Changed);
        }
        self.select_overlay(now, &mut actions);
        self.select_transport(now, &mut actions);
        self.watch_esp(now, &mut actions);
        let is_failing = self.quick && self.liveness.is_lasting();
        if std::mem::replace(&mut self.reported_failing, is_failing) != is_failing {
            actions.push(control(sleeve_index, CONTROL_FAILING, vec![is_failing.into()]));
        }
        self.adopt_path_mtu(&mut actions);
        actions
    }

    /// Moves sleeve's frames to TCP while UDP does not deliver them, and asks for the stream if they need it.
    fn select_transport(&mut self, now: Now, actions: &mut Vec<Action>) {
        let udp_works = self.sleeve().is_some_and(Forwarder::usable) && !self.liveness.has_failed();
        let is_needed = !udp_works
            && (self.overlay != Some(Overlay::Fastdp)
                || self.uses_sleeve(now)
                || !self.fastdp().is_some_and(Path::usable));
        let Some(stream) = &mut self.stream else { return };
        actions.extend(stream.update(now, is_needed).map(Action::Stream));
        let is_over_tcp = stream.is_open && !udp_works;
        let has_sleeve = udp_works || stream.is_open;
        if std::mem::replace(&mut self.has_sleeve, has_sleeve) != has_sleeve
            && !actions.contains(&Action::Changed)
        {
            actions.push(Action::Changed);
        }
        if std::mem::replace(&mut self.is_over_tcp, is_over_tcp) != is_over_tcp {
            actions.insert(0, Action::SleeveChanged);
            actions.push(Action::Changed);
        }
    }

    /// Adopts the path MTU measured by sleeve: any value while the fast path does not work, and only a larger
    /// value while it does, because a measurement may be too low when the remote is busy.
    fn adopt_path_mtu(&mut self, actions: &mut Vec<Action>) {
        let works = self.fastdp().is_none_or(Path::usable);
        let found = self.sleeve().and_then(Forwarder::path_mtu);
        let adopt = found.is_some()
            && if works {
                self.path_mtu.is_some() && found > self.path_mtu
            } else {
                found != self.path_mtu
            };
        if adopt {
            self.path_mtu = found;
            if !actions.contains(&Action::Changed) {
                actions.push(Action::Changed);
            }
        }
    }

    /// Selects the preferred path that works (wire.md 12.9). While no path works, the last one stays
    /// selected: it may be the first to recover.
    fn select_overlay(&mut self, now: Now, actions: &mut Vec<Action>) {
        let before = self.overlay;
        if self.fastdp().is_some_and(Path::usable) {
            self.fastdp_down_since = None;
            self.overlay = Some(Overlay::Fastdp);
        } else {
            let since = *self.fastdp_down_since.get_or_insert(now);
            // The fast path is left only if the remote daemon shows that it is alive. A silent daemon may just be busy,
            // while its kernel still forwards.
            let stream = self.stream.as_ref();
            let alive = self.peer_misses_heartbeats
                || stream.is_some_and(|stream| stream.heard_at >= Some(since))
                || self
                    .sleeve()
                    .is_some_and(|sleeve| sleeve.last_heartbeat() >= since);
            let leave_fastdp = before != Some(Overlay::Fastdp) || !self.quick || alive;
            if leave_fastdp
                && (self.sleeve().is_some_and(Forwarder::usable)
                    || stream.is_some_and(|stream| stream.is_open))
            {
                self.overlay = Some(Overlay::Sleeve);
            }
        }
        if (before, self.overlay) == (Some(Overlay::Fastdp), Some(Overlay::Sleeve)) {
            self.liveness.mark_suspect(now);
        }
        if let Some((_, sleeve)) = &mut self.sleeve {
            sleeve.set_standby(now, self.overlay == Some(Overlay::Fastdp));
        }
        if self.overlay != before && !actions.contains(&Action::Changed) {
            actions.push(Action::Changed);
        }
    }
}

#[cfg(test)]
#[path = "switch_tests.rs"]
mod tests;
