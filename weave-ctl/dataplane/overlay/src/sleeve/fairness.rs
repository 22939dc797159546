//! Keeps one container's flood from filling the queue of the TAP device, which all containers
//! share. No I/O.
//!
//! The queue is first in, first out, and doesn't slow its senders down. But a frame is dropped much
//! faster than it is sent. While the queue has a backlog, a thread therefore works in *rounds*, and
//! drops what exceeds a container's share of a round. TCP is exempt, because it slows down by
//! itself.

use std::collections::BTreeMap;

use weave_common::policy::TCP;

use super::macs::Mac;
use super::segment::network;

/// Amount of work in one round. Work is measured in bytes sent.
const ROUND: usize = 4 << 20;
/// Amount of work that one container's non-TCP frames may cause in a round.
const SHARE: usize = ROUND / 4;
/// Work that is charged for reading a frame, whether it is then sent or dropped.
const FRAME_WORK: usize = 512;

/// Work since the backlog began, or since the previous round ended.
#[derive(Default)]
pub(super) struct FairnessRound {
    total: usize,
    by_sender: BTreeMap<Mac, usize>,
}

impl FairnessRound {
    /// Counts a frame, and returns whether it should be sent.
    pub(super) fn admit(&mut self, sender: Mac, frame: &[u8]) -> bool {
        if self.total >= ROUND {
            *self = Self::default();
        }

        self.total += FRAME_WORK;
        if ip_protocol(frame) != Some(TCP) {
            let used = self.by_sender.entry(sender).or_default();
            if *used >= SHARE {
                return false;
            }
            *used += FRAME_WORK + frame.len();
        }

        self.total += frame.len();
        true
    }
}

fn ip_protocol(frame: &[u8]) -> Option<u8> {
    let (start, ether_type) = network(frame)?;
    let offset = match i32::from(ether_type) {
        libc::ETH_P_IP => 9,
        libc::ETH_P_IPV6 => 6,
        _ => return None,
    };
    frame.get(start + offset).copied()
}

#[cfg(test)]
mod tests {
    use weave_common::policy::UDP;

    use super::*;

    /// Returns how many of `count` large IPv4 packets are sent.
    fn offer(round: &mut FairnessRound, sender: u8, protocol: u8, count: usize) -> usize {
        let mut frame = vec![0; 64 << 10];
        frame[12] = 8;
        frame[23] = protocol;

        (0..count)
            .map(|_| usize::from(round.admit([sender; 6], &frame)))
            .sum()
    }

    #[test]
    fn a_flood_loses_only_its_own_frames() {
        let mut round = FairnessRound::default();
        assert_eq!(offer(&mut round, 2, UDP, 1000), 16);
        assert_eq!(offer(&mut round, 4, UDP, 10), 10);
        assert_eq!(offer(&mut round, 2, TCP, 1000), 1000);
        assert!(
            offer(&mut round, 2, UDP, 1000) >= 16,
            "a later round has a new share"
        );
    }
}
