//! Format of sleeve's UDP packets: peer names, frame records and special frames (wire.md 6.2 to
//! 6.4). Decoding copies nothing.
//!
//! A packet begins with its sender's name, followed by records. Each `FrameRecord` carries one
//! Ethernet frame with its source and destination peer. Special frames are sleeve's own control
//! messages: heartbeats, probes and MTU tests.

pub use weave_paths::sleeve::headers::*;
use weave_types::name::PeerName;

use super::{SpecialFrame, probe};

/// Length of the frame of a fragmentation test, in bytes.
pub(crate) const FRAGMENTATION_TEST_LEN: usize = 60001;
/// Length of the oversized frame that is sent to make the kernel report the path MTU with EMSGSIZE,
/// in bytes.
pub(crate) const MTU_PROVOCATION_LEN: usize = 60000;
/// Length of the frame of a heartbeat, in bytes.
pub(crate) const HEARTBEAT_LEN: usize = ETH_LEN + 8;

/// "Don't fragment" flag of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Df {
    /// The packet is never fragmented.
    Set,
    /// The IP stack may fragment the packet.
    Clear,
}

impl From<bool> for Df {
    fn from(is_set: bool) -> Self {
        if is_set { Self::Set } else { Self::Clear }
    }
}

/// Error while decoding a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    /// The packet is shorter than a name, or the name is zero.
    #[error("no peer name at the start")]
    NoName,
    /// The last frame is truncated.
    #[error("too short; expected frame of length {expected}, got {got}")]
    TooShort {
        /// Frame length in the record's header, in bytes.
        expected: usize,
        /// Remaining bytes.
        got: usize,
    },
    /// The rest of the packet, of this many bytes, is shorter than a record's header.
    #[error("{0} octets of trailing garbage")]
    TrailingGarbage(usize),
}

/// Error: the length of a frame does not fit into 16 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("frame of {0} bytes is too long")]
#[cfg(any(test, feature = "testing"))]
pub(crate) struct FrameTooLong(pub usize);

/// Frame with source and destination peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameRecord<'a> {
    /// Peer on whose host the frame was captured.
    pub(crate) src: PeerName,
    /// Peer that delivers the frame.
    pub(crate) dst: PeerName,
    /// Ethernet frame of at least [`ETH_LEN`] bytes.
    pub(crate) frame: &'a [u8],
}

/// Splits a packet into the sending peer's name and the rest: records, or packet number, tag and
/// encrypted records.
pub(crate) fn split(packet: &[u8]) -> Result<(PeerName, &[u8]), DecodeError> {
    let (name, rest) = packet
        .split_first_chunk::<NAME_LEN>()
        .ok_or(DecodeError::NoName)?;
    Ok((PeerName::from_bytes(name).ok_or(DecodeError::NoName)?, rest))
}

/// Iterates over the records of an unencrypted packet, given without its first [`NAME_LEN`] bytes.
/// Ends after the first error.
///
/// Records with a zero name, and records whose frame is shorter than an Ethernet header, are
/// skipped (wire.md 6.4).
#[must_use]
pub(crate) fn records(records: &[u8]) -> FrameRecords<'_> {
    FrameRecords { rest: records }
}

/// Iterator returned by [`records`].
#[derive(Debug, Clone)]
pub(crate) struct FrameRecords<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for FrameRecords<'a> {
    type Item = Result<FrameRecord<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let all = std::mem::take(&mut self.rest);
            if all.is_empty() {
                return None;
            }

            let Some((header, rest)) = all.split_first_chunk::<RECORD_HEADER_LEN>() else {
                return Some(Err(DecodeError::TrailingGarbage(all.len())));
            };
            let [src @ .., _, _, _, _, _, _, _, _] = header;
            let [_, _, _, _, _, _, dst @ .., high, low] = header;
            let expected = usize::from(u16::from_be_bytes([*high, *low]));

            let Some((frame, rest)) = rest.split_at_checked(expected) else {
                let got = rest.len();
                return Some(Err(DecodeError::TooShort { expected, got }));
            };

            self.rest = rest;
            let peers = PeerName::from_bytes(src).zip(PeerName::from_bytes(dst));
            if let Some((src, dst)) = peers
                && frame.len() >= ETH_LEN
            {
                return Some(Ok(FrameRecord { src, dst, frame }));
            }
        }
    }
}

/// Returns the record header of a frame of `len` bytes.
#[must_use]
pub(crate) fn record_header(src: PeerName, dst: PeerName, len: u16) -> [u8; RECORD_HEADER_LEN] {
    let mut header = [0; RECORD_HEADER_LEN];
    header[..6].copy_from_slice(&src.to_bytes());
    header[6..12].copy_from_slice(&dst.to_bytes());
    header[12..].copy_from_slice(&len.to_be_bytes());
    header
}

