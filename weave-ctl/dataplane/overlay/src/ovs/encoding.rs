//! Keys, masks and actions of Open vSwitch flows as netlink attributes (linux/openvswitch.h). No
//! I/O.
//!
//! `read_key` parses the key that the kernel reports for a frame. In the other direction,
//! `MatchPart::encode` and `actions` turn a flow into the attributes that install it.

use std::net::IpAddr;

use weave_common::{DECRYPTED_MARK, VXLAN_PRIORITY};
use weave_netlink::openvswitch::LOCAL_PORT;
use weave_netlink::openvswitch::genl::Attributes;
use weave_netlink::raw_netlink::{find, find_array};

use super::rules::{
    FlowDecision, GROUPS, IngressPort, OuterHeaders, OvsFlowKey, SHORT_ID_MASK, ShortIdPair,
    TunnelOutput,
};
use crate::sleeve::packet::ETH_LEN;

/// Port number of sleeve's TAP. The number of a VXLAN device is its UDP port.
pub(super) const SLEEVE_PORT: u32 = 1;

// `enum ovs_key_attr`
const KEY_ENCAP: u16 = 1;
const KEY_PRIORITY: u16 = 2;
const KEY_IN_PORT: u16 = 3;
const KEY_ETHERNET: u16 = 4;
const KEY_VLAN: u16 = 5;
const KEY_ETHERTYPE: u16 = 6;
const KEY_MARK: u16 = 15;
const KEY_TUNNEL: u16 = 16;

// `enum ovs_tunnel_key_attr`; addresses have one type for IPv4 and one for IPv6.
const TUNNEL_ID: u16 = 0;
const TUNNEL_SRC: [u16; 2] = [1, 12];
const TUNNEL_DST: [u16; 2] = [2, 13];
const TUNNEL_TTL: u16 = 4;
const TUNNEL_DF: u16 = 5;

// `enum ovs_action_attr`
const OUTPUT: u16 = 1;
const USERSPACE: u16 = 2;
const SET: u16 = 3;
const PUSH_VLAN: u16 = 4;
const POP_VLAN: u16 = 5;
const SET_MASKED: u16 = 11;
const CHECK_LENGTH: u16 = 21;

// Attributes inside of actions.
const USERSPACE_SOCKET: u16 = 1;
const LENGTH: u16 = 1;
const IF_LONGER: u16 = 2;
const OTHERWISE: u16 = 3;

/// 802.1Q tag with VLAN ID 0, and with the bit set that Open vSwitch uses to mark a tag as present.
const VLAN_TAG: u32 = 0x8100_1000;

/// Identifier of a flow in the kernel.
pub(super) type FlowId = [u8; 16];

/// Reads the key of a frame or of a flow; `None` if it has no Ethernet addresses or comes from a
/// foreign port.
pub(super) fn read_key(key: &[u8]) -> Option<OvsFlowKey> {
    let ingress = match u32::from_ne_bytes(find_array(key, KEY_IN_PORT)?) {
        LOCAL_PORT => IngressPort::Bridge,
        SLEEVE_PORT => IngressPort::Sleeve,
        port => IngressPort::Vxlan(read_outer(key, port.try_into().ok()?)?),
    };

    let macs = *find(key, KEY_ETHERNET)?.as_chunks().0.first_chunk()?;
    let tags = [read_tag(key), find(key, KEY_ENCAP).and_then(read_tag)];
    Some(OvsFlowKey {
        ingress,
        macs: Some(macs),
        tags,
    })
}

fn read_tag(key: &[u8]) -> Option<[u16; 2]> {
    let tag = [find_array(key, KEY_ETHERTYPE)?, find_array(key, KEY_VLAN)?].map(u16::from_be_bytes);
    // The tag of a truncated frame is zero, which matches like no tag.
    (tag[1] != 0).then_some(tag)
}

