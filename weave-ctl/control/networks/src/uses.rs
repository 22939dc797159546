//! The networks that this host uses, and why.
//!
//! Each reason is a `NetworkReference`: the user has created the network, a Docker network refers
//! to it, or the host has addresses in it. The host stops using a network when its last reason is
//! gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_types::Now;
use weave_types::address::Cidr;
use weave_types::network::{
    MAX_NETWORKS, Network, NetworkName, NetworkReference, NetworkSpec, NetworkStanding, Networks,
};

use crate::channel::{HostNetworkUse, NetworkDefinition};
use crate::error::{NetworkError, check_spec};

/// How long a network stays in use for a client that has requested it but has no address in it yet.
const LEASE: Duration = Duration::from_secs(60);
/// Shorter lease for a network in which the host already has addresses, and can therefore allocate
/// immediately.
const SHORT_LEASE: Duration = Duration::from_secs(1);

/// The networks that this host uses. Their subnets do not overlap.
pub(crate) struct NetworkUses {
    uses: BTreeMap<Network, HostNetworkUse>,
    /// Time until which a network keeps [`NetworkReference::Addresses`] without an address.
    leases: BTreeMap<Network, Now>,
}

impl NetworkUses {
    pub(crate) fn new(uses: &[HostNetworkUse]) -> Self {
        Self {
            uses: uses
                .iter()
                .map(|used| (used.definition.network.clone(), used.clone()))
                .collect(),
            leases: BTreeMap::new(),
        }
    }

    pub(crate) fn uses(&self) -> Vec<HostNetworkUse> {
        self.uses.values().cloned().collect()
    }

    pub(crate) fn has(&self, network: &Network) -> bool {
        self.uses.contains_key(network)
    }

    /// Returns the time at which the next lease expires.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.leases.values().min().copied()
    }

    /// Returns the network that `holder` already uses, if it cannot switch to another subnet. That
    /// is true for a Docker network or an explicit subnet, even if an older network with the same
    /// name has superseded this one.
    pub(crate) fn pinned(
        &self,
        spec: &NetworkSpec,
        holder: &NetworkReference,
    ) -> Option<NetworkDefinition> {
        let is_fixed = matches!(holder, NetworkReference::Docker(_)) || spec.subnet.is_some();
        if !is_fixed {
            return None;
        }

        self.uses
            .values()
            .find(|used| {
                let network = &used.definition.network;
                network.name == spec.name
                    && used.holders.contains(holder)
                    && check_spec(spec, network).is_ok()
            })
            .map(|used| used.definition.clone())
    }

    /// Records that `holder` uses a network, and no longer uses other networks with the same name.
    pub(crate) fn acquire(
        &mut self,
        now: Now,
        definition: NetworkDefinition,
        holder: &NetworkReference,
    ) -> Result<(), NetworkError> {
        let network = definition.network.clone();
        self.add(definition, holder.clone())?;

        if *holder == NetworkReference::Addresses {
            self.leases.insert(network, now + LEASE);
        } else {
            self.release(holder, |other| {
                other.name == network.name && *other != network
            });
        }
        Ok(())
    }

    fn add(
        &mut self,
        definition: NetworkDefinition,
        holder: NetworkReference,
    ) -> Result<(), NetworkError> {
        if let Some(used) = self.uses.get_mut(&definition.network) {
            used.holders.insert(holder);
            return Ok(());
        }

        let range = definition.network.subnet.range();
        if let Some(own) = self
            .uses
            .keys()
            .find(|own| own.subnet.range().overlaps(range))
        {
            return Err(NetworkError::Blocked(own.clone()));
        }
        if self.uses.len() >= MAX_NETWORKS {
            return Err(NetworkError::TooMany);
        }

        let holders = BTreeSet::from([holder]);
        self.uses.insert(
            definition.network.clone(),
            HostNetworkUse {
                definition,
                holders,
            },
        );
        Ok(())
    }

    /// Removes `holder` from the selected networks, and drops those that are then unused.
    pub(crate) fn release(
        &mut self,
        holder: &NetworkReference,
        is_selected: impl Fn(&Network) -> bool,
    ) {
        for (network, used) in &mut self.uses {
            if is_selected(network) {
                used.holders.remove(holder);
            }
        }
        self.uses.retain(|_, used| !used.holders.is_empty());
    }

    /// Carries out `weave network rm` on this host.
    pub(crate) fn remove(&mut self, name: &NetworkName) {
        self.release(&NetworkReference::User, |network| network.name == *name);
    }

    /// Updates [`NetworkReference::Addresses`], so that it is set on exactly the networks in which
    /// this host has an address or a lease. Returns the addresses that are in no named network.
    pub(crate) fn follow_addresses(
        &mut self,
        now: Now,
        table: &Networks,
        addresses: impl Iterator<Item = Cidr>,
    ) -> Vec<Cidr> {
        let mut inhabited = BTreeMap::new();
        let mut others = Vec::new();
        for cidr in addresses {
            match table.at(cidr.ip()) {
                Some(entry) => drop(inhabited.insert(&entry.network, entry)),
                None => others.push(cidr),
            }
        }

        for (network, entry) in &inhabited {
            if let Some(until) = self.leases.get_mut(*network) {
                *until = (now + SHORT_LEASE).min(*until);
            }
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a network in the table fits, and overlaps no other"
            )]
            let _ = self.add(NetworkDefinition::from(*entry), NetworkReference::Addresses);
        }

        self.leases.retain(|_, until| now < *until);
        let leased: BTreeSet<_> = self.leases.keys().cloned().collect();
        self.release(&NetworkReference::Addresses, |network| {
            !inhabited.contains_key(network) && !leased.contains(network)
        });
        others
    }

    /// Moves [`NetworkReference::User`] from each superseded network to the older network with the
    /// same name. The superseded network then disappears with its last container.
    pub(crate) fn follow_winners(&mut self, now: Now, table: &Networks) {
        for entry in table.all() {
            if entry.state != NetworkStanding::Active
                && self
                    .uses
                    .get(&entry.network)
                    .is_some_and(|used| used.holders.contains(&NetworkReference::User))
                && let Some(winner) = table.named(entry.network.name.as_str())
            {
                self.remove(&entry.network.name);

                // Don't switch automatically to a subnet that another member chose, or between
                // internal and non-internal, because the operator has not agreed to that. The next
                // command that names the network asks for consent.
                let other = &winner.network;
                let is_chosen =
                    table.is_custom(other.subnet) && other.subnet != entry.network.subnet;
                if is_chosen || other.internal != entry.network.internal {
                    continue;
                }

                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "if the subnets overlap, the network lives on through other hosts"
                )]
                let _ = self.acquire(now, winner.into(), &NetworkReference::User);
            }
        }
    }
}
