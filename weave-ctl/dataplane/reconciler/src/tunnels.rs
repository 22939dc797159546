//! ESP tunnels of this host: keeps the kernel's IPsec states and policies in line with the keys of each neighbour
//! (docs/encryption.md). A tunnel exists before the first VXLAN packet to its neighbour, and until after the last.
//!
//! States of a tunnel: *connected* while it has a session, over which keys are exchanged; *detached* after the
//! connection has ended, or when adopted from an earlier daemon. A new connection makes it connected again. It
//! is deleted once it has been out of use for a grace period, or when it is detached and an unencrypted
//! connection replaces it.
//!
//! Invariants: a connection has at most one tunnel. Missing policies are restored, but missing states never
//! are, because their sequence numbers would repeat: the connection is reported as broken instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_linux::xfrm::{Direction, LANES, Packets, Policy, State, Xfrm};
use weave_linux::{NetError, Netns};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_mesh::secrets;
use weave_overlay::fastdp::esp::{KeyLifetime, States, derive_key};
use weave_paths::esp::{KeyParameters, MIN_SPI, Message, NAT_T_SPI_BITS};
use weave_types::Now;
use weave_types::name::PeerName;

use super::repairs::Repairs;

/// Connection over which the keys of a tunnel are exchanged.
pub(crate) struct Session {
    pub(crate) conn: ConnId,
    pub(crate) key: SessionKey,
    /// Address of this host.
    pub(crate) local: IpAddr,
    /// UDP port of this host and address of the neighbour, if ESP uses NAT-T.
    pub(crate) udp: Option<(u16, SocketAddr)>,
    pub(crate) own_name: PeerName,
    pub(crate) remote_name: PeerName,
    /// Weave Net 2 has one key for each direction, which it neither confirms nor replaces.
    pub(crate) is_weave_net: bool,
}

#[derive(Default)]
struct Tunnel {
    /// `None` after the connection has ended.
    session: Option<Session>,
    states: States,
    /// Policies, with the SPI that each selects.
    policies: BTreeMap<Policy, u32>,
    /// Addresses of both ends on the wire, if ESP uses NAT-T.
    ends: Option<[IpAddr; 2]>,
    /// Last time at which a connection or a next hop needed the tunnel.
    needed_at: Now,
}

/// Result of [`Tunnels::check`].
#[derive(Default)]
pub(crate) struct TunnelCheck {
    /// New keys to announce.
    pub(crate) offers: Vec<(ConnId, Message)>,
    /// Connections whose states were deleted by another program. A key must not be installed twice, because its sequence
    /// numbers would repeat; a new connection brings new keys.
    pub(crate) broken: Vec<ConnId>,
    pub(crate) repairs: Repairs,
}

/// Tunnels, by address and VXLAN port of the neighbour.
pub(crate) struct Tunnels {
    xfrm: Xfrm,
    tunnels: BTreeMap<SocketAddr, Tunnel>,
}

impl Tunnels {
    /// Adopts the tunnels that an earlier daemon has left.
    pub(crate) async fn adopt(ns: &Netns) -> Result<Self, NetError> {
        let xfrm = Xfrm::open(ns).await?;
        let mut tunnels = BTreeMap::<_, Tunnel>::new();
        for (state, _) in xfrm.states()? {
            tunnels.entry(state.remote).or_default().states.adopt(state);
        }
        for (policy, spi) in xfrm.policies()? {
            tunnels
                .entry(policy.remote)
                .or_default()
                .policies
                .insert(policy, spi);
        }
        Ok(Self { xfrm, tunnels })
    }

    /// Returns the neighbours that have a tunnel.
    pub(crate) fn remotes(&self) -> BTreeSet<SocketAddr> {
        self.tunnels.keys().copied().collect()
    }

    /// Returns the neighbours with which keys are being exchanged.
    pub(crate) fn connected(&self) -> impl Iterator<Item = SocketAddr> {
        self.tunnels
            .iter()
            .filter(|(_, tunnel)| tunnel.session.is_some())
            .map(|(remote, _)| *remote)
    }

    /// Returns whether all policies for a neighbour are installed.
    pub(crate) fn protects(&self, remote: SocketAddr) -> bool {
        let tunnel = self.tunnels.get(&remote);
        tunnel.is_some_and(|tunnel| {
            Policy::all(remote, None).all(|policy| tunnel.policies.contains_key(&policy))
        })
    }

