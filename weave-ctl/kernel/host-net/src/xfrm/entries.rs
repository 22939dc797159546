//! weave's ESP states and IPsec policies, and their conversion to and from the kernel's structures.
//!
//! `EspState` identifies a security association, and `EspPolicy` selects the VXLAN packets that
//! must use one. Both can be reconstructed from what the kernel lists, so a restarted daemon can
//! adopt the entries of its predecessor.
//!
//! The UDP source port of a VXLAN packet encodes two numbers that the selectors match on: the
//! *slot* tells apart tunnels to the same remote address, and the *lane* selects one of the
//! tunnel's parallel ESP states.

use std::net::{IpAddr, SocketAddr};

use netlink_packet_xfrm::{
    Address, Id, Selector, UserPolicyInfo, UserSaInfo, XFRM_MODE_BEET, XFRM_POLICY_BLOCK,
    XFRM_POLICY_IN, XFRM_POLICY_OUT, XFRM_STATE_ESN,
};
use weave_common::esp::{LANES, SOURCE_PORTS, label, short_id_of, slot_of, source_port};

use super::{ESP, REQUEST_ID, UDP, family, ip};

/// Direction of packets, seen from this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From a peer to this host.
    In,
    /// From this host to a peer.
    Out,
}

/// Identity of a state (security association).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EspState {
    /// Whether the state decrypts inbound or encrypts outbound packets.
    pub direction: Direction,
    /// Address of this host.
    pub local: IpAddr,
    /// Address of the peer, with the UDP port of VXLAN.
    pub remote: SocketAddr,
    /// Number that tells apart tunnels to the same remote address. It is encoded in the UDP source
    /// port of their VXLAN packets.
    pub slot: u16,
    /// The peer's short ID. If it is set, an inbound state labels decrypted packets with it and
    /// delivers them to the [`super::device`]. Otherwise they enter the host's IP stack.
    pub short_id: Option<u16>,
    /// UDP ports of this host and of the peer, if ESP uses NAT-T (RFC 3948).
    pub ports: Option<[u16; 2]>,
    /// Security parameter index, in host byte order.
    pub spi: u32,
}

impl EspState {
    /// Returns the kernel's description of this state. The state uses transport mode, or BEET mode,
    /// which is the same on the wire. It has 64-bit sequence numbers, and never expires, because
    /// traffic must continue while no daemon is running.
    pub fn info(self) -> UserSaInfo {
        let [local, remote] = [self.local, self.remote.ip()].map(|ip| Address::from_ip(&ip));
        let (saddr, daddr) = match self.direction {
            Direction::In => (remote, local),
            Direction::Out => (local, remote),
        };

        // In mode BEET, decrypted packets get the addresses of the selector. Their destination is
        // 0.0.0.0, so the stack silently drops them if the device or its program is missing.
        let address = self
            .short_id
            .map_or(self.remote.ip(), |id| label(id).into());
        let mut selector = selector(self.direction, SocketAddr::new(address, self.remote.port()));
        if self.slot != 0 {
            selector.sport = source_port(self.slot, 0);
            selector.sport_mask = !(LANES - 1);
        }

        UserSaInfo {
            selector,
            mode: if self.short_id.is_some() {
                XFRM_MODE_BEET
            } else {
                0
            },
            id: Id {
                daddr,
                spi: self.spi,
                proto: ESP,
            },
            saddr,
            reqid: REQUEST_ID,
            family: family(self.local),
            flags: XFRM_STATE_ESN,
            ..UserSaInfo::default()
        }
    }

    /// Reverses [`Self::info`]. `ports` contains the UDP source and destination port of NAT-T.
    pub(super) fn from_info(info: &UserSaInfo, ports: Option<[u16; 2]>) -> Self {
        let (direction, selected) = parse_selector(&info.selector);
        let (local, remote) = match direction {
            Direction::In => (info.id.daddr, info.saddr),
            Direction::Out => (info.saddr, info.id.daddr),
        };
        let short_id = short_id_of(info.selector.saddr.to_ipv4().octets());

        Self {
            direction,
            local: ip(info.family, local),
            remote: SocketAddr::new(ip(info.family, remote), selected.port()),
            slot: slot_of(info.selector.sport),
            short_id: if info.mode == XFRM_MODE_BEET {
                short_id
            } else {
                None
            },
            ports: ports.map(|ports| direction.orient(ports)),
            spi: info.id.spi,
        }
    }
}

impl Direction {
    /// Converts `[local port, peer's port]` to `[source port, destination port]`, or the reverse.
    pub(super) fn orient(self, [own, theirs]: [u16; 2]) -> [u16; 2] {
        match self {
            Self::In => [theirs, own],
            Self::Out => [own, theirs],
        }
    }
}

