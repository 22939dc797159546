//! Peer name conflicts: announces this host's claim to its name, and chooses another name if a clone of the host keeps
//! it (wire.md 12.24).

use weave_ipam::allocator::Allocator;
use weave_mesh::name_claim::{Claim, Stake};

use super::core::{Daemon, unix_now};
use crate::identity;
use crate::store::Identity;

/// Minimum time between two changes of name, in seconds, so that other peers cannot force repeated changes.
const MIN_INTERVAL: u64 = 3600;

impl Daemon {
    /// Updates the claim to the peer name in the mesh and in handshakes.
    pub(super) fn update_claim(&mut self) {
        let claim = Claim {
            standing: self.mesh.standing(),
            stake: self.stake(),
            since: self.local.identity.since,
            instance: self.local.identity.instance,
            uid: self.local.uid,
        };
        if self.local.claim != Some(claim) {
            self.local.claim = Some(claim);
            self.mesh.set_claim(claim);
            self.local
                .update_features(|features| features.extra.extend(claim.features()));
        }
    }

    /// Returns what this host would lose with its name.
    fn stake(&self) -> Stake {
        let owns_space = |ipam: &Allocator| ipam.ring().owns(self.local.name);
        if self.options.name.is_some() {
            Stake::Chosen
        } else if !self.host.ports.is_empty() {
            Stake::Containers
        } else if self.channels.ipam.as_ref().is_some_and(owns_space) {
            Stake::Space
        } else {
            Stake::Nothing
        }
    }

    /// Chooses and saves a random name, because another live peer keeps the current one. The daemon then restarts with
    /// the new name.
    pub(super) fn take_new_name(&mut self, why: &str) -> anyhow::Result<()> {
        if self.local.renamed {
            return Ok(());
        }
        let now = u64::try_from(unix_now()).unwrap_or_default();
        let age = now.saturating_sub(self.local.identity.since);
        if self.local.identity.renamed.is_some() && age < MIN_INTERVAL {
            tracing::warn!(
                "{why}. This host took its name less than an hour ago and keeps it for now; choose one with --name"
            );
            return Ok(());
        }
        let had_ring =
            self.local.identity.had_ring || self.channels.ipam.as_ref().is_some_and(Allocator::has_ring);
        let next = Identity {
            had_ring,
            ..identity::renamed(self.local.name, why, now, &mut rand::rng())
        };
        tracing::warn!("This host takes the peer name {}: {}", next.name, why);
        self.storage.store.save_identity(&next)?;
        self.local.renamed = true;
        Ok(())
    }
}