    /// Opens the tunnel of a new connection, and returns the message that announces its inbound keys. The keys of an
    /// earlier connection stay in use until the new ones have been exchanged.
    pub(crate) fn open(
        &mut self,
        now: Now,
        remote: SocketAddr,
        session: Session,
    ) -> Result<Message, NetError> {
        self.end_session(session.conn);
        let (states, offer) = session.add_inbound(&self.xfrm, remote)?;
        let tunnel = self.tunnels.entry(remote).or_default();
        tunnel.needed_at = now;
        tunnel.ends = session.udp.map(|(_, outer)| [session.local, outer.ip()]);
        tunnel.states.offer(now, states);
        if session.is_weave_net {
            tunnel.states.confirm(now);
        }
        for policy in Policy::all(remote, tunnel.ends) {
            self.xfrm
                .set_policy(policy, *tunnel.policies.entry(policy).or_default(), tunnel.ends)?;
        }
        tunnel.session = Some(session);
        tunnel.delete_expired(&self.xfrm, now);
        Ok(offer)
    }

    /// Encrypts with the keys that a neighbour has announced. Returns `false` if the connection has no tunnel.
    pub(crate) fn use_keys(
        &mut self,
        now: Now,
        conn: ConnId,
        keys: &[KeyParameters],
    ) -> Result<bool, NetError> {
        let Some((&remote, tunnel)) = self.tunnels.iter_mut().find(|(_, tunnel)| tunnel.has(conn)) else {
            return Ok(false);
        };
        let Some(session) = &tunnel.session else {
            return Ok(false);
        };
        let add = |key| session.add_state(&self.xfrm, Direction::Out, remote, key);
        tunnel
            .states
            .replace_outbound(now, keys.iter().map(add).collect::<Result<_, _>>()?);
        let outbound = (0..LANES as u16)
            .map(Packets::Out)
            .map(|packets| Policy { remote, packets });
        for (policy, key) in outbound.zip(keys.iter().cycle()) {
            tunnel.policies.insert(policy, key.spi);
            self.xfrm.set_policy(policy, key.spi, tunnel.ends)?;
        }
        tunnel.delete_expired(&self.xfrm, now);
        Ok(true)
    }

    /// Handles a neighbour's confirmation that it uses the latest keys.
    pub(crate) fn confirm(&mut self, now: Now, conn: ConnId) {
        if let Some(tunnel) = self.tunnels.values_mut().find(|tunnel| tunnel.has(conn)) {
            tunnel.states.confirm(now);
        }
    }

    /// Ends the key exchange on a connection. The tunnel remains while next hops use it.
    pub(crate) fn end_session(&mut self, conn: ConnId) {
        if let Some(tunnel) = self.tunnels.values_mut().find(|tunnel| tunnel.has(conn)) {
            tunnel.session = None;
        }
    }

    /// Removes the tunnel to a neighbour with which this host now has an unencrypted connection, unless another
    /// connection still uses the tunnel. Returns whether it was removed. The next [`Tunnels::check`] deletes it in the
    /// kernel.
    pub(crate) fn remove(&mut self, remote: SocketAddr) -> bool {
        let is_unused = self
            .tunnels
            .get(&remote)
            .is_some_and(|tunnel| tunnel.session.is_none());
        is_unused && self.tunnels.remove(&remote).is_some()
    }

    /// Deletes all tunnels. The caller must have stopped all VXLAN traffic, which would otherwise leave unencrypted.
    pub(crate) fn clear(self) -> Result<(), NetError> {
        self.xfrm.clear()
    }

