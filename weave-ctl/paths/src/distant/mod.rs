//! Paths to *distant peers*: those that the mesh reaches only through others (wire.md 14). Each has a *session*, whose key no
//! relay knows. Its sleeve packets travel in pieces through the relays until a direct path has been proved. No I/O.

mod direct;
pub mod message;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weave_mesh::ConnId;
use weave_mesh::crypto::{KeyPair, Password, SessionKey};
use weave_mesh::roster::Hex;
use weave_mesh::token_bucket::{Rate, TokenBucket};
use weave_types::Now;
use weave_types::name::PeerName;
use weave_types::socket_address::is_link_local;

use self::direct::{Action, Direct, MAX_CANDIDATES, Purpose};
use self::message::{Location, Message, Nat, Public, Terms};
use crate::mtu::MIN_MTU;
use crate::sleeve::headers::Headers;
use crate::sleeve::{self, Carrier, Limits, PathEvent, PathState, Probe, SleeveConnection};
use crate::{PathCommand, PathOutput, SleeveCommand};

/// Lowest number of a session. Those of TCP connections are lower.
pub const FIRST_SESSION: ConnId = 1 << 62;
/// Time for which the session of a peer is kept that is a neighbour or unreachable.
const LINGER: Duration = Duration::from_secs(30);
/// Time after which an offer or an answer is first repeated. It doubles [`MAX_DOUBLINGS`] times.
const RETRY: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 5;
/// UDP payload that fits every path that carries IPv6, in bytes.
const NARROW_PAYLOAD: u16 = 1232;
/// Limit for probes to one IP address from which none is answered, whoever has named it.
const UNPROVED: Rate = Rate {
    burst: 16,
    every: Duration::from_secs(4),
};
/// TTLs that a packet may have which opens this host's routers: it passes one, two or three of them.
pub(crate) const LOW_TTLS: [u8; 3] = [2, 3, 4];

/// A neighbour's observation of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sighting {
    /// Address of this host in the connection.
    pub(crate) local: IpAddr,
    /// Source of this host's UDP packets when they arrive; `None` while they do not.
    pub(crate) seen: Option<SocketAddr>,
    /// Number of routers on the way, if there are few.
    pub(crate) routers: Option<u8>,
}

/// Path to a distant peer, for the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DistantStatus {
    /// Address of the direct path, or the reason why frames are relayed.
    pub direct: Result<SocketAddr, &'static str>,
    /// Overlay MTU of the pair, in bytes; `None` without a session.
    pub mtu: Option<u16>,
}

struct Session {
    conn: ConnId,
    ours: Terms,
    theirs: Terms,
}

struct Peer {
    /// Session in which frames are sent.
    current: Option<Session>,
    /// Session before that, in which frames may still arrive.
    previous: Option<Session>,
    /// Session that this host has answered, and the peer has not confirmed.
    answered: Option<Session>,
    /// Key of an offer that has not been answered.
    offer: Option<KeyPair>,
    /// Time at which the offer or answer is repeated, and the number of repetitions so far.
    retry: Option<(Now, u32)>,
    /// Time at which all this is forgotten; `None` while the peer is distant.
    expires: Option<Now>,
    direct: Direct,
}

/// Paths to all distant peers.
pub(crate) struct Distant {
    name: PeerName,
    port: u16,
    /// Terms of this host, but for the key.
    pub(crate) terms: Terms,
    is_hidden: bool,
    rng: StdRng,
    peers: BTreeMap<PeerName, Peer>,
    sessions: BTreeMap<ConnId, PeerName>,
    last_session: ConnId,
    /// Probes without a reply, by destination.
    unproved: BTreeMap<IpAddr, TokenBucket>,
    /// Addresses of this host on interfaces that lead to other hosts.
    pub(crate) addresses: Vec<IpAddr>,
    sightings: Vec<Sighting>,
    /// Whether a session or a carrier has changed, so that the tables have to be computed.
    pub(crate) is_changed: bool,
    pub(crate) out: Vec<PathOutput>,
}

