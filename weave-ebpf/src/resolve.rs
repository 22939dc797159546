//! Suppression of flooding for ARP (RFC 826) and IPv6 neighbour discovery (RFC 4861): learns which
//! MAC address owns each IP address, and decides whether a request is answered on this host, sent
//! to the owner alone, or flooded.
//!
//! A request for the owner of an address would be flooded to all hosts. If the owner is known, this
//! host answers (`answer.rs`). The asking kernel does not trust the answer for long: while it sends
//! packets to the owner, it soon asks the owner itself. If the address has moved, and this host has
//! missed that, the next request goes to the owner alone; nobody answers it, and the one after it,
//! a second later, is flooded.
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
    /// Next header and hop limit. Packets that a router has forwarded have a lower limit.
    const DISCOVERY: [u8; 2] = [IpProto::Ipv6Icmp as u8, 255];
    if eth.ether_type != ETH_P_IPV6 {
        return eth.ether_type == ETH_P_ARP;
    }

    let start = outer + ETH_LEN + offset_of!(Ipv6Hdr, next_hdr);
    read(ctx, start) == Some(DISCOVERY)
}

/// Contents of a message.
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
        // The same IP address may have a different owner in each VLAN.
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
        // A sender without an address asks whether the address is in use; one that asks for its own
        // announces it.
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

    /// Learns that the sender's address belongs to the interface `mac`, which need not be asked
    /// again. A message cannot speak for an address of another network.
    #[inline(always)]
    fn learn(&self, ctx: &TcContext, mac: [u8; 6]) {
        if self.sender == NONE || !networks::includes(ctx, self.sender) {
            return;
        }

        if let Some(owner) = OWNERS.get_ptr_mut(self.sender) {
            // SAFETY: an element of a hash map stays valid while the program runs. If two CPUs
            // write at once, one of two true messages counts.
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
        let _ = OWNERS.insert(self.sender, owner, 0);
    }
}

/// Learns the owner of an address from a message of another peer.
#[inline(never)]
pub fn learn_owner(ctx: &TcContext, eth: &EthHdr) {
    if let Some(message) = Message::read(ctx, eth) {
        message.learn(ctx, eth.src_addr);
    }
}

/// Learns the owner of an address from a message that begins on this host. If it asks for an
/// address whose owner is known, the owner's MAC address becomes the destination, in the frame and
/// in `eth`. Returns true if this host should answer for the owner. That requires `may_answer`, and
/// happens only once after each message from the owner; the next request goes to the owner itself.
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
    let Some(owner) = OWNERS.get_ptr_mut(message.wanted) else {
        return false;
    };

    // SAFETY: as in `Message::learn`.
    let AddressOwnerEntry {
        asked_ns,
        mac,
        is_used,
    } = unsafe { *owner };
    // SAFETY: plain helper call.
    let now = unsafe { bpf_ktime_get_ns() };
    let is_silent = asked_ns != 0 && now - asked_ns < AddressOwnerEntry::RETRY_WINDOW_NS;
    if is_silent || mac == eth.src_addr || !is_reachable(mac) || !store(ctx, &mac) {
        return false;
    }

    eth.dst_addr = mac;
    if may_answer && is_used == 0 {
        // SAFETY: as in `Message::learn`.
        unsafe { (*owner).is_used = 1 };
        return true;
    }

    // SAFETY: as in `Message::learn`.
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
