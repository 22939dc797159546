//! Paths to *indirect peers*: those that the mesh reaches only through others (wire.md 14). Each has a *session*, whose key no
//! relay knows. Its sleeve packets travel in fragments through the relays until a direct path has been validated. No I/O.
//!
//! # States
//! A session is *offered* by one end and *answered* by the other. It becomes *current* when the answer or its
//! confirmation arrives. The session that it replaces is *previous* until `LINGER` has passed.
//!
//! # Invariants
//! - Frames are sent only in the current session, but accepted in an answered or previous one too.
//! - Of two offers that cross, that of the lower peer name counts.

mod direct;
pub(crate) mod gatherer;
pub mod message;
mod session;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_membership::roster::Hex;
use weave_mesh::ConnId;
use weave_mesh::crypto::KeyPair;
use weave_mesh::secrets::SecretSource;
use weave_mesh::token_bucket::{Rate, TokenBucket};
use weave_types::Now;
use weave_types::name::PeerName;

use self::direct::{Action, Direct, Purpose};
use self::gatherer::{CandidateGatherer, ReflexiveAddress};
use self::message::{Message, Nat, Public, SessionParams};
use self::session::{Role, Session};
use crate::sleeve::{PathEvent, Probe};
use crate::{PathCommand, PathOutput, SleeveCommand};

/// Lowest number of a session. Those of TCP connections are lower.
pub const FIRST_SESSION: ConnId = 1 << 62;
/// Time for which a session is kept that has been replaced, or whose peer is a neighbour or unreachable.
const LINGER: Duration = Duration::from_secs(30);
/// Time after which an offer or an answer is first repeated. It doubles [`MAX_DOUBLINGS`] times.
const RETRY: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 5;
/// Limit for probes to one IP address from which none is answered, whoever has named it.
const UNVALIDATED: Rate = Rate {
    burst: 16,
    every: Duration::from_secs(4),
};

/// Path to an indirect peer, for the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndirectStatus {
    /// Address of the direct path, or the reason why frames are relayed.
    pub direct: Result<SocketAddr, &'static str>,
    /// Overlay MTU of the pair, in bytes; `None` without a session.
    pub mtu: Option<u16>,
}

struct Peer {
    /// Session in which frames are sent.
    current: Option<Session>,
    /// Session before that, in which frames may still arrive.
    previous: Option<Session>,
    /// Time at which the previous session ends, so that its key does not stay in memory.
    previous_ends: Now,
    /// Session that this host has answered, and the peer has not confirmed.
    answered: Option<Session>,
    /// Key of an offer that has not been answered.
    offer: Option<KeyPair>,
    /// Time at which the offer or answer is repeated, and the number of repetitions so far.
    retry: Option<(Now, u32)>,
    /// Time at which all this is forgotten; `None` while the peer is indirect.
    expires: Option<Now>,
    direct: Direct,
    /// Time under which the peer is listed in the queue of timers.
    deadline: Option<Now>,
}

/// Paths to all indirect peers.
pub(crate) struct Indirect {
    name: PeerName,
    /// This host's session parameters, except for the key.
    pub(crate) params: SessionParams,
    pub(crate) gatherer: CandidateGatherer,
    secrets: SecretSource,
    peers: BTreeMap<PeerName, Peer>,
    /// Next deadline of each peer that has one.
    timers: BTreeSet<(Now, PeerName)>,
    sessions: BTreeMap<ConnId, PeerName>,
    last_session: ConnId,
    /// Probes without a reply, by destination.
    unvalidated: BTreeMap<IpAddr, TokenBucket>,
    /// Whether a session has begun or ended, so that the tables have to be computed.
    pub(crate) is_changed: bool,
    pub(crate) out: Vec<PathOutput>,
}

impl Indirect {
    /// `secrets` provides keys and tokens. `is_hidden`: see [`Nat::Hidden`].
    pub(crate) fn new(config: &crate::Config, secrets: SecretSource, is_hidden: bool) -> Self {
        let mtu = u16::try_from(config.mtu.bytes()).unwrap_or(u16::MAX);
        Self {
            name: config.name,
            params: SessionParams {
                key: Hex([0; 32]),
                uid: 0,
                aes: config.has_aes,
                mtu,
            },
            gatherer: CandidateGatherer {
                port: config.port,
                is_hidden,
                ..CandidateGatherer::default()
            },
            secrets,
            peers: BTreeMap::new(),
            timers: BTreeSet::new(),
            sessions: BTreeMap::new(),
            last_session: FIRST_SESSION,
            unvalidated: BTreeMap::new(),
            is_changed: false,
            out: Vec::new(),
        }
    }

