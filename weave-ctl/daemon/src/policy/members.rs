//! Standing of the hosts whose records this host has (control.md 6.4). Containers outlive their host's daemon, so the
//! records of a member count while it is away. Those of a stranger do not.

use std::collections::BTreeSet;

use serde_json::Value;
use weave_ipam::allocator::Allocator;
use weave_mesh::core::Mesh;
use weave_mesh::records::Standing;
use weave_policy::records::Endpoint;
use weave_types::name::PeerName;

use super::unix_ms;
use crate::core::Daemon;
use crate::store::{Store, StoreError};

/// Prefix of the keys in the store.
const PREFIX: &str = "policy:member:";

/// Hosts to which this host has had a working route for containers' traffic.
pub(super) struct Members(BTreeSet<PeerName>);

impl Members {
    pub(super) fn restore(store: &Store) -> Result<Self, StoreError> {
        let saved = store.load_prefixed::<bool>(PREFIX)?;
        Ok(Self(saved.keys().filter_map(|name| name.parse().ok()).collect()))
    }

    /// Returns a function that gives the standing of a host. Owners of address space are members too.
    fn standing<'a>(
        &'a self,
        mesh: &'a Mesh,
        ipam: Option<&Allocator>,
    ) -> impl Fn(PeerName) -> Standing + use<'a> {
        let owners = ipam.map(|ipam| ipam.ring().owners()).unwrap_or_default();
        move |host| match mesh.peer(host) {
            Some(_) => Standing::Present,
            None if self.0.contains(&host) || owners.contains(&host) => Standing::Absent,
            None => Standing::Stranger,
        }
    }
}

impl Daemon {
    /// Follows changes of the topology and of the address ring.
    pub(super) fn review_members(&mut self) {
        let (policy, records) = (&mut self.policy, &mut self.channels.policy.records);
        let review = records.review(policy.members.standing(&self.mesh, self.channels.ipam.as_ref()));
        policy.dropped_documents += review.dropped_documents;
        if review.has_changed {
            policy.touch();
        }
        for (host, _) in self.mesh.unicast_routes().filter(|(_, hop)| hop.is_some()) {
            if policy.members.0.insert(host) {
                policy
                    .unsaved
                    .insert(format!("{PREFIX}{host}"), Some(Value::Bool(true)));
            }
        }
        // A member that is away has this standing as long as any of its records exists.
        let is_gone = |host: &PeerName| {
            self.mesh.peer(*host).is_none() && records.standing(*host) == Standing::Stranger
        };
        for host in policy.members.0.extract_if(.., is_gone) {
            policy.unsaved.insert(format!("{PREFIX}{host}"), None);
        }
    }

    /// Returns the containers of other hosts. Of two with one address, the one that has it comes later.
    pub(super) fn remote_containers(&self) -> Vec<&Endpoint> {
        let ipam = self.channels.ipam.as_ref();
        let standing = self.policy.members.standing(&self.mesh, ipam);
        let records = &self.channels.policy.records;
        records.credible_endpoints(unix_ms(), standing, |address| ipam?.ring().owner(address.into()))
    }
}
