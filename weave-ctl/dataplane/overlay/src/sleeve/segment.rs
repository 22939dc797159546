//! Send segmentation: splits GSO packets read from the TAP into frames as on a wire, and completes
//! their checksums.
//!
//! `VnetHeader` describes the offloads of one read. A GSO packet is not split in advance: each
//! segment is built on demand, directly in the buffer from which it is sent.

use super::checksum::{fold, sum, word};
use super::packet::ETH_LEN;

/// Length of the header in front of each frame on the TAP (`struct virtio_net_hdr`), in bytes.
pub(crate) const VNET_HEADER_LEN: usize = 10;
/// Flag of [`VnetHeader`]: the checksum field at `csum_start + csum_offset` contains the sum of the
/// pseudo header only.
pub(crate) const NEEDS_CSUM: u8 = 1;
/// Flag of [`VnetHeader`]: the checksum has been verified.
pub(crate) const DATA_VALID: u8 = 2;
/// Type of [`VnetHeader`]: a single frame.
pub(crate) const GSO_NONE: u8 = 0;
/// Type of [`VnetHeader`]: TCP over IPv4.
pub(crate) const GSO_TCPV4: u8 = 1;
/// Type of [`VnetHeader`]: TCP over IPv6.
pub(crate) const GSO_TCPV6: u8 = 4;
/// Type of [`VnetHeader`]: UDP datagrams of equal size.
pub(crate) const GSO_UDP_L4: u8 = 5;
/// Flag in [`VnetHeader::gso_type`]: the packet has TCP's CWR flag, which only the first segment
/// keeps.
const GSO_ECN: u8 = 0x80;

/// Offset of the checksum in the TCP header, in bytes.
pub(crate) const TCP_CHECKSUM: u16 = 16;

/// `struct virtio_net_hdr`, in host byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct VnetHeader {
    /// [`NEEDS_CSUM`], [`DATA_VALID`].
    pub(crate) flags: u8,
    /// `GSO_*`.
    pub(crate) gso_type: u8,
    /// Length of all headers in bytes, as a hint.
    pub(crate) hdr_len: u16,
    /// Payload of each segment, in bytes.
    pub(crate) gso_size: u16,
    /// Offset of the transport header in the frame, in bytes.
    pub(crate) csum_start: u16,
    /// Offset of the checksum in the transport header, in bytes.
    pub(crate) csum_offset: u16,
}

impl VnetHeader {
    /// Splits data read from the TAP into header and frame.
    #[must_use]
    pub(crate) fn split(data: &mut [u8]) -> Option<(Self, &mut [u8])> {
        let (head, frame) = data.split_first_chunk_mut::<VNET_HEADER_LEN>()?;
        let [flags, gso_type, h0, h1, g0, g1, s0, s1, o0, o1] = *head;
        let header = Self {
            flags,
            gso_type,
            hdr_len: u16::from_ne_bytes([h0, h1]),
            gso_size: u16::from_ne_bytes([g0, g1]),
            csum_start: u16::from_ne_bytes([s0, s1]),
            csum_offset: u16::from_ne_bytes([o0, o1]),
        };
        Some((header, frame))
    }

    /// Returns the header's bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> [u8; VNET_HEADER_LEN] {
        let mut bytes = [self.flags, self.gso_type, 0, 0, 0, 0, 0, 0, 0, 0];
        let rest = [
            self.hdr_len,
            self.gso_size,
            self.csum_start,
            self.csum_offset,
        ];

        for (to, number) in bytes[2..].as_chunks_mut().0.iter_mut().zip(rest) {
            *to = number.to_ne_bytes();
        }
        bytes
    }
}

/// Error: malformed frame from the TAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed frame from the TAP")]
pub(crate) struct MalformedFrame;

/// Frames in one read from the TAP.
#[derive(Debug)]
pub(crate) struct TapFrames<'a> {
    frame: &'a [u8],
    /// `None` for a single frame.
    segmentation: Option<Segmentation>,
}

