//! Learns at which port or peer each MAC address is (wire.md 6.9). When an address moves, its new
//! location takes effect immediately (wire.md 12.8).

use aya_ebpf::programs::TcContext;
use weave_common::allowed::MacAuthority;
use weave_common::{Config, MacEntry, MacKey};

use crate::maps::{LIMITED, MACS, count, mac, peer, source};
use crate::packet::is_group;
use crate::{flow_cache, networks};

/// Returns whether `address` is a valid source of a frame from a container or a peer. A refusal is
/// counted.
#[inline(always)]
pub fn is_valid_source(ctx: &TcContext, address: [u8; 6]) -> bool {
    let valid = !is_group(address) && address != [0; 6] && !networks::is_gateway_mac(address);
    if !valid {
        count!(ctx, drop_bad_source_mac);
    }
    valid
}

/// Learns that `address` is behind the local port `ifindex`, or behind the bridge (0). Returns
/// whether the port has a bandwidth limit.
#[inline(always)]
pub fn local(config: &Config, address: [u8; 6], ifindex: u32) -> bool {
    let mut port = ifindex;
    match mac(address) {
        Some(known)
            if known.flags & MacEntry::LOCAL != 0 && (known.ifindex == ifindex || ifindex == 0) =>
        {
            if !is_stale(config, known) {
                return known.flags & MacEntry::LIMITED != 0;
            }
            // Frames from ports also pass through the bridge, where `ifindex` is 0. Keep the known
            // port when refreshing the entry.
            port = known.ifindex;
        }
        Some(_) => count!(moved),
        None => count!(learnt),
    }

    let is_limited = LIMITED.get_ptr(&port).is_some();
    let entry = MacEntry {
        ifindex: port,
        peer: 0,
        flags: MacEntry::local_flags(is_limited),
        last_seen_s: 0,
    };
    write(config, address, entry);

    is_limited
}

/// Learns that `address` is at peer `src`. Returns `false` and counts a drop if the address is
/// invalid, if there is no such peer, or if the address belongs to a container on this host.
/// `authority` decides whether the frame may take over an address that is known at another
/// location.
#[inline(always)]
pub fn remote(
    ctx: &TcContext,
    config: &Config,
    address: [u8; 6],
    src: u32,
    authority: MacAuthority,
) -> bool {
    if !is_valid_source(ctx, address) {
        return false;
    }

    let mut flags = if authority == MacAuthority::Granted {
        MacEntry::GRANTED
    } else {
        0
    };
    let known = mac(address);
    if let Some(known) = known
        && known.flags & MacEntry::LOCAL == 0
        && u32::from(known.peer) == src
    {
        // There is no need to check that the peer exists. It did when the address was learnt, and
        // deleting a peer deletes its addresses.
        flags |= known.flags;
        if flags == known.flags && !is_stale(config, known) {
            return true;
        }
    } else if peer(src).is_none() {
        count!(ctx, drop_unknown_source);
        return false;
    } else if stays_local(config, known, address, authority) {
        count!(ctx, drop_spoofed_mac);
        return false;
    } else if let Some(known) = known {
        if !authority.takes_remote(known.flags & MacEntry::GRANTED != 0) {
            return true;
        }
        count!(moved);
    } else {
        count!(learnt);
    }

    write(
        config,
        address,
        MacEntry {
            ifindex: 0,
            peer: src as u16,
            flags,
            last_seen_s: 0,
        },
    );
    true
}

/// Returns whether `address` belongs to this host, so that a peer must not take it over. The
/// address is certain to belong to a local container only if that container's port has source
/// validation.
#[inline(always)]
fn stays_local(
    config: &Config,
    known: Option<&MacEntry>,
    address: [u8; 6],
    authority: MacAuthority,
) -> bool {
    if authority != MacAuthority::Unchecked && address == config.bridge_mac {
        return true;
    }

    let Some(known) = known.filter(|known| known.flags & MacEntry::LOCAL != 0) else {
        return false;
    };
    !authority.takes_local() || source(known.ifindex).is_some_and(|source| source.mac == address)
}

/// Returns whether the address's last-seen time must be refreshed.
#[inline(always)]
pub fn is_stale(config: &Config, entry: &MacEntry) -> bool {
    config.clock_s.wrapping_sub(entry.last_seen_s) > MacEntry::REFRESH_S
}

#[inline(never)]
fn write(config: &Config, address: [u8; 6], entry: MacEntry) {
    let entry = MacEntry {
        last_seen_s: config.clock_s,
        ..entry
    };
    if MACS.insert(&MacKey::new(address), &entry, 0).is_err() {
        count!(macs_full);
    } else {
        flow_cache::invalidate();
    }
}
