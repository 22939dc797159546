//! Decides who has sent a query to an address of the host (control.md 2.4).
//!
//! A source address alone proves nothing: a container on any bridge can reach the server, and can
//! forge a datagram's source. So each known source is tied to the interface on which its queries
//! have to arrive. A container with several addresses is one client, which is known by its weave
//! address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weave_names::containers::DnsClient;
use weave_types::address::IpNetwork;

use crate::answer::{ClientAccess, QueryClient};
use crate::wire::Transport;

/// Index of the loopback interface, in every network namespace.
const LOOPBACK_INTERFACE: u32 = 1;

/// Addresses of a host, and the subnets of the containers that may use its DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAddresses {
    /// Address of Docker's default bridge.
    pub docker: Option<Ipv4Addr>,
    /// Addresses of the weave bridge, with their prefix lengths. Clients in these subnets get
    /// addresses of the same subnet first.
    pub exposed: Vec<IpNetwork>,
    /// All addresses of the host. Docker's masquerading rule can give the host's own queries any of
    /// them.
    pub own: BTreeSet<Ipv4Addr>,
    /// Subnets of Docker's default bridge and of weave's networks.
    pub clients: Vec<ClientSubnet>,
    /// Other bridges that lead only to containers, but on which source addresses are not verified.
    pub unchecked_bridges: BridgeAddresses,
}

/// Addresses of bridges, by interface index.
pub type BridgeAddresses = BTreeMap<u32, BTreeSet<IpAddr>>;

/// Subnet whose addresses may query the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSubnet {
    pub subnet: IpNetwork,
    /// Index of an interface on which its queries may arrive.
    pub interface: u32,
}

/// Interface that another program has given an attached container, such as the one on
/// `docker_gwbridge`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondaryClient {
    /// Index of the host's interface on which its queries arrive.
    pub interface: u32,
    /// Address of the same container on a weave network.
    pub weave_address: Ipv4Addr,
    /// Whether the interface is known to lead to the outside. For Docker's own networks, that comes
    /// from Docker's description of the network instead.
    #[serde(default)]
    pub is_exit: bool,
}

/// Secondary interfaces of attached containers, by their addresses.
pub type SecondaryClients = BTreeMap<Ipv4Addr, SecondaryClient>;

/// How a query has reached the server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryArrival {
    pub(crate) source: Ipv4Addr,
    /// Address of this server that the client has used.
    pub(crate) destination: Option<Ipv4Addr>,
    /// Index of the receiving interface. A TCP connection has none, because its handshake has
    /// proved the source.
    pub(crate) interface: Option<u32>,
    pub(crate) transport: Transport,
    /// Earliest time at which the query can have arrived.
    pub(crate) time: Instant,
}

impl QueryArrival {
    fn is_through(&self, interface: u32) -> bool {
        self.interface.is_none_or(|actual| actual == interface)
    }
}

/// All that a server knows about the sources of its clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClientNetworks {
    pub(crate) host: HostAddresses,
    pub(crate) secondary: SecondaryClients,
    /// True if other clients may resolve the names of this cluster too. Set if the user chose the
    /// listening address, and with it who can reach the server.
    pub(crate) is_open: bool,
}

impl ClientNetworks {
    /// Returns the client that has sent a query.
    pub(crate) fn client(&self, arrival: &QueryArrival) -> QueryClient {
        let known = self.identify(arrival);
        let access = match known {
            Some(_) => ClientAccess::Full,
            None if self.is_open => ClientAccess::Local,
            None => ClientAccess::Denied,
        };

        let mut exposed = self.host.exposed.iter().copied();
        QueryClient {
            transport: arrival.transport,
            subnet: exposed.find(|subnet| subnet.contains(arrival.source.into())),
            access,
            querier: known.unwrap_or_else(|| self.stranger(arrival)),
        }
    }

    /// Returns whether an address belongs to this host, or to a subnet of its clients.
    pub(crate) fn is_nearby(&self, address: Ipv4Addr) -> bool {
        let mut subnets = self.host.clients.iter();

        address.is_loopback()
            || self.host.own.contains(&address)
            || subnets.any(|client| client.subnet.contains(address.into()))
    }

