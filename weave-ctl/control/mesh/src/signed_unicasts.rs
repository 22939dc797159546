//! Signatures on relayed unicasts, in a cluster that requires host keys (wire.md 13.10). Unicasts
//! from a direct neighbour need no signature, because the connection is authenticated.
//!
//! ```text
//! message | UID of the source (8) | UID of the destination (8) | sequence number (8) | signature of all that (64)
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use weave_types::name::PeerName;

use crate::core::Mesh;
use crate::signing::{Signature, SignedSubject};

/// Size of the replay window: the number of later unicasts from the same source that may overtake a
/// unicast.
const WINDOW: usize = 64;
/// Number of processes of each source whose unicasts are remembered.
const PROCESSES: usize = 4;

/// Sequence numbers of sent and received unicasts.
#[derive(Debug, Default)]
pub(crate) struct ReplayWindows {
    last_sent: u64,
    /// For each source peer, the UIDs of its most recent processes, oldest first. Each comes with
    /// the highest sequence numbers received from that process.
    received: BTreeMap<PeerName, VecDeque<(u64, BTreeSet<u64>)>>,
}

impl ReplayWindows {
    /// Forgets the sources for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(PeerName) -> bool) {
        self.received.retain(|peer, _| keep(*peer));
    }

    /// Records the sequence number of a unicast. Returns false if it is a replay, or too old to
    /// tell.
    fn is_new(&mut self, source: PeerName, uid: u64, number: u64) -> bool {
        let processes = self.received.entry(source).or_default();
        let Some((_, numbers)) = processes.iter_mut().find(|(known, _)| *known == uid) else {
            if processes.len() == PROCESSES {
                processes.pop_front();
            }
            processes.push_back((uid, BTreeSet::from([number])));
            return true;
        };

        let is_inserted = numbers.insert(number);
        let oldest = if numbers.len() > WINDOW {
            numbers.pop_first()
        } else {
            None
        };
        is_inserted && oldest != Some(number)
    }
}

impl Mesh {
    /// Appends this host's signature to an encoded unicast, if the cluster is locked.
    pub(crate) fn sign_unicast(&mut self, to: PeerName, body: &mut Vec<u8>) {
        let Some(keys) = self.peers.keys().filter(|keys| keys.is_locked()) else {
            return;
        };

        self.replays.last_sent += 1;
        let their_uid = self.peers.get(to).map_or(0, |peer| peer.uid);
        for number in [self.config.uid, their_uid, self.replays.last_sent] {
            body.extend(number.to_be_bytes());
        }
        body.extend(keys.sign(SignedSubject::Unicast, body).0);
    }

    /// Returns whether a relayed unicast for this process is signed by `source` and is not a
    /// replay. Always true while the cluster is not locked.
    pub(crate) fn is_authentic(&mut self, source: PeerName, body: &[u8]) -> bool {
        let Some(keys) = self.peers.keys().filter(|keys| keys.is_locked()) else {
            return true;
        };
        let Some((signed, signature)) = body.split_last_chunk() else {
            return false;
        };
        let (_, [.., their_uid, our_uid, number]) = signed.as_rchunks() else {
            return false;
        };

        u64::from_be_bytes(*our_uid) == self.config.uid
            && keys.is_signed_by(
                source,
                SignedSubject::Unicast,
                signed,
                &Signature(*signature),
            )
            && self.replays.is_new(
                source,
                u64::from_be_bytes(*their_uid),
                u64::from_be_bytes(*number),
            )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_unicast_counts_once_even_if_others_overtake_it() {
        let source = PeerName::from_u64(1).unwrap();
        let mut replays = ReplayWindows::default();

        for number in (2..=WINDOW as u64).chain([1, 1000]) {
            assert!(replays.is_new(source, 7, number));
        }
        assert!(
            replays.is_new(source, 8, 5),
            "a new process counts from the start"
        );

        for number in [0, 1, 2, 5, 1000] {
            assert!(!replays.is_new(source, 7, number));
        }
    }
}
