//! Receive coalescing: merges consecutive segments of a TCP flow into one GSO packet for the TAP,
//! as the kernel's GRO does. Frames of one flow keep their order.
//!
//! Only headers are copied: payloads stay in the receive buffer until they are written.

use std::io::IoSlice;
use std::ops::Range;

use super::checksum::{fold, sum, word};
use super::segment::{DATA_VALID, GSO_TCPV4, GSO_TCPV6, NEEDS_CSUM, TCP_CHECKSUM, VnetHeader, put};

/// Maximum number of flows coalesced at the same time.
const MAX_FLOWS: usize = 8;
/// Maximum length of all headers, in bytes: Ethernet, IPv6 and the longest TCP header.
const MAX_HEADERS: usize = 14 + 40 + 60;
/// Maximum length of a coalesced IP packet, in bytes.
const MAX_IP: usize = 65535;
/// Maximum number of segments in a packet. The kernel accepts up to 1024 parts per write.
const MAX_CHUNKS: usize = 128;
/// Offset of the IP header: length of an Ethernet header, in bytes.
const L3: usize = 14;
/// Length of the shortest frame from which the kernel removes a VLAN tag. Shorter frames are padded
/// to this length.
const MIN_TAGGED: usize = L3 + 2;

const FIN_SYN_RST_URG_ECE_CWR: u8 = 0xe7;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// TCP segment that can be coalesced.
#[derive(Clone, Copy)]
struct TcpSegment {
    /// Length of all headers, in bytes.
    headers: usize,
    l4: usize,
    v6: bool,
    seq: u32,
    push: bool,
    payload: usize,
}

/// Type of a frame, as far as it matters for coalescing.
enum FrameClass {
    /// TCP segment that can be coalesced.
    Segment(TcpSegment),
    /// Other TCP frame. The coalesced segments of its flow are written first.
    Tcp,
    /// Frame of another protocol, which belongs to no flow.
    Other,
    /// Frame that cannot be classified. All coalesced segments are written first.
    Unknown,
}

struct CoalescedFlow {
    head: [u8; MAX_HEADERS],
    first: TcpSegment,
    /// Expected sequence number of the next segment.
    next: u32,
    /// Expected IPv4 ID of the next segment.
    next_id: u16,
    tag: Option<u16>,
    /// Ranges of the payloads in the receive buffer.
    chunks: Vec<Range<usize>>,
    /// Range of the first frame, which is written as it is if no other segment follows.
    frame: Range<usize>,
    /// Length of all payloads, in bytes.
    total: usize,
    push: bool,
}

