//! Overlay switch of one neighbour (wire.md 7): runs the fast path and sleeve side by side, and
//! selects the preferred overlay that works. No I/O.
//!
//! # States
//! The selected overlay is *none* at first, and then *fastdp* or *sleeve*.
//!
//! # Invariants
//! - A usable fast path is always selected.
//! - While no path works, the selection does not change.
//! - The connection is reported as established at most once.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_types::Now;
use weave_types::fallback::Fallback;

use super::forwarder::{self, Forwarder};
use super::heartbeat::{self, CONTROL_ACK, HeartbeatPath, ReceivedHeartbeat};
use super::key_message;
use super::liveness::LivenessCheck;
use crate::FASTDP;
use crate::esp::KeyParameters;
use crate::forwarding::Overlay;
use crate::sleeve::headers::SleeveHeaders;
use crate::sleeve::{PathEvent, SLEEVE, SpecialFrame};

/// Time without a heartbeat on any path after which the connection is closed and dialled again.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Action that the caller must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SwitchAction {
    /// Send a heartbeat on the fast path.
    FastdpHeartbeat,
    /// The remote's address on the fast path has changed.
    FastdpMoved,
    /// Encrypt the fast path with this key of the remote.
    UseKey(KeyParameters),
    /// Send a special frame on sleeve.
    Sleeve(SpecialFrame),
    /// Remote address or limits of sleeve have changed.
    SleeveChanged,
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
    /// [`OverlaySwitch::overlay`] or [`OverlaySwitch::reason`] may have changed.
    Changed,
    /// No path works any more: close the TCP connection.
    Close,
}

/// Parameters of a new [`OverlaySwitch`].
pub(crate) struct SwitchConfig<'a> {
    /// UID of the connection.
    pub(crate) conn_uid: u64,
    /// Overlays that this host offers, in any order: the order of preference is fixed (wire.md
    /// 7.2).
    pub(crate) ours: &'a [&'a str],
    /// Overlays that the remote offers.
    pub(crate) theirs: &'a [String],
    /// The remote's address on the fast path, or the reason why the fast path is not available.
    pub(crate) fastdp: Result<IpAddr, Fallback>,
    /// The remote's UDP address on sleeve if known.
    pub(crate) sleeve: Option<SocketAddr>,
    /// Kind of the headers on sleeve. If sleeve is encrypted, so is the fast path.
    pub(crate) headers: SleeveHeaders,
}

impl SwitchConfig<'_> {
    /// Returns whether both peers offer the overlay with this name.
    fn is_common(&self, name: &str) -> bool {
        self.ours.contains(&name) && self.theirs.iter().any(|theirs| theirs == name)
    }
}

/// The two peers have no overlay in common.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no overlays in common with peer")]
pub(crate) struct NoCommonOverlay;

/// Both paths to one neighbour, and the choice between them.
#[derive(Debug)]
pub(crate) struct OverlaySwitch {
    conn_uid: u64,
    fastdp: Option<(u8, HeartbeatPath)>,
    sleeve: Option<(u8, Forwarder)>,
    liveness: LivenessCheck,
    /// Reason why the fast path is not available.
    fastdp_unavailable: Option<Fallback>,
    /// The fast path is protected by ESP.
    encrypted: bool,
    /// The fast path waits for the keys of the remote, and sends nothing.
    awaits_keys: bool,
    overlay: Option<Overlay>,
    established: bool,
    /// Time of the last heartbeat on any path.
    last_heartbeat: Now,
    /// MTU of the path as measured by sleeve, in bytes of IP packet; see
    /// [`OverlaySwitch::path_mtu`].
    path_mtu: Option<u16>,
}