impl Distant {
    /// `secret` seeds keys and tokens. `is_hidden`: see [`Nat::Hidden`].
    pub(crate) fn new(config: &crate::Config, secret: &SessionKey, is_hidden: bool) -> Self {
        let mtu = u16::try_from(config.mtu.bytes()).unwrap_or(u16::MAX);
        Self {
            name: config.name,
            port: config.port,
            terms: Terms {
                key: Hex([0; 32]),
                uid: 0,
                aes: config.has_aes,
                mtu,
            },
            is_hidden,
            rng: StdRng::from_seed(*secret.as_bytes()),
            peers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            last_session: FIRST_SESSION,
            unproved: BTreeMap::new(),
            addresses: Vec::new(),
            sightings: Vec::new(),
            is_changed: false,
            out: Vec::new(),
        }
    }

    /// Returns a number that nobody can guess.
    pub(crate) fn random(&mut self) -> u64 {
        self.rng.random()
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

    pub(crate) fn status(&self, now: Now, name: PeerName) -> DistantStatus {
        let mtu = self.session(name).map(|(_, mtu)| mtu);
        let direct = match self
            .peers
            .get(&name)
            .filter(|_| mtu.is_some())
            .map(|peer| &peer.direct)
        {
            None => Err("the peer has not agreed on a key yet, and nothing is sent"),
            Some(direct) => direct
                .path()
                .map(|(address, _)| address)
                .ok_or(match direct.failure() {
                    Some(theirs) => self.location().nat.explain(theirs),
                    None if self.is_hidden => Nat::Hidden.explain(Nat::None),
                    None if direct.is_active(now) => "a direct path is being sought",
                    None => "no traffic; the first packet starts the search for a direct path",
                }),
        };
        DistantStatus { direct, mtu }
    }

    /// Returns the addresses at which neighbours see this host through NAT.
    pub(crate) fn translated(&self) -> impl Iterator<Item = SocketAddr> {
        self.sightings
            .iter()
            .filter_map(|one| one.seen.filter(|seen| seen.ip() != one.local))
    }

    fn location(&self) -> Location {
        let nat = match () {
            () if self.is_hidden => {
                return Location {
                    addresses: Vec::new(),
                    nat: Nat::Hidden,
                };
            }
            () if self.translated().any(|seen| seen.port() != self.port) => Nat::RandomPorts,
            () if self.translated().next().is_some() => Nat::SamePort,
            () if self.sightings.iter().any(|one| one.seen.is_some()) => Nat::None,
            () => Nat::NoUdp,
        };
        let own = self
            .sightings
            .iter()
            .map(|one| one.local)
            .chain(self.addresses.iter().copied());
        let mut own = distinct(own.map(|ip| SocketAddr::new(ip, self.port)), MAX_CANDIDATES - 2);
        own.sort_by_key(|address| !is_private(address.ip()));
        Location {
            addresses: [own, distinct(self.translated(), 2)].concat(),
            nat,
        }
    }

    /// Replaces what the neighbours have found out. A new public address ends the pauses between searches.
    pub(crate) fn set_sightings(&mut self, now: Now, sightings: Vec<Sighting>) {
        let before = BTreeSet::from_iter(self.translated().map(|seen| seen.ip()));
        self.sightings = sightings;
        if self.translated().any(|seen| !before.contains(&seen.ip())) {
            self.peers.values_mut().for_each(|peer| peer.direct.resume(now));
        }
    }

    /// Sets the distant peers, and offers a session to those without one.
    pub(crate) fn set_peers(&mut self, now: Now, distant: &BTreeSet<PeerName>) {
        for (name, peer) in &mut self.peers {
            peer.expires = (!distant.contains(name)).then(|| peer.expires.unwrap_or(now + LINGER));
        }
        for name in distant {
            let peer = self.peers.entry(*name).or_insert_with(|| Peer::new(now, None));
            if peer.current.is_none() && peer.retry.is_none() {
                self.offer(now, *name, 0);
            }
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
            [peer.current, peer.previous, peer.answered]
                .into_iter()
                .for_each(|session| self.close(session));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.peers.values().filter_map(Peer::next_deadline).min()
    }

    pub(crate) fn tick(&mut self, now: Now) {
        let due = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.next_deadline().is_some_and(|at| at <= now));
        for name in Vec::from_iter(due.map(|(name, _)| *name)) {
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
                            .push(PathOutput::Mail(name, Message::Answer(theirs.key, *ours)));
                        peer.wait(now, count + 1);
                    }
                    // The peer may have moved to a session that this host is about to give up.
                    _ => {
                        let ended = [
                            peer.answered.take(),
                            peer.current.take_if(|_| count >= MAX_DOUBLINGS),
                        ];
                        ended.into_iter().for_each(|session| self.close(session));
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
            .get_or_insert_with(|| KeyPair::new(self.rng.random::<[u8; 32]>().into()))
            .public());
        self.out.push(PathOutput::Mail(
            name,
            Message::Offer(Terms { key, ..self.terms }),
        ));
        peer.wait(now, count);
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
            Message::Offer(_) if peer.offer.is_some() && self.name < name => self.offer(now, name, 0),
            Message::Offer(theirs) => {
                let pair = KeyPair::new(self.rng.random::<[u8; 32]>().into());
                let Some((session, peer)) = self
                    .open(name, &pair, theirs, false)
                    .zip(self.peers.get_mut(&name))
                else {
                    return;
                };
                self.out
                    .push(PathOutput::Mail(name, Message::Answer(theirs.key, session.ours)));
                peer.offer = None;
                peer.wait(now, 0);
                let replaced = peer.answered.replace(session);
                self.close(replaced);
            }
            Message::Answer(ours, theirs) => {
                if let Some(pair) = peer.offer.take_if(|pair| pair.public() == ours.0) {
                    let session = self.open(name, &pair, theirs, true);
                    self.adopt(name, session);
                }
                if self
                    .peers
                    .get(&name)
                    .is_some_and(|peer| has_their(&peer.current, theirs.key))
                {
                    self.out
                        .push(PathOutput::Mail(name, Message::Confirm(theirs.key)));
                }
            }
            Message::Confirm(ours) => {
                let session = peer.answered.take_if(|session| session.ours.key == ours);
                self.adopt(name, session);
            }
            Message::Candidates(turn, mut theirs) => {
                let is_own =
                    |ip| self.addresses.contains(&ip) || self.sightings.iter().any(|one| one.local == ip);
                theirs
                    .addresses
                    .retain(|one| !self.is_hidden && is_reachable(one) && !is_own(one.ip()));
                let actions = peer
                    .direct
                    .on_candidates(now, turn, &theirs, || self.rng.random());
                self.drive(now, name, |_| actions);
            }
        }
    }

