//! The host's own addresses on the weave network, which are assigned to the bridge (control.md
//! 7.4). Commands, CNI and Kubernetes all obtain them through this module.
//!
//! An address may have several uses: as a service address, as a gateway, or for `weave expose`. It
//! stays on the bridge until its last use is removed.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::operation;
use weave_api_types::v1::addresses::AddressUse;
use weave_api_types::v1::{Access, Route, schema};
use weave_firewall::expose::{self, Forwarding, OWNER};
use weave_firewall::gateway::Use;
use weave_netlink::NetError;
use weave_node_handle::{AllocateOptions, IfRemoved};
use weave_types::address::IpNetwork;
use weave_types::usable;

use crate::control::AddressLifetime;
use crate::{Endpoints, Error, WantedAddress};

/// Allocates addresses for this host, and adds them to the bridge: all of them, or none. A repetition gets the same ones.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddHostAddresses {
    pub wanted: Vec<WantedAddress>,
    pub purpose: AddressUse,
    /// Whether traffic between their subnets and other networks is masqueraded.
    pub masquerade: bool,
    /// Whether other machines and networks may reach the default network through this host. Without host keys, they always may.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub route: bool,
    /// Name of the addresses in WeaveDNS.
    pub name: Option<String>,
    /// Whether systemd-resolved is to ask WeaveDNS for the names of containers, until the addresses are removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_dns: bool,
}
operation!(AddHostAddresses => HostAddresses, Route::post("/v1/host-addresses/add", Access::Operator));

/// Removes a use from addresses of the bridge. An address is released, and loses its names, with its last use.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveHostAddresses {
    pub wanted: Vec<WantedAddress>,
    /// Defaults to `expose`, or to all uses if an address does not have that one.
    pub purpose: Option<AddressUse>,
}
operation!(RemoveHostAddresses => HostAddresses, Route::post("/v1/host-addresses/remove", Access::Operator));

/// Addresses that a request has stood for, in its order.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HostAddresses {
    #[schema(value_type = Vec<schema::Network>)]
    pub addresses: Vec<IpNetwork>,
}

fn use_of(purpose: AddressUse) -> Use {
    match purpose {
        AddressUse::Service => Use::Service,
        AddressUse::Gateway => Use::Gateway,
        AddressUse::Expose => Use::Expose,
    }
}

/// Returns whether `list` contains the IP address of `address`, ignoring prefix lengths.
fn has(list: &[IpNetwork], address: IpNetwork) -> bool {
    list.iter().any(|listed| listed.ip() == address.ip())
}

impl Endpoints {
    /// Assigns addresses to this host. Waits at most `limit` for each one; see [`Self::within`].
    ///
    /// # Errors
    /// If an address or the name is unusable or taken, or the kernel or the disk refuses. Nothing has changed then. If only
    /// systemd-resolved fails, the addresses stay.
    pub async fn add_host_addresses(
        &self,
        request: AddHostAddresses,
        limit: Option<Duration>,
    ) -> Result<HostAddresses, Error> {
        let control = self.control();
        let owned: Vec<_> = control
            .lookup(OWNER)
            .await?
            .into_iter()
            .map(IpNetwork::from)
            .collect();

        let mut addresses = Vec::new();
        let Err(error) = self.take_and_expose(&request, limit, &mut addresses).await else {
            if request.with_dns {
                control.host.resolve_names_at(&addresses).await?;
            }
            return Ok(HostAddresses { addresses });
        };

        // Undo what was done. Errors are only logged here, so that the first one is reported.
        let exposed = control.host.addresses(Use::Service);
        for address in addresses
            .into_iter()
            .filter(|address| !has(&exposed, *address))
        {
            if let Some(name) = &request.name
                && let Err(error) = control
                    .remove_names(OWNER, Some(address.ip()), Some(name))
                    .await
            {
                tracing::warn!(%error, %name, "the name of an address that is not exposed remains");
            }
            if !has(&owned, address)
                && let Err(error) = self.release_host_address(address).await
            {
                tracing::warn!(%error, %address, "an address that is not exposed stays allocated");
            }
        }

        Err(error)
    }

