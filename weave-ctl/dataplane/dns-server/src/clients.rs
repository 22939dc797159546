//! Decides which egress rules apply to a query (control.md 6.10).
//!
//! A query can wait in a socket for longer than its container exists, and the next container may
//! have the same address. So the table also remembers when each address was vacated, and a query
//! that arrived before that is never answered.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;
use weave_policy::domains::{Clients, DnsRestriction, NameRules};

/// Maximum number of vacated addresses that are remembered individually. Beyond that, they are
/// replaced by a single time, `DnsClientTable::horizon`.
const MAX_VACATED: usize = 4096;

/// Sender of a query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QuerySender {
    /// A query to the host's server: its source address, and the earliest time at which it can have
    /// arrived.
    At(IpAddr, Instant),
    /// A query to a server inside a container: the container's weave address if known, and the time
    /// at which that server started.
    Inside(Option<IpAddr>, Instant),
}

/// Decision about a query.
pub(crate) enum QueryAdmission {
    Unrestricted,
    Restricted(RestrictedClient),
    /// The query has to wait, because its sender's rules are not known.
    Unknown,
    /// The query gets no answer, because its sender has ended, and may have had rules.
    Ended,
}

/// Client with egress rules.
pub(crate) struct RestrictedClient {
    pub(crate) address: IpAddr,
    pub(crate) rules: Arc<NameRules>,
    /// A name in the client's rules that resolves to the same containers as the queried name. Only
    /// set if the rules do not list the queried name itself.
    pub(crate) synonym: Option<String>,
    /// Lock that lets only one of the client's queries at a time wait for its addresses to be
    /// allowed in the kernel.
    pub(crate) turn: Arc<Mutex<()>>,
}

/// Clients of all servers of a host.
pub(crate) struct DnsClientTable {
    /// `None` until the rules that an earlier daemon has left are known.
    current: Option<Clients>,
    has_restricted: bool,
    /// One lock for each restricted port, by interface index. It lets one query of that port at a
    /// time wait for the kernel.
    turns: BTreeMap<u32, Arc<Mutex<()>>>,
    /// Time at which each address was last taken from a restricted port.
    vacated: BTreeMap<IpAddr, Instant>,
    /// Time before which `vacated` is incomplete. An older query from an address that no port has
    /// now may come from a container that has ended, so it is not answered.
    horizon: Option<Instant>,
}

impl DnsClientTable {
    /// Creates an empty table. With `awaits_policy`, an earlier daemon has left egress rules
    /// behind, and all queries wait until `set` provides them.
    pub(crate) fn new(awaits_policy: bool) -> Self {
        Self {
            current: (!awaits_policy).then(Clients::new),
            has_restricted: false,
            turns: BTreeMap::new(),
            vacated: BTreeMap::new(),
            horizon: awaits_policy.then(Instant::now),
        }
    }

    /// Replaces the clients. The ports that are missing from `clients` must be gone by `now`.
    pub(crate) fn set(&mut self, clients: Clients, now: Instant) {
        if self.vacated.len() >= MAX_VACATED {
            self.horizon = std::mem::take(&mut self.vacated).into_values().max();
        }

        for (address, old) in self.current.iter().flatten() {
            let has_left = clients.get(address).is_none_or(|new| new.port != old.port);
            if has_left && old.restriction != DnsRestriction::None {
                self.vacated.insert(*address, now);
            }
        }

        self.turns = clients
            .values()
            .filter(|client| client.restriction != DnsRestriction::None)
            .map(|client| {
                (
                    client.port,
                    self.turns.get(&client.port).cloned().unwrap_or_default(),
                )
            })
            .collect();
        self.has_restricted = !self.turns.is_empty();
        self.current = Some(clients);
    }

    /// Returns whether the decision about a query can depend on when it arrived.
    pub(crate) fn needs_arrival_times(&self) -> bool {
        self.has_restricted || self.horizon.is_some() || !self.vacated.is_empty()
    }

    /// Returns the addresses of the sandboxes, which are clients that may only resolve the names in
    /// their rules. Clients whose rules are still unknown are included. Returns `None` while the
    /// clients themselves are unknown.
    pub(crate) fn sandboxes(&self) -> Option<Vec<IpAddr>> {
        let sandboxes =
            self.current
                .as_ref()?
                .iter()
                .filter(|(_, client)| match &client.restriction {
                    DnsRestriction::None => false,
                    DnsRestriction::Unknown => true,
                    DnsRestriction::Rules(rules) => rules.limits_lookups(),
                });
        Some(sandboxes.map(|(address, _)| *address).collect())
    }

