//! Obtains the addresses of an interface: the second step of an `AttachTransaction`.
//!
//! `take_all` claims or allocates the requested addresses, and adds them to the record. A new
//! interface also takes the addresses of the previous one, or of the container that it replaces, so
//! that clients still reach it. Each address must be on the network that it is meant for.
//!
//! After a failure, `AttachTransaction::undo` releases the addresses that were taken here.

use std::time::Duration;

use weave_netlink::NetError;
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};
use weave_types::network::NetworkName;

use super::{AttachTransaction, InterfaceRequest, WantedAddress};
use crate::control::{ANONYMOUS, AddressLifetime, AddressPreference};
use crate::former::yields_to_claims;
use crate::{Assigned, Endpoints, Error, Record, Runtime, check_network};

impl AttachTransaction {
    /// Obtains the requested addresses and returns them. A new interface also gets the addresses of
    /// the previous one, which are only added to the record.
    pub(super) async fn take_all(
        &self,
        record: &mut Record,
        request: &InterfaceRequest,
    ) -> Result<Vec<IpNetwork>, Error> {
        let inherited = match self.port {
            None => std::mem::take(&mut record.addresses),
            Some(_) => Vec::new(),
        };
        if self.port.is_none() {
            record.network_names.clear();
        }
        let outdated = self.release_outdated(record).await?;

        let mut addresses = Vec::new();
        for (position, wanted) in request.wanted.iter().enumerate() {
            let taken = self.fulfil(record, wanted, request).await.map_err(Box::new);
            let taken = taken.map_err(|source| Error::Address { position, source })?;
            if !matches!(wanted, WantedAddress::Network(_)) || !addresses.contains(&taken.cidr) {
                addresses.push(taken.cidr);
            }
        }

        for address in inherited {
            if outdated.contains(&address.cidr) {
                self.replace(record, address.cidr).await?;
            } else {
                self.take_again(record, address).await?;
            }
        }

        if record.addresses.is_empty() && self.port.is_none() && record.runtime != Runtime::Plugin {
            return Err(NetError::NotAttached.into());
        }

        Ok(addresses)
    }

    /// Returns the named network that `address` was assigned for in the previous record.
    fn earlier_network(&self, address: IpNetwork) -> Option<NetworkName> {
        self.before.as_ref()?.network_of(address).cloned()
    }

