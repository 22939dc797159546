//! Forwarding rules: the decision for a frame, from the tables and the known MAC addresses (wire.md
//! 6.9, 8.11). The rules are those of the BPF programs. No I/O.
//!
//! A key contains the fields that a flow matches. The rules map it to a decision, which lists the
//! outputs that get the frame (bridge, daemon, VXLAN tunnels, sleeve) and names the counter to
//! increase.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use weave_common::{FLOOD_SLEEVE, NextHop, host_ip, ip_addr};
use weave_netlink::Mac;
use weave_types::Now;

use crate::forwarding::ForwardingTables;
use crate::sleeve::{OVS_LEAF_TAG, SPANNING_TREE};

/// TTL of VXLAN packets that begin on this host (wire.md 8.1).
const TTL: u8 = 64;
/// Bits of a short ID.
pub(super) const SHORT_ID_MASK: u32 = 0xfff;
/// Wildcard destination that matches every address whose first byte has its two lowest bits set.
/// That covers broadcast and IPv6 multicast, but not the address of the spanning tree protocol.
pub(super) const GROUPS: Mac = [3, 0, 0, 0, 0, 0];

/// Outer headers of a received VXLAN packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OuterHeaders {
    /// UDP destination port.
    pub port: u16,
    /// Underlay address of the neighbour.
    pub remote: IpAddr,
    /// Underlay address of this host.
    pub local: IpAddr,
    /// Source and destination peer, as in the VNI.
    pub peers: ShortIdPair,
    /// TTL of the outer IP header.
    pub ttl: u8,
    /// Whether one of weave's IPsec states has decrypted the packet.
    pub decrypted: bool,
}

/// Short IDs of the destination and the source of a frame (wire.md 8.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShortIdPair {
    /// Short ID of the destination peer.
    pub dst: u32,
    /// Short ID of the source peer.
    pub src: u32,
}

/// Port at which a frame enters the datapath.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IngressPort {
    #[default]
    Bridge,
    /// TAP of sleeve. The first VLAN tag names the source peer.
    Sleeve,
    Vxlan(OuterHeaders),
}

/// Fields that a flow matches. The default is the smallest key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OvsFlowKey {
    /// Where the frame entered the datapath.
    pub ingress: IngressPort,
    /// Source and destination address; `None` for any.
    pub macs: Option<[Mac; 2]>,
    /// Type and control information of the first two VLAN tags. They are part of the key because
    /// Open vSwitch cannot match tagged and untagged frames with one flow.
    pub tags: [Option<[u16; 2]>; 2],
}

/// Copy of a frame for a neighbour on the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TunnelOutput {
    /// Short ID of the neighbour.
    pub via: u32,
    /// UDP destination port.
    pub port: u16,
    /// Underlay address of the neighbour.
    pub remote: IpAddr,
    /// Underlay address of this host.
    pub local: IpAddr,
    /// Source and destination peer, as in the VNI.
    pub peers: ShortIdPair,
    /// TTL of the outer IP header.
    pub ttl: u8,
    /// Maximum inner packet size in bytes; sleeve's threads fragment or refuse longer ones. `None`:
    /// the kernel fragments the outer packet.
    pub mtu: Option<u32>,
}

/// Treatment of the frames of a flow. Without any output they are dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FlowDecision {
    /// Name of the counter, one of [`weave_common::Counters::NAMES`].
    pub verdict: &'static str,
    /// Source address of accepted frames, and the short ID of its peer; `None` for this host.
    pub source: Option<(Mac, Option<u32>)>,
    /// Short ID of the neighbour from which accepted VXLAN has come.
    pub from: Option<u32>,
    /// Whether the local bridge gets the frame.
    pub to_bridge: bool,
    /// Whether the daemon gets the frame.
    pub to_daemon: bool,
    /// VXLAN tunnels that each get a copy.
    pub tunnels: Vec<TunnelOutput>,
    /// Short IDs for the copy that goes to sleeve, if any. For a flood, `dst` is this host's own
    /// ID.
    pub to_sleeve: Option<ShortIdPair>,
}

impl FlowDecision {
    fn new(verdict: &'static str) -> Self {
        Self {
            verdict,
            ..Self::default()
        }
    }

    pub(super) fn is_flood(&self) -> bool {
        self.verdict.starts_with("flood")
    }

    pub(super) fn is_drop(&self) -> bool {
        self.verdict.starts_with("drop_")
    }
}

/// Location of a MAC address.
#[derive(Debug, Clone, Copy)]
pub(super) struct LearntLocation {
    /// Short ID of the peer; `None` for this host.
    pub peer: Option<u32>,
    /// Time at which the address was last seen as a source.
    pub last_seen: Now,
}