#[derive(Debug, Clone, Copy)]
struct Segmentation {
    /// Offset of the IP header in the frame, in bytes.
    l3: usize,
    /// Offset of the TCP or UDP header in the frame, in bytes.
    l4: usize,
    v6: bool,
    tcp: bool,
    /// Length of all headers, in bytes.
    headers: usize,
    /// Payload of each frame in bytes. The last frame may have less.
    size: usize,
    count: usize,
    /// Sum of addresses and protocol, for the checksum.
    pseudo: u64,
}

/// Returns offset and EtherType of the network header. At most two 802.1Q tags are skipped.
#[must_use]
pub(crate) fn network(frame: &[u8]) -> Option<(usize, u16)> {
    let mut at = 12;
    for _ in 0..3 {
        let kind = u16::from_be_bytes(*frame.get(at..)?.first_chunk()?);
        if !matches!(kind, 0x8100 | 0x88a8) {
            return Some((at + 2, kind));
        }
        at += 4;
    }
    None
}

impl<'a> TapFrames<'a> {
    /// Parses a read from the TAP. Completes the checksum of a single frame in place.
    pub(crate) fn new(header: VnetHeader, frame: &'a mut [u8]) -> Result<Self, MalformedFrame> {
        if frame.len() < ETH_LEN {
            return Err(MalformedFrame);
        }

        if header.gso_type == GSO_NONE {
            if header.flags & NEEDS_CSUM != 0 {
                finish_checksum(header, frame).ok_or(MalformedFrame)?;
            }
            return Ok(Self {
                frame,
                segmentation: None,
            });
        }

        let segmentation = Segmentation::new(header, frame).ok_or(MalformedFrame)?;
        Ok(Self {
            frame,
            segmentation: Some(segmentation),
        })
    }

    /// Wraps a single frame with a complete checksum.
    #[must_use]
    pub(crate) fn single(frame: &'a [u8]) -> Self {
        Self {
            frame,
            segmentation: None,
        }
    }

    /// Returns the number of frames.
    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.segmentation
            .map_or(1, |segmentation| segmentation.count)
    }

    /// Returns the length of frame number `index`, in bytes.
    #[must_use]
    pub(crate) fn len(&self, index: usize) -> usize {
        let Some(segmentation) = &self.segmentation else {
            return self.frame.len();
        };

        let start = segmentation.headers + index * segmentation.size;
        segmentation.headers
            + self
                .frame
                .len()
                .saturating_sub(start)
                .min(segmentation.size)
    }

    /// Returns the data that starts with the headers shared by all frames.
    #[must_use]
    pub(crate) fn head(&self) -> &'a [u8] {
        self.frame
    }

    /// Writes frame number `index` to `out`, whose length must be that of the frame.
    #[inline]
    pub(crate) fn write(&self, index: usize, out: &mut [u8]) {
        match &self.segmentation {
            None => {
                if out.len() == self.frame.len() {
                    out.copy_from_slice(self.frame);
                }
            }
            // `TapFrames::new` has checked the lengths, so this cannot fail.
            Some(segmentation) => {
                let _ = segmentation.write(self.frame, index, out);
            }
        }
    }
}

fn finish_checksum(header: VnetHeader, frame: &mut [u8]) -> Option<()> {
    let start = usize::from(header.csum_start);
    let at = start + usize::from(header.csum_offset);
    let checksum = match !fold(sum(frame.get(start..)?)) {
        0 => 0xffff,
        other => other,
    };
    frame
        .get_mut(at..at + 2)?
        .copy_from_slice(&checksum.to_ne_bytes());
    Some(())
}

