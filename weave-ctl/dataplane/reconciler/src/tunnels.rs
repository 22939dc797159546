//! Keeps the kernel's IPsec states and policies in line with the ESP tunnels of this host
//! (docs/reference/encryption.md). A tunnel exists before the first VXLAN packet to its peer, and
//! until after the last.
//!
//! Missing policies are restored, but missing states never are, because their sequence numbers
//! would repeat: the tunnel is reported as lost instead.

pub(crate) mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::esp::LANES;
use weave_host_net::xfrm::{Direction, EspState, Xfrm};
use weave_mesh::crypto::SessionKey;
use weave_mesh::secrets;
use weave_netlink::{NetError, Netns};
use weave_overlay::fastdp::esp::{MAX_PACKETS_PER_KEY, derive_key, lane_parameters};
use weave_paths::SessionId;
use weave_paths::esp::KeyParameters;
use weave_types::Now;
use weave_types::name::PeerName;

use super::repairs::Repairs;
use table::{Selector, Tunnel, TunnelOwner, TunnelSession, TunnelTable};

/// How the kernel distinguishes the packets of a tunnel from those of other tunnels.
#[derive(Clone, Copy)]
pub(crate) enum TunnelMode {
    /// The tunnel has its own slot, a number that selects among the tunnels to one address.
    /// Decrypted packets arrive at the xfrm device, labelled with this short ID.
    Device { short_id: u16 },
    /// The tunnel is selected by the peer's address alone, and uses slot 0. Decrypted packets pass
    /// through the host's stack to this VXLAN port.
    Address { inbound_port: u16 },
}

/// Parameters for opening a tunnel.
pub(crate) struct NewTunnel {
    pub(crate) owner: TunnelOwner,
    pub(crate) peer: PeerName,
    pub(crate) secret: SessionKey,
    /// Address of this host.
    pub(crate) local: IpAddr,
    /// Address of the peer, with the UDP port of outbound VXLAN.
    pub(crate) remote: SocketAddr,
    /// Local and remote UDP port if the tunnel uses NAT-T; see [`EspState::ports`].
    pub(crate) ports: Option<[u16; 2]>,
    pub(crate) mode: TunnelMode,
}

/// Reason why a tunnel cannot be opened or activated.
pub(crate) enum TunnelFailure {
    /// Another IPsec state already has this SPI. Retrying with new keys may work.
    SpiTaken,
    Unusable(String),
}

impl TunnelFailure {
    pub(crate) fn because(why: &str) -> Self {
        Self::Unusable(why.to_owned())
    }

    pub(crate) fn of(error: &NetError) -> Self {
        if weave_host_net::xfrm::is_unsupported(error) {
            Self::because("the kernel of this host lacks ESP with AES-GCM")
        } else if error.errno() == Some(libc::EEXIST) {
            Self::SpiTaken
        } else {
            Self::Unusable(error.to_string())
        }
    }
}

impl From<NetError> for TunnelFailure {
    fn from(error: NetError) -> Self {
        Self::of(&error)
    }
}

/// Result of [`Tunnels::check`].
#[derive(Default)]
pub(crate) struct TunnelCheck {
    /// Tunnels whose key has encrypted so many packets that it must be replaced.
    pub(crate) worn: Vec<TunnelOwner>,
    /// Tunnels whose states were deleted by another program.
    pub(crate) lost: Vec<TunnelOwner>,
    /// Number of deleted states. This includes those of closed tunnels, because failed probes may
    /// have closed a tunnel before this check noticed the damage.
    pub(crate) deleted_states: usize,
    pub(crate) repairs: Repairs,
}

/// Tunnels, and the connection to the kernel.
pub(crate) struct Tunnels {
    xfrm: Xfrm,
    own_name: PeerName,
    table: TunnelTable,
}

impl Tunnels {
    /// Adopts the tunnels that an earlier daemon has left.
    pub(crate) async fn adopt(ns: &Netns, own_name: PeerName) -> Result<Self, NetError> {
        let xfrm = Xfrm::open(ns).await?;
        let states = xfrm.states()?.into_iter().map(|(state, _)| state).collect();
        let table = TunnelTable::adopt(states, xfrm.policies()?);
        Ok(Self {
            xfrm,
            own_name,
            table,
        })
    }