/// Appends a record to an unencrypted packet. The caller is responsible for the packet's size.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn append_record(
    packet: &mut Vec<u8>,
    src: PeerName,
    dst: PeerName,
    frame: &[u8],
) -> Result<(), FrameTooLong> {
    let len = u16::try_from(frame.len()).map_err(|_| FrameTooLong(frame.len()))?;
    packet.extend_from_slice(&record_header(src, dst, len));
    packet.extend_from_slice(frame);
    Ok(())
}

/// Starts a packet with the sending peer's name and, if `sealed`, space for packet number and tag.
pub(crate) fn start(packet: &mut Vec<u8>, sender: PeerName, sealed: bool) {
    packet.clear();
    packet.extend_from_slice(&sender.to_bytes());
    packet.resize(packet_overhead(sealed), 0);
}

/// Returns the length of a special frame, in bytes.
#[must_use]
pub(crate) fn special_len(special: SpecialFrame) -> u16 {
    match special {
        SpecialFrame::Heartbeat { .. } => HEARTBEAT_LEN as u16,
        SpecialFrame::FragmentationTest => FRAGMENTATION_TEST_LEN as u16,
        SpecialFrame::MtuProvocation => MTU_PROVOCATION_LEN as u16,
        SpecialFrame::MtuTest { mtu } => mtu.saturating_add(ETH_LEN as u16),
        SpecialFrame::Probe(probe) => {
            let unpadded = probe::encode(probe).len() as u16;
            probe.mtu.saturating_add(ETH_LEN as u16).max(unpadded)
        }
    }
}

/// Returns whether a special frame is sent with DF set: all except the fragmentation test (wire.md
/// 6.5 to 6.7).
#[must_use]
pub(crate) fn special_df(special: SpecialFrame) -> bool {
    special != SpecialFrame::FragmentationTest
}

/// Appends a record with a special frame. All bytes are zero, except the contents of a heartbeat or
/// a probe.
pub(crate) fn append_special(
    packet: &mut Vec<u8>,
    src: PeerName,
    dst: PeerName,
    special: SpecialFrame,
) {
    let len = special_len(special);
    packet.extend_from_slice(&record_header(src, dst, len));
    let end = packet.len() + usize::from(len);

    match special {
        SpecialFrame::Heartbeat { conn_uid } => {
            packet.extend_from_slice(&[0; ETH_LEN]);
            packet.extend(conn_uid.to_be_bytes());
        }
        SpecialFrame::Probe(probe) => packet.extend(probe::encode(probe)),
        _ => {}
    }

    packet.resize(end, 0);
}

/// Type of a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SleeveFrameKind {
    /// Frame of a container.
    Data,
    /// Special frame, valid only if sent by the neighbour itself to this host. A
    /// [`SpecialFrame::MtuProvocation`] has the format of an MTU test, and is treated as one if it
    /// arrives.
    Special(SpecialFrame),
    /// A malformed special frame, such as a fragmentation test with non-zero bytes. It is dropped.
    Damaged,
}