    /// Returns a number that nobody can guess.
    pub(crate) fn random(&mut self) -> u64 {
        self.secrets.number()
    }

    /// Returns the number and the MTU of the session in which frames are sent to a peer.
    pub(crate) fn session(&self, peer: PeerName) -> Option<(ConnId, u16)> {
        let session = self.peers.get(&peer)?.current.as_ref()?;
        Some((session.conn, session.mtu()))
    }

    /// Returns whether the session with a peer is one with the daemon that has this UID.
    pub(crate) fn is_with(&self, peer: PeerName, uid: u64) -> bool {
        self.peers
            .get(&peer)
            .and_then(|peer| peer.current.as_ref())
            .is_some_and(|session| session.theirs.uid == uid)
    }

    pub(crate) fn status(&self, now: Now, name: PeerName) -> IndirectStatus {
        let mtu = self.session(name).map(|(_, mtu)| mtu);
        let peer = if mtu.is_some() {
            self.peers.get(&name)
        } else {
            None
        };
        let direct = match peer.map(|peer| &peer.direct) {
            None => Err("the peer has not agreed on a key yet, and nothing is sent"),
            Some(direct) => direct
                .path()
                .map(|path| path.address)
                .ok_or(match direct.failure() {
                    Some(theirs) => self.gatherer.nat().explain(theirs),
                    None if self.gatherer.is_hidden => Nat::Hidden.explain(Nat::None),
                    None if direct.is_active(now) => "hole punching is in progress",
                    None => "no traffic; the first packet starts hole punching",
                }),
        };
        IndirectStatus { direct, mtu }
    }

    /// Replaces what the neighbours have found out. A new public address ends the pauses between attempts.
    pub(crate) fn set_reflexive_addresses(&mut self, now: Now, reflexive_addresses: Vec<ReflexiveAddress>) {
        let before = BTreeSet::from_iter(self.gatherer.translated().map(|mapped| mapped.ip()));
        self.gatherer.reflexive_addresses = reflexive_addresses;
        if self
            .gatherer
            .translated()
            .any(|mapped| !before.contains(&mapped.ip()))
        {
            for name in Vec::from_iter(self.peers.keys().copied()) {
                self.drive(now, name, |direct| direct.resume(now));
            }
        }
    }

    /// Sets the indirect peers, and offers a session to those without one.
    pub(crate) fn set_peers(&mut self, now: Now, indirect: &BTreeSet<PeerName>) {
        for name in Vec::from_iter(self.peers.keys().chain(indirect).copied()) {
            let peer = self.peers.entry(name).or_insert_with(|| Peer::new(now, None));
            peer.expires = (!indirect.contains(&name)).then(|| peer.expires.unwrap_or(now + LINGER));
            if peer.expires.is_none() && peer.current.is_none() && peer.retry.is_none() {
                self.offer(now, name, 0);
            }
            self.schedule(name);
        }
    }

    /// Replaces all sessions. One that has not been replaced after some seconds ends.
    pub(crate) fn renew(&mut self, now: Now) {
        for name in Vec::from_iter(self.peers.keys().copied()) {
            let Some(peer) = self.peers.get_mut(&name) else {
                continue;
            };
            let answered = peer.answered.take();
            self.close(answered);
            self.offer(now, name, 0);
        }
    }

