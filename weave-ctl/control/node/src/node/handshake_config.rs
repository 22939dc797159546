//! What this host announces in handshakes, and how it defends or gives up its peer name in a name
//! collision.

use std::collections::BTreeMap;

use weave_ipam::allocator::Allocator;
use weave_mesh::channel::FEATURE_IMPLEMENTATION;
use weave_mesh::handshake::{DIALECT, PeerFeatures};
use weave_mesh::name_claim::{NameStake, PeerNameClaim};
use weave_mesh::reconcile;
use weave_paths::feature::IPV6_PREFIX;
use weave_paths::key_exchange::ExchangeCredentials;

use super::{Node, NodeStage};
use crate::{ConnectionCommand, HandshakeConfig, NodeOutput, Time};

impl Node {
    /// Updates the claim to the peer name in the mesh and in handshakes.
    pub(super) fn update_claim(&mut self) {
        let claim = PeerNameClaim {
            standing: self.gossip.mesh.standing(),
            stake: self.name_stake(),
            since: self.identity.since,
            instance: self.identity.instance,
            uid: self.gossip.mesh.own().map_or(0, |own| own.uid),
        };

        if self.claim.replace(claim) != Some(claim) {
            self.gossip.mesh.set_claim(claim);
            self.publish_handshake_config();
        }
    }

    /// Returns what this host would lose by giving up its peer name.
    fn name_stake(&self) -> NameStake {
        if self.config.is_name_given && !self.has_bound_name() {
            // A name given with `--name` is never given up, unless it is bound to a host key. Of
            // two hosts with the same key, one has to give way.
            NameStake::Chosen
        } else if self.hold.is_some() {
            // A restored copy gives way to an original that still runs.
            NameStake::Nothing
        } else if self.gossip.parts.policy.ports().iter().next().is_some() {
            NameStake::Containers
        } else if self
            .gossip
            .allocator()
            .is_some_and(|allocator| allocator.ring().owns(self.identity.name))
        {
            NameStake::Space
        } else {
            NameStake::Nothing
        }
    }

    /// Passes the current passwords, host key and roster to the paths, for their key exchanges.
    pub(super) fn update_path_credentials(&mut self) {
        let passwords = self.keyring.passwords().cloned();
        let host = self.gossip.parts.trust.credentials().cloned();
        let mut credentials = ExchangeCredentials::new(passwords, host);
        if let Some(nodes) = &self.nodes {
            credentials = credentials.with_nodes(nodes.key().clone(), nodes.list());
        }
        self.paths.set_credentials(credentials);
    }

    /// Outputs the settings for future handshakes.
    pub(super) fn publish_handshake_config(&mut self) {
        self.connection(ConnectionCommand::HandshakeConfig(Box::new(
            self.handshake_config(),
        )));
    }

    /// Returns the current handshake settings. They are valid until a
    /// [`ConnectionCommand::HandshakeConfig`] replaces them.
    #[must_use]
    pub fn handshake_config(&self) -> HandshakeConfig {
        let implementation = format!("weave-ctl {}", weave_types::VERSION);
        let mut extra = BTreeMap::from([
            (
                reconcile::FEATURE.to_owned(),
                reconcile::FEATURE_VALUE.to_owned(),
            ),
            (FEATURE_IMPLEMENTATION.to_owned(), implementation),
            (DIALECT.0.to_owned(), DIALECT.1.to_owned()),
        ]);
        if let Some(range) = self.config.ipv6 {
            extra.insert(IPV6_PREFIX.to_owned(), range.prefix().to_string());
        }
        extra.extend(self.claim.iter().flat_map(PeerNameClaim::features));
        extra.extend(self.gossip.mesh.lost_connections());

        let mut features = PeerFeatures {
            name: self.identity.name,
            nickname: self.config.nickname.clone(),
            uid: self.claim.map_or(0, |claim| claim.uid),
            conn_id: 0,
            short_id: self.identity.short_id(),
            trusted: false,
            overlays: None,
            extra,
        };
        self.paths.features(&mut features);

        HandshakeConfig {
            features,
            passwords: self.keyring.passwords().cloned(),
            credentials: self.gossip.parts.trust.credentials().cloned(),
            node_key: self.nodes.as_ref().map(|nodes| nodes.key().clone()),
        }
    }

    fn has_bound_name(&self) -> bool {
        let credentials = self.gossip.parts.trust.credentials();
        credentials.is_some_and(|ours| ours.own().is_some())
    }

    /// Saves a random name, because another live peer keeps the current one. A clone of a host with
    /// a key cannot do that, and disconnects.
    pub(super) fn take_new_name(&mut self, time: Time, why: &str) {
        if matches!(self.stage, NodeStage::Renamed | NodeStage::Stopped) {
            return;
        } else if self.has_bound_name() {
            tracing::error!(error = %why, "This host is a clone, and disconnects");
            self.gossip.parts.trust.is_clone = true;
            return self
                .gossip
                .handle(time, weave_mesh::core::MeshInput::Shutdown);
        }

        let Some(mut next) = self
            .identity
            .successor(why, time.unix_ms / 1000, &mut self.rng)
        else {
            return tracing::warn!(
                reason = %why,
                "This host took its name less than an hour ago and keeps it for now; choose one with --name"
            );
        };

        next.had_ring |= self.gossip.allocator().is_some_and(Allocator::has_ring);
        tracing::warn!(peer = %next.name, reason = %why, "This host takes a new peer name");
        self.saving.update([next.update()]);
        self.stage = NodeStage::Renamed;
        self.out.push(NodeOutput::Renamed);
    }
}
