//! Fragmentation of containers' packets, for paths on which the underlay's fragments do not arrive
//! (wire.md 6.8).
//!
//! `kind` classifies a frame, and `split` divides its IPv4 or IPv6 packet into IP fragments that
//! each fit the path. The receiving container reassembles them.

use super::checksum;
use super::packet::ETH_LEN;

/// "Don't fragment" bit in the flags and offset field.
const DF: u16 = 0x4000;
/// "More fragments" bit in the flags and offset field.
const MF: u16 = 0x2000;
/// Mask of the fragment offset in the flags and offset field, in units of 8 bytes.
const OFFSET: u16 = 0x1fff;

/// Type of a frame, as far as it matters for fragmentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IpKind {
    /// EtherType 0x0800 and a valid IPv4 header.
    Ipv4 {
        /// The packet must not be fragmented.
        df: bool,
    },
    /// EtherType 0x86dd.
    Ipv6,
    /// Other frames, including frames with a VLAN tag.
    Other,
}

/// Parts of an IPv4 packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ipv4Parts<'a> {
    /// Header with options.
    pub(crate) header: &'a [u8],
    /// Payload, without the padding of the frame.
    pub(crate) payload: &'a [u8],
    /// Flags and offset field.
    pub(crate) fragment: u16,
}

/// Parses the IPv4 packet in a frame. Returns `None` if the frame has no IPv4 packet or is
/// truncated.
pub(super) fn parse(frame: &[u8]) -> Option<Ipv4Parts<'_>> {
    let (header, length) = header(frame)?;
    let packet = frame.get(ETH_LEN..ETH_LEN + length)?;
    let fragment = u16::from_be_bytes([*header.get(6)?, *header.get(7)?]);
    let payload = packet.get(header.len()..)?;

    Some(Ipv4Parts {
        header,
        payload,
        fragment,
    })
}

/// Returns the IPv4 header and the packet's length in bytes.
fn header(frame: &[u8]) -> Option<(&[u8], usize)> {
    let packet = frame.get(ETH_LEN..)?;
    if frame[12..14] != [8, 0] {
        return None;
    }

    let [first, _, high, low, ..] = *packet.first_chunk::<20>()?;
    let length = match usize::from(u16::from_be_bytes([high, low])) {
        // The kernel writes 0 if the length does not fit into the 16-bit field.
        0 => packet.len(),
        length => length,
    };

    let header = usize::from(first & 15) * 4;
    ((20..=length).contains(&header) && header <= packet.len()).then(|| (&packet[..header], length))
}

/// Returns the type of a frame.
#[must_use]
pub(crate) fn kind(frame: &[u8]) -> IpKind {
    match (header(frame), frame.get(12..14)) {
        (Some((header, _)), _) => IpKind::Ipv4 {
            df: header[6] & (DF >> 8) as u8 != 0,
        },
        (None, Some([0x86, 0xdd])) => IpKind::Ipv6,
        _ => IpKind::Other,
    }
}

/// Fragments the IP packet in a frame, even if it forbids that. Passes each fragment to `emit` as
/// an Ethernet frame with an IP packet of at most `mtu` bytes, built in `scratch`. Returns the
/// number of fragments, or 0 if the frame cannot be fragmented.
pub(crate) fn split(
    frame: &[u8],
    mtu: u16,
    scratch: &mut Vec<u8>,
    emit: impl FnMut(&[u8]),
) -> usize {
    match kind(frame) {
        IpKind::Ipv6 => ipv6(frame, mtu, scratch, emit).unwrap_or(0),
        _ => ipv4(frame, mtu, scratch, emit),
    }
}

/// Fragments an IPv6 packet as its sender would (RFC 8200 section 4.5). A packet that is already a
/// fragment is split into smaller fragments.
fn ipv6(
    frame: &[u8],
    mtu: u16,
    scratch: &mut Vec<u8>,
    mut emit: impl FnMut(&[u8]),
) -> Option<usize> {
    /// Offset of the first extension header in a frame.
    const EXTENSIONS: usize = ETH_LEN + 40;
    const FRAGMENT_HEADER: u8 = 44;

    let length = u16::from_be_bytes(*frame.get(ETH_LEN + 4..)?.first_chunk()?);
    let frame = frame.get(..EXTENSIONS + usize::from(length))?;

    // Skip the options and routing headers, which every fragment has to repeat. `next` is the
    // offset of the "next header" field that describes what follows them.
    let mut next = ETH_LEN + 6;
    let mut end = EXTENSIONS;
    while matches!(frame.get(next)?, 0 | 43 | 60) {
        next = end;
        end += 8 * (1 + usize::from(*frame.get(end + 1)?));
    }

    let (head, rest) = frame.split_at_checked(end)?;
    let [a, b, c, d] = rand::random();
    let (mut header, payload) = match head[next] {
        FRAGMENT_HEADER => rest
            .split_first_chunk()
            .map(|(header, rest)| (*header, rest))?,
        protocol => ([protocol, 0, 0, 0, a, b, c, d], rest),
    };

    // The offset in bytes, with "more fragments" in the lowest bit.
    let start = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let segment = (usize::from(mtu) + ETH_LEN).checked_sub(end + header.len())? & !7;
    if segment == 0 || start + payload.len() > usize::from(u16::MAX) {
        return None;
    }

    let fragments = payload.len().div_ceil(segment);
    for (index, fragment) in payload.chunks(segment).enumerate() {
        let offset = (start + index * segment) | usize::from(index + 1 < fragments);
        header[2..4].copy_from_slice(&(offset as u16).to_be_bytes());

        scratch.clear();
        for part in [head, &header, fragment] {
            scratch.extend_from_slice(part);
        }

        let length = (scratch.len() - EXTENSIONS) as u16;
        scratch[ETH_LEN + 4..ETH_LEN + 6].copy_from_slice(&length.to_be_bytes());
        scratch[next] = FRAGMENT_HEADER;
        emit(scratch);
    }

    Some(fragments)
}