    /// Derives a session, from which sleeve then accepts packets. Returns `None` if the peer's terms are of no use.
    fn open(&mut self, name: PeerName, pair: &KeyPair, theirs: Terms, has_offered: bool) -> Option<Session> {
        // Whoever can send gossip knows the password, so it would add nothing.
        let key = SessionKey::derive(pair, theirs.key.0, &Password::default())
            .ok()
            .filter(|_| u32::from(theirs.mtu) >= MIN_MTU)?;
        let ours = Terms {
            key: Hex(pair.public()),
            ..self.terms
        };
        let label = |from: Public, to: Public| {
            let mut hash = Hex::<6>::hash_of(&[from.0, to.0].concat()).0;
            // No label may look like ESP.
            hash[0] &= 0x7f;
            PeerName::from_bytes(&hash)
        };
        let labels = label(ours.key, theirs.key).zip(label(theirs.key, ours.key))?;
        self.last_session += 1;
        let session = Session {
            conn: self.last_session,
            ours,
            theirs,
        };
        let connection = SleeveConnection {
            conn: session.conn,
            remote: name,
            session: Some(sleeve::Session {
                key,
                outbound: has_offered,
                aes_gcm: ours.aes && theirs.aes,
            }),
            labels: Some(labels),
            strict_source: true,
            ecn: true,
        };
        self.sleeve(SleeveCommand::Add(connection, session.state(None)));
        self.sessions.insert(session.conn, name);
        Some(session)
    }

