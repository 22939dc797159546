//! Fragments: frames that carry parts of encrypted packets, so that these fit any path (wire.md
//! 14.3).
//!
//! States of a packet: *incomplete* from offset 0 on, until it is *complete* and returned, or
//! *discarded* because data arrived out of order or newer packets displaced it.
//!
//! Invariants: an incomplete packet has no gaps, there is at most one for each sender and ID, and
//! their number is bounded.

use std::collections::VecDeque;

use weave_types::name::PeerName;

use super::packet::ETH_LEN;

/// Maximum number of packets that one thread puts together at a time. A further one replaces the
/// oldest.
const MAX_INCOMPLETE: usize = 32;

/// Number of relays that a fragment may pass. Each host chooses its relays itself, so routes may
/// form a loop.
pub(crate) const HOP_LIMIT: u8 = 32;

/// What a fragmented packet contains. Relays cannot decrypt it, but need to know, because they must
/// not count probes as traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FragmentContent {
    Frames = 0,
    Probe = 1,
}

/// Header of a fragment. It takes the place of an Ethernet header, and has zeros where the source
/// address would be. No container may use that address, so none can forge a fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FragmentHeader {
    pub(crate) content: FragmentContent,
    /// Number of relays that the fragment may still pass.
    pub(crate) hop_limit: u8,
    /// Number that the sender has given the packet.
    pub(crate) id: u16,
    /// Position of the fragment in the packet, in bytes.
    pub(crate) offset: u16,
    /// Length of the packet, in bytes; not zero.
    pub(crate) total: u16,
}

impl FragmentHeader {
    /// Splits a frame into header and data; `None` if it is not a fragment.
    pub(crate) fn parse(frame: &[u8]) -> Option<(Self, &[u8])> {
        let (&[content, hop_limit, c, d, e, f, 0, 0, 0, 0, 0, 0, g, h], data) =
            frame.split_first_chunk::<ETH_LEN>()?
        else {
            return None;
        };

        let content = match content {
            0 => FragmentContent::Frames,
            1 => FragmentContent::Probe,
            _ => return None,
        };
        let fragment = Self {
            content,
            hop_limit,
            id: u16::from_be_bytes([c, d]),
            offset: u16::from_be_bytes([e, f]),
            total: u16::from_be_bytes([g, h]),
        };

        let end = usize::from(fragment.offset) + data.len();
        (end <= usize::from(fragment.total) && !data.is_empty()).then_some((fragment, data))
    }

    pub(crate) fn header(self) -> [u8; ETH_LEN] {
        let [c, d] = self.id.to_be_bytes();
        let [e, f] = self.offset.to_be_bytes();
        let [g, h] = self.total.to_be_bytes();
        [
            self.content as u8,
            self.hop_limit,
            c,
            d,
            e,
            f,
            0,
            0,
            0,
            0,
            0,
            0,
            g,
            h,
        ]
    }
}

/// Packets that one thread is reassembling. Their fragments must arrive in order.
#[derive(Default)]
pub(crate) struct Reassembler(VecDeque<(PacketId, Vec<u8>)>);

/// Identifies the packet to which a fragment belongs.
#[derive(PartialEq, Eq)]
struct PacketId {
    src: PeerName,
    content: FragmentContent,
    id: u16,
}

impl Reassembler {
    /// Adds a fragment from the peer `src`, and returns the packet if that is complete.
    pub(crate) fn add(
        &mut self,
        src: PeerName,
        fragment: FragmentHeader,
        data: &[u8],
    ) -> Option<Vec<u8>> {
        let id = PacketId {
            src,
            content: fragment.content,
            id: fragment.id,
        };
        let earlier = self
            .0
            .iter()
            .position(|(known, _)| *known == id)
            .and_then(|at| self.0.remove(at));
        let mut packet = earlier.map(|(.., packet)| packet).unwrap_or_default();

        // IDs are reused, so a first fragment discards what is left of an earlier packet with this
        // ID.
        if fragment.offset == 0 {
            packet.clear();
        }
        if packet.len() != usize::from(fragment.offset) {
            return None;
        }

        packet.extend_from_slice(data);
        if packet.len() == usize::from(fragment.total) {
            return Some(packet);
        }

        self.0.truncate(MAX_INCOMPLETE - 1);
        self.0.push_front((id, packet));
        None
    }
}
