//! Addresses of known peers, for which handshake slots are reserved (see `admission`).

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::Mutex;

use super::admission;

/// Maximum number of addresses; the least recently confirmed ones are removed first.
const MAX_ADDRESSES: usize = 8192;

/// Addresses of current and former peers. The node adds them; the task that accepts connections
/// reads them.
#[derive(Debug, Default)]
pub(crate) struct KnownAddresses(Mutex<AddressTable>);

#[derive(Debug, Default)]
struct AddressTable {
    /// Sequence number of the last call that confirmed the address.
    confirmed: HashMap<IpAddr, u64>,
    calls: u64,
}

impl KnownAddresses {
    /// Adds or confirms addresses.
    pub(crate) fn remember(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let mut table = self.0.lock();
        table.calls += 1;
        let now = table.calls;
        let addresses = addresses
            .into_iter()
            .map(|address| (admission::source_of(address), now));
        table.confirmed.extend(addresses);

        if table.confirmed.len() > MAX_ADDRESSES {
            let mut calls: Vec<u64> = table.confirmed.values().copied().collect();
            let (_, oldest_to_keep, _) =
                calls.select_nth_unstable_by(MAX_ADDRESSES / 2, |a, b| b.cmp(a));
            let oldest_to_keep = *oldest_to_keep;
            table.confirmed.retain(|_, call| *call >= oldest_to_keep);
        }
    }

    /// Returns whether a known peer has this address.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let table = self.0.lock();
        table.confirmed.contains_key(&admission::source_of(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn the_oldest_addresses_are_removed() {
        let known = KnownAddresses::default();
        for n in 0..100_000 {
            known.remember([host(n), host(0)]);
        }

        assert!(
            known.contains(host(0)) && known.contains(host(99_999)) && !known.contains(host(1))
        );
        assert!(known.0.lock().confirmed.len() <= MAX_ADDRESSES);
    }
}