fn ipv4(frame: &[u8], mtu: u16, scratch: &mut Vec<u8>, mut emit: impl FnMut(&[u8])) -> usize {
    let Some(packet) = parse(frame) else {
        return 0;
    };

    // An unfragmented packet with DF need not have a unique ID (RFC 6864), but its fragments do, so
    // give them a random one.
    let id = (packet.fragment == DF).then(rand::random::<[u8; 2]>);

    let head = packet.header.len();
    let start = packet.fragment & OFFSET;
    let segment = usize::from(mtu).saturating_sub(head) & !7;
    // The offset of the last fragment must also fit into 13 bits.
    if segment == 0 || usize::from(start) * 8 + packet.payload.len() > usize::from(u16::MAX) {
        return 0;
    }

    let fragments = packet.payload.len().div_ceil(segment).max(1);
    for index in 0..fragments {
        let from = index * segment;
        let to = packet.payload.len().min(from + segment);
        let more = if index + 1 < fragments { MF } else { 0 };
        let fragment = (packet.fragment & !DF | more) + (from / 8) as u16;

        scratch.clear();
        scratch.extend_from_slice(&frame[..ETH_LEN + head]);
        scratch.extend_from_slice(&packet.payload[from..to]);

        let ip = &mut scratch[ETH_LEN..ETH_LEN + head];
        ip[2..4].copy_from_slice(&((head + to - from) as u16).to_be_bytes());
        if let Some(id) = id {
            ip[4..6].copy_from_slice(&id);
        }
        ip[6..8].copy_from_slice(&fragment.to_be_bytes());
        ip[10..12].fill(0);
        let sum = checksum(&[ip]);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());

        emit(scratch);
    }

    fragments
}

