//! Suppression of flooding for ARP (RFC 826) and IPv6 neighbour discovery (RFC 4861): learns which
//! MAC address owns each IP address, and decides whether a request is answered on this host, sent
//! to the owner alone, or flooded.
//!
//! Normally a request would be flooded to all hosts. If the owner is known, this host answers
//! instead (`answer.rs`). The requester's kernel trusts that answer only briefly, and soon verifies
//! it with the owner. If the address has moved without this host noticing, the next request goes
//! only to the old owner and gets no answer. The retry a second later is then flooded.
//!
//! Probes for duplicate address detection (RFC 5227, RFC 4862) and announcements are always
//! flooded.

use core::mem::offset_of;

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::{IpProto, Ipv6Hdr};
use weave_common::{AddressOwnerEntry, Ipv6, MacEntry, ipv4_mapped};

use crate::maps::{OWNERS, count, mac, usable_next_hop};
use crate::networks;
use crate::packet::{ETH_LEN, ETH_P_ARP, ETH_P_IPV6, has_vlan_tag, is_group, read, store};
use crate::spoof_ipv6::{NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION};

/// No address.
const NONE: Ipv6 = [0; 2];

/// Returns whether the frame is ARP or neighbour discovery. `outer` is the length of the headers
/// around the frame.
#[inline(always)]
pub fn is_message(ctx: &TcContext, eth: &EthHdr, outer: usize) -> bool {
    /// Next header and hop limit of neighbour discovery. A packet that has crossed a router has a
    /// lower hop limit.
    const DISCOVERY: [u8; 2] = [IpProto::Ipv6Icmp as u8, 255];
    if eth.ether_type != ETH_P_IPV6 {
        return eth.ether_type == ETH_P_ARP;
    }

    let start = outer + ETH_LEN + offset_of!(Ipv6Hdr, next_hdr);
    read(ctx, start) == Some(DISCOVERY)
}

/// Relevant contents of an ARP or neighbour discovery message.
struct Message {
    /// Address that belongs to the sender, or [`NONE`].
    sender: Ipv6,
    /// Address whose owner must answer, or [`NONE`] if the message is for everybody.
    wanted: Ipv6,
}

impl Message {
    /// Reads the message in a frame for which [`is_message`] is true.
    #[inline(always)]
    fn read(ctx: &TcContext, eth: &EthHdr) -> Option<Self> {
        // Ignore tagged frames, because the same IP address may have a different owner in each
        // VLAN.
        if has_vlan_tag(ctx) {
            return None;
        }

        if eth.ether_type == ETH_P_ARP {
            Self::arp(ctx)
        } else {
            Self::discovery(ctx)
        }
    }

    #[inline(always)]
    fn arp(ctx: &TcContext) -> Option<Self> {
        const REQUEST: [u8; 2] = [0, 1];
        let arp: ArpHdr = ctx.load(ETH_LEN).ok()?;
        // Probes (without a sender address) and announcements (for the sender's own address) must
        // reach everybody, so they don't count as requests.
        let is_request = arp.oper == REQUEST && arp.spa != [0; 4] && arp.spa != arp.tpa;

        Some(Self {
            sender: if arp.spa == [0; 4] {
                NONE
            } else {
                ipv4_mapped(arp.spa)
            },
            wanted: if is_request {
                ipv4_mapped(arp.tpa)
            } else {
                NONE
            },
        })
    }

    #[inline(always)]
    fn discovery(ctx: &TcContext) -> Option<Self> {
        let source: Ipv6 = ctx.load(ETH_LEN + offset_of!(Ipv6Hdr, src_addr)).ok()?;
        let kind: u8 = ctx.load(ETH_LEN + Ipv6Hdr::LEN).ok()?;
        let target: Ipv6 = ctx.load(ETH_LEN + Ipv6Hdr::LEN + Icmpv6Hdr::LEN).ok()?;

        match kind {
            NEIGHBOUR_SOLICITATION => Some(Self {
                sender: source,
                wanted: if source == NONE { NONE } else { target },
            }),
            NEIGHBOUR_ADVERTISEMENT => Some(Self {
                sender: target,
                wanted: NONE,
            }),
            _ => None,
        }
    }

    /// Records that the sender's IP address belongs to `mac`, and that this owner has just been
    /// heard from. An address outside the frame's network is ignored.
    #[inline(always)]
    fn learn(&self, ctx: &TcContext, mac: [u8; 6]) {
        if self.sender == NONE || !networks::includes(ctx, self.sender) {
            return;
        }

        if let Some(owner) = OWNERS.get_ptr_mut(&self.sender) {
            // SAFETY: an element of a hash map stays valid while the program runs. If two CPUs
            // write at once, either result is correct, since both come from real messages.
            unsafe {
                if (*owner).mac == mac {
                    (*owner).asked_ns = 0;
                    (*owner).is_used = 0;
                    return;
                }
            }
        }

        let owner = AddressOwnerEntry {
            asked_ns: 0,
            mac,
            is_used: 0,
        };
        // A full map removes its oldest entry.
        let _ = OWNERS.insert(&self.sender, &owner, 0);
    }
}

/// Learns the owner of an address from a message of another peer.
#[inline(never)]
pub fn learn_owner(ctx: &TcContext, eth: &EthHdr) {
    if let Some(message) = Message::read(ctx, eth) {
        message.learn(ctx, eth.src_addr);
    }
}

/// Handles an ARP or neighbour discovery message sent on this host, and learns its sender's
/// address.
///
/// If it requests an address with a known owner, the owner's MAC address becomes the destination,
/// both in the frame and in `eth`. Returns true if this host should answer on the owner's behalf.
/// That requires `may_answer`, and happens only once after each message from the owner; the next
/// request goes to the owner itself.
#[inline(never)]
pub fn handle_local_message(ctx: &TcContext, eth: &mut EthHdr, may_answer: bool) -> bool {
    let Some(message) = Message::read(ctx, eth) else {
        return false;
    };
    message.learn(ctx, eth.src_addr);

    if message.wanted == NONE || !is_group(eth.dst_addr) || !networks::includes(ctx, message.wanted)
    {
        return false;
    }
    let Some(owner) = OWNERS.get_ptr_mut(&message.wanted) else {
        return false;
    };

    // SAFETY: an element of a hash map stays valid while the program runs.
    let AddressOwnerEntry {
        asked_ns,
        mac,
        is_used,
    } = unsafe { *owner };
    // SAFETY: the verifier checks the arguments of this BPF helper.
    let now = unsafe { bpf_ktime_get_ns() };
    let is_silent = asked_ns != 0 && now - asked_ns < AddressOwnerEntry::RETRY_WINDOW_NS;
    if is_silent || mac == eth.src_addr || !is_reachable(mac) || !store(ctx, &mac) {
        return false;
    }

    eth.dst_addr = mac;
    if may_answer && is_used == 0 {
        // SAFETY: an element of a hash map stays valid while the program runs.
        unsafe { (*owner).is_used = 1 };
        return true;
    }

    // SAFETY: an element of a hash map stays valid while the program runs.
    unsafe { (*owner).asked_ns = now };
    if eth.ether_type == ETH_P_ARP {
        count!(arp_to_owner);
    } else {
        count!(ns_to_owner);
    }

    false
}

/// Returns whether the MAC address is known to be on this host, or at a reachable peer.
#[inline(always)]
fn is_reachable(address: [u8; 6]) -> bool {
    mac(address).is_some_and(|known| {
        known.flags & MacEntry::LOCAL != 0 || usable_next_hop(u32::from(known.peer)).is_some()
    })
}