    /// Ends all sessions with a peer.
    pub(crate) fn forget(&mut self, name: PeerName) {
        if let Some(peer) = self.peers.remove(&name) {
            self.timers.retain(|(_, listed)| *listed != name);
            for session in [peer.current, peer.previous, peer.answered] {
                self.close(session);
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Lists a peer under its next deadline. Each change of the peer must be followed by this.
    fn schedule(&mut self, name: PeerName) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let timers = [
            peer.retry.map(|(at, _)| at),
            peer.expires,
            peer.previous.is_some().then_some(peer.previous_ends),
            peer.direct.next_deadline(),
        ];
        if let Some(at) = std::mem::replace(&mut peer.deadline, timers.into_iter().flatten().min()) {
            self.timers.remove(&(at, name));
        }
        self.timers.extend(peer.deadline.map(|at| (at, name)));
    }

    pub(crate) fn tick(&mut self, now: Now) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        for name in Vec::from_iter(due.map(|(_, name)| *name)) {
            if let Some(peer) = self.peers.get_mut(&name)
                && peer.previous_ends <= now
            {
                let ended = peer.previous.take();
                self.close(ended);
            }
            self.drive(now, name, |direct| direct.tick(now));
            let Some(peer) = self.peers.get_mut(&name) else {
                continue;
            };
            if peer.expires.is_some_and(|at| at <= now) {
                self.forget(name);
            } else if let Some((_, count)) = peer.retry.take_if(|(at, _)| *at <= now) {
                match &peer.answered {
                    Some(Session { ours, theirs, .. }) if count < MAX_DOUBLINGS => {
                        self.out
                            .push(PathOutput::Unicast(name, Message::Answer(theirs.key, *ours)));
                        peer.wait(now, count + 1);
                        self.schedule(name);
                    }
                    // The peer may have moved to a session that this host is about to give up.
                    _ => {
                        let ended = [
                            peer.answered.take(),
                            peer.current.take_if(|_| count >= MAX_DOUBLINGS),
                        ];
                        for session in ended {
                            self.close(session);
                        }
                        self.offer(now, name, count + 1);
                    }
                }
            }
        }
    }

    fn offer(&mut self, now: Now, name: PeerName, count: u32) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let key = Hex(peer
            .offer
            .get_or_insert_with(|| KeyPair::generate(&mut self.secrets))
            .public());
        self.out.push(PathOutput::Unicast(
            name,
            Message::Offer(SessionParams { key, ..self.params }),
        ));
        peer.wait(now, count);
        self.schedule(name);
    }

    /// Handles a message of a peer that is in the topology.
    pub(crate) fn on_message(&mut self, now: Now, name: PeerName, message: Message) {
        let peer = self
            .peers
            .entry(name)
            .or_insert_with(|| Peer::new(now, Some(now + LINGER)));
        let has_their = |session: &Option<Session>, key: Public| {
            session.as_ref().is_some_and(|one| one.theirs.key == key)
        };
        match message {
            Message::Offer(theirs)
                if has_their(&peer.answered, theirs.key) || has_their(&peer.current, theirs.key) => {}
            // Of two offers that cross, that of the lower name counts. It is repeated, as it may have been lost.
            Message::Offer(_) if peer.offer.is_some() && self.name < name => {
                let count = peer.retry.map_or(0, |(_, count)| count);
                self.offer(now, name, count);
            }
            Message::Offer(theirs) => {
                let pair = KeyPair::generate(&mut self.secrets);
                let Some((session, peer)) = self
                    .open(name, &pair, theirs, Role::Answerer)
                    .zip(self.peers.get_mut(&name))
                else {
                    return self.schedule(name);
                };
                self.out.push(PathOutput::Unicast(
                    name,
                    Message::Answer(theirs.key, session.ours),
                ));
                peer.offer = None;
                peer.wait(now, 0);
                let replaced = peer.answered.replace(session);
                self.close(replaced);
            }
            Message::Answer(ours, theirs) => {
                if let Some(pair) = peer.offer.take_if(|pair| pair.public() == ours.0) {
                    let session = self.open(name, &pair, theirs, Role::Offerer);
                    self.adopt(now, name, session);
                }
                if self
                    .peers
                    .get(&name)
                    .is_some_and(|peer| has_their(&peer.current, theirs.key))
                {
                    self.out
                        .push(PathOutput::Unicast(name, Message::Confirm(theirs.key)));
                }
            }
            Message::Confirm(ours) => {
                let session = peer.answered.take_if(|session| session.ours.key == ours);
                self.adopt(now, name, session);
            }
            Message::Candidates(step, mut theirs) => {
                theirs.addresses.retain(|one| self.gatherer.may_probe(one));
                let actions = peer
                    .direct
                    .on_candidates(now, step, &theirs, || self.secrets.number());
                self.drive(now, name, |_| actions);
            }
        }
        self.schedule(name);
    }

    /// Derives a session, from which sleeve then accepts packets. Returns `None` if the peer's parameters are unusable.
    fn open(&mut self, name: PeerName, pair: &KeyPair, theirs: SessionParams, role: Role) -> Option<Session> {
        let key = Hex(pair.public());
        self.last_session += 1;
        let session = Session {
            conn: self.last_session,
            ours: SessionParams { key, ..self.params },
            theirs,
        };
        let connection = session.connection(name, pair, role)?;
        self.sleeve(SleeveCommand::Add(connection, session.state(None)));
        self.sessions.insert(session.conn, name);
        Some(session)
    }