    /// Appends each address to `taken` as soon as this host owns it.
    async fn take_and_expose(
        &self,
        request: &AddHostAddresses,
        limit: Option<Duration>,
        taken: &mut Vec<IpNetwork>,
    ) -> Result<(), Error> {
        let control = self.control();
        let exposed = control.host.addresses(Use::Service);

        for wanted in &request.wanted {
            taken.push(match wanted {
                // Don't claim an address that the bridge already has. Weave Net's `/expose` route
                // may have added one that the allocator would refuse.
                WantedAddress::Exact(address)
                    if request.purpose != AddressUse::Expose && exposed.contains(address) =>
                {
                    *address
                }
                _ => self.within(limit, self.take_host_address(wanted)).await?,
            });
        }

        if let Some(name) = &request.name
            && self.settings().domain.is_some()
        {
            for address in &*taken {
                control
                    .node
                    .add_name(&OWNER.into(), None, address.ip(), name, IfRemoved::Restore)
                    .await?;
            }
        }

        let forwarding = Forwarding {
            masquerade: request.masquerade,
            is_routed: request.route,
        };
        Ok(control
            .host
            .expose(taken, use_of(request.purpose), forwarding)
            .await?)
    }

    async fn take_host_address(&self, wanted: &WantedAddress) -> Result<IpNetwork, Error> {
        wanted.check()?;
        let subnet = match wanted {
            WantedAddress::Exact(address) => {
                self.0
                    .claim(&OWNER.into(), *address, AddressLifetime::UntilReleased)
                    .await?;
                return Ok(*address);
            }
            WantedAddress::Network(name) => Some(self.control().subnet_of(name).await?),
            WantedAddress::Any(subnet) => *subnet,
        };

        self.settings().default_subnet.ok_or(Error::NoAllocation)?;
        let allocation = AllocateOptions {
            subnet,
            ..AllocateOptions::default()
        };

        Ok(self
            .control()
            .node
            .allocate(&OWNER.into(), allocation)
            .await?
            .into())
    }

    async fn release_host_address(&self, address: IpNetwork) -> Result<(), Error> {
        if let IpNetwork::V4(address) = address {
            self.control()
                .release(OWNER, Some(address.ip().into()))
                .await?;
        }
        Ok(())
    }

    /// Removes one use from addresses of this host, and releases the addresses that have no use left.
    ///
    /// # Errors
    /// If a network is unknown, or the kernel or the disk refuses.
    pub async fn remove_host_addresses(
        &self,
        request: RemoveHostAddresses,
    ) -> Result<HostAddresses, Error> {
        let control = self.control();
        let mut addresses = Vec::new();
        for wanted in &request.wanted {
            addresses.extend(self.find_host_addresses(wanted).await?);
        }

        let gateways = control.host.gateways();
        // Remove each address with the prefix length that it has on the bridge, even if the request
        // gives a different one.
        let mut exposed = self.addresses_of_bridge().await?;
        exposed.retain(|found| has(&addresses, *found));
        if !exposed.is_empty() {
            control
                .host
                .hide(&exposed, request.purpose.map(use_of))
                .await?;
        }

        let left = self.addresses_of_bridge().await?;
        for &address in addresses.iter().filter(|address| !has(&left, **address)) {
            if self.settings().domain.is_some() {
                control
                    .remove_names(OWNER, Some(address.ip()), None)
                    .await?;
            }

            // Keep a gateway address allocated. Containers continue to send to it, so it must not
            // be given to another container.
            if !has(&gateways, address) {
                self.release_host_address(address).await?;
            }
        }

        Ok(HostAddresses { addresses })
    }

    async fn find_host_addresses(&self, wanted: &WantedAddress) -> Result<Vec<IpNetwork>, Error> {
        let node = &self.control().node;
        let subnets = match wanted {
            WantedAddress::Exact(address) => {
                // Validate only loosely, so that otherwise unusable addresses left by Weave Net can
                // be removed.
                usable::server(address.ip())?;
                return Ok(vec![*address]);
            }
            WantedAddress::Any(subnet) => vec![*subnet],
            WantedAddress::Network(name) => {
                // A partition can leave several networks with one name.
                let networks = node.networks();
                let subnets: Vec<_> = networks
                    .all()
                    .iter()
                    .filter(|entry| entry.network.name == *name)
                    .map(|entry| Some(entry.network.subnet))
                    .collect();
                if subnets.is_empty() {
                    return Err(Error::NoNetwork(name.clone()));
                }
                subnets
            }
        };

        self.settings().default_subnet.ok_or(Error::NoAllocation)?;
        let mut found = Vec::new();
        for subnet in subnets {
            found.extend(
                node.lookup(OWNER, subnet)
                    .await?
                    .into_iter()
                    .map(IpNetwork::from),
            );
        }

        Ok(found)
    }

    async fn addresses_of_bridge(&self) -> Result<Vec<IpNetwork>, NetError> {
        let name = &self.control().host.config().options.weave_bridge;
        let bridge = self.netlink().find_link(name).await?;
        expose::addresses(self.netlink(), &bridge.ok_or(NetError::NotAttached)?).await
    }
}
