//! Queue of the frames that wait until the path to their peer is open (wire.md 14.9). No I/O.
//!
//! Three limits apply: on the total size of all frames, on the share of one container, and on what
//! one container has queued for one peer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;

use super::macs::Mac;
use super::outgoing::macs;

/// Time after which a waiting frame is dropped. By then its sender has retransmitted it or given
/// up.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of one container's frames for one peer, in bytes: about a socket's default send
/// buffer.
const MAX_PEER_BYTES: usize = 256 << 10;
/// Maximum size of all frames, in bytes. A container may only queue another frame while it uses
/// less than what is still free.
const MAX_BYTES: usize = 8 << 20;
/// Number of bytes added to each frame's length, to account for bookkeeping.
const FRAME_OVERHEAD: usize = 64;
/// Interval at which the request to open a path is repeated, because the daemon drops such requests
/// when it is busy.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Frame that waits.
pub(crate) struct QueuedFrame {
    /// Peer on whose host the frame was captured.
    pub(crate) src: PeerName,
    pub(crate) bytes: Vec<u8>,
    since: Now,
}

impl QueuedFrame {
    fn size(&self) -> usize {
        self.bytes.len() + FRAME_OVERHEAD
    }

    fn sender(&self) -> Mac {
        macs(&self.bytes).unwrap_or_default().1
    }
}

/// Size of a set of frames, in bytes.
#[derive(Default)]
struct HeldUsage {
    total: usize,
    by_sender: BTreeMap<Mac, usize>,
}

impl HeldUsage {
    fn of(&self, sender: Mac) -> usize {
        self.by_sender.get(&sender).copied().unwrap_or_default()
    }

    fn add(&mut self, frame: &QueuedFrame) {
        self.total += frame.size();
        *self.by_sender.entry(frame.sender()).or_default() += frame.size();
    }

    fn remove(&mut self, frame: &QueuedFrame) {
        self.total -= frame.size();
        match self.of(frame.sender()) - frame.size() {
            0 => self.by_sender.remove(&frame.sender()),
            rest => self.by_sender.insert(frame.sender(), rest),
        };
    }
}

#[derive(Default)]
struct HeldQueue {
    frames: VecDeque<QueuedFrame>,
    usage: HeldUsage,
    report_at: Now,
}

/// Waiting frames, by destination peer.
#[derive(Default)]
pub(crate) struct QueuedFrames {
    queues: BTreeMap<PeerName, HeldQueue>,
    usage: HeldUsage,
}

impl QueuedFrames {
    /// Records that a frame needs the path to `dst`. Returns whether the daemon should be asked to
    /// open it, which happens at most once per `REPORT_INTERVAL`.
    pub(crate) fn count_demand(&mut self, now: Now, dst: PeerName) -> bool {
        let queue = self.queues.entry(dst).or_default();
        if now < queue.report_at {
            return false;
        }

        queue.report_at = now + REPORT_INTERVAL;
        true
    }

    /// Adds a frame. Returns `false` if there is no room.
    pub(crate) fn push(&mut self, now: Now, src: PeerName, dst: PeerName, bytes: Vec<u8>) -> bool {
        let frame = QueuedFrame {
            src,
            bytes,
            since: now,
        };

        let queue = self.queues.entry(dst).or_default();
        let has_room = self.usage.of(frame.sender()) + frame.size() <= MAX_BYTES - self.usage.total;
        if !has_room || queue.usage.of(frame.sender()) + frame.size() > MAX_PEER_BYTES {
            return false;
        }

        queue.usage.add(&frame);
        self.usage.add(&frame);
        queue.frames.push_back(frame);
        true
    }

    /// Drops the frames that have waited too long, and returns their number.
    pub(crate) fn expire(&mut self, now: Now) -> u64 {
        let mut count = 0;
        for queue in self.queues.values_mut() {
            while let Some(frame) = queue
                .frames
                .pop_front_if(|frame| frame.since + TIMEOUT <= now)
            {
                queue.usage.remove(&frame);
                self.usage.remove(&frame);
                count += 1;
            }
        }

        self.queues
            .retain(|_, queue| !queue.frames.is_empty() || now < queue.report_at);
        count
    }

    /// Removes the frames of all peers that now have a path, and returns them in order, each with
    /// its peer.
    pub(crate) fn take(
        &mut self,
        has_path: impl Fn(PeerName) -> bool,
    ) -> Vec<(PeerName, QueuedFrame)> {
        let mut frames = Vec::new();
        for (dst, queue) in self.queues.extract_if(.., |dst, _| has_path(*dst)) {
            for frame in queue.frames {
                self.usage.remove(&frame);
                frames.push((dst, frame));
            }
        }

        frames
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    /// Adds frames until one is refused, and returns their number.
    fn fill(held: &mut QueuedFrames, now: Now, dst: u64) -> usize {
        let accepted = (0..)
            .take_while(|_| held.push(now, name(1), name(dst), vec![0; 1024 - FRAME_OVERHEAD]));
        accepted.count()
    }

    #[test]
    fn no_peer_takes_all_room_and_old_frames_give_theirs_back() {
        let mut held = QueuedFrames::default();

        let counts: Vec<_> = (2..20).map(|dst| fill(&mut held, Now::ZERO, dst)).collect();
        assert_eq!(counts[..16], [256; 16]);
        assert_eq!(counts[16..], [0; 2]);

        assert_eq!(held.take(|dst| dst == name(2)).len(), 256);
        assert_eq!(fill(&mut held, TIMEOUT / 2, 20), 256);

        assert_eq!(held.expire(TIMEOUT), 15 * 256);
        assert_eq!(held.expire(2 * TIMEOUT), 256);
        assert!(held.queues.is_empty());
        assert_eq!(held.usage.total, 0);
        assert!(held.usage.by_sender.is_empty());
    }

    #[test]
    fn one_container_leaves_room_for_the_others() {
        let mut held = QueuedFrames::default();
        for dst in 2..100 {
            fill(&mut held, Now::ZERO, dst);
        }

        for dst in [2, 100] {
            assert!(held.push(Now::ZERO, name(1), name(dst), vec![2; 1500]));
        }
    }
}