    pub(crate) fn admit(&self, sender: QuerySender) -> QueryAdmission {
        let Some(clients) = &self.current else {
            return QueryAdmission::Unknown;
        };

        match sender {
            QuerySender::At(address, arrived) => {
                let is_forgotten = self.horizon >= Some(arrived) && !clients.contains_key(&address);
                if is_forgotten || self.vacated.get(&address) >= Some(&arrived) {
                    return QueryAdmission::Ended;
                }

                // Containers that are not attached have no rules.
                self.admit_port(address)
                    .unwrap_or(QueryAdmission::Unrestricted)
            }
            QuerySender::Inside(address, started) => {
                if let Some(admission) = address.and_then(|address| self.admit_port(address)) {
                    return admission;
                }

                let vacated = match address {
                    Some(address) => self.vacated.get(&address),
                    None => self.vacated.values().max(),
                };
                // The container is attached but has no port in the table, so the port is either not
                // reported yet or already deleted. Make the query wait if that port could have
                // rules.
                if self.has_restricted || vacated >= Some(&started) {
                    QueryAdmission::Unknown
                } else {
                    QueryAdmission::Unrestricted
                }
            }
        }
    }

    /// Returns `None` if no port has the address.
    fn admit_port(&self, address: IpAddr) -> Option<QueryAdmission> {
        let client = self.current.as_ref()?.get(&address)?;
        Some(match &client.restriction {
            DnsRestriction::None => QueryAdmission::Unrestricted,
            DnsRestriction::Unknown => QueryAdmission::Unknown,
            DnsRestriction::Rules(rules) => QueryAdmission::Restricted(RestrictedClient {
                address,
                rules: Arc::clone(rules),
                synonym: None,
                turn: self.turns.get(&client.port).cloned().unwrap_or_default(),
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use weave_policy::domains::DnsPolicyClient;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 18, 0, 2));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

    fn clients(port: u32, restriction: DnsRestriction) -> Clients {
        [(ADDRESS, DnsPolicyClient { port, restriction })].into()
    }

    fn with_rules(port: u32) -> Clients {
        clients(port, DnsRestriction::Rules(Arc::default()))
    }

    /// Returns three times in the future.
    fn times() -> [Instant; 3] {
        [10, 20, 30].map(|seconds| Instant::now() + Duration::from_secs(seconds))
    }

    #[test]
    fn a_query_that_has_outlived_its_container_gets_the_rights_of_no_other() {
        let [before, end, after] = times();

        for successor in [
            Clients::new(),
            clients(2, DnsRestriction::None),
            with_rules(2),
        ] {
            for predecessor in [with_rules(1), clients(1, DnsRestriction::Unknown)] {
                let mut table = DnsClientTable::new(false);
                table.set(predecessor, before);
                table.set(successor.clone(), end);

                let has_ended = |address, at| {
                    matches!(
                        table.admit(QuerySender::At(address, at)),
                        QueryAdmission::Ended
                    )
                };

                assert!(has_ended(ADDRESS, before));
                assert!(!has_ended(ADDRESS, after) && !has_ended(OTHER, before));
            }
        }
    }

    #[test]
    fn a_query_that_has_waited_for_labels_is_answered() {
        let [arrived, labelled, _] = times();
        let mut table = DnsClientTable::new(false);
        table.set(clients(1, DnsRestriction::Unknown), arrived);

        let sender = QuerySender::At(ADDRESS, arrived);
        assert!(matches!(table.admit(sender), QueryAdmission::Unknown));

        table.set(clients(1, DnsRestriction::None), labelled);
        assert!(matches!(table.admit(sender), QueryAdmission::Unrestricted));
    }

    #[test]
    fn queries_for_an_earlier_daemon_count_only_from_ports_that_still_exist() {
        let earlier = Instant::now();
        let [now, ..] = times();
        let mut table = DnsClientTable::new(true);

        assert!(matches!(
            table.admit(QuerySender::At(OTHER, now)),
            QueryAdmission::Unknown
        ));

        table.set(clients(1, DnsRestriction::None), now);
        let admit = |address, arrived| table.admit(QuerySender::At(address, arrived));

        assert!(matches!(admit(OTHER, earlier), QueryAdmission::Ended));
        assert!(matches!(admit(OTHER, now), QueryAdmission::Unrestricted));
        assert!(matches!(
            admit(ADDRESS, earlier),
            QueryAdmission::Unrestricted
        ));
    }

    #[test]
    fn the_last_sandbox_gains_nothing_by_losing_its_port() {
        let [started, end, later] = times();
        let mut table = DnsClientTable::new(false);
        table.set(with_rules(1), started);
        table.set(Clients::new(), end);

        for address in [Some(ADDRESS), None] {
            let admit = |started| table.admit(QuerySender::Inside(address, started));
            assert!(matches!(admit(started), QueryAdmission::Unknown));
            assert!(matches!(admit(later), QueryAdmission::Unrestricted));
        }
    }
}
