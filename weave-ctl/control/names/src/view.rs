//! Networks of a DNS client, in the order in which names are looked up on them (control.md 2.9).

use std::cmp::Reverse;
use std::net::IpAddr;

use weave_types::network::{DEFAULT, Network};

use crate::containers::{ContainerLink, DnsClient, NetworkMembership};
use crate::entry::NameScope;
use crate::resolve::LookupOutcome;
use crate::zone::Zone;

/// Kind of a network.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientNetworkKind<'a> {
    Default,
    Named(&'a Network),
    /// Docker network of another driver.
    Docker,
}

/// One network of a querier.
#[derive(Clone, Copy)]
pub(crate) struct ClientNetwork<'a> {
    pub(crate) kind: ClientNetworkKind<'a>,
    /// Name by which the querier knows the network.
    pub(crate) name: &'a str,
    pub(crate) links: &'a [ContainerLink],
    priority: i64,
    is_internal: bool,
}

impl<'a> ClientNetwork<'a> {
    /// Returns the networks that Docker's server searches for a querier, in its order.
    pub(crate) fn all_of_docker(zone: &'a Zone, querier: DnsClient) -> Vec<Self> {
        let mut places: Vec<_> = zone
            .containers
            .find(querier)
            .into_iter()
            .flat_map(|container| &container.networks)
            .map(|membership| Self::of(zone, membership))
            .collect();
        places.sort_by_key(Self::rank);
        places
    }

    fn rank(&self) -> (Reverse<i64>, bool, &'a str) {
        (Reverse(self.priority), self.is_internal, self.name)
    }

    fn on(network: Option<&'a Network>) -> Self {
        Self {
            kind: network.map_or(ClientNetworkKind::Default, ClientNetworkKind::Named),
            name: network.map_or(DEFAULT, |network| network.name.as_str()),
            links: &[],
            priority: 0,
            is_internal: network.is_some_and(|network| network.internal),
        }
    }

    fn of(zone: &'a Zone, membership: &'a NetworkMembership) -> Self {
        let mut place = Self::on(None);
        if !membership.is_weave {
            place.kind = ClientNetworkKind::Docker;
            place.is_internal = !membership.has_gateway;
        } else if let Some(address) = membership.addresses.first() {
            place = Self::on(network_at(zone, *address));
        }

        place.name = &membership.network;
        place.links = &membership.links;
        place.priority = membership.priority;
        place
    }
}

fn network_at(zone: &Zone, address: IpAddr) -> Option<&Network> {
    zone.networks.at(address).map(|entry| &entry.network)
}

/// Project and networks of a querier.
pub(crate) struct ClientView<'a> {
    pub(crate) scope: &'a NameScope,
    /// See [`Container::project_names`](crate::containers::Container::project_names).
    pub(crate) project_names: &'a [String],
    pub(crate) places: Vec<ClientNetwork<'a>>,
    /// Whether a runtime other than Docker has given the querier a route to the outside; see
    /// [`Zone::other_exits`].
    has_other_exit: bool,
}

impl<'a> ClientView<'a> {
    /// Collects the project and networks of `querier`. A querier without a weave interface is
    /// treated as being on the default network.
    pub(crate) fn of(zone: &'a Zone, querier: DnsClient) -> Self {
        let mut view = Self {
            scope: &NameScope::Plain,
            project_names: &[],
            places: Vec::new(),
            has_other_exit: false,
        };

        if let Some(container) = zone.containers.find(querier) {
            view.scope = &container.scope;
            let parts = zone.containers.parts(container);
            let mut declared = parts
                .iter()
                .copied()
                .map(|part| part.project_names.as_slice());
            view.project_names = declared.find(|names| !names.is_empty()).unwrap_or_default();

            let memberships = parts.iter().copied().flat_map(|part| &part.networks);
            view.places
                .extend(memberships.map(|membership| ClientNetwork::of(zone, membership)));
            for address in parts.iter().flat_map(|part| &part.attached) {
                view.join(network_at(zone, *address));
                view.has_other_exit |= zone.other_exits.contains(address);
            }
        } else if let DnsClient::Address(address) = querier {
            let entry = zone.reverse(address);
            let told = entry.and_then(|entry| entry.tags.network.as_deref());
            view.scope = entry.map_or(&NameScope::Plain, |entry| &entry.scope);
            view.join(network_at(zone, address).or(told));
        }

        if view
            .places
            .iter()
            .all(|place| place.kind == ClientNetworkKind::Docker)
        {
            view.join(None);
        }

        // Sort the networks in Docker's search order, but put the default network last, because all
        // projects share it.
        view.places
            .sort_by_key(|place| (place.kind == ClientNetworkKind::Default, place.rank()));
        view
    }

    fn join(&mut self, network: Option<&'a Network>) {
        if !self.is_on(network) {
            self.places.push(ClientNetwork::on(network));
        }
    }

    /// Returns whether the querier is on a named network, or with `None` on the default network.
    pub(crate) fn is_on(&self, network: Option<&Network>) -> bool {
        let kind = network.map_or(ClientNetworkKind::Default, ClientNetworkKind::Named);
        self.places.iter().any(|place| place.kind == kind)
    }

    pub(crate) fn has_exit(&self) -> bool {
        self.has_other_exit || self.places.iter().any(|place| !place.is_internal)
    }

    /// Returns the outcome for a name that the querier's networks do not have.
    pub(crate) fn missing(&self) -> LookupOutcome {
        if self.has_exit() {
            LookupOutcome::Missing
        } else {
            LookupOutcome::NoExit
        }
    }

    /// Returns whether a container whose names are still unknown is starting on one of the
    /// querier's networks.
    pub(crate) fn expects_neighbour(&self, zone: &Zone) -> bool {
        let mut starting = zone.containers.undescribed();
        starting.any(|address| self.is_on(network_at(zone, address)))
    }
}