    /// Sends frames in a session from now on.
    fn adopt(&mut self, now: Now, name: PeerName, session: Option<Session>) {
        let Some((session, peer)) = session.zip(self.peers.get_mut(&name)) else {
            return;
        };
        let update = SleeveCommand::Update(session.conn, session.state(peer.direct.path()));
        let oldest = std::mem::replace(&mut peer.previous, peer.current.replace(session));
        peer.previous_ends = now + LINGER;
        peer.retry = None;
        self.is_changed = true;
        self.close(oldest);
        self.sleeve(update);
    }

    fn close(&mut self, session: Option<Session>) {
        if let Some(Session { conn, .. }) = session {
            self.sessions.remove(&conn);
            self.sleeve(SleeveCommand::Remove(conn));
            self.is_changed = true;
        }
    }

    fn sleeve(&mut self, command: SleeveCommand) {
        self.out.push(PathOutput::Command(PathCommand::Sleeve(command)));
    }

    /// Handles an event of sleeve in a session.
    pub(crate) fn on_sleeve(&mut self, now: Now, conn: ConnId, event: PathEvent) {
        if self.gatherer.is_hidden {
            return;
        }
        let Some(&name) = self.sessions.get(&conn) else {
            return;
        };
        match event {
            PathEvent::Traffic => self.drive(now, name, |direct| direct.on_traffic(now)),
            PathEvent::Probe(
                Probe {
                    token,
                    is_reply: false,
                    ..
                },
                from,
            ) => {
                self.sleeve(SleeveCommand::Probe(conn, from, Probe::reply(token), None));
                let token = self.random();
                self.drive(now, name, |direct| direct.on_probe(now, from, token));
            }
            PathEvent::Probe(Probe { token, .. }, _) => {
                if let Some((validated, actions)) = self
                    .peers
                    .get_mut(&name)
                    .and_then(|peer| peer.direct.on_reply(now, token))
                {
                    // Many hosts may share this address, and only one that receives there knows the token.
                    self.unvalidated.remove(&validated.ip());
                    self.drive(now, name, |_| actions);
                }
            }
            _ => {}
        }
    }

    /// Passes an event to hole punching, and carries out its actions.
    fn drive(&mut self, now: Now, name: PeerName, event: impl FnOnce(&mut Direct) -> Vec<Action>) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let actions = event(&mut peer.direct);
        let path = peer.direct.path();
        let session = peer
            .current
            .as_ref()
            .map(|one| (one.conn, one.mtu(), one.state(path)));
        self.schedule(name);
        let Some((conn, mtu, state)) = session else {
            return;
        };
        for action in actions {
            match action {
                Action::Tell(step) => {
                    let message = Message::Candidates(step, self.gatherer.candidates());
                    self.out.push(PathOutput::Unicast(name, message));
                }
                Action::Changed => self.sleeve(SleeveCommand::Update(conn, state)),
                Action::Probe(to, _, Purpose::Open | Purpose::Punch)
                    if !self.count_unvalidated(now, to.ip()) => {}
                Action::Probe(to, token, purpose) => {
                    let probe = Probe::request(token, if purpose == Purpose::Measure { mtu } else { 0 });
                    let ttl = (purpose == Purpose::Open).then(|| self.gatherer.low_ttl());
                    self.sleeve(SleeveCommand::Probe(conn, to, probe, ttl));
                }
            }
        }
    }

    /// Counts a probe to an address that is not validated, and returns whether it may be sent.
    fn count_unvalidated(&mut self, now: Now, to: IpAddr) -> bool {
        if !self.unvalidated.contains_key(&to) {
            self.unvalidated.retain(|_, bucket| !bucket.is_full(now));
        }
        self.unvalidated
            .entry(to)
            .or_insert(TokenBucket::new(now))
            .take(now, UNVALIDATED)
    }
}

impl Peer {
    fn new(now: Now, expires: Option<Now>) -> Self {
        Self {
            current: None,
            previous: None,
            previous_ends: now,
            answered: None,
            offer: None,
            retry: None,
            expires,
            direct: Direct::new(now),
            deadline: None,
        }
    }

    fn wait(&mut self, now: Now, count: u32) {
        self.retry = Some((
            now + RETRY * (1 << count.min(MAX_DOUBLINGS)),
            count.min(MAX_DOUBLINGS),
        ));
    }
}