/// Returns the type of a frame. Special frames other than probes have zero MAC addresses and type
/// zero (wire.md 6.4).
#[must_use]
pub(crate) fn kind(frame: &[u8]) -> SleeveFrameKind {
    let Some((head, rest)) = frame.split_first_chunk::<ETH_LEN>() else {
        return SleeveFrameKind::Damaged;
    };

    if *head != [0; ETH_LEN] {
        return probe::decode(frame).map_or(SleeveFrameKind::Data, |probe| {
            SleeveFrameKind::Special(SpecialFrame::Probe(probe))
        });
    }

    if let Ok(conn_uid) = rest.try_into().map(u64::from_be_bytes) {
        return SleeveFrameKind::Special(SpecialFrame::Heartbeat { conn_uid });
    }

    if frame.len() == FRAGMENTATION_TEST_LEN {
        return if rest.iter().all(|byte| *byte == 0) {
            SleeveFrameKind::Special(SpecialFrame::FragmentationTest)
        } else {
            SleeveFrameKind::Damaged
        };
    }

    u16::try_from(rest.len()).map_or(SleeveFrameKind::Damaged, |mtu| {
        SleeveFrameKind::Special(SpecialFrame::MtuTest { mtu })
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const UID: u64 = 0x0123_4567_89ab_cdef;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    fn decoded(bytes: &[u8]) -> Vec<Result<FrameRecord<'_>, DecodeError>> {
        records(bytes).collect()
    }

    #[test]
    fn a_heartbeat_has_the_bytes_of_the_specification() {
        let a = name(0x0200_0000_000a);
        let b = name(0x0200_0000_000b);
        let mut packet = Vec::new();
        start(&mut packet, a, false);
        append_special(&mut packet, a, b, SpecialFrame::Heartbeat { conn_uid: UID });

        let expected = [
            [
                2, 0, 0, 0, 0, 0xa, 2, 0, 0, 0, 0, 0xa, 2, 0, 0, 0, 0, 0xb, 0, 0x16,
            ]
            .as_slice(),
            &[0; 14],
            &[0x01, 0x23, 0x45, 0x67, 0x89, 0xab, 0xcd, 0xef],
        ];
        assert_eq!(packet, expected.concat());

        let (sender, rest) = split(&packet).unwrap();
        let record = decoded(rest)[0].unwrap();
        assert_eq!((sender, record.src, record.dst), (a, a, b));
        assert_eq!(
            kind(record.frame),
            SleeveFrameKind::Special(SpecialFrame::Heartbeat { conn_uid: UID })
        );
    }

    #[test]
    fn overheads_match_the_specification() {
        assert_eq!((packet_overhead(false), packet_overhead(true)), (6, 30));
        let overhead = |ipv6, sealed| SleeveHeaders { ipv6, sealed }.mtu_overhead();
        assert_eq!((overhead(false, false), overhead(false, true)), (62, 86));
        assert_eq!((overhead(true, false), overhead(true, true)), (82, 106));

        for sealed in [false, true] {
            let mut packet = vec![1; 3];
            start(&mut packet, name(1), sealed);
            assert_eq!(packet.len(), packet_overhead(sealed));
        }
    }

    #[test]
    fn records_before_an_error_are_returned() {
        let a = name(1);
        let b = name(2);
        let frame = [7; 20];
        let good = FrameRecord {
            src: a,
            dst: b,
            frame: &frame,
        };

        let mut packet = Vec::new();
        append_record(&mut packet, a, b, &frame).unwrap();
        append_record(&mut packet, a, b, &frame).unwrap();

        assert_eq!(decoded(&packet), [Ok(good), Ok(good)]);
        for cut in [1, 20] {
            let got = 20 - cut;
            let error = DecodeError::TooShort { expected: 20, got };
            assert_eq!(
                decoded(&packet[..packet.len() - cut]),
                [Ok(good), Err(error)],
                "{cut}"
            );
        }

        packet.truncate(34 + 13);
        assert_eq!(
            decoded(&packet),
            [Ok(good), Err(DecodeError::TrailingGarbage(13))]
        );

        assert_eq!(
            DecodeError::TooShort {
                expected: 20,
                got: 3
            }
            .to_string(),
            "too short; expected frame of length 20, got 3"
        );

        for without_name in [&[1, 2, 3, 4, 5][..], &[0; 40]] {
            assert_eq!(split(without_name), Err(DecodeError::NoName));
        }
    }

    #[test]
    fn records_with_zero_names_or_short_frames_are_skipped() {
        let a = name(1);
        let b = name(2);
        let mut packet = vec![0; 12];
        packet.extend_from_slice(&[0, 1, 9]);
        append_record(&mut packet, a, b, &[7; 13]).unwrap();
        append_record(&mut packet, a, b, &[8; 14]).unwrap();

        let left: Vec<_> = decoded(&packet)
            .into_iter()
            .map(|r| r.unwrap().frame)
            .collect();
        assert_eq!(left, [&[8; 14]]);

        assert_eq!(
            append_record(&mut packet, a, b, &vec![0; 65536]),
            Err(FrameTooLong(65536))
        );
    }

    #[test]
    fn special_frames_are_recognised_by_their_length() {
        let sent = |special| {
            let mut packet = Vec::new();
            append_special(&mut packet, name(1), name(2), special);
            decoded(&packet)[0]
                .map(|record| kind(record.frame))
                .unwrap()
        };

        for special in [
            SpecialFrame::FragmentationTest,
            SpecialFrame::MtuTest { mtu: 552 },
            SpecialFrame::MtuTest { mtu: 65487 },
        ] {
            assert_eq!(sent(special), SleeveFrameKind::Special(special));
        }

        assert_eq!(
            sent(SpecialFrame::MtuProvocation),
            SleeveFrameKind::Special(SpecialFrame::MtuTest { mtu: 59986 })
        );

        let mut test = vec![0; FRAGMENTATION_TEST_LEN];
        test[60000] = 1;
        assert_eq!(kind(&test), SleeveFrameKind::Damaged);

        let mut data = vec![0; HEARTBEAT_LEN];
        data[13] = 1;
        assert_eq!(kind(&data), SleeveFrameKind::Data);

        assert!(
            special_df(SpecialFrame::MtuProvocation)
                && !special_df(SpecialFrame::FragmentationTest)
        );
    }
}