/// Everything on which decisions depend.
#[derive(Debug, Default)]
pub(super) struct ForwardingRules {
    /// Short ID of this host.
    pub own_id: u32,
    /// Forwarding tables in force.
    pub tables: ForwardingTables,
    /// Locations of the learnt MAC addresses.
    pub macs: HashMap<Mac, LearntLocation>,
    /// Addresses of this host's containers.
    pub interfaces: BTreeSet<Mac>,
}

/// Returns `reason` as an error if `condition` is true.
fn refuse_if(condition: bool, reason: &'static str) -> Result<(), &'static str> {
    if condition { Err(reason) } else { Ok(()) }
}

/// Returns the addresses of a frame whose source address is valid.
fn valid_macs(key: &OvsFlowKey) -> Result<[Mac; 2], &'static str> {
    key.macs
        .filter(|[src, _]| src[0] & 1 == 0 && *src != [0; 6])
        .ok_or("drop_bad_source_mac")
}

fn tunnel(hop: &NextHop, peers: ShortIdPair, ttl: u8, mtu: Option<u32>) -> TunnelOutput {
    TunnelOutput {
        via: hop.via,
        port: hop.port,
        remote: ip_addr(hop.remote_ip),
        local: ip_addr(hop.local_ip),
        peers,
        ttl,
        mtu,
    }
}

