//! The sessions of a peer, and their renewal (wire.md 14.2).
//!
//! A `PeerSession` is one set of keys and settings that both daemons have agreed on. `PeerSessions`
//! stores the sessions that overlap during a renewal.
//!
//! # States
//! The responder of a key exchange keeps the new session *pending* until a probe shows that the
//! initiator has it too. It is then *current*, and the one that it replaces is *retired* for
//! [`LINGER`].
//!
//! # Invariants
//! - Frames are sent only in the current session, but accepted in all three kinds, so that a
//!   renewal loses none.
//! - A session that cannot be renewed ends.

use std::time::Duration;

use weave_types::Now;

use super::WeavePeer;
use super::connection::HopCount;
use super::tunnels::SessionTunnels;
use crate::host::{LocalHostState, PathContext};
use crate::key_exchange::{Flight, KeyAgreement, KeyExchange, KeyExchangeStep, SessionParameters};
use crate::message::PathMessage;
use crate::mtu::MIN_MTU;
use crate::prober::PathId;
use crate::sleeve::{self, PathState, SleeveConnection};
use crate::{KernelCommand, NewConnection, SessionId, SleeveCommand};

/// Time for which a replaced session is kept, for packets that are still on their way.
const LINGER: Duration = Duration::from_secs(10);
/// Maximum number of replaced sessions to keep.
const MAX_RETIRED: usize = 4;
/// Bits that are forced on in each session tag. All tokens then have the same length in JSON, which
/// keeps simulations deterministic.
const TAG_BITS: u32 = 0xc000_0000;
/// Age below which no session is renewed, so that a lasting fault causes no storm of handshakes.
const MIN_AGE: Duration = Duration::from_secs(1);
/// Time that a renewal may take before the session ends. The peer's daemon may be restarting.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(90);
/// Extra time that the end with the higher name waits before renewing an old session, so that
/// normally only the other end does.
const FOLLOWER_DELAY: Duration = Duration::from_secs(2);

/// Keys and settings that a pair of daemons has agreed on.
pub(super) struct PeerSession {
    pub(super) id: SessionId,
    /// Number that only the two ends know. The tokens of probes derive from it.
    pub(super) secret: u64,
    pub(super) theirs: SessionParameters,
    /// `None` without encryption.
    pub(super) tunnels: Option<SessionTunnels>,
    /// Path state most recently sent to sleeve's threads.
    pub(super) state: PathState,
    pub(super) since: Now,
    /// Time at which the session ends; set once it has to be renewed.
    expires: Option<Now>,
}

/// All sessions with one peer.
pub(super) struct PeerSessions {
    pub(super) current: Option<PeerSession>,
    pending: Option<PeerSession>,
    /// Replaced sessions and their expiry times, oldest first.
    retired: Vec<(SessionId, Now)>,
    exchange: KeyExchange,
}

impl PeerSessions {
    pub(super) fn new(exchange: KeyExchange) -> Self {
        Self {
            current: None,
            pending: None,
            retired: Vec::new(),
            exchange,
        }
    }

    /// Returns whether there is no session, and the peer has not begun to make one.
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none()
            && self.pending.is_none()
            && self.retired.is_empty()
            && !self.exchange.is_responding()
    }

    /// Asks for a new session.
    pub(super) fn renew(&mut self, now: Now) {
        self.renew_by(now + RENEWAL_TIMEOUT);
    }

    fn renew_by(&mut self, deadline: Now) {
        if let Some(session) = &mut self.current {
            session.expires = Some(
                session
                    .expires
                    .map_or(deadline, |earlier| earlier.min(deadline)),
            );
        }
    }

    /// Handles a probe for an unknown session. Shortly after a renewal this is just a late probe.
    /// Otherwise the two ends disagree about the session, so it is renewed.
    pub(super) fn on_unknown_session(&mut self, now: Now) {
        if self
            .current
            .as_ref()
            .is_some_and(|session| session.since + LINGER <= now)
        {
            self.renew(now);
        }
    }
}

fn remove(host: &mut LocalHostState, id: SessionId) {
    host.owners.remove(&id);
    host.sleeve(SleeveCommand::Remove(id));
}