fn read_outer(key: &[u8], port: u16) -> Option<OuterHeaders> {
    let tunnel = find(key, KEY_TUNNEL)?;
    let vni = u64::from_be_bytes(find_array(tunnel, TUNNEL_ID)?) as u32;

    Some(OuterHeaders {
        port,
        remote: read_address(tunnel, TUNNEL_SRC)?,
        local: read_address(tunnel, TUNNEL_DST)?,
        peers: ShortIdPair {
            dst: vni >> 12,
            src: vni & SHORT_ID_MASK,
        },
        ttl: u8::from_be_bytes(find_array(tunnel, TUNNEL_TTL)?),
        decrypted: find_array(key, KEY_MARK).map_or(0, u32::from_ne_bytes) & DECRYPTED_MARK != 0,
    })
}

/// Reads an address from the attributes of a tunnel, given its attribute types for IPv4 and IPv6.
fn read_address(tunnel: &[u8], [ipv4, ipv6]: [u16; 2]) -> Option<IpAddr> {
    find_array::<4>(tunnel, ipv4)
        .map(IpAddr::from)
        .or_else(|| find_array::<16>(tunnel, ipv6).map(IpAddr::from))
}

/// Part of a flow's match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MatchPart {
    Values,
    Mask,
}

impl MatchPart {
    /// Encodes a field that must match exactly: the value itself, or a mask of all ones.
    fn exact<const N: usize>(self, value: [u8; N]) -> [u8; N] {
        if self == Self::Mask { [0xff; N] } else { value }
    }

    fn tunnel(self, peers: ShortIdPair, src: IpAddr, dst: IpAddr, ttl: u8) -> Attributes {
        let vni = u64::from(peers.dst << 12 | peers.src);
        let mut tunnel = Attributes::of(TUNNEL_ID, self.exact(vni.to_be_bytes()));

        for ([ipv4, ipv6], address) in [(TUNNEL_SRC, src), (TUNNEL_DST, dst)] {
            tunnel = match address {
                IpAddr::V4(address) => tunnel.with(ipv4, self.exact(address.octets())),
                IpAddr::V6(address) => tunnel.with(ipv6, self.exact(address.octets())),
            };
        }

        tunnel.with(TUNNEL_TTL, self.exact([ttl]))
    }

    /// Encodes either the values or the mask of a key, depending on `self`.
    pub(super) fn encode(self, key: &OvsFlowKey) -> Attributes {
        let mut fields = match self {
            Self::Values => Attributes::default(),
            // Any EtherType matches. The attribute is present because the kernel refuses a VLAN tag
            // whose content has an empty mask.
            Self::Mask => Attributes::of(KEY_ETHERTYPE, [0; 2]),
        };

        for [ethertype, tag] in key.tags.iter().rev().flatten() {
            fields = Attributes::of(KEY_ETHERTYPE, self.exact(ethertype.to_be_bytes()))
                .with(KEY_VLAN, self.exact(tag.to_be_bytes()))
                .with(KEY_ENCAP, fields);
        }

        let port = match key.ingress {
            IngressPort::Bridge => LOCAL_PORT,
            IngressPort::Sleeve => SLEEVE_PORT,
            IngressPort::Vxlan(outer) => {
                let mark = DECRYPTED_MARK * u32::from(outer.decrypted || self == Self::Mask);
                let tunnel = self.tunnel(outer.peers, outer.remote, outer.local, outer.ttl);
                fields = fields
                    .with(KEY_TUNNEL, tunnel)
                    .with(KEY_MARK, mark.to_ne_bytes());
                outer.port.into()
            }
        };

        let macs = key.macs.map(|[src, dst]| {
            [
                self.exact(src),
                if dst == GROUPS { dst } else { self.exact(dst) },
            ]
        });
        fields
            .with(KEY_IN_PORT, self.exact(port.to_ne_bytes()))
            .with(KEY_ETHERNET, macs.unwrap_or_default().as_flattened())
    }
}