/// Destination of coalesced frames.
pub(crate) trait FrameSink {
    /// Writes one frame, given as parts including the `virtio_net_hdr`. `segments` is the number of
    /// segments in the frame.
    fn write(&mut self, parts: &[IoSlice<'_>], segments: usize);
}

/// Coalesces the frames of one batch.
#[derive(Default)]
pub(crate) struct Coalescer {
    flows: Vec<CoalescedFlow>,
    spare: Vec<Vec<Range<usize>>>,
}

impl Coalescer {
    /// Adds the frame at `range` of `buffer`. If `tag` is set, the frame is written with an 802.1Q
    /// tag with this TCI.
    pub(crate) fn push(
        &mut self,
        buffer: &[u8],
        range: Range<usize>,
        tag: Option<u16>,
        sink: &mut impl FrameSink,
    ) {
        let Some(frame) = buffer.get(range.clone()) else {
            return;
        };

        let segment = match classify(frame).unwrap_or(FrameClass::Unknown) {
            FrameClass::Segment(segment) => segment,
            FrameClass::Tcp => {
                if let Some(index) = self.find_flow(frame, tag) {
                    self.finish(index, buffer, sink);
                }
                return write_single(frame, 0, tag, sink);
            }
            FrameClass::Other => return write_single(frame, 0, tag, sink),
            FrameClass::Unknown => {
                self.flush(buffer, sink);
                return write_single(frame, 0, tag, sink);
            }
        };

        if let Some(index) = self.find_flow(frame, tag) {
            if let Some(flow) = self.flows.get_mut(index)
                && flow.is_continued_by(frame, &segment)
            {
                flow.append(&segment, range);
                if flow.is_complete(&segment) {
                    self.finish(index, buffer, sink);
                }
                return;
            }
            self.finish(index, buffer, sink);
        }

        if segment.push {
            return write_single(frame, DATA_VALID, tag, sink);
        }

        if self.flows.len() >= MAX_FLOWS {
            self.finish(0, buffer, sink);
        }
        let chunks = self.spare.pop().unwrap_or_default();
        self.flows
            .extend(CoalescedFlow::new(frame, segment, range, tag, chunks));
    }

    /// Returns the index of the flow to which a frame belongs.
    fn find_flow(&self, frame: &[u8], tag: Option<u16>) -> Option<usize> {
        self.flows
            .iter()
            .position(|flow| flow.tag == tag && flow.has_same_endpoints(frame))
    }

    /// Writes all coalesced frames.
    pub(crate) fn flush(&mut self, buffer: &[u8], sink: &mut impl FrameSink) {
        while !self.flows.is_empty() {
            self.finish(0, buffer, sink);
        }
    }

    fn finish(&mut self, index: usize, buffer: &[u8], sink: &mut impl FrameSink) {
        let mut flow = self.flows.remove(index);
        flow.write(buffer, sink);
        flow.chunks.clear();
        self.spare.push(flow.chunks);
    }
}

impl CoalescedFlow {
    fn new(
        frame: &[u8],
        first: TcpSegment,
        range: Range<usize>,
        tag: Option<u16>,
        mut chunks: Vec<Range<usize>>,
    ) -> Option<Self> {
        let mut head = [0; MAX_HEADERS];
        head.get_mut(..first.headers)?
            .copy_from_slice(frame.get(..first.headers)?);

        let start = range.start + first.headers;
        chunks.push(start..start + first.payload);

        Some(Self {
            head,
            next: first.seq.wrapping_add(first.payload as u32),
            next_id: u16::from_be_bytes(*frame.get(L3 + 4..)?.first_chunk()?).wrapping_add(1),
            tag,
            chunks,
            frame: range,
            total: first.payload,
            push: false,
            first,
        })
    }

    /// Returns whether a frame has the addresses and ports of this flow.
    fn has_same_endpoints(&self, frame: &[u8]) -> bool {
        let (addresses, l4) = if self.first.v6 {
            (L3 + 8..L3 + 40, L3 + 40)
        } else {
            (L3 + 12..L3 + 20, L3 + 20)
        };
        let ports = l4..l4 + 4;

        self.has_same_bytes(frame, 0..L3)
            && self.has_same_bytes(frame, addresses)
            && self.has_same_bytes(frame, ports)
    }

    fn has_same_bytes(&self, frame: &[u8], range: Range<usize>) -> bool {
        self.head.get(range.clone()) == frame.get(range)
    }

    fn is_continued_by(&self, frame: &[u8], segment: &TcpSegment) -> bool {
        let first = &self.first;
        let l4 = first.l4;
        let is_same_ip_header = if first.v6 {
            self.has_same_bytes(frame, L3..L3 + 4) && self.has_same_bytes(frame, L3 + 6..L3 + 8)
        } else {
            let df = frame.get(L3 + 6).is_some_and(|flags| flags & 0x40 != 0);
            let id = frame.get(L3 + 4..).and_then(|rest| rest.first_chunk());
            self.has_same_bytes(frame, L3..L3 + 2)
                && self.has_same_bytes(frame, L3 + 6..L3 + 10)
// Without DF the IDs matter for reassembly, so they must be consecutive, as they will be
// when the kernel segments the packet again.
                && (df || id.is_some_and(|id| u16::from_be_bytes(*id) == self.next_id))
        };

        is_same_ip_header && segment.v6 == first.v6
            && segment.headers == first.headers
            && segment.seq == self.next
            && segment.payload <= first.payload
            && first.headers - L3 + self.total + segment.payload <= MAX_IP
// These TCP fields must match too: acknowledgement number, header length, window, urgent
// pointer and options.
            && self.has_same_bytes(frame, l4 + 8..l4 + 13)
            && self.has_same_bytes(frame, l4 + 14..l4 + 16)
            && self.has_same_bytes(frame, l4 + 18..first.headers)
    }

    fn append(&mut self, segment: &TcpSegment, range: Range<usize>) {
        let start = range.start + segment.headers;
        self.chunks.push(start..start + segment.payload);
        self.next = self.next.wrapping_add(segment.payload as u32);
        self.next_id = self.next_id.wrapping_add(1);
        self.total += segment.payload;
        self.push |= segment.push;
    }

    /// Returns whether no other segment can follow `last`.
    fn is_complete(&self, last: &TcpSegment) -> bool {
        last.push || last.payload < self.first.payload || self.chunks.len() >= MAX_CHUNKS
    }

    fn write(&mut self, buffer: &[u8], sink: &mut impl FrameSink) {
        if self.chunks.len() <= 1 {
            if let Some(frame) = buffer.get(self.frame.clone()) {
                write_single(frame, DATA_VALID, self.tag, sink);
            }
            return;
        }

        let _ = self.write_gathered(buffer, sink);
    }

    fn write_gathered(&mut self, buffer: &[u8], sink: &mut impl FrameSink) -> Option<()> {
        let TcpSegment {
            headers,
            l4,
            v6,
            payload,
            ..
        } = self.first;

        let ip_len = headers - L3 + self.total;
        let head = self.head.get_mut(..headers)?;
        if v6 {
            put(head, L3 + 4, u16::try_from(ip_len - 40).ok()?)?;
        } else {
            put(head, L3 + 2, u16::try_from(ip_len).ok()?)?;
            put(head, L3 + 10, 0)?;
            let checksum = !fold(sum(head.get(L3..l4)?));
            head.get_mut(L3 + 10..L3 + 12)?
                .copy_from_slice(&checksum.to_ne_bytes());
        }

        if self.push {
            *head.get_mut(l4 + 13)? |= PSH;
        }

        let tcp_len = (headers - l4 + self.total) as u16;
        let partial = fold(pseudo_header_sum(head, v6)? + word(tcp_len));
        let at = l4 + usize::from(TCP_CHECKSUM);
        head.get_mut(at..at + 2)?
            .copy_from_slice(&partial.to_ne_bytes());

        let tag = self.tag.map(tag_bytes);
        let tag = tag.as_ref().map_or(&[][..], |tag| tag);
        let vnet = VnetHeader {
            flags: NEEDS_CSUM,
            gso_type: if v6 { GSO_TCPV6 } else { GSO_TCPV4 },
            hdr_len: (headers + tag.len()) as u16,
            gso_size: payload as u16,
            csum_start: (l4 + tag.len()) as u16,
            csum_offset: TCP_CHECKSUM,
        }
        .bytes();

        let (macs, rest) = self.head.get(..headers)?.split_at_checked(12)?;
        let mut parts = [IoSlice::new(&[]); MAX_CHUNKS + 4];
        let slices = [&vnet[..], macs, tag, rest].into_iter().chain(
            self.chunks
                .iter()
                .filter_map(|chunk| buffer.get(chunk.clone())),
        );
        let mut count = 0;
        for (part, slice) in parts.iter_mut().zip(slices) {
            *part = IoSlice::new(slice);
            count += 1;
        }

        sink.write(parts.get(..count)?, self.chunks.len());
        Some(())
    }
}

fn tag_bytes(tci: u16) -> [u8; 4] {
    let [high, low] = tci.to_be_bytes();
    [0x81, 0, high, low]
}

pub(super) fn write_single(frame: &[u8], flags: u8, tag: Option<u16>, sink: &mut impl FrameSink) {
    let vnet = VnetHeader {
        flags,
        ..VnetHeader::default()
    }
    .bytes();

    let Some((macs, rest)) = frame.split_at_checked(12) else {
        return;
    };

    match tag.map(tag_bytes) {
        None => sink.write(&[IoSlice::new(&vnet), IoSlice::new(frame)], 1),
        Some(tag) => {
            let padding = &[0; MIN_TAGGED][frame.len().min(MIN_TAGGED)..];
            let parts = [&vnet[..], macs, &tag, rest, padding].map(IoSlice::new);
            sink.write(&parts, 1);
        }
    }
}

/// Returns the checksum part of the pseudo header: addresses and protocol.
fn pseudo_header_sum(frame: &[u8], v6: bool) -> Option<u64> {
    let addresses = if v6 {
        L3 + 8..L3 + 40
    } else {
        L3 + 12..L3 + 20
    };
    Some(sum(frame.get(addresses)?) + word(6))
}

/// Returns `None` if the frame cannot be classified.
fn classify(frame: &[u8]) -> Option<FrameClass> {
    let kind = u16::from_be_bytes(*frame.get(12..)?.first_chunk()?);
    let ip = frame.get(L3..)?;
    let (v6, l4, ip_len) = match kind {
        0x0800 => {
            let len = usize::from(u16::from_be_bytes(*ip.get(2..)?.first_chunk()?));
            let fragment = u16::from_be_bytes(*ip.get(6..)?.first_chunk()?) & 0x3fff != 0;
            match (*ip.first()?, fragment, *ip.get(9)?) {
                (0x45, false, 6) => (false, L3 + 20, len),
                (0x45, false, _) => return Some(FrameClass::Other),
                _ => return None,
            }
        }
        0x86dd => match *ip.get(6)? {
            6 => (
                true,
                L3 + 40,
                40 + usize::from(u16::from_be_bytes(*ip.get(4..)?.first_chunk()?)),
            ),
            // UDP and ICMPv6.
            17 | 58 => return Some(FrameClass::Other),
            _ => return None,
        },
        // ARP.
        0x0806 => return Some(FrameClass::Other),
        _ => return None,
    };

    let tcp = frame.get(l4..)?;
    let headers = l4 + usize::from(tcp.get(12)? >> 4) * 4;
    let flags = *tcp.get(13)?;
    let payload = frame.len().checked_sub(headers)?;

    let is_plain = ip_len == frame.len() - L3
        && headers >= l4 + 20
        && payload > 0
        && flags & FIN_SYN_RST_URG_ECE_CWR == 0
        && flags & ACK != 0
        && ip.first()? >> 4 == if v6 { 6 } else { 4 };
    if !is_plain || !has_valid_checksums(frame, v6, l4)? {
        return Some(FrameClass::Tcp);
    }

    Some(FrameClass::Segment(TcpSegment {
        headers,
        l4,
        v6,
        seq: u32::from_be_bytes(*tcp.get(4..)?.first_chunk()?),
        push: flags & PSH != 0,
        payload,
    }))
}

fn has_valid_checksums(frame: &[u8], v6: bool, l4: usize) -> Option<bool> {
    let tcp = frame.get(l4..)?;
    let is_ip_valid = v6 || fold(sum(frame.get(L3..l4)?)) == 0xffff;
    if !is_ip_valid {
        return Some(false);
    }

    let total = pseudo_header_sum(frame, v6)? + word(u16::try_from(tcp.len()).ok()?) + sum(tcp);
    Some(fold(total) == 0xffff)
}