impl WeavePeer {
    pub(super) fn open_plain_session(
        &mut self,
        cx: &mut PathContext<'_>,
        new: &NewConnection<'_>,
        theirs: SessionParameters,
    ) {
        let id = SessionId::Connection(new.conn);
        let state = self.sleeve_state(cx.host);
        let connection = SleeveConnection {
            id,
            remote: self.name,
            session: None,
            session_ids: None,
            strict_source: true,
            ecn: true,
        };
        cx.host.sleeve(SleeveCommand::Add(connection, state));

        self.sessions.current = Some(PeerSession {
            id,
            secret: new.conn_uid,
            theirs,
            tunnels: None,
            state,
            since: cx.now(),
            expires: None,
        });
    }

    /// Starts key exchanges, and ends old sessions.
    pub(super) fn maintain_sessions(&mut self, cx: &mut PathContext<'_>) {
        if !self.is_encrypted {
            return;
        }

        self.expire_sessions(cx);
        let needs_session = self.needs_session(cx);
        let Some(credentials) = &cx.host.credentials else {
            return;
        };

        let now = cx.now();
        let exchange = &mut self.sessions.exchange;
        let mut steps = Vec::new();
        if exchange.next_deadline().is_some_and(|at| at <= now) {
            steps = exchange.tick(now, credentials);
        }
        if needs_session {
            steps.extend(exchange.start(now, credentials));
        }

        if let Some(at) = exchange.next_deadline() {
            cx.clock.wake_at(at);
        }
        self.take_steps(cx, steps);
    }

    fn expire_sessions(&mut self, cx: &mut PathContext<'_>) {
        let retired = &mut self.sessions.retired;
        while let Some(&(id, until)) = retired.first()
            && (retired.len() > MAX_RETIRED || cx.clock.has_reached(until))
        {
            retired.remove(0);
            remove(cx.host, id);
        }

        let expires = self
            .sessions
            .current
            .as_ref()
            .and_then(|session| session.expires);
        if expires.is_some_and(|at| cx.clock.has_reached(at)) {
            self.end_sessions(cx.host);
        }
    }

    fn needs_session(&mut self, cx: &mut PathContext<'_>) -> bool {
        if !self.is_reachable() {
            return false;
        }

        if let Some(pending) = &self.sessions.pending {
            if !cx.clock.has_reached(pending.since + LINGER) {
                return false;
            }
            if self.is_wanted(cx) {
                return true;
            }
            self.drop_pending(cx.host);
        }

        let Some(session) = &self.sessions.current else {
            return self.is_wanted(cx);
        };
        let since = session.since;
        if session.expires.is_none() {
            let delay = if self.is_leader {
                Duration::ZERO
            } else {
                FOLLOWER_DELAY
            };
            let due = (since + delay).saturating_add(cx.host.config.rekey_after);
            // Give a tunnel time to come up before renewing. With a very short key lifetime, no
            // tunnel would ever be validated otherwise.
            let is_too_early = self.awaits_tunnel(cx.host) && !cx.clock.has_reached(since + LINGER);
            if !cx.clock.has_reached(due) || is_too_early {
                return false;
            }
            self.sessions.renew(cx.now());
        }

        cx.clock.has_reached(since + MIN_AGE)
    }

    pub(super) fn on_flight(&mut self, cx: &mut PathContext<'_>, flight: Flight) {
        if self.is_encrypted
            && let Some(credentials) = &cx.host.credentials
        {
            let steps =
                self.sessions
                    .exchange
                    .on_flight(cx.now(), credentials, cx.parameters(), flight);
            self.take_steps(cx, steps);
        }
    }

    fn take_steps(&mut self, cx: &mut PathContext<'_>, steps: Vec<KeyExchangeStep>) {
        for step in steps {
            match step {
                KeyExchangeStep::Send(flight) => self.send(cx.host, PathMessage::Flight(flight)),
                KeyExchangeStep::Agreed(agreement) => self.on_agreement(cx, agreement),
            }
        }
    }