    /// Returns `None` unless the sender is the host, a container on Docker's default bridge, or an
    /// attached container.
    fn identify(&self, arrival: &QueryArrival) -> Option<DnsClient> {
        if self.is_from_host(arrival) {
            return Some(DnsClient::Host);
        }

        if let Some(client) = self.secondary.get(&arrival.source) {
            let querier = DnsClient::Address(client.weave_address.into());
            return arrival.is_through(client.interface).then_some(querier);
        }

        let source = arrival.source.into();
        let mut subnets = self.host.clients.iter();
        subnets
            .any(|client| client.subnet.contains(source) && arrival.is_through(client.interface))
            .then_some(DnsClient::Address(source))
    }

    fn is_from_host(&self, arrival: &QueryArrival) -> bool {
        // The kernel drops packets from outside that have an address of one of the host's
        // interfaces as their source. Other loopback addresses do pass a bridge with
        // `route_localnet`, which Docker sets if it runs without its proxy.
        arrival.destination == Some(arrival.source)
            || self.host.own.contains(&arrival.source)
            || (arrival.source.is_loopback() && arrival.is_through(LOOPBACK_INTERFACE))
    }

    /// Returns the client for a query that `identify` has rejected. If the source address belongs
    /// to a local container or to the host, it is forged, and is replaced so that the sender cannot
    /// resolve names as that container.
    fn stranger(&self, arrival: &QueryArrival) -> DnsClient {
        let is_forged =
            self.is_nearby(arrival.source) || self.secondary.contains_key(&arrival.source);
        let address = if is_forged {
            Ipv4Addr::UNSPECIFIED
        } else {
            arrival.source
        };

        DnsClient::Address(address.into())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const DOCKER0: u32 = 3;
    const WEAVE: u32 = 4;
    const GWBRIDGE: u32 = 5;
    const OTHER_BRIDGE: u32 = 6;

    fn networks() -> ClientNetworks {
        let clients = [("172.17.0.1/16", DOCKER0), ("10.32.0.0/12", WEAVE)];
        let secondary = [("172.17.0.9", DOCKER0), ("172.18.0.9", GWBRIDGE)];

        let mut networks = ClientNetworks::default();
        networks.host.own.insert("192.0.2.1".parse().unwrap());

        for (subnet, interface) in clients {
            let subnet = subnet.parse().unwrap();
            networks
                .host
                .clients
                .push(ClientSubnet { subnet, interface });
        }

        for (address, interface) in secondary {
            let client = SecondaryClient {
                is_exit: false,
                interface,
                weave_address: "10.32.0.9".parse().unwrap(),
            };
            networks.secondary.insert(address.parse().unwrap(), client);
        }

        networks
    }

    fn sender(source: &str, interface: u32) -> String {
        let client = networks().client(&QueryArrival {
            source: source.parse().unwrap(),
            destination: Some("172.17.0.1".parse().unwrap()),
            interface: Some(interface),
            transport: Transport::Udp,
            time: Instant::now(),
        });

        match (client.access, client.querier) {
            (ClientAccess::Full, DnsClient::Address(address)) => address.to_string(),
            (ClientAccess::Full, _) => "host".to_owned(),
            _ => "nobody".to_owned(),
        }
    }

    #[test]
    fn a_source_counts_only_on_its_own_interface() {
        for (source, interface, expected) in [
            ("192.0.2.1", DOCKER0, "host"),
            ("127.0.0.2", LOOPBACK_INTERFACE, "host"),
            ("172.17.0.2", DOCKER0, "172.17.0.2"),
            ("10.32.0.2", WEAVE, "10.32.0.2"),
            ("172.18.0.2", GWBRIDGE, "nobody"),
            ("172.19.0.2", OTHER_BRIDGE, "nobody"),
            ("127.0.0.2", OTHER_BRIDGE, "nobody"),
            ("172.17.0.2", OTHER_BRIDGE, "nobody"),
            ("172.18.0.9", OTHER_BRIDGE, "nobody"),
            ("10.32.0.2", DOCKER0, "nobody"),
        ] {
            assert_eq!(
                sender(source, interface),
                expected,
                "{source} on {interface}"
            );
        }
    }

    #[test]
    fn a_container_is_one_client_at_all_its_addresses() {
        for (source, interface) in [
            ("10.32.0.9", WEAVE),
            ("172.17.0.9", DOCKER0),
            ("172.18.0.9", GWBRIDGE),
        ] {
            assert_eq!(sender(source, interface), "10.32.0.9");
        }
    }
}