impl Segmentation {
    fn new(header: VnetHeader, frame: &[u8]) -> Option<Self> {
        let (l3, kind) = network(frame)?;
        let v6 = match kind {
            0x0800 => false,
            0x86dd => true,
            _ => return None,
        };

        let l4 = usize::from(header.csum_start);
        let tcp = match (header.gso_type & !GSO_ECN, v6) {
            (GSO_TCPV4, false) | (GSO_TCPV6, true) => true,
            (GSO_UDP_L4, _) => false,
            _ => return None,
        };

        let min_ip_header = if v6 { 40 } else { 20 };
        if header.flags & NEEDS_CSUM == 0 || l4 < l3 + min_ip_header {
            return None;
        }

        let (l4_header, min_l4_header) = if tcp {
            (usize::from(frame.get(l4 + 12)? >> 4) * 4, 20)
        } else {
            (8, 8)
        };
        let headers = l4 + l4_header;
        if l4_header < min_l4_header || headers > frame.len() || header.gso_size == 0 {
            return None;
        }
        if !v6 && usize::from(frame.get(l3)? & 15) * 4 != l4 - l3 {
            return None;
        }

        let size = usize::from(header.gso_size);
        let addresses = if v6 {
            l3 + 8..l3 + 40
        } else {
            l3 + 12..l3 + 20
        };
        Some(Self {
            l3,
            l4,
            v6,
            tcp,
            headers,
            size,
            count: (frame.len() - headers).div_ceil(size).max(1),
            pseudo: sum(frame.get(addresses)?) + word(if tcp { 6 } else { 17 }),
        })
    }

    #[inline]
    fn write(&self, frame: &[u8], index: usize, out: &mut [u8]) -> Option<()> {
        let start = self.headers + index * self.size;
        let end = (start + self.size).min(frame.len());
        let payload = frame.get(start..end)?;
        let total = self.headers + payload.len();
        if out.len() != total {
            return None;
        }

        let (head, rest) = out.split_at_mut_checked(self.headers)?;
        head.copy_from_slice(frame.get(..self.headers)?);
        rest.copy_from_slice(payload);

        let (before, l4) = head.split_at_mut_checked(self.l4)?;
        let l3 = before.get_mut(self.l3..)?;
        if self.v6 {
            put(l3, 4, (total - self.l3 - 40) as u16)?;
        } else {
            let id = u16::from_be_bytes(*l3.get(4..)?.first_chunk()?);
            put(l3, 2, (total - self.l3) as u16)?;
            put(l3, 4, id.wrapping_add(index as u16))?;
            put(l3, 10, 0)?;
            let checksum = !fold(sum(l3));
            l3.get_mut(10..12)?.copy_from_slice(&checksum.to_ne_bytes());
        }

        let length = (total - self.l4) as u16;
        let at = if self.tcp {
            self.tcp_header(l4, index)?
        } else {
            put(l4, 4, length)?;
            6
        };

        put(l4, at, 0)?;
        let whole = self.pseudo + word(length) + sum(l4) + sum(rest);
        let checksum = match !fold(whole) {
            0 => 0xffff,
            other => other,
        };
        l4.get_mut(at..at + 2)?
            .copy_from_slice(&checksum.to_ne_bytes());
        Some(())
    }

    fn tcp_header(&self, l4: &mut [u8], index: usize) -> Option<usize> {
        const FIN_PSH: u8 = 0x09;
        const CWR: u8 = 0x80;

        let seq = u32::from_be_bytes(*l4.get(4..)?.first_chunk()?);
        let seq = seq.wrapping_add((index * self.size) as u32);
        l4.get_mut(4..8)?.copy_from_slice(&seq.to_be_bytes());

        let flags = l4.get_mut(13)?;
        if index + 1 < self.count {
            *flags &= !FIN_PSH;
        }
        if index > 0 {
            *flags &= !CWR;
        }

        Some(usize::from(TCP_CHECKSUM))
    }
}

pub(super) fn put(to: &mut [u8], at: usize, number: u16) -> Option<()> {
    to.get_mut(at..at + 2)?
        .copy_from_slice(&number.to_be_bytes());
    Some(())
}