    fn on_agreement(&mut self, cx: &mut PathContext<'_>, agreement: KeyAgreement) {
        let mut theirs = agreement.theirs;
        theirs.mtu = theirs.mtu.max(MIN_MTU as u16);
        let id = cx.host.new_session_id(self.name);
        let state = self.sleeve_state(cx.host);

        let keys = sleeve::SleeveEncryption {
            key: agreement.sleeve_key,
            outbound: agreement.is_initiator,
            aes_gcm: cx.host.config.has_aes && theirs.aes,
        };
        let connection = SleeveConnection {
            id,
            remote: self.name,
            session: Some(keys),
            session_ids: Some(agreement.session_ids),
            strict_source: true,
            ecn: true,
        };
        cx.host.sleeve(SleeveCommand::Add(connection, state));

        let session = PeerSession {
            id,
            secret: u64::from(agreement.tag | TAG_BITS) << 32,
            theirs,
            tunnels: Some(SessionTunnels::new(agreement.esp_secret)),
            state,
            since: cx.now(),
            expires: None,
        };

        self.drop_pending(cx.host);
        if agreement.is_initiator {
            self.adopt(cx, session);
            // Probe through the mesh, so that the responder sees the new session in use even if no
            // other path works.
            self.prober.check(cx.now(), PathId::Mesh);
        } else {
            self.sessions.pending = Some(session);
        }
    }

    /// Makes the pending session current, if the peer has been seen to use it.
    pub(super) fn confirm_pending(
        &mut self,
        cx: &mut PathContext<'_>,
        is_used: impl Fn(&PeerSession) -> bool,
    ) {
        if let Some(session) = self.sessions.pending.take_if(|session| is_used(session)) {
            self.adopt(cx, session);
        }
    }

    fn adopt(&mut self, cx: &mut PathContext<'_>, session: PeerSession) {
        let now = cx.now();
        self.start_handover(cx);

        let uid = session.theirs.uid;
        let replaced = self.sessions.current.as_ref();
        if replaced.is_none_or(|old| old.theirs.uid != uid) {
            self.punching.resume(now);
        }

        self.retire_session(cx);
        self.sessions.current = Some(session);
        if let Some(connection) = &mut self.connection
            && connection.hop_count == HopCount::Running
        {
            // Restart the hop count, because replies in the replaced session are no longer
            // recognised.
            connection.hop_count = HopCount::Due;
        }

        self.prober.remove_if(|id, _| id.is_kernel());
        self.prober.check_all(now);
    }

    /// Stops sending in the current session.
    pub(super) fn retire_session(&mut self, cx: &mut PathContext<'_>) {
        if let Some(old) = self.sessions.current.take() {
            cx.host.kernel(KernelCommand::Close(old.id));
            self.sessions.retired.push((old.id, cx.now() + LINGER));
        }
    }

    fn drop_pending(&mut self, host: &mut LocalHostState) {
        if let Some(session) = self.sessions.pending.take() {
            remove(host, session.id);
        }
    }

    /// Replaces session keys that were authenticated only by the password, now that the cluster has
    /// host keys.
    pub(crate) fn reauthenticate(&mut self, cx: &mut PathContext<'_>) {
        self.drop_pending(cx.host);
        self.sessions.exchange = KeyExchange::new(cx.host.config.name, self.name);
        self.sessions.renew_by(cx.now() + 3 * LINGER);
    }

    pub(super) fn end_sessions(&mut self, host: &mut LocalHostState) {
        self.drop_pending(host);
        for (id, _) in self.sessions.retired.drain(..) {
            remove(host, id);
        }

        if let Some(session) = self.sessions.current.take() {
            if session.tunnels.is_some() {
                host.kernel(KernelCommand::Close(session.id));
            }
            remove(host, session.id);
        }

        self.sessions.exchange = KeyExchange::new(host.config.name, self.name);
        self.forget_paths_of_session();
    }

    /// Removes the paths that belong to a session, and marks the remaining paths for revalidation.
    pub(super) fn forget_paths_of_session(&mut self) {
        self.handover = None;
        self.prober
            .remove_if(|id, _| id.is_kernel() || id.relay().is_some());
        self.prober.revalidate();
    }
}
