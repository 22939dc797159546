//! Records the external names that each container has recently resolved. They are used to label
//! flows with domain names, and to keep existing connections working when a container gets its
//! first rule that allows them by name.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weave_policy::domains::NameResolution;

/// Maximum number of clients.
const MAX_CLIENTS: usize = 512;
/// Maximum number of addresses, and of unreported names, of one client.
const MAX_ENTRIES: usize = 512;

/// Recent lookups, by an address of the client.
#[derive(Default)]
pub struct RecentLookups {
    state: Mutex<LookupHistory>,
    has_unreported: Notify,
}

#[derive(Default)]
struct LookupHistory {
    clients: HashMap<IpAddr, ClientLookups>,
    /// Serial number of the latest lookup.
    serial: u64,
}

#[derive(Default)]
struct ClientLookups {
    /// Each resolved name and address, with the serial number of the latest lookup that returned
    /// it.
    resolved: HashMap<NameResolution, u64>,
    /// Number of queries for each name that is not reported yet.
    unreported: BTreeMap<(String, QueryFate), u64>,
    /// Serial number of the client's latest lookup.
    serial: u64,
}

/// Reason why a query will not be followed by a connection to the queried name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueryFate {
    /// The container's `weave.egress` label does not list the name.
    Refused,
    /// SRV records have referred the client to other names.
    Referred,
}

/// Queries for one name that led to no connection, and so have to be reported separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreportedQueries {
    pub fate: QueryFate,
    /// An address of the container.
    pub client: IpAddr,
    /// Printable name in lower case, without a final dot or a search domain.
    pub name: String,
    /// Number of queries.
    pub count: u64,
}

impl LookupHistory {
    /// Returns the entry of a client that has just sent a query. If the table is full, a new client
    /// replaces the one that has been silent longest.
    fn client(&mut self, address: IpAddr) -> &mut ClientLookups {
        if self.clients.len() >= MAX_CLIENTS && !self.clients.contains_key(&address) {
            let oldest = self.clients.values().map(|client| client.serial).min();
            self.clients
                .retain(|_, client| Some(client.serial) != oldest);
        }

        self.serial += 1;
        let client = self.clients.entry(address).or_default();
        client.serial = self.serial;
        client
    }
}

impl RecentLookups {
    /// Remembers the results of a lookup from an address.
    pub fn add(&self, client: IpAddr, resolved: Vec<NameResolution>) {
        let mut state = self.state.lock();
        let client = state.client(client);
        client.resolved.extend(
            resolved
                .into_iter()
                .map(|resolution| (resolution, client.serial)),
        );

        if client.resolved.len() > MAX_ENTRIES {
            let mut all: Vec<_> = std::mem::take(&mut client.resolved).into_iter().collect();
            all.sort_unstable_by_key(|(_, serial)| *serial);
            client
                .resolved
                .extend(all.into_iter().rev().take(MAX_ENTRIES * 3 / 4));
        }
    }

    pub(crate) fn report(&self, client: IpAddr, name: &str, fate: QueryFate) {
        let mut state = self.state.lock();
        let unreported = &mut state.client(client).unreported;
        let key = (name.to_owned(), fate);
        if unreported.len() < MAX_ENTRIES || unreported.contains_key(&key) {
            *unreported.entry(key).or_default() += 1;
        }
        self.has_unreported.notify_one();
    }

    /// Returns the results of the lookups from this address, oldest first. A container may query
    /// from any of its addresses, so ask for each of them.
    #[must_use]
    pub fn resolved_by(&self, client: IpAddr) -> Vec<NameResolution> {
        let state = self.state.lock();
        let mut all: Vec<_> = state
            .clients
            .get(&client)
            .into_iter()
            .flat_map(|client| &client.resolved)
            .collect();

        all.sort_unstable_by_key(|(_, serial)| **serial);
        all.into_iter()
            .map(|(resolution, _)| resolution.clone())
            .collect()
    }

    /// Returns the serial number of the latest lookup.
    #[must_use]
    pub fn serial(&self) -> u64 {
        self.state.lock().serial
    }

    /// Returns the names that resolved to `server` for the container with the addresses `own`.
    /// These are the names from lookups with a serial number above `since`, or else from the latest
    /// lookup. There can be several, because sites may share an address.
    #[must_use]
    pub fn names_of(&self, own: &[IpAddr], server: IpAddr, since: u64) -> Vec<NameResolution> {
        let state = self.state.lock();
        let mut found: Vec<_> = own
            .iter()
            .filter_map(|own| state.clients.get(own))
            .flat_map(|client| &client.resolved)
            .filter(|(resolution, _)| resolution.address == server)
            .collect();

        let latest = found.iter().map(|(_, serial)| *serial).max();
        found.retain(|(_, serial)| **serial > since || Some(*serial) == latest);

        found.sort_unstable_by_key(|(_, serial)| **serial);
        found
            .into_iter()
            .map(|(resolution, _)| resolution.clone())
            .collect()
    }

    /// Forgets the lookups from an address.
    pub fn forget(&self, client: IpAddr) {
        self.state.lock().clients.remove(&client);
    }

    /// Waits until [`Self::take_queries`] may have something.
    pub async fn wait_for_queries(&self) {
        self.has_unreported.notified().await;
    }

    /// Returns the queries since the last call that led to no connection.
    #[must_use]
    pub fn take_queries(&self) -> Vec<UnreportedQueries> {
        let mut all = Vec::new();
        for (&client, entry) in &mut self.state.lock().clients {
            let unreported = std::mem::take(&mut entry.unreported).into_iter();
            all.extend(unreported.map(|((name, fate), count)| UnreportedQueries {
                fate,
                client,
                name,
                count,
            }));
        }
        all
    }
}