    /// Sends frames in a session from now on.
    fn adopt(&mut self, name: PeerName, session: Option<Session>) {
        let Some((session, peer)) = session.zip(self.peers.get_mut(&name)) else {
            return;
        };
        let update = SleeveCommand::Update(session.conn, session.state(peer.direct.path()));
        let oldest = std::mem::replace(&mut peer.previous, peer.current.replace(session));
        (peer.retry, self.is_changed) = (None, true);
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
        let Some(&name) = self.sessions.get(&conn).filter(|_| !self.is_hidden) else {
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
                if let Some((proved, actions)) = self
                    .peers
                    .get_mut(&name)
                    .and_then(|peer| peer.direct.on_reply(now, token))
                {
                    self.unproved.remove(&proved.ip());
                    self.drive(now, name, |_| actions);
                }
            }
            _ => {}
        }
    }

    /// Passes an event to the search for a direct path, and carries out its actions.
    fn drive(&mut self, now: Now, name: PeerName, event: impl FnOnce(&mut Direct) -> Vec<Action>) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let (actions, path) = (event(&mut peer.direct), peer.direct.path());
        let Some((conn, mtu, state)) = peer
            .current
            .as_ref()
            .map(|one| (one.conn, one.mtu(), one.state(path)))
        else {
            return;
        };
        for action in actions {
            match action {
                Action::Tell(turn) => {
                    self.unproved.retain(|_, bucket| !bucket.is_full(now));
                    self.out
                        .push(PathOutput::Mail(name, Message::Candidates(turn, self.location())));
                }
                Action::Changed => self.sleeve(SleeveCommand::Update(conn, state)),
                Action::Probe(to, token, purpose) => {
                    let is_proved = matches!(purpose, Purpose::Keep | Purpose::Measure);
                    if is_proved
                        || self
                            .unproved
                            .entry(to.ip())
                            .or_insert(TokenBucket::new(now))
                            .take(now, UNPROVED)
                    {
                        let probe = Probe {
                            token,
                            is_reply: false,
                            mtu: if purpose == Purpose::Measure { mtu } else { 0 },
                        };
                        self.sleeve(SleeveCommand::Probe(
                            conn,
                            to,
                            probe,
                            (purpose == Purpose::Open).then(|| self.low_ttl()),
                        ));
                    }
                }
            }
        }
    }

    /// Returns the TTL of a packet that passes this host's routers, but not the last one before a neighbour beyond them.
    fn low_ttl(&self) -> u8 {
        let [lowest, .., highest] = LOW_TTLS;
        let routers = self.sightings.iter().filter_map(|one| one.routers).min();
        routers.unwrap_or(highest).max(lowest)
    }
}

impl Peer {
    fn new(now: Now, expires: Option<Now>) -> Self {
        Self {
            current: None,
            previous: None,
            answered: None,
            offer: None,
            retry: None,
            expires,
            direct: Direct::new(now),
        }
    }

    fn wait(&mut self, now: Now, count: u32) {
        self.retry = Some((
            now + RETRY * (1 << count.min(MAX_DOUBLINGS)),
            count.min(MAX_DOUBLINGS),
        ));
    }

    fn next_deadline(&self) -> Option<Now> {
        [
            self.retry.map(|(at, _)| at),
            self.expires,
            self.direct.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

impl Session {
    fn mtu(&self) -> u16 {
        self.ours.mtu.min(self.theirs.mtu)
    }

    /// Returns what sleeve's threads need. Containers have the same MTU on every carrier.
    fn state(&self, path: Option<(SocketAddr, bool)>) -> PathState {
        let headers = Headers {
            ipv6: path.is_some_and(|(to, _)| to.is_ipv6()),
            sealed: true,
        };
        let full = self
            .mtu()
            .saturating_add(headers.mtu_overhead() - headers.ip_udp());
        let (carrier, max_payload) = match path {
            Some((_, true)) => (Carrier::Udp, full),
            Some((_, false)) => (Carrier::Narrow, full.min(NARROW_PAYLOAD)),
            None => (Carrier::Relay, full),
        };
        PathState {
            local: if headers.ipv6 {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                Ipv4Addr::UNSPECIFIED.into()
            },
            remote: path.map(|(to, _)| to),
            limits: Limits {
                mtu: self.mtu(),
                max_payload,
                fragmentation: false,
            },
            carrier,
        }
    }
}

/// Returns the first `limit` different addresses that another host could reach.
fn distinct(addresses: impl Iterator<Item = SocketAddr>, limit: usize) -> Vec<SocketAddr> {
    let mut known = BTreeSet::new();
    addresses
        .filter(|one| is_reachable(one) && known.insert(*one))
        .take(limit)
        .collect()
}

/// Returns whether an address can be that of one other host.
fn is_reachable(address: &SocketAddr) -> bool {
    let ip = address.ip();
    let is_special =
        ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST;
    !is_special && !is_link_local(ip) && ip == ip.to_canonical() && address.port() != 0
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
