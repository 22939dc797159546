//! Limits on the networks that each member may use in a cluster with host keys (control.md 11.6).

use std::sync::Arc;

use weave_membership::members::Members;
use weave_membership::roster::HostRole;
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Network, NetworkName};

use crate::NetworkError;
use crate::channel::UsageRecord;
use crate::pool::SubnetPool;
use crate::quota::AddressQuota;

/// Scopes and quotas of the members.
#[derive(Clone)]
pub(crate) struct MemberLimits {
    pub(crate) members: Arc<Members>,
    /// Addresses for automatic subnets.
    pub(crate) pool: SubnetPool,
}

impl MemberLimits {
    pub(crate) fn is_admin(&self, host: PeerName) -> bool {
        self.members
            .get(host)
            .is_some_and(|host| host.role == HostRole::Admin)
    }

    pub(crate) fn may_use(&self, host: PeerName, name: &NetworkName) -> bool {
        self.members
            .get(host)
            .is_some_and(|host| host.may_use_network(name.as_str()))
    }

    /// Returns how little `host` is trusted as the owner of a new network's addresses, which it
    /// could refuse to hand out. Admins get the lowest value, and hosts that are limited to certain
    /// projects the highest.
    pub(crate) fn distrust(&self, host: PeerName) -> u8 {
        match self.members.get(host) {
            Some(host) if host.role == HostRole::Admin => 0,
            Some(host) if !host.has_scope() => 1,
            _ => 2,
        }
    }

    /// Checks that `host` may use `network`, given that it already uses the subnets in `others`.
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

        let mut quota = AddressQuota::new(self.pool, host);
        for subnet in others.filter(|subnet| *subnet != network.subnet) {
            // Ignore existing subnets that exceed the quota, as happens after a grant is withdrawn.
            // They should not stop the host from using other address blocks.
            #[expect(
                clippy::let_underscore_must_use,
                reason = "only the new subnet must fit"
            )]
            let _ = quota.take(subnet);
        }

        quota
            .take(network.subnet)
            .map_err(|share| NetworkError::Quota {
                host: host.nickname.clone(),
                share,
            })
    }

    /// Checks that a network is within a host's scope.
    pub(crate) fn check_scope(
        &self,
        host: PeerName,
        name: &NetworkName,
    ) -> Result<(), NetworkError> {
        if self.may_use(host, name) {
            return Ok(());
        }

        let nickname = self.members.get(host).map(|host| host.nickname.clone());
        Err(NetworkError::OutOfScope {
            host: nickname.unwrap_or_else(|| host.to_string()),
            name: name.clone(),
        })
    }

    /// Returns the part of another host's record that is within the host's scope and quota.
    pub(crate) fn credible(&self, record: &UsageRecord) -> Option<UsageRecord> {
        let host = self.members.get(record.peer)?;
        let mut record = record.clone();
        let mut quota = AddressQuota::new(self.pool, host);
        record.content.nickname.clone_from(&host.nickname);

        record
            .content
            .uses
            .sort_by_key(|used| used.definition.created);
        record.content.uses.retain(|used| {
            let network = &used.definition.network;
            host.may_use_network(network.name.as_str()) && quota.take(network.subnet).is_ok()
        });
        record
            .content
            .occupied
            .retain(|subnet| quota.take(*subnet).is_ok());

        if host.role != HostRole::Admin {
            record.content.confirmed.clear();
        }
        Some(record)
    }
}