impl OverlaySwitch {
    /// Creates the switch of a new connection. The common overlays are numbered in this host's
    /// order of preference, the fast path first (wire.md 7.2).
    ///
    /// # Errors
    ///
    /// Returns [`NoCommonOverlay`] if neither overlay is available.
    pub(crate) fn new(now: Now, config: SwitchConfig<'_>) -> Result<Self, NoCommonOverlay> {
        // An overlay that both peers offer keeps its index even if it cannot be used on this
        // connection.
        let fastdp_index = config.is_common(FASTDP).then_some(0);
        let sleeve_index = config
            .is_common(SLEEVE)
            .then_some(u8::from(fastdp_index.is_some()));

        let mut fastdp_unavailable = None;
        let fastdp = match (fastdp_index, config.fastdp) {
            (Some(at), Ok(remote)) => Some((at, HeartbeatPath::new(now, config.conn_uid, remote))),
            (_, Err(why)) => {
                fastdp_unavailable = Some(why);
                None
            }
            (None, Ok(_)) => {
                fastdp_unavailable = Some(Fallback::NotOffered);
                None
            }
        };

        let sleeve = sleeve_index.map(|at| {
            (
                at,
                Forwarder::new(now, config.conn_uid, config.sleeve, config.headers),
            )
        });
        if fastdp.is_none() && sleeve.is_none() {
            return Err(NoCommonOverlay);
        }

        Ok(Self {
            conn_uid: config.conn_uid,
            fastdp,
            sleeve,
            liveness: LivenessCheck::default(),
            fastdp_unavailable,
            encrypted: config.headers.sealed,
            awaits_keys: config.headers.sealed,
            overlay: None,
            established: false,
            last_heartbeat: now,
            path_mtu: None,
        })
    }

    /// UID of the connection.
    #[must_use]
    pub(crate) fn conn_uid(&self) -> u64 {
        self.conn_uid
    }

    /// Fast path, if available.
    #[must_use]
    pub(crate) fn fastdp(&self) -> Option<&HeartbeatPath> {
        self.fastdp.as_ref().map(|(_, path)| path)
    }

    /// Sleeve, if available.
    #[must_use]
    pub(crate) fn sleeve(&self) -> Option<&Forwarder> {
        self.sleeve.as_ref().map(|(_, forwarder)| forwarder)
    }

    /// Overlay in use, or `None` before the first path has worked. Also `None` after the fast path
    /// was disabled, until sleeve works.
    #[must_use]
    pub(crate) fn overlay(&self) -> Option<Overlay> {
        self.overlay
    }