/// Returns the identifier of a key's flow. It is a hash of the values and the mask, so a later
/// daemon computes the same identifier as long as it matches on the same fields.
pub(super) fn flow_id(key: &OvsFlowKey) -> FlowId {
    let both = MatchPart::Values
        .encode(key)
        .with(0, MatchPart::Mask.encode(key));
    let hash = ring::digest::digest(&ring::digest::SHA256, both.as_ref());
    std::array::from_fn(|index| hash.as_ref()[index])
}

/// Returns the actions for a decision. `heartbeats` is the netlink address of the daemon's socket
/// for heartbeats.
pub(super) fn actions(key: &OvsFlowKey, decision: &FlowDecision, heartbeats: u32) -> Attributes {
    if decision.to_daemon {
        let socket = Attributes::of(USERSPACE_SOCKET, heartbeats.to_ne_bytes());
        return Attributes::of(USERSPACE, socket);
    }

    let mut actions = match key.ingress {
        _ if decision.is_drop() => Attributes::default(),
        IngressPort::Sleeve if key.tags[0].is_some() => Attributes::of(POP_VLAN, []),
        // Clear the "decrypted" mark, so that it does not affect routing and firewall rules for the
        // inner packet.
        IngressPort::Vxlan(outer) if outer.decrypted => {
            let cleared = [0, DECRYPTED_MARK].map(u32::to_ne_bytes);
            Attributes::of(SET_MASKED, Attributes::of(KEY_MARK, cleared.as_flattened()))
        }
        _ => Attributes::default(),
    };

    if decision.to_bridge {
        actions = actions.with(OUTPUT, LOCAL_PORT.to_ne_bytes());
    }
    if !decision.tunnels.is_empty() {
        actions = actions.with(
            SET,
            Attributes::of(KEY_PRIORITY, VXLAN_PRIORITY.to_ne_bytes()),
        );
    }

    actions = decision.tunnels.iter().fold(actions, to_tunnel);
    // Output to sleeve comes last, because the VLAN tags that it pushes stay on the frame.
    decision.to_sleeve.into_iter().fold(actions, to_sleeve)
}

fn to_tunnel(actions: Attributes, tunnel: &TunnelOutput) -> Attributes {
    let outer = MatchPart::Values.tunnel(tunnel.peers, tunnel.local, tunnel.remote, tunnel.ttl);
    let Some(mtu) = tunnel.mtu else {
        return to_vxlan(actions, outer, tunnel);
    };

    // The kernel compares the segments of a GSO packet with this length (since Linux 5.8).
    let length = u16::try_from(mtu as usize + ETH_LEN).unwrap_or(u16::MAX);
    let check = Attributes::of(LENGTH, length.to_ne_bytes())
        .with(IF_LONGER, to_sleeve(Attributes::default(), tunnel.peers))
        .with(
            OTHERWISE,
            to_vxlan(Attributes::default(), outer.with(TUNNEL_DF, []), tunnel),
        );
    actions.with(CHECK_LENGTH, check)
}

/// Appends the actions that set the outer header and send the frame to the tunnel's VXLAN device.
fn to_vxlan(actions: Attributes, outer: Attributes, tunnel: &TunnelOutput) -> Attributes {
    actions
        .with(SET, Attributes::of(KEY_TUNNEL, outer))
        .with(OUTPUT, u32::from(tunnel.port).to_ne_bytes())
}

/// Appends the output to sleeve, with the tags of [`crate::sleeve::FrameSource::Ovs`].
fn to_sleeve(actions: Attributes, peers: ShortIdPair) -> Attributes {
    actions
        .with(PUSH_VLAN, (VLAN_TAG | peers.src).to_be_bytes())
        .with(PUSH_VLAN, (VLAN_TAG | peers.dst).to_be_bytes())
        .with(OUTPUT, SLEEVE_PORT.to_ne_bytes())
}
