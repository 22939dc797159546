//! State of sleeve that belongs to a peer and not to one session, so that it outlasts a renewal of
//! keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weave_paths::TrafficSource;
use weave_types::name::PeerName;

use super::counters::TrafficCounters;
use super::stream::StreamQueue;
use crate::traffic::tally::{Tallies, Tally};

/// State of one peer. It exists as long as a session or a TCP stream does.
pub struct SleevePeer {
    /// Packets that wait for the TCP stream.
    pub stream: StreamQueue,
    /// Counts packets of all kinds, for the status report.
    pub(crate) traffic: TrafficCounters,
    /// Counts frames other than probes, for the traffic sampler.
    pub(crate) frames: Arc<Tally>,
}

/// All peers, by name.
#[derive(Default)]
pub(crate) struct SleevePeers {
    by_name: Mutex<BTreeMap<PeerName, Weak<SleevePeer>>>,
    pub(crate) tallies: Arc<Tallies>,
}

impl SleevePeers {
    pub(crate) fn get(&self, name: PeerName) -> Option<Arc<SleevePeer>> {
        let by_name = self.by_name.lock();
        by_name.get(&name)?.upgrade()
    }

    pub(crate) fn get_or_add(&self, name: PeerName) -> Arc<SleevePeer> {
        let mut by_name = self.by_name.lock();
        if let Some(peer) = by_name.get(&name).and_then(Weak::upgrade) {
            return peer;
        }

        let peer = Arc::new(SleevePeer {
            stream: StreamQueue::default(),
            traffic: TrafficCounters::default(),
            frames: self.tallies.add(TrafficSource::Sleeve(name)),
        });
        by_name.retain(|_, peer| peer.strong_count() > 0);
        by_name.insert(name, Arc::downgrade(&peer));

        peer
    }
}
