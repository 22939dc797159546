//! The networks that a member of a cluster with host keys may have (control.md 11.6).

use std::sync::Arc;

use weave_membership::members::Members;
use weave_membership::roster::{Host, Role};
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Network, NetworkName};

use crate::NetworkError;
use crate::channel::UsageRecord;
use crate::pool::Pool;

/// Scopes and quotas of the members.
#[derive(Clone)]
pub(crate) struct Limits {
    pub(crate) members: Arc<Members>,
    /// Addresses for automatic subnets.
    pub(crate) pool: Pool,
}

impl Limits {
    pub(crate) fn is_admin(&self, host: PeerName) -> bool {
        self.members
            .get(host)
            .is_some_and(|host| host.role == Role::Admin)
    }

    pub(crate) fn may_use(&self, host: PeerName, name: &NetworkName) -> bool {
        self.members
            .get(host)
            .is_some_and(|host| host.may_use_network(name.as_str()))
    }

    /// Orders hosts as owners of a new network's addresses, which they could withhold: the most trusted one first.
    pub(crate) fn distrust(&self, host: PeerName) -> u8 {
        match self.members.get(host) {
            Some(host) if host.role == Role::Admin => 0,
            Some(host) if !host.has_scope() => 1,
            _ => 2,
        }
    }

    /// Returns a function that accepts subnets while they add up to no more than a host's quota: half of the pool's slots. A
    /// subnet outside the pool counts as one slot.
    fn quota(&self, host: &Host) -> impl FnMut(Cidr) -> bool + use<> {
        let slot = self.pool.slot_at(self.pool.0.addr).size();
        let mut left = if host.has_quota() {
            self.pool.0.size() / 2
        } else {
            u64::MAX
        };
        let Pool(pool) = self.pool;
        move |subnet| {
            let size = if pool.overlaps(subnet) { subnet.size() } else { 0 };
            left.checked_sub(size.max(slot)).map(|rest| left = rest).is_some()
        }
    }

    /// Checks that a host may use a network besides these subnets.
    pub(crate) fn check(
        &self,
        host: PeerName,
        network: &Network,
        others: impl Iterator<Item = Cidr>,
    ) -> Result<(), NetworkError> {
        self.check_scope(host, &network.name)?;
        let Some(host) = self.members.get(host) else {
            return Ok(());
        };
        let mut all = others
            .filter(|subnet| *subnet != network.subnet)
            .chain([network.subnet]);
        if all.all(self.quota(host)) {
            return Ok(());
        }
        Err(NetworkError::Quota {
            host: host.nickname.clone(),
            pool: self.pool.0,
        })
    }

    /// Checks that a network is within a host's scope.
    pub(crate) fn check_scope(&self, host: PeerName, name: &NetworkName) -> Result<(), NetworkError> {
        if self.may_use(host, name) {
            return Ok(());
        }
        let nickname = self.members.get(host).map(|host| host.nickname.clone());
        Err(NetworkError::OutOfScope {
            host: nickname.unwrap_or_else(|| host.to_string()),
            name: name.clone(),
        })
    }

    /// Returns the part of another host's record that counts.
    pub(crate) fn credible(&self, record: &UsageRecord) -> Option<UsageRecord> {
        let host = self.members.get(record.peer)?;
        let mut record = record.clone();
        let mut fits = self.quota(host);
        record.content.nickname.clone_from(&host.nickname);
        record.content.uses.sort_by_key(|used| used.definition.created);
        record.content.uses.retain(|used| {
            let network = &used.definition.network;
            host.may_use_network(network.name.as_str()) && fits(network.subnet)
        });
        record.content.occupied.retain(|subnet| fits(*subnet));
        if host.role != Role::Admin {
            record.content.confirmed.clear();
        }
        Some(record)
    }
}
