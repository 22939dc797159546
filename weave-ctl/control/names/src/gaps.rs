//! Tracks which names may still be missing from the zone just after the daemon has started
//! (control.md 2.2). Queries that depend on those names are delayed.

use std::collections::HashSet;
use std::net::IpAddr;

use weave_types::address::IpNetwork;

use crate::zone::wire;

/// Names that may be missing from the zone.
#[derive(Debug, Default)]
pub enum ZoneGaps {
    /// Nothing is loaded yet.
    Everything,
    /// Other peers have not sent their names yet, so any name that is missing from the zone may
    /// still arrive.
    OtherPeers(ExpectedNames),
    /// The zone is complete.
    #[default]
    Nothing,
}

/// Names and addresses that other peers had before the start, and have not sent again.
#[derive(Debug, Default)]
pub struct ExpectedNames {
    /// Lower-cased names in wire format.
    names: HashSet<Box<[u8]>>,
    addresses: HashSet<IpAddr>,
    /// Allocation ranges.
    ranges: Vec<IpNetwork>,
}

impl ExpectedNames {
    /// Collects `subjects`, each an address or a lower-cased name with its final dot. `ranges` are
    /// the allocation ranges.
    pub fn new<'a>(subjects: impl Iterator<Item = &'a str>, ranges: Vec<IpNetwork>) -> Self {
        let mut expected = Self {
            ranges,
            ..Self::default()
        };

        for subject in subjects {
            if let Ok(address) = subject.parse() {
                expected.addresses.insert(address);
            } else {
                expected.names.extend(wire(subject));
            }
        }

        expected
    }
}

impl ZoneGaps {
    /// Returns whether further answers are expected for a lower-cased name in wire format.
    pub fn expects(&self, name: &[u8]) -> bool {
        match self {
            Self::Everything => true,
            Self::OtherPeers(expected) => expected.names.contains(name),
            Self::Nothing => false,
        }
    }

    /// Returns whether `address` may have a name that has not arrived in the zone yet.
    #[must_use]
    pub fn may_name(&self, address: IpAddr) -> bool {
        match self {
            Self::Everything => true,
            Self::OtherPeers(ExpectedNames {
                addresses, ranges, ..
            }) => {
                addresses.contains(&address) || ranges.iter().any(|range| range.contains(address))
            }
            Self::Nothing => false,
        }
    }
}