/// Returns the decision that sends frames to a next hop. `verdicts` names the counter to use if the
/// hop is VXLAN, and the one to use if it is sleeve.
fn unicast(
    hop: &NextHop,
    peers: ShortIdPair,
    ttl: u8,
    verdicts: [&'static str; 2],
) -> FlowDecision {
    match hop.flags & NextHop::SLEEVE {
        0 => FlowDecision {
            tunnels: vec![tunnel(hop, peers, ttl, Some(hop.mtu))],
            ..FlowDecision::new(verdicts[0])
        },
        _ => FlowDecision {
            to_sleeve: Some(peers),
            ..FlowDecision::new(verdicts[1])
        },
    }
}

impl ForwardingRules {
    /// Generalises a frame's key to the key of its flow. This lets one flow relay all frames
    /// between two peers, and one flow flood all ARP requests and neighbour solicitations of a
    /// container.
    pub(super) fn widen(&self, key: OvsFlowKey) -> OvsFlowKey {
        let macs = match (key.ingress, key.macs) {
            (IngressPort::Vxlan(outer), _) if outer.peers.dst != self.own_id => None,
            (_, Some([src, dst])) if dst[0] & GROUPS[0] == GROUPS[0] => Some([src, GROUPS]),
            (_, macs) => macs,
        };
        OvsFlowKey { macs, ..key }
    }

    pub(super) fn decide(&self, key: &OvsFlowKey) -> FlowDecision {
        let decision = match (key.ingress, key.tags[0]) {
            (IngressPort::Bridge, _) => self.decide_from_bridge(key),
            (IngressPort::Vxlan(outer), _) => self.decide_from_vxlan(key, &outer),
            (IngressPort::Sleeve, Some([_, tag])) => {
                let ttl = if tag & OVS_LEAF_TAG == 0 { TTL } else { 0 };
                self.deliver(key, u32::from(tag) & SHORT_ID_MASK, ttl, "from_sleeve")
            }
            // An untagged frame comes from a peer without a short ID. Its MAC address cannot be
            // learnt, so replies to it are flooded.
            (IngressPort::Sleeve, None) => Ok(FlowDecision {
                to_bridge: true,
                ..FlowDecision::new("bridge_in")
            }),
        };

        decision.unwrap_or_else(FlowDecision::new)
    }

    /// Returns the location of an address: `None` if unknown, `Some(None)` on this host, else the
    /// short ID of its peer.
    pub(super) fn locate(&self, mac: Mac) -> Option<Option<u32>> {
        if self.interfaces.contains(&mac) {
            Some(None)
        } else {
            self.macs.get(&mac).map(|location| location.peer)
        }
    }

    fn usable_next_hop(&self, peer: u32) -> Option<&NextHop> {
        self.tables
            .peers
            .get(&peer)
            .filter(|hop| hop.flags & NextHop::USABLE != 0)
    }

    fn decide_from_bridge(&self, key: &OvsFlowKey) -> Result<FlowDecision, &'static str> {
        let [src_mac, dst_mac] = valid_macs(key)?;
        let src = self.own_id;
        refuse_if(dst_mac == SPANNING_TREE, "drop_spanning_tree")?;

        let decision = match self.locate(dst_mac) {
            None => self.flood(src, TTL, "flood"),
            Some(None) => FlowDecision::new("drop_local_destination"),
            Some(Some(dst)) => match self.usable_next_hop(dst) {
                Some(hop) => unicast(
                    hop,
                    ShortIdPair { dst, src },
                    TTL,
                    ["bridge_out", "to_sleeve"],
                ),
                None => FlowDecision::new("drop_no_route"),
            },
        };

        Ok(FlowDecision {
            source: Some((src_mac, None)),
            ..decision
        })
    }

    fn decide_from_vxlan(
        &self,
        key: &OvsFlowKey,
        outer: &OuterHeaders,
    ) -> Result<FlowDecision, &'static str> {
        let sender = self.tables.senders.get(&host_ip(outer.remote));
        let needs_encryption = sender.is_some_and(|sender| sender.mark != 0);
        refuse_if(needs_encryption && !outer.decrypted, "drop_unencrypted")?;

        let from = sender.map(|sender| sender.short_id);
        if key.macs == Some([[0; 6]; 2]) {
            // A frame with zero MAC addresses is a heartbeat. Its sender may be unknown, as the
            // address of a peer may change (wire.md 8.3).
            return Ok(FlowDecision {
                from,
                to_daemon: true,
                ..FlowDecision::new("heartbeat")
            });
        }

        let neighbour = from.ok_or("drop_unknown_sender")?;
        let ShortIdPair { dst, src } = outer.peers;
        refuse_if(src == self.own_id, "drop_own_source")?;

        // Three rules prevent loops: the TTL, the spanning tree, and never sending a frame back to
        // its sender (wire.md 12.13).
        let ttl = outer.ttl.saturating_sub(1);
        let decision = if dst == self.own_id {
            let tree = self.tables.floods.get(&src);
            let on_tree = tree.is_some_and(|tree| tree.from == neighbour);
            self.deliver(key, src, if on_tree { ttl } else { 0 }, "bridge_in")?
        } else {
            let hop = self.usable_next_hop(dst).ok_or("drop_no_route")?;
            let leads_back = match hop.flags & NextHop::SLEEVE {
                0 => hop.flags & NextHop::SHARED == 0 && ip_addr(hop.remote_ip) == outer.remote,
                _ => hop.via == neighbour,
            };
            refuse_if(leads_back, "drop_returning")?;
            refuse_if(ttl == 0, "drop_ttl")?;
            unicast(hop, outer.peers, ttl, ["relay", "relay_sleeve"])
        };

        Ok(FlowDecision { from, ..decision })
    }

    /// Delivers frames from peer `src` to this host's bridge. Flooded frames are also passed on to
    /// other peers with `ttl`, unless that is 0.
    fn deliver(
        &self,
        key: &OvsFlowKey,
        src: u32,
        ttl: u8,
        verdict: &'static str,
    ) -> Result<FlowDecision, &'static str> {
        let [src_mac, dst_mac] = valid_macs(key)?;
        refuse_if(!self.tables.peers.contains_key(&src), "drop_unknown_source")?;
        refuse_if(self.interfaces.contains(&src_mac), "drop_spoofed_mac")?;

        let decision = match self.locate(dst_mac) {
            Some(None) => FlowDecision::new(verdict),
            _ => self.flood(src, ttl, "flood_relay"),
        };

        Ok(FlowDecision {
            source: Some((src_mac, Some(src))),
            to_bridge: true,
            ..decision
        })
    }

    /// Copies frames to the next hops in the spanning tree of `src`.
    fn flood(&self, src: u32, ttl: u8, verdict: &'static str) -> FlowDecision {
        let mut decision = FlowDecision::new(verdict);
        if ttl == 0 {
            return decision;
        }

        // In a cluster with host keys, also give the frame to sleeve, which sends ARP and neighbour
        // discovery directly to hosts that are not neighbours (wire.md 13.11).
        if self.tables.shares_tree && src == self.own_id {
            decision.to_sleeve = Some(ShortIdPair { dst: src, src });
        }

        let tree = self.tables.floods.get(&src).into_iter();
        for neighbour in tree.flat_map(|tree| tree.hops.iter().take(tree.count as usize)) {
            let dst = u32::from(*neighbour);
            if *neighbour == FLOOD_SLEEVE {
                decision.to_sleeve = Some(ShortIdPair {
                    dst: self.own_id,
                    src,
                });
            } else if let Some(hop) = self.usable_next_hop(dst)
                && hop.flags & NextHop::SLEEVE == 0
            {
                let mtu = (hop.flags & NextHop::MTU_LIMITED != 0).then_some(hop.mtu);
                decision
                    .tunnels
                    .push(tunnel(hop, ShortIdPair { dst, src }, ttl, mtu));
            }
        }

        decision
    }
}
