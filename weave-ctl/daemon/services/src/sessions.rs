//! Table of the connections that the daemon relays, with fair eviction when it is full. No I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Client of a service. The order of the fields sorts the clients of one service together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RelayClient {
    /// Port of the service.
    pub(super) port: u16,
    /// Address of the client.
    pub(super) address: IpAddr,
}

/// Sessions by client. When the table is full, a session is evicted: the busiest service is chosen,
/// then its busiest client network, then the busiest address in that network, which loses its
/// oldest session. So no client can crowd others out, even with any number of IPv6 addresses.
pub(super) struct RelaySessionTable<T> {
    capacity: usize,
    /// Number of sessions so far, which is the latest ID.
    count: u64,
    by_client: BTreeMap<(RelayClient, u64), T>,
    /// Numbers of sessions in each of the three [`groups`].
    sizes: [BTreeMap<RelayClient, usize>; 3],
}

/// Returns the keys of the three groups that a client belongs to: its service, its /24 or /64
/// subnet within that service, and its own address.
fn groups(client: RelayClient) -> [RelayClient; 3] {
    let network: IpAddr = match client.address {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() >> 8 << 8).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    };

    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), network, client.address]
        .map(|address| RelayClient { address, ..client })
}

impl<T> RelaySessionTable<T> {
    pub(super) const fn new(capacity: usize) -> Self {
        Self {
            capacity,
            count: 0,
            by_client: BTreeMap::new(),
            sizes: [const { BTreeMap::new() }; 3],
        }
    }

    /// Adds a session, drops another if the table is full, and returns the ID of the new one.
    pub(super) fn add(&mut self, client: RelayClient, session: T) -> u64 {
        if self.by_client.len() >= self.capacity
            && let Some((client, id)) = self.oldest_of_largest()
        {
            self.remove(client, id);
        }

        self.count += 1;
        self.by_client.insert((client, self.count), session);
        for (sizes, group) in self.sizes.iter_mut().zip(groups(client)) {
            *sizes.entry(group).or_default() += 1;
        }

        self.count
    }

    fn oldest_of_largest(&self) -> Option<(RelayClient, u64)> {
        let mut largest = *self.sizes[0].iter().max_by_key(|(_, size)| **size)?.0;
        for (level, sizes) in self.sizes.iter().enumerate().skip(1) {
            // The key of a group sorts directly before those of its members.
            let members = sizes
                .range(largest..)
                .take_while(|(key, _)| groups(**key)[level - 1] == largest);
            largest = *members.max_by_key(|(_, size)| **size)?.0;
        }

        self.by_client
            .range((largest, 0)..)
            .next()
            .map(|(key, _)| *key)
    }

    /// Drops a session, if it still exists.
    pub(super) fn remove(&mut self, client: RelayClient, id: u64) {
        if self.by_client.remove(&(client, id)).is_none() {
            return;
        }

        for (sizes, group) in self.sizes.iter_mut().zip(groups(client)) {
            match sizes.get_mut(&group) {
                Some(size) if *size > 1 => *size -= 1,
                _ => drop(sizes.remove(&group)),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn no_address_network_or_service_pushes_out_a_smaller_client() {
        let floods: [fn(u16) -> (u16, String); 3] = [
            |_| (80, "fd00::9".to_owned()),
            |n| (80, format!("fd00:9::{n:x}")),
            |n| (81, format!("fd00:9:{n:x}::1")),
        ];

        for flood in floods {
            let mut sessions = RelaySessionTable::new(10);
            let client = RelayClient {
                port: 80,
                address: "fd00::1".parse().unwrap(),
            };
            let mut ids = vec![sessions.add(client, ()), sessions.add(client, ())];

            for (port, address) in (0..100).map(flood) {
                let address = address.parse().unwrap();
                sessions.add(RelayClient { port, address }, ());
            }
            ids.push(sessions.add(client, ()));

            assert!(
                ids.iter()
                    .all(|id| sessions.by_client.contains_key(&(client, *id)))
            );
            assert_eq!(sessions.by_client.len(), 10);

            let remaining: Vec<_> = sessions.by_client.keys().copied().collect();
            for (client, id) in remaining {
                sessions.remove(client, id);
            }

            assert!(sessions.sizes.iter().all(BTreeMap::is_empty));
        }
    }
}