/// Policy that requires ESP for VXLAN from or to an address. Without a matching state, the kernel
/// drops such packets.
///
/// A policy depends neither on a packet mark nor on the local address: other programs' firewall
/// rules and routes can change both, and a packet that matches no policy is not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EspPolicy {
    /// Address of the peer, with the UDP port of VXLAN.
    pub remote: SocketAddr,
    /// Packets to which the policy applies.
    pub packets: PolicyScope,
}

/// The packets to which an [`EspPolicy`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyScope {
    /// Outbound packets whose UDP source port encodes this slot and lane. Slot 0 is the fallback
    /// for packets that match no other slot.
    Out {
        /// Number that tells apart tunnels to the same remote address.
        slot: u16,
        /// Number that selects one of the tunnel's parallel ESP states.
        lane: u16,
    },
    /// Outbound packets that belong to no tunnel. The policy blocks them.
    Stray,
    /// Inbound packets that arrive at the host's IP stack.
    In,
}

impl EspPolicy {
    /// Returns the kernel's description of this policy.
    pub fn info(self) -> UserPolicyInfo {
        let mut info = UserPolicyInfo {
            selector: selector(Direction::Out, self.remote),
            direction: XFRM_POLICY_OUT,
            ..UserPolicyInfo::default()
        };

        // The lowest priority value wins.
        match self.packets {
            PolicyScope::Out { slot: 0, lane } => {
                info.selector.sport = lane;
                info.selector.sport_mask = LANES - 1;
                info.priority = 1;
            }
            PolicyScope::Out { slot, lane } => {
                info.selector.sport = source_port(slot, lane);
                info.selector.sport_mask = u16::MAX;
            }
            PolicyScope::Stray => {
                // Block only the source ports that VXLAN uses. Sleeve sends from lower ports, and
                // its peer may listen on the same port number as this host's VXLAN device.
                info.selector.sport = SOURCE_PORTS.0;
                info.selector.sport_mask = SOURCE_PORTS.0;
                info.action = XFRM_POLICY_BLOCK;
                info.priority = 2;
            }
            PolicyScope::In => {
                info.direction = XFRM_POLICY_IN;
                info.selector = selector(Direction::In, self.remote);
            }
        }

        info
    }

    /// Reconstructs a policy from the result of [`Self::info`].
    pub(super) fn from_info(info: &UserPolicyInfo) -> Self {
        let (direction, remote) = parse_selector(&info.selector);
        let packets = match direction {
            Direction::In => PolicyScope::In,
            Direction::Out if info.action == XFRM_POLICY_BLOCK => PolicyScope::Stray,
            Direction::Out => PolicyScope::Out {
                slot: slot_of(info.selector.sport),
                lane: info.selector.sport % LANES,
            },
        };

        Self { remote, packets }
    }
}

/// Returns the selector of VXLAN packets from or to a neighbour.
fn selector(direction: Direction, remote: SocketAddr) -> Selector {
    let address = Address::from_ip(&remote.ip());
    let bits = if remote.is_ipv4() { 32 } else { 128 };
    let vxlan = Selector {
        family: family(remote.ip()),
        proto: UDP,
        dport: remote.port(),
        dport_mask: u16::MAX,
        ..Selector::default()
    };

    match direction {
        Direction::In => Selector {
            saddr: address,
            prefixlen_s: bits,
            ..vxlan
        },
        Direction::Out => Selector {
            daddr: address,
            prefixlen_d: bits,
            ..vxlan
        },
    }
}

/// Recovers the direction and remote address that were passed to [`selector`].
fn parse_selector(selector: &Selector) -> (Direction, SocketAddr) {
    let (direction, address) = match selector.prefixlen_d {
        0 => (Direction::In, selector.saddr),
        _ => (Direction::Out, selector.daddr),
    };
    (
        direction,
        SocketAddr::new(ip(selector.family, address), selector.dport),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_and_policies_are_read_back_as_they_were_written() {
        let ipv4 = [1, 2].map(|host| IpAddr::from([240, 0, 2, host]));
        let ipv6 = [1, 2].map(|host| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]));

        for [local, address] in [ipv4, ipv6] {
            let remote = SocketAddr::new(address, 6784);
            for (direction, slot, short_id) in [
                (Direction::In, 0, None),
                (Direction::Out, 0, None),
                (Direction::In, 4095, Some(0xabc)),
                (Direction::Out, 1, None),
            ] {
                let ports = [6783, 41_000];
                let state = EspState {
                    direction,
                    local,
                    remote,
                    slot,
                    short_id,
                    ports: Some(ports),
                    spi: 256,
                };

                assert_eq!(
                    EspState::from_info(&state.info(), Some(direction.orient(ports))),
                    state
                );

                for packets in [
                    PolicyScope::In,
                    PolicyScope::Stray,
                    PolicyScope::Out { slot, lane: 3 },
                ] {
                    let policy = EspPolicy { remote, packets };
                    assert_eq!(EspPolicy::from_info(&policy.info()), policy);
                }
            }
        }
    }
}