    /// Fails if the kernel has no ESP.
    pub(crate) fn check_support(&self) -> Result<(), NetError> {
        if self.is_empty() {
            self.xfrm.check_support()
        } else {
            Ok(())
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.tunnels.is_empty()
    }

    /// Returns the addresses and VXLAN ports of all tunnels.
    pub(crate) fn remotes(&self) -> BTreeSet<SocketAddr> {
        self.table
            .tunnels
            .iter()
            .flat_map(Tunnel::remotes)
            .collect()
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = &EspState> {
        self.table.tunnels.iter().flat_map(|tunnel| &tunnel.states)
    }

    /// Returns whether the selected tunnel has an outbound policy for each of its lanes, so that
    /// all its traffic is encrypted.
    pub(crate) fn protects(&self, selector: Selector) -> bool {
        self.table
            .tunnels
            .iter()
            .any(|tunnel| tunnel.selector == selector && tunnel.spis.len() == usize::from(LANES))
    }

    /// Installs the inbound states of a tunnel, so that this host can decrypt. `announced` contains
    /// the key parameters for a Weave Net peer. For other peers, they are derived from the session
    /// secret.
    pub(crate) fn open(
        &mut self,
        now: Now,
        new: NewTunnel,
        announced: Option<KeyParameters>,
    ) -> Result<(), TunnelFailure> {
        let slot = match new.mode {
            TunnelMode::Device { .. } => self.table.assign_slot(new.remote),
            TunnelMode::Address { .. } => {
                (!self.table.is_address_taken(new.remote, new.peer)).then_some(0)
            }
        };
        let slot = slot
            .ok_or_else(|| TunnelFailure::because("another peer with ESP has the same address"))?;

        let outbound = EspState {
            direction: Direction::Out,
            local: new.local,
            remote: new.remote,
            slot,
            short_id: None,
            ports: new.ports,
            spi: 0,
        };
        let mut inbound = EspState {
            direction: Direction::In,
            ..outbound
        };
        match new.mode {
            TunnelMode::Device { short_id } => inbound.short_id = Some(short_id),
            TunnelMode::Address { inbound_port } => inbound.remote.set_port(inbound_port),
        }

        let session = TunnelSession {
            owner: new.owner,
            peer: new.peer,
            secret: new.secret,
            outbound,
            is_activated: false,
            is_worn: false,
        };
        let mut tunnel = Tunnel::new(now, Selector::new(new.remote, slot));
        tunnel.states = add_states(&self.xfrm, &session, inbound, self.own_name, announced)?;
        tunnel.session = Some(session);

        let written = set_policies(&self.xfrm, &tunnel);
        self.table.tunnels.push(tunnel);
        Ok(written?)
    }

    /// Installs the outbound states of a tunnel, so that this host starts encrypting. Returns the
    /// slot, or `None` if the tunnel is not open. `announced` contains the key parameters of a
    /// Weave Net peer.
    pub(crate) fn activate(
        &mut self,
        now: Now,
        owner: TunnelOwner,
        announced: Option<KeyParameters>,
    ) -> Result<Option<u16>, TunnelFailure> {
        let Some(tunnel) = self
            .table
            .tunnels
            .iter_mut()
            .find(|tunnel| tunnel.owner() == Some(owner))
        else {
            return Ok(None);
        };
        let Some(session) = &mut tunnel.session else {
            return Ok(None);
        };

        let selector = tunnel.selector;
        // Never install a key twice, as its nonces would repeat.
        if session.is_activated {
            return Ok((!tunnel.spis.is_empty()).then_some(selector.slot));
        }
        session.is_activated = true;

        let states = add_states(
            &self.xfrm,
            session,
            session.outbound,
            session.peer,
            announced,
        )?;
        tunnel.spis = (0..LANES)
            .zip(states.iter().map(|state| state.spi).cycle())
            .collect();
        tunnel.states.extend(states);

        let written = set_policies(&self.xfrm, tunnel);
        self.table.take_over(now, selector, owner);
        written?;
        Ok(Some(selector.slot))
    }

    /// Closes the tunnels of a session. They remain while next hops use them.
    pub(crate) fn close(&mut self, now: Now, session: SessionId) {
        self.table.close(now, session);
    }

    /// Removes the closed tunnels whose policies would stop unencrypted VXLAN with `remote`.
    /// Returns whether there were any. The next [`Tunnels::check`] deletes them in the kernel.
    pub(crate) fn remove(&mut self, remote: SocketAddr) -> bool {
        let tunnels = &mut self.table.tunnels;
        let before = tunnels.len();
        tunnels.retain(|tunnel| tunnel.session.is_some() || !tunnel.remotes().contains(&remote));
        tunnels.len() < before
    }

    /// Deletes all tunnels. The caller must have stopped all VXLAN traffic, which would otherwise
    /// leave unencrypted.
    pub(crate) fn clear(self) -> Result<(), NetError> {
        self.xfrm.clear()
    }

    /// Restores changed policies, and deletes the closed tunnels that none of `hops` has needed
    /// within `grace`. Also reports the tunnels whose key has encrypted [`MAX_PACKETS_PER_KEY`]
    /// packets.
    pub(crate) fn check(
        &mut self,
        now: Now,
        hops: &BTreeSet<Selector>,
        grace: Duration,
    ) -> Result<TunnelCheck, NetError> {
        // Start with everything in the kernel, and remove the entries that belong to a tunnel.
        // Whatever is left at the end is deleted.
        let mut states: BTreeMap<_, _> = self.xfrm.states()?.into_iter().collect();
        let mut policies: BTreeMap<_, _> = self.xfrm.policies()?.into_iter().collect();
        self.table.expire(now, hops, grace);

        let mut checked = TunnelCheck::default();
        let mut restored = BTreeMap::new();
        let wanted: BTreeMap<_, _> = self
            .table
            .tunnels
            .iter()
            .flat_map(Tunnel::policies)
            .collect();
        for (policy, spi) in wanted {
            if policies.remove(&policy) != Some(spi) {
                let result = self.xfrm.set_policy(policy, spi);
                let earlier = restored.remove(&policy.remote.ip()).unwrap_or(Ok(()));
                restored.insert(policy.remote.ip(), result.and(earlier));
            }
        }
        for (address, result) in restored {
            let fault = format!("the IPsec policies for {address} had been changed");
            checked.repairs.add("ipsec", fault, result);
        }

        for tunnel in &mut self.table.tunnels {
            let before = tunnel.states.len();
            tunnel.states.retain(|state| states.contains_key(state));
            checked.deleted_states += before - tunnel.states.len();

            let mut packets = 0_u64;
            for state in &tunnel.states {
                packets = packets.max(states.remove(state).unwrap_or(0));
            }

            let Some(session) = &mut tunnel.session else {
                continue;
            };
            if tunnel.states.len() < before {
                checked.lost.push(session.owner);
            } else if packets >= MAX_PACKETS_PER_KEY && !session.is_worn {
                session.is_worn = true;
                checked.worn.push(session.owner);
            }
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

fn set_policies(xfrm: &Xfrm, tunnel: &Tunnel) -> Result<(), NetError> {
    for (policy, spi) in tunnel.policies() {
        xfrm.set_policy(policy, spi)?;
    }
    Ok(())
}

/// Adds all states of one direction, or none. They differ from `template` in their SPI.
fn add_states(
    xfrm: &Xfrm,
    session: &TunnelSession,
    template: EspState,
    receiver: PeerName,
    announced: Option<KeyParameters>,
) -> Result<Vec<EspState>, NetError> {
    fn refused() -> NetError {
        NetError::kernel("derive a key for ESP", std::io::ErrorKind::InvalidInput)
    }

    let mut added = Vec::new();
    let result = secrets::with_wiped_stack(|| -> Result<(), NetError> {
        let lanes = match session.owner {
            TunnelOwner::Weave(id) => lane_parameters(&session.secret, id.encapsulation, receiver),
            TunnelOwner::WeaveNet(_) => announced.map(|parameters| vec![parameters]),
        };
        for parameters in lanes.ok_or_else(refused)? {
            let key = derive_key(&parameters, &session.secret, receiver).ok_or_else(refused)?;
            let state = EspState {
                spi: parameters.spi,
                ..template
            };
            xfrm.add_state(state, &key)?;
            added.push(state);
        }
        Ok(())
    });

    if result.is_err() {
        for state in &added {
            log_leftover(xfrm.delete_state(*state));
        }
    }
    result.map(|()| added)
}
