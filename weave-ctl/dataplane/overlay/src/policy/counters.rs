//! Maps that the programs of network policy write: counters, and samples of denials.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use aya::maps::{MapData, PerCpuHashMap, PerCpuValues, RingBuf};
use weave_common::policy::{Denial, MAX_COUNTED_RULES, TCP, UDP, Verdict, protocol_port};

use super::pins;
use crate::fastdp::maps::open;

type CounterMap = PerCpuHashMap<MapData, u32, u64>;

/// Counts and samples of the packets that network policy has denied.
pub struct DenialCounters {
    denied: CounterMap,
    /// Keys of `denied`.
    rules: BTreeSet<u32>,
    blocked: CounterMap,
    samples: RingBuf<MapData>,
}

impl DenialCounters {
    pub(super) fn open(bpf_dir: &Path) -> anyhow::Result<Self> {
        let denied: CounterMap = open(bpf_dir, pins::DENIED)?;
        let mut blocked: CounterMap = open(bpf_dir, pins::BLOCKED)?;
        for other_ports in [TCP, UDP].map(|protocol| protocol_port(protocol, 0)) {
            if blocked.get(&other_ports, 0).is_err() {
                create(&mut blocked, other_ports)?;
            }
        }

        Ok(Self {
            rules: denied.keys().collect::<Result<_, _>>()?,
            denied,
            blocked,
            samples: open(bpf_dir, pins::EVENTS)?,
        })
    }

    /// Creates counters for these rules in advance, so that the BPF programs only have to increment
    /// them. Removes the counters of all other rules.
    pub(super) fn set_rules(&mut self, numbers: impl Iterator<Item = u32>) -> anyhow::Result<()> {
        let fixed = [0, Verdict::CLOSED.rule, Verdict::SPOOFED.rule];
        let wanted: BTreeSet<_> = fixed
            .into_iter()
            .chain(numbers)
            .take(MAX_COUNTED_RULES as usize)
            .collect();

        for number in self.rules.extract_if(.., |number| !wanted.contains(number)) {
            self.denied.remove(&number)?;
        }
        for number in &wanted - &self.rules {
            create(&mut self.denied, number)?;
            self.rules.insert(number);
        }

        Ok(())
    }

    /// Returns the denied packets by [`Verdict::rule`].
    #[must_use]
    pub fn denied(&self) -> BTreeMap<u32, u64> {
        sums(&self.denied)
    }

    /// Returns the blocked attempts to connect, by [`protocol_port`].
    #[must_use]
    pub fn blocked(&self) -> BTreeMap<u32, u64> {
        sums(&self.blocked)
    }

    /// Returns the next sample of a denied packet.
    pub fn next_sample(&mut self) -> Option<Denial> {
        Denial::read(&self.samples.next()?)
    }
}

fn create(map: &mut CounterMap, key: u32) -> anyhow::Result<()> {
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    Ok(map.insert(
        &key,
        PerCpuValues::try_from(vec![0; cpus.get() as usize])?,
        0,
    )?)
}

fn sums(map: &CounterMap) -> BTreeMap<u32, u64> {
    map.iter()
        .map_while(Result::ok)
        .map(|(key, cpus)| (key, cpus.iter().sum()))
        .collect()
}
