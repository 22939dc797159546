//! Shares of the connections that the daemon relays. No I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Sessions by client. When the table is full, the client that has the most loses its oldest, so nobody can shut others
/// out. Networks are compared before addresses, because one machine can have any number of IPv6 addresses.
pub(super) struct Sessions<T> {
    capacity: usize,
    /// Number of sessions so far, which is the latest ID.
    count: u64,
    by_client: BTreeMap<(IpAddr, u64), T>,
    /// Numbers of sessions by network, and by address.
    networks: BTreeMap<IpAddr, (usize, BTreeMap<IpAddr, usize>)>,
}

/// Returns the /24 or /64 of an address.
fn network(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() >> 8 << 8).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    }
}

impl<T> Sessions<T> {
    pub(super) const fn new(capacity: usize) -> Self {
        Self {
            capacity,
            count: 0,
            by_client: BTreeMap::new(),
            networks: BTreeMap::new(),
        }
    }

    /// Adds a session, drops another if the table is full, and returns the ID of the new one.
    pub(super) fn add(&mut self, client: IpAddr, session: T) -> u64 {
        if self.by_client.len() >= self.capacity
            && let Some((client, id)) = self.oldest_of_largest()
        {
            self.remove(client, id);
        }
        self.count += 1;
        self.by_client.insert((client, self.count), session);
        let (total, clients) = self.networks.entry(network(client)).or_default();
        *total += 1;
        *clients.entry(client).or_default() += 1;
        self.count
    }

    fn oldest_of_largest(&self) -> Option<(IpAddr, u64)> {
        let (_, clients) = self.networks.values().max_by_key(|(total, _)| *total)?;
        let (client, _) = clients.iter().max_by_key(|(_, count)| **count)?;
        self.by_client.range((*client, 0)..).next().map(|(key, _)| *key)
    }

    /// Drops a session, if it still exists.
    pub(super) fn remove(&mut self, client: IpAddr, id: u64) {
        if self.by_client.remove(&(client, id)).is_some()
            && let Some((total, clients)) = self.networks.get_mut(&network(client))
        {
            *total -= 1;
            match clients.get_mut(&client) {
                _ if *total == 0 => drop(self.networks.remove(&network(client))),
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(clients.remove(&client)),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn neither_one_address_nor_one_network_pushes_out_a_smaller_client() {
        let floods: [fn(u16) -> String; 2] = [|_| "fd00::9".to_owned(), |n| format!("fd00:9::{n:x}")];
        for flood in floods {
            let (mut sessions, client) = (Sessions::new(10), "fd00::1".parse().unwrap());
            let mut ids = vec![sessions.add(client, ()), sessions.add(client, ())];
            for n in 0..100 {
                sessions.add(flood(n).parse().unwrap(), ());
            }
            ids.push(sessions.add(client, ()));
            assert!(
                ids.iter()
                    .all(|id| sessions.by_client.contains_key(&(client, *id)))
            );
            assert_eq!(sessions.by_client.len(), 10);

            for (client, id) in Vec::from_iter(sessions.by_client.keys().copied()) {
                sessions.remove(client, id);
            }
            assert!(sessions.networks.is_empty());
        }
    }
}
