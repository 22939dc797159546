//! Subnets of named networks, for commands that allocate addresses themselves.

use std::net::IpAddr;

use weave_api_types::network::{NamedNetwork, NetworkState};
use weave_client::client::Client;
use weave_endpoints::Error;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::network::NetworkName;

use super::Failure;

/// Named networks that the daemon knows.
pub(super) struct Subnets(Vec<NamedNetwork>);

impl Subnets {
    pub async fn read(client: &Client) -> Result<Self, Failure> {
        Ok(Self(client.report().await?.networks))
    }

    /// Returns whether an IPv4 address is on a named network.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|one| IpNetwork::from(one.subnet).contains(ip))
    }

    /// Returns the subnet of the active network with this name.
    pub fn active(&self, name: &NetworkName) -> Result<Cidr, Error> {
        let is_it = |one: &&NamedNetwork| one.name == name.as_str() && one.state == NetworkState::Active;
        let found = self.0.iter().find(is_it).map(|one| one.subnet);
        found.ok_or_else(|| Error::NoNetwork(name.clone()))
    }

    /// Returns the subnets of all networks with this name, of which a partition can leave several.
    pub fn all(&self, name: &NetworkName) -> Result<Vec<Cidr>, Error> {
        let named = self.0.iter().filter(|one| one.name == name.as_str());
        let subnets = Vec::from_iter(named.map(|one| one.subnet));
        if subnets.is_empty() {
            return Err(Error::NoNetwork(name.clone()));
        }
        Ok(subnets)
    }
}