    /// Replaces old keys, restores policies, and deletes everything that is no longer needed. `in_use`: neighbours to
    /// which this host may send encrypted VXLAN. Other tunnels remain for `grace`.
    pub(crate) fn check(
        &mut self,
        now: Now,
        lifetime: KeyLifetime,
        in_use: &BTreeSet<SocketAddr>,
        grace: std::time::Duration,
    ) -> Result<TunnelCheck, NetError> {
        // Entries that belong to a tunnel are taken out of these two; the rest is deleted.
        let mut states = BTreeMap::from_iter(self.xfrm.states()?);
        let mut policies = BTreeMap::from_iter(self.xfrm.policies()?);
        self.tunnels.retain(|remote, tunnel| {
            if in_use.contains(remote) {
                tunnel.needed_at = now;
            }
            now <= tunnel.needed_at + grace
        });
        let mut checked = TunnelCheck::default();
        for (remote, tunnel) in &mut self.tunnels {
            let mut restored = Vec::new();
            for (policy, spi) in &tunnel.policies {
                if policies.remove(policy) != Some(*spi) {
                    restored.push(self.xfrm.set_policy(*policy, *spi, tunnel.ends));
                }
            }

            if let Some(result) = restored.into_iter().reduce(Result::and) {
                let fault = format!("the IPsec policies for {} had been changed", remote.ip());
                checked.repairs.add("ipsec", fault, result);
            }
            let is_broken = tunnel.states.forget_missing(|state| states.contains_key(state));
            let packets = |state: &State| states.get(state).copied().unwrap_or_default();
            match &tunnel.session {
                Some(session) if is_broken => checked.broken.push(session.conn),
                Some(session)
                    if !session.is_weave_net && tunnel.states.needs_keys(now, lifetime, packets) =>
                {
                    match session.add_inbound(&self.xfrm, *remote) {
                        Ok((added, offer)) => {
                            tunnel.states.offer(now, added);
                            checked.offers.push((session.conn, offer));
                        }
                        Err(error) => {
                            let fault = format!("the ESP keys for {} are due to be replaced", remote.ip());
                            checked.repairs.add("ipsec", fault, Err(error));
                        }
                    }
                }
                _ => {}
            }
            for state in tunnel.states.all() {
                states.remove(state);
            }
            tunnel.delete_expired(&self.xfrm, now);
        }
        for state in states.into_keys() {
            log_leftover(self.xfrm.delete_state(state));
        }
        for policy in policies.into_keys() {
            log_leftover(self.xfrm.delete_policy(policy));
        }
        Ok(checked)
    }
}

/// Logs a failed deletion. The next check repeats it, if the entry still exists.
fn log_leftover(deleted: Result<(), NetError>) {
    if let Err(error) = deleted {
        tracing::debug!(%error, "an unused IPsec entry may remain");
    }
}

impl Tunnel {
    fn has(&self, conn: ConnId) -> bool {
        self.session.as_ref().is_some_and(|session| session.conn == conn)
    }

    fn delete_expired(&mut self, xfrm: &Xfrm, now: Now) {
        for state in self.states.take_expired(now) {
            log_leftover(xfrm.delete_state(state));
        }
    }
}

impl Session {
    /// Adds inbound states with new keys, and returns them with the message that announces them.
    fn add_inbound(&self, xfrm: &Xfrm, remote: SocketAddr) -> Result<(Vec<State>, Message), NetError> {
        let add = || {
            let key = KeyParameters {
                nonce: secrets::fresh(),
                spi: rand::random_range(self.udp.map_or(MIN_SPI, |_| NAT_T_SPI_BITS)..=u32::MAX),
            };
            Ok((self.add_state(xfrm, Direction::In, remote, &key)?, key))
        };
        // A random SPI (the ID of an IPsec state) is rarely in use already, so one retry is enough.
        let retry = |error: NetError| {
            if error.errno() == Some(libc::EEXIST) {
                add()
            } else {
                Err(error)
            }
        };
        let count = if self.is_weave_net { 1 } else { LANES };
        let (states, keys) = (0..count)
            .map(|_| add().or_else(retry))
            .collect::<Result<_, _>>()?;
        Ok((states, Message::Keys(keys)))
    }

    fn add_state(
        &self,
        xfrm: &Xfrm,
        direction: Direction,
        remote: SocketAddr,
        key: &KeyParameters,
    ) -> Result<State, NetError> {
        let receiver = match direction {
            Direction::In => self.own_name,
            Direction::Out => self.remote_name,
        };
        let state = State {
            direction,
            local: self.local,
            remote,
            outer: self.udp.map(|(_, outer)| outer.ip()),
            spi: key.spi,
        };
        let refused = || NetError::kernel("derive a key for ESP", std::io::ErrorKind::InvalidInput);
        secrets::with_wiped_stack(|| {
            let secret = derive_key(key, &self.key, receiver).ok_or_else(refused)?;
            xfrm.add_state(state, &secret, self.udp.map(|(port, outer)| [port, outer.port()]))
        })?;
        Ok(state)
    }
}