/// Returns the Internet checksum (RFC 1071) of several parts. All except the last must have an even
/// length.
pub(super) fn checksum(parts: &[&[u8]]) -> u16 {
    u16::from_be(!checksum::fold(
        parts.iter().map(|part| checksum::sum(part)).sum(),
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Returns a frame with an IPv4 packet: `options` bytes of options, `payload`, and `padding`
    /// bytes at the end.
    pub(in super::super) fn frame(
        options: usize,
        fragment: u16,
        payload: &[u8],
        padding: usize,
    ) -> Vec<u8> {
        let head = 20 + options;
        let mut frame = vec![2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0];
        frame.extend_from_slice(&[0x40 | (head / 4) as u8, 0x12]);
        frame.extend_from_slice(&((head + payload.len()) as u16).to_be_bytes());
        frame.extend_from_slice(&[0xab, 0xcd]);
        frame.extend_from_slice(&fragment.to_be_bytes());
        frame.extend_from_slice(&[64, 17, 0, 0, 10, 32, 0, 1, 10, 32, 0, 2]);
        frame.extend(std::iter::repeat_n(1, options));

        let sum = checksum(&[&frame[14..]]);
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
        frame.extend_from_slice(payload);
        frame.extend(std::iter::repeat_n(0xee, padding));
        frame
    }

    fn fragments(frame: &[u8], mtu: u16) -> Vec<Vec<u8>> {
        let mut scratch = vec![9; 3];
        let mut fragments = Vec::new();
        let count = split(frame, mtu, &mut scratch, |fragment| {
            fragments.push(fragment.to_vec())
        });

        assert_eq!(count, fragments.len());
        fragments
    }

    /// Fragments of a packet by offset in bytes, each with its "more fragments" bit.
    pub(in super::super) type Parts = BTreeMap<usize, (Vec<u8>, bool)>;

    /// Reassembles fragments. Returns `None` while some are missing.
    pub(in super::super) fn assemble(parts: &Parts) -> Option<Vec<u8>> {
        let mut whole = Vec::new();
        let mut more = true;
        for (offset, (part, more_follow)) in parts {
            if *offset != whole.len() {
                return None;
            }
            whole.extend_from_slice(part);
            more = *more_follow;
        }
        (!more).then_some(whole)
    }

    #[test]
    fn frames_are_classified() {
        assert_eq!(
            kind(&frame(0, 0x4000, &[0; 8], 0)),
            IpKind::Ipv4 { df: true }
        );
        assert_eq!(kind(&frame(4, 0, &[0; 8], 0)), IpKind::Ipv4 { df: false });

        let altered = |at: usize, value| {
            let mut frame = frame(0, 0, &[0; 8], 0);
            frame[at] = value;
            kind(&frame)
        };

        assert_eq!(altered(14, 0x44), IpKind::Other, "header of 16 bytes");
        assert_eq!(
            altered(14, 0x48),
            IpKind::Other,
            "header longer than the packet"
        );
        assert_eq!(
            altered(17, 0),
            IpKind::Ipv4 { df: false },
            "length 0: the frame's"
        );
        assert_eq!(altered(13, 6), IpKind::Other);
        assert_eq!(kind(&frame(0, 0, &[], 0)[..33]), IpKind::Other);
        assert_eq!(kind(&[&[0; 12][..], &[0x86, 0xdd]].concat()), IpKind::Ipv6);
        assert_eq!(kind(&[0; 13]), IpKind::Other);
    }

    #[test]
    fn frames_that_cannot_be_fragmented() {
        let payload = [7; 2000];
        assert_eq!(
            fragments(&frame(0, 0, &payload, 0), 27).len(),
            0,
            "no room for 8 bytes"
        );
        assert_eq!(
            fragments(&frame(0, OFFSET, &payload, 0), 1400).len(),
            0,
            "offset too far"
        );
        assert_eq!(
            fragments(&frame(0, 0, &payload, 0)[..1000], 600).len(),
            0,
            "cut off"
        );
    }

    #[test]
    fn ipv6_packets_and_their_fragments_are_divided_behind_their_options() {
        let payload: Vec<u8> = (0..1232u32).map(|n| n as u8).collect();
        let mut whole = [
            &[2; 12][..],
            &[0x86, 0xdd, 0x60, 0, 0, 0, 4, 0xd8, 0, 64],
            &[1; 32],
        ]
        .concat();
        whole.extend([17, 0, 1, 4, 0, 0, 0, 0].iter().chain(&payload));

        let first = fragments(&whole, 1000);
        let mut parts = Parts::new();
        for fragment in first.iter().flat_map(|fragment| fragments(fragment, 600)) {
            let number =
                |at: usize| usize::from(u16::from_be_bytes([fragment[at], fragment[at + 1]]));
            assert!(fragment.len() <= 614 && number(18) == fragment.len() - 54);
            assert_eq!(
                (fragment[20], fragment[54], fragment[62]),
                (0, 44, 17),
                "the chain of headers"
            );
            assert_eq!(fragment[66..70], first[0][66..70], "the ID");
            parts.insert(
                number(64) & !7,
                (fragment[70..].to_vec(), number(64) & 1 != 0),
            );
        }

        assert_eq!((parts.len(), assemble(&parts)), (3, Some(payload)));
        assert_eq!(fragments(&whole[..1000], 600).len(), 0, "cut off");
        assert_eq!(fragments(&whole, 63).len(), 0, "no room for 8 bytes");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn fragments_reassemble_to_the_packet(
            options in 0usize..=10, offset in 0u16..1000, more: bool, mtu in 68u16..1500,
            payload in prop::collection::vec(any::<u8>(), 0..4000), padding in 0usize..40,
        ) {
            let more = if more { MF } else { 0 };
            let original = frame(options * 4, offset | more, &payload, padding);
            let mut parts = Parts::new();
            let fragments = fragments(&original, mtu);
            for (i, fragment) in fragments.iter().enumerate() {
                let ip = parse(fragment).unwrap();
                prop_assert!(fragment.len() <= usize::from(mtu) + 14);
                prop_assert_eq!(checksum(&[ip.header]), 0);
                prop_assert_eq!(&fragment[..14], &original[..14]);
                prop_assert_eq!(&ip.header[4..6], &[0xab, 0xcd]);
                prop_assert_eq!(&ip.header[20..], &vec![1; options * 4]);
                prop_assert_eq!(fragment.len(), 14 + ip.header.len() + ip.payload.len(), "no padding");
                let last = i + 1 == fragments.len();
                prop_assert_eq!(ip.fragment & MF, if last { more } else { MF });
                parts.insert(usize::from((ip.fragment & OFFSET) - offset) * 8, (ip.payload.to_vec(), !last));
            }
            prop_assert_eq!(assemble(&parts), Some(payload));
        }
    }
}