    /// Before an interface is recreated, releases and returns those of its previous addresses that
    /// are no longer on the network they were assigned for. Does nothing if the runtime manages the
    /// addresses.
    async fn release_outdated(&self, record: &Record) -> Result<Vec<IpNetwork>, Error> {
        let Some(before) = &self.before else {
            return Ok(Vec::new());
        };
        if self.port.is_some() || record.runtime.owns_interface() {
            return Ok(Vec::new());
        }

        let networks = self.slot.state.control.node.networks();
        let mut outdated = before.networks();
        outdated.retain(|address| before.is_outdated(*address, &networks));
        if outdated.is_empty() {
            return Ok(outdated);
        }

        for address in &outdated {
            // Releasing this address may remove the network's last user, so make sure first that
            // the network has a current subnet.
            if let Some(name) = before.network_of(*address) {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the request for a new address reports it"
                )]
                let _ = self.slot.state.control.subnet_of(name).await;
            }
        }

        self.slot.unplug(before, None).await?;
        self.slot
            .release(Some(before), Some(outdated.clone()))
            .await?;
        Ok(outdated)
    }

    /// Adds an address to the record, after checking that it is on the intended network `meant`.
    fn assign(
        &self,
        record: &mut Record,
        address: Assigned,
        meant: Option<NetworkName>,
    ) -> Result<(), Error> {
        let ip = address.cidr.ip();
        check_network(&self.slot.state.control.node.networks(), ip, meant.as_ref())?;

        record.assign(address);
        record.network_names.extend(meant.map(|name| (ip, name)));
        Ok(())
    }

    /// Obtains one requested address and adds it to the record. When weave repeats a request for a
    /// container, as at a restart, the address must be on the same network as the first time.
    async fn fulfil(
        &self,
        record: &mut Record,
        wanted: &WantedAddress,
        request: &InterfaceRequest,
    ) -> Result<Assigned, Error> {
        let networks = self.slot.state.control.node.networks();
        let is_repeated = !request.is_explicit && record.runtime.follows_docker();
        let earlier = match &self.before {
            Some(before) if is_repeated => before.fulfilling(wanted).first().copied(),
            _ => None,
        };

        let meant = match earlier {
            // Don't move a running container to another address, even if its network has changed.
            Some(own) if self.port.is_some() && record.is_outdated(own.cidr, &networks) => {
                return Ok(own);
            }
            Some(own) => self.earlier_network(own.cidr),
            None if request.is_from_image && wanted.may_be_named(&networks) => {
                return Err(Error::NetworkOfImage);
            }
            None => wanted.network(&networks),
        };

        let taken = self.take(record, wanted).await?;
        self.assign(record, taken, meant)?;
        Ok(taken)
    }

    /// Gives a new interface an address of the previous one. If that is no longer available and
    /// weave had chosen it, allocates another one in the same subnet.
    async fn take_again(&self, record: &mut Record, address: Assigned) -> Result<(), Error> {
        let subnet = ipv4(&[address.cidr]).next().map(Cidr::network);
        let taken = match self.claim(record, address.cidr).await {
            Ok(()) => address,
            Err(error) if error.is_temporary() || error.is_cancelled() => return Err(error),
            Err(_) if address.allocated => self.take(record, &WantedAddress::Any(subnet)).await?,
            Err(error) => {
                self.lost
                    .lock()
                    .push(format!("cannot claim {}: {error}", address.cidr));
                return Ok(());
            }
        };

        self.assign(record, taken, self.earlier_network(address.cidr))
    }

    /// Gives a new interface an address on the named network that an outdated address was given
    /// for.
    async fn replace(&self, record: &mut Record, outdated: IpNetwork) -> Result<(), Error> {
        let Some(name) = self.earlier_network(outdated) else {
            self.lost
                .lock()
                .push(format!("{outdated} now belongs to a named network"));
            return Ok(());
        };

        let taken = self
            .take(record, &WantedAddress::Network(name.clone()))
            .await?;
        self.assign(record, taken, Some(name))
    }

    /// Returns the address in `subnet` of the container that this one replaces.
    async fn inherited(&self, record: &Record, subnet: Cidr) -> Result<Option<Address>, Error> {
        let endpoints = Endpoints(self.slot.state.clone());
        let Some(past) = endpoints.predecessors(record, subnet).await.pop() else {
            return Ok(None);
        };

        Ok(endpoints.vacate(&past, subnet).await?.first().copied())
    }

    /// Adds the addresses of the container's predecessor to an interface of Docker's plugin,
    /// alongside the one that Docker has assigned.
    pub(super) async fn inherit_second(&self, record: &mut Record) -> Result<(), Error> {
        let endpoints = Endpoints(self.slot.state.clone());
        record.is_newcomer = true;
        let Some(own) = ipv4(&record.networks()).next() else {
            return Ok(());
        };

        let mut predecessors = endpoints.predecessors(record, own.network()).await;
        while record.is_newcomer
            && let Some(past) = predecessors.pop()
        {
            for addr in endpoints.vacate(&past, own.network()).await? {
                let cidr = Cidr { addr, ..own };
                if addr == own.addr || self.take_vacant(record, cidr).await? {
                    self.add_inherited(record, cidr).await?;
                }
            }
        }

        Ok(())
    }

    /// Adds an address that a container of the same service has, or that is free on any host. The
    /// wait for another host ends after `timeout`.
    pub(super) async fn inherit_requested(
        &self,
        record: &mut Record,
        address: IpNetwork,
        timeout: Option<Duration>,
    ) -> Result<(), Error> {
        let state = &self.slot.state;
        let own = ipv4(&record.networks()).next();
        let Some((own, wanted)) = own.zip(ipv4(&[address]).next()) else {
            return Err(NetError::NotAttached.into());
        };
        let cidr = Cidr {
            addr: wanted.addr,
            ..own
        };

        let sharers = state.select(|other| {
            other.container.replica_of == record.container.replica_of
                && other.has_address(address.ip())
        });
        if sharers.is_empty() && !self.take_vacant(record, cidr).await? {
            // The allocator would grant a second claim for an address that Docker has.
            let owned = state.control.lookup(&address.ip().to_string()).await?;
            if !owned.is_empty() {
                return Err(Error::NotVacant(address.ip()));
            }

            let owner = ANONYMOUS.into();
            let claim = state.claim(&owner, cidr.into(), AddressLifetime::UntilReleased);
            Endpoints(state.clone()).within(timeout, claim).await?;
            self.second.lock().push(cidr.addr);
        }

        self.add_inherited(record, cidr).await
    }

    /// Takes an address that is free on this host, or that the hold of the container's service keeps.
    async fn take_vacant(&self, record: &Record, cidr: Cidr) -> Result<bool, Error> {
        let state = &self.slot.state;
        let holder = state.holder_of(cidr.ip());

        let is_taken = if holder.is_none() {
            state.control.node.take_free(cidr).await?
        } else {
            holder == record.container.replica_of && !state.is_attached(cidr.ip()).await?
        };

        self.second.lock().extend(is_taken.then_some(cidr.addr));
        Ok(is_taken)
    }

    async fn add_inherited(&self, record: &mut Record, cidr: Cidr) -> Result<(), Error> {
        let node = &self.slot.state.control.node;
        record.inherit(cidr.into());
        record.note_networks(&node.networks());

        if yields_to_claims(record) && record.inherited.contains(&cidr.into()) {
            node.mark_yielding(cidr.addr).await?;
        }
        Ok(())
    }

    /// Claims or allocates one address. An earlier address of the container is preferred to a new
    /// one.
    async fn take(&self, record: &Record, wanted: &WantedAddress) -> Result<Assigned, Error> {
        let state = &self.slot.state;

        // Skip validation for an address that the container already has, because Weave Net may have
        // accepted one that weave would reject.
        if !matches!(wanted, WantedAddress::Exact(cidr) if record.networks().contains(cidr)) {
            wanted.check()?;
        }

        let subnet = match wanted {
            WantedAddress::Exact(cidr) => {
                return self
                    .claim(record, *cidr)
                    .await
                    .map(|()| Assigned::given(*cidr));
            }
            WantedAddress::Network(name) => self.slot.state.control.subnet_of(name).await?,
            WantedAddress::Any(subnet) => {
                let default = state.settings.default_subnet.ok_or(Error::NoAllocation)?;
                subnet.unwrap_or(default)
            }
        };

        let earlier = self
            .before
            .as_ref()
            .map(Record::networks)
            .unwrap_or_default();
        let is_owner = self
            .owned
            .iter()
            .any(|own| subnet.range().contains(own.addr));
        let earlier = ipv4(&earlier)
            .find(|earlier| !is_owner && earlier.network() == subnet)
            .map(IpNetwork::from);

        let cidr = match earlier {
            Some(cidr) if self.claim(record, cidr).await.is_ok() => cidr,
            _ => {
                let preferred = if is_owner {
                    None
                } else {
                    self.inherited(record, subnet).await?
                };
                let allocated = state
                    .control
                    .allocate(
                        &record.owner,
                        subnet,
                        AddressPreference::of(preferred),
                        record.runtime.lifetime(),
                    )
                    .await?;
                self.unsaved.lock().push(allocated.saved);
                allocated.cidr.into()
            }
        };

        Ok(Assigned {
            cidr,
            allocated: true,
        })
    }

    /// Claims an address, unless Docker has done so through the IPAM driver.
    async fn claim(&self, record: &Record, address: IpNetwork) -> Result<(), Error> {
        if record.runtime == Runtime::Plugin {
            return Ok(());
        }
        self.slot
            .state
            .claim(&record.owner, address, record.runtime.lifetime())
            .await
    }
}