    /// Reason why the overlay in use is not known to deliver frames, although there is no better
    /// one.
    #[must_use]
    pub(crate) fn failure(&self) -> Option<&'static str> {
        match self.overlay? {
            Overlay::Fastdp if self.fastdp()?.usable() => None,
            Overlay::Fastdp => Some("the peer does not answer on sleeve"),
            Overlay::Sleeve if self.liveness.has_failed() => {
                Some("full-size packets do not reach the peer by sleeve")
            }
            Overlay::Sleeve => {
                (!self.sleeve()?.usable()).then_some("no heartbeats arrive by sleeve")
            }
        }
    }

    /// Returns the overlay MTU, in bytes, if a control message acknowledges a test of it on sleeve.
    pub(crate) fn acknowledged_mtu(&self, index: u8, tag: u8, data: &[u8]) -> Option<u16> {
        self.sleeve
            .as_ref()
            .filter(|(at, _)| (*at, tag) == (index, forwarder::CONTROL_MTU))?;
        data.first_chunk().copied().map(u16::from_be_bytes)
    }

    /// Sets the length of the longest packet that containers send by sleeve, in bytes.
    pub(crate) fn set_sleeve_mtu(&mut self, mtu: u16) {
        self.liveness.mtu = mtu;
    }

    /// Reason why the fast path does not work, or `None` if it does.
    #[must_use]
    pub(crate) fn reason(&self) -> Option<Fallback> {
        let Some((_, path)) = &self.fastdp else {
            return self.fastdp_unavailable.clone();
        };
        if self.awaits_keys {
            return Some(Fallback::AwaitingKeys);
        }

        let heartbeats = path.problem()?;
        if self.encrypted {
            Some(Fallback::NativeEspBlocked {
                heartbeats,
                tries_udp: false,
            })
        } else {
            Some(Fallback::VxlanBlocked { heartbeats })
        }
    }

    /// MTU of the path in bytes of IP packet, if sleeve had to measure it because the fast path did
    /// not work. Heartbeats and frames on the fast path must not be longer.
    #[must_use]
    pub(crate) fn path_mtu(&self) -> Option<u16> {
        self.path_mtu
    }

    /// Returns the action that announces this host's key, if there is a fast path.
    #[must_use]
    pub(crate) fn send_key(&self, key: &KeyParameters) -> Vec<SwitchAction> {
        let (tag, data) = key_message::encode(key);
        self.fastdp
            .iter()
            .map(|&(index, _)| SwitchAction::Control {
                index,
                tag,
                data: data.clone(),
            })
            .collect()
    }

    /// Starts the heartbeats of an encrypted fast path, after the remote's keys were installed.
    pub(crate) fn on_keys(&mut self) -> Vec<SwitchAction> {
        if std::mem::take(&mut self.awaits_keys) {
            vec![SwitchAction::FastdpHeartbeat]
        } else {
            Vec::new()
        }
    }

    /// Returns the action for an extra, unscheduled heartbeat, unless the fast path is still
    /// waiting for keys.
    #[must_use]
    pub(crate) fn fastdp_heartbeat(&self) -> Vec<SwitchAction> {
        if self.awaits_keys {
            Vec::new()
        } else {
            vec![SwitchAction::FastdpHeartbeat]
        }
    }

    /// Gives up the fast path of this connection.
    pub(crate) fn disable_fastdp(&mut self, now: Now, why: Fallback) -> Vec<SwitchAction> {
        self.fastdp = None;
        self.fastdp_unavailable = Some(why);
        self.overlay = None;
        self.apply(now, vec![heartbeat::HeartbeatAction::Changed], Vec::new())
    }

    /// Time at which [`OverlaySwitch::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Now {
        let fastdp = self.fastdp().map(HeartbeatPath::next_deadline);
        let sleeve = self.sleeve().map(Forwarder::next_deadline);
        let dead = self.last_heartbeat + CONNECTION_TIMEOUT;
        fastdp
            .into_iter()
            .chain(sleeve)
            .chain(self.liveness.next_deadline())
            .min()
            .map_or(dead, |at| at.min(dead))
    }

    /// Handles the timers that have expired by `now`.
    pub(crate) fn tick(&mut self, now: Now) -> Vec<SwitchAction> {
        if self.last_heartbeat + CONNECTION_TIMEOUT <= now {
            // Reset the timer so that `Close` is returned only once.
            self.last_heartbeat = now;
            return vec![SwitchAction::Close];
        }

        let fastdp = self
            .fastdp
            .as_mut()
            .map(|(_, path)| path.tick(now))
            .unwrap_or_default();
        let mut sleeve = self
            .sleeve
            .as_mut()
            .map(|(_, forwarder)| forwarder.tick(now))
            .unwrap_or_default();

        let is_tested = self.overlay == Some(Overlay::Sleeve)
            && self.sleeve().is_some_and(Forwarder::established);
        if self.liveness.tick(now, is_tested) {
            sleeve.push(forwarder::ForwarderAction::Send(SpecialFrame::MtuTest {
                mtu: self.liveness.mtu,
            }));
        }

        self.apply(now, fastdp, sleeve)
    }

    /// Handles a heartbeat received on the fast path.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Now,
        received: ReceivedHeartbeat,
    ) -> Vec<SwitchAction> {
        let Some((_, path)) = &mut self.fastdp else {
            return Vec::new();
        };
        // ESP protects packets from and to one address only, so an encrypted path must never move.
        if self.encrypted && received.from != path.remote() {
            return Vec::new();
        }

        if received.conn_uid == self.conn_uid {
            self.last_heartbeat = now;
        }
        let fastdp = path.on_heartbeat(now, received);
        self.apply(now, fastdp, Vec::new())
    }

    /// Notes that frames have been sent by sleeve.
    pub(crate) fn on_sleeve_traffic(&mut self, now: Now) {
        self.liveness.on_traffic(now);
    }

    /// Handles an event of sleeve.
    pub(crate) fn on_sleeve(&mut self, now: Now, event: PathEvent) -> Vec<SwitchAction> {
        let Some((_, forwarder)) = &mut self.sleeve else {
            return Vec::new();
        };
        if matches!(event, PathEvent::Heartbeat { conn_uid, .. } if conn_uid == self.conn_uid) {
            self.last_heartbeat = now;
        }
        let sleeve = forwarder.on_event(now, event);
        self.apply(now, Vec::new(), sleeve)
    }

    /// Handles a control message received over TCP. Unknown and malformed messages are ignored
    /// (wire.md 12.2).
    pub(crate) fn on_control(
        &mut self,
        now: Now,
        index: u8,
        tag: u8,
        data: &[u8],
    ) -> Vec<SwitchAction> {
        if let Some((_, path)) = self.fastdp.as_mut().filter(|(at, _)| *at == index) {
            return match tag {
                CONTROL_ACK => {
                    let actions = path.on_ack();
                    self.apply(now, actions, Vec::new())
                }
                _ if self.encrypted => key_message::decode(tag, data)
                    .map(SwitchAction::UseKey)
                    .into_iter()
                    .collect(),
                _ => Vec::new(),
            };
        }

        if let Some(mtu) = self.acknowledged_mtu(index, tag, data) {
            self.liveness.on_acknowledged(mtu);
        }

        if let Some((_, forwarder)) = self.sleeve.as_mut().filter(|(at, _)| *at == index) {
            let actions = forwarder.on_control(now, tag, data);
            return self.apply(now, Vec::new(), actions);
        }
        Vec::new()
    }

    /// Translates the actions of the two paths into actions of the switch, and selects the overlay.
    fn apply(
        &mut self,
        now: Now,
        fastdp: Vec<heartbeat::HeartbeatAction>,
        sleeve: Vec<forwarder::ForwarderAction>,
    ) -> Vec<SwitchAction> {
        let mut actions = Vec::new();
        let mut changed = false;
        let mut established = false;
        let fastdp_index = self.fastdp.as_ref().map_or(0, |(at, _)| *at);
        let sleeve_index = self.sleeve.as_ref().map_or(0, |(at, _)| *at);

        for action in fastdp {
            match action {
                heartbeat::HeartbeatAction::SendHeartbeat if self.awaits_keys => {}
                heartbeat::HeartbeatAction::SendHeartbeat => {
                    actions.push(SwitchAction::FastdpHeartbeat)
                }
                heartbeat::HeartbeatAction::SendAck => actions.push(SwitchAction::Control {
                    index: fastdp_index,
                    tag: CONTROL_ACK,
                    data: Vec::new(),
                }),
                heartbeat::HeartbeatAction::Established => established = true,
                heartbeat::HeartbeatAction::Changed => changed = true,
                heartbeat::HeartbeatAction::Moved => actions.push(SwitchAction::FastdpMoved),
            }
        }

        for action in sleeve {
            match action {
                forwarder::ForwarderAction::Send(special) => {
                    actions.push(SwitchAction::Sleeve(special))
                }
                forwarder::ForwarderAction::Control { tag, data } => {
                    actions.push(SwitchAction::Control {
                        index: sleeve_index,
                        tag,
                        data,
                    })
                }
                forwarder::ForwarderAction::Established => established = true,
                forwarder::ForwarderAction::Changed => changed = true,
                // Put this action first, so that sleeve knows the new address before it sends the
                // next packet.
                forwarder::ForwarderAction::Moved | forwarder::ForwarderAction::Limits => {
                    actions.insert(0, SwitchAction::SleeveChanged);
                    changed = true;
                }
            }
        }

        if established && !self.established {
            self.established = true;
            actions.push(SwitchAction::Established);
        }
        if changed || established {
            actions.push(SwitchAction::Changed);
        }

        self.select_overlay(now, &mut actions);
        self.adopt_path_mtu(&mut actions);
        actions
    }

    /// Adopts the path MTU measured by sleeve. While the fast path works, only a larger value is
    /// adopted, because a measurement can be too low when the remote is busy.
    fn adopt_path_mtu(&mut self, actions: &mut Vec<SwitchAction>) {
        let works = self.fastdp().is_none_or(HeartbeatPath::usable);
        let found = self.sleeve().and_then(Forwarder::path_mtu);
        let adopt = found.is_some()
            && if works {
                self.path_mtu.is_some() && found > self.path_mtu
            } else {
                found != self.path_mtu
            };

        if adopt {
            self.path_mtu = found;
            if !actions.contains(&SwitchAction::Changed) {
                actions.push(SwitchAction::Changed);
            }
        }
    }

    /// Selects the preferred path that works (wire.md 12.9). While no path works, the last one
    /// stays selected: it may be the first to recover.
    fn select_overlay(&mut self, now: Now, actions: &mut Vec<SwitchAction>) {
        let before = self.overlay;
        if self.fastdp().is_some_and(HeartbeatPath::usable) {
            self.overlay = Some(Overlay::Fastdp);
        } else if self.sleeve().is_some_and(Forwarder::usable) {
            self.overlay = Some(Overlay::Sleeve);
        }

        if (before, self.overlay) == (Some(Overlay::Fastdp), Some(Overlay::Sleeve)) {
            self.liveness.mark_suspect(now);
        }
        if let Some((_, sleeve)) = &mut self.sleeve {
            sleeve.set_standby(now, self.overlay == Some(Overlay::Fastdp));
        }

        if self.overlay != before && !actions.contains(&SwitchAction::Changed) {
            actions.push(SwitchAction::Changed);
        }
    }
}

#[cfg(test)]
#[path = "switch_tests.rs"]
mod tests;
